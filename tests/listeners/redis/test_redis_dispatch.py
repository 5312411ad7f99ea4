import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis.dispatch import COMMANDS


@pytest.mark.parametrize("database", [0, 1])
def test_a_pipeline_is_executed_in_order(server: SimulatedRedis, database: int) -> None:
    requests, expected = [], []
    for number in range(300):
        requests += [f"INCR {number % 7}", "GET", f"GET {number % 7}", f"ECHO {number}"]
        count = number // 7 + 1
        expected += [count, "-ERR wrong number of arguments for 'get' command", b"%d" % count, b"%d" % number]
    assert server.connect(database).ask_all(*requests, "DBSIZE") == [*expected, 7]


@pytest.mark.parametrize("name", ["POST / HTTP/1.1", "Host: localhost"])
def test_a_request_of_a_browser_ends_the_connection(server: SimulatedRedis, client: Connection, name: str) -> None:
    client.protocol.dataReceived(f"{name}\r\n\r\nSET a 1\r\n".encode())
    assert client.replies() == [] and not client.transport.connected
    assert server.connect(1).ask("GET a") is None


def test_command_names_the_keys(client: Connection) -> None:
    rows = client.ask("COMMAND INFO mset rename ping none")
    assert [row and [row[1], *row[3:6]] for row in rows] == [[-3, 1, -1, 2], [3, 1, 2, 1], [-1, 0, 0, 0], None]
    assert len(client.ask("COMMAND")) == client.ask("COMMAND COUNT")


def test_the_keys_of_every_command_can_be_found(client: Connection) -> None:
    """In each example, the keys are the words that begin with k."""
    examples = """HSCAN k 0;SSCAN k 0;ZSCAN k 0;LMPOP 2 k1 k2 LEFT;ZMPOP 1 k MIN;BLMPOP 0 1 k LEFT;BZMPOP 0 1 k MIN
    SINTERCARD 1 k LIMIT 1;ZUNION 1 k;ZINTER 1 k;ZDIFF 2 k1 k2;ZINTERCARD 1 k;ZUNIONSTORE k 1 k1 WEIGHTS 2
    ZINTERSTORE k 1 k1;ZDIFFSTORE k 1 k1;XREAD COUNT 1 STREAMS k1 k2 0 0;XREADGROUP GROUP streams c STREAMS k >
    SORT k LIMIT 0 1 STORE k2;SORT_RO k;GEOSEARCH k FROMMEMBER m BYRADIUS 1 m
    GEOSEARCHSTORE k k2 FROMMEMBER m BYRADIUS 1 m
    GEORADIUS k 0 0 1 m STOREDIST k2;GEORADIUS_RO k 0 0 1 m;GEORADIUSBYMEMBER k store 1 m;GEORADIUSBYMEMBER_RO k a 1 m
    SPUBLISH k m;EVAL s 1 k a;EVAL_RO s 0 a;EVALSHA s 2 k1 k2;EVALSHA_RO s 1 k;MSET k1 a k2 b;BLPOP k1 k2 0;WATCH k"""
    requests = [each.encode().split() for each in examples.replace("\n", ";").split(";")]
    for words in requests:
        assert client.ask(["COMMAND", "GETKEYS", *words]) == [word for word in words if word.startswith(b"k")], words
    without_places = {name for name, command in COMMANDS.items() if command.keys is None}
    assert without_places - {words[0].lower() for words in requests} == {b"publish"}
    assert [row[2] for row in client.ask("COMMAND INFO publish hscan xread")] == [["pubsub"], [], ["movablekeys"]]
    for refused in ("", "NONE k", "GET", "PING", "ZUNION 2 k", "ZUNION x k", "XREAD COUNT 1 k"):
        assert client.ask(f"COMMAND GETKEYS {refused}").startswith("-ERR")
    slots = client.ask_all(*[f"CLUSTER KEYSLOT {key}" for key in ("123456789", "a{123456789}b}", "{}a", "a")])
    assert slots[:2] == [0x31C3] * 2 and slots[2] != slots[3]
