"""Certificate files and logins of clients and servers."""

import os
import pickle
import stat
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.logger import formatEvent, globalLogPublisher

from tests.support.certificates import Certificates, Chain
from tests.support.ticking_time import ticking_time
from twisted_kv import Clerk, Credentials
from twisted_kv.errors import BadRequest, NotAuthorized, Unavailable
from twisted_kv.operations.admin.credentials_files import make_file
from twisted_kv.settings import credentials
from twisted_kv.settings.client_environment import CredentialsFile, read_credentials_file
from twisted_kv.settings.connection import client_settings
from twisted_kv.settings.credentials import LOGIN, load_security, make_login
from twisted_kv.transport import password_login, scram, tls
from twisted_kv.transport.scram import Challenge

SALT = b"s" * 16
COST = scram.COST
BINDING = b"b" * 32


@pytest.fixture(autouse=True)
def same_binding(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let every connection have the same channel binding."""
    monkeypatch.setattr(password_login, "binding_of", lambda transport: BINDING)


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certs")


@pytest.mark.parametrize(("encoding", "line_end"), [("utf-8", "\r"), ("utf-16", "\r\n")])
def test_pem_files_may_have_been_saved_by_any_editor(certificates: Certificates, encoding: str, line_end: str) -> None:
    own = certificates.of("node/1")
    for path in map(Path, map(str, (own.authority, own.certificate, own.key))):
        path.write_text(path.read_text(), encoding, newline=line_end)
    security = load_security(own)
    assert security is not None and security.identity() == tls.Identity("prod", "node", "1")


def test_an_empty_key_file_is_named(certificates: Certificates) -> None:
    own = certificates.of("node/1")
    Path(str(own.key)).write_text("")
    with pytest.raises(BadRequest, match=r"node-1\.key is empty"):
        load_security(own)


def test_without_credentials_there_is_neither_tls_nor_login() -> None:
    assert load_security(None) is None and make_login(None) is None


def test_a_secret_is_not_shown() -> None:
    shown = repr(Credentials("ca.pem", user="bob", secret="open sesame"))
    assert "bob" in shown and "sesame" not in shown


def test_incomplete_credentials_are_refused() -> None:
    for parts in ({"key": "k"}, {"user": "bob"}, {"secret": "s"}):
        with pytest.raises(BadRequest):
            Credentials("ca.pem", **parts)  # type: ignore[arg-type]


def test_the_identity_comes_from_the_certificate(certificates: Certificates) -> None:
    security = load_security(certificates.of("group/100/2"))
    assert security is not None and str(security.identity()) == "twisted-kv://prod/group/100/2"
    anonymous = load_security(Credentials(certificates.ca))
    assert anonymous is not None and anonymous.identity() is None


def test_unusable_files_give_an_error_of_one_line(certificates: Certificates, tmp_path: Path) -> None:
    good = certificates.of("admin/alice")
    other = certificates.of("admin/bob")
    bad = tmp_path / "bad.pem"
    bad.write_text("-----BEGIN CERTIFICATE-----\nbm9wZQ==\n-----END CERTIFICATE-----\n")
    empty = tmp_path / "empty.pem"
    empty.touch()
    for given in (
        Credentials(tmp_path / "nowhere.pem"),
        Credentials(bad),
        Credentials(empty),
        Credentials(certificates.ca, bad, good.key),
        Credentials(certificates.ca, good.certificate, other.key),
        Credentials(certificates.ca, good.certificate, tmp_path / "nowhere.key"),
        Credentials(certificates.ca, tmp_path),
    ):
        with pytest.raises(BadRequest) as error:
            load_security(given)
        assert error.value.text and "\n" not in error.value.text
        with pytest.raises(BadRequest):
            Clerk(["tls:localhost:1"], None, credentials=given)


@pytest.mark.parametrize(
    ("mode", "owner", "good"),
    [
        (0o600, "us", True),
        (0o400, "us", True),
        (0o640, "us", False),
        (0o604, "us", False),
        (0o440, "root", True),  # a Secret with fsGroup; a credential of systemd
        (0o640, "root", True),
        (0o444, "root", False),
        (0o460, "root", False),
        (0o450, "root", False),
        (0o441, "root", False),
    ],
)
def test_permissions_of_a_key(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch, mode: int, owner: str, good: bool
) -> None:
    """Hazard S11."""
    given, fstat = certificates.of("admin/alice"), os.fstat
    assert given.key is not None
    os.chmod(given.key, mode)

    def owned(descriptor: int) -> os.stat_result:
        found = list(fstat(descriptor))
        found[stat.ST_UID] = {"us": 10001, "root": 0}[owner]
        return os.stat_result(found)

    monkeypatch.setattr(credentials.os, "fstat", owned)
    if good:
        assert load_security(given) is not None
    else:
        with pytest.raises(BadRequest, match="can be read by others: run chmod 600"):
            load_security(given)


def test_a_certificate_file_without_a_key_is_not_reported_as_readable_by_others(certificates: Certificates) -> None:
    """Certificates are public, so changing their permissions would not help."""
    given = replace(certificates.of("admin/alice"), key=None)
    with pytest.raises(BadRequest, match="contains no private key"):
        load_security(given)


def test_files_are_read_again_when_they_have_changed(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard S8: certificates are renewed without a restart, and half-written files are ignored."""
    monkeypatch.setattr(credentials, "time", ticking_time(credentials.CHECK_SECONDS))
    given = certificates.of("client/web")
    security = load_security(given)
    assert security is not None and given.certificate is not None and given.key is not None
    renewed = certificates.of("client/renewed")
    complete = Path(renewed.certificate or "").read_bytes()
    for half in (b"", complete[:200], complete):  # the last one does not match the key
        Path(given.certificate).write_bytes(half)
        assert str(security.identity()).endswith("client/web")
    Path(given.key).write_bytes(Path(renewed.key or "").read_bytes())
    assert str(security.identity()).endswith("client/renewed")


def test_unusable_new_files_are_logged_once_and_again_after_a_while(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a failed renewal would be noticed only when the old certificate expires."""
    clock = Clock()
    monkeypatch.setattr(
        credentials.time, "monotonic", lambda: clock.advance(credentials.CHECK_SECONDS) or clock.seconds()
    )
    events: list[dict[str, Any]] = []
    given = certificates.of("client/web")
    security = load_security(given)
    assert security is not None and given.certificate is not None and given.key is not None
    complete, other = (
        Path(given.certificate).read_bytes(),
        Path(certificates.of("client/x").certificate or "").read_bytes(),
    )
    globalLogPublisher.addObserver(events.append)
    try:
        assert security.file_problem == "" and events == []
        for content in (other, b"", other):
            Path(given.certificate).write_bytes(content)
            assert security.identity() and security.file_problem
        assert "do not match" in security.file_problem
        assert [event["event"] for event in events] == ["tls_files_unusable"]
        clock.advance(credentials.REMINDER_SECONDS)
        security.identity()
        Path(given.certificate).write_bytes(complete)
        assert security.file_problem == ""
        security.identity()
    finally:
        globalLogPublisher.removeObserver(events.append)
    assert [event["event"] for event in events] == ["tls_files_unusable", "tls_files_unusable", "tls_files_usable"]
    assert "stay in use: " in formatEvent(events[0]) and "PRIVATE KEY" not in str(events)


def test_expiry_is_that_of_the_first_certificate_in_the_chain(certificates: Certificates, tmp_path: Path) -> None:
    """The own certificate, the intermediate ones or the authority."""

    def days_left(given: Credentials) -> int:
        security = load_security(given)
        assert security is not None
        return round((security.ends_at() - time.time()) / 86_400)

    assert days_left(certificates.of("group/100/1")) == 1
    assert days_left(Chain(tmp_path / "own").of("node/1", days=3)) == 3
    assert days_left(Chain(tmp_path / "between", intermediate_days=4).of("node/1")) == 4
    ends = Chain(tmp_path / "root", root_days=5).of("node/1")
    assert days_left(ends) == 5
    assert days_left(Credentials(ends.authority)) == 5, "without a certificate, the authority counts"


def test_the_expiry_of_another_authority_does_not_count(certificates: Certificates, tmp_path: Path) -> None:
    """While an authority is replaced, the file contains both."""
    chain, other = Chain(tmp_path / "chain").of("node/1"), Chain(tmp_path / "other", root_days=2).of("node/1")
    both = tmp_path / "both.pem"
    both.write_bytes(Path(other.authority).read_bytes() + Path(chain.authority).read_bytes())
    for given, days in ((chain, 9), (other, 2)):
        security = load_security(replace(given, authority=both))
        assert security is not None and round((security.ends_at() - time.time()) / 86_400) == days


def test_files_are_not_checked_for_every_connection(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    given = certificates.of("client/web")
    monkeypatch.setattr(credentials, "time", ticking_time(credentials.CHECK_SECONDS / 100))
    security = load_security(given)
    checks: list[object] = []
    monkeypatch.setattr(credentials, "_stamp", checks.append)
    assert security is not None
    for _ in range(10):
        security.identity()
    assert checks == []


# ── login ──────────────────────────────────────────────────────────────────────────────────────────


class Server:
    """A server with one user."""

    def __init__(self, cost: int = COST) -> None:
        self.verifier = scram.make_verifier("open sesame", SALT, COST)
        self.challenge = Challenge(b"n" * 16, SALT, cost)
        self.calls: list[tuple[Any, ...]] = []
        self.answer: Any = None
        self.binding = BINDING

    def getPeer(self) -> int:
        return id(self)

    def call(self, name: str, *given: Any) -> Deferred[Any]:
        self.calls.append((name, *given))
        if name == LOGIN:
            return succeed(tuple(self.challenge))
        if self.answer is not None:
            return succeed(self.answer)
        (_, user, nonce, flag), (proof,) = self.calls[-2], given
        data = scram.proof_data(user, nonce, self.challenge, flag, self.binding if flag == scram.BOUND else b"")
        if not scram.check_client_proof(self.verifier, data, proof):
            return fail(NotAuthorized("no"))
        return succeed(scram.server_proof(self.verifier, data))


def log_in(server: Server, secret: str = "open sesame", login: Any = None) -> Any:
    outcome: list[Any] = []
    login = login or make_login(Credentials("ca.pem", user="bob", secret=secret))
    login(server.call, server).addBoth(outcome.append)
    return getattr(outcome[0], "value", None)


def test_a_login() -> None:
    server = Server()
    assert log_in(server) is None
    assert "open sesame" not in repr(server.calls)
    assert isinstance(log_in(server, "wrong"), NotAuthorized)


def changed(server: Server, secret: str, salt: bytes = SALT) -> Server:
    server.verifier, server.challenge = scram.make_verifier(secret, salt, COST), Challenge(b"n" * 16, salt, COST)
    return server


def proofs(server: Server) -> int:
    return len([call for call in server.calls if call[0] != LOGIN])


class PasswordFile:
    """A credentials file or a password file that the environment names, and a login that was made from it."""

    def __init__(self, kind: str, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.kind, self.path = kind, path / "file"
        self.write("open sesame")
        monkeypatch.chdir(path)
        for name, value in ({"USER": "bob", "TLS_CA": "ca.pem"} if kind == "SECRET_FILE" else {}).items():
            monkeypatch.setenv(f"TWISTED_KV_{name}", value)
        monkeypatch.setenv(f"TWISTED_KV_{kind}", "file")
        self.credentials = pickle.loads(pickle.dumps(client_settings("tls:a:1", None).find_credentials()))
        self.login = make_login(self.credentials)
        monkeypatch.chdir("/")

    def write(self, secret: str, user: str = "bob") -> None:
        file = CredentialsFile(("tls:a:1",), user, secret, authority="PEM")
        self.path.write_text(secret if self.kind == "SECRET_FILE" else file.text)


@pytest.fixture(params=["CREDENTIALS", "SECRET_FILE"])
def file(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PasswordFile:
    return PasswordFile(request.param, tmp_path, monkeypatch)


def test_a_login_uses_the_rewritten_file_without_a_failed_attempt(file: PasswordFile) -> None:
    server = Server()
    assert log_in(server, login=file.login) is None
    file.write("new")
    assert log_in(changed(server, "new"), login=file.login) is None and proofs(server) == 2
    assert log_in(Server(), login=make_login(replace(file.credentials, secret="open sesame"))) is None


def test_a_rejected_password_does_not_delay_the_new_one(file: PasswordFile) -> None:
    server = changed(Server(), "new")
    assert isinstance(log_in(server, login=file.login), NotAuthorized)
    file.write("new")
    assert log_in(server, login=file.login) is None


def test_the_old_password_is_used_at_a_server_that_does_not_know_the_new_one(file: PasswordFile) -> None:
    file.write("new")
    behind = Server()
    assert isinstance(log_in(behind, login=file.login), Unavailable), "calls retry this"
    assert log_in(behind, login=file.login) is None
    assert log_in(changed(Server(), "new"), login=file.login) is None


def test_an_unusable_file_leaves_the_password_in_use(file: PasswordFile) -> None:
    for damage in (lambda: file.path.write_text(""), file.path.unlink, lambda: os.mkfifo(file.path)):
        damage()
        assert log_in(Server(), login=file.login) is None


def test_the_file_of_another_user_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = PasswordFile("CREDENTIALS", tmp_path, monkeypatch)
    file.write("other", user="eve")
    assert log_in(Server(), login=file.login) is None


@pytest.mark.parametrize(("salt", "proofs_min", "proofs_max"), [(SALT, 5, 7), (b"t" * 16, 1, 1)])
def test_a_rejected_password_is_retried_with_backoff(
    monkeypatch: pytest.MonkeyPatch, salt: bytes, proofs_min: int, proofs_max: int
) -> None:
    server, clock = Server(), Clock()
    monkeypatch.setattr(credentials, "time", SimpleNamespace(monotonic=clock.seconds))
    login = make_login(Credentials("ca.pem", user="bob", secret="open sesame"))
    assert log_in(server, login=login) is None
    changed(server, "new", salt).calls.clear()
    for _ in range(100):
        assert isinstance(log_in(server, login=login), NotAuthorized)
        clock.advance(1)
    assert proofs_min <= proofs(server) <= proofs_max
    assert log_in(changed(server, "open sesame", b"u" * 16), login=login) is None, "the password was set again"


def test_a_server_must_prove_that_it_has_the_verifier() -> None:
    """A server without the verifier cannot create the proof."""
    for answer in (b"", b"x" * 32, None, "yes", 1):
        server = Server()
        server.answer = answer if answer is not None else ["x"]
        assert isinstance(log_in(server), NotAuthorized)


def test_an_excessive_hash_cost_is_refused() -> None:
    assert isinstance(log_in(Server(cost=1 << 30)), NotAuthorized)


def test_the_hash_is_computed_once_for_all_clerks(monkeypatch: pytest.MonkeyPatch) -> None:
    server, hashed = Server(), scram.hash_secret
    costs: list[int] = []
    monkeypatch.setattr(scram, "hash_secret", lambda *args: (costs.append(args[2]), hashed(*args))[1])
    password_login._hash_once.cache_clear()
    for _ in range(3):
        assert log_in(server) is None
    login = make_login(Credentials("ca.pem", user="bob", secret="open sesame"))
    for _ in range(2):
        assert log_in(server, login=login) is None
        password_login._hash_once.cache_clear()  # as the logins of many other users do
    assert costs == [COST]
    assert len({nonce for name, _, nonce, _ in server.calls[::2]}) == 5, "each login has its own nonce"


def stored_login(hashed_secret: str, secret: str = "open sesame") -> Any:
    password_login._hash_once.cache_clear()
    return make_login(Credentials("ca.pem", user="bob", secret=secret, hashed_secret=hashed_secret))


def test_a_login_with_a_credentials_file_computes_no_hash(
    certificates: Certificates, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, file = Server(), tmp_path / "bob.toml"
    file.write_text(make_file(certificates.of("admin/alice"), ["tls:a:1"], "bob", "open sesame", server.verifier).text)
    password_login._hash_once.cache_clear()
    monkeypatch.delattr(scram, "hash_secret")
    _, found = read_credentials_file(str(file))
    assert log_in(server, login=make_login(found)) is None
    assert found.hashed_secret not in repr(found)


def test_a_stale_or_damaged_hash_falls_back_to_the_password() -> None:
    right = scram.store_hash("open sesame", SALT, COST)
    stale = [("old", SALT, COST), ("open sesame", b"t" * 16, COST), ("open sesame", SALT, 2 * COST)]
    for text in [*[scram.store_hash(*each) for each in stale], right[:-1], right[:-8] + "0" * 8, "ä:", "argon2:x"]:
        assert log_in(Server(), login=stored_login(text)) is None
    assert isinstance(log_in(Server(), login=stored_login(right, "edited")), NotAuthorized)


def test_a_stored_hash_does_not_lower_the_minimum_cost() -> None:
    server = Server(COST // 2)
    assert "too low" in log_in(server, login=stored_login(scram.store_hash("open sesame", SALT, COST // 2))).text
    assert [call[0] for call in server.calls] == [LOGIN]


def test_a_relayed_login_fails() -> None:
    """A proxy has two connections with different channel bindings (RFC 9266)."""
    server = Server()
    server.binding = b"a" * 32
    assert isinstance(log_in(server), NotAuthorized)
    assert server.calls[0][3] == scram.BOUND
    # A proxy that requests a login without binding fails, too.
    call = server.call

    def unbound(name: str, *given: Any) -> Deferred[Any]:
        return call(name, *given[:2], scram.UNBOUND) if name == LOGIN else call(name, *given)

    server.call = unbound  # type: ignore[method-assign]
    assert isinstance(log_in(server), NotAuthorized)


def test_a_login_without_channel_binding_is_refused_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(password_login, "binding_of", lambda transport: None)
    server = Server()
    refused = log_in(server)
    assert isinstance(refused, NotAuthorized) and "TLS 1.3" in refused.text
    assert server.calls == []
    unbound = make_login(Credentials("ca.pem", user="bob", secret="open sesame", bound=False))
    assert log_in(server, login=unbound) is None
    assert server.calls[0][3] == scram.UNBOUND
