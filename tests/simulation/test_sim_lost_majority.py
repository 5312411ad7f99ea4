"""Which directories a simulated group is recovered from."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random

import pytest

from twisted_kv.consensus.types import Entry, Position, Ready
from twisted_kv.simulation.cluster.lost_majority import entry_checksum, recover_group
from twisted_kv.storage.directory import open_directory

VOTERS = {"a": 1, "b": 2, "c": 3}


def entry(index: int) -> Entry:
    return Entry(index, 1, (b"command %d" % index,))


@pytest.fixture
def paths(tmp_path: Path) -> Iterator[Mapping[str, str]]:
    """The directories of three members; only b has entry 3."""
    paths = {name: str(tmp_path / name) for name in VOTERS}
    for name, node in VOTERS.items():
        directory = open_directory(paths[name], ballast_bytes=0)
        facts = {"kind": "group", "gid": "7", "node": str(node), "consensus": "raft", "incarnation": name}
        directory.log.bind({**facts, "voters": "1=a,2=b,3=c", "formed": "yes"})
        directory.log.save(Ready(entries=tuple([entry(index) for index in range(1, 4 if name == "b" else 3)])))
        directory.close()
    yield paths


@pytest.mark.parametrize("seed", range(5))
def test_only_a_directory_with_all_committed_entries_is_used(paths: Mapping[str, str], seed: int) -> None:
    committed = {index: entry_checksum(entry(index)) for index in (1, 2, 3)}
    found = recover_group(paths, committed, Random(seed))
    assert found is not None
    assert (found.name, found.position) == ("b", Position(0, 0))
    assert [each.index for each in found.restored.entries] == [1, 2, 3]
    assert (found.saved.cut, [each.index for each in found.saved.entries]) == (4, [4])
    directory = open_directory(paths["b"], ballast_bytes=0)
    assert directory.log.restore().entries[-1] == found.saved.entries[0]
    directory.close()


def test_a_group_that_would_lose_data_is_not_recovered(paths: Mapping[str, str]) -> None:
    """None of the directories has the committed entry 3."""
    assert recover_group(paths, {3: entry_checksum(Entry(3, 1, (b"another",)))}, Random(1)) is None


def test_a_group_is_recovered_from_a_chosen_directory_without_all_entries(paths: Mapping[str, str]) -> None:
    committed = {index: entry_checksum(entry(index)) for index in (1, 2, 3)}
    found = recover_group(paths, committed, Random(1), ["a"])
    assert found is not None
    assert (found.name, found.first_lost) == ("a", 3)
    found = recover_group(paths, committed, Random(1), ["b"])
    assert found is not None and found.first_lost == 0
