"""The clients' backoff policies: exponential, with jitter so that many clients do not retry together."""

from random import Random
from typing import Final, NamedTuple


class Backoff(NamedTuple):
    """A delay in seconds that starts at ``first``, and doubles after every ``step`` retries up to ``longest``."""

    first: float
    longest: float
    step: int = 1

    def delay(self, retries: int, random: Random | None) -> float:
        """Return a random delay between half and all of the nominal one, after ``retries`` earlier retries."""
        share = 1.0 if random is None else 0.5 + 0.5 * random.random()
        return min(self.first * (1 << min(retries // self.step, 30)), self.longest) * share


FAILED_SERVER: Final = Backoff(0.05, 1.0)
"""The delay between connection attempts or probes to a server that is down."""
UNREADY_SERVER: Final = Backoff(0.1, 1.0, step=8)
"""The delay between probes to a server that responds, but cannot hold them until there is a leader."""
FAILED_GROUP: Final = Backoff(1.5, 3.0)
"""The delay between configuration queries, and between probes to down servers, while a group has no leader."""
LEADER_CHANGE: Final = Backoff(0.5, 30.0)
"""The delay before asking a follower to report a leader change. It grows while followers cannot hold a probe."""
UNSERVED_SHARD: Final = Backoff(0.1, 0.6, step=12)
"""The delay before retrying a call that no group could execute, usually because its shard is moving."""
ABORTED_TRANSACTION: Final = Backoff(0.15, 0.15)
"""The delay before retrying a cross-group transaction that its coordinator aborted."""
FULL_KEY_QUEUE: Final = Backoff(1.0, 4.0)
"""The delay before retrying a transaction that was aborted because too many others were waiting for one of its keys."""
FULL_COORDINATOR: Final = Backoff(0.1, 2.0, step=3)
"""The delay before retrying a transaction whose coordinator shard had too many open transactions."""
CONFLICT: Final = Backoff(0.004, 0.25)
"""The delay before retrying an optimistic update without a turn. Its jitter spans the whole delay."""
REJECTED_PASSWORD: Final = Backoff(2.0, 300.0)
"""The delay before resending a password that a server has rejected."""


def busy_leader(retry_after: float) -> Backoff:
    """Return the backoff for a leader that has asked its client to wait for ``retry_after`` seconds."""
    return Backoff(retry_after, 4 * retry_after)
