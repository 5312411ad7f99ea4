"""Transfers requests and answers larger than WIRE_PART_BYTES in parts, so that small messages can overtake them.

A large body would delay the heartbeats behind it, so it is sent in parts of 32 to 256 KiB. This module is the server
side, and transport/transfers is the client side.

A client uploads a large request with ``wire_part`` calls. The server executes the request only when the client then
calls ``wire_whole`` with the verb and the upload's number. For a large answer, the server keeps the data and returns
(number, size), and the client fetches the parts with ``wire_fetch`` calls. ``wire_cancel`` ends an upload early, and
``wire_forget`` discards an answer.

A server limits the number of unfinished transfers per connection, and their total size across connections. A transfer
is discarded if it stalls or its connection ends.

Only a few large requests may be uploaded and executed at a time, because many at once would share the server and all
finish late. Each of those requests holds a *slot*. If no slot is free, the server rejects the first part of an upload,
and the client waits for a slot by calling ``wire_turn``. A request that locks keys for another group's transaction
skips this wait by calling ``wire_urgent``, because the group must vote on that transaction before a deadline.

A client that has received nothing for a while checks its connection with ``wire_ping``.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import MIB, WIRE_BODY_BYTES_MAX, WIRE_PART_BYTES
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.errors import BadRequest, KVError, OutcomeUnknown, Overloaded

PART: Final = "wire_part"  # upload, index, count, bytes → None
SLOT: Final = "wire_turn"  # upload, size → None
URGENT: Final = "wire_urgent"  # upload, size → None
WHOLE: Final = "wire_whole"  # verb, upload → what the verb answers
CANCEL: Final = "wire_cancel"  # upload, one way
FETCH: Final = "wire_fetch"  # answer, index → bytes
FORGET: Final = "wire_forget"  # answer, one way
PING: Final = "wire_ping"  # nothing → None

UNFINISHED_MAX: Final = 64
"""The limit per connection and direction. Beyond it, a request gets Overloaded, and an answer gets OutcomeUnknown."""
TRANSFER_IDLE_SECONDS: Final = 30.0
"""A transfer that makes no progress for this long is dropped."""
TRANSFER_BYTES_MAX: Final = 6 * WIRE_BODY_BYTES_MAX
"""The limit on all of a server's unfinished transfers. Beyond it, requests wait, and answers get OutcomeUnknown."""
ARRIVING_BYTES_MAX: Final = 16 * MIB
"""The maximum total size of the large requests that have a slot. A slot lasts from the first part until the answer."""
SLOT_SECONDS: Final = 2.0
"""After this long, a slow request continues, but the next one no longer waits for it."""


class MemoryBudget:
    """The memory that all of a server's transfers share."""

    def __init__(self, bytes_max: int = TRANSFER_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.free = bytes_max
        self._waiting: deque[tuple[int, Deferred[None]]] = deque()

    @property
    def used(self) -> int:
        """The number of bytes in use."""
        return self._bytes_max - self.free

    def has_room(self, size: int) -> bool:
        """Return whether ``size`` bytes are free."""
        return not request_memory.exceeds(self.used + size, self._bytes_max)

    def use(self, size: int, extra_bytes: int = 0) -> None:
        """Reserve ``size`` bytes. Raises Overloaded if that would exceed the limit by more than ``extra_bytes``."""
        if not self.has_room(size - extra_bytes):
            raise Overloaded("no room for more large bodies")
        self.free -= size

    def release(self, size: int) -> None:
        """Free ``size`` bytes."""
        self.free += size
        while self._waiting and (size > 0 or not self.used):
            wanted, released = self._waiting.popleft()
            size -= wanted
            released.callback(None)

    def wait_for_release(self, size: int) -> Deferred[None]:
        """Fire once about ``size`` bytes have been freed for this caller, or when no memory is in use.

        Callers are served in order, so freed bytes count for earlier callers first. No memory is reserved.
        """
        released: Deferred[None] = Deferred()
        self._waiting.append((size, released))
        self.release(0)
        return released


class _Upload:
    """An unfinished upload.

    Attributes:
        expected: the approximate total size in bytes.
        slot: a Deferred that fires when the upload may start.
        is_awaited: whether the client is waiting for ``slot`` to fire.
    """

    def __init__(self, expected: int, now: float) -> None:
        self.expected = expected
        self.count = self.size = 0
        self.pieces: list[bytes] = []
        self.touched_at = now
        self.slot: Deferred[None] = Deferred()
        self.is_awaited = False


class UploadSlots:
    """Limits how many large uploads run at once across a server's connections, and admits them in arrival order."""

    def __init__(self, reserve: MemoryBudget, clock: IReactorTime) -> None:
        self._reserve = reserve
        self._clock = clock
        self._slot_ends: dict[_Upload, float] = {}
        self._waiting: dict[_Upload, None] = {}

    def add(self, upload: _Upload) -> None:
        """Queue an upload. Its ``slot`` Deferred fires when it may start, which may be immediately."""
        self._waiting[upload] = None
        self.advance()

    def remove(self, upload: _Upload) -> None:
        """Free an upload's slot, or end its wait."""
        self._slot_ends.pop(upload, None)
        self._waiting.pop(upload, None)
        self.advance()

    def advance(self) -> None:
        """Start as many waiting uploads as there is room for."""
        while self._waiting:
            upload, now = next(iter(self._waiting)), self._clock.seconds()
            present = [each for each, end in self._slot_ends.items() if now < end]
            if present and sum([each.expected for each in present]) + upload.expected > ARRIVING_BYTES_MAX:
                return
            missing = sum([max(0, each.expected - each.size) for each in present])
            if (missing or self._reserve.used) and not self._reserve.has_room(missing + upload.expected):
                return
            del self._waiting[upload]
            self._slot_ends[upload], upload.touched_at = now + SLOT_SECONDS, now
            upload.slot.callback(None)


class Uploads:
    """The unfinished large requests of one connection.

    Attributes:
        is_consensus: whether the connection carries consensus messages. If so, its uploads start without waiting for a
            slot, and may exceed the memory limit that they share with clients.
    """

    def __init__(
        self, reserve: MemoryBudget, clock: IReactorTime, slots: UploadSlots, part_bytes: int = WIRE_PART_BYTES
    ) -> None:
        self._part_bytes = part_bytes
        self._reserve = reserve
        self._clock = clock
        self._slots = slots
        self._unfinished: dict[int, _Upload] = {}
        self.is_consensus = False

    def wait_for_slot(self, upload: int, size: int, is_urgent: bool = False) -> Deferred[None]:
        """Fire when an upload of this size may start, or fail with Overloaded after TRANSFER_IDLE_SECONDS.

        An urgent upload may start immediately.

        Raises:
            BadRequest: the upload has already started, or is too large.
            Overloaded: the connection has too many unfinished uploads.
        """
        if upload in self._unfinished or not 0 < size <= WIRE_BODY_BYTES_MAX:
            raise BadRequest("a turn for a request that has begun, or of a wrong size")
        unfinished = self._begin(upload, size, is_urgent)
        unfinished.is_awaited = True
        return unfinished.slot

    def _begin(self, upload: int, size: int, is_urgent: bool = False) -> _Upload:
        if len(self._unfinished) >= UNFINISHED_MAX:
            raise Overloaded("too many large requests at once on one connection")
        unfinished = self._unfinished[upload] = _Upload(size, self._clock.seconds())
        if size > 2 * self._part_bytes and not self.is_consensus and not is_urgent:
            self._slots.add(unfinished)
        else:
            unfinished.slot.callback(None)
        return unfinished

    def part(self, upload: int, index: int, count: int, piece: bytes) -> None:
        """Add the next part of an upload. ``index`` is the part's position, from 0, among ``count`` parts.

        Raises:
            BadRequest: the part is out of order, or exceeds a limit. The upload is discarded.
            Overloaded: there is not enough memory, or the upload has no slot. The upload is discarded.
        """
        unfinished = self._unfinished.get(upload)
        if unfinished is None and index == 0:
            unfinished = self._begin(upload, min(count * len(piece), WIRE_BODY_BYTES_MAX))
        if unfinished is None:
            raise BadRequest("a part of an unknown request")
        unfinished.count = unfinished.count or count
        try:
            if not unfinished.slot.called:
                raise Overloaded("no room for more large bodies")
            if not (index == len(unfinished.pieces) < count == unfinished.count <= parts_max(self._part_bytes)):
                raise BadRequest("a part out of order, or of too many")
            if not 0 < len(piece) <= self._part_bytes or unfinished.size + len(piece) > WIRE_BODY_BYTES_MAX:
                raise BadRequest(f"a body of more than {WIRE_BODY_BYTES_MAX} bytes, or a part of a wrong size")
            self._reserve.use(len(piece), WIRE_BODY_BYTES_MAX if self.is_consensus else 0)
        except KVError:
            self.cancel(upload)
            raise
        unfinished.pieces.append(piece)
        unfinished.size += len(piece)
        unfinished.touched_at = self._clock.seconds()

    def take(self, upload: int) -> tuple[bytes, Callable[[], None]]:
        """Remove a finished upload, and return its request body and a release function.

        The caller must call that function after executing the request, to free the upload's memory and slot.

        Raises:
            BadRequest: the upload is unknown, expired or incomplete.
        """
        unfinished = self._unfinished.get(upload)
        if unfinished is None or not 0 < len(unfinished.pieces) == unfinished.count:
            raise BadRequest("parts of the request are missing")
        del self._unfinished[upload]
        pieces, unfinished.pieces, unfinished.expected = unfinished.pieces, [], unfinished.size
        return b"".join(pieces), partial(self._release, unfinished)

    def _release(self, upload: _Upload) -> None:
        self._reserve.release(upload.size)
        self._slots.remove(upload)

    def cancel(self, upload: int) -> None:
        """Discard an upload."""
        unfinished = self._unfinished.pop(upload, None)
        if unfinished is not None:
            self._release(unfinished)
            if unfinished.is_awaited and not unfinished.slot.called:
                unfinished.slot.errback(Overloaded("no room for more large bodies"))

    def expire(self) -> None:
        """Discard the uploads that have made no progress for TRANSFER_IDLE_SECONDS."""
        before = self._clock.seconds() - TRANSFER_IDLE_SECONDS
        for upload in [key for key, unfinished in self._unfinished.items() if unfinished.touched_at < before]:
            self.cancel(upload)
        self._slots.advance()

    def clear(self) -> None:
        """Discard all uploads."""
        for upload in tuple(self._unfinished):
            self.cancel(upload)


class Answers:
    """One connection's large answers that are being fetched."""

    def __init__(self, reserve: MemoryBudget, clock: IReactorTime, part_bytes: int = WIRE_PART_BYTES) -> None:
        self.part_bytes = part_bytes
        self._reserve = reserve
        self._clock = clock
        self._kept: dict[int, tuple[bytes, float]] = {}
        self._last = 0
        self._open = True

    def keep(self, answer: bytes) -> tuple[int, int]:
        """Keep an answer, and return its number and size.

        Raises:
            OutcomeUnknown: there is not enough memory. This is not Overloaded, because the call was executed.
        """
        if not self._open or len(self._kept) >= UNFINISHED_MAX or len(answer) > WIRE_BODY_BYTES_MAX:
            raise OutcomeUnknown("the answer cannot be kept for fetching")
        try:
            self._reserve.use(len(answer))
        except Overloaded as error:
            raise OutcomeUnknown(error.text) from None
        self._last += 1
        self._kept[self._last] = (answer, self._clock.seconds())
        return self._last, len(answer)

    def refuse_later(self, size: int, error: OutcomeUnknown) -> Deferred[Any]:
        """Return a Deferred that fails with ``error``, but only after other transfers have freed ``size`` bytes.

        This is used when ``keep`` has no room for an answer. The client retries its request when it gets the error. If
        hundreds of clients did so immediately, the server would have no time to send the answers that it has kept.
        """
        return self._reserve.wait_for_release(size).addCallback(lambda _: fail(error))

    def fetch(self, number: int, index: int) -> bytes:
        """Return a part of an answer. The answer is discarded after its last part.

        Raises:
            BadRequest: the answer or the part does not exist.
        """
        answer, _ = self._kept.get(number, (b"", 0.0))
        if not 0 <= index < part_count(len(answer), self.part_bytes):
            raise BadRequest("there is no such part of an answer")
        self._kept[number] = (answer, self._clock.seconds())
        if index == part_count(len(answer), self.part_bytes) - 1:
            self.forget(number)
        return answer[index * self.part_bytes : (index + 1) * self.part_bytes]

    def forget(self, number: int) -> None:
        """Discard an answer."""
        answer, _ = self._kept.pop(number, (b"", 0.0))
        self._reserve.release(len(answer))

    def expire(self) -> None:
        """Discard each answer of which no part has been fetched for TRANSFER_IDLE_SECONDS."""
        before = self._clock.seconds() - TRANSFER_IDLE_SECONDS
        for number in [key for key, (_, touched_at) in self._kept.items() if touched_at < before]:
            self.forget(number)

    def clear(self) -> None:
        """Discard all answers and accept no more."""
        self._open = False
        for number in tuple(self._kept):
            self.forget(number)


def part_count(size: int, part_bytes: int = WIRE_PART_BYTES) -> int:
    """Return the number of parts for a size in bytes.

    >>> part_count(100, 100), part_count(101, 100)
    (1, 2)
    """
    return -(-size // part_bytes)


def parts_max(part_bytes: int = WIRE_PART_BYTES) -> int:
    """Return the maximum number of parts per request. Very small parts would use much more memory than is counted."""
    return 2 * WIRE_BODY_BYTES_MAX // part_bytes
