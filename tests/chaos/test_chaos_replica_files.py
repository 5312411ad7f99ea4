"""The state of a replica can be rebuilt from its files, at any index that they contain."""

import pytest

from tests.chaos.chaos_replica_files import digest_at
from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Entry, Ready
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster, OpenAdminSession
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import open_directory

COMMANDS = [CreateCluster("cluster", 4, 1000), *(OpenAdminSession(bytes([number]) * 16) for number in range(4))]


@pytest.fixture
def directory(tmp_path):
    """A directory with a checkpoint at index 3 and five log entries; also the digest at each index."""
    machine, digests = ControllerMachine(), {}
    entries = tuple(Entry(index, 1, (CONTROLLER_COMMANDS.encode(each),)) for index, each in enumerate(COMMANDS, 1))
    opened = open_directory(str(tmp_path), ballast_bytes=0)
    opened.log.save(Ready(entries=entries))
    for entry in entries:
        machine.apply(entry.index, entry.commands[0])
        digests[entry.index] = machine.digest()
        if entry.index == 3:
            checkpoint = opened.data.checkpoint()
            write_rows(checkpoint, [Row(*key, value) for key, value in machine.take_changes().rows.items()])
            checkpoint.commit(3, 1)
    yield tmp_path, digests, opened
    opened.close()


def test_digest_from_checkpoint_and_log(directory):
    path, digests, _ = directory
    assert len(set(digests.values())) == 5
    assert {index: digest_at(path, 0, index) for index in (3, 4, 5)} == {index: digests[index] for index in (3, 4, 5)}


def test_no_digest_beyond_the_files(directory):
    path, _, _ = directory
    for index in (2, 6):
        with pytest.raises(AssertionError, match=f"wanted {index}"):
            digest_at(path, 0, index)


def test_no_digest_if_entries_are_missing(directory):
    path, _, opened = directory
    opened.log.trim(4, 1, 100)
    with pytest.raises(AssertionError, match="wanted 5"):
        digest_at(path, 0, 5)
