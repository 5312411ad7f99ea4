"""Waits for calls that run at the same time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import Deferred, DeferredList


async def wait_for_all(deferreds: Sequence[Deferred[Any]]) -> list[Any]:
    """Wait until all have ended, and return their results in order; raise the first failure, if there is one."""
    ended = await DeferredList(deferreds, consumeErrors=True)
    for succeeded, result in ended:
        if not succeeded:
            result.raiseException()
    return [result for _, result in ended]
