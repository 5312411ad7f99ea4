"""The transactions that wait in a leader's memory for a batch (replica/tasks/batch_coordinator).

Nothing about them is stored. If the leader changes, their Clerks send them again.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Final

from twisted_kv.state_machine.abort_reasons import KEY_IS_LOCKED, QUEUE_IS_FULL, no_vote_text
from twisted_kv.state_machine.commands import UNDECIDED, ErrorOutcome, Operation, Outcome
from twisted_kv.state_machine.commit_commands import ABORTED, TransactionId
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.transactions import Transaction

RETRY_SHARE: Final = 1 / 4
"""A transaction that is blocked is tried again after this share of the time that it has already waited."""


@dataclass(slots=True, eq=False)
class FirstAttempts:
    """The transactions of one request. ``on_done`` is called when each has ended, or has been found to need longer."""

    left: int = 0
    on_done: Callable[[], None] | None = None


@dataclass(slots=True, eq=False)
class WaitingTransaction:
    """A transaction that has no result yet.

    Attributes:
        shards: the shard of each key.
        size: the bytes of its request.
        keys: the number of keys that it is known to visit.
        birth, turn: as in BatchPart.
        deadline: when it is aborted, so that its client learns the outcome in time.
        party: its user, or its connection if users are not distinguished (common/scheduling/callers).
        is_polled: whether its client has sent its deadline.
        attempts: the request that waits for its first attempt.
        retry_at: the time before which it joins no batch.
        batch_count: the number of batches that it has joined.
        is_serial: whether it has got no vote because an earlier transaction of its batch writes one of its keys.
        has_intents: whether it has lost to other calls, so that it declares intents.
        was_held: whether a long command has reserved one of its shards.
        is_long: whether it needs stepwise commit.
        voters: the other groups in its last batch.
        is_leaving: whether it is being aborted or passed on to stepwise commit.
        gid, reason, locked_key: the last group that it had to wait for, and either the reason or the key.
        outcome: its result once it has ended.
        on_end: the functions that respond to the requests for its result.
    """

    id: TransactionId
    operation: Operation
    caller: str
    transaction: Transaction
    shards: dict[str, int]
    size: int
    keys: int
    birth: int
    turn: int
    began: float
    deadline: float
    party: object
    attempts: FirstAttempts | None = None
    is_polled: bool = False
    retry_at: float = 0.0
    batch_count: int = 0
    is_serial: bool = False
    has_intents: bool = False
    was_held: bool = False
    is_long: bool = False
    voters: Iterable[int] = ()
    is_leaving: bool = False
    gid: int | None = None
    reason: str = ""
    locked_key: str | None = None
    outcome: Outcome = UNDECIDED
    on_end: tuple[Callable[[], None], ...] = ()

    def note_delay(self, gid: int, reason: str = "", locked_key: str | None = None) -> None:
        """Record why the transaction could not commit."""
        self.gid, self.reason, self.locked_key = gid, reason, locked_key

    def note_hold(self) -> None:
        """Record that a shard is reserved. The second time, use stepwise commit, which can wait between two holds."""
        self.is_long, self.was_held = self.is_long or self.was_held, True

    def back_off(self, now: float, seconds_min: float, seconds_max: float) -> None:
        """Keep a blocked transaction out of the next batches. It must not delay others meanwhile."""
        self.has_intents = False
        self.retry_at = now + max(
            seconds_min, min(seconds_max, RETRY_SHARE * min(now - self.began, self.deadline - now))
        )

    def end_first_attempt(self) -> None:
        """Let the transaction's request be answered, as far as this transaction is concerned."""
        if (attempts := self.attempts) is not None:
            self.attempts = None
            attempts.left -= 1
            if not attempts.left and attempts.on_done is not None:
                attempts.on_done()

    def abort_outcome(self, own_gid: int) -> ErrorOutcome:
        """Return the result of the transaction if it is aborted now."""
        if self.gid is None:
            return ErrorOutcome(ABORTED, f"{QUEUE_IS_FULL}group {own_gid}")
        if self.locked_key is not None:
            return ErrorOutcome(ABORTED, KEY_IS_LOCKED + quote(self.locked_key))
        return ErrorOutcome(ABORTED, no_vote_text(self.gid, self.reason))


def in_turns(waiting: Iterable[WaitingTransaction]) -> list[WaitingTransaction]:
    """Return each party's first transaction, then each party's second, and so on."""
    places: defaultdict[object, Iterator[int]] = defaultdict(count)
    return sorted(waiting, key=lambda each: next(places[each.party]))
