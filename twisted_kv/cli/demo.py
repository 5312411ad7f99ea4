"""The demo: grows a cluster of hosts on loopback, kills one of them, and reads every acknowledged value back.

The values are texts that ship with Python.
"""

import secrets
import shutil
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final
lazy from pydoc_data.topics import topics

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.local_cluster import MIXED, Child, LocalCluster
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.host_directory import HostDirectory, InitRequest
from twisted_kv.operations.hosts.messages import REPLACE_SECONDS_MIN, HostSummary, Overview
from twisted_kv.operations.hosts.tokens import VALID_SECONDS_DEFAULT
from twisted_kv.state_machine.hosts import PlacementSettings
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport.network import PBNetwork

HOSTS_MIN: Final = 3
PLACES = ("--servers", "2")
PARAGRAPH_CHARACTERS_MIN: Final = 200
STEP_SECONDS_MAX: Final = 180.0
POLL_SECONDS: Final = 0.2
WRITE_PAUSE_SECONDS: Final = 0.02
CALLS_IN_FLIGHT_MAX: Final = 256


async def demo(
    reactor: Any,
    make_clerk: Callable[[list[str]], Any],
    make_admin: Callable[[list[str]], Any],
    write_line: Callable[[str], None],
    bar: Callable[[str, int], Any],
    keep: bool,
    consensus: str = "raft",
    replicas: int = 3,
) -> None:
    """Run the demo in a new directory, and stop all processes at the end.

    The directory is then deleted, unless the demo failed, in which case its logs show why.

    Args:
        keep: leave the cluster running until this is cancelled.
        consensus: "raft", "paxos", or "mixed": Raft for the controllers and the first group, Paxos for the others.
        replicas: the number of servers per group.
    Raises:
        CommandRefused: a value was not read back, or the cluster did not work as expected.
    """
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="twisted-kv-demo-"))
    cluster = LocalCluster(reactor, directory)
    network = PBNetwork(reactor)
    keep_logs = True
    try:
        tour = Demo(reactor, cluster, network, make_clerk, make_admin, write_line, bar, replicas, consensus)
        try:
            await tour.run(python_texts())
        except KVError as error:
            raise CommandRefused(f"{type(error).__name__}: {error.text}; the logs are in {directory}") from error
        keep_logs = False
        write_line(f"every value was read back; the demo took {time.monotonic() - began:.1f} s")
        if keep:
            write_line("the cluster runs until Ctrl-C; to use it in another terminal:")
            endpoints = ",".join([host.endpoint for host in cluster.hosts if host.running])
            write_line(f"    export TWISTED_KV_CONTROLLERS={endpoints}")
            write_line("    twisted-kv host list")
            await Deferred()
    except CancelledError, BrokenPipeError:
        keep_logs = False
        raise
    finally:
        await network.close()
        await cluster.stop()
        # An interrupted demo has no logs worth keeping.
        if not keep_logs:
            shutil.rmtree(directory, ignore_errors=True)


def python_texts() -> dict[str, str]:
    """Return several hundred paragraphs of the reference that ``help()`` shows, by topic and number."""
    return {
        f"python/{topic}/{number}": paragraph
        for topic, text in sorted(topics.items())
        for number, paragraph in enumerate(text.split("\n\n"))
        if len(paragraph) >= PARAGRAPH_CHARACTERS_MIN
    }


class Demo:
    """One run of the demo.

    Args:
        network: sends the requests about hosts.
        make_clerk, make_admin: create a Clerk and a ControllerClerk for the endpoints of hosts.
        write_line: writes a line.
        bar: a context manager that shows progress, called with title and total.
        replicas: the number of servers per group.
    """

    def __init__(
        self,
        reactor: Any,
        cluster: LocalCluster,
        network: Any,
        make_clerk: Callable[[list[str]], Any],
        make_admin: Callable[[list[str]], Any],
        write_line: Callable[[str], None],
        bar: Callable[[str, int], Any],
        replicas: int = 3,
        consensus: str = "raft",
    ) -> None:
        self._replicas = replicas
        self._consensus = consensus
        self._reactor = reactor
        self._cluster = cluster
        self._network = network
        self._write_line = write_line
        self._bar = bar
        self._make_clerk = make_clerk
        self._make_admin = make_admin
        self._written: dict[str, str] = {}

    async def run(self, texts: Mapping[str, str]) -> None:
        """Run all steps.

        Raises:
            CommandRefused: a value was not read back, or the cluster did not work as expected.
        """
        await self._run_step("starting one host, and founding a cluster on it", self._found())
        first = [self._cluster.hosts[0].endpoint]
        clerk, controllers = self._make_clerk(first), self._make_admin(first)
        admin = HostAdmin(controllers, self._network, self._reactor, STEP_SECONDS_MAX)
        further = max(HOSTS_MIN, self._replicas) - 1
        try:
            await self._run_step(f"loading {len(texts)} texts that ship with Python", self._load(clerk, texts))
            title = f"starting {further} more hosts, each by one command with a token"
            await self._run_step(title, self._write_during(clerk, self._grow(admin, further)))
            title = "killing a host with all its servers (SIGKILL)"
            await self._run_step(title, self._write_during(clerk, self._kill(admin, clerk)))
            title = f"starting a new host; the cluster replaces a host that is silent for {REPLACE_SECONDS_MIN} s"
            await self._run_step(title, self._write_during(clerk, self._grow(admin, 1)))
            await self._run_step("reading everything back", self._read_back(clerk))
        finally:
            await clerk.close()
            await controllers.close()

    async def _run_step(self, title: str, work: Any) -> None:
        self._write_line(f"{title} …")
        began = time.monotonic()
        result = await work
        self._write_line(f"    {result} ({time.monotonic() - began:.2f} s)")

    # ── the steps ──────────────────────────────────────────────────────────────────────────────────

    async def _found(self) -> str:
        """Start the first host and found the cluster, as ``twisted-kv host init`` does."""
        if self._consensus == MIXED:
            # All of a cluster's new groups use one algorithm, but an adopted kv-node keeps its own.
            node = self._cluster.start_node("host-1")
            await self._wait_until_serving(node)
            node.kill(signal.SIGTERM)
            await node.gone()
        consensus = "paxos" if self._consensus == MIXED else self._consensus
        settings = PlacementSettings(replicas=self._replicas, replace_seconds=REPLACE_SECONDS_MIN, consensus=consensus)
        directory = HostDirectory(self._cluster.directory / "host-1")
        directory.path.mkdir(mode=0o700, exist_ok=True)
        directory.request_init(InitRequest(settings, "demo"))
        host = self._cluster.start_host(*PLACES)
        await self._wait_until_serving(host)
        return f"{host.name} serves at {host.endpoint}"

    async def _wait_until_serving(self, child: Child) -> None:
        clerk = self._make_clerk([child.endpoint])
        try:
            await clerk.put("tour/first", "hello", timeout=STEP_SECONDS_MAX)
        finally:
            await clerk.close()

    async def _grow(self, admin: HostAdmin, hosts: int) -> str:
        token = await admin.make_token(secrets.token_urlsafe(), VALID_SECONDS_DEFAULT, b"")
        new = [self._cluster.start_host(*PLACES, "--join", token.text) for _ in range(hosts)]
        running = {child.endpoint for child in self._cluster.hosts if child.running}

        def is_complete(overview: Overview) -> bool:
            """Return whether every running host has servers, all of them vote, and killed hosts have none."""
            used = {host.endpoint for host in overview.hosts if _names(host)}
            roles = {server.role for host in overview.hosts for server in host.servers}
            return used == running and roles <= {"leader", "voter", "unneeded"} and overview.hosts_survived > 0

        overview = await self._wait_until("all servers are in place", admin, is_complete)
        placed = {host.endpoint: _names(host) for host in overview.hosts}
        return "\n    ".join([f"{child.name} runs {placed[child.endpoint]}" for child in new])

    async def _kill(self, admin: HostAdmin, clerk: Any) -> str:
        def leading(overview: Overview) -> list[HostSummary]:
            return [
                host
                for host in overview.hosts
                if any(server.role == "leader" and server.gid != CONTROLLERS for server in host.servers)
            ]

        host = leading(await self._wait_until("a group has a leader", admin, leading))[-1]
        [child] = [child for child in self._cluster.hosts if child.endpoint == host.endpoint]
        child.kill(signal.SIGKILL)
        await child.gone()
        await self._read_back(clerk)
        return f"{child.name} ran {_names(host)}; the other hosts serve all keys"

    async def _load(self, clerk: Any, texts: Mapping[str, str]) -> str:
        items = list(texts.items())
        with self._bar("loading", len(items)) as on_progress:
            for start in range(0, len(items), CALLS_IN_FLIGHT_MAX):
                chunk = items[start : start + CALLS_IN_FLIGHT_MAX]
                await wait_for_all([clerk.put(key, text) for key, text in chunk])
                self._written.update(chunk)
                on_progress(start + len(chunk))
        return f"{sum(len(text) for text in texts.values()) / 1e6:.1f} million characters"

    async def _read_back(self, clerk: Any) -> str:
        keys = list(self._written)
        wrong = []
        with self._bar("reading", len(keys)) as on_progress:
            for start in range(0, len(keys), CALLS_IN_FLIGHT_MAX):
                chunk = keys[start : start + CALLS_IN_FLIGHT_MAX]
                values = await wait_for_all([clerk.get(key) for key in chunk])
                wrong += [key for key, value in zip(chunk, values, strict=True) if value != self._written[key]]
                on_progress(start + len(chunk))
        if wrong:
            raise CommandRefused(
                f"{len(wrong)} of {len(keys)} values differ from what was written, the first is that of {wrong[0]!r}"
            )
        return f"all {len(keys)} values are as they were written"

    async def _write_during(self, clerk: Any, step: Awaitable[str]) -> str:
        """Keep writing keys while a demo step runs. Return the step's result, and a line that summarizes the writes."""
        durations: list[float] = []
        is_complete = False

        async def write() -> None:
            while not (is_complete and durations):
                number, began = len(self._written), time.monotonic()
                key, value = f"tour/{number}", f"written as number {number}"
                await clerk.put(key, value, timeout=STEP_SECONDS_MAX)
                durations.append(time.monotonic() - began)
                self._written[key] = value
                await deferLater(self._reactor, WRITE_PAUSE_SECONDS)

        writer = ensureDeferred(write())
        try:
            result = await step
        except BaseException:
            writer.addErrback(lambda _: None).cancel()
            raise
        finally:
            is_complete = True
        await writer
        return f"{result}\n    {counted(len(durations), 'write')} meanwhile, the slowest took {max(durations):.2f} s"

    async def _wait_until(self, condition: str, admin: HostAdmin, holds: Callable[[Overview], object]) -> Overview:
        deadline = time.monotonic() + STEP_SECONDS_MAX
        while not holds(overview := await admin.overview()):
            if time.monotonic() > deadline:
                raise CommandRefused(
                    f"timed out after {STEP_SECONDS_MAX:.0f} s, waiting until {condition}; "
                    f"the logs are in {self._cluster.directory}"
                )
            await deferLater(self._reactor, POLL_SECONDS)
        return overview


def _names(host: HostSummary) -> str:
    return ", ".join([server.name for server in host.servers if server.role != "unneeded"])
