"""Every wait ends with Closed when its Clerk is closed."""

import gc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv import Closed
from twisted_kv.testing import SimulatedCluster


async def next_change_of_dictionary(clerk: Any) -> None:
    async with clerk.live_dict("quiet/") as keys:
        await keys.changed()


async def next_change(clerk: Any) -> None:
    async with clerk.watch("quiet/") as watch:
        await anext(watch)


LOCKS: dict[str, Callable[[Any], Deferred[Any]]] = {
    "lock": lambda clerk: clerk.lock("held", ttl=2).acquire(),
    "lock with a limit": lambda clerk: clerk.lock("limited", ttl=2, wait=1000).acquire(),
    "semaphore": lambda clerk: clerk.semaphore("held", 1).acquire(),
    "election": lambda clerk: clerk.election("held", "me").acquire(),
    "once": lambda clerk: clerk.once("held", 1000).acquire(),
}
WAITS = LOCKS | {
    "first worker": lambda clerk: clerk.queue("empty").next(),
    "second worker": lambda clerk: clerk.queue("empty", ttl=2).next(),
    "watch": lambda clerk: ensureDeferred(next_change(clerk)),
    "live dictionary": lambda clerk: ensureDeferred(next_change_of_dictionary(clerk)),
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(members=1, controllers=1, shards=1) as cluster:
        holder = cluster.clerk()
        for acquire in LOCKS.values():
            cluster.run(acquire(holder))
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize("outage_seconds", [0, 0.5, 2.05, 3.3, 12.7])
@pytest.mark.parametrize("seconds", [0, 0.004, 0.015, 1])
def test_a_wait_has_ended_when_its_clerk_is_closed(
    cluster: SimulatedCluster, seconds: float, outage_seconds: float
) -> None:
    """The Clerks for asyncio and threads run no timer afterwards, so a later end would be none."""
    clerk = cluster.clerk(name := f"waiter {seconds} {outage_seconds}")
    ended: dict[str, Any] = {}
    for kind, wait in WAITS.items():
        wait(clerk).addErrback(lambda failure, kind=kind: ended.update({kind: failure.type}))
    cluster.pass_time(seconds)
    if outage_seconds:
        cluster.partition([name], [*cluster.servers])
        cluster.pass_time(outage_seconds)
    waiting = WAITS.keys() - ended.keys()  # a first request that gets no answer ends a wait, too
    assert waiting == WAITS.keys() or (outage_seconds and seconds < 1)
    cluster.run(clerk.close())
    cluster.heal()
    assert {kind: ended.get(kind) for kind in waiting} == dict.fromkeys(waiting, Closed)


@pytest.mark.slow
def test_a_watch_can_be_closed_after_the_garbage_collector_has_closed_its_request() -> None:
    """The coroutines of a discarded Clerk are closed in any order, and one that waits for a lock closes its watch."""
    with SimulatedCluster() as cluster:
        watch = cluster.clerk().watch("k")
        cluster.run(watch.started)
        cluster.pass_time(1)
        for waiting in watch._waits.values():
            waiting.request._polling.close()
        watch.close()
        gc.collect()  # an unhandled error is logged only now
