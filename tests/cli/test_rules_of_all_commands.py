import re
import shlex
from collections.abc import Iterator
from typing import Any

import click
import pytest

from tests.cli.fake_command_line import CommandLine
from twisted_kv._version import __version__
from twisted_kv.cli import all_commands
from twisted_kv.cli.command_groups import COMMANDS_OF_OTHER_STORES
from twisted_kv.common.constants import CONTROLLERS_VARIABLE, NODE_ENDPOINT
from twisted_kv.errors import NoSuchGroup, OutcomeUnknown, Unavailable


@pytest.mark.parametrize(("error", "status"), [(NoSuchGroup("x"), 1), (OutcomeUnknown("x"), 3), (Unavailable("x"), 4)])
def test_an_error_is_one_line_and_an_exit_status(command_line: CommandLine, error: Exception, status: int) -> None:
    """The exit status depends on the type of the error."""
    command_line.answer = error
    found, out, errors = command_line.run("put", "k", "v")
    assert (found, out, errors.count("\n")) == (status, b"", 1)


def test_where_the_controllers_come_from(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    """From -c, repeatable, or from TWISTED_KV_CONTROLLERS, separated by commas."""
    command_line.run("get", "k")
    monkeypatch.setenv(CONTROLLERS_VARIABLE, r"tcp:a:1,unix:/x\,y")
    command_line.run("get", "k")
    command_line.run("-c", "tcp:b:1", "-c", "tcp:c:1", "get", "k")
    command_line.run("get", "k", "--controller", "tcp:d:1,tcp:e:1")
    command_line.run("-c", "tcp:b:1", "get", "k", "-c", "tcp:f:1")
    assert command_line.made == [
        [NODE_ENDPOINT],
        ["tcp:a:1", r"unix:/x\,y"],
        ["tcp:b:1", "tcp:c:1"],
        ["tcp:d:1", "tcp:e:1"],
        ["tcp:f:1"],
    ]


def test_options_can_be_before_or_after_the_command(command_line: CommandLine) -> None:
    command_line.run("--timeout", "3", "get", "k")
    command_line.run("get", "k", "--timeout", "4")
    assert [call[-1]["timeout"] for call in command_line.calls] == [3.0, 4.0]
    command_line.answer = "v"
    assert command_line.run("--json", "get", "k")[1] == command_line.run("get", "k", "--json")[1]


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["get"],
        ["get", "k", "--nonsense"],
        ["get", "k", "-c", "nonsense"],
        ["get", "k", "--timeout", "0"],
        ["move", "x", "1"],
        ["join"],
        ["join", "tcp:a:1"],
        ["join", "x=tcp:a:1"],
        ["join", "1=nonsense"],
        ["leave"],
        ["bench", "--mix", "x"],
        ["bench", "--value-bytes", "99999999999999"],
        ["simulate", "--plan", "nonsense"],
    ],
    ids=" ".join,
)
def test_an_invalid_command_line_is_refused(command_line: CommandLine, arguments: list[str]) -> None:
    """With exit status 2 and one line on standard error."""
    status, out, errors = command_line.run(*arguments)
    assert (status, out) == (2, b"")
    assert errors.startswith("twisted-kv: ")
    assert errors.count("\n") == 1


def test_the_version(command_line: CommandLine) -> None:
    assert command_line.run("--version")[1].decode().split()[-1] == __version__


def helps(command: click.Command, *path: str) -> Iterator[tuple[str, ...]]:
    """Yield the names of all commands and groups."""
    yield path
    for name, inner in getattr(command, "commands", {}).items():
        yield from helps(inner, *path, name)


def parse_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only parse command lines, and do not check that files exist."""
    for kind in (click.File, click.Path):
        monkeypatch.setattr(kind, "convert", lambda self, value, parameter, ctx: value)
    monkeypatch.setattr(click.Command, "invoke", lambda self, ctx: None)


@pytest.mark.slow
@pytest.mark.parametrize("path", list(helps(all_commands.cli)), ids=lambda path: " ".join(path) or "twisted-kv")
def test_every_help_has_valid_examples(
    command_line: CommandLine, path: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each example begins with the command, and can be parsed."""
    parse_only(monkeypatch)
    status, out, errors = command_line.run(*path, "--help")
    assert (status, errors) == (0, "")
    begins = " ".join(("twisted-kv", *path))
    examples = [line.strip() for line in out.decode().splitlines() if line.startswith(f"  {begins} ")]
    assert examples, "every help has an example"
    for example in examples:
        typed = re.split(r"  +| [<>|] ", example)[0]
        all_commands.cli.main(shlex.split(typed)[1:], standalone_mode=False)


@pytest.mark.parametrize("path", list(helps(all_commands.cli)), ids=lambda path: " ".join(path) or "twisted-kv")
def test_no_help_has_a_cut_summary_or_a_raw_range(command_line: CommandLine, path: tuple[str, ...]) -> None:
    text = command_line.run(*path, "--help")[1].decode().partition("\nOptions:\n")[2]
    assert text and not re.findall(r"\.\.\.$|x[<>]|RANGE", text, re.MULTILINE)


@pytest.mark.parametrize("path", [("put",), ("member", "add"), ("plan", "member", "add")], ids=" ".join)
def test_the_help_of_a_command_only_refers_to_the_common_options(
    command_line: CommandLine, path: tuple[str, ...]
) -> None:
    own, _, common = command_line.run(*path, "--help")[1].decode().partition("Common options:")
    assert "--help" in own and "--tls-ca" not in own and "--controller EP" not in own
    assert "-c EP" in common and "tcp:HOST:PORT" in common


def test_the_first_screen_explains_endpoints(command_line: CommandLine) -> None:
    lines = command_line.run("--help")[1].decode().splitlines()
    screen = " ".join(" ".join(lines[:24]).split())
    assert "EP is the endpoint of a server: tcp:HOST:PORT" in screen and f"at {NODE_ENDPOINT}" in screen
    assert any(line.startswith("  --tls-ca FILE") for line in lines)


def test_shells_complete_the_common_options_after_a_command() -> None:
    command = all_commands.cli.commands["get"]
    context = click.Context(command, click.Context(all_commands.cli))
    assert [item.value for item in command.shell_complete(context, "--tls-c")] == ["--tls-ca", "--tls-cert"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("get k --timeout 0", "0 is out of range: it must be above 0 and at most 1,000,000,000 "),
        ("get k --timeout soon", "'soon' is not a number"),
        ("lock --wait 1e9 k true", "1e9 is out of range: it must be at least 0 and below 1,000,000,000 "),
        ("scan --limit -1", "-1 is out of range: it must be at least 0 ("),
        ("scan --limit 1.5", "'1.5' is not a whole number"),
        ("audit --last 1001", "1001 is out of range: it must be at least 1 and at most 1,000 "),
    ],
)
def test_a_refused_number_is_explained_in_words(command_line: CommandLine, arguments: str, expected: str) -> None:
    status, _, errors = command_line.run(*arguments.split())
    assert status == 2 and expected in errors


def test_an_invalid_example_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    parse_only(monkeypatch)
    for line in (["plan", "joyn"], ["plan", "join"], ["get", "--nonsense", "k"], ["top", "--sort", "x"]):
        with pytest.raises(click.UsageError):
            all_commands.cli.main(line, standalone_mode=False)


def test_a_command_of_another_store_is_answered_with_ours(command_line: CommandLine) -> None:
    assert "use 'put'" in command_line.run("set", "a", "b")[2]
    assert "use 'scan'" in command_line.run("keys", "user/")[2]
    assert (
        set(COMMANDS_OF_OTHER_STORES.values()) <= all_commands.cli.commands.keys()
        and not COMMANDS_OF_OTHER_STORES.keys() & all_commands.cli.commands.keys()
    )


def test_an_argument_that_begins_with_a_dash_follows_two_dashes(command_line: CommandLine) -> None:
    status, _, errors = command_line.run("put", "balance", "-5")
    assert status == 2 and "begins with a dash: twisted-kv put -- KEY VALUE" in errors
    assert command_line.run("put", "--", "balance", "-5")[0] == 0
    assert command_line.calls == [("put", "balance", "-5", {"timeout": 10.0})]


@pytest.mark.slow
@pytest.mark.parametrize("path", list(helps(all_commands.cli)), ids=lambda path: " ".join(path) or "twisted-kv")
def test_no_option_takes_the_last_of_two_values(command_line: CommandLine, path: tuple[str, ...]) -> None:
    command: Any = all_commands.cli
    for name in path:
        command = command.commands[name]
    for option in command.params:
        if isinstance(option, click.Option) and not (option.multiple or option.is_flag):
            first, last = option.opts[0], option.opts[-1]
            status, _, errors = command_line.run(*path, first, *"1" * option.nargs, last, *"2" * option.nargs)
            assert status == 2 and f"{last} is given more than once" in errors


def test_the_same_value_may_be_repeated_and_an_overridden_one_is_named(command_line: CommandLine) -> None:
    command_line.answer = "v"
    assert command_line.run("--timeout=3", "get", "k", "--timeout=3", "--timeout", "3", "--json", "--json")[2] == ""
    status, _, errors = command_line.run("--timeout=3", "get", "k", "--timeout=4")
    assert status == 0 and "--timeout before the command is overridden" in errors
    assert command_line.calls[-1][-1]["timeout"] == 4


@pytest.mark.parametrize(
    ("seconds", "bounds"), [(5, "at least 10 ("), (2**64, "at least 10 and at most 18,446,744,073,709,551,615 (")]
)
def test_the_bounds_of_a_number_are_readable(command_line: CommandLine, seconds: int, bounds: str) -> None:
    assert f"it must be {bounds}" in command_line.run("host", "set", "--backup-every", str(seconds))[2]
