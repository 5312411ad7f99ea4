"""The callers among which a leader shares its time (replica/log/fair_queue). Each connection is one caller.

The network sets ``CALLER`` while it calls a handler. So the functions that wrap handlers need not pass it on, and a
coroutine that a handler starts keeps it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextvars import ContextVar
from math import inf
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
        reads, writes: its shares.
        read_bytes: the size of its last read with the answer. The next read is expected to cost as much.
        permitted_at: when it last got a permit for long work, or first asked for one (replica/handlers/long_work).
        long_calls: the name of each of its calls that waits for a permit → since when, and its size in keys.
    """

    __slots__ = ("long_calls", "permitted_at", "read_bytes", "reads", "writes")

    def __init__(self) -> None:
        self.reads, self.writes = Share(), Share()
        self.read_bytes = 0
        self.permitted_at = inf
        self.long_calls: dict[Hashable, tuple[float, int]] = {}

    def call(self, handler: Callable[[bytes], T], body: bytes) -> T:
        """Call a handler for this caller."""
        token = CALLER.set(self)
        try:
            return handler(body)
        finally:
            CALLER.reset(token)


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The caller of the request that is being handled; None: the member itself."""
BEGUN_WORK: Final = Caller()
"""The caller of the commands of work that has begun: the pieces of a long request, and the chunks of a moving shard."""
