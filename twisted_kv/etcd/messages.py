"""etcd's messages as the handlers use them, and their JSON form, which is that of Protocol Buffers.

In JSON, numbers of 64 bits are written as text, and bytes in base64. Fields that are zero, false or empty are left out.
Requests may have numbers as numbers too, names of fields in camel case, and unknown fields, which are ignored.

Source: https://protobuf.dev/programming-guides/json.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache
from typing import Any, Final

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.constants import MIB
from twisted_kv.entry import Entry
from twisted_kv.etcd.errors import ANSWER_TOO_LARGE, INVALID, EtcdError

ANSWER_BYTES_MAX: Final = 2000 * MIB
"""Protocol Buffers end at 2 GiB."""
PART_BYTES: Final = 1 * MIB
_KEY_BYTES: Final = 512
"""To convert a key takes about as long as so many bytes of its value."""

_NUMBER: Final = re.compile(r"-?[0-9]{1,19}")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/_\r\n-]")
_BASE64_FORMS: Final = str.maketrans("-_", "+/", "\r\n")
"""Some libraries use the alphabet for URLs, or add line ends; padding may be missing, too."""


class Fields:
    """The fields of a message in a request. An absent one has its default value.

    >>> asked = Fields({"key": "YQ==", "rangeEnd": "Yg==", "limit": "3", "order": 1})
    >>> asked.octets("key"), asked.octets("range_end"), asked.number("limit"), asked.flag("prev_kv")
    (b'a', b'b', 3, False)
    >>> asked.choice("order", ("NONE", "ASCEND"))
    'ASCEND'
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def number(self, name: str) -> int:
        """Return an integer of 64 bits."""
        value = self._value(name, 0)
        if isinstance(value, str) and _NUMBER.fullmatch(value):
            value = int(value)
        if type(value) is not int or not -(2**63) <= value < 2**63:
            raise _wrong(name, "an integer of 64 bits")
        return value

    def octets(self, name: str) -> bytes:
        """Return bytes."""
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
        """Return text."""
        value = self._value(name, "")
        if not isinstance(value, str):
            raise _wrong(name, "text")
        return value

    def flag(self, name: str) -> bool:
        """Return a boolean."""
        value = self._value(name, False)
        if not isinstance(value, bool):
            raise _wrong(name, "true or false")
        return value

    def choice(self, name: str, choices: Sequence[str]) -> str:
        """Return one of some names, which can also be given by its number."""
        return _choose(name, self._value(name, 0), choices)

    def choices(self, name: str, choices: Sequence[str]) -> list[str]:
        """Return a list of such names."""
        return [_choose(name, value, choices) for value in self._list(name)]

    def message(self, name: str) -> Fields | None:
        """Return a message within this one; None: it is absent."""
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
"""Sends a message of a stream; returns when the client can take another one."""
Receive = Callable[[], Awaitable[list[Fields]]]
"""Returns the next requests of a stream, as many as have arrived; none if the client sends no more."""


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
    """Return a message for an answer.

    >>> message(count=2, more=False, kvs=[], value=b"a")
    {'count': 2, 'value': b'a'}
    """
    return {name: value for name, value in fields.items() if value}


class ManyKeys:
    """The field ``kvs`` of an answer with several keys. It is encoded in parts, between which the reactor runs.

    Args:
        convert: returns the message of an entry.
    """

    def __init__(
        self, entries: Sequence[Entry], convert: Callable[[Entry], dict[str, Any]], clock: IReactorTime
    ) -> None:
        self._entries = entries
        self._convert = convert
        self._clock = clock

    async def encode(self, encode: Callable[[list[dict[str, Any]]], bytes], into: bytearray) -> None:
        """Encode the messages of each part, and append the bytes."""
        part: list[dict[str, Any]] = []
        size = 0
        for entry in self._entries:
            if size > PART_BYTES:
                into += encode(part)
                if len(into) > ANSWER_BYTES_MAX:
                    raise EtcdError(*ANSWER_TOO_LARGE)
                part, size = [], 0
                await deferLater(self._clock, 0)
            part.append(self._convert(entry))
            size += _KEY_BYTES + len(entry.value)
        into += encode(part)


async def large_to_json(answer: dict[str, Any]) -> bytes:
    """Return an answer as JSON, also if it has ManyKeys."""
    if not isinstance(keys := answer.get("kvs"), ManyKeys):
        return to_json(answer)
    text = bytearray(to_json({name: value for name, value in answer.items() if name != "kvs"})[:-1] + b',"kvs":[')
    await keys.encode(lambda part: msgspec.json.encode(_plain(part))[1:-1] + b",", text)
    text[-1:] = b"]}"
    return bytes(text)


def to_json(answer: dict[str, Any]) -> bytes:
    """Return an answer as JSON.

    >>> to_json({"count": 2, "value": b"a"})
    b'{"count":"2","value":"YQ=="}'
    """
    return msgspec.json.encode(_plain(answer))


def key_value(key: bytes, entry: Entry) -> dict[str, Any]:
    """Return the message of a key with its value."""
    return message(
        key=key,
        create_revision=entry.created,
        mod_revision=entry.revision,
        version=entry.version,
        value=to_octets(entry.value),
        lease=entry.lease,
    )


def to_octets(value: str | bytes) -> bytes:
    """Return a stored value in bytes."""
    return value.encode() if isinstance(value, str) else value


def _plain(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        # A hash is the only number of 32 bits.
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
