"""What only Perspective Broker has: servers as clients, SCRAM, and a limit of refusals."""

import os
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import maybeDeferred, succeed
from twisted.internet.task import Clock
from twisted.logger import formatEvent, globalLogPublisher

from tests.support.fake_access import fake_access
from twisted_kv.common.scheduling.backoff import REJECTED_PASSWORD
from twisted_kv.errors import BadRequest, NotAuthorized, Overloaded, Unavailable
from twisted_kv.listeners.access import broker
from twisted_kv.listeners.access.broker import LOGIN_FAILED, REFUSALS_AT_ONCE, Authenticator, ConnectionPermissions
from twisted_kv.listeners.access.login_throttle import LOGINS_AT_ONCE
from twisted_kv.settings.credentials import LOGIN, PROVE
from twisted_kv.state_machine.commands import READS, Read
from twisted_kv.state_machine.move_commands import DROPS, Drop
from twisted_kv.state_machine.users import OutdatedUsers, User, Users
from twisted_kv.transport import scram
from twisted_kv.transport.password_login import Password, PasswordLogin
from twisted_kv.transport.protocol import ANSWERS, RELAYS, Busy, Relay
from twisted_kv.transport.rate_limit import TokenBuckets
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
        self.authenticated: list[object] = []
        self.aborted: list[str] = []
        self.clock = Clock()
        handlers = {"kv_read": lambda body: succeed(b"read"), "peer_rows": lambda body: succeed(b"rows")}
        self.access = fake_access(self.clock, lambda: self.users)
        self.guard = self.access.refusal_counters
        self.authenticator = Authenticator(
            self.access, OWN, handlers, lambda caller: {"get": lambda key: (caller, key)}
        )
        self.binding: bytes | None = b"b" * 32
        monkeypatch.setattr(broker, "binding_of", lambda transport: self.binding)

    def connect(self, identity: Identity | None = None) -> ConnectionPermissions:
        transport = SimpleNamespace(identity=identity, getPeer=lambda: "10.0.0.9")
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


def test_a_certificate_of_an_unknown_kind_is_refused(server: AuthServer) -> None:
    """A login is not possible either."""
    client = server.connect(Identity("prod", "robot", "x"))
    refused(client, "the certificate names")
    with pytest.raises(NotAuthorized):
        log_in(client, "bob", SECRET)


def test_a_secret_authenticates(server: AuthServer) -> None:
    client = server.connect()
    refused(client, "neither shown a certificate nor logged in")
    assert client.handler(LOGIN) is None, "a login is a plain call"
    log_in(client, "bob", SECRET)
    assert client.is_authenticated and server.authenticated == [1]
    assert client.plain_function("get")("k") == ("user:bob", "k")  # type: ignore[misc]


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
    server.authenticator = Authenticator(server.access, OWN, handlers, lambda caller: {"status": lambda: caller})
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


def test_logins_that_begin_together_allow_no_further_guesses(server: AuthServer) -> None:
    clients = [server.connect() for _ in range(LOGINS_AT_ONCE + 1)]
    challenges = [Challenge(*client.plain_function(LOGIN)("bob", b"n")) for client in clients]  # type: ignore[misc]
    for client in clients[:-1]:
        with pytest.raises(NotAuthorized):
            client.plain_function(PROVE)(b"p" * 32)  # type: ignore[misc]
    right = scram.client_proof(scram.hash_secret(SECRET, SALT, COST), scram.proof_data("bob", b"n", challenges[-1]))
    with pytest.raises(Overloaded):
        clients[-1].plain_function(PROVE)(right)  # type: ignore[misc]
    with pytest.raises(Overloaded):
        server.connect().plain_function(LOGIN)("bob", b"n")  # type: ignore[misc]
    assert server.guard.refused == {("stranger", "login"): LOGINS_AT_ONCE, ("stranger", "logins"): 2}


def test_hundreds_of_simultaneous_logins_from_one_address_succeed(server: AuthServer) -> None:
    clients, salted = [server.connect() for _ in range(300)], scram.hash_secret(SECRET, SALT, COST)
    challenges = [Challenge(*client.plain_function(LOGIN)("bob", b"n")) for client in clients]  # type: ignore[misc]
    for client, challenge in zip(clients, challenges, strict=True):
        proof = scram.client_proof(salted, scram.proof_data("bob", b"n", challenge))
        client.plain_function(PROVE)(proof)  # type: ignore[misc]
    assert len(server.authenticated) == 300 and not server.aborted


def test_slow_and_abandoned_logins_lock_nobody_out(server: AuthServer) -> None:
    for _ in range(10 * LOGINS_AT_ONCE):
        server.connect().plain_function(LOGIN)("bob", b"n")  # type: ignore[misc]
    log_in(server.connect(), "bob", SECRET)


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


def test_beyond_its_rate_a_clerk_is_told_to_wait_and_a_server_is_not(server: AuthServer) -> None:
    server.access._request_limits = TokenBuckets(server.clock, 1, 3)
    bob, peer = server.connect(Identity("prod", "client", "bob")), server.connect(Identity("prod", "group", "100/2"))

    def read(client: Any) -> Any:
        return client.handler("kv_read")(b"").result

    assert bob.plain_function("no such name") is bob.handler("no such verb") is None and read(bob) == b"read"
    answer = ANSWERS.decode(read(bob))
    assert isinstance(answer, Busy) and answer.leads and answer.retry_after == pytest.approx(1 / 3)
    assert [read(peer) for _ in range(10)] == [b"read"] * 10


def test_requests_are_not_limited_by_default(server: AuthServer) -> None:
    bob = server.connect(Identity("prod", "client", "bob"))
    assert all(bob.handler("kv_read") is not None and bob.plain_function("get") is not None for _ in range(10_000))


# ── requests that a member passes on ───────────────────────────────────────────────────────────────

MEMBER = Identity("prod", "group", "100/2")
READ = READS.encode(Read(("k",), "admin:impostor"))


def pass_on(server: AuthServer, caller: ConnectionPermissions, verb: str, body: bytes) -> bytes:
    """Return what the handler at the leader gets. The server plays the member and the leader."""
    handlers: Any = server.authenticator.handlers
    handlers.update(dict.fromkeys(("relay", "kv_read", "adm_cut", "shard_drop"), succeed))
    request = RELAYS.encode(Relay(verb, body, 1.0, ("admin", "impostor")))
    stamped: Any = caller.handler("relay")(request).result  # type: ignore[misc]
    answer: Any = server.connect(MEMBER).handler("peer_relay")(stamped).result  # type: ignore[misc]
    return bytes(answer)


def test_a_passed_on_request_keeps_its_user(server: AuthServer) -> None:
    bob = server.connect()
    log_in(bob, "bob", SECRET)
    assert READS.decode(pass_on(server, bob, "kv_read", READ)).caller == "user:bob"
    host = server.connect(Identity("prod", "node", "host-7"))
    assert pass_on(server, host, "kv_read", READ) == READ


def test_a_passed_on_request_keeps_its_role(server: AuthServer, logged_lines: list[str]) -> None:
    assert pass_on(server, server.connect(Identity("prod", "admin", "eve")), "adm_cut", b"cut") == b"cut"
    assert "admin eve from 10.0.0.9 calls adm_cut" in logged_lines
    bob = server.connect(Identity("prod", "client", "bob"))
    for verb in ("adm_cut", "shard_drop"):
        with pytest.raises(NotAuthorized, match="is not for user bob"):
            pass_on(server, bob, verb, b"")
    for verb in ("peer_rows", "relay", "peer_relay"):
        with pytest.raises(BadRequest, match="cannot be passed on"):
            pass_on(server, bob, verb, b"")


def test_only_a_member_may_name_the_sender_of_a_request(server: AuthServer) -> None:
    for identity in (Identity("prod", "admin", "eve"), Identity("prod", "group", "200/1")):
        with pytest.raises(NotAuthorized, match="is not for"):
            server.connect(identity).handler("peer_relay")


def test_the_leader_checks_a_passed_on_request_without_closing_the_connection_of_the_member(server: AuthServer) -> None:
    other = server.connect(Identity("prod", "group", "200/1"))
    own, foreign = [DROPS.encode(Drop(0, 1, destination=destination)) for destination in (200, 300)]
    assert pass_on(server, other, "shard_drop", own) == own
    for _ in range(REFUSALS_AT_ONCE + 1):
        with pytest.raises(NotAuthorized, match="claims to be group 300"):
            pass_on(server, other, "shard_drop", foreign)
    assert not server.aborted


def test_a_passed_on_request_counts_for_the_limit_of_its_user_at_the_leader(server: AuthServer) -> None:
    server.access._request_limits = TokenBuckets(server.clock, 1, 1)
    bob = server.connect(Identity("prod", "client", "bob"))
    assert isinstance(ANSWERS.decode(pass_on(server, bob, "kv_read", READ)), Busy)


class PasswordClient:
    """Logs in as bob, and counts the proofs that it sends."""

    def __init__(self, server: AuthServer) -> None:
        self.server, self.proofs = server, 0
        self.login = PasswordLogin(
            "bob", Password(SECRET, ""), False, lambda: None, server.clock.seconds, os.urandom, COST
        )

    def is_accepted(self, peer: str = "") -> bool:
        client: Any = self.server.connect()

        def call(name: str, *arguments: Any) -> Any:
            self.proofs += name == PROVE
            return maybeDeferred(client.plain_function(name), *arguments)

        logged_in = self.login.log_in(call, SimpleNamespace(getPeer=lambda: peer))
        logged_in.addErrback(lambda failure: failure.trap(NotAuthorized))
        return bool(client.is_authenticated)


def user_with(name: str, secret: str, salt: bytes = SALT) -> User:
    return User(name, verifier=scram.make_verifier(secret, salt, COST))


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_restored_password_is_accepted_without_backoff(server: AuthServer, has_worked: bool) -> None:
    """A generated password keeps the salt, so the salt does not show the change."""
    client = PasswordClient(server)
    assert not has_worked or client.is_accepted()
    server.users = Users(2, (user_with("bob", "mistake"),))
    for _ in range(100):
        server.clock.advance(1)
        assert not client.is_accepted()
    assert client.proofs <= 8
    server.users = Users(3, (BOB,))
    assert client.is_accepted()


def test_a_rotation_does_not_show_which_users_exist(server: AuthServer) -> None:
    def fixed_parts(name: str) -> tuple[bytes, bytes]:
        client: Any = server.connect()
        nonce, salt, _ = client.plain_function(LOGIN)(name, b"nonce")
        return nonce[scram.NONCE_BYTES :], salt

    before = {name: fixed_parts(name) for name in ("bob", "dave", "nobody")}
    server.users = Users(2, (user_with("bob", "rotated"), DAVE))
    assert {fixed_parts(name) == parts for name, parts in before.items()} == {False}


def test_other_users_do_not_end_the_backoff_of_a_replaced_password(server: AuthServer) -> None:
    """Each proof would count as a guess, and lock out the programs that have the new password."""
    client = PasswordClient(server)
    assert client.is_accepted()
    for number in range(10):
        server.users = Users(2 + number, (user_with("bob", "chosen", b"t" * 16), user_with("dave", str(number))))
        assert not client.is_accepted()
    assert client.proofs == 2


def test_rejections_by_former_servers_are_forgotten(server: AuthServer) -> None:
    client = PasswordClient(server)
    server.users = Users(2, (user_with("bob", "other"),))
    for number in range(20):
        server.clock.advance(REJECTED_PASSWORD.longest / 2)
        assert not client.is_accepted(f"server {number}")
    assert [peer for peer, _ in client.login._rejections] == ["server 17", "server 18", "server 19"]
