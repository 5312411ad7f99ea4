"""Sends the same random commands to Redis and to a kv-node, and compares the replies.

    python -m tests.listeners.redis.compare_with_redis --seed 7 --rounds 3000

It needs redis-server 7.0 in PATH: other versions have other texts of errors. Three connections to each server send
pipelines in turn. The exit status is 1 if a reply differs.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any

from tests.listeners.redis.resp_client import SocketClient
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

FAR = 4_000_000_000
"""Seconds since 1970."""
CHOICES: dict[str, list[Any]] = {
    "key": ["{t}a", "{t}b", "c", b"\xff\0", "{t}*"] * 3 + ["h1", "l1", "s1", "z1", "x1"],
    "any": ["{t}a", "{t}b", "a", "b", "]", "-", ""],
    # The keys of a type, and seldom another one.
    **{name: [f"{name[0]}1", f"{name[0]}2", f"{name[0]}{{}}3"] * 9 + ["c"] for name in ("hash", "list", "set", "zset")},
    "xstream": ["x1", "x2"] * 9 + ["c"],
    # The key "c" can have scores such as "inf". Redis makes places of them by a conversion that C leaves undefined.
    "geo": ["g1", "g2"] * 9 + ["p1"],
    "pf": ["p1", "p2"] * 9 + ["words"],  # no string, since the bytes of a HyperLogLog differ
    "member": ["a", "b", "c", "", "1", "2", "10", b"\xff\0", "m7", "m50", "m150", "w" * 5000],
    "lex": ["a", "b", "c", "", "cc", "m7"],
    "index": [0, 0, 1, 2, 5, 70, 150, -1, -1, -2, -70, -999, 999, "x"],
    "count": [0, 1, 1, 2, 3, 80, -1, "x"],
    "end": ["LEFT", "right"] * 9 + ["no"],
    "top": ["MIN", "max"] * 9 + ["no"],
    "score": [0, 1, 2, 2, -1, "1.5", "0.1", "1e30", "inf", "-inf", "+inf", 77, "nan", "x"],
    "bound": [0, 1, "(1", "(2", 50, "(120", "-inf", "-inf", "+inf", "+inf", "(inf", "x"],
    "edge": ["-", "-", "+", "+", "[a", "(a", "[c", "(c", "[", "c"],
    "zflag": ["NX", "XX", "GT", "lt", "CH", "CH", "INCR"],
    "how": ["SUM", "min", "MAX", "no"],
    "id": ["0", "1-1", "5", "5-*", "5-3", "7-*", "9-9", "60-*", "100", "999-0", "x"],
    "from": ["-", "-", "+", "+", "5", "(5-0", "9-9", "(60", "0", "x"],
    # Streams with consumer groups have other keys, since only here does the change of a group end a WATCH.
    "jobs": ["q1", "q1", "q2"] * 9 + ["c", "none"],
    "team": ["g", "g", "g", "other", ""],
    "worker": ["w1", "w1", "w2", ""],
    "job": [f"{number}-{sequence}" for number in (1, 5, 7) for sequence in range(4)] + ["0", "x"],
    "next": ["1-*", "5-*", "5-*", "7-*"],
    "start": ["0", "0", "$", "5-1", "99", "-", "x"],
    "unread": [">"] * 6 + ["0", "0", "5-1", "$"],
    "idle": [0, 0, 0, 0, 10**13, -1, "x"],
    "claim": ["JUSTID", "force", "FORCE", "no"],
    "field": ["u8", "i5", "u63", "i64", "u1", "u64"],
    "overflow": ["WRAP", "SAT", "FAIL"],
    "logic": ["AND", "or", "XOR", "NOT"],
    "degrees": [0.5, 13.361389, 15.087269, 14, -70.25, 84, "x"],
    "unit": ["km", "M", "mi", "ft", "no"],
    "script": [
        "return {redis.call('lpush', KEYS[1], ARGV[1]), redis.call('lrange', KEYS[1], 0, 2), 2.5, true, false, 1}",
        "redis.call('hset', 'h1', ARGV[1], 1 / 3) return redis.pcall('incr', KEYS[1])",
        "redis.call('rpop', KEYS[1]) return 1 + redis.call('incr', 'c')",
        "redis.setresp(3) return {redis.call('zrange', 'z1', 0, 1, 'withscores'), redis.call('get', 'none'), true}",
        "return {cjson.encode({ARGV[1], {}, {a = 0.1}, '/\\n', cjson.null}), cjson.decode('[1e2, \"\\\\u00e9\"]')}",
        "local packed = cmsgpack.pack({ARGV[1], 1.5, 0.1, -7, {a = 2^40}}) return {packed, cmsgpack.unpack(packed)}",
        "local packed = struct.pack('>I2<!4bidsc2', 258, -1, -5, 0.5, 'a', 'xyz')"
        " return {packed, struct.unpack('>I2<!4bidsc2', packed)}",
        "return {bit.tohex(-2), bit.arshift(-256, 4), bit.rol(2^31 + 1, 1), bit.bswap(258), redis.sha1hex(ARGV[1])}",
        "return {err = 'MY ' .. #ARGV[1]}",
        "return none",
    ],
    "value": ["", "0", "7", "-3", "007", " 1", "1.5", "1e3", 2**63 - 1, -(2**63), "é", b"\xff\r\n", b"\0expires=1\nx"],
    "number": [0, 1, 2, 9, -1, -2, -9, 2**63 - 1, -(2**63), 2**63, "x", "1.0", ""],
    "float": ["0.1", "-2.5", "3", "1e-5", "12345.678", "1E17", "inf", "nan", "x", ""],
    "small": [0, 1, 3, 14, 100, -1, "x"],
    "bit": [0, 1, 1, 2],
    # Replies must not depend on the moment: times are in the past, or far away and far from each other.
    "s": [10**7, 0, -5, 2**62, "x"],
    "ms": [10**10, 0, -5, 2**63 - 1, "x"],
    "at": [FAR, FAR + 1, 2 * FAR, 1, 0, -5, 2**62],
    "atms": [FAR * 1000, FAR * 1000 + 499, FAR * 1000 + 500, 2**62, 1, 0],
    "if": ["NX", "XX", "gt", "LT", "NX", "XX", "no"],
    "nx": ["NX", "xx", "no"],
    "option": ["NX", "xx", "GET", "KEEPTTL", "EX s", "PX ms", "exat at", "PXAT atms", "PERSIST"],
    "pattern": [
        "*",
        "{t}?",
        "*[a-b]",
        "*[^a]",
        "?",
        "*\\*",
        "[]-a]",
        "[a-]",
        "*[",
        "[\\]]",
        "{t}*\\",
        "*?*?*",
        "[b-a]",
    ],
    "db": [0, 1, 2, 16, "x"],
    "version": [2, 3, 4],
}
ANYWHERE = """
GET key | GET key | SET key value | SET key value | SET key value option | SET key value option option
SET key value option option option | SETNX key value | SETEX key s value | PSETEX key ms value | GETSET key value
GETDEL key | GETEX key | GETEX key option | GETEX key option option | MGET key key key | MSET key value key value
MSET key value key | MSETNX key value key value | APPEND key value | STRLEN key | INCR key | DECR key
INCRBY key number | DECRBY key number | INCRBYFLOAT key float | GETRANGE key number number | SETRANGE key small value
BITCOUNT key | BITCOUNT key small small | BITCOUNT key small small BIT
GETBIT key small | SETBIT key small bit | DEL key key | UNLINK key | EXISTS key key | TOUCH key | TYPE key
RENAME key key | RENAMENX key key | COPY key key | COPY key key REPLACE | EXPIRE key s | EXPIRE key s nx
EXPIREAT key at | EXPIREAT key at if | PEXPIREAT key atms if if | TTL key | PTTL key | EXPIRETIME key | PEXPIRETIME key
PERSIST key | PING | PING value | ECHO value | WATCH key | WATCH key key | UNWATCH | MULTI | EXEC | EXEC | DISCARD
NONE value | PEXPIRE key ms | BITPOS key bit | BITPOS key bit small | BITPOS key bit small small BIT
BITOP logic key key | BITOP logic key key key | BITFIELD key GET field small SET field small number
BITFIELD key OVERFLOW overflow INCRBY field small number | MOVE key db | LCS key key
LCS key key IDX WITHMATCHLEN | COPY key key DB db
HSET hash member value | HSET hash pairs | HMSET hash member value member value | HSETNX hash member value
HGET hash member | HMGET hash member member | HDEL hash member member | HDEL hash members | HLEN hash | HKEYS hash
HVALS hash | HGETALL hash | HEXISTS hash member | HSTRLEN hash member | HINCRBY hash member number
HINCRBYFLOAT hash member float | HRANDFIELD hash 9999 | HSCAN hash 0 MATCH pattern COUNT 9999 | COPY hash hash REPLACE
LPUSH list member member | RPUSH list member | RPUSH list members | LPUSH list members | LPUSHX list member
RPUSHX list member | LPOP list | RPOP list | LPOP list count | RPOP list count | LLEN list | LRANGE list index index
LRANGE list 0 -1 | LINDEX list index | LSET list index member | LTRIM list index index | LREM list index member
LINSERT list BEFORE member member | LINSERT list after member member | LPOS list member | LMOVE list list end end
LPOS list member RANK index COUNT count | LPOS list member COUNT 0 MAXLEN count | RPOPLPUSH list list
LMPOP 2 list list end | LMPOP count list end COUNT count | RENAME list list | SORT list ALPHA LIMIT index count
SADD set member member | SADD set members | SREM set member member | SREM set members | SCARD set | SMEMBERS set
SISMEMBER set member | SMISMEMBER set member member | SMOVE set set member | SUNION set set | SINTER set set
SDIFF set set | SUNIONSTORE set set set | SINTERSTORE set set set | SDIFFSTORE set set set | SPOP set 9999
SINTERCARD 2 set set LIMIT count | SRANDMEMBER set 9999 | SSCAN set 0 COUNT 9999 | SORT set ALPHA DESC STORE list
ZADD zset score member | ZADD zset scored | ZADD zset zflag score member | ZADD zset zflag zflag score member
ZADD zset zflag score member score member | ZINCRBY zset score member | ZREM zset member member | ZREM zset members
ZCARD zset | ZSCORE zset member | ZMSCORE zset member member | ZRANK zset member | ZREVRANK zset member
ZCOUNT zset bound bound | ZRANGE zset index index | ZRANGE zset 0 -1 WITHSCORES | ZREVRANGE zset index index WITHSCORES
ZRANGE zset bound bound BYSCORE REV LIMIT index index | ZRANGEBYSCORE zset bound bound WITHSCORES LIMIT index index
ZREVRANGEBYSCORE zset bound bound | ZRANGESTORE zset zset index index | ZREMRANGEBYRANK zset index index
ZREMRANGEBYSCORE zset bound bound | ZPOPMIN zset | ZPOPMAX zset count | ZMPOP 2 zset zset top COUNT count
ZUNION 2 zset set WITHSCORES | ZINTER 2 zset zset WEIGHTS count 2 AGGREGATE how WITHSCORES | ZDIFF 2 zset set
ZUNIONSTORE zset 2 zset zset AGGREGATE how | ZINTERSTORE zset 2 zset set | ZDIFFSTORE zset 2 zset zset
ZINTERCARD 2 zset zset | ZRANDMEMBER zset 9999 | SORT zset BY none GET # GET h*->a
ZADD words 0 lex 0 lex | ZRANGEBYLEX words edge edge | ZREVRANGEBYLEX words edge edge LIMIT count count
ZLEXCOUNT words edge edge | ZREMRANGEBYLEX words edge edge | ZRANGE words edge edge BYLEX
XADD xstream id member value | XADD xstream MAXLEN count id member value | XADD xstream NOMKSTREAM id a 1 | XLEN xstream
XRANGE xstream from from | XREVRANGE xstream from from COUNT count | XDEL xstream from | XTRIM xstream MINID from
XREAD COUNT count STREAMS xstream xstream from 0 | DEL xstream | EVAL script 1 list member | EVAL script 1 list member
GEOADD geo degrees degrees lex | GEOHASH geo lex lex | GEODIST geo lex lex unit
GEOSEARCH geo FROMMEMBER lex BYRADIUS 2000 km ASC WITHHASH COUNT 1 | PFADD pf members | PFCOUNT pf pf | PFMERGE pf pf
GEOSEARCHSTORE geo geo FROMLONLAT degrees degrees BYBOX 3000 500 unit
XADD jobs next a 1 | XADD jobs next a 2 | XADD jobs next a 3 | XADD jobs MAXLEN 3 next a 4 | XDEL jobs job
XGROUP CREATE jobs team start | XGROUP CREATE jobs team start MKSTREAM | XGROUP CREATE jobs team start ENTRIESREAD count
XGROUP SETID jobs team start | XGROUP SETID jobs team start ENTRIESREAD count | XGROUP DESTROY jobs team
XGROUP CREATECONSUMER jobs team worker | XGROUP DELCONSUMER jobs team worker | XACK jobs team job job
XREADGROUP GROUP team worker STREAMS jobs unread | XREADGROUP GROUP team worker NOACK COUNT 1 STREAMS jobs unread
XREADGROUP GROUP team worker COUNT count STREAMS jobs jobs unread unread | XPENDING jobs team | XINFO GROUPS jobs
XPENDING jobs team from from count | XPENDING jobs team - + 99 | XPENDING jobs team IDLE idle - + count worker
XCLAIM jobs team worker idle job job | XCLAIM jobs team worker idle job job claim claim RETRYCOUNT count LASTID job
XAUTOCLAIM jobs team worker idle from | XAUTOCLAIM jobs team worker idle 0 COUNT count JUSTID
XINFO CONSUMERS jobs team
"""
OUTSIDE_MULTI = """
KEYS pattern | KEYS pattern | SCAN 0 MATCH pattern COUNT 1000 | MSET any value any value | MGET any any any
DEL any any | EXISTS any any | MULTI | MULTI | MULTI | WATCH key | SELECT db | HELLO version | FLUSHDB
BLPOP list list 0.001 | BLMOVE list list end end 0.001 | BZPOPMAX zset zset 0.001 | DBSIZE | SCAN 0 COUNT 1000 TYPE zset
"""
SHAPES = [[shape.split() for shape in text.strip().replace("\n", "|").split("|")] for text in (ANYWHERE, OUTSIDE_MULTI)]
TIMES = {"TTL": 1, "PTTL": 1000, "EXPIRETIME": 1, "PEXPIRETIME": 1000}
SECONDS_DIFFERENT_MAX = 60
UNORDERED = "KEYS HKEYS HVALS HRANDFIELD SMEMBERS SUNION SINTER SDIFF SPOP SRANDMEMBER ZRANDMEMBER SSCAN SCAN"
NEVER_CUT = "MULTI HELLO FLUSHDB SCAN SPOP SRANDMEMBER HRANDFIELD ZRANDMEMBER BLPOP BZPOPMAX GEOSEARCH"
UNORDERED_PAIRS = "HGETALL HSCAN"


def expand(random: Random, shape: list[str]) -> list[Any]:
    words: list[Any] = []
    for word in shape:
        if word in ("members", "pairs", "scored"):  # enough for several pages
            numbers = random.sample(range(300), random.choice([20, 150]))
            words += [
                part for number in numbers for part in ([] if word == "members" else [number % 130]) + [f"m{number}"]
            ]
            continue
        chosen = random.choice(CHOICES.get(word, [word]))
        words += expand(random, chosen.split()) if word == "option" else [chosen]
    return words


def in_order(name: str, reply: list[Any]) -> list[Any]:
    items = reply[1] if name.endswith("SCAN") else reply
    return sorted(zip(items[::2], items[1::2], strict=True) if name in UNORDERED_PAIRS.split() else items)


def without_idle_times(request: list[Any], reply: list[Any]) -> list[Any]:
    if request[0] == "XPENDING" and len(request) > 3:
        return [[*row[:2], *row[3:]] for row in reply]
    return (
        [[*(row.items() if isinstance(row, dict) else row)][:-1] for row in reply]
        if request[1] == "CONSUMERS"
        else reply
    )


class Connections:
    """A connection to each server.

    Attributes:
        queued: the commands since MULTI; None outside of it.
        last_type: the latest reply of Redis to TYPE.
    """

    def __init__(self, ports: list[int]) -> None:
        self.clients = [SocketClient(port) for port in ports]
        self.queued: list[list[Any]] | None = None
        self.last_type = "none"

    def draw(self, random: Random) -> list[list[Any]]:
        """Return a pipeline. Commands that only Redis takes after MULTI are not sent there."""
        requests, may_be_in_multi = [], self.queued is not None
        for _ in range(random.choice([1, 2, 5, 20])):
            request = expand(random, random.choice(SHAPES[0] + ([] if may_be_in_multi else SHAPES[1])))
            if may_be_in_multi and random.random() < 0.15:
                request = ["EXEC"]
            elif random.random() < 0.02 and request[0] not in NEVER_CUT.split():
                request = request[:-1] if len(request) > 1 else [*request, "x"]
            if request[0] == "WATCH":
                # That an absent key was created and deleted again is noticed only by Redis.
                requests += [["SETNX", key, 0] for key in request[1:]]
            if request[0] == "DBSIZE":
                # Redis counts an expired key until some command finds it.
                requests.append(["SCAN", 0, "COUNT", 1000])
            if request[0] == "SORT":
                requests.append(["TYPE", request[1]])
            is_end = request[0] == "EXEC" or request == ["DISCARD"]
            may_be_in_multi = request == ["MULTI"] or (may_be_in_multi and not is_end)
            requests.append(request)
        return requests

    def is_same(self, request: list[Any], theirs: Any, ours: Any) -> bool:
        """Compare two replies, and follow MULTI."""
        name, queued = request[0], self.queued
        if theirs == "QUEUED" and queued is not None:
            queued.append(request)
        elif name == "EXEC" or (name, theirs) in (("MULTI", "OK"), ("DISCARD", "OK")):
            self.queued = [] if name == "MULTI" else None
        elif name == "TYPE":
            self.last_type = theirs
        if type(theirs) is not type(ours) or isinstance(theirs, str):
            return bool(theirs == ours)
        if name == "EXEC" and queued and theirs:
            return len(theirs) == len(ours) and all(map(self.is_same, queued, theirs, ours, strict=False))
        if name in TIMES and theirs > 0 and (name.endswith("TTL") or theirs < FAR * TIMES[name]):
            return bool(abs(theirs - ours) <= SECONDS_DIFFERENT_MAX * TIMES[name])
        if name == "SORT" and request[2:4] == ["BY", "none"] and self.last_type == "set":
            # This does not sort, and Redis has another order for the members of a set after each start.
            return in_order("HGETALL", theirs) == in_order("HGETALL", ours)
        if name in ("XPENDING", "XINFO"):
            return bool(without_idle_times(request, theirs) == without_idle_times(request, ours))
        if name in f"{UNORDERED} {UNORDERED_PAIRS}".split() and isinstance(theirs, list):
            return in_order(name, theirs) == in_order(name, ours)
        return len(theirs) == len(ours) if name == "HELLO" else bool(theirs == ours)


def compare(ports: list[int], seed: int, rounds: int) -> bool:
    random, connections = Random(seed), [Connections(ports) for _ in range(3)]
    sent: list[str] = []
    counts: Counter[str] = Counter()
    for _ in range(rounds):
        number = random.randrange(len(connections))
        chosen = connections[number]
        requests = chosen.draw(random)
        for request, theirs, ours in zip(requests, *[each.ask_all(requests) for each in chosen.clients], strict=True):
            sent.append(f"{number}: {request!r:.300} → {theirs!r:.300}")
            is_error = isinstance(theirs, str) and theirs.startswith("-")
            counts["errors" if is_error else "others"] += 1
            if request == ["EXEC"] and not is_error:
                counts["transactions" if isinstance(theirs, list) else "transactions ended by WATCH"] += 1
            if not chosen.is_same(request, theirs, ours):
                sys.stdout.write("\n".join([*sent[-40:], f"here: {ours!r:.300}", f"seed {seed}: FAILED\n"]))
                return False
    sys.stdout.write(f"seed {seed}: {len(sent)} replies are the same: {dict(counts)}\n")
    return len(counts) == 4


@contextmanager
def running(command: list[str], folder: str) -> Iterator[None]:
    process = subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--rounds", type=int, default=3000, help="number of pipelines")
    options = parser.parse_args()
    theirs, ours, native = free_ports(3)
    node = f"--listen tcp:{native}:interface=127.0.0.1 --redis tcp:{ours}:interface=127.0.0.1"
    with tempfile.TemporaryDirectory(prefix="twisted-kv-redis-") as folder, ExitStack() as stack:
        stack.enter_context(running(["redis-server", "--bind", "127.0.0.1", "--port", str(theirs)], folder))
        stack.enter_context(running([*twistd(), "--pidfile=", "-n", "kv-node", "--data", "kv", *node.split()], folder))
        if not compare([theirs, ours], options.seed, options.rounds):
            raise SystemExit(1)


if __name__ == "__main__":
    main()
