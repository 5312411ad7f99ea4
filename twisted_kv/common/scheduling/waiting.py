"""Helpers that wait for concurrent calls."""

from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import Deferred, DeferredList, FirstError, gatherResults  # noqa: TID251
from twisted.python.failure import Failure


def gather[T](deferreds: Sequence[Deferred[T]]) -> Deferred[list[T]]:
    """Fire with all results in order, or fail as soon as one fails. The others continue, and their errors are dropped.

    Twisted's ``gatherResults`` wraps the error in ``FirstError``, so that callers do not recognize a cancellation, and
    by default it also logs the error as unhandled.
    """
    return gatherResults(deferreds, consumeErrors=True).addErrback(_first_error)


def _first_error(failure: Failure) -> Failure:
    assert isinstance(failure.value, FirstError)
    return failure.value.subFailure


async def wait_for_all(deferreds: Sequence[Deferred[Any]]) -> list[Any]:
    """Wait for all Deferreds to fire, and return their results in order. Raise the first failure, if any."""
    ended = await DeferredList(deferreds, consumeErrors=True)
    for succeeded, result in ended:
        if not succeeded:
            result.raiseException()
    return [result for _, result in ended]
