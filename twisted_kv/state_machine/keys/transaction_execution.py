"""Executes a transaction (state_machine/transactions) without changing anything: its effect is returned."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from operator import eq, gt, lt, ne
from sys import maxsize
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.constants import KIB, VALUE_BYTES_CEILING
from twisted_kv.entry import Entry
from twisted_kv.state_machine.commands import Done, Refused
from twisted_kv.state_machine.commit_commands import BranchResults
from twisted_kv.state_machine.keys.expiry import Expiry
from twisted_kv.state_machine.keys.key_table import NO_END, KeyTable
from twisted_kv.state_machine.keys.leases import KEYS_PER_LEASE_MAX, End
from twisted_kv.state_machine.keys.records import entry_of, make_record, next_record, numbers_of, value_in
from twisted_kv.state_machine.operations import OPERATIONS, size_of, total_size
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import (
    READ_LEASE,
    READ_STEP,
    SPANNING_BYTES_MAX,
    TRANSACTION_RESULTS,
    ByAge,
    Condition,
    LeaseFacts,
    Step,
    Transaction,
    TransactionResult,
)

_RELATIONS: Final = {"=": eq, "!=": ne, "<": lt, ">": gt}
_NO_NUMBERS: Final = (0, 0, 0)
RESULT_BYTES_MAX: Final = VALUE_BYTES_CEILING + 32 * KIB
"""Of an encoded result. It is stored in the session, and must fit into a command when the shard moves."""
RESULTS_TOO_LARGE: Final = f"the results have more than {VALUE_BYTES_CEILING} bytes"
_SPANNING_TOO_LARGE: Final = Refused(
    "ValueTooLarge", f"the results have more than {SPANNING_BYTES_MAX} bytes, the limit for keys of several shards"
)


class Effect(NamedTuple):
    """What a transaction changes.

    Attributes:
        changed: key → record; None: deleted.
        ends: when keys end, of those for which it is set.
        outcome: Done(encoded TransactionResult), or a refusal, which changes nothing.
    """

    changed: Mapping[str, Value | None]
    ends: Mapping[str, End]
    outcome: Done | Refused


class _Branch(NamedTuple):
    """The steps of a transaction that are executed.

    Attributes:
        succeeded: whether its conditions hold.
        inner: of those steps that are transactions themselves, in order.
    """

    succeeded: bool
    steps: Sequence[Step]
    inner: Sequence[_Branch]


class _StepRefused(Exception):
    def __init__(self, error: str, text: str) -> None:
        super().__init__(text)
        self.refusal = Refused(error, text)


def _results_too_large() -> _StepRefused:
    return _StepRefused("ValueTooLarge", RESULTS_TOO_LARGE)


def execute_transaction(transaction: Transaction, keys: KeyTable, value_bytes_max: int, caller: str = "") -> Effect:
    """Return the effect of a transaction of this caller."""
    execution = _Execution(keys, value_bytes_max, caller)
    try:
        result = execution.execute(execution.choose(transaction))
        encoded = TRANSACTION_RESULTS.encode(result)
        if len(encoded) > RESULT_BYTES_MAX:
            raise _results_too_large()
    except _StepRefused as refused:
        return Effect({}, {}, refused.refusal)
    return Effect(execution.changed, execution.ends, Done(encoded))


def execute_spanning(
    transaction: Transaction, tables: Mapping[str, KeyTable], value_bytes_max: int, caller: str
) -> Effect:
    """Return the effect of a transaction in several shards. ``tables``: the table of each of its keys."""
    execution = _Execution(next(iter(tables.values())), value_bytes_max, caller)
    holds = execution.hold_in(tables, transaction.when)
    results, refusal = execution.execute_in(tables, transaction.then if holds else transaction.otherwise)
    outcome = refusal or spanning_outcome(holds, results)
    return Effect(execution.changed, execution.ends, outcome) if type(outcome) is Done else Effect({}, {}, outcome)


def try_part(
    part: Transaction, tables: Mapping[str, KeyTable], value_bytes_max: int, caller: str
) -> tuple[bool, BranchResults, BranchResults]:
    """Return whether the conditions of a part hold, and what each branch would return if all parts chose it."""

    def try_branch(steps: Sequence[Step]) -> BranchResults:
        if not steps:
            return BranchResults()
        results, refusal = _Execution(keys, value_bytes_max, caller).execute_in(tables, steps)
        if len(msgspec.msgpack.encode(results)) > SPANNING_BYTES_MAX:
            return BranchResults((), _SPANNING_TOO_LARGE)
        return BranchResults(tuple(results), refusal)

    keys = next(iter(tables.values()))
    holds = not part.when or _Execution(keys, value_bytes_max, caller).hold_in(tables, part.when)
    return holds, try_branch(part.then if holds else ()), try_branch(part.otherwise)


def spanning_outcome(succeeded: bool, results: Sequence[Any]) -> Done | Refused:
    """Return the outcome of a spanning transaction whose steps have these results."""
    encoded = TRANSACTION_RESULTS.encode(TransactionResult(succeeded, tuple(results), 0))
    return Done(encoded) if len(encoded) <= SPANNING_BYTES_MAX else _SPANNING_TOO_LARGE


class _Execution:
    """The keys of a shard, with the changes of a transaction that is being executed.

    Attributes:
        changed, ends: as in Effect.
    """

    def __init__(self, keys: KeyTable, value_bytes_max: int, caller: str) -> None:
        self._keys = keys
        self._value_bytes_max = value_bytes_max
        self._caller = caller
        self._revision = keys.revision + 1
        self._result_bytes = 0
        self.changed: dict[str, Value | None] = {}
        self.ends: dict[str, End] = {}

    def choose(self, transaction: Transaction) -> _Branch:
        succeeded = all(self._holds(condition) for condition in transaction.when)
        steps = transaction.then if succeeded else transaction.otherwise
        return _Branch(succeeded, steps, [self.choose(step.steps) for step in steps if step.steps is not None])

    def execute(self, branch: _Branch) -> TransactionResult:
        inner = iter(branch.inner)
        results = tuple(
            [self._execute_step(step) if step.steps is None else self.execute(next(inner)) for step in branch.steps]
        )
        return TransactionResult(branch.succeeded, results, self._keys.revision + bool(self.changed))

    def hold_in(self, tables: Mapping[str, KeyTable], conditions: Sequence[Condition]) -> bool:
        """Return whether all conditions hold, each in the table of its key."""
        for condition in conditions:
            self._keys = tables[condition.key]
            if not self._holds(condition):
                return False
        return True

    def execute_in(self, tables: Mapping[str, KeyTable], steps: Sequence[Step]) -> tuple[list[Any], Refused | None]:
        """Execute each step in the table of its key; return the results up to the first refusal, and that."""
        results: list[Any] = []
        try:
            for step in steps:
                self._keys = tables[step.key]
                self._revision = self._keys.revision + 1
                results.append(self._execute_step(step))
        except _StepRefused as refused:
            return results, _SPANNING_TOO_LARGE if refused.refusal.text == RESULTS_TOO_LARGE else refused.refusal
        return results, None

    def _execute_step(self, step: Step) -> Any:
        if step.verb == READ_STEP:
            return self._read(step)
        if step.verb == READ_LEASE:
            return self._lease(step.lease)
        if step.end is not None:
            entries = [self._delete(key, step.tells_old) for key in self._range(step.key, step.end)]
            return entries if step.tells_old else len(entries)
        old = self._entry(step.key) if step.tells_old else None
        result = self._change(step)
        return old if step.tells_old else result

    def _read(self, step: Step) -> Any:
        if step.end is None:
            return self._entry(step.key, step.lacks_values)
        if step.by_age is not None:
            return [self._entry(key, step.lacks_values) for key in self._range_by_age(step.key, step.end, step.by_age)]
        keys = self._range(step.key, step.end)
        if step.keys_max is None:
            return [self._entry(key, step.lacks_values) for key in keys]
        # The limit can have 64 bits, and islice refuses what exceeds the largest size of this machine.
        entries = [self._entry(key, step.lacks_values) for key in islice(keys, min(step.keys_max, maxsize))]
        return self._count(step.key, step.end), entries

    def _change(self, step: Step) -> Any:
        record = self._record(step.key)
        old = None if record is None or step.verb == "p" else value_in(record)  # a put would not use this copy
        rules = OPERATIONS[step.verb]
        new, outcome = rules.execute(old, step.data if step.text is None else step.text, self._value_bytes_max)
        if not isinstance(outcome, Done):
            assert isinstance(outcome, Refused)
            raise _StepRefused(outcome.error, f"{quote(step.key)}: {outcome.text}")
        if step.lease:
            self._check_lease(step.lease, step.key)
        if old is not None or new is not None:
            self.changed[step.key] = None if new is None else next_record(record, new, self._revision)
            if rules.ends_ttl and not step.keeps_end:
                self.ends[step.key] = End(step.ttl_ms, step.lease) if step.ttl_ms or step.lease else NO_END
        if isinstance(outcome.value, (str, bytes)):
            self._count_result(size_of(outcome.value))
        return outcome.value

    def _delete(self, key: str, tells_old: bool) -> Entry | None:
        old = self._entry(key) if tells_old else None
        self.changed[key], self.ends[key] = None, NO_END
        return old

    def _record(self, key: str) -> Value | None:
        return self.changed[key] if key in self.changed else self._keys.record(key)

    def _entry(self, key: str, lacks_value: bool = False) -> Entry | None:
        record = self._record(key)
        if record is None:
            return None
        if lacks_value:
            record = make_record("", *numbers_of(record))
        self._count_result(size_of(key) + size_of(record))
        if key not in self.ends:
            return entry_of(key, record, *self._keys.end_of(key))
        ttl_ms, lease = self.ends[key]
        return entry_of(key, record, self._keys.leases.remaining_ms(str(lease)) if lease else ttl_ms or None, lease)

    def _range(self, start: str, end: str) -> Iterable[str]:
        """Return the keys from ``start`` on and before ``end``, in ascending order."""
        if not self.changed:
            return self._keys.keys_between(start, end)
        present = {*self._keys.keys_between(start, end)}
        for key, record in self.changed.items():
            if start <= key < end:
                (present.discard if record is None else present.add)(key)
        return sorted(present)

    def _range_by_age(self, start: str, end: str, wanted: ByAge) -> Iterable[str]:
        if self.changed:
            records = [(key, self._record(key)) for key in self._range(start, end)]
            order: Sequence[tuple[int, str]] = sorted(
                [(numbers_of(record)[1], key) for key, record in records if record is not None]
            )
        else:
            order = self._keys.creation_orders.oldest_first(self._keys, start, end)
        if not wanted.created_below:
            return [key for _, key in order[: wanted.keys_max]]
        before = bisect_left(order, (wanted.created_below, ""))
        return [key for _, key in reversed(order[max(0, before - wanted.keys_max) : before])]

    def _count(self, start: str, end: str) -> int:
        return len([*self._range(start, end)]) if self.changed else self._keys.count_between(start, end)

    def _lease(self, lease: int) -> Any:
        if not lease:
            return sorted([int(name) for name in self._keys.leases if self._own_lease(name) is not None])
        held = self._own_lease(str(lease))
        if held is None:
            return None
        keys = sorted(self._keys_of(lease))
        self._count_result(total_size(keys))
        return LeaseFacts(held.ttl_ms, self._keys.leases.remaining_ms(str(lease)) or 0, tuple(keys))

    def _own_lease(self, name: str) -> Expiry | None:
        """Return a lease of the caller. Those of others are not told, since the caller may not know their keys."""
        held = self._keys.leases.get(name)
        return None if held is None or held.owner != self._caller else held

    def _lease_of(self, key: str) -> int:
        return self.ends[key].lease if key in self.ends else self._keys.expiries.lease_of(key)

    def _keys_of(self, lease: int) -> Collection[str]:
        keys = {key for key in self._keys.expiries.keys_of(lease) if key not in self.ends}
        return keys | {key for key, end in self.ends.items() if end.lease == lease}

    def _check_lease(self, lease: int, key: str) -> None:
        if self._own_lease(str(lease)) is None:
            raise _StepRefused("LeaseLost", "the lease has expired or was revoked, or belongs to another user")
        if len(self._keys.expiries.keys_of(lease)) >= KEYS_PER_LEASE_MAX and self._lease_of(key) != lease:
            raise _StepRefused("BadRequest", f"a lease has at most {KEYS_PER_LEASE_MAX} keys in a shard")

    def _count_result(self, size: int) -> None:
        self._result_bytes += size
        if self._result_bytes > VALUE_BYTES_CEILING:
            raise _results_too_large()

    def _holds(self, condition: Condition) -> bool:
        if condition.end is None:
            return self._holds_for(condition, condition.key)
        keys = [*self._range(condition.key, condition.end)]
        return all(self._holds_for(condition, key) for key in keys) if keys else self._compare(condition, None, 0)

    def _holds_for(self, condition: Condition, key: str) -> bool:
        return self._compare(condition, self._record(key), self._lease_of(key))

    @staticmethod
    def _compare(condition: Condition, record: Value | None, lease: int) -> bool:
        compare = _RELATIONS[condition.relation]
        if condition.fact == "bytes":
            assert condition.data is not None, "check_parts accepts no other"
            return record is not None and bool(compare(_to_bytes(value_in(record)), condition.data))
        if condition.fact == "value":
            expected: Any = condition.data if condition.text is None else condition.text
            value: Any = None if record is None else value_in(record)
            if type(value) is not type(expected):
                return condition.relation == "!="
            return bool(compare(value, expected))
        revision, created, version = _NO_NUMBERS if record is None else numbers_of(record)
        numbers = {"revision": revision, "created": created, "version": version, "lease": lease}
        return bool(compare(numbers[condition.fact], condition.number))


def _to_bytes(value: Value) -> bytes:
    return value.encode() if isinstance(value, str) else value
