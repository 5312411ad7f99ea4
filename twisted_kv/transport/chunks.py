"""Transfers requests and answers of more than WIRE_PART_BYTES in parts, so that small ones can overtake them.

A large request is uploaded with ``wire_part`` calls; then ``wire_whole`` names the verb and the upload, and only that
call executes it. A large answer is kept by the server, which answers (number, size); the client fetches it with
``wire_fetch`` calls. ``wire_cancel`` and ``wire_forget`` end a transfer early. At most PARTS_IN_FLIGHT parts of a
connection are in transit, so a small message waits for no more than these.

A server limits the number of unfinished transfers per connection and their bytes for all connections. They expire, and
end with their connection.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredSemaphore
from twisted.python.failure import Failure

from twisted_kv.constants import WIRE_BODY_BYTES_MAX, WIRE_PART_BYTES
from twisted_kv.errors import BadRequest, KVError, OutcomeUnknown, Overloaded
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.request_memory import request_memory
from twisted_kv.waiting import gather

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime

PART: Final = "wire_part"  # upload, index, count, bytes → None
WHOLE: Final = "wire_whole"  # verb, upload → what the verb answers
CANCEL: Final = "wire_cancel"  # upload, one way
FETCH: Final = "wire_fetch"  # answer, index → bytes
FORGET: Final = "wire_forget"  # answer, one way
PING: Final = "wire_ping"  # nothing → None

PARTS_IN_FLIGHT: Final = 2
UNFINISHED_MAX: Final = 64
TRANSFER_IDLE_SECONDS: Final = 30.0
TRANSFER_BYTES_MAX: Final = 6 * WIRE_BODY_BYTES_MAX
PART_BYTES = WIRE_PART_BYTES
"""Size of a part. This is no constant: some simulated runs use small parts."""
PARTS_MAX = 2 * WIRE_BODY_BYTES_MAX // PART_BYTES
"""Maximum parts of one request: very small parts would use much more memory than is counted."""

Call = Callable[..., "Deferred[Any]"]
"""callRemote of the root object."""


class MemoryBudget:
    """The memory that all transfers of a server share."""

    def __init__(self, bytes_max: int = TRANSFER_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.free = bytes_max

    @property
    def used(self) -> int:
        """Bytes in use."""
        return self._bytes_max - self.free

    def use(self, size: int) -> None:
        """Use some bytes; raise Overloaded if fewer are free."""
        if request_memory.exceeds(self.used + size, self._bytes_max):
            raise Overloaded("no room for more large bodies")
        self.free -= size

    def release(self, size: int) -> None:
        """Free some bytes."""
        self.free += size


# ── server ─────────────────────────────────────────────────────────────────────────────────────────


class _Upload:
    def __init__(self, count: int) -> None:
        self.count = count
        self.pieces: list[bytes] = []
        self.size = 0
        self.touched_at = 0.0


class Uploads:
    """Unfinished large requests of one connection."""

    def __init__(self, reserve: MemoryBudget, clock: IReactorTime) -> None:
        self._reserve = reserve
        self._clock = clock
        self._unfinished: dict[int, _Upload] = {}

    def part(self, upload: int, index: int, count: int, piece: bytes) -> None:
        """Add the next part.

        Raises:
            BadRequest: it is not the next one, or exceeds a limit; the upload is discarded.
            Overloaded: there is not enough memory; the upload is discarded.
        """
        unfinished = self._unfinished.get(upload)
        if unfinished is None and index == 0:
            if len(self._unfinished) >= UNFINISHED_MAX:
                raise Overloaded("too many large requests at once on one connection")
            # The uploads that have just begun will grow like this one. If all were admitted, none could finish.
            if request_memory.exceeds((self._reserve.used + len(piece)) * min(count, PARTS_MAX), sys.maxsize):
                raise Overloaded("no room for more large bodies")
            unfinished = self._unfinished[upload] = _Upload(count)
        if unfinished is None:
            raise BadRequest("a part of an unknown request")
        try:
            if not (index == len(unfinished.pieces) < count == unfinished.count <= PARTS_MAX):
                raise BadRequest("a part out of order, or of too many")
            if not 0 < len(piece) <= PART_BYTES or unfinished.size + len(piece) > WIRE_BODY_BYTES_MAX:
                raise BadRequest(f"a body of more than {WIRE_BODY_BYTES_MAX} bytes, or a part of a wrong size")
            self._reserve.use(len(piece))
        except KVError:
            self.cancel(upload)
            raise
        unfinished.pieces.append(piece)
        unfinished.size += len(piece)
        unfinished.touched_at = self._clock.seconds()

    def take(self, upload: int) -> bytes:
        """Return the complete request. Its bytes are counted until ``release``.

        Raises:
            BadRequest: the upload is unknown, expired or incomplete.
        """
        unfinished = self._unfinished.get(upload)
        if unfinished is None or len(unfinished.pieces) < unfinished.count:
            raise BadRequest("parts of the request are missing")
        del self._unfinished[upload]
        return b"".join(unfinished.pieces)

    def release(self, body: bytes) -> None:
        """Free the bytes of a request that was executed."""
        self._reserve.release(len(body))

    def cancel(self, upload: int) -> None:
        """Discard an upload."""
        unfinished = self._unfinished.pop(upload, None)
        if unfinished is not None:
            self._reserve.release(unfinished.size)

    def expire(self) -> None:
        """Discard transfers without progress for TRANSFER_IDLE_SECONDS."""
        before = self._clock.seconds() - TRANSFER_IDLE_SECONDS
        for upload in [key for key, unfinished in self._unfinished.items() if unfinished.touched_at < before]:
            self.cancel(upload)

    def clear(self) -> None:
        """Discard all uploads."""
        for upload in tuple(self._unfinished):
            self.cancel(upload)


class Answers:
    """Large answers of one connection that are being fetched."""

    def __init__(self, reserve: MemoryBudget, clock: IReactorTime) -> None:
        self._reserve = reserve
        self._clock = clock
        self._kept: dict[int, tuple[bytes, float]] = {}
        self._last = 0
        self._open = True

    def keep(self, answer: bytes) -> tuple[int, int]:
        """Keep an answer; return its number and size.

        Raises:
            OutcomeUnknown: there is not enough memory. Not Overloaded, since the call was executed.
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

    def fetch(self, number: int, index: int) -> bytes:
        """Return a part of an answer; with the last part, the answer is discarded.

        Raises:
            BadRequest: the answer or the part does not exist.
        """
        answer, _ = self._kept.get(number, (b"", 0.0))
        if not 0 <= index < part_count(len(answer)):
            raise BadRequest("there is no such part of an answer")
        self._kept[number] = (answer, self._clock.seconds())
        if index == part_count(len(answer)) - 1:
            self.forget(number)
        return answer[index * PART_BYTES : (index + 1) * PART_BYTES]

    def forget(self, number: int) -> None:
        """Discard an answer."""
        answer, _ = self._kept.pop(number, (b"", 0.0))
        self._reserve.release(len(answer))

    def expire(self) -> None:
        """Discard transfers without progress for TRANSFER_IDLE_SECONDS."""
        before = self._clock.seconds() - TRANSFER_IDLE_SECONDS
        for number in [key for key, (_, touched_at) in self._kept.items() if touched_at < before]:
            self.forget(number)

    def clear(self) -> None:
        """Discard all answers and keep no further ones."""
        self._open = False
        for number in tuple(self._kept):
            self.forget(number)


# ── client ─────────────────────────────────────────────────────────────────────────────────────────


async def upload_parts(call: Call, slots: DeferredSemaphore, upload: int, body: bytes) -> None:
    """Upload a large request, without executing it.

    Args:
        call: callRemote of the root object.
        slots: limits the parts in transit; the transfers of a connection share it and so take turns.
        upload: a number that was not used on this connection before.
    Raises:
        NotSent: a part did not arrive.
        CancelledError: the upload was cancelled, also at the server.
    """
    count = part_count(len(body))

    def sent(index: int) -> Deferred[Any]:
        return call(PART, upload, index, count, body[index * PART_BYTES : (index + 1) * PART_BYTES])

    try:
        await _call_in_slots(sent, count, slots)
    except CancelledError:
        call(CANCEL, upload, pbanswer=False)
        raise
    except (KVError, LostAnswer, NotSent) as error:
        is_refused = isinstance(error, KVError)
        raise NotSent(f"a part of the request did not arrive: {error}", is_connected=is_refused) from None


async def fetch_parts(call: Call, slots: DeferredSemaphore, number: int, size: int) -> bytes:
    """Fetch a large answer.

    Args:
        call, slots: as for ``upload_parts``.
        number, size: as the server answered.
    Raises:
        LostAnswer: a part is missing, or the size is wrong.
        CancelledError: the transfer was cancelled, also at the server.
    """
    if not 0 < size <= WIRE_BODY_BYTES_MAX:
        raise LostAnswer(f"an answer of {size} bytes was announced")
    try:
        pieces = await _call_in_slots(lambda index: call(FETCH, number, index), part_count(size), slots)
    except CancelledError:
        call(FORGET, number, pbanswer=False)
        raise
    except (KVError, LostAnswer, NotSent) as error:
        raise LostAnswer(f"a part of the answer did not come: {error}") from None
    if sum(len(piece) if type(piece) is bytes else 0 for piece in pieces) != size:
        raise LostAnswer("the parts of the answer are not what was announced")
    return b"".join(pieces)


def part_count(size: int) -> int:
    """Return the number of parts for a size in bytes.

    >>> part_count(PART_BYTES), part_count(PART_BYTES + 1)
    (1, 2)
    """
    return -(-size // PART_BYTES)


async def _call_in_slots(call: Callable[[int], Deferred[Any]], count: int, slots: DeferredSemaphore) -> list[Any]:
    """Make ``count`` calls, each in a slot, and return their answers in order. Stop at the first failure."""
    answers: list[Any] = [None] * count
    failures: list[BaseException | None] = []

    def answered(result: Any, index: int) -> None:
        if isinstance(result, Failure):
            failures.append(result.value)
        else:
            answers[index] = result
        slots.release()

    under_way: list[Deferred[None]] = []
    for index in range(count):
        await slots.acquire()
        if failures:
            slots.release()
            break
        under_way.append(call(index).addBoth(answered, index))
    await gather(under_way)
    if failures:
        assert failures[0] is not None
        raise failures[0]
    return answers
