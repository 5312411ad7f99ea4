"""etcd's messages as the handlers use them, and their encoding in the Protocol Buffers JSON format.

In JSON, 64-bit numbers are written as strings, and bytes in base64. Fields that are zero, false or empty are omitted.
Requests may also contain plain numbers, camel-case field names, and unknown fields, which are ignored.

Source: https://protobuf.dev/programming-guides/json.
"""

import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final

import msgspec

from twisted_kv.common.constants import MIB
from twisted_kv.common.entry import Entry
from twisted_kv.listeners.etcd.errors import ANSWER_TOO_LARGE, INVALID, EtcdError
from twisted_kv.state_machine.slices import SLICE_WORK, Work

ANSWER_BYTES_MAX: Final = 2000 * MIB
"""A request for a larger range fails with code 8, because Protocol Buffers end at 2 GiB."""
PART_BYTES: Final = 1 * MIB
_KEY_BYTES: Final = 512
"""Converting a key takes about as long as converting this many bytes of its value."""


_NUMBER: Final = re.compile(r"-?[0-9]{1,19}")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/_\r\n-]")
_BASE64_FORMS: Final = str.maketrans("-_", "+/", "\r\n")
"""Normalizes base64, since some libraries use the URL-safe alphabet or add line breaks."""


class Fields:
    """Typed access to the fields of a request message. An absent field has its default value.

    >>> asked = Fields({"key": "YQ==", "rangeEnd": "Yg==", "limit": "3", "order": 1})
    >>> asked.octets("key"), asked.octets("range_end"), asked.number("limit"), asked.flag("prev_kv")
    (b'a', b'b', 3, False)
    >>> asked.choice("order", ("NONE", "ASCEND"))
    'ASCEND'
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def number(self, name: str) -> int:
        """Return a field as a 64-bit integer."""
        value = self._value(name, 0)
        if isinstance(value, str) and _NUMBER.fullmatch(value):
            value = int(value)
        if type(value) is not int or not -(2**63) <= value < 2**63:
            raise _wrong(name, "an integer of 64 bits")
        return value

    def octets(self, name: str) -> bytes:
        """Return a field as bytes."""
        value = self._value(name, "")
        if not isinstance(value, str):
            raise _wrong(name, "text in base64")
        text = value.translate(_BASE64_FORMS)
        try:
            return b64decode(text if "=" in text else text + "=" * (-len(text) % 4), validate=True)
        except ValueError:
            wrong = _NOT_BASE64.search(value)
            place = len(value) if wrong is None else wrong.start()
            raise EtcdError(INVALID, f"illegal base64 data at input byte {place}") from None

    def text(self, name: str) -> str:
        """Return a field as a string."""
        value = self._value(name, "")
        if not isinstance(value, str):
            raise _wrong(name, "text")
        return value

    def flag(self, name: str) -> bool:
        """Return a field as a boolean."""
        value = self._value(name, False)
        if not isinstance(value, bool):
            raise _wrong(name, "true or false")
        return value

    def choice(self, name: str, choices: Sequence[str]) -> str:
        """Return an enum field as one of the names in ``choices``. The request may give the name or its number."""
        return _choose(name, self._value(name, 0), choices)

    def choices(self, name: str, choices: Sequence[str]) -> list[str]:
        """Return a repeated enum field as a list of names, like ``choice``."""
        return [_choose(name, value, choices) for value in self._list(name)]

    def message(self, name: str) -> Fields | None:
        """Return a nested message, or None if it is absent."""
        value = self._value(name, None)
        if not isinstance(value, dict | None):
            raise _wrong(name, "an object")
        return None if value is None else Fields(value)

    def messages(self, name: str) -> list[Fields]:
        """Return a list of messages."""
        values = self._list(name)
        if not all(isinstance(value, dict) for value in values):
            raise _wrong(name, "a list of objects")
        return [*map(Fields, values)]

    def _list(self, name: str) -> list[Any]:
        values = self._value(name, [])
        if not isinstance(values, list):
            raise _wrong(name, "a list")
        return values

    def _value(self, name: str, default: Any) -> Any:
        value = self._values.get(name)
        if value is None:
            value = self._values.get(_camel_case(name))
        return default if value is None else value


Send = Callable[[dict[str, Any]], Awaitable[None]]
"""Sends a message on a stream, and waits until the client can accept another one."""
Receive = Callable[[], Awaitable[list[Fields]]]
"""Returns the requests that have arrived on a stream, or an empty list if the client has finished sending."""


def parse(body: bytes) -> Fields:
    """Return the message in the body of a request; an empty body is an empty message."""
    try:
        values = msgspec.json.decode(body) if body.strip() else {}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise EtcdError(INVALID, f"the request is not JSON: {error}") from None
    if not isinstance(values, dict):
        raise EtcdError(INVALID, "the request is not a JSON object")
    return Fields(values)


def message(**fields: Any) -> dict[str, Any]:
    """Return a response message, omitting fields that have their default value.

    >>> message(count=2, more=False, kvs=[], value=b"a")
    {'count': 2, 'value': b'a'}
    """
    return {name: value for name, value in fields.items() if value}


class Many:
    """A repeated response field that may be very long. It is built and encoded in slices, and only once.

    Attributes:
        is_encoded: whether the last message was encoded.
    """

    def __init__(self, messages: Iterable[dict[str, Any]]) -> None:
        self._messages = messages
        self.is_encoded = False

    def encode(self, encode: Callable[[list[dict[str, Any]]], bytes], into: bytearray) -> Work[None]:
        """Encode the messages in batches with ``encode``, and append the bytes to ``into``."""
        part: list[dict[str, Any]] = []
        size = 0
        for each in self._messages:
            if size > PART_BYTES:
                into += encode(part)
                if len(into) > ANSWER_BYTES_MAX:
                    raise EtcdError(*ANSWER_TOO_LARGE)
                yield SLICE_WORK
                part, size = [], 0
            part.append(each)
            size += _size(each)
        into += encode(part)
        self.is_encoded = True


def many[T](items: list[T], convert: Callable[[T], dict[str, Any]]) -> Many | list[dict[str, Any]]:
    """Return a repeated response field made by converting each item.

    ``items`` is emptied gradually during encoding, because freeing a long list in one go could be slow.
    """
    return Many(map(convert, _take_all(items))) if len(items) > 1 else [*map(convert, items)]


def _take_all[T](items: list[T]) -> Iterator[T]:
    items.reverse()
    while items:
        yield items.pop()


def _size(fields: dict[str, Any]) -> int:
    """Return the approximate encoding cost of a key-value or event message, in bytes."""
    if "key" in fields:
        return _KEY_BYTES + len(fields["key"]) + len(fields.get("value", b""))
    return sum([_size(fields[name]) for name in ("kv", "prev_kv") if name in fields], _KEY_BYTES)


def long_fields(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that are a Many or contain one."""
    return {name: value for name, value in answer.items() if name != "header" and _is_long(value)}


def _is_long(value: Any) -> bool:
    kind = type(value)
    return kind is Many or (kind is dict and bool(long_fields(value))) or (kind is list and any(map(_is_long, value)))


def append_json(answer: dict[str, Any], into: bytearray) -> Work[None]:
    """Encode a response, which may contain a Many, as JSON and append it to ``into``."""
    long = long_fields(answer)
    short = {name: value for name, value in answer.items() if name not in long} if long else answer
    into += to_json(short)[:-1] + (b"," if short else b"")
    # Each field and each element ends with a comma, and a bracket replaces the last one.
    for name, value in long.items():
        into += b'"%b":' % name.encode()
        if type(value) is dict:
            yield from append_json(value, into)
        else:
            into += b"["
            if type(value) is Many:
                yield from value.encode(lambda part: msgspec.json.encode(_plain(part))[1:-1] + b",", into)
            else:
                for each in value:
                    before = len(into)
                    yield from append_json(each, into)
                    into += b","
                    yield 16 * (len(into) - before)
            into[-1:] = b"]"
        into += b","
    if answer:
        del into[-1]
    into += b"}"


def to_json(answer: dict[str, Any]) -> bytes:
    """Return an answer as JSON.

    >>> to_json({"count": 2, "value": b"a"})
    b'{"count":"2","value":"YQ=="}'
    """
    return msgspec.json.encode(_plain(answer))


def key_value(key: bytes, entry: Entry) -> dict[str, Any]:
    """Return the KeyValue message for a key and its entry."""
    return message(
        key=key,
        create_revision=entry.created,
        mod_revision=entry.revision,
        version=entry.version,
        value=to_octets(entry.value),
        lease=entry.lease,
    )


def to_octets(value: str | bytes) -> bytes:
    """Return a stored value as bytes."""
    return value.encode() if isinstance(value, str) else value


def _plain(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        # The hash is the only 32-bit number, so it stays a JSON number.
        return {name: each if name == "hash" else _plain(each) for name, each in value.items()}
    if kind is list:
        return [*map(_plain, value)]
    return str(value) if kind is int else value


@cache
def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(map(str.capitalize, others))


def _choose(name: str, value: Any, choices: Sequence[str]) -> str:
    if value in choices:
        return str(value)
    if type(value) is int and 0 <= value < len(choices):
        return choices[value]
    raise _wrong(name, f"one of {', '.join(choices)}")


def _wrong(name: str, expected: str) -> EtcdError:
    return EtcdError(INVALID, f"{name} is not {expected}")
