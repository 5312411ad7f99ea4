"""Computes a group's votes on the parts of a batch. Only the leader does this, after the parts were locked.

Several parts may use the same key. Each is evaluated as if the earlier ones had taken the branch that this group's keys
suggest, and its vote names the parts that it depends on. The coordinator discards a vote whose assumption was wrong.
"""

from collections.abc import Mapping, Sequence

from twisted_kv.state_machine.batch_commands import BatchId, GroupVotes, PartVote
from twisted_kv.state_machine.group.batches import Batches, LockedBatch
from twisted_kv.state_machine.keys.footprints import Footprint, FootprintSet, access_of
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import STEP_WORK, Work
from twisted_kv.state_machine.transactions import READ_STEP, Condition, Step


def vote_in_order(
    batches: Batches, batch: BatchId, locked: LockedBatch, bytes_max: int
) -> Work[tuple[GroupVotes, list[int]]]:
    """Return the votes, and the positions of the parts whose results alone exceed ``bytes_max``.

    A part gets no vote if its results do not fit, if they cannot be predicted, or if one of its locks is gone.
    """
    keys_of = _still_locked(batches, batch, locked.tokens)
    votes: dict[int, PartVote] = {}
    too_large, bytes_left, earlier = [], bytes_max, _EarlierWrites()
    for part, shards in locked.parts:
        yield STEP_WORK
        tables = {key: keys_of[shard] for key, shard in shards.items() if shard in keys_of}
        steps = part.transaction.outer_parts
        if len(tables) < len(shards) or (after := earlier.find_writers(steps, tables)) is None:
            continue
        trial = yield from batches.try_part(part.transaction, tables, part.caller, earlier.records)
        if trial.size > bytes_max:
            too_large.append(part.position)
        elif trial.size <= bytes_left:
            bytes_left -= trial.size
            votes[part.position] = PartVote(trial.holds, trial.branches[0], trial.branches[1], after)
            earlier.add(part.position, steps, trial.changes[not trial.holds])
    return GroupVotes(tuple(locked.tokens.items()), votes), too_large


def _still_locked(batches: Batches, batch: BatchId, tokens: Mapping[int, int]) -> dict[int, KeyTable]:
    """Return the tables that still have these locks, and that no long command has reserved."""
    tables = {}
    for shard, token in tokens.items():
        contents = None if shard in batches.shard_table.held else batches.served(shard)
        if contents is not None and (lock := contents.keys.locks.rows.get(batch)) is not None and lock.token == token:
            tables[shard] = contents.keys
    return tables


class _EarlierWrites:
    """What the parts with a vote may write.

    Attributes:
        records: the records that they store if each takes its assumed branch. Their revisions are lower bounds.
    """

    def __init__(self) -> None:
        self.records: dict[str, Value | None] = {}
        self._last_writers: dict[str, int] = {}
        # The writes of parts with ranges or leases. No later part may depend on them.
        self._opaque: FootprintSet | None = None

    def find_writers(self, steps: Sequence[Condition | Step], tables: Mapping[str, KeyTable]) -> tuple[int, ...] | None:
        """Return the positions of the parts that a part depends on, or None if its results cannot be predicted."""
        if self._opaque is not None and self._opaque.overlaps(access_of(steps).used):
            return None
        after: dict[int, None] = {}
        for step in steps:
            if step.end is not None:
                if any(step.key <= key < step.end for key in self._last_writers):
                    return None
            elif (writer := self._last_writers.get(step.key)) is not None:
                if not _can_follow(step, tables[step.key].revision):
                    return None
                after[writer] = None
        return tuple(after)

    def add(self, position: int, steps: Sequence[Condition | Step], changed: Mapping[str, Value | None]) -> None:
        """Add a part that has got a vote. ``changed`` has the records of its assumed branch."""
        self.records.update(changed)
        for step in steps:
            if type(step) is Step and step.verb != READ_STEP:
                self._last_writers[step.key] = position
                if step.end is not None or step.lease:
                    self._opaque = self._opaque or FootprintSet()
                    self._opaque.add(Footprint((step.lease,), () if step.end is None else [(step.key, step.end)]))


def _can_follow(step: Condition | Step, revision: int) -> bool:
    """Return whether the result is known if the key has been changed at some unknown revision after ``revision``."""
    if isinstance(step, Step):
        return step.verb != READ_STEP and not step.tells_old and not step.lease
    return step.fact != "lease" and (step.fact not in ("revision", "created") or step.number <= revision)
