"""Encodes and decodes the two most frequent messages in one step: a verb call and its answer.

Both consist of the same tokens around one byte string. The encoding is the same as in transport/banana, which handles
all other messages.
"""

import re
from functools import cache
from typing import Any, Final

from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.transport.banana import INT, LIST, STRING, VOCABULARY, Budget, encode, token

ITEMS: Final = 10
"""The number of list items in a call. An answer has fewer."""
DEPTH: Final = 2

_WORD_BYTES_MAX: Final = max(map(len, VOCABULARY))
_NUMBERS_END: Final = 1 << 31


def _opening(count: int, word: bytes) -> bytes:
    """Encode the header of a list with ``count`` items, followed by its first item."""
    return token(count, LIST) + encode(word)


_MESSAGE: Final = _opening(7, b"message")
_ANSWER: Final = _opening(3, b"answer")
_ROOT: Final = encode(b"root")
_ONE_ARGUMENT: Final = _opening(2, b"tuple")
_NO_KEYWORDS: Final = _opening(1, b"dictionary")

_MATCH_CALL: Final = re.compile(
    rb"%b([\0-\x7f]{1,5})\x81%b([\1-\x7f])\x82([a-z_]+)([\0\1])\x81%b([\0-\x7f]{1,4})\x82"
    % tuple(map(re.escape, (_MESSAGE, _ROOT, _ONE_ARGUMENT)))
).match
_MATCH_ANSWER: Final = re.compile(rb"%b([\0-\x7f]{1,5})\x81([\0-\x7f]{1,4})\x82" % re.escape(_ANSWER)).match


def encode_call(number: int, name: bytes, answered: bool, body: bytes) -> bytes | None:
    """Encode a verb call, or return None if it needs the general encoder."""
    if not _WORD_BYTES_MAX < len(body) <= WIRE_PART_BYTES or number >= _NUMBERS_END:
        return None
    numbered = _MESSAGE, token(number, INT), _encode_name(name, answered)
    return b"".join((*numbered, token(len(body), STRING), body, _NO_KEYWORDS))


def encode_answer(number: int, body: bytes) -> bytes | None:
    """Encode a verb's answer, or return None if it needs the general encoder."""
    if not _WORD_BYTES_MAX < len(body) <= WIRE_PART_BYTES or number >= _NUMBERS_END:
        return None
    return b"".join((_ANSWER, token(number, INT), token(len(body), STRING), body))


def decode_frequent(data: bytes, start: int, budget: Budget) -> tuple[int, list[Any] | None] | None:
    """Decode a verb call or answer that starts at ``start``.

    Returns:
        (end offset, expression) for a complete message, or (end offset of the body, None) if the body has not fully
        arrived. The result is None if the general decoder must be used instead: the message is of another kind, its
        header is incomplete, or the budget is too small.
    """
    if budget.items_max < ITEMS or budget.depth_max < DEPTH:
        return None
    if data[start] == _ANSWER[0]:
        found = _MATCH_ANSWER(data, start)
        if found is None:
            return None
        number, size = found.groups()
        begun = found.end()
        ended = begun + _number(size)
        return ended, None if ended > len(data) else [b"answer", _number(number), data[begun:ended]]
    found = _MATCH_CALL(data, start)
    if found is None:
        return None
    number, name_size, name, answered, size = found.groups()
    if len(name) != name_size[0]:
        return None
    begun = found.end()
    ended = begun + _number(size)
    if ended > len(data):
        return ended, None
    if not data.startswith(_NO_KEYWORDS, ended):
        return None
    arguments = [b"tuple", data[begun:ended]]
    expression = [b"message", _number(number), b"root", name, answered[0], arguments, [b"dictionary"]]
    return ended + len(_NO_KEYWORDS), expression


@cache
def _encode_name(name: bytes, answered: int) -> bytes:
    """Return the bytes between a call's number and its body. They are cached, because there are few names."""
    return b"".join((_ROOT, encode(name), token(answered, INT), _ONE_ARGUMENT))


def _number(digits: bytes) -> int:
    number = 0
    for digit in reversed(digits):
        number = number << 7 | digit
    return number
