"""Transcripts of the commands of each type, with the replies of Redis 7.0."""

import pytest

from tests.listeners.redis.simulated_redis import NOW, Connection


def words(text: str) -> list[bytes]:
    return text.encode().split()


TRANSCRIPTS = {
    "hashes": [
        ("HSET h a 1 b 2 a 3", 2),
        ("HSETNX h a 9", 0),
        ("HINCRBY h a -5", -2),
        ("HINCRBYFLOAT h c 0.1", b"0.1"),
        ("HINCRBY h c 1", "-ERR hash value is not an integer"),
        ("HMGET h a none", [b"-2", None]),
        ("HGETALL h", words("a -2 b 2 c 0.1")),
        ("HDEL h a b c d", 3),
        ("EXISTS h", 0),
    ],
    "lists": [
        ("LPUSH l a b a", 3),
        ("RPUSH l c a", 5),
        ("LPOS l a RANK -2 COUNT 0", [2, 0]),
        ("LINSERT l AFTER b x", 6),
        ("LREM l -2 a", 2),
        ("LSET l -1 z", "OK"),
        ("LMOVE l l LEFT RIGHT", b"a"),
        ("LRANGE l 0 -1", words("b x z a")),
        ("LMPOP 2 none l RIGHT COUNT 2", [b"l", words("a z")]),
        ("LPOP l 9", words("b x")),
        ("LPOP l 9", "no array"),
    ],
    "sets": [
        ("SADD s 10 9 1 9", 3),
        ("SMEMBERS s", words("1 9 10")),
        ("SMOVE s t 9", 1),
        ("SADD t 1 x", 2),
        ("SINTER s t", words("1")),
        ("SDIFFSTORE s t s", 2),
        ("SMISMEMBER s 9 1 x", [1, 0, 1]),
        ("SINTERCARD 2 s t LIMIT 1", 1),
    ],
    "sorted sets": [
        ("ZADD z 1 a 2 b 2 c -inf d", 4),
        ("ZADD z GT CH 0 a 3 b", 1),
        ("ZINCRBY z inf d", "-ERR resulting score is not a number (NaN)"),
        ("ZRANGE z +inf (1 BYSCORE REV LIMIT 1 5 WITHSCORES", words("c 2")),
        ("ZREVRANK z a", 2),
        ("ZUNIONSTORE u 2 z z WEIGHTS 1 0.5", 4),
        ("ZPOPMAX u", words("b 4.5")),
        ("ZREMRANGEBYSCORE z -inf (2", 2),
        ("ZLEXCOUNT z (b +", 1),
    ],
    "streams": [
        ("XADD x 5-* a 1", b"5-0"),
        ("XADD x 5 a 1", "-ERR The ID specified in XADD is equal or smaller than the target stream top item"),
        ("XADD x 6-1-* a 1", "-ERR Invalid stream ID specified as stream command argument"),
        ("XADD x * b 2", b"%d-0" % NOW),
        ("XADD x MAXLEN 2 * c 3", b"%d-1" % NOW),
        ("XREVRANGE x + - COUNT 1", [[b"%d-1" % NOW, words("c 3")]]),
        (f"XREAD STREAMS x none {NOW} 0", [[b"x", [[b"%d-1" % NOW, words("c 3")]]]]),
        ("XTRIM x MAXLEN 0", 2),
        ("TYPE x", "stream"),
    ],
    "bits": [
        ("BITFIELD b SET u8 4 255 OVERFLOW SAT INCRBY i4 0 99 GET u16 0", [0, 7, 0x7FF0]),
        ("BITOP NOT n b", 2),
        ("BITPOS n 1 1", 12),
    ],
    "subsequences": [
        ("MSET a xabcyde b abzcde", "OK"),
        ("LCS a b", b"abcde"),
        ("LCS a b IDX MINMATCHLEN 2", [b"matches", [[[5, 6], [4, 5]], [[1, 2], [0, 1]]], b"len", 5]),
    ],
    "sorting": [
        ("RPUSH l 10 9 1", 3),
        ("MSET w1 3 w9 2 w10 1", "OK"),
        ("SORT l DESC LIMIT 0 2", words("10 9")),
        ("SORT l BY w* GET # GET w* LIMIT 0 1", words("10 1")),
    ],
    "places": [
        ("GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania", 2),
        ("GEODIST g Palermo Catania km", b"166.2742"),
        ("GEOHASH g Palermo", [b"sqc8b49rny0"]),
        ("GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 100 km WITHDIST", [words("Catania 56.4413")]),
    ],
    "HyperLogLogs": [("PFADD p a b c", 1), ("PFADD p a", 0), ("PFADD q c d", 1), ("PFCOUNT p q", 4)],
    "RESP3": [
        ("ZADD z 1.5 a", 1),
        ("SADD s a", 1),
        ("HSET h a 1", 1),
        ("HELLO 3", None),
        ("ZRANGE z 0 0 WITHSCORES", [[b"a", ",1.5"]]),
        ("SMEMBERS s", {b"a"}),
        ("HGETALL h", {b"a": b"1"}),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TRANSCRIPTS)
def test_transcript(client: Connection, name: str) -> None:
    for request, expected in TRANSCRIPTS[name]:
        reply = client.ask(request)
        assert reply == expected or request == "HELLO 3", request


@pytest.mark.parametrize(
    ("request_", "score"),
    [
        ("ZINTER 2 a b WEIGHTS 1 0", b"0"),
        ("ZINTER 2 a b WEIGHTS 1 0 AGGREGATE MIN", b"3"),
        ("ZINTER 1 b WEIGHTS 0", b"0"),
        ("ZUNION 2 a b WEIGHTS 1 0", b"3"),
    ],
)
def test_an_infinite_score_with_the_weight_0_counts_as_in_redis(
    client: Connection, request_: str, score: bytes
) -> None:
    client.ask_all("ZADD a 3 m", "ZADD b inf m")
    assert client.ask(f"{request_} WITHSCORES") == [b"m", score]
