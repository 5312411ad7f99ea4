"""Operations on a Clerk other than put and get, for the closed loop: the same as in etcd/data_calls.go."""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from twisted.internet.defer import gatherResults

from benchmarks.loads.closed_loop import key
from benchmarks.shared.load_task_and_outcome import Task
from twisted_kv import Clerk, Get, Is, Put

WATCHERS: Final = 1000
LOCK_TTL_SECONDS: Final = 10.0
DIGITS: Final = {"scan10": 1, "scan10000": 4}
"""Kind of a scan → so many last digits of a key are left out of its prefix."""

Operation = Callable[[], Awaitable[None]]


async def begin(clerk: Clerk, task: Task, number: int) -> Operation:
    """Prepare the operations of one client, and return the function that executes one."""
    value = "v" * task.value_bytes
    if task.kind in DIGITS:
        return _scan(clerk, task, number)
    if task.kind == "watch":
        return await _watch(clerk, value)
    if task.kind == "lock":
        return _lock(clerk)
    return await _compare_and_set(clerk, number, value) if task.kind == "cas" else _transact(clerk, number, value)


async def _compare_and_set(clerk: Clerk, number: int, value: str) -> Operation:
    """Each client changes a key of its own, so that all conditions hold."""
    name = f"cas/{number}"
    await clerk.put(name, value)
    entry = await clerk.entry(name)
    assert entry is not None
    revision = entry.revision

    async def compare_and_set() -> None:
        nonlocal revision
        done = await clerk.transact([Is(name, revision=revision)], [Put(name, value)])
        if not done.succeeded:
            raise LookupError("a key that nobody else writes has changed")
        revision = done.revision

    return compare_and_set


def _transact(clerk: Clerk, number: int, value: str) -> Operation:
    tag = f"{{transaction/{number}}}/"

    async def transact() -> None:
        await clerk.transact(then=[Get(f"{tag}a"), Get(f"{tag}b"), Put(f"{tag}a", value), Put(f"{tag}b", value)])

    return transact


def _scan(clerk: Clerk, task: Task, number: int) -> Operation:
    digits = DIGITS[task.kind]
    random = Random(f"{task.seed}/{number}")

    async def scan() -> None:
        prefix = key(random.randrange(task.keys // 10**digits) * 10**digits)[:-digits]
        count = 0
        async for _ in clerk.items(prefix):
            count += 1
        if count != 10**digits:
            raise LookupError(f"{count} keys in place of {10**digits}")

    return scan


async def _watch(clerk: Clerk, value: str) -> Operation:
    """One operation is a put, until all watches have returned it."""
    watches = [clerk.watch("{watched}/") for _ in range(WATCHERS)]
    await gatherResults([watch.started for watch in watches])

    async def publish() -> None:
        received = [watch.next() for watch in watches]
        await clerk.put("{watched}/k", value)
        await gatherResults(received)

    return publish


def _lock(clerk: Clerk) -> Operation:
    """One operation is to get the lock, which another client has, and to release it."""
    lock = clerk.lock("bench", ttl=LOCK_TTL_SECONDS)

    async def hold() -> None:
        await lock.acquire()
        await lock.release()

    return hold
