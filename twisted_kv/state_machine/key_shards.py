"""The shard to which a key belongs."""

from collections.abc import Sequence

from zlib_ng.zlib_ng import crc32


def has_whole_tag(prefix: str) -> bool:
    """Return whether all keys with this prefix have the same tag, so that they are in one shard.

    >>> has_whole_tag("{42}/"), has_whole_tag("{42"), has_whole_tag("user/")
    (True, False, False)
    """
    tag, closing, _ = prefix.partition("{")[2].partition("}")
    return bool(tag and closing)


def shard_of(key: str, shards: int) -> int:
    """Return the shard of a key: CRC-32 of the key in UTF-8, modulo the number of shards.

    If the key contains text between the first ``{`` and the next ``}``, only this tag is hashed, so keys with the same
    tag are in the same shard.

    >>> shard_of("{user:7}:name", 128) == shard_of("{user:7}:mail", 128)
    True
    >>> shard_of("{}a", 128) == shard_of("{}b", 128)
    False
    """
    opened = key.find("{")
    if opened >= 0:
        closed = key.find("}", opened + 1)
        if closed > opened + 1:
            key = key[opened + 1 : closed]
    return crc32(key.encode()) % shards


def shards_of(keys: Sequence[str], shards: int) -> list[int]:
    """Return the shard of each key, faster than one by one.

    >>> shards_of(["{user:7}:name", "a"], 128) == [shard_of("{user:7}:name", 128), shard_of("a", 128)]
    True
    """
    head = keys[0][: keys[0].find("}") + 1] if len(keys) > 1 else ""
    if head and has_whole_tag(head) and min(keys).startswith(head) and max(keys).startswith(head):
        return [shard_of(head, shards)] * len(keys)
    return [shard_of(key, shards) if "{" in key else crc32(key.encode()) % shards for key in keys]
