"""Jobs run one after another, in slices of limited work."""

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from tests.replica.replica_fakes import one_iteration
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.work_queue import WorkQueue
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.state_machine.slices import SLICE_WORK


class Jobs:
    """A queue whose jobs record each of their steps, of which four are a slice."""

    def __init__(self):
        self.clock = Clock()
        self.queue = WorkQueue(self.clock)
        self.steps = ""
        self.results = []

    def add(self, name, steps, end=lambda: None):
        def work():
            for _ in range(steps):
                self.steps += name
                yield SLICE_WORK // 4
            end()
            return name

        done = Deferred().addBoth(lambda result: self.results.append(getattr(result, "type", result)))
        self.queue.add(work(), done)

    def turn(self):
        self.steps += " "
        self.clock.rightNow += MEMBER_SETTINGS.pause_seconds
        one_iteration(self.clock)


@pytest.fixture
def jobs():
    return Jobs()


def test_a_job_begins_when_the_one_before_it_has_ended(jobs):
    jobs.add("a", 1)
    assert jobs.results == ["a"], "a short one runs at once"
    jobs.add("b", 8)
    jobs.add("c", 1)
    jobs.turn()
    jobs.turn()
    assert (jobs.steps, jobs.results) == ("abbb bbbb bc", ["a", "b", "c"])


def test_short_jobs_share_a_slice(jobs):
    for name in "abcdef":
        jobs.add(name, 1)
    jobs.turn()
    assert jobs.steps == "abcd ef"


def test_the_network_gets_some_turns_between_two_whole_slices(jobs):
    jobs.add("a", 12)
    jobs.clock.advance(0)
    assert jobs.steps == "a" * 8 and [call.getTime() for call in jobs.clock.getDelayedCalls()] == [
        MEMBER_SETTINGS.pause_seconds
    ]


def test_an_error_fails_only_its_job(jobs):
    jobs.add("a", 5, lambda: 1 / 0)
    jobs.add("b", 1)
    jobs.turn()
    assert jobs.results == [ZeroDivisionError, "b"]


@pytest.mark.parametrize("is_by_job", [False, True])
def test_no_job_runs_after_a_stop(jobs, is_by_job):
    jobs.add("a", 5, jobs.queue.stop)
    jobs.add("b", 1)
    jobs.turn() if is_by_job else jobs.queue.stop()
    jobs.add("c", 1)
    assert jobs.results == [ReadAbandoned] * 3 and {*jobs.steps} <= {*"a "} and not jobs.clock.getDelayedCalls()
