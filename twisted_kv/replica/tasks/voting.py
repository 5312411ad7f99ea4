"""A leader's in-memory state for one open transaction of stepwise commit (replica/tasks/stepwise_coordinator)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from twisted_kv.state_machine.commit_commands import Begun, LockPart, Tokens, TransactionId, Vote
from twisted_kv.state_machine.slices import PASS_WORK, Work
from twisted_kv.state_machine.transactions import Transaction, encode_in_turn, turn_of


class Voted(NamedTuple):
    """A summary of a transaction's voting, for the list of slow requests.

    Attributes:
        caller: the user who sent the transaction.
        seconds: the time from its Begin to its decision, as far as this leader saw it.
        gid: the group of ``locked_key``, or else the one for which it waited longest.
        locked_key: a key of the transaction that others had locked, or None if it waited only for responses.
        is_held: whether its first request is still waiting for the result.
    """

    id: TransactionId
    caller: str
    seconds: float
    gid: int
    locked_key: str | None
    is_held: bool = False


@dataclass(slots=True, eq=False)
class Voting:
    """The progress of an open transaction.

    Attributes:
        shards: the shard of each key.
        extra_seconds: the time added to each timeout for the transaction's size and for ``--round-trip-ms``.
        advanced_at: when it last made progress.
        deadline: the last moment at which an abort still reaches its client in time.
        votes: for each shard, the vote of the group that serves it.
        steps: the step that locks each group's part, by the tuple of that group's shards.
        waits_for: the group that has been asked, and why it has not voted yet. None while no group is being asked.
        locked_key: the last key for which it had to wait.
        waited: the total time that the transaction has waited for each group, by gid.
        on_end: the functions that respond to the requests for its result.
    """

    id: TransactionId
    row: Begun
    transaction: Transaction
    shards: dict[str, int]
    extra_seconds: float
    began: float
    advanced_at: float = inf
    abort_at: float = inf
    deadline: float = inf
    votes: dict[int, Vote] = field(default_factory=dict)
    steps: dict[tuple[int, ...], LockPart] = field(default_factory=dict)
    waits_for: tuple[int, str] | None = None
    locked_key: str | None = None
    waited: dict[int, float] = field(default_factory=dict)
    on_end: list[Callable[[], None]] = field(default_factory=list)

    @property
    def tokens(self) -> Tokens:
        return tuple(sorted({token for vote in self.votes.values() for token in vote.tokens}))

    def advance(self, now: float, seconds: float) -> None:
        """Record progress, and allow ``seconds`` plus ``extra_seconds`` for the next step."""
        self.advanced_at, self.abort_at = now, now + seconds + self.extra_seconds

    def divide(self, groups: Sequence[tuple[int, ...]]) -> Work[None]:
        """Split the transaction into one part for each of these sets of shards, and prepare their ``steps``."""
        row = self.row
        if len(groups) == 1 and not self.votes:
            self.steps = {groups[0]: LockPart(self.id, row.transaction, row.caller)}
            return
        targets = {shard: number for number, shards in enumerate(groups) for shard in shards}
        yield len(self.shards) * PASS_WORK
        parts = self.transaction.split({key: targets[shard] for key, shard in self.shards.items() if shard in targets})
        self.steps, turn = {}, turn_of(row.transaction)
        for number, part in parts.items():
            yield len(part.outer_parts) * PASS_WORK
            self.steps[groups[number]] = LockPart(self.id, encode_in_turn(part, turn), row.caller)
