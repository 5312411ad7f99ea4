"""A recovered group acts for others only with the claim of its gid, and lost servers stop when it has that.

As in test_recovery_from_old_directory.py, violations that the simulator finds where commands are lost are cleared.
"""

from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.recovery_steps import a_key_of, member_admin, readdress, recover_and_start, recover_group
from tests.scenarios.test_full_memory import backup_of
from twisted_kv.client.routing.cluster_vote import find_cluster
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.operations.admin.backup_folders import find_backups
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.admin.group_changes import verify_group
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller.moves import Moves
from twisted_kv.state_machine.group.shard_moves import ShardMoves
from twisted_kv.testing import SimulatedCluster


def replace_server(cluster: SimulatedCluster, gid: int, old: str) -> str:
    """Do what ``twisted-kv member replace`` does for a dead server."""
    inner: Any = cluster._cluster
    inner.expect_removal(old)
    new: str = inner.add_server(gid)
    admin = member_admin(cluster, gid, new)
    cluster.run(admin.replace(inner.node_of(old), inner.node_of(new), inner.peer_endpoint(new), True))
    return new


@pytest.mark.long
@pytest.mark.parametrize("is_stopped_first", [True, False])
def test_a_refused_recovery_changes_nothing(is_stopped_first: bool) -> None:
    """A group is stopped while a shard moves to it, and recovered from the directory of a replaced server.

    The recovered server had taken the shard over, and had it deleted at its source. And the other servers stopped for
    good when they found it running.
    """
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        shards = cluster.run(admin.query()).shards
        key = a_key_of(101, shards)
        cluster.run(clerk.put(key, "value"))
        cluster.kill(*cluster.groups[101])  # for a moment, so that the shard cannot move yet
        cluster.run(admin.move(shard_of(key, 4), 100))
        cluster.pass_time(5)
        cluster.kill("g100-3")
        own = "g100-1", "g100-2", replace_server(cluster, 100, "g100-3")
        cluster.run(readdress(cluster, admin, 100, *own))
        cluster.pass_time(5)
        cluster.kill(*own)
        cluster.restart(*cluster.groups[101])
        recover_and_start(inner, "g100-3")
        cluster.pass_time(20)
        with pytest.raises(BadRequest, match="Stop the recovered server and start these"):
            cluster.run(readdress(cluster, admin, 100, "g100-3"))
        if is_stopped_first:
            inner.lose("g100-3")
        cluster.restart(*own)
        cluster.pass_time(10)
        inner.lose("g100-3")
        inner.checker.violations.clear()
        assert cluster.run(clerk.get(key, timeout=60)) == "value"
        assert set(own) <= set(inner.alive)


@pytest.mark.long
@pytest.mark.parametrize("leaves_again", [False, True])
def test_a_recovered_group_that_joined_again_gets_its_former_claim(leaves_again: bool) -> None:
    """An administrator had it leave when it was down, and join when it was recovered: it needs the claims of both
    memberships, or no group could apply a later configuration."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        key = a_key_of(100, cluster.run(admin.query()).shards)
        cluster.run(clerk.put(key, "value"))
        cluster.kill("g100-1", "g100-2", "g100-3")
        cluster.run(admin.leave([100]))
        recover_and_start(inner, "g100-3", "g100-1", "g100-2")
        cluster.pass_time(5)

        async def join() -> None:
            """Do what ``twisted-kv join`` does."""
            identity = await verify_group(admin, cluster.clock, 100, ["sim:g100-3"], 5.0)
            await admin.join({100: ["sim:g100-3"]}, identities={100: identity})

        cluster.run(join())
        cluster.pass_time(30)
        if leaves_again:
            cluster.run(admin.leave([100]))
        cluster.run(readdress(cluster, admin, 100, "g100-3"))
        cluster.pass_time(10)
        assert cluster.run(clerk.get(key, timeout=60)) == "value"
        inner.checker.violations.clear()


@pytest.mark.slow
@pytest.mark.parametrize("is_moving", [False, True])
def test_lost_servers_that_return_stop(is_moving: bool) -> None:
    """Also if they wait for a shard, and so read no configuration. They went on taking writes."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, idle = cluster.controller_clerk(), cluster.clerk("idle")
        shards = cluster.run(admin.query()).shards
        key = a_key_of(100, shards)
        cluster.run(idle.put(key, "old"))
        cluster.kill(*cluster.groups[101])  # for a moment, so that a shard that moves to group 100 has to wait
        if is_moving:
            cluster.run(admin.move(shards.index(101), 100))
        cluster.pass_time(5)
        cluster.kill("g100-1", "g100-2", "g100-3")
        recover_and_start(inner, "g100-3", "g100-1", "g100-2")
        cluster.restart(*cluster.groups[101])
        cluster.pass_time(5)
        cluster.run(readdress(cluster, admin, 100, "g100-3"))
        cluster.pass_time(30)
        assert len(inner.machine("g100-3").serving) == 2 + is_moving
        # The recovered server restarts, while the lost ones come back.
        cluster.kill("g100-3")
        for name in ("g100-1", "g100-2"):
            inner.restart(name)
        cluster.pass_time(5)
        assert not {"g100-1", "g100-2"} <= {*inner.alive}, "a majority is left"
        cluster.restart("g100-3")
        cluster.pass_time(5)
        assert not {"g100-1", "g100-2"} & {*inner.alive}
        cluster.run(idle.put(key, "new"))
        assert cluster.run(cluster.clerk("other").get(key)) == "new"
        inner.checker.violations.clear()


@pytest.mark.slow
def test_lost_servers_that_return_answer_no_client() -> None:
    """They are a majority, and the recovered server is down for a moment. Before they stopped, they took writes."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        key = a_key_of(100, cluster.run(admin.query()).shards)
        cluster.run(clerk.put(key, "value"))
        cluster.kill("g100-1", "g100-2", "g100-3")
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        cluster.pass_time(5)
        # An administrator has named the lost servers, too.
        cluster.run(admin.readdress(100, [f"sim:g100-{node}" for node in (1, 2, 3)]))
        assert cluster.run(clerk.get(key)) == "value"
        cluster.kill("g100-3")
        for name in ("g100-1", "g100-2"):
            inner.restart(name)
        with pytest.raises(KVError):
            cluster.run(clerk.put(key, "lost", timeout=3))
        cluster.restart("g100-3")
        assert cluster.run(clerk.get(key)) == "value"
        inner.checker.violations.clear()


@pytest.mark.long
@pytest.mark.parametrize("leaves", ["before the loss", "while it is down"])
def test_lost_servers_of_a_group_that_has_left_stop(leaves: str) -> None:
    """The recovered one has handed over all shards, and was stopped."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, idle = cluster.controller_clerk(), cluster.clerk("idle")
        key = a_key_of(100, cluster.run(admin.query()).shards)
        cluster.run(idle.put(key, "old"))
        if leaves == "before the loss":  # it knows that it has left, and has not handed over its shards yet
            cluster.kill(*cluster.groups[101])
            cluster.run(admin.leave([100]))
            cluster.pass_time(3)
            cluster.kill("g100-1", "g100-2", "g100-3")
            cluster.restart(*cluster.groups[101])
        else:
            cluster.kill("g100-1", "g100-2", "g100-3")
            cluster.run(admin.leave([100]))
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        cluster.pass_time(30)
        assert len(inner.machine("g101-1").serving) == 4 and inner.machine("g100-3").shards_status() == []
        inner.lose("g100-3")
        for name in ("g100-1", "g100-2"):
            inner.restart(name)
        cluster.pass_time(3)
        cluster.run(idle.put(key, "new"))
        cluster.pass_time(20)
        assert cluster.run(cluster.clerk().get(key)) == cluster.run(idle.get(key)) == "new"
        inner.checker.violations.clear()


@pytest.mark.long
def test_a_group_is_recovered_after_others_got_its_gid() -> None:
    """It has left, and still has shards that others wait for."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        key = a_key_of(100, cluster.run(admin.query()).shards)
        cluster.run(clerk.put(key, "value"))
        cluster.kill("g100-1", "g100-2", "g100-3")
        cluster.run(admin.leave([100]))
        inner._add_group(-100, 3)  # new servers with the same gid, on other machines
        servers = list(inner.endpoints(-100))

        async def join() -> None:
            identity = await verify_group(admin, cluster.clock, 100, servers, 5.0)
            await admin.join({100: servers}, identities={100: identity})

        cluster.run(join())
        cluster.pass_time(10)
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        assert cluster.run(admin.query()).groups[100] == tuple(servers), "the new servers keep their addresses"
        cluster.pass_time(90)
        assert cluster.run(clerk.get(key, timeout=10)) == "value"
        inner.checker.violations.clear()


@pytest.mark.slow
def test_lost_controllers_that_return_first_stop() -> None:
    """They elect a leader before the recovered one starts. Nobody gives claims to controllers.

    Until they return, a new client that still lists them trusts the recovered one.
    """
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner: Any = cluster._cluster
        listed = [inner.peer_endpoint(name) for name in cluster.controllers]
        cluster.kill("ctl-1", "ctl-2", "ctl-3")
        recover_and_start(inner, "ctl-3", "ctl-1", "ctl-2")
        cluster.pass_time(5)
        router = cluster.clerk().router
        assert cluster.run(find_cluster(router.network, router.clock, listed, router.clock.seconds() + 10))
        cluster.kill("ctl-3")
        for name in ("ctl-1", "ctl-2"):
            inner.restart(name)
        cluster.pass_time(5)
        cluster.restart("ctl-3")
        cluster.pass_time(15)
        assert {"ctl-1", "ctl-2", "ctl-3"} & {*inner.alive} == {"ctl-3"}
        inner.checker.violations.clear()


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_controller_that_was_recovered_by_mistake_stops_nobody(consensus: str) -> None:
    """The others were only out of sight, and go on. They stopped for good, and what they had changed was lost."""
    with SimulatedCluster(seed=5, groups=1, controllers=3, shards=4, consensus=consensus) as cluster:
        inner: Any = cluster._cluster
        admin = cluster.controller_clerk()
        first, *others = [name for name in cluster.servers if inner.node_of(name) and not name.startswith("g")]
        cluster.kill(first)
        shards = cluster.run(admin.query()).shards
        cluster.run(admin.leave([100]))
        inner.expect_removal(first)
        recover_and_start(inner, first)
        cluster.pass_time(20)
        assert first not in inner.alive and {*others} <= {*inner.alive}
        after = cluster.run(admin.join({100: inner.endpoints(100)}))
        assert (after.num, after.shards) == (3, shards)
        inner.checker.violations.clear()


@pytest.fixture(params=[True, False], ids=["open moves", "committed moves"])
def can_cancel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether a move can be cancelled; it cannot below the feature level 4."""
    if not request.param:
        monkeypatch.setattr(Moves, "is_open", lambda *_: False)
        monkeypatch.setattr(ShardMoves, "_can_cancel", False)
    return bool(request.param)


@pytest.mark.slow
def test_a_group_gets_its_claim_after_its_shards_were_assigned_twice(can_cancel: bool) -> None:
    """It had left while it was down. It has the only copy, even if the newest configuration does not refer to it."""
    with SimulatedCluster(seed=5, groups=2, shards=2) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        first = cluster.run(admin.query())
        key = a_key_of(100, first.shards)
        cluster.run(clerk.put(key, "value"))
        cluster.kill(*cluster.groups[100])
        cluster.run(admin.leave([100, 101]))
        for _ in range(2):
            cluster.run(admin.leave([101]))
            newest = cluster.run(admin.join({101: first.groups[101]}))
        assert [left.gid for left in newest.named_former] == ([100, 101] if can_cancel else [101])
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        inner.checker.violations.clear()
        assert cluster.run(clerk.get(key, timeout=60)) == "value"


@pytest.mark.slow
def test_a_group_that_was_recovered_keeps_shards_that_another_group_with_the_gid_calls_gone(can_cancel: bool) -> None:
    """Empty directories had joined, and then the former ones were put back. The only copy was deleted."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin = cluster.controller_clerk()
        cluster.kill(*cluster.groups[100])
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        inner.checker.violations.clear()
        cluster.run(admin.leave([101]))
        cluster.pass_time(5)
        shards = cluster.run(admin.join({101: inner.endpoints(101)}, identities={101: "empty directories"})).shards
        cluster.pass_time(15)
        assert inner.machine("g100-3").serving == {0, 1, 2, 3}
        cluster.run(admin.move(shards.index(100), 101))  # this freezes them if their moves are committed
        cluster.pass_time(30)
        kept = [shard for shard in range(4) if inner.machine("g100-3").older_copy(shard, 99)]
        assert kept == ([] if can_cancel else [shard for shard in range(4) if shards[shard] == 101]) and 101 in shards
        assert inner.machine("g100-3").serving >= {0, 1, 2, 3} - {*kept, shards.index(100)}


@pytest.mark.slow
def test_a_needless_recovery_is_refused_also_while_the_others_are_down() -> None:
    """They had gone on, and the recovered server boots first after a power failure."""
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        cluster.kill("g100-3")
        cluster.run(clerk.put("k", "later"))
        cluster.pass_time(15)
        cluster.kill("g100-1", "g100-2")
        recover_and_start(inner, "g100-3")
        cluster.pass_time(5)
        with pytest.raises(BadRequest, match=r"lacks entries \d+ to \d+ .* --newer-servers-lost"):
            cluster.run(readdress(cluster, admin, 100, "g100-3"))
        inner.lose("g100-3")
        cluster.restart("g100-1", "g100-2")
        assert cluster.run(clerk.get("k", timeout=60)) == "later"
        inner.checker.violations.clear()


def test_a_backup_after_a_recovery_is_later_than_one_with_changes_that_were_lost(tmp_path: Path) -> None:
    with SimulatedCluster(groups=1, members=3, controllers=1, shards=8) as cluster:
        clerk = cluster.clerk()
        cluster.run(clerk.put("a", "1"))
        cluster.settle()
        cluster.kill("g100-1")
        cluster.run(clerk.put_many({f"lost {number}": "" for number in range(50)}))
        backup_of(cluster, tmp_path / "backup-20260102T000000Z-c0ffee01")
        for name in ("g100-2", "g100-3"):
            cluster.kill(name)
        recover_group(cluster, cluster.controller_clerk(), 100, "g100-1", "g100-2", "g100-3")
        backup_of(cluster, tmp_path / "backup-20260101T000000Z-c0ffee01")
        cluster._open_cluster.checker.violations.clear()  # the recovery has lost entries
    assert [backup.keys for backup in find_backups(Target(str(tmp_path)))] == [1, 51]
