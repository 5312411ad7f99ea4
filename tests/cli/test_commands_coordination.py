import json
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import succeed

from tests.cli.fake_command_line import CommandLine
from twisted_kv import Change, Holders, Unavailable
from twisted_kv.cli.commands import coordination

CHANGES = [
    Change("", None, 0, None, True),
    Change("a", "1", 5, None, True, True),
    Change("b\n", b"\xff", 6, "old"),
    Change("b\n", None, 7, b"\xff"),
]


def test_watch(command_line: CommandLine) -> None:
    command_line.answer = CHANGES
    assert command_line.run("watch", "x", "--present") == (
        0,
        b"resync\nput\ta\t1\nput\tb\\n\tb'\\xff'\ndelete\tb\\n\n",
        "",
    )
    lines = command_line.run("watch", "--after", "p", "--json")[1].splitlines()
    assert [*map(json.loads, lines)] == [
        {"resync": True},
        {"key": "a", "value": "1", "revision": 5, "resync": True, "complete": True},
        {"key": "b\n", "value_base64": "/w==", "revision": 6, "position": ""},
        {"key": "b\n", "value": None, "revision": 7, "position": ""},
    ]
    command_line.run("watch")
    assert [call[2]["after"] for call in command_line.calls if call[0] == "watch"] == ["", "p", None]
    assert command_line.run("watch", "--present", "--after", "p")[0] == 2


def test_a_watch_of_unreachable_servers_ends(command_line: CommandLine) -> None:
    command_line.answer = Unavailable("no configuration")
    status, _, errors = command_line.run("--timeout", "3", "watch")
    assert status == 4 and "no configuration" in errors
    assert command_line.calls == [("configuration", {"timeout": 3})]


def test_elect_prints_who_leads(command_line: CommandLine) -> None:
    command_line.answer = "node-7"
    assert command_line.run("elect", "s") == (0, b"node-7", "")
    assert command_line.run("elect", "s", "--json") == (0, b'{"name": "s", "value": "node-7"}\n', "")
    command_line.answer = None
    assert command_line.run("elect", "s") == (1, b"", "twisted-kv: nobody leads 's'\n")


@pytest.mark.parametrize("command", [("lock", "x"), ("elect", "s", "node-7")])
def test_a_program_is_needed(command_line: CommandLine, command: tuple[str, ...]) -> None:
    status, _, errors = command_line.run(*command)
    assert status == 2 and "COMMAND" in errors
    status, _, errors = command_line.run(*command, "--", "no such program")
    assert (status, errors) == (1, "twisted-kv: there is no program 'no such program'\n")
    assert command_line.calls == [], "nothing was locked"


def test_a_lock_can_be_requested_without_waiting(command_line: CommandLine) -> None:
    # The last check before the lock is requested.
    assert command_line.run("lock", "x", "--wait", "0", "--", "no such program")[0] == 1
    assert command_line.run("lock", "x", "--wait", "-1", "--", "no such program")[0] == 2


def test_the_timeout_is_that_of_each_call(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_nothing(lock: Any, command: Any) -> int:
        return 0

    monkeypatch.setattr(coordination, "run_under_lock", run_nothing)
    assert command_line.run("--timeout", "3", "lock", "x", "--", "sh")[0] == 0
    assert command_line.run("elect", "s", "node-7", "--timeout", "4", "--", "sh")[0] == 0
    assert [call[-1]["timeout"] for call in command_line.calls] == [3, 4]


def test_holders(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    found, asked = [Holders(("web:7", ""), (5, 9), 3)], []

    def make(kind: str) -> Any:
        def lock(*arguments: Any, **_: Any) -> Any:
            asked.append((kind, *arguments))
            return SimpleNamespace(holders=lambda: succeed(found[0]))

        return lock

    for kind in ("lock", "semaphore", "election"):
        monkeypatch.setattr(command_line, kind, make(kind))
    lines = b"held by web:7, token 5\nheld by an unnamed client, token 9\n3 waiting\n"
    assert command_line.run("holders", "x", "--semaphore", "2") == (0, lines, "")
    assert json.loads(command_line.run("holders", "x", "--election", "--json")[1]) == {
        "name": "x",
        "holders": [{"value": "web:7", "token": 5}, {"value": "", "token": 9}],
        "waiting": 3,
    }
    found[0] = Holders((), (), 0)
    assert command_line.run("holders", "x") == (1, b"not held\n", "")
    assert asked == [("semaphore", "x", 2), ("election", "x", ""), ("lock", "x")]
