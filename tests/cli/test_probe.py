from typing import Any

import pytest
from click.testing import CliRunner
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.cli import all_commands, options
from twisted_kv.cli.command_runner import report_result
from twisted_kv.cli.commands import probe
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent

MEMBER = {"kind": "group", "role": "follower", "leader": 2}
NODE = {"controller": {**MEMBER, "kind": "controller"}, "group": {**MEMBER, "role": "candidate", "leader": 0}}


class FakeServer:
    """Runs ``probe`` with a fake server."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, answer: Any) -> None:
        self.answer = answer
        self.asked: list[Any] = []
        self.closed = 0
        monkeypatch.setattr(probe, "run", self.run)
        monkeypatch.setattr(options, "PBNetwork", lambda reactor, **how: self)

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
        self.asked.append((endpoint, name, timeout))
        return fail(self.answer) if isinstance(self.answer, Exception) else succeed(self.answer)

    def close(self) -> Deferred[None]:
        self.closed += 1
        return succeed(None)

    def run(self, command: Any) -> int:
        statuses: list[int] = []
        ensureDeferred(command(Clock())).addBoth(report_result).addCallback(statuses.append)
        return statuses[0]

    def probe(self, *arguments: str) -> tuple[int, str, str]:
        ended = CliRunner().invoke(all_commands.cli, ["probe", "tcp:h:1", *arguments], standalone_mode=False)
        assert self.closed == len(self.asked) == 1
        return int(ended.return_value), ended.stdout, ended.stderr


@pytest.mark.parametrize(
    ("answer", "arguments", "status", "output"),
    [
        (MEMBER, (), 0, "group follower\n"),
        (MEMBER, ("--serving",), 0, "group follower\n"),
        ({**MEMBER, "role": "forming", "leader": 0}, (), 0, "group forming\n"),
        ({**MEMBER, "role": "forming", "leader": 0}, ("--serving",), 1, "group forming\n"),
        ({**MEMBER, "behind": 1000}, ("--serving",), 0, "group follower\n"),
        ({**MEMBER, "behind": 1001}, ("--serving",), 1, "group follower\n"),
        ({**MEMBER, "behind": None}, ("--serving",), 1, "group follower\n"),
        ({**MEMBER, "behind": None}, (), 0, "group follower\n"),
        ({**MEMBER, "role": "copy", "voter": False}, ("--serving",), 1, "group copy\n"),
        ({**MEMBER, "role": "copy", "voter": False, "spare": True}, ("--serving",), 0, "group copy\n"),
        ({**MEMBER, "other_group_joined": True}, ("--serving",), 1, "group follower\n"),
        (NODE, (), 0, "controller follower, group candidate\n"),
        (NODE, ("--serving",), 1, "controller follower, group candidate\n"),
        (NODE, ("--json",), 0, '{"controller": "follower", "group": "candidate"}\n'),
        (NotSent("refused"), (), 4, ""),
        (LostAnswer("time is up"), ("--serving",), 4, ""),
        ("I am a web server", (), 4, ""),
    ],
)
def test_alive_and_serving(
    monkeypatch: pytest.MonkeyPatch, answer: Any, arguments: tuple[str, ...], status: int, output: str
) -> None:
    found, out, errors = FakeServer(monkeypatch, answer).probe(*arguments)
    assert (found, out) == (status, output)
    assert errors.count("\n") == (status != 0)


def test_one_request_is_sent_with_the_given_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A retry would hide a failure from the supervisor."""
    server = FakeServer(monkeypatch, NotSent("refused"))
    server.probe("--timeout", "3")
    assert server.asked == [("tcp:h:1", "status", 3.0)]


def test_a_server_that_refuses_the_login_has_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Exit status 4 would mean that it is down."""
    status, _, error = FakeServer(
        monkeypatch, CallNotAuthorized("tcp:h:1: the user name or the password is wrong")
    ).probe()
    assert (status, error.startswith("twisted-kv: NotAuthorized: tcp:h:1: the user")) == (1, True)


def test_the_error_names_the_member_that_is_not_serving(monkeypatch: pytest.MonkeyPatch) -> None:
    assert FakeServer(monkeypatch, NODE).probe("--serving")[2] == "twisted-kv: it knows no leader of its group\n"


@pytest.mark.parametrize(
    ("behind", "reason"),
    [(None, "its group is fetching the data of another member"), (5000, "its group is 5000 entries behind its leader")],
)
def test_a_member_that_has_not_caught_up_is_reported(
    monkeypatch: pytest.MonkeyPatch, behind: int | None, reason: str
) -> None:
    server = FakeServer(monkeypatch, {**MEMBER, "behind": behind})
    assert server.probe("--serving")[2] == f"twisted-kv: {reason}\n"
