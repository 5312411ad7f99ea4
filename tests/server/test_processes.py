"""Real twistd processes."""

import json
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.real_processes import Ended, run_kv, server_command, start_error
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

pytestmark = pytest.mark.process

TIMEOUT_SECONDS = 120.0


def kv(endpoint: str, *arguments: str, input: str | None = None) -> Ended:
    return run_kv("-c", endpoint, "--timeout", 60, *arguments, input=input)


class Env:
    """Starts twistd in a temporary directory, and kills its processes at the end."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            server_command(*arguments),
            cwd=self.directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.processes.append(process)
        return process

    def node(self, *arguments: str) -> tuple[subprocess.Popen[str], str]:
        """Start a kv-node on a free port; return it with its endpoint, once it answers."""
        port = free_ports(1)[0]
        process = self.start("kv-node", "--data", "d", "--listen", f"tcp:{port}:interface=127.0.0.1", *arguments)
        endpoint = f"tcp:127.0.0.1:{port}"
        assert kv(endpoint, "query", "--timeout", "60")[0] == 0
        return process, endpoint

    def close(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.kill()
            process.communicate()


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Env]:
    made = Env(tmp_path)
    yield made
    made.close()


CONTROLLER = ("kv-controller", "--node", "1", "--data", "d", "--peer", "1=tcp:127.0.0.1:1")
LOOPBACK = ("--listen", "tcp:0:interface=127.0.0.1")


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ((*CONTROLLER, "--listen", "tcp:0"), "--insecure"),
        ((*CONTROLLER, *LOOPBACK, "--consensus", "zab"), "zab"),
        ((*CONTROLLER, *LOOPBACK, "--peer", "2=nonsense"), "--peer"),
        (("kv-node", "--data", "d", "--config", "none.toml"), "none.toml"),
        (("kv-node", "--data", "/dev/null/d", *LOOPBACK), "/dev/null"),
        (("kv-group", *CONTROLLER[1:], *LOOPBACK, "--gid", "1"), "--controller is missing"),
    ],
    ids=["beyond loopback", "consensus", "endpoint", "config", "directory", "missing"],
)
def test_a_bad_start_is_one_line_and_status_1(env: Env, arguments: tuple[str, ...], line: str) -> None:
    output = start_error(env.directory, *arguments)
    assert output.startswith(f"{arguments[0]}: ")
    assert line in output


def test_a_port_in_use_is_one_line(env: Env) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        listen = f"tcp:{taken.getsockname()[1]}:interface=127.0.0.1"
        assert "cannot listen on" in start_error(env.directory, "kv-node", "--data", "d", "--listen", listen)
    assert not (env.directory / "d").exists()


@pytest.mark.long
def test_a_server_stops_when_its_directory_is_deleted(env: Env) -> None:
    """A restart would not find what it acknowledges from then on."""
    process, endpoint = env.node()
    assert kv(endpoint, "put", "k", "v") == (0, "", "")
    shutil.rmtree(env.directory / "d")
    _, output = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == 1
    assert output.count("\n") == 1 and "was deleted while this server ran" in output


def test_a_daemon_reports_a_failed_start_to_the_shell(env: Env) -> None:
    """twistd reports errors of a start through a pipe; nothing is opened before the fork."""
    data = env.directory / ("folder" * 10) / "d"
    data.parent.mkdir()
    data.write_text("not a directory")
    command = [*twistd(), "--pidfile=d.pid", "--logfile=d.log", "kv-node", "--data", str(data), *LOOPBACK]
    ended = subprocess.run(
        command, cwd=env.directory, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    assert ended.returncode == 1
    assert "StartFailed: kv-node: .../d: File exists" in ended.stderr
    assert "Traceback" not in ended.stderr
    # The daemon deletes its pid file after it has reported the error.
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (env.directory / "d.pid").exists():
        assert time.monotonic() < deadline


@pytest.mark.long
def test_a_node_is_killed_restarted_and_stopped(env: Env) -> None:
    """SIGKILL loses nothing, and a new port is put into the configuration."""
    process, endpoint = env.node()
    assert kv(endpoint, "put", "k", "v") == (0, "", "")
    second = start_error(env.directory, "kv-node", "--data", "d", *LOOPBACK)
    assert "in use" in second
    process.kill()
    process.communicate()

    process, endpoint = env.node()
    assert kv(endpoint, "get", "k", "--timeout", "60") == (0, "v", "")
    status, output, _ = kv(endpoint, "query", "--json")
    configuration = json.loads(output)
    assert (status, configuration["num"], configuration["groups"]) == (0, 2, {"1": [endpoint]})

    process.send_signal(signal.SIGTERM)
    logged, output = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == -signal.SIGTERM
    # test_twistd_service tests the time limit.
    assert "The stop was not clean" not in logged
    assert output == ""


@pytest.mark.quick
def test_a_script_without_this_package(env: Env) -> None:
    """Plain Perspective Broker against any server; errors are pb.RemoteError with the documented names."""
    _, endpoint = env.node()
    script = f"""
from twisted.internet import endpoints, reactor, task
from twisted.spread import pb

async def main(reactor):
    factory = pb.PBClientFactory()
    await endpoints.clientFromString(reactor, "{endpoint}").connect(factory)
    root = await factory.getRootObject()
    print(await root.callRemote("put", "k", "v"))
    print(await root.callRemote("append", "k", "w"))
    print(await root.callRemote("get", "k"))
    print(await root.callRemote("put_hash", "k", "x"))
    print(await root.callRemote("delete", "k"), await root.callRemote("delete", "k"))
    print(repr(await root.callRemote("get", "k")))
    print(sorted(await root.callRemote("query", -1)))
    print(sorted(await root.callRemote("status")))
    for call in (("get", 3), ("get",), ("move", 0, 99), ("move", 999, 1), ("join", {{1: ["tcp:x:1"]}})):
        try:
            await root.callRemote(*call)
        except pb.RemoteError as error:
            print(error.remoteType.decode().removeprefix("twisted_kv.errors."), str(error).rpartition("; ")[2])

task.react(lambda reactor: __import__("twisted.internet.defer").internet.defer.ensureDeferred(main(reactor)))
"""
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    assert ended.stderr == ""
    assert ended.stdout.splitlines() == [
        "None",
        "None",
        "vw",
        "vw",
        "True False",
        "''",
        "['groups', 'num', 'shards']",
        "['controller', 'group']",
        "WrongType final",
        "BadRequest final",
        "NoSuchGroup final",
        "NoSuchShard final",
        "GroupExists final",
    ]


@pytest.mark.long
def test_the_command_line_against_a_node(env: Env) -> None:
    """Exit statuses and output."""
    _, endpoint = env.node("--value-bytes-max", "1000")
    assert kv(endpoint, "get", "k") == (0, "\n", "")
    assert kv(endpoint, "get", "k", "--exists")[:2] == (1, "")
    assert kv(endpoint, "put", "k", "-", input=" text \n") == (0, "", "")
    assert kv(endpoint, "get", "k") == (0, " text \n", "")
    assert kv(endpoint, "get", "k", "--json")[1] == '{"key": "k", "exists": true, "value": " text \\n"}\n'
    assert kv(endpoint, "puthash", "k", "x") == (0, " text \n", "")
    assert kv(endpoint, "delete", "k")[0] == 0
    assert kv(endpoint, "delete", "k")[0] == 1
    status, out, output = kv(endpoint, "put", "k", "v" * 1001)
    assert (status, out) == (1, "")
    assert output.startswith("twisted-kv: ValueTooLarge: ")
    assert output.count("\n") == 1
    assert kv(endpoint, "move", "0", "99")[0] == 1
    assert kv(endpoint, "leave", "99")[0] == 0
    assert kv(endpoint, "query", "-1")[0] == 0
    assert kv(endpoint, "query", "0")[1].startswith("configuration 0: 128 shards")
    assert kv(endpoint, "join", f"5={endpoint}", "--timeout", "1")[0] == 1
    assert kv("tcp:127.0.0.1:1", "get", "k", "--timeout", "0.5")[0] == 4


@pytest.mark.long
def test_load_dump_and_bench(env: Env) -> None:
    _, endpoint = env.node()
    lines = "".join(json.dumps({"key": f"k{number}", "value": "é" * number}) + "\n" for number in range(500))
    lines += '{"key": "raw", "value_base64": "/wA="}\n'
    assert kv(endpoint, "load", "-", input=lines) == (0, "501 keys loaded\n", "")
    status, out, _ = kv(endpoint, "dump")
    assert status == 0
    assert sorted(map(_fields, out.splitlines())) == sorted(map(_fields, lines.splitlines()))
    status, out, _ = kv(
        endpoint, "bench", "--seconds", "0.5", "--clients", "4", "--mix", "90/10", "--connections", "2", "--json"
    )
    found = json.loads(out)
    assert status == 0
    assert found["operations"] > 0
    assert found.keys() >= {"ops_per_second", "p50_ms", "p99_ms"}
    assert kv(endpoint, "dump")[1].count("\n") == 501


@pytest.mark.long
def test_inspect_reads_the_files_of_a_running_node(env: Env) -> None:
    process, endpoint = env.node()
    assert kv(endpoint, "put", "k", "v")[0] == 0
    status, out, _ = kv(endpoint, "inspect", str(env.directory / "d"), "--json")
    controller, group = map(json.loads, out.splitlines())
    assert status == 0
    assert controller["identity"]["kind"] == "controller"
    assert group["log"]["entries"] > 0
    assert process.poll() is None


def _fields(line: str) -> tuple[Any, ...]:
    return tuple(sorted(json.loads(line).items()))
