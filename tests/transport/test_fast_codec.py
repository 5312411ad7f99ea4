"""The fast path for frequent messages gives the same results as encoding and decoding token by token."""

from itertools import pairwise

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.transport import fast_codec
from twisted_kv.transport.banana import Budget, Decoder, ProtocolViolation, encode

BUDGET = Budget(4096, 64, 8)
NAMES = st.sampled_from([b"kv_write", b"peer_step", b"x", b"copy", b"message", b"p2p"])
BODIES = st.binary(max_size=300) | st.sampled_from([b"None", b"dictionary", b"not_logged_in", b"m" * 13, b"m" * 14])
NUMBERS = st.integers(0, 1 << 33)


def message(number, name, answered, body):
    return [b"message", number, b"root", name, int(answered), [b"tuple", body], [b"dictionary"]]


def read(stream, pieces, budget, **recognizing):
    """Decode a stream in pieces; return the expressions with their sizes, and a violation."""
    results = []
    decoder = Decoder(budget, lambda expression: results.append((decoder.size, expression)), **recognizing)
    try:
        for piece in pieces(stream):
            decoder.feed(piece)
            results.append(decoder.unfinished)
    except ProtocolViolation as violation:
        results.append(str(violation))
    return results


def read_both_ways(stream, pieces, budget):
    fast = read(stream, pieces, budget, recognize=fast_codec.decode_frequent)
    return fast, read(stream, pieces, budget)


@given(NUMBERS, NAMES, st.booleans(), BODIES)
def test_calls_are_encoded_as_token_by_token(number, name, answered, body):
    written = fast_codec.encode_call(number, name, answered, body)
    assert written in (None, encode(message(number, name, answered, body)))
    assert (written is None) == (len(body) <= 13 or number >= 1 << 31)


@given(NUMBERS, BODIES)
def test_answers_are_encoded_as_token_by_token(number, body):
    written = fast_codec.encode_answer(number, body)
    assert written in (None, encode([b"answer", number, body]))
    assert (written is None) == (len(body) <= 13 or number >= 1 << 31)


def test_bodies_that_need_several_parts_are_not_encoded():
    body = bytes(WIRE_PART_BYTES + 1)
    assert fast_codec.encode_call(1, b"kv_write", True, body) is fast_codec.encode_answer(1, body) is None


@given(NUMBERS.filter(lambda number: number < 1 << 31), NAMES, st.booleans(), st.binary(max_size=300))
def test_calls_and_answers_are_decoded(number, name, answered, body):
    """Except calls to names without a handler."""
    body = b"not a vocabulary word" + body
    stream = b"before" + encode([b"answer", number, body])
    assert fast_codec.decode_frequent(stream, 6, BUDGET) == (len(stream), [b"answer", number, body])
    stream = b"before" + encode(message(number, name, answered, body)) + b"behind"
    if name in (b"kv_write", b"peer_step", b"x"):
        assert fast_codec.decode_frequent(stream, 6, BUDGET) == (len(stream) - 6, message(number, name, answered, body))


@pytest.mark.slow
@given(
    st.lists(
        st.builds(message, NUMBERS, NAMES, st.booleans(), BODIES)
        | st.builds(lambda number, body: [b"answer", number, body], NUMBERS, BODIES)
        | st.builds(lambda body: [b"message", 7, b"root", b"kv_write", 1, [b"tuple", body], []], BODIES)
        | st.builds(lambda body: [b"message", 7, b"root", b"kv_write", 1, [b"list", body], [b"dictionary"]], BODIES),
        max_size=4,
    ),
    st.lists(st.integers(0, 1500), max_size=6),
    st.lists(st.tuples(st.integers(0, 1500), st.integers(0, 255)), max_size=2),
    st.sampled_from([BUDGET, Budget(60, 64, 8), Budget(4096, 9, 8), Budget(4096, 64, 1), Budget(256, 8, 1)]),
)
@example([message(1, b"kv_write", True, b"b" * 40)], [66], [], BUDGET)
def test_any_stream_is_decoded_as_token_by_token(expressions, cuts, damages, budget):
    """With random pieces, damaged bytes and limits."""
    stream = bytearray(b"".join(map(encode, expressions)))
    for position, byte in damages:
        if stream:
            stream[position % len(stream)] = byte

    def pieces(stream):
        positions = sorted({cut % (len(stream) + 1) for cut in cuts} | {0, len(stream)})
        return [stream[a:b] for a, b in pairwise(positions)]

    fast, token_by_token = read_both_ways(bytes(stream), pieces, budget)
    assert fast == token_by_token


def test_a_long_body_is_refused_before_it_has_arrived():
    """By its declared size."""
    stream = encode([b"answer", 1, bytes(5000)])[:40]
    fast, token_by_token = read_both_ways(stream, lambda stream: [stream], BUDGET)
    assert fast == token_by_token == ["an expression of more than 4096 bytes"]
