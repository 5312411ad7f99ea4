"""Scripts with many commands or many keys. Their processes execute the commands themselves."""

from dataclasses import replace
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred

from tests.listeners.redis.simulated_redis import FEW_KEYS_MAX, SMALL_TREES, Connection, SimulatedRedis
from twisted_kv.listeners.redis.commands import script_runs
from twisted_kv.listeners.redis.execution import key_reader

# No script is stopped because the machine is slow.
pytestmark = [pytest.mark.process, pytest.mark.redis_settings(script_seconds=120)]


def run(client: Connection, script: str, *words: Any) -> Any:
    return client.ask(["EVAL", script, 0, *words])


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[None]:
    calls, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *words: calls.append(None) or method(*words))
    return calls


@pytest.mark.redis_settings(tree=SMALL_TREES)
def test_commands_do_the_same_in_the_process(server: SimulatedRedis) -> None:
    script = """local replies = {}
        for command in string.gmatch(ARGV[1], '[^;]+') do
            local words = {} for word in string.gmatch(command, '%S+') do words[#words + 1] = word end
            replies[#replies + 1] = redis.pcall(unpack(words))
        end return replies"""
    commands = (
        "incr n; lpop old; rpush old x; lrange old 0 -1; hset h a 1; hscan h 0; incr h; get; keys *; publish c 1;"
        "expire n 9; pttl n; blpop old 0; rename old new; llen new; select 9; incr n; flushdb; get n; select 0; time"
    )
    results = []
    for database, local_after in ((1, 1000), (2, 0), (3, 3)):
        other = SimulatedRedis(
            server.cluster, f"after {local_after}", settings=replace(server.shared.settings, local_after=local_after)
        )
        client = other.connect(database)
        client.ask(["RPUSH", "old", *range(30)])
        results.append([run(client, script, commands), *client.ask_all("LRANGE new 0 -1", "KEYS *", "PTTL n")])
        assert "read-only" in client.ask(["EVAL_RO", "return redis.call('del', 'n')", 0])
        other.close()
    assert results[0] == results[1] == results[2] and len(results[0][1]) == 30


@pytest.mark.pure
def test_a_loop_over_a_backlog_needs_few_messages_and_reads(
    listeners: list[SimulatedRedis], monkeypatch: pytest.MonkeyPatch
) -> None:
    """So Dramatiq takes back the messages of a dead worker."""
    client, names = listeners[1].connect(), range(4000)
    listeners[0].connect().ask(["HSET", "messages", *[word for name in names for word in (name, "x" * 200)]])
    messages = count_calls(monkeypatch, script_runs._Run, "answer")
    reads = count_calls(monkeypatch, key_reader.KeyReader, "read_pages")
    script = "for i = 0, 4999 do if redis.call('hexists', 'messages', i) > 0 then redis.call('rpush', 'q', i) end end"
    assert run(client, script) is None and len(messages) < 400 and len(reads) < 100
    assert client.ask("LRANGE q 0 -1") == [b"%d" % name for name in names]
    assert run(client, script) is None and len(messages) < 700, "also if the listener has all pages in its cache"


@pytest.mark.pure
def test_undeclared_keys_are_read_together(server: SimulatedRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    """So RQ empties a queue, cacheops invalidates queries, and BullMQ promotes jobs."""
    client, names = server.connect(), range(1500)
    client.ask(["MSET", *[word for name in names for word in (f"id{name}", f"value{name}", f"value{name}", 2)]])
    reads = count_calls(monkeypatch, key_reader.KeyReader, "read_keys")
    script = """local sum = 0
        for i = 0, 1499 do
            sum = sum + redis.call('get', redis.call('get', 'id' .. i)) redis.call('del', 'id' .. i)
        end return sum"""
    assert run(client, script) == 3000 and len(reads) < 500
    assert client.ask("DBSIZE") == 1500


@pytest.mark.redis_settings(local_after=0)
def test_the_wrong_values_of_a_trial_do_no_harm(server: SimulatedRedis) -> None:
    user = server.log_in("bob", ("{redis:1}own",), ("{redis:1}own",))
    user.ask(["MSET", *[word for name in range(40) for word in (f"own{name}", 1)]])
    for wrong in ("redis.call('get', 'secret')", "error('wrong')", "while true do redis.call('ping') end"):
        script = f"for i = 0, 39 do if redis.call('exists', 'own' .. i) == 0 then {wrong} end end return 1"
        assert run(user, script) == 1, wrong


def test_a_long_script_wins_against_writers_and_delays_no_others(listeners: list[SimulatedRedis]) -> None:
    cluster, (client, bystander) = listeners[0].cluster, [listeners[0].connect(1) for _ in range(2)]
    script = "for i = 1, ARGV[1] do redis.call('incrby', 'n', 1000000) end"
    run(client, script, 1)
    client.send(["EVAL", script, 0, 20_000])
    waits, written = [], []

    async def repeat(connection: Connection, request: str, notes: list[float]) -> None:
        while client.protocol.is_serving:
            began = cluster.now
            connection.send(request)
            if type((await connection.wait())[0]) is int:
                notes.append(cluster.now - began)
            await cluster.sleep(0.02)

    work = [repeat(listener.connect(1), "INCR n", written) for listener in listeners]
    for running in [*map(ensureDeferred, [*work, repeat(bystander, "INCR other", waits)])]:
        cluster.run(running)
    assert client.replies() == [None] and written and max(waits) < 0.6
    assert int(client.ask("GET n")) == 20_001 * 1_000_000 + len(written)


@pytest.mark.redis_settings(finished_seconds=0)
def test_a_long_script_is_finished_after_its_client_has_left(server: SimulatedRedis, client: Connection) -> None:
    client.send(["EVAL", "for i = 1, 5000 do redis.call('incr', 'n') end", 0])
    server.cluster.pass_time(0.01)
    client.protocol._serving.cancel()
    while server.stores[""]._queues or server.stores[""]._aside:
        server.cluster.pass_time(0.05)
    assert server.connect(1).ask("GET n") == b"5000"


@pytest.mark.redis_settings(script_calls_max=5000, keys_max=FEW_KEYS_MAX)
def test_endless_scripts_are_stopped(server: SimulatedRedis, client: Connection) -> None:
    assert run(client, "while true do redis.pcall('incr', 'n') end") == (
        "-ERR the script has called more than 5000 commands; it has changed nothing"
    )
    assert f"at most {FEW_KEYS_MAX} keys" in run(client, "for i = 1, 1e9 do redis.call('incr', i) end")
    assert server.stored_keys() == []
