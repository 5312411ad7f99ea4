from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis


def test_a_user_lists_unblocks_and_ends_only_own_connections(server: SimulatedRedis, client: Connection) -> None:
    blocked, other_user = server.connect(), server.log_in("bob", (), ())
    id_ = blocked.ask("CLIENT ID")
    blocked.send("BLPOP a 0", "BLPOP a 0")
    assert blocked.received() == [] and b" flags=b " in client.ask(f"CLIENT LIST ID {id_}")
    other_user.check((f"CLIENT UNBLOCK {id_}", 0), ("CLIENT KILL TYPE normal", 0), ("ACL WHOAMI", b"bob"))
    assert client.ask(f"CLIENT UNBLOCK {id_} ERROR") == 1 and blocked.received()[0].startswith("-UNBLOCKED")
    assert client.ask("CLIENT KILL TYPE normal") == 1 and not blocked.transport.connected
    assert other_user.transport.connected and not server.shared.waiters.count


def test_wait_returns_at_once(client: Connection) -> None:
    client.check(("WAIT 1 0", 0), ("WAIT all 0", "-ERR value is not an integer or out of range"))


def test_replies_can_be_left_out(client: Connection) -> None:
    assert client.ask_all("CLIENT REPLY SKIP", "INCR a", "INCR a") == [2]
    assert client.ask_all("CLIENT REPLY OFF", "INCR a", "CLIENT REPLY SKIP", "INCR a", "INCR a") == []
    assert client.ask_all("CLIENT REPLY ON", "GET a") == ["OK", b"5"]
    assert client.ask_all("CLIENT REPLY OFF", "SUBSCRIBE news") == [[b"subscribe", b"news", 1]]


def test_client_info_has_all_fields_of_redis(server: SimulatedRedis, client: Connection) -> None:
    """valkey-py requires the numbers, and go-redis rejects unknown fields."""

    def parse(line: bytes) -> dict[str, str]:
        return dict(word.split("=") for word in line.decode().split())

    other = server.connect()
    id_ = other.ask("CLIENT ID")
    server.cluster.pass_time(3)
    other.ask_all("HELLO 3", "SUBSCRIBE a", "PSUBSCRIBE b*", "PSUBSCRIBE c*", "MULTI", "GET k")
    server.cluster.pass_time(2)
    own, listed = parse(client.ask("CLIENT INFO")), parse(client.ask(f"CLIENT LIST ID {id_}"))
    numbers = (
        "id fd age idle db sub psub ssub multi qbuf qbuf-free argv-mem multi-mem rbs rbp obl oll omem tot-mem redir"
    )
    assert own.keys() == {*f"{numbers} resp addr laddr name flags events cmd user lib-name lib-ver".split()}
    assert all(own[name].removeprefix("-").isdecimal() for name in numbers.split())
    assert (own["cmd"], own["multi"], own["idle"]) == ("client|info", "-1", "0")
    assert [listed[name] for name in ("sub", "psub", "ssub", "multi")] == ["1", "2", "0", "1"]
    assert int(listed["age"]) - 3 >= int(listed["idle"]) >= 2 and int(listed["tot-mem"]) > 0
