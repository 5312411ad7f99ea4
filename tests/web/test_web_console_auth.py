"""What only the console has: sessions, and servers where only administrators can log in."""

from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from tests.support.fake_access import fake_access
from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.access.login_throttle import REFUSED_SECONDS
from twisted_kv.state_machine.users import OutdatedUsers, User, Users
from twisted_kv.transport import scram
from twisted_kv.transport.tls import Identity
from twisted_kv.web.console_auth import SESSION_SECONDS, SESSIONS_MAX, ConsoleAuth

VERIFIER = scram.make_verifier("right", bytes(16), 2)
ROOT, BOB = User("root", admin=True, verifier=VERIFIER), User("bob", verifier=VERIFIER)


class Console:
    def __init__(self, has_tls: bool = True, is_open: bool = False, **options: bool) -> None:
        self.clock, self.users = Clock(), Users(1, (BOB, ROOT))
        self.auth = ConsoleAuth(fake_access(self.clock, lambda: self.users, has_tls), is_open, **options)

    def log_in(self, name: str = "", secret: str = "right") -> Any:
        """Return the token, or the error."""
        results: list[Any] = []
        login = ensureDeferred(self.auth.log_in("10.0.0.1", name, secret))
        login.addCallbacks(lambda found: found[1], lambda failure: failure.value).addCallback(results.append)
        self.clock.advance(0 if results else REFUSED_SECONDS)
        return results[0]

    def find(self, token: str = "", *certificate: str) -> str | None:
        login = self.auth.find(token, SimpleNamespace(identity=Identity("prod", *certificate) if certificate else None))
        return login and login.caller


@pytest.mark.parametrize(
    ("has_tls", "is_open", "method"), [(False, True, "press"), (True, False, "secret"), (False, False, None)]
)
def test_only_an_open_console_needs_no_secret(has_tls: bool, is_open: bool, method: str | None) -> None:
    console = Console(has_tls, is_open)
    assert console.auth.login_method() == method and console.find() is None
    result = console.log_in()
    assert console.find(result) == "" if is_open else isinstance(result, NotAuthorized)


def test_where_no_keys_are_shown_only_administrators_can_log_in() -> None:
    console = Console()
    for name, secret in (("bob", "right"), ("root", "wrong")):
        assert (
            console.log_in(name, secret).text
            == "the name or the password is wrong, or the user is not an administrator"
        )
    assert (console.find("", "admin", "ann"), console.find("", "client", "bob")) == ("admin:ann", None)
    token = console.log_in("root")
    assert console.find(token) == "user:root"
    console.users = OutdatedUsers(2, (BOB, User("root", verifier=VERIFIER)))
    assert console.find(token) is None and isinstance(console.log_in("root"), Unavailable)
    console.users = Users(3, (ROOT,))
    assert console.find(token) is None, "it stays invalid"


def test_a_user_with_a_certificate_can_log_in_as_an_administrator() -> None:
    console = Console(shows_keys=True)
    token = console.log_in("root")
    assert (console.find(token, "client", "bob"), console.find(token, "admin", "ann")) == ("user:root", "admin:ann")
    console.auth.log_out(token)
    assert console.find(token, "client", "bob") == "user:bob"


def test_only_administrators_make_changes_and_only_where_the_server_can() -> None:
    assert [Console().auth.may_change(Login(f"user:{name}")) for name in ("root", "bob")] == [True, False]
    assert not Console(allows_changes=False).auth.may_change(Login("admin:ann"))


def test_a_user_with_many_sessions_does_not_log_out_others() -> None:
    console = Console(shows_keys=True)
    tokens = [console.log_in(name) for name in ["root"] + ["bob"] * SESSIONS_MAX]
    assert [*map(console.find, tokens[:3])] == ["user:root", None, "user:bob"] and len({*tokens}) == len(tokens)


def test_a_session_expires_without_use() -> None:
    console = Console()
    token = console.log_in("root")
    for share, caller in ((0.9, "user:root"), (0.9, "user:root"), (1.01, None)):
        console.clock.advance(share * SESSION_SECONDS)
        assert console.find(token) == caller
