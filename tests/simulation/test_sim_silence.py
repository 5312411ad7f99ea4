"""Leases survive a silent connection, and watches notice a silent leader, over the production transport."""

from inspect import signature

import pytest
from twisted.internet.defer import ensureDeferred

from tests.simulation.test_sim_broken_link import Setup
from tests.simulation.test_sim_fleet import count_calls, set_round_trip
from twisted_kv.asyncio import Clerk as AsyncioClerk
from twisted_kv.blocking import Clerk as BlockingClerk
from twisted_kv.client.calls.leases import RENEWALS, TTL_DEFAULT_SECONDS
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.leader_change import LeaderChangeProbe
from twisted_kv.common.constants import PING_AFTER_SECONDS
from twisted_kv.common.scheduling.backoff import LEADER_CHANGE
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.replica.handlers import leader_finder
from twisted_kv.transport.broker import LimitedBroker
from twisted_kv.transport.protocol import FIND_LEADERS, FindLeader

INTERVAL = TTL_DEFAULT_SECONDS / RENEWALS


class WithoutKnown:
    """Makes a server ignore the leader that a client knows, as it does when it holds too many probes."""

    def decode(self, body):
        return FindLeader(FIND_LEADERS.decode(body).seconds)


@pytest.mark.parametrize("kind", [Clerk, AsyncioClerk, BlockingClerk])
def test_the_timeouts_are_checked_against_the_real_default_ttl(kind):
    methods = kind.lock, kind.semaphore, kind.election, kind.once, kind.queue
    assert {signature(method).parameters["ttl"].default for method in methods} == {TTL_DEFAULT_SECONDS}


def silence_connections(setup, *names):
    """Drop all data on the current connections of these clients, as a NAT does that has forgotten them."""
    for name in names:
        for server in setup.cluster.alive:
            setup.hub.streams.freeze(name, server)
            setup.hub.streams.freeze(server, name)


@pytest.mark.slow
@pytest.mark.parametrize("phase", [0.1, 0.5, 0.98])
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_a_lease_with_the_default_ttl_survives_silent_connections(tmp_path, phase, is_busy):
    setup = Setup(tmp_path, wire=True)
    set_round_trip(setup, 0.2)
    lock = setup.clerk.lock("deploy")
    setup.result(lock.acquire())

    async def read_steadily():
        while is_busy and not setup.clerk.is_closed:
            await gather([setup.clerk.get(setup.key_of(gid), None, timeout=60) for gid in (100, 101)])

    reading = ensureDeferred(read_steadily())
    renewal_timer = next(iter(setup.clerk.router.leases)).renewal_timer
    setup.world.run_for(8 * INTERVAL)  # by now there are standby connections, which fall silent too
    setup.world.run_for(renewal_timer.due - setup.clerk.router.clock.seconds() + phase * INTERVAL)
    silence_connections(setup, "clerk")
    setup.world.run_for(2 * TTL_DEFAULT_SECONDS)
    assert not lock.is_lost and reading.called != is_busy
    setup.close()


@pytest.mark.slow
def test_a_shard_that_joins_a_lease_is_renewed_within_one_interval(tmp_path):
    """The time that a lease has for a reconnection assumes this."""
    setup = Setup(tmp_path, wire=False)
    lease = setup.result(setup.clerk.lease(TTL_DEFAULT_SECONDS))
    setup.result(setup.clerk.put(setup.key, "", lease=lease))
    setup.world.run_for(0.55 * INTERVAL)
    setup.result(setup.clerk.put(setup.key_of(101), "", lease=lease))
    for _ in range(100):
        setup.world.run_for(0.1)
        assert lease.seconds_left > TTL_DEFAULT_SECONDS - INTERVAL - 0.2
    setup.close()


def delay_of_change(setup, watch, writer):
    """Return by how many seconds the watch is slower than a write that starts now."""
    change = watch.next()
    setup.result(writer.put(setup.key, "new"))
    written_at = setup.world.clock.seconds()
    assert setup.result(change).value == "new"
    return setup.world.clock.seconds() - written_at


def start_watch(setup, idle_seconds):
    watch, writer = setup.clerk.watch(key=setup.key), setup.cluster.clerk("writer")
    setup.result(watch.started)
    setup.result(writer.get(setup.key, None))
    setup.world.run_for(idle_seconds)
    return watch, writer


@pytest.mark.slow
@pytest.mark.parametrize("idle_seconds", [0, 3.1, 47])
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_watch_notices_a_hung_leader_as_fast_as_a_write(tmp_path, consensus, idle_seconds):
    setup = Setup(tmp_path, wire=True, consensus=consensus)
    watch, writer = start_watch(setup, idle_seconds)
    for _ in range(3):
        leader = setup.cluster.wait_for_leader(100)
        setup.cluster.pause(leader)
        assert delay_of_change(setup, watch, writer) < 0.5
        setup.cluster.resume(leader)
        setup.world.run_for(2)
    setup.close()


@pytest.mark.slow
@pytest.mark.parametrize("follower", [0, 1])
def test_a_watch_asks_another_follower_after_a_restart(tmp_path, follower):
    setup = Setup(tmp_path, wire=True)
    watch, writer = start_watch(setup, 2)
    setup.cluster.kill(setup.followers[follower])
    setup.world.run_for(2)
    setup.cluster.restart(setup.followers[follower])
    setup.world.run_for(1.3)
    setup.cluster.pause(setup.cluster.wait_for_leader(100))
    assert delay_of_change(setup, watch, writer) < 0.5
    setup.close()


@pytest.mark.slow
def test_a_watch_is_relayed_soon_after_its_ping_is_overdue(tmp_path):
    """The followers report nothing, since only the client has lost the leader."""
    setup = Setup(tmp_path, wire=True)
    watch, writer = start_watch(setup, 1)
    setup.hub.streams.freeze(setup.leader, "clerk")
    assert delay_of_change(setup, watch, writer) < PING_AFTER_SECONDS + 1.5
    setup.close()


@pytest.mark.slow
@pytest.mark.parametrize("round_trip", [0.6, 2.0])
def test_a_slow_follower_that_holds_no_probe_is_not_polled(tmp_path, monkeypatch, round_trip):
    """Its late answer must not be mistaken for the end of a long-poll probe."""
    monkeypatch.setattr(leader_finder, "FIND_LEADERS", WithoutKnown())
    setup = Setup(tmp_path, wire=True)
    start_watch(setup, 0)[0].next().addErrback(lambda _: None)
    set_round_trip(setup, round_trip)
    setup.world.run_for(60)
    probes = count_calls(monkeypatch, LeaderChangeProbe, "_send", lambda _: "all")
    setup.world.run_for(90)
    assert 1 <= probes["all"] <= 90 / (LEADER_CHANGE.longest / 2)
    setup.close()


@pytest.mark.slow
@pytest.mark.parametrize("servers", ["holding", "full"])
def test_an_idle_watch_sends_little_more_than_its_pings(tmp_path, monkeypatch, servers):
    if servers == "full":
        monkeypatch.setattr(leader_finder, "FIND_LEADERS", WithoutKnown())
    setup = Setup(tmp_path, wire=True)
    start_watch(setup, 0)[0].next().addErrback(lambda _: None)
    setup.world.run_for(30)
    clock, send, sent = setup.clerk.router.network.connections._reactor, LimitedBroker._sendMessage, []

    def count(broker, *arguments):
        sent.extend([arguments] if broker._clock is clock else [])
        return send(broker, *arguments)

    monkeypatch.setattr(LimitedBroker, "_sendMessage", count)
    setup.world.run_for(90)
    assert 90 / PING_AFTER_SECONDS - 2 <= len(sent) <= 1.3 * 90 / PING_AFTER_SECONDS
    setup.close()
