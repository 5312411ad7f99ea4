"""Tests a cluster on three hosts of which one is disconnected for a while.

Usage: ``python -m tests.operations.hosts.run``, as root.

The hosts are network namespaces (``hosts_network``). Each runs a controller and a member of two groups, with the files
that ``twisted-kv init`` writes. The host with the leader of group 100 is disconnected during writes: the others must
continue, a client on it must get an error, and after it is connected again it must catch up and replace another host.
Prints each step; exits with 1 if one fails.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

from tests.operations.hosts import hosts_network

HOSTS = ("alpha", "beta", "gamma")
TIMEOUT_SECONDS = 60.0
ROOT = Path("/run/kv")
PROGRAMS = Path(sys.executable).parent
KEYS = 300


class Failed(Exception):
    """An expected event did not happen."""


class Cluster:
    """Nine servers on three hosts.

    Attributes:
        expected: all stored keys and values.
    """

    def __init__(self, network: hosts_network.Network) -> None:
        self.network = network
        self.expected: dict[str, str] = {}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        hosts = "\n".join(f'{name} = "{address}"' for name, address in network.addresses.items())
        listed = json.dumps(list(network.addresses))
        (ROOT / "cluster.toml").write_text(f"""
data = "{ROOT}"
[hosts]
{hosts}
[controllers]
hosts = {listed}
port = 7001
[groups.100]
hosts = {listed}
port = 7101
[groups.101]
hosts = {listed}
port = 7201
[options]
insecure = true
shards = 16
""")
        self.kv("init", str(ROOT / "cluster.toml"), "--out", str(ROOT / "files"))
        self.controllers = [f"tcp:{address}:7001" for address in network.addresses.values()]
        os.environ["TWISTED_KV_CONTROLLERS"] = ",".join(self.controllers)

    def start(self) -> None:
        """Start each server on its host."""
        for file in sorted((ROOT / "files").glob("*/*.toml")):
            kind = file.name.split("-")[0]
            twistd = [str(PROGRAMS / "twistd"), "-n", "--pidfile=", f"kv-{kind}", "--config", str(file)]
            with (ROOT / f"{file.stem}.log").open("wb") as log:
                command = hosts_network.command_on(file.parent.name, twistd)
                self.servers[file.stem] = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)

    def stop(self) -> None:
        """Send SIGTERM to all servers; each must end in time."""
        for server in self.servers.values():
            server.terminate()
        for name, server in self.servers.items():
            try:
                server.wait(timeout=15)
            except subprocess.TimeoutExpired:
                raise Failed(f"{name} has not ended within 15 s of SIGTERM") from None

    def kv(self, *arguments: str, host: str | None = None, stdin: str = "", status: int = 0) -> str:
        """Run ``twisted-kv`` outside or on a host; return its output. It must end with this status."""
        command = [sys.executable, "-m", "twisted_kv.cli", *arguments]
        if host is not None:
            command = hosts_network.command_on(host, command)
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=90)
        if result.returncode != status:
            raise Failed(f"twisted-kv {' '.join(arguments)} ended with {result.returncode}: {result.stderr.strip()}")
        return result.stdout

    def write(self, title: str) -> None:
        """Put new keys whose names start with a title."""
        values = {f"{title} {number}": f"{title} {number * number}" for number in range(KEYS)}
        lines = [json.dumps({"key": key, "value": value}) for key, value in values.items()]
        self.kv("--timeout", "30", "load", "-", stdin="\n".join(lines) + "\n")
        self.expected |= values

    def check(self) -> None:
        """Read all keys and compare them."""
        found = dict(map(_key_and_value, self.kv("--timeout", "30", "dump").splitlines()))
        if found != self.expected:
            raise Failed(f"{len(found)} keys were read, {len(self.expected)} were put")

    def status(self) -> dict[str, Any]:
        """Return the output of ``status``."""
        found: dict[str, Any] = json.loads(self.kv("--timeout", "3", "--json", "status"))
        return found

    def members(self) -> dict[str, list[dict[str, Any]]]:
        """Return gid, or "controller" → status of the members that answer."""
        status = self.status()
        return {"controller": status["controller"], **status["groups"]}

    def leader_host(self, gid: int) -> str:
        """Return the host with the leader of a group."""
        [leader] = [member["node"] for member in self.members()[str(gid)] if member["role"] == "leader"]
        return HOSTS[leader - 1]


def in_sync(members: dict[str, list[dict[str, Any]]]) -> bool:
    """Return whether all nine servers answer, and the members of each group have applied the same entry."""
    return all(
        len(group) == len(HOSTS)
        and len({(member["applied"], member["term"], member["leader"]) for member in group}) == 1
        for group in members.values()
    )


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    """Wait for a condition."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"not within {TIMEOUT_SECONDS:g} s: {description}")
        time.sleep(0.2)


@contextmanager
def step(text: str) -> Iterator[None]:
    """Print a step and its duration."""
    started = time.monotonic()
    yield
    print_line(f"{time.monotonic() - started:6.1f} s  {text}")


def scenario(cluster: Cluster) -> None:
    """Run all steps."""
    with step("start nine servers on three hosts, and join both groups"):
        cluster.start()
        endpoints = [
            ",".join(endpoint.replace("7001", port) for endpoint in cluster.controllers) for port in ("7101", "7201")
        ]
        cluster.kv("--timeout", "60", "join", f"100={endpoints[0]}", f"101={endpoints[1]}")
        cluster.write("before")
        cluster.check()
    isolated = cluster.leader_host(100)
    with step(f"disconnect {isolated}, which leads group 100: the others accept writes and return all keys"):
        cluster.network.disconnect(isolated)
        cluster.write("meanwhile")
        cluster.check()
    with step(f"a client on {isolated} gets an error"):
        own = f"tcp:{cluster.network.addresses[isolated]}:7001"
        cluster.kv("-c", own, "--timeout", "2", "get", "before 1", host=isolated, status=4)
        missing = [name for name, group in cluster.members().items() if len(group) != len(HOSTS) - 1]
        if missing:
            raise Failed(f"status does not show exactly the members of two hosts: {missing}")
    with step(f"connect {isolated}: it catches up"):
        cluster.network.connect(isolated)
        wait_until(f"the members of {isolated} catch up", lambda: in_sync(cluster.members()))
    other = next(name for name in HOSTS if name != isolated)
    with step(f"disconnect {other}: {isolated} is needed for every write"):
        cluster.network.disconnect(other)
        cluster.write("afterwards")
        cluster.check()
        cluster.network.connect(other)
        wait_until(f"the members of {other} catch up", lambda: in_sync(cluster.members()))
    with step("stop all servers with SIGTERM"):
        cluster.stop()


def main() -> int:
    """Run the test; return 1 if it fails."""
    reason = None if os.environ.get(hosts_network.INSIDE) else hosts_network.missing_requirement()
    if reason is not None:
        print_line(f"this test cannot run here: {reason}", sys.stderr)
        return 1
    hosts_network.enter()
    cluster = Cluster(hosts_network.Network(HOSTS))
    try:
        scenario(cluster)
    except (Failed, subprocess.TimeoutExpired) as error:
        print_line(f"failed: {error}", sys.stderr)
        for log in sorted(ROOT.glob("*.log")):
            print_line(f"-- {log.name}\n{log.read_text()[-2000:]}", sys.stderr)
        return 1
    print_line(f"all {len(cluster.expected)} keys were read after each step")
    return 0


def print_line(line: str, stream: TextIO = sys.stdout) -> None:
    """Print a line at once."""
    stream.write(line + "\n")
    stream.flush()


def _key_and_value(line: str) -> tuple[str, str]:
    read = json.loads(line)
    return read["key"], read["value"]


if __name__ == "__main__":
    raise SystemExit(main())
