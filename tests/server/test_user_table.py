"""The table of users at a member that has restarted, and knows only its last checkpoint."""

from types import SimpleNamespace
from typing import Any

import pytest

from twisted_kv.consensus.types import Role, SoftState
from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.server.factory import UserTable
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.users import User, Users
from twisted_kv.testing import SimulatedCluster


def table_of(cluster: SimulatedCluster, name: str) -> UserTable:
    opened: Any = cluster._open_cluster
    return UserTable(SimpleNamespace(replica=opened.replica(name), machine=opened.machine(name)))  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("kind", ["controllers", "group"])
def test_a_refusal_is_final_only_when_all_committed_users_are_known(new_seed: int, consensus: str, kind: str) -> None:
    with SimulatedCluster(new_seed, groups=1, controllers=3, shards=4, consensus=consensus) as cluster:
        cluster.run(cluster.controller_clerk().set_user("bob"))
        cluster.pass_time(5)  # until the groups know it, too
        members = cluster.controllers if kind == "controllers" else cluster.groups[100]
        assert all("bob" in table_of(cluster, name)().by_name for name in members)
        cluster.kill(*members)
        cluster.restart(members[0])
        cluster.pass_time(20)
        assert isinstance(table_of(cluster, members[0])().refusal("wrong"), Unavailable), "it is alone"
        cluster.restart(*members[1:])
        waiting = set(members)
        for _ in range(6000):
            for name in sorted(waiting):
                users = table_of(cluster, name)()
                if isinstance(users.refusal("wrong"), NotAuthorized):
                    assert "bob" in users.by_name
                    waiting.remove(name)
            if not waiting:
                break
            cluster.pass_time(0.01)
        assert not waiting


class LeadingReplica:
    soft_state = SoftState(Role.LEADER, 1, 1)
    is_replacing_state = False

    def status(self) -> Any:
        return SimpleNamespace(up_to_date=True)


def test_a_group_that_has_not_joined_knows_no_users() -> None:
    member: Any = SimpleNamespace(replica=LeadingReplica(), machine=GroupMachine(100))
    assert isinstance(UserTable(member)().refusal("wrong"), Unavailable)


def test_the_table_stays_while_a_snapshot_is_installed() -> None:
    """Otherwise all users would be logged out, since the state machine is empty meanwhile."""
    machine = SimpleNamespace(users=Users(7, (User("bob"),)))
    table = UserTable(SimpleNamespace(replica=LeadingReplica(), machine=machine))  # type: ignore[arg-type]
    assert table() == machine.users
    machine.users = Users()
    assert "bob" in table().by_name
