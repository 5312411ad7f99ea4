"""The positions of the keys in a request. Cluster clients get them from COMMAND to choose a node.

Source: https://redis.io/docs/latest/commands/command/ and command-getkeys.
"""

from collections.abc import Sequence
from typing import Final

from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.replies import RedisError

_COUNT_AT: Final = {
    **dict.fromkeys(b"lmpop zmpop sintercard zunion zinter zdiff zintercard".split(), 1),
    **dict.fromkeys(b"blmpop bzmpop zunionstore zinterstore zdiffstore eval eval_ro evalsha evalsha_ro".split(), 2),
}
"""The position of each command's key count, which the keys follow."""
_STORING: Final = {b"sort": 2, b"georadius": 6, b"georadiusbymember": 5}
"""The position of each command's options, one of which can name a destination key."""
_OF_STREAMS: Final = {b"xread": 1, b"xreadgroup": 4}
"""The first position at which STREAMS can appear in each command."""
_NO_KEYS: Final = (0, 0, 0)


def flags_of(name: bytes) -> list[str]:
    """Return the flags that tell a client how to find the keys of a command."""
    if name in _COUNT_AT or name in _STORING or name in _OF_STREAMS:
        return ["movablekeys"]
    return ["pubsub"] if name.endswith((b"publish", b"subscribe")) else []


def fixed_places(name: bytes, command: Command | None) -> tuple[int, int, int]:
    """Return the positions of the first and last key, and the step. ``command`` is None if it uses no view."""
    if command is None:
        return (1, -1, 1) if name in (b"watch", b"ssubscribe", b"sunsubscribe") else _NO_KEYS
    keys = command.keys
    if keys is not None:
        last = -1 if keys.stop is None else keys.stop - (keys.stop < 0)
        return _NO_KEYS if keys.stop == 0 else (keys.start + 1, last, keys.step)
    if name == b"publish" or name in _OF_STREAMS or (name in _COUNT_AT and not name.endswith(b"store")):
        return _NO_KEYS
    return 1, 2 if name == b"geosearchstore" else 1, 1


def keys_in(words: Sequence[bytes], command: Command | None) -> list[bytes]:
    """Return the keys of a request that has enough words for its command."""
    name, lowered = words[0].lower(), [word[:16].lower() for word in words]
    first, last, step = fixed_places(name, command)
    keys = [*words[first : last + 1 or None : step]] if first else []
    if name in _COUNT_AT:
        count, rest = lowered[_COUNT_AT[name]], words[_COUNT_AT[name] + 1 :]
        if not count.isdigit() or int(count) > len(rest):
            raise RedisError("ERR Invalid arguments specified for command")
        return [*keys, *rest[: int(count)]]
    if name in _OF_STREAMS and b"streams" in lowered[_OF_STREAMS[name] :]:
        rest = words[lowered.index(b"streams", _OF_STREAMS[name]) + 1 :]
        keys += rest[: len(rest) // 2]
    if name in _STORING:
        places = [at for at in range(_STORING[name], len(words) - 1) if lowered[at] in (b"store", b"storedist")]
        keys += [words[at + 1] for at in places[-1:]]
    if not keys:
        raise RedisError("ERR The command has no key arguments")
    return keys
