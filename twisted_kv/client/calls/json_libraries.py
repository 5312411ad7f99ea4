"""Chooses the library, msgspec or pydantic, that converts each part of a type to JSON and back.

pydantic converts its models and dataclasses with everything in them, and unions and containers of these. msgspec
converts the rest, and calls pydantic for the models that it meets. It would treat a pydantic dataclass as a plain one,
and it rejects unions of models. A type with such a part is therefore decoded as a *stand-in*: the same type, in which
that part is a class that msgspec does not know.
"""

from __future__ import annotations

import copy
import dataclasses
import types
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAliasType, Union, get_args, get_origin

import msgspec
from msgspec._utils import get_class_annotations  # type: ignore[attr-defined]

from twisted_kv.client.calls.value_parts import Dump, field_names, find_rejected, is_record
from twisted_kv.state_machine.rows import Value

TYPES_MAX: Final = 256
_SAME_IN_BOTH: Final = (str, int, float, bool, None, types.NoneType, ...)
"""Types whose JSON does not depend on the library. That of bytes, for example, does."""


class Converter(NamedTuple):
    """The functions that convert the values of a type to JSON and back. They can raise any exception."""

    dump: Dump
    load: Callable[[Value], Any]


@lru_cache(TYPES_MAX)
def converter_for(kind: Any) -> Converter:
    """Return the Converter of a type. Raises TypeError or NameError if its library rejects it."""
    if _belongs_to_pydantic(kind):
        return _pydantic_converter(kind)
    if not _needs_stand_in(kind):
        return Converter(_dump_any, msgspec.json.Decoder(kind, dec_hook=_load_nested).decode)
    decode = msgspec.json.Decoder(_stand_in(kind), dec_hook=_load_nested).decode

    def load(stored: Value) -> Any:
        value = decode(stored)
        return value._build() if isinstance(value, _Fields) else value

    return Converter(_dump_mixed, load)


def types_in(kind: Any, enters_pydantic: bool = True, enters_records: bool = True) -> Iterator[Any]:
    """Yield a type, and once each the types of its elements, members and fields, at any depth."""
    seen, waiting = [], [kind]
    while waiting:
        if (each := waiting.pop()) in seen:
            continue
        seen.append(each)
        yield each
        if _is_of_pydantic(each):
            waiting += [field.annotation for field in _origin(each).__pydantic_fields__.values() if enters_pydantic]
        elif _has_fields(each):
            waiting += _field_types(each).values() if enters_records else ()
        elif (inner := _unwrapped(each)) is not each:
            waiting.append(inner)
        elif get_origin(each) is not Literal:
            waiting += get_args(each)


def path_of_rejected(kind: Any, value: Any) -> str:
    """Return the path below ``$`` of the part of a value that its library cannot convert, or "" if it is unknown."""
    dump = _dump_any_by_pydantic if _belongs_to_pydantic(kind) else _dump_mixed
    return find_rejected(value, dump, lambda part: _dump_any_by_pydantic if _is_of_pydantic(type(part)) else None)


def _is_of_pydantic(kind: Any) -> bool:
    """Return whether a type is a pydantic model or dataclass."""
    return isinstance(_origin(kind), type) and hasattr(_origin(kind), "__pydantic_validator__")


def _origin(kind: Any) -> Any:
    return get_origin(kind) or kind


def _unwrapped(kind: Any) -> Any:
    """Remove one level of Annotated, NewType or type alias."""
    if get_origin(kind) is Annotated:
        return get_args(kind)[0]
    if isinstance(alias := _origin(kind), TypeAliasType):
        return alias.__value__[get_args(kind)] if get_args(kind) else alias.__value__
    return getattr(kind, "__supertype__", kind)


def _has_fields(kind: Any) -> bool:
    return isinstance(cls := _origin(kind), type) and (is_record(cls) or hasattr(cls, "__required_keys__"))


def _field_types(kind: Any) -> dict[str, Any]:
    try:
        hints = get_class_annotations(kind)  # unlike get_type_hints, it substitutes type parameters
    except NameError:  # the library reports this, unless it can resolve the name
        return {}
    names = field_names(_origin(kind)) if is_record(_origin(kind)) else hints
    return {name: hints.get(name, Any) for name in names}


# ── pydantic ───────────────────────────────────────────────────────────────────────────────────────


def _belongs_to_pydantic(kind: Any) -> bool:
    parts = [*types_in(kind, enters_pydantic=False, enters_records=False)]
    marks = [mark for part in parts if get_origin(part) is Annotated for mark in part.__metadata__]
    has_marks = any(type(mark).__module__.startswith(("pydantic", "annotated_types")) for mark in marks)
    if not has_marks and not any(map(_is_of_pydantic, parts)):
        return False
    while (inner := _unwrapped(kind)) is not kind:
        kind = inner
    if get_origin(kind) is Union and any(_is_of_pydantic(_unwrapped(member)) for member in get_args(kind)):
        return True
    leaves = [part for part in parts if _has_fields(part) or not (get_args(part) or _unwrapped(part) is not part)]
    return all(_is_of_pydantic(leaf) or leaf in _SAME_IN_BOTH for leaf in leaves)


def _pydantic_converter(kind: Any) -> Converter:
    """Fields are stored by name, because the aliases for reading and writing can differ."""
    from pydantic import TypeAdapter

    adapter = TypeAdapter(kind)
    by_alias = not any(_has_ambiguous_alias(_origin(each)) for each in types_in(kind) if _is_of_pydantic(each))
    return Converter(
        lambda value: adapter.dump_json(value, by_alias=False, round_trip=True, warnings="error"),
        lambda stored: adapter.validate_json(stored, by_alias=by_alias, by_name=True),
    )


def _has_ambiguous_alias(model: Any) -> bool:
    """Return whether the alias of a field is the name of another."""
    fields = model.__pydantic_fields__
    for name, field in fields.items():
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            if (first := getattr(alias, "path", [alias])[0]) != name and first in fields:
                return True
    return False


def _dump_any_by_pydantic(value: Any) -> bytes:
    from pydantic_core import to_json

    return to_json(value)


def _dump_nested(value: Any) -> msgspec.Raw:
    kind: Any = type(value)
    if not _is_of_pydantic(kind):
        raise TypeError(f"JSON has no form for {kind.__name__}")
    return msgspec.Raw(converter_for(kind).dump(value))


def _load_nested(kind: Any, parsed: Any) -> Any:
    if not isinstance(kind, _Opaque) and not _is_of_pydantic(kind):
        raise TypeError(f"JSON has no form for {kind.__name__}")
    try:
        return converter_for(kind.real if isinstance(kind, _Opaque) else kind).load(msgspec.json.encode(parsed))
    except msgspec.ValidationError as error:  # msgspec adds the outer path only to other errors
        raise ValueError(str(error)) from None


_dump_any: Final = msgspec.json.Encoder(enc_hook=_dump_nested).encode
"""Returns the JSON of a value, whatever its declared type is."""


# ── stand-ins ──────────────────────────────────────────────────────────────────────────────────────


class _Opaque(type):
    """A class that msgspec passes to ``_load_nested``, which then returns a value of the type ``real``."""

    real: Any

    def __instancecheck__(cls, instance: object) -> bool:
        return True


class _Fields(msgspec.Struct):
    """The stand-in for a record. It has the fields that were found in the JSON."""

    def _build(self) -> Any:
        cls = self._real  # type: ignore[attr-defined]
        found = {name: value for name, value in msgspec.structs.asdict(self).items() if value is not msgspec.UNSET}
        later = (
            [each.name for each in dataclasses.fields(cls) if not each.init] if dataclasses.is_dataclass(cls) else []
        )
        record = cls(**{name: value for name, value in found.items() if name not in later})
        for name in found.keys() & later:
            object.__setattr__(record, name, found[name])
        return record


def _needs_stand_in(kind: Any) -> bool:
    for part in types_in(kind, enters_pydantic=False):
        if _is_of_pydantic(part) and dataclasses.is_dataclass(_origin(part)):
            return True
        members = [each for each in get_args(part) if each is not types.NoneType] if get_origin(part) is Union else []
        if len(members) > 1 and any(_is_of_pydantic(_unwrapped(member)) for member in members):
            return True
    return False


def _stand_in(kind: Any) -> Any:
    """Return a type with the same JSON, whose elements and fields are opaque if they need a stand-in themselves."""
    if not _needs_stand_in(kind):
        return kind
    if get_origin(kind) is Annotated:
        return Annotated[_stand_in(_unwrapped(kind)), *kind.__metadata__]
    if _unwrapped(kind) is not kind:
        return _stand_in(_unwrapped(kind))
    if get_origin(kind) is Union:
        return Union[*map(_stand_in, get_args(kind))]
    if not _has_fields(kind):
        return _origin(kind)[*map(_opaque, get_args(kind))]
    cls, hints = _origin(kind), _field_types(kind)
    options: dict[str, Any] = {"array_like": issubclass(cls, tuple)}
    if issubclass(cls, msgspec.Struct):
        names = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
        options = {name: getattr(cls.__struct_config__, name) for name in names}
        options["rename"] = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    fields = [(name, _opaque(hint), msgspec.UNSET) for name, hint in hints.items()]
    return msgspec.defstruct(cls.__name__, fields, bases=(_Fields,), namespace={"_real": cls}, **options)


def _opaque(kind: Any) -> Any:
    if getattr(get_origin(kind), "_name", "") in ("Required", "NotRequired", "ReadOnly", "Final"):
        return _opaque(get_args(kind)[0])
    if get_origin(kind) is Union and msgspec.UnsetType in get_args(kind):
        return _opaque(Union[*[each for each in get_args(kind) if each is not msgspec.UnsetType]])
    return _Opaque("Opaque", (), {"real": kind}) if _needs_stand_in(kind) else kind


def _dump_mixed(value: Any) -> bytes:
    return _dump_any(_with_raw_parts(value))


def _with_raw_parts(value: Any) -> Any:
    """Return a copy of a value in which pydantic has converted its objects to JSON."""
    cls = type(value)
    if cls in _SAME_IN_BOTH:
        return value
    if hasattr(cls, "__pydantic_validator__"):
        return _dump_nested(value)
    if isinstance(value, list | tuple | set | frozenset):
        return [*map(_with_raw_parts, value)]
    if isinstance(value, dict):
        return {key: _with_raw_parts(each) for key, each in value.items()}
    if not is_record(cls):
        return value
    record: Any = copy.copy(value)
    assign: Any = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    for name in field_names(cls):
        assign(record, name, _with_raw_parts(getattr(value, name)))
    return record
