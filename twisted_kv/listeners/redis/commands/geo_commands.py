"""The geospatial commands (https://redis.io/docs/latest/commands/?group=geo).

Places are the members of a sorted set. A score has 52 bits, which alternate between the longitude and the latitude (a
geohash). So the scores of all places in a cell of any size are one range.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from twisted_kv.listeners.redis.arguments import NOT_FLOAT, double, integer
from twisted_kv.listeners.redis.commands.containers import check_count
from twisted_kv.listeners.redis.commands.sorted_set_commands import Scored, SortedSet, add, leading_options, pack, store
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import NO_ARRAY, SYNTAX, RedisError, Reply
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.tree import each

LATITUDE_MAX: Final = 85.05112878
EARTH_RADIUS_METERS: Final = 6372797.560856
BITS: Final = 26
"""The number of bits in each coordinate."""

_UNITS: Final = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
_LETTERS: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"
_FLAGS: Final = (b"WITHDIST", b"WITHHASH", b"WITHCOORD", b"ANY")

Place = tuple[float, float]
"""Longitude and latitude, in degrees."""


def geoadd(view: View, key: str, *words: bytes) -> Reply:
    """GEOADD key [NX | XX] [CH] longitude latitude member…"""
    options, words = leading_options(words, (b"NX", b"XX", b"CH"))
    if not words or len(words) % 3 or {b"NX", b"XX"} <= options:
        raise RedisError(SYNTAX)
    scores = [float(_hash(_place(*words[at : at + 2]))) for at in range(0, len(words), 3)]
    return add(view, key, [*zip(words[2::3], scores, strict=True)], options)


def geopos(view: View, key: str, *members: bytes) -> Reply:
    """GEOPOS key member…"""
    return [NO_ARRAY if place is None else _shown(place) for place in _places(view, key, members)]


def geohash(view: View, key: str, *members: bytes) -> Reply:
    """GEOHASH key member…. Returns standard geohashes, whose latitude range extends to the poles."""
    hashes = [place and _hash(place, 90.0) for place in _places(view, key, members)]
    return [
        None if bits is None else bytes([_LETTERS[bits >> shift & 31] for shift in range(47, 0, -5)]) + b"0"
        for bits in hashes
    ]


def geodist(view: View, key: str, one: bytes, other: bytes, *words: bytes) -> Reply:
    """GEODIST key member member [unit]"""
    if len(words) > 1:
        raise RedisError(SYNTAX)
    unit = _unit(words[0]) if words else 1.0
    first, second = _places(view, key, (one, other))
    return first and second and b"%.4f" % (_distance(first, second) / unit)


@dataclass
class _Search:
    """The options of a search. ``size``: a radius, or a width and a height, in meters."""

    center: Place | bytes | None = None
    size: list[float] = field(default_factory=list)
    unit: float = 1.0
    flags: set[bytes] = field(default_factory=set)
    order: bytes = b""
    count: int = 0
    destination: bytes | None = None
    allows_repeats: bool = True


def geosearch(client: RedisClient, view: View, name: bytes, *words: bytes) -> Reply:
    """GEOSEARCH key FROMMEMBER… | FROMLONLAT… BYRADIUS… | BYBOX… [ASC | DESC] [COUNT number [ANY]] [WITH…]"""
    return _search(client, view, name, words, _Search())


def geosearchstore(client: RedisClient, view: View, destination: bytes, name: bytes, *words: bytes) -> Reply:
    """GEOSEARCHSTORE destination key option… [STOREDIST]"""
    return _search(client, view, name, words, _Search(destination=destination))


def georadius(origin: bytes, may_store: bool, client: RedisClient, view: View, name: bytes, *words: bytes) -> Reply:
    """GEORADIUS and GEORADIUSBYMEMBER key center radius unit option… [STORE key | STOREDIST key]"""
    length = 2 if origin == b"FROMLONLAT" else 1
    words = (origin, *words[:length], b"BYRADIUS", *words[length:])
    return _search(
        client, view, name, words, _Search(allows_repeats=False), (b"STORE", b"STOREDIST") if may_store else ()
    )


def _parse(words: Sequence[bytes], search: _Search, storing_options: Sequence[bytes]) -> _Search:
    place, chosen = 0, set[bytes]()
    while place < len(words):
        name, rest, used = words[place].upper(), words[place + 1 : place + 4], 0
        # GEOSEARCH accepts a repeated center or shape of the same kind, and uses the last. go-redis sends each twice.
        is_repeated = name in chosen and search.allows_repeats
        chosen.add(name)
        if name in storing_options and rest:
            search.destination, search.flags, used = rest[0], search.flags - {b"STOREDIST"} | {name}, 1
        elif name in _FLAGS or (name == b"STOREDIST" and search.destination is not None):
            search.flags.add(name)
        elif name in (b"ASC", b"DESC"):
            search.order = name
        elif name == b"COUNT" and rest:
            search.count, used = integer(rest[0]), 1
            if search.count < 1:
                raise RedisError("ERR COUNT must be > 0")
        elif name == b"FROMMEMBER" and rest and (search.center is None or is_repeated):
            search.center, used = rest[0], 1
        elif name == b"FROMLONLAT" and len(rest) > 1 and (search.center is None or is_repeated):
            search.center, used = _place(*rest[:2]), 2
        elif len(rest) >= (used := {b"BYRADIUS": 2, b"BYBOX": 3}.get(name, len(words))) and (
            not search.size or is_repeated
        ):
            what = "radius" if used == 2 else "height or width"
            sizes = [double(word, "ERR need numeric radius" if used == 2 else NOT_FLOAT) for word in rest[: used - 1]]
            if min(sizes) < 0:
                raise RedisError(f"ERR {what} cannot be negative")
            search.unit = _unit(rest[used - 1])
            search.size = [size * search.unit for size in sizes]
        else:
            raise RedisError(SYNTAX)
        place += 1 + used
    if search.destination is not None and any(flag.startswith(b"WITH") for flag in search.flags):
        raise RedisError("ERR STORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
    if search.center is None or not search.size:
        raise RedisError("ERR a search needs FROMMEMBER or FROMLONLAT, and BYRADIUS or BYBOX")
    if b"ANY" in search.flags and not search.count:
        raise RedisError("ERR the ANY argument requires COUNT argument")
    return search


def _search(
    client: RedisClient,
    view: View,
    name: bytes,
    words: Sequence[bytes],
    search: _Search,
    storing_options: Sequence[bytes] = (),
) -> Reply:
    zset = SortedSet(view, client.key(name))
    center = _parse(words, search, storing_options).center
    if isinstance(center, bytes):
        (center,) = _places(view, client.key(name), [center])
        if center is None and zset:
            raise RedisError("ERR could not decode requested zset member")
    found: list[tuple[float, bytes, float]] = []
    for member, score in [] if center is None else _candidates(zset, center, search.size):
        assert center is not None
        if _is_within(center, place := _center_of(score), search.size):
            found.append((_distance(center, place) / search.unit, member, score))
    found = found[: search.count] if b"ANY" in search.flags else found
    if search.order or (search.count and b"ANY" not in search.flags):
        found.sort(reverse=search.order == b"DESC")
    found = found[: search.count or None]
    if search.destination is not None:
        scored = [(member, distance if b"STOREDIST" in search.flags else score) for distance, member, score in found]
        return store(view, client.key(search.destination), scored)
    replies = []
    for distance, member, score in found:
        facts = zip(_FLAGS, (b"%.4f" % distance, int(score), _shown(_center_of(score))), strict=False)
        wanted = [fact for flag, fact in facts if flag in search.flags]
        replies.append([member, *wanted] if wanted else member)
    return replies


def _candidates(zset: SortedSet, center: Place, size: Sequence[float]) -> Scored:
    """Return the members in the grid cells that cover a search area."""
    # No point of the area is further from its center than this angle.
    reach = min(180.0, math.degrees((size[0] if len(size) == 1 else sum(size) / 2) / EARTH_RADIUS_METERS))
    widest = abs(center[1]) + reach
    reach_east = 180.0 if widest >= 90 else min(180.0, reach / math.cos(math.radians(widest)))
    bits = max(1, min(BITS, int(math.log2(360 / max(reach_east, 1e-9)))))
    west, south = _cell((center[0] - reach_east, max(-LATITUDE_MAX, center[1] - reach)), bits)
    east, north = _cell((center[0] + reach_east, min(LATITUDE_MAX, center[1] + reach)), bits)
    columns = {column % (1 << bits) for column in range(west, east + 1)}
    cells = sorted([_interleave(column, row) for column in columns for row in range(south, north + 1)])
    ends = [pack(float(cell + after << 2 * (BITS - bits))) for cell in cells for after in (0, 1)]
    ranks = each(zset.order.rank, ends)
    check_count(sum(ranks[1::2]) - sum(ranks[::2]))
    ranges = each(lambda at: zset.between(*ranks[at : at + 2]), range(0, len(ranks), 2))
    return [pair for scored in ranges for pair in scored]


def _is_within(center: Place, place: Place, size: Sequence[float]) -> bool:
    if len(size) == 1:
        return _distance(center, place) <= size[0]
    corner = center[0], place[1]
    return _distance(corner, place) <= size[0] / 2 and _distance(corner, center) <= size[1] / 2


def _distance(one: Place, other: Place) -> float:
    """Return the distance between two places in meters, by the haversine formula."""
    (east, north), (other_east, other_north) = map(math.radians, one), map(math.radians, other)
    along, across = math.sin((other_north - north) / 2), math.sin((other_east - east) / 2)
    haversine = along * along + math.cos(north) * math.cos(other_north) * across * across
    return 2 * EARTH_RADIUS_METERS * math.asin(min(1.0, math.sqrt(haversine)))


def _place(longitude: bytes, latitude: bytes) -> Place:
    place = double(longitude), double(latitude)
    if abs(place[0]) > 180 or abs(place[1]) > LATITUDE_MAX:
        raise RedisError(f"ERR invalid longitude,latitude pair {place[0]:f},{place[1]:f}")
    return place


def _places(view: View, key: str, members: Sequence[bytes]) -> list[Place | None]:
    return [None if score is None else _center_of(score) for score in SortedSet(view, key).scores(members)]


def _unit(word: bytes) -> float:
    if word.lower() not in _UNITS:
        raise RedisError("ERR unsupported unit provided. please use M, KM, FT, MI")
    return _UNITS[word.lower()]


def _shown(place: Place) -> list[bytes]:
    return [(b"%.17f" % degrees).rstrip(b"0").rstrip(b".") for degrees in place]


def _cell(place: Place, bits: int, latitude_max: float = LATITUDE_MAX) -> tuple[int, int]:
    """Return the column and row of the grid cell containing a place, in a grid of ``2**bits`` by ``2**bits``."""
    column, row = (place[0] + 180) / 360, (place[1] + latitude_max) / (2 * latitude_max)
    return math.floor(column * (1 << bits)), min(int(row * (1 << bits)), (1 << bits) - 1)


def _interleave(column: int, row: int) -> int:
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)


def _hash(place: Place, latitude_max: float = LATITUDE_MAX) -> int:
    column, row = _cell(place, BITS, latitude_max)
    return _interleave(min(column, (1 << BITS) - 1), row)


def _center_of(score: float) -> Place:
    digits = f"{int(max(0.0, min(score, 4.0**BITS - 1))):0{2 * BITS}b}"
    return _middle(int(digits[::2], 2), 180.0), _middle(int(digits[1::2], 2), LATITUDE_MAX)


def _middle(number: int, degrees_max: float) -> float:
    low, high = [-degrees_max + edge / (1 << BITS) * 2 * degrees_max for edge in (number, number + 1)]
    return (low + high) / 2


COMMANDS: Final[dict[bytes, Command]] = {
    b"geoadd": Command(geoadd, -5),
    b"geopos": Command(geopos, -2),
    b"geohash": Command(geohash, -2),
    b"geodist": Command(geodist, -4),
    b"geosearch": Command(geosearch, -7, None),
    b"geosearchstore": Command(geosearchstore, -8, None),
    b"georadius": Command(partial(georadius, b"FROMLONLAT", True), -6, None),
    b"georadius_ro": Command(partial(georadius, b"FROMLONLAT", False), -6, None),
    b"georadiusbymember": Command(partial(georadius, b"FROMMEMBER", True), -5, None),
    b"georadiusbymember_ro": Command(partial(georadius, b"FROMMEMBER", False), -5, None),
}
