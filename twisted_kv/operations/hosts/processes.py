"""Runs the servers of a host as child processes, and restarts any server that exits or hangs.

Each child (server/hosted) reads its options as a line of JSON on its standard input, at startup and whenever they
change. It exits when that pipe closes, so it does not outlive a host that was killed. It writes its log events and its
state to a second pipe. An empty line requests its metrics, which it writes to a third. ``twisted.runner.procmon``
offers none of these pipes.
"""

import json  # unlike msgspec, it accepts the surrogates in a path that the locale cannot decode
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.error import ProcessDone, ProcessExitedAlready
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import LoopingCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger, LogLevel, globalLogPublisher
from twisted.python.failure import Failure

from twisted_kv.common.memory.process_memory import DATA_SHARE, LIMIT_BYTES_MIN, ProcessMemory
from twisted_kv.common.scheduling.tasks import Occurrence, Timer
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import MOVE_AWAY_ADVICE, START_AGAIN_ADVICE
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.machine import IdleCores, ProcessCores, SyncTimer
from twisted_kv.operations.hosts.memory_shares import divide, memory_for_groups, pooled_claim
from twisted_kv.operations.hosts.supervisor import ProcessState, ServerAddresses
from twisted_kv.operations.placement.layout import HostUsage
from twisted_kv.state_machine.hosts import HostRow, ServerRow

REPORT_FD: Final = 3
METRICS_FD: Final = 4
METRICS_SECONDS: Final = 3.0
PROBLEM_PREFIX: Final = "PROBLEM="
"""The prefix of the line in which a child reports why it is not ready. Nothing follows it if the child is ready."""
DIFFERS_LINE: Final = "DIFFERS=1"
"""Reports that the server is exiting because its data differs from its group's."""
CLAIM_PREFIX: Final = "CLAIM="
"""The prefix of the line in which a child reports the memory limit that its data needs."""
CORES_PREFIX: Final = "CORES="
"""The prefix of the line in which a child reports the share of a core that it has used since its last report."""
UNREADY_CHECKS: Final = 5
CHECK_SECONDS: Final = 1.0
HANG_CHECKS: Final = 60
"""A child that sends nothing for this many checks is killed.

Checks are counted instead of seconds, so that a pause of the whole machine kills no child.
"""
STOP_SECONDS: Final = 7.0
RESTART_SECONDS_MIN: Final = 0.5
RESTART_SECONDS_MAX: Final = 30.0
ERROR_CHARACTERS_MAX: Final = 500
FAILURES_MAX: Final = 3
FAILURES_KEPT_SECONDS: Final = 86400
"""A server is failing after FAILURES_MAX crashes, each less than this long after the previous one."""
_MANUAL_ADVICE: Final = re.compile(rf"(: {MOVE_AWAY_ADVICE}|\. {START_AGAIN_ADVICE}\.).*")
_OF_SYSTEMD: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS", "LISTEN_PID", "LISTEN_FDNAMES")

ServerOptions = Callable[[ServerRow, ServerAddresses], Mapping[str, Any] | None]
"""Returns a server's options by name, or None while it has no certificate."""


class ChildProcesses:
    """An IServers that runs servers as child processes.

    Args:
        memory_max: the memory limit of the host with all its servers, or None to detect it.
        has_listeners: whether the host has an etcd or Redis listener.
    """

    def __init__(
        self,
        directory: HostDirectory,
        options_of: ServerOptions,
        reactor: Any,
        memory_max: int | None = None,
        has_listeners: bool = False,
    ) -> None:
        self._memory = ProcessMemory(memory_max)
        self._has_listeners = has_listeners
        self._has_controller = self._is_pooled = False
        self._shares: dict[str, int] = {}
        self._resident: dict[str, int] = {}
        self._directory = directory
        self._options_of = options_of
        self._reactor = reactor
        self._children: dict[str, _ServerProcess] = {}
        self._stopping: set[_ServerProcess] = set()
        self._sync_timer = SyncTimer(directory.path, reactor)
        self._own_meter, self._idle_meter = ProcessCores(reactor.seconds), IdleCores()
        self._idle_cores = 0.0
        self._checks = LoopingCall(self._check)
        self._checks.clock = reactor
        self._checks.start(CHECK_SECONDS, now=False)

    def run(self, server: ServerRow, addresses: ServerAddresses) -> None:
        options = self._options_of(server, addresses)
        if options is not None and self._checks.running:
            if server.name not in self._children:
                self._children[server.name] = _ServerProcess(server, self._reactor, self._directory.mark_differed)
            self._children[server.name].update(options)

    def stop(self, server: ServerRow, delete: bool) -> Deferred[None]:
        return ensureDeferred(self._stop(server, delete))

    def state(self, server: ServerRow) -> ProcessState:
        child = self._children.get(server.name)
        if child is None:
            return ProcessState(error="it waits for its certificate")
        return child.state._replace(is_failing=child.is_failing)

    def problems(self, row: HostRow) -> dict[str, str]:
        """Return a dict from each server's name to the reason why it is not ready, or "" if it is ready."""
        states = {server.name: self.state(server) for server in row.needed_servers}
        return {
            name: self._children[name].problem if state.is_listening else state.error or "it does not run yet"
            for name, state in states.items()
        }

    def metrics(self) -> Deferred[list[bytes]]:
        """Return each server's metrics as text. The text is empty if the server does not respond in time."""
        return gather([child.metrics() for child in self._children.values() if child.state.is_listening])

    def free_bytes(self) -> tuple[int, int]:
        free = self._memory.limit_and_free()[1]
        claimed = sum([max(LIMIT_BYTES_MIN, claim) for claim in self._claims(self._shares).values()])
        unclaimed = self._members_bytes() - claimed
        return max(0, min(free, int(DATA_SHARE * unclaimed))), shutil.disk_usage(self._directory.path).free

    def usage(self) -> HostUsage:
        members = [child for child in self._children.values() if child.server.gid and child.state.is_listening]
        return HostUsage(
            self._members_bytes(), self._idle_cores, tuple([(*child.server.id, child.cores) for child in members])
        )

    def time_sync(self) -> Deferred[float]:
        return self._sync_timer.measure() if self._checks.running else Deferred()

    def memory_share(self, server: ServerRow, row: HostRow, is_pooled: bool) -> int:
        """Return the memory limit for a group member in the current row."""
        names = [each.name for each in row.needed_servers if each.gid]
        self._has_controller, self._is_pooled = len(names) < len(row.needed_servers), is_pooled
        self._shares = divide(self._members_bytes(), self._claims(names), self._shares, is_pooled)
        return self._shares[server.name]

    def _members_bytes(self) -> int:
        return memory_for_groups(self._memory.shared_limit(), self._has_controller, self._has_listeners)

    def _claims(self, names: Iterable[str]) -> dict[str, int]:
        claims = {name: self._children[name].claim_bytes if name in self._children else 0 for name in names}
        if not self._is_pooled:
            return claims
        return {name: pooled_claim(claim, self._resident.get(name, 0)) for name, claim in claims.items()}

    def close(self, seconds: float) -> Deferred[None]:
        """Stop all servers, killing any that still run after ``seconds``. Each transfers its leadership first."""
        if self._checks.running:
            self._checks.stop()
        stopping = [child.stop(seconds) for child in (*self._children.values(), *self._stopping)]
        return gather([*stopping, self._sync_timer.close()]).addCallback(lambda _: None)

    async def _stop(self, server: ServerRow, delete: bool) -> None:
        if (child := self._children.pop(server.name, None)) is not None:
            self._stopping.add(child)
            await child.stop()
            self._stopping.discard(child)
        if delete:
            await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), self._directory.delete_server, server)

    def _check(self) -> None:
        paused = self._directory.paused()
        for name, child in self._children.items():
            child.check(name in paused)
        self._resident = {name: self._memory.private_bytes(str(child.pid)) for name, child in self._children.items()}
        own_cores = self._own_meter.measure() + sum([child.cores for child in self._children.values()])
        self._idle_cores = self._idle_meter.measure(own_cores)


class _ServerProcess(ProcessProtocol):
    """Manages the child process of one server, across restarts.

    Args:
        on_differed: called when it has exited because its data differed from its group's.
    """

    log = Logger(__name__)

    def __init__(self, server: ServerRow, reactor: Any, on_differed: Callable[[ServerRow], None]) -> None:
        self.server = server
        self._reactor = reactor
        self.state = ProcessState()
        self.claim_bytes = 0
        self.cores = 0.0
        self._on_differed = on_differed
        self._failures = 0
        self._failed_at = 0.0
        self._options: Mapping[str, Any] = {}
        self._process: Any = None
        self._is_ending = False
        self._started_at = 0.0
        self._restart_at = 0.0
        self._restart_seconds = RESTART_SECONDS_MIN
        self._silent_checks = 0
        self._unread: dict[int, bytes] = {}
        self._last_words = ""
        self._differs = False
        self._ended = Occurrence()
        self._killing = Timer(reactor)
        self._reported_problem = ""
        self._scraped = Occurrence()

    @property
    def problem(self) -> str:
        """Why the running server is not ready; "" if it is."""
        if self._is_ending:
            return "it is stopping"
        return "it does not answer" if self._silent_checks >= UNREADY_CHECKS else self._reported_problem

    @property
    def pid(self) -> int | None:
        """The ID of the process, or None if it is not running."""
        return getattr(self._process, "pid", None)

    @property
    def is_failing(self) -> bool:
        """Whether the server starts but keeps crashing."""
        return self._recent_failures() >= FAILURES_MAX

    def metrics(self) -> Deferred[bytes]:
        if not self._scraped.is_awaited:
            self._process.write(b"\n")
        return self._scraped.wait().addTimeout(METRICS_SECONDS, self._reactor).addErrback(lambda _: b"")

    def update(self, options: Mapping[str, Any]) -> None:
        before, self._options = self._options, options
        if not before:
            self._start()
        elif options["listen"] != before["listen"]:
            self.stop()
        elif options != before and self._process is not None:
            self._process.write(json.dumps(options).encode() + b"\n")

    def check(self, is_paused: bool) -> None:
        self._silent_checks += 1
        if is_paused:
            self.stop()
        elif self._process is None:
            if self._reactor.seconds() >= self._restart_at:
                self._start()
        elif self._silent_checks == HANG_CHECKS:
            self._last_words = f"it has not answered for {HANG_CHECKS * CHECK_SECONDS:g} s"
            self._signal(self._process, "KILL")

    def stop(self, seconds: float = STOP_SECONDS) -> Deferred[None]:
        """End the process. The next check starts it again."""
        if self._process is None:
            return succeed(None)
        if not self._is_ending:
            self._is_ending = True
            self._signal(self._process, "TERM")
            self._killing.start(seconds, self._signal, self._process, "KILL")
        return self._ended.wait()

    def _start(self) -> None:
        self.state = ProcessState(is_starting=True, error=self.state.error)
        self._started_at, self._silent_checks, self._is_ending = self._reactor.seconds(), 0, False
        self._unread, self._last_words, self._differs = {}, "", False
        command = "kv-group" if self.server.gid else "kv-controller"
        arguments = [sys.executable, "-P", "-m", "twisted_kv.server.hosted", command, self._options["data"]]
        environment = {name: value for name, value in os.environ.items() if name not in _OF_SYSTEMD}
        pipes = {0: "w", 1: "r", 2: "r", REPORT_FD: "r", METRICS_FD: "r"}
        try:
            self._process = self._reactor.spawnProcess(self, sys.executable, arguments, environment, childFDs=pipes)
        except OSError as error:  # no memory, or too many processes
            self._on_ended(str(error))
        else:
            self._process.write(json.dumps(self._options).encode() + b"\n")

    def _signal(self, process: Any, name: str) -> None:
        with suppress(ProcessExitedAlready):
            process.signalProcess(name)

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        *lines, self._unread[childFD] = (self._unread.get(childFD, b"") + data).split(b"\n")
        for line in [each.decode(errors="replace") for each in lines]:
            if childFD == METRICS_FD:
                self._scraped.happen(json.loads(line).encode())
            elif childFD != REPORT_FD:
                self._last_words = line
            elif line.startswith("{"):
                self._pass_on(json.loads(line))
            elif line.startswith(PROBLEM_PREFIX):
                self._reported_problem = line.removeprefix(PROBLEM_PREFIX)
            elif line == DIFFERS_LINE:
                self._differs = True
            elif line.startswith(CLAIM_PREFIX):
                self.claim_bytes = int(line.removeprefix(CLAIM_PREFIX))
            elif line.startswith(CORES_PREFIX):
                self.cores = float(line.removeprefix(CORES_PREFIX))
            else:  # as for systemd (server/process/sd_notify)
                self._silent_checks = 0
                if line == "READY=1":
                    self.state = ProcessState(is_listening=True)

    def _pass_on(self, fields: dict[str, Any]) -> None:
        """Log a child's event, given in the format of ``--log-format json``, under the server's name."""
        name, level = self.server.name, LogLevel.levelWithName(fields["level"].replace("warning", "warn"))
        text = "\n".join(filter(None, [self._with_own_advice(fields["message"]), fields.get("traceback")]))
        origin = {"log_namespace": fields["system"], "log_system": f"{name}#{level.name}", "log_time": time.time()}
        globalLogPublisher(
            fields | origin | {"server": name, "log_level": level, "log_format": "{log_text}", "log_text": text}
        )

    def processEnded(self, reason: Failure) -> None:
        signum = getattr(reason.value, "signal", None)
        # Count only crashes. A server that never starts is handled as unresponsive, and a kill by an administrator or
        # the OOM killer would hit a replacement too.
        is_killed = signum in (signal.SIGKILL, signal.SIGTERM) and self._silent_checks < HANG_CHECKS
        if self.state.is_listening and not (self._is_ending or is_killed or isinstance(reason.value, ProcessDone)):
            # Divergence counts twice: a restart repairs corrupt memory, so a second divergence means that the disk is
            # corrupt.
            self._failures, self._failed_at = self._recent_failures() + 1 + self._differs, self._reactor.seconds()
            if self._differs:
                self._on_differed(self.server)
        why = self._with_own_advice(self._last_words)
        self._on_ended(why or (f"signal {signum}" if signum else reason.getErrorMessage()))

    def _with_own_advice(self, text: str) -> str:
        """Replace a server's advice for repairing its directory by hand with advice that suits a host."""
        advice = f". If this lasts, the cluster replaces it; to do so now: twisted-kv host replace {self.server.name}"
        return _MANUAL_ADVICE.sub(advice, text)

    def _recent_failures(self) -> int:
        """Return the number of recent crashes. Divergence shows only at the next comparison, which may be days away."""
        kept_seconds = max(FAILURES_KEPT_SECONDS, 2 * (self._options.get("compare-seconds") or 0))
        return self._failures if self._reactor.seconds() - self._failed_at < kept_seconds else 0

    def _on_ended(self, why: str) -> None:
        now, self._process, self.cores = self._reactor.seconds(), None, 0.0
        if self._is_ending:
            self.state, self._restart_at = ProcessState(), now
        else:
            has_run = now - self._started_at > RESTART_SECONDS_MAX
            self._restart_seconds = (
                RESTART_SECONDS_MIN if has_run else min(2 * self._restart_seconds, RESTART_SECONDS_MAX)
            )
            self._restart_at = now + self._restart_seconds
            self.state = ProcessState(error=why[:ERROR_CHARACTERS_MAX])
            self.log.warn(
                "{server} has ended, and is started again in {seconds:g} s: {error}",
                event="server_ended",
                server=self.server.name,
                seconds=self._restart_seconds,
                error=self.state.error,
            )
        self._killing.stop()
        self._ended.happen()
