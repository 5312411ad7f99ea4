"""What an administrator does with a simulated group that has lost its majority."""

from typing import Any

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.errors import BadRequest
from twisted_kv.operations.admin import group_changes
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.simulation.cluster.lost_majority import recover_alone
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing import SimulatedCluster


def recover_and_start(inner: Any, name: str, *lost: str) -> None:
    """Do what ``twisted-kv recover`` does with the directory of one stopped server, and start it."""
    # A group can be recovered several times.
    random = inner.world.random_for(f"{name} is recovered at {inner.world.clock.seconds()}")
    recover_alone(inner._by_name[name].path, random)
    for each in lost:
        inner.expect_removal(each)
        inner.forget(each)
    inner.restart(name)


def recover_group(cluster: SimulatedCluster, admin: Any, gid: int, name: str, *lost: str) -> None:
    """Recover a group from the directory of one server, and give it the gid, also if it lacks entries."""
    recover_and_start(cluster._cluster, name, *lost)
    cluster.pass_time(5)
    try:
        cluster.run(readdress(cluster, admin, gid, name))
    except BadRequest as refused:
        assert "lacks entries" in refused.text
        cluster.run(readdress(cluster, admin, gid, name, newer_servers_lost=True))


def member_admin(cluster: SimulatedCluster, gid: int, new: str) -> MemberAdmin:
    """Return what the commands ``twisted-kv member`` use, on a host of its own."""
    inner: Any = cluster._cluster
    host, random = inner._new_host(f"operator {new}")
    call = LeaderPool(host.clock, random, inner.hub.at(host))
    return MemberAdmin(gid, inner.endpoints(gid), call, host.clock, 30.0, lambda line: None)


def a_key_of(gid: int, shards: Any) -> str:
    """Return a key of a shard that belongs to this group."""
    return next(f"k{number}" for number in range(99) if shards[shard_of(f"k{number}", len(shards))] == gid)


async def readdress(
    cluster: SimulatedCluster, admin: Any, gid: int, *names: str, newer_servers_lost: bool = False
) -> None:
    """Do what ``twisted-kv readdress`` does for these servers."""
    endpoints = [f"sim:{name}" for name in names]
    await group_changes.readdress(
        admin, cluster.clock, gid, endpoints, CALL_TIMEOUT_SECONDS, newer_servers_lost=newer_servers_lost
    )
