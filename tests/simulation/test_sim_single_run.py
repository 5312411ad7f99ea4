"""Complete runs: every plan, identical runs for one seed, and seeded errors that must be detected."""

import os
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from twisted.internet.task import deferLater
from twisted.logger import LogLevel
from twisted.python.failure import Failure

from tests.simulation.small_runs import SMALL
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner import many_runs, single_run
from twisted_kv.simulation.runner.many_runs import plan_of
from twisted_kv.simulation.runner.run_parameters import ENDINGS
from twisted_kv.simulation.runner.single_run import ClusterRun, SingleRun, run_seed
from twisted_kv.simulation.workloads.administrators import Administrator
from twisted_kv.simulation.world.world import World
from twisted_kv.storage.log_store import LogStore


@pytest.fixture(autouse=True)
def faults_are_logged(logged_errors):
    """Injected faults are logged. ``run_seed`` checks the logged failures itself."""
    yield
    logged_errors.clear()


@pytest.fixture
def small_runs(monkeypatch):
    """Small runs without random settings."""
    monkeypatch.setattr(single_run, "draw_shape", lambda random, plan: SMALL)


@pytest.mark.long
@pytest.mark.parametrize("name", PLANS)
def test_a_run_of_each_plan(name):
    report = run_seed(2, PLANS[name])
    assert not report.violations, str(report)
    assert report.figures["calls"] > 50


@pytest.mark.long
@pytest.mark.parametrize("name", ["crashes/paxos", "rows/paxos", "moves/mixed"])
def test_runs_with_other_cores(name):
    report = run_seed(2, plan_of(name, 2))
    assert not report.violations, str(report)


@pytest.mark.long
def test_runs_of_one_seed_are_identical():
    """Also after another run, and in a new process with other hash values of strings."""
    other = run_seed(2, PLANS["lossy"]).digest
    digest = run_seed(2, PLANS["everything"]).digest
    imports = "from twisted_kv.simulation.runner.many_runs import PLANS, run_seed"
    program = f"{imports}; print(run_seed(2, PLANS['everything']).digest)"
    result = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONHASHSEED": "7"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout.strip() == digest != other


def write_a_wrong_checkpoint_index(monkeypatch):
    """The checkpoint contains another index than that of its state."""
    write = Checkpoints._write

    async def written(self, changes, index, term):
        await write(self, changes, index + 1, term)

    monkeypatch.setattr(Checkpoints, "_write", written)


def vote_without_saving(monkeypatch):
    """Raft Figure 2."""
    save = LogStore.save
    without = msgspec.structs.replace
    monkeypatch.setattr(LogStore, "save", lambda self, ready: save(self, without(ready, hard_state=None)))


@pytest.mark.long
@pytest.mark.parametrize("mutant", [write_a_wrong_checkpoint_index, vote_without_saving])
def test_seeded_errors_are_detected(mutant, small_runs, monkeypatch):
    """More of them are in test_sim_checkers.py and tests/mutants."""
    mutant(monkeypatch)
    assert any(run_seed(seed, PLANS["crashes"]).violations for seed in range(1, 9))


@pytest.mark.long
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("plan", ["calm", "crashes"])
def test_each_way_in_which_faults_end(ending, plan, small_runs, monkeypatch):
    events = run_ok(monkeypatch, plan, ending=ending, apart_from_clients=plan == "calm")
    assert ("the others heal" in events, "the power fails" in events) == (
        ending == "a majority heals",
        ending == "the power fails",
    )


def run_ok(monkeypatch, plan, **shape):
    """Run a seed without violations, and return the texts of its events."""
    monkeypatch.setattr(single_run, "draw_shape", lambda random, plan: msgspec.structs.replace(SMALL, **shape))
    events = []
    report = run_seed(1, PLANS[plan], lambda event: events.append(event.what))
    assert report.verdict == "ok", str(report)
    return events


@pytest.mark.slow
def test_calls_return_although_all_groups_have_left(monkeypatch):
    """The last change of the last administrator was that all groups leave."""

    async def leave_at_the_end(self):
        await deferLater(self._clock, SMALL.seconds - 0.5)
        await self._clerk.leave(self._groups, timeout=5.0)
        self.changes, self.idle = 1, True

    monkeypatch.setattr(Administrator, "_run", leave_at_the_end)
    run_ok(monkeypatch, "churn")


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "warm", "why"), [(0.1, 0.5, "during the faults"), (3.0, 0.0, "before the faults")])
def test_a_run_with_too_little_load_is_void(seconds, warm, why, small_runs, monkeypatch):
    shape = msgspec.structs.replace(SMALL, seconds=seconds, warmup_seconds=warm, extra_seconds_max=0.0)
    monkeypatch.setattr(single_run, "draw_shape", lambda random, plan: shape)
    report = run_seed(1, PLANS["calm"])
    assert (report.verdict, report.violations) == ("void", ())
    assert why in report.void


@pytest.mark.slow
def test_notable_events_are_readable(small_runs):
    """Log events are included as formatted text."""
    events = []
    run_seed(1, PLANS["crashes"], events.append)
    text = "\n".join(map(str, events))
    assert re.search(r"g10\d-\d +Standing: leader in term \d+, leader \d", text)
    # Only the keys of calls may contain braces.
    assert "{" not in "".join(event.what for event in events if not event.what.startswith("["))
    assert any(re.match(r"\[\d+ append\(.*\) \d+\] -> None", event.what) for event in events)
    stops = "".join(event.what for event in events if event.what.startswith("Stopped"))
    assert "/" not in stops.replace("I/O", ""), "no local path"


def test_the_failed_call_of_a_server_to_itself_is_an_error_of_its_handler(tmp_path):
    run = SingleRun(World(1), PLANS["calm"], SMALL, str(tmp_path))
    run.on_log_event({"log_level": LogLevel.critical, "event": "call_broke", "log_failure": Failure(ValueError("x"))})
    run.close()
    assert [each.checker for each in ClusterRun.violations(run)] == ["handler errors"]


def test_log_events_of_a_killed_process_are_ignored(tmp_path):
    """A fault can happen in the middle of a call, which then continues to its end."""
    run = SingleRun(World(1), PLANS["calm"], SMALL, str(tmp_path))
    event = {"log_level": LogLevel.critical, "log_format": "broke", "log_failure": Failure(ValueError("x"))}
    run.world.run_for(1.0)
    run.world.clock.callLater(0.0, run._cluster.kill, "g100-1")
    run.world.run_for(0.1)
    for name, count in (("g100-1", 0), ("g100-2", 1)):
        run.world.clock.running = name
        run.on_log_event(event)
        assert len(run.recorded_violations) == count
    run.close()


@pytest.mark.slow
def test_faults_begin_after_some_writes(small_runs, monkeypatch):
    """Otherwise a run with few clients would be void."""
    shape = msgspec.structs.replace(SMALL, warmup_seconds=0.0)
    monkeypatch.setattr(single_run, "draw_shape", lambda random, plan: shape)
    assert run_seed(1, PLANS["lossy"]).verdict == "ok"


def test_only_the_handlers_that_fail_before_the_garbage_is_collected_count():
    class Handler:
        def __del__(self):
            errors.append("collected")
            collected.append(True)

    errors, collected = [], []
    with single_run.collecting_afterwards(errors):
        errors.append("failed")
        handler = Handler()
        handler.cycle = handler
        del handler
    assert collected and errors == ["failed"]


def regressions():
    """Return plan, seed, commit of the fix and reason for each line of regressions.txt."""
    lines = (Path(__file__).parent / "regressions.txt").read_text().splitlines()
    return [line.split(maxsplit=3) for line in lines if line and not line.startswith("#")]


@pytest.mark.long
@pytest.mark.parametrize(("plan", "seed", "commit", "reason"), regressions())
def test_seeds_that_failed_once(plan, seed, commit, reason):
    """Each of these errors also has a test of its own, because every change to the program changes what a seed does."""
    assert len(commit) >= 7 and reason
    report = many_runs.run_seed(int(seed), plan_of(plan, int(seed)))
    assert not report.violations, str(report)
