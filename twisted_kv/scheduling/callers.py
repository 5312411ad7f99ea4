"""The callers among which a leader shares its time (replica/log/fair_queue). Each connection is one caller.

The network sets ``CALLER`` while it calls a handler, so handler wrappers need not pass it on, and any coroutine that a
handler starts inherits it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextvars import ContextVar
from math import inf
from typing import Final, TypeVar

T = TypeVar("T")


class Share:
    """One caller's usage of one queue.

    Attributes:
        used_until: the queue's virtual time at which the caller's last request ends.
        kept_number: the arrival number of the caller's last request if that was rejected as Overloaded, or 0 otherwise.
        small_bytes: the total size of the caller's small requests in progress.
    """

    __slots__ = ("kept_number", "small_bytes", "used_until")

    def __init__(self) -> None:
        self.used_until = self.small_bytes = self.kept_number = 0


class Caller:
    """The state of one caller, which is discarded with its connection.

    Attributes:
        reads, writes: its usage of the read and write queues.
        read_bytes: the size of its last read including the answer. The next read is expected to cost as much.
        permitted_at: when it last got a permit for long work, or first asked for one (replica/handlers/long_work).
        long_calls: the start time and size in keys of each call that is waiting for a permit, by the call's name.
    """

    __slots__ = ("long_calls", "permitted_at", "read_bytes", "reads", "writes")

    def __init__(self) -> None:
        self.reads, self.writes = Share(), Share()
        self.read_bytes = 0
        self.permitted_at = inf
        self.long_calls: dict[Hashable, tuple[float, int]] = {}

    def call(self, handler: Callable[[bytes], T], body: bytes) -> T:
        """Call a handler with ``CALLER`` set to this caller."""
        token = CALLER.set(self)
        try:
            return handler(body)
        finally:
            CALLER.reset(token)


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The caller of the request being handled, or None for the member's own work."""
BEGUN_WORK: Final = Caller()
"""The caller for commands that continue started work, such as a long request's pieces or a moving shard's chunks."""
