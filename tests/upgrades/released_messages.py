"""Examples of every value that is stored or sent, made from the types of its fields.

Used by ``released_make.py`` only, with the released version.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from importlib import import_module
from itertools import count
from typing import Any, Final

import msgspec
from msgspec import inspect as types

SEALED: Final = {
    "twisted_kv.machines.commands": None,
    "twisted_kv.machines.users": None,
    "twisted_kv.machines.configuration": None,
    "twisted_kv.machines.rows": None,
    "twisted_kv.machines.sessions": ("_Head",),
    "twisted_kv.transport.wire": None,
    "twisted_kv.consensus.types": ("Entry", "Position"),
    "twisted_kv.consensus.raft.messages": None,
    "twisted_kv.consensus.paxos.messages": None,
}
"""Module → its classes that are written as arrays; None: all of them."""
CODECS: Final = (*SEALED, "twisted_kv.storage.log_store")
JSON: Final = (
    "twisted_kv.machines.register:Position",
    "twisted_kv.machines.register:Owed",
    "twisted_kv.machines.copies:_Facts",
    "twisted_kv.machines.users:Users",
    "twisted_kv.machines.configuration:Configuration",
    "twisted_kv.machines.audit:Record",
    "twisted_kv.admin.archive:Manifest",
)


def sealed_messages() -> dict[str, Any]:
    """Return, for every array-like class, its tag, its fields in order, and examples with the codecs that read them."""
    codecs = {f"{name}:{word}": codec for name in CODECS for word, codec in codecs_of(name)}
    found = {}
    for module, wanted in SEALED.items():
        for kind in structs_of(module, wanted):
            examples = [example for value in values(types.type_info(kind)) for example in sealed(value, codecs)]
            name = f"{module}:{kind.__name__}"
            found[name] = {"tag": kind.__struct_config__.tag, "fields": list(kind.__struct_fields__)}
            found[name]["examples"] = examples
    return found


def json_values() -> dict[str, Any]:
    """Return examples of every class that is stored as a JSON object, as it is stored."""
    found = {}
    for name in JSON:
        module, _, kind = name.partition(":")
        made = values(types.type_info(getattr(import_module(module), kind)))
        found[name] = [msgspec.json.encode(value).decode() for value in made]
    return found


def structs_of(module: str, wanted: tuple[str, ...] | None) -> Iterator[type[msgspec.Struct]]:
    """Yield the array-like classes that a module defines and that can be sent or stored."""
    for name, kind in vars(import_module(module)).items():
        if not isinstance(kind, type) or not issubclass(kind, msgspec.Struct) or kind.__module__ != module:
            continue
        if kind.__struct_config__.array_like and (name in wanted if wanted else not name.startswith("_")):
            yield kind


def codecs_of(module: str) -> Iterator[tuple[str, Any]]:
    """Yield the codecs that a module defines, with their names."""
    from twisted_kv.common.codec import Codec

    return ((name, each) for name, each in vars(import_module(module)).items() if isinstance(each, Codec))


def sealed(value: Any, codecs: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the bytes of a value, alone or as the only one of several, with the names of the codecs that read it."""
    for message in (value, (value,)):
        content = next(iter(codecs.values())).encode(message)
        readers = [name for name, codec in codecs.items() if reads(codec, content, message)]
        if readers:
            yield {"codecs": readers, "bytes": base64.b64encode(content).decode()}


def reads(codec: Any, content: bytes, message: Any) -> bool:
    """Return whether a codec gives this very message for these bytes."""
    try:
        found = codec.decode(content)
    except ValueError:
        return False
    return type(found) is type(message) and bool(found == message)


_numbers = count(1)


def values(kind: types.Type) -> list[Any]:
    """Return values of a type: one for each member of a union or literal, and no number twice."""
    match kind:
        case types.IntType():
            return [next(_numbers) % (kind.le or 2**40)]
        case types.FloatType():
            return [next(_numbers) + 0.5]
        case types.StrType():
            return [f"text {next(_numbers)} é"]
        case types.BytesType():
            return [next(_numbers).to_bytes(16, "big")]
        case types.BoolType():
            return [True, False]
        case types.NoneType():
            return [None]
        case types.AnyType():  # a value of a key (state_machine/rows)
            return [f"value {next(_numbers)}", b"\x00\xff" + next(_numbers).to_bytes(2, "big")]
        case types.LiteralType():
            return list(kind.values)
        case types.UnionType():
            return [value for member in kind.types for value in values(member)]
        case types.VarTupleType():
            return [tuple(values(kind.item_type))]
        case types.TupleType():
            return combined([values(item) for item in kind.item_types])
        case types.DictType():
            return [{values(kind.key_type)[0]: values(kind.value_type)[0]}]
        case types.StructType():
            made = combined([values(field.type) for field in kind.fields])
            names = [field.name for field in kind.fields]
            return [kind.cls(**dict(zip(names, fields, strict=True))) for fields in made]
        case types.Metadata():
            return values(kind.type)
    raise AssertionError(f"no example of {kind}")


def combined(options: list[list[Any]]) -> list[tuple[Any, ...]]:
    """Return so many tuples that each option of each place is in one of them."""
    return [tuple(each[number % len(each)] for each in options) for number in range(max(map(len, options), default=1))]
