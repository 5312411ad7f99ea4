"""One holder at a time, in the order of asking; a lock of a client that is gone is free after its time to live."""

from collections.abc import Iterator
from enum import Enum
from math import nan
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, ensureDeferred, fail, gatherResults

from tests.client.sent_requests import requests_of
from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import BadRequest, LeaseLost, OutcomeUnknown, Unavailable, WrongType
from twisted_kv.client.calls.transactions import queue_prefix
from twisted_kv.client.coordination.locks import Lock
from twisted_kv.state_machine.transactions import READ_LEASE, TRANSACTION_RESULTS, Step, Transaction
from twisted_kv.transport.protocol import KV_WRITE


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=7, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


@pytest.mark.slow
def test_clients_hold_a_lock_one_after_the_other(cluster: InspectedCluster) -> None:
    holding: list[int] = []
    tokens: list[int] = []
    order: list[int] = []

    async def hold(number: int) -> None:
        await cluster.sleep(number / 10)
        async with cluster.clerk().lock("one", ttl=5) as lock:
            holding.append(number)
            assert holding == [number] and lock.token
            tokens.append(lock.token)
            order.append(number)
            await cluster.sleep(1)
            holding.remove(number)
        assert lock.token == 0

    cluster.run(gatherResults([cluster.start(hold(number)) for number in range(6)]))
    assert order == [*range(6)] and tokens == sorted(set(tokens))


@pytest.mark.slow
def test_a_semaphore_has_several_holders(cluster: InspectedCluster) -> None:
    holding = most = 0

    async def hold() -> None:
        nonlocal holding, most
        async with cluster.clerk().semaphore("three", 3):
            holding += 1
            most = max(most, holding)
            await cluster.sleep(1)
            holding -= 1

    begun = cluster.now
    cluster.run(gatherResults([cluster.start(hold()) for _ in range(9)]))
    assert most == 3 and cluster.now - begun < 4


@pytest.mark.slow
def test_those_who_wait_for_a_semaphore_read_its_queue_only_when_it_is_their_turn(cluster: InspectedCluster) -> None:
    clerk, reads = cluster.clerk(), list[str]()

    async def hold() -> None:
        async with clerk.semaphore("queue", 2):
            await cluster.sleep(1)

    def read_steps(key: str, *arguments: Any) -> Any:
        reads.append(key)
        return original(key, *arguments)

    original = clerk.router.reader.read_steps
    clerk.router.reader.read_steps = read_steps  # type: ignore[method-assign]
    cluster.run(gatherResults([cluster.start(hold()) for _ in range(10)]))
    assert len(reads) <= 2 * 10


@pytest.mark.slow
def test_the_lock_of_a_client_that_is_gone_becomes_free(cluster: InspectedCluster) -> None:
    gone = cluster.clerk("gone").lock("left", ttl=4)
    cluster.run(gone.acquire())
    token = gone.token
    cluster.partition(["gone"], [*cluster.servers])
    begun = cluster.now
    following = cluster.clerk().lock("left", ttl=4)
    cluster.run(following.acquire())
    assert gone.is_lost and following.token > token
    assert 3 < cluster.now - begun < 7
    cluster.run(following.release())
    cluster.heal()
    cluster.settle()


def test_waiting_can_end(cluster: InspectedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        async with clerk.lock("busy"):
            with pytest.raises(Unavailable, match="waited for 2 s"):
                await clerk.lock("busy", wait=2).acquire()
            asked_at = cluster.now
            with pytest.raises(Unavailable, match="waited for 0 s"):
                await clerk.lock("busy", wait=0).acquire()
            assert cluster.now - asked_at < 0.5
            waiting: Lock = clerk.lock("busy")
            acquired = waiting.acquire()
            await cluster.sleep(1)
            acquired.cancel()
            with pytest.raises(CancelledError):
                await acquired
        begun = cluster.now
        async with clerk.lock("busy", wait=2):
            assert cluster.now - begun < 0.5, "those who gave up are not in the queue any more"

    cluster.run(work())


def test_a_request_that_is_cancelled_while_it_leaves_the_queue_fails_as_cancelled(cluster: InspectedCluster) -> None:
    """A worker of a queue tries again after Unavailable, so it would wait on although it was cancelled."""

    async def work() -> None:
        async with cluster.clerk().lock("left"):
            waiting: Lock = cluster.clerk().lock("left", wait=0)
            acquired = waiting.acquire()
            while waiting._released is None:
                await cluster.sleep(1e-4)
            acquired.cancel()
            with pytest.raises(CancelledError):
                await acquired

    cluster.run(work())


def test_a_release_ends_the_waiting(cluster: InspectedCluster) -> None:
    """Else this object would get the lock later, and nobody would release it."""

    async def work() -> None:
        held, waiting, last = (cluster.clerk().lock("given back", ttl=60) for _ in range(3))
        await held.acquire()
        acquired = waiting.acquire()
        await cluster.sleep(1)
        await waiting.release()
        with pytest.raises(LeaseLost, match="was released"):
            await acquired
        again = waiting.acquire()
        await held.release()
        await again
        assert waiting.token
        await waiting.release()
        await last.acquire().addTimeout(5, cluster.clock)
        await last.release()

    cluster.run(work())


def test_a_clerk_that_gave_up_and_was_closed_delays_nobody(cluster: InspectedCluster) -> None:
    async def work() -> None:
        holder, closed, last = cluster.clerk(), cluster.clerk(), cluster.clerk()
        held: Lock = holder.lock("given up", ttl=60)
        await held.acquire()
        with pytest.raises(Unavailable):
            await closed.lock("given up", ttl=60, wait=1).acquire()
        await closed.close()
        waiting: Lock = last.lock("given up", ttl=60)
        acquired = waiting.acquire()
        await cluster.sleep(1)
        released_at = cluster.now
        await held.release()
        await acquired
        assert cluster.now - released_at < 5
        await waiting.release()

    cluster.run(work())


def test_a_release_that_nobody_waits_for_any_more_still_happens(cluster: InspectedCluster) -> None:
    async def work() -> None:
        holder, other = cluster.clerk(), cluster.clerk()
        held: Lock = holder.lock("cancelled", ttl=60)
        await held.acquire()
        releasing = held.release()
        releasing.cancel()
        with pytest.raises(CancelledError):
            await releasing
        await held.release()
        assert await other.count("lock/{cancelled}/") == 0

    cluster.run(work())


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"wait": "1"}, WrongType),
        ({"wait": -1}, BadRequest),
        ({"wait": nan}, BadRequest),
        ({"ttl": 0}, BadRequest),
        ({"timeout": "1"}, WrongType),
        ({"timeout": 0}, BadRequest),
    ],
)
def test_invalid_times_are_refused_before_anything_is_sent(
    cluster: InspectedCluster, arguments: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        cluster.clerk().lock("busy", **arguments)


def test_an_enumeration_names_the_same_lock_as_its_value() -> None:
    class Name(str, Enum):  # noqa: UP042  # StrEnum is formatted in another way
        DEPLOY = "deploy"

    assert queue_prefix("lock", Name.DEPLOY) == queue_prefix("lock", "deploy")


def end_and_restart_servers(cluster: InspectedCluster, seconds: float) -> None:
    servers = [name for names in cluster.groups.values() for name in names]
    cluster.kill(*servers)
    cluster.pass_time(seconds)
    cluster.restart(*servers)
    cluster.settle()


@pytest.mark.slow
def test_an_outage_longer_than_the_time_to_live_does_not_end_the_waiting(cluster: InspectedCluster) -> None:
    first, second = cluster.clerk().lock("outage", ttl=60), cluster.clerk().lock("outage", ttl=2)
    cluster.run(first.acquire())
    waiting = cluster.start(second.acquire())
    cluster.pass_time(1)
    end_and_restart_servers(cluster, 30)  # also longer than the timeout of a call
    cluster.pass_time(5)
    assert not waiting.called
    cluster.run(first.release())
    cluster.run(waiting)
    assert second.token


@pytest.mark.slow
def test_a_client_does_not_wait_for_the_key_that_it_had_before_an_outage(cluster: InspectedCluster) -> None:
    """The servers keep that key for the rest of its time to live."""
    first, second = cluster.clerk().lock("former", ttl=90), cluster.clerk().lock("former", ttl=20)
    cluster.run(first.acquire())
    waiting = cluster.start(second.acquire())
    cluster.pass_time(1)
    end_and_restart_servers(cluster, 50)
    cluster.run(first.release())
    cluster.pass_time(15)
    assert waiting.called and second.token


@pytest.mark.slow
def test_the_waiting_goes_on_if_the_queue_cannot_be_read(cluster: InspectedCluster) -> None:
    """As with an outage, or too many requests, at the moment when the holder releases the lock."""
    clerk, failures = cluster.clerk(), [Unavailable("no leader")]
    first, second = cluster.clerk().lock("unread"), clerk.lock("unread")
    cluster.run(first.acquire())
    waiting = cluster.start(second.acquire())
    cluster.pass_time(1)
    original = clerk.router.reader.read_steps

    def read_steps(*arguments: Any) -> Any:
        return fail(failures.pop()) if failures else original(*arguments)

    clerk.router.reader.read_steps = read_steps  # type: ignore[method-assign]
    cluster.run(first.release())
    cluster.run(waiting)
    assert second.token and not failures
    cluster.run(second.release())


def test_a_lock_whose_request_was_not_answered_is_certainly_not_held(cluster: InspectedCluster) -> None:
    """The key of the request is deleted, so there is nothing to read before the program decides."""
    clerk = cluster.clerk()
    original, answers = clerk.router.execute, list[Any]()

    def execute(*arguments: Any) -> Any:
        """The answer is lost."""
        return original(*arguments).addCallback(answers.append).addCallback(lambda _: fail(OutcomeUnknown("lost")))

    clerk.router.execute = execute  # type: ignore[method-assign,assignment]
    with pytest.raises(Unavailable, match="no answer"):
        cluster.run(clerk.lock("unanswered").acquire())
    assert answers and cluster.run(cluster.clerk().count("lock/{unanswered}/")) == 0


def test_others_see_who_leads(cluster: InspectedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        assert await clerk.leader("scheduler") is None
        async with clerk.election("scheduler", "node-7") as term:
            assert await clerk.leader("scheduler") == "node-7" and term.token
            waiting = cluster.clerk().election("scheduler", "node-8")
            elected = waiting.acquire()
            await cluster.sleep(1)
            assert await clerk.leader("scheduler") == "node-7"
        await elected
        assert await clerk.leader("scheduler") == "node-8"
        await waiting.release()

    cluster.run(work())


def test_who_was_removed_from_the_queue_queues_again(cluster: InspectedCluster) -> None:
    """Its first lease must not be renewed for ever."""
    holder, waiting, other = cluster.clerk(), cluster.clerk(), cluster.clerk()

    async def work() -> None:
        async with holder.lock("queue", ttl=4):
            acquired = cluster.start(following.acquire())
            await cluster.sleep(1)
            entries = {key: await other.entry(key) async for key in other.keys("lock/{queue}/")}
            await other.delete(max(entries, key=lambda key: entries[key].created))
        await acquired
        await following.release()

    following = waiting.lock("queue", ttl=4)
    cluster.run(work())
    cluster.run(cluster.sleep(1))  # it is revoked in the background
    reading = other.router.read_steps("lock/{queue}/", Transaction((), (Step(READ_LEASE, "lock/{queue}/"),)))
    assert cluster.run(reading).results == ([],)


@pytest.mark.slow
@pytest.mark.parametrize("is_missed", [False, True])
def test_a_holder_whose_key_is_deleted_has_lost_the_lock(limit_history: Any, is_missed: bool) -> None:
    """Others get the lock then, so the holder must learn it, also if it cannot get this change any more."""
    knobs = limit_history(500) if is_missed else knobs_with()

    async def work(cluster: InspectedCluster) -> None:
        lock, other = cluster.clerk().lock("deleted", ttl=60), cluster.clerk()
        await lock.acquire()
        await cluster.sleep(0.5 if is_missed else 3)
        await other.put("lock/{deleted}", "not in the queue")
        assert not lock.is_lost
        (key,) = [key async for key in other.keys("lock/{deleted}/")]
        await other.delete(key)
        for number in range(10):
            await other.put("{deleted}", f"{number}" * 100)
        deleted_at = cluster.now
        await lock.lost
        assert lock.is_lost and cluster.now - deleted_at < 2
        async with other.lock("deleted") as following:
            assert following.token
        await lock.release()

    with InspectedCluster(groups=1, controllers=1, shards=1, knobs=knobs) as cluster:
        cluster.run(work(cluster))


def test_a_loss_can_be_awaited_before_the_lock_is_held(cluster: InspectedCluster) -> None:
    """As one registers a listener, and then begins."""

    async def work() -> None:
        clerk = cluster.clerk()
        lock = clerk.lock("awaited")
        lost, unused = lock.lost, lock.lost
        unused.cancel()
        unused.addErrback(lambda failure: failure.trap(CancelledError))
        await lock.acquire()
        await lock.release()
        await lock.acquire()
        assert not lost.called, "it was released, not lost"
        (key,) = [key async for key in clerk.keys("lock/{awaited}/")]
        await clerk.delete(key)
        await lost
        with pytest.raises(BadRequest, match="was lost: release it before"):
            await lock.acquire()
        await lock.release()
        await lock.acquire()
        assert not lock.is_lost
        await lock.release()

    cluster.run(work())


def test_a_time_to_live_below_a_round_trip_does_not_keep_the_servers_busy(cluster: InspectedCluster) -> None:
    """For example 0.001 in place of 1, by a mistake in units."""
    clerk, requests = cluster.clerk(), 0

    def count(*arguments: Any) -> Any:
        nonlocal requests
        requests += 1
        return original(*arguments)

    original = clerk.router.change_lease
    clerk.router.change_lease = count  # type: ignore[method-assign]
    with pytest.raises(Unavailable, match="waited for 2 s"):
        cluster.run(clerk.lock("short", ttl=1e-6, wait=2).acquire())
    assert 2 < requests < 100


@pytest.mark.slow
def test_a_client_in_the_queue_asks_only_for_its_own_place(cluster: InspectedCluster) -> None:
    """Else the answers for a thousand clients contain a million keys."""
    clerk, sizes = cluster.clerk(), list[int]()

    async def hold() -> None:
        async with clerk.lock("long queue", ttl=60):
            pass

    async def read(key: str, transaction: bytes, timeout: float) -> Any:
        result = await original(key, transaction, timeout)
        sizes.append(len(TRANSACTION_RESULTS.encode(result)))
        return result

    original = clerk.router.read_encoded
    clerk.router.read_encoded = read  # type: ignore[method-assign]
    cluster.run(gatherResults([cluster.start(hold()) for _ in range(50)]))
    assert len(sizes) <= 2 * 50 and max(sizes) < 300


@pytest.mark.slow
def test_nothing_is_left_of_a_lock_that_was_released(cluster: InspectedCluster) -> None:
    async def work() -> None:
        clerk = cluster.clerk()
        for seconds in (0.1, 3.0):
            async with clerk.lock("left"):
                await cluster.sleep(seconds)
            assert not clerk.watch_requests._requests
        held = clerk.lock("left")
        await held.acquire()
        await clerk.close()
        assert held.is_lost

    cluster.run(work())


@pytest.mark.slow
def test_the_time_of_calls_is_limited(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    held = clerk.lock("held", ttl=600, timeout=1.5)
    cluster.run(held.acquire())
    servers = [name for gid, names in cluster.groups.items() if gid for name in names]
    cluster.kill(*servers)
    begun = cluster.now
    with pytest.raises(Unavailable):
        cluster.run(clerk.lock("limited", timeout=1.5).acquire())
    assert cluster.now - begun < 4
    begun = cluster.now
    cluster.run(held.release())
    assert cluster.now - begun < 4
    cluster.restart(*servers)
    cluster.settle()
    cluster.pass_time(1)
    assert cluster.run(cluster.clerk().count("lock/{held}/")) == 0, "it is released as soon as a server answers"


def test_python_can_delete_a_lock_that_is_held(cluster: InspectedCluster) -> None:
    """It closes the coroutine that waits for the end of the lock. The end of the watch must not resume that one."""
    lock = cluster.clerk().lock("held", ttl=5)
    cluster.run(lock.acquire())
    assert lock.lease is not None
    coroutine = lock._wait_for_deletion(lock.lease, lock.token, 1)
    waiting = ensureDeferred(coroutine)
    cluster.pass_time(3)
    coroutine.close()
    assert not waiting.called
    cluster.run(lock.release())


def test_a_lease_that_ends_too_early_is_not_blamed_on_other_holders() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=4) as slow:
        slow.network(delay=(0.15, 0.15))
        with pytest.raises(Unavailable, match=r"the lease of 0\.2 s ended before the store answered"):
            slow.run(slow.clerk().lock("free", ttl=0.2, wait=5).acquire())


def test_a_free_lock_is_one_request_to_take_and_one_to_release(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put("{free}", "opens the session"))
    with requests_of(clerk) as verbs:
        cluster.run((lock := clerk.lock("free")).acquire())
        cluster.run(lock.release())
    assert verbs == [KV_WRITE, KV_WRITE]


@pytest.mark.slow
@pytest.mark.parametrize("released", [0, 1, 2])
def test_each_release_of_a_semaphore_admits_one_of_many_waiters(cluster: InspectedCluster, released: int) -> None:
    """The other holders stay, so the last waiters get their turn although the keys before theirs were never first."""
    clerk = cluster.clerk()
    locks = [clerk.semaphore(f"many-{released}", 3, ttl=1000) for _ in range(12)]
    for lock in locks:
        cluster.start(lock.acquire())
        cluster.pass_time(0.1)
    while len(locks) > 3:
        assert [bool(lock.token) for lock in locks] == [True] * 3 + [False] * (len(locks) - 3)
        cluster.run(locks.pop(released).release())
        cluster.pass_time(0.2)
    assert all(lock.token for lock in locks)
    cluster.run(clerk.close())


def test_a_lock_that_is_released_during_its_first_request_leaves_no_key(cluster: InspectedCluster) -> None:
    for moment in range(0, 60, 4):
        clerk = cluster.clerk()
        lock = clerk.lock("early", ttl=1000)
        acquired = lock.acquire().addErrback(lambda failure: failure.trap(LeaseLost))
        cluster.pass_time(moment / 1000)
        cluster.run(gatherResults([lock.release(), acquired]))
        cluster.pass_time(0.1)
        assert cluster.run(clerk.count("lock/{early}/")) == 0
