"""Takes typed values apart, to find the field that JSON would change or cannot represent.

Paths are written as in msgspec's errors, such as ``$.items[0].price``.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from types import NoneType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

Dump = Callable[[Any], bytes]

TYPES_MAX: Final = 256
_SEQUENCES: Final = (list, tuple, deque)
_DEPTH_MAX: Final = 32
_SCALARS: Final = frozenset({str, int, float, bool, bytes, NoneType})
_ZONE_LOST: Final = (
    "would lose its time zone, because JSON has only offsets; "
    "convert it to UTC or a fixed offset, and store the zone's name in its own field"
)


def is_record(cls: type) -> bool:
    """Return whether a class has named fields that msgspec or pydantic converts."""
    marks = ("__dataclass_fields__", "__struct_fields__", "__pydantic_fields__", "__attrs_attrs__")
    return any(hasattr(cls, mark) for mark in marks) or (issubclass(cls, tuple) and hasattr(cls, "_fields"))


def field_names(cls: Any) -> Sequence[str]:
    """Return the names of a record's fields."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__]
    return next(
        [*getattr(cls, name)] for name in ("__struct_fields__", "__pydantic_fields__", "_fields") if hasattr(cls, name)
    )


def compares_all_fields(cls: Any) -> bool:
    """Return whether two records of a class are equal only if all their fields are."""
    if dataclasses.is_dataclass(cls):
        is_generated = getattr(getattr(cls.__eq__, "__code__", None), "co_filename", "") == "<string>"
        declares_eq = "__eq__" in vars(cls)  # an inherited method would compare only the inherited fields
        return is_generated and declares_eq and all(field.compare for field in dataclasses.fields(cls))
    owner = next(base for base in cls.__mro__ if "__eq__" in vars(base))
    return owner.__module__.partition(".")[0] in ("builtins", "msgspec", "pydantic")


def is_time(cls: type) -> bool:
    """Return whether the values of a class can have a time zone. pydantic has markers such as AwareDatetime."""
    return _has_zone(cls) or cls.__name__.endswith("Datetime")


def changing_zones(value: Any) -> list[Any]:
    """Return the time zones in a value, at any depth, that have more than one offset. ``==`` ignores their loss."""
    zones, waiting = [], [value]
    while waiting:
        cls: Any = type(each := waiting.pop())
        if cls in _SCALARS:
            continue
        if _has_zone(cls):
            if each.tzinfo is not None and each.tzinfo.utcoffset(None) is None:
                zones.append(each.tzinfo)
        elif names := _names_if_record(cls):
            waiting += [getattr(each, name, None) for name in names]
        elif isinstance(each, (*_SEQUENCES, set, frozenset)):
            waiting += each
        elif isinstance(each, Mapping):
            waiting += [*each, *each.values()]
    return zones


def find_difference(given: Any, read: Any) -> tuple[str, str] | None:
    """Return the path below ``$`` at which a value was not read back as it was given, and what happened there.

    Records are compared field by field, whatever their ``__eq__`` does. The text omits values, which may be secret.

    >>> find_difference({"a": [1, (2,)]}, {"a": [1.0, [2]]})
    ("['a'][1]", 'is of the type tuple, but would be read back as list')
    """
    if isinstance(given, str | int | bytes | None) and given == read:
        return None
    if (_has_zone(type(given)) or isinstance(given, set | frozenset | Mapping)) and _loses_zone(given, read):
        return "", _ZONE_LOST
    if _family_of(given) is not _family_of(read):
        if not is_record(type(given)) and given == read:
            return None
        return "", f"is of the type {type(given).__name__}, but would be read back as {type(read).__name__}"
    if (parts := _parts_of(given)) is None:
        if _is_same_leaf(given, read):
            return None
        if hasattr(given, "get_secret_value"):
            return "", "is a secret that would be stored as asterisks; give it a field_serializer in a model"
        return "", "would be read back with another value; it must not be excluded, or be changed by each validation"
    others = _parts_of(read) or {}
    for step, part in parts.items():
        if step not in others:
            return step, "would be missing when it is read back"
        if found := find_difference(part, others[step]):
            return step + found[0], found[1]
    return next(((step, "would be added when it is read back") for step in others if step not in parts), None)


def find_rejected(value: Any, dump: Dump, dump_inside: Callable[[Any], Dump | None], depth: int = 0) -> str:
    """Return the path below ``$`` of the innermost part of a value that cannot be dumped.

    ``dump_inside`` returns the function for the parts of a value, if another library converts them.
    """
    dump = dump_inside(value) or dump
    for step, part in (_parts_of(value) or {}).items() if depth < _DEPTH_MAX else ():
        try:
            dump(part)
        except Exception:
            return step + find_rejected(part, dump, dump_inside, depth + 1)
    return ""


@lru_cache(TYPES_MAX)
def _names_if_record(cls: Any) -> Sequence[str]:
    return field_names(cls) if is_record(cls) else ()


def _loses_zone(given: Any, read: Any) -> bool:
    """Return whether a time, a set or the keys of a mapping lose a zone. A validator may have restored it."""
    if isinstance(given, Mapping):
        given, read = [*given], [*read] if isinstance(read, Mapping) else []
    zones = changing_zones(given)
    kept = changing_zones(read) if zones else []
    return any(zone not in kept for zone in zones)


def _family_of(value: Any) -> Any:
    """Return the class of a value. Subclasses of containers count as their base, and ``Model[int]`` as ``Model``."""
    cls = type(value)
    if is_record(cls) and not isinstance(value, tuple):
        return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls
    return next((base for base in (*_SEQUENCES, Mapping) if isinstance(value, base)), cls)


def _parts_of(value: Any) -> dict[str, Any] | None:
    if isinstance(value, _SEQUENCES):
        return {f"[{index}]": each for index, each in enumerate(value)}
    if is_record(type(value)):
        return {f".{name}": each for name, each in _attributes_of(value)}
    if isinstance(value, Mapping):
        return {f"[{_plain(key)!r}]": each for key, each in value.items()}
    return None


def _plain(key: Any) -> Any:
    """Return a key in a form that equal keys share, such as a string and a member of a StrEnum."""
    if _is_instant(key):
        return key.isoformat()
    return str.__str__(key) if isinstance(key, str) else int(key) if isinstance(key, int) else key


def _attributes_of(record: Any) -> Iterator[tuple[str, Any]]:
    cls: Any = type(record)
    for name, each in [(name, getattr(record, name)) for name in field_names(cls) if hasattr(record, name)]:
        yield name, [*each] if type(each) is tuple and name in _sequence_fields(cls) else each
    yield from (getattr(record, "__pydantic_extra__", None) or {}).items()
    for name, each in (getattr(record, "__pydantic_private__", None) or {}).items():
        # A lock or a connection is not data, and neither is what each instance makes anew, such as a cache.
        if _has_equality(type(each)) and not getattr(record.__private_attributes__.get(name), "default_factory", None):
            yield name, each


@lru_cache(TYPES_MAX)
def _sequence_fields(cls: Any) -> set[str]:
    """Return the fields that are declared as a Sequence or a Collection, where a list can take a tuple's place."""
    try:
        hints = get_type_hints(cls)
    except NameError:
        return set()
    members = {name: get_args(hint) if get_origin(hint) is Union else (hint,) for name, hint in hints.items()}
    return {name for name, kinds in members.items() if {get_origin(each) for each in kinds} & {Sequence, Collection}}


def _is_same_leaf(given: Any, read: Any) -> bool:
    if isinstance(given, set | frozenset) and given == read:
        partners = {each: each for each in read}
        return not any(find_difference(each, partners[each]) for each in given)
    if given == read or (given != given and read != read):  # NaN
        return True
    if _is_instant(given) and _is_instant(read):
        return not given - read  # around a change of daylight saving time, == is always false between zones
    is_plain_object = not _has_equality(type(given)) and hasattr(given, "__dict__")
    return is_plain_object and find_difference(vars(given), vars(read)) is None


def _has_equality(cls: Any) -> bool:
    return cls.__eq__ is not object.__eq__ or issubclass(cls, Enum | NoneType)


def _has_zone(cls: type) -> bool:
    """Return whether a class is datetime, time or one like them."""
    return hasattr(cls, "utcoffset") and hasattr(cls, "tzinfo")


def _is_instant(value: Any) -> bool:
    """Return whether a value is a datetime with a time zone."""
    return hasattr(value, "astimezone") and value.tzinfo is not None
