import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from twisted_kv.listeners.redis.execution import channels


@pytest.mark.slow
@pytest.mark.parametrize("publisher", [0, 1])
def test_messages_reach_all_listeners_once_and_in_order(listeners: list[SimulatedRedis], publisher: int) -> None:
    client, writer = listeners[0].connect(1), listeners[publisher].connect()
    assert client.ask_all("SUBSCRIBE b a", "PSUBSCRIBE c*") == [
        [b"subscribe", b"b", 1],
        [b"subscribe", b"a", 2],
        [b"psubscribe", b"c*", 3],
    ]
    large = bytes(200_000)  # a transaction is longer than a page of changes
    requests = [["PUBLISH", name, content] for name, content in (("b", large), ("cc", large), ("a", large), ("b", 4))]
    replies = writer.ask_all("MULTI", "SET k 1", *requests, "PUBLISH other 5", "EXEC", "PUBLISH a 6")
    assert replies[-2:] == [["OK", *[1 - publisher] * 4, 0], 1 - publisher]
    assert client.received(3) == [
        [b"message", b"b", large],
        [b"pmessage", b"c*", b"cc", large],
        [b"message", b"a", large],
        [b"message", b"b", b"4"],
        [b"message", b"a", b"6"],
    ]
    assert listeners[0].stored_keys() == ["redis:k"]


@pytest.mark.redis_settings(channel_pause_seconds=60)
def test_own_messages_do_not_each_cost_a_request(
    server: SimulatedRedis, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscriber, asked, ask = server.connect(), [], channels.next_changes
    subscriber.ask("SUBSCRIBE a")
    monkeypatch.setattr(channels, "next_changes", lambda *arguments: asked.append(1) or ask(*arguments))
    assert [client.ask("PUBLISH a 1") for _ in range(5)] == [1] * 5
    assert len(subscriber.received()) == 5 and not asked


@pytest.mark.redis_settings(patterns_max=20)
def test_a_client_with_many_patterns_does_not_lock_out_others(server: SimulatedRedis, client: Connection) -> None:
    client.ask_all(["PSUBSCRIBE", *[f"{number}*" for number in range(20)]])
    client.received()
    assert client.ask("PSUBSCRIBE more*").startswith("-ERR the clients of a server can subscribe")
    assert server.connect().ask("PSUBSCRIBE own*") == [b"psubscribe", b"own*", 1]


def test_a_transaction_that_fails_publishes_nothing(server: SimulatedRedis, client: Connection) -> None:
    subscriber = server.connect()
    subscriber.ask("SUBSCRIBE a")
    assert client.ask_all("MULTI", "PUBLISH a 1", ["SET", "k", bytes(3_000_000)], "EXEC")[-1].startswith("-ERR")
    assert subscriber.received() == []


@pytest.mark.slow
def test_no_message_is_missed_after_a_restart_and_a_move(listeners: list[SimulatedRedis]) -> None:
    cluster, (client, writer) = listeners[0].cluster, [listener.connect() for listener in listeners]
    client.ask("SUBSCRIBE a")
    administrator = cluster.controller_clerk()
    for gid in (100, 101):
        cluster.kill(*cluster.groups[gid])
        cluster.restart(*cluster.dead)
        writer.ask(f"PUBLISH a {gid}")
        for shard in range(4):
            cluster.run(administrator.move(shard, gid))
        writer.ask("PUBLISH a moved")
    assert [content for _, _, content in client.received(5)] == [b"100", b"moved", b"101", b"moved"]


def test_what_a_subscriber_may_send(server: SimulatedRedis, client: Connection) -> None:
    other = server.connect()
    client.ask_all("SUBSCRIBE a", "SSUBSCRIBE a")
    assert client.ask("PING") == [b"pong", b""] and client.ask("GET a").startswith("-ERR Can't execute 'get'")
    other.check(("PUBSUB NUMSUB a b", [b"a", 1, b"b", 0]), ("PUBSUB CHANNELS", [b"a"]), ("SPUBLISH a 1", 1))
    assert client.ask_all("UNSUBSCRIBE", "RESET") == [[b"smessage", b"a", b"1"], [b"unsubscribe", b"a", 0], "RESET"]
    assert client.ask_all("HELLO 3", "SUBSCRIBE a", "PUBLISH a 2")[1:] == [
        (b"subscribe", b"a", 1),
        1,
        (b"message", b"a", b"2"),
    ]
    client.transport.loseConnection()
    assert other.ask("PUBLISH a 3") == 0


@pytest.mark.redis_settings(unread_bytes_max=1500)
def test_a_subscriber_that_does_not_read_is_cut(server: SimulatedRedis, client: Connection) -> None:
    subscriber = server.connect()
    subscriber.ask("SUBSCRIBE a")
    subscriber.protocol.pauseProducing()
    assert [client.ask(["PUBLISH", "a", bytes(1000)]) for _ in range(3)] == [1, 1, 0]
    assert not subscriber.transport.connected


def test_rights(server: SimulatedRedis, client: Connection) -> None:
    user = server.log_in("bob", ("{redis:channels}news",), ("{redis:channels}own",))
    for refused in ("SUBSCRIBE own", "PSUBSCRIBE *", "PUBLISH news 1"):
        assert user.ask(refused).startswith("-NOPERM"), refused
    assert user.ask_all("PUBLISH own 1", "PSUBSCRIBE news*")[0] == 0 and client.ask("PUBLISH news 1") == 1
    server.users = server.users.without_user("bob")
    assert client.ask("PUBLISH news 2") == 0 and user.received() == [[b"pmessage", b"news*", b"news", b"1"]]
