"""Members are compared at one index or not at all; differences are reported with their members."""

from pathlib import Path
from random import Random
from typing import Any

import pytest
from twisted.internet.defer import fail

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.cli.commands.replicas import comparison_status, write_comparison
from twisted_kv.errors import CommandRefused, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import ArchiveWriter, open_archive
from twisted_kv.operations.admin.compare_replicas import (
    ReplicaComparison,
    compare_members,
    is_comparable,
    total_content,
)
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration, shard_of
from twisted_kv.transport.peer_messages import CopyDigest, Digests
from twisted_kv.transport.protocol import CTL_QUERY

SHARDS = 8
A, B, C = (CopyDigest(shard, 1, 10, 7 * shard + 1, True) for shard in range(3))
OTHER_B = CopyDigest(1, 1, 10, 999, True)


@pytest.fixture
def cluster() -> Any:
    with InspectedCluster(seed=4, groups=2, members=3, controllers=1, shards=SHARDS) as made:
        yield made


def compared(cluster: InspectedCluster, seconds: float = 10.0) -> dict[str, Any]:
    name = f"administrator-{cluster.now}"
    network = cluster.hub.at(cluster._world.host(name))
    comparison = ReplicaComparison(network, cluster.clock, Random(1), cluster.endpoints_of(0), seconds)
    found: dict[str, Any] = cluster.run(comparison.run())
    return found


def fill(cluster: InspectedCluster, count: int = 50) -> Any:
    clerk = cluster.clerk()

    async def work() -> None:
        for number in range(count):
            await clerk.put(f"k{number}", f"v{number}")

    cluster.run(work())
    return clerk


@pytest.mark.slow
def test_members_of_an_idle_cluster_are_equal(cluster: InspectedCluster, tmp_path: Path) -> None:
    """Its content hash is that of its backup."""
    fill(cluster)
    found = compared(cluster)
    assert {report["verdict"] for report in found["groups"].values()} == {"same"}
    assert all(report["members"] == [1, 2, 3] for report in found["groups"].values())
    assert found["keys"] == 50
    assert comparison_status(found) == ExitStatus.DONE
    network = cluster.hub.at(cluster._world.host("another"))
    controllers = cluster.endpoints_of(0)
    taking = Backup(network, cluster.clock, Random(1), controllers, ArchiveWriter(tmp_path / "b"), 5.0, lambda *_: None)
    assert cluster.run(taking.take(lambda: "now")).content == found["content"]


@pytest.mark.long
def test_a_cluster_under_load_is_compared_at_one_index(cluster: InspectedCluster) -> None:
    clerk = fill(cluster)
    going = [True]

    async def write(number: int) -> None:
        while going[0]:
            await clerk.append(f"k{number}", "x", timeout=60)

    working = [cluster.start(write(number)) for number in range(20)]
    for _ in range(3):
        found = compared(cluster)
        assert {report["verdict"] for report in found["groups"].values()} == {"same"}
        cluster.pass_time(0.3)
    going[0] = False
    for each in working:
        cluster.run(each)


@pytest.mark.slow
def test_a_changed_value_of_one_member_is_found(cluster: InspectedCluster) -> None:
    fill(cluster)
    configuration = cluster.run(cluster.controller_clerk().query(-1))
    shard = shard_of("k7", SHARDS)
    gid = configuration.shards[shard]
    machine = cluster.member(cluster.groups[gid][1]).machine
    contents = machine.shard_table.serving[shard].contents
    contents.keys.change("k7", "w7")
    contents.get_hash_job().update("k7", "v7", "w7")
    found = compared(cluster)
    report = found["groups"][gid]
    assert report["verdict"] == "differ"
    [differs] = report["differ"]
    assert differs["shard"] == shard
    texts = differs["members"]
    assert texts[1] == texts[3] != texts[2]
    assert comparison_status(found) == ExitStatus.NO
    lines: list[str] = []
    write_comparison(found, False, lines.append)
    assert any("DIFFER" in line for line in lines)
    assert any(f"shard {shard} " in line and "member 2" in line for line in lines)
    # The content of the store is that of most members.
    contents.keys.change("k7", "v7")
    contents.get_hash_job().update("k7", "w7", "v7")
    assert compared(cluster)["content"] == found["content"]


class TurningAway:
    """The network of a user without the rights for requests to servers of groups."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Any:
        if verb == CTL_QUERY:
            return self._handler.call(endpoint, verb, body, timeout, *limit)
        return fail(CallNotAuthorized(f"{verb} is not for user bob"))


def test_missing_rights_to_compare_or_back_up_are_reported(cluster: InspectedCluster, tmp_path: Path) -> None:
    """The error is reported at once, and not as an unreachable server."""
    network = TurningAway(cluster.hub.at(cluster._world.host("bob")))
    controllers = cluster.endpoints_of(0)
    comparison = ReplicaComparison(network, cluster.clock, Random(1), controllers, 10.0)  # type: ignore[arg-type]
    archive = ArchiveWriter(tmp_path / "b")
    taking = Backup(network, cluster.clock, Random(1), controllers, archive, 10.0, lambda *_: None)  # type: ignore[arg-type]
    for asked in (comparison.run(), taking.take(lambda: "now")):
        with pytest.raises(NotAuthorized, match="is not for user bob"):
            cluster.run(asked)
    with pytest.raises(CommandRefused, match="no backup"):
        open_archive(tmp_path / "b")


@pytest.mark.slow
def test_a_member_that_is_down_is_reported_as_missing(cluster: InspectedCluster) -> None:
    fill(cluster)
    cluster.kill(cluster.groups[100][2])
    cluster.pass_time(3)
    found = compared(cluster)
    assert found["groups"][100]["verdict"] == "unknown"
    assert [*found["groups"][100]["missing"]] == [cluster.endpoints[100][2]]
    assert found["groups"][101]["verdict"] == "same"
    assert found["keys"] == 50
    assert comparison_status(found) == ExitStatus.UNAVAILABLE


def test_a_group_without_any_answer_cannot_be_compared(cluster: InspectedCluster) -> None:
    cluster.kill(*cluster.groups[101])
    found = compared(cluster, seconds=2.0)
    assert found["groups"][101]["index"] is None
    assert found["content"] is None
    lines: list[str] = []
    write_comparison(found, False, lines.append)
    assert "group 101: could not be compared" in lines


def test_hashes_of_different_indexes_are_not_compared() -> None:
    for answers in (
        {"a": Digests(1, 7, "told", 7, (A,)), "b": Digests(2, 8, "told", 8, (OTHER_B,))},
        {"a": Digests(1, 7, "told", 7, (A,)), "b": Digests(2, 8, "passed", 7)},
        {"a": Digests(1, 7, "counting"), "b": Digests(2, 8, "behind", 9)},
    ):
        assert not is_comparable(answers)
        assert compare_members(answers)["verdict"] == "unknown"
        assert [*compare_members(answers)["missing"]] == ["a", "b"]
        assert compare_members(answers)["missing"]["b"].endswith("has applied entry 8")


def test_a_copy_missing_at_one_member_is_a_difference() -> None:
    report = compare_members({"a": Digests(1, 7, "told", 7, (A, B)), "b": Digests(2, 7, "told", 7, (A,))})
    assert report["verdict"] == "differ"
    assert report["differ"] == [{"shard": 1, "num": 1, "members": {1: f"{B.content:016x}", 2: "absent"}}]


def test_the_total_needs_every_shard_exactly_once() -> None:
    configuration = next_configuration(empty_configuration(3), [GroupEntry(1, 1, ("e",))], (1, 1, 1))

    def reports(*copies: CopyDigest) -> Any:
        return [compare_members({"a": Digests(1, 7, "told", 7, copies)})]

    assert total_content(configuration, reports(A, B, C)) == {
        "keys": 30,
        "content": f"{A.content + B.content + C.content:016x}",
    }
    assert total_content(configuration, reports(A, B))["content"] is None
    assert total_content(configuration, [*reports(A, B, C), *reports(C)])["content"] is None
