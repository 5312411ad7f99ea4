from collections.abc import Iterator

import pytest

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.listeners.redis.commands.connection_commands import WRONG_SECRET
from twisted_kv.listeners.redis.connection import UNAUTHENTICATED_BYTES_MAX
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.scram import make_verifier

NO_LOGIN = "-NOAUTH Authentication required."
WRONG = f"-{WRONG_SECRET}"


def user(name: str, secret: str) -> User:
    return User(
        name, reads=("{redis:1}own/",), writes=("{redis:1}own/",), verifier=make_verifier(secret, bytes(16), 16)
    )


@pytest.fixture
def closed(cluster: InspectedCluster) -> Iterator[SimulatedRedis]:
    made = SimulatedRedis(cluster, has_tls=True)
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
    assert closed.stores == {}
    assert client.ask_all("AUTH bob wrong", "AUTH right", "AUTH eve right", "PING") == [WRONG, WRONG, WRONG, NO_LOGIN]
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
