"""Caches, checks and raises the partition counts of queues (state_machine/keys/job_partitions).

Every partition has a copy of the queue's layout, and one transaction changes all copies. A call can therefore check a
cached layout in the partition that it uses anyway, without depending on partition 0.

A worker that does not pass ``partitions`` can miss that a queue has been partitioned, until it reads the layout again.
It does so after a second if it finds no job, and otherwise every REFRESH_SECONDS. A busy worker checks that time only
once per REFRESH_TAKES jobs.

A transaction that adds a job checks the copy in that job's partition, and is retried if the cache was outdated.
"""

from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.batching.pending_calls import READ
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.transactions import Delete, Is, Put, queue_prefix
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.budget import poll_seconds
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import BadRequest, KeyTooLong, KVError, NotAuthorized, Unavailable
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.job_partitions import (
    LAYOUT_KEY,
    NO_FORMER_IDS,
    PARTITIONS_MAX,
    UNPARTITIONED,
    QueueLayout,
    layout_of,
    parse_layout,
    partition_prefix,
    split_partition_name,
)
from twisted_kv.state_machine.keys.jobs import range_of_kind
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
)

REFRESH_SECONDS: Final = 10.0
"""While a queue is in use, its layout is read again in the background at this interval."""
REFRESH_TAKES: Final = 32
"""A busy worker also waits for this many takes, so that slow jobs do not cost a read each."""
UNREADABLE_SECONDS: Final = 600.0
"""The same interval if the user may not read the queue, because servers log denied requests."""
FIRST_READ_SECONDS: Final = 1.0
"""How long a call waits for partition 0 before it reads other copies, or assumes that there are none."""
OTHER_COPIES_MAX: Final = 7
RAISE_SECONDS: Final = 3.0
"""Calls wait this long for a higher partition count to be stored. Then they continue with the current count."""
RAISE_POLL_SECONDS: Final = 0.1
QUEUES_MAX: Final = 1000
"""The number of queues whose layouts a Clerk caches."""


def check_partitions(name: str, partitions: Any) -> int:
    """Return the partition count that a program has asked for, or 1 for None. Raises BadRequest if it is invalid."""
    if partitions is None:
        return 1
    if type(partitions) is not int or not 1 <= partitions <= PARTITIONS_MAX:
        raise BadRequest(f"partitions must be a whole number from 1 to {PARTITIONS_MAX}, or None")
    if partitions > 1 and split_partition_name(name)[1]:
        raise BadRequest(f"{name!r} is a partition of another queue, so it cannot have partitions")
    return partitions


def has_value(key: str, value: str | bytes | None) -> Is:
    """Return the condition that a key has this value. None means that the key does not exist."""
    return Is(key, exists=False) if value is None else Is(key, value=value)


class _Background:
    """Work that runs in the background, one run at a time. Its KVErrors reach only the callers that wait for it."""

    def __init__(self, clock: IReactorTime) -> None:
        self.began = -inf
        self.is_running = False
        self._clock = clock
        self._ended = Occurrence()

    def start(self, work: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        """Start a run, unless one is in progress."""
        if not self.is_running:
            self.is_running, self.began = True, self._clock.seconds()
            ensureDeferred(work()).addBoth(self._end)

    async def run(self, work: Callable[[], Coroutine[Any, Any, Any]], until: float) -> bool:
        """Start a run or join the current one. Return whether it has ended before the time ``until``."""
        ended = self._ended.wait()
        self.start(work)
        try:
            await ended.addTimeout(max(0.0, until - self._clock.seconds()), self._clock)
        except TimeoutError:
            return False
        return True

    def _end(self, result: object) -> Failure | None:
        self.is_running = False
        failure = result if isinstance(result, Failure) else None
        self._ended.happen(failure)
        return None if failure is None or failure.check(KVError) else failure


class KnownQueue:
    """What one Clerk knows about the partitions of one queue.

    Attributes:
        layout: the cached layout, which may be outdated. It is UNPARTITIONED until it has been read.
        changed: happens when ``layout`` changes.
        is_readable: False if the user may not read the layout. Such a user can add jobs only to partition 0.
        was_empty: whether the latest take found no job, while the queue had no partitions.
        search: the state that this Clerk's workers share (client/coordination/partition_search).
    """

    def __init__(self, router: Router, name: str) -> None:
        self.name = name
        self.layout = UNPARTITIONED
        self.changed = Occurrence()
        self.is_readable = True
        self.was_empty = False
        self.search: Any = None
        self._router = router
        self._clock = clock = router.clock
        self._is_known = False
        self._read_at = -inf
        self._reading, self._storing, self._inspecting = _Background(clock), _Background(clock), _Background(clock)
        self._raise_at = -inf
        self._former_ids_checked_at = clock.seconds()
        self._takes = 0
        self._probed: set[int] = set()
        self._last_partition: int | None = None
        # The (former size, partition) pairs that have no ID keys left.
        self._without_ids: set[tuple[int, int]] = set()

    def prefix(self, partition: int) -> str:
        """Return the key prefix of a partition."""
        return partition_prefix(self.name, partition)

    def layout_key(self, partition: int) -> str:
        """Return the key of a partition's copy of the layout."""
        return self.prefix(partition) + LAYOUT_KEY

    # Reading the layout.

    def refresh_if_older(self, seconds: float = REFRESH_SECONDS) -> None:
        """Read the layout in the background, unless that was tried within this time."""
        if self._clock.seconds() - self._reading.began >= (seconds if self.is_readable else UNREADABLE_SECONDS):
            self._reading.start(self.read)

    def before_take(self) -> None:
        """Refresh the layout now and then, because a worker that always finds a job in partition 0 would not notice."""
        self._takes += 1
        if not self._is_known or self._takes % REFRESH_TAKES == 0:
            self.refresh_if_older()

    async def refresh(self, oldest: float) -> None:
        """Read the layout unless that was done since the time ``oldest``. Concurrent callers share a request."""
        deadline = self._router.deadline_after(None)
        while self._read_at < oldest:
            if not await self._reading.run(self.read, deadline):
                raise self._no_answer()

    async def read(self, timeout: float | None = None) -> QueueLayout:
        """Read the layout from partition 0, and return it."""
        began, deadline, before = self._clock.seconds(), self._router.deadline_after(timeout), self.layout
        try:
            value = await self._read_first_copy(deadline)
        except NotAuthorized:
            self.is_readable = False
        except KeyTooLong:
            pass  # a queue with such a long name has no layout
        else:
            self.is_readable = True
            if self.layout is before:  # otherwise, the value may be older than the cached one
                await self.correct(value, deadline)
        self._is_known, self._read_at = True, max(self._read_at, began)
        if self.layout.size > 1 and self._clock.seconds() - self._inspecting.began >= REFRESH_SECONDS / 2:
            self._inspecting.start(self._inspect)
        return self.layout

    async def prepare(self, wanted: int, deadline: float) -> None:
        """Read the layout if this is the queue's first use, and try to raise it to ``wanted`` partitions."""
        if not self._is_known:
            await self._read_first(wanted, deadline)
        self.refresh_if_older()
        now = self._clock.seconds()
        if wanted > self.layout.size and (self._storing.is_running or now >= self._raise_at):
            began = self._storing.began if self._storing.is_running else now
            until = min(began + RAISE_SECONDS, now + (deadline - now) / 2)
            try:
                await self._storing.run(lambda: self._raise(wanted), until)
            except NotAuthorized:
                raise
            except KVError:
                pass  # a group that is down must not stop the queue

    async def correct(self, value: str | bytes | None, deadline: float) -> None:
        """Update the cached layout, given the value of any partition's copy."""
        found = parse_layout(value)
        if found.size > self.layout.size or (found.sizes == self.layout.sizes and self._has_gained_mark(found)):
            self._adopt(found)
        elif found != self.layout and not await self._storing.run(self.repair, deadline):
            raise self._no_answer()

    def _has_gained_mark(self, found: QueueLayout) -> bool:
        return self.layout.has_former_ids and not found.has_former_ids

    async def _read_first(self, wanted: int, deadline: float) -> None:
        now = self._clock.seconds()
        began = self._reading.began if self._reading.is_running else now
        until = min(began + FIRST_READ_SECONDS, now + poll_seconds(deadline - now))
        if wanted == 1:
            with suppress(KVError):  # partition 0 is a valid choice in any layout
                await self._reading.run(self.read, until)
        elif not await self._reading.run(self.read, until):
            for partition in range(1, min(wanted, 1 + OTHER_COPIES_MAX)):
                reading = self._read_copy(partition, self._router.seconds_until(deadline))
                reading.addCallbacks(self._adopt_first, lambda failure: failure.trap(KVError))
            while not self._is_known:
                if self._clock.seconds() >= deadline:
                    raise self._no_answer()
                await self._reading.run(self.read, min(deadline, self._clock.seconds() + FIRST_READ_SECONDS / 10))

    def _adopt_first(self, value: str | bytes | None) -> None:
        if value is not None and not self._is_known:
            self._adopt(parse_layout(value))

    def _adopt(self, layout: QueueLayout) -> None:
        self._is_known = True
        if layout != self.layout:
            self.layout, self.search, self._without_ids = layout, None, set()
            if not layout.has_former_ids:
                self._without_ids = {(size, each) for size in layout.sizes[:-1] for each in range(size)}
            self.changed.happen()

    async def _read_first_copy(self, deadline: float) -> Any:
        """Ask the group directly, since a get waits behind the program's gets.

        If that fails, use a get, which can find the group that has the shard now.
        """
        router, key = self._router, self.layout_key(0)
        steps = TRANSACTIONS.encode(Transaction((), (Step(READ_STEP, key),)))
        if (result := await router.reader.read_steps([key], steps, deadline, searches=False)) is None:
            return await self._read_copy(0, router.seconds_until(deadline))
        (entry,) = TRANSACTION_RESULTS.decode(result).results
        return entry and Entry(*entry).value

    def _read_copy(self, partition: int, timeout: float | None) -> Deferred[Any]:
        return self._router.begin(READ, self.layout_key(partition), None, None, timeout)

    def _no_answer(self) -> Unavailable:
        return Unavailable(f"no answer to the request for the partitions of the queue {self.name!r}: try again")

    async def _inspect(self) -> None:
        """Look for ID keys from before the queue had partitions, and mark the layout when none are left."""
        prefix = self.prefix(0)
        steps = (counting(range_of_kind(prefix, "id")),)
        ((ids, _),) = (await self._router.read_steps(prefix, Transaction((), steps))).results
        if ids:
            self._without_ids.discard((1, 0))
        elif (
            self.layout.has_former_ids
            and self._clock.seconds() - self._former_ids_checked_at >= self._router.settings.former_ids_seconds
        ):
            await self._mark_if_no_former_ids()

    # Changing the layout.

    async def _raise(self, wanted: int) -> None:
        """Raise the partition count, or wait for another client to do so.

        Many processes start together. If each sent the transaction, they would queue for the locks in every group.
        """
        router, key = self._router, f"{self.prefix(0)}raising"
        try:
            while self.layout.size < wanted and not any(map(self.is_down, range(wanted))):
                is_free = await router.begin(READ, key, None, None, None) is None
                if is_free and await router.transact(
                    [Is(key, exists=False)], [Put(key, "", REFRESH_SECONDS)], (), None
                ):
                    try:
                        await self.repair(wanted)
                    except KVError:
                        await router.transact((), [Delete(key)], (), None)
                        raise
                    await router.transact((), [Delete(key)], (), None)
                else:
                    await router.pause(RAISE_POLL_SECONDS)
                    if (found := parse_layout(await self._read_copy(0, None))).size > self.layout.size:
                        self._adopt(found)
        except KVError as error:
            if not isinstance(error, NotAuthorized):
                self._raise_at = self._clock.seconds() + REFRESH_SECONDS
            raise

    async def repair(self, wanted: int = 1) -> None:
        """Give every partition the same layout, with at least ``wanted`` partitions.

        The copies can differ after a partial restore or deletion. The highest count wins, so that no job is hidden.
        """
        size = max(wanted, self.layout.size)
        with self.explaining_denial(is_partitioned=True):
            while True:
                # A layout with more partitions would have a copy in the next one.
                copies = await gather([self._read_copy(each, None) for each in range(min(size + 1, PARTITIONS_MAX))])
                sizes = {each for copy in copies for each in parse_layout(copy).sizes}
                layout = layout_of(sizes | {max(wanted, *sizes)})
                if layout.size > size:
                    size = layout.size
                    continue
                keys = {self.layout_key(each): copies[each] for each in range(layout.size)}
                if layout.size > max(sizes) and await self._store_without_former_ids(layout, keys):
                    return
                if (marked := _marked(layout)).value == copies[0] and len({*keys.values()}) == 1:
                    layout = marked
                steps = [Put(key, layout.value) for key, copy in keys.items() if copy != layout.value]
                if layout.size == 1:
                    layout = parse_layout(copies[0])
                elif steps and not await self._router.transact([has_value(*c) for c in keys.items()], steps, (), None):
                    continue
                self._adopt(layout)
                return

    async def _mark_if_no_former_ids(self) -> None:
        self._former_ids_checked_at, layout = self._clock.seconds(), self.layout
        await self._store_without_former_ids(
            layout, {self.layout_key(each): layout.value for each in range(layout.size)}
        )

    async def _store_without_former_ids(self, layout: QueueLayout, copies: Mapping[str, Any]) -> bool:
        """Replace these copies with a layout that has NO_FORMER_IDS, if that is true. Return whether it was stored."""
        former = [range_of_kind(self.prefix(each), id_kind(size)) for size in layout.sizes[:-1] for each in range(size)]
        when: list[Is | Condition] = [Condition(start, "count", "=", 0, end=end) for start, end in former]
        when += [has_value(*copy) for copy in copies.items()]
        marked = _marked(layout)
        if done := await self._router.transact(when, [Put(key, marked.value) for key in copies], (), None):
            self._adopt(marked)
        return done.succeeded

    @contextmanager
    def explaining_denial(self, is_partitioned: bool = False) -> Iterator[None]:
        """Add the prefix of the partitions to a NotAuthorized error, if the queue has partitions."""
        try:
            yield
        except NotAuthorized as error:
            if not (is_partitioned or self.layout.size > 1) or "has partitions" in error.text:
                raise
            raise type(error)(
                f"{error.text}; if the queue {self.name!r} has partitions, its users need read and write permissions "
                f"for both {self.prefix(0)} and queue/{{{self.name}/"
            ) from None

    # Choosing partitions.

    def is_down(self, partition: int) -> bool:
        """Return whether a partition's group is known to be down. If so, start a read that notices its recovery."""
        router, key = self._router, self.layout_key(partition)
        leader = router.leader_of(shard_of(key, router.known_shards))
        if leader is not None and not leader.monitor.is_failing:
            return False
        if (gid := router.gid_of(key)) not in self._probed:
            self._probed.add(gid)
            self._read_copy(partition, None).addBoth(lambda _: self._probed.discard(gid))
        return True

    def next_partition(self, size: int) -> int:
        """Return the partition for jobs without an ID. Partitions take turns, unless their group is down."""
        if size == 1:
            return 0
        last = self._router.random.getrandbits(16) if self._last_partition is None else self._last_partition
        order = ((last + step) % size for step in range(1, size + 1))
        self._last_partition = next((each for each in order if not self.is_down(each)), (last + 1) % size)
        return self._last_partition

    def may_have_ids(self, size: int, partition: int) -> bool:
        """Return whether a partition may still have ID keys from the time when the queue had ``size`` partitions."""
        return (size, partition) not in self._without_ids

    async def find_ids(self, size: int, partition: int, keys: Iterable[str], timeout: float) -> list[str]:
        """Return which of these ID keys exist. They must belong to a former size of the queue, and to one partition."""
        prefix, without_ids, keys = self.prefix(partition), self._without_ids, [*keys]
        steps = counting(range_of_kind(prefix, id_kind(size))), *[Step(READ_STEP, key) for key in keys]
        (count, _), *found = (await self._router.read_steps(prefix, Transaction((), steps), timeout)).results
        if not count:
            without_ids.add((size, partition))
        return [key for key, entry in zip(keys, found, strict=True) if entry is not None]


def _marked(layout: QueueLayout) -> QueueLayout:
    return parse_layout(f"{layout_of({*layout.sizes}).value!s} {NO_FORMER_IDS}")


def id_kind(size: int) -> str:
    """Return the kind of the ID keys that are written while a queue has ``size`` partitions."""
    return "id" if size == 1 else f"id-{size}"


def counting(bounds: tuple[str, str]) -> Step:
    """Return the step that counts the keys in a range."""
    return Step(READ_STEP, bounds[0], end=bounds[1], keys_max=0)


class KnownQueues:
    """The queues that one Clerk has used most recently."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._queues: OrderedDict[str, KnownQueue] = OrderedDict()

    def get(self, name: str) -> KnownQueue:
        """Return the queue with this name. Raises WrongType or BadRequest if the name is invalid."""
        if type(name) is not str or name not in self._queues:
            queue_prefix("queue", name)
            name = str.__str__(name)
        if (queue := self._queues.get(name)) is None:
            queue = self._queues[name] = KnownQueue(self._router, name)
        self._queues.move_to_end(name)
        if len(self._queues) > QUEUES_MAX:
            self._queues.popitem(last=False)
        return queue
