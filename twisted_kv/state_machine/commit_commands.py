"""The stored rows of cross-group transactions, their clients' requests, and the commands of stepwise commit.

The *coordinator shard* of a transaction is the shard that stores the client's session. A *part* consists of the
transaction's conditions and steps for some of its shards. The leader of the group that serves the coordinator shard
asks each group to lock its part, logs the decision, and then asks each group to *finish* its part: to execute the
chosen branch and release the locks (docs/internals/two-phase-commit.md). Stepwise commit does this for one transaction
at a time. Most transactions are committed in batches instead (batch_commands).
"""

from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import COMMAND_BYTES_MAX, SHARDS_MAX
from twisted_kv.state_machine.outcomes import Done, ErrorOutcome
from twisted_kv.state_machine.transactions import Transaction

BATCH_STEPS_MAX: Final = 10_000
TURN_KEYS_MAX: Final = 50_000
TURN_RANGES_MAX: Final = 100
TURN_SECONDS_MAX: Final = 5.0
ABORTED: Final = "Aborted"
"""The error name stored for an aborted transaction. The Clerk retries it with a new sequence number."""
OVERLOAD_MIN: Final = 8
"""When this many transactions want the same key, each stops waiting well before its deadline. Otherwise the key would
always go to a transaction that has no time left to commit."""
OVERLOADED_TURN: Final = Done("crowded")
"""A turn was granted after a wait, and OVERLOAD_MIN others still wait."""
CONTENDED: Final = "Contended"

TransactionId = tuple[int, int, int]
"""The coordinator shard, and the session and sequence number of the operation."""
Stamp = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""A logical time that orders changes for backups (journal_commands). It is 0 until a backup has needed one."""
Branch = Literal["then", "otherwise", "abort"]
Tokens = Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=SHARDS_MAX)]
"""Pairs of a shard and its revision when the lock was taken.

A delayed LockPart can take a lock again after the transaction was finished. If the transaction wrote to the shard, the
new lock has a different token, so a delayed FinishPart does not write a second time.
"""

# ── steps ──────────────────────────────────────────────────────────────────────────────────────────


class LockPart(msgspec.Struct, frozen=True, array_like=True, tag="l", gc=False):
    """Lock all the keys in one group's part of a transaction, or none of them if any is unavailable.

    Outcome: Done, or WrongGroup if a shard is not served here or a key is locked. The leader answers with the encoded
    Vote in the Done.

    Attributes:
        part: an encoded Transaction with the conditions and steps of some shards.
        caller: the user whose leases the part may use. The coordinator shard has checked the permissions.
    """

    id: TransactionId
    part: bytes
    caller: str


class FinishPart(msgspec.Struct, frozen=True, array_like=True, tag="f", gc=False):
    """Execute the chosen branch of a transaction in the shards whose locks match ``tokens``, and release those locks.

    Outcome: Done, even if there are no such locks, or WrongGroup if a shard is not served here.
    """

    id: TransactionId
    tokens: Tokens
    branch: Branch
    stamp: Stamp = 0


class Decide(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="d", gc=False):
    """Record the decision for an open transaction, and store its result in the client's session.

    The coordinating group also executes its own part and releases its locks, unless ``finishes_later`` is set.

    Outcome: Done(whether it was open), or WrongGroup.

    Attributes:
        tokens: the lock tokens from the votes.
        result: the encoded TransactionResult, unless there is a ``refusal``.
        finishes_later: whether the coordinating group's own part is too large to execute in this command, and is left
            to a later FinishPart.
        stamp: the highest stamp of the votes.
    """

    id: TransactionId
    tokens: Tokens
    branch: Branch
    result: bytes = b""
    refusal: ErrorOutcome | None = None
    finishes_later: bool = False
    stamp: Stamp = 0


class BranchResults(msgspec.Struct, frozen=True, array_like=True):
    """The results of the steps of a branch, up to the first one that was refused."""

    results: tuple[Any, ...] = ()
    refusal: ErrorOutcome | None = None


class Vote(msgspec.Struct, frozen=True, array_like=True):
    """A group's response to LockPart: the results that its part of the transaction would have in each branch.

    ``holds`` is whether the conditions in that part are true.
    """

    tokens: Tokens
    holds: bool
    then: BranchResults
    otherwise: BranchResults


class Conclude(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    """Execute the last part of an open transaction without locking it, and decide the transaction.

    Only leaders of version 0.5 and older log this step (state_machine/replay/old_commits).

    Outcome: Done(whether it was open), or WrongGroup if a shard is not served here or a key is locked.

    Attributes:
        shards: the shards of the last part.
        votes: the votes for all other shards.
    """

    id: TransactionId
    shards: tuple[int, ...]
    votes: tuple[Vote, ...]


class Forget(msgspec.Struct, frozen=True, array_like=True, tag="x", gc=False):
    """Delete the record of a decided transaction once all its locks are released. Outcome: Done or WrongGroup."""

    id: TransactionId


class AskHome(msgspec.Struct, frozen=True, array_like=True, tag="a", gc=False):
    """Ask a transaction's coordinator shard which branch to execute for the lock on ``shard``. This is not logged.

    Outcome: Done(Branch), Done(None) if the transaction is still undecided, or WrongGroup. If a commit has a stamp, it
    is Done([Branch, stamp]).
    """

    id: TransactionId
    shard: int
    token: int


CommitStep = LockPart | FinishPart | Decide | Conclude | Forget | AskHome


class CommitSteps(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="t"):
    """A batch of two-phase commit steps of the same type. Result: an Outcome for each step.

    A batch of AskHome steps is a query. Any other batch is a log command.

    Attributes:
        seconds: how long the leader may delay its response to LockParts while none of them can be locked.
        is_probe: unused.
        explains: unused here. Without it, a server of 0.5.0 answers LOCKED instead of ``contended``.
        age: how long the transactions of the LockParts have already waited at their coordinator shard.
        seconds_left: the time until the first of these transactions must be decided, or 0 if that is not known.
    """

    steps: Annotated[tuple[CommitStep, ...], msgspec.Meta(min_length=1, max_length=BATCH_STEPS_MAX)]
    cluster: str = ""
    seconds: float = 0.0
    is_probe: bool = False
    explains: bool = False
    age: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    seconds_left: Annotated[float, msgspec.Meta(ge=0)] = 0.0


class LockWait(NamedTuple):
    """How a LockPart waits in the lock queue. The fields are as in CommitSteps."""

    seconds: float = 0.0
    age: float = 0.0
    seconds_left: float = 0.0


NO_WAIT: Final = LockWait()


def contended(key: str, contenders: int) -> ErrorOutcome:
    """Return the outcome for a LockPart that must wait for a key that ``contenders`` transactions want."""
    return ErrorOutcome(CONTENDED, f"{contenders} {key}")


def contention_in(outcome: object) -> tuple[str, int] | None:
    """Return the (key, contenders) of an outcome that ``contended`` created, or None for any other outcome."""
    if not isinstance(outcome, ErrorOutcome) or outcome.error != CONTENDED:
        return None
    contenders, _, key = outcome.text.partition(" ")
    return key, int(contenders)


# ── rows ───────────────────────────────────────────────────────────────────────────────────────────


class Begun(msgspec.Struct, frozen=True, array_like=True, tag="open", gc=False):
    """The record of an undecided transaction, stored in its coordinator shard.

    ``digest`` is the hash of the request, which the session uses to recognize retries.
    """

    transaction: bytes
    caller: str
    digest: int


class Decided(msgspec.Struct, frozen=True, array_like=True, tag="decided", gc=False):
    """The record of a decided transaction, stored in its coordinator shard.

    ``tokens`` identifies the locks that may not have been released yet.
    """

    tokens: Tokens
    branch: Branch
    stamp: int = 0


class DecidedBatch(msgspec.Struct, frozen=True, array_like=True, tag="batch", gc=False):
    """The record of a batch that has committed, stored in its home shard until all its locks are released.

    Attributes:
        branches: the branch of each transaction that has taken effect, by its position in the batch.
    """

    tokens: Tokens
    branches: dict[int, Branch]
    stamp: int = 0


class BatchFence(msgspec.Struct, frozen=True, array_like=True, tag="fence", gc=False):
    """The number that a batch's ID must contain for the batch to commit in this shard. It is 0 until it is stored."""

    number: int


CoordinatorRow = Begun | Decided | DecidedBatch | BatchFence


class ShardPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The conditions and steps that one transaction of a batch has in one shard. ``caller`` is as in LockPart."""

    position: int
    transaction: Transaction
    caller: str


class LockedPart(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The stored record of the lock that a transaction or a batch holds in one shard.

    Attributes:
        part: an encoded Transaction with the conditions and steps of this shard. It is empty for a batch.
        leases: the leases that the keys had when they were locked.
        parts: for a batch, its transactions in order.
    """

    token: int
    part: bytes
    caller: str
    leases: tuple[int, ...]
    parts: tuple[ShardPart, ...] = ()


# ── requests of clients ────────────────────────────────────────────────────────────────────────────


class ReadDecisions(msgspec.Struct, frozen=True, array_like=True, tag="rd"):
    """Read the results of transactions that were Undecided. Result: an Outcome for each.

    Each outcome is the stored result, Undecided, or WrongGroup. After WrongGroup, the operation must be resent.

    Attributes:
        seconds: how soon each transaction must be decided for the client to receive the result. May be empty.
    """

    ids: Annotated[tuple[TransactionId, ...], msgspec.Meta(min_length=1, max_length=BATCH_STEPS_MAX)]
    caller: str = ""
    cluster: str = ""
    seconds: tuple[float, ...] = ()


_Keys = Annotated[tuple[str, ...], msgspec.Meta(max_length=TURN_KEYS_MAX)]
_Ranges = Annotated[tuple[tuple[str, str], ...], msgspec.Meta(max_length=TURN_RANGES_MAX)]


class TakeTurn(msgspec.Struct, frozen=True, array_like=True):
    """Ask a leader for a turn: a brief reservation of some keys, during which other writes to them wait.

    The request is not logged (replica/handlers/turns). The outcome is Done(whether the request had to wait for another
    turn) or OVERLOADED_TURN if the turn is granted, and Done(None) if it is not. After LOCKED or ``contended``, the
    client must ask again.

    Attributes:
        number: a random ID for the turn. It is the same in all requests of one attempt, including the commit.
        seconds: how long the turn may last; 0 ends it.
        age: seconds since the call began. The oldest call gets the next turn.
        delays_locks: whether the locks of two-phase commit wait too.
        read, written: what the attempt reads, and what it writes. Others may share a turn on a key that it only reads.
        read_ranges, written_ranges: the ranges that the attempt scans. If it also writes to one, that is in
            ``written_ranges``.
    """

    number: int
    seconds: float = 0.0
    age: float = 0.0
    delays_locks: bool = True
    read: _Keys = ()
    written: _Keys = ()
    read_ranges: _Ranges = ()
    written_ranges: _Ranges = ()


WaitKind = Literal["write", "read", "decisions", "scan", "turn"]


class WaitRequest(msgspec.Struct, frozen=True, array_like=True):
    """A long poll that resends calls whose outcome was LOCKED or Undecided.

    The leader responds as soon as it can answer one of the calls.

    Attributes:
        body: an encoded Write, Read, ReadDecisions, TakeTurn or query of KV_SCAN, as ``kind`` says.
        seconds: how long the leader may hold the request, up to LOCK_POLL_SECONDS.
        caller: replaces the caller in the body.
        seconds_left: the time until the first of its calls times out, or 0 if that is not known.
    """

    kind: WaitKind
    body: bytes
    seconds: float
    caller: str = ""
    seconds_left: float = 0.0


VOTES: Codec[Vote] = Codec(Vote)
DECISION_READS: Codec[ReadDecisions] = Codec(ReadDecisions, 1 << 20)
TURNS: Codec[TakeTurn] = Codec(TakeTurn, COMMAND_BYTES_MAX)
WAIT_REQUESTS: Codec[WaitRequest] = Codec(WaitRequest, COMMAND_BYTES_MAX + (1 << 12))
