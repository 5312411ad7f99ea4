"""Encoded values are decoded unchanged; anything else is refused."""

import zlib
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.common.codec import FORMAT_VERSION, Codec, Malformed


class Apple(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    weight: int
    name: str = ""


class Pear(msgspec.Struct, frozen=True, array_like=True, tag="p"):
    parts: tuple[Any, ...]


FRUIT: Codec[Apple | Pear] = Codec(Apple | Pear)
VALUES = st.one_of(st.none(), st.booleans(), st.integers(-(2**63), 2**64 - 1), st.text(), st.binary())
FRUITS = st.one_of(
    st.builds(Apple, st.integers(-(2**63), 2**63 - 1), st.text()),
    st.builds(Pear, st.lists(VALUES, max_size=5).map(tuple)),
)


@given(FRUITS)
def test_values_round_trip(fruit: Apple | Pear) -> None:
    copy = FRUIT.decode(FRUIT.encode(fruit))
    assert copy == fruit
    if isinstance(fruit, Pear) and isinstance(copy, Pear):
        assert [type(part) for part in copy.parts] == [type(part) for part in fruit.parts], (
            "str and bytes are not mixed up"
        )


@pytest.mark.slow
@given(FRUITS)
def test_the_same_value_has_the_same_bytes(fruit: Apple | Pear) -> None:
    """Hashes and logs of replicas are compared byte by byte."""
    assert FRUIT.encode(fruit) == FRUIT.encode(FRUIT.decode(FRUIT.encode(fruit)))


@pytest.mark.slow
@given(FRUITS, st.data())
def test_a_damaged_byte_is_detected(fruit: Apple | Pear, data: st.DataObject) -> None:
    encoded = FRUIT.encode(fruit)
    position = data.draw(st.integers(0, len(encoded) - 1))
    damaged = bytearray(encoded)
    damaged[position] ^= data.draw(st.integers(1, 255))
    with pytest.raises(Malformed):
        FRUIT.decode(bytes(damaged))


@pytest.mark.slow
@given(FRUITS, st.data())
def test_truncated_data_is_detected(fruit: Apple | Pear, data: st.DataObject) -> None:
    encoded = FRUIT.encode(fruit)
    with pytest.raises(Malformed):
        FRUIT.decode(encoded[: data.draw(st.integers(0, len(encoded) - 1))])


@pytest.mark.slow
@given(FRUITS, st.binary(min_size=1, max_size=8))
def test_extra_bytes_are_detected(fruit: Apple | Pear, tail: bytes) -> None:
    with pytest.raises(Malformed):
        FRUIT.decode(FRUIT.encode(fruit) + tail)


@given(st.binary(max_size=64))
@settings(max_examples=200)
def test_random_bytes_are_malformed(noise: bytes) -> None:
    with pytest.raises(Malformed):
        FRUIT.decode(noise)


def with_header(packed: bytes, version: int = FORMAT_VERSION) -> bytes:
    return bytes([version]) + zlib.crc32(packed).to_bytes(4, "big") + packed


def test_the_format_never_changes() -> None:
    """Later versions must read the files of today."""
    packed = b"\x93\xa1a\x03\xa1x"
    assert FRUIT.encode(Apple(3, "x")) == with_header(packed) == b"\x01\x0f\x69\x29\xf1" + packed


def test_another_version_is_refused_before_decoding() -> None:
    encoded = with_header(b"\xc1", FORMAT_VERSION + 1)
    with pytest.raises(Malformed, match="format version 2, this is 1"):
        FRUIT.decode(encoded)


@pytest.mark.parametrize(
    "packed",
    [
        msgspec.msgpack.encode(["z", 1]),
        msgspec.msgpack.encode(["a", "one"]),
        msgspec.msgpack.encode(["a"]),
        msgspec.msgpack.encode(7),
        b"\xc1",
        b"\x93\xa1a\x03\xa1\xff",
        b"\x92\xa1p" + b"\x91" * 100_000 + b"\xc0",
    ],
    ids=["unknown tag", "wrong type", "missing field", "no struct", "no msgpack", "no utf-8", "too deep"],
)
def test_a_value_of_another_type_is_malformed(packed: bytes) -> None:
    """With a correct checksum, as from another version or an attacker."""
    with pytest.raises(Malformed):
        FRUIT.decode(with_header(packed))


def test_long_data_is_refused_before_decoding() -> None:
    small: Codec[bytes] = Codec(bytes, bytes_max=16)
    fits = small.encode(b"x" * 9)
    assert len(fits) == 16 and small.decode(fits) == b"x" * 9
    with pytest.raises(Malformed, match="17 bytes, more than 16"):
        small.decode(b"\xff" * 17)


@pytest.mark.parametrize("value", ["text", None, 7, bytearray(b"\x01"), [b"x"]])
def test_only_bytes_can_be_decoded(value: Any) -> None:
    with pytest.raises(Malformed):
        FRUIT.decode(value)


def test_invalid_unicode_cannot_be_encoded() -> None:
    """Such as a lone surrogate in a file name on the command line."""
    with pytest.raises(Malformed):
        FRUIT.encode(Apple(1, "\udc80"))
