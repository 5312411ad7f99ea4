"""run_redis_suites.py also runs the libraries whose scripts are known."""

from typing import Any

import pytest
from redis.lock import Lock

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis.commands import known_scripts as scripts
from twisted_kv.listeners.redis.commands import script_commands

DIGESTS = {script.run: digest for digest, script in scripts.SCRIPTS.items()}


@pytest.fixture(autouse=True)
def without_lua(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_commands, "HAS_LUA", False)


def run(client: Connection, function: Any, *words: Any) -> Any:
    return client.ask(["EVALSHA", DIGESTS[function], scripts.SCRIPTS[DIGESTS[function]].key_count, *words])


def test_the_lock_of_redis_py(client: Connection) -> None:
    release, extend, again = Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT
    client.check(
        ("SET lock mine NX PX 1000", "OK"),
        (["EVAL", extend, 1, "lock", "other", 500, 0], 0),
        (["EVAL", again, 1, "lock", "other", 500], 0),
        (["EVAL", release, 1, "lock", "other"], 0),
        (["EVAL", extend, 1, "lock", "mine", 500, 0], 1),
        ("PTTL lock", 1500),
        (["EVAL", extend, 1, "lock", "mine", 700, 1], 1),
        ("PTTL lock", 700),
        (["EVAL", again, 1, "lock", "mine", 900], 1),
        (["EVAL", again, 1, "lock", "mine", 0], 1),
        ("PTTL lock", 900),
        (["EVALSHA", client.ask(["SCRIPT", "LOAD", release]).upper(), 1, "lock", "mine"], 1),
        ("EXISTS lock", 0),
    )


def test_other_scripts_are_refused(client: Connection) -> None:
    assert client.ask("EVALSHA 00 0").startswith("-NOSCRIPT")
    assert client.ask(["EVAL", "return 1", 0]).endswith("pip install 'twisted-kv[redis]'")
    assert client.ask(["SCRIPT", "EXISTS", "00", DIGESTS[scripts._release]]) == [0, 1]
    assert run(client, scripts._release, "lock") == "-NOSCRIPT No matching script. Please use EVAL."
    assert client.ask("EVALSHA 00 2 a") == "-ERR Number of keys can't be greater than number of args"


def test_a_fixed_window_begins_with_its_first_hit(server: SimulatedRedis, client: Connection) -> None:
    totals = []
    for _ in range(4):
        totals.append(run(client, scripts._count_in_window, "n", 1, 2))
        server.now += 400
    assert totals == [2, 4, 6, 2]
    assert [run(client, scripts._increment_present, key, 5) for key in ("n", "none")] == [7, None]


def test_a_sliding_window_counts_a_part_of_the_previous_one(server: SimulatedRedis, client: Connection) -> None:
    def count_hits() -> int:
        return [run(client, scripts._count_in_windows, "before", "now", 4, 10, 1) for _ in range(6)].count(1)

    assert count_hits() == 4
    server.now += 15_000
    assert count_hits() == 2
    assert run(client, scripts._read_windows, "before", "now", 10) == [b"4", 5000, b"2", 15_000]
