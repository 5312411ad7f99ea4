"""The callers among which a leader shares its time (fair_order).

Each connection is one caller. In a cluster with several users, each user of a connection is a separate caller, and the
callers of one user divide that user's share (replica/handlers/rate_limits).

The network sets ``CALLER`` while it calls a handler, so handler wrappers need not pass it on, and any coroutine that a
handler starts inherits it.
"""

from collections.abc import Callable, Hashable
from contextvars import ContextVar
from typing import Final

from twisted_kv.common.scheduling.fair_order import Share


class Caller:
    """The state of one caller, which is discarded with its connection. A user, which has callers, is a Caller too.

    Attributes:
        reads, writes: its shares of the read and write queues (replica/log/fair_queue).
        permits: its share of the permits for long work (replica/handlers/long_work).
        allowance: its share of its user's rate limit.
        read_bytes: the size of its last read including the answer. The next read is expected to cost as much.
        long_calls: the start time and size in keys of each call that is waiting for a permit, by the call's name.
        user: its user, or None if users are not distinguished.
        by_user: the caller for each user of this connection. A listener's connection has many users.
    """

    __slots__ = ("allowance", "by_user", "long_calls", "permits", "read_bytes", "reads", "user", "writes")

    def __init__(self, user: Caller | None = None) -> None:
        self.user = user
        self.reads: Share = Share(None if user is None else user.reads)
        self.writes: Share = Share(None if user is None else user.writes)
        self.permits: Share = Share(None if user is None else user.permits)
        self.allowance = Share()
        self.by_user: dict[str, Caller] = {}
        self.read_bytes = 0
        self.long_calls: dict[Hashable, tuple[float, int]] = {}

    def call[T](self, handler: Callable[[bytes], T], body: bytes) -> T:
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
