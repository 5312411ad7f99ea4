"""``copy-redis`` copies everything, or says what is missing. Databases of a simulated listener stand in for Redis."""

from types import SimpleNamespace
from typing import Any

import pytest
import redis

from tests.listeners.redis.simulated_redis import SimulatedRedis
from twisted_kv.errors import CommandRefused
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.operations.admin.redis_copy import STEP_SIZE, RedisCopied, RedisCopy, StepSize
from twisted_kv.state_machine.redis_values.tree import TreeLimits

TARGET, FIRST, SECOND = 1, 2, 3
"""Each of these ports is the database with that number."""
CLUSTER = {"INFO": b"cluster_enabled:1\r\ndb0:keys=1,expires=0"}


class Client:
    """What ``copy-redis`` uses of redis-py. The source has other replies to some commands."""

    def __init__(self, server: SimulatedRedis, port: int, replies: dict[str, Any]) -> None:
        self.connection_pool = SimpleNamespace(connection_kwargs={"host": "source", "port": port})
        self.response_callbacks: dict[str, Any] = {}
        self._server, self._replies = server, replies
        self._commands: list[list[Any]] = []

    def pipeline(self, transaction: bool) -> Client:
        return self

    def execute_command(self, *words: Any) -> None:
        self._commands.append([*words])

    def execute(self, raise_on_error: bool) -> list[Any]:
        commands, self._commands = self._commands, []
        replies = self._server.connect(self.connection_pool.connection_kwargs["port"]).ask_all(*commands)
        return [as_redis_py(self._replies.get(words[0], reply)) for words, reply in zip(commands, replies, strict=True)]

    def close(self) -> None: ...


def as_redis_py(reply: Any) -> Any:
    if isinstance(reply, str):
        return redis.ResponseError(reply[1:]) if reply[0] == "-" else reply.encode()
    return reply


@pytest.fixture
def copy(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> Any:
    def run(overwrites: bool = False, step: StepSize = STEP_SIZE, **replies: Any) -> RedisCopied:
        def from_url(url: str, **_: Any) -> Client:
            if url == "redis://target":
                return Client(server, TARGET, {})
            return Client(server, FIRST, {"INFO": b"db0:keys=1,expires=0", **replies})

        monkeypatch.setattr(redis, "from_url", from_url)
        return RedisCopy("redis://source", "redis://target", step=step).run(lambda _: None, overwrites)

    return run


def test_all_nodes_of_a_cluster_are_copied(server: SimulatedRedis, copy: Any) -> None:
    server.connect(FIRST).ask("SET first 1")
    server.connect(SECOND).ask("SET second 2")
    slots = [[0, 9, [b"", FIRST]], [10, 99, [b"other", SECOND]], [100, 16383, [None, FIRST]]]
    assert copy(**CLUSTER, CLUSTER=slots) == RedisCopied(2)
    assert server.connect(TARGET).ask("KEYS *") == [b"first", b"second"]
    with pytest.raises(CommandRefused, match="no node serves 90 of the 16384 slots"):
        copy(**CLUSTER, CLUSTER=slots[::2])


def test_keys_at_the_target_are_overwritten_only_on_request(server: SimulatedRedis, copy: Any) -> None:
    """The conflict is in the last node, and the earlier ones are not copied either."""
    server.connect(FIRST).ask("SET first old")
    server.connect(SECOND).ask("SET second old")
    (target := server.connect(TARGET)).ask("MSET second new other new")
    cluster = CLUSTER | {"CLUSTER": [[0, 9, [b"", FIRST]], [10, 16383, [b"other", SECOND]]]}
    with pytest.raises(CommandRefused, match=r"such as 'second'; nothing was copied.*--overwrite"):
        copy(**cluster)
    assert target.ask("MGET first second other") == [None, b"new", b"new"]
    assert copy() == RedisCopied(1), "other keys are no obstacle"
    assert copy(True, **cluster) == RedisCopied(2)
    assert target.ask("MGET first second other") == [b"old", b"old", b"new"]


def test_a_source_that_may_lack_keys_is_named(server: SimulatedRedis, copy: Any) -> None:
    server.connect(FIRST).ask("SET k 1")
    with pytest.raises(CommandRefused, match="is a Sentinel"):
        copy(INFO=b"redis_mode:sentinel")
    cut_off = copy(INFO=b"master_link_status:down\r\ndb0:keys=1")
    assert cut_off == RedisCopied(1, ["SOURCE is a replica without contact to its master, so it may lack keys"])
    moving = dict.fromkeys(("TYPE", "PTTL", "MGET", "GET"), "-ASK 7 other:3")
    assert copy(True, **moving) == RedisCopied(0, ["'k' was not copied: ASK 7 other:3"])


def test_strings_are_copied_together_and_keep_their_deadlines(server: SimulatedRedis, copy: Any) -> None:
    source, target = server.connect(FIRST), server.connect(TARGET)
    source.ask("MSET " + " ".join(f"s{number} {number}" for number in range(700)))
    target.ask("RPUSH s1 replaced")
    target.ask("EXPIRE s1 50")
    assert copy(True, TYPE="-ERR unused", GET="-ERR unused") == RedisCopied(700)
    assert [target.ask(words) for words in ("GET s699", "GET s1", "TTL s1")] == [b"699", b"1", -1]
    source.ask("EXPIRE s2 100")
    assert copy(True, TYPE="-ERR unused", MGET="-CROSSSLOT") == RedisCopied(700)
    assert 90 < target.ask("TTL s2") <= 100 and target.ask("TTL s3") == -1


def test_a_key_that_is_too_long_does_not_stop_a_copy_to_a_target_with_keys(server: SimulatedRedis, copy: Any) -> None:
    target = server.connect(TARGET)
    target.ask("SET unrelated 1")
    result = copy(SCAN=[b"0", [b"k" * 5000, b"good"]], MGET=[b"1", b"1"], PTTL=-1, TYPE=b"string", GET=b"1")
    (problem,) = result.problems
    assert "was not copied: " in problem and "1 to 4096 are allowed" in problem
    assert (result.copied, target.ask("GET good")) == (1, b"1")


def test_a_field_that_expires_does_not_become_permanent(server: SimulatedRedis, copy: Any) -> None:
    server.connect(FIRST).ask("HSET tokens link 1 name 2")
    info = b"db0:keys=1,expires=0,avg_ttl=0,subexpiry=1"
    assert copy(INFO=info, HPTTL=[-1, -1]) == RedisCopied(1)
    (problem,) = copy(True, INFO=info, HPTTL=[8000, -1]).problems
    assert problem.startswith("'tokens' was not copied: it has fields that expire")
    assert server.connect(TARGET).ask("EXISTS tokens") == 0


def writing(bytes_max: int) -> RedisSettings:
    """As with the real limits, patches are a small part of a write."""
    return RedisSettings(tree=TreeLimits(patch_bytes_max=200), written_bytes_max=bytes_max)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("add", "read", "redis_settings"),
    [
        ("RPUSH k {}", "LRANGE k 0 -1", writing(14_000)),
        ("HSET k {0} {0}", "HGETALL k", writing(14_000)),
        ("SADD k {}", "SMEMBERS k", writing(14_000)),
        ("ZADD k 1 {}", "ZRANGE k 0 -1", writing(22_000)),
    ],
)
def test_a_collection_that_exceeds_one_transaction_is_copied(
    server: SimulatedRedis, copy: Any, add: str, read: str
) -> None:
    """The first step fits into a transaction. Later ones do not, since they rewrite their neighbours."""
    filler = SimulatedRedis(server.cluster, "filler")
    source, target = filler.connect(FIRST), server.connect(TARGET)
    source.ask_all(*[add.format(f"{number:02}" + "x" * 1000) for number in range(60)], "PEXPIRE k 9000")
    assert copy(step=StepSize(bytes=10_000)) == RedisCopied(1)
    assert target.ask(read) == source.ask(read) and target.ask("PTTL k") > 0
    filler.close()


def test_consumer_groups_are_copied(server: SimulatedRedis, copy: Any) -> None:
    source = server.connect(FIRST)
    source.ask_all(*[f"XADD s {number} f v" for number in range(1, 9)], "XGROUP CREATE s g 0", "XGROUP CREATE s h $")
    source.ask_all("XREADGROUP GROUP g a COUNT 5 STREAMS s >", "XCLAIM s g b 0 2 IDLE 700", "XDEL s 7")
    source.ask("XGROUP CREATECONSUMER s h idle")
    assert copy(step=StepSize(members=2)) == RedisCopied(1)
    assert server.connect(TARGET).ask("XINFO STREAM s FULL") == source.ask("XINFO STREAM s FULL")


def test_a_wrong_clock_at_the_source_does_not_change_expiry_times(server: SimulatedRedis, copy: Any) -> None:
    server.connect(FIRST).ask_all("SET text 1 EX 100", "RPUSH list 1", "EXPIRE list 100")
    assert copy(TIME=[b"1", b"0"]) == RedisCopied(2)
    assert all(50 < ttl <= 100 for ttl in server.connect(TARGET).ask_all("TTL text", "TTL list"))
