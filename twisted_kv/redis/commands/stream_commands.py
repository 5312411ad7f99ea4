"""The commands on streams (https://redis.io/docs/latest/commands/?group=stream), without consumer groups.

A stream is a tree of ids and entries. An id is a number of 128 bits: the milliseconds, and then the sequence number.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from twisted_kv.redis.arguments import at_least, integer
from twisted_kv.redis.commands.containers import Container, check_count
from twisted_kv.redis.execution.jobs import Blocked, Command
from twisted_kv.redis.execution.view import View
from twisted_kv.redis.replies import (
    NO_ARRAY,
    NO_SUCH_KEY,
    OK,
    REPLY_BYTES_MAX,
    SYNTAX,
    RedisError,
    Reply,
    Shaped,
    shown,
    wrong_arity,
)
from twisted_kv.redis.state import RedisClient
from twisted_kv.redis_values.stored_keys import name_of
from twisted_kv.redis_values.tree import each

STREAM: Final = "stream"
COUNTERS_BYTES: Final = 48
TRIM_STEP: Final = 100
"""With ``~``, entries are removed only by so many. Most additions then change a single page."""

_PART_MAX: Final = 2**64 - 1
_ID_MAX: Final = 2**128 - 1
_ID: Final = re.compile(rb"([0-9]{1,20})(?:-([0-9]{1,20}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"
FIELDS: Final = msgspec.msgpack.Decoder(list[bytes])


class Stream(Container):
    """The stream at a key. It exists also without entries.

    Attributes:
        last_id: the highest id that it has had.
        added: how many entries it has had.
        deleted_id: the highest id that XDEL has removed.
    """

    def __init__(self, view: View, key: str) -> None:
        super().__init__(view, key, STREAM)
        counters = bytes(COUNTERS_BYTES) if self.item is None else self.item.value
        self.last_id, self.added, self.deleted_id = [int.from_bytes(counters[at : at + 16]) for at in (0, 16, 32)]

    def store(self) -> None:
        """Store it in the view."""
        self.save(counters=b"".join(map(_stored, (self.last_id, self.added, self.deleted_id))))

    def rank(self, id_: int) -> int:
        """Return the number of entries with lower ids."""
        return len(self) if id_ > _ID_MAX else self.tree.rank(_stored(id_))

    def between(self, start: int, stop: int) -> list[Reply]:
        """Return the entries at some positions, as they are replied."""
        return _replied(*self.entries(start, stop))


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
    id_ = None if given == b"*" else _id(given[:-1] + b"0" if given.endswith(b"-*") else given)
    fields = words[place + 1 :]
    if not fields or len(fields) % 2:
        raise wrong_arity("xadd")
    if id_ == 0 and not given.endswith(b"-*"):
        raise RedisError("ERR The ID specified in XADD must be greater than 0-0")
    stream = Stream(view, key)
    if stream.item is None and not may_create:
        return None
    if stream.last_id == _ID_MAX:
        raise RedisError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if id_ is None:
        id_ = max(view.now << 64, stream.last_id + 1)
    elif given.endswith(b"-*") and id_ >> 64 == (stream.last_id + 1) >> 64:
        id_ = stream.last_id + 1
    if id_ <= stream.last_id:
        raise RedisError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    stream.tree = stream.tree.update({_stored(id_): msgspec.msgpack.encode(fields)}, present=())
    stream.last_id, stream.added = id_, stream.added + 1
    if trim is not None:
        trim.apply(stream)
    stream.store()
    return _text(id_)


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
    present = stream.update({_stored(_id(word)): None for word in words})
    if present:
        stream.deleted_id = max(stream.deleted_id, int.from_bytes(max(present)))
        stream.store()
    return len(present)


def xrange(is_reverse: bool, view: View, key: str, first: bytes, last: bytes, *words: bytes) -> Reply:
    """XRANGE and XREVRANGE key first last [COUNT number]"""
    lowest, highest = (
        _end_of_range(last if is_reverse else first, False),
        _end_of_range(first if is_reverse else last, True),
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
    count, milliseconds, place = 0, None, 0
    while (option := words[place].upper() if place + 1 < len(words) else b"") != b"STREAMS":
        if option == b"COUNT":
            count = max(0, integer(words[place + 1]))
        elif option != b"BLOCK":
            raise RedisError(SYNTAX)
        elif (milliseconds := integer(words[place + 1], "ERR timeout is not an integer or out of range")) < 0:
            raise RedisError("ERR timeout is negative")
        place += 2
    rest = words[place + 1 :]
    if len(rest) % 2:
        raise RedisError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    keys = [client.key(word) for word in rest[: len(rest) // 2]]
    view.require(keys)
    after: list[tuple[str, int]] = []
    for key, word in zip(keys, rest[len(keys) :], strict=True):
        last_id = Stream(view, key).last_id
        after.append((key, last_id if word == b"$" else _id(word)))

    def read(view: View, only: str | None = None) -> Reply:
        found: list[Reply] = []
        entry_count = size = 0
        for key, id_ in after:
            if only in (None, key):
                stream = Stream(view, key)
                start = stream.rank(id_ + 1)
                if start == len(stream):
                    continue
                ids, values = stream.entries(start, start + count if count else len(stream))
                entry_count, size = entry_count + len(ids), size + sum(map(len, values))
                check_count(entry_count)
                if size > REPLY_BYTES_MAX:
                    raise RedisError(f"ERR the reply has more than {REPLY_BYTES_MAX} bytes")
                found += [name_of(key), _replied(ids, values)]
        return Shaped("keyed", found) if found else None

    return read(view) or (NO_ARRAY if milliseconds is None else Blocked(keys, STREAM, read, milliseconds / 1000))


def xsetid(view: View, key: str, last: bytes, *words: bytes) -> Reply:
    """XSETID key id [ENTRIESADDED number] [MAXDELETEDID id]"""
    last_id, options = _id(last), dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=False))
    if len(words) % 2 or options.keys() - {b"ENTRIESADDED", b"MAXDELETEDID"}:
        raise RedisError(SYNTAX)
    stream = Stream(view, key)
    if b"ENTRIESADDED" in options:
        stream.added = at_least(0, options[b"ENTRIESADDED"], "ERR entries_added must be positive")
    if (deleted_id := _id(options.get(b"MAXDELETEDID", b"0"))) > last_id:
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


def xinfo(view: View, subcommand: bytes, key: str, *words: bytes) -> Reply:
    """XINFO STREAM key, and XINFO GROUPS key"""
    if subcommand.upper() not in (b"STREAM", b"GROUPS") or words:
        name = b" ".join([subcommand, *words])
        raise RedisError(f"ERR unknown subcommand '{shown(name)}'. twisted-kv has XINFO STREAM, GROUPS")
    stream = Stream(view, key)
    if stream.item is None:
        raise RedisError(NO_SUCH_KEY)
    if subcommand.upper() == b"GROUPS":
        return []
    size = len(stream)
    first, last = [*stream.between(0, 1), *stream.between(size - 1, size)] if size else (None, None)
    return {
        b"length": size,
        b"last-generated-id": _text(stream.last_id),
        b"max-deleted-entry-id": _text(stream.deleted_id),
        b"entries-added": stream.added,
        b"recorded-first-entry-id": first[0] if first else b"0-0",
        b"groups": 0,
        b"first-entry": first,
        b"last-entry": last,
    }


def _trim_options(words: Sequence[bytes], is_xadd: bool) -> tuple[_Trim | None, bool, int]:
    """Return how to trim, whether a stream may be created, and the number of words that were options."""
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
                trim = _Trim(None, _id(words[place]), sign == b"~")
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


def _id(word: bytes, default_sequence: int = 0) -> int:
    found = _ID.fullmatch(word)
    if found is None or max(parts := (int(found[1]), int(found[2] or default_sequence))) > _PART_MAX:
        raise RedisError(_INVALID_ID)
    return parts[0] << 64 | parts[1]


def _end_of_range(word: bytes, is_highest: bool) -> int:
    """Return the lowest or the highest id of a range."""
    if word in (b"-", b"+"):
        return 0 if word == b"-" else _ID_MAX
    id_ = _id(word.removeprefix(b"("), _PART_MAX if is_highest else 0)
    id_ += (-1 if is_highest else 1) if word.startswith(b"(") else 0
    if not 0 <= id_ <= _ID_MAX:
        raise RedisError(f"ERR invalid {'end' if is_highest else 'start'} ID for the interval")
    return id_


def _replied(ids: Sequence[bytes], values: Sequence[bytes]) -> list[Reply]:
    return [[_text(int.from_bytes(id_)), FIELDS.decode(fields)] for id_, fields in zip(ids, values, strict=True)]


def _stored(id_: int) -> bytes:
    return id_.to_bytes(16)


def _text(id_: int) -> bytes:
    return b"%d-%d" % divmod(id_, 1 << 64)


COMMANDS: Final[dict[bytes, Command]] = {
    b"xadd": Command(xadd, -5),
    b"xtrim": Command(xtrim, -4),
    b"xdel": Command(xdel, -3),
    b"xlen": Command(lambda view, key: len(Stream(view, key)), 2),
    b"xrange": Command(partial(xrange, False), -4),
    b"xrevrange": Command(partial(xrange, True), -4),
    b"xread": Command(xread, -4, None, can_block=True),
    b"xsetid": Command(xsetid, -3),
    b"xinfo": Command(xinfo, -3, slice(1, 2, 1)),
}
