"""Runs the test suites of Redis and of its clients against a cluster of processes, while leaders are killed.

    python -m tests.listeners.redis.run_redis_suites                 all suites in Python; they are downloaded with pip
    python -m tests.listeners.redis.run_redis_suites redis-py        one of them
    python -m tests.listeners.redis.run_redis_suites --source DIR    also Redis' own, from the 7.0 source; needs tclsh
    python -m tests.listeners.redis.run_redis_suites --original      against redis-server from PATH, which is not killed

The cluster has three controllers and two groups of three; the suites use the listener of a controller. A test may fail
only if it sends a command that is refused, or is listed in DIFFERENT. Many tests count on answers within milliseconds,
so after any other failure the test runs again without kills, and must pass then.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from xml.etree import ElementTree

from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.internet.task import deferLater, react
from twisted.internet.threads import deferToThread

from tests.listeners.redis.resp_client import SocketClient
from tests.support.local_groups import LocalGroups
from twisted_kv import ControllerClerk
from twisted_kv.operations.admin.local_cluster import Child, free_ports
from twisted_kv.operations.cluster_status.query import member_status, query_all
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.transport.network import PBNetwork

HERE = Path(__file__).resolve().parent
GIDS = (100, 101)
SIZE = 3
DATABASE = 9
START_SECONDS = 120.0
SUITE_SECONDS = 2400.0
FIRST_KILL_SECONDS = 1.0
"""After the first command of a suite."""
DEAD_SECONDS = 5.0
ALIVE_SECONDS = 15.0

REFUSED = re.compile(r"unknown (sub)?command|not allowed inside a transaction")
DIFFERENT = {
    "settings of Redis": "test_config_get|test_slowlog_",
    "the number of commands": "test_command(_count)?$",
    "a value above 2 MiB": "test_large_responses|Very big payload",
    "a write must take less than 0.1 s": "test_interrupted_command",
    "the order of the fields in a small hash": "Hash ziplist of various encodings",
    "the format of Redis' own DUMP": "Loading from legacy",
    "the internal nodes of a stream": "XDEL fuzz test|XTRIM with MAXLEN option basic|(XADD|XTRIM) with LIMIT",
    "a listener also serves clients of Redis Cluster, so it accepts READONLY": "test_readonly_invalid_cluster_state$",
    "the lag of a later Redis; Redis 7.0 gives the same lag as here": "test_xgroup_create_entriesread$",
}
"""Reason → pattern for the names of the tests that can fail because of it."""
PARTS = (
    {"type/zset": 270, "multi": 24},
    {"type/hash": 70, "type/set": 94, "expire": 56, "protocol": 19, "type/stream-cgroups": 46},
    {"type/list": 219, "type/string": 70, "type/stream": 54, "type/incr": 23},
    {"scan": 17, "keyspace": 33, "scripting": 92, "pubsub": 15},
)
"""Unit of Redis' own suite → the number of its tests that pass here. Each part takes up to ten minutes."""
SKIPPED = "/script timeout|OOM|use-memory|queueing commands #2|Blocking commands|^MULTI with "
"""Tests of Redis that send refused commands, and would then leave their connection in MULTI for all later tests."""
IGNORE_ENCODINGS = """
    if {[regexp {^config (get|set) (save|(hash|list|set|zset|stream|hll)-\\S+)} $args -> verb name]} {
        return [expr {$verb eq "set" ? "OK" : [list $name 128]}]
    }
    if {[string match "memory usage *" $args]} {return 1}
"""

Results = dict[str, str | None]
"""Test → None if it has passed, else its failure."""


class Suite(NamedTuple):
    """A suite for pytest.

    Attributes:
        passed_min: so many tests pass here.
        source: the package whose source has the tests, if they are not installed.
    """

    passed_min: int
    packages: tuple[str, ...]
    arguments: tuple[str, ...]
    source: str = ""


SUITES = {
    "redis-py": Suite(
        464,
        (),
        (
            *[f"tests/test_{name}.py" for name in ("commands", "pipeline", "lock", "encoding")],
            *["--redis-url={url}", "--redis-mod-url={url}", "--redis-ssl-url={url}", "--capture=fd"],
            *["-m", "not onlycluster and not redismod and not ssl and not replica"],
        ),
        "redis==8.1.0",
    ),
    "dogpile.cache": Suite(
        73, ("dogpile.cache==1.5.0",), ("tests/cache/test_redis_backend.py",), "dogpile_cache==1.5.0"
    ),
    "tooz": Suite(
        35,
        ("tooz[redis,etcd3gw,memcached,ipc]==9.1.0", "testtools", "fixtures", "ddt"),
        ("--pyargs", "tooz.tests.test_coordination"),
    ),
    "libraries": Suite(
        6, ("limits==5.8.0", "django-redis==7.0.0", "flask-session==0.8.0"), (str(HERE / "libraries" / "in_use.py"),)
    ),
}
OWN = "runtest"


class Cluster(LocalGroups):
    """A cluster whose first controller has the option --redis."""

    def __init__(self, reactor: Any, directory: Path, port: int) -> None:
        super().__init__(reactor, directory)
        self.reactor = reactor
        self.port = port
        self.kills = 0

    def spawn(self, child: Child) -> None:
        if child.name == "controller-1":
            child.arguments = [*child.arguments, "--redis", f"tcp:{self.port}:interface=127.0.0.1"]
        super().spawn(child)

    async def start(self) -> None:
        """Start all servers, and join the groups."""
        self.start_controllers(SIZE)
        for gid in GIDS:
            self.start_group(gid, SIZE)
        admin = ControllerClerk(self.controller_endpoints, self.reactor)
        shards = (await admin.join({gid: self.endpoints(gid) for gid in GIDS}, timeout=START_SECONDS)).shards
        await admin.close()
        self._owner = shards[shard_of(f"{{redis:{DATABASE}}}", len(shards))]

    async def kill_leaders(self) -> None:
        """Kill the leader of the group with DATABASE, which has half of database 0 too, again and again."""
        before = await deferToThread(count_connections, self.port)
        # Until somebody else has connected.
        while await deferToThread(count_connections, self.port) == (before := before + 1):
            await deferLater(self.reactor, 0.2)
        await deferLater(self.reactor, FIRST_KILL_SECONDS)
        while True:
            await self.kill_leader(self._owner, DEAD_SECONDS)
            await deferLater(self.reactor, ALIVE_SECONDS)

    async def kill_leader(self, gid: int, dead_seconds: float) -> None:
        """Kill the leader of a group, and start it again."""
        leader = await self._find_leader(gid)
        leader.kill(signal.SIGKILL)
        self.kills += 1
        try:
            await deferLater(self.reactor, dead_seconds)
        finally:
            await leader.gone()
            self.spawn(leader)

    async def _find_leader(self, gid: int) -> Child:
        network, members = PBNetwork(self.reactor), {child.endpoint: child for child in self.groups[gid]}
        try:
            while True:
                answers = await query_all(network, [*members], "status")
                roles = {member_status(each, "group")["role"]: at for at, each in answers.items() if type(each) is dict}
                # Not before the last one is back, which a slow machine delays.
                if "leader" in roles and all(type(each) is dict for each in answers.values()):
                    return members[roles["leader"]]
                await deferLater(self.reactor, 0.2)
        finally:
            await network.close()


class Original:
    """redis-server in place of the cluster."""

    kills = 0

    def __init__(self, reactor: Any, directory: Path, port: int) -> None:
        self._command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
        for name in ("REPLICAOF", "SLAVEOF", "MIGRATE"):  # it must connect to nothing
            self._command += ["--rename-command", name, ""]

    async def start(self) -> None:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL)

    async def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    async def kill_leaders(self) -> None:
        pass


def count_connections(port: int) -> int:
    client = SocketClient(port)
    try:
        return int(client.ask("INFO", "stats").partition(b"total_connections_received:")[2].split()[0])
    finally:
        client.close()


def flush(port: int) -> None:
    """Delete all keys, as soon as all groups serve."""
    client, deadline = SocketClient(port), time.monotonic() + START_SECONDS
    while (reply := client.ask("FLUSHALL")) != "OK":
        assert time.monotonic() < deadline, reply
    client.close()


def install(directory: Path, suites: Sequence[Suite]) -> None:
    """Install the suites in a virtual environment, and unpack their sources."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    pip = [sys.executable, "-m", "pip", "-q", "--python", directory / "venv" / "bin" / "python"]
    packages = ["redis==8.1.0", "pytest>=9,<10", "pytest-timeout", "pytest-asyncio"]
    subprocess.run([*pip, "install", *packages, *[name for suite in suites for name in suite.packages]], check=True)
    for source in [suite.source for suite in suites if suite.source and not folder_of(directory, suite).exists()]:
        download = ["download", "--no-deps", "--no-binary", source.partition("=")[0], "-d", directory, source]
        subprocess.run([*pip, *download], check=True)
        subprocess.run(["tar", "-xf", f"{source.replace('==', '-')}.tar.gz"], cwd=directory, check=True)


def folder_of(directory: Path, suite: Suite) -> Path:
    return directory / suite.source.replace("==", "-")


def run_pytest(directory: Path, suite: Suite, port: int, names: Collection[str]) -> Results:
    url, report_file = f"redis://127.0.0.1:{port}/{DATABASE}?socket_timeout=120", directory / f"{port}.xml"
    # Options for the tests of this project mean nothing to them.
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_ADDOPTS"}
    environment |= {"PYTHONPATH": str(HERE / "libraries"), "REDIS_PORT": str(port), "DOGPILE_REDIS_PORT": str(port)}
    environment["TOOZ_TEST_URL"] = f"redis://127.0.0.1:{port}?db={DATABASE}"
    command = [directory / "venv" / "bin" / "python", "-m", "pytest", "-ponly_this_port", "-pno:cacheprovider"]
    command += ["-k", " or ".join([re.split(r"[.\[]", name)[1] for name in names])]
    command += ["--timeout=120", "--tb=native", f"--junitxml={report_file}"]
    command += [word.format(url=url) for word in suite.arguments]
    if not suite.source:
        command += ["--noconftest", "-c", os.devnull]
    report_file.unlink(missing_ok=True)
    ended = subprocess.run(
        command, cwd=folder_of(directory, suite), env=environment, capture_output=True, text=True, timeout=SUITE_SECONDS
    )
    assert ended.returncode in (0, 1), ended.stdout + ended.stderr
    results: Results = {}
    for case in ElementTree.parse(report_file).iter("testcase"):
        if case.find("skipped") is None:
            name = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
            failures = [part.text or "" for part in case if part.tag in ("failure", "error")]
            results[name] = "\n".join([results.get(name) or "", *failures]).strip() or None
    return results


def adapt_own(source: Path, copy: Path) -> None:
    """Copy Redis' tests. Their commands on internal encodings never reach the server; scripts run only by EVAL."""
    shutil.copytree(source / "tests", copy / "tests")
    shutil.copy(source / "runtest", copy)
    for name, old, new in (
        ("test_helper.tcl", "proc r {args} {\n", f"proc r {{args}} {{\n{IGNORE_ENCODINGS}"),
        ("unit/scripting.tcl", "foreach is_eval {0 1}", "foreach is_eval {1}"),
    ):
        text = (copy / "tests" / name).read_text()
        assert old in text, name
        (copy / "tests" / name).write_text(text.replace(old, new))


def run_own(source: Path, port: int, units: Sequence[str], skipped: Sequence[str]) -> Results:
    # It listens on the port that is 32 below its base.
    command = f"./runtest --host 127.0.0.1 --port {port} --baseport {free_ports(1)[0] + 32} --clients 1 --durable"
    command += " --singledb --ignore-encoding --ignore-digest" + "".join([f" --single unit/{unit}" for unit in units])
    words = [*command.split(), "--tags", "-needs:repl -needs:debug -slow"]
    words += [word for pattern in skipped for word in ("--skiptest", pattern)]
    environment = {**os.environ, "TERM": "dumb"}
    with tempfile.TemporaryDirectory(prefix="twisted-kv-runtest-") as copy:
        adapt_own(source, Path(copy))
        ended = subprocess.run(
            words, cwd=copy, env=environment, capture_output=True, text=True, errors="replace", timeout=SUITE_SECONDS
        )
    text, end, _ = ended.stdout.partition("The End")
    assert end, ended.stdout[-3000:] + ended.stderr
    results: Results = {}
    for outcome, name, rest in re.findall(r"^\[(ok|err)\]: (.*?)(?: \(\d+ ms\))?\n((?:(?!\[).*\n)*)", text, re.M):
        name, _, file = name.partition(" in tests/")
        while name in results:
            name += "'"
        results[name] = None if outcome == "ok" else f"{file}\n{rest}"
    return results


def unexpected(results: Results) -> dict[str, str]:
    """Return the failures for which there is no known reason."""
    return {
        name: failure
        for name, failure in results.items()
        if failure and not REFUSED.search(failure) and not re.search("|".join(DIFFERENT.values()), name)
    }


def report(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


async def check(servers: Cluster | Original, name: str, port: int, directory: Path, options: Any) -> bool:
    """Run a suite; print its result, and return whether it is the expected one."""
    parts = PARTS if options.seed is None else [Random(options.seed).choice(PARTS)]
    units = {unit: count for part in parts for unit, count in part.items()}

    def run(failed: dict[str, str]) -> Results:
        """Run all tests, or at least those that have failed."""
        if name != OWN:
            return run_pytest(directory, SUITES[name], port, failed)
        again = [unit for unit in units if any(text.startswith(f"unit/{unit}.") for text in failed.values())]
        return run_own(options.source, port, again or [*units], [SKIPPED] if isinstance(servers, Cluster) else [])

    await deferToThread(flush, port)
    began, kills = time.monotonic(), servers.kills
    killing = ensureDeferred(servers.kill_leaders())
    try:
        results = await deferToThread(run, {})
    finally:
        killing.cancel()
        await killing.addErrback(lambda failure: failure.trap(CancelledError))
    failed, kills = unexpected(results), servers.kills - kills
    if isinstance(servers, Cluster) and failed:
        report(f"{name}: again without kills, because of {', '.join(failed)}")
        await deferToThread(flush, port)
        again = await deferToThread(run, failed)
        results |= {test: again.get(test, failed[test]) for test in failed}
        failed = unexpected(results)
    passed = [*results.values()].count(None)
    facts = f"{passed} of {len(results)} passed, {kills} kills, {time.monotonic() - began:.0f} s"
    if isinstance(servers, Original):
        report(f"{name}: {facts}; failed: {', '.join([test for test in results if results[test]])}")
        return True
    for test, failure in failed.items():
        report(f"── {test}\n{failure[-1000:]}")
    is_expected = (
        not failed and kills > 0 and passed >= (sum(units.values()) if name == OWN else SUITES[name].passed_min)
    )
    report(f"{name}: {'ok' if is_expected else 'FAILED'}: {facts}")
    return is_expected


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help=f"of {', '.join(SUITES)}, {OWN} (default: all)")
    parser.add_argument("--suites", type=Path, help="directory for the downloaded suites (default: a temporary one)")
    parser.add_argument("--source", type=Path, help="source of Redis, with its program runtest")
    parser.add_argument("--seed", type=int, help=f"run only the part of {OWN} that this seed selects")
    parser.add_argument("--original", action="store_true", help="run the suites against Redis")
    options = parser.parse_args()
    names = options.names or [*SUITES, *([OWN] if options.source else [])]

    async def run(reactor: Any) -> None:
        with tempfile.TemporaryDirectory(prefix="twisted-kv-suites-") as folder:
            directory = (options.suites or Path(folder)).resolve()
            directory.mkdir(exist_ok=True)
            install(directory, [SUITES[name] for name in names if name != OWN])
            [port] = free_ports(1)
            servers = (Original if options.original else Cluster)(reactor, Path(folder), port)
            try:
                await servers.start()
                passed = [await check(servers, name, port, directory, options) for name in names]
            finally:
                await servers.stop()
        if not all(passed):
            raise SystemExit(1)

    react(lambda reactor: ensureDeferred(run(reactor)))


if __name__ == "__main__":
    main()
