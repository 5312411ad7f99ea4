"""The reference model of cross-shard transactions: their locks, decisions and writes.

A decision must contain the result that the whole transaction would have at that moment, while all its keys are locked.
That moment is its place in the serial order.
"""

from collections.abc import Callable, Iterable
from typing import Any

from twisted_kv.simulation.checkers.independent_rules import is_refused_as_full
from twisted_kv.simulation.checkers.model_keys import FULL, ModelKeys, ModelLock
from twisted_kv.simulation.checkers.model_quotas import NO_QUOTAS, ExhaustedQuotas
from twisted_kv.state_machine.commands import Done, ErrorOutcome, SetFull
from twisted_kv.state_machine.commit_commands import ABORTED, Decide
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, Transaction

KeysOf = Callable[[str], ModelKeys]
"""Returns the model of the shard that contains a key."""


def shards_used(transaction: Transaction, keys_of: KeysOf) -> dict[ModelKeys, Transaction]:
    """Split a transaction into its parts, and return them by shard model."""
    lists = (transaction.when, transaction.then, transaction.otherwise)
    shards = dict.fromkeys(keys_of(part.key) for part in transaction.parts())
    return {
        keys: Transaction(*[tuple([part for part in parts if keys_of(part.key) is keys]) for parts in lists])  # type: ignore[arg-type]
        for keys in shards
    }


def execute_together(
    transaction: Transaction,
    keys_of: KeysOf,
    value_bytes_max: int,
    caller: str,
    is_kept: bool = True,
    full: SetFull | None = None,
    quotas: ExhaustedQuotas = NO_QUOTAS,
) -> Done | ErrorOutcome:
    """Execute a transaction in all its shards, and return its outcome. Its changes are undone unless ``is_kept``."""
    before = {keys: keys.begin() for keys in shards_used(transaction, keys_of)}
    outcome = ModelKeys.execute_steps(transaction, keys_of, value_bytes_max, caller)

    def growth(parts: Iterable[Any], has_reserve: bool) -> int:
        return sum([keys.growth(present, parts, has_reserve) for keys, present in before.items()])

    if (full and growth([*transaction.parts()], bool(full.has_reserve)) > 0) or quotas.grows(
        transaction.parts(), growth
    ):
        outcome = FULL if isinstance(outcome, Done) else outcome
    for keys, present in before.items():
        if is_kept and isinstance(outcome, Done):
            keys.conclude(present)
        else:
            keys.present, keys.changed = present, set()
    return outcome


def new_locks(id_: Any, part: Transaction, keys_of: KeysOf, caller: str) -> dict[ModelKeys, ModelLock]:
    """Return the locks that a transaction's part needs and does not hold yet, by shard model."""
    return {
        keys: ModelLock(keys.revision, some, caller, keys.leases_used(some))
        for keys, some in shards_used(part, keys_of).items()
        if id_ not in keys.locks
    }


def wrong_decision(
    step: Decide, transaction: Transaction, keys_of: KeysOf, value_bytes_max: int, caller: str
) -> str | None:
    """Return what is wrong with a decision that has taken effect, or None."""
    # Whether a group was full when it voted is not in the log of the coordinator shard.
    if step.refusal is not None and (step.refusal.error == ABORTED or is_refused_as_full(step.refusal)):
        return None if step.branch == "abort" else "it is an abort with writes"
    shards = shards_used(transaction, keys_of)
    held = sorted(keys.locks[step.id].token for keys in shards if step.id in keys.locks)
    if len(held) < len(shards) or held != sorted(token for _, token in step.tokens):
        return f"its {len(shards)} shards have the locks {held}"
    expected = execute_together(transaction, keys_of, value_bytes_max, caller, is_kept=False)
    if isinstance(expected, ErrorOutcome):
        is_right = step.branch == "abort" and step.refusal is not None and step.refusal.error == expected.error
    else:
        result = _comparable(expected.value)
        is_right = step.branch == ("then" if result[0] else "otherwise") and _comparable(step.result) == result
    return None if is_right else f"expected: {expected}"


def is_same_result(one: Done, other: Done) -> bool:
    """Return whether two results of a transaction are equal."""
    return _comparable(one.value) == _comparable(other.value)


def _comparable(encoded: bytes) -> tuple[bool, list[Any]]:
    result = TRANSACTION_RESULTS.decode(encoded)
    return result.succeeded, _without_ttl(result.results)


def _without_ttl(results: Iterable[Any]) -> list[Any]:
    """Return results without the entries' remaining time to live, which has changed since the vote."""
    found = [*results]
    if found and isinstance(found[0], str) and len(found) == 7 and isinstance(found[2], int):
        return found[:5] + found[6:]
    return [_without_ttl(each) if isinstance(each, list) else each for each in found]
