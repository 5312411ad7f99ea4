"""Callers that share one Clerk of Twisted: ``python -m benchmarks.loads.callers CALLERS ENDPOINT…``."""

import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred, gatherResults
from twisted.internet.task import react
from twisted.internet.threads import blockingCallFromThread, deferToThread

from benchmarks.loads.dialogue import VALUE, Load, serve
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from twisted_kv import Clerk

KEYS = 1000


def main(reactor: Any, callers: str, *endpoints: str) -> Deferred[None]:
    """Serve the loads."""
    clerk = Clerk(endpoints, reactor, timeout=TIMEOUT_SECONDS)

    def together(call: Callable[[str], Deferred[Any]]) -> Load:
        async def caller(numbers: Iterator[int], times: list[float]) -> None:
            for number in numbers:
                began = time.perf_counter()
                await call(f"key{number % KEYS}")
                times.append(time.perf_counter() - began)

        def load(count: int) -> Any:
            numbers, times = iter(range(count)), list[float]()
            running = [ensureDeferred(caller(numbers, times)) for _ in range(int(callers))]
            return gatherResults(running).addCallback(lambda _: times)

        return lambda count: blockingCallFromThread(reactor, load, count)

    served: Deferred[None] = deferToThread(
        serve, {"put": together(lambda key: clerk.put(key, VALUE)), "get": together(clerk.get)}
    )
    return served


if __name__ == "__main__":
    react(main, sys.argv[1:])
