"""Combines all of a Clerk's watches on the same shards into one request, and shares the answer among them.

A request lists the key ranges of all its watches. When an answer arrives, an index finds the watches that it affects.
The unaffected watches keep waiting on the next request, which continues where the answer ended.

A watch that starts waiting while a request is in flight needs a second request, unless the first request already covers
its keys. All of a Clerk's requests time out at about the same time, and are then merged. Requests stay separate only if
there are very many ranges, or if their watches expect different permissions (state_machine/readable_ranges).
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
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
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.state_machine.commands import FROM_NOW_ON, ChangesPage, KeyRange, ShardChange, ShardPosition
from twisted_kv.state_machine.key_ranges import merge_ranges, range_of
from twisted_kv.state_machine.keys.listener_keys import is_omitted
from twisted_kv.state_machine.keys.range_index import RangeIndex
from twisted_kv.state_machine.readable_ranges import ANY, is_expected

POLL_SECONDS_MIN: Final = 1.0
AT_ONCE_SECONDS: Final = 0.001
"""The poll time for a request that needs an immediate answer, even if nothing has changed."""
JOINING_SECONDS: Final = 0.02
"""How long a request waits to be merged with others that end at the same time."""
REVISIONS_APART_MAX: Final = 1000
"""A watch that is further behind gets its own requests, so that it does not delay new changes for the others."""
RANGES_MIN: Final = 64
"""The minimum number of ranges that can share a request."""
NEIGHBOURS_MAX: Final = 8
"""A watch or request tries to join only this many requests: the most recently created or answered ones."""
RANGES_CHARACTERS_MAX: Final = 1 << 17
"""If its ranges total more characters than this, a request asks for one range that spans them all."""

Positions = Mapping[int, ShardPosition]
"""Maps each shard to a position."""


@dataclass(slots=True)
class WatchAnswer:
    """The answer for the watches on one range.

    Attributes:
        known: the position in each shard that all these watches had reached before this answer.
        changes: the changes in the range after those positions, in order within each shard. There may be none.
        positions: the positions after these changes, for the shards that the group serves.
        revisions: the current revisions of these shards, as in ChangesPage.
        lost, missing, readable: as in ChangesPage.
        is_unexpected: whether the user's permissions differ from the expectation of any watch in the same request.
        converted: the changes as Change objects, cached by the first watch that converts them.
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
        """Whether the watch must make a new request for the next changes."""
        return bool(self.lost or self.missing or self.is_unexpected)


Receive = Callable[[WatchAnswer | Failure], bool]
"""A callback that returns whether the watch keeps waiting. It never does after a Failure or an ``is_last`` answer."""


class Waiting:
    """A watch that is waiting for changes.

    Attributes:
        known: the positions up to which the watch has received all changes.
        receive: called with each answer.
        expectation: the permissions that the watch expects the user to have, as in ReadChanges.
        request: the request that serves the watch, or None if it is no longer waiting.
    """

    __slots__ = ("bounds", "expectation", "known", "receive", "request")

    def __init__(self, bounds: KeyRange, known: Positions, receive: Receive, expectation: int) -> None:
        self.expectation = expectation
        self.bounds = bounds
        self.known = known
        self.receive = receive
        self.request: _Request | None = None

    def cancel(self) -> None:
        """Stop waiting."""
        self.receive = _ignore
        if self.request is not None:
            self.request.leave(self)


def _ignore(_: WatchAnswer | Failure) -> bool:
    return False


class WatchRequests:
    """The watch requests of one Clerk.

    Attributes:
        awaited: the watches that the program is waiting on. This set may be the only reference that keeps them alive.
    """

    def __init__(self, router: Router, clock: IReactorTime) -> None:
        self.awaited: set[object] = set()
        self.router = router
        self.clock = clock
        self._requests: dict[tuple[int, ...], dict[_Request, None]] = {}
        self._ends_at = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether any watch is waiting for changes."""
        return bool(self._requests)

    @property
    def ranges_max(self) -> int:
        """The maximum number of ranges that share a request.

        After each answer, the Clerk resends all of that request's ranges, which favors small requests. However, the
        server compares each change with each request, which favors few requests. The square root limits both costs.
        """
        return max(RANGES_MIN, isqrt(len(self.awaited)))

    def wait(self, positions: Positions, bounds: KeyRange, receive: Receive, expectation: int = ANY) -> Waiting:
        """Wait for the next changes after these positions.

        Args:
            positions: how far the watch has read in each shard. The shards should belong to one group. If all revisions
                are FROM_NOW_ON, the answer has the current positions and no changes.
            receive: called with each answer, including an empty one after a poll times out, or with a Failure from
                ``next_changes``.
            expectation: the expected permissions. The server answers immediately if the caller's permissions differ.
        """
        waiting = Waiting(bounds, positions, receive, expectation)
        self.add(waiting)
        return waiting

    async def next(self, positions: Positions, bounds: KeyRange, expectation: int = ANY) -> WatchAnswer:
        """Like ``wait``, but return only the next answer, or raise its error. The call can be canceled."""
        answered: Deferred[Any] = Deferred(lambda _: waiting.cancel())

        def receive(answer: WatchAnswer | Failure) -> bool:
            # A second answer arrives if the program closes the Clerk while handling the first.
            if not answered.called:
                answered.callback(answer)
            return False

        waiting = self.wait(positions, bounds, receive, expectation)
        answer: WatchAnswer = await answered
        return answer

    def add(self, waiting: Waiting) -> None:
        """Add a watch to a suitable request, creating one if necessary."""
        for request in islice(reversed(self._requests.get(tuple(waiting.known), {})), NEIGHBOURS_MAX):
            if request.accepts(waiting):
                break
        else:
            request = self._new_request(waiting)
        request.join(waiting)

    def add_apart(self, parts: Iterable[Sequence[Waiting]]) -> None:
        """Send a request for each of these lists of watches, which no other watch can join."""
        for watches in parts:
            request = self._new_request(watches[0])
            request.is_apart = True
            for waiting in watches:
                request.join(waiting)

    def _new_request(self, waiting: Waiting) -> _Request:
        request = _Request(self, waiting.known, waiting.expectation)
        self._requests.setdefault(request.shards, {})[request] = None
        return request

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
        """Mark a request as the most recently answered, so that watches and other requests try to join it first."""
        requests = self._requests[request.shards]
        requests[request] = requests.pop(request)

    def requests_with(self, request: _Request) -> Sequence[_Request]:
        """Return the most recent other requests that have the same shards and expect the same permissions."""
        last = islice(reversed(self._requests.get(request.shards, {})), NEIGHBOURS_MAX)
        return [other for other in last if other is not request and other.expectation == request.expectation]

    def is_ending(self) -> bool:
        """Whether the requests in flight will end soon."""
        return self.clock.seconds() > self._ends_at - POLL_SECONDS_MIN

    def poll_seconds(self) -> float:
        """Return how long the server may delay the answer to a request that is sent now."""
        now = self.clock.seconds()
        if self.is_ending():
            self._ends_at = now + WATCH_POLL_SECONDS
        return self._ends_at - now


class _Request:
    """A request for the changes of some shards, which is repeated as long as watches are waiting for them.

    Attributes:
        positions: the position in each shard after which changes are requested.
        expectation: the permissions that all of the request's watches expect, as in ReadChanges.
        is_apart: whether it takes no other watches until its next answer.
    """

    def __init__(self, owner: WatchRequests, positions: Positions, expectation: int) -> None:
        self.expectation = expectation
        self.shards = tuple(positions)
        self.positions = positions
        self.is_apart = False
        self._owner = owner
        self._waiting: dict[KeyRange, dict[Waiting, None]] = {}
        self._index: RangeIndex[KeyRange] = RangeIndex()
        self._timer = Timer(owner.clock)
        self._answered_all_at = owner.clock.seconds()
        self._asked: Positions = {}
        # These are set while the request is in flight.
        self._ranges: Sequence[KeyRange] = ()
        self._page: Deferred[ChangesPage] | None = None
        self._polling: Any = None  # the coroutine behind ``_page``

    @property
    def is_under_way(self) -> bool:
        """Whether the request was sent and has not been answered yet."""
        return self._page is not None

    def accepts(self, waiting: Waiting) -> bool:
        """Return whether a watch can join this request. The answer must cover all changes that the watch needs."""
        if waiting.expectation != self.expectation or self.is_apart:
            return False
        if self._page is None:
            is_full = len(self._waiting) >= self._owner.ranges_max and not _is_start(self.positions)
            if is_full and waiting.bounds not in self._waiting:
                return False
            return waiting.known is self.positions or _are_near(waiting.known, self.positions)
        if _is_start(waiting.known) or _is_start(self.positions):
            return False  # the current positions must not be older than the watch
        start, end = waiting.bounds
        covering = waiting.bounds if waiting.bounds in self._waiting else range_of(self._ranges, start)
        if covering is None or (covering[1] is not None and (end is None or end > covering[1])):
            return False
        return waiting.known is self.positions or _later(waiting.known, self.positions) == waiting.known

    def join(self, waiting: Waiting) -> None:
        """Add a watch. The request is sent at the end of this reactor iteration, unless it is in flight."""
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
        needed = ranges if len(ranges) > 1 else ()
        owner, positions = self._owner, [*self.positions.values()]
        # A live dictionary needs to learn that a revision is complete, even if no further change affects it.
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
        asked, self._page, self.is_apart = self.positions, None, False
        if page.lost and self._divide():
            return
        reached = {position.shard: position for position in page.positions}
        changed: dict[KeyRange, list[ShardChange]] = {}
        for change in page.changes:
            for bounds in self._index.items_at(change.key):
                some = changed.setdefault(bounds, [])  # the watch's position must pass an omitted change, too
                if not is_omitted(change.key, bounds):
                    some.append(change)
        now = self._owner.clock.seconds()
        is_due = now - self._answered_all_at > WATCH_POLL_SECONDS or _is_within_revision(asked)
        is_unexpected = not is_expected(self.expectation, page.readable, self._waiting)
        is_last = page.lost or page.missing or is_unexpected
        if not page.changes or is_last or is_due:
            # Each watch needs a recent position, in case its next request is sent to another group.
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
                waiting.receive(_unknown_of(answers[waiting.bounds], waiting))
            return
        self.positions = reached
        self._owner.on_answered(self)
        # Copy the list, because a callback can start a new watch, for which this answer may not reach back far enough.
        answered = [(waiting, for_all) for bounds, for_all in answers.items() for waiting in self._waiting[bounds]]
        for waiting, for_all in answered:
            answer = for_all if waiting.known is asked else _unknown_of(for_all, waiting)
            waiting.known = answer.positions
            if not waiting.receive(answer) and waiting.request is self:
                self.leave(waiting)
        if self._waiting:
            self._continue()

    def _divide(self) -> bool:
        """Resend a request whose changes were lost as one for each range and position. Return False if it has only one.

        Servers record a range only since its first watch, so one watch can cause a loss that the others do not have.
        """
        parts: dict[tuple[object, ...], list[Waiting]] = {}
        for bounds, same in self._waiting.items():
            for waiting in same:
                parts.setdefault((bounds, *_later(waiting.known, self.positions).values()), []).append(waiting)
        if [*parts] == [(next(iter(self._waiting)), *self.positions.values())]:
            return False
        self._owner.forget(self)
        for waiting in self._take_all():
            waiting.known = _later(waiting.known, self.positions)
        self._owner.add_apart(parts.values())
        return True

    def _continue(self) -> None:
        """Request the next changes, merging this request into an unsent one if possible."""
        for other in self._owner.requests_with(self):
            has_room = len(self._waiting) + len(other._waiting) <= self._owner.ranges_max
            if has_room and not (other.is_under_way or other.is_apart) and _are_near(self.positions, other.positions):
                for waiting in self._take_all():
                    # The watch has received all changes up to here.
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


def _unknown_of(answer: WatchAnswer, waiting: Waiting) -> WatchAnswer:
    """Return a copy of an answer without the changes that this watch has already received.

    A shared request starts at the position of the watch that is furthest behind, so other watches may be ahead of it.
    """
    known = waiting.known
    changes = [change for change in answer.changes if (change.revision, change.key) > _order(known[change.shard])]
    positions = _later(answer.positions, known)
    # Watches at the same positions share this object, so that they can be compared by identity.
    reached = answer.positions if positions == answer.positions else positions
    return WatchAnswer(
        known, changes, reached, answer.revisions, answer.lost, answer.missing, answer.readable, answer.is_unexpected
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
