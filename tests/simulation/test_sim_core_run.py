"""Runs of consensus cores alone: correct cores pass, seeded errors are detected, and a seed determines everything."""

import msgspec
import pytest

from twisted_kv.consensus.paxos import dispatch as paxos_dispatch
from twisted_kv.consensus.paxos import election as campaign
from twisted_kv.consensus.paxos.messages import Promise
from twisted_kv.consensus.raft import election
from twisted_kv.consensus.raft.dispatch import EVENT_HANDLERS
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import SnapshotFailed, SnapshotInstalled, TransferLeadership
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.cores.fuzzer.cluster import CoreCluster
from twisted_kv.simulation.cores.model_checker.core_adapters import PaxosAdapter, RaftAdapter
from twisted_kv.simulation.runner import core_run
from twisted_kv.simulation.runner.core_run import CORES_PLAN, ENDINGS, CorePlan, draw_settings, run_cores
from twisted_kv.simulation.runner.reports import VOID, Report
from twisted_kv.simulation.runner.summary import Tally
from twisted_kv.simulation.world.rare_events import RARE_EVENTS
from twisted_kv.simulation.world.world import Event, World

SHORT = CorePlan("cores", turns=(200,), times=(1,))
BY_PAXOS = CorePlan("cores/paxos", consensus="paxos")


def first_failed(seeds: range, plan: CorePlan = SHORT) -> Report:
    """Return the first report with a violation."""
    return next(report for report in (run_cores(seed, plan) for seed in seeds) if report.violations)


@pytest.mark.long
@pytest.mark.parametrize("plan", [CORES_PLAN, BY_PAXOS], ids=lambda plan: plan.name)
@pytest.mark.parametrize("seed", range(1, 101))
def test_correct_cores_have_no_violations(plan: CorePlan, seed: int) -> None:
    report = run_cores(seed, plan)
    assert report.violations == (), report
    assert report.figures["calls"] > 0 and report.figures["committed"] > 0


@pytest.mark.long
def test_runs_of_one_seed_are_identical() -> None:
    events: list[Event] = []
    one, two = run_cores(3, SHORT, events.append), run_cores(3, SHORT)
    assert one.digest == two.digest != run_cores(4, SHORT, events.append).digest
    assert len(events) > 1000 and {"receives", "is killed", "boots"} <= {event.what for event in events}


def test_all_settings_and_endings_are_drawn() -> None:
    settings = [draw_settings(World(seed).random_for("shape"), CORES_PLAN) for seed in range(80)]
    assert {ending for setting in settings for ending in setting.endings} == set(ENDINGS)
    assert {setting.member_count for setting in settings} == {3, 5}
    assert {setting.delayed_truncation for setting in settings} == {True, False}
    assert len({setting.settings for setting in settings}) > 40


@pytest.mark.long
def test_rare_events_are_counted() -> None:
    tally = Tally()
    for seed in range(1, 7):
        tally.count(run_cores(seed, CORES_PLAN))
    assert tally.total.calls > 500 and tally.total.faults > 50
    assert len(tally.rare) >= 15 and set(tally.rare) <= set(RARE_EVENTS)


@pytest.mark.slow
def test_a_run_with_too_little_load_is_void(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core_run.CoreRun, "execute", lambda run: None)
    report = run_cores(1, SHORT)
    assert report.verdict == VOID and "answered" in report.void

    def answer_without_elections(run: core_run.CoreRun) -> None:
        run.cluster.cluster_checker.done = core_run.COMMANDS_MIN

    monkeypatch.setattr(core_run.CoreRun, "execute", answer_without_elections)
    assert "elections" in run_cores(1, SHORT).void


@pytest.mark.pure
def test_electing_an_older_log_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft §5.4.1."""
    monkeypatch.setattr(election, "is_up_to_date", lambda state, last_index, last_term: last_index >= state.log.last)
    report = first_failed(range(1, 60), CORES_PLAN)
    assert report.violations[0].checker in (
        checkers.LEADER_COMPLETENESS,
        checkers.ON_MAJORITY,
        checkers.STATE_MACHINE_SAFETY,
    )
    assert "--plan cores --trace" in str(report) and len(report.notable_events) <= 40


@pytest.mark.long
def test_a_snapshot_that_is_requested_only_once_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """This violates no safety property, but the member never catches up."""

    def failed(state: State, event: object) -> None:
        state.new_fetch = None

    monkeypatch.setitem(EVENT_HANDLERS, SnapshotFailed, failed)
    assert first_failed(range(1, 60)).violations[0].checker == checkers.SETTLES


@pytest.mark.slow
@pytest.mark.pure
def test_equal_election_timeouts_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_equal_timeout(state: State) -> None:
        state.elapsed, state.timeout = 0, state.settings.election_ticks

    monkeypatch.setattr(State, "reset_election_timer", set_equal_timeout)
    assert first_failed(range(1, 40)).violations[0].checker == checkers.SETTLES


@pytest.mark.long
def test_leader_changes_after_the_recovery_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    original = CoreCluster.run_turn

    def pass_turn_and_transfer(group: CoreCluster) -> None:
        original(group)
        if group.turn > 200 and group.turn % 20 == 0 and group.leaders:
            group.leaders[0].step(TransferLeadership())

    monkeypatch.setattr(CoreCluster, "run_turn", pass_turn_and_transfer)
    found = {violation.checker for seed in range(1, 7) for violation in run_cores(seed, SHORT).violations}
    assert checkers.ONE_ELECTION in found and found <= {checkers.ONE_ELECTION, checkers.SETTLES, checkers.CALLS_RETURN}


def test_an_exception_is_reported_with_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(state: State, event: object) -> None:
        raise ValueError("no such thing")

    monkeypatch.setitem(EVENT_HANDLERS, SnapshotInstalled, broken)
    report = first_failed(range(1, 20), CORES_PLAN)
    assert report.violations[0].checker == checkers.RUN_COMPLETED and "no such thing" in report.violations[0].text


def test_a_paxos_proposer_that_adopts_no_values_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Paxos Made Simple §2.2, P2c."""

    def forget(state: object, role: object, message: Promise) -> None:
        campaign.handle_promise(state, role, msgspec.structs.replace(message, entries=()))  # type: ignore[arg-type]

    row = paxos_dispatch.ROUTES[Promise]
    rules = {role: forget if rule is campaign.handle_promise else rule for role, rule in row.handlers.items()}
    monkeypatch.setitem(paxos_dispatch.ROUTES, Promise, row._replace(handlers=rules))
    assert first_failed(range(1, 20), BY_PAXOS).violations[0].checker in (
        checkers.LEADER_COMPLETENESS,
        checkers.STATE_MACHINE_SAFETY,
    )


def test_deleting_accepted_slots_with_a_snapshot_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """They may be all that is left of an acknowledged value."""
    monkeypatch.setattr(PaxosAdapter, "install_snapshot", RaftAdapter.install_snapshot)
    assert first_failed(range(1, 20), BY_PAXOS).violations[0].checker in (checkers.ON_MAJORITY, checkers.AS_WRITTEN)
