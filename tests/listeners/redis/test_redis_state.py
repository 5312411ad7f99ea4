from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis


def test_a_store_is_in_use_during_a_command(server: SimulatedRedis, client: Connection) -> None:
    """Otherwise it could be closed because of other users."""
    client.send("SET a 1")
    assert server.stores[""].user_count == 1
    assert client.replies() == ["OK"]
    client.ask(["KEYS", "a" * 5000])
    assert server.stores[""].user_count == 0
