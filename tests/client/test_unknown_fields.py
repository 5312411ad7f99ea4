"""A changed value keeps the stored fields that its type does not declare, and never gives them to another record."""

import json
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime

import msgspec
import pydantic
import pytest

from twisted_kv import WrongType
from twisted_kv.client.calls import value_codecs
from twisted_kv.client.calls.value_codecs import JsonCodec, Originals, codec_for


@dataclass(unsafe_hash=True)
class Task:
    id: str
    done: int = 0


@dataclass
class Board:
    open: list[Task]
    closed: list[Task] = field(default_factory=list)
    first: Task | None = None
    second: Task | None = None


def task(id, done=0, owner=None):
    return {"id": id, "done": done} | ({} if owner == "" else {"owner": owner or id.upper()})


A, B, C = task("a"), task("b"), task("c")


def updated(kind, stored, change):
    codec, originals = codec_for(kind), Originals()
    value = codec.decode_original(stored if isinstance(stored, str) else json.dumps(stored), "k", originals)
    return json.loads(codec.encode_changed(change(value), "k", originals))


def rename_first(tasks):
    tasks[0].id = "z"
    return tasks[::-1]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda tasks: tasks[1:], [B, C]),
        (lambda tasks: deepcopy(tasks)[::-1], [C, B, A]),
        (lambda tasks: [Task("d"), *tasks], [task("d", owner=""), A, B, C]),
        (lambda tasks: [*tasks[1:], Task("d")], [B, C, task("d", owner="")]),
        (lambda tasks: [replace(each, done=1) for each in tasks[1:]], [task("b", 1), task("c", 1)]),
        (rename_first, [C, B, task("z", owner="A")]),
        (lambda tasks: [], []),
    ],
)
def test_elements_keep_their_own_fields(change, expected):
    assert updated(list[Task], [A, B, C], change) == expected


@pytest.mark.parametrize(
    ("stored", "change"),
    [
        ([A, B], lambda tasks: [tasks[0], Task("z")]),
        ([A, B], lambda tasks: [tasks[1], Task("a", 1)]),
        ([A, task("a", owner="other")], lambda tasks: [Task("a")]),
    ],
)
def test_a_change_that_could_be_a_replacement_is_rejected(stored, change):
    with pytest.raises(WrongType, match=r"`\$\[\d\]` has fields that this program does not know"):
        updated(list[Task], stored, change)


def test_a_record_takes_its_fields_along():
    stored = {"open": [A], "closed": [], "first": B, "second": C}
    moved = {"open": [], "closed": [A], "first": C, "second": B}
    assert updated(Board, stored, lambda old: Board([], old.open, old.second, old.first)) == moved
    assert updated(Board, stored, lambda old: Board([], deepcopy(old.open), old.second, old.first)) == moved
    with pytest.raises(WrongType, match=r"\$.open\[0\]"):
        updated(Board, stored, lambda old: replace(old, open=[], closed=[Task("a", 1)]))


def test_dictionaries_and_sets():
    assert updated(dict[int, Task], {"1": A, "2": B}, lambda old: {2: Task("z")}) == {"2": task("z", owner="B")}
    assert updated(dict[str, Task], {"x": A}, lambda old: {"y": old["x"]}) == {"y": A}
    many = [task(f"t{number}") for number in range(9)]
    assert sorted(updated(set[Task], many, lambda old: old - {Task("t0")}), key=str) == many[1:]


class Started(msgspec.Struct, tag=True, rename="camel"):
    main_task: Task


class Ended(msgspec.Struct, tag=True):
    pass


class Row(msgspec.Struct, array_like=True):
    name: str


def test_structs():
    stored = {"type": "Started", "mainTask": A, "at": 1}
    assert updated(Started | Ended, stored, lambda _: Started(Task("a", 1))) == stored | {"mainTask": task("a", 1)}
    assert updated(Started | Ended, stored, lambda _: Ended()) == {"type": "Ended"}
    assert updated(Row, ["a", 1, 2], lambda _: Row("b")) == ["b", 1, 2]


class Renamed(pydantic.BaseModel):
    name: str = pydantic.Field(alias="Name")
    tasks: list[Task] = []
    at: datetime | None = None

    @pydantic.field_validator("tasks")
    @classmethod
    def sort(cls, tasks):
        return sorted(tasks, key=lambda each: each.id)


def test_an_alias_is_not_an_unknown_field_and_a_validator_may_sort():
    stored = {"Name": "old", "tasks": [B, A], "extra": 1}
    changed = updated(Renamed, stored, lambda old: old.model_copy(update={"name": "new"}))
    assert changed == {"name": "new", "tasks": [A, B], "at": None, "extra": 1}


def test_unknown_numbers_keep_their_digits():
    numbers = '"x":[0.10000000000000000000001,1e400,123456789012345678901234567890]'
    assert numbers in codec_for(Task).encode(Task("b"), replaces=f'{{"id":"a",{numbers}}}')


def test_a_codec_remembers_a_limited_number_of_keys():
    codec = JsonCodec(Task)
    codec.decode('{"id": "a"}', "older")
    for key in ["a", *map(str, range(value_codecs.NEWER_KEYS_MAX - 1))]:
        codec.decode(json.dumps(A), key)
    assert codec.may_be_newer("a") and not codec.may_be_newer("older")
    codec.decode(json.dumps(A), "c")
    assert len(codec.newer_keys) == value_codecs.NEWER_KEYS_MAX and codec.may_be_newer("c")
