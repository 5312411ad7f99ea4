"""What all types of collections have in common. compare_with_redis.py compares their replies with those of Redis."""

from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.listeners.redis.simulated_redis import SMALL_TREES, Connection, SimulatedRedis
from twisted_kv.listeners.redis.commands import containers
from twisted_kv.listeners.redis.execution import jobs, sweeper
from twisted_kv.state_machine.redis_values.stored_keys import PAGE_MARK
from twisted_kv.state_machine.redis_values.tree import TREE_LIMITS

pytestmark = pytest.mark.redis_settings(tree=SMALL_TREES)
MEMBERS = [b"%03d" % number for number in range(40)]
MANY = [b"%d" % number for number in range(jobs.WORK_MAX + 10)]
TYPES = {
    "hash": ([["HSET", "k", member, 1] for member in MEMBERS], "HKEYS {}"),
    "list": ([["RPUSH", "k", *MEMBERS]], "LRANGE {} 0 -1"),
    "set": ([["SADD", "k", *MEMBERS]], "SMEMBERS {}"),
    "zset": ([["ZADD", "k", int(member), member] for member in MEMBERS], "ZRANGE {} 0 -1"),
    "stream": ([["XADD", "k", int(member) + 1, "f", member] for member in MEMBERS], "XRANGE {} - +"),
}
WRONG_TYPE = "-WRONGTYPE Operation against a key holding the wrong kind of value"


def members_of(client: Connection, kind: str, key: str = "k") -> list[bytes]:
    found = client.ask(TYPES[kind][1].format(key))
    return [fields[1] for _, fields in found] if kind == "stream" else found


def pages_of(server: SimulatedRedis) -> list[str]:
    return [key for key in server.stored_keys() if PAGE_MARK in key]


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
def test_a_collection_is_one_key(listeners: list[SimulatedRedis], kind: str) -> None:
    client, other = [listener.connect() for listener in listeners]
    client.ask_all(*TYPES[kind][0], "EXPIRE k 100")
    assert len(pages_of(listeners[0])) > 10 and members_of(other, kind) == MEMBERS
    other.check(("TYPE k", kind), ("KEYS *", [b"k"]), ("DBSIZE", 1), (f"SCAN 0 TYPE {kind}", [b"0", [b"k"]]))
    other.check(("GET k", WRONG_TYPE), ("MGET k", [None]), ("SET s 1", "OK"), (TYPES[kind][1].format("s"), WRONG_TYPE))
    client.check(("COPY k {}copy", 1), ("RENAME k new", "OK"), ("EXISTS k", 0))
    listeners[0].cluster.pass_time(1)
    assert not [key for key in pages_of(listeners[0]) if key.startswith("redis:k")]
    assert members_of(other, kind, "new") == members_of(other, kind, "{}copy") == MEMBERS
    assert 90 < other.ask("TTL new") <= 100


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["DEL k", "SET k 1", "PEXPIRE k 100", "FLUSHDB", "LTRIM k 1 0"])
def test_the_pages_of_a_removed_collection_are_deleted(listeners: list[SimulatedRedis], removal: str) -> None:
    """Also by another listener, after the death of the first one."""
    client = listeners[0].connect(1)
    client.ask_all(["RPUSH", "k", *MEMBERS], ["RPUSH", "kept", *MEMBERS], removal)
    client.ask_all(*[["RPUSH", "kept", *MEMBERS]] * (removal == "FLUSHDB"))
    listeners[0].close()
    listeners[0].cluster.pass_time(3 * sweeper.PAUSE_SECONDS)
    assert {key.partition(PAGE_MARK)[0] for key in pages_of(listeners[1])} == {"{redis:1}kept"}
    assert members_of(listeners[1].connect(1), "list", "kept") == MEMBERS


@pytest.mark.redis_settings(swept_keys=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_rewritten", [False, True])
def test_expired_collections_are_swept_without_waiting_for_the_register(
    server: SimulatedRedis, client: Connection, is_rewritten: bool
) -> None:
    """A pass through the register takes long if there are many permanent collections."""
    client.ask_all(*[["SADD", f"a{number}", *MEMBERS] for number in range(30)], ["SADD", "renewed", *MEMBERS])
    client.ask_all(["SADD", "z", *MEMBERS], "PEXPIRE z 500", "PEXPIRE renewed 500", "PERSIST renewed")
    expired = {key for key in pages_of(server) if key.startswith("{redis:1}z")}
    for _ in range(5):
        server.now += 1000
        server.cluster.pass_time(1.9)
        if is_rewritten:
            client.ask_all(["SADD", "z", *MEMBERS], "PEXPIRE z 500")
    assert expired and not expired & {*pages_of(server)}
    assert sorted(client.ask("SMEMBERS renewed")) == sorted(MEMBERS)


@pytest.mark.slow
def test_the_sweeper_keeps_up_with_a_pipeline_of_deletions(server: SimulatedRedis, client: Connection) -> None:
    names, started_at = [f"k{number}" for number in range(100)], server.cluster.now
    client.ask_all(*[["SADD", name, *MEMBERS] for name in names])
    client.ask(["DEL", *names])
    server.cluster.pass_time(max(0.5, server.cluster.now - started_at))
    assert not pages_of(server)


@pytest.mark.slow
def test_a_key_is_swept_by_one_worker_at_a_time(
    server: SimulatedRedis, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sweeping a large collection takes long, and it may lose another range meanwhile."""
    sweep, started = sweeper.Sweeper._sweep, []

    async def sweep_slowly(self: sweeper.Sweeper, key: str) -> tuple[bool, bool]:
        started.append(key)
        result = await sweep(self, key)
        await self._background.sleep(2)
        return result

    monkeypatch.setattr(sweeper.Sweeper, "_sweep", sweep_slowly)
    for _ in range(5):
        client.check((["SADD", "k", *MEMBERS], len(MEMBERS)), ("DEL k", 1))
    assert len(started) == 1
    server.cluster.pass_time(3)
    assert len(started) == 2 and not pages_of(server)


@pytest.mark.redis_settings(sweepers_max=1)
@pytest.mark.slow
@pytest.mark.parametrize("method", ["_sweep_key", "sweep_soon"])
def test_sweeps_continue_after_an_unexpected_error(
    server: SimulatedRedis, client: Connection, monkeypatch: pytest.MonkeyPatch, logged_errors: list[Any], method: str
) -> None:
    def pass_the_deadline() -> None:
        server.cluster.pass_time(1.5)
        server.now += 3000
        server.cluster.pass_time(1.5)

    client.ask_all(["SADD", "k", *MEMBERS], "PEXPIRE k 500")
    with monkeypatch.context() as broken:
        broken.setattr(sweeper.Sweeper, method, lambda *_: 1 / 0)
        pass_the_deadline()
    assert logged_errors.pop()["log_failure"].check(ZeroDivisionError) and pages_of(server)
    client.ask_all(["SADD", "k", *MEMBERS], "PEXPIRE k 500")
    pass_the_deadline()
    assert not pages_of(server)


def test_a_renamed_collection_keeps_the_changes_that_are_not_in_its_pages_yet(client: Connection) -> None:
    client.ask(["SADD", "k", *MEMBERS[1:], "gone"])
    client.check((["SADD", "k", MEMBERS[0]], 1), ("SREM k gone", 1), ("RENAME k new", "OK"), ("SMEMBERS new", MEMBERS))


@pytest.mark.slow
def test_the_register_forgets_keys_without_pages(server: SimulatedRedis, client: Connection) -> None:
    client.ask_all(["SADD", "k", *MEMBERS], ["SADD", "kept", *MEMBERS])
    client.ask("DEL k")
    for remaining in (["k", "kept"], ["kept"]):
        server.cluster.pass_time(2 * sweeper.PAUSE_SECONDS)
        assert [
            key[len(sweeper.REGISTER) + 9 :] for key in server.stored_keys() if sweeper.REGISTER in key
        ] == remaining
        server.now += sweeper.ENTRY_MS_MIN + 1


@pytest.mark.slow
def test_listeners_that_share_a_list_lose_and_repeat_nothing(listeners: list[SimulatedRedis]) -> None:
    """Each finds that the pages which it wants to read were replaced. The shards move meanwhile."""

    async def work(client: Connection, name: int) -> list[Any]:
        popped = []
        for number in range(15):
            client.send(["RPUSH", "k", *[f"{name}.{number}.{each}" for each in range(3)]], "LMOVE k done LEFT RIGHT")
            popped.append((await client.wait())[1])
        return popped

    cluster, clients = listeners[0].cluster, [listener.connect() for listener in listeners * 2]
    working = [ensureDeferred(work(client, name)) for name, client in enumerate(clients)]
    cluster.pass_time(0.2)
    cluster.run(cluster.controller_clerk().leave([100]))
    popped = [member for some in cluster.run(gatherResults(working)) for member in some]
    done, left = clients[0].ask_all("LRANGE done 0 -1", "LRANGE k 0 -1")
    assert sorted(popped) == sorted(done) and len({*done, *left}) == len(done + left) == 4 * 15 * 3


def test_rights_cover_the_pages(server: SimulatedRedis, client: Connection) -> None:
    client.ask_all(["SADD", "secret", *MEMBERS], ["SADD", "public", *MEMBERS])
    user = server.log_in("bob", ("{redis:1}own", "{redis:1}public"), ("{redis:1}own",))
    user.check((["SADD", "own", *MEMBERS], 40), ("SUNIONSTORE own2 public", 40), ("SCARD public", 40))
    for refused in ("SCARD secret", "SADD public x", "RENAME own public", "SUNIONSTORE own secret"):
        assert user.ask(refused).startswith("-NOPERM"), refused


@pytest.mark.slow
@pytest.mark.redis_settings(tree=TREE_LIMITS)
def test_limits(client: Connection) -> None:
    members = [*range(containers.MEMBERS_MAX + 1)]
    client.ask_all(["SADD", "k", *members[1:]])
    client.ask("SADD k 0")
    refusal = "-ERR a command can handle 100000 members, and this one has 100001; use several"
    for request in ("SMEMBERS k", ["RPUSH", "l", *members], ["SREM", "k", *members], "SRANDMEMBER k -100001"):
        assert client.ask(request) == refusal
    assert client.ask(["SADD", "k" * 2000, 1]) == "-ERR the key of a set has at most 2000 bytes, with its prefix"
    assert client.ask(["HSET", "h", "f", bytes(3_000_000)]).startswith("-ERR the value has 30000")


def test_a_scan_returns_every_member_that_stays(client: Connection) -> None:
    members, cursor, found = [b"%03d" % number for number in range(250)], b"0", []
    client.ask(["SADD", "k", *members])
    while cursor != b"0" or not found:
        cursor, some = client.ask(["SSCAN", "k", cursor])
        found += some
        client.ask(["SREM", "k", *some[::2]])
    assert found == members


@pytest.mark.slow
def test_random_members(client: Connection) -> None:
    client.ask(["SADD", "k", *MEMBERS])
    assert {*client.ask("SRANDMEMBER k -2000")} == {*MEMBERS} and len({*client.ask("SRANDMEMBER k 30")}) == 30
    popped = [member for some in client.ask_all(*["SPOP k 4"] * 11) for member in some]
    assert sorted(popped) == MEMBERS != popped


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
def test_dump_and_restore(client: Connection, kind: str) -> None:
    data = client.ask_all(*TYPES[kind][0], "DUMP k")[-1]
    assert client.ask(["RESTORE", "k", 0, data]).startswith("-BUSYKEY")
    assert client.ask(["RESTORE", "new", 0, data.replace(b"007", b"008")]).startswith("-ERR DUMP payload")
    client.check((["RESTORE", "new", 5000, data], "OK"), ("PTTL new", 5000))
    assert members_of(client, kind, "new") == MEMBERS


@pytest.mark.slow
def test_a_long_command_runs_once_in_a_thread(server: SimulatedRedis) -> None:
    client = server.connect()
    assert client.ask(["RPUSH", "k", *MEMBERS[:10]]) == 10 and server.thread_count == 0
    replies = client.ask_all("MULTI", "LPOP k", ["RPUSH", "k", *MANY], f"RPOP k {len(MANY) - 5}", "LLEN k", "EXEC")[-1]
    assert replies == [MEMBERS[0], len(MANY) + 9, MANY[:4:-1], 14] and server.thread_count >= 2


@pytest.mark.parametrize(
    ("request_", "count"),
    [("LRANGE k 0 -1", 2), ("RENAME k new", 1), (["ZADD", "z", *["no score"] * len(MANY)], 1), ("LPOP k", 0)],
)
@pytest.mark.slow
def test_long_replies_copies_and_requests_are_handled_in_threads(
    server: SimulatedRedis, client: Connection, request_: Any, count: int
) -> None:
    client.ask(["RPUSH", "k", *MANY])
    server.thread_count = 0
    client.ask(request_)
    assert server.thread_count == count
