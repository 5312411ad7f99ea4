"""Why a coordinator has aborted or rejected a transaction, and the error texts that carry the reason.

The texts are stored in sessions, and Clerks of every version parse them, so they must never change.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from twisted_kv.state_machine.commit_commands import ABORTED
from twisted_kv.state_machine.outcomes import ErrorOutcome

KEY_IS_LOCKED: Final = "other transactions have locked "
QUEUE_IS_FULL: Final = "too many transactions are waiting for "
"""In an error text, each of the two prefixes above is followed by a key or a group."""
SHARD_IS_MOVING: Final = "a shard is moving"
TOO_MANY_OPEN: Final = " transactions of this shard wait for other groups"


class AbortKind(Enum):
    """The reasons for aborting a transaction that a Clerk handles differently from each other."""

    QUEUE_FULL = auto()  # too many transactions wait for its coordinator
    LOCKED = auto()  # it has waited for a lock for as long as it could
    COORDINATOR_FULL = auto()  # it was not begun, because its coordinator shard has too many open transactions
    NO_VOTE = auto()  # a group has not voted in time for this attempt


class Abort(NamedTuple):
    """The reason for an abort, as parsed from its error text.

    Attributes:
        text: the message for the user.
    """

    kind: AbortKind
    text: str


def no_vote_text(gid: int, reason: str) -> str:
    """Return the error text for a transaction that was aborted while it waited for a group."""
    return f"group {abs(gid)} did not lock the keys of the transaction in time: {reason}"


def parse_abort(outcome: ErrorOutcome) -> Abort | None:
    """Return why a transaction should be retried, or None if the outcome is any other error.

    >>> parse_abort(ErrorOutcome(ABORTED, no_vote_text(2, KEY_IS_LOCKED + "a"))).kind.name
    'NO_VOTE'
    >>> parse_abort(ErrorOutcome("BadRequest", QUEUE_IS_FULL))
    """
    text = outcome.text
    if outcome.error == "Overloaded" and text.endswith(TOO_MANY_OPEN):
        return Abort(AbortKind.COORDINATOR_FULL, text)
    if outcome.error != ABORTED:
        return None
    if text.startswith(QUEUE_IS_FULL):
        return Abort(AbortKind.QUEUE_FULL, text)
    return Abort(AbortKind.LOCKED if text.startswith(KEY_IS_LOCKED) else AbortKind.NO_VOTE, text)
