"""Reads key ranges from the groups that serve them. It retries until each shard is read once, even while shards move.

Range reads that start in the same reactor iteration are batched into a few requests per group, and each read gets its
own answer. If a response would be too long, the server omits the last reads, and the client resends them.
"""

from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from typing import Any, Final, NamedTuple, TypeVar, cast

import msgspec
from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.batcher import KEY_LOCKED
from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.batching.pending_calls import refusal_error
from twisted_kv.client.calls.follower_pages import FollowerPages
from twisted_kv.client.calls.key_scans import LONG_PAGES, PAGE_BYTES, PageRequest, forbidden_range, merge_pages
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.scheduling.budget import poll_seconds
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import Closed, KVError, NoSuchShard, Overloaded, Unavailable, by_name
from twisted_kv.state_machine.commands import (
    SCAN_BYTES_MAX,
    SCANS,
    Done,
    ErrorOutcome,
    OtherRange,
    PageAt,
    RangePage,
    ReadAt,
    ReadRange,
    ReadSteps,
    RestoreReport,
    Scan,
    Scanned,
    Usage,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import WAIT_REQUESTS, WaitRequest
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of, shards_of
from twisted_kv.transport.protocol import KV_SCAN, KV_WAIT

RETRY_SECONDS: Final = 0.1
SPARE_KEYS: Final = 16
"""The number of keys requested from each group beyond its share of a page, because shards differ in size."""

T = TypeVar("T")
Covered = tuple[T, Collection[int]]
"""A result, and the shards that it covers."""


class RangeReader:
    """Reads from all groups of a cluster.

    Args:
        followers: reads the later pages of long scans. If it is None, the leaders serve all pages.
    """

    def __init__(self, router: KeyRouter, clock: IReactorTime, followers: FollowerPages | None = None) -> None:
        self._router = router
        self._followers = followers
        self._clock = clock
        self._batcher = RangeBatcher(clock)

    def close(self) -> None:
        """Discard the reads that are waiting for the end of this reactor iteration."""
        self._batcher.close()

    async def scan(self, scan: Scan, deadline: float) -> Scanned:
        """Read the next keys of one shard."""
        shards = await self._router.count_shards(deadline)
        if not 0 <= scan.shard < shards:
            raise NoSuchShard(f"there is no shard {scan.shard}: this cluster has the shards 0 to {shards - 1}")

        return await self._read_shard(scan.shard, scan, Scanned, deadline)

    async def read_steps(
        self, keys: Sequence[str], transaction: bytes, deadline: float, searches: bool = True
    ) -> bytes | None:
        """Execute a read-only transaction on these keys without a log entry, and return its encoded result.

        Return None if the caller must send the transaction through the log instead. That is necessary if it is too
        large for a read request, or if no single group serves all its keys. Without ``searches``, only one group
        is asked even for a single shard, and the result is also None if that group does not execute the request.
        """
        shards = {*shards_of(keys, await self._router.count_shards(deadline))}
        query = ReadSteps(keys[0], transaction, self._router.caller, self._router.cluster, len(shards) > 1)
        if len(SCANS.encode(query)) > SCAN_BYTES_MAX:
            return None
        if len(shards) == 1 and searches:
            return cast(bytes, (await self._read_shard(shards.pop(), query, Done, deadline)).value)
        leader, *others = {self._router.leader_of(shard) for shard in shards}
        if leader is None or others:
            return None
        try:
            answer = await self.ask(leader, query, deadline)
        except Overloaded:
            if leader.is_retired or leader.can_retry(deadline):
                return None
            raise  # a logged transaction would have no time either, and its timeout would hide the reason
        except KVError:  # if the error is permanent, the logged transaction fails in the same way
            return None
        return answer.value if isinstance(answer, Done) else None

    async def read_at(self, query: ReadAt, deadline: float) -> PageAt:
        """Read keys of one shard at a revision."""
        shard = shard_of(query.start, await self._router.count_shards(deadline))
        query = replace(query, caller=self._router.caller, cluster=self._router.cluster)
        return await self._read_shard(shard, query, PageAt, deadline)

    async def page(self, request: PageRequest, deadline: float) -> RangePage:
        """Read the next page of a scan."""
        wanted = request.shards(await self._router.count_shards(deadline))

        async def ask(leader: LeaderClient, asked: Sequence[int]) -> Covered[RangePage] | None:
            share = min(request.keys_max, request.keys_max * len(asked) // len(wanted) + SPARE_KEYS)
            query = self._query(request, asked, share)
            if request.is_continued or request.length_max:
                page = await self._read(leader, query, deadline)
            else:
                page = await self._batcher.read(leader, query, deadline)
            page = await self._after_locks(leader, query, page, deadline)
            return None if page is None else (page, set(asked).difference(page.missing) if page.missing else asked)

        return merge_pages(await self._ask_all(wanted, ask, deadline), request)

    async def count(self, request: PageRequest, deadline: float) -> int:
        """Count the keys of a range."""
        wanted = request.shards(await self._router.count_shards(deadline))

        async def ask(leader: LeaderClient, asked: Sequence[int]) -> Covered[int] | None:
            query, count = self._query(request, asked, request.keys_max, counted=True), 0
            while page := await self._after_locks(
                leader, query, await self._batcher.read(leader, query, deadline), deadline
            ):
                if page.is_forbidden:
                    raise forbidden_range(request.prefix)
                count += page.count
                if page.missing:
                    # The count is not broken down by shard, so start again without the missing shards.
                    asked = [shard for shard in asked if shard not in page.missing]
                    query, count = self._query(request, asked, request.keys_max, counted=True), 0
                elif page.rest is None:
                    return count, asked
                else:
                    query = self._query(request, asked, request.keys_max, counted=True, bounds=page.rest)
            return None

        return sum(await self._ask_all(wanted, ask, deadline))

    async def usage(self, prefix: str | None, deadline: float) -> Usage:
        """Return the usage counters of the shards that can contain keys with this prefix.

        The read first waits for any locks on those keys. If ``prefix`` is None, it covers all shards and does not wait
        for locks.
        """
        count = await self._router.count_shards(deadline)
        wanted = [shard_of(prefix, count)] if prefix and has_whole_tag(prefix) else range(count)
        start, end = ("", "") if prefix is None else (prefix, end_of_prefix(prefix))
        capacities: dict[LeaderClient, int] = {}

        async def ask(leader: LeaderClient, asked: Sequence[int]) -> Covered[Usage] | None:
            query = ReadRange(tuple(asked), start, end, False, 0, 0, "usage", self._router.caller, self._router.cluster)
            page = await self._after_locks(leader, query, await self._read(leader, query, deadline), deadline)
            if page is None or len(page.missing) == len(asked):
                return None
            usage = msgspec.convert(page.values[0], Usage)
            capacities[leader] = usage.capacity_bytes
            return usage, set(asked).difference(page.missing)

        parts = await self._ask_all(wanted, ask, deadline)
        total = Usage({}, sum([part.need_bytes for part in parts]), sum(capacities.values()))
        for part in parts:
            for name, counters in part.databases.items():
                total.add(name, counters)
        return total

    async def sizes(
        self, prefix: str, start: str, shards: Collection[int], largest: int, deadline: float
    ) -> list[Covered[RangePage]]:
        """Read one page of RangeSizes from each group that serves some of these shards, beginning at ``start``."""

        async def ask(leader: LeaderClient, asked: Sequence[int]) -> Covered[Covered[RangePage]] | None:
            end, names = end_of_prefix(prefix), (self._router.caller, self._router.cluster)
            query = ReadRange(tuple(asked), start, end, False, largest, 0, "sizes", *names, length_max=len(prefix))
            page = await self.ask(leader, query, deadline)
            served = set(asked).difference(page.missing) if isinstance(page, RangePage) else None
            return ((page, served), served) if served else None

        return await self._ask_all(shards, ask, deadline)

    async def report_restore(self, report: RestoreReport, deadline: float) -> None:
        """Ask a server to log that a restore took place.

        The request goes to the leader of the first shard that the restore uses, because other groups may be down.
        """
        count = await self._router.count_shards(deadline)
        shard = min([shard_of(each, count) if has_whole_tag(each) else 0 for each in report.prefixes], default=0)
        query = ReadRange((), "", "", False, 0, 0, "count", self._router.caller, self._router.cluster, restore=report)
        await self._read_shard(shard, query, RangePage, deadline)

    async def ask(self, leader: LeaderClient, query: Scan | ReadRange | ReadSteps | ReadAt, deadline: float) -> Any:
        """Return one group's response to a query, after waiting for any locks. Raise Unavailable if they remain."""
        answer = await _call(leader, KV_SCAN, SCANS.encode(query), deadline)
        return await self._after_locks(leader, query, answer, deadline)

    async def _read_shard(
        self, shard: int, query: Scan | ReadRange | ReadSteps | ReadAt, kind: type[T], deadline: float
    ) -> T:
        async def ask(leader: LeaderClient, asked: Sequence[int]) -> Covered[T] | None:
            answer = await self.ask(leader, query, deadline)
            if isinstance(answer, ErrorOutcome):
                if isinstance(query, ReadSteps):
                    raise refusal_error(answer, query.key, query.transaction)
                raise by_name(answer.error, answer.text)
            return (answer, asked) if isinstance(answer, kind) else None

        (found,) = await self._ask_all([shard], ask, deadline)
        return found

    async def _after_locks(
        self, leader: LeaderClient, query: Scan | ReadRange | ReadSteps | ReadAt, answer: T, deadline: float
    ) -> T:
        """Return ``answer``, unless it reports a locked key. In that case, repeat the query as a long poll.

        Raises:
            Unavailable: the key is still locked.
        """
        if _is_locked(answer):
            now = self._clock.seconds()
            wait = WaitRequest("scan", SCANS.encode(query), poll_seconds(deadline - now), self._router.caller)
            answer = await _call(leader, KV_WAIT, WAIT_REQUESTS.encode(wait), deadline)
        if _is_locked(answer):
            raise Unavailable(KEY_LOCKED)
        return answer

    def _query(
        self,
        request: PageRequest,
        shards: Sequence[int],
        keys_max: int,
        counted: bool = False,
        bounds: tuple[str, str | None] | None = None,
    ) -> ReadRange:
        what = "count" if counted else request.what
        names = self._router.caller, self._router.cluster
        start, end = bounds or request.bounds
        bytes_max = LONG_PAGES * PAGE_BYTES if request.is_continued else PAGE_BYTES
        return ReadRange(
            tuple(shards), start, end, request.reverse, keys_max, bytes_max, what, *names, length_max=request.length_max
        )

    async def _read(self, leader: LeaderClient, query: ReadRange, deadline: float) -> RangePage | None:
        if self._followers is not None and (page := await self._followers.read(leader, query, deadline)) is not None:
            return page
        answer = await _call(leader, KV_SCAN, SCANS.encode(query), deadline)
        return answer if isinstance(answer, RangePage) else None

    async def _ask_all(
        self,
        wanted: Collection[int],
        ask: Callable[[LeaderClient, Sequence[int]], Awaitable[Covered[T] | None]],
        deadline: float,
    ) -> list[T]:
        """Call ``ask`` for each group that serves some of the ``wanted`` shards, and return the results.

        Shards that no result covers, for example because they have moved, are retried until the deadline.
        """
        results: list[T] = []
        missing = wanted
        cluster = self._router.cluster
        reason, retries = "", 0
        while True:
            leaders = self._router.leaders_of(missing)
            for covered in await _gather([_try(ask(leader, some)) for leader, some in leaders.items()]):
                if isinstance(covered, Unavailable):
                    reason = f": {covered.text}"
                elif covered is not None:
                    results.append(covered[0])
                    missing = () if len(covered[1]) == len(missing) else set(missing).difference(covered[1])
            if not missing:
                return results
            if self._clock.seconds() + RETRY_SECONDS >= deadline:
                raise Unavailable(f"no group served shard {min(missing)}{reason}")
            await self._router.find_again(missing, deadline, retries)
            retries += 1
            if cluster not in ("", self._router.cluster):
                raise Unavailable("another cluster has replaced this one")


async def _call(leader: LeaderClient, verb: str, body: bytes, deadline: float) -> Any:
    answer, _ = await leader.call(verb, body, deadline, is_write=False)
    return answer


def _is_locked(answer: object) -> bool:
    return isinstance(answer, RangePage | WrongGroup) and answer.is_locked


async def _try(answer: Awaitable[T]) -> T | Unavailable:
    try:
        return await answer
    except Closed:
        raise
    except Unavailable as error:
        return error


async def _gather(answers: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
    """Wait for all answers concurrently. If one fails, raise its error once all have finished."""
    if len(answers) == 1:
        return [await answers[0]]
    return await wait_for_all([*map(ensureDeferred, answers)])


BATCH_RANGES_MAX: Final = 64
"""Each batch costs a round of heartbeats, but several batches let the client and the leader work in parallel."""
BATCH_SIZE_MAX: Final = 8192
"""The limit on a batch's range bounds, in characters, plus its shard numbers. A request is limited to 64 KiB."""
DEADLINE_DIFFERENCE_SECONDS: Final = 0.05
"""Reads whose deadlines differ by more than this are not batched together."""


class RangeRead(NamedTuple):
    """A query that is waiting for its answer."""

    query: ReadRange
    deadline: float
    page: Deferred[RangePage | None]


class RangeBatcher:
    """Batches the range reads of one reactor iteration.

    Args:
        clock: used to flush the batches when the reactor iteration ends.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._queues: dict[LeaderClient, list[RangeRead]] = {}
        self._timer = Timer(clock)
        self._is_closed = False

    def read(self, leader: LeaderClient, query: ReadRange, deadline: float) -> Deferred[RangePage | None]:
        """Read a page.

        Fires with None if the group did not answer with a page; fails with a KVError.
        """
        if self._is_closed:
            return succeed(None)
        if not self._timer.is_running:
            self._timer.start(0, self._flush)
        page: Deferred[RangePage | None] = Deferred()
        self._queues.setdefault(leader, []).append(RangeRead(query, deadline, page))
        return page

    def close(self) -> None:
        """Stop sending. Unsent reads fire with None."""
        self._is_closed = True
        self._timer.stop()
        queues, self._queues = self._queues, {}
        for read in [read for reads in queues.values() for read in reads]:
            if not read.page.called:
                read.page.callback(None)

    def _flush(self) -> None:
        queues, self._queues = self._queues, {}
        for leader, reads in queues.items():
            self._send_all(leader, reads)

    def _send_all(self, leader: LeaderClient, reads: Sequence[RangeRead], ranges_max: int = BATCH_RANGES_MAX) -> None:
        batch: list[RangeRead] = []
        size = 0
        for read in reads:
            if read.page.called:  # cancelled
                continue
            added = _size(read.query, batch[0].query if batch else read.query)
            is_full = len(batch) == ranges_max or size + added > BATCH_SIZE_MAX
            if batch and (is_full or abs(read.deadline - batch[0].deadline) > DEADLINE_DIFFERENCE_SECONDS):
                ensureDeferred(self._send(leader, batch))
                batch, size = [], 0
            batch.append(read)
            size += added
        if batch:
            ensureDeferred(self._send(leader, batch))

    async def _send(self, leader: LeaderClient, batch: Sequence[RangeRead]) -> None:
        """Send one request, and handle its answer."""
        answer: Any
        try:
            deadline = min([read.deadline for read in batch])
            answer = await _call(leader, KV_SCAN, SCANS.encode(_join(batch)), deadline)
        except Exception as error:
            if len(batch) > 1 and isinstance(error, KVError) and not isinstance(error, Unavailable):
                # A single read may have caused the error, so retry them separately.
                self._send_all(leader, batch, 1)
                return
            answer = error
        others = answer.others if isinstance(answer, RangePage) else [answer] * len(batch)
        pages = [answer, *(others or ())]
        for read, page in zip(batch, pages, strict=False):
            if read.page.called:
                continue
            if isinstance(page, Exception):
                read.page.errback(page)
            else:
                read.page.callback(page if isinstance(page, RangePage) else None)
        self._send_all(leader, batch[len(pages) :], 1 if others is None else BATCH_RANGES_MAX)


def _size(query: ReadRange, first: ReadRange) -> int:
    shards = 0 if query.shards == first.shards else len(query.shards)
    return len(query.start) + len(query.end or "") + shards


def _join(batch: Sequence[RangeRead]) -> ReadRange:
    """Combine a batch of reads into one request."""
    first = batch[0].query
    if len(batch) == 1:
        return first
    others = []
    for query, *_ in batch[1:]:
        shards = () if query.shards == first.shards else query.shards
        others.append(OtherRange(query.start, query.end, query.reverse, query.keys_max, query.what, shards))
    return msgspec.structs.replace(first, others=tuple(others))
