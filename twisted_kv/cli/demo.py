"""The demo: starts a cluster on loopback, kills a leader, moves shards, and reads every acknowledged value back.

The values are texts that ship with Python.
"""

from __future__ import annotations

import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.admin.local_cluster import Child, LocalCluster
from twisted_kv.admin.waiting import wait_for_all
from twisted_kv.cluster_status.query import member_status, query_all
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.members import PAIR
from twisted_kv.transport.network import PBNetwork

CONTROLLERS = 3
PARAGRAPH_CHARACTERS_MIN = 200
STEP_SECONDS_MAX = 60.0
POLL_SECONDS = 0.1
CALLS_IN_FLIGHT_MAX = 256
MOVING_KEYS = 1000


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

    The directory is then deleted, unless the demo failed: its logs show why.

    Args:
        keep: leave the cluster running until this is cancelled.
        consensus: as for ``LocalCluster``.
        replicas: servers of each group.
    Raises:
        CommandRefused: a value was not read back, or the cluster did not work as expected.
    """
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="twisted-kv-demo-"))
    cluster = LocalCluster(reactor, directory, consensus)
    network = PBNetwork(reactor)
    keep_logs = True
    try:
        tour = Demo(reactor, cluster, network, make_clerk, make_admin, write_line, bar, replicas)
        try:
            await tour.run(python_texts())
        except KVError as error:
            raise CommandRefused(f"{type(error).__name__}: {error.text}; the logs are in {directory}") from error
        keep_logs = False
        write_line(f"every value was read back; the demo took {time.monotonic() - began:.1f} s")
        if keep:
            write_line("the cluster runs until Ctrl-C; to use it in another terminal:")
            write_line(f"    export TWISTED_KV_CONTROLLERS={','.join(cluster.controller_endpoints)}")
            write_line("    twisted-kv status")
            await Deferred()
    except (CancelledError, BrokenPipeError):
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
    from pydoc_data.topics import topics

    return {
        f"python/{topic}/{number}": paragraph
        for topic, text in sorted(topics.items())
        for number, paragraph in enumerate(text.split("\n\n"))
        if len(paragraph) >= PARAGRAPH_CHARACTERS_MIN
    }


class Demo:
    """One run of the demo.

    Args:
        network: sends status requests to the servers.
        make_clerk, make_admin: create a Clerk and a ControllerClerk for the endpoints of the controllers.
        write_line: writes a line.
        bar: a context manager that shows progress, called with title and total.
        replicas: servers of each group.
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
    ) -> None:
        self._replicas = replicas
        self._reactor = reactor
        self._cluster = cluster
        self._network = network
        self._write_line = write_line
        self._bar = bar
        self._make_clerk = make_clerk
        self._make_admin = make_admin
        self._written: dict[str, str] = {}
        self._slowest_seconds = 0.0

    async def run(self, texts: Mapping[str, str]) -> None:
        """Run all steps.

        Raises:
            CommandRefused: a value was not read back, or the cluster did not work as expected.
        """
        servers = f"{CONTROLLERS} controllers and 2 groups of {self._replicas}"
        await self._run_step(f"starting {servers}, each its own twistd process", self._start())
        clerk = self._make_clerk(self._cluster.controller_endpoints)
        admin = self._make_admin(self._cluster.controller_endpoints)
        try:
            await self._run_step("joining groups 100 and 101", self._join(admin, 100, 101))
            await self._run_step(f"loading {len(texts)} texts that ship with Python", self._load(clerk, texts))
            await self._run_step("reading all of them back", self._read_back(clerk))
            await self._run_step("killing the leader of group 100 (SIGKILL)", self._kill_leader(clerk))
            if self._replicas == PAIR:
                await self._run_step("group 100 is degraded; waiting for its second server", self._wait_for_pair())
            await self._run_step("starting and joining group 102 while writing", self._add_group(clerk, admin))
            await self._run_step("removing group 101 while writing", self._remove_group(clerk, admin))
            await self._run_step("reading everything back again", self._read_back(clerk))
        finally:
            await clerk.close()
            await admin.close()

    async def _run_step(self, title: str, work: Any) -> None:
        self._write_line(f"{title} …")
        began = time.monotonic()
        result = await work
        self._write_line(f"    {result} ({time.monotonic() - began:.2f} s)")

    # ── the steps ──────────────────────────────────────────────────────────────────────────────────

    async def _start(self) -> str:
        self._cluster.start_controllers(CONTROLLERS)
        self._cluster.start_group(100, self._replicas)
        self._cluster.start_group(101, self._replicas)
        leader, _ = await self._wait_for_leader(self._cluster.controllers, "controller")
        await self._wait_for_leader(self._cluster.groups[100], "group")
        await self._wait_for_leader(self._cluster.groups[101], "group")
        return f"{CONTROLLERS + 2 * self._replicas} processes are running; {leader.name} leads the controllers"

    async def _join(self, admin: Any, *gids: int) -> str:
        configuration = await admin.join({gid: self._cluster.endpoints(gid) for gid in gids})
        await self._wait_until_applied(configuration)
        counts = ", ".join(f"{configuration.shards.count(gid)} to group {gid}" for gid in configuration.groups)
        return f"configuration {configuration.num}: {len(configuration.shards)} shards, {counts}"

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

    async def _kill_leader(self, clerk: Any) -> str:
        members = self._cluster.groups[100]
        leader, _ = await self._wait_for_leader(members, "group")
        shards = (await clerk.configuration()).shards
        keys = (f"tour/killed/{number}" for number in count())
        key = next(key for key in keys if shards[shard_of(key, len(shards))] == 100)
        await self._put(clerk, key, "before")
        leader.kill(signal.SIGKILL)
        began = time.monotonic()
        await self._put(clerk, key, "after")
        pause = time.monotonic() - began
        await leader.gone()
        successor, _ = await self._wait_for_leader([child for child in members if child is not leader], "group")
        self._cluster.spawn(leader)
        return f"{successor.name} leads after {leader.name} was killed; the next write took {pause:.2f} s"

    async def _wait_for_pair(self) -> str:
        async def check() -> bool:
            _, status = await self._wait_for_leader(self._cluster.groups[100], "group")
            return not status.get("alone")

        await self._wait_until("group 100 has two voters", check)
        return "it was started again, has caught up, and votes"

    async def _add_group(self, clerk: Any, admin: Any) -> str:
        self._cluster.start_group(102, self._replicas)
        await self._wait_for_leader(self._cluster.groups[102], "group")
        before = (await clerk.configuration()).shards
        return await self._write_during(clerk, before, admin.join({102: self._cluster.endpoints(102)}))

    async def _remove_group(self, clerk: Any, admin: Any) -> str:
        before = (await clerk.configuration()).shards
        result = await self._write_during(clerk, before, admin.leave([101]))
        await self._wait_until("group 101 holds nothing more", self._is_empty, 101)
        return f"{result}; group 101 holds nothing more"

    async def _write_during(self, clerk: Any, before: tuple[int, ...], change: Deferred[Any]) -> str:
        """Write until a change of the configuration is complete."""
        self._slowest_seconds = 0.0
        writing = [True]
        writer = ensureDeferred(self._write_until_stopped(clerk, writing))
        try:
            configuration = await change
            await self._wait_until_applied(configuration)
        finally:
            writing[0] = False
            written = await writer
        moved = sum(old != new for old, new in zip(before, configuration.shards, strict=True))
        return f"{moved} shards moved; {written} writes meanwhile, the slowest took {self._slowest_seconds:.2f} s"

    async def _write_until_stopped(self, clerk: Any, writing: list[bool]) -> int:
        for number in count():
            if not writing[0]:
                break
            await self._put(clerk, f"tour/moving/{number % MOVING_KEYS}", f"written as number {number}")
        return number

    async def _put(self, clerk: Any, key: str, value: str) -> None:
        began = time.monotonic()
        await clerk.put(key, value)
        self._slowest_seconds = max(self._slowest_seconds, time.monotonic() - began)
        self._written[key] = value

    # ── status ─────────────────────────────────────────────────────────────────────────────────────

    async def _wait_for_leader(self, children: list[Child], kind: str) -> tuple[Child, Mapping[str, Any]]:
        """Wait until one of these servers leads; return it and its status."""
        found: list[tuple[Child, Mapping[str, Any]]] = []

        async def check() -> bool:
            for child, status in await self._query_status(children, kind):
                if status["role"] == "leader":
                    found.append((child, status))
            return bool(found)

        await self._wait_until(f"{children[0].name.rsplit('-', 1)[0]} has a leader", check)
        # If two claim to lead, the one with the higher term does.
        return max(found, key=lambda each: int(each[1]["term"]))

    async def _wait_until_applied(self, configuration: Any) -> None:
        """Wait until the groups of a configuration serve their shards, and no shard moves."""

        async def check() -> bool:
            for gid in configuration.groups:
                statuses = [status for _, status in await self._query_status(self._cluster.groups[gid], "group")]
                leading = [status for status in statuses if status["role"] == "leader"]
                owned = configuration.shards.count(gid)
                if not any(status["shards"] == owned and not status["migrations"] for status in leading):
                    return False
            return True

        await self._wait_until(f"configuration {configuration.num} is applied", check)

    async def _is_empty(self, gid: int) -> bool:
        statuses = [status for _, status in await self._query_status(self._cluster.groups[gid], "group")]
        return any(
            status["role"] == "leader" and not (status["shards"] or status["migrations"] or status["keys"])
            for status in statuses
        )

    async def _query_status(self, children: list[Child], kind: str) -> list[tuple[Child, Mapping[str, Any]]]:
        answers = await query_all(self._network, [child.endpoint for child in children if child.running], "status")
        return [
            (child, member_status(answers[child.endpoint], kind))
            for child in children
            if isinstance(answers.get(child.endpoint), dict)
        ]

    async def _wait_until(self, condition: str, check: Callable[..., Any], *args: Any) -> None:
        deadline = time.monotonic() + STEP_SECONDS_MAX
        while not await check(*args):
            if time.monotonic() > deadline:
                raise CommandRefused(
                    f"timed out after {STEP_SECONDS_MAX:.0f} s, waiting until {condition}; "
                    f"the logs are in {self._cluster.directory}"
                )
            await deferLater(self._reactor, POLL_SECONDS)
