"""Validates the operations of a write that can affect several keys, and records what group_writes needs to know."""

from collections.abc import Iterable
from itertools import compress
from typing import Final, NamedTuple

from msgspec.structs import replace

from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.replica.handlers.deletion_counts import DeletedKeys, Deletion, may_delete_many
from twisted_kv.replica.handlers.group_base import IGroupMachine
from twisted_kv.state_machine.bulk_writes import check_bulk_write
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    ErrorOutcome,
    Write,
)
from twisted_kv.state_machine.group.extents import Extent, extent_of, extent_of_jobs
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.keys.transaction_checks import check_steps
from twisted_kv.state_machine.operations import CHANGE_JOB, WRITE_BULK
from twisted_kv.state_machine.settings import MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, Work
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACTION_VERBS,
    Transaction,
)

COMPOSITE_VERBS: Final = TRANSACTION_VERBS | {CHANGE_JOB, CHANGE_LEASE, WRITE_BULK}
"""The operations that need ``check_composite``."""


class CheckedWrite(NamedTuple):
    """A valid batch of writes.

    Attributes:
        body: the encoded command.
        extents: the estimated work of each operation, by its index in the batch. Operations on a single key are
            omitted.
        deletions: for each operation that may delete many keys, by index, its decoded value or its lease's key count.
        has_delete: whether the batch may contain the deletion of a single key.
        cross_shard: the decoded cross-shard transactions, by index.
    """

    command: Write
    body: bytes
    extents: dict[int, Extent]
    caller: Caller | None
    deletions: dict[int, Deletion]
    has_delete: bool
    cross_shard: dict[int, Transaction]

    def keys_of(self, index: int) -> int:
        """Return the number of keys that an operation visits, as far as they have been counted."""
        return self.extents[index].keys if index in self.extents else 0

    def part(self, is_kept: Iterable[bool]) -> CheckedWrite:
        """Return a batch of the operations for which ``is_kept`` is true."""
        kept = [*compress(range(len(self.command.operations)), is_kept)]
        command = replace(self.command, operations=tuple([self.command.operations[index] for index in kept]))
        is_whole = len(command.operations) == len(self.command.operations)
        body = self.body if is_whole else GROUP_COMMANDS.encode(command)
        extents, deletions = _renumber(self.extents, kept), _renumber(self.deletions, kept)
        cross_shard = _renumber(self.cross_shard, kept)
        return CheckedWrite(command, body, extents, self.caller, deletions, self.has_delete, cross_shard)


def _renumber[T](by_index: dict[int, T], kept: list[int]) -> dict[int, T]:
    return {new: by_index[old] for new, old in enumerate(kept) if old in by_index} if by_index else {}


def check_composite(
    write: CheckedWrite, machine: IGroupMachine, value_bytes_max: int, shards: int, settings: MachineSettings
) -> Work[ErrorOutcome | None]:
    """Validate the operations that can affect several keys, and fill in ``extents`` and ``deletions``."""
    for index, operation in enumerate(write.command.operations):
        if operation.verb == CHANGE_JOB:
            write.extents[index] = extent_of_jobs(operation.key, machine.level)
        elif operation.verb == CHANGE_LEASE:
            if (change := LEASE_CHANGES.decode(operation.value)).action == "revoke":
                count = machine.count_leased(operation.key, change.lease)
                write.extents[index] = Extent(count, [])
                if count:  # finding their common prefix would visit every key, before the write has a permit
                    write.deletions[index] = DeletedKeys(count, "", "", lease=change.lease)
        elif operation.verb == WRITE_BULK:
            bulk = check_bulk_write(operation, value_bytes_max, shards)
            if isinstance(bulk, ErrorOutcome):
                return bulk
            write.extents[index] = Extent(len(bulk.values), [])
            if None in bulk.values.values():
                write.deletions[index] = bulk
            yield len(bulk.values) * KEY_WORK + len(operation.value or "")
        elif operation.verb in TRANSACTION_VERBS:
            key = operation.key if operation.verb == TRANSACT else None
            checked = yield from check_steps(
                key, operation.value, value_bytes_max, shards, level=machine.level, settings=settings
            )
            if isinstance(checked, ErrorOutcome):
                return checked
            write.extents[index] = extent_of(checked, key)
            if key is None:
                write.cross_shard[index] = checked
            if may_delete_many(checked, write.extents[index]):
                write.deletions[index] = checked
    return None
