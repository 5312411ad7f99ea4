"""A checkpoint writes unchanged keys again where runs would be merged otherwise; the state changes meanwhile."""

from contextlib import closing
from random import Random

import pytest
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from tests.replica.replica_fakes import InlineDisk, RecordingListener, one_iteration
from tests.support.row_helpers import read_rows
from twisted_kv.consensus.types import Entry
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.log.retention import LogRetention
from twisted_kv.replica.settings import MemberSettings
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.rows import ChangedRows, Changes
from twisted_kv.storage.directory import open_directory

SHARDS = 5
FEW, MANY = 8, 200
"""Numbers of different keys in each shard."""


class Tables:
    """A state machine that consists of the key tables of some shards, of which each can be dropped."""

    def __init__(self):
        self.tables = {(shard, 1): KeyTable() for shard in range(SHARDS)}
        self.dropped = []

    def change(self, random, keys):
        """Put or delete one of so many keys."""
        value = None if random.random() < 0.3 else str(random.random())
        random.choice(list(self.tables.values())).change(str(random.randrange(keys)), value)

    def replace(self, copy):
        """Drop a copy of a shard, and begin another one."""
        del self.tables[copy]
        self.dropped.append(copy)
        self.tables[copy[0], copy[1] + 1] = KeyTable()

    def contents(self):
        return {(*copy, name): table.record(name) for copy, table in self.tables.items() for name in table}

    def unchanged_keys(self):
        return {(*copy, "key"): table.unchanged for copy, table in self.tables.items()}

    def take_changes(self):
        dropped, self.dropped = self.dropped, []
        changes = {copy: table.take_changes() for copy, table in self.tables.items()}
        rows = {(*copy, space): rows for copy, spaces in changes.items() for space, rows in spaces.items()}
        return Changes(dropped, ChangedRows(rows))


class SometimesFull(InlineDisk):
    """Refuses some writes."""

    def __init__(self, random):
        super().__init__()
        self.random = random
        self.refused = 0.0

    def run(self, work):
        call = getattr(work, "func", work)
        if call.__name__ not in ("rewrite", "write", "commit") or self.random.random() >= self.refused:
            return super().run(work)

        def refuse():
            call.__self__.abort()
            raise SaveRefused

        return super().run(refuse)


def loaded(data):
    """Return the keys that a restart, or a follower that gets the runs, would have now."""
    rows = {}
    with closing(data.snapshot()) as snapshot:
        for run in snapshot.runs(0, 1 << 30):
            rows |= {(run.shard, run.num, name): value for name, value in run.batch().values.items()}
    return {key: value for key, value in rows.items() if value is not None}


@pytest.mark.long
@pytest.mark.parametrize(("seed", "refused"), [(1, 0.0), (2, 0.0), (3, 0.1), (4, 0.1)])
def test_stored_keys_are_those_of_one_index(tmp_path, logged_errors, seed, refused):
    """At every moment, also after writes that a full disk has refused; deleted keys do not return."""
    random, clock, machine, failures = Random(seed), Clock(), Tables(), []
    disk = SometimesFull(random)
    directory = open_directory(str(tmp_path / "d"), synchronous="OFF", ballast_bytes=0)
    data, log = directory.data, directory.log
    replica = RecordingListener([])
    settings = MemberSettings(checkpoint_rows=1)  # so each shard is written in a turn of its own
    parts = some_parts(
        log,
        data,
        machine=machine,
        log_disk=InlineDisk(),
        data_disk=disk,
        clock=clock,
        log_bytes_max=1000,
        settings=settings,
    )
    written = Checkpoints(parts, replica, LogRetention(parts, tuple), lambda index: None, failures.append)
    states, positions = {0: {}}, set()
    for index in range(1, 600):
        # The disk is full for a while. Then there are suddenly more keys, so that a checkpoint has only changed ones.
        is_growing = index % 100 > 90
        disk.refused = 0.0 if is_growing else refused
        if index % 100 == 0 or random.random() < 0.02:
            for copy in list(machine.tables) if index % 100 == 0 else random.sample(list(machine.tables), 1):
                machine.replace(copy)
        for _ in range(100 if is_growing else 3):
            machine.change(random, MANY if is_growing else FEW)
        states[index] = machine.contents()
        written.on_applied((Entry(index, 1, (b"c" * 20,)),))
        one_iteration(clock)
        position, _ = data.position()
        assert loaded(data) == states[position]
        if position not in positions:
            positions.add(position)
            assert {(row.shard, row.num, row.name): row.value for row in read_rows(data)} == states[position]
    assert failures == [] and len(positions) > 8
    written.stop()
    directory.close()
