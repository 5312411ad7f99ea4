"""Whatever a program does with a FastDeferred, it sees what it would see with Twisted's."""

from typing import Any

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st
from twisted.internet.defer import AlreadyCalledError, Deferred, fail, succeed
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.twisted_internals import FastDeferred

STEPS = ["value", "none", "raise", "failure", "fired", "failed", "unfired", "add", "pause", "recover", "wait", "await"]


def behaviour(kind: type[Deferred[Any]], steps: list[str], fired_after: int, outcome: str) -> list[Any]:
    """Return everything that the callbacks of a Deferred see, in their order."""
    seen: list[Any] = []
    deferred = kind()
    later: list[Deferred[Any]] = []

    def see(result: Any, name: Any) -> Any:
        seen.append((name, repr(result.value) if isinstance(result, Failure) else result))
        return result

    def act(result: Any, number: int, step: str) -> Any:
        see(result, number)
        if step == "raise":
            raise KeyError(number)
        if step == "failure":
            return Failure(ValueError(number))
        if step == "unfired":
            later.append(kind())
            return later[-1]
        if step == "add":
            deferred.addBoth(see, f"added by {number}")
        if step == "pause":
            deferred.pause()
            later.append(Deferred().addCallback(lambda _: deferred.unpause()))
        if step == "fired":
            return succeed(number)
        if step == "failed":
            return fail(OSError(number))
        return None if step == "none" else number

    async def wait(number: int) -> None:
        try:
            see(await deferred, f"awaited by {number}")
        except Exception as error:
            seen.append((number, repr(error)))

    def fire() -> None:
        deferred.errback(EOFError()) if outcome == "errback" else deferred.callback(outcome)

    for number, step in enumerate(steps):
        if number == fired_after:
            fire()
        if step == "wait":
            waiter = Deferred().addCallback(lambda _: deferred)
            waiter.addBoth(see, f"{number} waits").addErrback(lambda _: None)
            waiter.callback(None)
        elif step == "await":
            Deferred.fromCoroutine(wait(number))
        elif step == "recover":
            deferred.addErrback(act, number, step=step)
        else:
            deferred.addCallback(act, number, step)
    if fired_after >= len(steps):
        fire()
    for number, waiting in enumerate(later):
        waiting.callback(f"late {number}")
    see(getattr(deferred, "result", None), deferred.called)
    deferred.addErrback(lambda _: None)
    return seen


@given(st.lists(st.sampled_from(STEPS), max_size=6), st.integers(0, 6), st.sampled_from(["result", "errback"]))
@example(["pause", "fired", "add", "value"], 3, "result")
def test_callbacks_see_what_they_would_see_with_another_deferred(
    steps: list[str], fired_after: int, outcome: str
) -> None:
    # Twisted's own Deferred loops for ever if a callback pauses it and a later one resumes a coroutine.
    assume("pause" not in steps or "await" not in steps[steps.index("pause") :])
    expected = behaviour(Deferred, steps, fired_after, outcome)
    assert behaviour(FastDeferred, steps, fired_after, outcome) == expected


def test_it_fires_once_and_can_be_cancelled() -> None:
    cancelled: list[Any] = []
    deferred = FastDeferred(cancelled.append)
    deferred.addErrback(cancelled.append)
    deferred.cancel()
    assert [type(each) for each in cancelled] == [FastDeferred, Failure]
    fired = FastDeferred(cancelled.append)
    fired.callback(1)
    fired.cancel()
    assert len(cancelled) == 2
    with pytest.raises(AlreadyCalledError):
        fired.callback(2)
