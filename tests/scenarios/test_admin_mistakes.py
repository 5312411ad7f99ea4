"""Mistakes of administrators, and their repair as in the help of ``join`` and ``readdress``."""

from typing import Any

import pytest

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.errors import BadRequest
from twisted_kv.operations.admin.group_servers import open_group
from twisted_kv.state_machine.members import ServerChange
from twisted_kv.testing import SimulatedCluster


@pytest.mark.slow
def test_a_group_that_never_existed_is_repaired_by_readdress(make_harness: Any) -> None:
    """A group joined with a wrong endpoint and left again: other groups wait for its shards until a group with its gid
    is found.

    Fails if ``_readdress`` accepts only groups of the present configuration.
    """
    harness = make_harness({100: 3, 105: 3}, controllers=3)
    cluster, admin = harness.cluster, harness.admin
    harness.join(100)
    values = put_keys(harness)
    harness.wait(admin.join({105: ["sim:nowhere"]}, timeout=30))
    harness.wait(admin.leave([105], timeout=30))
    assert not cluster.settle(10.0), "the shards of group 105 cannot have moved"
    harness.wait(admin.readdress(105, cluster.endpoints(105), timeout=30))
    assert cluster.settle(60.0), cluster.unfinished_work()
    check_keys(harness, values)


@pytest.mark.long
def test_a_group_that_left_with_wrong_addresses_is_repaired_by_readdress(make_harness: Any) -> None:
    """Its shards are requested from another group, which refuses.

    Fails if a pull request does not name the group that it is meant for.
    """
    harness = make_harness({100: 3, 101: 3, 102: 3}, controllers=3)
    cluster, admin = harness.cluster, harness.admin
    harness.join(100, 101)
    values = put_keys(harness)
    with pytest.raises(BadRequest, match="is listed for group 100"):
        harness.wait(admin.readdress(101, cluster.endpoints(100), timeout=30))
    harness.wait(admin.readdress(101, cluster.endpoints(102), timeout=30))  # this one has not joined
    harness.wait(admin.leave([101], timeout=30))
    assert not cluster.settle(15.0), "group 102 cannot have the shards of group 101"
    harness.wait(admin.readdress(101, cluster.endpoints(101), timeout=30))
    assert cluster.settle(60.0), cluster.unfinished_work()
    check_keys(harness, values)


def put_keys(harness: Any) -> dict[str, str]:
    values = {str(number): f"v{number}" for number in range(40)}
    for key, value in values.items():
        harness.wait(harness.clerk.put(key, value, timeout=30))
    return values


def check_keys(harness: Any, values: dict[str, str]) -> None:
    assert {key: harness.wait(harness.clerk.get(key, timeout=30)) for key in values} == values


def test_the_last_controller_is_not_removed() -> None:
    """Nor does the command wait until groups know another one."""
    with SimulatedCluster(seed=5, groups=1, shards=4, controllers=1) as cluster:
        inner: Any = cluster._cluster
        admin = cluster.controller_clerk()
        host, random = inner._new_host("operator")
        call = LeaderPool(host.clock, random, inner.hub.at(host))
        reports: list[str] = []

        async def change(what: ServerChange) -> Any:
            servers = await open_group(admin, 0, inner.endpoints(0), call, host.clock, 5.0, reports.append)
            return await servers.complete(what)

        with pytest.raises(BadRequest, match="is the only voter"):
            cluster.run(change(ServerChange(0, None, 1)))
        new = inner.add_server(0)
        cluster.run(change(ServerChange(0, (2, inner.peer_endpoint(new)))))
        inner.expect_removal(new)
        cluster.run(change(ServerChange(0, None, 2)))
        assert reports == []
        with pytest.raises(BadRequest, match="is the only voter"):
            cluster.run(change(ServerChange(0, None, 1)))
