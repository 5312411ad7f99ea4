"""Scripts, and their guards. Each test starts a process for Lua."""

import errno
import math
import sys
import time
from itertools import pairwise
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.listeners.redis.lua import processes as lua_processes
from twisted_kv.listeners.redis.settings import REDIS_SETTINGS

pytestmark = pytest.mark.process


def run(client: Connection, script: str, *words: Any, keys: int = 0) -> Any:
    return client.ask(["EVAL", script, keys, *words])


def test_values_libraries_and_errors(client: Connection) -> None:
    for script, expected in {
        "return {1.9, 'a', true, false, {ok = 'FINE'}, {}, nil, 2}": [1, b"a", 1, None, "FINE", []],
        "redis.call('rpush', 'l', 1, 0.5) return redis.call('lrange', 'l', 0, -1)": [b"1", b"0.5"],
        "return redis.pcall('incr', 'l').err:sub(1, 9)": b"WRONGTYPE",
        "redis.call('select', 2) return redis.call('keys', '*')": [],
        'return cjson.encode(cjson.decode(\'[1.5, null, {"a": "/é"}, []]\'))': '[1.5,null,{"a":"\\/é"},{}]'.encode(),
        "return {cmsgpack.unpack(cmsgpack.pack({1, {2}}, '\\255', -2^40))}": [[1, [2]], b"\xff", -(2**40)],
        "return {struct.unpack('>hs', struct.pack('>hs', -2, 'ab'))}": [-2, b"ab", 6],
        "return {bit.band(-1, 0xf0), bit.lshift(1, 31), bit.tohex(255, 4)}": [240, -(2**31), b"00ff"],
    }.items():
        assert run(client, script) == expected, script
    assert run(client, "return (").startswith("-ERR Error compiling script (new function): user_script:1:")
    assert run(client, "redis.call('set', 'a', 1)\nredis.call('incr', 'l')").endswith("on @user_script:2.")
    assert client.ask("GET a") == b"1", "as in Redis, an error undoes nothing"
    assert "read-only" in client.ask(["EVAL_RO", "return redis.call('del', 'a')", 0]) and client.ask("EXISTS a") == 1
    digest = client.ask(["SCRIPT", "LOAD", "return KEYS[1] .. ARGV[1]"])
    assert client.ask_all("MULTI", ["EVALSHA", digest, 1, "k", "v"], "EXEC")[-1] == [b"kv"]
    assert client.ask_all("SCRIPT FLUSH", ["EVALSHA", digest, 0])[1].startswith("-NOSCRIPT")


def test_a_script_is_atomic_and_is_repeated_after_a_conflict(listeners: list[SimulatedRedis]) -> None:
    script = """local name = redis.call('get', 'next') or 0
        redis.call('set', 'next', name + 1) redis.call('sadd', 'key' .. name % 3, name) return tonumber(name)"""

    async def count(client: Connection) -> list[int]:
        numbers = []
        for _ in range(8):
            client.send(["EVAL", script, 0])
            numbers += await client.wait()
        return numbers

    clients = [listener.connect() for listener in listeners]
    assert [run(client, "return 1") for client in clients] == [1, 1]
    first, second = listeners[0].cluster.run(gatherResults([ensureDeferred(count(client)) for client in clients]))
    assert sorted(first + second) == [*range(16)] and len(clients[0].ask("SUNION key0 key1 key2")) == 16


def test_a_script_reaches_nothing_but_its_libraries(client: Connection) -> None:
    names = "python os io debug package require dofile loadfile load module getfenv setfenv newproxy print"
    for name in names.split():
        assert f"nonexistent global variable '{name}'" in run(client, f"return {name}")
    for script in (
        "x = 1",
        "redis.call = 1",
        "rawset(_G, 'x', 1)",
        "setmetatable(_G, nil)",
        "getmetatable('').__index = 1",
        "getmetatable(cjson).__index = 1",
    ):
        assert "Attempt to modify a readonly table" in run(client, script), script
    for script, expected in {
        "return loadstring(string.dump(function() end)) == nil": 1,
        "return (pcall(loadstring('return io')))": None,
        "return {type(cjson.encode), type(redis.sha1hex), type(bit.band)}": [b"function"] * 3,
        # An exception of Python arrives as a text, also where a script can look at the error itself.
        "return type(select(2, pcall(cjson.decode, {})))": b"string",
        "return select(2, xpcall(function() struct.pack(1) end, type))": b"string",
        "return type(select(2, coroutine.resume(coroutine.create(bit.band), {})))": b"string",
    }.items():
        assert run(client, script) == expected, script
    assert "not allowed from script" in run(client, "return redis.call('auth', 'other', 'x')")


@pytest.mark.redis_settings(script_seconds=0.3)
@pytest.mark.parametrize(
    "endless",
    [
        "while true do pcall(function() while true do end end) end",
        "string.find(string.rep('a', 9999), string.rep('a-', 20) .. 'b')",
        "while true do redis.call('ping') for i = 1, 1e6 do end end",
    ],
)
def test_a_script_is_stopped_in_time_and_never_holds_the_reactor(
    server: SimulatedRedis, client: Connection, monkeypatch: pytest.MonkeyPatch, endless: str
) -> None:
    run(client, "return 1")
    turns, call_later = [], server.cluster.clock.callLater
    monkeypatch.setattr(
        server.cluster.clock, "callLater", lambda *words: turns.append(time.process_time()) or call_later(*words)
    )
    reply = run(client, f"redis.call('set', 'a', 1) redis.call('publish', 'a', 1) {endless}")
    monkeypatch.undo()
    assert reply == "-ERR the script has run for more than 0.3 s; it has changed nothing"
    assert len(turns) > 3 and max(later - earlier for earlier, later in pairwise(turns)) < 0.1
    assert server.stored_keys() == [] and run(client, "return 2") == 2


def test_the_memory_of_a_script_is_limited(client: Connection) -> None:
    refusal = "-ERR the script has needed more than 67108864 bytes of memory; it has changed nothing"
    assert run(client, "redis.call('set', 'a', 1) local s = 'a' while true do s = s .. s end") == refusal
    assert run(client, "local t, s = {}, string.rep('a', 1e6) for i = 1, 99 do t[i] = s end return t") == refusal
    grow = "coroutine.wrap(function() local s = 'a' while true do s = s .. s end end)()"
    assert run(client, f"redis.call('set', 'a', 1) {grow}") == refusal
    assert run(client, "local function f() return 1 + f() end f()").startswith("-ERR user_script:1: stack overflow")
    large = "local s = string.rep('a', 1e7) "
    assert run(client, f"{large} redis.call('rpush', 'a', s, s, s, s, s, s, s)") == refusal
    endless = "local s = string.rep('a', 2e6) while true do redis.call('rpush', 'a', s) end"
    assert "have more than 134217728 bytes" in run(client, endless)
    assert client.ask("EXISTS a") == 0


@pytest.mark.redis_settings(process_bytes=40 * MIB)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the memory of a process")
@pytest.mark.pure
def test_scripts_use_only_memory_that_is_free(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    memory, lua, free = ProcessMemory(now=time.monotonic), server.factory.listener.lua, [1 << 40]
    monkeypatch.setattr(memory, "free_after_trim", lambda _: free[0])
    monkeypatch.setattr(request_memory, "memory", memory)
    monkeypatch.setattr(request_memory, "_read_at", -math.inf)
    large = "local t = {} for i = 1, 50 do t[i] = string.rep('a', 1e6) .. i end for i = 1, 1e7 do end return #t"
    assert run(server.connect(), large) == 50 and not lua._idle, "its memory is given back"
    free[0] = 0
    assert "too little free memory for the script" in run(server.connect(), large)
    clients = [server.connect(database) for database in range(4)]
    for client in clients:
        client.send(["EVAL", "return redis.call('incr', 'n')", 0])
    assert [client.replies() for client in clients] == [[1]] * 4 and len(lua._idle) == 1


@pytest.mark.redis_settings(script_wait_seconds=60.0)  # as on a fast machine
def test_scripts_that_are_loaded_together_start_one_process(server: SimulatedRedis) -> None:
    clients = [server.connect() for _ in range(300)]
    for number, client in enumerate(clients):
        client.send(["SCRIPT", "LOAD", f"return {number}" if number else "return ("])
    (error,), *digests = [client.replies() for client in clients]
    assert error.startswith("-ERR Error compiling")
    assert [clients[0].ask(["EVALSHA", digest, 0]) for (digest,) in digests[::149]] == [1, 150, 299]
    assert len(server.factory.listener.lua._idle) == 1


def test_a_script_has_the_rights_of_its_user(server: SimulatedRedis, client: Connection) -> None:
    client.ask("SET secret 1")
    digest = client.ask(["SCRIPT", "LOAD", "table.insert(_G, 'left behind')"])
    client.ask(["EVALSHA", digest, 0])
    user = server.log_in("bob", ("{redis:1}own",), ("{redis:1}own",))
    assert run(user, "return redis.call('incr', 'own')") == 1
    for call in ("'get', 'secret'", "'set', 'secret', 2", "'publish', 'news', 1", "'flushall'"):
        assert run(user, f"redis.call('incr', 'own') return redis.pcall({call})").startswith("-NOPERM"), call
    assert client.ask("MGET own secret") == [b"1", b"1"]
    assert run(user, "return {redis.call('keys', '*'), #_G}") == [[b"own"], 0]
    assert user.ask(["EVALSHA", digest, 0]).startswith("-NOSCRIPT")


@pytest.mark.pure
def test_users_share_a_process_but_no_lua_state(server: SimulatedRedis) -> None:
    lua, script = server.factory.listener.lua, "return tostring(redis.call)"
    users = [server.log_in(f"user{number}", (), ()) for number in range(REDIS_SETTINGS.processes_max + 2)]
    addresses = [run(user, script) for user in users]
    assert len({*addresses}) == len(users) and [run(user, script) for user in users] == addresses
    assert len(lua._idle) == 1


@pytest.mark.pure
def test_a_user_cannot_seed_the_random_numbers_of_another(server: SimulatedRedis) -> None:
    """All Lua states of a process share the C library's generator."""
    ada, bob, draw = server.log_in("ada", (), ()), server.log_in("bob", (), ()), "return math.random(1e9)"
    run(bob, draw)
    seeded = run(ada, f"math.randomseed(7) {draw}")
    assert run(ada, f"math.randomseed(7) {draw}") == seeded
    run(ada, "math.randomseed(7)")
    assert run(bob, draw) != seeded


@pytest.mark.pure
def test_spare_processes_end_when_they_are_idle(server: SimulatedRedis) -> None:
    lua, clients = server.factory.listener.lua, [server.connect(database) for database in range(1, 4)]
    for client in clients:
        client.send(["EVAL", "for i = 1, 1e7 do end return redis.call('incr', 'n')", 0])
    assert [client.replies() for client in clients] == [[1]] * 3 and len(lua._idle) > 1
    server.cluster.pass_time(lua_processes.IDLE_SECONDS + 1)
    assert len(lua._idle) == 1


def test_a_loaded_script_survives_eval_and_other_users(server: SimulatedRedis, client: Connection) -> None:
    server.factory.listener.scripts = lua_processes.LoadedScripts(4)
    assert run(client, "return 'kept'") == b"kept"
    digest, other = client.ask(["SCRIPT", "LOAD", "return 'kept'"]), server.log_in("bob", (), ())
    for number in range(10):
        assert run(client, f"return {number}") == number
        other.ask(["SCRIPT", "LOAD", f"return {number}"])
    assert client.ask(["EVALSHA", digest, 0]) == b"kept" and len(server.factory.listener.scripts) == 8


def test_script_kill(server: SimulatedRedis, client: Connection) -> None:
    other = server.connect()
    assert run(client, "return 1") == 1 and other.ask("SCRIPT KILL").startswith("-NOTBUSY")
    client.ask(["SCRIPT", "LOAD", "while true do end"])
    client.send(["EVAL", "while true do end", 0])
    assert client.received(0.05) == [] and other.ask("SCRIPT KILL") == "OK"
    assert "killed by user" in client.replies()[0]


def test_a_process_is_kept_after_a_refusal_and_replaced_after_its_death(server: SimulatedRedis) -> None:
    user, lua = server.log_in("bob", (), ()), server.factory.listener.lua
    assert run(user, "return 1") == 1
    (process,) = lua._idle
    assert run(user, "return redis.call('get', 'a')").startswith("-NOPERM") and lua._idle == [process]
    process._child.kill()
    process._child.wait()
    assert run(user, "return 1") == 1


def test_a_read_only_script_publishes_nothing(server: SimulatedRedis, client: Connection) -> None:
    subscriber = server.connect()
    subscriber.ask("SUBSCRIBE news")
    reply = client.ask(["EVAL_RO", "return redis.call('publish', 'news', 1)", 0])
    assert "read-only" in str(reply) and subscriber.received() == []


def test_a_scan_returns_the_keys_that_the_transaction_has_written(client: Connection) -> None:
    client.ask("MSET kept 1 gone 1 replaced 1")
    script = """redis.call('del', 'gone', 'replaced') redis.call('sadd', 'replaced', 1) redis.call('set', 'new', 1)
        local keys = redis.call('scan', 0, unpack(ARGV))[2] table.sort(keys) return keys"""
    assert run(client, script, "TYPE", "string") == [b"kept", b"new"]
    assert run(client, script) == [b"kept", b"new", b"replaced"]
    assert client.ask_all("MULTI", "MSET a 1 b 1", "SCAN 0 MATCH a", "EXEC")[-1] == ["OK", [b"0", [b"a"]]]


@pytest.mark.redis_settings(script_bytes_max=8_000_000)
def test_earlier_scripts_leave_room_for_the_next(client: Connection) -> None:
    for number in range(10, 60):
        assert run(client, f"return #'{number}{'a' * 200_000}'") == 200_002


def test_each_process_has_other_random_numbers(listeners: list[SimulatedRedis]) -> None:
    script = "return {math.random(1e9), math.random(1e9)}"
    assert run(listeners[0].connect(), script) != run(listeners[1].connect(), script)


def test_a_script_is_refused_if_no_file_descriptor_is_left(client: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(lua_processes.socket, "socketpair", refuse)
    assert run(client, "return 1") == "-ERR the process for Lua could not be started (Too many open files)"


@pytest.mark.redis_settings(script_bytes_max=4_000_000, script_seconds=60)
def test_memory_can_run_out_within_a_library(client: Connection) -> None:
    client.ask(["SET", "large", "x" * 1_000_000])
    for script in (
        "local s = string.rep('a', 1e6) cmsgpack.pack(s, s, s, s, s)",
        "local t = {} for i = 1, 9 do t[i] = redis.call('getrange', 'large', i, -1) end",
        "cjson.decode('[' .. string.rep('[1],', 6e4) .. '1]')",
        "local t, s = {}, string.rep('a', 1e6) for i = 1, 600 do t[i] = s end cmsgpack.pack(t)",
    ):
        reply = run(client, f"redis.call('set', 'a', 1) {script}")
        assert reply == "-ERR the script has needed more than 4000000 bytes of memory; it has changed nothing", script


def test_no_library_calls_a_function_of_a_script(client: Connection) -> None:
    """Python would pass it an object of its own, such as the slice in ``data[1:2]``."""
    script = """local seen = {}
        local text = setmetatable({}, {__index = function(_, key) seen[#seen + 1] = type(key) end})
        pcall(struct.unpack, 'b', text) pcall(cmsgpack.unpack, text) pcall(cjson.decode, text) return seen"""
    assert run(client, script) == []
    assert run(client, "return cjson.decode(5)") == 5


@pytest.mark.redis_settings(script_bytes_max=4_000_000)
@pytest.mark.parametrize("count", [12, 16, 24])
def test_the_garbage_of_earlier_scripts_takes_no_memory_from_a_script(client: Connection, count: int) -> None:
    for call in range(12):
        arguments = [b"%d %d " % (call, number) + b"x" * 62_500 for number in range(count)]
        assert (
            run(client, "collectgarbage('stop') return #ARGV" if call % 6 == 5 else "return #ARGV", *arguments) == count
        )


@pytest.mark.redis_settings(script_bytes_max=1_000_000)
def test_arguments_beyond_the_memory_of_a_script_are_refused(client: Connection) -> None:
    reply = run(client, "return 1", *[b"%d" % number * 100_000 for number in range(12)])
    assert reply == "-ERR the script has needed more than 1000000 bytes of memory; it has changed nothing"
    assert run(client, "return 1") == 1
