"""Calls in a simulated cluster whose messages all take the same time: ``python -m benchmarks.loads.virtual_time``.

It prints JSON: the name of each operation → the virtual seconds of one.
"""

import json
from typing import Final

from twisted_kv.testing import SimulatedCluster

DELAY_SECONDS: Final = 0.05
"""Far more than a simulated disk needs, so that only round trips count."""
REPETITIONS: Final = 5


def measure(cluster: SimulatedCluster) -> dict[str, float]:
    """Return the least time of each operation; the first one also opens a session."""
    clerk = cluster.clerk()
    queue = clerk.queue("jobs")

    async def put() -> None:
        await clerk.put("key", "value")

    async def get() -> None:
        await clerk.get("key")

    async def lock() -> None:
        async with clerk.lock("lock"):
            pass

    async def add() -> None:
        await queue.put("job")

    async def job() -> None:
        async with await queue.next():
            pass

    cluster.pass_time(5)  # the group raises its feature level
    cluster.network(delay=(DELAY_SECONDS, DELAY_SECONDS))
    operations = {"put": put, "get": get, "lock and release": lock, "add a job": add, "take and finish a job": job}
    times: dict[str, float] = {}
    for name, operation in operations.items():
        for _ in range(REPETITIONS):
            began = cluster.now
            cluster.run(operation())
            times[name] = min(times.get(name, float("inf")), cluster.now - began)
    return times


if __name__ == "__main__":
    with SimulatedCluster(groups=1, controllers=1) as simulated:
        print(json.dumps(measure(simulated)))
