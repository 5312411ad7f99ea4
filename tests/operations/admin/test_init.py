"""``twisted-kv init``, from a description to a running cluster."""

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from twisted_kv.cli.commands.init import init_command
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin import server_configurations as init
from twisted_kv.operations.admin.local_cluster import free_ports, twistd
from twisted_kv.operations.admin.server_configurations import EXAMPLE, STEPS_FILE, parse_description, write_files

DOCUMENT = (Path(__file__).resolve().parents[3] / "docs" / "controllers-and-groups" / "by-hand.md").read_text()


def run_init(*arguments: str) -> tuple[int, str, str]:
    """Run ``init``; return exit status, output and errors."""
    ended = CliRunner().invoke(init_command, arguments, standalone_mode=False)
    assert ended.exception is None
    return ended.return_value, ended.stdout, ended.stderr


@pytest.fixture
def description(tmp_path: Path) -> Path:
    file = tmp_path / "cluster.toml"
    file.write_text(EXAMPLE)
    return file


def test_the_example_is_valid() -> None:
    assert run_init("--example") == (0, EXAMPLE, "")
    assert len(parse_description(tomllib.loads(EXAMPLE)).servers) == 9


@pytest.mark.slow
def test_the_document_turns_the_example_into_a_closed_cluster() -> None:
    assert "\ntwisted-kv init --example > cluster.toml\n" in DOCUMENT
    assert "`insecure = true`" in DOCUMENT and "\ninsecure = true\n" in EXAMPLE
    [options] = re.findall(r"^```toml\n(\[options\].*?)^```$", DOCUMENT, re.DOTALL | re.MULTILINE)
    closed = parse_description(tomllib.loads(EXAMPLE) | tomllib.loads(options))
    assert all(server.endpoint.startswith("tls:") for server in closed.servers)


def test_each_host_has_the_files_of_its_servers(description: Path, tmp_path: Path) -> None:
    status, output, errors = run_init(str(description), "--out", str(tmp_path / "out"))
    assert (status, errors) == (0, "")
    written = sorted(str(path.relative_to(tmp_path / "out")) for path in (tmp_path / "out").rglob("*.*"))
    kinds = ("controller", "group-100", "group-101")
    hosts = (("alpha", 1), ("beta", 2), ("gamma", 3))
    assert written == [STEPS_FILE, *(f"{host}/{kind}-{node}.toml" for host, node in hosts for kind in kinds)]
    assert output == (tmp_path / "out" / STEPS_FILE).read_text()
    for unit in ("kv-controller@controller-3", "kv-group@group-101-3"):
        assert unit in output.split("# On gamma")[1]


def test_files_are_overwritten_only_with_force(description: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    assert run_init(str(description), "--out", str(out))[0] == 0
    (out / "beta" / "controller-2.toml").write_text("mine")
    (out / "alpha" / "controller-1.toml").unlink()
    status, output, errors = run_init(str(description), "--out", str(out))
    assert (status, output) == (1, "")
    assert "--force" in errors
    assert errors.count("\n") == 1
    assert not (out / "alpha" / "controller-1.toml").exists(), "either all files are written or none"
    assert run_init(str(description), "--out", str(out), "--force")[0] == 0
    assert (out / "beta" / "controller-2.toml").read_text() != "mine"


def test_only_the_files_of_new_servers_are_written(description: Path, tmp_path: Path) -> None:
    """Those of running servers may have been changed since."""
    out = tmp_path / "out"
    assert run_init(str(description), "--out", str(out))[0] == 0
    (out / "beta" / "controller-2.toml").write_text("mine")
    (out / "alpha" / "controller-1.toml").unlink()
    assert run_init(str(description), "--out", str(out), "--only-new")[0] == 0
    assert (out / "beta" / "controller-2.toml").read_text() == "mine"
    assert (out / "alpha" / "controller-1.toml").exists()


def files_in(directory: Path) -> dict[Path, str]:
    return {path: path.read_text() for path in directory.rglob("*.*")}


def test_the_steps_for_a_new_group_concern_only_that_group(description: Path, tmp_path: Path) -> None:
    arguments = (str(description), "--out", str(tmp_path / "out"))
    assert "has no files of controllers" in run_init(*arguments, "--only-new")[2]
    assert run_init(*arguments)[0] == 0
    description.write_text(EXAMPLE + '[groups.102]\nhosts = ["beta", "gamma"]\nport = 7301\n')
    status, steps, _ = run_init(*arguments, "--only-new")
    assert status == 0 and "copy gamma/group-102-2.toml to" in steps and "join '102=" in steps
    assert [word for word in ("alpha", "group-100", "100=", "kv-controller") if word in steps] == []


@pytest.mark.parametrize(
    ("old", "new", "title"),
    [
        ('"alpha", "beta", "gamma"]\nport = 7001', '"beta", "gamma", "alpha"]\nport = 7001', "the controllers"),
        ('"gamma"]\nport = 7101', '"beta"]\nport = 7101', "group 100"),
        ('"gamma"]\nport = 7201', '"gamma", "beta"]\nport = 7201', "group 101"),
        ("port = 7201", "port = 7301", "group 101"),
        ("10.0.0.3", "10.0.0.4", "the controllers"),
    ],
)
def test_only_new_refuses_other_servers_for_a_group(description: Path, old: str, new: str, title: str) -> None:
    """Running servers would get other numbers, or be told to join again."""
    out = description.with_name("out")
    assert run_init(str(description), "--out", str(out))[0] == 0
    before = files_in(out)
    description.write_text(EXAMPLE.replace(old, new))
    status, output, errors = run_init(str(description), "--out", str(out), "--only-new")
    assert (status, output, files_in(out)) == (1, "", before)
    assert f"the servers of {title} in the description differ" in errors and "twisted-kv member" in errors


def test_a_broken_link_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "x").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(CommandRefused):
        write_files(tmp_path, {"x": "text"}, force=False)


@pytest.mark.parametrize(
    ("text", "line"),
    [("data = ", "Invalid value"), ('data = "/d"\nx = 1', "unknown key 'x'"), ("", "data is missing"), ("\xff", "")],
)
def test_an_invalid_description_is_reported_in_one_line(tmp_path: Path, text: str, line: str) -> None:
    file = tmp_path / "cluster.toml"
    file.write_bytes(text.encode("latin-1"))
    status, output, errors = run_init(str(file), "--out", str(tmp_path / "out"))
    assert (status, output, errors.count("\n")) == (1, "", 1)
    assert errors.startswith(f"twisted-kv: {file}: ")
    assert line in errors
    assert not (tmp_path / "out").exists()


def test_a_missing_file_is_reported_in_one_line(tmp_path: Path) -> None:
    status, _, errors = run_init(str(tmp_path / "none.toml"))
    assert (status, errors.count("\n")) == (1, 1)


def test_a_majority_on_one_host_is_reported_but_allowed(description: Path, tmp_path: Path) -> None:
    description.write_text(
        EXAMPLE.replace('["alpha", "beta", "gamma"]', '["alpha", "alpha", "beta"]').replace('gamma = "10.0.0.3"', "")
    )
    status, _, errors = run_init(str(description), "--out", str(tmp_path / "out"))
    assert status == 0
    assert errors.count("note: ") == errors.count("\n") == 3


class Hosts:
    """Starts servers by the commands of STEPS.txt; three addresses of loopback stand for the hosts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, command: str) -> None:
        log = (self.directory / f"{len(self.processes)}.log").open("wb")
        with log:
            process = subprocess.Popen(
                [*twistd(), *command.split()[1:]], cwd=self.directory, stdout=log, stderr=subprocess.STDOUT
            )
        self.processes.append(process)

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    made = Hosts(tmp_path)
    yield made
    made.close()


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the address 127.0.0.2 by default")
def test_the_steps_start_a_cluster(hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    controller, group = free_ports(2)
    description = tmp_path / "cluster.toml"
    description.write_text(f"""
data = "{tmp_path}/data"
hosts = {{ a = "127.0.0.1", b = "127.0.0.2", c = "127.0.0.3" }}
controllers = {{ hosts = ["a", "b", "c"], port = {controller} }}
groups.100 = {{ hosts = ["c", "b", "a"], port = {group} }}
options = {{ shards = 6 }}
""")
    monkeypatch.setattr(init, "CONFIG_DIRECTORY", str(tmp_path / "etc"))
    assert run_init(str(description), "--out", str(tmp_path / "out"))[0] == 0
    (tmp_path / "data").mkdir()
    (tmp_path / "etc").mkdir()
    steps = (tmp_path / "out" / STEPS_FILE).read_text()
    # All hosts are one machine, so the files are moved to one directory.
    for file in (tmp_path / "out").glob("*/*.toml"):
        file.rename(tmp_path / "etc" / file.name)
    commands = re.findall(r"^twistd .*$", steps, re.MULTILINE)
    assert len(commands) == 6
    for command in commands:
        hosts.start(command)
    once = steps[steps.index("export ") :]
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    ended = subprocess.run(
        ["sh", "-euc", once + "twisted-kv put k v\ntwisted-kv get k"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "6 shards" in ended.stdout
    assert ended.stdout.endswith("\nv")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_description_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    description = tmp_path / "cluster.toml"
    description.write_bytes(EXAMPLE.replace("\n", "\r\n").encode(encoding))
    assert run_init(str(description), "--out", str(tmp_path / "out"))[0] == 0


def test_a_home_directory_in_out_is_expanded(
    description: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert run_init(str(description), "--out=~/out")[0] == 0
    assert (tmp_path / "out" / STEPS_FILE).exists()


def test_a_file_that_cannot_be_replaced_stays_as_it_was(tmp_path: Path) -> None:
    """With a full disk, for example; here a character that cannot be encoded. An empty file would be left."""
    write_files(tmp_path, {"alpha/group-100-1.toml": "node = 1\n"}, force=False)
    with pytest.raises(UnicodeEncodeError):
        write_files(tmp_path, {"alpha/group-100-1.toml": "node = 2 \ud800"}, force=True)
    assert [path.name for path in (tmp_path / "alpha").iterdir()] == ["group-100-1.toml"]
    assert (tmp_path / "alpha" / "group-100-1.toml").read_text() == "node = 1\n"
