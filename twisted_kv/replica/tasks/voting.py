"""A coordinator's in-memory state for one open transaction (replica/tasks/coordinator)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from twisted_kv.state_machine.abort_reasons import KEY_IS_LOCKED
from twisted_kv.state_machine.commit_commands import Begun, LockPart, Tokens, TransactionId, Vote
from twisted_kv.state_machine.keys.footprints import Footprint
from twisted_kv.state_machine.slices import PASS_WORK, Work
from twisted_kv.state_machine.transactions import Hints, Transaction, encode_in_turn

WAITS_FOR_LOCK: Final = KEY_IS_LOCKED + "them"
"""The reason in ``Voting.waits_for`` if a group has not voted because of a lock."""


@dataclass(slots=True, eq=False)
class Voting:
    """The progress of an open transaction.

    Attributes:
        shards: the shard of each key.
        extra_seconds: the time added to each timeout for the transaction's size and for ``--round-trip-ms``.
        written: the keys that the transaction may write. This is filled in only for a small transaction.
        blind: the ``written`` keys that have no equality condition (see ``blind_writes``).
        concludes: whether the coordinating group reserves its own keys in memory and executes its steps with the
            decision (Conclude), instead of logging a lock.
        may_ask_all: whether the groups may still be asked in parallel. Only a small transaction's first attempt may.
        has_asked_all: whether they were.
        reserved, reserved_keys: the shards of that reservation, and the number of keys that it visits.
        advanced_at: when it last made progress.
        deadline: the last moment at which an abort still reaches its client in time.
        votes: for each shard, the vote of the group that serves it.
        parts: each group's conditions and steps, by the tuple of that group's shards.
        waits_for: for each group that has been asked, the reason why it has not voted yet.
        locked_key: the last key for which it had to wait.
        contenders: how many transactions have ``blind_writes`` to that key, according to its group.
        is_queued: whether it waits in the queue of that key.
        abort_text: the reason for its abort if it has given up in that queue; otherwise "".
        queues_left: how many more times the transaction may wait in a queue. Without this limit, it could alternate
            between two keys forever.
        probed: the groups whose probe has succeeded.
        vote_seconds: the duration of each vote that did not wait in a queue.
        waited: the total time that the transaction has waited for each group, by gid.
        on_end: the functions that respond to the requests for its result.
    """

    id: TransactionId
    row: Begun
    transaction: Transaction
    hints: Hints
    shards: dict[str, int]
    extra_seconds: float
    began: float
    written: Sequence[str] = ()
    blind: Footprint = field(default_factory=Footprint)
    concludes: bool = False
    may_ask_all: bool = False
    has_asked_all: bool = False
    reserved: tuple[int, ...] = ()
    reserved_keys: int = 0
    advanced_at: float = inf
    abort_at: float = inf
    deadline: float = inf
    votes: dict[int, Vote] = field(default_factory=dict)
    vote_bytes: int = 0
    parts: dict[tuple[int, ...], Transaction] = field(default_factory=dict)
    waits_for: dict[int, str] = field(default_factory=dict)
    locked_key: str | None = None
    contenders: int = 0
    is_queued: bool = False
    abort_text: str = ""
    queues_left: int = 2
    probed: set[int] = field(default_factory=set)
    vote_seconds: list[float] = field(default_factory=list)
    waited: dict[int, float] = field(default_factory=dict)
    on_end: list[Callable[[], None]] = field(default_factory=list)
    _steps: dict[tuple[int, ...], LockPart] = field(default_factory=dict)

    @property
    def tokens(self) -> Tokens:
        return tuple(sorted({token for vote in self.votes.values() for token in vote.tokens}))

    @property
    def own_key(self) -> str:
        """A key in the coordinator shard. A redirect to it keeps the same coordinator."""
        return min(self.shards, key=lambda key: self.shards[key] != self.id[0])

    @property
    def holds_keys(self) -> bool:
        """Whether the transaction has locked or reserved keys, so that other calls may be waiting for it."""
        return bool(self.votes or self.reserved)

    @property
    def has_met_lock(self) -> bool:
        return self.locked_key is not None or WAITS_FOR_LOCK in self.waits_for.values()

    def advance(self, now: float, seconds: float) -> None:
        """Record progress, and allow ``seconds`` plus ``extra_seconds`` for the next step."""
        self.advanced_at, self.abort_at = now, now + seconds + self.extra_seconds

    def divide(self, groups: Sequence[tuple[int, ...]]) -> Work[None]:
        """Split the transaction into one part for each of these sets of shards, and prepare their LockPart steps."""
        row = self.row
        if len(groups) == 1 and not self.holds_keys:
            self.parts = {groups[0]: self.transaction}
            self._steps = {groups[0]: LockPart(self.id, row.transaction, row.caller)}
            return
        targets = {shard: number for number, shards in enumerate(groups) for shard in shards}
        yield len(self.shards) * PASS_WORK
        parts = self.transaction.split({key: targets[shard] for key, shard in self.shards.items() if shard in targets})
        self.parts, self._steps = {}, {}
        for number, part in parts.items():
            yield (len(part.when) + len(part.then) + len(part.otherwise)) * PASS_WORK
            self.parts[groups[number]] = part
            self._steps[groups[number]] = LockPart(self.id, encode_in_turn(part, self.hints.turn), row.caller)

    def step_for(self, shards: tuple[int, ...]) -> LockPart:
        """Return the step that locks one of ``parts``."""
        return self._steps[shards]

    def is_slow_in_order(self, groups_left: int, seconds_max: float) -> bool:
        """Return whether asking the remaining groups one at a time would take longer than ``seconds_max``.

        The estimate uses the second-fastest vote so far.
        """
        seconds = sorted(self.vote_seconds)
        return len(seconds) > 2 and groups_left > 1 and groups_left * seconds[1] > seconds_max
