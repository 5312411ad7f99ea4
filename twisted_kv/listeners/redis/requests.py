"""Parses the requests of a connection: arrays of strings, or lines of words ("inline commands").

Source: https://redis.io/docs/latest/develop/reference/protocol-spec/. Short, complete requests in the usual form take a
fast path. It uses hiredis if that is installed, unless this module is compiled, which is faster still.
"""

import re
from importlib import import_module
from typing import Any, Final, NamedTuple

from twisted_kv._version import is_compiled
from twisted_kv.common.constants import KIB, VALUE_BYTES_CEILING
from twisted_kv.listeners.redis.arguments import to_integer

Request = list[bytes]
"""The name of a command, and its arguments."""

LINE_BYTES_MAX: Final = 64 * KIB
WINDOW_BYTES: Final = 16 * KIB
"""The approximate number of bytes parsed at a time."""

_ARRAY: Final = 0x2A  # *
_STRING: Final = 0x24  # $
_ZERO: Final = 0x30
_RETURN: Final = 0x0D
_KINDS: Final = bytes.maketrans(b"%~>|123456789", b"****000000000")
"""Translates every collection marker to a star, and every digit to 0."""
_WORD: Final = re.compile(rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class RequestLimits(NamedTuple):
    """The limits on a request: the number of its words, and their total size."""

    words_max: int
    bytes_max: int


LIMITS = RequestLimits(200_000, 2 * VALUE_BYTES_CEILING)
UNAUTHENTICATED_LIMITS: Final = RequestLimits(10, 16 * KIB)


class ProtocolError(Exception):
    """The client has sent a malformed request."""


def _import_hiredis() -> Any:
    try:
        module = import_module("hiredis")
    except ImportError:
        return None
    return module if hasattr(module, "pack_command") else None


HIREDIS: Final = None if is_compiled() else _import_hiredis()


class RequestParser:
    r"""Buffers a connection's input and parses it into requests.

    Args:
        hiredis: the hiredis module, or None to parse without it.

    >>> parser = RequestParser()
    >>> parser.feed(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPI")
    >>> parser.take(), parser.take()
    ([[b'GET', b'k']], [])
    """

    def __init__(self, hiredis: Any = HIREDIS) -> None:
        self._hiredis = hiredis
        self._buffer = bytearray()
        # The state of a partially received array.
        self._words: Request = []
        self._words_missing = 0
        self._words_bytes = 0

    @property
    def size(self) -> int:
        """The parser's approximate memory use, in bytes."""
        return len(self._buffer) + self._words_bytes + 40 * len(self._words)

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        self._buffer += data

    def take(self, is_authenticated: bool = True) -> list[Request]:
        """Return the next complete requests, or an empty list if more bytes are needed.

        Before authentication the limits are lower, and only one request is returned, since it may be a login, which
        raises the limits.

        Raises:
            ProtocolError: after all requests before the error have been returned.
        """
        if not self._buffer:
            return []
        requests: list[Request] = []
        if is_authenticated and not self._words_missing:
            window = bytes(self._buffer[:WINDOW_BYTES])
            size = _parse_usual(window, requests) if self._hiredis is None else self._parse_by_hiredis(window, requests)
            if size:
                del self._buffer[:size]
                return requests
        limits, end = (LIMITS if is_authenticated else UNAUTHENTICATED_LIMITS), len(self._buffer) - WINDOW_BYTES
        try:
            while not requests or (is_authenticated and len(self._buffer) > end):
                request = self._take_one(limits)
                if request is None:
                    break
                if request:
                    requests.append(request)
        except ProtocolError:
            if not requests:
                raise
        return requests

    def _parse_by_hiredis(self, window: bytes, requests: list[Request]) -> int:
        """Parse like ``_parse_usual``, but with hiredis.

        hiredis is a reply parser, which accepts all types and allocates any declared length. It is therefore never
        given long collections, and its result is used only if it encodes back to the same bytes.
        """
        if b"*000" in window.translate(_KINDS):
            return 0
        reader = self._hiredis.Reader()
        reader.feed(window)
        try:
            found = [*iter(reader.gets, False)]
            encoded = b"".join(map(self._hiredis.pack_command, map(tuple, found)))
        except self._hiredis.HiredisError, TypeError, ValueError:
            return 0
        if not (window.startswith(encoded) and all(found)):
            return 0
        requests += found
        return len(encoded)

    def _take_one(self, limits: RequestLimits) -> Request | None:
        """Return the next request, which can be empty; None if more bytes are needed."""
        buffer = self._buffer
        if not self._words_missing:
            if not buffer.startswith(b"*"):
                return self._take_line()
            end = self._find_end("mbulk count string")
            if end < 0:
                return None
            count = to_integer(buffer[1:end])
            if count is None or count > LIMITS.words_max:
                raise ProtocolError("invalid multibulk length")
            if count > limits.words_max:
                raise ProtocolError("unauthenticated multibulk length")
            del buffer[: end + 2]
            self._words_missing = max(0, count)
        while self._words_missing:
            end = self._find_end("bulk count string")
            if end < 0:
                return None
            if not buffer.startswith(b"$"):
                raise ProtocolError(f"expected '$', got '{chr(buffer[0])}'")
            size = to_integer(buffer[1:end])
            if size is None or size < 0 or self._words_bytes + size > LIMITS.bytes_max:
                raise ProtocolError("invalid bulk length")
            if self._words_bytes + size > limits.bytes_max:
                raise ProtocolError("unauthenticated bulk length")
            if len(buffer) < end + size + 4:
                return None
            self._words.append(bytes(buffer[end + 2 : end + 2 + size]))
            del buffer[: end + size + 4]
            self._words_missing -= 1
            self._words_bytes += size
        request, self._words, self._words_bytes = self._words, [], 0
        return request

    def _find_end(self, what: str) -> int:
        """Return the offset at which the buffer's first line ends, or -1 if the line is incomplete."""
        end = self._buffer.find(b"\r", 0, LINE_BYTES_MAX)
        if end < 0 and len(self._buffer) >= LINE_BYTES_MAX:
            raise ProtocolError(f"too big {what}")
        return end if end + 2 <= len(self._buffer) else -1

    def _take_line(self) -> Request | None:
        end = self._buffer.find(b"\n", 0, LINE_BYTES_MAX)
        if end < 0:
            if len(self._buffer) >= LINE_BYTES_MAX:
                raise ProtocolError("too big inline request")
            return None
        words = split_words(bytes(self._buffer[:end]))
        del self._buffer[: end + 1]
        return words


def _parse_usual(window: bytes, requests: list[Request]) -> int:
    """Append the string arrays at the start of a window to ``requests``. Return the number of bytes consumed."""
    size = 0
    while True:
        count, position = _parse_header(window, size, _ARRAY)
        request: Request = []
        while len(request) < count:
            length, start = _parse_header(window, position, _STRING)
            position = start + length + 2
            if length < 0 or position > len(window):
                return size
            request.append(window[start : start + length])
        if not request:
            return size
        requests.append(request)
        size = position


def _parse_header(window: bytes, start: int, mark: int) -> tuple[int, int]:
    """Parse a line of ``mark`` and up to five digits. Return the number, or -1 for any other line, and its end."""
    number, position, last = 0, start + 1, min(start + 6, len(window) - 2)
    while position < last and _ZERO <= window[position] <= _ZERO + 9 and (number or position == start + 1):
        number = 10 * number + window[position] - _ZERO
        position += 1
    if start + 1 < position <= last and window[start] == mark and window[position] == _RETURN:
        return number, position + 2
    return -1, start


def split_words(line: bytes) -> Request:
    r"""Return the words of an inline command.

    >>> split_words(rb'''SET "a\x20b" 'it\'s' ''')
    [b'SET', b'a b', b"it's"]
    """
    words, line, position = [], line.strip(), 0
    while position < len(line):
        found = _WORD.match(line, position)
        if found is None:
            raise ProtocolError("unbalanced quotes in request")
        plain, in_double, in_single = found.groups(b"")
        words.append(plain + _ESCAPE.sub(_unescape, in_double) + in_single.replace(b"\\'", b"'"))
        position = found.end()
    return words


def _unescape(found: re.Match[bytes]) -> bytes:
    return bytes([int(found[1], 16)]) if found[1] else _ESCAPED.get(found[2], found[2])
