"""``twisted-kv explore``: its output and exit status."""

import pytest
from click.testing import CliRunner

from twisted_kv.cli.all_commands import cli
from twisted_kv.consensus.raft import election
from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS
from twisted_kv.simulation.cores.model_checker.model import ClusterModel
from twisted_kv.simulation.cores.model_checker.run import PLANS, budgets_from

pytestmark = pytest.mark.pure


def run_explore(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(cli, ["explore", *arguments], standalone_mode=False)
    return result.return_value if result.exception is None else 2, result.output + str(result.exception or "")


@pytest.mark.slow
def test_a_search_prints_its_progress_and_its_result() -> None:
    status, output = run_explore("--budget", "elections=1")
    assert status == 0
    assert "budget: core raft, 3 nodes, elections=1\n" in output
    assert "1 events" in output and "states visited, depth 1, exhausted (" in output and "node states" in output


@pytest.mark.slow
def test_a_search_to_a_depth_with_random_walks() -> None:
    status, output = run_explore("--budget", "elections=2", "--depth", "4", "--walks", "3", "--walk-depth", "20")
    assert status == 0
    assert "  4 steps" in output and "depth 4, limit reached" in output and "seed 1: 3 walks, " in output


def test_a_violation_is_printed_with_its_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "is_up_to_date", lambda state, index, term: 1 // 0)
    status, output = run_explore("--budget", "elections=1")
    assert status == 1
    assert "   1  1 times out\n" in output
    assert "assertion: ZeroDivisionError in <lambda>" in output
    assert "replay: twisted-kv explore --core raft --budget elections=1\n" in output


@pytest.mark.parametrize("arguments", [("--core", "none"), ("--plan", "none"), ("--budget", "tides=1")])
def test_unknown_names_are_refused(arguments: tuple[str, ...]) -> None:
    status, output = run_explore(*arguments)
    assert (status == 2 and "none" in output) or "tides" in output


def test_budgets_are_parsed() -> None:
    assert budgets_from("elections=2,reads=1") == {"elections": 2, "reads": 1}
    for text in ("elections", "elections=x", "=1", "tides=1"):
        with pytest.raises(ValueError, match="is not KIND=COUNT"):
            budgets_from(text)


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANS)
def test_every_plan_has_a_first_step(name: str) -> None:
    model = ClusterModel(CORE_ADAPTERS["raft"], PLANS[name])
    assert list(model.steps(model.initial()))
