"""Determines how many keys an operation deleted, and under which prefix, for the log of mass deletions."""

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import REDIS_PAGE_MARK, VALUE_BYTES_CEILING
from twisted_kv.state_machine.bulk_writes import BulkWrite
from twisted_kv.state_machine.group.extents import Extent
from twisted_kv.state_machine.key_prefixes import whole_levels
from twisted_kv.state_machine.key_ranges import common_prefix, end_of_prefix
from twisted_kv.state_machine.operations import DELETE
from twisted_kv.state_machine.slices import KEY_WORK, Work
from twisted_kv.state_machine.transactions import Step, Transaction

MASS_KEYS: Final = 100
"""The minimum number of named keys that counts as a mass deletion."""


class DeletedKeys(NamedTuple):
    """A summary of a deletion, with the number of keys that it deleted.

    Attributes:
        first, last: the smallest and the largest key that it named. For a range deletion, both are the range's prefix.
        lease: the lease whose revocation deleted the keys, or 0. The names of a revoked lease's keys are unknown.
    """

    number: int
    first: str
    last: str
    is_range: bool = False
    lease: int = 0

    @property
    def prefix(self) -> str:
        """A prefix that all the keys share. A key's last segment is omitted, because it may be a secret."""
        return self.first if self.is_range else whole_levels(common_prefix(self.first, self.last + "\0"))


Deletion = Transaction | BulkWrite | DeletedKeys
"""An operation that may delete many keys. A revocation's result has no count, so its keys are counted in advance.
If the leader changes before it responds, the next one finds no keys and logs nothing."""


class _RawResult(msgspec.Struct, array_like=True):
    """The start of a TransactionResult. The old values that it may contain are not decoded."""

    succeeded: bool
    results: list[msgspec.Raw]


_RAW_RESULTS: Final[Codec[_RawResult]] = Codec(_RawResult, 2 * VALUE_BYTES_CEILING)
_decode_inner: Final = msgspec.msgpack.Decoder(_RawResult).decode
_decode_deleted: Final = msgspec.msgpack.Decoder(bool | int | list[msgspec.Raw] | None).decode


def may_delete_many(transaction: Transaction, extent: Extent) -> bool:
    """Return whether a transaction deletes a range, or at least MASS_KEYS named keys."""
    if not extent.ranges and extent.keys < MASS_KEYS:
        return False
    ends = [part.end for part in transaction.parts() if type(part) is Step and part.verb == DELETE]
    return len(ends) >= MASS_KEYS or any(ends)


def deleted_by_bulk(bulk: BulkWrite, count: int) -> list[DeletedKeys]:
    """Describe the keys that a bulk write deleted, given its result."""
    return deleted_by_name([key for key, value in bulk.values.items() if value is None], count)


def deleted_by_name(keys: Collection[str], count: int) -> list[DeletedKeys]:
    """Describe the deletion of ``count`` of these keys, ignoring the routinely deleted pages of Redis collections."""
    keys = [key for key in keys if REDIS_PAGE_MARK not in key]
    return [DeletedKeys(min(count, len(keys)), min(keys), max(keys))] if keys and count else []


def deleted_by_transaction(transaction: Transaction, result: bytes) -> Work[list[DeletedKeys]]:
    """Describe the named keys and ranges that a transaction deleted, given its encoded result."""
    named: list[str] = []
    ranges: list[tuple[str, str]] = []
    count = 0
    for step, encoded in _executed_steps(transaction, _RAW_RESULTS.decode(result)):
        yield KEY_WORK + len(encoded)
        if step.verb == DELETE and (deleted := _decode_deleted(encoded)):
            if step.end is None:
                named.append(step.key)
            else:
                ranges.append((step.key, step.end))
                count += deleted if isinstance(deleted, int) else len(deleted)
    found = deleted_by_name(named, len(named))
    if ranges:
        start, end = min(start for start, _ in ranges), max(end for _, end in ranges)
        prefix = start if end == end_of_prefix(start) else whole_levels(common_prefix(start, end))
        found.append(DeletedKeys(count, prefix, prefix, is_range=True))
    return found


def _executed_steps(transaction: Transaction, result: _RawResult) -> Iterator[tuple[Step, msgspec.Raw]]:
    steps = transaction.then if result.succeeded else transaction.otherwise
    for step, encoded in zip(steps, result.results, strict=True):
        if step.steps is None:
            yield step, encoded
        else:
            yield from _executed_steps(step.steps, _decode_inner(encoded))
