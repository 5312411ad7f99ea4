"""A named reader of a topic, whose position is stored (docs/internals/event-log.md).

The consumer's key holds "POSITION" between events, and "POSITION ATTEMPTS HOLDER" once an object has *claimed* the next
event. Finishing an event is a transaction that checks this key, so it takes effect once. The claim's own key has a
lease, and only keeps other processes from doing the same work.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, Self, overload
from weakref import ref

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import RELEASE_SECONDS, Lease, Seconds, in_seconds, to_ms
from twisted_kv.client.calls.lock_blocks import unfenced
from twisted_kv.client.calls.new_jobs import checked_delay
from twisted_kv.client.calls.optimistic import JobFence, Tx, begin_attempts, run_attempts
from twisted_kv.client.calls.transactions import Delete, Is, Put, queue_prefix
from twisted_kv.client.calls.value_codecs import PlainCodec, V
from twisted_kv.client.coordination.job_queue import retry_delay
from twisted_kv.client.coordination.topic_reader import (
    EventPosition,
    EventWaits,
    StoredEvents,
    TopicEvent,
    parse_position,
)
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.backoff import Backoff
from twisted_kv.errors import (
    BadRequest,
    Closed,
    EventsMissed,
    KVError,
    LeaseLost,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    WrongType,
    by_name,
)
from twisted_kv.state_machine.keys.topics import position_in
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.transactions import READ_STEP, Condition, Step, Transaction

CLAIMED: Final = Backoff(0.01, 0.5)
"""The delay before reading again whether another process has given up its claim."""
IDLE_SECONDS: Final = 5.0
"""A waiting consumer reads its stored position this often."""
_LOST: Final = "this event was finished already, or was given to another process"


def check_consumer(topic: str, name: object, ttl: Seconds) -> tuple[str, str]:
    """Return the keys of a consumer's position and claim. Raises WrongType or BadRequest for an invalid argument."""
    to_ms(ttl)
    prefix = queue_prefix("topic", topic)
    if not isinstance(name, str):
        raise WrongType(f"the name of a consumer must be text, not {type(name).__name__}")
    if not name:
        raise BadRequest("the name of a consumer needs at least one character")
    name = str.__str__(name)
    if refused := check_key(f"{prefix}consumers/{name}"):
        raise by_name(refused.error, refused.text)
    return f"{prefix}consumers/{name}", f"{prefix}claims/{name}"


class ConsumedEvent(TopicEvent[V]):
    """An event that a consumer must finish. ``async with event`` finishes it on success, and retries it on an error.

    Attributes:
        attempt: the attempt number, from 1. An earlier process may have done the work before it failed or died.
    """

    def __init__(self, consumer: Consumer[V], entry: Entry, codec: PlainCodec, attempt: int, holder: str) -> None:
        super().__init__(entry, codec)
        self.attempt = attempt
        self.topic_consumer = consumer
        self.holder = holder
        self.is_settled = False

    def finish(self) -> Deferred[None]:
        """Store that the consumer is done with this event. All earlier events must be finished first.

        Fails with LeaseLost if the event was given to another process. During an outage, this call is retried for as
        long as the consumer's claim lasts.
        """
        return unfenced(lambda: ensureDeferred(self.topic_consumer._finish(self)))

    def give_back(self, *, delay: Seconds = 0.0) -> Deferred[None]:
        """Deliver the consumer's unfinished events again, to any of its processes, after ``delay`` seconds."""
        return ensureDeferred(self.topic_consumer._give_back(self, delay, None))

    def leave_block(self, kind: type[BaseException] | None) -> Deferred[None]:
        """Finish or retry the event when its ``with`` block exits, given the class of the block's exception."""
        if self.is_settled:
            return succeed(None)
        if kind is None:
            return self.finish()
        has_failed = issubclass(kind, Exception) and not issubclass(kind, CancelledError)
        given = self.topic_consumer._give_back(self, retry_delay(self.attempt) if has_failed else 0.0, RELEASE_SECONDS)
        return ensureDeferred(given).addErrback(lambda failure: failure.trap(KVError) and None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.leave_block(kind)


class Consumer(EventWaits, Generic[V]):
    """A reader of a topic that stores its position: ``async for event in topic.consumer("mailer")``.

    Any number of processes can use the same name. One of them at a time gets the events, in order. Each event is
    delivered until it is finished, so it may be delivered again if a process dies. Use one object per thread or task.
    """

    def __init__(
        self,
        clerk: KeyCalls,
        watch_requests: WatchRequests,
        events: StoredEvents,
        name: str,
        ttl: Seconds,
        codec: PlainCodec,
    ) -> None:
        super().__init__(events, watch_requests, None)
        self._clerk = clerk
        self._events = events
        self._key, self._claim_key = check_consumer(events.name, name, ttl)
        self._ttl = in_seconds(ttl)
        self._codec = codec
        self._lease: Lease | None = None
        # The value that the consumer's key is believed to have, or None if it must be read.
        self._stored: str | None = None
        # The name of this object's claim, or "" without one. The revision is 0 unless the claim was the last write.
        self._holder, self._revision = "", 0
        self._finished = self._delivered = 0

    @overload
    def next(self, *, wait: None = None) -> Deferred[ConsumedEvent[V]]: ...
    @overload
    def next(self, *, wait: Seconds | None) -> Deferred[ConsumedEvent[V] | None]: ...
    def next(self, *, wait: Seconds | None = None) -> Deferred[Any]:
        """Wait for the next event, even during an outage. Fails with EventsMissed if that event is no longer kept.

        Args:
            wait: the number of seconds to wait. The call then returns None if the servers confirm that no event is
                available, or fails with Unavailable or Overloaded if they do not respond within the Clerk's timeout.
        """
        return ensureDeferred(self._wait_for(self._next, wait))

    def seek(self, after: str | int | None = None, *, timeout: float | None = None) -> Deferred[None]:
        """Continue after the event with this number or position, or by default at the oldest kept event.

        This applies to all processes. An event that one of them is working on can no longer be finished.
        """
        return ensureDeferred(self._seek(after, timeout))

    def skip_missed(self, *, timeout: float | None = None) -> Deferred[int]:
        """After EventsMissed, continue at the oldest kept event. Fires with the number of events that were skipped.

        Unlike ``seek``, this never moves a consumer back, so several of its processes can call it.
        """
        return ensureDeferred(self._skip_missed(timeout))

    def delete(self, *, timeout: float | None = None) -> Deferred[bool]:
        """Delete the stored position. Fires with False if there was none."""
        self.restart()
        deleted = self._clerk.transact((), [Delete(self._key), Delete(self._claim_key)], timeout=timeout)
        return deleted.addCallback(lambda done: done.results[0])

    def close(self) -> None:
        """End the iteration, and give back unfinished events. A pending ``next`` fails with Closed."""
        super().close()
        self._release()

    def return_unused(self, event: ConsumedEvent[V]) -> None:
        """Put back the last event, which the program did not receive."""
        self._delivered = event.number - 1
        self._cursor.move_to(self._delivered)
        if self._delivered == self._finished:
            self._release()

    def restart(self) -> None:
        """Read the stored position before the next event, because finishing one has failed. This is thread-safe."""
        self._stored = None

    def _release(self, seconds: float = RELEASE_SECONDS) -> Deferred[None]:
        lease, self._lease, self._holder, self._stored = self._lease, None, "", None
        return succeed(None) if lease is None else lease.end(min(seconds, RELEASE_SECONDS))

    async def __anext__(self) -> ConsumedEvent[V]:
        return await self._iterate(self.next())

    # Taking events.

    async def _next(self, ends_at: float) -> ConsumedEvent[V] | None:
        while True:
            if self._lease is not None and (self._lease.is_ended or self._lease.is_lost):
                self._release()
            if self._stored is None:
                await self._read_position()
            finished = self._finished
            has_event = await self._fill(min(ends_at, self._clock.seconds() + IDLE_SECONDS))
            if self._stored is None:
                continue
            is_holding = self._delivered > self._finished
            if not has_event:
                if not is_holding:
                    await self._read_position()  # another process may have called ``seek``
                if self._clock.seconds() >= ends_at and self._finished >= finished:
                    return None
            elif is_holding:
                return self._deliver(1)
            elif attempt := await self._claim():
                return self._deliver(attempt)
            elif not await self._wait_until_unclaimed(ends_at):
                return None

    async def _fill(self, ends_at: float) -> bool:
        """Wait for an event. Only report a missed event if the stored position still needs it."""
        missed_at = None
        while True:
            try:
                return await self._cursor.fill(ends_at)
            except EventsMissed:
                if self._delivered > self._finished:
                    raise
                await self._read_position()
                if self._finished == missed_at:
                    raise
                self._cursor.restart_at(missed_at := self._finished)

    async def _wait_until_unclaimed(self, ends_at: float) -> bool:
        """Wait after a claim has failed. Return False if another process still has the event at ``ends_at``."""
        stored, retries = self._stored, 0
        while await self._read_position():
            if (seconds := ends_at - self._clock.seconds()) <= 0:
                return False
            await self._router.pause(min(seconds, CLAIMED.delay(retries, self._router.random)))
            retries += 1
        if self._stored == stored:  # so the claim may have failed because the event is from a deleted topic
            self._cursor.restart_at(self._finished)
        return True

    def _deliver(self, attempt: int) -> ConsumedEvent[V]:
        event = ConsumedEvent(self, self._cursor.take(), self._codec, attempt, self._holder)
        self._delivered = event.number
        return event

    async def _read_position(self) -> bool:
        """Continue from the stored position, which a new consumer stores first. Return whether the event is claimed."""
        if self._holder:
            await self._release()
        read = Transaction((), (Step(READ_STEP, self._key), Step(READ_STEP, self._claim_key)))
        while (found := (await self._router.read_steps(self._key, read)).results)[0] is None:
            first, _ = await self._events.bounds(None)
            await self._router.transact([Is(self._key, exists=False)], [Put(self._key, str(first - 1))], (), None)
        stored = Entry(*found[0]).value
        if (position := position_in(stored)) is None:
            raise WrongType(f"the key {quote(self._key)} was overwritten, so it is not the position of a consumer")
        self._stored, self._finished, self._delivered = stored, position, position
        self._cursor.move_to(position)
        return found[1] is not None

    async def _claim(self) -> int:
        """Claim the next event, and return the number of this attempt, or 0 if another process was first."""
        if (stored := self._stored) is None:
            return 0
        event, (position, attempts, *_) = self._cursor.peek(), [*stored.split(), "0"]
        holder = f"{self._router.random.getrandbits(64):x}"
        value = f"{position} {min(int(attempts) + 1, 10**9 - 1)} {holder}"
        try:
            if self._lease is None:
                self._lease = await self._clerk.lease(self._ttl)
                self._lease.is_dropped = partial(_is_gone, ref(self))
            is_same = Condition(event.key, "created", "<", event.created + 1)
            when: list[Is | Condition] = [Is(self._key, value=stored), Is(self._claim_key, exists=False), is_same]
            claim = Put(self._claim_key, self._router.process_name(), lease=self._lease)
            done = await self._router.transact(when, [Put(self._key, value), claim], (), None)
        except BaseException as error:
            self._release()
            if isinstance(error, LeaseLost):
                return 0
            raise
        if not done:
            return 0
        self._stored, self._holder, self._revision = value, holder, done.revision
        return int(attempts) + 1

    # Ending events.

    def fence(self, events: Sequence[ConsumedEvent[V]]) -> JobFence:
        """Return the JobFence with which a transaction finishes these events. It may run in another thread."""
        numbers, holder = sorted({event.number for event in events}), events[0].holder
        first, last = numbers[0], numbers[-1]
        if last - first >= len(numbers):
            raise _out_of_order(min({*range(first, first + len(numbers))} - {*numbers}))
        if any(event.holder != holder for event in events):
            raise LeaseLost(_LOST)
        is_current = holder == self._holder
        keeps_claim = is_current and self._delivered > last
        value = f"{last} 1 {holder}" if keeps_claim else str(last)
        steps: list[Put | Delete] = [Put(self._key, value), *([] if keeps_claim else [Delete(self._claim_key)])]

        def steps_given(entries: Mapping[str, Entry | None]) -> Sequence[Put | Delete] | None:
            entry = entries[self._key]
            position = None if entry is None else position_in(entry.value)
            if entry is None or position is None or position >= first or entry.value.split()[2:] != [holder]:
                return None
            if position < first - 1:
                raise _out_of_order(position + 1)
            return steps

        def on_commit() -> None:
            for event in events:
                event.is_settled = True
            if holder == self._holder:
                self._stored, self._finished, self._revision = value, last, 0
                if not keeps_claim:
                    self._holder = ""
                    if self._delivered > last:  # that event was delivered during the commit, and has no claim
                        self.restart()

        revision = self._revision if is_current and first == self._finished + 1 else 0
        return JobFence(self._key, revision, steps, [self._key], steps_given, _LOST, on_commit)

    async def _finish(self, event: ConsumedEvent[V]) -> None:
        may_be_finished, retries = event.is_settled and event.number <= self._finished, 0
        lease = self._lease

        def finish(tx: Tx) -> Any:
            tx.finish(event)

        while True:
            attempts = begin_attempts(self._clerk, finish, None)
            try:
                await run_attempts(partial(Tx, attempts), finish)
                return
            except LeaseLost:
                if may_be_finished and (position_in(await self._clerk.get(self._key)) or 0) >= event.number:
                    event.is_settled = True
                    return
                raise
            except Closed:
                raise
            except (OutcomeUnknown, Overloaded, Unavailable) as error:
                may_be_finished |= not error.definite
                if lease is None or not lease.seconds_left:
                    raise
            await self._router.pause(CLAIMED.delay(retries, self._router.random))
            retries += 1

    async def _give_back(self, event: ConsumedEvent[V], given: Seconds, timeout: float | None) -> None:
        delay = checked_delay(given)
        was_settled, event.is_settled = event.is_settled, True
        if was_settled or event.holder != self._holder or self._lease is None:
            return
        left = self._router.countdown(timeout and min(timeout, self._clerk.timeout))
        try:
            if delay:
                # The claim's key outlasts the lease, and no holder can finish the event meanwhile.
                attempted = f"{self._finished} {event.attempt}"
                when = [Is(self._key, value=self._stored or f"{attempted} {event.holder}")]
                steps = [Put(self._key, f"{attempted} 0"), Put(self._claim_key, "", ttl=delay)]
                await self._router.transact(when, steps, (), left())
        finally:
            released = self._release(left())
        with suppress(KVError):
            await released

    async def _skip_missed(self, timeout: float | None) -> int:
        left = self._router.countdown(timeout)
        self.restart()
        while (entry := await self._clerk.entry(self._key, timeout=left())) is not None:
            first, head = await self._events.bounds(left())
            if first - 1 <= (position := position_in(entry.value) or 0) <= head.last:
                break
            steps: list[Put | Delete] = [Put(self._key, str(first - 1)), Delete(self._claim_key)]
            if await self._clerk.transact([Is(self._key, revision=entry.revision)], steps, timeout=left()):
                return max(0, first - 1 - position)
        return 0

    async def _seek(self, after: object, timeout: float | None) -> None:
        left = self._router.countdown(timeout)
        position = parse_position(after)
        if position is None:
            position = EventPosition((await self._events.bounds(timeout))[0] - 1)
        else:
            await self._events.page(position, 1, timeout)
        self.restart()
        steps: list[Put | Delete] = [Put(self._key, str(position.number)), Delete(self._claim_key)]
        await self._clerk.transact((), steps, timeout=left())


def _is_gone(consumer: ref[Consumer[Any]]) -> bool:
    return consumer() is None


def _out_of_order(number: int) -> BadRequest:
    return BadRequest(f"event {number} is not finished: finish every event in order, including any that you skip")
