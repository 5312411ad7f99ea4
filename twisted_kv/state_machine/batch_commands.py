"""The commands that commit cross-group transactions in batches (docs/internals/two-phase-commit.md).

A leader sends each other group one ExchangeBatch, which locks that group's parts of all the transactions in a batch. It
then logs one CommitBatch with the votes. The locks are released by a Finish in its next ExchangeBatch.

Nothing is stored about a batch before it commits. So that a lock is not kept forever, its holder can force a decision
with ResolveBatch. The decision is stored in the batch's *home shard*, which is one of the coordinating group's shards.
"""

from typing import Final, Literal

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import COMMAND_BYTES_MAX
from twisted_kv.state_machine.commit_commands import Branch, BranchResults, CommitSteps, Stamp, Tokens, TransactionId
from twisted_kv.state_machine.outcomes import ErrorOutcome
from twisted_kv.state_machine.transactions import Transaction
from twisted_kv.state_machine.write_operation import Operation

BatchId = TransactionId
"""The home shard, a negative number that contains the shard's fence when the batch began, and a random number."""
NO_BATCH: Final[BatchId] = (0, -1, 0)
NO_TOKEN: Final = 0
"""The token of no lock, since revisions begin at 1. A Finish with it releases a lock without executing anything."""


def make_batch_id(home: int, fence: int, number: int) -> BatchId:
    """Return the ID of a batch. It cannot equal a transaction's, because sessions have positive numbers.

    >>> fence_in(make_batch_id(7, 2, 12345)), is_batch(make_batch_id(7, 0, 1)), is_batch((7, 1, 1))
    (2, True, False)
    """
    return home, -1 - fence, number


def fence_in(batch: BatchId) -> int:
    """Return the fence that a batch needs in order to commit."""
    return -1 - batch[1]


def is_batch(id_: TransactionId) -> bool:
    """Return whether the ID of a lock or a record belongs to a batch."""
    return id_[1] < 0


def fence_id(home: int) -> TransactionId:
    """Return the ID of the row that stores a shard's fence."""
    return home, 0, 0


class BatchPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The conditions and steps that one transaction of a batch has in one group.

    Only the first three fields affect the state. The others decide conflicts (replica/handlers/part_gate).

    Attributes:
        position: the transaction's number within its batch. Lower numbers take effect first.
        birth: the logical time at which the transaction reached its coordinator (replica/handlers/intents).
        age: the seconds since then.
        turn: as in ``QueuedCall``.
        is_late: whether it has waited for turns as long as it can.
    """

    position: int
    transaction: Transaction
    caller: str
    birth: int = 0
    age: float = 0.0
    turn: int = 0
    is_late: bool = False


class Intent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The keys that a refused transaction will ask for again. ``birth`` and ``age`` are as in BatchPart."""

    birth: int
    age: float
    used: tuple[str | int, ...]
    written: tuple[str | int, ...]
    used_ranges: tuple[tuple[str, str | None], ...]
    written_ranges: tuple[tuple[str, str | None], ...]


class Finish(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Release a batch's locks in the shards of ``tokens``. A lock with the given token first executes ``branches``."""

    batch: BatchId
    tokens: Tokens
    branches: dict[int, Branch]
    stamp: Stamp = 0


class ExchangeBatch(msgspec.Struct, frozen=True, array_like=True, tag="n"):
    """Finish earlier batches, and then lock each part of a new one whose keys no other batch or transaction has locked.

    The leader answers with Done(encoded Exchanged), followed by a WrongGroup for each shard that is not served here. It
    logs only the first three fields.

    Attributes:
        coordinator: the sender's gid.
        time: the sender's logical time.
        intents: the sender's intents in this group, oldest first. They replace its earlier ones.
        vote_bytes: the size limit of the results in all votes together.
    """

    finishes: tuple[Finish, ...] = ()
    batch: BatchId = NO_BATCH
    parts: tuple[BatchPart, ...] = ()
    cluster: str = ""
    coordinator: int = 0
    time: int = 0
    intents: tuple[Intent, ...] = ()
    vote_bytes: int = 0


class PartVote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The results that a part would have in each branch, as in Vote.

    Attributes:
        after: the positions of the earlier parts whose writes this vote has assumed. It is valid only if their votes
            are valid, and each of them takes its ``assumed_branch``.
    """

    holds: bool
    then: BranchResults
    otherwise: BranchResults
    after: tuple[int, ...] = ()

    @property
    def assumed_branch(self) -> Branch:
        """The branch that the transaction takes unless its keys in another group decide differently."""
        if (self.then if self.holds else self.otherwise).refusal is not None:
            return "abort"
        return "then" if self.holds else "otherwise"


class GroupVotes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The locks that a batch has in one group, and the votes on its parts there, by position."""

    tokens: Tokens = ()
    votes: dict[int, PartVote] = {}


class Obstacle(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a part has no vote.

    Attributes:
        kind: one of the following:

            - "busy": other calls go first, and will soon be done.
            - "blocked": the keys are unavailable for an unknown time.
            - "held": a long command has reserved one of its shards.
            - "moving": a shard is not served here.
            - "long": the part is too much work for a batch, or its results are too large.
        key: one of the keys that other calls use, or "".
    """

    kind: Literal["busy", "blocked", "held", "moving", "long"]
    key: str = ""


class Exchanged(msgspec.Struct, frozen=True, array_like=True):
    """The answer to an ExchangeBatch. A part with neither a vote nor an obstacle only needs another batch."""

    locked: GroupVotes
    obstacles: dict[int, Obstacle]
    time: int


class BatchedTransaction(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transaction in a CommitBatch. If it has a ``refusal``, that becomes its result, unless it already has one."""

    position: int
    operation: Operation
    caller: str
    refusal: ErrorOutcome | None = None


class CommitBatch(msgspec.Struct, frozen=True, array_like=True, tag="j"):
    """Decide transactions in order, execute their steps in this group, and store their results in their sessions.

    A transaction stays undecided if it lacks a valid vote, or if one of its keys here is locked. All votes are invalid
    if the home shard is not served here, or if its fence has been raised.

    Result: Committed (state_machine/group/batches).

    Attributes:
        forgotten: earlier batches that have no locks left, and whose records are deleted.
        stamp: the highest stamp of the votes and of the clients.
    """

    batch: BatchId = NO_BATCH
    groups: tuple[GroupVotes, ...] = ()
    candidates: tuple[BatchedTransaction, ...] = ()
    forgotten: tuple[BatchId, ...] = ()
    stamp: Stamp = 0


class ResolveBatch(msgspec.Struct, frozen=True, array_like=True, tag="R"):
    """Return the decision of a batch. If it has none, raise its home shard's fence, so that it never gets one.

    Result: a tuple with Done(encoded Finish) or WrongGroup. The leader answers Done(None) while the batch is running.
    """

    batch: BatchId
    cluster: str = ""


GroupRequest = CommitSteps | ExchangeBatch | ResolveBatch
"""What one group asks of another."""

GROUP_REQUESTS: Codec[GroupRequest] = Codec(GroupRequest, COMMAND_BYTES_MAX)
EXCHANGE_ANSWERS: Codec[Exchanged] = Codec(Exchanged)
FINISHES: Codec[Finish] = Codec(Finish)
