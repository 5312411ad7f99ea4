"""Transactions over keys: if all conditions hold, one list of steps is executed, else another one.

A transaction is an operation whose value is the encoded ``Transaction``. So sessions, retries and moving shards treat
it like any other write. Its changes of a shard have one revision, and none is made if a step is refused
(state_machine/keys/transaction_execution).

A condition or a step can be about a range of keys, and a step can be a transaction itself. A *spanning* transaction
has keys of several shards (state_machine/group/spanning_transactions).
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Annotated, Any, Final, Literal

import msgspec

from twisted_kv.codec import Codec
from twisted_kv.constants import COMMAND_BYTES_MAX, MIB, VALUE_BYTES_CEILING
from twisted_kv.state_machine.commands import Operation
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.operations import (
    CHANGE_JOB,
    LEVELS,
    OPERATIONS,
)
from twisted_kv.state_machine.operations import TRANSACT as TRANSACT
from twisted_kv.state_machine.operations import TRANSACT_SPANNING as TRANSACT_SPANNING
from twisted_kv.state_machine.rows import Value

READ_STEP: Final = "g"
READ_LEASE: Final = "q"
TRANSACTION_VERBS: Final = frozenset({TRANSACT, TRANSACT_SPANNING})
STEPS_MAX: Final = 1000
"""Of each branch, and of the conditions."""
LEVEL_0_STEPS_MAX: Final = 128
SPANNING_BYTES_MAX: Final = 4 * MIB
"""Of an encoded spanning transaction, and of its encoded results."""
DEPTH_MAX: Final = 8
OLD_SERVERS: Final = "not every server of the group has a version that knows this call; it works when all are upgraded"

_TELLING_VERBS: Final = frozenset(
    [READ_STEP, CHANGE_JOB, *[verb for verb, rules in OPERATIONS.items() if rules.reveals in ("value", "computed")]]
)
"""Those whose results need the right to read."""
READ_VERBS: Final = frozenset({READ_STEP, READ_LEASE})
NEW_VERBS: Final = frozenset(LEVELS.keys() - {*"padh"})
"""Verbs that the first release does not know."""


class Condition(msgspec.Struct, frozen=True, array_like=True):
    """Compares a fact about a key. All numbers of an absent key are 0, and its value differs from every value.

    Attributes:
        number: compared with revision, created, version or lease.
        text, data: compared with the value, whichever is not None. If ``fact`` is "bytes", ``data`` is compared with
            the value in bytes, text in UTF-8; this never holds for an absent key.
        end: not None: the condition is about all keys from ``key`` on and before this one. If there are none, it is
            about an absent key.
    """

    key: str
    fact: Literal["revision", "created", "version", "lease", "value", "bytes"]
    relation: Literal["=", "!=", "<", ">"]
    number: int = 0
    text: str | None = None
    data: bytes | None = None
    end: str | None = None


class ByAge(msgspec.Struct, frozen=True, array_like=True):
    """Which keys of a range are read, in the order of their creation.

    Attributes:
        keys_max: so many at most.
        created_below: only keys that were created before this revision, the newest first; 0: all, the oldest first.
    """

    keys_max: int
    created_below: int = 0


class Step(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Reads or changes a key.

    Attributes:
        verb: READ_STEP, READ_LEASE, TRANSACT, or one of ``OPERATIONS``.
        text, data: the argument; at most one of them is not None.
        ttl_ms: only of a put: the key expires after this time; 0: never.
        lease: only of a put: the key ends with this lease; 0: with none. Of READ_LEASE the lease, 0: all of the
            caller.
        end: only to read and delete: the step is about all keys from ``key`` on and before this one.
        tells_old: only of a put or delete: the result is the old entry; if ``end`` is given, a list of them.
        steps: of TRANSACT.
        keys_max: only to read a range; not None: the result is the number of its keys, and so many first entries.
        lacks_values: only to read: the entries have empty values.
        keeps_end: only of a put: the key expires, or ends with its lease, as before.
        by_age: only to read a range: the result is a list of these entries. Servers that do not know it return all.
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


_Conditions = Annotated[tuple[Condition, ...], msgspec.Meta(max_length=STEPS_MAX)]
_Steps = Annotated[tuple[Step, ...], msgspec.Meta(max_length=STEPS_MAX)]


class Transaction(msgspec.Struct, frozen=True, array_like=True):
    """Execute ``then`` if all conditions ``when`` hold, else ``otherwise``.

    A step sees the changes of those before it. All conditions are checked first, also those of steps, as etcd does it.
    """

    when: _Conditions = ()
    then: _Steps = ()
    otherwise: _Steps = ()

    def parts(self) -> Iterator[Condition | Step]:
        """Yield all conditions and steps, also those of steps."""
        yield from self.when
        for step in (*self.then, *self.otherwise):
            if step.steps is not None:
                yield from step.steps.parts()
            else:
                yield step

    def select(self, keys: Container[str]) -> Transaction:
        """Return the conditions and steps on these keys. No step uses another key, so they can be executed alone."""
        return Transaction(
            tuple([condition for condition in self.when if condition.key in keys]),
            tuple([step for step in self.then if step.key in keys]),
            tuple([step for step in self.otherwise if step.key in keys]),
        )


class TransactionResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a transaction.

    Attributes:
        succeeded: whether the conditions held.
        results: of each executed step: for a read the Entry or None, of a range a list, with ``keys_max`` the number of
            keys and a list; for a lease of the caller LeaseFacts, for another one None, for all a list of numbers; for
            a transaction a TransactionResult; for the deletion of a range the number of keys; else the value of its
            Done.
        revision: of the shard after the transaction; 0 if it is spanning.
    """

    succeeded: bool
    results: tuple[Any, ...]
    revision: int


class LeaseFacts(msgspec.Struct, frozen=True, array_like=True):
    """A lease: its time to live, what is left of it, and its keys."""

    ttl_ms: int
    left_ms: int
    keys: tuple[str, ...]


TRANSACTIONS: Codec[Transaction] = Codec(Transaction, COMMAND_BYTES_MAX)
TRANSACTION_RESULTS: Codec[TransactionResult] = Codec(TransactionResult, 2 * VALUE_BYTES_CEILING)


def keys_read(operation: Operation) -> Iterable[str]:
    """Return the keys whose values or numbers the result of a write can tell; of a range their common prefix."""
    if operation.verb not in TRANSACTION_VERBS:
        return [operation.key] if operation.verb in _TELLING_VERBS else []
    return keys_told(TRANSACTIONS.decode(operation.value))


def keys_told(transaction: Transaction) -> Iterable[str]:
    """Return the keys whose values or numbers the result of a transaction can tell; of a range their common prefix."""
    return [
        _covered(part)
        for part in transaction.parts()
        if isinstance(part, Condition) or part.verb in _TELLING_VERBS or part.tells_old
    ]


def keys_written(operation: Operation) -> Iterable[str]:
    """Return the keys that a write can change; of a range their common prefix."""
    if operation.verb not in TRANSACTION_VERBS:
        return [operation.key]
    parts = TRANSACTIONS.decode(operation.value).parts()
    return [_covered(part) for part in parts if isinstance(part, Step) and part.verb not in READ_VERBS]


def _covered(part: Condition | Step) -> str:
    return part.key if part.end is None else common_prefix(part.key, part.end)
