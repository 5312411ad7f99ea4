"""Typed values survive their conversion to JSON, and values of another type are rejected with the cause."""

import math
import pickle
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NotRequired, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic_core import TzInfo

from twisted_kv import WrongType
from twisted_kv.client.calls.value_codecs import codec_for

NOON = datetime(2027, 1, 4, 12, tzinfo=UTC)
OSLO = ZoneInfo("Europe/Oslo")
LOCAL = NOON.astimezone(OSLO)
REPEATED = datetime(2027, 10, 31, 2, 30, tzinfo=OSLO, fold=1)


@dataclass
class Plain:
    name: str
    age: int = 0


class Opened(msgspec.Struct, tag=True):
    at: datetime
    data: bytes


class Paid(msgspec.Struct, tag=True):
    amount: Decimal


class Model(pydantic.BaseModel, strict=True, extra="forbid"):
    full_name: str = pydantic.Field(validation_alias="in", serialization_alias="out")
    at: datetime

    @pydantic.computed_field
    def initial(self) -> str:
        return self.full_name[0]


@pydantic.dataclasses.dataclass
class Positive:
    number: pydantic.PositiveInt


@pydantic.dataclasses.dataclass
class Item:
    count: int = pydantic.Field(gt=0)
    tags: list[str] = pydantic.Field(default_factory=list)
    link: pydantic.HttpUrl | None = None
    owner: int | float | UUID | str = 0


@dataclass
class Tagged:
    tags: Sequence[str] = ()
    others: Sequence[int] | None = (1,)


class Cached(pydantic.BaseModel):
    _instance: UUID = pydantic.PrivateAttr(default_factory=uuid4)


@dataclass
class Mixed:
    models: list[Model]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class RevealedLogin(Login):
    hint: str = "**********"

    @pydantic.field_serializer("password")
    def reveal(self, password: pydantic.SecretStr) -> str:
        return password.get_secret_value()


class Swapped(pydantic.BaseModel):
    id: str = pydantic.Field(alias="uuid")
    legacy_id: str = pydantic.Field(alias="id")


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Puppy(Dog):
    age: int = 1


class Home(msgspec.Struct, rename="camel", tag=True):
    first_pet: Cat | Dog
    numbers: list[Positive]
    data: bytes = b"\xff"
    annex: Home | None = None


@dataclass
class Box[T]:
    content: T


class Sheet(TypedDict):
    number: NotRequired[Positive]


class Blob(pydantic.BaseModel):
    data: bytes


class Lossy(pydantic.BaseModel):
    pet: Dog | None = None
    limit: float | None = None
    note: str = pydantic.Field("", exclude=True)
    pin: Annotated[str, pydantic.AfterValidator(lambda text: text and text + "#")] = ""
    _token: str = ""


@dataclass
class Entity:
    id: int
    details: Any = field(default=None, compare=False)


class Keyed(msgspec.Struct):
    id: int
    details: Any = None

    def __eq__(self, other):
        return self.id == other.id


def with_token():
    value = Lossy()
    value._token = "hunter2"
    return value


MODEL = Model(**{"in": "Ann"}, at=NOON)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Plain, Plain("Åsa \N{SNOWMAN}", 30)),
        (Opened | Paid, Opened(NOON, b"\xff")),
        (Opened | Paid, Paid(Decimal("1.10"))),
        (Model, MODEL),
        (Positive, Positive(1)),
        (Mixed, Mixed([MODEL])),
        (dict[str, Model], {"a": MODEL}),
        (RevealedLogin, RevealedLogin(password="hunter2")),
        (Swapped, Swapped(uuid="new", id="old")),
        (list[Swapped], [Swapped(uuid="new", id="old")]),
        (Annotated[Cat | Dog, pydantic.Field(discriminator="kind")], Dog()),
        (dict[bytes, Cat | Dog], {b"\xff": Dog()}),
        (Home | Paid, Home(Dog(), [Positive(1)], annex=Home(Cat(), []))),
        (Box[Positive], Box(Positive(1))),
        (list[Item], [Item(1, ["a"], "https://example.com/", "Ann")]),
        (Sheet, {"number": Positive(1)}),
        (Entity, Entity(1, {"a": [1.5]})),
        (Box[float], Box(1)),
        (int, 0),
        (str, ""),
    ],
)
def test_a_value_is_read_as_it_was_written(kind, value):
    codec = codec_for(kind)
    text = codec.encode(value)
    assert type(text) is str
    assert codec.decode(text) == codec.decode(text.encode()) == pickle.loads(pickle.dumps(codec)).decode(text) == value


@pytest.mark.parametrize(
    ("kind", "value", "cause"),
    [
        (Plain, Plain("Ann", "30"), r"this Plain cannot be stored as Plain: Expected `int`, got `str` - at `\$.age`"),
        (Plain, "Ann", "this str cannot be stored as Plain"),
        (Plain, object(), "JSON has no form for object"),
        (Plain, Plain("\ud800"), "surrogates"),
        (float, float("nan"), "Expected `float`, got `null`"),
        (Lossy, Lossy(pet=Puppy()), r"`\$.pet` is of the type Puppy, but would be read back as Dog"),
        (Lossy, Lossy(limit=math.inf), r"`\$.limit` is of the type float, but would be read back as NoneType"),
        (Lossy, Lossy(note="hunter2"), r"`\$.note` would be read back with another value"),
        (Lossy, Lossy(pin="hunter2"), r"`\$.pin` would be read back with another value"),
        (Lossy, with_token(), r"`\$._token`"),
        (list[Box[float | None]], [Box(1.0), Box(math.inf)], r"`\$\[1\].content`"),
        (Entity, Entity(1, {"a": (1,)}), r"`\$.details\['a'\]` is of the type tuple"),
        (Entity, Entity(1, {1: 2}), r"`\$.details\[1\]` would be missing"),
        (Keyed, Keyed(1, NOON), r"`\$.details` is of the type datetime"),
        (Entity, Entity(1, [0, object()]), r"no form for object - at `\$.details\[1\]`"),
        (Box[Blob], Box(Blob(data=b"\xff")), r"utf-8.* - at `\$.content.data`"),
        (Model, Plain("Ann"), "this Plain cannot be stored as Model"),
        (Login, Login(password="hunter2"), "field_serializer"),
        (list[Login], [Login(password="hunter2")], "field_serializer"),
    ],
)
def test_a_value_that_could_not_be_read_is_not_written(kind, value, cause):
    with pytest.raises(WrongType, match=cause) as raised:
        codec_for(kind).encode(value)
    assert "hunter2" not in str(raised.value)


class Meeting(pydantic.BaseModel):
    at: pydantic.AwareDatetime


class LocalMeeting(pydantic.BaseModel):
    at: Annotated[datetime, pydantic.AfterValidator(lambda at: at.astimezone(OSLO))]


@pytest.mark.parametrize(
    ("kind", "value", "path"),
    [
        (datetime, LOCAL, ""),
        (Opened, Opened(LOCAL, b""), ".at"),
        (Opened, Opened(REPEATED, b""), ".at"),
        (Meeting, Meeting(at=LOCAL), ".at"),
        (list[Meeting], [Meeting(at=NOON), Meeting(at=REPEATED)], "[1].at"),
        (Box[time | None], Box(time(9, tzinfo=OSLO)), ".content"),
        (Box[set[datetime]], Box({LOCAL}), ".content"),
        (Box[dict[datetime, int]], Box({LOCAL: 1}), ".content"),
        (dict[str, datetime], {"a": LOCAL}, "['a']"),
    ],
)
def test_a_time_zone_that_would_be_lost_is_rejected(kind, value, path):
    with pytest.raises(WrongType, match="convert it to UTC or a fixed offset") as raised:
        codec_for(kind).encode(value)
    assert f"`${path}` would lose its time zone" in str(raised.value)


@pytest.mark.parametrize(
    "zone",
    [None, UTC, ZoneInfo("UTC"), ZoneInfo("Etc/GMT+5"), timezone(timedelta(hours=1), "CET"), TzInfo(3600)],
    ids=repr,
)
def test_a_time_zone_with_one_offset_is_stored(zone):
    at = NOON.replace(tzinfo=zone)
    for kind, value in [(Box[datetime], Box(at)), (Box[time], Box(at.timetz())), (Model, Model(**{"in": "A"}, at=at))]:
        assert codec_for(kind).decode(codec_for(kind).encode(value)) == value


def test_a_time_in_the_repeated_hour_of_autumn_is_stored_if_a_validator_restores_its_zone():
    codec = codec_for(LocalMeeting)
    read = codec.decode(codec.encode(LocalMeeting(at=REPEATED))).at
    assert (read.timestamp(), read.tzinfo) == (REPEATED.timestamp(), OSLO)


def test_a_nested_pydantic_dataclass_gets_its_defaults():
    assert codec_for(list[Item]).decode('[{"count": 1}]') == [Item(1, [])]


def test_a_nested_pydantic_dataclass_is_read_if_its_before_validator_accepts_the_stored_form():
    def split(tags):
        if not tags:
            raise ValueError("no tags")
        return tags if isinstance(tags, list) else tags.split(",")

    @pydantic.dataclasses.dataclass
    class Post:
        tags: Annotated[list[str], pydantic.BeforeValidator(split)]

    assert codec_for(list[Post]).decode('[{"tags":["a","b"]}]') == [Post("a,b")]
    with pytest.raises(WrongType, match="no tags"):
        codec_for(list[Post]).decode('[{"tags":[]}]')


def test_a_sequence_may_be_a_tuple():
    assert codec_for(Tagged).encode(Tagged()) == '{"tags":[],"others":[1]}'


def test_private_attributes_from_a_factory_are_not_data():
    assert codec_for(Cached).encode(Cached()) == "{}"


@pytest.mark.parametrize(
    ("kind", "stored", "cause"),
    [
        (Plain, '{"age": 1}', "missing required field `name`"),
        (Plain, "", "truncated"),
        (Plain, b"\xff", "utf-8"),
        (list, "[" * 100_000, "(recursion|Stack overflow)"),  # the wording depends on the Python version
        (Positive, '{"number": 0}', "greater than 0"),
        (list[Positive], '[{"number": 0}]', "greater than 0"),
        (Box[Positive], '{"content": {"number": 0}}', "greater than 0"),
        (Home, '{"type": "Home", "firstPet": {}, "numbers": [{"number": 0}]}', "greater than 0"),
        (Home, '{"type": "Home", "numbers": []}', "first_pet"),
        (list[Item], "[{}]", "missing the required field `count`"),
        (Mixed, '{"models": [{}]}', "Field required"),
    ],
    ids=lambda each: str(each)[:20],
)
def test_an_invalid_stored_value_is_reported_with_its_key(kind, stored, cause):
    with pytest.raises(WrongType, match=f"(?s)the value of 'k' is not a valid .*{kind.__name__}.*: .*{cause}"):
        codec_for(kind).decode(stored, "k")


def test_values_from_files_and_from_other_versions_of_the_type_can_be_read():
    for stored in ('\ufeff{"name": "Ann"}\r\n', b'\xef\xbb\xbf {"name": "Ann", "added": 1}\n'):
        assert codec_for(Plain).decode(stored) == Plain("Ann")
    assert codec_for(Model).decode('{"in": "Ann", "at": "2027-01-04T12:00:00Z"}') == MODEL


@pytest.mark.parametrize("kind", [Plain("Ann"), "Plain", None, list[int] | set[int]], ids=repr)
def test_an_unusable_type_is_rejected(kind):
    with pytest.raises(WrongType):
        codec_for(kind)


@given(st.text() | st.binary())
def test_any_stored_value_is_decoded_or_rejected(stored):
    with pytest.raises(WrongType):
        codec_for(Opened).decode(stored)
