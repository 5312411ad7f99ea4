"""A leader involves only a majority in each call, in Raft and in Paxos."""

from collections import Counter
from statistics import mean

import pytest

from tests.consensus.scripted_group import TICK_MS, Conditions, PaxosGroup, RaftGroup
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import AnswerLate, FollowerReading, PeerUnreachable, TransferLeadership
from twisted_kv.replica.log.late_answers import LateAnswers


@pytest.fixture(params=[RaftGroup, PaxosGroup])
def make_group(request):
    class Group(request.param):
        """Counts the requests to each host, and delays the ones to ``slow`` hosts."""

        def __init__(self, *arguments, **options):
            self.received, self.slow = Counter(), {}
            super().__init__(*arguments, conditions=Conditions(hop=(1, 1)), **options)
            assert self.run_until(lambda: self.leader is not None)
            self.run(200)
            self.followers = [node for node, host in self.hosts.items() if host is not self.leader]

        def draw_save_delay(self, member):
            return self._wake_after(1, member)

        def send(self, message):
            self.received[message.to] += isinstance(message, self.asks)
            self.after(self.slow.get(message.to, 0), super().send, message)

        def write(self):
            """Return the milliseconds until a command is applied."""
            began, count, leader = self.now, len(self.order), self.leader
            assert self.propose(leader, b"command") and self.run_until(lambda: len(self.order) > count, step=1)
            return self.now - began

        def preferred(self):
            """Write until the leader has trailing voters, and return a follower that is not one."""
            while (
                not (trailing := self.leader.bare_core.state.role.trailing.nodes)
                or self.leader.bare_core.state.role.beat_ticks
            ):
                self.write()
            return next(node for node in self.followers if node not in trailing)

    return Group


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 4, 5])
@pytest.mark.parametrize("kind", ["write", "read"])
def test_calls_go_to_the_fastest_majority_and_the_others_stay_close(make_group, nodes, kind):
    group = make_group(1, nodes)
    group.slow = dict.fromkeys(group.followers[: (nodes - 1) // 2], 3)
    group.received.clear()
    for _ in range(200):
        if kind == "write":
            assert group.write() <= 4
        else:
            group.read(group.leader)
            group.run(3)
        assert all(len(group.order) - len(host.applied) < 2 * TICK_MS / 3 for host in group.hosts.values())
    for node in group.followers:
        assert group.received[node] < 50 if node in group.slow else group.received[node] >= 200
    group.run(3 * TICK_MS)
    assert all(host.applied == group.order for host in group.hosts.values())


@pytest.mark.parametrize("event", [lambda _: AnswerLate(), PeerUnreachable], ids=["late", "unreachable"])
@pytest.mark.parametrize("kind", ["write", "read"])
def test_the_others_get_a_pending_call_as_soon_as_a_follower_fails(make_group, event, kind):
    group = make_group(2)
    group.isolate(failed := group.preferred())
    leader, core = group.leader, group.leader.bare_core
    group.propose(leader, b"command") if kind == "write" else group.read(leader)

    def is_done():
        return core.state.commit == core.state.last and not core.state.role.reads.is_confirming

    group.run(5)
    assert core.awaited_answer() and not is_done()
    group.step(leader, event(failed))
    assert group.run_until(is_done, 5, step=1) and not core.awaited_answer()
    assert max(group.write() for _ in range(50)) <= 5


def test_a_tick_reaches_the_others_without_a_timer(make_group):
    group = make_group(3)
    group.isolate(group.preferred())
    assert 5 < group.write() <= TICK_MS + 5


def test_a_late_follower_is_not_relied_on_although_it_wins_a_race(make_group):
    group = make_group(4)
    fast, other = group.followers
    group.slow = {other: 2}
    assert group.preferred() == fast
    group.propose(group.leader, b"command")
    group.step(group.leader, AnswerLate())
    group.received.clear()
    for _ in range(30):
        group.write()
    assert group.received[other] >= 30
    group.run(2000)
    assert group.preferred() == fast


def test_no_entry_is_held_back_while_a_follower_reads(make_group):
    group = make_group(5)
    group.preferred()
    group.step(group.leader, FollowerReading())
    for _ in range(20):
        group.write()
        assert {host.status.last for host in group.hosts.values()} == {group.leader.status.last}


def test_a_trailing_voter_takes_over_the_leadership_at_once(make_group):
    group = make_group(6)
    (behind,) = {*group.followers} - {group.preferred()}
    group.write()
    group.step(group.leader, TransferLeadership(behind))
    assert group.run_until(lambda: group.hosts[behind].leads, 15, step=1)


@pytest.mark.slow
def test_a_trailing_voter_that_is_behind_does_not_delay_the_next_election(make_group):
    def failover_ms(seed, lets_voters_trail):
        group = make_group(seed, settings=CoreSettings(lets_voters_trail=lets_voters_trail))
        for _ in range(5 + seed):
            group.write()
        old, began = group.leader, group.now
        group.crash(old)
        for node in group.followers:
            group.step(group.hosts[node], PeerUnreachable(old.node))
        assert group.run_until(lambda: group.leader is not None, step=2)
        return group.now - began

    with_trailing, without = (mean(failover_ms(seed, has) for seed in range(40)) for has in (True, False))
    assert with_trailing < without + TICK_MS / 2


def test_a_follower_that_is_fetching_a_snapshot_is_not_relied_on_although_it_confirms_reads_first(make_group):
    group = make_group(7)
    leader, (fetching, other) = group.leader, group.followers
    group.isolate(fetching)
    for _ in range(3):
        group.write()
    leader.checkpoint(leader.machine)
    group.run(2 * TICK_MS)
    group.draw_snapshot_delay = lambda member: 10_000
    group.heal()
    assert group.run_until(lambda: group.hosts[fetching].status.fetching)
    group.slow = {other: 1}

    late_answers = LateAnswers(group.world.clock, lambda: group.step(leader, AnswerLate()))

    def keep_reading():
        group.read(leader)
        late_answers.update(leader.bare_core.awaited_answer())
        group.after(1, keep_reading)

    keep_reading()
    assert max(group.write() for _ in range(100)) <= 15
