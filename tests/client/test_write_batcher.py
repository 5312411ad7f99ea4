"""Sessions of writes: opened when needed, replaced when lost, and limited."""

import pytest

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster, warm
from twisted_kv.errors import OutcomeUnknown
from twisted_kv.state_machine.commands import Expired
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.transport.protocol import KV_OPEN, Outcomes


@pytest.fixture
def cluster():
    return FakeCluster()


def test_writes_in_flight_are_limited_to_the_results_that_a_server_stores(cluster: FakeCluster):
    """The others wait in the Clerk."""
    clerk = cluster.clerk()
    puts = [clerk.put(f"{{tag}}{n}", f"v{n}") for n in range(2000)]
    cluster.run(5)
    assert all(put.called for put in puts)
    assert len(cluster.executed) == 2000
    [most] = [session.most for copy in cluster.groups[1].copies.values() for session in copy.sessions.values()]
    assert 256 <= most <= 512


def test_a_late_retry_in_a_lost_session_is_not_executed_again(cluster: FakeCluster):
    """Hazard 42: the session is lost, and an attempt may have been executed, so the outcome is unknown."""
    clerk = warm(cluster)
    cluster.faults = [fake.lost, fake.sessions_lost]
    with pytest.raises(OutcomeUnknown):
        cluster.result(clerk.append("k", "+"))
    assert cluster.times_executed("+") == 1


def test_a_lost_session_is_replaced_if_no_attempt_can_have_been_executed(cluster: FakeCluster):
    """``Expired`` at the first attempt means that nothing was executed."""
    clerk = warm(cluster)
    cluster.faults = [fake.refused, fake.sessions_lost]
    puts = [clerk.put("k", f"+{n}") for n in range(3)]
    assert [cluster.result(put) for put in puts] == [None] * 3
    assert [cluster.times_executed(f"+{n}") for n in range(3)] == [1] * 3
    assert cluster.result(clerk.append("k", "!")) is None


def test_a_lost_session_is_replaced_with_another_nonce(cluster: FakeCluster):
    """Hazard 42: the new session needs a new nonce, else the servers return the old one."""
    clerk = warm(cluster)
    cluster.faults = [fake.answering(Outcomes(1, (Expired(),)))]
    cluster.result(clerk.append("k", "+"))
    assert cluster.times_executed("+") == 1
    opened = {shard: copy.opened for shard, copy in cluster.groups[1].copies.items()}
    assert opened.pop(shard_of("k", len(cluster.newest.shards))) == 2
    assert list(opened.values()) == [1], "and one of another shard with it"


def test_writes_to_many_shards_open_their_sessions_in_few_requests(cluster: FakeCluster):
    """Each request opens as many in advance as were opened before."""
    clerk = cluster.clerk()
    first = {shard_of(key, len(cluster.newest.shards)): key for key in map(str, range(1000))}
    assert len(first) == len(cluster.newest.shards) >= 8
    for key in first.values():
        cluster.result(clerk.put(key, "v"))
    assert [copy.opened for copy in cluster.groups[1].copies.values()] == [1] * len(cluster.newest.shards)
    doublings = len(cluster.newest.shards).bit_length()
    # Following the hint to the leader may cost a call more.
    assert cluster.network.count(KV_OPEN) <= doublings + 1


def test_sessions_are_opened_in_advance_at_the_group_that_serves_the_shard():
    cluster = FakeCluster(gids=(1, 2))
    clerk = cluster.clerk()
    for key in map(str, range(200)):
        cluster.result(clerk.put(key, "v"))
    opened = [set(cluster.groups[gid].copies) for gid in (1, 2)]
    assert not opened[0] & opened[1]
    assert all(copy.opened == 1 for gid in (1, 2) for copy in cluster.groups[gid].copies.values())


def test_a_session_that_could_not_be_opened_in_advance_is_opened_when_needed(cluster: FakeCluster):
    clerk = warm(cluster)
    cluster.faults = [fake.lost, fake.lost, fake.lost]
    for key in map(str, range(200)):
        cluster.result(clerk.put(key, "v"))
    assert [copy.opened for copy in cluster.groups[1].copies.values()] == [1] * len(cluster.newest.shards)


def test_a_repeated_request_to_open_returns_the_same_session(cluster: FakeCluster):
    cluster.faults = [fake.fine, fake.fine, fake.fine, fake.lost, fake.lost, fake.lost]
    clerk = cluster.clerk()
    cluster.result(clerk.put("k", "v"))
    assert [copy.opened for copy in cluster.groups[1].copies.values()] == [1]


def test_a_full_session_is_retried(cluster: FakeCluster):
    """Servers do not store the refusal "Overloaded", so the same ids can still be executed."""
    clerk = warm(cluster)
    cluster.faults = [fake.answering(Outcomes(1, (fake.ErrorOutcome("Overloaded", "answers waiting"),)))]
    cluster.result(clerk.append("k", "+"))
    assert cluster.times_executed("+") == 1
