"""How arguments are parsed, and which of several values of an option is used."""

import io
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from tests.cli.fake_command_line import CommandLine
from twisted_kv.cli import options
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.options import ConnectionOptions
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.errors import CommandRefused, NotAuthorized, ValueTooLarge
from twisted_kv.settings.client_environment import SECRET_FILE_BYTES_MAX


@pytest.mark.parametrize(("given", "value"), [(b" text \n", " text \n"), (b"", ""), (b"\xff\n", b"\xff\n")])
def test_a_dash_reads_standard_input(given: bytes, value: Any) -> None:
    """White space is kept; text if it is UTF-8, otherwise bytes."""
    with CliRunner().isolation(input=given):
        assert options.read_value("-") == value


class Endless(io.RawIOBase):
    """An endless standard input, such as /dev/zero, that counts the bytes read."""

    def __init__(self) -> None:
        super().__init__()
        self.read_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self.read_bytes += len(buffer)
        assert self.read_bytes < 2 * VALUE_BYTES_CEILING, "it reads without limit"
        buffer[:] = b"x" * len(buffer)
        return len(buffer)


def test_input_is_read_up_to_the_limit_of_a_value(monkeypatch: pytest.MonkeyPatch) -> None:
    """An endless input is refused like any value that is too large."""
    endless = Endless()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(endless)))
    with pytest.raises(ValueTooLarge, match=f"more than {VALUE_BYTES_CEILING} bytes"):
        options.read_value("-")
    with pytest.raises(CommandRefused, match="- holds no valid password: it has more than 4096 bytes"):
        options.read_secret("-")


def test_the_largest_value_is_read() -> None:
    with CliRunner().isolation(input=b"x" * VALUE_BYTES_CEILING):
        assert len(options.read_value("-")) == VALUE_BYTES_CEILING


def test_a_large_file_is_refused_as_a_secret(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes(b"x" * SECRET_FILE_BYTES_MAX)
    assert len(options.read_secret(str(file))) == SECRET_FILE_BYTES_MAX
    file.write_bytes(b"x" * (SECRET_FILE_BYTES_MAX + 1))
    with pytest.raises(CommandRefused, match="holds no valid password"):
        options.read_secret(str(file))


@pytest.mark.parametrize(
    "line",
    [
        ["get", "\udcff"],
        ["put", "\udcff", "v"],
        ["--user", "\udcff", "get", "k"],
        ["get", "k", "--user", "\udcff"],
        ["-c", "tcp:\udcff:1", "get", "k"],
        ["user", "set", "bob", "--reads", "a", "--reads", "\udcff"],
        ["user", "remove", "\udcff"],
        ["join", "100=unix:\udcff"],
        ["shard", "explain", "\udcff"],
    ],
    ids=" ".join,
)
def test_arguments_that_are_not_utf8_are_refused(line: list[str]) -> None:
    """Python represents such bytes of an argument as surrogates."""
    ended = CliRunner().invoke(cli, line, standalone_mode=False)
    assert isinstance(ended.exception, click.UsageError)
    assert "is not valid UTF-8" in ended.exception.format_message()


def test_a_value_that_is_not_utf8_is_bytes() -> None:
    assert options.read_value("a\udcff") == b"a\xff"
    assert options.read_value("é") == "é"


def test_later_options_override_earlier_ones() -> None:
    outer = ConnectionOptions(("tcp:a:1",), timeout=3.0)
    assert outer.with_options({"controllers": (), "timeout": None, "as_json": True}) == ConnectionOptions(
        ("tcp:a:1",), timeout=3.0, as_json=True
    )
    assert outer.with_options({"controllers": ("tcp:b:1",), "timeout": 5.0}) == ConnectionOptions(
        ("tcp:b:1",), timeout=5.0
    )
    assert outer.with_options({"tls_ca": "a"}).with_options({"tls_ca": None, "user": "bob"}).tls_ca == "a"


def options_of_get(monkeypatch: pytest.MonkeyPatch, *line: str) -> ConnectionOptions:
    """Return the connection options that ``get`` has with this command line."""
    given_options: list[ConnectionOptions] = []
    monkeypatch.setattr(
        "twisted_kv.cli.commands.data.run_with_clients", lambda given, _: given_options.append(given) or 0
    )
    ended = CliRunner().invoke(cli, [*line])
    assert ended.exit_code == 0, ended.output
    return given_options[0]


@pytest.mark.parametrize(
    "line", [("--tls-cert", "typed", "get", "k"), ("get", "k", "--tls-cert", "typed"), ("get", "k")]
)
def test_the_command_line_overrides_the_environment(line: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a certificate given before the command would be replaced by that of the environment."""
    monkeypatch.setenv("TWISTED_KV_TLS_CERT", "environment")
    expected = "typed" if "typed" in line else "environment"
    assert options_of_get(monkeypatch, *line).tls_cert == expected


@pytest.mark.parametrize("line", [("--user", "bob", "get", "k"), ("get", "k", "--user", "bob")])
def test_a_login_overrides_a_certificate_of_the_environment(
    line: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TWISTED_KV_TLS_CERT", "alice.pem")
    monkeypatch.setenv("TWISTED_KV_TLS_KEY", "alice.key")
    monkeypatch.setenv("TWISTED_KV_SECRET_FILE", "bob.secret")
    seen = options_of_get(monkeypatch, *line)
    assert (seen.user, seen.secret_file, seen.tls_cert, seen.tls_key) == ("bob", "bob.secret", None, None)


def test_a_certificate_overrides_a_login_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TWISTED_KV_USER", "bob")
    monkeypatch.setenv("TWISTED_KV_SECRET_FILE", "bob.secret")
    seen = options_of_get(monkeypatch, "--tls-cert", "alice.pem", "get", "k")
    assert (seen.user, seen.secret_file, seen.tls_cert) == (None, None, "alice.pem")


def test_a_login_and_a_certificate_exclude_each_other() -> None:
    with pytest.raises(CommandRefused, match="drop one"):
        _ = ConnectionOptions(tls_ca="ca.pem", tls_cert="alice.pem", user="bob", secret_file="bob.secret").credentials


def test_credentials_need_endpoints_with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is reported at once, not after the timeout."""
    assert ConnectionOptions().endpoints == ["tcp:127.0.0.1:7000"]
    assert ConnectionOptions(tls_ca="ca.pem").endpoints == ["tls:127.0.0.1:7000"]
    assert ConnectionOptions(("tls:a:1", "tls:b:2"), tls_ca="ca.pem").endpoints == ["tls:a:1", "tls:b:2"]
    with pytest.raises(click.BadParameter, match="'tcp:b:2': credentials need TLS, so write tls:HOST:PORT"):
        assert ConnectionOptions(("tls:a:1,tcp:b:2",), tls_ca="ca.pem").endpoints
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", "tcp:c:3, tcp:d:4")
    with pytest.raises(click.BadParameter, match="'tcp:c:3'"):
        assert options_of_get(monkeypatch, "--tls-ca", "ca.pem", "get", "k").endpoints


@pytest.mark.parametrize(
    "line",
    ["--timeout", "status --watch", "top --interval", "bench --seconds", "simulate --minutes", "explore --minutes"],
)
def test_nan_is_refused(line: str) -> None:
    """Comparisons with nan are false, so a loop until then would never end, or never begin."""
    ended = CliRunner().invoke(cli, [*line.split(), "nan"])
    assert ended.exit_code == 2
    assert "it is not a number" in ended.output


def test_groups_are_split_at_the_first_equals_sign() -> None:
    """The endpoints are passed to Twisted unchanged."""
    assert options.parse_group(r"7=tcp:h:1:timeout=3,unix:/a\,b") == (7, ["tcp:h:1:timeout=3", r"unix:/a\,b"])


@pytest.mark.parametrize("text", ["7", "x=tcp:h:1", "7=nonsense:1", "7=tcp:h:1,"])
def test_invalid_groups_are_refused(text: str) -> None:
    with pytest.raises(click.BadParameter):
        options.parse_group(text)


@pytest.mark.parametrize(
    ("content", "secret"),
    [
        (b"abc\r\n", "abc"),
        (b"\xef\xbb\xbfabc\n", "abc"),
        ("größe\r\n".encode("utf-16"), "größe"),
        (b" a b \n", " a b "),
        (b"abc\r\n\r\n   ", "abc"),
    ],
)
def test_a_secret_may_have_any_line_ends_and_encoding(tmp_path: Path, content: bytes, secret: str) -> None:
    """Spaces are a part of the secret."""
    file = tmp_path / "secret"
    file.write_bytes(content)
    assert options.read_secret(str(file)) == secret


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "it is empty"),
        (b"\r\n", "it is empty"),
        (b"  \n", "there are only spaces"),
        (b"\xff", "0xff is not UTF-8"),
    ],
)
def test_a_file_without_a_secret_is_refused(tmp_path: Path, content: bytes, cause: str) -> None:
    file = tmp_path / "secret"
    file.write_bytes(content)
    with pytest.raises(CommandRefused, match=f"secret holds no valid password: .*{cause}"):
        options.read_secret(str(file))


@pytest.mark.parametrize(("secret", "is_reported"), [("abc ", True), ("a bc", False)])
def test_a_failed_login_reports_a_space_around_the_secret(
    command_line: CommandLine, tmp_path: Path, secret: str, is_reported: bool
) -> None:
    assert CliRunner().invoke(cli, ["certs", "--out", str(tmp_path), "node/1"]).exit_code == 0
    (tmp_path / "secret").write_text(secret + "\n")
    command_line.answer = NotAuthorized("the user name or the password is wrong")
    words = ["--user", "bob", "--secret-file", str(tmp_path / "secret"), "--tls-ca", str(tmp_path / "ca.pem")]
    status, _, errors = command_line.run(*words, "get", "k")
    assert status == 1 and errors.startswith("twisted-kv: NotAuthorized: the user name or the password is wrong")
    assert ("begins or ends with a space" in errors) is is_reported


def test_a_home_directory_in_credentials_is_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert CliRunner().invoke(cli, ["certs", "--out", str(tmp_path), "client/web"]).exit_code == 0
    files = {"tls_ca": "~/ca.pem", "tls_cert": "~/client-web.pem", "tls_key": "~/client-web.key"}
    credentials = ConnectionOptions(**files).credentials
    assert credentials is not None and credentials.key == str(tmp_path / "client-web.key")


def test_errors_in_a_list_of_endpoints_are_reported() -> None:
    for argument, words in (
        ("7=tcp:a:1,tcp:b:1,tcp:a:1", "tcp:a:1 is listed twice"),
        ("7=tcp:a:1,", "between two commas, or after the last one, is empty"),
        ("7=tcp://a:1", "written without //, as tcp:a:1"),
    ):
        with pytest.raises(click.BadParameter, match=words):
            options.parse_group(argument)


def test_an_empty_list_of_controllers_is_no_valid_option(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CommandRefused, match="at least one controller"):
        ConnectionOptions(controllers=("",)).endpoints  # noqa: B018
