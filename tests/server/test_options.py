from pathlib import Path

import pytest
from twisted.application.app import ServerOptions

from twisted_kv._version import __version__
from twisted_kv.server.controller import Options as ControllerOptions
from twisted_kv.server.group import Options as GroupOptions
from twisted_kv.server.host import Options as HostOptions
from twisted_kv.server.node import Options as NodeOptions
from twisted_kv.server.options import ServiceOptions
from twisted_kv.settings.server_settings import options_of

CONTROLLER = "--node 1 --data d --listen tcp:0:interface=127.0.0.1 --peer 1=tcp:127.0.0.1:1 --peer 2=tcp:127.0.0.1:2"


def test_the_command_line_is_read() -> None:
    options = ControllerOptions()
    options.parseOptions(f"{CONTROLLER} --shards 4 --log-bytes-max -1 --insecure".split())
    settings = options.settings
    assert (settings.node, settings.shards, settings.log_bytes_max, settings.insecure) == (1, 4, -1, True)
    assert list(settings.peers) == [1, 2]


def test_repeated_options_are_not_kept_between_command_lines() -> None:
    GroupOptions().parseOptions(f"--gid 1 {CONTROLLER} --controller tcp:127.0.0.1:3".split())
    options = GroupOptions()
    options.parseOptions(f"--gid 1 {CONTROLLER} --controller tcp:127.0.0.1:4".split())
    assert options.settings.controllers == ("tcp:127.0.0.1:4",)


def test_the_command_line_takes_precedence_over_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('data = "there"\nshards = 7\nlisten = "tcp:1:interface=127.0.0.1"\n')
    options = NodeOptions()
    options.parseOptions(["--config", str(file), "--shards", "9"])
    assert (options.settings.data.name, options.settings.shards) == ("there", 9)


@pytest.mark.parametrize("text", ["not toml", "\xff", 'sharks = 3\ndata = "d"'])
def test_a_bad_file_stops_the_start(tmp_path: Path, text: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(text.encode("latin-1"))
    with pytest.raises(SystemExit) as caught:
        NodeOptions().parseOptions(["--config", str(file)])
    assert str(caught.value).startswith("kv-node: ")
    assert "\n" not in str(caught.value)


def test_a_missing_file_stops_the_start(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="No such file"):
        NodeOptions().parseOptions(["--config", str(tmp_path / "none.toml")])


def test_bad_settings_end_the_program_with_one_line() -> None:
    """With a UsageError, twistd would print its whole help text."""
    with pytest.raises(SystemExit) as caught:
        ControllerOptions().parseOptions(CONTROLLER.replace("--node 1", "--node 3").split())
    assert str(caught.value).startswith("kv-controller: --node 3 ")


@pytest.mark.parametrize("more", ["--nonsense", "--node", "stray"])
def test_a_wrong_command_line_ends_the_program_with_one_line(more: str) -> None:
    with pytest.raises(SystemExit) as caught:
        ControllerOptions().parseOptions([*CONTROLLER.split(), more])
    assert str(caught.value).startswith("kv-controller: ")
    assert "\n" not in str(caught.value)


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        NodeOptions().parseOptions(["--version"])
    assert caught.value.code == 0
    assert __version__ in capsys.readouterr().out


@pytest.mark.parametrize("options", [ControllerOptions(), GroupOptions(), NodeOptions()], ids=lambda each: each.kind)
def test_the_help_lists_every_option(options: ServiceOptions) -> None:
    text = " ".join(str(options).split())
    assert "default default" not in text
    for option in options_of(options.kind):
        assert f"--{option.name}" in text
    assert "--config" in text


@pytest.mark.parametrize("kind", [ControllerOptions, GroupOptions, NodeOptions], ids=lambda each: each.kind)
def test_the_examples_in_the_help_are_valid(kind: type[ServiceOptions]) -> None:
    """In the first line, twistd adds the name of the service by itself."""
    name = f"kv-{kind.kind}"
    shown = kind()
    shown.parent = ServerOptions()
    shown.parent.subCommand = name
    usage, _, examples = str(shown).partition("\nExamples:\n")
    assert usage.splitlines()[0].count(name) == 1
    assert examples
    for example in examples.splitlines():
        program, _, arguments = example.partition(f" {name} ")
        assert program == "  twistd -n"
        kind().parseOptions(arguments.split())


@pytest.mark.parametrize("toml", ["a = " + "[" * 5000, "shards = " + "9" * 5000, 'data = "a\\u0000b"'])
def test_an_unreadable_configuration_file_is_reported_in_one_line(tmp_path: Path, toml: str) -> None:
    """Python raises other exceptions for these."""
    file = tmp_path / "settings.toml"
    file.write_text(toml)
    with pytest.raises(SystemExit) as caught:
        NodeOptions().parseOptions(["--config", str(file)])
    assert str(caught.value).startswith("kv-node: --")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("words", [["--listen", "a\nb"], ["--config", "no\nsuch"], ["--no\nsuch"]])
def test_an_error_is_one_line_even_if_the_value_has_several(words: list[str]) -> None:
    """Twisted quotes unparsable text as it is."""
    with pytest.raises(SystemExit) as caught:
        NodeOptions().parseOptions(["--data", "d", *words])
    assert "\n" not in str(caught.value)


def test_the_default_log_is_that_of_twistd() -> None:
    options = NodeOptions()
    options.parseOptions(["--data", "d"])
    assert options.observer() is None


def test_an_impossible_log_format_is_reported_in_one_line() -> None:
    """This process is not twistd, so there is no log to replace."""
    options = NodeOptions()
    options.parseOptions(["--data", "d", "--log-format", "json"])
    with pytest.raises(SystemExit, match=r"^kv-node: --log-format json works with twistd only"):
        options.observer()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    """Editors and shells of Windows add one."""
    file = tmp_path / "node.toml"
    file.write_bytes('data = "größe"\r\nshards = 7\r\n'.encode(encoding))
    options = NodeOptions()
    options.parseOptions(["--config", str(file)])
    assert (options.settings.data.name, options.settings.shards) == ("größe", 7)


def test_a_tilde_is_expanded_where_the_shell_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "node.toml").write_text('data = "~/kv"\n')
    options = NodeOptions()
    options.parseOptions(["--config=~/node.toml"])
    assert options.settings.data == tmp_path / "kv"


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ('peers = ["1=tcp:127.0.0.1:1"]', "unknown key 'peers'; did you mean 'peer'?"),
        ("log_bytes_max = 1", "unknown key 'log_bytes_max'; did you mean 'log-bytes-max'?"),
        ("xyz = 1", "unknown key 'xyz'; kv-group has compare-seconds, connections-max, consensus, controller, data, "),
        ("data = 5", "--data: 5 is a number, not text"),
    ],
)
def test_errors_in_a_file_name_it(tmp_path: Path, line: str, text: str) -> None:
    file = tmp_path / "group.toml"
    file.write_text(line)
    with pytest.raises(SystemExit) as caught:
        GroupOptions().parseOptions(["--config", str(file)])
    assert str(caught.value).startswith(f"kv-group: --config {file}: {text}")


@pytest.mark.parametrize("service", [ControllerOptions, GroupOptions, NodeOptions, HostOptions])
def test_no_option_takes_the_last_of_two_values(service: type[ServiceOptions]) -> None:
    for name in ["config", *[each.name for each in options_of(service.kind) if not (each.flag or each.repeats)]]:
        with pytest.raises(SystemExit, match=f"^kv-{service.kind}: --{name} is given more than once"):
            service().parseOptions([f"--{name}", "1", f"--{name}=2"])


def test_the_same_value_may_be_repeated() -> None:
    options = NodeOptions()
    options.parseOptions(["--data", "d", "--shards", "9", "--shard=9"])
    assert options.settings.shards == 9
