"""The commands on sets (https://redis.io/docs/latest/commands/?group=set). A set is a tree with empty values."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from twisted_kv.listeners.redis.arguments import NOT_POSITIVE, at_least, to_integer
from twisted_kv.listeners.redis.commands.containers import Container, check_count, count_to_sample, counted_keys, scan
from twisted_kv.listeners.redis.execution.jobs import ALL_KEYS, TWO_KEYS, Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import SYNTAX, RedisError, Reply, Shaped
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.tree import each

SET: Final = "set"
NUMBERS_MAX: Final = 512
"""Redis returns a set of up to this many integers in numeric order, and some programs rely on that."""

Combination = Callable[[Sequence[Container]], list[bytes]]


def sadd(view: View, key: str, *members: bytes) -> int:
    """SADD key member…"""
    container, values = Container(view, key, SET), dict.fromkeys(members, b"")
    added = len(values) - len(container.update(values))
    if added:
        container.save()
    return added


def smismember(view: View, key: str, *members: bytes) -> list[int]:
    """SMISMEMBER key member…"""
    return [int(value is not None) for value in Container(view, key, SET).get_all(members)]


def smove(view: View, key: str, other: str, member: bytes) -> Reply:
    """SMOVE key other member"""
    view.require((key, other))
    source = Container(view, key, SET)
    if not source:
        return 0
    view.get(other, SET)
    is_present = member in source.update({member: None})
    if is_present and other != key:
        sadd(view, other, member)
        source.save()
    return int(is_present)


def spop(view: View, key: str, *words: bytes) -> Reply:
    """SPOP key [count]"""
    if len(words) > 1:
        raise RedisError(SYNTAX)
    count = at_least(0, words[0], NOT_POSITIVE) if words else 1
    container = Container(view, key, SET)
    members = container.sample(count)[0]
    if container.remove(members):
        view.note_pop(key, container.item, lambda later: sadd(later, key, *members))
    return Shaped("set", members) if words else members[0] if members else None


def srandmember(view: View, key: str, *words: bytes) -> Reply:
    """SRANDMEMBER key [count]"""
    if len(words) > 1:
        raise RedisError(SYNTAX)
    count = count_to_sample(words, b"") if words else 1
    members = Container(view, key, SET).sample(count)[0]
    return members if words else members[0] if members else None


def combine(combination: Combination, view: View, *keys: str) -> Reply:
    """SMEMBERS, SUNION, SINTER and SDIFF key…"""
    members = combination(_open_all(view, keys))
    if len(members) <= NUMBERS_MAX and all(to_integer(member) is not None for member in members):
        members.sort(key=int)
    return Shaped("set", members)


def store(combination: Combination, view: View, destination: str, *keys: str) -> Reply:
    """SUNIONSTORE, SINTERSTORE and SDIFFSTORE destination key…"""
    members, result = combination(_open_all(view, keys)), Container(view, destination, SET, is_new=True)
    result.update(dict.fromkeys(members, b""))
    result.save()
    return len(members)


def sintercard(client: RedisClient, view: View, *words: bytes) -> Reply:
    """SINTERCARD count key… [LIMIT number]"""
    keys, options = counted_keys(client, words, "ERR Number of keys can't be greater than number of args")
    limit = limit_in(options)
    count = len(intersection(_open_all(view, keys)))
    return min(count, limit or count)


def limit_in(options: Sequence[bytes]) -> int:
    """Parse the options [LIMIT number], and return the limit, or 0 for no limit."""
    limit = 0
    for place in range(0, len(options), 2):
        if options[place].upper() != b"LIMIT" or place + 1 == len(options):
            raise RedisError(SYNTAX)
        limit = at_least(0, options[place + 1], "ERR LIMIT can't be negative")
    return limit


def union(containers: Sequence[Container]) -> list[bytes]:
    """Return the members that are in any of the collections."""
    check_count(sum(map(len, containers)))
    return [*dict.fromkeys([member for members, _ in each(Container.entries, containers) for member in members])]


def intersection(containers: Sequence[Container]) -> list[bytes]:
    """Return the members that all of the collections have."""
    smallest, *others = sorted(containers, key=len)
    members = smallest.entries()[0]
    for container in _distinct(others):
        members = _present(members, container)
    return members


def difference(containers: Sequence[Container]) -> list[bytes]:
    """Return the members that only the first of the collections has."""
    members = dict.fromkeys(containers[0].entries()[0])
    for container in _distinct(containers[1:]):
        for member in container.entries()[0] if len(container) < len(members) else _present([*members], container):
            members.pop(member, None)
    return [*members]


def _distinct(containers: Iterable[Container]) -> Iterable[Container]:
    return {container.key: container for container in containers}.values()


def _present(members: list[bytes], container: Container) -> list[bytes]:
    return [member for member, value in zip(members, container.get_all(members), strict=True) if value is not None]


def _open_all(view: View, keys: Sequence[str]) -> list[Container]:
    view.require(keys)
    return [Container(view, key, SET) for key in keys]


COMMANDS: Final[dict[bytes, Command]] = {
    b"sadd": Command(sadd, -3),
    b"srem": Command(lambda view, key, *members: Container(view, key, SET).remove(members), -3),
    b"scard": Command(lambda view, key: len(Container(view, key, SET)), 2),
    b"sismember": Command(lambda view, key, member: smismember(view, key, member)[0], 3),
    b"smismember": Command(smismember, -3),
    b"smembers": Command(partial(combine, union), 2),
    b"smove": Command(smove, 4, TWO_KEYS),
    b"spop": Command(spop, -2),
    b"srandmember": Command(srandmember, -2),
    b"sunion": Command(partial(combine, union), -2, ALL_KEYS),
    b"sinter": Command(partial(combine, intersection), -2, ALL_KEYS),
    b"sdiff": Command(partial(combine, difference), -2, ALL_KEYS),
    b"sunionstore": Command(partial(store, union), -3, ALL_KEYS),
    b"sinterstore": Command(partial(store, intersection), -3, ALL_KEYS),
    b"sdiffstore": Command(partial(store, difference), -3, ALL_KEYS),
    b"sintercard": Command(sintercard, -3, None),
    b"sscan": Command(partial(scan, SET, None), -3, None),
}
