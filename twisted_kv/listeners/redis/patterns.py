"""The patterns of KEYS and SCAN: ``*``, ``?``, ``[a-c]``, ``[^a]`` and ``\\``."""

import re
from typing import Final

from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.listeners.redis.replies import RedisError

_TOKEN: Final = re.compile(rb"(\*+)|(\?)|\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\?(.)", re.DOTALL)
_MEMBER: Final = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


class Pattern:
    """Decides which keys match a pattern.

    Attributes:
        prefix: all keys that match begin with it.

    >>> pattern = Pattern(b"user:[0-4]*")
    >>> pattern.prefix, pattern.matches(b"user:42"), pattern.matches(b"user:52")
    (b'user:', True, False)
    """

    def __init__(self, text: bytes) -> None:
        if len(text) > KEY_BYTES_MAX:
            raise RedisError(f"ERR a pattern has at most {KEY_BYTES_MAX} bytes")
        self.prefix = b""
        parts, is_literal = [b""], True
        for stars, one, negation, members, literal in _TOKEN.findall(text):
            is_literal = is_literal and bool(literal)
            if is_literal:
                self.prefix += literal
            if stars:
                parts.append(b"")
            else:
                parts[-1] += re.escape(literal) if literal else b"." if one else _class_of(members, bool(negation))
        # A part between two stars takes its first match. Backtracking would need exponential time.
        middle = b"".join([b"(?>.*?%b)" % part for part in parts[1:-1]])
        self._expression = re.compile(parts[0] + middle + (b".*" + parts[-1] if parts[1:] else b""), re.DOTALL)

    def matches(self, key: bytes) -> bool:
        """Return whether a key matches."""
        return self._expression.fullmatch(key) is not None


def _class_of(members: bytes, is_negated: bool) -> bytes:
    ranges = [sorted(escaped + first + last + plain) for escaped, first, last, plain in _MEMBER.findall(members)]
    if not ranges:
        return b"." if is_negated else b"(?!)"
    listed = b"".join([b"\\x%02x-\\x%02x" % (ends[0], ends[-1]) for ends in ranges])
    return b"[%b%b]" % (b"^" if is_negated else b"", listed)
