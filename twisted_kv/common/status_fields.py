"""The base class of the structs in a server's status, and their conversion from and to plain values."""

from collections.abc import Mapping
from typing import Any, Self

import msgspec
from msgspec import Struct


class ServerFields(Struct, kw_only=True):
    """Part of the status of a server, which may be older or newer than this program.

    Attributes:
        raw: in a client, the fields as they were sent. Output is made from these, so that it contains unknown fields
            and does not contain the defaults of missing ones.
    """

    raw: dict[str, Any] = {}

    @classmethod
    def combined(cls, *parts: ServerFields) -> Self:
        """Return one status with the fields that several components have set."""
        return cls(**{name: value for part in parts for name, value in part.set_fields().items()})

    def set_fields(self) -> dict[str, Any]:
        """Return the fields that do not have their defaults."""
        defaults = msgspec.structs.asdict(type(self)())
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value != defaults[name]}

    def updated(self, **changes: Any) -> Self:
        """Return a copy with these fields changed, also in the output."""
        return msgspec.structs.replace(self, **changes, raw=self.raw | to_plain(changes))


def from_plain[S: Struct](kind: type[S], fields: Mapping[str, Any]) -> S:
    """Convert plain values to a struct.

    A field whose type a newer server has changed is treated like an unknown one: it is only passed on to the output.
    """
    try:
        struct = msgspec.convert(fields, kind)
    except msgspec.ValidationError:
        struct = msgspec.convert({name: value for name, value in fields.items() if _fits(kind, name, value)}, kind)
    _keep_raw(struct, fields)
    return struct


def to_plain(value: Any) -> Any:
    """Convert a report, or a status that a client has received, to plain values for JSON.

    >>> to_plain({7: [from_plain(ServerFields, {"new": 2})]})
    {7: [{'new': 2}]}
    """
    if isinstance(value, ServerFields):
        return value.raw
    if isinstance(value, Struct):
        found = [(field, getattr(value, field.name)) for field in msgspec.structs.fields(value)]
        return {field.name: to_plain(each) for field, each in found if each or field.required}
    if isinstance(value, dict):
        return {name: to_plain(each) for name, each in value.items()}
    return [to_plain(each) for each in value] if isinstance(value, list) else value


def _fits(kind: type[Struct], name: str, value: Any) -> bool:
    try:
        msgspec.convert({name: value}, kind)
    except msgspec.ValidationError:
        return False
    return True


def _keep_raw(value: Any, raw: Any) -> None:
    """Set ``raw`` in every ServerFields within ``value``, from the plain values that it was converted from."""
    if isinstance(value, Struct) and isinstance(raw, dict):
        if isinstance(value, ServerFields):
            value.raw = raw
        for name in (raw.keys() & value.__struct_fields__) - {"raw"}:
            _keep_raw(getattr(value, name), raw[name])
    elif isinstance(value, dict):
        for name, each in value.items():
            _keep_raw(each, raw[name])
    elif isinstance(value, list) and value:
        for each, raw_each in zip(value, raw, strict=True):
            _keep_raw(each, raw_each)
