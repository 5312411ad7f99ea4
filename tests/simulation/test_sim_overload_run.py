"""Many callers send more long work than a group can do."""

import subprocess
import sys

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock, deferLater

from twisted_kv.operations.admin.backup_snapshots import GroupSnapshots
from twisted_kv.simulation.runner.overload_run import OverloadPlan, run_overload
from twisted_kv.simulation.workloads.overload import SYSTEM_COMMAND_SECONDS, HeavyCaller, timing_pauses


def test_only_the_pauses_of_a_backup_are_excused_and_only_for_a_while(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(GroupSnapshots, "take", lambda seconds: deferLater(clock, seconds))
    with timing_pauses(clock.seconds) as paused_seconds:
        found = []
        for seconds in (1, 10):
            ensureDeferred(GroupSnapshots.take(seconds))
            for passed in (1, 5):
                clock.advance(passed)
                found.append(paused_seconds())
    assert found == [1, 1, 2, SYSTEM_COMMAND_SECONDS]


ENDS_EARLY = """
import gc
from twisted.logger import globalLogPublisher
from twisted_kv.simulation.runner import many_runs, overload_run

many_runs.discard_logs()
overload_run.LIGHT_SECONDS, events = 0.1, []
assert many_runs.run_seed(1, overload_run.OverloadPlan("overload", ("one group",))).violations
globalLogPublisher.addObserver(events.append)
gc.collect()
assert not events
"""


@pytest.mark.long
@pytest.mark.process
def test_a_run_with_a_violation_leaves_nothing_that_the_next_run_would_report():
    """The run needs a new process: in this one, Twisted's buffer of log events would keep it alive."""
    subprocess.run([sys.executable, "-c", ENDS_EARLY], check=True)


@pytest.mark.long
@pytest.mark.parametrize(("seed", "kind"), [*enumerate(HeavyCaller.KINDS)])
def test_every_party_advances(seed, kind):
    report = run_overload(seed, OverloadPlan("overload", (kind,), "mixed"))
    assert report.verdict == "ok", str(report)
