"""The backoff policy of clients: exponential, with jitter so that many clients do not retry together."""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple


class Backoff(NamedTuple):
    """A delay in seconds that starts at ``first``, and doubles after every ``step`` retries up to ``longest``."""

    first: float
    longest: float
    step: int = 1

    def delay(self, retries: int, random: Random | None) -> float:
        """Return a random time between half of the delay and all of it, after this many earlier retries."""
        share = 1.0 if random is None else 0.5 + 0.5 * random.random()
        return min(self.first * (1 << min(retries // self.step, 30)), self.longest) * share


FAILED_SERVER: Final = Backoff(0.05, 1.0)
"""Between connection attempts or probes at a server that is down."""
UNREADY_SERVER: Final = Backoff(0.1, 1.0, step=8)
"""Between probes at a server that responds, but cannot hold them until there is a leader."""
FAILED_GROUP: Final = Backoff(1.5, 3.0)
"""While a group has no leader: between configuration queries, and between probes of servers that are down."""
LEADER_CHANGE: Final = Backoff(0.5, 30.0)
"""Before a follower is asked to report a change of leader. It grows while the followers are down or too old."""
UNSERVED_SHARD: Final = Backoff(0.1, 0.6, step=12)
"""Before a call is retried that no group could execute, usually because its shard is moving."""
ABORTED_TRANSACTION: Final = Backoff(0.15, 0.15)
"""Before a cross-group transaction is retried that its coordinator has aborted."""
FULL_KEY_QUEUE: Final = Backoff(1.0, 4.0)
"""The same, if too many transactions were waiting for one of its keys."""
FULL_COORDINATOR: Final = Backoff(0.1, 2.0, step=3)
"""The same, if its coordinator shard had too many open transactions."""
CONFLICT: Final = Backoff(0.004, 0.25)
"""Before an optimistic update is retried without a turn. Its jitter spans the whole delay."""
REJECTED_PASSWORD: Final = Backoff(2.0, 300.0)
"""Before a server is sent a password again that it has rejected."""


def busy_leader(retry_after: float) -> Backoff:
    """Return the backoff for a leader that has asked its client to wait for ``retry_after`` seconds."""
    return Backoff(retry_after, 4 * retry_after)
