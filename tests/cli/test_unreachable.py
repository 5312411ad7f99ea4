"""What a command reports after a second without a result."""

import sys
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.cli.command_clients import START_ADVICE, run_checked
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import NotSent

NOBODY = NotSent("tcp:a:1 cannot be reached: refused")


class Work:
    """A command that waits for a server, in vain unless ``waiting`` fires."""

    def __init__(self, **answers: Any) -> None:
        self.waiting: Deferred[int] = Deferred()
        self.clock = Clock()
        self.network = ScriptedNetwork(answers)
        self.results: list[Any] = []

        async def command() -> int:
            return await self.waiting

        running = run_checked(command(), self.clock, lambda: self.network, [*answers], START_ADVICE)
        self.running = ensureDeferred(running).addBoth(self.results.append)


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_user_at_a_terminal_is_told_that_no_server_runs(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    work = Work(a=NOBODY)
    work.clock.advance(1)
    shown = f"twisted-kv: no server can be reached at a; still trying; {START_ADVICE}\n"
    assert capsys.readouterr().err == (shown if is_terminal else "")
    work.waiting.errback(Unavailable(str(NOBODY)))
    assert work.results[0].value.text == f"{NOBODY}; {START_ADVICE}"


def test_a_fast_command_and_an_interrupted_one_leave_nothing() -> None:
    done, interrupted = Work(a=b""), Work(a=b"")
    done.waiting.callback(0)
    interrupted.running.cancel()
    assert done.results == [0]
    [failure] = interrupted.results
    assert isinstance(failure, Failure) and failure.check(CancelledError)
    assert done.clock.getDelayedCalls() == interrupted.clock.getDelayedCalls() == []
