from __future__ import annotations

from collections.abc import Iterator

import pytest
from simulated_redis import Connection, SimulatedRedis

from twisted_kv.redis.access import WRONG_SECRET, Login
from twisted_kv.redis.connection import UNAUTHENTICATED_BYTES_MAX
from twisted_kv.state_machine.users import OutdatedUsers, User, Users
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport.scram import make_verifier
from twisted_kv.transport.tls import Identity
from twisted_kv.web.login_throttle import LOGINS_AT_ONCE

NO_LOGIN = "-NOAUTH Authentication required."
WRONG = f"-{WRONG_SECRET}"


def user(name: str, secret: str) -> User:
    return User(
        name, reads=("{redis:1}own/",), writes=("{redis:1}own/",), verifier=make_verifier(secret, bytes(16), 16)
    )


@pytest.fixture
def closed(cluster: SimulatedCluster) -> Iterator[SimulatedRedis]:
    made = SimulatedRedis(cluster, label="prod", requests_per_second=100)
    made.users = Users(1, (user("bob", "right"), user("default", "other")))
    yield made
    made.close()


def test_an_open_server_needs_no_secret(client: Connection) -> None:
    client.check(("AUTH default any", "OK"), ("AUTH bob any", WRONG))
    assert client.ask("AUTH any").startswith("-ERR AUTH <password> called without any password")


def test_nothing_is_possible_before_a_login(closed: SimulatedRedis) -> None:
    client = closed.connect()
    for request in ("GET a", "PING", "HELLO 3", "MULTI", "INFO", "FLUSHALL", "SELECT 1", "NONE"):
        assert client.ask(request) == NO_LOGIN
    assert closed.stores == {} and set(closed.refusals) == {("stranger", "unknown")}
    assert client.ask_all("AUTH bob wrong", "AUTH right", "AUTH eve right", "PING") == [WRONG, WRONG, WRONG, NO_LOGIN]
    assert closed.refusals.count(("stranger", "login")) == 3
    assert client.ask_all("AUTH other", ["ECHO", bytes(20_000)], "RESET", "PING")[1:] == [
        bytes(20_000),
        "RESET",
        NO_LOGIN,
    ]
    assert client.ask("HELLO 3 AUTH bob right")[b"proto"] == 3


def test_little_is_received_before_a_login(closed: SimulatedRedis) -> None:
    client = closed.connect()
    client.protocol.pauseProducing()
    client.send("PING")
    client.protocol.dataReceived(bytes(UNAUTHENTICATED_BYTES_MAX + 1))
    assert not client.transport.connected


def test_rights_are_prefixes_of_stored_keys(closed: SimulatedRedis) -> None:
    cluster, client = closed.cluster, closed.connect()
    cluster.run(cluster.controller_clerk().set_user("bob", reads=["{redis:1}own/"], writes=["{redis:1}own/"]))
    cluster.run(cluster.clerk().put("{redis:1}other", "1"))
    cluster.pass_time(5)
    assert client.ask_all("AUTH bob right", "SELECT 1") == ["OK", "OK"]
    replies = client.ask_all("INCR own/a", "SET other 2", "INCR own/a", "COPY other own/b", "KEYS *")
    assert replies[::2] == [1, 2, [b"own/a"]]
    replies = [*replies[1::2], *map(client.ask, ["GET other", "WATCH other", "FLUSHDB"])]
    assert [reply[:24] for reply in replies] == ["-NOPERM user bob may not"] * 5


def test_a_pool_logs_in_with_one_hash(closed: SimulatedRedis) -> None:
    clients = [closed.connect() for _ in range(50)]
    for client in clients:
        client.send("AUTH bob right")
    assert [client.replies() for client in clients] == [["OK"]] * 50
    assert closed.connect().ask("AUTH bob right") == "OK" and closed.hash_count == 1


def test_guesses_are_limited_also_if_the_secret_is_known_to_the_server(closed: SimulatedRedis) -> None:
    assert closed.connect().ask("AUTH bob right") == "OK"
    client = closed.connect()
    replies = [client.ask(f"AUTH bob {guess}") for guess in [*range(2 * LOGINS_AT_ONCE), "right"]]
    assert replies[0] == WRONG and replies[-1].startswith("-TRYAGAIN too many failed logins")


def test_a_new_secret_ends_the_connections_of_the_old_one(closed: SimulatedRedis) -> None:
    client = closed.connect()
    assert client.ask("AUTH bob right") == "OK"
    closed.users = closed.users.with_user(user("bob", "new"))
    assert client.ask_all("PING") == [] and not client.transport.connected
    assert closed.connect().ask_all("AUTH bob right", "AUTH bob new") == [WRONG, "OK"]


def test_a_server_that_is_behind_refuses_nobody_for_good(closed: SimulatedRedis) -> None:
    closed.users = OutdatedUsers()
    assert closed.connect().ask("AUTH bob right").startswith("-TRYAGAIN")


def test_certificates(closed: SimulatedRedis) -> None:
    shown = [("prod", "admin", "ann"), ("prod", "client", "bob"), ("test", "admin", "ann"), ("prod", "node", "1")]
    logins = [closed.factory.listener.access.first_login(Identity(*each)) for each in shown]
    assert logins == [Login("admin:ann"), Login("user:bob"), None, None]


def test_requests_beyond_the_rate_wait(closed: SimulatedRedis) -> None:
    client, began = closed.connect(), closed.cluster.now
    client.ask("AUTH bob right")
    assert {client.ask("PING") for _ in range(300)} == {"PONG"}
    assert closed.cluster.now - began >= 2 and ("user", "requests") in closed.refusals
