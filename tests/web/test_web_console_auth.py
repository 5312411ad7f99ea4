from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.errors import NotAuthorized, Overloaded, Unavailable
from twisted_kv.state_machine.users import OutdatedUsers, User, Users, Verifier
from twisted_kv.transport import scram
from twisted_kv.transport.tls import Identity
from twisted_kv.web import secret_checker
from twisted_kv.web.console_auth import (
    SESSION_SECONDS,
    SESSIONS_MAX,
    ConsoleAccess,
    ConsoleAuth,
    ConsoleUser,
)
from twisted_kv.web.login_throttle import LOGINS_AT_ONCE, REFUSED_SECONDS

SALT = b"0123456789abcdef"
ROOT = User("root", admin=True, verifier=scram.make_verifier("right", SALT, 2))
BOB = User("bob", verifier=scram.make_verifier("right", SALT, 2))
EVE = User("eve", admin=True)
VOID = User("void", admin=True, verifier=scram.make_verifier("", SALT, 2))


class Env:
    def __init__(self, is_open: bool, label: str | None) -> None:
        self.clock = Clock()
        self.users = Users(1, (BOB, EVE, ROOT, VOID))
        self.hashes = 0
        self.held: Deferred[None] | None = None
        self.gate = ConsoleAuth(ConsoleAccess(is_open, label, lambda: self.users), self.clock, self.elsewhere)

    def elsewhere(self, work: Callable[[], Verifier]) -> Deferred[Verifier]:
        self.hashes += 1
        if self.held is None:
            return succeed(work())
        return self.held.addCallback(lambda _: work())

    def log_in(self, name: str, secret: str, place: str = "10.0.0.1") -> Deferred[Any]:
        return ensureDeferred(self.gate.log_in(place, name, secret))


@pytest.fixture
def closed(monkeypatch: pytest.MonkeyPatch) -> Env:
    monkeypatch.setattr(secret_checker, "_DUMMY_VERIFIER", Verifier(bytes(16), 2, bytes(32), bytes(32)))
    return Env(False, "prod")


@pytest.fixture
def open_() -> Env:
    return Env(True, None)


def refusal(asked: Deferred[Any]) -> str:
    failures: list[Any] = []
    asked.addErrback(failures.append)
    assert failures[0].check(NotAuthorized)
    return str(failures[0].value.text)


def test_without_tls_no_secret_is_needed(open_: Env) -> None:
    assert open_.gate.login_method() == "press"
    person, token = open_.gate.log_in_locally()
    assert person == ConsoleUser("", "")
    assert open_.gate.find_by_token(token) == person
    assert open_.gate.find_by_token("") is None
    assert "wrong" in refusal(open_.log_in("root", "right"))


def test_with_tls_a_secret_is_needed(closed: Env) -> None:
    assert closed.gate.login_method() == "secret"
    with pytest.raises(NotAuthorized, match="without TLS"):
        closed.gate.log_in_locally()


def test_servers_without_logins(open_: Env) -> None:
    env = Env(False, None)
    assert env.gate.login_method() is None
    with pytest.raises(NotAuthorized):
        env.gate.log_in_locally()
    assert "wrong" in refusal(env.log_in("root", "right"))


@pytest_twisted.ensureDeferred
async def test_an_administrator_logs_in_with_name_and_secret(closed: Env) -> None:
    person, token = await closed.log_in("root", "right")
    assert person == ConsoleUser("user:root", "root")
    assert closed.gate.find_by_token(token) == person
    closed.gate.log_out(token)
    assert closed.gate.find_by_token(token) is None


@pytest.mark.parametrize(
    ("name", "secret"),
    [
        ("root", "wrong"),
        ("nobody", "right"),
        ("bob", "right"),
        ("eve", ""),
        ("", ""),
        ("a/b", "x"),
        ("root", "\ud800"),
        ("nobody", "\ud800"),
        ("root", "right\udfff"),
        ("void", "\ud800"),
    ],
)
def test_all_failed_logins_get_the_same_answer_after_a_delay(closed: Env, name: str, secret: str) -> None:
    asked = closed.log_in(name, secret)
    closed.clock.advance(REFUSED_SECONDS)
    assert refusal(asked) == "the name or the password is wrong, or the user is not an administrator"


def test_a_failed_login_is_not_final_while_users_may_be_missing(closed: Env) -> None:
    """Neither is the missing right of an administrator."""
    for users in (OutdatedUsers(), OutdatedUsers(1, (BOB,))):
        closed.users = users
        asked = closed.log_in("bob", "right")
        closed.clock.advance(REFUSED_SECONDS)
        failures: list[Any] = []
        asked.addErrback(failures.append)
        assert failures[0].check(Unavailable)


def test_a_flood_of_logins_does_not_lock_out_others(closed: Env) -> None:
    """Neither the owner of the name from another address, nor other users."""
    for _ in range(LOGINS_AT_ONCE):
        asked = closed.log_in("root", "wrong")
        closed.clock.advance(REFUSED_SECONDS)
        assert "wrong" in refusal(asked)
    tried: list[Any] = [closed.log_in("root", "right") for _ in range(100)]
    for each in tried[:90]:
        each.addErrback(lambda failure: failure.trap(Overloaded))
    assert [each.called for each in tried] == [True] * 100
    for each in tried[90:]:
        each.addErrback(lambda failure: failure.trap(Overloaded))
    logged_in: list[Any] = []
    closed.log_in("root", "right", "10.0.0.2").addCallback(logged_in.append)
    assert logged_in[0][0].name == "root"


def test_only_certificates_of_administrators_of_this_cluster_are_accepted(closed: Env) -> None:
    assert closed.gate.find_by_certificate(Identity("prod", "admin", "alice")) == ConsoleUser("admin:alice", "alice")
    assert closed.gate.find_by_certificate(Identity("test", "admin", "alice")) is None
    assert closed.gate.find_by_certificate(Identity("prod", "client", "web")) is None
    assert closed.gate.find_by_certificate(Identity("prod", "controller", "1")) is None
    assert closed.gate.find_by_certificate(None) is None


@pytest_twisted.ensureDeferred
async def test_where_keys_are_shown_other_users_can_log_in(closed: Env) -> None:
    """They cannot make changes, and their sessions end with their secrets."""
    closed.gate.keys = replace(closed.gate.keys, shows_keys=True)
    person, token = await closed.log_in("bob", "right")
    root, _ = await closed.log_in("root", "right")
    assert (person, closed.gate.may_change(person), closed.gate.may_change(root)) == (("user:bob", "bob"), False, True)
    web = closed.gate.find_by_certificate(Identity("prod", "client", "web"))
    assert web == ConsoleUser("user:web", "web") and not closed.gate.may_change(web)
    assert closed.gate.find_by_certificate(Identity("prod", "controller", "1")) is None
    assert closed.gate.find_by_token(token) == person
    closed.users = Users(2, (User("bob", verifier=scram.make_verifier("other", SALT, 2)),))
    assert closed.gate.find_by_token(token) is None


@pytest_twisted.ensureDeferred
async def test_a_user_with_many_sessions_does_not_log_out_others(closed: Env) -> None:
    closed.gate.keys = replace(closed.gate.keys, shows_keys=True)
    _, token = await closed.log_in("root", "right")
    tokens = [(await closed.log_in("bob", "right"))[1] for _ in range(SESSIONS_MAX)]
    assert closed.gate.find_by_token(token) is not None
    assert [closed.gate.find_by_token(each) is None for each in tokens[:2]] == [True, False]


def test_no_changes_at_a_server_that_cannot_make_them(closed: Env) -> None:
    closed.gate.keys = replace(closed.gate.keys, allows_changes=False)
    assert not closed.gate.may_change(ConsoleUser("admin:alice", "alice"))


def test_a_session_expires_without_use(open_: Env) -> None:
    person, token = open_.gate.log_in_locally()
    open_.clock.advance(SESSION_SECONDS * 0.9)
    assert open_.gate.find_by_token(token) == person
    open_.clock.advance(SESSION_SECONDS * 0.9)
    assert open_.gate.find_by_token(token) == person
    open_.clock.advance(SESSION_SECONDS + 1)
    assert open_.gate.find_by_token(token) is None


@pytest.mark.parametrize(
    "users", [(), (User("root", False, verifier=ROOT.verifier),), (User("root", True, verifier=BOB.verifier),)],
    ids=["removed", "not an administrator", "another secret"],
)  # fmt: skip
def test_a_session_ends_when_the_user_or_the_secret_changes(closed: Env, users: tuple[User, ...]) -> None:
    if users and users[0].admin:
        users = (User("root", True, verifier=scram.make_verifier("other", SALT, 2)),)
    found: list[Any] = []
    closed.log_in("root", "right").addCallback(found.append)
    [(_, token)] = found
    closed.users = Users(2, users)
    assert closed.gate.find_by_token(token) is None
    closed.users = Users(3, (ROOT,))
    assert closed.gate.find_by_token(token) is None, "it stays invalid"


def test_the_number_of_sessions_is_limited(open_: Env) -> None:
    tokens = [open_.gate.log_in_locally()[1] for _ in range(SESSIONS_MAX + 1)]
    assert open_.gate.find_by_token(tokens[0]) is None
    assert open_.gate.find_by_token(tokens[1]) is not None
    assert len(set(tokens)) == len(tokens)
