"""The commands on lists (https://redis.io/docs/latest/commands/?group=list)."""

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

from twisted_kv.listeners.redis.arguments import INTEGER_MAX, NOT_POSITIVE, at_least, integer, positions, timeout_of
from twisted_kv.listeners.redis.commands.containers import check_count, pop_from_first
from twisted_kv.listeners.redis.commands.lists import LIST, ListValue
from twisted_kv.listeners.redis.execution.jobs import ALL_BUT_LAST, TWO_KEYS, Blocked, Command, first_of, spend
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import NO_ARRAY, NO_SUCH_KEY, OK, SYNTAX, RedisError, Reply, wrong_arity
from twisted_kv.state_machine.redis_values.stored_keys import name_of

SEARCHED_MAX: Final = 1_000_000
"""The maximum number of members that LREM, LPOS and LINSERT compare."""

_ENDS: Final = (b"LEFT", b"RIGHT")
_RANK_ZERO: Final = (
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
    "or use negative to start from the end of the list"
)


def push(is_right: bool, view: View, key: str, *values: bytes) -> int:
    """LPUSH and RPUSH key value…"""
    check_count(len(values))
    members = ListValue(view, key)
    # Check now, or a blocked client could take the member first. The margin lets Celery record a task in a hash.
    size, limit = max(map(len, values)), view.source.value_bytes_max() * 1023 // 1024
    if size > limit:
        raise RedisError(f"ERR the member has {size} bytes, the limit for a list is {limit}")
    members.push(is_right, values)
    members.save()
    return len(members)


def pushx(is_right: bool, view: View, key: str, *values: bytes) -> Reply:
    """LPUSHX and RPUSHX key value…"""
    return 0 if view.get(key, LIST) is None else push(is_right, view, key, *values)


def pop(is_right: bool, view: View, key: str, *words: bytes) -> Reply:
    """LPOP and RPOP key [count]"""
    if len(words) > 1:
        raise wrong_arity("rpop" if is_right else "lpop")
    count = at_least(0, words[0], NOT_POSITIVE) if words else 1
    if view.get(key, LIST) is None:
        return NO_ARRAY if words else None
    values = _pop(view, key, is_right, count)
    return values if words else values[0]


def blocking_pop(is_right: bool, view: View, *words: Any) -> Reply:
    """BLPOP and BRPOP key… timeout"""

    def take(view: View, key: str) -> Reply:
        return [name_of(key), *_pop(view, key, is_right, 1)]

    return first_of(view, Blocked(words[:-1], LIST, take, timeout_of(words[-1])))


def lmove(view: View, key: str, other: str, source_end: bytes = b"RIGHT", other_end: bytes = b"LEFT") -> Reply:
    """LMOVE key other LEFT|RIGHT LEFT|RIGHT, and RPOPLPUSH key other"""
    takes_right, adds_right = _is_right(source_end), _is_right(other_end)
    view.require((key, other))
    source = ListValue(view, key)
    if not source:
        return None
    destination = source if other == key else ListValue(view, other)
    values = source.pop(takes_right, 1)
    destination.push(adds_right, values)
    destination.save()
    source.save()
    return values[0]


def blmove(view: View, key: str, other: str, *words: bytes) -> Reply:
    """BLMOVE key other LEFT|RIGHT LEFT|RIGHT timeout, and BRPOPLPUSH key other timeout"""
    ends = words[:-1]
    for end in ends:
        _is_right(end)
    return first_of(
        view, Blocked([key], LIST, lambda view, _: lmove(view, key, other, *ends), timeout_of(words[-1]), None)
    )


def lrange(view: View, key: str, first: bytes, last: bytes) -> Reply:
    """LRANGE key first last"""
    ends = integer(first), integer(last)
    members = ListValue(view, key)
    return members.entries(*positions(*ends, len(members)))[1]


def lindex(view: View, key: str, index: bytes) -> Reply:
    """LINDEX key index"""
    members = ListValue(view, key)
    place = _place(members, index) if members else None
    return None if place is None else members.entries(place, place + 1)[1][0]


def lset(view: View, key: str, index: bytes, value: bytes) -> Reply:
    """LSET key index value"""
    members = ListValue(view, key)
    if not members:
        raise RedisError(NO_SUCH_KEY)
    place = _place(members, index)
    if place is None:
        raise RedisError("ERR index out of range")
    members.splice(place, place + 1, [value])
    members.save()
    return OK


def ltrim(view: View, key: str, first: bytes, last: bytes) -> Reply:
    """LTRIM key first last"""
    ends = integer(first), integer(last)
    members = ListValue(view, key)
    start, stop = positions(*ends, len(members))
    if stop - start < len(members):
        members.splice(stop, len(members))
        members.splice(0, start)
    if members.item is not None:  # as in Redis, it ends a WATCH even if it removes nothing
        members.save()
    return OK


def linsert(view: View, key: str, side: bytes, pivot: bytes, value: bytes) -> Reply:
    """LINSERT key BEFORE|AFTER pivot value"""
    if side.upper() not in (b"BEFORE", b"AFTER"):
        raise RedisError(SYNTAX)
    members = ListValue(view, key)
    place = next(_search(members, pivot, False), None)
    if place is None:
        return -1 if members else 0
    place += side.upper() == b"AFTER"
    members.splice(place, place, [value])
    members.save()
    return len(members)


def lrem(view: View, key: str, number: bytes, value: bytes) -> Reply:
    """LREM key count value"""
    count, members = integer(number), ListValue(view, key)
    places = sorted(islice(_search(members, value, count < 0), min(abs(count), INTEGER_MAX) or None))
    check_count(len(places))
    if len(places) * 100 > len(members):  # faster: rewrite everything between the first and last match
        kept = [each for each in members.tree.slice(places[0], places[-1] + 1)[1] if each != value]
        members.splice(places[0], places[-1] + 1, kept)
    else:
        for place in reversed(places):
            members.splice(place, place + 1)
    if places:
        members.save()
    return len(places)


def lpos(view: View, key: str, value: bytes, *words: bytes) -> Reply:
    """LPOS key value [RANK rank] [COUNT number] [MAXLEN length]"""
    rank, count, length = 1, None, 0
    for place in range(0, len(words), 2):
        name = words[place].upper() if place + 1 < len(words) else b""
        if name == b"RANK":
            if not (rank := integer(words[place + 1])):
                raise RedisError(_RANK_ZERO)
        elif name == b"COUNT":
            count = at_least(0, words[place + 1], "ERR COUNT can't be negative")
        elif name == b"MAXLEN":
            length = at_least(0, words[place + 1], "ERR MAXLEN can't be negative")
        else:
            raise RedisError(SYNTAX)
    found = islice(_search(ListValue(view, key), value, rank < 0, length), abs(rank) - 1, None)
    if count is None:
        return next(found, None)
    places = [*islice(found, count or None)]
    check_count(len(places))
    return places


def _is_right(end: bytes) -> bool:
    if end.upper() not in _ENDS:
        raise RedisError(SYNTAX)
    return end.upper() == b"RIGHT"


def _place(members: ListValue, index: bytes) -> int | None:
    place = integer(index)
    return place % len(members) if -len(members) <= place < len(members) else None


def _pop(view: View, key: str, is_right: bool, count: int) -> list[bytes]:
    members = ListValue(view, key)
    values = members.pop(is_right, count)
    if values:
        members.save()
        view.note_pop(key, members.item, lambda later: push(is_right, later, key, *values[::-1]))
    return values


def _search(members: ListValue, value: bytes, is_reverse: bool, length: int = 0) -> Iterator[int]:
    """Yield the positions of a value among the first or last ``length`` members, or among all if it is 0."""
    size, done = len(members), 0
    while done < min(size, length or size):
        if done >= SEARCHED_MAX:
            raise RedisError(f"ERR a command can search {SEARCHED_MAX} members of a list")
        # The command restarts after each read, so search ever larger ranges.
        end = min(4 * done + 16, size, length or size, SEARCHED_MAX)
        start, stop = (size - end, size - done) if is_reverse else (done, end)
        spend((stop - start) // 50)
        values = members.tree.slice(start, stop)[1]
        if value in values:
            places = [place for place, other in enumerate(values, start) if other == value]
            yield from reversed(places) if is_reverse else places
        done = end


COMMANDS: Final[dict[bytes, Command]] = {
    b"lpush": Command(partial(push, False), -3),
    b"rpush": Command(partial(push, True), -3),
    b"lpushx": Command(partial(pushx, False), -3),
    b"rpushx": Command(partial(pushx, True), -3),
    b"lpop": Command(partial(pop, False), -2),
    b"rpop": Command(partial(pop, True), -2),
    b"lmpop": Command(partial(pop_from_first, LIST, _ENDS, _pop, False), -4, None),
    b"lmove": Command(lmove, 5, TWO_KEYS),
    b"rpoplpush": Command(lmove, 3, TWO_KEYS),
    b"blpop": Command(partial(blocking_pop, False), -3, ALL_BUT_LAST, can_block=True),
    b"brpop": Command(partial(blocking_pop, True), -3, ALL_BUT_LAST, can_block=True),
    b"blmpop": Command(partial(pop_from_first, LIST, _ENDS, _pop, True), -5, None, can_block=True),
    b"blmove": Command(blmove, 6, TWO_KEYS, can_block=True),
    b"brpoplpush": Command(blmove, 4, TWO_KEYS, can_block=True),
    b"llen": Command(lambda view, key: len(ListValue(view, key)), 2),
    b"lrange": Command(lrange, 4),
    b"lindex": Command(lindex, 3),
    b"lset": Command(lset, 4),
    b"ltrim": Command(ltrim, 4),
    b"linsert": Command(linsert, 5),
    b"lrem": Command(lrem, 4),
    b"lpos": Command(lpos, -3),
}
