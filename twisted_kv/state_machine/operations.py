"""The operations on one key (put, append and others), and the checks of a request before it is logged.

An operation is a pure function of the old value, the argument and the limit, so all replicas compute the same result.
This includes the text of a refusal, which is stored in the session. The table ``OPERATIONS`` contains everything that
other modules need to know about an operation; CONTRIBUTING.md, "Add an operation", lists what else it needs.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, Literal, NamedTuple

from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.state_machine.edits import apply_edit
from twisted_kv.state_machine.outcomes import Done, ErrorOutcome, Outcome
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import Work, finish

Result = tuple[Value | None, Outcome]
"""The new value (None: no key) and the outcome. A refusal returns the old value itself, not an equal one."""

_DONE: Final = Done()
_EXISTED: Final = Done(True)
_DID_NOT_EXIST: Final = Done(False)
_NUMBER_MAX: Final = 2**63 - 1
_NUMBER_DIGITS_MAX: Final = 20
_HASHED_AT_ONCE: Final = 4096
_HASHED_BYTE_WORK: Final = 64


def put(old: Value | None, argument: Value | None, value_bytes_max: int) -> Result:
    """Replace the value."""
    return argument, _DONE


def append(old: Value | None, argument: Value | None, value_bytes_max: int) -> Result:
    """Append to the value. If the key does not exist, this is the same as put.

    Fails with WrongType if one is text and the other bytes, and with ValueTooLarge if the result exceeds the limit.

    >>> append("a", "b", 10)
    ('ab', Done(value=None))
    """
    if old is None:
        return argument, _DONE
    if type(old) is not type(argument):
        return old, ErrorOutcome("WrongType", f"cannot append {_type_name(argument)} to {_type_name(old)}")
    joined: Value = old + argument  # type: ignore[operator]  # two texts, or two bytes
    size = size_of(joined)
    if size > value_bytes_max:
        return old, ErrorOutcome("ValueTooLarge", f"the value would have {size} bytes, the limit is {value_bytes_max}")
    return joined, _DONE


def delete(old: Value | None, argument: Value | None, value_bytes_max: int) -> Result:
    """Delete the key. The outcome says whether it existed."""
    return None, _DID_NOT_EXIST if old is None else _EXISTED


def put_hash(old: Value | None, argument: Value | None, value_bytes_max: int) -> Result:
    """Store the FNV-1a hash of old value and argument, as decimal text. The outcome has the old value, or ""."""
    return finish(_put_hash_in_slices(old, argument))


def _put_hash_in_slices(old: Value | None, argument: Value | None) -> Work[Result]:
    state = fnv1a(b"")
    for octets in (_to_bytes(old), _to_bytes(argument)):
        for start in range(0, len(octets), _HASHED_AT_ONCE):
            some = octets[start : start + _HASHED_AT_ONCE]
            state = fnv1a(some, state)
            yield len(some) * _HASHED_BYTE_WORK
    return str(state), Done("" if old is None else old)


def increment(old: Value | None, argument: Value | None, value_bytes_max: int) -> Result:
    """Add an integer to a value in decimal text, and return the sum as the outcome. A missing key counts as 0.

    Fails with WrongType if the value is not such a number, and with BadRequest if the sum has more than 64 bits.

    >>> increment("7", "-10", 10)
    ('-3', Done(value='-3'))
    """
    number = 0 if old is None else to_number(old)
    if number is None:
        return old, ErrorOutcome("WrongType", "the value is not a whole number of at most 64 bits in decimal text")
    added = to_number(argument)
    assert added is not None, "check_write accepts only numbers"
    total = number + added
    if not -_NUMBER_MAX - 1 <= total <= _NUMBER_MAX:
        return old, ErrorOutcome("BadRequest", f"{number} and {added} are more than 64 bits together")
    return str(total), Done(str(total))


def edit(old: Value | None, argument: Value | None, value_bytes_max: int) -> Result:
    """Apply an edit (state_machine/edits) to bytes. Fails with Conflict if it was made for another value."""
    new = apply_edit(old, argument) if type(old) is bytes and type(argument) is bytes else None
    if new is None:
        return old, ErrorOutcome("Conflict", "this is no edit of the present value")
    refused = _check_value("value", new, value_bytes_max)
    return (new, _DONE) if refused is None else (old, refused)


class Rules(NamedTuple):
    """The properties of an operation.

    Attributes:
        execute: function of the old value (None: no key), an argument that ``validate_write`` accepts, and the
            cluster's limit of the value size in bytes.
        argument: the kind of argument that it takes besides the key.
        reveals: what the operation's result reveals about the old value. "value" and "computed" require read
            permission. A "value" can be large, so it counts toward the limit on stored results.
        ends_ttl: whether the key loses its time to live or lease.
        in_slices: a version of ``execute`` that can pause (state_machine/slices). It is used for operations that do
            much more work than copying the value.
    """

    execute: Callable[[Value | None, Value | None, int], Result]
    argument: Literal["value", "number", "nothing"]
    reveals: Literal["value", "computed", "existence", "nothing"]
    ends_ttl: bool
    in_slices: Callable[[Value | None, Value | None], Work[Result]] | None = None


PUT: Final = "p"
DELETE: Final = "d"
OPERATIONS: Final[Mapping[str, Rules]] = {
    PUT: Rules(put, argument="value", reveals="nothing", ends_ttl=True),
    "a": Rules(append, argument="value", reveals="nothing", ends_ttl=False),
    DELETE: Rules(delete, argument="nothing", reveals="existence", ends_ttl=True),
    "h": Rules(put_hash, argument="value", reveals="value", ends_ttl=False, in_slices=_put_hash_in_slices),
    "i": Rules(increment, argument="number", reveals="computed", ends_ttl=False),
}
"""The operations that clients can call, by verb."""

OPERATION_NAMES: Final = {verb: rules.execute.__name__ for verb, rules in OPERATIONS.items()}
"""Verb → name of the operation, which is also that of the Clerk's method and of the remote function."""

EDIT: Final = "z"
RULES: Final[Mapping[str, Rules]] = {
    **OPERATIONS,
    EDIT: Rules(edit, argument="value", reveals="computed", ends_ttl=False),
}
"""All operations, including the edit, which clients cannot call. The Redis listener uses it to change collections."""

TRANSACT: Final = "t"
"""The verb of a transaction (state_machine/transactions), also as a step of another one."""
TRANSACT_CROSS_SHARD: Final = "x"
"""The verb of a transaction with keys of several shards."""
CHANGE_LEASE: Final = "l"
"""The verb of a LeaseChange (state_machine/keys/leases)."""
CHANGE_JOB: Final = "j"
"""The verb of a TakeJob or a FinishJob (state_machine/keys/jobs)."""
WRITE_BULK: Final = "b"
"""The verb of a BulkWrite (state_machine/bulk_writes)."""

VERBS: Final = (*RULES, TRANSACT, TRANSACT_CROSS_SHARD, CHANGE_LEASE, CHANGE_JOB, WRITE_BULK)
"""All verbs of a log."""


def to_number(value: Value | None) -> int | None:
    """Parse a value as a decimal integer of at most 64 bits. Return None if it is not one.

    >>> to_number("-7"), to_number("7.0"), to_number("1" * 20), to_number(b"7")
    (-7, None, None, None)
    """
    if not isinstance(value, str) or len(value) > _NUMBER_DIGITS_MAX or not value.isascii():
        return None
    if not value.removeprefix("-").isdigit():
        return None
    number = int(value)
    return number if -_NUMBER_MAX - 1 <= number <= _NUMBER_MAX else None


def fnv1a(octets: bytes, state: int = 0x811C9DC5) -> int:
    """Return the unsigned 32-bit FNV-1a hash; ``state`` is the hash of the preceding octets.

    Source: draft-eastlake-fnv, http://www.isthe.com/chongo/tech/comp/fnv.

    >>> hex(fnv1a(b"foobar"))
    '0xbf9cf968'
    >>> fnv1a(b"bar", fnv1a(b"foo")) == fnv1a(b"foobar")
    True
    """
    for octet in octets:
        state = (state ^ octet) * 0x01000193 & 0xFFFFFFFF
    return state


def size_of(value: Value) -> int:
    """Return the size of a value in bytes; text is measured in UTF-8.

    >>> size_of("é"), size_of(b"ab")
    (2, 2)
    """
    # isascii() only reads a flag, so most text need not be encoded.
    if isinstance(value, str) and not value.isascii():
        return len(value.encode())
    return len(value)


def total_size(values: Collection[Any]) -> int:
    """Return the size of several values in bytes, faster than one by one.

    >>> total_size(["é", "a"]), total_size([b"ab", "é"])
    (3, 4)
    """
    try:
        text = "".join(values)
    except TypeError:  # some are bytes
        return sum(map(size_of, values))
    return size_of(text)


def check_operation(operation: Any, value_bytes_max: int) -> ErrorOutcome | None:
    """Return why an operation must not be logged, or None if it may.

    Args:
        operation: an ``Operation`` whose fields may have any type, since it comes from the network.
    """
    return validate_write(operation.verb, operation.key, operation.value, value_bytes_max) or check_numbers(operation)


def validate_write(verb: str, key: object, value: object, value_bytes_max: int) -> ErrorOutcome | None:
    """Return why verb, key or value of a write are invalid, or None."""
    rules = RULES.get(verb)
    if rules is None:
        return ErrorOutcome("BadRequest", f"the verb is none of {', '.join(OPERATIONS)}")
    return check_key(key) or _check_value(rules.argument, value, value_bytes_max)


def check_key(key: object) -> ErrorOutcome | None:
    """Return why a key is invalid (WrongType or KeyTooLong), or None. Keys have 1 to KEY_BYTES_MAX bytes of UTF-8."""
    if type(key) is str and 0 < len(key) <= KEY_BYTES_MAX and key.isascii():
        return None
    if not isinstance(key, str):
        return ErrorOutcome("WrongType", f"a key is text, not {_type_name(key)}")
    try:
        size = size_of(key)
    except UnicodeEncodeError:
        return ErrorOutcome("WrongType", "the key contains a lone surrogate, which UTF-8 cannot encode")
    if not size:
        return ErrorOutcome("KeyTooLong", f"the key is empty; 1 to {KEY_BYTES_MAX} bytes are allowed")
    if size > KEY_BYTES_MAX:
        return ErrorOutcome("KeyTooLong", f"the key has {size} bytes; 1 to {KEY_BYTES_MAX} are allowed")
    return None


def _check_value(argument: str, value: object, value_bytes_max: int) -> ErrorOutcome | None:
    if argument == "value" and type(value) is str and len(value) <= value_bytes_max and value.isascii():
        return None
    if argument == "nothing":
        return None if value is None else ErrorOutcome("WrongType", "this operation takes no value")
    if not isinstance(value, (str, bytes)):  # Python would build a union at each call.
        return ErrorOutcome("WrongType", f"a value is text or bytes, not {_type_name(value)}")
    if argument == "number" and to_number(value) is None:
        return ErrorOutcome("WrongType", "the argument is a whole number of at most 64 bits")
    try:
        size = size_of(value)
    except UnicodeEncodeError:
        return ErrorOutcome(
            "WrongType", "the value contains a lone surrogate, which UTF-8 cannot encode; send it as bytes"
        )
    if size > value_bytes_max:
        return ErrorOutcome("ValueTooLarge", f"the value has {size} bytes, the limit is {value_bytes_max}")
    return None


def check_numbers(operation: Any) -> ErrorOutcome | None:
    """Return why session, sequence or floor of an operation are invalid, or None."""
    session, sequence, floor = operation.session, operation.sequence, operation.floor
    if not type(session) is type(sequence) is type(floor) is int:
        return ErrorOutcome("BadRequest", "session, sequence and floor are integers")
    if not (0 <= session <= _NUMBER_MAX and 1 <= floor <= sequence <= _NUMBER_MAX):
        return ErrorOutcome("BadRequest", "a sequence is at least 1 and not below its floor")
    return None


def _to_bytes(value: Value | None) -> bytes:
    if value is None:
        return b""
    return value if isinstance(value, bytes) else value.encode()


def _type_name(value: object) -> str:
    return {str: "text", bytes: "bytes", type(None): "None"}.get(type(value), type(value).__name__)
