"""XINFO (https://redis.io/docs/latest/commands/xinfo-stream/)."""

from typing import Any, Final

from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.commands.consumer_groups import ConsumerGroup, all_groups, count_groups
from twisted_kv.listeners.redis.commands.group_commands import check_subcommand, existing_group, text_of
from twisted_kv.listeners.redis.commands.streams import Stream, id_text
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import NO_SUCH_KEY, RedisError, Reply, shown
from twisted_kv.state_machine.redis_values.tree import each

FULL_COUNT: Final = 10
XINFO_ARITIES: Final = {b"stream": -3, b"groups": 3, b"consumers": 4}


def xinfo(view: View, subcommand: bytes, *arguments: Any) -> Reply:
    """XINFO STREAM key [FULL [COUNT number]], XINFO GROUPS key, and XINFO CONSUMERS key group"""
    check_subcommand("xinfo", XINFO_ARITIES, subcommand, 2 + len(arguments))
    stream, words = Stream(view, arguments[0]), arguments[1:]
    if stream.item is None:
        raise RedisError(NO_SUCH_KEY)
    if subcommand.lower() == b"groups":
        return each(_describe_group, all_groups(stream))
    if subcommand.lower() == b"consumers":
        group = existing_group(stream, words[0])
        return each(
            lambda pair: {
                b"name": pair[0],
                b"pending": group.count_pending(pair[0]),
                b"idle": max(0, view.now - pair[1]),
            },
            group.consumers().items(),
        )
    size, facts = len(stream), _describe_stream(stream)
    if not words:
        first, last = [*stream.between(0, 1), *stream.between(size - 1, size)] if size else (None, None)
        return facts | {b"groups": count_groups(stream), b"first-entry": first, b"last-entry": last}
    if len(words) not in (1, 3) or [*map(bytes.upper, words[:2])] not in ([b"FULL"], [b"FULL", b"COUNT"]):
        raise RedisError(
            f"ERR unknown subcommand or wrong number of arguments for '{shown(subcommand)}'. Try XINFO HELP."
        )
    given = integer(words[2]) if words[2:] else -1
    count = FULL_COUNT if given < 0 else given or None
    groups = each(lambda group: _describe_fully(group, count), all_groups(stream))
    return facts | {b"entries": stream.between(0, count or size), b"groups": groups}


def _describe_stream(stream: Stream) -> dict[bytes, Reply]:
    """Return a stream's XINFO fields. There is no radix tree, but some clients require its two fields."""
    return {
        b"length": len(stream),
        b"radix-tree-keys": 0,
        b"radix-tree-nodes": 0,
        b"last-generated-id": id_text(stream.last_id),
        b"max-deleted-entry-id": id_text(stream.deleted_id),
        b"entries-added": stream.added,
        b"recorded-first-entry-id": id_text(stream.first_id()),
    }


def _describe_position(group: ConsumerGroup) -> dict[bytes, Reply]:
    return {b"last-delivered-id": id_text(group.last_id), b"entries-read": group.entries_read, b"lag": group.lag()}


def _describe_group(group: ConsumerGroup) -> Reply:
    counts = {b"consumers": group.count_consumers(), b"pending": group.count_pending()}
    return {b"name": group.name, **counts, **_describe_position(group)}


def _describe_fully(group: ConsumerGroup, count: int | None) -> Reply:
    def describe_consumer(pair: tuple[bytes, int]) -> Reply:
        name, seen = pair
        own = [[text_of(id_), at, times] for id_, (_, at, times) in group.pending(0, count, name).items()]
        return {b"name": name, b"seen-time": seen, b"pel-count": group.count_pending(name), b"pending": own}

    return {
        b"name": group.name,
        **_describe_position(group),
        b"pel-count": group.count_pending(),
        b"pending": [[text_of(id_), *delivery] for id_, delivery in group.pending(0, count).items()],
        b"consumers": each(describe_consumer, group.consumers().items()),
    }
