"""A closed loop on Twisted: every client sends its next operation when it has the answer to the last.

A load process gets a Task as JSON in its only argument. It prints ``begin`` after the warm-up, ``end`` when the time is
over, and finally an Outcome as JSON. Operations count if they are answered in between. If none are, for example because
the disk stalled, the first answer afterwards counts, with the time until then.
"""

import resource
import sys
from collections.abc import Awaitable, Callable, Coroutine
from random import Random
from time import perf_counter, time
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred
from twisted.internet.task import deferLater

from benchmarks.shared.load_task_and_outcome import GAP_SECONDS, Outcome, Task

POLL_SECONDS: Final = 0.05
FILL_AT_ONCE: Final = 256
AFTER_ERROR_SECONDS: Final = 0.01
VALUES: Final = 61


class Client(Protocol):
    """One connection to a system."""

    def put(self, key: str, value: str) -> Awaitable[Any]:
        """Fires when the value is acknowledged."""

    def get(self, key: str) -> Awaitable[Any]:
        """Fires with the value."""

    def close(self) -> Awaitable[Any]:
        """Fires when the connection is closed."""


Connect = Callable[[Any, Task], Coroutine[Any, Any, Client]]
"""Called with the reactor and the task; returns one connection."""

Operation = Callable[[], Awaitable[None]]
Begin = Callable[[Any, Task, int], Coroutine[Any, Any, Operation]]
"""Called with a connection, the task and the number of a client; returns its operation, if that is not put or get."""


def key(number: int) -> str:
    """Return the key with a number, which is the same in every load.

    >>> key(7)
    'bench/00000007'
    """
    return f"bench/{number:08d}"


def values_of(size: int) -> list[str]:
    """Return different values of a size, because a store may skip the write of an unchanged value.

    >>> values_of(4)[:2]
    ['00vv', '01vv']
    """
    return [f"{number:02d}".ljust(size, "v")[:size] for number in range(VALUES)]


def main(connect: Connect, begin: Begin | None = None) -> None:
    """Execute the task in the command line, and end the process."""
    task = Task.from_argument(sys.argv[1])

    async def outcome(reactor: Any) -> str:
        return (await run_task(reactor, task, connect, begin)).as_line()

    run(outcome)


def run(work: Callable[[Any], Coroutine[Any, Any, str]]) -> None:
    """Run a coroutine on the reactor, print its result as the last line, and end the process; with status 1 if it
    fails."""
    from twisted.internet import reactor as installed

    reactor: Any = installed
    ended: list[bool] = []

    def finish(result: Any) -> None:
        if hasattr(result, "printBriefTraceback"):
            result.printBriefTraceback(sys.stderr)
        else:
            print(result, flush=True)
            ended.append(True)
        reactor.stop()

    reactor.callWhenRunning(lambda: ensureDeferred(work(reactor)).addBoth(finish))
    reactor.run()
    sys.exit(0 if ended else 1)


async def run_task(reactor: Any, task: Task, connect: Connect, begin: Begin | None = None) -> Outcome:
    """Execute a task of any kind."""
    if task.kind == "ready":
        return await ready(reactor, task, connect)
    clients = [await connect(reactor, task) for _ in range(task.connections)]
    try:
        return await (fill(task, clients[0]) if task.kind == "fill" else measure(reactor, task, clients, begin))
    finally:
        for client in clients:
            await client.close()


async def ready(reactor: Any, task: Task, connect: Connect) -> Outcome:
    """Return when one put is acknowledged."""
    deadline = perf_counter() + task.timeout_seconds
    while True:
        client: Client | None = None
        try:
            client = await connect(reactor, task)
            await client.put("bench/ready", "v" * task.value_bytes)
            return Outcome(0.0, 0.0, [])
        except Exception:
            if perf_counter() > deadline:
                raise
            await deferLater(reactor, POLL_SECONDS)
        finally:
            if client is not None:
                await client.close()


async def fill(task: Task, client: Client) -> Outcome:
    """Put every key once."""
    started = perf_counter()
    numbers = iter(range(task.keys))
    value = "v" * task.value_bytes

    async def worker() -> None:
        for number in numbers:
            await client.put(key(number), value)

    await gather([worker() for _ in range(FILL_AT_ONCE)])
    return Outcome(perf_counter() - started, 0.0, [])


async def measure(reactor: Any, task: Task, clients: list[Client], begin: Begin | None = None) -> Outcome:
    """Run the closed loop."""
    operations: list[Operation | None] = [None] * task.clients
    if task.kind not in ("put", "get"):
        assert begin is not None, "this system has only put and get"
        operations = [await begin(clients[number % len(clients)], task, number) for number in range(task.clients)]
    latencies: list[int] = []
    errors: list[str] = []
    values = values_of(task.value_bytes)
    rng = Random(task.seed)
    started = perf_counter() + task.warmup_seconds
    ends = started + task.seconds
    epoch = time() - perf_counter()
    gaps: list[list[float]] = []
    latest = started

    async def one(client: Client, operation: Operation | None) -> None:
        nonlocal latest
        getting = task.kind == "get"
        while (sent := perf_counter()) < ends or not (latencies or errors):
            name = key(int(rng.random() * task.keys))
            try:
                if operation is not None:
                    await operation()
                elif not getting:
                    await client.put(name, values[len(latencies) % VALUES])
                elif len(await client.get(name)) != task.value_bytes:
                    raise LookupError("a key that was filled has no value")
            except Exception as error:
                errors.append(f"{type(error).__name__}: {error}")
                await deferLater(reactor, AFTER_ERROR_SECONDS)
            else:
                answered = perf_counter()
                if started <= answered and (answered <= ends or not latencies):
                    latencies.append(int(1_000_000 * (answered - sent)))
                    if answered - latest > GAP_SECONDS:
                        gaps.append([epoch + latest, epoch + answered])
                    latest = answered

    cpu: list[float] = []

    def mark(word: str) -> None:
        cpu.append(cpu_seconds())
        print(word, flush=True)

    reactor.callLater(task.warmup_seconds, mark, "begin")
    ending = deferLater(reactor, task.warmup_seconds + task.seconds, mark, "end")
    await gather([one(clients[number % len(clients)], operation) for number, operation in enumerate(operations)])
    await ending
    if ends - latest > GAP_SECONDS:  # an outage that has not ended
        gaps.append([epoch + latest, epoch + ends])
    seconds = max(task.seconds, latest - started)
    return Outcome(seconds, cpu[1] - cpu[0], latencies, len(errors), errors[0] if errors else "", gaps)


async def gather(coroutines: list[Coroutine[Any, Any, None]]) -> None:
    """Run all coroutines to their ends; then raise the first failure, if any."""
    ended = await DeferredList([Deferred.fromCoroutine(each) for each in coroutines], consumeErrors=True)
    result: Any
    for succeeded, result in ended:
        if not succeeded:
            result.raiseException()


def cpu_seconds() -> float:
    """Return the CPU time of this process in seconds."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime
