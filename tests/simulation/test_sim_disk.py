"""The simulated disk: latency, order, errors before or after the work, and the loss of work in a crash."""

import sqlite3

from twisted_kv.interfaces import SaveRefused
from twisted_kv.simulation.world.disk import NO_LATENCY, SimulatedDisk
from twisted_kv.simulation.world.world import World


class DiskSetup:
    def __init__(self, seconds=(0.001, 0.005)):
        self.world = World(1)
        self.host = self.world.host("h")
        self.disk = SimulatedDisk(self.host, self.world.random_for("disk"), seconds)
        self.written, self.results = [], []

    def write(self, what):
        work = self.disk.run(lambda: self.written.append(what) or what)
        work.addBoth(lambda result: self.results.append(result))


def test_work_takes_time_and_runs_in_order():
    harness = DiskSetup()
    for number in range(20):
        harness.write(number)
    assert not harness.written
    harness.world.run_for(1)
    assert harness.results == harness.written == list(range(20))
    assert harness.disk.run(lambda: 1 / 0).addErrback(lambda failure: failure.trap(ZeroDivisionError)) is not None
    harness.world.run_for(1)


def test_without_latency_work_is_done_before_run_returns():
    harness = DiskSetup(NO_LATENCY)
    harness.write("a")
    assert harness.results == ["a"]


def test_work_requested_in_a_callback_runs_after_queued_work():
    harness = DiskSetup(NO_LATENCY)
    harness.disk.stalled = True
    harness.disk.run(lambda: harness.written.append("first")).addCallback(lambda _: harness.write("third"))
    harness.write("second")
    harness.disk.resume()
    assert harness.written == ["first", "second", "third"]


def test_a_crash_can_come_between_a_commit_and_its_result():
    outcomes = set()
    for moment in range(1, 40):
        harness = DiskSetup((0.004, 0.004))
        harness.write("a")
        harness.world.run_for(moment / 10_000)
        harness.host.clock.stop()
        harness.world.run_for(1)
        outcomes.add((bool(harness.written), bool(harness.results)))
    assert outcomes == {(False, False), (True, False)}


def test_a_crash_loses_queued_work():
    harness = DiskSetup()
    for number in range(5):
        harness.write(number)
    harness.world.run_until(lambda: len(harness.results) == 2, 1)
    harness.host.clock.stop()
    harness.world.run_for(1)
    assert len(harness.written) <= 3


def test_work_can_fail_before_or_after_it_is_done():
    """So a commit that was reported as failed may be there after a restart."""
    before, after = DiskSetup(), DiskSetup()
    before.disk.fails_before = after.disk.fails_after = 1.0
    for harness in (before, after):
        harness.write("a")
        harness.world.run_for(1)
        assert harness.results[0].check(sqlite3.OperationalError)
    assert (before.written, after.written) == ([], ["a"])


def test_a_full_disk_refuses_work_until_there_is_space():
    harness = DiskSetup()
    harness.disk.full = True
    harness.write("a")
    harness.world.run_for(1)
    harness.disk.full = False
    harness.write("b")
    harness.world.run_for(1)
    assert harness.results[0].check(SaveRefused)
    assert harness.written == ["b"]


def test_a_stalled_disk_executes_nothing_until_it_resumes():
    """Also work that it had already started."""
    harness = DiskSetup((0.002, 0.002))
    harness.write("a")
    harness.disk.stalled = True
    harness.write("b")
    harness.world.run_for(60)
    assert not harness.written
    harness.disk.resume()
    harness.world.run_for(1)
    assert harness.results == ["a", "b"]


def test_a_crash_can_be_placed_before_a_commit_or_before_its_result():
    for seconds in ((0.001, 0.005), NO_LATENCY):
        for moment, written in (("trap_before", []), ("trap_after", ["a"])):
            harness = DiskSetup(seconds)
            setattr(harness.disk, moment, harness.host.clock.stop)
            harness.write("a")
            harness.write("b")
            harness.world.run_for(1)
            assert (harness.written, harness.results) == (written, [])


def test_closing_waits_for_queued_work_and_never_fails():
    """Closing reads and writes nothing."""
    for spoil in ("full", "fails_before", "fails_after"):
        harness = DiskSetup()
        harness.write("a")
        setattr(harness.disk, spoil, True)
        harness.disk.close().addBoth(harness.results.append)
        harness.world.run_for(1)
        assert harness.results[1:] == [None]


def test_callbacks_get_refused_work_and_work_reported_as_failed():
    for spoil, hook in (("full", "on_disk_full"), ("fails_after", "on_false_failure")):
        harness = DiskSetup()
        seen = []
        setattr(harness.disk, hook, seen.append)
        setattr(harness.disk, spoil, True)
        work = list
        harness.disk.run(work).addErrback(lambda failure: None)
        harness.world.run_for(1)
        assert seen == [work]
