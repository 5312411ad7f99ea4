"""Converts typed values to and from the JSON text in which ``Clerk.typed`` stores them."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, TypeVar

import msgspec

from twisted_kv.errors import WrongType
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value

V = TypeVar("V", default=Any)
"""The type of the values that a queue or live dictionary returns."""
W = TypeVar("W", default=V)
"""The type of the values that a queue accepts."""

CODECS_MAX: Final = 256
MASKED_SECRET: Final = b'"**********"'
"""The JSON that pydantic writes instead of the contents of a SecretStr or SecretBytes."""


class PlainCodec:
    """Leaves text and bytes as they are."""

    def encode(self, value: Any) -> Any:
        """Return a value in the form in which it is stored. Raises WrongType."""
        return value

    def decode(self, stored: Value, key: str = "") -> Any:
        """Return the value that was stored. Raises WrongType, whose message names the key if it is given."""
        return stored


PLAIN: Final = PlainCodec()


class JsonCodec(PlainCodec):
    """Stores the values of one type as JSON. Any type of msgspec or pydantic can be used, and the two can be nested."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._name = kind.__name__ if isinstance(kind, type) else repr(kind)
        self._dump: Callable[[Any], bytes]
        self._load: Callable[[Value], Any]
        if _is_of_pydantic(kind):
            self._dump, self._load = _pydantic_functions(kind)
            return
        try:
            self._load = msgspec.json.Decoder(kind, dec_hook=_load_nested).decode
        except (TypeError, NameError) as error:
            raise WrongType(f"values of the type {self._name} cannot be stored: {error}") from None
        self._dump = msgspec.json.Encoder(enc_hook=_dump_nested).encode

    def __reduce__(self) -> tuple[Any, ...]:
        return codec_for, (self._kind,)

    def encode(self, value: Any) -> str:
        try:
            encoded = self._dump(value)
            self._load(encoded)  # a dataclass does not check its fields, so the mistake would only fail its readers
        except Exception as error:  # a validator may raise anything
            raise WrongType(f"this {type(value).__name__} cannot be stored as {self._name}: {error}") from error
        return encoded.decode()

    def decode(self, stored: Value, key: str = "") -> Any:
        try:
            # A value that was copied from a file may start with a byte order mark.
            return self._load((stored if isinstance(stored, str) else stored.decode()).removeprefix("\ufeff"))
        except Exception as error:
            subject = f"the value of {quote(key)}" if key else "the value"
            raise WrongType(f"{subject} is not a valid {self._name}: {error}") from error


def codec_for(kind: Any) -> JsonCodec:
    """Return the codec for a type. Raises WrongType if its values cannot be stored."""
    if not isinstance(kind, type) and not hasattr(kind, "__parameters__") and not hasattr(kind, "__supertype__"):
        raise WrongType(f"typed takes a type, such as a dataclass, not this {type(kind).__name__}")
    return _cached_codec(kind)


_cached_codec: Final = lru_cache(CODECS_MAX)(JsonCodec)


def _is_of_pydantic(kind: Any) -> bool:
    return hasattr(kind, "__pydantic_validator__")


@lru_cache(CODECS_MAX)
def _pydantic_functions(kind: Any) -> tuple[Callable[[Any], bytes], Callable[[Value], Any]]:
    """Return the functions that dump and load a pydantic type. Fields are stored by name, since aliases can differ."""
    if not _is_of_pydantic(kind):
        raise TypeError(f"JSON has no form for {kind.__name__}")
    from pydantic import TypeAdapter

    adapter = TypeAdapter(kind)

    def dump(value: Any) -> bytes:
        encoded = adapter.dump_json(value, by_alias=False, round_trip=True, warnings="error")
        # An ordinary string can look like the mask, but it is read back unchanged.
        if MASKED_SECRET in encoded and adapter.dump_python(load(encoded)) != adapter.dump_python(value):
            raise ValueError("a secret field would be stored as asterisks; give it a field_serializer")
        return encoded

    def load(stored: Value) -> Any:
        return adapter.validate_json(stored, by_alias=True, by_name=True)

    return dump, load


def _dump_nested(value: Any) -> msgspec.Raw:
    kind: Any = type(value)
    return msgspec.Raw(_pydantic_functions(kind)[0](value))


def _load_nested(kind: Any, parsed: Any) -> Any:
    return _pydantic_functions(kind)[1](msgspec.json.encode(parsed))
