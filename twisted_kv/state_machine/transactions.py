"""Transactions: one list of steps is executed if all conditions hold, and another one otherwise.

A transaction is an operation whose value is the encoded ``Transaction``. So sessions, retries and moving shards treat
it like any other write. All its changes to a shard have one revision, and none is made if a step is refused
(state_machine/keys/transaction_execution).

A condition or a step can be about a range of keys, and a step can be a transaction itself. A *cross-shard* transaction
has keys of several shards (state_machine/group/cross_shard_transactions).
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import COMMAND_BYTES_MAX, VALUE_BYTES_CEILING
from twisted_kv.state_machine.operations import (
    DELETE,
)
from twisted_kv.state_machine.operations import TRANSACT as TRANSACT
from twisted_kv.state_machine.operations import TRANSACT_CROSS_SHARD as TRANSACT_CROSS_SHARD
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import KEY_WORK, Work

READ_STEP: Final = "g"
READ_LEASE: Final = "q"
TRANSACTION_VERBS: Final = frozenset({TRANSACT, TRANSACT_CROSS_SHARD})
STEPS_MAX: Final = 50_000
"""The limit on the steps of each branch, and on the conditions."""
PARTS_MAX: Final = 4 * STEPS_MAX
"""The limit on all conditions and steps together, including the contents of nested transactions."""
DEPTH_MAX: Final = 8

READ_VERBS: Final = frozenset({READ_STEP, READ_LEASE})


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A comparison of one property (``fact``) of a key, such as its value or revision.

    For an absent key, all numeric properties are 0, and the value is unequal to every value.

    Attributes:
        number: the operand if ``fact`` is "revision", "created", "version", "lease" or "count".
        text, data: the operand for a comparison of the value; only one of them is set. If ``fact`` is "bytes", ``data``
            is compared with the value as bytes, with text encoded in UTF-8. That comparison is always false for an
            absent key.
        end: if given, the condition applies to every key from ``key`` up to but excluding ``end``. An empty range is
            treated as one absent key. The fact "count" requires a range, and is the number of its keys.
    """

    key: str
    fact: Literal["revision", "created", "version", "lease", "value", "bytes", "count"]
    relation: Literal["=", "!=", "<", ">"]
    number: int = 0
    text: str | None = None
    data: bytes | None = None
    end: str | None = None


class ByAge(msgspec.Struct, frozen=True, array_like=True):
    """Selects keys from a range in the order of their creation.

    Attributes:
        keys_max: the maximum number of keys.
        created_below: if not 0, read only keys created before this revision, newest first. Otherwise read the oldest
            first.
    """

    keys_max: int
    created_below: int = 0


class Step(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Reads or changes a key.

    Attributes:
        verb: READ_STEP, READ_LEASE, TRANSACT, PUBLISH (keys/topics), or one of ``RULES``.
        text, data: the argument; at most one of them is not None.
        ttl_ms: for a put, the key's time to live; 0: it never expires.
        lease: for a put, the key's lease, or 0. For READ_LEASE, the lease to read, or 0 to list the caller's leases.
        end: for a read or a deletion, makes the step cover every key from ``key`` up to but excluding ``end``.
        tells_old: for a put or a deletion, whether the result is the old entry, or a list of them for a range.
        steps: for TRANSACT, the nested transaction.
        keys_max: for a range read, makes the result the number of keys and at most this many entries.
        lacks_values: for a read, whether the entries have empty values.
        keeps_end: for a put, whether the key keeps its time to live or lease.
        by_age: for a range read, selects entries in order of creation. Servers that do not know it return all entries.
    """

    verb: str
    key: str
    text: str | None = None
    data: bytes | None = None
    ttl_ms: int = 0
    lease: int = 0
    end: str | None = None
    tells_old: bool = False
    steps: Transaction | None = None
    keys_max: int | None = None
    lacks_values: bool = False
    keeps_end: bool = False
    by_age: ByAge | None = None

    @property
    def argument(self) -> Value | None:
        return self.data if self.text is None else self.text


def deletion_in_shard(start: str, end: str) -> Step:
    """Return a step that deletes those keys of a range that are in the transaction's shard.

    Unlike other ranges, this range need not have a ``{tag}`` that confines it to one shard. The step is marked by
    setting ``lacks_values``. Older leaders reject it, but all members execute it identically.
    """
    return Step(DELETE, start, end=end, lacks_values=True)


def is_in_any_shard(part: Condition | Step) -> bool:
    """Return whether a step was created by ``deletion_in_shard``, so that its range may span shards."""
    return part.end is not None and isinstance(part, Step) and part.verb == DELETE and part.lacks_values


_Conditions = Annotated[tuple[Condition, ...], msgspec.Meta(max_length=STEPS_MAX)]
_Steps = Annotated[tuple[Step, ...], msgspec.Meta(max_length=STEPS_MAX)]
_RawParts = Annotated[tuple[msgspec.Raw, ...], msgspec.Meta(max_length=STEPS_MAX)]


class Transaction(msgspec.Struct, frozen=True, array_like=True):
    """Execute ``then`` if all conditions ``when`` hold, else ``otherwise``.

    Each step sees the changes of earlier steps. As in etcd, all conditions are checked first, including nested ones.
    """

    when: _Conditions = ()
    then: _Steps = ()
    otherwise: _Steps = ()

    @property
    def outer_parts(self) -> tuple[Condition | Step, ...]:
        """The conditions and steps. For a cross-shard transaction, which cannot nest, this is a faster ``parts``."""
        return self.when + self.then + self.otherwise

    def parts(self) -> Iterator[Condition | Step]:
        """Yield all conditions and steps, including the contents of nested transactions."""
        yield from self.when
        for step in (*self.then, *self.otherwise):
            if step.steps is not None:
                yield from step.steps.parts()
            else:
                yield step

    def split[K](self, targets: Mapping[str, K]) -> dict[K, Transaction]:
        """Split the transaction into one transaction for each target, such as a shard or a group.

        ``targets`` maps keys to their targets, and keys without a target are omitted. The result is ordered by each
        target's first use. No step depends on another key, so each resulting transaction can be executed on its own.
        """
        lists: dict[K, tuple[list[Any], list[Any], list[Any]]] = {}
        own: tuple[tuple[Condition | Step, ...], ...] = (self.when, self.then, self.otherwise)
        for number, parts in enumerate(own):
            for part in parts:
                target = targets.get(part.key)
                if target is not None:
                    if target not in lists:
                        lists[target] = ([], [], [])
                    lists[target][number].append(part)
        return {target: Transaction(*map(tuple, some)) for target, some in lists.items()}


_EMPTY_LIST: Final = msgspec.Raw(b"\x90")


class _InTurn(msgspec.Struct, frozen=True, array_like=True):
    """An encoded Transaction with an extra field for the leader. Decoding it as a Transaction ignores the field.

    Attributes:
        turn: the ID of the turn that reserves the transaction's keys (replica/handlers/turns), or 0 if it has none.
    """

    when: msgspec.Raw = _EMPTY_LIST
    then: msgspec.Raw = _EMPTY_LIST
    otherwise: msgspec.Raw = _EMPTY_LIST
    turn: int = 0


class TransactionResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a transaction.

    Attributes:
        succeeded: whether the conditions held.
        results: one for each executed step. A read gives an Entry or None; a range read gives a list of entries, or
            with ``keys_max`` the number of keys and a list. READ_LEASE gives LeaseFacts, None for an unknown or another
            user's lease, or a list of the caller's lease numbers. A nested transaction gives a TransactionResult, a
            range deletion the number of keys, PUBLISH the event's number, and any other step the value of its Done.
        revision: the shard's revision after the transaction; 0 if it is cross-shard.
    """

    succeeded: bool
    results: tuple[Any, ...]
    revision: int


class LeaseFacts(msgspec.Struct, frozen=True, array_like=True):
    """The result of reading a lease: its time to live, its remaining time, and the keys attached to it."""

    ttl_ms: int
    left_ms: int
    keys: tuple[str, ...]


TRANSACTIONS: Codec[Transaction] = Codec(Transaction, COMMAND_BYTES_MAX)
TRANSACTION_RESULTS: Codec[TransactionResult] = Codec(TransactionResult, 2 * VALUE_BYTES_CEILING)
_IN_TURN: Final[Codec[Any]] = Codec(_InTurn, COMMAND_BYTES_MAX)


def encode_in_turn(transaction: Transaction, turn: int) -> bytes:
    """Encode a transaction with the ID of its turn, so that it does not wait for its own reservation.

    ``turn`` is 0 if the transaction has no turn.

    >>> encoded = encode_in_turn(Transaction(), 7)
    >>> turn_of(encoded), TRANSACTIONS.decode(encoded) == Transaction()
    (7, True)
    """
    if not turn:
        return TRANSACTIONS.encode(transaction)
    return _IN_TURN.encode((transaction.when, transaction.then, transaction.otherwise, turn))


def turn_of(encoded: Any) -> int:
    """Return the number of the turn of a valid encoded transaction; 0 if it has none."""
    try:
        turn: int = _IN_TURN.decode(encoded).turn
    except Malformed:
        return 0
    return turn


class _Outline(msgspec.Struct, frozen=True, array_like=True):
    """A Transaction whose conditions and steps are not decoded."""

    when: _RawParts = ()
    then: _RawParts = ()
    otherwise: _RawParts = ()

    @property
    def count(self) -> int:
        return len(self.when) + len(self.then) + len(self.otherwise)


class _StepOutline(msgspec.Struct, frozen=True, array_like=True):
    """The fields of a Step up to ``steps``."""

    verb: msgspec.Raw
    key: msgspec.Raw
    text: msgspec.Raw = msgspec.Raw()
    data: msgspec.Raw = msgspec.Raw()
    ttl_ms: int = 0
    lease: int = 0
    end: msgspec.Raw = msgspec.Raw()
    tells_old: bool = False
    steps: _Outline | None = None


_OUTLINES: Final[Codec[_Outline]] = Codec(_Outline, COMMAND_BYTES_MAX)
_decode_step_outline: Final = msgspec.msgpack.Decoder(_StepOutline).decode


def count_outer_parts(encoded: bytes) -> int:
    """Count the top-level conditions and steps without decoding them. Raises Malformed."""
    return _OUTLINES.decode(encoded).count


def count_parts(encoded: bytes) -> Work[int]:
    """Count the conditions and steps of an encoded transaction, stopping once there are more than PARTS_MAX.

    Raises:
        Malformed: it is not a transaction.
    """
    outlines = [_OUTLINES.decode(encoded)]
    count = outlines[0].count
    while outlines:
        outline = outlines.pop()
        for step in outline.then + outline.otherwise:
            yield KEY_WORK + len(step)
            try:
                inner = _decode_step_outline(step).steps
            except (msgspec.DecodeError, RecursionError) as error:
                raise Malformed(str(error)) from None
            if inner is not None:
                outlines.append(inner)
                count += inner.count
                if count > PARTS_MAX:
                    return count
    return count
