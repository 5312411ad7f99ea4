"""The permits for long work."""

from math import inf

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.errors import Overloaded
from twisted_kv.replica.handlers import long_work
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.long_work import Lane, LongWork, WaitBudget
from twisted_kv.replica.settings import MEMBER_SETTINGS


class Leader:
    """``results``: the name of a call → whether its last attempt has got a permit, or its error."""

    def __init__(self):
        self.clock, self.leads, self.results = Clock(), True, {}
        self.polls = LongPolls(self.clock)
        self.work = LongWork(self.polls, lambda: self.leads)

    def ask(self, caller, name, seconds=100.0, deadline=inf, keys=None, blocks_locks=False):
        self.clock.advance(0.001)
        budget = WaitBudget(self.clock.seconds() + seconds, deadline, blocks_locks)
        asking = ensureDeferred(
            self.work.begin(caller, name, Lane.KEYS if keys else Lane.VALUES, keys or MEMBER_SETTINGS.lane_keys, budget)
        )
        return asking.addBoth(lambda result: self.results.update({name: getattr(result, "type", result)}))

    def order(self):
        """End one request after the other, and return their names."""
        ended = []
        while permitted := [name for name, result in self.results.items() if result is True and name not in ended]:
            ended += permitted
            self.clock.advance(0.001)
            self.work.end(*permitted)
            self.clock.advance(0)
        return ended


def test_users_take_turns_however_many_connections_they_have():
    leader, many, one = Leader(), Caller(), Caller(Caller())
    for caller, name in [(Caller(many), "a1"), (Caller(many), "a2"), (Caller(many), "a3"), (one, "b1"), (one, "b2")]:
        leader.ask(caller, name)
    assert leader.order() == ["a1", "a2", "b1", "a3", "b2"]


def test_callers_take_turns_however_many_calls_they_have():
    leader, many, few = Leader(), Caller(), Caller()
    for caller, name in [(many, "a1"), (many, "a2"), (many, "a3"), (few, "b1"), (few, "b2")]:
        leader.ask(caller, name)
    assert leader.order() == ["a1", "a2", "b1", "a3", "b2"]


def test_a_call_keeps_its_place_between_its_attempts():
    leader, early, late = Leader(), Caller(), Caller()
    leader.ask(Caller(), "running")
    leader.ask(early, "first", seconds=0)
    assert leader.results["first"] is False
    for caller, name in [(late, "of a later caller"), (early, "second"), (early, "first")]:
        leader.ask(caller, name)
    assert leader.order() == ["running", "first", "of a later caller", "second"]


def test_a_few_smaller_requests_run_together():
    leader = Leader()
    for number in range(5):
        leader.ask(Caller(), number, keys=MEMBER_SETTINGS.lane_keys / 3)
    assert leader.results == dict.fromkeys(range(3), True)


def test_a_request_that_blocks_locks_waits_only_for_others_of_its_kind():
    leader = Leader()
    for name in ("running", "waiting", "blocking", "blocking too"):
        leader.ask(Caller(), name, blocks_locks=name.startswith("blocking"))
    assert leader.results == {"running": True, "blocking": True}
    leader.work.end("blocking")
    leader.clock.advance(0)
    assert leader.results == {"running": True, "blocking": True, "blocking too": True}


def test_a_call_is_refused_while_it_still_has_time_to_learn_that():
    leader, caller = Leader(), Caller()
    leader.ask(Caller(), "running")
    for result in (False, False, Overloaded):
        leader.ask(caller, "late", seconds=2.5, deadline=9.0)
        leader.clock.pump([0.5, 0] * 5)
        assert leader.results["late"] is result
    assert leader.order() == ["running"] and leader.clock.seconds() < 8


@pytest.mark.parametrize("has_got_it", [False, True])
def test_a_cancelled_request_keeps_no_permit(has_got_it):
    leader = Leader()
    _, cancelled, _ = [leader.ask(Caller(), name) for name in ("running", "cancelled", "next")]
    if has_got_it:
        leader.work.end("running")
    cancelled.cancel()
    assert leader.order() == ["running", "next"]


def test_no_request_waits_at_a_former_leader():
    leader = Leader()
    for number in range(3):
        leader.ask(Caller(), number)
    leader.leads = False
    leader.polls.check()
    leader.clock.advance(0)
    assert leader.results == {0: True, 1: False, 2: False}


def test_abandoned_calls_are_not_remembered_for_ever():
    leader, caller = Leader(), Caller()
    for number in range(long_work.REMEMBERED_MAX + 7):
        leader.ask(caller, number, seconds=0)
    assert [*caller.long_calls] == [*range(7, long_work.REMEMBERED_MAX + 7)]
