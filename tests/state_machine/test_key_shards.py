"""The shard of a key is the CRC-32 of the key or its tag, as zlib computes it."""

import subprocess
import sys
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.state_machine.key_shards import shard_of, shards_of


@given(st.text(), st.integers(1, 4096))
def test_a_shard_is_in_range_and_follows_the_tag(key: str, shards: int) -> None:
    assert 0 <= shard_of(key, shards) < shards
    if "{" not in key:
        assert shard_of(key, shards) == zlib.crc32(key.encode()) % shards


@pytest.mark.parametrize(
    ("key", "tag"),
    [
        ("a{t}b", "t"),
        ("{t}", "t"),
        ("a{t}b{u}", "t"),
        ("a{{t}b", "{t"),
        ("a}b{t}", "t"),
        ("a{}b{t}", "a{}b{t}"),
        ("a{t", "a{t"),
        ("", ""),
        ("é{ü}", "ü"),
    ],
)
def test_tags(key: str, tag: str) -> None:
    """The tag is the text between the first { and the next }, unless it is empty."""
    assert shard_of(key, 4096) == zlib.crc32(tag.encode()) % 4096


@given(st.text("{}ab", max_size=4), st.lists(st.text("{}ab", max_size=3), max_size=4))
def test_the_shards_of_several_keys_are_those_of_each(prefix: str, ends: list[str]) -> None:
    keys = [prefix + end for end in ends]
    assert shards_of(keys, 4096) == [shard_of(key, 4096) for key in keys]


@pytest.mark.slow
def test_the_shard_of_a_key_is_the_same_in_every_process() -> None:
    """Python's ``hash()`` would differ."""
    code = "from twisted_kv.state_machine.configuration import shard_of; print(shard_of('key', 128))"
    printed = {
        subprocess.run(
            [sys.executable, "-c", code], env={"PYTHONHASHSEED": seed}, capture_output=True, check=True
        ).stdout
        for seed in ("1", "2")
    }
    assert printed == {b"%d\n" % shard_of("key", 128)}
