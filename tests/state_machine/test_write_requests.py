"""Write requests of clients are decoded to what they contain, whatever the types of their values."""

import msgspec
import pytest

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.state_machine.commands import (
    OPERATIONS_PER_REQUEST_MAX,
    TEXT_WRITES,
    WRITES,
    Operation,
    Write,
    decode_write,
)

SEALED: Codec[object] = Codec(object)


def write(*values):
    return Write(tuple(Operation("p", f"k{n}", value, 1, n, 1) for n, value in enumerate(values, 1)), "alice", "c")


@pytest.mark.parametrize("values", [(), ("text", ""), ("é", None), (b"bytes",), ("text", b"bytes", None)])
def test_a_request_is_decoded_to_what_was_encoded(values):
    body = WRITES.encode(write(*values))
    decoded = decode_write(body)
    assert msgspec.to_builtins(decoded) == msgspec.to_builtins(write(*values))
    assert WRITES.encode(decoded) == body


@pytest.mark.parametrize("value", [{}, {1: 2}, [], [[]] * 20, 7, True, 1.5])
def test_values_of_other_types_are_never_decoded_as_text(value):
    body = SEALED.encode(["w", [["p", "k", "text", 1, 1, 1], ["p", "k", value, 1, 2, 1]]])
    with pytest.raises(Malformed):
        TEXT_WRITES.decode(body)
    if isinstance(value, dict | list):
        with pytest.raises(Malformed, match="a value is text or bytes"):
            decode_write(body)


def test_the_number_of_operations_is_limited():
    most = write("v").operations * OPERATIONS_PER_REQUEST_MAX
    assert len(decode_write(WRITES.encode(Write(most))).operations) == OPERATIONS_PER_REQUEST_MAX
    with pytest.raises(Malformed):
        decode_write(WRITES.encode(Write((*most, most[0]))))


@pytest.mark.parametrize("body", [b"", b"\x01", "text", None, SEALED.encode(["r", ["k"]])])
def test_anything_else_is_refused(body):
    with pytest.raises(Malformed):
        decode_write(body)
