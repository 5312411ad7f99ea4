"""Starts Redis and our listeners for its clients, and runs redis-benchmark on them."""

import csv
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from benchmarks.peers.measured_system import Missing
from benchmarks.peers.redis import Redis
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import Cluster, start_kv_node
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import System, Timing
from twisted_kv.operations.admin.local_cluster import free_ports

GID = 100


@dataclass(frozen=True, kw_only=True)
class RedisSystem(System):
    """A system for clients of Redis."""

    port: int
    database: int = 0

    def wait(self) -> RedisSystem:
        """Return it when it answers. Raises Failed."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        words = ["redis-cli", "-h", "127.0.0.1", "-p", str(self.port), "SET", "ready", "yes"]
        while subprocess.run(words, capture_output=True, check=False).stdout.strip() != b"OK":
            if time.monotonic() > deadline:
                raise Failed(f"{self.title} does not answer at port {self.port}")
            time.sleep(0.1)
        return self

    def benchmark(self, options: Sequence[str], count: int) -> Timing:
        """Run redis-benchmark with so many operations. Raises Failed after any error of a command."""
        words = f"redis-benchmark -h 127.0.0.1 -p {self.port} --dbnum {self.database} --csv -n {count}"
        began = time.monotonic()
        ended = subprocess.run([*words.split(), *options], capture_output=True, text=True, check=False)
        elapsed = time.monotonic() - began
        if ended.returncode != 0:
            raise Failed(f"redis-benchmark on {self.title}: {ended.stderr.strip()}")
        *_, row = csv.DictReader(ended.stdout.splitlines())
        rate = float(row["rps"])  # 0 or infinite, by the version, if the run takes less than a millisecond
        return Timing(count, count / rate if 0 < rate < inf else elapsed, float(row["p50_latency_ms"]))


def start_redis(workspace: Workspace, about: list[str]) -> RedisSystem:
    """Start Redis, and add its version to the lines of ``about``. Raises Failed."""
    redis = Redis()
    try:
        version = redis.prepare(workspace.servers)
    except Missing as missing:
        raise Failed(str(missing)) from None
    about.append(f"{version.partition(' sha=')[0].replace('server v=', '')} runs with appendfsync always")
    redis.start(workspace.children, workspace.servers / "redis")
    return RedisSystem("Redis", ("redis",), port=int(redis.endpoints()[0].rpartition(":")[2])).wait()


def start_node(workspace: Workspace, tree: Tree) -> RedisSystem:
    """Start a kv-node. Raises Failed."""
    [port] = free_ports(1)
    name, _ = start_kv_node(workspace.children, workspace.servers, _option(port), tree=tree)
    return RedisSystem("kv-node", (name,), tree, port=port).wait()


def start_group(workspace: Workspace, tree: Tree) -> RedisSystem:
    """Start a cluster of one group, whose clients connect to its leader. Raises Failed."""
    cluster = Cluster([GID], tree=tree)
    commands = cluster.commands(workspace.servers)
    ports = dict(zip(commands, free_ports(len(commands)), strict=True))
    for name, words in commands.items():
        workspace.children.start(name, [*words, _option(ports[name])])
    cluster.join([GID])

    def at(member: str) -> RedisSystem:
        return RedisSystem("three servers", tuple(commands), tree, port=ports[member]).wait()

    at(cluster.members(GID)[0])  # it answers when there is a leader
    return at(cluster.leader(GID))


def _option(port: int) -> str:
    return f"--redis=tcp:{port}:interface=127.0.0.1"
