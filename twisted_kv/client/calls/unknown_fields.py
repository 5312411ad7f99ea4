"""Keeps the fields of a stored value that its type does not declare, when the value is changed and written back.

A field is *unknown* if the stored JSON has it, but the JSON of the decoded value does not. Each record of the new value
gets the unknown fields of its *predecessor* in the old value, which is the first of these that exists:

1. The same object, wherever it was.
2. The record of the same class in the same field, or under the same key.
3. In a list, an equal element; or else one between the same neighbors that has the same first distinguishing field.
4. An equal record that has disappeared elsewhere.

If it is unclear whether an element was changed or replaced, AmbiguousChange is raised. A guess could lose its fields,
or give them to another element.
"""

import json
from collections import defaultdict, deque
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from twisted_kv.client.calls.value_parts import is_record
from twisted_kv.state_machine.rows import Value


class AmbiguousChange(ValueError):
    """It is unclear which part of the new value some unknown fields belong to."""

    def __init__(self, old: Part) -> None:
        super().__init__(
            f"`{old.path}` has fields that this program does not know, and it is unclear whether that element was "
            "changed or replaced; change it in place in an update, or remove it in a separate write"
        )


class Part:
    """An object or array in the JSON of a value.

    Attributes:
        value: the Python object that it stands for, or None if a custom serializer hides that.
        data: the parsed JSON, without unknown fields.
        parts: the objects and arrays in ``data``, by name or index.
        unknown: its own unknown fields, by name or index.
        has_unknown: whether it has unknown fields at any depth.
    """

    __slots__ = ("data", "has_unknown", "parts", "path", "unknown", "value")

    def __init__(self, value: Any, data: Any, path: str = "$") -> None:
        self.value, self.data, self.path = value, data, path
        self.unknown: dict[Any, Any] = {}
        self.has_unknown = False
        self.parts: dict[Any, Part] = {}
        if steps := [step for step, each in _items(data) if type(each) in (dict, list)]:
            members = _members_of(value, data)
            for step in steps:
                inner = f"{path}[{step}]" if type(step) is int else f"{path}.{step}"
                self.parts[step] = Part(members.get(step), data[step], inner)

    @property
    def is_list(self) -> bool:
        """Whether it is an array whose positions have no fixed meaning, unlike a record's fields."""
        return type(self.data) is list and not is_record(type(_unwrapped(self.value)))

    def walk(self) -> Iterator[Part]:
        """Yield this part and all parts in it."""
        yield self
        for part in self.parts.values():
            yield from part.walk()

    def find_unknown(self, stored: Any) -> bool:
        """Record the unknown fields, given the stored JSON. Return ``has_unknown``."""
        if stored == self.data or type(stored) is not type(self.data):
            return False
        found = dict(enumerate(_in_order_of(self.data, stored, self.value)) if self.is_list else _items(stored))
        value, known = _unwrapped(self.value), self.data if type(stored) is dict else range(len(self.data))
        # The keys of a dictionary may have been normalized. Only a TypedDict drops some.
        if not self.is_list and not (isinstance(value, Mapping) and self._has_other_keys(found)):
            self.unknown = {step: each for step, each in found.items() if step not in known}
        inner = [part.find_unknown(found[step]) for step, part in self.parts.items() if step in found]
        self.has_unknown = bool(self.unknown) or any(inner)
        return self.has_unknown

    def _has_other_keys(self, stored: Mapping[str, Any]) -> bool:
        return any(name not in stored for name in self.data)


def parse(text: Value) -> Any:
    """Parse JSON, keeping the text of floats, so that unknown ones lose no digits."""
    return json.loads(text, parse_float=msgspec.Raw, parse_constant=msgspec.Raw)


def may_have_unknown(stored: Any, known: Any) -> bool:
    """Return False if some parsed JSON certainly has no more fields than ``known``. This is faster than a Part."""
    if stored == known or type(stored) is not type(known):
        return False
    if type(stored) is dict:
        return any(name not in known or may_have_unknown(each, known[name]) for name, each in stored.items())
    return type(stored) is list and (
        len(stored) > len(known) or any(map(may_have_unknown, stored, known, strict=False))
    )


class Merge:
    """Finds the predecessors of a new value's parts. Raises AmbiguousChange.

    Args:
        old: the value that is replaced, if any.
        objects: the parts of all old values that the new one may contain, by the ``id`` of their objects.

    Attributes:
        names: the names of the unknown fields that the new value gets.
    """

    def __init__(self, old: Part | None, new: Part, objects: Mapping[int, Part]) -> None:
        self._new = new
        self._predecessors = {part: objects[id(part.value)] for part in new.walk() if id(part.value) in objects}
        self._taken = {*self._predecessors.values()}
        if old is not None:
            self._pair(old, new)
        for part in new.walk():
            if part in self._predecessors:
                self._pair_parts(self._predecessors[part], part)
        if old is not None:
            self._pair_moved(old)
        self.names = {name for each in self._predecessors.values() for name in each.unknown}

    def text(self, names: Collection[Any]) -> bytes:
        """Return the JSON of the new value, with the unknown fields that have these names."""
        return msgspec.json.encode(self._merged(self._new, names))

    def _merged(self, new: Part, names: Collection[Any]) -> Any:
        data = new.data.copy()
        for step, part in new.parts.items():
            data[step] = self._merged(part, names)
        old = self._predecessors.get(new)
        for step, each in () if old is None else old.unknown.items():
            if step in names and type(data) is dict:
                data.setdefault(step, each)
            elif step in names and step >= len(data):
                if step > len(data):  # the record omits trailing defaults
                    raise AmbiguousChange(new)
                data.append(each)
        return data

    def _pair(self, old: Part, new: Part) -> None:
        if new not in self._predecessors and old not in self._taken and _class_of(old) == _class_of(new):
            self._predecessors[new] = old
            self._taken.add(old)

    def _pair_parts(self, old: Part, new: Part) -> None:
        if not old.has_unknown:
            return
        if old.is_list and not (type(old.value) is type(new.value) is tuple and _is_mixed(old)):
            self._pair_elements(old, new)
            return
        for step in old.parts.keys() & new.parts.keys():
            before, after = old.parts[step], new.parts[step]
            if before in self._taken and after not in self._predecessors and _text_of(before) == _text_of(after):
                self._predecessors[after] = before  # a copy stays, although the object itself has moved
            self._pair(before, after)

    def _pair_elements(self, old: Part, new: Part) -> None:
        equals: defaultdict[Hashable, deque[Part]] = defaultdict(deque)
        for part in old.parts.values():
            if part not in self._taken:
                equals[_class_of(part), _text_of(part)].append(part)
        used = set()
        for part in new.parts.values():
            if part not in self._predecessors and equals[name := (_class_of(part), _text_of(part))]:
                self._pair(equals[name].popleft(), part)
                used.add(name)
        for name in used:  # one of several equal elements has changed or is gone
            if equals[name] and equals[name][0].has_unknown:
                raise AmbiguousChange(equals[name][0])
        self._pair_changed(old, new)

    def _pair_changed(self, old: Part, new: Part) -> None:
        """Pair the elements that are left. A *gap* is a run of them, named by the old element before it."""
        kept = {self._predecessors.get(part) for part in new.parts.values()}
        gone: dict[Part, Part | None] = {}
        gap = None
        for part in old.parts.values():
            if part in kept:
                gap = part
            elif part not in self._taken:
                gone[part] = gap
        added: dict[Part, Part | None] = {}
        gap, siblings = None, {*old.parts.values()}
        for part in new.parts.values():
            if part not in self._predecessors:
                added[part] = gap
            elif self._predecessors[part] in siblings:
                gap = self._predecessors[part]
        if not gone or not added:
            return
        field = _distinguishing_field([*old.parts.values()])
        by_key: defaultdict[Hashable, list[Part]] = defaultdict(list)
        for part in added:
            by_key[_key_of(part, field)].append(part)
        for part, gap in gone.items():
            same = by_key[_key_of(part, field)]
            if len(same) == 1 and added[same[0]] is gap and (field is not None or _is_only_container(old, new)):
                self._pair(part, same[0])
            elif same and field is not None and part.has_unknown:
                raise AmbiguousChange(part)
        open_gaps = {(gap, _class_of(part)) for part, gap in added.items() if part not in self._predecessors}
        for part, gap in gone.items():
            if part.has_unknown and part not in self._taken and (gap, _class_of(part)) in open_gaps:
                raise AmbiguousChange(part)

    def _pair_moved(self, old: Part) -> None:
        """Pair the records that have left their list or field with records that are new elsewhere."""
        gone = [part for part in old.walk() if part.has_unknown and part not in self._taken and not part.is_list]
        if not gone:
            return
        by_text = {(_class_of(part), _text_of(part)): part for part in gone}
        for part in self._new.walk():
            if part not in self._predecessors and (before := by_text.get((_class_of(part), _text_of(part)))):
                self._pair(before, part)
            if part in self._predecessors and any(each not in self._predecessors for each in part.parts.values()):
                self._pair_parts(self._predecessors[part], part)
        # A record that was both moved and changed is recognized by its first field.
        added = {_first_field(part): part for part in self._new.walk() if part not in self._predecessors}
        for part in gone:
            if part not in self._taken and (other := added.get(_first_field(part))) and _home(other) != _home(part):
                raise AmbiguousChange(part)


def objects_in(old: Part) -> dict[int, Part]:
    """Return the parts of a value by the ``id`` of their objects. Empty ones may be shared, and are left out."""
    return {id(part.value): part for part in old.walk() if part.value is not None and (part.data or part.unknown)}


def _items(data: Any) -> Any:
    return data.items() if type(data) is dict else enumerate(data)


def _unwrapped(value: Any) -> Any:
    return _unwrapped(value.root) if getattr(value, "__pydantic_root_model__", False) else value


def _members_of(value: Any, data: Any) -> Mapping[Any, Any]:
    """Return the Python objects in a value, by their names or indexes in its JSON."""
    value = _unwrapped(value)
    if isinstance(value, msgspec.Struct):
        first = value.__struct_config__.tag is not None
        steps = value.__struct_encode_fields__ if type(data) is dict else range(first, first + len(data))
        return dict(zip(steps, msgspec.structs.astuple(value), strict=False))
    if type(data) is list:
        is_alike = isinstance(value, list | tuple | set | frozenset | deque) and len(value) == len(data)
        return dict(enumerate(value)) if is_alike else {}
    if isinstance(value, Mapping):
        return value if data.keys() <= value.keys() else dict(zip(data, value.values(), strict=False))
    return {name: getattr(value, name, None) for name in data}


def _in_order_of(known: list[Any], stored: list[Any], value: Any) -> Sequence[Any]:
    """Return stored elements in the order of the decoded ones, which a set or a validator may have changed."""
    records = [each for each in (*known, *stored) if type(each) is dict]
    if not records or len(records) < len(known) + len(stored):
        return stored
    names = [name for name in records[0] if all(type(each.get(name)) in (str, int, bool) for each in records)]
    # Text such as a date may have been normalized.
    names = [name for name in names if {each[name] for each in known} <= {each[name] for each in stored}]
    found: defaultdict[Hashable, deque[Any]] = defaultdict(deque)
    for each in stored:
        found[*[each[name] for name in names]].append(each)
    if isinstance(_unwrapped(value), set | frozenset):  # other fields must tell the elements apart
        return [_most_similar(each, found[*[each[name] for name in names]]) for each in known]
    ordered = [same.popleft() for each in known if (same := found[*[each[name] for name in names]])]
    return ordered if len(ordered) == len(known) else stored


def _most_similar(known: dict[str, Any], candidates: Collection[dict[str, Any]]) -> Any:
    return max(candidates, key=lambda stored: _similarity(known, stored), default=None)


def _similarity(known: Any, stored: Any) -> int:
    if type(known) is type(stored) is dict:
        return sum(_similarity(each, stored[name]) for name, each in known.items() if name in stored)
    if type(known) is type(stored) is list:
        return sum(map(_similarity, known, stored, strict=False))
    return int(known == stored)


def _class_of(part: Part) -> Any:
    value = part.value
    if not is_record(type(value)):
        return type(part.data)
    return getattr(value, "__pydantic_generic_metadata__", {}).get("origin") or type(value), type(part.data)


def _text_of(part: Part) -> bytes:
    return msgspec.json.encode(part.data, order="sorted")


def _is_mixed(old: Part) -> bool:
    """Return whether the elements of a tuple have different types, so that their positions identify them."""
    return len(old.parts) < len(old.data) or len({*map(_class_of, old.parts.values())}) > 1


def _is_only_container(old: Part, new: Part) -> bool:
    return len(old.data) == len(new.data) == 1


def _scalars_of(part: Part) -> list[Any]:
    """Return the names or indexes of a record's plain fields, except the tag of a Struct."""
    config = getattr(part.value, "__struct_config__", None)
    steps = [] if part.is_list else [step for step, _ in _items(part.data) if step not in part.parts]
    return steps[1:] if config is not None and config.tag is not None else steps


def _distinguishing_field(elements: Sequence[Part]) -> Any:
    """Return the first plain field in which all elements differ, or None."""
    for step in dict.fromkeys(step for part in elements for step in _scalars_of(part)):
        if len({_key_of(part, step) for part in elements}) == len(elements):
            return step
    return None


def _key_of(part: Part, step: Any) -> Hashable:
    return _class_of(part), msgspec.json.encode(dict(_items(part.data)).get(step))


def _first_field(part: Part) -> Hashable:
    steps = _scalars_of(part)
    return _key_of(part, steps[0]) if steps and is_record(type(part.value)) else part


def _home(part: Part) -> str:
    """Return the path of a part without its index in a list."""
    return part.path.rpartition("[")[0] if part.path.endswith("]") else part.path
