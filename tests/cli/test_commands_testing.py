import pytest

from tests.cli.fake_command_line import CommandLine


@pytest.mark.long
def test_simulate_runs_one_seed(command_line: CommandLine) -> None:
    """A real run; test_simulate.py tests the options with fake ones."""
    status, out, errors = command_line.run("simulate", "--seed", "7", "--plan", "calm")
    assert (status, errors) == (0, "")
    assert out.decode().startswith("seed 7, plan calm: ok")
    assert command_line.run("simulate", "--seed", "7", "--seeds", "5")[0] == 2


@pytest.mark.parametrize("option", ["--clients", "--connections"])
def test_a_benchmark_refuses_a_number_that_it_could_not_start(command_line: CommandLine, option: str) -> None:
    status, _, errors = command_line.run("bench", option, "1000000000000000000000000")
    assert (status, command_line.made) == (2, []) and option in errors


def test_explore_refuses_the_compiled_package(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    """It cannot copy compiled objects."""
    monkeypatch.setattr("twisted_kv.cli.commands.testing.is_compiled", lambda: True)
    status, _, errors = command_line.run("explore")
    assert status == 1 and errors == (
        "twisted-kv: explore needs twisted-kv in pure Python: install it without TWISTED_KV_COMPILED\n"
    )
