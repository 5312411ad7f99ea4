"""What a Clerk does after a coordinator has aborted a cross-group transaction (docs/internals/two-phase-commit.md)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from twisted_kv.client.batching.batcher import RETRY_MARGIN_SECONDS
from twisted_kv.client.batching.pending_calls import Call
from twisted_kv.interfaces import Random
from twisted_kv.scheduling.backoff import ABORTED_TRANSACTION, FULL_COORDINATOR, FULL_KEY_QUEUE
from twisted_kv.state_machine.commit_commands import KEY_IS_LOCKED, QUEUE_IS_FULL, REDIRECT, TOO_MANY_OPEN
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.transactions import with_redirects

COORDINATOR_KEYS_MAX: Final = 1000
SPARE_SECONDS: Final = 0.5
SPARE_SHARE: Final = 1 / 8
"""A transaction that was rejected under overload is retried only while SPARE_SECONDS or this share of its timeout
remains, because a later attempt could still be undecided at the deadline. A full queue quadruples that margin."""


class Aborts:
    """The hot keys to which coordinators have redirected a Clerk.

    They need no expiry: a transaction can have any of its keys as its coordinator shard, and is redirected if another
    one is hotter.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self._count = 0
        self._coordinator_keys: dict[str, int] = {}

    def find_coordinator_key(self, keys: Iterable[str]) -> str | None:
        """Return the key that a redirect has named most recently; None if none of these was named."""
        known = self._coordinator_keys
        return max([key for key in keys if key in known], key=known.__getitem__, default=None) if known else None

    def prepare_retry(self, call: Call, text: str, now: float, write_seconds: float) -> float | None:
        """Return the delay before an aborted call is retried; None if it is left to time out.

        ``write_seconds`` is how long the last write to its group took. A transaction needs three writes.
        """
        call.last_failure = text
        if text.startswith(REDIRECT):
            assert isinstance(call.value, bytes)
            call.key, call.value = text.removeprefix(REDIRECT), with_redirects(call.value, False)
            call.last_failure = KEY_IS_LOCKED + quote(call.key)
            self._remember(call.key)
            return 0.0
        spare = min(SPARE_SECONDS, SPARE_SHARE * call.timeout)
        if text.startswith(QUEUE_IS_FULL):
            backoff, spare = FULL_KEY_QUEUE, 4 * spare
        elif text.startswith(KEY_IS_LOCKED):
            backoff = ABORTED_TRANSACTION
        elif KEY_IS_LOCKED in text:  # only this attempt has timed out
            usable = call.deadline - now - 3 * write_seconds - RETRY_MARGIN_SECONDS
            return min(ABORTED_TRANSACTION.delay(0, self._random), usable / 4) if usable > 0 else None
        elif TOO_MANY_OPEN in text:
            backoff = FULL_COORDINATOR
        else:
            return ABORTED_TRANSACTION.delay(0, self._random)
        spare = max(spare, min(3 * write_seconds, call.timeout / 2))
        delay, usable = backoff.delay(call.waits, self._random), call.deadline - now - spare
        call.waits += 1
        return min(delay, usable) if usable > 0 else None

    def _remember(self, key: str) -> None:
        self._count += 1
        self._coordinator_keys.pop(key, None)
        self._coordinator_keys[key] = self._count
        if len(self._coordinator_keys) > COORDINATOR_KEYS_MAX:
            del self._coordinator_keys[next(iter(self._coordinator_keys))]
