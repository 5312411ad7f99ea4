from typing import Any

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.listeners.redis.resp_client import pack
from twisted_kv._version import is_compiled
from twisted_kv.listeners.redis import requests
from twisted_kv.listeners.redis.requests import LINE_BYTES_MAX, ProtocolError, RequestParser

BOTH = pytest.mark.parametrize("module", [None, hiredis], ids=["python", "hiredis"])
WORDS = st.one_of(st.binary(max_size=8), st.sampled_from([b"\r\n", b"*1\r\n$1\r\na\r\n", b"*999"]))


def parse(module: Any, data: bytes, step: int = 1 << 30, is_authenticated: bool = True) -> list[Any]:
    parser, found = RequestParser(module), []
    try:
        for start in range(0, len(data), step):
            parser.feed(data[start : start + step])
            while taken := parser.take(is_authenticated):
                found += taken
    except ProtocolError as error:
        found.append(str(error))
    return found


@pytest.mark.slow
@given(st.lists(st.lists(WORDS, min_size=1, max_size=4), min_size=1, max_size=5), st.integers(1, 100))
def test_requests_arrive_in_any_pieces(sent: list[list[bytes]], step: int) -> None:
    data = b"".join([pack(*words) for words in sent])
    assert parse(None, data, step) == parse(hiredis, data, step) == sent


@BOTH
@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*2000000000\r\n", "invalid multibulk length"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*01\r\n$1\r\na\r\n", "invalid multibulk length"),
        (b"*1\r\n$01\r\na\r\n", "invalid bulk length"),
        (b"*1\r\n$\r\n\r\n", "invalid bulk length"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n*1\r\n$1\r\na\r\n", "expected '$', got '*'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$2000000000\r\n", "invalid bulk length"),
        (b'GET "a\r\n', "unbalanced quotes in request"),
        (b'GET "a"b\r\n', "unbalanced quotes in request"),
        (b"a" * LINE_BYTES_MAX, "too big inline request"),
        (b"*" * LINE_BYTES_MAX, "too big mbulk count string"),
        (b"*1\r\n" + b"$" * LINE_BYTES_MAX, "too big bulk count string"),
    ],
    ids=lambda value: str(value[:20]),
)
def test_an_error_comes_after_the_requests_before_it(module: Any, data: bytes, error: str) -> None:
    assert parse(module, pack("PING") + data) == [[b"PING"], error]


@BOTH
def test_inline_and_empty_requests(module: Any) -> None:
    data = b"\r\n*0\r\n*-10\r\nPING\r\n  SET k\"\\n\\x41\" ''\n"
    assert parse(module, data) == [[b"PING"], [b"SET", b"k\nA", b""]]


@BOTH
def test_limits_are_lower_before_authentication(module: Any) -> None:
    assert parse(module, b"*11\r\n", is_authenticated=False) == ["unauthenticated multibulk length"]
    assert parse(module, b"*1\r\n$16385\r\n", is_authenticated=False) == ["unauthenticated bulk length"]
    parser = RequestParser(module)
    parser.feed(pack("AUTH", "secret") + pack(*"abcdefghijkl"))
    assert parser.take(False) == [[b"AUTH", b"secret"]]
    assert len(parser.take()[0]) == 12


@pytest.mark.pure
@BOTH
def test_usual_requests_take_the_fast_way(module: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RequestParser, "_take_one", lambda *_: None)
    sent = [[b"GET", b""], [b"SET", b"k", b"\r\n" * 5000]]
    assert parse(module, b"".join([pack(*words) for words in sent]) + b"*1\r\n$1") == sent


def test_hiredis_is_used_but_gets_no_long_array(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would allocate the declared length."""
    assert requests.HIREDIS is (None if is_compiled() else hiredis)
    monkeypatch.setattr(hiredis, "Reader", None)
    assert parse(hiredis, b"*1\r\n*999999999\r\n") == ["expected '$', got '*'"]
