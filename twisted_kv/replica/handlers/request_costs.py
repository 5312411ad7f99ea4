"""Computes what a request costs against its user's rate limit (rate_limits).

Each key that a call names, or that a range read returns, costs 1. So does each UNIT_BYTES of a request or an answer.
A step that only counts a range visits no keys, and costs only its bytes. Idle workers send many such steps.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import KIB
from twisted_kv.replica.request_contents import count_bulk_keys
from twisted_kv.state_machine.commands import (
    Done,
    Operation,
    PageAt,
    RangePage,
    ReadAt,
    ReadRange,
    ReadSteps,
    Scan,
    Scanned,
)
from twisted_kv.state_machine.group.extents import count_many_steps
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.operations import WRITE_BULK
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.transactions import (
    READ_LEASE,
    READ_STEP,
    TRANSACTION_RESULTS,
    TRANSACTION_VERBS,
    Condition,
    Step,
    Transaction,
)

UNIT_BYTES: Final = 4 * KIB
_SMALL_TRANSACTIONS: Final[Codec[Transaction]] = Codec(Transaction, 256 * KIB)
"""A larger transaction may have millions of steps, so it is not decoded here. It costs its steps and its bytes."""
_PAGED: Final = ("items", "keys", "entries")
"""The kinds of ReadRange whose ``keys_max`` is the size of a page."""

ScanQuery = Scan | ReadRange | ReadSteps | ReadAt


def is_free(operation: Operation) -> bool:
    """Return whether an operation renews or revokes a lease, or is the check that precedes a lock's revocation.

    A delay could lose a lock, keep it from its waiters, or let the revocation overtake the check.
    """
    try:
        if operation.verb in TRANSACTION_VERBS and len(operation.value or "") <= UNIT_BYTES:
            match _SMALL_TRANSACTIONS.decode(operation.value):
                case Transaction(when=[Condition(fact="created")], then=[], otherwise=[step]):
                    return step.verb == READ_LEASE
        return operation.verb == CHANGE_LEASE and LEASE_CHANGES.decode(operation.value).action != "grant"
    except Malformed, RecursionError:
        return False


def cost_of_write(operation: Operation) -> int:
    """Return the number of keys that an operation names, which is at least 1."""
    if operation.verb in TRANSACTION_VERBS:
        return _count_keys(operation.value)
    try:
        return max(1, count_bulk_keys(operation.value)) if operation.verb == WRITE_BULK else 1
    except Malformed:
        return 1  # its handler rejects it


def cost_of_scan(query: ScanQuery) -> int:
    """Return the number of keys and ranges that a query names, which is at least 1."""
    if isinstance(query, ReadSteps):
        return _count_keys(query.transaction)
    return 1 + len(query.others) if isinstance(query, ReadRange) else 1


def cost_of_page(query: ScanQuery, answer: Any) -> int:
    """Return the number of keys that the ranges of a query have returned."""
    if isinstance(answer, RangePage):
        return sum([len(page.keys) for page in (answer, *(answer.others or ()))])
    if isinstance(answer, Scanned | PageAt):
        return len(answer.keys if isinstance(answer, Scanned) else answer.entries)
    if isinstance(query, ReadSteps) and isinstance(answer, Done):
        # A read across groups also returns versions, and nothing if they are unchanged.
        return count_returned(query.transaction, answer.value[1] if type(answer.value) is list else answer.value)
    return 0


def count_returned(transaction: Any, result: Any) -> int:
    """Return the number of keys that the range reads of an encoded transaction have put into its encoded result."""
    try:
        steps = _SMALL_TRANSACTIONS.decode(transaction)
        if not any(step.end is not None or step.steps is not None for step in (*steps.then, *steps.otherwise)):
            return 0
        done = TRANSACTION_RESULTS.decode(result)
    except Malformed:
        return 0
    return _count_entries(steps, done.succeeded, done.results)


def with_small_pages(query: ScanQuery, rate: int) -> ScanQuery:
    """Limit a page to one second's allowance, so that the next page does not time out waiting.

    The query must also go to the leader, because each follower would have a separate allowance.
    """
    if isinstance(query, ReadRange):
        others = [
            replace(each, keys_max=min(each.keys_max, rate)) if each.what in _PAGED else each for each in query.others
        ]
        query = replace(query, others=tuple(others), by_follower=False)
        if query.what in _PAGED:
            return replace(query, keys_max=min(query.keys_max, rate), bytes_max=min(query.bytes_max, rate * UNIT_BYTES))
    return replace(query, keys_max=min(query.keys_max, rate)) if isinstance(query, ReadAt) else query


def _count_keys(transaction: Any) -> int:
    try:
        parts = _SMALL_TRANSACTIONS.decode(transaction).parts()
        return max(1, len({part.key for part in parts if not _only_counts(part)}))
    except Malformed, RecursionError:
        return max(1, count_many_steps(transaction, MACHINE_SETTINGS.piece_keys))


def _only_counts(part: Condition | Step) -> bool:
    return isinstance(part, Step) and part.verb == READ_STEP and part.end is not None and part.keys_max == 0


def _count_entries(transaction: Transaction, succeeded: bool, results: Sequence[Any]) -> int:
    count = 0
    for step, result in zip(transaction.then if succeeded else transaction.otherwise, results, strict=False):
        if type(result) is not list:
            continue
        if step.steps is not None:
            count += _count_entries(step.steps, result[0], result[1])
        elif step.verb == READ_STEP and step.end is not None:
            count += len(result[1] if result and type(result[0]) is int else result)
    return count
