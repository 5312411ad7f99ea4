"""A backup contains every write that was acknowledged before it began, once, also while shards move."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.common.constants import KIB
from twisted_kv.errors import CommandRefused, Unavailable
from twisted_kv.interfaces import LostAnswer
from twisted_kv.operations.admin.backup import Backup, groups_with_data
from twisted_kv.operations.admin.backup_directory import (
    Archive,
    ArchiveWriter,
    Manifest,
    ShardEntry,
    ShardFile,
    open_archive,
)
from twisted_kv.operations.admin.backup_snapshots import GroupSnapshots
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration, shard_of
from twisted_kv.transport.protocol import ADM_CUT, ADM_ROWS, ANSWERS, Cut, CutRows

SHARDS = 8
SECONDS = 10.0


class Network:
    """A simulated network with hooks before each call and for its answer."""

    def __init__(self, cluster: InspectedCluster) -> None:
        there = cluster._open_cluster
        self._handler = there.hub.at(cluster._world.host("administrator"))
        self.sent: list[tuple[str, str]] = []
        self.before: Callable[[str, str], Deferred[Any] | None] = lambda endpoint, verb: None
        self.changed: Callable[[str, bytes], bytes] = lambda verb, answer: answer

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        self.sent.append((endpoint, verb))
        first = self.before(endpoint, verb)
        if first is None:
            sent = self._handler.call(endpoint, verb, body, timeout, *limit)
        else:
            sent = first.addCallback(lambda _: self._handler.call(endpoint, verb, body, timeout, *limit))
        return sent.addCallback(partial(self.changed, verb))


def backup(
    cluster: InspectedCluster, network: Any, path: Path, on_progress: Callable[..., None] = lambda *_: None
) -> Any:
    controllers = cluster.endpoints_of(0)
    taking = Backup(network, cluster.clock, Random(1), controllers, ArchiveWriter(path), SECONDS, on_progress)
    return taking.take(lambda: "2026-01-01T00:00:00Z")


def contents(archive: Archive) -> dict[str, Any]:
    """Return all keys of a backup, after a check that each is in its own shard only."""
    found: dict[str, Any] = {}
    for facts in archive.manifest.shards:
        for stored in archive.read_shard(facts):
            assert stored.key not in found and shard_of(stored.key, SHARDS) == facts.shard
            found[stored.key] = stored.value
    return found


async def filled(clerk: Any, data: dict[str, Any]) -> None:
    for key, value in data.items():
        await clerk.put(key, value)


DATA: dict[str, Any] = {f"k{number}": f"v{number}" for number in range(60)} | {"raw": b"\xff", "empty": ""}


@pytest.fixture
def cluster() -> Any:
    with InspectedCluster(seed=3, groups=2, members=3, controllers=1, shards=SHARDS) as made:
        yield made


@pytest.mark.slow
def test_a_backup_contains_all_keys(cluster: InspectedCluster, tmp_path: Path) -> None:
    clerk = cluster.clerk()
    cluster.run(filled(clerk, DATA))
    progress: list[tuple[int, float]] = []
    manifest: Manifest = cluster.run(
        backup(cluster, Network(cluster), tmp_path / "b", lambda *done: progress.append(done))
    )
    archive = open_archive(tmp_path / "b")
    assert contents(archive) == DATA
    assert archive.manifest == manifest
    assert manifest.keys == len(DATA)
    assert manifest.cluster and manifest.configuration["num"] == 1
    assert manifest.configuration["groups"].keys() == {"100", "101"}
    assert [facts.shard for facts in manifest.shards] == [*range(SHARDS)]
    assert progress[-1] == (manifest.keys, 1.0)
    # Shards of one group are of one moment.
    assert len({(facts.gid, facts.index, facts.term) for facts in manifest.shards}) == 2


@pytest.mark.slow
def test_a_second_backup_contains_later_changes(cluster: InspectedCluster, tmp_path: Path) -> None:
    clerk = cluster.clerk()
    cluster.run(filled(clerk, DATA))
    cluster.run(backup(cluster, Network(cluster), tmp_path / "one"))
    cluster.run(clerk.put("k1", "new"))
    cluster.run(clerk.delete("k2"))
    cluster.run(backup(cluster, Network(cluster), tmp_path / "two"))
    assert contents(open_archive(tmp_path / "one")) == DATA
    later = {**DATA, "k1": "new"}
    del later["k2"]
    assert contents(open_archive(tmp_path / "two")) == later


@pytest.mark.slow
def test_large_values_are_backed_up(cluster: InspectedCluster, tmp_path: Path) -> None:
    data = {f"large{size}": "x" * size for size in (256 * KIB - 40, 256 * KIB, 300_000, 1_000_000)}
    cluster.run(filled(cluster.clerk(), data))
    cluster.run(backup(cluster, Network(cluster), tmp_path / "b"))
    assert contents(open_archive(tmp_path / "b")) == data


@pytest.mark.slow
def test_a_backup_that_cannot_be_read_back_is_deleted(
    cluster: InspectedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk error or a bug is noticed now, and not when the backup is needed."""
    cluster.run(filled(cluster.clerk(), DATA))
    keep = ArchiveWriter.commit_file

    def damage(archive: ArchiveWriter, part: ShardFile, entry: ShardEntry) -> ShardEntry:
        entry = keep(archive, part, entry)
        if entry.shard == SHARDS - 1:
            file = archive.directory / entry.file
            file.write_bytes(file.read_bytes()[:-1])
        return entry

    monkeypatch.setattr(ArchiveWriter, "commit_file", damage)
    with pytest.raises(CommandRefused, match=rf"shard-000{SHARDS - 1}.jsonl.gz cannot be read back"):
        cluster.run(backup(cluster, Network(cluster), tmp_path / "b"))
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
def test_a_leader_that_is_killed_meanwhile_is_replaced(cluster: InspectedCluster, tmp_path: Path) -> None:
    clerk = cluster.clerk()
    cluster.run(filled(clerk, DATA))
    network = Network(cluster)
    killed: list[str] = []
    names = dict(zip(cluster.groups[100], cluster.endpoints[100], strict=True))

    def kill(endpoint: str, verb: str) -> None:
        leader = cluster.leader(100)
        if verb == ADM_ROWS and not killed and leader is not None and endpoint == names[leader]:
            killed.append(leader)
            cluster.kill(leader)

    network.before = kill  # type: ignore[assignment]
    cluster.run(backup(cluster, network, tmp_path / "b"))
    assert killed
    assert contents(open_archive(tmp_path / "b")) == DATA


@pytest.mark.slow
@pytest.mark.parametrize("source_first", [True, False])
def test_a_shard_that_moves_between_two_snapshots_is_backed_up_once(
    cluster: InspectedCluster, tmp_path: Path, source_first: bool
) -> None:
    """Between the snapshots of two groups, a shard moves from 100 to 101 and is written to.

    The move has to wait until the pause is over, and so the snapshots are repeated.
    """
    clerk, admin = cluster.clerk(), cluster.controller_clerk()
    cluster.run(filled(clerk, DATA))
    shard = cluster.run(admin.query(-1)).shards.index(100)
    key = next(f"key{number}" for number in range(1000) if shard_of(f"key{number}", SHARDS) == shard)
    cluster.run(clerk.put(key, "before"))
    late = 101 if source_first else 100
    network, cut, moved = Network(cluster), Deferred[Any](), list[Any]()

    async def move() -> None:
        await cut
        await admin.move(shard, 101)
        await clerk.append(key, "+after")
        machines = {gid: [cluster.member(name).machine for name in cluster.groups[gid]] for gid in (100, 101)}
        while not all(shard in machine.serving for machine in machines[101]) or any(
            machine.status().migrations for of_group in machines.values() for machine in of_group
        ):
            await cluster.sleep(0.05)
        moved.append(True)

    moving = cluster.start(move())
    waiting: list[Deferred[Any]] = []

    def act(endpoint: str, verb: str) -> Deferred[Any] | None:
        if verb == ADM_CUT and endpoint in cluster.endpoints[late] and not moved:
            waiting.append(Deferred())
            moving.addCallback(lambda _, waited=waiting[-1]: waited.callback(None))
            return waiting[-1]
        return None

    def answered(verb: str, answer: bytes) -> bytes:
        if verb == ADM_CUT and isinstance(ANSWERS.decode(answer), Cut) and not cut.called:
            cut.callback(None)
        return answer

    network.before, network.changed = act, answered
    cluster.run(backup(cluster, network, tmp_path / "b"))
    assert moved and waiting
    assert contents(open_archive(tmp_path / "b")) == {**DATA, key: "before+after"}
    cluster.settle()


@pytest.mark.long
def test_a_backup_during_moves_has_all_earlier_writes(tmp_path: Path) -> None:
    """While shards move, each backup has all writes acknowledged before it began, and none that was not sent."""
    with InspectedCluster(seed=11, groups=3, members=1, controllers=1, shards=SHARDS) as cluster:
        clerk, admin = cluster.clerk(), cluster.controller_clerk()
        acknowledged: dict[str, int] = {f"k{number}": 0 for number in range(24)}
        sent = dict(acknowledged)
        going = [True]

        async def write() -> None:
            number = 0
            while going[0]:
                key = f"k{number % len(sent)}"
                sent[key] += 1
                await clerk.append(key, "x", timeout=60)
                acknowledged[key] += 1
                number += 1

        async def move_shards() -> None:
            number = 0
            while going[0]:
                await admin.move(number % SHARDS, 100 + (number // SHARDS + number % SHARDS) % 3, timeout=60)
                number += 1
                await cluster.sleep(0.02)

        working = [cluster.start(write()), cluster.start(move_shards())]
        cluster.pass_time(2)
        phases: set[int] = set()
        chance = Random(5)

        def some_time_later(endpoint: str, verb: str) -> Deferred[Any] | None:
            return cluster.sleep(chance.random()) if verb == ADM_CUT else None

        for number in range(4):
            least = dict(acknowledged)
            network = Network(cluster)
            network.before = some_time_later
            cluster.run(backup(cluster, network, tmp_path / str(number)))
            phases.add(open_archive(tmp_path / str(number)).manifest.configuration["num"])
            found = contents(open_archive(tmp_path / str(number)))
            for key, count in least.items():
                assert count <= len(found.get(key, "")) <= sent[key], (number, key)
        assert len(phases) == 4, "no shards moved during a backup, so this tests nothing"
        going[0] = False
        for each in working:
            cluster.run(each)


@pytest.mark.slow
def test_parked_data_is_backed_up(cluster: InspectedCluster, tmp_path: Path) -> None:
    clerk, admin = cluster.clerk(), cluster.controller_clerk()
    cluster.run(filled(clerk, DATA))
    cluster.run(admin.leave([100, 101]))
    cluster.settle()
    cluster.run(backup(cluster, Network(cluster), tmp_path / "b"))
    assert contents(open_archive(tmp_path / "b")) == DATA


@pytest.mark.slow
def test_without_one_of_the_groups_there_is_no_backup(cluster: InspectedCluster, tmp_path: Path) -> None:
    cluster.run(filled(cluster.clerk(), DATA))
    cluster.kill(*cluster.groups[101])
    with pytest.raises(Unavailable, match=r"no complete copy of shards .* group 101: "):
        cluster.run(backup(cluster, Network(cluster), tmp_path / "b"))
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
def test_a_group_that_has_left_is_blamed_last(tmp_path: Path) -> None:
    with InspectedCluster(seed=3, groups=3, members=1, controllers=1, shards=SHARDS) as cluster:
        cluster.run(filled(cluster.clerk(), DATA))
        cluster.run(cluster.controller_clerk().leave([100]))
        cluster.settle()
        cluster.kill(*cluster.groups[100], *cluster.groups[101])
        with pytest.raises(
            Unavailable, match=r"found; group 101: .*; group 100 \(has left: see status if it is needed\): "
        ):
            cluster.run(backup(cluster, Network(cluster), tmp_path / "b"))


@pytest.mark.slow
def test_a_server_of_version_0_5_sends_single_rows(cluster: InspectedCluster, tmp_path: Path) -> None:
    cluster.run(filled(cluster.clerk(), DATA))
    network = Network(cluster)

    def to_rows(verb: str, answer: bytes) -> bytes:
        if verb != ADM_ROWS:
            return answer
        sent = ANSWERS.decode(answer)
        rows = tuple(row for batch in sent.batches for row in batch.rows())
        return ANSWERS.encode(CutRows(sent.snapshot, sent.index, sent.term, rows, sent.last, created=sent.created))

    network.changed = to_rows
    cluster.run(backup(cluster, network, tmp_path / "b"))
    assert contents(open_archive(tmp_path / "b")) == DATA


@pytest.mark.slow
def test_an_expired_snapshot_is_repeated(cluster: InspectedCluster, tmp_path: Path) -> None:
    cluster.run(filled(cluster.clerk(), DATA))
    network = Network(cluster)
    expired: list[int] = []

    def forget(verb: str, answer: bytes) -> bytes:
        if verb == ADM_ROWS and len(expired) < 2:
            expired.append(1)
            return ANSWERS.encode(CutRows(0, 0, 0, (), True))
        return answer

    network.changed = forget
    cluster.run(backup(cluster, network, tmp_path / "b"))
    assert contents(open_archive(tmp_path / "b")) == DATA


@pytest.mark.slow
def test_an_interrupted_backup_is_deleted(cluster: InspectedCluster, tmp_path: Path) -> None:
    cluster.run(filled(cluster.clerk(), DATA))
    network = Network(cluster)

    def lose(verb: str, answer: bytes) -> bytes:
        if verb == ADM_ROWS:
            taking.cancel()
            raise LostAnswer("cancelled")
        return answer

    network.changed = lose
    taking = ensureDeferred(backup(cluster, network, tmp_path / "b"))
    taking.addErrback(lambda failure: None)
    cluster.pass_time(5)
    assert os.listdir(tmp_path) == []


def test_a_group_of_another_cluster_is_refused(cluster: InspectedCluster, tmp_path: Path) -> None:
    taking = Backup(
        Network(cluster), cluster.clock, Random(1), [], ArchiveWriter(tmp_path / "b"), SECONDS, lambda *_: None
    )  # type: ignore[arg-type]
    taking._cluster = "ours"
    taking._check_cluster(5, '{"cluster": "ours"}')
    taking._check_cluster(5, '{"cluster": ""}')
    with pytest.raises(CommandRefused, match="belongs to cluster theirs"):
        taking._check_cluster(5, '{"cluster": "theirs"}')


def test_which_groups_are_read() -> None:
    """A group that left is read if it owned a shard last; in a second round, also if another group may copy from it."""
    one, two, three = (GroupEntry(gid, gid, (f"e{gid}",)) for gid in (1, 2, 3))
    first = next_configuration(empty_configuration(2), [one], (1, 1))
    second = next_configuration(first, [two], (2, 2))
    third = next_configuration(second, [], (0, 0))
    assert groups_with_data(second, include_sources=False) == [two]
    assert groups_with_data(second, include_sources=True) == [two, one]
    assert groups_with_data(third, include_sources=False) == [two]
    assert three not in groups_with_data(third, include_sources=True)


@pytest.mark.slow
def test_a_group_that_has_left_and_joined_again_can_be_paused_twice(cluster: InspectedCluster) -> None:
    administrator = cluster.controller_clerk()
    cluster.run(administrator.leave([101]))
    configuration = cluster.run(administrator.join({101: cluster.endpoints[101]}))
    cluster.settle()
    members = [*configuration.members, GroupEntry(101, 1, tuple(cluster.endpoints[101]))]
    destination = GroupSnapshots(Network(cluster), cluster.clock, Random(1), "", SECONDS)
    assert len(cluster.run(destination.take(members))) == 3
