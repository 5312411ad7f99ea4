"""The commands on streams (https://redis.io/docs/latest/commands/?group=stream)."""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from twisted_kv.listeners.redis.arguments import at_least, integer
from twisted_kv.listeners.redis.commands import group_commands, stream_info
from twisted_kv.listeners.redis.commands.streams import (
    ID_MAX,
    STREAM,
    Stream,
    end_of_range,
    id_text,
    parse_id,
    read_options,
    read_reply,
    stored_id,
)
from twisted_kv.listeners.redis.execution.jobs import Blocked, Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import (
    NO_ARRAY,
    NO_SUCH_KEY,
    OK,
    SYNTAX,
    RedisError,
    Reply,
    wrong_arity,
)
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.tree import each

TRIM_STEP: Final = 100
"""With ``~``, entries are removed in multiples of this number, so that most additions change a single page."""


class _Trim(NamedTuple):
    """How a stream is trimmed: to a length, or to a lowest id."""

    length: int | None = None
    lowest_id: int | None = None
    is_approximate: bool = False
    limit: int | None = None

    def apply(self, stream: Stream) -> int:
        count = stream.rank(self.lowest_id or 0) if self.length is None else max(0, len(stream) - self.length)
        if self.is_approximate:
            count = min(count, 100 * TRIM_STEP if self.limit is None else self.limit or count)
            count -= count % TRIM_STEP if count < len(stream) else 0
        if count:
            stream.tree = stream.tree.splice(0, count)
        return count


def xadd(view: View, key: str, *words: bytes) -> Reply:
    """XADD key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] id field value…"""
    trim, may_create, place = _trim_options(words, is_xadd=True)
    given = words[place] if place < len(words) else b"*"
    id_ = None if given == b"*" else parse_id(given[:-1] + b"0" if given.endswith(b"-*") else given)
    fields = words[place + 1 :]
    if not fields or len(fields) % 2:
        raise wrong_arity("xadd")
    if id_ == 0 and not given.endswith(b"-*"):
        raise RedisError("ERR The ID specified in XADD must be greater than 0-0")
    stream = Stream(view, key)
    if stream.item is None and not may_create:
        return None
    if stream.last_id == ID_MAX:
        raise RedisError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if id_ is None:
        id_ = max(view.now << 64, stream.last_id + 1)
    elif given.endswith(b"-*") and id_ >> 64 == (stream.last_id + 1) >> 64:
        id_ = stream.last_id + 1
    if id_ <= stream.last_id:
        raise RedisError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    stream.tree = stream.tree.update({stored_id(id_): msgspec.msgpack.encode(fields)}, present=())
    stream.last_id, stream.added = id_, stream.added + 1
    if trim is not None:
        trim.apply(stream)
    stream.store()
    return id_text(id_)


def xtrim(view: View, key: str, *words: bytes) -> Reply:
    """XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count]"""
    trim, _, _ = _trim_options(words, is_xadd=False)
    if trim is None:
        raise RedisError("ERR syntax error, XTRIM must be called with a trimming strategy")
    stream = Stream(view, key)
    count = trim.apply(stream)
    if count:
        stream.store()
    return count


def xdel(view: View, key: str, *words: bytes) -> Reply:
    """XDEL key id…"""
    stream = Stream(view, key)
    if stream.item is None:
        return 0
    present = stream.update({stored_id(parse_id(word)): None for word in words})
    if present:
        stream.deleted_id = max(stream.deleted_id, int.from_bytes(max(present)))
        stream.store()
    return len(present)


def xrange(is_reverse: bool, view: View, key: str, first: bytes, last: bytes, *words: bytes) -> Reply:
    """XRANGE and XREVRANGE key first last [COUNT number]"""
    lowest, highest = (
        end_of_range(last if is_reverse else first, False),
        end_of_range(first if is_reverse else last, True),
    )
    count = None
    for place in range(0, len(words), 2):
        if words[place].upper() != b"COUNT" or place + 1 == len(words):
            raise RedisError(SYNTAX)
        count = max(0, integer(words[place + 1]))
    stream = Stream(view, key)
    if count == 0 and stream.item is not None:
        return NO_ARRAY
    start, stop = each(stream.rank, (lowest, highest + 1))
    if is_reverse:
        return stream.between(max(start, stop - count) if count else start, stop)[::-1]
    return stream.between(start, min(stop, start + count) if count else stop)


def xread(client: RedisClient, view: View, *words: bytes) -> Reply:
    """XREAD [COUNT number] [BLOCK ms] STREAMS key… id…"""
    keys, ids, count, seconds, _, _ = read_options(client, words, has_group=False)
    view.require(keys)
    after: list[tuple[str, int]] = []
    for key, word in zip(keys, ids, strict=True):
        last_id = Stream(view, key).last_id
        if word == b">":
            raise RedisError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        after.append((key, last_id if word == b"$" else parse_id(word)))

    def read(view: View, only: str | None = None) -> Reply:
        found = ((key, *Stream(view, key).after(id_, count)) for key, id_ in after if only in (None, key))
        return read_reply(entries for entries in found if entries[1])

    return read(view) or (NO_ARRAY if seconds is None else Blocked(keys, STREAM, read, seconds, only_reads=True))


def xsetid(view: View, key: str, last: bytes, *words: bytes) -> Reply:
    """XSETID key id [ENTRIESADDED number] [MAXDELETEDID id]"""
    last_id, options = parse_id(last), dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=False))
    if len(words) % 2 or options.keys() - {b"ENTRIESADDED", b"MAXDELETEDID"}:
        raise RedisError(SYNTAX)
    stream = Stream(view, key)
    if b"ENTRIESADDED" in options:
        stream.added = at_least(0, options[b"ENTRIESADDED"], "ERR entries_added must be positive")
    if (deleted_id := parse_id(options.get(b"MAXDELETEDID", b"0"))) > last_id:
        raise RedisError("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
    if stream.item is None:
        raise RedisError(NO_SUCH_KEY)
    if stream.rank(last_id + 1) < len(stream):
        raise RedisError("ERR The ID specified in XSETID is smaller than the target stream top item")
    if stream.added < len(stream):
        raise RedisError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    stream.last_id, stream.deleted_id = last_id, deleted_id or stream.deleted_id
    stream.store()
    return OK


def _trim_options(words: Sequence[bytes], is_xadd: bool) -> tuple[_Trim | None, bool, int]:
    """Parse the options of XADD or XTRIM. Return the trim rule, whether to create the stream, and the words used."""
    trim: _Trim | None = None
    limit, may_create, place = None, True, 0
    while place < len(words):
        option, left = words[place].upper(), len(words) - place - 1
        if option in (b"MAXLEN", b"MINID") and left:
            if trim is not None:
                raise RedisError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
            sign = words[place + 1] if left > 1 and words[place + 1] in (b"~", b"=") else b""
            place += 1 + len(sign)
            if option == b"MINID":
                trim = _Trim(None, parse_id(words[place]), sign == b"~")
            elif (length := integer(words[place])) >= 0:
                trim = _Trim(length, None, sign == b"~")
            else:
                raise RedisError("ERR The MAXLEN argument must be >= 0.")
        elif option == b"LIMIT" and left:
            place += 1
            if (limit := integer(words[place])) < 0:
                raise RedisError("ERR The LIMIT argument must be >= 0.")
        elif option == b"NOMKSTREAM" and is_xadd:
            may_create = False
        elif is_xadd:
            break
        else:
            raise RedisError(SYNTAX)
        place += 1
    if limit and trim is None:
        raise RedisError("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
    if limit is not None and not (trim and trim.is_approximate):
        raise RedisError("ERR syntax error, LIMIT cannot be used without the special ~ option")
    return trim and trim._replace(limit=limit), may_create, place


COMMANDS: Final[dict[bytes, Command]] = {
    b"xadd": Command(xadd, -5),
    b"xtrim": Command(xtrim, -4),
    b"xdel": Command(xdel, -3),
    b"xlen": Command(lambda view, key: len(Stream(view, key)), 2),
    b"xrange": Command(partial(xrange, False), -4),
    b"xrevrange": Command(partial(xrange, True), -4),
    b"xread": Command(xread, -4, None, can_block=True),
    b"xsetid": Command(xsetid, -3),
    b"xinfo": Command(stream_info.xinfo, -2, group_commands.SECOND_KEY),
    **group_commands.COMMANDS,
}
