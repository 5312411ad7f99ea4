"""Computes the effect of a transaction (state_machine/transactions) without applying it."""

from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from heapq import merge
from itertools import chain, islice
from operator import eq, gt, lt, ne
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.common.constants import KIB
from twisted_kv.common.entry import Entry
from twisted_kv.errors import Reason
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.commit_commands import BranchResults
from twisted_kv.state_machine.keys.expiry import Expiry
from twisted_kv.state_machine.keys.key_table import NO_END, KeyTable
from twisted_kv.state_machine.keys.leases import KEYS_PER_LEASE_MAX, End
from twisted_kv.state_machine.keys.records import entry_of, make_record, next_record, numbers_of, value_in
from twisted_kv.state_machine.keys.topics import PUBLISH, TopicHead, event_key, parse_head
from twisted_kv.state_machine.large_dict import with_room
from twisted_kv.state_machine.operations import PUT, RULES, size_of, total_size
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.replay import old_listeners
from twisted_kv.state_machine.replay.old_levels import cross_shard_bytes_max, keeps_consumer_groups
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work
from twisted_kv.state_machine.transactions import (
    READ_LEASE,
    READ_STEP,
    TRANSACTION_RESULTS,
    Condition,
    LeaseFacts,
    Step,
    Transaction,
    TransactionResult,
)

_RELATIONS: Final = {"=": eq, "!=": ne, "<": lt, ">": gt}
_pack: Final = msgspec.msgpack.Encoder().encode
_NO_NUMBERS: Final = (0, 0, 0)
_NO_RESULTS: Final = BranchResults()
NO_CHANGES: Final[Mapping[str, Value | None]] = {}
ENCODING_BYTES: Final = 32 * KIB
"""An encoded result may exceed ``result_bytes`` by this much.

It is stored in the session, and must fit into a command when the shard moves.
"""


class Effect(NamedTuple):
    """What a transaction changes.

    Attributes:
        changed: key → record; None: deleted.
        ends: the new time to live or lease of each key for which one is set or removed.
        outcome: Done(encoded TransactionResult), or a refusal, which changes nothing.
    """

    changed: Mapping[str, Value | None]
    ends: Mapping[str, End]
    outcome: Done | ErrorOutcome


class Trial(NamedTuple):
    """What one group's part of a transaction would do.

    Attributes:
        holds: whether its conditions hold.
        branches: the results of ``then`` and of ``otherwise``.
        changes: the records that each branch would store.
        size: the bytes of all results.
    """

    holds: bool
    branches: list[BranchResults]
    changes: list[Mapping[str, Value | None]]
    size: int


class _Branch(NamedTuple):
    """The steps of a transaction that are executed.

    Attributes:
        succeeded: whether its conditions hold.
        inner: the branches of the steps that are nested transactions, in order.
    """

    succeeded: bool
    steps: Sequence[Step]
    inner: Sequence[_Branch]


class _Entries:
    """The entries of a range, encoded as they are added, because a million objects take long to encode and free."""

    def __init__(self) -> None:
        self.count = 0
        self._packed = bytearray()

    def add(self, entry: Entry | None) -> None:
        self.count += 1
        self._packed += _pack(entry)

    def as_list(self) -> msgspec.Raw:
        """Return all entries as one encoded list. Source: the MessagePack specification, "array"."""
        count = self.count
        if count < 16:
            return msgspec.Raw(bytes([0x90 + count]) + self._packed)
        header = b"\xdc" + count.to_bytes(2, "big") if count < 1 << 16 else b"\xdd" + count.to_bytes(4, "big")
        return msgspec.Raw(header + self._packed)


class _StepRefused(Exception):
    def __init__(self, error: str, text: str) -> None:
        super().__init__(text)
        self.refusal = ErrorOutcome(error, text)


def _results_too_large() -> _StepRefused:
    return _StepRefused("ValueTooLarge", Reason.RESULTS_TOO_LARGE.value)


def execute_transaction(
    transaction: Transaction, keys: KeyTable, value_bytes_max: int, caller: str = "", level: int = 0
) -> Work[Effect]:
    """Return the effect of a transaction by this caller, without applying it.

    The locked part of an already decided transaction is executed with ``level`` 0, so that the rules of later feature
    levels cannot refuse it.
    """
    execution = _Execution(keys, value_bytes_max, caller, level)
    try:
        branch = yield from execution.choose(transaction)
        result = yield from execution.execute(branch)
        encoded = TRANSACTION_RESULTS.encode(result)
        if len(encoded) > keys.settings.replicated.result_bytes + ENCODING_BYTES:
            raise _results_too_large()
    except _StepRefused as refused:
        return Effect({}, {}, refused.refusal)
    return Effect(execution.changed, execution.ends, Done(encoded))


def execute_cross_shard(
    transaction: Transaction, tables: Mapping[str, KeyTable], value_bytes_max: int, caller: str, level: int
) -> Work[Effect]:
    """Return the effect of a cross-shard transaction. ``tables`` maps each of its keys to that key's KeyTable."""
    execution = _Execution(next(iter(tables.values())), value_bytes_max, caller, level)
    holds = yield from execution.hold_in(tables, transaction.when)
    steps = transaction.then if holds else transaction.otherwise
    results, refusal = yield from execution.execute_in(tables, steps)
    outcome = refusal or cross_shard_outcome(holds, results, level)
    return Effect(execution.changed, execution.ends, outcome) if type(outcome) is Done else Effect({}, {}, outcome)


def try_part(
    part: Transaction,
    tables: Mapping[str, KeyTable],
    value_bytes_max: int,
    caller: str,
    level: int,
    assumed: Mapping[str, Value | None] = NO_CHANGES,
) -> Work[Trial]:
    """Evaluate one group's part of a transaction for its vote, without changing anything.

    One response carries the results of both branches, so they share the size limit.

    Args:
        assumed: records that replace the stored ones. The part must not depend on their leases or times to live, or
            cover them with a range.
    """
    keys, holds = next(iter(tables.values())), True
    if part.when:
        holds = yield from _Execution(keys, value_bytes_max, caller, level, assumed).hold_in(tables, part.when)
    branches: list[BranchResults] = []
    changes: list[Mapping[str, Value | None]] = []
    total = 0
    for steps in (part.then if holds else (), part.otherwise):
        branch, changed = _NO_RESULTS, NO_CHANGES
        if steps:
            execution = _Execution(keys, value_bytes_max, caller, level, assumed)
            results, refusal = yield from execution.execute_in(tables, steps)
            size = len(_pack(results)) if results else 0
            if size > min(keys.settings.replicated.result_bytes - total, cross_shard_bytes_max(level)):
                results, refusal, size = [], cross_shard_too_large(level), 0
            total += size
            branch, changed = BranchResults(tuple(results), refusal), NO_CHANGES if refusal else execution.changed
        branches.append(branch)
        changes.append(changed)
    return Trial(holds, branches, changes, total)


def execute_last_part(
    part: Transaction, others_hold: bool, tables: Mapping[str, KeyTable], value_bytes_max: int, caller: str, level: int
) -> Work[tuple[bool, BranchResults, Effect]]:
    """Evaluate the last part of a transaction, given whether the conditions of all the other parts hold.

    Return whether the whole transaction's conditions hold, and this part's results and changes in the chosen branch.
    """
    execution = _Execution(next(iter(tables.values())), value_bytes_max, caller, level)
    holds = others_hold
    if others_hold and part.when:
        holds = yield from execution.hold_in(tables, part.when)
    results, refusal = yield from execution.execute_in(tables, part.then if holds else part.otherwise)
    return holds, BranchResults(tuple(results), refusal), Effect(execution.changed, execution.ends, Done())


def cross_shard_outcome(succeeded: bool, results: Sequence[Any], level: int) -> Done | ErrorOutcome:
    """Return the outcome of a cross-shard transaction whose steps have these results."""
    encoded = TRANSACTION_RESULTS.encode(TransactionResult(succeeded, tuple(results), 0))
    return Done(encoded) if len(encoded) <= cross_shard_bytes_max(level) else cross_shard_too_large(level)


def cross_shard_too_large(level: int) -> ErrorOutcome:
    """Return the refusal of results that are too large."""
    text = f"the results have more than {cross_shard_bytes_max(level)} bytes, the limit for keys of several shards"
    return ErrorOutcome("ValueTooLarge", text)


class _Execution:
    """A transaction in progress: a view of a shard's keys that includes the transaction's changes so far.

    Args:
        assumed: as in ``try_part``.

    Attributes:
        changed, ends: as in Effect.
    """

    def __init__(
        self,
        keys: KeyTable,
        value_bytes_max: int,
        caller: str,
        level: int,
        assumed: Mapping[str, Value | None] = NO_CHANGES,
    ) -> None:
        self._keys = keys
        self._assumed = assumed
        self._level = level
        self._value_bytes_max = value_bytes_max
        self._caller = caller
        self._revision = keys.revision + 1
        self._result_bytes = 0
        # The written keys that do not exist in their table.
        self._created: list[str] = []
        self.changed: MutableMapping[str, Value | None] = {}
        self.ends: MutableMapping[str, End] = {}

    def choose(self, transaction: Transaction) -> Work[_Branch]:
        succeeded = True
        for condition in transaction.when:
            succeeded = yield from self._holds(condition)
            if not succeeded:
                break
        steps = transaction.then if succeeded else transaction.otherwise
        inner = []
        for step in steps:
            if step.steps is not None:
                branch = yield from self.choose(step.steps)
                inner.append(branch)
                yield STEP_WORK
        return _Branch(succeeded, steps, inner)

    def execute(self, branch: _Branch) -> Work[TransactionResult]:
        inner = iter(branch.inner)
        results = []
        for step in branch.steps:
            result: Any = yield from (self._execute_step(step) if step.steps is None else self.execute(next(inner)))
            results.append(result)
        return TransactionResult(branch.succeeded, tuple(results), self._keys.revision + bool(self.changed))

    def hold_in(self, tables: Mapping[str, KeyTable], conditions: Sequence[Condition]) -> Work[bool]:
        """Return whether all conditions hold, each in the table of its key."""
        for condition in conditions:
            self._keys = tables[condition.key]
            holds = yield from self._holds(condition)
            if not holds:
                return False
        return True

    def execute_in(
        self, tables: Mapping[str, KeyTable], steps: Sequence[Step]
    ) -> Work[tuple[list[Any], ErrorOutcome | None]]:
        """Execute each step in the table of its key; return the results before the first error, and that error."""
        results: list[Any] = []
        try:
            for step in steps:
                self._keys = tables[step.key]
                self._revision = self._keys.revision + 1
                result = yield from self._execute_step(step)
                results.append(result)
        except _StepRefused as refused:
            is_too_large = refused.refusal == _results_too_large().refusal
            return results, cross_shard_too_large(self._level) if is_too_large else refused.refusal
        return results, None

    def _execute_step(self, step: Step) -> Work[Any]:
        counted = self._result_bytes
        result: Any
        if step.verb == READ_LEASE:
            result = yield from self._lease(step.lease)
        elif step.verb == PUBLISH:
            result = yield from self._publish(step)
        elif step.end is None and step.verb == READ_STEP:
            result = self._entry(step.key, step.lacks_values)
            self._keys.note_read(step.key)
        elif step.end is None:
            old = self._entry(step.key) if step.tells_old else None
            result = yield from self._change(step)
            result = old if step.tells_old else result
        elif step.verb != READ_STEP:
            result = yield from self._delete_range(step.key, step.end, step.tells_old)
        elif step.by_age is not None:
            keys = yield from self._range_by_age(step.key, step.end, step.by_age.created_below)
            result = yield from self._read_keys(keys, step.lacks_values, step.by_age.keys_max)
        else:
            keys = yield from self._range(step.key, step.end)
            result = yield from self._read_keys(keys, step.lacks_values, step.keys_max)
            if step.keys_max is not None:
                count = yield from self._count(step.key, step.end)
                result = (count, result)
        yield STEP_WORK + self._result_bytes - counted
        return result

    def _read_keys(self, keys: Iterable[str], lacks_values: bool, count_max: int | None) -> Work[msgspec.Raw]:
        """Return the entries of the first keys that exist."""
        entries = _Entries()
        for key in keys:
            if entries.count == count_max:
                break
            counted = self._result_bytes
            if (entry := self._entry(key, lacks_values)) is not None:
                entries.add(entry)
                if not lacks_values:
                    self._keys.note_read(key)
            yield 3 * KEY_WORK + self._result_bytes - counted
        return entries.as_list()

    def _delete_range(self, start: str, end: str, tells_old: bool) -> Work[msgspec.Raw | int]:
        keys = yield from self._range(start, end)
        more = self._keys.order.count(start, end)
        changed = self.changed = with_room(self.changed, more, self._keys.settings.large_keys)
        ends = self.ends = with_room(self.ends, more, self._keys.settings.large_keys)
        entries, count = _Entries(), 0
        if not changed and not tells_old:  # a fast path for the loop below
            unread, expiring = iter(keys), self._keys.expiries.entries
            while some := [*islice(unread, self._keys.settings.deleted_keys)]:
                changed.update(dict.fromkeys(some))
                ends.update({key: NO_END for key in some if key in expiring})
                yield len(some) * KEY_WORK // 2
            return more
        is_first = not changed
        for key in keys:
            counted = self._result_bytes
            if is_first or self._record(key) is not None:
                if tells_old:
                    entries.add(self._entry(key))
                    yield 3 * KEY_WORK + self._result_bytes - counted
                changed[key], ends[key] = None, NO_END
                count += 1
            yield 2 * KEY_WORK
        return entries.as_list() if tells_old else count

    def _change(self, step: Step) -> Work[Any]:
        record = self._record(step.key)
        old = None if record is None or step.verb == PUT else value_in(record)  # a put would not use this copy
        rules = RULES[step.verb]
        argument = step.data if step.text is None else step.text
        if rules.in_slices is None:
            new, outcome = rules.execute(old, argument, self._value_bytes_max)
        else:
            new, outcome = yield from rules.in_slices(old, argument)
        if old is not None:
            yield 3 * len(old)
        if not isinstance(outcome, Done):
            assert isinstance(outcome, ErrorOutcome)
            raise _StepRefused(outcome.error, f"{quote(step.key)}: {outcome.text}")
        is_checked = step.verb == PUT and keeps_consumer_groups(self._level)
        if is_checked and record and step.data and old_listeners.erases_consumer_groups(step.key, record, step.data):
            raise _StepRefused("BadRequest", f"{quote(step.key)}: {old_listeners.REFUSAL}")
        if step.lease:
            self._check_lease(step.lease, step.key)
        if old is not None or new is not None:
            if record is None and step.key not in self.changed:
                self._created.append(step.key)
            self.changed[step.key] = None if new is None else next_record(record, new, self._revision)
            if rules.ends_ttl and not step.keeps_end:
                self.ends[step.key] = End(step.ttl_ms, step.lease) if step.ttl_ms or step.lease else NO_END
        if isinstance(outcome.value, (str, bytes)):
            self._count_result(size_of(outcome.value))
        return outcome.value

    def _publish(self, step: Step) -> Work[int]:
        record = self._record(step.key)
        if (old := parse_head(None if record is None else value_in(record))) is None:
            raise _StepRefused("WrongType", f"{quote(step.key)}: the value is not the head of a topic")
        head = TopicHead(old.last + 1, step.ttl_ms or old.keep_ms)
        yield from self._change(Step(PUT, step.key, head.encode()))
        if self._record(key := event_key(step.key, head.last)) is not None:
            self.changed[key] = None  # a restore has left it, and readers identify an event by its creation
        yield from self._change(Step(PUT, key, step.text, step.data, head.keep_ms))
        yield STEP_WORK
        return head.last

    def _record(self, key: str) -> Value | None:
        if key in self.changed:
            return self.changed[key]
        return self._assumed[key] if key in self._assumed else self._keys.record(key)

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

    def _range(self, start: str, end: str) -> Work[Iterable[str]]:
        """Return the keys in [start, end) in ascending order, including any that this transaction has deleted."""
        yield from self._keys.order.sort()
        yield len(self._created) * KEY_WORK // 8
        stored = self._keys.keys_between(start, end)
        created = sorted([key for key in self._created if start <= key < end])
        return merge(stored, created) if created else stored

    def _range_by_age(self, start: str, end: str, created_below: int) -> Work[Iterable[str]]:
        """Return the same keys as ``_range``, in order of creation. ``created_below`` is as in ByAge."""
        new: set[str] = set()
        for key, record in self.changed.items():
            if record is not None and start <= key < end and numbers_of(record)[1] == self._revision:
                new.add(key)
            yield KEY_WORK
        stored = yield from self._keys.creation_orders.by_age(self._keys, start, end, created_below)
        older = (key for key in stored if key not in new)
        if not created_below:
            return chain(older, sorted(new))
        return chain(sorted(new, reverse=True), older) if self._revision < created_below else older

    def _count(self, start: str, end: str) -> Work[int]:
        """Return the number of keys in a range after this transaction's changes. The keys must already be sorted."""
        count = self._keys.order.count(start, end)
        for key, record in self.changed.items():
            if start <= key < end:
                count += (record is not None) - (key in self._keys)
            yield KEY_WORK
        return count

    def _lease(self, lease: int) -> Work[Any]:
        if not lease:
            own = []
            for name in self._keys.leases:
                if self._own_lease(name) is not None:
                    own.append(int(name))
                yield KEY_WORK
            return sorted(own)
        existing = self._own_lease(str(lease))
        if existing is None:
            return None
        keys = {key for key in self._keys.expiries.keys_of(lease) if key not in self.ends}
        yield len(keys) * KEY_WORK
        for key, end in self.ends.items():
            if end.lease == lease:
                keys.add(key)
            yield KEY_WORK // 2
        self._count_result(total_size(keys))
        return LeaseFacts(existing.ttl_ms, self._keys.leases.remaining_ms(str(lease)) or 0, tuple(sorted(keys)))

    def _own_lease(self, name: str) -> Expiry | None:
        """Return one of the caller's leases. Other users' leases are hidden, because they would reveal keys."""
        existing = self._keys.leases.get(name)
        return None if existing is None or existing.owner != self._caller else existing

    def _lease_of(self, key: str) -> int:
        return self.ends[key].lease if key in self.ends else self._keys.expiries.lease_of(key)

    def _check_lease(self, lease: int, key: str) -> None:
        if self._own_lease(str(lease)) is None:
            raise _StepRefused("LeaseLost", "the lease has expired or was revoked, or belongs to another user")
        if len(self._keys.expiries.keys_of(lease)) >= KEYS_PER_LEASE_MAX and self._lease_of(key) != lease:
            raise _StepRefused("BadRequest", f"a lease has at most {KEYS_PER_LEASE_MAX} keys in a shard")

    def _count_result(self, size: int) -> None:
        self._result_bytes += size
        if self._result_bytes > self._keys.settings.replicated.result_bytes:
            raise _results_too_large()

    def _holds(self, condition: Condition) -> Work[bool]:
        """Return whether a condition holds. This must be called before any step is executed."""
        keys: Iterable[str] = (condition.key,)
        if condition.end is None:
            self._keys.note_read(condition.key)
        else:
            keys = yield from self._range(condition.key, condition.end)
            count = self._keys.order.count(condition.key, condition.end)
            yield STEP_WORK
            if condition.fact == "count":
                return bool(_RELATIONS[condition.relation](count, condition.number))
            if not count:
                return self._compare(condition, None, 0)
        for key in keys:
            record = self._record(key)
            yield 2 * KEY_WORK + (len(record) if record is not None and condition.fact in ("value", "bytes") else 0)
            if not self._compare(condition, record, self._keys.expiries.lease_of(key)):
                return False
        return True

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
