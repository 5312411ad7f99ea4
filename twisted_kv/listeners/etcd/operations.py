"""Translates etcd's key requests into transaction steps, and their results into responses."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, Literal, NamedTuple

from twisted_kv.common.entry import Entry
from twisted_kv.listeners.etcd.errors import (
    COMPACTED,
    DUPLICATE_KEY,
    LEASE_PROVIDED,
    NO_LEASE,
    NO_OPERATION,
    TOO_MANY_OPERATIONS,
    VALUE_PROVIDED,
    EtcdError,
)
from twisted_kv.listeners.etcd.messages import Fields, key_value, many, message, to_octets
from twisted_kv.listeners.etcd.space import Space
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.operations import DELETE, PUT
from twisted_kv.state_machine.rows import SORTED_AT_ONCE
from twisted_kv.state_machine.slices import KEY_WORK, Work, in_order, returning
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    TRANSACT,
    Condition,
    Step,
    Transaction,
    TransactionResult,
)

Header = dict[str, int]
Relation = Literal["=", "!=", "<", ">"]

Present = Mapping[str, Entry | None]
"""Maps each key to its current entry, or None if it is absent."""
OPERATIONS_MAX: Final = 128
"""The limit on the operations of a transaction, which is etcd's default."""
NOTHING_KEPT: Final[Present] = {}

ALL_KEYS: Final = 2**63 - 1

_SORT_ORDERS: Final = ("NONE", "ASCEND", "DESCEND")
_SORT_TARGETS: Final[Mapping[str, Callable[[Entry], Any]]] = {
    "KEY": lambda entry: entry.key,
    "VERSION": lambda entry: entry.version,
    "CREATE": lambda entry: entry.created,
    "MOD": lambda entry: entry.revision,
    "VALUE": lambda entry: to_octets(entry.value),
}
_RELATIONS: Final[Mapping[str, Relation]] = {"EQUAL": "=", "GREATER": ">", "LESS": "<", "NOT_EQUAL": "!="}
_NUMBERS: Final[Mapping[str, tuple[Literal["version", "created", "revision", "lease"], str]]] = {
    "VERSION": ("version", "version"),
    "CREATE": ("created", "create_revision"),
    "MOD": ("revision", "mod_revision"),
    "LEASE": ("lease", "lease"),
}
"""Maps each comparison target to the attribute that is compared, and the request field with the number."""
_COMPARE_TARGETS: Final = ("VERSION", "CREATE", "MOD", "VALUE", "LEASE")


class EtcdOperation(NamedTuple):
    """An etcd request on keys, translated into a transaction step.

    Attributes:
        name: the field name of its response within a transaction's response.
        step: the step to execute.
        answer: builds the response from a header and the step's result.
    """

    name: str
    step: Step
    answer: Callable[[Header, Any], Work[dict[str, Any]]]

    @property
    def transaction(self) -> Transaction:
        """A transaction that executes only this operation."""
        return self.step.steps or Transaction((), (self.step,))

    @property
    def is_writing(self) -> bool:
        """Whether the operation can modify the store."""
        return any(isinstance(part, Step) and part.verb != READ_STEP for part in self.transaction.parts())


def put(space: Space, asked: Fields, present: Present = NOTHING_KEPT) -> EtcdOperation:
    """Translate a PutRequest. ``present`` has the current entries of the ``kept_keys``."""
    key, _ = space.bounds(asked.octets("key"), b"")
    value, lease, keeps_end = asked.octets("value"), asked.number("lease"), asked.flag("ignore_lease")
    tells_old = asked.flag("prev_kv")
    if asked.flag("ignore_value") and value:
        raise EtcdError(*VALUE_PROVIDED)
    if keeps_end and lease:
        raise EtcdError(*LEASE_PROVIDED)
    if lease < 0:
        raise EtcdError(*NO_LEASE)
    text, data = text_or_data(value)
    entry = present.get(key)
    if (keeps_end or asked.flag("ignore_value")) and entry is None:
        return EtcdOperation("response_put", _refused_step(key), lambda header, old: returning({}))
    if asked.flag("ignore_value"):
        assert entry is not None, "the entries of all kept keys were read"
        text, data = (entry.value, None) if isinstance(entry.value, str) else (None, entry.value)

    def answer(header: Header, old: Any) -> Work[dict[str, Any]]:
        return returning({"header": header} | message(prev_kv=_key_value(space, old) if tells_old and old else None))

    step = Step(PUT, key, text, data, 0, lease, None, tells_old, keeps_end=keeps_end)
    return EtcdOperation("response_put", step, answer)


def kept_keys(space: Space, asked: Fields) -> set[str]:
    """Return the keys whose value or lease is kept by a PutRequest, or by the puts in a TxnRequest."""
    if asked.flag("ignore_value") or asked.flag("ignore_lease"):
        key = asked.octets("key")
        return {space.bounds(key, b"")[0]} if key else set()
    inner = [
        found
        for branch in ("success", "failure")
        for each in asked.messages(branch)
        for name in ("request_put", "request_txn")
        if (found := each.message(name)) is not None
    ]
    return {key for each in inner for key in kept_keys(space, each)}


def if_unchanged(operation: EtcdOperation, present: Present) -> EtcdOperation:
    """Return the operation, made conditional on none of the entries in ``present`` having changed."""
    when = [Condition(key, "revision", "=", 0 if entry is None else entry.revision) for key, entry in present.items()]
    transaction = Transaction(tuple(when), (operation.step,))
    return operation._replace(step=Step(TRANSACT, operation.step.key, steps=transaction))


def _refused_step(key: str) -> Step:
    """Return a step that always fails with WrongType, and so aborts its transaction without any change."""
    return Step(TRANSACT, key, steps=Transaction((), (Step(PUT, key, "text"), Step("a", key, None, b"bytes"))))


def delete_range(space: Space, asked: Fields) -> EtcdOperation:
    """Translate a DeleteRangeRequest."""
    key, end = space.bounds(asked.octets("key"), asked.octets("range_end"))
    tells_old = asked.flag("prev_kv")

    def answer(header: Header, deleted: Any) -> Work[dict[str, Any]]:
        if not tells_old:
            return returning({"header": header} | message(deleted=int(deleted)))
        old = deleted if end is not None else [deleted] if deleted else []
        return returning({"header": header} | message(deleted=len(old), prev_kvs=many(old, partial(_key_value, space))))

    return EtcdOperation("response_delete_range", Step(DELETE, key, end=end, tells_old=tells_old), answer)


class RangeRequest:
    """A RangeRequest.

    Attributes:
        revision: the revision at which to read, or 0 for the current one.
        lacks_values: whether no values need to be read.
        is_reversed: whether the last keys are wanted.
        chooses_by_numbers: whether all keys must be read to select some of them by revision or version.
    """

    def __init__(self, space: Space, asked: Fields) -> None:
        self.revision = max(0, asked.number("revision"))
        self._space = space
        self._key, self._end = space.bounds(asked.octets("key"), asked.octets("range_end"))
        self._limit = max(0, asked.number("limit"))
        self._order = asked.choice("sort_order", _SORT_ORDERS)
        self._target = asked.choice("sort_target", tuple(_SORT_TARGETS))
        self._has_no_keys, self._has_no_values = asked.flag("count_only"), asked.flag("keys_only")
        self._revisions = [asked.number(f"{end}_mod_revision") for end in ("min", "max")]
        self._created = [asked.number(f"{end}_create_revision") for end in ("min", "max")]
        self._has_filters = any(self._revisions + self._created)
        self.lacks_values = self._has_no_values and self._target != "VALUE"
        self.is_reversed = (self._order, self._target) == ("DESCEND", "KEY")
        is_cut = self._has_filters or bool(self._limit and self.keys_max == ALL_KEYS)
        self.chooses_by_numbers = is_cut and self._target != "VALUE"

    @property
    def keys_max(self) -> int:
        """The number of keys to read. As in etcd, a request without a sort order sorts only the first keys."""
        if self._has_no_keys:
            return 0
        has_limit = self._limit and (self._order == "NONE" or self._target == "KEY") and not self._has_filters
        return min(self._limit + 1, ALL_KEYS) if has_limit else ALL_KEYS

    @property
    def single_key(self) -> str | None:
        """The key, if the request is only for the current value of one key."""
        is_plain = not (self.revision or self._has_no_keys or self._has_no_values or self._has_filters)
        return self._key if is_plain and self._end is None else None

    @property
    def step(self) -> Step:
        """The step that reads the range in a transaction. With a limit, it reads only the first keys if possible."""
        limit = None if self._end is None else ALL_KEYS if self.is_reversed and self.keys_max else self.keys_max
        return Step(READ_STEP, self._key, end=self._end, keys_max=limit, lacks_values=self.lacks_values)

    @property
    def bounds(self) -> tuple[str, str]:
        """The range's start key and its exclusive end."""
        return self._key, f"{self._key}\0" if self._end is None else self._end

    def answer(self, header: Header, result: Any) -> Work[dict[str, Any]]:
        """Build the response from the step's result."""
        count, stored = result if self._end is not None else (1, [result]) if result else (0, [])
        chosen, more = yield from self.choose([] if self._has_no_keys else stored)
        return {"header": header} | message(kvs=many(chosen, self.key_value), more=more, count=count)

    def choose(self, read: Sequence[Any]) -> Work[tuple[list[Entry], bool]]:
        """Filter, sort and limit the entries that were read. Return them, and whether the limit omitted any."""
        entries = []
        for entry in map(_entry, reversed(read) if self.is_reversed else read):
            if not self._has_filters or self._is_wanted(entry):
                entries.append(entry)
            yield KEY_WORK
        more = 0 < self._limit < len(entries)
        ordered: Iterable[Entry] = entries
        if self._target != "KEY":
            ordered = yield from in_order(
                entries, SORTED_AT_ONCE, _SORT_TARGETS[self._target], self._order == "DESCEND"
            )
        chosen = []
        for entry in islice(ordered, self._limit if more else None):
            chosen.append(entry)
            yield KEY_WORK
        return chosen, more

    def key_value(self, entry: Entry) -> dict[str, Any]:
        """Return the KeyValue message for an entry."""
        found = key_value(self._space.key_of(entry.key), entry)
        if self._has_no_values:
            found.pop("value", None)
        return found

    def _is_wanted(self, entry: Entry) -> bool:
        return _is_within(entry.revision, *self._revisions) and _is_within(entry.created, *self._created)


def read_range(space: Space, asked: Fields) -> EtcdOperation:
    """Translate a RangeRequest within a transaction, which can read only the current revision."""
    request = RangeRequest(space, asked)
    if request.revision:
        raise EtcdError(*COMPACTED)
    return EtcdOperation("response_range", request.step, request.answer)


def transact(space: Space, asked: Fields, present: Present = NOTHING_KEPT) -> EtcdOperation:
    """Translate a TxnRequest. ``present`` has the current entries of the ``kept_keys``."""
    operation = _transact(space, asked, present, OPERATIONS_MAX)
    for steps in (operation.transaction.then, operation.transaction.otherwise):
        _check_changes(space, steps)
    return operation


def _transact(space: Space, asked: Fields, present: Present, operations_max: int) -> EtcdOperation:
    """Translate an etcd TxnRequest, which may be nested in another, into an operation.

    Args:
        present: the current entries of the keys that are put with ``ignore_value`` or ``ignore_lease``.
        operations_max: the maximum number of comparisons, and of operations in each branch.
    """
    compare, *lists = (asked.messages(name) for name in ("compare", "success", "failure"))
    longest = max(map(len, (compare, *lists)))
    if longest > operations_max:
        raise EtcdError(*TOO_MANY_OPERATIONS)
    conditions = tuple([_compare(space, each) for each in compare])
    success, failure = ([_operation(space, each, present, operations_max - longest) for each in one] for one in lists)
    transaction = Transaction(conditions, *(tuple([each.step for each in one]) for one in (success, failure)))

    def answer(header: Header, result: Any) -> Work[dict[str, Any]]:
        # A transaction within another one has a result that is not decoded yet, and an empty header.
        is_inner = not isinstance(result, TransactionResult)
        executed = TransactionResult(*result) if is_inner else result
        revision = {"revision": header["revision"]}
        responses = []
        for each, one in zip(success if executed.succeeded else failure, executed.results, strict=True):
            responses.append({each.name: (yield from each.answer(revision, one))})
        return {"header": {} if is_inner else header} | message(succeeded=executed.succeeded, responses=responses)

    return EtcdOperation("response_txn", Step(TRANSACT, space.prefix, steps=transaction), answer)


def _operation(space: Space, asked: Fields, present: Present, operations_max: int) -> EtcdOperation:
    if (range_request := asked.message("request_range")) is not None:
        return read_range(space, range_request)
    if (put_request := asked.message("request_put")) is not None:
        return put(space, put_request, present)
    if (delete_request := asked.message("request_delete_range")) is not None:
        return delete_range(space, delete_request)
    if (txn_request := asked.message("request_txn")) is not None:
        return _transact(space, txn_request, present, operations_max)
    raise EtcdError(*NO_OPERATION)


def _compare(space: Space, asked: Fields) -> Condition:
    key, end = space.bounds(asked.octets("key"), asked.octets("range_end"))
    relation = _RELATIONS[asked.choice("result", tuple(_RELATIONS))]
    target = asked.choice("target", _COMPARE_TARGETS)
    if target == "VALUE":
        return Condition(key, "bytes", relation, data=asked.octets("value"), end=end)
    fact, field = _NUMBERS[target]
    return Condition(key, fact, relation, asked.number(field), end=end)


def _check_changes(space: Space, steps: Sequence[Step]) -> tuple[set[str], list[KeyRange]]:
    """Check a branch's steps for conflicting writes. Return the keys that are put and the ranges that are deleted.

    As in etcd, ranges that extend to the end of the space are omitted, because clients use them to replace all keys.

    Raises:
        EtcdError: a key would be put twice, or both put and deleted. Only one branch of a nested transaction runs.
    """
    deleted: list[KeyRange] = [(step.key, step.end) for step in steps if step.verb == DELETE and step.end != space.end]
    keys: set[str] = set()

    def check(more: set[str]) -> None:
        if any(key in keys or any(_contains(each, key) for each in deleted) for key in more):
            raise EtcdError(*DUPLICATE_KEY)

    # A refused put is also a TRANSACT step, but its key is not the space's prefix.
    puts = [step for step in steps if step.verb == PUT or (step.verb == TRANSACT and step.key != space.prefix)]
    for step in steps:
        if step.steps is not None and step not in puts:
            branches = [_check_changes(space, branch) for branch in (step.steps.then, step.steps.otherwise)]
            for more, _ in branches:
                check(more)
            for more, ranges in branches:
                keys |= more
                deleted += ranges
    for step in puts:
        check({step.key})
        keys.add(step.key)
    return keys, deleted


def _contains(bounds: KeyRange, key: str) -> bool:
    start, end = bounds
    return key == start if end is None else start <= key < end


def _is_within(number: int, least: int, most: int) -> bool:
    """Return whether a number is within its bounds. A bound of 0 is ignored."""
    return (not least or number >= least) and (not most or number <= most)


def _entry(stored: Any) -> Entry:
    """Return the Entry for a result, which is a list of fields unless it came from large_results."""
    return stored if type(stored) is Entry else Entry(*stored)


def _key_value(space: Space, stored: Any) -> dict[str, Any]:
    entry = _entry(stored)
    return key_value(space.key_of(entry.key), entry)


def text_or_data(value: bytes) -> tuple[str | None, bytes | None]:
    """Return (text, None) if a value is valid UTF-8, so that other clients can read it, or else (None, bytes)."""
    try:
        return value.decode(), None
    except UnicodeDecodeError:
        return None, value
