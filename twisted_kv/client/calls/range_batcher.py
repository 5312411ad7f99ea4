"""Sends the range reads that begin in one reactor turn to the same group in few requests.

Each read has its own answer. A server leaves out the last ones if the answer is long enough; these are sent again. A
server that does not know such requests answers the first one; then the others are sent one by one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import KVError, Unavailable
from twisted_kv.state_machine.commands import SCANS, OtherRange, RangePage, ReadRange
from twisted_kv.transport.protocol import KV_SCAN

BATCH_RANGES_MAX: Final = 64
"""Each batch costs a round of heartbeats; with several, client and leader are busy at the same time."""
BATCH_SIZE_MAX: Final = 8192
"""Characters of all bounds and numbers of shards in a batch. A request has at most 64 KiB."""
UNTIL_DIFFERENCE_SECONDS: Final = 0.05
"""Reads whose attempts end at more different times are not sent together."""


class RangeRead(NamedTuple):
    """A query that waits for its answer."""

    query: ReadRange
    until: float
    page: Deferred[RangePage | None]


class RangeBatcher:
    """Queue of range reads.

    Args:
        clock: tells when the reactor turn ends.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._queues: dict[LeaderClient, list[RangeRead]] = {}
        self._timer: IDelayedCall | None = None
        self._is_closed = False

    def read(self, leader: LeaderClient, query: ReadRange, until: float) -> Deferred[RangePage | None]:
        """Read a page.

        Args:
            until: time at which the attempt ends.

        Fires with None if the group did not answer with a page; fails with a KVError.
        """
        if self._is_closed:
            return succeed(None)
        if self._timer is None:
            self._timer = self._clock.callLater(0, self._flush)
        page: Deferred[RangePage | None] = Deferred()
        self._queues.setdefault(leader, []).append(RangeRead(query, until, page))
        return page

    def close(self) -> None:
        """Send no more; the reads that were not sent get None."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        queues, self._queues = self._queues, {}
        for read in [read for reads in queues.values() for read in reads]:
            if not read.page.called:
                read.page.callback(None)

    def _flush(self) -> None:
        self._timer = None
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
            if batch and (is_full or abs(read.until - batch[0].until) > UNTIL_DIFFERENCE_SECONDS):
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
            answer, _ = await leader.call(KV_SCAN, SCANS.encode(_join(batch)), batch[0].until, is_write=False)
        except Exception as error:
            if len(batch) > 1 and isinstance(error, KVError) and not isinstance(error, Unavailable):
                # One of them may be the reason.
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
    """Return the request for these reads."""
    first = batch[0].query
    if len(batch) == 1:
        return first
    others = []
    for query, _, _ in batch[1:]:
        shards = () if query.shards == first.shards else query.shards
        others.append(OtherRange(query.start, query.end, query.reverse, query.keys_max, query.what, shards))
    return msgspec.structs.replace(first, others=tuple(others))
