"""What a Clerk does after a coordinator has aborted a cross-group transaction (docs/internals/two-phase-commit.md)."""

from typing import Final

from twisted_kv.client.batching.pending_calls import Call
from twisted_kv.common.scheduling.backoff import ABORTED_TRANSACTION, FULL_COORDINATOR, FULL_KEY_QUEUE
from twisted_kv.common.scheduling.budget import CROSS_GROUP_WRITES
from twisted_kv.interfaces import Random
from twisted_kv.state_machine.abort_reasons import Abort, AbortKind

BACKOFFS: Final = {
    AbortKind.QUEUE_FULL: FULL_KEY_QUEUE,
    AbortKind.LOCKED: ABORTED_TRANSACTION,
    AbortKind.COORDINATOR_FULL: FULL_COORDINATOR,
    AbortKind.NO_VOTE: ABORTED_TRANSACTION,
}


class Aborts:
    """Decides when to retry an aborted transaction."""

    def __init__(self, random: Random) -> None:
        self._random = random

    def prepare_retry(self, call: Call, abort: Abort, now: float, write_seconds: float) -> float | None:
        """Return the delay before an aborted call is retried, or None if it is left to time out.

        Args:
            write_seconds: how long a write to its group takes.
        """
        backoff = BACKOFFS[abort.kind].delay(call.waits, self._random)
        call.last_failure = abort.text
        call.waits += abort.kind is not AbortKind.NO_VOTE
        is_overloaded = abort.kind in (AbortKind.QUEUE_FULL, AbortKind.LOCKED)
        call.work_seconds = CROSS_GROUP_WRITES * write_seconds
        return call.budget.retry_delay(now, backoff, call.work_seconds, is_overloaded)
