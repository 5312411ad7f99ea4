"""The access to a group's shards that all cross-shard transactions need, however they are committed."""

from collections.abc import Callable, Iterable, Mapping, MutableMapping
from typing import Final

from msgspec.structs import replace

from twisted_kv.state_machine.commands import ErrorOutcome, WrongGroup
from twisted_kv.state_machine.commit_commands import BranchResults
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.key_shards import shard_of, shards_of
from twisted_kv.state_machine.keys.footprints import Footprint, access_of
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.leases import End
from twisted_kv.state_machine.keys.transaction_execution import NO_CHANGES, Effect, Trial, try_part
from twisted_kv.state_machine.large_dict import with_room
from twisted_kv.state_machine.replay.old_levels import shares_locks
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.slices import KEY_WORK, PASS_WORK, Work
from twisted_kv.state_machine.transactions import Step, Transaction

_HASHED_AT_ONCE: Final = 2000


class ServedShards:
    """The base class of the handlers for cross-shard transactions.

    Args:
        wrong_group: returns the outcome for a shard that is not served here.
    """

    def __init__(self, shard_table: ShardTable, group_state: GroupState, wrong_group: Callable[[int], WrongGroup]):
        self.shard_table = shard_table
        self.group_state = group_state
        self._not_served = wrong_group

    @property
    def value_bytes_max(self) -> int:
        """The size limit of a value."""
        return self.group_state.applied.configuration.value_bytes_max

    @property
    def level(self) -> int:
        """The group's feature level."""
        return self.group_state.levels.level

    @property
    def locked(self) -> int:
        """The group's ``lock_count``, which batches and stepwise commit share."""
        return self.shard_table.lock_count

    @locked.setter
    def locked(self, count: int) -> None:
        self.shard_table.lock_count = count

    def shards_of(self, transaction: Transaction) -> Work[dict[str, int]]:
        """Return the shard of each key of a cross-shard transaction."""
        parts = transaction.outer_parts
        shards: dict[str, int] = {}
        for first in range(0, len(parts), _HASHED_AT_ONCE):
            keys = [part.key for part in parts[first : first + _HASHED_AT_ONCE]]
            shards.update(zip(keys, shards_of(keys, len(self.group_state.applied.configuration.shards)), strict=True))
            yield len(keys) * PASS_WORK
        return shards

    def wrong_group(self, shard: int) -> WrongGroup:
        """Return the outcome for a shard that is not served here."""
        return replace(self._not_served(shard), shard=shard)

    def served(self, shard: int) -> Shard | None:
        """Return a served shard's contents, or None."""
        copy = self.shard_table.serving.get(shard)
        return None if copy is None else copy.contents

    def served_unchecked(self, shard: int) -> Shard | None:
        """Return a served shard's contents, or None, even while a long-running command has reserved the shard.

        Use this only to read locks, open transactions and stored results.
        """
        copy = self.shard_table.serving.get(shard)
        return None if copy is None else copy.unchecked

    def tables_of(self, transaction: Transaction) -> Work[dict[str, KeyTable] | WrongGroup]:
        """Return the table of each key of a transaction, or the outcome for a shard that is not served here."""
        shards = yield from self.shards_of(transaction)
        serving = self.shard_table.serving
        tables: dict[str, KeyTable] = {}
        for key, shard in shards.items():
            if shard not in serving:
                return self.wrong_group(shard)
            tables[key] = serving[shard].contents.keys
        return tables

    def store(self, effect: Effect) -> Work[None]:
        """Store a transaction's changes. All the changes within one shard get the same revision."""
        count, large_keys = len(self.group_state.applied.configuration.shards), self.shard_table.settings.large_keys
        changed: dict[int, MutableMapping[str, Value | None]] = {}
        ends: dict[int, MutableMapping[str, End]] = {}
        for key, record in effect.changed.items():
            shard = shard_of(key, count)
            if shard not in changed:
                changed[shard], ends[shard] = {}, {}
            changed[shard] = with_room(changed[shard], 1, large_keys)
            ends[shard] = with_room(ends[shard], 1, large_keys)
            changed[shard][key] = record
            if key in effect.ends:
                ends[shard][key] = effect.ends[key]
            yield 2 * KEY_WORK
        for shard, records in changed.items():
            yield from self.shard_table.serving[shard].contents.change_keys(records, ends[shard])

    def try_part(
        self,
        part: Transaction,
        tables: Mapping[str, KeyTable],
        caller: str,
        assumed: Mapping[str, Value | None] = NO_CHANGES,
    ) -> Work[Trial]:
        """Evaluate a locked part for its vote. A full group can refuse it only now: a decided part must finish."""
        trial = yield from try_part(part, tables, self.value_bytes_max, caller, self.level, assumed)
        if self.group_state.limits is not None:
            for index, steps in enumerate((part.then, part.otherwise)):
                if refusal := self.refuse_growth(steps, trial.changes[index], tables, assumed):
                    trial.branches[index], trial.changes[index] = BranchResults((), refusal), NO_CHANGES
        return trial

    def refuse_growth(
        self,
        steps: tuple[Step, ...],
        changed: Mapping[str, Value | None],
        tables: Mapping[str, KeyTable],
        assumed: Mapping[str, Value | None] = NO_CHANGES,
    ) -> ErrorOutcome | None:
        """Return the refusal of the changes that some steps make, if the group is full or a quota is exhausted."""
        if (limits := self.group_state.limits) is None:
            return None

        def record_of(key: str) -> Value | None:
            return assumed[key] if key in assumed else tables[key].record(key)

        return limits.refuse_changes(Transaction((), steps), changed, record_of, self.level)

    def leases_to_lock(self, keys: KeyTable, part: Transaction) -> Work[tuple[int, ...] | None]:
        """Return the leases that a new lock for a part in one shard must cover, or None if the part must wait."""
        steps = part.outer_parts
        if not keys.leases.entries and not keys.locks.may_block(steps):
            return ()
        yield 2 * len(steps) * PASS_WORK
        access = access_of(steps)
        if keys.locks.blocks(access, self.level):
            return None
        leases = yield from _leases_of(keys, access.used)
        if not shares_locks(self.level):
            return None if keys.locks.locked.overlaps(Footprint(leases)) else leases
        return None if (yield from _prolongs_overdue(keys, access.used, leases)) else leases


def is_blocked(transaction: Transaction, tables: Mapping[str, KeyTable], level: int) -> Work[bool]:
    """Return whether a transaction must wait for a lock. ``tables`` has the table of each key to check."""
    if locks := {key: keys.locks for key, keys in tables.items() if keys.locks.rows}:
        for table, part in transaction.split(locks).items():
            steps = part.outer_parts
            yield 2 * len(steps) * PASS_WORK
            if table.may_block(steps) and table.blocks(access_of(steps), level):
                return True
    return False


def _prolongs_overdue(keys: KeyTable, footprint: Footprint, leases: Iterable[int]) -> Work[bool]:
    """Return whether a new shared lock would delay the expiry of a key or lease that is already overdue.

    An overdue key or lease expires as soon as it is unlocked. Without this check, overlapping readers could keep it
    alive forever.
    """
    locked = keys.locks.locked
    if not keys.locks.rows or not keys.expiries.entries:
        return False
    if any(lease in locked and keys.leases.is_overdue(str(lease)) for lease in leases):
        return True
    return bool((yield from keys.find_expiring(footprint, lambda key: keys.expiries.is_overdue(key) and key in locked)))


def _leases_of(keys: KeyTable, footprint: Footprint) -> Work[tuple[int, ...]]:
    """Return the leases of the keys being locked. They are locked too, because ending a lease deletes its keys."""
    if not keys.leases.entries:
        return ()
    leases = yield from keys.find_expiring(footprint, keys.expiries.lease_of)
    return tuple(sorted(set(leases)))
