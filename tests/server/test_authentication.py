"""Authentication of connections by certificate or secret, and the limits of failed attempts."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.logger import formatEvent, globalLogPublisher

from twisted_kv.credentials import LOGIN, PROVE
from twisted_kv.errors import NotAuthorized, Overloaded, Unavailable
from twisted_kv.server import authentication
from twisted_kv.server.auth_stats import RefusalCounters
from twisted_kv.server.authentication import (
    LOGIN_FAILED,
    LOGINS_AT_ONCE,
    LOGINS_PER_SECOND,
    REFUSALS_AT_ONCE,
    Authenticator,
    ConnectionPermissions,
    Realm,
)
from twisted_kv.state_machine.users import OutdatedUsers, User, Users
from twisted_kv.transport import scram
from twisted_kv.transport.protocol import ANSWERS, Busy
from twisted_kv.transport.scram import Challenge
from twisted_kv.transport.tls import Identity

OWN = Identity("prod", "group", "100/1")
SALT = b"s" * 16
SECRET = "open sesame"
COST = 2
BOB = User("bob", reads=("",), verifier=scram.make_verifier(SECRET, SALT, COST))
DAVE = User("dave", reads=("",))


class AuthServer:
    """An authenticator, and connections with the certificates that a test wants."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.users = Users(1, (BOB, DAVE))
        self.identity_shown: Identity | None = None
        self.certificate: object | None = None
        self.authenticated: list[object] = []
        self.aborted: list[str] = []
        self.clock = Clock()
        self.peer: Any = "10.0.0.9"
        handlers = {"kv_read": lambda body: succeed(b"read"), "peer_rows": lambda body: succeed(b"rows")}
        self.realm = Realm(handlers, lambda caller: {"get": lambda key: (caller, key)}, lambda: self.users)
        self.limit_requests(None)
        monkeypatch.setattr(authentication, "shown_by", lambda transport: self.identity_shown)
        self.binding: bytes | None = b"b" * 32
        monkeypatch.setattr(authentication, "binding_of", lambda transport: self.binding)

    def limit_requests(self, requests_per_second: int | None) -> None:
        self.guard = RefusalCounters()
        self.authenticator = Authenticator(
            OWN, self.realm, lambda: self.users, self.clock, self.guard, requests_per_second
        )

    def connect(self, identity: Identity | None = None, certificate: bool | None = None) -> ConnectionPermissions:
        self.identity_shown = identity
        identity_shown = object() if (identity is not None if certificate is None else certificate) else None
        transport = SimpleNamespace(getPeerCertificate=lambda: identity_shown, getPeer=lambda peer=self.peer: peer)
        connection: Any = SimpleNamespace(
            transport=transport, on_authenticated=lambda: self.authenticated.append(1), cut=self.aborted.append
        )
        return self.authenticator.authenticate(connection)


@pytest.fixture
def logged_lines() -> Iterator[list[str]]:
    """The messages in the log."""
    lines: list[str] = []

    def observe(event: dict[str, Any]) -> None:
        lines.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield lines
    globalLogPublisher.removeObserver(observe)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> AuthServer:
    return AuthServer(monkeypatch)


def log_in(client: ConnectionPermissions, name: str, secret: str) -> bytes:
    nonce = b"c" * 16
    challenge = Challenge(*client.plain_function(LOGIN)(name, nonce))  # type: ignore[misc]
    data = scram.proof_data(name, nonce, challenge)
    salted = scram.hash_secret(secret, challenge.salt, COST)
    answer: bytes = client.plain_function(PROVE)(scram.client_proof(salted, data))  # type: ignore[misc]
    assert scram.check_server_proof(salted, data, answer)
    return answer


def refused(client: ConnectionPermissions, match: str) -> None:
    """Check that the connection may do nothing."""
    assert not client.is_authenticated
    for find, name in (
        (client.handler, "kv_read"),
        (client.handler, "who"),
        (client.plain_function, "get"),
        (client.plain_function, "status"),
    ):
        with pytest.raises(NotAuthorized, match=match):
            find(name)


def test_a_certificate_authenticates(server: AuthServer) -> None:
    peer = server.connect(Identity("prod", "group", "100/2"))
    assert peer.is_authenticated and peer.handler("peer_rows") is not None
    client = server.connect(Identity("prod", "client", "bob"))
    assert client.is_authenticated and client.plain_function("get")("k") == ("user:bob", "k")  # type: ignore[misc]
    with pytest.raises(NotAuthorized):
        client.handler("peer_rows")


@pytest.mark.parametrize("identity", [Identity("test", "admin", "alice"), Identity("prod", "robot", "x"), None])
def test_a_certificate_of_another_cluster_or_kind_is_refused(
    server: AuthServer, identity: Identity | None, logged_lines: list[str]
) -> None:
    """It is valid, but of another cluster or an unknown kind. A login is not possible either."""
    client = server.connect(identity, certificate=True)
    refused(client, "the certificate names")
    client.plain_function(LOGIN)("bob", b"n")  # type: ignore[misc]
    with pytest.raises(NotAuthorized):
        client.plain_function(PROVE)(b"p" * 32)  # type: ignore[misc]
    assert any("refused 10.0.0.9" in line and "prod" in line for line in logged_lines)


def test_a_secret_authenticates(server: AuthServer) -> None:
    client = server.connect()
    refused(client, "neither shown a certificate nor logged in")
    assert client.handler(LOGIN) is None, "a login is a plain call"
    log_in(client, "bob", SECRET)
    assert client.is_authenticated and server.authenticated == [1]
    assert client.plain_function("get")("k") == ("user:bob", "k")  # type: ignore[misc]


@pytest.mark.parametrize(("name", "secret"), [("bob", "sesame open"), ("eve", SECRET), ("dave", SECRET), ("", SECRET)])
def test_all_failed_logins_get_the_same_answer(
    server: AuthServer, name: str, secret: str, logged_lines: list[str]
) -> None:
    """The answer does not tell which users exist, and the log does not contain the secret."""
    client = server.connect()
    with pytest.raises(NotAuthorized) as caught:
        log_in(client, name, secret)
    assert caught.value.text == LOGIN_FAILED
    assert not client.is_authenticated and server.authenticated == []
    assert not any(secret in line for line in logged_lines)


def test_a_failed_login_is_not_final_while_users_may_be_missing(server: AuthServer) -> None:
    """Clients try again, also when the login has begun before the server was up to date. It uses up no attempts."""
    for _ in range(LOGINS_AT_ONCE + 1):
        server.users = OutdatedUsers()
        client = server.connect()
        challenge = Challenge(*client.plain_function(LOGIN)("bob", b"c" * 16))  # type: ignore[misc]
        server.users = Users(1, (BOB, DAVE))
        proof = scram.client_proof(scram.hash_secret(SECRET, challenge.salt, COST), b"")
        with pytest.raises(Unavailable):
            client.plain_function(PROVE)(proof)  # type: ignore[misc]
    log_in(server.connect(), "bob", SECRET)


def test_unknown_users_get_a_salt_too(server: AuthServer) -> None:
    def salt(name: str) -> tuple[bytes, int]:
        _, salt, cost = server.connect().plain_function(LOGIN)(name, b"n")  # type: ignore[misc]
        return salt, cost

    assert salt("eve") == salt("eve") != salt("mallory")
    assert salt("dave") == salt("dave"), "a user without a secret"
    assert len(salt("eve")[0]) == len(salt("bob")[0])
    assert salt("eve")[1] == scram.COST


def test_salts_of_unknown_users_are_the_same_on_all_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client that asks two servers would learn which users exist."""
    servers = [AuthServer(monkeypatch), AuthServer(monkeypatch)]

    def salts(name: str) -> set[bytes]:
        return {server.authenticator.salt_and_cost(name)[0] for server in servers}

    assert len(salts("bob")) == 1 and len(salts("eve")) == 2
    for server in servers:
        server.users = server.users.with_pepper(b"p" * 32)
    assert len(salts("bob")) == len(salts("eve")) == len(salts("dave")) == 1
    assert salts("eve") != salts("mallory")
    servers[1].users = Users(1, (BOB, DAVE)).with_pepper(b"q" * 32)
    assert len(salts("eve")) == 2, "they depend on a secret of the cluster"


def test_a_recorded_login_cannot_be_replayed(server: AuthServer) -> None:
    nonce = b"c" * 16
    first = server.connect()
    challenge = Challenge(*first.plain_function(LOGIN)("bob", nonce))  # type: ignore[misc]
    proof = scram.client_proof(scram.hash_secret(SECRET, SALT, COST), scram.proof_data("bob", nonce, challenge))
    second = server.connect()
    second.plain_function(LOGIN)("bob", nonce)  # type: ignore[misc]
    with pytest.raises(NotAuthorized):
        second.plain_function(PROVE)(proof)  # type: ignore[misc]
    first.plain_function(PROVE)(proof)  # type: ignore[misc]
    assert first.is_authenticated and not second.is_authenticated


def log_in_bound(client: ConnectionPermissions, flag: str, binding: bytes, proven_flag: str | None = None) -> None:
    """Log in as bob with this flag and channel binding."""
    challenge = Challenge(*client.plain_function(LOGIN)("bob", b"n", flag))  # type: ignore[misc]
    data = scram.proof_data("bob", b"n", challenge, proven_flag or flag, binding)
    client.plain_function(PROVE)(scram.client_proof(scram.hash_secret(SECRET, SALT, COST), data))  # type: ignore[misc]


def test_a_bound_login_is_valid_on_its_connection_only(server: AuthServer) -> None:
    """RFC 9266: a man in the middle has different TLS connections to the client and to the server."""
    good = server.connect()
    log_in_bound(good, scram.BOUND, b"b" * 32)
    assert good.is_authenticated
    for flag, binding, proven_flag in (
        (scram.BOUND, b"a" * 32, None),
        (scram.UNBOUND, b"a" * 32, scram.BOUND),
        (scram.UNBOUND, b"b" * 32, scram.BOUND),
    ):
        with pytest.raises(NotAuthorized, match=LOGIN_FAILED):
            log_in_bound(server.connect(), flag, binding, proven_flag)


def test_a_downgrade_of_channel_binding_is_refused(server: AuthServer) -> None:
    """RFC 5802 §6: the flag "y" is a downgrade if both sides support binding."""
    for flag in (scram.BINDABLE, "x", b"p", None):
        with pytest.raises(NotAuthorized, match="possible man in the middle"):
            server.connect().plain_function(LOGIN)("bob", b"n", flag)  # type: ignore[misc]
    server.binding = None
    with pytest.raises(NotAuthorized, match="possible man in the middle"):
        server.connect().plain_function(LOGIN)("bob", b"n", scram.BOUND)  # type: ignore[misc]
    old = server.connect()
    log_in_bound(old, scram.BINDABLE, b"")
    assert old.is_authenticated


def test_a_connection_can_log_in_once(server: AuthServer) -> None:
    client = server.connect()
    with pytest.raises(NotAuthorized):
        log_in(client, "bob", "wrong")
    with pytest.raises(NotAuthorized):
        log_in(client, "bob", SECRET)
    with pytest.raises(NotAuthorized, match="must follow a login"):
        server.connect().plain_function(PROVE)(b"p" * 32)  # type: ignore[misc]


@pytest.mark.parametrize(
    ("name", "nonce"), [("bob", "text"), ("bob", None), ("bob", b"x" * 65), (b"bob", b"n"), ("a b", b"n"), ("", b"n")]
)
def test_malformed_logins_are_refused(server: AuthServer, name: Any, nonce: Any) -> None:
    with pytest.raises(NotAuthorized):
        server.connect().plain_function(LOGIN)(name, nonce)  # type: ignore[misc]


def test_refusals_are_logged_at_a_limited_rate(server: AuthServer, logged_lines: list[str]) -> None:
    for _ in range(1000):
        with pytest.raises(NotAuthorized):
            server.connect().handler("x" * 10_000)
    assert len(logged_lines) <= 10
    assert all(len(line) < 400 for line in logged_lines)


def test_requests_of_administrators_are_logged(server: AuthServer, logged_lines: list[str]) -> None:
    """A backup reads every key without a change. It makes thousands of calls, but one line."""
    server.users = Users(2, (BOB, User("root", admin=True)))
    handlers = dict.fromkeys(("kv_read", "adm_rows", "ctl_change"), lambda body: succeed(b""))
    server.realm = Realm(handlers, lambda caller: {"status": lambda: caller}, lambda: server.users)
    server.limit_requests(None)
    alice, root = server.connect(Identity("prod", "admin", "alice")), server.connect(Identity("prod", "client", "root"))
    peer = server.connect(Identity("prod", "group", "100/2"))
    for client, verb in ((alice, "adm_rows"), (root, "ctl_change"), (alice, "adm_rows"), (peer, "ctl_change")):
        assert client.handler(verb) is not None
        assert client.handler("kv_read") is not None and client.plain_function("status") is not None
    assert logged_lines == [
        "admin alice from 10.0.0.9 calls adm_rows",
        "user root from 10.0.0.9 calls ctl_change",
    ]


# ── limits of rates ────────────────────────────────────────────────────────────────────────────────


def fail_logins(server: AuthServer, name: str, times: int) -> None:
    for _ in range(times):
        with pytest.raises(NotAuthorized, match=LOGIN_FAILED):
            log_in(server.connect(), name, "a guess")


def test_failed_logins_are_limited_by_name_and_address(server: AuthServer) -> None:
    fail_logins(server, "bob", LOGINS_AT_ONCE)
    with pytest.raises(Overloaded, match="try again later, or use a certificate") as caught:
        log_in(server.connect(), "bob", "a guess")
    assert caught.value.retry_after == pytest.approx(1 / LOGINS_PER_SECOND)
    # Certificates, other names and other addresses are not affected.
    assert server.connect(Identity("prod", "client", "bob")).is_authenticated
    fail_logins(server, "eve", 1)
    server.peer = "10.0.0.10"
    for _ in range(3 * LOGINS_AT_ONCE):
        log_in(server.connect(), "bob", SECRET)
    assert len(server.authenticated) == 3 * LOGINS_AT_ONCE, "successful logins do not count"
    # After a while, this address may try again.
    server.peer = "10.0.0.9"
    server.clock.advance(1 / LOGINS_PER_SECOND)
    log_in(server.connect(), "bob", SECRET)


def test_simultaneous_logins_count_when_they_begin(server: AuthServer) -> None:
    """The token is taken at the first step, not at the proof."""
    clients = [server.connect() for _ in range(LOGINS_AT_ONCE)]
    for client in clients:
        client.plain_function(LOGIN)("bob", b"n")  # type: ignore[misc]
    with pytest.raises(Overloaded):
        server.connect().plain_function(LOGIN)("bob", b"n")  # type: ignore[misc]
    for client in clients:
        with pytest.raises(NotAuthorized):
            client.plain_function(PROVE)(b"p" * 32)  # type: ignore[misc]
    assert server.guard.refused == {("stranger", "login"): LOGINS_AT_ONCE, ("stranger", "logins"): 1}


def test_a_client_with_too_many_refusals_is_disconnected(server: AuthServer) -> None:
    unauthenticated, bob = server.connect(), server.connect(Identity("prod", "client", "bob"))
    for client, name in ((unauthenticated, "kv_read"), (bob, "peer_rows")):
        for _ in range(REFUSALS_AT_ONCE):
            with pytest.raises(NotAuthorized):
                client.handler(name)
        assert server.aborted == []
        with pytest.raises(NotAuthorized):
            client.handler(name)
        assert server.aborted == ["too many refused calls"]
        server.aborted.clear()
    other = server.connect()
    log_in(other, "bob", SECRET)
    with pytest.raises(NotAuthorized):
        server.connect(Identity("prod", "client", "dave")).handler("peer_rows")
    assert server.aborted == []
    server.clock.advance(1.0)
    with pytest.raises(NotAuthorized):
        unauthenticated.handler("kv_read")
    assert server.aborted == []


def test_refusals_are_counted_by_role_and_reason(server: AuthServer) -> None:
    for name in ("x", "y" * 1000, "peer_rows"):
        with pytest.raises(NotAuthorized):
            server.connect().handler(name)
    server.connect(Identity("test", "admin", "alice"))
    for name in ("bob", "mallory"):
        fail_logins(server, name, 2)
    for kind, name in (("client", "bob"), ("admin", "alice"), ("controller", "1"), ("group", "7/1")):
        with pytest.raises(NotAuthorized):
            server.connect(Identity("prod", kind, name)).handler("peer_rows")
    assert server.guard.refused == {
        ("stranger", "unknown"): 3,
        ("stranger", "certificate"): 1,
        ("stranger", "login"): 4,
        **{(role, "verb"): 1 for role in ("user", "admin", "controller", "group")},
    }


def test_the_request_rate_of_a_user_is_limited_over_all_connections(server: AuthServer) -> None:
    server.limit_requests(3)
    bob, again = server.connect(Identity("prod", "client", "bob")), server.connect()
    log_in(again, "bob", SECRET)

    def read(client: ConnectionPermissions) -> Any:
        handler = client.handler("kv_read")
        assert handler is not None
        return handler(b"").result  # type: ignore[attr-defined]

    assert [read(bob), read(again), again.plain_function("get")("k")] == [b"read", b"read", ("user:bob", "k")]  # type: ignore
    answer = ANSWERS.decode(read(bob))
    assert isinstance(answer, Busy) and answer.leads, "a Clerk waits and retries"
    assert answer.retry_after == pytest.approx(1 / 3)
    with pytest.raises(Overloaded, match="too many requests by user bob"):
        again.plain_function("get")
    assert again.plain_function("no such name") is None and bob.handler("no such verb") is None, "nothing was called"
    assert server.guard.refused == {("user", "requests"): 2}
    server.clock.advance(answer.retry_after)
    assert read(bob) == b"read"
    for identity in (Identity("prod", "client", "dave"), Identity("prod", "admin", "bob")):
        assert read(server.connect(identity)) == b"read"
    peer = server.connect(Identity("prod", "group", "100/2"))
    assert [read(peer) for _ in range(10)] == [b"read"] * 10, "servers are not limited: heartbeats are requests, too"


def test_requests_are_not_limited_by_default(server: AuthServer) -> None:
    bob = server.connect(Identity("prod", "client", "bob"))
    assert all(bob.handler("kv_read") is not None and bob.plain_function("get") is not None for _ in range(10_000))
