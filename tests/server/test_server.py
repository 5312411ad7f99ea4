from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.errors import StartRefused
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.server.server import ListeningServer, ServerParts, close_in_order, describe_member
from twisted_kv.state_machine.users import Users


class Env:
    """A network, members and a client that record what is done with them."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.handlers: Any = None
        self.plain: Any = None
        self.failures: list[Failure] = []
        self.listening: Deferred[Any] | None = None
        self.refused: StartRefused | None = None

    def record(self, step: str) -> Deferred[None]:
        self.steps.append(step)
        return succeed(None)

    def listen(self, endpoint: str, handlers: Any, plain: Any, authenticate: Any = None) -> Deferred[Any]:
        self.steps.append(f"listen {endpoint}")
        self.handlers, self.plain = handlers, plain
        return self.listening or succeed(Listening(self))

    def close(self) -> Deferred[None]:
        return self.record("network closed")

    def server(self, *members: Member, web: Any = None) -> ListeningServer:
        def make_parts(host: str) -> ServerParts:
            self.steps.append(f"make_parts for {host}")
            plain = {"status": lambda: succeed({})}
            return ServerParts(
                members, (Clerk(self),), lambda caller: plain, Users, {"server": lambda body: succeed(b"")}
            )

        return ListeningServer(
            "tcp:0", self, make_parts, self.failures.append, listeners=web, directories=Directories(self)
        )


class Directories:
    """The directories of the members."""

    def __init__(self, env: Env) -> None:
        self.env = env

    def open_existing(self) -> None:
        self.env.steps.append("old directories opened")
        if self.env.refused is not None:
            raise self.env.refused

    def close(self) -> Deferred[None]:
        return self.env.record("directories closed")


class Web:
    """The web server."""

    def __init__(self, env: Env, listening: Deferred[None] | None = None) -> None:
        self.env = env
        self.listening = listening

    def listen(self, port: Listening) -> Deferred[None]:
        self.env.steps.append(f"web listens {port.getHost()}")
        return self.listening or succeed(None)

    def drain(self) -> Deferred[None]:
        return self.env.record("web drained")

    def close(self) -> Deferred[None]:
        return self.env.record("web closed")


class Listening:
    def __init__(self, env: Env) -> None:
        self.env = env

    def getHost(self) -> str:
        return "here"

    def stop(self) -> Deferred[None]:
        return self.env.record("listener closed")


class Clerk:
    def __init__(self, env: Env) -> None:
        self.env = env

    def close(self) -> Deferred[None]:
        return self.env.record("clerk closed")


class Member:
    replica: Any

    def __init__(self, env: Env, name: str, starting: Deferred[None] | None = None) -> None:
        self.env = env
        self.name = name
        self.starting = starting or succeed(None)
        self.handlers = {"who": lambda body: succeed(name.encode()), name: lambda body: succeed(b"")}
        self.replica = self

    def start(self) -> Deferred[None]:
        self.env.steps.append(f"{self.name} started")
        return self.starting

    def transfer_leadership(self) -> Deferred[None]:
        return self.env.record(f"{self.name} transferred leadership")

    def status(self) -> ReplicaStatus:
        return ReplicaStatus(kind=self.name, gid=0, node=1, role="leader", term=2, leader=1)

    def stop(self) -> Deferred[None]:
        return self.env.record(f"{self.name} stopped")


def test_the_order_of_a_start() -> None:
    """A bad directory is found before the port is bound. Forming the group takes as long as its peers need."""
    env = Env()
    starting: Deferred[None] = Deferred()
    done = env.server(Member(env, "a", starting)).start()
    assert env.steps == ["old directories opened", "listen tcp:0", "make_parts for here", "a started"]
    assert done.called
    assert env.handlers.keys() == {"who", "a", "server"}
    assert env.plain.keys() == {"status"}


def test_if_two_members_handle_a_verb_the_later_one_does() -> None:
    """``who`` of a kv-node is answered by its group."""
    env = Env()
    env.server(Member(env, "controller"), Member(env, "group")).start()
    answers: list[bytes] = []
    env.handlers["who"](b"").addCallback(answers.append)
    assert answers == [b"group"]


def test_the_order_of_a_stop() -> None:
    """Leadership is handed over first; files are closed late."""
    env = Env()
    server = env.server(Member(env, "a"), Member(env, "b"))
    server.start()
    env.steps.clear()
    assert server.stop().called
    assert env.steps == [
        "a transferred leadership",
        "b transferred leadership",
        "listener closed",
        "clerk closed",
        "a stopped",
        "b stopped",
        "directories closed",
        "network closed",
    ]


def test_a_stop_before_the_group_has_formed() -> None:
    env = Env()
    member = Member(env, "a", Deferred())
    member.replica = None
    server = env.server(member)
    server.start()
    env.steps.clear()
    server.stop()
    assert env.steps == [
        "listener closed",
        "clerk closed",
        "a stopped",
        "directories closed",
        "network closed",
    ]


def test_a_bad_directory_fails_the_start_before_it_listens() -> None:
    env = Env()
    env.refused = StartRefused("it belongs to node 2")
    failures: list[Failure] = []
    env.server(Member(env, "a")).start().addErrback(failures.append)
    assert failures[0].check(StartRefused)
    assert env.steps == ["old directories opened"]


def test_a_port_in_use_fails_the_start_before_directories_are_made() -> None:
    env = Env()
    env.listening = fail(OSError("in use"))
    failures: list[Failure] = []
    server = env.server(Member(env, "a"))
    server.start().addErrback(failures.append)
    assert failures[0].check(OSError)
    assert env.steps == ["old directories opened", "listen tcp:0"]
    assert server.stop().called
    assert env.steps[2:] == ["directories closed", "network closed"]


def test_the_failure_of_a_member_is_reported() -> None:
    env = Env()
    starting: Deferred[None] = Deferred()
    env.server(Member(env, "a", starting)).start()
    starting.errback(StartRefused("no"))
    assert env.failures[0].check(StartRefused)


def test_all_steps_of_a_stop_run_even_if_one_fails() -> None:
    steps: list[str] = []

    def step(name: str, *errors: Exception) -> Any:
        def take() -> Deferred[None]:
            steps.append(name)
            return fail(errors[0]) if errors else succeed(None)

        return take

    failures: list[Failure] = []
    close_in_order(step("a", ValueError("first")), step("b", KeyError("second")), step("c")).addErrback(failures.append)
    assert steps == ["a", "b", "c"]
    assert failures[0].check(ValueError)


def test_the_web_server_starts_before_the_members() -> None:
    """Monitoring then sees a server that is not ready, not a dead one."""
    env = Env()
    server = env.server(Member(env, "a"), web=Web(env))
    server.start()
    assert env.steps[1:] == ["listen tcp:0", "web listens here", "make_parts for here", "a started"]
    env.steps.clear()
    assert server.stop().called
    assert env.steps[0] == "web drained" and env.steps[2:5] == ["listener closed", "web closed", "clerk closed"]


def test_a_failure_of_the_web_server_fails_the_start() -> None:
    env = Env()
    failures: list[Failure] = []
    env.server(Member(env, "a"), web=Web(env, fail(StartRefused("in use")))).start().addErrback(failures.append)
    assert failures[0].check(StartRefused)
    assert "make_parts for here" not in env.steps


def test_steps_of_a_stop_run_one_after_the_other() -> None:
    clock = Clock()
    steps: list[str] = []
    slow: Deferred[None] = Deferred()
    clock.callLater(1, slow.callback, None)

    def last() -> Deferred[None]:
        steps.append("last")
        return succeed(None)

    done = close_in_order(lambda: slow, last)
    assert steps == []
    clock.advance(1)
    assert steps == ["last"]
    assert done.called


@pytest.mark.parametrize(
    ("status", "words"),
    [
        ({"role": "forming", "term": 0, "leader": 0}, "forming, waits for its peers"),
        ({"role": "leader", "term": 3, "leader": 2}, "leader in term 3"),
        ({"role": "follower", "term": 3, "leader": 1}, "follower of 1 in term 3"),
        ({"role": "candidate", "term": 4, "leader": 0}, "candidate, knows no leader in term 4"),
    ],
)
def test_the_state_of_a_member_as_text(status: dict[str, Any], words: str) -> None:
    assert describe_member(ReplicaStatus(kind="group", gid=7, node=2, **status)) == f"group 7 node 2: {words}"


def test_every_member_is_described() -> None:
    env = Env()
    server = env.server(Member(env, "controller"), Member(env, "group"))
    assert server.describe() == ""
    server.start()
    assert server.describe() == "controller node 1: leader in term 2; group node 1: leader in term 2"
