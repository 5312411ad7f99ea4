"""Requests of the console, byte by byte: which ones make a change, and which are refused."""

import json
from base64 import b64encode
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

import pytest
from msgspec.structs import astuple
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransportWithDisconnection

from tests.support.controller_machine import JOIN_1, JOIN_2, Controller
from tests.support.fake_access import fake_access
from twisted_kv.common.entry import Entry
from twisted_kv.errors import Unavailable
from twisted_kv.listeners.restricted_http import HttpAnswer, Root, make_factory
from twisted_kv.operations.cluster_status.report import NO_REPORT
from twisted_kv.state_machine.commands import RangePage
from twisted_kv.state_machine.controller_commands import Move
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport import scram
from twisted_kv.web.console_api import POSTS, ConsoleApi
from twisted_kv.web.console_auth import SESSION_SECONDS, ConsoleAuth
from twisted_kv.web.console_files import Console

HOST = "127.0.0.1:9100"
SALT = b"0123456789abcdef"
SAME_ORIGIN = {"host": HOST, "origin": f"http://{HOST}"}
ACTIVITY: dict[str, list[Any]] = {
    "users": [{"user": "user:ann"}, {"user": "user:bob"}],
    "hot_keys": [{"key": "b/1"}, {"key": "a/1"}],
    "slow": [{"user": "user:ann", "key": "b/1"}, {"user": "user:bob", "key": "a/1"}],
    "unmeasured": [],
}


class FakeReader(dict[str, Any]):
    """Has one key, "a/1"."""

    def __init__(self) -> None:
        entry = Entry("a/1", "one", 7, 7, 1)
        self["page"] = lambda request, *, timeout: succeed(RangePage((entry.key,), (astuple(entry),), 1, None))
        self["entry"] = lambda key, *, timeout: succeed(entry if key == entry.key else None)


class Env:
    def __init__(self) -> None:
        self.clock = Clock()
        self.controller = Controller(JOIN_1, JOIN_2)
        self.callers: list[str] = []
        self.error: Exception | None = None
        self.head = ""
        self.readers: dict[str, FakeReader] = {}
        self.gate: ConsoleAuth | None = ConsoleAuth(fake_access(self.clock, has_tls=False), True)
        desk = ConsoleApi(
            lambda: self.gate,
            self.names,
            lambda: NO_REPORT,
            lambda caller: self.readers[caller],
            lambda: succeed(ACTIVITY),
        )
        root = Root(lambda _: HttpAnswer(b"index\n"), {})
        root.putChild(b"console", Console(lambda: None, self.clock, desk.pages))
        self.factory = make_factory(root, self.clock, {b"/console/" + name for name in POSTS})
        self.factory.doStart()

    def names(self, caller: str) -> Any:
        def query(num: int, *, timeout: float) -> Deferred[Any]:
            if self.error is not None:
                raise self.error
            return succeed(self.controller.configuration(num))

        def move(shard: int, gid: int, *, timeout: float) -> Deferred[Any]:
            self.callers.append(caller)
            return succeed(self.controller.execute(Move(shard, gid)))

        return {"query": query, "move": move}

    def ask(self, path: str, asked: Any = None, method: str = "POST", **headers: str) -> tuple[int, Any, str]:
        """Send a request; return status, content, and the cookie that was set."""
        return self.later(path, asked, method, **headers)()

    def later(
        self, path: str, asked: Any = None, method: str = "POST", **headers: str
    ) -> Callable[[], tuple[int, Any, str]]:
        """Send a request; return a function that returns the answer."""
        protocol: Any = self.factory.buildProtocol(None)
        transport = StringTransportWithDisconnection()
        transport.peerAddr = IPv4Address("TCP", "10.0.0.1", 50000)
        transport.protocol = protocol
        transport.abortConnection = transport.loseConnection
        protocol.makeConnection(transport)
        sent = {**SAME_ORIGIN, **headers}
        if asked is not None:
            sent["x-twisted-kv"] = asked if isinstance(asked, str) else quote(json.dumps(asked))
        lines = "".join(f"{name}: {value}\r\n" for name, value in sent.items() if value)
        protocol.dataReceived(f"{method} /console/{path} HTTP/1.1\r\n{lines}\r\n".encode("latin-1"))
        return lambda: self._answer(transport)

    def _answer(self, transport: Any) -> tuple[int, Any, str]:
        head, _, body = transport.value().decode().partition("\r\n\r\n")
        self.head = head.lower()
        transport.loseConnection()
        [*cookies] = [line.partition(": ")[2] for line in head.split("\r\n") if line.lower().startswith("set-cookie")]
        content = json.loads(body) if body.startswith("{") else body
        return int(head.split()[1]), content, cookies[0] if cookies else ""

    def log_in_locally(self) -> str:
        """Log in without a secret, and return the cookie."""
        return self.ask("login", {})[2].partition(";")[0]


@pytest.fixture
def env() -> Any:
    made = Env()
    yield made
    made.factory.doStop()
    assert made.clock.getDelayedCalls() == []


MOVE = {"kind": "move", "shard": 0, "gid": 2}


def test_without_a_login_nothing_can_be_changed(env: Env) -> None:
    facts = {"way_in": "press", "name": None, "may_change": False, "shows_keys": False}
    assert env.ask("me", method="GET")[:2] == (200, facts)
    for path in ("plan", "act"):
        assert env.ask(path, MOVE)[:2] == (403, {"error": "not logged in, or the login has expired"})
    assert env.controller.newest.num == 2


def test_log_in_plan_move_and_log_out(env: Env) -> None:
    cookie = env.log_in_locally()
    assert env.ask("me", method="GET", cookie=cookie)[1]["name"] == ""
    status, content, _ = env.ask("plan", MOVE, cookie=cookie)
    assert (status, content["configuration"], content["changes"]) == (200, 2, True)
    assert env.controller.newest.num == 2
    assert env.ask("act", {**MOVE, "configuration": 2}, cookie=cookie)[:2] == (200, {"configuration": 3})
    assert (env.controller.newest.shards[0], env.callers) == (2, [""])
    assert env.ask("logout", {}, cookie=cookie)[0] == 200
    assert env.ask("plan", MOVE, cookie=cookie)[0] == 403


def test_the_cookie_is_only_for_the_console(env: Env) -> None:
    _, _, cookie = env.ask("login", {})
    name, *facts = [part.strip().lower() for part in cookie.split(";")]
    assert name.startswith("twisted-kv-")
    assert {"httponly", "samesite=strict", "path=/console/"} <= set(facts)
    assert "secure" not in facts, "this is plain HTTP"


@pytest.mark.parametrize("path", [name.decode() for name in POSTS])
@pytest.mark.parametrize(
    "headers",
    [
        {"origin": ""},
        {"origin": "null"},
        {"origin": "http://evil.example"},
        {"origin": "http://127.0.0.1:9101"},
        {"origin": f"https://{HOST}"},
    ],
    ids=["none", "null", "another", "another port", "another scheme"],
)
def test_requests_of_other_sites_are_refused(env: Env, path: str, headers: dict[str, str]) -> None:
    cookie = env.log_in_locally()
    status, content, set_ = env.ask(path, {**MOVE, "configuration": 2}, cookie=cookie, **headers)
    assert (status, content["error"], set_) == (403, "only the console's own page may send this request", "")
    assert env.controller.newest.num == 2


@pytest.mark.parametrize("path", ["me", "events", "login"])
def test_a_host_in_another_encoding_is_refused(env: Env, path: str) -> None:
    assert env.ask(path, {}, "POST" if path == "login" else "GET", host="\xff\xfe")[0] == 421


def test_an_origin_and_a_cookie_in_another_encoding_are_refused(env: Env) -> None:
    assert env.ask("login", {}, origin="\xff\xfe")[0] == 403
    assert env.ask("plan", MOVE, cookie=f"{env.log_in_locally().partition('=')[0]}=\xff")[0] == 403


@pytest.mark.parametrize("path", ["me", "events", "login", "act"])
def test_a_host_name_is_refused(env: Env, path: str) -> None:
    """DNS rebinding: Origin and Host agree, since the browser connects to the name of the attacker."""
    method = "POST" if path.encode() in POSTS else "GET"
    status, content, _ = env.ask(path, {}, method, host="evil.example:9100", origin="http://evil.example:9100")
    assert status == 421
    assert "not a host name" in content


def test_without_its_header_a_request_is_refused(env: Env) -> None:
    """A page of another origin would need a CORS preflight to set it, which is refused."""
    cookie = env.log_in_locally()
    for asked in (None, "", "nonsense", "%ff", quote("[1]"), "[" * 4000, "9" * 5000, "\xff\xfe"):
        status, content, _ = env.ask("plan", asked, cookie=cookie)
        assert (status, content["error"].partition(":")[0]) == (409, "BadRequest")
    assert env.ask("plan", method="OPTIONS")[0] == 405


def test_get_changes_nothing(env: Env) -> None:
    cookie = env.log_in_locally()
    assert env.ask("act", {**MOVE, "configuration": 2}, "GET", cookie=cookie)[0] == 405
    assert env.ask("me", {}, "POST", cookie=cookie)[0] == 405
    assert env.controller.newest.num == 2


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "OPTIONS", "DELETE"])
@pytest.mark.parametrize("path", [name.decode() for name in POSTS])
def test_paths_for_post_accept_nothing_else(env: Env, path: str, method: str) -> None:
    assert env.ask(path, {}, method)[0] == 405
    assert "allow: post" in env.head.split("\r\n")


def test_status_codes_of_errors(env: Env) -> None:
    cookie = env.log_in_locally()
    status, content, _ = env.ask("plan", {"kind": "move", "shard": 0, "gid": 9}, cookie=cookie)
    assert status == 409 and content["error"].startswith("NoSuchGroup")
    status, content, _ = env.ask("act", {**MOVE, "configuration": 1}, cookie=cookie)
    assert status == 409 and "make a new plan" in content["error"]
    env.error = Unavailable("nobody answers")
    assert env.ask("plan", MOVE, cookie=cookie)[1] == {"error": "Unavailable: nobody answers"}


@pytest.fixture
def mixed(env: Env) -> Env:
    """A kv-node with TLS, with an administrator, and a user who may read one prefix."""
    users = Users(
        1,
        (
            User("ann", reads=("a/",), verifier=scram.make_verifier("right", SALT, 2)),
            User("root", admin=True, verifier=scram.make_verifier("right", SALT, 2)),
        ),
    )
    env.gate = ConsoleAuth(fake_access(env.clock, lambda: users), False, shows_keys=True)
    env.readers = {"user:ann": FakeReader(), "user:root": FakeReader()}
    return env


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def test_a_user_sees_keys_and_changes_nothing(mixed: Env) -> None:
    cookie = mixed.ask("login", {"name": "ann", "secret": "right"})[2].partition(";")[0]
    facts = {"way_in": "secret", "name": "ann", "may_change": False, "shows_keys": True}
    assert mixed.ask("me", method="GET", cookie=cookie)[1] == facts
    status, page, _ = mixed.ask("keys", {"prefix": encoded("a")}, cookie=cookie)
    assert (status, [line["key"] for line in page["keys"]], page["only"]) == (200, ["a/1"], ["a/"])
    assert mixed.ask("value", {"key": encoded("a/1")}, cookie=cookie)[1]["text"] == "one"
    status, refused, _ = mixed.ask("keys", {"prefix": encoded("b")}, cookie=cookie)
    assert status == 403 and "user ann may not read keys with this prefix" in refused["error"]
    for path in ("plan", "act"):
        status, refused, _ = mixed.ask(path, {**MOVE, "configuration": 2}, cookie=cookie)
        assert status == 403 and "only an administrator" in refused["error"]
    assert mixed.controller.newest.num == 2


def test_an_administrator_sees_keys_and_makes_changes(mixed: Env) -> None:
    cookie = mixed.ask("login", {"name": "root", "secret": "right"})[2].partition(";")[0]
    assert mixed.ask("me", method="GET", cookie=cookie)[1]["may_change"]
    assert mixed.ask("keys", {}, cookie=cookie)[1]["only"] == []
    assert mixed.ask("act", {**MOVE, "configuration": 2}, cookie=cookie)[0] == 200


def test_keys_need_a_login_and_a_server_that_can_read_them(env: Env) -> None:
    for path in ("keys", "value"):
        assert env.ask(path, {})[:2] == (403, {"error": "not logged in, or the login has expired"})
        status, refused, _ = env.ask(path, {}, cookie=env.log_in_locally())
        assert status == 403 and "use the console of a member of a group" in refused["error"]


def test_before_the_directories_are_open(env: Env) -> None:
    env.gate = None
    facts = {"way_in": None, "name": None, "may_change": False, "shows_keys": False, "is_starting": True}
    assert env.ask("me", method="GET")[1] == facts
    assert env.ask("login", {})[0] == 503


def test_the_activity_names_only_what_the_user_may_see(mixed: Env) -> None:
    assert mixed.ask("activity", {})[1] == {"activity": None}
    ann, root = (mixed.ask("login", {"name": name, "secret": "right"})[2].partition(";")[0] for name in ("ann", "root"))
    assert mixed.ask("activity", {}, cookie=ann)[1]["activity"] == {
        "users": [{"user": "user:ann"}],
        "hot_keys": [{"key": "a/1"}],
        "slow": [{"user": "user:ann", "key": None}, {"user": None, "key": "a/1"}],
        "unmeasured": [],
    }
    assert mixed.ask("activity", {}, cookie=root)[1] == {"activity": ACTIVITY}
    assert mixed.gate is not None
    mixed.gate.shows_keys = False
    assert mixed.ask("activity", {}, cookie=root)[1] == {"activity": None}


def test_polling_the_activity_does_not_extend_a_login(mixed: Env) -> None:
    cookie = mixed.ask("login", {"name": "root", "secret": "right"})[2].partition(";")[0]
    for expected in (ACTIVITY, ACTIVITY, None):
        mixed.clock.advance(0.4 * SESSION_SECONDS)
        assert mixed.ask("activity", {}, cookie=cookie)[1] == {"activity": expected}
