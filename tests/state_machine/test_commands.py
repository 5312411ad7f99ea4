"""Codecs of requests: each accepts one kind of message, and none that would need far more memory than its size."""

import msgspec
import pytest

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    OPENS,
    OPERATIONS_PER_REQUEST_MAX,
    READS,
    WRITES,
    Open,
    Operation,
    Read,
    Write,
)
from twisted_kv.state_machine.controller_commands import ADMIN_COMMANDS, CLAIMS, OPEN_ADMIN_SESSIONS
from twisted_kv.state_machine.move_commands import DROPS, PULLS, Drop, PullRows
from twisted_kv.state_machine.rows import BEGINNING

SEALED = Codec(object)


def sealed_write(value):
    """Return a Write that our own clients would not send."""
    return SEALED.encode(["w", [["p", "k", value, 1, 1, 1]]])


@pytest.mark.parametrize("value", ["text", b"bytes", "", None, "x" * 70_000])
def test_a_write_request_is_the_command_that_is_logged(value):
    write = Write((Operation("p", "k", value, 1, 2, 1),))
    assert WRITES.decode(GROUP_COMMANDS.encode(write)) == write


@pytest.mark.parametrize("value", [{}, {1: 2}, [], [[]] * 20, {str(number): 0 for number in range(70_000)}])
def test_nested_values_are_refused_before_they_are_decoded(value):
    """Many keys with the same hash would block a replica for minutes."""
    with pytest.raises(Malformed, match="a value is text or bytes"):
        WRITES.decode(sealed_write(value))


def test_the_number_of_parts_of_a_request_is_limited():
    operation = Operation("p", "k", "v", 1, 2, 1)
    most = OPERATIONS_PER_REQUEST_MAX
    assert len(WRITES.decode(WRITES.encode(Write((operation,) * most))).operations) == most
    assert len(READS.decode(READS.encode(Read(("k",) * most))).keys) == most
    for codec, value in (
        (WRITES, Write((operation,) * (most + 1))),
        (READS, Read(("k",) * (most + 1))),
        (OPENS, Open(tuple(range(5000)), bytes(16))),
    ):
        with pytest.raises(Malformed):
            codec.decode(codec.encode(value))


@pytest.mark.parametrize("codec", [WRITES, OPENS, OPEN_ADMIN_SESSIONS, ADMIN_COMMANDS, CLAIMS])
def test_each_codec_accepts_only_its_own_command(codec):
    with pytest.raises(Malformed):
        codec.decode(DROPS.encode(Drop(1, 2)))
    with pytest.raises(Malformed):
        DROPS.decode(GROUP_COMMANDS.encode(Write(())))


def test_pulls_and_drops_are_understood_by_older_and_newer_versions():
    for codec, old, new, more in (
        (
            PULLS,
            ["pl", 1, 2, [None, False, -1], 9, True],
            PullRows(1, 2, BEGINNING, 9, True),
            {"format": 3, "level": 4},
        ),
        (DROPS, ["d", 1, 2], Drop(1, 2), {}),
        (GROUP_COMMANDS, ["d", 1, 2], Drop(1, 2), {}),
    ):
        assert codec.decode(SEALED.encode(old)) == new
        assert codec.decode(SEALED.encode([*old, 101])) == msgspec.structs.replace(new, gid=101)
        later = [*old, 101, 102, "C", 3, 4, None, False, False, "what a later version says beside"]
        assert codec.decode(SEALED.encode(later)) == msgspec.structs.replace(
            new, gid=101, destination=102, cluster="C", **more
        )


@pytest.mark.parametrize("broken", [["w", [["p", "k"]]], ["w", 7], ["w", [[]]], [], "w", {}])
def test_invalid_messages_raise_malformed(broken):
    with pytest.raises(Malformed):
        WRITES.decode(SEALED.encode(broken))
