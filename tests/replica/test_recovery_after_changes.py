"""A group that lost its majority while its servers were changed continues with the directory that has most writes."""

import pytest
from twisted.internet.defer import Deferred

from tests.replica.changing_group import ChangingGroup
from tests.replica.test_recovery import recover_from
from twisted_kv.consensus.types import Role
from twisted_kv.transport.protocol import PEER_ROWS


def keys_of(group, node):
    return {key for copy in group.machines[node].shard_table for key in copy.contents.keys}


def never_send_data(group, *receivers):
    """To copy all data takes some time; the majority is lost meanwhile."""
    for node in set(group.members) - {*receivers}:
        group.network.handlers[f"e{node}"] = {**group.members[node].handlers, PEER_ROWS: lambda body: Deferred()}


def lose_all(group):
    for member in group.members.values():
        member.replica.stop()
    for node in list(group.members):
        group.stop(node)
    group.network.cut.clear()


def restarted(group, node):
    """Return the keys of a recovered server, which must lead."""
    group.start(node)
    group.advance(10)
    assert group.members[node].replica.status().role is Role.LEADER
    return keys_of(group, node)


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("log_bytes_max", [-1, 1])
def test_a_server_that_only_heard_of_the_next_voters_counts_by_its_log(make_group, consensus, log_bytes_max):
    """One that was off since the beginning knows nothing of them, and has nothing else."""
    group = make_group(size=5, consensus=consensus, log_bytes_max=log_bytes_max)
    changing = ChangingGroup(group)
    group.stop(4)
    group.put(30)
    group.advance(1)
    group.network.cut = {"e5"}
    group.advance(3)
    group.start(6, joins=True)
    changing.change(changing.admin.add(6, "e6"))
    group.put(3)
    never_send_data(group, 5)
    group.network.cut.clear()
    group.advance(4)
    had = keys_of(group, 5)
    lose_all(group)
    assert len(had) >= 30 and recover_from(group, 4, 5) == 5
    assert restarted(group, 5) >= had


@pytest.mark.slow
def test_a_paxos_server_that_still_copies_the_data_is_not_the_most_advanced(make_group):
    """It has the last slots, but those before are only in the data of the other one."""
    group = make_group(size=5, consensus="paxos", log_bytes_max=1)
    changing = ChangingGroup(group)
    group.stop(5)
    group.put(30)
    group.advance(1)
    group.network.cut = {"e4"}
    group.advance(3)
    group.start(6, joins=True)
    changing.change(changing.admin.add(6, "e6"))
    group.put(3)
    never_send_data(group, 4)
    group.start(5)
    group.advance(4)
    group.put(3)
    had = keys_of(group, 4)
    lose_all(group)
    assert len(had) >= 30 and recover_from(group, 4, 5) == 4
    assert restarted(group, 4) >= had


@pytest.mark.slow
def test_a_recovered_paxos_server_leads_although_it_knew_of_later_voters(make_group):
    """It would wait for slots that only the lost servers had."""
    group = make_group(consensus="paxos", log_bytes_max=1)
    changing = ChangingGroup(group)
    group.put(30)
    group.advance(1)
    group.network.cut = {"e3"}
    group.advance(3)
    group.start(4, joins=True)
    changing.change(changing.admin.replace(2, 4, "e4", is_dead=False))
    group.members.pop(2)
    group.network.handlers.pop("e2")
    group.put(3)
    never_send_data(group, 3)
    group.network.cut.clear()
    group.advance(4)
    had = keys_of(group, 3)
    lose_all(group)
    assert recover_from(group, 3) == 3
    assert restarted(group, 3) >= had
