"""The client side of chunked transfers (transport/chunks), which uploads large requests and fetches large answers.

A window limits the bytes that are in transit on a connection. It shrinks when parts queue up, on the link or at a busy
server, so that a small message waits for about one part. The algorithm is delay-based, as in LEDBAT (RFC 6817).
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.common.constants import KIB, WIRE_BODY_BYTES_MAX, WIRE_PART_BYTES
from twisted_kv.errors import KVError, Overloaded
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.transport import chunks
from twisted_kv.transport.chunks import CANCEL, FETCH, FORGET, PART, PING, SLOT, URGENT

WINDOW_BYTES_MIN: Final = 32 * KIB
WINDOW_BYTES_FIRST: Final = 128 * KIB
WINDOW_BYTES_MAX: Final = 2 * WIRE_PART_BYTES
DELAY_SECONDS: Final = 0.05
"""How much longer than a ping a part may take: half a heartbeat interval, or one more round trip on a distant link."""
MEASURED_SECONDS: Final = 5.0
"""A measurement is valid for this long, because the link may change."""

type Call = Callable[..., Deferred[Any]]
"""The root object's callRemote."""


class Window:
    """Limits the bytes in transit in one direction of one connection. Concurrent transfers take turns sending parts.

    Attributes:
        call: the function that calls the server.
        progressed_at: when the server last answered a part.
    """

    def __init__(self, call: Call, clock: IReactorTime, part_bytes_max: int = WIRE_PART_BYTES) -> None:
        self.part_bytes_max = part_bytes_max
        self.call = call
        self.progressed_at = -inf
        self._clock = clock
        self._bytes_max = WINDOW_BYTES_FIRST
        self._in_transit = 0
        self._round_trip = 0.0
        self._pinged_at = -inf
        self._waiting: deque[_Transfer] = deque()
        self._is_filling = False

    def takes_whole(self, size: int) -> bool:
        """Return whether a body of this size is sent without parts."""
        return size <= WINDOW_BYTES_MIN <= self.part_bytes_max or size <= self.part_bytes()

    def part_bytes(self) -> int:
        """Return the size of the parts of a new upload."""
        if self._clock.seconds() > self.progressed_at + MEASURED_SECONDS:
            self._bytes_max = min(self._bytes_max, WINDOW_BYTES_FIRST)
        return min(self.part_bytes_max, max(WINDOW_BYTES_MIN, self._bytes_max // 2))

    def transfer(self, call_part: Callable[[int], Deferred[Any]], size: int, part_bytes: int) -> Deferred[list[Any]]:
        """Call ``call_part`` with each part's index. Fires with the answers in order, or fails with the first error."""
        now = self._clock.seconds()
        if not self._in_transit and now > self._pinged_at + MEASURED_SECONDS:
            self._pinged_at = now
            self.call(PING).addBoth(self._on_ping_answered)
        transfer = _Transfer(call_part, size, part_bytes)
        self._waiting.append(transfer)
        self._fill()
        return transfer.done

    def _on_ping_answered(self, _: object) -> None:
        self._round_trip = self._clock.seconds() - self._pinged_at

    def _fill(self) -> None:
        if self._is_filling:  # a call on a closed connection fails immediately
            return
        self._is_filling = True
        while self._waiting and self._in_transit < self._bytes_max:
            transfer = self._waiting.popleft()
            if transfer.done.called:
                continue
            index = len(transfer.answers)
            size = min(transfer.part_bytes, transfer.size - index * transfer.part_bytes)
            transfer.answers.append(None)
            if len(transfer.answers) < transfer.count:
                self._waiting.append(transfer)
            self._in_transit += size
            transfer.call_part(index).addBoth(self._on_answer, transfer, index, size, self._clock.seconds())
        self._is_filling = False

    def _on_answer(self, answer: Any, transfer: _Transfer, index: int, size: int, sent_at: float) -> None:
        self._in_transit -= size
        if not isinstance(answer, Failure):
            self.progressed_at = self._clock.seconds()
            delay = self.progressed_at - sent_at - self._round_trip
            change = size if delay <= max(DELAY_SECONDS, self._round_trip) else -size // 2
            self._bytes_max = min(WINDOW_BYTES_MAX, max(WINDOW_BYTES_MIN, self._bytes_max + change))
        transfer.on_answer(index, answer)
        self._fill()


class _Transfer:
    def __init__(self, call_part: Callable[[int], Deferred[Any]], size: int, part_bytes: int) -> None:
        self.call_part = call_part
        self.size = size
        self.part_bytes = part_bytes
        self.count = self._missing = -(-size // part_bytes)
        self.answers: list[Any] = []
        self.done: Deferred[list[Any]] = Deferred()

    def on_answer(self, index: int, answer: Any) -> None:
        if self.done.called:
            return
        if isinstance(answer, Failure):
            self.done.errback(answer)
            return
        self.answers[index] = answer
        self._missing -= 1
        if not self._missing:
            self.done.callback(self.answers)


async def upload_parts(
    window: Window,
    upload: int,
    body: bytes,
    part_bytes: int,
    is_late: Callable[[], bool] = lambda: False,
    is_urgent: bool = False,
) -> bool:
    """Upload a large request without executing it, once the server has room. Return whether it was uploaded.

    Args:
        upload: a number that was not used on this connection before.
        part_bytes: the preferred size of the parts.
        is_late: returns whether it is too late for the answer to arrive in time. If so, an upload that had to wait for
            room on the server is cancelled.
        is_urgent: whether the upload skips the queue.
    Raises:
        NotSent: a part did not arrive.
        CancelledError: the upload was cancelled. The server is notified.
    """
    part_bytes = max(part_bytes, -(-len(body) // chunks.parts_max(window.part_bytes_max)))
    count = -(-len(body) // part_bytes)

    def send_part(index: int) -> Deferred[Any]:
        return window.call(PART, upload, index, count, body[index * part_bytes : (index + 1) * part_bytes])

    try:
        try:
            await window.transfer(send_part, len(body), part_bytes)
        except Overloaded:
            await window.call(URGENT if is_urgent else SLOT, upload, len(body))
            if is_late():
                window.call(CANCEL, upload, pbanswer=False)
                return False
            await window.transfer(send_part, len(body), part_bytes)
    except CancelledError:
        window.call(CANCEL, upload, pbanswer=False)
        raise
    except (KVError, LostAnswer, NotSent) as error:
        is_refused = isinstance(error, KVError)
        raise NotSent(f"a part of the request did not arrive: {error}", is_connected=is_refused) from None
    return True


async def fetch_parts(window: Window, number: int, size: int) -> bytes:
    """Fetch a large answer.

    Args:
        number, size: the values that the server announced.
    Raises:
        LostAnswer: a part is missing, or the size is wrong.
        CancelledError: the transfer was cancelled. The server is notified.
    """
    if not 0 < size <= WIRE_BODY_BYTES_MAX:
        raise LostAnswer(f"an answer of {size} bytes was announced")
    try:
        pieces = await window.transfer(partial(window.call, FETCH, number), size, window.part_bytes_max)
    except CancelledError:
        window.call(FORGET, number, pbanswer=False)
        raise
    except (KVError, LostAnswer, NotSent) as error:
        raise LostAnswer(f"a part of the answer did not come: {error}") from None
    if sum(len(piece) if type(piece) is bytes else 0 for piece in pieces) != size:
        raise LostAnswer("the parts of the answer are not what was announced")
    return b"".join(pieces)
