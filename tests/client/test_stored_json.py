"""The JSON of typed values is the same as in version 0.5.0, so each version reads what the other has written."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from twisted_kv.client.calls.value_codecs import codec_for

Hashed = Annotated[str, pydantic.AfterValidator(lambda text: text + "#")]
Words = Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split())]


class Color(Enum):
    RED = "red"


@dataclass
class Box[T]:
    content: T


class Event(msgspec.Struct, tag=True, rename="camel"):
    raw_data: bytes
    wait: timedelta


class Order(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="orderId")
    data: bytes
    wait: timedelta
    at: datetime
    price: Decimal
    color: Color


class Hex(pydantic.BaseModel, ser_json_bytes="hex", val_json_bytes="hex"):
    data: pydantic.Base64Bytes


@pydantic.dataclasses.dataclass
class File:
    data: bytes
    wait: timedelta


@pydantic.dataclasses.dataclass
class Converted:
    pin: Hashed
    words: Words


@pydantic.dataclasses.dataclass
class Parsed:
    settings: pydantic.Json[Any]
    cents: Annotated[int, pydantic.PlainSerializer(lambda cents: cents / 100)]


class Folder(pydantic.BaseModel):
    file: File


LONG = timedelta(days=400, seconds=90)
FILE = File(b"abcd", LONG)
ORDER = Order(
    orderId=UUID(int=1), data=b"abcd", wait=LONG, at=datetime(2027, 1, 4, tzinfo=UTC), price="1.10", color="red"
)
ORDER_JSON = (
    '{"id":"00000000-0000-0000-0000-000000000001","data":"abcd","wait":"P1Y35DT1M30S","at":"2027-01-04T00:00:00Z",'
    '"price":"1.10","color":"red"}'
)
NESTED_FILE_JSON = '{"data":"YWJjZA==","wait":"P400DT90S"}'
STORED = [
    (Event, Event(b"\xff", LONG), '{"type":"Event","rawData":"/w==","wait":"P400DT90S"}'),
    (Order, ORDER, ORDER_JSON),
    (tuple[bytes, Order], (b"\xff", ORDER), f'["/w==",{ORDER_JSON}]'),
    (list[Hex], [Hex(data=b"YWJj")], '[{"data":"59574a6a"}]'),
    (File, FILE, '{"data":"abcd","wait":"P1Y35DT1M30S"}'),
    (Folder, Folder(file=FILE), '{"file":{"data":"abcd","wait":"P1Y35DT1M30S"}}'),
    (File | None, FILE, NESTED_FILE_JSON),
    (list[File], [FILE], f"[{NESTED_FILE_JSON}]"),
    (Box[File], Box(FILE), f'{{"content":{NESTED_FILE_JSON}}}'),
    (list[Converted], [Converted("1", "a b")], '[{"pin":"1#","words":["a","b"]}]'),
    (list[Parsed], [Parsed("[1]", 200)], '[{"settings":[1],"cents":200}]'),
    (list[Hashed], ["1"], '["1"]'),
]


@pytest.mark.parametrize(("kind", "value", "text"), STORED, ids=range(len(STORED)))
def test_the_format_is_that_of_earlier_versions(kind, value, text):
    assert (codec_for(kind).encode(value), codec_for(kind).decode(text)) == (text, value)


def test_a_type_can_be_widened_to_a_union():
    assert codec_for(list[File | Order]).decode(f"[{NESTED_FILE_JSON},{ORDER_JSON}]") == [FILE, ORDER]
