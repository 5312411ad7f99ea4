"""The commands on the consumer groups of streams (https://redis.io/docs/latest/commands/?group=stream)."""

from collections.abc import Sequence
from typing import Any, Final

from twisted_kv.listeners.redis.arguments import INTEGER_MAX, integer
from twisted_kv.listeners.redis.commands.consumer_groups import ConsumerGroup, Delivery, find_group
from twisted_kv.listeners.redis.commands.containers import check_count
from twisted_kv.listeners.redis.commands.streams import (
    ID_MAX,
    STREAM,
    ReadOptions,
    Stream,
    end_of_range,
    id_text,
    parse_id,
    read_options,
    read_reply,
    replied,
    stored_id,
)
from twisted_kv.listeners.redis.execution.jobs import Blocked, Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import NO_ARRAY, OK, SYNTAX, RedisError, Reply, shown, wrong_arity
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import name_of
from twisted_kv.state_machine.redis_values.tree import each

SECOND_KEY: Final = slice(1, 2, 1)
LOOKS_PER_CLAIM: Final = 10
"""XAUTOCLAIM examines this many pending entries for each one that it may claim."""

XGROUP_ARITIES: Final = {b"create": -5, b"setid": -5, b"destroy": 4, b"createconsumer": 5, b"delconsumer": 5}
_NEEDS_KEY: Final = (
    "ERR The XGROUP subcommand requires the key to exist. "
    "Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically."
)
_DOLLAR: Final = (
    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by "
    "specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set."
)

_Found = tuple[str, Sequence[bytes], Sequence[bytes | None]]


def check_subcommand(command: str, arities: dict[bytes, int], name: bytes, count: int) -> None:
    """Raise a RedisError unless a subcommand exists and accepts ``count`` words."""
    if (arity := arities.get(name.lower())) is None:
        served = ", ".join(map(shown, arities))
        raise RedisError(f"ERR unknown subcommand '{shown(name)}'. twisted-kv has {command.upper()} {served.upper()}")
    if count != arity and not 0 < -arity <= count:
        raise wrong_arity(f"{command}|{shown(name.lower())}")


def existing_group(stream: Stream, name: bytes) -> ConsumerGroup:
    """Return a stream's group, or raise the NOGROUP error that XGROUP and XINFO use."""
    if (group := find_group(stream, name)) is None:
        raise RedisError(f"NOGROUP No such consumer group '{shown(name)}' for key name '{shown(name_of(stream.key))}'")
    return group


def text_of(id_: bytes) -> bytes:
    """Convert a stored ID to reply format."""
    return id_text(int.from_bytes(id_))


def xgroup(view: View, subcommand: bytes, *arguments: Any) -> Reply:
    """XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER key group …"""
    check_subcommand("xgroup", XGROUP_ARITIES, subcommand, 2 + len(arguments))
    verb, (key, name, *words) = subcommand.lower(), arguments
    may_create, entries_read = _xgroup_options(subcommand, words[1:])
    stream = Stream(view, key)
    if stream.item is None and not may_create:
        raise RedisError(_NEEDS_KEY)
    reply: Reply = OK
    if verb == b"create":
        group = ConsumerGroup(stream, name, stream.last_id if words[0] == b"$" else parse_id(words[0]), entries_read)
        if find_group(stream, name) is not None:
            raise RedisError("BUSYGROUP Consumer Group name already exists")
        group.save()
    elif verb == b"destroy":
        if (found := find_group(stream, name)) is None:
            return 0
        found.destroy()
        reply = 1
    elif verb == b"setid":
        group, ends = existing_group(stream, name), {b"$": stream.last_id, b"-": 0, b"+": ID_MAX}
        group.last_id, group.entries_read = ends[words[0]] if words[0] in ends else parse_id(words[0]), entries_read
        group.save()
    elif (group := existing_group(stream, name)).has_consumer(words[0]) == (verb == b"createconsumer"):
        return 0
    elif verb == b"createconsumer":
        group.see_consumer(words[0], view.now)
        reply = 1
    else:
        reply = group.remove_consumer(words[0])
    stream.store()
    return reply


def _xgroup_options(subcommand: bytes, words: Sequence[bytes]) -> tuple[bool, int | None]:
    """Parse XGROUP's options. Return whether MKSTREAM is given, and the value of ENTRIESREAD or None."""
    may_create, entries_read, rest = False, -1, iter(words)
    for option in map(bytes.upper, rest):
        if option == b"MKSTREAM" and subcommand.lower() == b"create":
            may_create = True
        elif option != b"ENTRIESREAD" or (word := next(rest, None)) is None:
            raise RedisError(
                f"ERR unknown subcommand or wrong number of arguments for '{shown(subcommand)}'. Try XGROUP HELP."
            )
        elif (entries_read := integer(word)) < -1:
            raise RedisError("ERR value for ENTRIESREAD must be positive or -1")
    return may_create, None if entries_read < 0 else entries_read


def xreadgroup(client: RedisClient, view: View, *words: bytes) -> Reply:
    """XREADGROUP GROUP group consumer [COUNT number] [BLOCK ms] [NOACK] STREAMS key… id…"""
    options = read_options(client, words, has_group=True)
    view.require(options.keys)
    groups: dict[str, ConsumerGroup] = {}
    wanted: list[tuple[ConsumerGroup, int | None]] = []
    for key, word in zip(options.keys, options.ids, strict=True):
        if key not in groups:
            groups[key] = _group_at(view, key, options.names[0], " in XREADGROUP with GROUP option")
        if word == b"$":
            raise RedisError(_DOLLAR)
        wanted.append((groups[key], None if word == b">" else parse_id(word)))

    def take(view: View, key: str) -> Reply:
        item = view.get(key)
        if item is None or item.kind != STREAM:
            return RedisError("UNBLOCKED the stream key no longer exists")
        if (group := find_group(Stream(view, key), options.names[0])) is None:
            return RedisError("NOGROUP the consumer group this client was blocked on no longer exists")
        return _read(view, options, [(group, None)])

    reply = _read(view, options, wanted)
    if reply is not None or options.seconds is None:
        return reply or NO_ARRAY
    return Blocked(options.keys, STREAM, take, options.seconds, needs_keys=True)


def _read(view: View, options: ReadOptions, wanted: Sequence[tuple[ConsumerGroup, int | None]]) -> Reply:
    """Deliver each group's new entries, or its pending entries after an ID.

    An idle consumer's poll writes nothing to the store.
    """
    consumer, found, served = options.names[1], list[_Found](), list[ConsumerGroup]()
    for group, after in wanted:
        stream = group.stream
        values: Sequence[bytes | None]
        if after is None:
            ids, values = stream.after(group.last_id, options.entries_max)
            if not ids:
                continue
            group.advance(ids)
            group.set_pending(dict.fromkeys(ids if options.needs_ack else (), Delivery(consumer, view.now, 1)))
        else:
            pending = group.pending(after + 1, options.entries_max or None, consumer)
            ids, values = [*pending], stream.get_all([*pending])
            kept = [id_ for id_, value in zip(ids, values, strict=True) if value is not None]
            group.set_pending(
                {id_: Delivery(consumer, view.now, min(INTEGER_MAX, pending[id_].times + 1)) for id_ in kept}
            )
        group.see_consumer(consumer, view.now)
        found.append((stream.key, ids, values))
        served.append(group)
    reply = read_reply(found)
    for group in served:
        group.stream.store()
    return reply


def xack(view: View, key: str, name: bytes, *words: bytes) -> Reply:
    """XACK key group id…"""
    if (group := find_group(Stream(view, key), name)) is None:
        return 0
    count = group.set_pending({stored_id(parse_id(word)): None for word in words})
    if count:
        group.stream.store()
    return count


def xpending(view: View, key: str, name: bytes, *words: bytes) -> Reply:
    """XPENDING key group [[IDLE ms] first last count [consumer]]"""
    if not words:
        return _summary(_group_at(view, key, name))
    if not 3 <= len(words) <= 6:
        raise RedisError(SYNTAX)
    idle_ms = 0
    if words[0].upper() == b"IDLE":
        idle_ms, words = integer(words[1]), words[2:]
        if len(words) < 3:
            raise RedisError(SYNTAX)
    count, lowest, highest = integer(words[2]), end_of_range(words[0], False), stored_id(end_of_range(words[1], True))
    group, consumer, rows = _group_at(view, key, name), words[3] if words[3:] else None, list[Reply]()
    step = min(count, view.settings.searched_entries)
    while len(rows) < count and (pending := group.pending(lowest, step, consumer)):
        for id_, (owner, at, times) in pending.items():
            if id_ <= highest and max(0, view.now - at) >= idle_ms and len(rows) < count:
                rows.append([text_of(id_), owner, max(0, view.now - at), times])
        check_count(len(rows))
        if max(pending) >= highest:
            break
        # The command runs again after each read of pages, so the steps must grow.
        lowest, step = int.from_bytes(max(pending)) + 1, min(8 * step, view.settings.searched_entries)
    return rows


def _summary(group: ConsumerGroup) -> Reply:
    if not (count := group.count_pending()):
        return [0, None, None, NO_ARRAY]
    names = [*group.consumers()]
    owners = [[name, b"%d" % own] for name, own in zip(names, each(group.count_pending, names), strict=True) if own]
    return [count, text_of(min(group.pending(0, 1))), text_of(group.last_pending()), owners]


def xclaim(view: View, key: str, name: bytes, consumer: bytes, idle: bytes, *words: bytes) -> Reply:
    """XCLAIM key group consumer ms id… [IDLE ms] [TIME ms] [RETRYCOUNT number] [FORCE] [JUSTID] [LASTID id]"""
    group = _group_at(view, key, name)
    idle_ms = integer(idle, "ERR Invalid min-idle-time argument for XCLAIM")
    ids: list[bytes] = []
    for word in words:
        try:
            ids.append(stored_id(parse_id(word)))
        except RedisError:
            break
    at, times, last_id, flags, rest = view.now, -1, 0, set(), iter(words[len(ids) :])
    for word in rest:
        option = word.upper()
        if option in (b"FORCE", b"JUSTID"):
            flags.add(option)
        elif option not in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID") or (value := next(rest, None)) is None:
            raise RedisError(f"ERR Unrecognized XCLAIM option '{shown(word)}'")
        elif option == b"LASTID":
            last_id = parse_id(value)
        else:
            number = integer(value, f"ERR Invalid {shown(option)} option argument for XCLAIM")
            at = {b"IDLE": view.now - number, b"TIME": number}.get(option, at)
            times = number if option == b"RETRYCOUNT" else times
    if is_advanced := last_id > group.last_id:
        group.last_id = last_id
        group.save()
    claim = _Claim(group, consumer, group.deliveries(ids), view.now, idle_ms, b"JUSTID" in flags)
    for id_, value in zip(ids, group.stream.get_all(ids), strict=True):
        claim.take(id_, value, at if 0 <= at <= view.now else view.now, times, b"FORCE" in flags)
    reply = claim.finish()
    if claim.changes or is_advanced:
        group.stream.store()
    return reply


def xautoclaim(view: View, key: str, name: bytes, consumer: bytes, idle: bytes, start: bytes, *words: bytes) -> Reply:
    """XAUTOCLAIM key group consumer ms start [COUNT number] [JUSTID]"""
    idle_ms, lowest = integer(idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM"), end_of_range(start, False)
    count, only_ids, rest = 100, False, iter(words)
    for option in map(bytes.upper, rest):
        if option == b"JUSTID":
            only_ids = True
        elif option != b"COUNT" or (word := next(rest, None)) is None:
            raise RedisError(SYNTAX)
        elif not 0 < (count := integer(word, "ERR COUNT must be > 0")) <= INTEGER_MAX // 16:
            raise RedisError("ERR COUNT must be > 0")
    group, looks = _group_at(view, key, name), min(count * LOOKS_PER_CLAIM, view.settings.searched_entries)
    pending = group.pending(lowest, looks + 1)
    ids, looked = [*pending][:looks], 0
    claim = _Claim(group, consumer, pending, view.now, idle_ms, only_ids)
    for id_, value in zip(ids, group.stream.get_all(ids), strict=True):
        if len(claim.changes) < count:
            claim.take(id_, value, view.now)
            looked += 1
    reply = claim.finish()
    if claim.changes:
        group.stream.store()
    deleted = [text_of(id_) for id_, delivery in claim.changes.items() if delivery is None]
    return [text_of([*pending][looked]) if looked < len(pending) else b"0-0", reply, deleted]


class _Claim:
    """Transfers idle pending entries to a consumer.

    Attributes:
        changes: each ID's new delivery, or None if the entry was deleted from the stream and is no longer pending.
    """

    def __init__(
        self,
        group: ConsumerGroup,
        consumer: bytes,
        pending: dict[bytes, Delivery],
        now: int,
        idle_ms: int,
        only_ids: bool,
    ) -> None:
        self._group, self._consumer, self._pending = group, consumer, pending
        self._now, self._idle_ms, self._only_ids = now, idle_ms, only_ids
        self._ids: list[bytes] = []
        self._values: list[bytes] = []
        self.changes: dict[bytes, Delivery | None] = {}

    def take(self, id_: bytes, value: bytes | None, at: int, times: int = -1, is_forced: bool = False) -> None:
        """Claim an entry if it is idle. ``times`` sets its delivery count; if negative, the count is incremented."""
        former = self.changes.get(id_, self._pending.get(id_))
        if value is None:
            self.changes[id_] = None
        elif is_forced if former is None else max(0, self._now - former.at) >= self._idle_ms:
            counted = min(INTEGER_MAX, (1 if former is None else former.times) + (not self._only_ids))
            self.changes[id_] = Delivery(self._consumer, at, counted if times < 0 else times)
            self._ids.append(id_)
            self._values.append(value)

    def finish(self) -> Reply:
        """Apply the claims to the group, and return the claimed entries in reply format."""
        self._group.set_pending(self.changes)
        if self._ids:
            self._group.see_consumer(self._consumer, self._now)
        return [*map(text_of, self._ids)] if self._only_ids else replied(self._ids, self._values)


def _group_at(view: View, key: str, name: bytes, where: str = "") -> ConsumerGroup:
    if (group := find_group(Stream(view, key), name)) is None:
        raise RedisError(f"NOGROUP No such key '{shown(name_of(key))}' or consumer group '{shown(name)}'{where}")
    return group


COMMANDS: Final[dict[bytes, Command]] = {
    b"xgroup": Command(xgroup, -2, SECOND_KEY),
    b"xreadgroup": Command(xreadgroup, -7, None, can_block=True),
    b"xack": Command(xack, -4),
    b"xpending": Command(xpending, -3),
    b"xclaim": Command(xclaim, -6),
    b"xautoclaim": Command(xautoclaim, -6),
}
