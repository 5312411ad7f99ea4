"""The cursors and options of SCAN, HSCAN, SSCAN and ZSCAN."""

import secrets
from collections.abc import Hashable, Sequence
from typing import Any, Final, NamedTuple

from twisted_kv.listeners.access.user_cache import UserCache
from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.patterns import Pattern
from twisted_kv.listeners.redis.replies import SYNTAX, RedisError

CURSORS_MAX: Final = 10_000
"""The maximum number of open cursors, and separately of used ones.

A cursor is only a number, so the server must store the position that it stands for.
"""
CURSOR_BITS: Final = 52
"""The size of a cursor. JavaScript clients would round a larger number."""
COUNT_MIN: Final = 100
"""The minimum page size of a scan. COUNT is only a hint, and each page costs a round trip."""


class ScanOptions(NamedTuple):
    """The options of a scan. A ``kind`` of None matches all types."""

    pattern: Pattern
    size: int
    kind: str | None


def scan_options(words: Sequence[bytes], takes_type: bool = False) -> ScanOptions:
    """Parse the options [MATCH pattern] [COUNT number] [TYPE type]."""
    options = dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=False))
    count, kind = integer(options.get(b"COUNT", b"1")), options.pop(b"TYPE", None) if takes_type else None
    if len(words) % 2 or options.keys() - {b"MATCH", b"COUNT"} or count < 1:
        raise RedisError(SYNTAX)
    pattern = Pattern(options.get(b"MATCH", b"*"))
    return ScanOptions(pattern, max(count, COUNT_MIN), None if kind is None else kind.lower().decode("latin-1"))


class Cursors:
    """The cursors of a listener. Each belongs to a user and a *subject*: the database or key that is scanned.

    A cursor from which a scan has continued is needed again only if the client retries. Such cursors are stored
    separately, so that they do not evict the cursors of paused scans.
    """

    def __init__(self, count_max: int = CURSORS_MAX) -> None:
        self._open = UserCache[Any](count_max)
        self._used = UserCache[Any](count_max)

    def position(self, user: str, subject: Hashable, cursor: bytes) -> Any:
        """Return where a scan continues, or None at its start. Raises a RedisError for an unknown cursor."""
        if not (number := _number_of(cursor)):
            return None
        for cursors in (self._open, self._used):
            if (position := cursors.get(user, (subject, number))) is not None:
                return position
        raise RedisError("ERR invalid cursor: it is too old, or of another server")

    def advance(self, user: str, subject: Hashable, cursor: bytes, position: Any) -> bytes:
        """Mark a cursor as used, and return a new one for ``position``, which is None if the scan has ended."""
        key = subject, _number_of(cursor)
        if (previous := self._open.pop(user, key)) is not None:
            self._used.add(user, key, previous)
        if position is None:
            return b"0"
        number = secrets.randbits(CURSOR_BITS) + 1
        self._open.add(user, (subject, number), position)
        return b"%d" % number


def _number_of(cursor: bytes) -> int:
    return integer(cursor.lstrip(b"0") or cursor[:1], "ERR invalid cursor")
