import pytest

from twisted_kv.listeners.redis.arguments import add_floats, to_integer
from twisted_kv.listeners.redis.replies import RedisError


def test_integers_have_64_bits_and_one_form() -> None:
    assert [to_integer(b"%d" % number) for number in (-(2**63), 2**63 - 1, 2**63)] == [-(2**63), 2**63 - 1, None]
    assert {to_integer(word) for word in (b"", b"-0", b" 1", b"1\n", b"1_0", b"1.0")} == {None}


@pytest.mark.parametrize(
    ("one", "other", "total"),
    [
        (b"10.50", b"0.1", b"10.6"),
        (b"17179869184", b"1.5", b"17179869185.5"),
        (b"1000", b"0.1", b"1000.09999999999999998"),
        (b"1", b"-1", b"0"),
        (b"0", b"-1e-30", b"0"),
        (b"-.5", b"100.", b"99.5"),
    ],
)
def test_sums_are_those_of_redis(one: bytes, other: bytes, total: bytes) -> None:
    assert add_floats(one, other) == total


@pytest.mark.parametrize(
    ("word", "error"),
    [(b"nan", "not a valid"), (b" 1", "not a valid"), (b"1e999999999", "not a valid"), (b"+inf", "Infinity")],
)
def test_invalid_floats(word: bytes, error: str) -> None:
    with pytest.raises(RedisError, match=error):
        add_floats(b"1", word)
