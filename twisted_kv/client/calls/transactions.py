"""The arguments and results of ``Clerk.transact``, and their wire form (state_machine/transactions)."""

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from twisted_kv.client.batching.pending_calls import plain_text
from twisted_kv.client.calls.leases import AnyLease, Lease, Seconds, to_ms
from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry
from twisted_kv.errors import (
    BadRequest,
    KeyTooLong,
    KVError,
    ValueTooLarge,
    WrongType,
    by_name,
)
from twisted_kv.state_machine.keys.topics import PUBLISH, is_head
from twisted_kv.state_machine.keys.transaction_checks import check_part
from twisted_kv.state_machine.operations import DELETE, PUT, check_key
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import (
    STEPS_MAX,
    TRANSACTION_RESULTS,
    Condition,
    Step,
    Transaction,
    encode_in_turn,
)


class Is(msgspec.Struct, frozen=True):
    """A transaction condition. It holds if the key matches every argument that is given.

    Attributes:
        revision, created, version: the expected metadata, as in Entry. Each is 0 for a key that does not exist.
        value: the expected value, as a str or bytes.
        exists: whether the key must exist or must not exist.
    """

    key: str
    revision: int | None = None
    created: int | None = None
    version: int | None = None
    value: Any = None
    exists: bool | None = None


class Put(msgspec.Struct, frozen=True):
    """A transaction step that stores a value. Its result is None.

    The key is deleted after ``ttl`` seconds, or when ``lease`` ends. With ``keep_ttl``, it keeps its current time to
    live or lease.
    """

    key: str
    value: Any
    ttl: Seconds | None = None
    lease: AnyLease | None = None
    keep_ttl: bool = False


class Append(msgspec.Struct, frozen=True):
    """A transaction step that appends to a value. Its result is None."""

    key: str
    value: Any


class PutHash(Append, frozen=True):
    """The step of ``Clerk.put_hash`` in the block of a lock. Its result is the old value."""


class Delete(msgspec.Struct, frozen=True):
    """A transaction step that deletes a key. Its result is True if the key existed."""

    key: str


class Increment(msgspec.Struct, frozen=True):
    """A transaction step that adds to a number. Its result is the new value.

    ``ttl`` is the time to live if this step creates the key. An existing key keeps its time to live.
    """

    key: str
    by: int = 1
    ttl: Seconds | None = None


class Get(msgspec.Struct, frozen=True):
    """A transaction step that reads a key. Its result is an Entry, or None if the key does not exist."""

    key: str


class Enqueue(msgspec.Struct, frozen=True):
    """A transaction step that adds a job to a queue. Its result is None.

    A queue's keys use its name as their tag. ``delay``, ``id`` and ``priority`` work as for ``JobQueue.put``. An
    Enqueue counts as two steps, plus two for ``delay`` and two for ``id``. If the ID is already in use, this step is
    skipped and the others are still executed.
    """

    queue: str
    value: Any
    delay: Seconds = 0.0
    id: str | None = None
    priority: int = 0


class Publish(msgspec.Struct, frozen=True):
    """A transaction step that adds an event to a topic. Its result is the event's number.

    A topic's keys use its name as their tag. ``keep`` works as for ``Clerk.topic``.
    """

    topic: str
    value: Any
    keep: Seconds | None = None

    @property
    def key(self) -> str:
        """The key that numbers the topic's events."""
        return head_key(self.topic)


class Transacted(msgspec.Struct, frozen=True):
    """The result of a transaction. It is truthy if the conditions held.

    Attributes:
        succeeded: whether the conditions held.
        results: the results of the steps that were executed, from either ``then`` or ``otherwise``.
        revision: the shard's revision after the transaction, or 0 if the keys span several shards.
    """

    succeeded: bool
    results: tuple[Any, ...]
    revision: int

    def __bool__(self) -> bool:
        return self.succeeded


AnyStep = Put | Append | Delete | Increment | Get | Publish
"""A step on one key."""

_VERBS: Final[dict[type, str]] = {Put: PUT, Append: "a", PutHash: "h", Delete: DELETE, Increment: "i", Get: "g"}
TOO_MANY_PARTS: Final = (
    f"a transaction can have at most {STEPS_MAX:,} conditions and as many steps. "
    f"So it can read {STEPS_MAX:,} keys and write {STEPS_MAX:,}; a job counts as two steps"
)


def encode_transaction(
    when: Sequence[Is | Condition],
    then: Sequence[AnyStep],
    otherwise: Sequence[AnyStep],
    value_bytes_max: int,
    turn: int = 0,
) -> tuple[str, Transaction, bytes]:
    """Return one of a transaction's keys, the Transaction to send, and its encoding.

    Raises:
        BadRequest, or a subclass: a part is invalid. If the transaction has several parts, the message names it.
    """

    converters: tuple[tuple[str, Sequence[Any], Callable[[Any], Sequence[Any]]], ...] = (
        ("when", when, _conditions),
        ("then", then, _steps),
        ("otherwise", otherwise, _steps),
    )
    several = max(len(when), len(then), len(otherwise)) > 1
    lists: list[tuple[Any, ...]] = []
    for name, given, convert in converters:
        if len(given) > STEPS_MAX:
            raise BadRequest(TOO_MANY_PARTS)
        converted: list[Any] = []
        for number, each in enumerate(given):
            try:
                for part in convert(each):
                    if (refused := check_part(part, value_bytes_max)) is not None:
                        raise by_name(refused.error, refused.text)
                    converted.append(part)
            except KVError as error:
                location = f"{name}[{number}]{_about_key(each)}: " if several else ""
                raise type(error)(location + error.text) from None
            if len(converted) > STEPS_MAX:
                raise BadRequest(TOO_MANY_PARTS)
        lists.append(tuple(converted))
    transaction = Transaction(*lists)
    for part in transaction.parts():
        try:
            encoded = encode_in_turn(transaction, turn)
        except Malformed:  # all other text was checked
            raise WrongType("a condition has a value with a lone surrogate, which UTF-8 cannot encode") from None
        check_size(len(encoded))
        return part.key, transaction, encoded
    raise BadRequest("a transaction needs at least one condition or step")


def _about_key(part: object) -> str:
    """Return a phrase that names a step's key in an error message, or "" if the key is invalid.

    A step number alone would not help callers of ``put_many`` or ``transaction``, who never see the list of steps.
    """
    if isinstance(part, Publish):
        return f" for the topic {part.topic!r}" if check_key(part.topic) is None else ""
    key: Any = getattr(part, "key", None)
    return f" for the key {key!r}" if check_key(key) is None else ""


def check_size(size: int) -> None:
    """Raise ValueTooLarge if no server would accept a transaction of this size."""
    if size > VALUE_BYTES_CEILING:
        raise ValueTooLarge(f"the transaction has {size} bytes, the limit is {VALUE_BYTES_CEILING}")


def decode_result(encoded: bytes, then: Sequence[AnyStep], otherwise: Sequence[AnyStep]) -> Transacted:
    """Return the result of a transaction with these steps."""
    answer = TRANSACTION_RESULTS.decode(encoded)
    steps = then if answer.succeeded else otherwise
    results = [_result(step, result) for step, result in zip(steps, answer.results, strict=True)]
    return Transacted(answer.succeeded, tuple(results), answer.revision)


def _conditions(part: Is | Condition) -> Sequence[Condition]:
    if type(part) is Condition:  # added by an attempt
        return (part,)
    if not isinstance(part, Is):
        raise WrongType(f"a condition must be an instance of Is, not {type(part).__name__}")
    key, found = plain_text(part.key), []
    for fact in ("revision", "created", "version"):
        number = getattr(part, fact)
        if number is not None:
            found.append(Condition(key, fact, "=", _whole(number)))
    if part.value is not None:
        found.append(Condition(key, "value", "=", 0, *_text_or_data(part.value)))
    if not isinstance(part.exists, bool | None):
        raise WrongType(f"exists must be True or False, not {type(part.exists).__name__}")
    if part.exists is not None:
        found.append(Condition(key, "revision", ">" if part.exists else "=", 0))
    if not found:
        raise BadRequest(f"the condition on {part.key!r} says nothing: give revision, value, exists or another one")
    return found


def _steps(step: AnyStep) -> Sequence[Step]:
    return (_step(step),)


def _step(step: AnyStep) -> Step:
    if type(step) is Publish:
        return Step(PUBLISH, step.key, *_text_or_data(step.value), 0 if step.keep is None else to_ms(step.keep, "keep"))
    verb = _VERBS.get(type(step))
    if verb is None:
        kinds = "Put, Append, Delete, Increment, Get, Enqueue or Publish"
        raise WrongType(f"a step must be a {kinds}, not {type(step).__name__}")
    key = plain_text(step.key)
    if isinstance(step, Increment):
        return Step(verb, key, str(_whole(step.by)))
    if isinstance(step, Put):
        if step.keep_ttl and step.ttl is None and step.lease is None:
            return Step(verb, key, *_text_or_data(step.value), keeps_end=True)
        if step.keep_ttl:
            raise BadRequest("keep_ttl cannot be combined with ttl or lease")
        if step.lease is None:
            return Step(verb, key, *_text_or_data(step.value), 0 if step.ttl is None else to_ms(step.ttl))
        if not isinstance(getattr(step.lease, "wrapped", None), Lease):
            raise WrongType(f"a lease must be the result of Clerk.lease, not {type(step.lease).__name__}")
        if step.ttl is not None:
            raise BadRequest("a key can have a time to live or a lease, but not both")
        return Step(verb, key, *_text_or_data(step.value), 0, step.lease.wrapped.number)
    return Step(verb, key, *_text_or_data(step.value) if isinstance(step, Append) else ())


def _text_or_data(value: Value) -> tuple[str | None, bytes | None]:
    if isinstance(value, str):
        return str.__str__(value), None
    if isinstance(value, bytes | bytearray | memoryview):
        return None, bytes(value)
    raise WrongType(f"a value is text or bytes, not {type(value).__name__}")


def _whole(number: Any) -> int:
    if not isinstance(number, int) or isinstance(number, bool):
        raise WrongType(f"{number!r} is not a whole number")
    if not -(2**63) <= number < 2**63:
        raise BadRequest("a number has more than 64 bits")
    return int(number)


def _result(step: AnyStep, result: Any) -> Any:
    if isinstance(step, Get):
        return None if result is None else Entry(*result)
    return int(result) if isinstance(step, Increment) else result


def queue_prefix(kind: str, name: str) -> str:
    """Return the key prefix of a lock, queue or topic.

    Raises:
        WrongType, BadRequest: the name is invalid.

    >>> queue_prefix("lock", "deploy")
    'lock/{deploy}/'
    """
    if not isinstance(name, str):
        raise WrongType(f"a name must be text, not {type(name).__name__}")
    if not name or "{" in name or "}" in name:
        raise BadRequest(f"{name!r} is not a valid name: it needs at least one character, and must not contain braces")
    refused = check_key(name)
    if refused is not None:
        raise by_name(refused.error, refused.text)
    return f"{kind}/{{{str.__str__(name)}}}/"


def head_key(topic: str) -> str:
    """Return the key that numbers a topic's events. Raises WrongType or BadRequest if the name is invalid."""
    if not is_head(key := queue_prefix("topic", topic) + "events/"):
        raise KeyTooLong("the name of the topic is too long")
    return key
