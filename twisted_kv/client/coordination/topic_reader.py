"""Reads the events of a topic in order (state_machine/keys/topics): in pages to catch up, and then from a watch.

Event numbers have no gaps, so a missing number shows that an event is gone. The watch is only a shortcut. Whenever it
reports anything but the next event, the reader closes it and reads a page.
"""

import re
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Any, Final, Generic, NamedTuple, Self, overload

from msgspec.structs import replace
from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred

from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.value_codecs import PlainCodec, V
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watches import KeyWatch, checked_wait
from twisted_kv.common.constants import MIB
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.backoff import UNSERVED_SHARD
from twisted_kv.errors import (
    BadRequest,
    Closed,
    EventsMissed,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    ValueTooLarge,
    WrongType,
)
from twisted_kv.state_machine.keys.topics import TopicHead, event_key, number_in, parse_head
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

PAGE_BYTES: Final = MIB
PAGE_EVENTS_FIRST: Final = 16
PAGE_EVENTS_MAX: Final = 1000
_POSITION: Final = re.compile(r"([0-9]{1,15})(?:-([0-9a-f]{1,16}))?")


class EventPosition(NamedTuple):
    """The place after an event.

    Attributes:
        revision: the revision at which the event was stored, or 0 if it is unknown. It shows whether a number has been
            used again, which happens after a topic was deleted or restored. It is never below the revision that
            created the topic's head, so a newer head shows the same after the event has expired.
    """

    number: int
    revision: int = 0

    def __str__(self) -> str:
        return f"{self.number}-{self.revision:x}" if self.revision else str(self.number)


def parse_position(given: object) -> EventPosition | None:
    """Parse an event's position or number. None and "" stand for the oldest kept event, and give None.

    >>> parse_position(" 17-1f"), parse_position(17), parse_position("")
    (EventPosition(number=17, revision=31), EventPosition(number=17, revision=0), None)
    """
    if given is None or given == "":
        return None
    if not isinstance(given, str | int) or isinstance(given, bool):
        raise WrongType(f"a position is an event's position or number, not {type(given).__name__}")
    if isinstance(given, int) and given.bit_length() > 64:
        raise BadRequest("the number of an event has at most 15 digits")
    if (found := _POSITION.fullmatch(str(given).strip())) is None:
        raise BadRequest(f"{quote(str(given))} is not the position or number of an event")
    return EventPosition(int(found[1]), int(found[2] or "0", 16))


class TopicEvent(Generic[V]):
    """An event of a topic.

    Attributes:
        number: the event's number. The first event of a topic has the number 1, and the numbers have no gaps.
        position: a short text from which ``Topic.follow`` continues after this event.
    """

    def __init__(self, entry: Entry, codec: PlainCodec) -> None:
        self.number = number_in(entry.key)
        self.position = str(EventPosition(self.number, entry.created))
        self._entry = entry
        self._codec = codec
        self._decoded: list[V] = []

    @property
    def value(self) -> V:
        """The published value. In a typed topic, reading it raises WrongType if it does not match the type."""
        if not self._decoded:
            self._decoded.append(self._codec.decode(self._entry.value))
        return self._decoded[0]

    def __repr__(self) -> str:
        return f"<event {self.number}>"


class StoredEvents:
    """The linearizable reads of one topic's events."""

    def __init__(self, router: Router, name: str, head: str) -> None:
        self.router = router
        self.name = name
        self.head = head
        self._end = head + ":"  # the character after the digits

    async def page(self, after: EventPosition, count: int, timeout: float | None) -> tuple[EventPosition, list[Entry]]:
        """Return a position with its revision, if that is known, and up to ``count`` events that directly follow it.

        Raises:
            EventsMissed: the next event is gone, or the position is from another history of the topic.
        """
        own = Step(READ_STEP, event_key(self.head, after.number), lacks_values=True)
        following = Step(READ_STEP, event_key(self.head, after.number + 1), end=self._end, keys_max=count)
        head, created, previous, (_, found) = await self._read(timeout, own, following)
        revision = max(created, after.revision if previous is None else Entry(*previous).created)
        if not after.revision and after.number > head.last:
            cause = "the number is wrong, or the topic was deleted or restored"
            raise EventsMissed(f"the topic {self.name!r} has no event {after.number}: {cause}")
        if after.revision not in (0, revision) or after.number > head.last:
            raise EventsMissed(f"the topic {self.name!r} was deleted or restored after event {after.number} was read")
        entries = []
        for number, stored in zip(range(after.number + 1, head.last + 1), found, strict=False):
            if number_in((entry := Entry(*stored)).key) != number:
                break
            entries.append(entry if entry.created >= created else replace(entry, created=created))
        if not entries and head.last > after.number:
            raise EventsMissed(f"event {after.number + 1} of the topic {self.name!r} has expired or was deleted")
        return EventPosition(after.number, revision), entries

    async def bounds(self, timeout: float | None) -> tuple[int, TopicHead]:
        """Return the number of the oldest kept event, or of the next event if none is kept, and the head.

        After the retention was shortened, older events can outlive newer ones. They no longer count as kept.
        """
        left = self.router.countdown(timeout)
        first = Step(READ_STEP, event_key(self.head, 1), end=self._end, keys_max=1, lacks_values=True)
        head, _, (_, found) = await self._read(left(), first)
        end = high = head.last + 1
        low = min(number_in(found[0][0]), end) if found else end
        if await self._are_kept(low, end, left()):
            return low, head
        while low < high:
            middle = (low + high) // 2
            low, high = (low, middle) if await self._are_kept(middle, end, left()) else (middle + 1, high)
        return high, head

    async def last_position(self, timeout: float | None) -> EventPosition:
        """Return the position after the newest event."""
        left = self.router.countdown(timeout)
        head, created = await self._read(left())
        *_, last = await self._read(left(), Step(READ_STEP, event_key(self.head, head.last), lacks_values=True))
        return EventPosition(head.last, max(created, 0 if last is None else Entry(*last).created))

    async def _are_kept(self, first: int, end: int, timeout: float | None) -> bool:
        if first == end:
            return True
        counted = Step(READ_STEP, event_key(self.head, first), end=event_key(self.head, end), keys_max=0)
        *_, (count, _) = await self._read(timeout, counted)
        return bool(count == end - first)

    async def _read(self, timeout: float | None, *steps: Step) -> list[Any]:
        """Return the head, the revision that created it, and the results of some steps.

        Reading the head waits for a commit that publishes.
        """
        read = Transaction((), (Step(READ_STEP, self.head), *steps))
        stored, *results = (await self.router.read_steps(self.head, read, timeout)).results
        if (head := parse_head(stored and Entry(*stored).value)) is None:
            raise WrongType(f"the key {quote(self.head)} was overwritten, so it is not the head of a topic")
        return [head, Entry(*stored).created if stored else 0, *results]


class EventCursor:
    """Buffers the events that follow a position. It serves one caller at a time.

    Attributes:
        position: the position after the events that were taken, or None to start at the oldest kept event.
    """

    def __init__(self, events: StoredEvents, watch_requests: WatchRequests, position: EventPosition | None) -> None:
        self.position = position
        self._events = events
        self._clock = events.router.clock
        self._watch_requests = watch_requests
        self._buffer: deque[Entry] = deque()
        self._watch: KeyWatch | None = None
        # Whether the watch reports all events that the last page lacked.
        self._is_current = False
        self._page_events = PAGE_EVENTS_FIRST

    def move_to(self, number: int) -> None:
        """Continue after the event with this number."""
        while self._buffer and self.position is not None and self.position.number < number:
            self.take()
        if self.position is None or self.position.number != number:
            self.restart_at(number)

    def restart_at(self, number: int) -> None:
        """Continue after the event with this number, and read the following events again."""
        self.position = EventPosition(number)
        self._buffer.clear()
        self.stop_watching()

    def peek(self) -> Entry:
        """Return the next event, after ``fill`` has returned True."""
        return self._buffer[0]

    def take(self) -> Entry:
        """Remove and return the next event, after ``fill`` has returned True."""
        entry = self._buffer.popleft()
        self.position = EventPosition(number_in(entry.key), entry.created)
        return entry

    async def fill(self, ends_at: float) -> bool:
        """Wait for an event to take. Return False if the servers confirm that there is none at ``ends_at``."""
        while not self._buffer:
            if (seconds := ends_at - self._clock.seconds()) <= 0:
                await self._read_page()
                break
            if self._is_current:
                await self._within(seconds, self._receive)
                continue
            is_watching = self._watch is not None
            await self._read_page()
            self._is_current = is_watching and not self._buffer
            if not self._buffer and not is_watching:
                await self._within(ends_at - self._clock.seconds(), self._start_watching)
        return bool(self._buffer)

    def stop_watching(self) -> None:
        """Close the watch, if there is one."""
        watch, self._watch, self._is_current = self._watch, None, False
        if watch is not None:
            watch.close()

    async def _within(self, seconds: float, work: Callable[[], Awaitable[None]]) -> None:
        waiting: Deferred[None] = ensureDeferred(work())  # type: ignore[arg-type]  # a coroutine
        with suppress(TimeoutError):
            await (waiting if seconds == inf else waiting.addTimeout(max(0.0, seconds), self._clock))

    async def _read_page(self) -> None:
        while True:
            after = self.position or EventPosition((await self._events.bounds(None))[0] - 1)
            try:
                after, entries = await self._events.page(after, self._page_events, None)
                break
            except ValueTooLarge:
                if self._page_events == 1:
                    raise
                self._page_events = 1
            except EventsMissed:
                if self.position is not None:  # otherwise, the oldest event has just expired
                    raise
        self.position = after
        self._buffer += entries
        if entries:
            largest = max(len(entry.value) for entry in entries)
            self._page_events = max(1, min(PAGE_BYTES // (largest + 1), 4 * self._page_events, PAGE_EVENTS_MAX))

    async def _start_watching(self) -> None:
        watch = KeyWatch(self._watch_requests, self._events.head, start=self._events.head + "0")
        try:
            await watch.started
        except BaseException:
            watch.close()
            raise
        self._watch = watch

    async def _receive(self) -> None:
        """Wait for changes, and buffer the new events among them."""
        assert self._watch is not None and self.position is not None
        watch, position = self._watch, self.position
        changes = [await watch.next()]
        while not watch.is_drained and not changes[-1].resync:
            changes.append(await watch.next())
        for change in changes:
            number = number_in(change.key)  # the events of one transaction share a revision, but not always a page
            is_new = change.value is not None and (change.revision, number) > (position.revision, position.number)
            if change.resync or (is_new and number != position.number + len(self._buffer) + 1):
                self.stop_watching()
                break
            if is_new:
                self._buffer.append(Entry(change.key, change.value, change.revision, change.revision, 1))


class EventWaits:
    """The base class of the objects that wait for events: it makes ``next`` outlast outages."""

    def __init__(self, events: StoredEvents, watch_requests: WatchRequests, after: EventPosition | None) -> None:
        self._router = events.router
        self._clock = events.router.clock
        self._cursor = EventCursor(events, watch_requests, after)
        self._waiting: Deferred[Any] | None = None
        self.is_closed = False

    def close(self) -> None:
        """End the iteration. A pending ``next`` fails with Closed."""
        self.is_closed = True
        if self._waiting is not None:
            self._waiting.cancel()
        self._cursor.stop_watching()

    async def _wait_for[T](self, attempt: Callable[[float], Awaitable[T]], given: Seconds | None) -> T:
        """Call ``attempt`` with the time at which the wait ends, and again if the store does not respond until then."""
        wait = checked_wait(given)
        ends_at = inf if wait is None else self._clock.seconds() + wait
        if self._waiting is not None:
            raise BadRequest("this reader is waiting for an event already: use one for each thread or task")

        async def repeat() -> T:
            retries = 0
            while True:
                try:
                    return await attempt(ends_at)
                except Closed:
                    raise
                except (OutcomeUnknown, Overloaded, Unavailable) as error:
                    if (seconds := ends_at - self._clock.seconds()) <= 0:
                        if error.retryable:
                            raise
                        raise Unavailable("no answer to the request for an event: try again") from error
                await self._router.pause(min(seconds, UNSERVED_SHARD.delay(retries, self._router.random)))
                retries += 1

        try:
            if not self.is_closed:
                self._waiting = ensureDeferred(repeat())
                result: T = await self._waiting
                return result
        except Exception:
            if not self.is_closed:
                raise
        finally:
            self._waiting = None
        raise Closed("this reader is closed")

    async def _iterate[T](self, waiting: Awaitable[T]) -> T:
        try:
            return await waiting
        except Closed:
            if self.is_closed:
                raise StopAsyncIteration from None
            raise

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class TopicReader(EventWaits, Generic[V]):
    """An iterator over a topic's events that stores nothing: ``async for event in topic.follow(after=position)``."""

    def __init__(
        self, events: StoredEvents, watch_requests: WatchRequests, after: EventPosition | None, codec: PlainCodec
    ) -> None:
        super().__init__(events, watch_requests, after)
        self._codec = codec

    @overload
    def next(self, *, wait: None = None) -> Deferred[TopicEvent[V]]: ...
    @overload
    def next(self, *, wait: Seconds | None) -> Deferred[TopicEvent[V] | None]: ...
    def next(self, *, wait: Seconds | None = None) -> Deferred[Any]:
        """Wait for the next event, even during an outage. Fails with EventsMissed if that event is no longer kept.

        Args:
            wait: the number of seconds to wait. The call then returns None if the servers confirm that there is no
                event, or fails with Unavailable or Overloaded if they do not respond within the Clerk's timeout.
        """
        return ensureDeferred(self._wait_for(self._next, wait))

    def return_unused(self, event: TopicEvent[V]) -> None:
        """Put back the last event, which the program did not receive."""
        self._cursor.move_to(event.number - 1)

    async def _next(self, ends_at: float) -> TopicEvent[V] | None:
        return TopicEvent(self._cursor.take(), self._codec) if await self._cursor.fill(ends_at) else None

    async def __anext__(self) -> TopicEvent[V]:
        return await self._iterate(self.next())
