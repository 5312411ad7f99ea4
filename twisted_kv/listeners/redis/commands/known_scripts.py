"""Python implementations of some libraries' Lua scripts. They are faster than Lua, and need no interpreter.

A script is recognised by the SHA-1 of its text, as EVALSHA sends it. All of them count as loaded, at every server.
Their keys are given in the stored form. tests/listeners/redis/run_redis_suites.py runs the libraries themselves.

They are the lock of redis-py 4.6 to 8.2, ``incr`` of django-redis 5.4 to 7.0, and the fixed and sliding windows of
limits 4.8 to 5.8, which Flask-Limiter uses.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from twisted_kv.listeners.redis.arguments import integer, to_integer
from twisted_kv.listeners.redis.commands.key_commands import delete, exists, expire, rename, ttl
from twisted_kv.listeners.redis.commands.string_commands import get, incrby, set_
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import Reply


class Script(NamedTuple):
    """A known script. It is called as ``run(view, *keys, *arguments)``."""

    run: Callable[..., Reply]
    key_count: int
    argument_count: int


# ── locks: the value of the key is the token of the holder ─────────────────────────────────────────


def _release(view: View, key: str, token: bytes) -> Reply:
    return delete(view, key) if get(view, key) == token else 0


def _reacquire(view: View, key: str, token: bytes, ttl_ms: bytes, ignores_zero: bool = False) -> Reply:
    if get(view, key) != token:
        return 0
    return 1 if ignores_zero and integer(ttl_ms) <= 0 else expire("pexpire", b"PX", view, key, ttl_ms)


def _extend(view: View, key: str, token: bytes, more_ms: bytes, replaces: bytes, ignores_zero: bool = False) -> Reply:
    left = ttl(b"PX", view, key)
    if left < 0:
        return 0
    return _reacquire(view, key, token, b"%d" % (integer(more_ms) + (left if replaces == b"0" else 0)), ignores_zero)


# ── counters ───────────────────────────────────────────────────────────────────────────────────────


def _increment_present(view: View, key: str, by: bytes) -> Reply:
    return incrby(view, key, by) if exists(view, key) else None


def _count_in_window(view: View, key: str, seconds: bytes, by: bytes) -> Reply:
    """Add to a counter, whose window starts with the first hit."""
    total = incrby(view, key, by)
    if total == int(by):
        expire("expire", b"EX", view, key, seconds)
    return total


def _read_windows(view: View, previous: str, current: str, seconds: bytes) -> list[Any]:
    """Return the count and the time to live of the previous and of the current window.

    A counter lives for two windows. In the second one it is the previous counter.
    """
    window_ms, left = 1000 * integer(seconds), ttl(b"PX", view, current)
    if 0 < left < window_ms:
        rename(view, current, previous)
        set_(view, current, b"0", b"PX", b"%d" % (left + window_ms))
    return [fact for key in (previous, current) for fact in (get(view, key), ttl(b"PX", view, key))]


def _count_in_windows(view: View, previous: str, current: str, limit: bytes, seconds: bytes, by: bytes) -> Reply:
    """Add to the current counter if the limit allows it. The previous counter's weight decreases over time."""
    window_ms, room = 1000 * integer(seconds), integer(limit) - integer(by)
    if room < 0 or window_ms <= 0:
        return None
    before, before_ms, count, _ = _read_windows(view, previous, current, seconds)
    if (to_integer(before or b"") or 0) * max(0, before_ms) // window_ms + (to_integer(count or b"") or 0) > room:
        return None
    if count is None:
        set_(view, current, by, b"PX", b"%d" % (2 * window_ms))
    else:
        incrby(view, current, by)
    return 1


SCRIPTS: Final[Mapping[bytes, Script]] = {
    # redis-py: Lock
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": Script(_release, 1, 1),
    b"a4e8783852e6b949f9ef3a97212805108459a890": Script(_extend, 1, 3),
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": Script(_reacquire, 1, 2),
    # the same from 8.2 on, where a time of 0 does not release the lock
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": Script(partial(_extend, ignores_zero=True), 1, 3),
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": Script(partial(_reacquire, ignores_zero=True), 1, 2),
    # limits: fixed window, sliding window counter
    b"628bd136a573a06b346879695681af12ccef300f": Script(_count_in_window, 1, 2),
    b"e7a0a27d4101baabb124af209bb0245197a359a1": Script(_read_windows, 2, 1),
    b"e8ac2a60cb040b0dbb56815a1e9c6fd032ce62e7": Script(_count_in_windows, 2, 3),
    # django-redis: incr
    b"f4a7da3e5d8ea3b46642af08427151cae0190400": Script(_increment_present, 1, 1),
    b"4d15273b16b10c15e1d9202cbe93c959ab7d250b": Script(incrby, 1, 1),
}
"""The known scripts, by hexadecimal SHA-1."""
