"""The commands on sorted sets (https://redis.io/docs/latest/commands/?group=sorted-set).

A sorted set consists of two trees. One maps members to scores, and the other is keyed by score and member. A score is
stored as eight bytes that sort in numeric order.
"""

import math
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any, Final

from twisted_kv.errors import ValueTooLarge
from twisted_kv.listeners.redis.arguments import NOT_POSITIVE, at_least, double, integer, positions, timeout_of
from twisted_kv.listeners.redis.commands import set_commands as sets
from twisted_kv.listeners.redis.commands.containers import (
    Container,
    check_count,
    count_to_sample,
    entries_of,
    pop_from_first,
    scan,
)
from twisted_kv.listeners.redis.commands.key_commands import type_
from twisted_kv.listeners.redis.execution.jobs import (
    ALL_BUT_LAST,
    TWO_KEYS,
    Blocked,
    Command,
    Divisible,
    first_of,
    spend,
)
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import SYNTAX, RedisError, Reply, Shaped
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import Item, name_of
from twisted_kv.state_machine.redis_values.tree import TreeNode, each

ZSET: Final = "zset"
RANK: Final = b"BYRANK"
SCORE: Final = b"BYSCORE"
LEX: Final = b"BYLEX"
REMOVAL_BYTES: Final = 320
"""The temporary memory needed to remove one member."""

_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
_AGGREGATES: Final[Mapping[bytes, Callable[[float, float], float]]] = {
    b"SUM": lambda one, other: _or_zero(one + other),
    b"MIN": min,
    b"MAX": max,
}

Scored = list[tuple[bytes, float]]
"""Members with their scores."""
Bounds = Callable[["SortedSet"], tuple[int, int]]
"""Returns the start and the stop of a range in a sorted set."""


def pack(score: float) -> bytes:
    """Return the stored form of a score.

    >>> pack(-math.inf) < pack(-1.5) < pack(-0.0) == pack(0.0) < pack(1e-9), unpack(pack(-1.5))
    (True, -1.5)
    """
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0))
    return (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(8)


def unpack(stored: bytes) -> float:
    """Decode the score in the first eight bytes."""
    bits = int.from_bytes(stored[:8])
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(8))[0]
    return score


class SortedSet(Container):
    """The sorted set at a key.

    Attributes:
        order: the tree whose keys are score and member.
    """

    def __init__(self, view: View, key: str, is_new: bool = False) -> None:
        super().__init__(view, key, ZSET, is_new)
        self.order = self.open_tree(1)

    def scores(self, members: Sequence[bytes]) -> list[float | None]:
        """Return the score of each member; None for an absent one."""
        return [None if stored is None else unpack(stored) for stored in self.get_all(members)]

    def between(self, start: int, stop: int) -> Scored:
        """Return the members and scores in a range of positions."""
        return [(key[8:], unpack(key)) for key in entries_of(self.order, start, stop)[0]]

    def update(self, changes: Mapping[bytes, bytes | None]) -> dict[bytes, bytes]:
        old = super().update(changes)
        removed = {stored + member: None for member, stored in old.items()}
        added = {stored + member: b"" for member, stored in changes.items() if stored is not None}
        self.order = self.order.update({**removed, **added}, removed)
        return old

    def remove_between(self, start: int, stop: int) -> int:
        """Remove the members in a range of positions, and save the set. Return the number removed."""
        count, settings = stop - start, self._view.settings
        if count <= 0:
            return 0
        if len(self) - count < min(count, settings.copied_max):
            kept = chain(*each(lambda ends: self.between(*ends), ((0, start), (stop, len(self)))))
            self.item = self.item and Item(b"", self.item.deadline)
            self.tree = self.order = self.open_tree(0)
            self.change(dict(kept))
            return count
        if count > settings.removed_max:
            raise ValueTooLarge(
                f"in a MULTI or a script, a command can remove {settings.removed_max} members of a sorted set, "
                f"and this one has {count}; send it by itself"
            )
        self._view.check_size(count * REMOVAL_BYTES)
        spend(count)
        members = dict.fromkeys([key[8:] for key in self.order.slice(start, stop)[0]])
        self.tree, self.order = self.tree.update(members, members), self.order.splice(start, stop)
        self.save()
        return count

    def roots(self) -> tuple[TreeNode, ...]:
        return self.tree.root, self.order.root

    def change(self, scores: Mapping[bytes, float]) -> None:
        """Set the scores of these members, and save the set."""
        self.update({member: pack(score) for member, score in scores.items()})
        self.save()


def zadd(view: View, key: str, *words: bytes) -> Reply:
    """ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member…"""
    options, words = leading_options(words, (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
    if not words or len(words) % 2:
        raise RedisError(SYNTAX)
    if {b"NX", b"XX"} <= options:
        raise RedisError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise RedisError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and len(words) > 2:
        raise RedisError("ERR INCR option supports a single increment-element pair")
    return add(view, key, [*zip(words[1::2], map(double, words[::2]), strict=True)], options)


def leading_options(words: tuple[bytes, ...], known: Sequence[bytes]) -> tuple[set[bytes], tuple[bytes, ...]]:
    """Split arguments into the leading options and the rest."""
    count = 0
    while count < len(words) and words[count].upper() in known:
        count += 1
    return {*map(bytes.upper, words[:count])}, words[count:]


def add(view: View, key: str, given: Scored, options: set[bytes]) -> Reply:
    """Execute ZADD with already parsed arguments."""
    zset, members = SortedSet(view, key), [member for member, _ in given]
    present = dict(zip(members, zset.scores(members), strict=True))
    changes: dict[bytes, float] = {}
    count, result = 0, None
    for member, score in given:
        old = present[member]
        if (b"XX" if old is None else b"NX") in options:
            continue
        if old is not None:
            score += old if b"INCR" in options else 0
            if math.isnan(score):
                raise RedisError("ERR resulting score is not a number (NaN)")
            if (b"GT" in options and score <= old) or (b"LT" in options and score >= old):
                continue
        result = score
        if score != old:
            if old is None or b"CH" in options:
                count += 1
            present[member] = changes[member] = score
    if changes:
        zset.change(changes)
    return result if b"INCR" in options else count


def zrem(view: View, key: str, *members: bytes) -> Reply:
    """ZREM key member…"""
    return SortedSet(view, key).remove(members)


def zrank(is_reverse: bool, view: View, key: str, member: bytes) -> Reply:
    """ZRANK and ZREVRANK key member"""
    zset = SortedSet(view, key)
    stored = zset.tree.get(member)
    if stored is None:
        return None
    rank = zset.order.rank(stored + member)
    return len(zset) - 1 - rank if is_reverse else rank


def zrandmember(view: View, key: str, *words: bytes) -> Reply:
    """ZRANDMEMBER key [count [WITHSCORES]]"""
    count = count_to_sample(words, b"WITHSCORES") if words else 1
    members, scores = SortedSet(view, key).sample(count)
    if not words:
        return members[0] if members else None
    return _reply([*zip(members, map(unpack, scores), strict=True)], len(words) > 1)


# ── ranges ─────────────────────────────────────────────────────────────────────────────────────────


def count_range(by: bytes, view: View, key: str, lowest: bytes, highest: bytes) -> Reply:
    """ZCOUNT and ZLEXCOUNT key lowest highest"""
    start, stop = _bounds(by, lowest, highest)(SortedSet(view, key))
    return stop - start


@dataclass(frozen=True)
class RangeRemoval(Divisible):
    """ZREMRANGEBYRANK, ZREMRANGEBYSCORE and ZREMRANGEBYLEX key lowest highest

    Each member is also removed from the tree of members, so a large range can be too much for one transaction.

    Attributes:
        part_max: the maximum number of members that one transaction removes, or 0 if the command is not split.
        removed, left: the number of members that earlier parts removed, and the number that remain in the range.
        ends: the keys in ``order`` of the first and last remaining member.
    """

    by: bytes
    part_max: int = 0
    removed: int = 0
    left: int = 0
    ends: tuple[bytes, bytes] = (b"", b"")

    def __call__(self, view: View, *arguments: Any) -> Reply:
        key, lowest, highest = arguments
        bounds, zset = _bounds(self.by, lowest, highest), SortedSet(view, key)
        if self.removed:
            start, stop = each(zset.order.rank, (self.ends[0], self.ends[1] + b"\0"))
            stop = min(stop, start + self.left)
        else:
            start, stop = bounds(zset)
        end = min(stop, start + (self.part_max or stop))
        ends = each(lambda place: zset.order.slice(place, place + 1)[0][0], (end, stop - 1)) if end < stop else None
        removed = self.removed + zset.remove_between(start, end)
        return removed if ends is None else replace(self, removed=removed, left=stop - end, ends=(ends[0], ends[1]))

    def smaller(self, settings: RedisSettings) -> Divisible | None:
        part_max = self.part_max // 4 if self.part_max else max(1, settings.removed_max // 16)
        return replace(self, part_max=part_max) if part_max else None


def zrange(fixed: tuple[bytes, bool] | None, view: View, key: str, *words: bytes) -> Reply:
    """ZRANGE key first last [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES], and its older forms.

    Args:
        fixed: the range type and direction that an older form of the command implies, or None for ZRANGE.
    """
    return _reply(*_select(fixed, view, key, words, allows_scores=True))


def zrangestore(view: View, destination: str, key: str, *words: bytes) -> Reply:
    """ZRANGESTORE destination key first last [BYSCORE | BYLEX] [REV] [LIMIT offset count]"""
    return store(view, destination, _select(None, view, key, words, allows_scores=False)[0])


def store(view: View, destination: str, scored: Scored) -> int:
    """Replace a key's value with a new sorted set, and return the set's size."""
    SortedSet(view, destination, is_new=True).change(dict(scored))
    return len(scored)


def _select(
    fixed: tuple[bytes, bool] | None, view: View, key: str, words: Sequence[bytes], allows_scores: bool
) -> tuple[Scored, bool]:
    """Return the members of a range, and whether their scores are wanted."""
    by, is_reverse = fixed or (RANK, False)
    offset, count, has_scores, place = 0, -1, False, 2
    while place < len(words):
        option = words[place].upper()
        if option == b"WITHSCORES" and allows_scores:
            has_scores = True
        elif option == b"LIMIT" and place + 2 < len(words):
            offset, count, place = integer(words[place + 1]), integer(words[place + 2]), place + 2
        elif option == b"REV" and not fixed and not is_reverse:
            is_reverse = True
        elif option in (SCORE, LEX) and not fixed and by == RANK:
            by = option
        else:
            raise RedisError(SYNTAX)
        place += 1
    if by == RANK and count != -1:
        raise RedisError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if by == LEX and has_scores:
        raise RedisError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    bounds = _bounds(by, *(words[1::-1] if is_reverse and by != RANK else words[:2]))
    zset = SortedSet(view, key)
    start, stop = bounds(zset)
    if by == RANK:
        start, stop = (len(zset) - stop, len(zset) - start) if is_reverse else (start, stop)
    elif offset < 0:
        stop = start
    elif is_reverse:
        start, stop = start if count < 0 else max(start, stop - offset - count), stop - offset
    else:
        start, stop = start + offset, stop if count < 0 else min(stop, start + offset + count)
    return zset.between(start, stop)[:: -1 if is_reverse else 1], has_scores


def _bounds(by: bytes, lowest: bytes, highest: bytes) -> Bounds:
    if by == RANK:
        first, last = integer(lowest), integer(highest)
        return lambda zset: positions(first, last, len(zset))
    key_at = _key_at_score if by == SCORE else _key_at_member
    keys = key_at(lowest, False), key_at(highest, True)

    def find(zset: SortedSet) -> tuple[int, int]:
        # A range of members is defined only if all scores are equal. Then both trees have the same order.
        tree = zset.order if by == SCORE else zset.tree
        start, stop = each(lambda key: len(zset) if key is None else tree.rank(key), keys)
        return start, max(start, stop)

    return find


def _key_at_score(word: bytes, is_highest: bool) -> bytes | None:
    """Convert a score bound to a key of ``order``: the range's first key, or the first key after the range."""
    stored = pack(double(word.removeprefix(b"(") or b"0", "ERR min or max is not a float"))
    return (int.from_bytes(stored) + (is_highest != word.startswith(b"("))).to_bytes(8)


def _key_at_member(word: bytes, is_highest: bool) -> bytes | None:
    """Convert a lexicographic bound to the range's first member, or the first after it. None means infinity."""
    if word in (b"-", b"+"):
        return b"" if word == b"-" else None
    if word[:1] not in (b"(", b"["):
        raise RedisError("ERR min or max not valid string range item")
    return word[1:] + (b"\0" if is_highest != word.startswith(b"(") else b"")


# ── pops ───────────────────────────────────────────────────────────────────────────────────────────


def zpop(is_highest: bool, view: View, key: str, *words: bytes) -> Reply:
    """ZPOPMIN and ZPOPMAX key [count]"""
    if len(words) > 1:
        raise RedisError(SYNTAX)
    popped = _pop(view, key, is_highest, at_least(0, words[0], NOT_POSITIVE) if words else 1)
    return Shaped("pairs", [word for pair in popped for word in pair]) if words else popped[0] if popped else []


def blocking_pop(is_highest: bool, view: View, *words: Any) -> Reply:
    """BZPOPMIN and BZPOPMAX key… timeout"""

    def take(view: View, key: str) -> Reply:
        return [name_of(key), *_pop(view, key, is_highest, 1)[0]]

    return first_of(view, Blocked(words[:-1], ZSET, take, timeout_of(words[-1])))


def _pop(view: View, key: str, is_highest: bool, count: int) -> list[list[Reply]]:
    zset = SortedSet(view, key)
    scored = zset.between(max(0, len(zset) - count), len(zset))[::-1] if is_highest else zset.between(0, count)
    if zset.remove([member for member, _ in scored]):
        view.note_pop(key, zset.item, partial(_put_back, key, dict(scored)))
    return [[*pair] for pair in scored]


def _put_back(key: str, scores: Mapping[bytes, float], view: View) -> None:
    """A member that was added again meanwhile keeps its new score."""
    zset = SortedSet(view, key)
    present = zset.scores([*scores])
    zset.change({member: scores[member] for member, score in zip(scores, present, strict=True) if score is None})


# ── several keys ───────────────────────────────────────────────────────────────────────────────────


def combine(name: str, client: RedisClient, view: View, *words: bytes) -> Reply:
    """ZUNION, ZINTER and ZDIFF, each also with STORE and a destination first, and ZINTERCARD.

    The arguments are: count key… [WEIGHTS weight…] [AGGREGATE SUM | MIN | MAX] [WITHSCORES] [LIMIT number]
    """
    stores = name.endswith("store")
    count, rest = integer(words[stores]), words[stores + 1 :]
    if count < 1:
        raise RedisError(f"ERR at least 1 input key is needed for '{name}' command")
    if count > len(rest):
        raise RedisError(SYNTAX)
    keys = [client.key(word) for word in rest[:count]]
    view.require(keys)
    inputs = [Container(view, key, sets.SET if type_(view, key) == sets.SET else ZSET) for key in keys]
    if name == "zintercard":
        limit, size = sets.limit_in(rest[count:]), len(sets.intersection(inputs))
        return min(size, limit or size)
    weights, aggregate, has_scores = _combination_options(name, count, rest[count:])
    combination = sets.union if "union" in name else sets.intersection if "inter" in name else sets.difference
    members = combination(inputs)
    if combination is sets.difference:
        inputs, weights = inputs[:1], weights[:1]
    elif combination is sets.intersection:
        check_count(len(members) * (count - len({*keys})))  # a key that is named again adds its scores again
    scores: dict[bytes, float] = {}
    # The smallest first, as in Redis: the order matters for rounding and for infinities.
    for container, weight in sorted(zip(inputs, weights, strict=True), key=lambda pair: len(pair[0])):
        found = container.entries() if combination is sets.union else (members, container.get_all(members))
        for member, stored in zip(*found, strict=True):
            if stored is not None:
                score = weight * (unpack(stored) if stored else 1.0)
                # 0 times infinity counts as 0, except in the later sets of an intersection: Redis aggregates it there.
                score = _or_zero(score) if combination is sets.union else score
                scores[member] = aggregate(scores[member], score) if member in scores else _or_zero(score)
    if stores:
        return store(view, client.key(words[0]), [*scores.items()])
    return _reply([(member, scores[member]) for member in sorted(sorted(scores), key=scores.__getitem__)], has_scores)


def _combination_options(
    name: str, count: int, words: Sequence[bytes]
) -> tuple[list[float], Callable[[float, float], float], bool]:
    weights, aggregate, has_scores, place = [1.0] * count, _AGGREGATES[b"SUM"], False, 0
    while place < len(words):
        option = words[place].upper()
        rest = words[place + 1 : place + 1 + (count if option == b"WEIGHTS" else 1)]
        if option == b"WEIGHTS" and "diff" not in name and len(rest) == count:
            weights, place = [double(word, "ERR weight value is not a float") for word in rest], place + count
        elif option == b"AGGREGATE" and "diff" not in name and rest and rest[0].upper() in _AGGREGATES:
            aggregate, place = _AGGREGATES[rest[0].upper()], place + 1
        elif option == b"WITHSCORES" and not name.endswith("store"):
            has_scores = True
        else:
            raise RedisError(SYNTAX)
        place += 1
    return weights, aggregate, has_scores


def _or_zero(score: float) -> float:
    return 0.0 if math.isnan(score) else score


def _reply(scored: Scored, has_scores: bool) -> Reply:
    return Shaped("pairs", [word for pair in scored for word in pair]) if has_scores else [name for name, _ in scored]


COMMANDS: Final[dict[bytes, Command]] = {
    b"zadd": Command(zadd, -4),
    b"zincrby": Command(lambda view, key, *words: zadd(view, key, b"INCR", *words), 4),
    b"zrem": Command(zrem, -3),
    b"zcard": Command(lambda view, key: len(SortedSet(view, key)), 2),
    b"zscore": Command(lambda view, key, member: SortedSet(view, key).scores([member])[0], 3),
    b"zmscore": Command(lambda view, key, *members: SortedSet(view, key).scores(members), -3),
    b"zrank": Command(partial(zrank, False), 3),
    b"zrevrank": Command(partial(zrank, True), 3),
    b"zrandmember": Command(zrandmember, -2),
    b"zscan": Command(partial(scan, ZSET, lambda stored: b"%.17g" % unpack(stored)), -3, None),
    b"zcount": Command(partial(count_range, SCORE), 4),
    b"zlexcount": Command(partial(count_range, LEX), 4),
    b"zremrangebyrank": Command(RangeRemoval(RANK), 4),
    b"zremrangebyscore": Command(RangeRemoval(SCORE), 4),
    b"zremrangebylex": Command(RangeRemoval(LEX), 4),
    b"zrange": Command(partial(zrange, None), -4),
    b"zrevrange": Command(partial(zrange, (RANK, True)), -4),
    b"zrangebyscore": Command(partial(zrange, (SCORE, False)), -4),
    b"zrevrangebyscore": Command(partial(zrange, (SCORE, True)), -4),
    b"zrangebylex": Command(partial(zrange, (LEX, False)), -4),
    b"zrevrangebylex": Command(partial(zrange, (LEX, True)), -4),
    b"zrangestore": Command(zrangestore, -5, TWO_KEYS),
    b"zpopmin": Command(partial(zpop, False), -2),
    b"zpopmax": Command(partial(zpop, True), -2),
    b"zmpop": Command(partial(pop_from_first, ZSET, (b"MIN", b"MAX"), _pop, False), -4, None),
    b"bzpopmin": Command(partial(blocking_pop, False), -3, ALL_BUT_LAST, can_block=True),
    b"bzpopmax": Command(partial(blocking_pop, True), -3, ALL_BUT_LAST, can_block=True),
    b"bzmpop": Command(partial(pop_from_first, ZSET, (b"MIN", b"MAX"), _pop, True), -5, None, can_block=True),
    **{
        name.encode(): Command(partial(combine, name), -3, None) for name in ("zunion", "zinter", "zdiff", "zintercard")
    },
    **{
        name.encode(): Command(partial(combine, name), -4, None)
        for name in ("zunionstore", "zinterstore", "zdiffstore")
    },
}
