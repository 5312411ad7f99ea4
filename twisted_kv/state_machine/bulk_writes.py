"""The bulk write operation, which puts or deletes many keys of one shard with one sequence number and one result.

A bulk write has the same effect as the individual puts and deletions in the same order. Each changed key gets its own
revision, so watches and the order of jobs are unaffected.

A bulk write is executed or rejected as a whole. After a rejection, the client retries the keys one by one
(client/calls/bulk), so this module needs no per-key rules for permissions or for a group at its memory limit.
"""

from typing import Annotated, Any, Final

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import KEY_BYTES_MAX, MIB
from twisted_kv.state_machine.commands import ErrorOutcome, Operation
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.operations import DELETE, PUT, validate_write

BULK_KEYS_MAX: Final = 1000
BULK_BYTES_MAX: Final = 2 * MIB


class BulkWrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Puts and deletions of several keys, which must all be in the same shard as the operation's key.

    Result: the number of keys that existed and were deleted.

    Attributes:
        values: key → its new value; None deletes the key.
        ttls_ms: the time to live of each key, in the same order, and 0 for none. Empty if no key expires.
    """

    values: Annotated[dict[str, Any], msgspec.Meta(max_length=BULK_KEYS_MAX)]
    ttls_ms: tuple[Annotated[int, msgspec.Meta(ge=0, le=TTL_MS_MAX)], ...] = ()


BULK_WRITES: Final[Codec[BulkWrite]] = Codec(BulkWrite, BULK_BYTES_MAX)
"""The value of an operation with the verb WRITE_BULK."""


def check_bulk_write(operation: Operation, value_bytes_max: int, shards: int) -> BulkWrite | ErrorOutcome:
    """Decode and validate a bulk write. Return the BulkWrite, or an ErrorOutcome if it must not be logged.

    ``shards`` is the number of shards in the cluster. If it is 0 (unknown), the keys' shards are not checked.
    """
    try:
        bulk = BULK_WRITES.decode(operation.value)
    except Malformed as error:
        return ErrorOutcome("BadRequest", f"not a write of many keys: {error}")
    if bulk.ttls_ms and len(bulk.ttls_ms) != len(bulk.values):
        return ErrorOutcome("BadRequest", "a write of many keys has a time to live for each key, or for none")
    for key, value in () if _is_plainly_valid(bulk.values, value_bytes_max) else bulk.values.items():
        if refused := validate_write(DELETE if value is None else PUT, key, value, value_bytes_max):
            return refused
    if shards and len({*shards_of([operation.key, *bulk.values], shards)}) > 1:
        return ErrorOutcome("BadRequest", "the keys of a write of many keys must be in one shard")
    return bulk


def _is_plainly_valid(values: dict[str, Any], value_bytes_max: int) -> bool:
    """Return True if these are puts whose keys and values are valid even if each character takes four bytes."""
    return (
        {*map(type, values.values())} <= {str, bytes}
        and "" not in values
        and 4 * max(map(len, values), default=0) <= KEY_BYTES_MAX
        and 4 * max(map(len, values.values()), default=0) <= value_bytes_max
    )
