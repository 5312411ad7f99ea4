"""A ``kv-controller`` or ``kv-group`` as a child of a host: ``python -m twisted_kv.server.hosted KIND DIR``.

operations/hosts/processes describes the pipes. DIR is unused, and only identifies the server in a process list.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TextIO

from twisted.internet.threads import deferToThreadPool
from twisted.logger import LogEvent, LogLevel, globalLogBeginner
from twisted.python.failure import Failure

from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.operations.hosts.machine import ProcessCores
from twisted_kv.operations.hosts.memory_shares import claim_of
from twisted_kv.operations.hosts.processes import (
    CHECK_SECONDS,
    CLAIM_PREFIX,
    CORES_PREFIX,
    DIFFERS_LINE,
    METRICS_FD,
    PROBLEM_PREFIX,
    REPORT_FD,
)
from twisted_kv.replica.membership.removal import REMOVED, MemberRemoved
from twisted_kv.replica.tasks.consistency_check import DataDiffers
from twisted_kv.server.controller import controller_server
from twisted_kv.server.group import group_server
from twisted_kv.server.process.garbage import manage_memory
from twisted_kv.server.process.json_log import format_event
from twisted_kv.server.process.log_stream import without_blocking
from twisted_kv.server.process.reactor_setup import prepare_reactor
from twisted_kv.server.process.sd_notify import WATCHDOG_MESSAGES, Describe, SupervisorNotifier, one_line
from twisted_kv.server.server import ListeningServer
from twisted_kv.server.twistd_service import ServerService, ignore_stray_signals
from twisted_kv.settings.server_settings import Kind, settings_from
from twisted_kv.web.monitor import ServerMonitor
lazy from twisted_kv.web.exposition import Exposition


class _MetricsPipe:
    """Sends the metrics of a server to its host. A thread writes them, so that a busy host cannot block the server."""

    def __init__(self, monitor: ServerMonitor, directory: Path, reactor: Any) -> None:
        self._monitor = monitor
        self._name = directory.name
        self._run = partial(deferToThreadPool, reactor, reactor.getThreadPool())
        self._file = open(METRICS_FD, "w", encoding="utf-8", buffering=1)  # noqa: SIM115
        self._is_sending = False

    def send(self) -> None:
        """Send the current metrics, unless the host has not read the previous ones yet."""
        if not self._is_sending:
            self._is_sending = True
            sending = self._exposition.text().addCallback(partial(self._run, self._write))
            sending.addBoth(self._on_sent)

    @cached_property
    def _exposition(self) -> Exposition:
        return Exposition(self._monitor.samples, self._run, self._name)

    def _write(self, text: bytes) -> None:
        self._file.write(json.dumps(text.decode()) + "\n")

    def _on_sent(self, result: Any) -> Any:
        self._is_sending = False
        return result


class HostNotifier(SupervisorNotifier):
    """Reports a server's health, memory claim and CPU use to its host every second, and when the server stops.

    A member's status visits all its shards, so it is computed only once for each report.
    """

    def __init__(self, reports: TextIO, monitor: ServerMonitor, clock: Any) -> None:
        super().__init__(self._report, clock, WATCHDOG_MESSAGES * CHECK_SECONDS)
        self._reports = reports
        self._monitor = monitor
        self._cores = ProcessCores(clock.seconds)

    def report_ready(self, describe: Describe) -> None:
        """Report that the server listens. A host does not read descriptions."""
        super().report_ready(lambda: "")

    def _report(self, line: str) -> None:
        members = () if self._monitor.view is None else self._monitor.view.members
        statuses = [view.member.status() for view in members]
        problem = "it is stopping"
        if not line.startswith("STOPPING"):
            problem = next((check.problem for check in self._monitor.checks(statuses) if check.problem), "")
        if members and members[0].kind == "group":
            self._reports.write(f"{CLAIM_PREFIX}{claim_of(statuses[0])}\n")
        self._reports.write(f"{CORES_PREFIX}{self._cores.measure():.3f}\n")
        self._reports.write(f"{PROBLEM_PREFIX}{one_line(problem)}\n{line}\n")


def report_end(reports: TextIO, failed: Callable[[Failure], object], failure: Failure) -> None:
    """Handle a member's termination. Removal is not a failure: the server then waits for its host to delete it."""
    if failure.check(DataDiffers):
        reports.write(f"{DIFFERS_LINE}\n")
    if not failure.check(MemberRemoved):
        failed(failure)


def main(command: str) -> None:
    """Run the server until a signal ends it, or its host has ended."""
    from twisted.internet import reactor as installed

    ignore_stray_signals()
    reactor: Any = installed
    prepare_reactor(reactor)
    kind: Kind = "group" if command == "kv-group" else "controller"
    # Unbuffered, because the interpreter cannot exit while a thread holds a buffer's lock.
    requests = open(0, "rb", buffering=0)  # noqa: SIM115
    reports = without_blocking(open(REPORT_FD, "w", encoding="utf-8"), reactor)  # noqa: SIM115
    first = json.loads(requests.readline())
    revoked = first.pop("revoked")
    given = settings_from(kind, first, {})
    controllers: Any = [*given.controllers]
    servers: list[ListeningServer] = []
    monitor, memory = ServerMonitor(reactor), ProcessMemory(now=time.monotonic, processor_seconds=time.thread_time)
    memory.share_bytes = given.memory_max or memory.share_bytes
    request_memory.memory = memory
    metrics = _MetricsPipe(monitor, given.data, reactor)

    def make(failed: Any) -> ListeningServer:
        make_server = partial(group_server, memory=memory) if kind == "group" else controller_server
        on_end = partial(report_end, reports, failed)
        servers.append(make_server(replace(given, controllers=controllers), reactor, on_end, monitor))
        servers[0].revoke(revoked)
        return servers[0]

    def update(options: dict[str, Any]) -> None:
        revoked[:] = options.pop("revoked")
        present = settings_from(kind, options, {})
        controllers[:] = present.controllers
        memory.share_bytes = present.memory_max or memory.share_bytes
        for server in servers:
            server.use_peers(present.peers)
            server.revoke(revoked)

    def follow_host() -> None:
        for line in iter(requests.readline, b""):
            reactor.callFromThread(partial(update, json.loads(line)) if line.strip() else metrics.send)
        # In a thread, so that this also ends a server whose reactor hangs.
        os._exit(1)

    def pass_on(event: LogEvent) -> None:
        is_needless = event.get("event") == "runs_as_root" or event.get("error") == REMOVED
        if event.get("log_level") is not LogLevel.debug and not is_needless:
            reports.write(format_event(event))

    globalLogBeginner.beginLoggingTo([pass_on], redirectStandardIO=False)  # type: ignore[list-item]
    notifier = HostNotifier(reports, monitor, reactor)
    service = ServerService(command, reactor, make, notifier=notifier)
    manage_memory(reactor)
    threading.Thread(target=follow_host, daemon=True).start()
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    service.startService()
    reactor.run()


if __name__ == "__main__":
    main(sys.argv[1])
