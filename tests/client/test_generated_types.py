"""Properties of typed values, for generated types that mix all kinds of records and containers."""

import dataclasses
import math
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import count
from typing import Any, Literal, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv import WrongType
from twisted_kv.client.calls.value_codecs import JsonCodec, Originals

pytestmark = pytest.mark.slow

NUMBERS = count()
LEAVES = {
    int: st.integers(-(2**70), 2**70),
    str: st.text(max_size=3),
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    bytes: st.sampled_from([b"", b"YQ==", b"a"]),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False, places=2),
    date: st.dates(),
    datetime: st.datetimes(timezones=st.just(UTC)),
    UUID: st.uuids(),
}
RISKY_LEAVES = {
    float | None: st.sampled_from([None, 1.5, math.inf, math.nan]),
    Any: st.sampled_from([1, [1], (1,), {1: 2}, {1}, b"a", Decimal(1), object()]),
    bytes: st.binary(max_size=2),
    list[int]: st.sampled_from([[1], (1,), {1}]),
}


class Generated(NamedTuple):
    """A type in two versions. Each record of the newer one has the additional field ``added``."""

    old: Any
    new: Any
    values: st.SearchStrategy


def make_class(library, name, fields):
    if library == "struct":
        return msgspec.defstruct(name, fields, tag=name, rename="upper")
    if library == "model":
        return pydantic.create_model(name, **dict(fields))
    made = dataclasses.make_dataclass(name, fields)
    return pydantic.dataclasses.dataclass(made) if library == "pydantic dataclass" else made


def builder(cls) -> Callable[[dict], Any]:
    """Return a function that makes a record without validation, as an assignment would."""

    def build(fields):
        if issubclass(cls, pydantic.BaseModel):
            return cls.model_construct(**fields)
        if issubclass(cls, msgspec.Struct):
            return cls(**fields)
        record = object.__new__(cls)
        vars(record).update(fields)
        return record

    return build


@st.composite
def records(draw, leaves, depth, libraries, library=None):
    library, name = library or draw(st.sampled_from(libraries)), f"Record{next(NUMBERS)}"
    if library in ("model", "pydantic dataclass"):  # pydantic does not support structs
        libraries = [each for each in libraries if each != "struct"]
    inner = {f"f{number}": draw(kinds(leaves, depth - 1, libraries)) for number in range(draw(st.integers(1, 2)))}
    first = [("id", int), ("size", int), ("kind", Literal[name])]
    old = make_class(library, name, first + [(field, each.old) for field, each in inner.items()])
    new = make_class(library, name, first + [(field, each.new) for field, each in inner.items()] + [("added", int)])
    own = {"id": st.builds(lambda: next(NUMBERS)), "size": st.just(0), "kind": st.just(name), "added": st.integers()}
    fields = st.fixed_dictionaries(own | {field: each.values for field, each in inner.items()})
    return Generated(old, new, fields.map(builder(new)))


@st.composite
def kinds(draw, leaves, depth=3, libraries=("dataclass", "struct", "model", "pydantic dataclass")):
    shape = draw(st.sampled_from(["record", "list", "dict", "optional", "union", "tuple", "leaf"])) if depth else "leaf"
    if shape == "leaf":
        leaf = draw(st.sampled_from([*leaves]))
        return Generated(leaf, leaf, leaves[leaf])
    if shape == "union":
        family = draw(st.sampled_from([["model", "pydantic dataclass"], ["struct"]][: 1 + ("struct" in libraries)]))
        one, two = [draw(records(leaves, depth, libraries, draw(st.sampled_from(family)))) for _ in range(2)]
        return Generated(one.old | two.old, one.new | two.new, one.values | two.values)
    is_record = shape in ("record", "optional") or draw(st.booleans())
    old, new, values = draw(records(leaves, depth, libraries) if is_record else kinds(leaves, depth - 1, libraries))
    return {
        "record": lambda: Generated(old, new, values),
        "list": lambda: Generated(list[old], list[new], st.lists(values, max_size=3)),
        "dict": lambda: Generated(dict[str, old], dict[str, new], st.dictionaries(st.text("ab"), values, max_size=2)),
        "optional": lambda: Generated(old | None, new | None, values | st.none()),
        "tuple": lambda: Generated(tuple[int, old], tuple[int, new], st.tuples(st.integers(), values)),
    }[shape]()


def fields_of(value):
    return msgspec.structs.asdict(value) if isinstance(value, msgspec.Struct) else vars(value)


def is_record(value):
    return type(value).__name__.startswith("Record")


def described(value):
    """Return a form of a value that is equal only for the same contents and classes."""
    if is_record(value):
        return type(value), described(fields_of(value))
    if isinstance(value, dict):
        return {key: described(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [*map(described, value)]
    return type(value), "NaN" if value != value else value


def changed(value, in_place):
    """Increase the size of each record, and drop the first record of each list that has several."""
    if is_record(value):
        fields = {name: changed(each, in_place) for name, each in fields_of(value).items()} | {"size": value.size + 1}
        if not in_place:
            return builder(type(value))(fields)
        for name, each in fields.items():
            setattr(value, name, each)
    elif isinstance(value, dict):
        return {key: changed(each, in_place) for key, each in value.items()}
    elif isinstance(value, list | tuple):
        drops = type(value) is list and len(value) > 1 and is_record(value[0])
        return type(value)(changed(each, in_place) for each in value[drops:])
    return value


def has_anonymous_elements(value):
    """Return whether a list has containers as elements, which no field identifies."""
    parts = fields_of(value) if is_record(value) else value
    parts = parts.values() if isinstance(parts, dict) else parts if isinstance(parts, list | tuple) else ()
    is_anonymous = type(value) is list and any(isinstance(each, list | dict | tuple) for each in value)
    return is_anonymous or any(map(has_anonymous_elements, parts))


@settings(max_examples=120)
@given(st.data(), kinds(LEAVES | RISKY_LEAVES))
def test_a_value_is_read_back_unchanged_or_rejected_with_its_field(data, kind):
    codec, value = JsonCodec(kind.new), data.draw(kind.values)
    try:
        stored = codec.encode(value)
    except WrongType as error:
        assert not is_record(value) or ".f" in str(error).lower() or "'f" in str(error)
    else:
        assert described(codec.decode(stored)) == described(value)


@settings(max_examples=120)
@given(st.data(), kinds(LEAVES), st.booleans())
def test_an_older_program_keeps_the_newer_fields(data, kind, in_place):
    old, new, value = JsonCodec(kind.old), JsonCodec(kind.new), data.draw(kind.values)
    stored, originals = new.encode(value), Originals()
    read = old.decode_original(stored, "key", originals)
    try:
        written = old.encode_changed(changed(read, in_place), "key", originals)
    except WrongType as error:
        assert has_anonymous_elements(value) and "unclear" in str(error)
    else:
        assert described(new.decode(written)) == described(changed(value, in_place=False))
