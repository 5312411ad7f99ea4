import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.listeners.redis.simulated_redis import NOW, SimulatedRedis
from twisted_kv.state_machine.redis_values.stored_keys import Item, from_stored, to_stored


@pytest.mark.slow
@given(
    st.sampled_from([b"", b"\0expires=5\n", b"\0expires=", b"\0expires=0 hash\n"]),
    st.binary(),
    st.sampled_from([0, 10, 2**63 - 1]),
)
def test_every_value_comes_back(start: bytes, rest: bytes, deadline: int) -> None:
    item = Item(start + rest, deadline)
    assert from_stored("k", to_stored("k", item)) == item
    assert not item.has_expired(10) and item.has_expired(11) == (deadline == 10)


def test_native_clients_share_the_keys(server: SimulatedRedis) -> None:
    cluster, first, second = server.cluster, server.connect(), server.connect(2)
    clerk = cluster.clerk()
    first.ask([b"SET", b"\xe9", "é"])
    second.ask("SET a 1 EX 5")
    cluster.run(clerk.put("redis:€", b"\xff"))
    stored = cluster.run(clerk.get_many(["redis:é", "{redis:2}a"]))
    assert stored == {"redis:é": "é", "{redis:2}a": f"\0expires={NOW + 5000}\n1"}
    assert first.ask("KEYS *") == [b"\xe9", "€".encode()]


def test_the_store_deletes_a_key_after_its_time_to_live(server: SimulatedRedis) -> None:
    client = server.connect(1)
    client.ask_all("SET a 1 EX 5", "SET b 1 EX 5", "SET c 1", f"EXPIREAT c {2**40}")
    client.ask_all("APPEND a 2", "PERSIST b")
    server.cluster.pass_time(4.5)
    assert client.ask("DBSIZE") == 3
    server.cluster.pass_time(3)
    assert client.ask_all("DBSIZE", "KEYS *") == [2, [b"b", b"c"]]
