import inspect
import signal
import sys
from collections.abc import Iterator
from importlib import import_module

import click
import pytest
from click.testing import CliRunner

from benchmarks.__main__ import FILES, benchmarks
from benchmarks.shared.command_line import Interrupted, list_of, main


@pytest.fixture(autouse=True)
def restored(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """No arguments; afterwards the previous signal handlers."""
    monkeypatch.setattr(sys, "argv", ["benchmark"])
    handlers = {signum: signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM)}
    yield
    for signum, handler in handlers.items():
        signal.signal(signum, handler)


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_interrupts_once(signum: signal.Signals) -> None:
    """Further signals do not interrupt the clean-up."""

    @click.command()
    def command() -> int:
        try:
            signal.raise_signal(signum)
        except Interrupted as ended:
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGTERM)
            return 128 + ended.signum
        return 0

    with pytest.raises(SystemExit) as exited:
        main(command)
    assert exited.value.code == 128 + signum


def test_an_unknown_name_in_a_list_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    @click.command()
    @click.option("--names", callback=list_of(["a", "b"]))
    def command(names: list[str]) -> int:
        return len(names)

    for text, status in (("b,a,b", 2), ("a", 1)):
        monkeypatch.setattr(sys, "argv", ["benchmark", "--names", text])
        with pytest.raises(SystemExit) as exited:
            main(command)
        assert exited.value.code == status
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(sys, "argv", ["benchmark", "--names", "a,c"])
    with pytest.raises(SystemExit) as exited:
        main(command)
    assert exited.value.code == 2
    assert "'c' is not one of a, b" in capsys.readouterr().err


@pytest.mark.parametrize("name", FILES)
def test_every_module_is_a_benchmark_whose_function_takes_its_options(name: str) -> None:
    explained = CliRunner().invoke(benchmarks, [name, "--help"])
    assert explained.exit_code == 0, explained.output
    each = import_module(f"benchmarks.{FILES[name].stem}").command
    taken = set(inspect.signature(each.callback).parameters)
    if "options" in taken:  # they are passed on to run_by_turns
        taken ^= {"options", "rounds", "seconds", "against", "out"}
    assert {parameter.name for parameter in each.params} == taken


def test_the_help_lists_the_benchmarks_without_their_extras(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)
    monkeypatch.delitem(sys.modules, "benchmarks.redis_cleanup", raising=False)
    listed = CliRunner().invoke(benchmarks, ["--help"]).output
    assert [name for name in FILES if f"\n  {name} " not in listed] == []
    assert "redis-cleanup needs the package redis" in CliRunner().invoke(benchmarks, ["redis-cleanup"]).output
    assert "No such command 'shared'" in CliRunner().invoke(benchmarks, ["shared"]).output
