"""SORT (https://redis.io/docs/latest/commands/sort/)."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import Any, Final, NamedTuple

from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.listeners.redis.arguments import double, integer
from twisted_kv.listeners.redis.commands.containers import Container, check_count
from twisted_kv.listeners.redis.commands.hash_commands import HASH, hget
from twisted_kv.listeners.redis.commands.key_commands import type_
from twisted_kv.listeners.redis.commands.lists import LIST, ListValue
from twisted_kv.listeners.redis.commands.set_commands import SET
from twisted_kv.listeners.redis.commands.sorted_set_commands import ZSET, SortedSet
from twisted_kv.listeners.redis.commands.string_commands import get
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import SYNTAX, RedisError, Reply
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.redis_values.stored_keys import STRING
from twisted_kv.state_machine.redis_values.tree import each


class _SortOptions(NamedTuple):
    by: bytes = b"#"
    gets: Sequence[bytes] = ()
    offset: int = 0
    limit: int = -1
    is_descending: bool = False
    is_alpha: bool = False
    destination: bytes | None = None


def sort(may_store: bool, client: RedisClient, view: View, name: bytes, *words: bytes) -> Reply:
    """SORT and SORT_RO key [BY pattern] [LIMIT offset count] [GET pattern]… [ASC | DESC] [ALPHA] [STORE key]"""
    options, key = _parse(words, may_store), client.key(name)
    kind = type_(view, key)
    if kind == ZSET:
        zset = SortedSet(view, key)
        members = [member for member, _ in zset.between(0, len(zset))]
    else:
        members = Container(view, key, SET if kind == SET else LIST).entries()[kind != SET]
    if options.by:
        # Sort twice by plain values. Sorting pairs once would hold the GIL long enough to delay the reactor.
        members = sorted(members)
        members = sorted(members, key=_ranks(client, view, options, members).__getitem__)
    start = max(0, options.offset)
    members = members[:: -1 if options.is_descending else 1][
        start : None if options.limit < 0 else start + options.limit
    ]
    check_count(len(members) * len(options.gets))
    finders = [_finder(client, view, pattern) for pattern in options.gets or (b"#",)]
    values = each(lambda pair: pair[1](pair[0]), product(members, finders))
    if options.destination is None:
        return values
    stored = [value or b"" for value in values]
    view.count_bytes(sum(map(len, stored)))  # GET can repeat a large member, and each page gets a copy
    result = ListValue(view, client.key(options.destination), is_new=True)
    result.push(True, stored)
    result.save()
    return len(values)


def _ranks(client: RedisClient, view: View, options: _SortOptions, members: Sequence[bytes]) -> dict[bytes, Any]:
    weights = zip(members, each(_finder(client, view, options.by), members), strict=True)
    if options.is_alpha:
        return {member: b"" if weight is None else b"." + weight for member, weight in weights}
    error = "ERR One or more scores can't be converted into double"
    return {member: double(weight or b"0", error) for member, weight in weights}


def _parse(words: Sequence[bytes], may_store: bool) -> _SortOptions:
    options, gets, place = _SortOptions(), [], 0
    while place < len(words):
        name, rest = words[place].upper(), words[place + 1 : place + 3]
        if name in (b"ASC", b"DESC"):
            options = options._replace(is_descending=name == b"DESC")
        elif name == b"ALPHA":
            options = options._replace(is_alpha=True)
        elif name == b"LIMIT" and len(rest) == 2:
            options, place = options._replace(offset=integer(rest[0]), limit=integer(rest[1])), place + 2
        elif name == b"BY" and rest:  # without a star, nothing is sorted
            options, place = options._replace(by=rest[0] if b"*" in rest[0] else b""), place + 1
        elif name == b"GET" and rest:
            gets.append(rest[0])
            place += 1
        elif name == b"STORE" and rest and may_store:
            options, place = options._replace(destination=rest[0]), place + 1
        else:
            raise RedisError(SYNTAX)
        place += 1
    return options._replace(gets=gets)


def _finder(client: RedisClient, view: View, pattern: bytes) -> Callable[[bytes], bytes | None]:
    """Return a function that looks up ``key*`` or ``key*->field`` for a member. ``#`` returns the member itself."""
    before, star, after = pattern.partition(b"*")
    end, _, field = after.partition(b"->")

    def find(member: bytes) -> bytes | None:
        if not star or len(pattern) - len(field) + len(member) > KEY_BYTES_MAX:
            return member if pattern == b"#" else None
        key = client.key(before + member + (end if field else after))
        if size_of(key) > KEY_BYTES_MAX or type_(view, key) != (HASH if field else STRING):
            return None
        return hget(view, key, field) if field else get(view, key)

    return find


COMMANDS: Final[dict[bytes, Command]] = {
    b"sort": Command(partial(sort, True), -2, None),
    b"sort_ro": Command(partial(sort, False), -2, None),
}
