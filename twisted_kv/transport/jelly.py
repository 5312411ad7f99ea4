"""Converts plain values to and from jelly, Perspective Broker's serialization format.

The allowed types are None, bool, int, float, bytes, str, list, tuple and dict. Everything else that Twisted's jelly
supports is rejected in both directions, because instances and functions from the network would be dangerous. Twisted's
global class registries are not used.

If an object occurs twice in a message, Twisted sends the second occurrence as a reference. References are accepted,
unless an object contains itself or the references would expand to too many values.
"""

from typing import Any, Final

from twisted.spread.jelly import SecurityOptions

from twisted_kv.common.constants import KIB
from twisted_kv.errors import BadRequest, ValueTooLarge, WrongType
from twisted_kv.transport.banana import EncodedList
from twisted_kv.transport.rate_limited_log import short_name

STRING_BYTES_MAX: Final = 640 * KIB
"""Twisted's limit for one string, which also applies to clients without this package."""

DEPTH_MAX: Final = 12
VALUES_MAX: Final = 1 << 18
_INT_LIMIT: Final = 1 << 63
_KINDS: Final = "None, bool, int, float, bytes, str, list, tuple and dict"

PlainValue = Any
Jelly = Any


def to_jelly(value: PlainValue, depth: int = 0) -> Jelly:
    """Convert a plain value to an s-expression.

    Raises:
        ValueTooLarge: a string is too long for Perspective Broker.
        WrongType: a value has an unsupported type (including a subclass of a plain type), is nested too deeply, or is
            an integer of more than 64 bits.
    """
    kind = type(value)
    if kind is bytes:
        return _short(value)
    if kind is str:
        return [b"unicode", _short(_utf8(value))]
    if kind is int:
        if not -_INT_LIMIT <= value < 2 * _INT_LIMIT:
            raise WrongType("an integer beyond 64 bits cannot cross the wire")
        return value
    if kind is float or kind is EncodedList:
        return value
    if value is None:
        return [b"None"]
    if kind is bool:
        return [b"boolean", b"true" if value else b"false"]
    if depth >= DEPTH_MAX:
        raise WrongType(f"values nested more than {DEPTH_MAX} deep cannot cross the wire")
    if kind is list or kind is tuple:
        return [b"list" if kind is list else b"tuple", *(to_jelly(part, depth + 1) for part in value)]
    if kind is dict:
        pairs = ([to_jelly(key, depth + 1), to_jelly(part, depth + 1)] for key, part in value.items())
        return [b"dictionary", *pairs]
    raise WrongType(f"a {short_name(kind.__name__)} cannot cross the wire; plain values are {_KINDS}")


def from_jelly(jelly: Jelly) -> PlainValue:
    """Convert an s-expression from the network to a plain value.

    Raises:
        WrongType: it is not a plain value.
        BadRequest: references would multiply the size of the message.
    """
    try:
        return _Reader().value(jelly)
    except LookupError, ValueError, TypeError, RecursionError:
        raise WrongType("the message does not have the form of a plain value") from None


class PlainOnly(SecurityOptions):
    """Security options for Twisted's broker: only plain types, no classes or modules."""

    _tags = frozenset({b"None", b"boolean", b"unicode", b"list", b"tuple", b"dictionary"})

    def isTypeAllowed(self, typeName: bytes | str) -> bool:
        return (typeName.encode() if isinstance(typeName, str) else typeName) in self._tags

    def isModuleAllowed(self, moduleName: object) -> bool:
        return False

    def isClassAllowed(self, klass: object) -> bool:
        return False


class _Reader:
    """Decodes one message, tracking its references and counting its values."""

    def __init__(self) -> None:
        self._made = 0
        self._named: dict[int, tuple[PlainValue, int]] = {}

    def value(self, jelly: Jelly) -> PlainValue:
        self._count(1)
        if type(jelly) is not list:
            return jelly
        tag = jelly[0]
        if tag == b"unicode":
            (text,) = jelly[1:]
            return str(text, "utf-8")
        if tag == b"list":
            return [self.value(part) for part in jelly[1:]]
        if tag == b"tuple":
            return tuple([self.value(part) for part in jelly[1:]])
        if tag == b"dictionary":
            return {self.value(key): self.value(part) for key, part in jelly[1:]}
        if tag == b"None":
            return None
        if tag == b"boolean":
            return {b"true": True, b"false": False}[jelly[1]]
        if tag == b"reference":
            return self._reference(*jelly[1:])
        if tag == b"dereference":
            return self._dereference(*jelly[1:])
        raise WrongType(f"a {short_name(tag) if type(tag) is bytes else 'nameless value'} cannot cross the wire")

    def _reference(self, name: int, jelly: Jelly) -> PlainValue:
        before = self._made
        value = self.value(jelly)
        self._named[name] = (value, self._made - before)
        return value

    def _dereference(self, name: int) -> PlainValue:
        if name not in self._named:
            raise WrongType("a value that contains itself cannot cross the wire")
        value, weight = self._named[name]
        self._count(weight)
        return value

    def _count(self, values: int) -> None:
        self._made += values
        if self._made > VALUES_MAX:
            raise BadRequest("the message holds too many values")


def _short(string: bytes) -> bytes:
    if len(string) > STRING_BYTES_MAX:
        raise ValueTooLarge(f"{len(string)} bytes: one plain value carries at most {STRING_BYTES_MAX}; use a Clerk")
    return string


def _utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise WrongType("text that is not valid Unicode cannot cross the wire") from None
