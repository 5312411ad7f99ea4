"""The callers among which a leader shares its time (replica/log/fair_queue).

Each connection is one caller. In a cluster with several users, each user of a connection is a separate caller, and the
callers of one user divide that user's share (replica/handlers/rate_limits).

The network sets ``CALLER`` while it calls a handler, so handler wrappers need not pass it on, and any coroutine that a
handler starts inherits it.
"""

from collections.abc import Callable, Hashable
from contextvars import ContextVar
from math import inf
from typing import Final


class UserShare:
    """One user's usage of one queue.

    Attributes:
        callers: the number of the user's callers that have requests waiting or in the window.
        small_bytes: the total size of the user's small requests in progress.
    """

    __slots__ = ("callers", "small_bytes")

    def __init__(self) -> None:
        self.callers = self.small_bytes = 0


class Share:
    """One caller's usage of one queue.

    Attributes:
        used_until: the queue's virtual time at which the caller's last request ends.
        kept_number: the arrival number of the caller's last request if that was rejected as Overloaded, or 0 otherwise.
        small_bytes: the total size of the caller's small requests in progress.
        user: the usage of the caller's user, or None if users are not distinguished.
    """

    __slots__ = ("_pending_bytes", "kept_number", "small_bytes", "used_until", "user")

    def __init__(self, user: UserShare | None = None) -> None:
        self.used_until = self.small_bytes = self.kept_number = self._pending_bytes = 0
        self.user = user

    @property
    def weight(self) -> int:
        """The factor by which the next request's cost is multiplied, so that more connections gain a user nothing."""
        return 1 if self.user is None else self.user.callers + (not self._pending_bytes)

    def add_pending(self, size: int) -> None:
        """Count a request that starts to wait or enters the window, or with a negative ``size``, one that leaves."""
        if self.user is not None:
            self.user.callers += bool(self._pending_bytes + size) - bool(self._pending_bytes)
            self._pending_bytes += size


class UserUsage:
    """The state that the callers of one user share. The attributes are as in ``Caller``."""

    __slots__ = ("permitted_at", "reads", "writes")

    def __init__(self) -> None:
        self.reads, self.writes = UserShare(), UserShare()
        self.permitted_at = inf


class Caller:
    """The state of one caller, which is discarded with its connection.

    Attributes:
        reads, writes: its usage of the read and write queues.
        read_bytes: the size of its last read including the answer. The next read is expected to cost as much.
        permitted_at: when it last got a permit for long work, or first asked for one (replica/handlers/long_work).
        long_calls: the start time and size in keys of each call that is waiting for a permit, by the call's name.
        user: the state of its user, or None if users are not distinguished.
        by_user: the caller for each user of this connection. A listener's connection has many users.
        admitted_at: when its user's rate limit last admitted one of its waiting requests.
    """

    __slots__ = ("admitted_at", "by_user", "long_calls", "permitted_at", "read_bytes", "reads", "user", "writes")

    def __init__(self, user: UserUsage | None = None) -> None:
        self.user = user
        self.reads, self.writes = (Share(), Share()) if user is None else (Share(user.reads), Share(user.writes))
        self.by_user: dict[str, Caller] = {}
        self.admitted_at = -inf
        self.read_bytes = 0
        self.permitted_at = inf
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
