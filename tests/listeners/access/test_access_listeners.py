"""Who may do what, and how often. Each test runs against each listener, over real TLS."""

from collections.abc import AsyncIterator, Iterator
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import succeed
from twisted.logger import formatEvent, globalLogPublisher

from tests.listeners.access.listener_clients import CLIENTS, Answer, Client, Server
from tests.support.certificates import Certificates
from twisted_kv.listeners.access import broker
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.listeners.access.login_throttle import LOGINS_AT_ONCE, LOGINS_PER_SECOND
from twisted_kv.server import common_setup
from twisted_kv.settings.credentials import Credentials
from twisted_kv.state_machine.users import OutdatedUsers, PreviousSecret, User, Users
from twisted_kv.transport.scram import make_verifier

DONE, REFUSED, TOO_MANY, TRY_AGAIN = Answer
RATE = 5
CHEAP = 2
BOB, EVE = (User(name, verifier=make_verifier("right", bytes(16), CHEAP)) for name in ("bob", "eve"))
USERS = Users(1, (BOB, User("dave"), EVE))
ROTATED = Users(
    2,
    (User("bob", verifier=make_verifier("new", bytes(16), CHEAP)), EVE),
    b"",
    (PreviousSecret("bob", BOB.verifier, 100.0),),
)

pytestmark = pytest.mark.parametrize("kind", CLIENTS)


class SkippingClock:
    """Time passes only when somebody waits, and then at once."""

    now = 0.0

    def seconds(self) -> float:
        return self.now

    def callLater(self, seconds: float, *call: Any) -> Any:
        self.now += seconds
        return reactor.callLater(0, *call)


class Trial:
    """A server, and the clients of one of its listeners."""

    def __init__(self, server: Server, certificates: Certificates, kind: str) -> None:
        self.server, self.certificates, self.kind = server, certificates, kind
        self.clock = server.setup.access.clock
        self.clients: list[Client] = []

    async def connect(self, credentials: Credentials | None = None, kind: str = "") -> Any:
        client = CLIENTS[kind or self.kind](self.server)
        self.clients.append(await client.connect(credentials or Credentials(self.certificates.ca)))
        return client

    async def log_in(self, name: str, secret: str, kind: str = "") -> Answer:
        return await (await self.connect(kind=kind)).log_in(name, secret)

    async def request(self, certificate: str) -> Answer:
        return await (await self.connect(self.certificates.of(certificate))).request()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest_twisted.async_yield_fixture()
async def trial(
    kind: str, certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Trial]:
    monkeypatch.setattr(common_setup, "AccessControl", lambda _, *others: AccessControl(SkippingClock(), *others))
    monkeypatch.setattr(AccessControl, "run_in_thread", lambda _, work: succeed(work()))
    made = Trial(Server(tmp_path / "data", certificates.of("node/1"), USERS, RATE), certificates, kind)
    await made.server.start()
    yield made
    for client in made.clients:
        await client.close()
    await made.server.stop()


@pytest.fixture
def logged() -> Iterator[list[dict[str, Any]]]:
    events: list[dict[str, Any]] = []
    globalLogPublisher.addObserver(events.append)
    yield events
    globalLogPublisher.removeObserver(events.append)


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_a_client_acts_as_the_user_of_its_secret_or_certificate(trial: Trial) -> None:
    client = await trial.connect()
    assert await client.request() is REFUSED
    assert await client.log_in("bob", "right") is await client.request() is DONE
    assert await trial.request("client/dave") is await trial.request("admin/ann") is DONE
    assert trial.server.callers == ["user:bob", "user:dave", "admin:ann"]
    assert trial.server.refused == {("stranger", "unknown"): 1}


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_certificates_of_other_clusters_and_of_servers_are_not_those_of_users(trial: Trial) -> None:
    other = Certificates(trial.certificates.directory, "test").of("admin/other")
    assert await (await trial.connect(other)).request() is await trial.request("controller/1") is REFUSED
    assert trial.server.callers == [] and trial.server.refused["stranger", "certificate"] == 1


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_the_certificates_of_a_removed_host_are_refused_also_on_open_connections(trial: Trial) -> None:
    removed, other = [await trial.connect(trial.certificates.of(f"admin/host-{id}")) for id in "ab"]
    assert await removed.request() is await other.request() is DONE
    trial.server.revoke(["a"])
    await removed.closed
    assert await trial.request("admin/host-a") is REFUSED and await other.request() is DONE
    assert trial.server.refused["stranger", "certificate"] == 1


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_all_failed_logins_get_the_same_answer(trial: Trial, logged: list[dict[str, Any]]) -> None:
    """A wrong secret, an unknown user, one without a secret, and an impossible name. The log has no secret."""
    for name, secret in (("bob", "guess"), ("ann", "right"), ("dave", "guess"), ("a/b", "right")):
        client = await trial.connect()
        assert await client.log_in(name, secret) is REFUSED
    refusals = [event for event in logged if event.get("event") == client.event]
    assert len(refusals) == 4 and len({event["why"] for event in refusals}) == 1
    assert not [event for event in logged if "guess" in formatEvent(event)]
    assert await client.request() is REFUSED
    assert trial.server.refused == {("stranger", "login"): 4, ("stranger", "unknown"): 1}


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_a_failed_login_is_not_final_while_users_may_be_missing(trial: Trial) -> None:
    trial.server.users = OutdatedUsers()
    assert await trial.log_in("bob", "right") is TRY_AGAIN
    trial.server.users = USERS
    assert await trial.log_in("bob", "right") is DONE


@pytest.mark.slow
@pytest.mark.parametrize("users", [(), (User("bob", verifier=make_verifier("new", bytes(16), CHEAP)),)], ids=len)
@pytest_twisted.ensureDeferred
async def test_a_login_ends_with_its_user_or_secret(trial: Trial, users: tuple[User, ...]) -> None:
    client = await trial.connect()
    assert await client.log_in("bob", "right") is await client.request() is DONE
    trial.server.users = Users(2, users)
    assert await client.request() is await trial.log_in("bob", "right") is REFUSED
    assert await trial.log_in("bob", "new") is (DONE if users else REFUSED)


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_a_rotated_password_is_valid_until_its_grace_period_ends(trial: Trial) -> None:
    access, before = trial.server.setup.access, await trial.connect()
    assert await before.log_in("bob", "right") is DONE
    trial.server.users, access.wall_time = ROTATED, lambda: 99.0
    old, new = await trial.connect(), await trial.connect()
    assert await old.log_in("bob", "right") is await new.log_in("bob", "new") is DONE
    assert await before.request() is await old.request() is await new.request() is DONE
    assert await trial.log_in("bob", "guess") is await trial.log_in("eve", "new") is REFUSED
    access.wall_time = lambda: 100.0
    assert await before.request() is await old.request() is await trial.log_in("bob", "right") is REFUSED
    assert await new.request() is DONE


@pytest.mark.slow
@pytest.mark.parametrize("is_shortened", [False, True])
@pytest_twisted.ensureDeferred
async def test_only_clerks_are_disconnected_before_a_grace_period_ends_and_not_all_at_once(
    trial: Trial, monkeypatch: pytest.MonkeyPatch, is_shortened: bool
) -> None:
    """Other clients cannot reread their password, so an early reconnection would not help them."""
    shares = cycle([0.9, 0.5, 0.1])
    monkeypatch.setattr(broker._random, "uniform", lambda low, high: low + next(shares) * (high - low))

    async def count_served(now: float) -> int:
        trial.server.setup.access.wall_time = lambda: now
        trial.clock.now += 1
        clients[:] = [client for client in clients if await client.request() is DONE]
        return len(clients)

    clients = [await trial.connect() for _ in range(3)]
    for client in clients:
        assert await client.log_in("bob", "right") is DONE
    if is_shortened:
        trial.server.users = Users(2, ROTATED.users, b"", (PreviousSecret("bob", BOB.verifier, 9999.0),))
        assert await count_served(0) == 3
    trial.server.users = ROTATED
    served = [await count_served(now) for now in (20, 60, 70, 90, 99)]
    assert served == ([3, 3, 2, 1, 0] if trial.kind == "broker" else [3] * 5)

    # A client that returns with the old password is served until the end.
    clients[:] = [await trial.connect()]
    assert await clients[0].log_in("bob", "right") is DONE
    assert [await count_served(now) for now in (99, 99.99, 100)] == [1, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["rotated", "replaced", "replaced with another salt"])
@pytest_twisted.ensureDeferred
async def test_a_former_password_is_rejected_without_locking_out_the_new_one(trial: Trial, change: str) -> None:
    """Guesses still count. A SCRAM proof with another salt cannot be told from one, so there the client backs off."""
    if change != "rotated":
        assert await trial.log_in("bob", "right") is DONE
    bob = User("bob", verifier=make_verifier("new", b"x" * 16 if "salt" in change else bytes(16), CHEAP))
    trial.server.users = ROTATED if change == "rotated" else Users(2, (bob,))
    throttle = trial.server.setup.access.throttle
    for _ in range(LOGINS_AT_ONCE - 1):
        throttle.begin("127.0.0.1", "bob")
    if "salt" not in change or trial.kind != "broker":
        assert await trial.log_in("bob", "right") is await trial.log_in("bob", "right") is REFUSED
    assert await trial.log_in("bob", "new") is DONE
    assert [await trial.log_in("bob", "guess") for _ in range(2)] == [REFUSED, TOO_MANY]


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_failed_logins_are_limited_at_all_listeners_together(trial: Trial) -> None:
    """Then the right secret is not checked either, even if the server has accepted it before."""
    assert await trial.log_in("bob", "right") is DONE
    for _ in range(LOGINS_AT_ONCE - 1):
        trial.server.setup.access.throttle.begin("127.0.0.1", "bob")
    assert await trial.log_in("bob", "guess") is REFUSED, "the successful login has not counted"
    assert [await trial.log_in("bob", "right", kind) for kind in CLIENTS] == [TOO_MANY] * len(CLIENTS)
    assert trial.server.refused == {("stranger", "login"): 1, ("stranger", "logins"): len(CLIENTS)}
    assert await trial.log_in("eve", "right") is await trial.request("client/bob") is DONE
    trial.clock.now += 1 / LOGINS_PER_SECOND
    assert await trial.log_in("bob", "right") is DONE


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_the_requests_of_a_user_are_limited_at_all_listeners_together(trial: Trial) -> None:
    for kind in [*CLIENTS][:RATE]:
        assert await (await trial.connect(trial.certificates.of("client/bob"), kind)).request() is DONE
    assert await trial.request("client/eve") is await trial.request("admin/bob") is DONE
    client = await trial.connect()
    assert await client.log_in("bob", "right") is DONE
    assert await client.request() is TOO_MANY and trial.server.refused == {("user", "requests"): 1}
    trial.clock.now += 1
    assert await client.request() is DONE
