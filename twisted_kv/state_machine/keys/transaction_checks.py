"""Validates writes and transactions before they are logged. Clients also run some of these checks before sending.

A transaction can be large, so its validation can pause (state_machine/slices).
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import KIB, VALUE_BYTES_CEILING
from twisted_kv.state_machine.commands import ErrorOutcome, Operation
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL, TOPIC_LEVEL
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag, shards_of
from twisted_kv.state_machine.keys.footprints import FootprintSet, footprint_of
from twisted_kv.state_machine.keys.jobs import check_job_change
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_MAX, TTL_MS_MAX, check_lease_change
from twisted_kv.state_machine.keys.topics import PUBLISH, is_head
from twisted_kv.state_machine.operations import (
    CHANGE_JOB,
    DELETE,
    PUT,
    RULES,
    WRITE_BULK,
    check_key,
    check_numbers,
    check_operation,
    validate_write,
)
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, finish
from twisted_kv.state_machine.transactions import (
    DEPTH_MAX,
    PARTS_MAX,
    READ_LEASE,
    READ_STEP,
    READ_VERBS,
    TRANSACTION_VERBS,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
    count_parts,
    is_in_any_shard,
)

TAGS_ADVICE: Final = "a transaction needs keys with the same tag, such as {42}/stock and {42}/cart"
_ONLY_READS: Final = ErrorOutcome("BadRequest", "this call can only read")
CROSS_SHARD: Final = "a transaction with keys of several shards"
_EMPTY: Final = ErrorOutcome("BadRequest", "a transaction needs at least one condition or step")
_TOO_DEEP: Final = ErrorOutcome("BadRequest", f"at most {DEPTH_MAX} transactions can stand within each other")
_TOO_MANY: Final = ErrorOutcome("BadRequest", f"a transaction has at most {PARTS_MAX} conditions and steps in all")
_NO_TOPICS: Final = ErrorOutcome("BadRequest", f"topics need feature level {TOPIC_LEVEL}: upgrade all servers")
_NO_HEAD: Final = ErrorOutcome("BadRequest", "the key is not the head of a topic, or the topic's name is too long")
_DECODED_AT_ONCE_BYTES: Final = 256 * KIB
"""Above this size, a transaction's conditions and steps are counted before it is decoded: it could have millions."""

_Parts = Sequence[Condition | Step]


def check_request(operation: Operation, value_bytes_max: int) -> ErrorOutcome | None:
    """Return why an operation must not be logged, or None if it may.

    A transaction's value is checked separately by ``check_steps``, and a bulk write's by ``check_bulk_write``.
    """
    if operation.verb not in RULES:
        if operation.verb in TRANSACTION_VERBS or operation.verb == WRITE_BULK:
            return check_key(operation.key) or check_numbers(operation)
        if operation.verb == CHANGE_LEASE:
            return check_lease_change(operation)
        if operation.verb == CHANGE_JOB:
            return check_job_change(operation)
    return check_operation(operation, value_bytes_max)


def check_steps(
    key: str | None,
    encoded: Any,
    value_bytes_max: int,
    shards: int,
    only_reads: bool = False,
    level: int = FEATURE_LEVEL,
    settings: MachineSettings = MACHINE_SETTINGS,
) -> Work[Transaction | ErrorOutcome]:
    """Return a decoded transaction, or why it must not be executed.

    Args:
        key: any key of the shard to which it was sent; None: it is cross-shard.
        shards: the number of shards of the cluster; 0: unknown.
        level: the group's feature level.
    """
    try:
        if isinstance(encoded, bytes) and len(encoded) > _DECODED_AT_ONCE_BYTES:
            count = yield from count_parts(encoded)
            if count > PARTS_MAX:
                return _TOO_MANY
        transaction = TRANSACTIONS.decode(encoded)
    except Malformed as error:
        return ErrorOutcome("BadRequest", f"not a transaction: {error}")
    yield len(encoded)
    parts: list[Condition | Step] = []
    if not _flatten(transaction, parts):
        return _TOO_DEEP
    if level < TOPIC_LEVEL and any(type(part) is Step and part.verb == PUBLISH for part in parts):
        return _NO_TOPICS
    refused = yield from _first_refusal(parts, partial(_check_some, key, value_bytes_max, shards, only_reads), settings)
    if refused is None and key is None:
        refused = yield from check_cross_shard_limits(transaction, len(encoded), shards)
    return refused or transaction


def check_cross_shard_limits(transaction: Transaction, size: int, shards: int) -> Work[ErrorOutcome | None]:
    """Return an error if a transaction of this encoded size breaks a limit for cross-shard transactions, or None.

    The limits also apply while one group has all the shards, so that a program still works when another group joins.
    """
    parts = transaction.when + transaction.then + transaction.otherwise
    if not parts:
        return _EMPTY
    if size > (limit := VALUE_BYTES_CEILING):
        return ErrorOutcome("ValueTooLarge", f"{CROSS_SHARD} has at most {limit} bytes; this one has {size}")
    for part in parts:
        if refused := _check_cross_shard_part(part, shards):
            return refused
        if part.end is not None:
            yield STEP_WORK
    for steps in (transaction.then, transaction.otherwise):
        if len(steps) > 1 and any(step.verb == READ_STEP or step.tells_old for step in steps):
            refused = yield from _check_order(steps)
            if refused is not None:
                return refused
    return None


def _check_order(steps: tuple[Step, ...]) -> Work[ErrorOutcome | None]:
    """Reject a read of a key that an earlier step wrote, because its revision is unknown until the commit."""
    written, ranges = FootprintSet(), 0
    for number, step in enumerate(steps):
        footprint = footprint_of((step,))
        if (step.verb == READ_STEP or step.tells_old) and written.overlaps(footprint._replace(names=(step.key,))):
            advice = "read it before the write, or give all keys the same tag"
            return ErrorOutcome("BadRequest", f"{CROSS_SHARD} cannot read {quote(step.key)} after writing it: {advice}")
        if step.verb != READ_STEP:
            written.add(footprint)
            ranges += step.end is not None
        yield STEP_WORK + (ranges if step.end is None else number) * KEY_WORK
    return None


def check_batch_parts(transactions: Sequence[Transaction], value_bytes_max: int, shards: int) -> ErrorOutcome | None:
    """Return why one of the short parts that another group has sent must not be locked, or None."""
    for transaction in transactions:
        if not (parts := transaction.outer_parts):
            return _EMPTY
        for part in parts:
            if refused := check_part(part, value_bytes_max) or _check_cross_shard_part(part, shards):
                return refused
    return None


def _check_cross_shard_part(part: Condition | Step, shards: int) -> ErrorOutcome | None:
    if isinstance(part, Step) and (part.steps is not None or part.verb == READ_LEASE):
        return ErrorOutcome("BadRequest", f"{CROSS_SHARD} cannot contain another transaction, or read a lease")
    return None if part.end is None else _check_range(part, shards)


def check_parts(transaction: Transaction, value_bytes_max: int) -> ErrorOutcome | None:
    """Return why a condition or a step is invalid, or None."""
    parts: list[Condition | Step] = []
    if not _flatten(transaction, parts):
        return _TOO_DEEP
    return finish(_first_refusal(parts, partial(_check_some, None, value_bytes_max, 0, False), MACHINE_SETTINGS))


def _flatten(transaction: Transaction, parts: list[Condition | Step], depth: int = 1) -> bool:
    """Append all of a transaction's conditions and steps to ``parts``. Return False if they are nested too deeply."""
    if depth > DEPTH_MAX:
        return False
    parts += transaction.when
    for step in transaction.then + transaction.otherwise:
        if step.steps is None:
            parts.append(step)
        elif not _flatten(step.steps, parts, depth + 1):
            return False
    return True


def _first_refusal(
    parts: _Parts, check: Callable[[_Parts], ErrorOutcome | None], settings: MachineSettings
) -> Work[ErrorOutcome | None]:
    at_once = max(1, settings.step_work // STEP_WORK)
    for first in range(0, len(parts), at_once):
        some = parts[first : first + at_once]
        if refused := check(some):
            return refused
        yield len(some) * STEP_WORK
    return None


def _check_some(
    key: str | None, value_bytes_max: int, shards: int, only_reads: bool, parts: _Parts
) -> ErrorOutcome | None:
    for part in parts:
        if only_reads and isinstance(part, Step) and part.verb not in READ_VERBS:
            return _ONLY_READS
        if refused := check_part(part, value_bytes_max):
            return refused
    return None if key is None else _check_shard(key, parts, shards)


def check_part(part: Condition | Step, value_bytes_max: int) -> ErrorOutcome | None:
    """Return why a condition or a step is invalid, or None. Steps within it are not checked."""
    refused = _check_condition(part) if isinstance(part, Condition) else _check_step(part, value_bytes_max)
    return refused or _check_end(part)


def _check_condition(condition: Condition) -> ErrorOutcome | None:
    given = condition.text if condition.data is None and condition.fact != "bytes" else condition.data
    if condition.fact in ("value", "bytes") and given is None:
        return check_key(condition.key) or ErrorOutcome("BadRequest", "a condition on a value needs a value")
    if condition.fact == "count" and condition.end is None:
        return ErrorOutcome("BadRequest", "only the keys of a range can be counted")
    return check_key(condition.key)


def _check_step(step: Step, value_bytes_max: int) -> ErrorOutcome | None:
    if not 0 <= step.ttl_ms <= TTL_MS_MAX or (step.ttl_ms and step.verb not in (PUT, PUBLISH)):
        return ErrorOutcome("BadRequest", "only a put can have a time to live, and of at most 100 years")
    if not 0 <= step.lease <= LEASE_MAX or (step.lease and (step.ttl_ms or step.verb not in (PUT, READ_LEASE))):
        return ErrorOutcome("BadRequest", "only a put can have a lease, and then no time to live")
    if step.keeps_end and (step.verb != PUT or step.ttl_ms or step.lease):
        return ErrorOutcome("BadRequest", "only a put can keep the end of its key, and then has no other one")
    if step.tells_old and step.verb not in (PUT, DELETE):
        return ErrorOutcome("BadRequest", "only a put or a deletion tells the old entry")
    if step.keys_max is not None and (step.verb != READ_STEP or step.end is None or step.keys_max < 0):
        return ErrorOutcome("BadRequest", "only reading a range can be limited")
    if step.by_age is not None:
        is_range = step.verb == READ_STEP and step.end is not None and step.keys_max is None
        if not is_range or step.by_age.keys_max < 0:
            return ErrorOutcome("BadRequest", "only keys of a range that is read can be ordered by their age")
    if step.verb in READ_VERBS:
        return check_key(step.key)
    value = step.data if step.text is None else step.text
    if step.verb == PUBLISH:
        return validate_write(PUT, step.key, value, value_bytes_max) or (None if is_head(step.key) else _NO_HEAD)
    return validate_write(step.verb, step.key, value, value_bytes_max)


def _check_end(part: Condition | Step) -> ErrorOutcome | None:
    if part.end is None:
        return None
    if isinstance(part, Step) and part.verb not in (READ_STEP, DELETE):
        return ErrorOutcome("BadRequest", "only reading and deleting are possible for a range of keys")
    return check_key(part.end)


def _check_shard(key: str, parts: _Parts, shards: int) -> ErrorOutcome | None:
    if not shards:
        return None
    shard, *others = shards_of([key, *[part.key for part in parts]], shards)
    for part, other in zip(parts, others, strict=True):
        if part.end is not None and is_in_any_shard(part):
            continue
        if other != shard:
            return ErrorOutcome("BadRequest", f"{key!r} and {part.key!r} are in different shards: {TAGS_ADVICE}")
        if part.end is not None and (refused := _check_range(part, shards)):
            return refused
    return None


def _check_range(part: Condition | Step, shards: int) -> ErrorOutcome | None:
    if shards <= 1 or has_whole_tag(common_prefix(part.key, part.end)):
        return None
    return ErrorOutcome("BadRequest", f"{part.key!r} to {part.end!r} are in different shards: {TAGS_ADVICE}")
