"""Sends one request for all watches of a Clerk that wait for changes of the same shards, and shares its answer.

A request names the ranges of all these watches, and an index finds those that the answer concerns. The others wait for
the next request, which continues where the answer ended.

A watch that begins to wait while a request is under way needs another one, unless the first covers its keys. All
requests of a Clerk end at about the same time, and then become one. Only very many ranges are divided among several
requests, and watches that expect different permissions (state_machine/readable_ranges).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import isqrt
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.calls.router import Router
from twisted_kv.client.coordination.shard_changes import next_changes
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.constants import WATCH_POLL_SECONDS
from twisted_kv.scheduling.tasks import Timer
from twisted_kv.state_machine.commands import FROM_NOW_ON, ChangesPage, KeyRange, ShardChange, ShardPosition
from twisted_kv.state_machine.key_ranges import merge_ranges, range_of
from twisted_kv.state_machine.keys.range_index import RangeIndex
from twisted_kv.state_machine.readable_ranges import ANY, is_expected

POLL_SECONDS_MIN: Final = 1.0
AT_ONCE_SECONDS: Final = 0.001
"""So long a server waits for a change if the answer is needed also without one."""
JOINING_SECONDS: Final = 0.02
"""So long a request waits for others that end at the same time."""
REVISIONS_APART_MAX: Final = 1000
"""A watch that is further behind has its own requests: with a common one, the others would get new changes late."""
RANGES_MIN: Final = 64
"""A request has room for so many ranges at least."""
NEIGHBOURS_MAX: Final = 8
"""A watch or a request can join only so many requests: those that were made or answered last."""
RANGES_CHARACTERS_MAX: Final = 1 << 17
"""A request with longer ranges asks for all keys from the first to the last one."""

Positions = Mapping[int, ShardPosition]
"""Shard → position."""


@dataclass(slots=True)
class WatchAnswer:
    """What some watches have waited for.

    Attributes:
        known: the positions that all of them had reached.
        changes: in their range, after these positions; those of a shard are in order. There may be none.
        positions: after these changes, of the shards that the group serves.
        revisions: present revisions of these shards, as in ChangesPage.
        lost, missing, readable: as in ChangesPage.
        is_unexpected: whether the permissions differ from what these watches, or others in their request, expect.
        converted: the changes as the watches return them, if one of them has converted them for all.
    """

    known: Positions
    changes: Sequence[ShardChange]
    positions: Positions
    revisions: Sequence[int]
    lost: Collection[int] = ()
    missing: Collection[int] = ()
    readable: Sequence[str] | None = None
    is_unexpected: bool = False
    converted: Sequence[Any] | None = None

    @property
    def is_last(self) -> bool:
        """Whether the watch must ask anew for the next changes."""
        return bool(self.lost or self.missing or self.is_unexpected)


Receive = Callable[[WatchAnswer | Failure], bool]
"""Returns whether the watch waits for the next changes, too; not after a Failure, or an answer that ``is_last``."""


class Waiting:
    """A watch that waits for changes.

    Attributes:
        known: the positions up to which it had all changes when it began to wait, or with the last answer.
        receive: is called with each answer.
        expectation: as in ReadChanges.
        request: the one that is sent for it; None: it does not wait any more.
    """

    __slots__ = ("bounds", "expectation", "known", "receive", "request")

    def __init__(self, bounds: KeyRange, known: Positions, receive: Receive, expectation: int) -> None:
        self.expectation = expectation
        self.bounds = bounds
        self.known = known
        self.receive = receive
        self.request: _Request | None = None

    def cancel(self) -> None:
        """Wait no longer."""
        self.receive = _ignore
        if self.request is not None:
            self.request.leave(self)


def _ignore(_: WatchAnswer | Failure) -> bool:
    return False


class WatchRequests:
    """The requests of one Clerk.

    Attributes:
        awaited: watches for whose next change the program waits. It may have no other reference to them.
    """

    def __init__(self, router: Router, clock: IReactorTime) -> None:
        self.awaited: set[object] = set()
        self.router = router
        self.clock = clock
        self._requests: dict[tuple[int, ...], dict[_Request, None]] = {}
        self._ends_at = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether a watch waits for changes."""
        return bool(self._requests)

    @property
    def ranges_max(self) -> int:
        """The number of ranges up to which watches share a request.

        After each answer the Clerk sends all ranges of that request again. But the server compares each change with
        each request that it answers. The square root limits both costs.
        """
        return max(RANGES_MIN, isqrt(len(self.awaited)))

    def wait(self, positions: Positions, bounds: KeyRange, receive: Receive, expectation: int = ANY) -> Waiting:
        """Wait for the next changes after these positions.

        Args:
            positions: of shards that probably belong to one group. If all revisions are FROM_NOW_ON, the answer has the
                present positions, and no changes.
            receive: called also if nothing has changed for a while; or with a Failure, as of ``next_changes``.
            expectation: the answer comes immediately if the caller's permissions differ from it.
        """
        waiting = Waiting(bounds, positions, receive, expectation)
        self.add(waiting)
        return waiting

    async def next(self, positions: Positions, bounds: KeyRange, expectation: int = ANY) -> WatchAnswer:
        """Return the next answer for a watch, as ``wait`` does. Can be cancelled; raises the error of a Failure."""
        answered: Deferred[Any] = Deferred(lambda _: waiting.cancel())

        def receive(answer: WatchAnswer | Failure) -> bool:
            # If the program closes the Clerk because of the first answer, there is another one.
            if not answered.called:
                answered.callback(answer)
            return False

        waiting = self.wait(positions, bounds, receive, expectation)
        answer: WatchAnswer = await answered
        return answer

    def add(self, waiting: Waiting) -> None:
        """Let a watch wait for the answer to some request."""
        requests = self._requests.setdefault(tuple(waiting.known), {})
        for request in islice(reversed(requests), NEIGHBOURS_MAX):
            if request.accepts(waiting):
                break
        else:
            request = _Request(self, waiting.known, waiting.expectation)
            requests[request] = None
        request.join(waiting)

    def close(self) -> None:
        """End all requests. The watches get Closed."""
        closed = Failure(closed_error())
        for requests in [*self._requests.values()]:
            for request in [*requests]:
                request.end()
                request.fail(closed)

    def forget(self, request: _Request) -> None:
        """Forget a request that has ended."""
        requests = self._requests.get(request.shards, {})
        requests.pop(request, None)
        if not requests:
            self._requests.pop(request.shards, None)

    def on_answered(self, request: _Request) -> None:
        """Make a request the first one that others try to join."""
        requests = self._requests[request.shards]
        requests[request] = requests.pop(request)

    def requests_with(self, request: _Request) -> Sequence[_Request]:
        """Return the other requests for the same shards that can be joined."""
        last = islice(reversed(self._requests.get(request.shards, {})), NEIGHBOURS_MAX)
        return [other for other in last if other is not request and other.expectation == request.expectation]

    def is_ending(self) -> bool:
        """Whether the requests that are under way will end soon."""
        return self.clock.seconds() > self._ends_at - POLL_SECONDS_MIN

    def poll_seconds(self) -> float:
        """Return how long the server may delay the answer to a request that is sent now."""
        now = self.clock.seconds()
        if self.is_ending():
            self._ends_at = now + WATCH_POLL_SECONDS
        return self._ends_at - now


class _Request:
    """A request for the changes of some shards, which is repeated while there are watches that wait for them.

    Attributes:
        positions: those after which it asks for changes.
        expectation: that of all its watches.
    """

    def __init__(self, owner: WatchRequests, positions: Positions, expectation: int) -> None:
        self.expectation = expectation
        self.shards = tuple(positions)
        self.positions = positions
        self._owner = owner
        self._waiting: dict[KeyRange, dict[Waiting, None]] = {}
        self._index: RangeIndex[KeyRange] = RangeIndex()
        self._timer = Timer(owner.clock)
        self._answered_all_at = owner.clock.seconds()
        self._asked: Positions = {}
        # While it is under way.
        self._ranges: Sequence[KeyRange] = ()
        self._page: Deferred[ChangesPage] | None = None
        self._polling: Any = None  # the coroutine behind ``_page``

    @property
    def is_under_way(self) -> bool:
        """Whether it was sent, and is not answered."""
        return self._page is not None

    def accepts(self, waiting: Waiting) -> bool:
        """Return whether the answer will contain what this watch waits for."""
        if waiting.expectation != self.expectation:
            return False
        if self._page is None:
            is_full = len(self._waiting) >= self._owner.ranges_max and not _is_start(self.positions)
            if is_full and waiting.bounds not in self._waiting:
                return False
            return waiting.known is self.positions or _are_near(waiting.known, self.positions)
        if _is_start(waiting.known) or _is_start(self.positions):
            return False  # the present positions must not be older than the watch
        start, end = waiting.bounds
        covering = waiting.bounds if waiting.bounds in self._waiting else range_of(self._ranges, start)
        if covering is None or (covering[1] is not None and (end is None or end > covering[1])):
            return False
        return waiting.known is self.positions or _later(waiting.known, self.positions) == waiting.known

    def join(self, waiting: Waiting) -> None:
        """Add a watch. The request is sent at the end of this reactor iteration, unless it is under way."""
        waiting.request = self
        same = self._waiting.get(waiting.bounds)
        if same is None:
            same = self._waiting[waiting.bounds] = {}
            self._index.add(waiting.bounds, waiting.bounds)
        same[waiting] = None
        if self._page is None:
            if waiting.known is not self.positions and waiting.known != self.positions:
                self.positions = _earlier(waiting.known, self.positions)
            self._send_soon()

    def leave(self, waiting: Waiting) -> None:
        """Remove a watch."""
        waiting.request = None
        same = self._waiting[waiting.bounds]
        del same[waiting]
        if not same:
            del self._waiting[waiting.bounds]
            self._index.remove(waiting.bounds, waiting.bounds)
        if not self._waiting:
            self.end()

    def end(self) -> None:
        """End the request, without an answer."""
        self._owner.forget(self)
        page, self._page = self._page, None
        # The garbage collector closes the coroutines of a discarded Clerk in any order, and a closed one cannot resume.
        if page is not None and self._polling.cr_frame is not None:
            page.cancel()
        self._timer.stop()

    def _send_soon(self) -> None:
        if not self._timer.is_running:
            others_end = self._owner.is_ending() and any(
                other.is_under_way for other in self._owner.requests_with(self)
            )
            self._timer.start(JOINING_SECONDS if others_end else 0.0, self._send)

    def _send(self) -> None:
        ranges: Sequence[KeyRange] = merge_ranges(self._waiting)
        bounds, expectation = (ranges[0][0], ranges[-1][1]), self.expectation
        if sum(len(start) + len(end or "") for start, end in ranges) > RANGES_CHARACTERS_MAX:
            ranges, expectation = (bounds,), ANY  # the keys between the ranges need not be readable
        self._ranges = ranges
        needed = ranges if len(ranges) > 1 and not _is_start(self.positions) else ()
        owner, positions = self._owner, [*self.positions.values()]
        # A live dictionary waits to learn that a revision is complete, also if no further change concerns it.
        is_urgent = _is_within_revision(self.positions) and self.positions != self._asked
        self._asked, seconds = self.positions, AT_ONCE_SECONDS if is_urgent else owner.poll_seconds()
        self._polling = next_changes(owner.router, owner.clock, bounds, positions, needed, seconds, expectation)
        self._page = ensureDeferred(self._polling)
        self._page.addCallbacks(self._on_page, self._on_failed)

    def _on_failed(self, failure: Failure) -> None:
        if self._page is None:
            failure.trap(CancelledError)
            return
        self._page = None
        self._owner.forget(self)
        self.fail(failure)

    def fail(self, failure: Failure) -> None:
        """Answer all watches with a failure."""
        for waiting in self._take_all():
            waiting.receive(failure)

    def _on_page(self, page: ChangesPage) -> None:
        asked, self._page = self.positions, None
        reached = {position.shard: position for position in page.positions}
        changed: dict[KeyRange, list[ShardChange]] = {}
        for change in page.changes:
            for bounds in self._index.items_at(change.key):
                changed.setdefault(bounds, []).append(change)
        now = self._owner.clock.seconds()
        is_due = now - self._answered_all_at > WATCH_POLL_SECONDS or _is_within_revision(asked)
        is_unexpected = not is_expected(self.expectation, page.readable, self._waiting)
        is_last = page.lost or page.missing or is_unexpected
        if not page.changes or is_last or is_due:
            # Each watch needs a recent position, in case that its next request is sent to another group.
            self._answered_all_at = now
            changed = {bounds: changed.get(bounds, []) for bounds in self._waiting}
        answers = {
            bounds: WatchAnswer(
                asked, some, reached, page.revisions, page.lost, page.missing, page.readable, is_unexpected
            )
            for bounds, some in changed.items()
        }
        if is_last:
            self._owner.forget(self)
            for waiting in self._take_all():
                answer = _unknown_of(answers[waiting.bounds], waiting, asked)
                if answer.is_last:
                    waiting.receive(answer)
                elif waiting.receive is not _ignore:
                    # Only changes that it has got before are lost.
                    self._owner.add(waiting)
            return
        self.positions = reached
        self._owner.on_answered(self)
        # A program can begin to watch when it gets an answer. This one may not reach back far enough for the new watch.
        answered = [(waiting, for_all) for bounds, for_all in answers.items() for waiting in self._waiting[bounds]]
        for waiting, for_all in answered:
            answer = for_all if waiting.known is asked else _unknown_of(for_all, waiting, asked)
            waiting.known = answer.positions
            if not waiting.receive(answer) and waiting.request is self:
                self.leave(waiting)
        if self._waiting:
            self._continue()

    def _continue(self) -> None:
        """Ask for the next changes, in one request with others that have not been sent."""
        for other in self._owner.requests_with(self):
            has_room = len(self._waiting) + len(other._waiting) <= self._owner.ranges_max
            if has_room and not other.is_under_way and _are_near(self.positions, other.positions):
                for waiting in self._take_all():
                    # It has got all changes until here.
                    waiting.known = _later(waiting.known, self.positions)
                    other.join(waiting)
                self.end()
                return
        self._send_soon()

    def _take_all(self) -> Sequence[Waiting]:
        """Remove and return all watches."""
        taken = [waiting for same in self._waiting.values() for waiting in same]
        self._waiting, self._index = {}, RangeIndex()
        for waiting in taken:
            waiting.request = None
        return taken


def _unknown_of(answer: WatchAnswer, waiting: Waiting, asked: Positions) -> WatchAnswer:
    """Return what a watch did not know of an answer. The request began at the earliest position of all watches."""
    known = waiting.known
    changes = [change for change in answer.changes if (change.revision, change.key) > _order(known[change.shard])]
    lost = [shard for shard in answer.lost if _order(known[shard]) <= _order(asked[shard])]
    positions = _later(answer.positions, known)
    # The watches that have come equally far share this object, and are compared faster.
    reached = answer.positions if positions == answer.positions else positions
    return WatchAnswer(
        known, changes, reached, answer.revisions, lost, answer.missing, answer.readable, answer.is_unexpected
    )


def _order(position: ShardPosition) -> tuple[int, str]:
    return position.revision, position.key


def _is_start(positions: Positions) -> bool:
    return next(iter(positions.values())).revision == FROM_NOW_ON


def _is_within_revision(positions: Positions) -> bool:
    return any(position.key for position in positions.values())


def _are_near(some: Positions, others: Positions) -> bool:
    if _is_start(some) or _is_start(others):
        return _is_start(some) and _is_start(others)
    apart = [abs(position.revision - others[shard].revision) for shard, position in some.items()]
    return max(apart) <= REVISIONS_APART_MAX


def _earlier(some: Positions, others: Positions) -> Positions:
    return {shard: min(position, others[shard], key=_order) for shard, position in some.items()}


def _later(some: Positions, others: Positions) -> Positions:
    return {shard: max(position, others[shard], key=_order) for shard, position in some.items()}
