"""Determines the keys for which an operation needs permissions, and checks them (state_machine/users)."""

from collections.abc import Callable, Iterable
from typing import Final

from twisted_kv.state_machine.bulk_writes import BULK_WRITES
from twisted_kv.state_machine.commands import ErrorOutcome, Operation
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.operations import CHANGE_JOB, OPERATION_NAMES, OPERATIONS, RULES, WRITE_BULK
from twisted_kv.state_machine.slices import KEY_WORK, Work
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    READ_VERBS,
    TRANSACTION_VERBS,
    TRANSACTIONS,
    Condition,
    Step,
    Transaction,
)
from twisted_kv.state_machine.users import Users, missing_right_text

_TELLING_VERBS: Final = frozenset(
    [READ_STEP, CHANGE_JOB, *[verb for verb, rules in RULES.items() if rules.reveals in ("value", "computed")]]
)
"""The verbs whose results require read permission."""
_NEEDS_TO_READ: Final = {
    verb: f"read this key, and {OPERATION_NAMES[verb]} tells what it held"
    for verb, rules in OPERATIONS.items()
    if rules.reveals == "value"
}
"""The error text for each verb that reveals the old value. It is replicated state, so it must never change."""


def check_permissions(users: Users, operation: Operation, caller: str) -> Work[ErrorOutcome | None]:
    """Return the refusal of a write for which the caller lacks a permission, or None."""
    for key in _keys_to_check(users.may_write, caller, keys_written, operation):
        if not users.may_write(caller, key):
            return ErrorOutcome("NotAuthorized", missing_right_text(caller, "write this key"))
        yield KEY_WORK
    for key in _keys_to_check(users.may_read, caller, keys_read, operation):
        if not users.may_read(caller, key):
            needs = _NEEDS_TO_READ.get(operation.verb, "read this key")
            return ErrorOutcome("NotAuthorized", missing_right_text(caller, needs))
        yield KEY_WORK
    return None


def _keys_to_check(
    may: Callable[[str, str], bool], caller: str, keys_of: Callable[[Operation], Iterable[str]], operation: Operation
) -> Iterable[str]:
    """Return the operation's keys that need a permission check: none, if one permitted prefix covers them all."""
    if operation.verb not in TRANSACTION_VERBS and operation.verb != WRITE_BULK:
        return keys_of(operation)
    keys = [] if may(caller, "") else [*keys_of(operation)]
    return () if not keys or may(caller, common_prefix(min(keys), max(keys) + "\0")) else keys


def keys_read(operation: Operation) -> Iterable[str]:
    """Return the keys whose values or metadata a write's result can reveal, and which therefore need read permission.

    A range is represented by the common prefix of its keys.
    """
    if operation.verb not in TRANSACTION_VERBS:
        return [operation.key] if operation.verb in _TELLING_VERBS else []
    return keys_told(TRANSACTIONS.decode(operation.value))


def keys_told(transaction: Transaction) -> Iterable[str]:
    """Return the keys whose values or metadata a transaction's result can reveal.

    A range is represented by the common prefix of its keys.
    """
    return [
        _covered(part)
        for part in transaction.parts()
        if isinstance(part, Condition) or part.verb in _TELLING_VERBS or part.tells_old
    ]


def keys_written(operation: Operation) -> Iterable[str]:
    """Return the keys that a write can change. A range is represented by the common prefix of its keys."""
    if operation.verb == WRITE_BULK:
        return BULK_WRITES.decode(operation.value).values
    if operation.verb not in TRANSACTION_VERBS:
        return [operation.key]
    parts = TRANSACTIONS.decode(operation.value).parts()
    return [_covered(part) for part in parts if isinstance(part, Step) and part.verb not in READ_VERBS]


def _covered(part: Condition | Step) -> str:
    return part.key if part.end is None else common_prefix(part.key, part.end)
