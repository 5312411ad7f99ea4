"""The callers among which a leader shares its time (replica/log/fair_queue). Each connection is one caller.

The network sets ``CALLER`` while it calls a handler. So the functions that wrap handlers need not pass it on, and a
coroutine that a handler starts keeps it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, TypeVar

T = TypeVar("T")


class Share:
    """What one caller has used of one queue.

    Attributes:
        used_until: the virtual time of the queue at which its last request ends.
        kept_number: the number of its last request in the order of arrival, if that has waited in vain; else 0.
        small_bytes: of its small requests that are in progress.
    """

    __slots__ = ("kept_number", "small_bytes", "used_until")

    def __init__(self) -> None:
        self.used_until = self.small_bytes = self.kept_number = 0


class Caller:
    """One caller. All that is known about it ends with its connection.

    Attributes:
        reads, writes, large_writes: its shares.
        read_bytes: the size of its last read with the answer. The next read is expected to cost as much.
    """

    __slots__ = ("large_writes", "read_bytes", "reads", "writes")

    def __init__(self) -> None:
        self.reads, self.writes, self.large_writes = Share(), Share(), Share()
        self.read_bytes = 0

    def call(self, handler: Callable[[bytes], T], body: bytes) -> T:
        """Call a handler for this caller."""
        token = CALLER.set(self)
        try:
            return handler(body)
        finally:
            CALLER.reset(token)


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The caller of the request that is being handled; None: the member itself."""
