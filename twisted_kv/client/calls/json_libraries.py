"""Chooses the library, msgspec or pydantic, that converts each part of a type to JSON and back.

The choice is part of the stored format, because the libraries write bytes and durations differently and only pydantic
runs serializers and validators. pydantic converts each model with everything in it, and a pydantic dataclass that is
the whole value. msgspec converts the rest, including nested pydantic dataclasses, which pydantic then only checks.

msgspec rejects some types that pydantic can decode, such as a union of models. A type with such a part is decoded as a
*stand-in*: the same type, in which that part is a class that msgspec does not know, and therefore passes to a hook.
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAliasType, Union, get_args, get_origin

import msgspec
from msgspec._utils import get_class_annotations  # type: ignore[attr-defined]
lazy from pydantic import PydanticSchemaGenerationError, TypeAdapter, ValidationError
lazy from pydantic.fields import FieldInfo
lazy from pydantic_core import to_json

from twisted_kv.client.calls.value_parts import TYPES_MAX, Dump, field_names, find_rejected, is_record
from twisted_kv.state_machine.rows import Value

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})

Load = Callable[[Value], Any]


class Converter(NamedTuple):
    """The functions that convert the values of a type to JSON and back. They can raise any exception."""

    dump: Dump
    load: Load


def converter_for(kind: Any) -> Converter:
    """Return the Converter of a type. Raises TypeError or NameError if its library rejects it."""
    if isinstance(kind, type) and _is_of_pydantic(kind):
        return _pydantic_converter(kind)
    parts = [*filter(_is_of_pydantic, types_in(kind, enters_models=False))]
    if not parts:
        return Converter(_dump_plain, msgspec.json.Decoder(kind, dec_hook=_reject).decode)
    load = _loader(kind)
    has_dataclasses = any(dataclasses.is_dataclass(_origin(part)) for part in parts)
    return Converter(_dump_mixed, (lambda stored: _checked(load(stored))) if has_dataclasses else load)


def types_in(kind: Any, enters_models: bool = True) -> Iterator[Any]:
    """Yield a type, and once each the types of its elements, members and fields, at any depth."""
    seen, waiting = [], [kind]
    while waiting:
        if (each := waiting.pop()) in seen:
            continue
        seen.append(each)
        yield each
        if _is_model(_origin(each)):
            waiting += [field.annotation for field in _origin(each).__pydantic_fields__.values() if enters_models]
        elif _has_fields(each):
            waiting += _field_types(each).values()
        elif (inner := _unwrapped(each)) is not each:
            waiting.append(inner)
        elif get_origin(each) is not Literal:
            waiting += get_args(each)


def path_of_rejected(kind: Any, value: Any) -> str:
    """Return the path below ``$`` of the part of a value that its library cannot convert, or "" if it is unknown."""
    dump = _dump_any_by_pydantic if isinstance(kind, type) and _is_of_pydantic(kind) else converter_for(kind).dump
    return find_rejected(value, dump, lambda part: _dump_any_by_pydantic if _is_model(type(part)) else None)


def _is_of_pydantic(kind: Any) -> bool:
    """Return whether a type is a pydantic model or dataclass."""
    return isinstance(_origin(kind), type) and hasattr(_origin(kind), "__pydantic_validator__")


def _is_model(cls: Any) -> bool:
    return _is_of_pydantic(cls) and not dataclasses.is_dataclass(cls)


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


def _reject(kind: Any, _: object = None) -> Any:
    raise TypeError(f"JSON has no form for {kind.__name__}")


_dump_plain: Final = msgspec.json.Encoder(enc_hook=lambda value: _reject(type(value))).encode


# ── pydantic ───────────────────────────────────────────────────────────────────────────────────────


@lru_cache(TYPES_MAX)
def _adapter_of(kind: Any) -> Any:
    try:
        return TypeAdapter(kind)
    except PydanticSchemaGenerationError:
        raise TypeError(f"JSON has no form for {getattr(kind, '__name__', kind)}") from None


@lru_cache(TYPES_MAX)
def _pydantic_converter(kind: Any) -> Converter:
    """Fields are stored by name, because the aliases for reading and writing can differ."""
    adapter = _adapter_of(kind)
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
    return to_json(value)


def _dump_nested(value: Any) -> msgspec.Raw:
    kind: Any = type(value)
    return msgspec.Raw(_pydantic_converter(kind).dump(value))


def _load_nested(kind: Any, parsed: Any) -> Any:
    load = _loader(kind.real) if isinstance(kind, _Opaque) else _pydantic_converter(kind).load
    try:
        return load(msgspec.json.encode(parsed))
    except msgspec.ValidationError as error:  # msgspec adds the outer path only to other errors
        raise ValueError(str(error)) from None


_dump_mixed: Final = msgspec.json.Encoder(enc_hook=_dump_nested).encode


def _checked(value: Any) -> Any:
    """Return a value after checking the pydantic dataclasses that msgspec has decoded in it."""
    cls: Any = type(value)
    if (check := _check_for(cls)) is not None:
        check(value)
    return value


@lru_cache(TYPES_MAX)
def _check_for(cls: Any) -> Callable[[Any], object] | None:
    """Return the function that checks an object of a class, or None if it cannot contain a pydantic dataclass."""
    if issubclass(cls, list | tuple | set | frozenset):
        return _check_all
    if issubclass(cls, dict):
        return lambda value: _check_all(value.values())
    if not is_record(cls) or _is_model(cls):
        return None
    names = field_names(cls)
    if _is_of_pydantic(cls):
        return _dataclass_check(cls)
    return lambda value: _check_all([getattr(value, name) for name in names])


def _check_all(values: Iterable[Any]) -> None:
    for each in values:
        if type(each) not in _SCALARS:
            _checked(each)


def _dataclass_check(cls: Any) -> Callable[[Any], None]:
    """Return a function that validates a pydantic dataclass, and fills in the defaults that are given with ``Field``.

    The other fields were stored after their validation, so they keep their values.
    """
    adapter, declared = _adapter_of(cls), cls.__pydantic_fields__
    validate = partial(adapter.validator.validate_python, strict=False, by_alias=False, by_name=True)
    names = [name for name in field_names(cls) if declared[name].init is not False]
    with_field = [each.name for each in dataclasses.fields(cls) if isinstance(each.default, FieldInfo)]

    def check(record: Any) -> None:
        fields = {name: getattr(record, name) for name in names}
        _check_all(fields.values())
        for name in with_field:
            if isinstance(getattr(record, name), FieldInfo):
                if declared[name].is_required():
                    raise ValueError(f"{cls.__name__} is missing the required field `{name}`")
                default = declared[name].get_default(call_default_factory=True, validated_data=fields)
                object.__setattr__(record, name, default)
                fields |= {name: default} if name in fields else {}
        try:
            validate(fields)
        except ValidationError:  # some types, such as Json, accept only their serialized form
            validate(adapter.dump_python(record, by_alias=False, round_trip=True, warnings=False))
        except AttributeError, TypeError:  # a validator may expect only unconverted input
            pass

    return check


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
        if not dataclasses.is_dataclass(cls):
            return cls(**found)
        record = object.__new__(cls)  # type: ignore[arg-type]  # as in msgspec, __init__ is not called
        for field in dataclasses.fields(cls):
            if field.name in found or field.default is not dataclasses.MISSING:
                object.__setattr__(record, field.name, found.get(field.name, field.default))
            elif field.default_factory is not dataclasses.MISSING:
                object.__setattr__(record, field.name, field.default_factory())
            else:
                raise ValueError(f"Object missing required field `{field.name}`")
        if hasattr(record, "__post_init__"):
            record.__post_init__()
        return record


@lru_cache(TYPES_MAX)
def _loader(kind: Any) -> Load:
    """Return the function that decodes what ``_dump_mixed`` has written."""
    if not _is_rejected(kind):
        return msgspec.json.Decoder(kind, dec_hook=_load_nested).decode
    if not _is_rejected(stand_in := _stand_in(kind)):
        decode = _loader(stand_in)
        return lambda stored: value._build() if isinstance(value := decode(stored), _Fields) else value
    choose = _pydantic_converter(kind).load
    members = {_origin(each): each for each in [*types_in(kind)][::-1] if dataclasses.is_dataclass(_origin(each))}

    def load(stored: Value) -> Any:
        value = choose(stored)  # of a dataclass in a union, pydantic only finds the class
        return _loader(members[type(value)])(stored) if type(value) in members else value

    return load


def _is_rejected(kind: Any) -> bool:
    try:
        msgspec.json.Decoder(kind)
    except TypeError:
        return True
    return False


def _stand_in(kind: Any) -> Any:
    """Return a type with the same JSON, whose elements and fields are opaque if msgspec rejects them."""
    if not _is_rejected(kind) or get_origin(kind) is Literal:
        return kind
    if get_origin(kind) is Annotated:
        return Annotated[_stand_in(_unwrapped(kind)), *kind.__metadata__]
    if _unwrapped(kind) is not kind:
        return _stand_in(_unwrapped(kind))
    if get_origin(kind) is Union:
        return Union[*map(_stand_in, get_args(kind))]
    if not _has_fields(kind):
        return _origin(kind)[*map(_opaque, get_args(kind))] if get_args(kind) else kind
    cls, hints = _origin(kind), _field_types(kind)
    options: dict[str, Any] = {"array_like": issubclass(cls, tuple)}
    if issubclass(cls, msgspec.Struct):
        names = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
        options = {name: getattr(cls.__struct_config__, name) for name in names}
        options["rename"] = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    required = dict.fromkeys(getattr(cls, "__required_keys__", ()), msgspec.NODEFAULT)
    fields = [(name, _opaque(hint), required.get(name, msgspec.UNSET)) for name, hint in hints.items()]
    return msgspec.defstruct(cls.__name__, fields, bases=(_Fields,), namespace={"_real": cls}, kw_only=True, **options)


def _opaque(kind: Any) -> Any:
    if getattr(get_origin(kind), "_name", "") in ("Required", "NotRequired", "ReadOnly", "Final"):
        return _opaque(get_args(kind)[0])
    if get_origin(kind) is Union and msgspec.UnsetType in get_args(kind):
        return _opaque(Union[*[each for each in get_args(kind) if each is not msgspec.UnsetType]])
    return _Opaque("Opaque", (), {"real": kind}) if kind is not ... and _is_rejected(kind) else kind
