"""The cursors and options of SCAN, HSCAN, SSCAN and ZSCAN."""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Any, Final, NamedTuple

from twisted_kv.redis.arguments import integer
from twisted_kv.redis.patterns import Pattern
from twisted_kv.redis.replies import SYNTAX, RedisError

CURSORS_MAX = 10_000
"""A cursor is a number, which cannot contain a key. So the server stores them; for more, the oldest is forgotten."""
CURSOR_BITS: Final = 52
"""JavaScript would round a larger number."""
COUNT_MIN: Final = 100
"""COUNT is only a hint, and each page costs a round trip."""


class ScanOptions(NamedTuple):
    """The options of a scan. ``kind``: None: all types."""

    pattern: Pattern
    size: int
    kind: str | None


def scan_options(words: Sequence[bytes], takes_type: bool = False) -> ScanOptions:
    """Return the options [MATCH pattern] [COUNT number] [TYPE type]."""
    options = dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=False))
    count, kind = integer(options.get(b"COUNT", b"1")), options.pop(b"TYPE", None) if takes_type else None
    if len(words) % 2 or options.keys() - {b"MATCH", b"COUNT"} or count < 1:
        raise RedisError(SYNTAX)
    pattern = Pattern(options.get(b"MATCH", b"*"))
    return ScanOptions(pattern, max(count, COUNT_MIN), None if kind is None else kind.lower().decode("latin-1"))


class Cursors:
    """The cursors of a listener. Each belongs to an *owner*: a user, and the database or key that is scanned."""

    def __init__(self) -> None:
        self._positions: OrderedDict[tuple[Hashable, int], Any] = OrderedDict()

    def position(self, owner: Hashable, cursor: bytes) -> Any:
        """Return where a scan continues; None: at the beginning. Raises a RedisError for an unknown cursor."""
        number = integer(cursor.lstrip(b"0") or cursor[:1], "ERR invalid cursor")
        if number and (owner, number) not in self._positions:
            raise RedisError("ERR invalid cursor: it is too old, or of another server")
        return self._positions.get((owner, number))

    def cursor(self, owner: Hashable, position: Any) -> bytes:
        """Return a new cursor for a position; None: the scan has ended."""
        if position is None:
            return b"0"
        number = secrets.randbits(CURSOR_BITS) + 1
        self._positions[owner, number] = position
        if len(self._positions) > CURSORS_MAX:
            self._positions.popitem(last=False)
        return b"%d" % number
