"""Runs ``twisted-kv`` commands in tests, with a fake Clerk instead of a cluster."""

import signal
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from tests.support.single_calls import SingleCalls
from twisted_kv.cli import all_commands, command_clients, command_runner
from twisted_kv.cli.command_runner import interrupted_status, report_result
from twisted_kv.common.constants import CONTROLLERS_VARIABLE
from twisted_kv.state_machine.users import Users


async def iterate(found: Any) -> AsyncIterator[Any]:
    """Yield what a scan finds."""
    for each in found:
        yield each


class CommandLine:
    """The command line with a Clerk that records all calls and returns ``answer``, or raises it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
        self.made: list[list[str]] = []
        self.calls: list[tuple[Any, ...]] = []
        self.answer: Any = None
        self.open = 0
        self.router = SingleCalls(self)
        self.seconds = 0.0
        self.capture = capfdbinary
        monkeypatch.delenv(CONTROLLERS_VARIABLE, raising=False)
        monkeypatch.setattr(command_runner, "run", self.run_on_clock)
        monkeypatch.setattr(command_clients, "Clerk", self.make)
        monkeypatch.setattr(command_clients, "ControllerClerk", self.make)

    def make(self, controllers: list[str], reactor: Any, credentials: Any = None) -> CommandLine:
        self.made.append(controllers)
        self.open += 1
        return self

    def close(self) -> Deferred[None]:
        self.open -= 1
        return succeed(None)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            self.calls.append((name, *args, kwargs))
            if name in ("items", "keys", "watch"):
                return iterate(self.answer)
            if name in ("users", "_users") and self.answer is None:
                return succeed(Users())
            return fail(self.answer) if isinstance(self.answer, Exception) else succeed(self.answer)

        return call

    def run_on_clock(self, command: Callable[[Any], Any], endless: bool = False) -> int:
        """Run a command, and interrupt it after ``seconds`` as Ctrl-C does."""
        clock = Clock()
        running = ensureDeferred(command(clock))
        results: list[Any] = []
        running.addBoth(results.append)
        clock.pump([0.1] * round(10 * self.seconds))
        if results:
            return report_result(results[0])
        running.cancel()
        return interrupted_status(signal.SIGINT, endless, results[0])

    def run(self, *arguments: str) -> tuple[int, bytes, str]:
        """Run a command line; return exit status, output and errors."""
        with pytest.raises(SystemExit) as caught:
            all_commands.main(arguments)
        assert self.open == 0
        out, errors = self.capture.readouterr()
        assert isinstance(caught.value.code, int)
        return caught.value.code, out, errors.decode()
