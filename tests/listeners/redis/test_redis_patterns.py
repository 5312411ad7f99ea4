from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.listeners.redis.patterns import Pattern

PARTS = st.lists(st.sampled_from(["a", "b", ".", "*", "?", "[ab]", "[a-c]"]), max_size=6).map("".join)


@pytest.mark.slow
@given(PARTS, st.text("abc.\n", max_size=6))
def test_patterns_match_as_those_of_a_shell(text: str, key: str) -> None:
    pattern = Pattern(text.encode())
    assert pattern.matches(key.encode()) == fnmatchcase(key, text)
    assert key.encode().startswith(pattern.prefix) or not fnmatchcase(key, text)


@pytest.mark.parametrize(
    ("text", "matching"),
    [
        (rb"\*", b"*"),
        (b"[^*\\\\a]", b"]b"),
        (b"[b-a]", b"ab"),
        (rb"[\]]", b"]"),
        (b"[]", b""),
        (b"[a", b"a"),
        (b"\\", b"\\"),
    ],
)
def test_escapes_and_classes(text: bytes, matching: bytes) -> None:
    assert bytes([key for key in b"*\\]ab" if Pattern(text).matches(bytes([key]))]) == matching


def test_many_stars_take_no_exponential_time() -> None:
    assert not Pattern(b"a*" * 60 + b"b").matches(b"a" * 200)
