"""The checks of a write and of a transaction before it is logged. Clients make some of them before they send it."""

from __future__ import annotations

from typing import Any, Final

from twisted_kv.codec import Malformed
from twisted_kv.state_machine.commands import Operation, Refused
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL, SPANNING_LEVEL
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag, shards_of
from twisted_kv.state_machine.keys.footprints import FootprintSet, footprint_of
from twisted_kv.state_machine.keys.jobs import check_job_change
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_MAX, TTL_MS_MAX, check_lease_change
from twisted_kv.state_machine.operations import (
    CHANGE_JOB,
    LEVELS,
    check_key,
    check_numbers,
    check_operation,
    check_write,
)
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.transactions import (
    DEPTH_MAX,
    LEVEL_0_STEPS_MAX,
    NEW_VERBS,
    OLD_SERVERS,
    READ_LEASE,
    READ_STEP,
    READ_VERBS,
    SPANNING_BYTES_MAX,
    TRANSACT,
    TRANSACT_SPANNING,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
)

TAGS_ADVICE: Final = "a transaction needs keys with the same tag, such as {42}/stock and {42}/cart"
_ONLY_READS: Final = Refused("BadRequest", "this call can only read")
_SPANNING: Final = "a transaction with keys of several shards"


def check_request(operation: Operation, value_bytes_max: int, shards: int, level: int) -> Refused | None:
    """Return why an operation must not be logged by a group of this feature level, or None if it may."""
    if operation.verb in NEW_VERBS:
        if level < LEVELS[operation.verb]:
            return Refused("Unavailable", OLD_SERVERS)
        if operation.verb == TRANSACT:
            refused = check_transaction(operation.key, operation.value, value_bytes_max, shards, level=level)
            return refused or check_numbers(operation)
        if operation.verb == TRANSACT_SPANNING:
            refused = check_key(operation.key) or check_spanning(operation.value, value_bytes_max, shards)
            return refused or check_numbers(operation)
        if operation.verb == CHANGE_LEASE:
            return check_lease_change(operation)
        if operation.verb == CHANGE_JOB:
            return check_job_change(operation)
    return check_operation(operation, value_bytes_max)


def check_transaction(
    key: str, encoded: Any, value_bytes_max: int, shards: int, only_reads: bool = False, level: int = FEATURE_LEVEL
) -> Refused | None:
    """Return why a transaction must not be executed, or None if it may.

    Args:
        key: any key of the shard to which it was sent.
        shards: the number of shards of the cluster; 0: unknown.
        level: the feature level of the group, which must know the verbs of all steps.
    """
    try:
        transaction = TRANSACTIONS.decode(encoded)
    except Malformed as error:
        return Refused("BadRequest", f"not a transaction: {error}")
    parts: list[Condition | Step] = []
    too_deep = _flatten(transaction, parts, 1)
    if only_reads and _writes(parts):
        return _ONLY_READS
    if level < SPANNING_LEVEL and not too_deep and _longest_list(transaction) > LEVEL_0_STEPS_MAX:
        return Refused("Unavailable", OLD_SERVERS)
    if level < FEATURE_LEVEL and any(isinstance(part, Step) and LEVELS.get(part.verb, 0) > level for part in parts):
        return Refused("Unavailable", OLD_SERVERS)
    return too_deep or _check_all(parts, value_bytes_max) or _check_shard(key, parts, shards)


def check_spanning(encoded: Any, value_bytes_max: int, shards: int, only_reads: bool = False) -> Refused | None:
    """Return why a transaction with keys of several shards must not be executed, or None if it may."""
    try:
        transaction = TRANSACTIONS.decode(encoded)
    except Malformed as error:
        return Refused("BadRequest", f"not a transaction: {error}")
    parts: list[Condition | Step] = [*transaction.when, *transaction.then, *transaction.otherwise]
    if not parts:
        return Refused("BadRequest", "a transaction needs at least one condition or step")
    if only_reads and _writes(parts):
        return _ONLY_READS
    return check_spanning_limits(transaction, len(encoded), shards) or _check_all(parts, value_bytes_max)


def check_spanning_limits(transaction: Transaction, size: int, shards: int) -> Refused | None:
    """Return which limit for keys of several shards a transaction of this encoded size exceeds, or None.

    The limits also hold while one group has all the shards, so that a program still works when another group joins.
    """
    if size > SPANNING_BYTES_MAX:
        return Refused("ValueTooLarge", f"{_SPANNING} has at most {SPANNING_BYTES_MAX} bytes; this one has {size}")
    for part in transaction.when + transaction.then + transaction.otherwise:
        if isinstance(part, Step) and (part.steps is not None or part.verb == READ_LEASE):
            return Refused("BadRequest", f"{_SPANNING} cannot contain another transaction, or read a lease")
        if part.end is not None and (refused := _check_range(part, shards)):
            return refused
    return _check_order(transaction.then) or _check_order(transaction.otherwise)


def _check_order(steps: tuple[Step, ...]) -> Refused | None:
    """Refuse to return an entry that an earlier step has written: its revision is not known before the commit."""
    written: FootprintSet | None = None
    for number, step in enumerate(steps):
        if step.verb == READ_STEP or step.tells_old:
            if written is None:
                written = FootprintSet()
                written.add(footprint_of([each for each in steps[:number] if each.verb != READ_STEP]))
            if written.overlaps(footprint_of((step,))._replace(names=(step.key,))):
                advice = "read it before the write, or give all keys the same tag"
                return Refused("BadRequest", f"{_SPANNING} cannot read {quote(step.key)} after writing it: {advice}")
        if written is not None and step.verb != READ_STEP:
            written.add(footprint_of((step,)))
    return None


def _writes(parts: list[Condition | Step]) -> bool:
    return any(isinstance(part, Step) and part.verb not in READ_VERBS for part in parts)


def _longest_list(transaction: Transaction) -> int:
    inner = [_longest_list(step.steps) for step in transaction.then + transaction.otherwise if step.steps is not None]
    return max(len(transaction.when), len(transaction.then), len(transaction.otherwise), *inner)


def check_parts(transaction: Transaction, value_bytes_max: int) -> Refused | None:
    """Return why a condition or a step is invalid, or None."""
    parts: list[Condition | Step] = []
    return _flatten(transaction, parts, 1) or _check_all(parts, value_bytes_max)


def _flatten(transaction: Transaction, parts: list[Condition | Step], depth: int) -> Refused | None:
    """Add ``transaction.parts()`` to a list; return a refusal if it has too many levels."""
    if depth > DEPTH_MAX:
        return Refused("BadRequest", f"at most {DEPTH_MAX} transactions can stand within each other")
    parts += transaction.when
    for step in transaction.then + transaction.otherwise:
        if step.steps is None:
            parts.append(step)
        elif too_deep := _flatten(step.steps, parts, depth + 1):
            return too_deep
    return None


def _check_all(parts: list[Condition | Step], value_bytes_max: int) -> Refused | None:
    for part in parts:
        if refused := check_part(part, value_bytes_max):
            return refused
    return None


def check_part(part: Condition | Step, value_bytes_max: int) -> Refused | None:
    """Return why a condition or a step is invalid, or None. Steps within it are not checked."""
    refused = _check_condition(part) if isinstance(part, Condition) else _check_step(part, value_bytes_max)
    return refused or _check_end(part)


def _check_condition(condition: Condition) -> Refused | None:
    given = condition.text if condition.data is None and condition.fact != "bytes" else condition.data
    if condition.fact in ("value", "bytes") and given is None:
        return check_key(condition.key) or Refused("BadRequest", "a condition on a value needs a value")
    return check_key(condition.key)


def _check_step(step: Step, value_bytes_max: int) -> Refused | None:
    if not 0 <= step.ttl_ms <= TTL_MS_MAX or (step.ttl_ms and step.verb != "p"):
        return Refused("BadRequest", "only a put can have a time to live, and of at most 100 years")
    if not 0 <= step.lease <= LEASE_MAX or (step.lease and (step.ttl_ms or step.verb not in ("p", READ_LEASE))):
        return Refused("BadRequest", "only a put can have a lease, and then no time to live")
    if step.keeps_end and (step.verb != "p" or step.ttl_ms or step.lease):
        return Refused("BadRequest", "only a put can keep the end of its key, and then has no other one")
    if step.tells_old and step.verb not in ("p", "d"):
        return Refused("BadRequest", "only a put or a deletion tells the old entry")
    if step.keys_max is not None and (step.verb != READ_STEP or step.end is None or step.keys_max < 0):
        return Refused("BadRequest", "only reading a range can be limited")
    if step.by_age is not None:
        is_range = step.verb == READ_STEP and step.end is not None and step.keys_max is None
        if not is_range or step.by_age.keys_max < 0:
            return Refused("BadRequest", "only keys of a range that is read can be ordered by their age")
    if step.verb in READ_VERBS:
        return check_key(step.key)
    return check_write(step.verb, step.key, step.data if step.text is None else step.text, value_bytes_max)


def _check_end(part: Condition | Step) -> Refused | None:
    if part.end is None:
        return None
    if isinstance(part, Step) and part.verb not in (READ_STEP, "d"):
        return Refused("BadRequest", "only reading and deleting are possible for a range of keys")
    return check_key(part.end)


def _check_shard(key: str, parts: list[Condition | Step], shards: int) -> Refused | None:
    if not shards:
        return None
    shard, *others = shards_of([key, *[part.key for part in parts]], shards)
    for part, other in zip(parts, others, strict=True):
        if other != shard:
            return Refused("BadRequest", f"{key!r} and {part.key!r} are in different shards: {TAGS_ADVICE}")
        if part.end is not None and (refused := _check_range(part, shards)):
            return refused
    return None


def _check_range(part: Condition | Step, shards: int) -> Refused | None:
    if shards <= 1 or has_whole_tag(common_prefix(part.key, part.end)):
        return None
    return Refused("BadRequest", f"{part.key!r} to {part.end!r} are in different shards: {TAGS_ADVICE}")
