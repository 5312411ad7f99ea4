"""What a Clerk does after a coordinator has aborted a cross-group transaction (docs/internals/two-phase-commit.md)."""

from collections.abc import Iterable
from typing import Final

from twisted_kv.client.batching.pending_calls import Call
from twisted_kv.common.scheduling.backoff import ABORTED_TRANSACTION, FULL_COORDINATOR, FULL_KEY_QUEUE
from twisted_kv.common.scheduling.budget import CROSS_GROUP_WRITES
from twisted_kv.interfaces import Random
from twisted_kv.state_machine.abort_reasons import KEY_IS_LOCKED, Abort, AbortKind
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.transactions import with_redirects

COORDINATOR_KEYS_MAX: Final = 1000
BACKOFFS: Final = {
    AbortKind.QUEUE_FULL: FULL_KEY_QUEUE,
    AbortKind.LOCKED: ABORTED_TRANSACTION,
    AbortKind.COORDINATOR_FULL: FULL_COORDINATOR,
    AbortKind.NO_VOTE: ABORTED_TRANSACTION,
}


class Aborts:
    """Decides when to retry, and remembers the hot keys to which coordinators have redirected a Clerk.

    The keys need no expiry: the shard of any key can coordinate a transaction, and redirects it if another key is
    hotter.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self._count = 0
        self._coordinator_keys: dict[str, int] = {}

    def find_coordinator_key(self, keys: Iterable[str]) -> str | None:
        """Return the key that a redirect named most recently, or None if no redirect named any of these keys."""
        known = self._coordinator_keys
        return max([key for key in keys if key in known], key=known.__getitem__, default=None) if known else None

    def prepare_retry(self, call: Call, abort: Abort, now: float, write_seconds: float) -> float | None:
        """Return the delay before an aborted call is retried, or None if it is left to time out.

        Args:
            write_seconds: how long a write to its group takes.
        """
        if abort.kind is AbortKind.REDIRECT:
            assert isinstance(call.value, bytes)
            call.key, call.value = abort.key, with_redirects(call.value, False)
            call.last_failure = KEY_IS_LOCKED + quote(call.key)
            self._remember(call.key)
            return 0.0
        backoff = BACKOFFS[abort.kind].delay(call.waits, self._random)
        call.last_failure = abort.text
        call.waits += abort.kind is not AbortKind.NO_VOTE
        is_overloaded = abort.kind in (AbortKind.QUEUE_FULL, AbortKind.LOCKED)
        call.work_seconds = CROSS_GROUP_WRITES * write_seconds
        return call.budget.retry_delay(now, backoff, call.work_seconds, is_overloaded)

    def _remember(self, key: str) -> None:
        self._count += 1
        self._coordinator_keys.pop(key, None)
        self._coordinator_keys[key] = self._count
        if len(self._coordinator_keys) > COORDINATOR_KEYS_MAX:
            del self._coordinator_keys[next(iter(self._coordinator_keys))]
