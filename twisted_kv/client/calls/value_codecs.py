"""Converts typed values to and from the JSON text in which ``Clerk.typed`` stores them."""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, TypeVar, get_origin

from twisted_kv.errors import WrongType
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value
lazy from twisted_kv.client.calls.json_libraries import converter_for, path_of_rejected, types_in
lazy from twisted_kv.client.calls.unknown_fields import Merge, Part, may_have_unknown, objects_in, parse
lazy from twisted_kv.client.calls.value_parts import (
    changing_zones,
    compares_all_fields,
    find_difference,
    is_record,
    is_time,
)

V = TypeVar("V", default=Any)
"""The type of the values that a queue or live dictionary returns."""
W = TypeVar("W", default=V)
"""The type of the values that a queue accepts."""

CODECS_MAX: Final = 256
NEWER_KEYS_MAX: Final = 10_000
"""A codec remembers this many keys with unknown fields. Beyond that, it assumes that any key has some."""


class PlainCodec:
    """Leaves text and bytes as they are."""

    def encode(self, value: Any, replaces: Value | None = None) -> Any:
        """Return a value in the form in which it is stored, given the stored value that it replaces.

        Raises WrongType.
        """
        return value

    def decode(self, stored: Value, key: str = "") -> Any:
        """Return the value that was stored. Raises WrongType, whose message names the key if it is given."""
        return stored


PLAIN: Final = PlainCodec()


class Originals:
    """The values with unknown fields that an update or a transaction has read, as they were before it changed them.

    Attributes:
        by_key: the latest value of each key.
        objects: all their parts, by the ``id`` of the decoded objects, which they keep alive.
    """

    def __init__(self) -> None:
        self.by_key: dict[str, Part] = {}
        self.objects: dict[int, Part] = {}


class JsonCodec(PlainCodec):
    """Stores the values of one type as JSON. Any type of msgspec or pydantic can be used, and the two can be nested.

    Attributes:
        has_fields: whether the type contains records, so that a stored value can have unknown fields.
        newer_keys: the keys that had unknown fields when this process last read them.
        may_all_be_newer: whether such a value was read without its key, or there are too many keys to remember.
    """

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._name = kind.__name__ if isinstance(kind, type) else repr(kind)
        try:
            self._dump, self._load = converter_for(kind)
        except (TypeError, NameError, RuntimeError) as error:
            raise WrongType(f"values of the type {self._name} cannot be stored: {error}") from None
        classes = [cls for each in types_in(kind) if isinstance(cls := get_origin(each) or each, type)]
        self._trusts_equality = all(map(compares_all_fields, filter(is_record, classes)))
        self._has_times = any(map(is_time, classes))
        self.has_fields = any(is_record(cls) or hasattr(cls, "__required_keys__") for cls in classes)
        self.newer_keys: set[str] = set()
        self.may_all_be_newer = False

    def __reduce__(self) -> tuple[Any, ...]:
        return codec_for, (self._kind,)

    def encode(self, value: Any, replaces: Value | None = None) -> str:
        """Return a value's JSON, with the unknown fields of the stored value that it replaces. Raises WrongType."""
        try:
            old = None if replaces is None else self._original_of(self._decode(replaces, ""), replaces)
        except WrongType:  # a value of another type is overwritten
            old = None
        return self._encode(value, old, {})

    def encode_changed(self, value: Any, key: str, originals: Originals) -> str:
        """Return the JSON of a key's new value, with the unknown fields of what ``decode_original`` has read."""
        return self._encode(value, originals.by_key.get(key), originals.objects)

    def decode(self, stored: Value, key: str = "") -> Any:
        value = self._decode(stored, key)
        if key and self.has_fields:
            self.note(key, self._compare(value, stored) is not None)
        return value

    def decode_unnamed(self, stored: Value) -> Any:
        """Decode a value that may be written back to an unknown key."""
        value = self._decode(stored, "")
        if self.has_fields and not self.may_all_be_newer:
            self.may_all_be_newer = self._compare(value, stored) is not None
        return value

    def note(self, key: str, is_newer: bool) -> None:
        """Record whether a key that was read has unknown fields."""
        if not is_newer:
            self.newer_keys.discard(key)
        elif len(self.newer_keys) < NEWER_KEYS_MAX:
            self.newer_keys.add(key)
        else:
            self.may_all_be_newer = True

    def decode_original(self, stored: Value, key: str, originals: Originals) -> Any:
        """Decode a value that will be changed, and add it to ``originals`` if it has unknown fields."""
        value = self._decode(stored, key)
        if (part := self._original_of(value, stored)) is not None:
            originals.by_key[key] = part
            originals.objects |= objects_in(part)
        self.note(key, part is not None)
        return value

    def may_be_newer(self, key: str) -> bool:
        """Return whether this process may have read unknown fields in a key, so that a put must look for them."""
        return self.may_all_be_newer or (isinstance(key, str) and key in self.newer_keys)

    def _decode(self, stored: Value, key: str) -> Any:
        try:
            return self._load(_text_of(stored))
        except Exception as error:
            subject = f"the value of {quote(key)}" if key else "the value"
            raise WrongType(f"{subject} is not a valid {self._name}: {error}") from error

    def _compare(self, value: Any, stored: Value) -> tuple[Any, Any] | None:
        """Return the parsed JSON of a stored value and of its decoded form, or None if it has no unknown fields."""
        try:
            known, text = self._dump(value).decode(), _text_of(stored)
            if known == text:
                return None
            both = parse(text), parse(known)
            return both if may_have_unknown(*both) else None
        except Exception:  # reading must not fail; a value that cannot be dumped cannot be written back either
            return None

    def _original_of(self, value: Any, stored: Value) -> Part | None:
        if not self.has_fields or (both := self._compare(value, stored)) is None or type(both[1]) not in (dict, list):
            return None
        part = Part(value, both[1])
        return part if part.find_unknown(both[0]) else None

    def _encode(self, value: Any, old: Part | None, objects: Mapping[int, Part]) -> str:
        try:
            encoded = self._dump_checked(value)
            if (old is not None or objects) and encoded.startswith((b"{", b"[")):
                encoded = self._with_unknown(value, Merge(old, Part(value, parse(encoded)), objects)) or encoded
        except Exception as error:  # a validator may raise anything
            raise WrongType(f"this {type(value).__name__} cannot be stored as {self._name}: {error}") from error
        return encoded.decode()

    def _dump_checked(self, value: Any) -> bytes:
        try:
            encoded = self._dump(value)
        except Exception as error:
            if path := path_of_rejected(self._kind, value):
                raise ValueError(f"{error} - at `${path}`") from error
            raise
        if found := self._difference(value, encoded):
            raise ValueError(f"`${found[0]}` {found[1]}")
        return encoded

    def _difference(self, value: Any, encoded: bytes) -> tuple[str, str] | None:
        read = self._load(encoded)
        if self._trusts_equality and read == value and not (self._has_times and changing_zones(value)):
            return None
        return find_difference(value, read)

    def _with_unknown(self, value: Any, merge: Merge) -> bytes | None:
        """Return the JSON with the unknown fields, or None if there are none.

        A field that changes the decoded value, such as an alias or one that a validator renames, is known after all.
        """
        if not merge.names:
            return None
        if self._is_read_as(value, encoded := merge.text(merge.names)):
            return encoded
        encoded = merge.text([name for name in merge.names if self._is_read_as(value, merge.text([name]))])
        if found := self._difference(value, encoded):
            raise ValueError(f"with the stored fields that this program does not know, `${found[0]}` {found[1]}")
        return encoded

    def _is_read_as(self, value: Any, encoded: bytes) -> bool:
        try:
            return self._difference(value, encoded) is None
        except Exception:
            return False


def codec_for(kind: Any) -> JsonCodec:
    """Return the codec for a type. Raises WrongType if its values cannot be stored."""
    if not isinstance(kind, type) and not hasattr(kind, "__parameters__") and not hasattr(kind, "__supertype__"):
        raise WrongType(f"typed takes a type, such as a dataclass, not this {type(kind).__name__}")
    return _cached_codec(kind)


_cached_codec: Final = lru_cache(CODECS_MAX)(JsonCodec)


def _text_of(stored: Value) -> str:
    """A value that was copied from a file may start with a byte order mark."""
    return (stored if isinstance(stored, str) else stored.decode()).removeprefix("\ufeff")
