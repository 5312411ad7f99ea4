from typing import Any

import pytest

from twisted_kv.listeners.etcd.errors import EtcdError
from twisted_kv.listeners.etcd.messages import Fields, message, parse, to_json


def test_numbers_come_as_text_or_numbers_and_leave_as_text() -> None:
    asked = parse(b'{"lease":77,"limit":"-5","high":9223372036854775807,"none":null}')
    assert [asked.number(name) for name in ("lease", "limit", "high", "none", "absent")] == [77, -5, 2**63 - 1, 0, 0]
    assert to_json(message(lease=77, limit=0, more=True, hash=5)) == b'{"lease":"77","more":true,"hash":5}'


@pytest.mark.parametrize("value", ["x", "", "1.0", 1.5, 2**63, True, [], "٣", "1" * 20])
def test_other_numbers_are_refused(value: Any) -> None:
    with pytest.raises(EtcdError, match="limit is not an integer of 64 bits") as refused:
        Fields({"limit": value}).number("limit")
    assert refused.value.status == 400


@pytest.mark.parametrize(
    ("value", "place"), [("%%%", 0), ("YQ=", 2), ("Y", 1), ("YWJ.", 3), ("é", 0), ("YQ==YQ==", 2), ("Y\nQ.=", 3)]
)
def test_base64_is_checked(value: str, place: int) -> None:
    with pytest.raises(EtcdError, match=f"^illegal base64 data at input byte {place}$"):
        Fields({"key": value}).octets("key")


@pytest.mark.parametrize(
    ("value", "expected"), [("Y\r\nQ==\n", b"a"), ("YQ", b"a"), ("_-8=", b"\xff\xef"), ("_-8", b"\xff\xef"), ("", b"")]
)
def test_other_forms_of_base64(value: str, expected: bytes) -> None:
    """Ruby's ``encode64`` and Python's ``encodebytes`` add line ends. etcd accepts the others from 3.6 on."""
    assert Fields({"key": value}).octets("key") == expected


def test_names_in_camel_case_and_enumerations_by_number() -> None:
    asked = Fields({"rangeEnd": "Yg==", "filters": ["NODELETE", 0], "createRequest": {}})
    assert asked.octets("range_end") == b"b"
    assert asked.choices("filters", ("NOPUT", "NODELETE")) == ["NODELETE", "NOPUT"]
    assert asked.message("create_request") is not None and asked.message("other") is None


@pytest.mark.parametrize(
    "read",
    [
        lambda asked: asked.octets("wrong"),
        lambda asked: asked.text("wrong"),
        lambda asked: asked.flag("wrong"),
        lambda asked: asked.choice("wrong", ("A", "B")),
        lambda asked: asked.message("wrong"),
        lambda asked: asked.messages("wrong"),
        lambda asked: asked.messages("wrong_list"),
    ],
)
def test_wrong_types_are_refused(read: Any) -> None:
    with pytest.raises(EtcdError) as refused:
        read(Fields({"wrong": 7, "wrong_list": [7]}))
    assert refused.value.status == 400


@pytest.mark.parametrize("body", [b"nojson", b"[]", b"7", b'{"a":', b"\xff", b"[" * 100_000, b"{} {}"])
def test_other_bodies_are_refused(body: bytes) -> None:
    with pytest.raises(EtcdError, match="the request is not"):
        parse(body)


def test_an_empty_body_is_an_empty_message() -> None:
    assert parse(b"").octets("key") == parse(b" \n").octets("key") == b""
