"""Converts a consensus core into a hashable value, and back.

``freeze`` includes all attributes, so none is forgotten by mistake; exceptions are listed in a ``Normalizers`` table.
``rename`` exchanges node ids and commands in such a value.
"""

import enum
from collections import deque
from collections.abc import Callable, Mapping
from functools import cache
from random import Random
from typing import Any

import msgspec

Normalizers = Mapping[type, Mapping[str, Callable[[Any], Any]] | Callable[[Any], Any]]
"""Maps a class, or a class and an attribute name, to a function whose result ``freeze`` stores in its place."""

_ATOMS = frozenset({int, bytes, str, bool, type(None), frozenset, type})


class LargestRandom(Random):
    """A stand-in for Random that always returns the largest number, so that timeouts are as long as possible."""

    def random(self) -> float:
        return 1 - 2**-53

    def getrandbits(self, bits: int, /) -> int:
        return (1 << bits) - 1


LARGEST_RANDOM = LargestRandom()


def freeze(value: Any, normalizers: Normalizers) -> Any:
    """Convert a value to hashable nested tuples. A mutable object becomes ``(class, content…)``; others are unchanged.

    Raises:
        TypeError: for objects that cannot be converted.
    """
    kind = type(value)
    if kind in _ATOMS:
        return value
    changes = normalizers.get(kind, {})
    if callable(changes):
        return changes(value)
    if kind is list or kind is deque:
        return (kind, tuple([freeze(item, normalizers) for item in value]))
    if kind is tuple:
        items = tuple([freeze(item, normalizers) for item in value])
        return value if items == value else (tuple, items)
    if kind is dict:
        return (dict, tuple([(key, freeze(value[key], normalizers)) for key in sorted(value)]))
    if kind is set:
        return (set, frozenset(value))
    if _is_immutable(kind):  # type: ignore[arg-type]
        return value
    content = []
    for name in field_names(kind, value):
        attribute = getattr(value, name)
        content.append(freeze(changes[name](attribute) if name in changes else attribute, normalizers))
    return (kind, tuple(content))


def thaw(frozen: Any) -> Any:
    """Rebuild a new mutable object from the result of ``freeze``."""
    if type(frozen) is not tuple or len(frozen) != 2 or not isinstance(frozen[0], type):
        return frozen
    kind, content = frozen
    if kind is list or kind is deque or kind is tuple:
        return kind([thaw(item) for item in content])
    if kind is dict:
        return {key: thaw(item) for key, item in content}
    if kind is set:
        return set(content)
    made = kind.__new__(kind)
    for name, item in zip(field_names(kind), content, strict=True):
        setattr(made, name, thaw(item))
    return made


def rename(
    value: Any,
    nodes: Mapping[int, int],
    commands: Mapping[bytes, bytes],
    node_fields: frozenset[str],
    names: bool = False,
) -> Any:
    """Return a frozen value with its node IDs and commands renamed.

    Args:
        nodes, commands: mappings from old to new names. Names that are not listed stay unchanged.
        node_fields: names of the fields that contain node ids: one, several, or as keys.
        names: whether the value itself contains node ids.
    """
    structs: dict[int, Any] = {}

    def walk(value: Any, names: bool) -> Any:
        kind = type(value)
        if kind is int:
            return nodes.get(value, value) if names else value
        if kind is bytes:
            return commands.get(value, value)
        if kind is tuple:
            if len(value) == 2 and isinstance(value[0], type):
                return (value[0], content(value[0], value[1], names))
            items = [walk(item, names) for item in value]
            return tuple(sorted(items) if names else items)
        if kind is frozenset:
            return frozenset([walk(item, names) for item in value])
        if isinstance(value, tuple):
            return kind(*[walk(item, name in node_fields) for name, item in value._asdict().items()])  # type: ignore
        if isinstance(value, msgspec.Struct):
            # Preserve shared references, because a core checks that it gets back the same Ready object that it
            # returned.
            other = structs.get(id(value))
            if other is None:
                fields = [walk(getattr(value, name), name in node_fields) for name in value.__struct_fields__]
                other = structs[id(value)] = kind(*fields)
            return other
        return value

    def content(kind: type, held: Any, names: bool) -> Any:
        if kind is dict:
            return tuple(sorted([(walk(key, names), walk(item, False)) for key, item in held], key=_key_of))
        if kind is list or kind is deque or kind is tuple:
            return tuple([walk(item, names) for item in held])
        if kind is set:
            return walk(held, names)
        return tuple([walk(item, name in node_fields) for name, item in zip(field_names(kind), held, strict=True)])

    return walk(value, False)


@cache
def _is_immutable(kind: type) -> bool:
    if issubclass(kind, (enum.Enum, Random)):
        return True
    return issubclass(kind, msgspec.Struct) and kind.__struct_config__.frozen


_FIELDS: dict[type, tuple[str, ...]] = {}


def field_names(kind: type, example: Any = None) -> tuple[str, ...]:
    """Return the names of all attributes of this class in a fixed order.

    Raises:
        TypeError: for built-in classes, or if ``example`` has other attributes than the first object of its class.
    """
    known = _FIELDS.get(kind)
    if known is None:
        if kind.__module__ == "builtins":
            raise TypeError(f"objects of class {kind.__name__} cannot be converted")
        slots = [slot for base in kind.__mro__ for slot in base.__dict__.get("__slots__", ())]
        known = _FIELDS[kind] = tuple(sorted({*slots, *getattr(example, "__dict__", ())}))
    if not set(getattr(example, "__dict__", ())) <= set(known):
        raise TypeError(f"{kind.__name__} objects have different attributes")
    return known


def _key_of(item: tuple[Any, Any]) -> Any:
    return item[0]
