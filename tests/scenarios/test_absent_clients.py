"""The sessions of clients that have ended are evicted, with whole clusters in virtual time."""

from itertools import islice
from math import inf

import pytest

from tests.support.limited_cluster import CAPACITY, limited_cluster
from tests.support.settings import knobs_with
from twisted_kv import OutcomeUnknown
from twisted_kv.client.batching import key_router
from twisted_kv.replica.tasks import session_eviction
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, EvictSessions

PERIOD = 10


# The Clerks use their sessions for ever.
SHORT_PERIOD = knobs_with(session_period_ms=1000 * PERIOD, session_idle_seconds=inf)


def sessions(cluster, gid=100):
    return max([cluster.status(name)["sessions"] for name in cluster.groups[gid]])


@pytest.mark.slow
def test_old_sessions_are_evicted_and_their_clients_go_on(consensus):
    with limited_cluster(members=3, groups=1, consensus=consensus, knobs=SHORT_PERIOD) as cluster:
        idle, busy = cluster.clerk(), cluster.clerk()
        cluster.run(idle.append("k", "a"))
        for second in range(2 * PERIOD + 3):
            cluster.run(busy.increment("k{k}"))
            assert sessions(cluster) == 2 or second >= PERIOD
            cluster.pass_time(1)
        assert sessions(cluster) == 1
        cluster.run(idle.append("k", "b"))
        assert cluster.run(idle.get("k")) == "ab"


@pytest.mark.slow
def test_the_age_of_a_session_outlasts_restarts():
    with limited_cluster(groups=1, knobs=SHORT_PERIOD) as cluster:
        cluster.run(cluster.clerk().put("k", "v"))
        for _ in range(8):
            cluster.pass_time(PERIOD / 2)
            cluster.kill(*cluster.groups[100])
            cluster.restart(*cluster.groups[100])
        cluster.settle()
        assert sessions(cluster) == 0
        cluster.pass_time(1)  # a leader that has not applied its log yet raises the feature level again
        applied = cluster.status("g100-1")["applied"]
        cluster.pass_time(3 * PERIOD)
        assert cluster.status("g100-1")["applied"] == applied, "a group without sessions logs nothing"


def test_a_session_that_was_used_after_the_leader_chose_it_stays():
    with limited_cluster(groups=1) as cluster:
        clerk = cluster.clerk()
        cluster.run(clerk.put("k", "v"))
        machine, replica = cluster.member("g100-1").machine, cluster.member("g100-1").replica
        (copy,) = [copy for copy in machine.served_copies if len(copy.contents.sessions)]
        ((number, used, _),) = copy.contents.sessions.unused_since(1 << 62)
        cluster.run(clerk.put("k", "w"))
        cluster.pass_time(5)  # the group reaches its feature level
        for last_use, count in ((used, 0), (used + 1, 1)):
            command = GROUP_COMMANDS.encode(EvictSessions(((copy.shard, number, last_use),)))
            assert cluster.run(replica.submit(command)) == Done(count)


@pytest.mark.slow
@pytest.mark.parametrize("knows_the_age", [True, False])
def test_a_lost_answer_after_a_long_pause(knows_the_age):
    """In an evicted session its outcome would be unknown, so the Clerk opens a new one first."""
    knobs = SHORT_PERIOD.changed(session_idle_seconds=PERIOD / 2) if knows_the_age else SHORT_PERIOD
    with limited_cluster(groups=1, knobs=knobs) as cluster:
        clerk = cluster.clerk("idle")
        cluster.run(clerk.append("k", "a"))
        cluster.pass_time(2 * PERIOD + 3)
        cluster.hub.cut("g100-1", "idle")
        cluster.sleep(0.5).addCallback(lambda _: cluster.hub.heal())
        if knows_the_age:
            cluster.run(clerk.append("k", "b"))
        else:
            with pytest.raises(OutcomeUnknown):
                cluster.run(clerk.append("k", "b"))
        assert cluster.run(clerk.get("k")) == ("ab" if knows_the_age else "a")


def test_the_session_of_an_older_client_is_not_evicted_by_its_age(monkeypatch):
    """Such a client would still write in it, and could not repeat a write whose connection breaks."""
    with limited_cluster(groups=1, knobs=SHORT_PERIOD) as cluster:
        cluster.run(cluster.clerk().put("k", "of a new client"))
        monkeypatch.setattr(key_router, "draw_nonce", lambda random: random.randbytes(16))
        cluster.run(cluster.clerk().put("k", "of an older one"))
        assert sessions(cluster) == 2
        cluster.pass_time(4 * PERIOD)
        assert sessions(cluster) == 1


@pytest.mark.slow
def test_killed_programs_do_not_fill_a_group():
    with limited_cluster(groups=1, knobs=knobs_with(evicted_objects=20)) as cluster:
        cluster.limit()
        values, busy = dict.fromkeys(islice(cluster.keys_in(100), 100), "v"), cluster.clerk()
        cluster.run(busy.put("k", "v"))
        first = dict(busy.router._sessions)
        for _ in range(3 * CAPACITY // (280 * len(values))):
            cluster.run(cluster.clerk().put_many(values))
            cluster.run(busy.put("k", "v"))
            cluster.pass_time(0.5)
            assert "full" not in cluster.status("g100-1")
        assert busy.router._sessions == first
        assert sessions(cluster) > 16, "while there is room, sessions stay"


def test_the_session_of_an_open_transaction_is_not_evicted(monkeypatch):
    monkeypatch.setattr(session_eviction.SessionEviction, "_is_memory_short", lambda self: True)
    with limited_cluster(knobs=knobs_with(session_check_seconds=0.05)) as cluster:
        clerk, values = cluster.clerk(), {next(cluster.keys_in(gid)): "v" for gid in (100, 101)}
        cluster.pass_time(2)
        cluster.pause("g101-1")
        writing = cluster.start(clerk.put_many(values, atomic=True))
        cluster.pass_time(0.7)
        assert not writing.called and sessions(cluster) == 1
        cluster.resume("g101-1")
        cluster.run(writing)
        cluster.pass_time(2)
        assert sessions(cluster) == 0
