"""Typed values survive their conversion to JSON, and values of another type are rejected with the cause."""

import pickle
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv import WrongType
from twisted_kv.client.calls.value_codecs import codec_for

NOON = datetime(2027, 1, 4, 12, tzinfo=UTC)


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
        (Model, Plain("Ann"), "this Plain cannot be stored as Model"),
        (Login, Login(password="hunter2"), "field_serializer"),
        (list[Login], [Login(password="hunter2")], "field_serializer"),
    ],
)
def test_a_value_that_could_not_be_read_is_not_written(kind, value, cause):
    with pytest.raises(WrongType, match=cause):
        codec_for(kind).encode(value)


@pytest.mark.parametrize(
    ("kind", "stored", "cause"),
    [
        (Plain, '{"age": 1}', "missing required field `name`"),
        (Plain, "", "truncated"),
        (Plain, b"\xff", "utf-8"),
        (list, "[" * 100_000, "(recursion|Stack overflow)"),  # the wording depends on the Python version
        (Positive, '{"number": 0}', "greater than 0"),
        (Mixed, '{"models": [{}]}', "Field required"),
    ],
    ids=lambda each: str(each)[:20],
)
def test_an_invalid_stored_value_is_reported_with_its_key(kind, stored, cause):
    with pytest.raises(WrongType, match=f"(?s)the value of 'k' is not a valid {kind.__name__}: .*{cause}"):
        codec_for(kind).decode(stored, "k")


def test_values_from_files_and_from_other_versions_of_the_type_can_be_read():
    for stored in ('\ufeff{"name": "Ann"}\r\n', b'\xef\xbb\xbf {"name": "Ann", "added": 1}\n'):
        assert codec_for(Plain).decode(stored) == Plain("Ann")


@pytest.mark.parametrize("kind", [Plain("Ann"), "Plain", None, list[int] | set[int]], ids=repr)
def test_an_unusable_type_is_rejected(kind):
    with pytest.raises(WrongType):
        codec_for(kind)


@given(st.text() | st.binary())
def test_any_stored_value_is_decoded_or_rejected(stored):
    with pytest.raises(WrongType):
        codec_for(Opened).decode(stored)
