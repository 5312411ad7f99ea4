"""The servers of a chaos test: twistd processes that can be reached only through proxies.

Each server listens on a new free port after every start, which only the proxies know. Signals go to process ids. All
servers end with the test, however it ends.
"""

import ctypes
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final

from twisted.internet.defer import DeferredList
from twisted.internet.task import deferLater

from tests.chaos.chaos_proxy import Mesh
from twisted_kv.operations.admin.local_cluster import Child, twistd

CLIENTS: Final = "clients"
HERE: Final = Path(__file__).resolve().parent
SHARDS: Final = 16
LOG_BYTES_MAX: Final = 100_000
"""Small, for frequent checkpoints, log compaction and snapshots."""
SMALL_DISK_MIB: Final = 32
START_SECONDS: Final = 120.0
POLL_SECONDS: Final = 0.05
_STARTING_ON = re.compile(rb"starting on (\d+)\n")


@dataclass
class ProcessRun:
    """One process of a server.

    Attributes:
        begin: offset of its first line in the server's log.
        ending_signal: the signal sent to end it, or None.
        status: its exit status, or minus the signal that ended it; None while it runs.
        faults: names of injected faults.
    """

    begin: int
    ending_signal: int | None = None
    status: int | None = None
    faults: set[str] = field(default_factory=set)


@dataclass(eq=False)
class Server(Child):
    """A Child with its port, control directory and earlier processes."""

    gid: int = 0
    node: int = 0
    directory: Path = Path()
    control: Path = Path()
    port: int | None = None
    runs: list[ProcessRun] = field(default_factory=list)
    paused: bool = False
    small_disk: bool = False
    wiped: bool = False
    filler: Path | None = None

    @property
    def run(self) -> ProcessRun:
        """The present process, or the last."""
        return self.runs[-1]

    @property
    def log(self) -> Path:
        """The log file of all its processes."""
        return self.control.parent.parent / f"{self.name}.log"

    def processEnded(self, reason: Any) -> None:
        self.port = None
        self.paused = False
        super().processEnded(reason)
        self.run.status = self.status

    def end(self, signum: int) -> None:
        """Send a signal that ends the process."""
        if self.running:
            self.run.ending_signal = signum
            self.kill(signum)

    def pause(self) -> None:
        self.kill(signal.SIGSTOP)
        self.paused = self.running

    def resume(self) -> None:
        self.kill(signal.SIGCONT)
        self.paused = False

    def inject_fault(self, fault: str, text: str = "") -> None:
        """Inject a fault of disk or clock (processes/shim/disk_shim.c, child/sitecustomize.py)."""
        self.run.faults.add(fault)
        unfinished = self.control / f"{fault}.new"
        unfinished.write_text(text)
        os.replace(unfinished, self.control / fault)

    def clear_faults(self, *faults: str) -> None:
        """End these faults; without arguments, all faults of the disk."""
        for fault in faults or ("eio", "full", "slow", "hung"):
            (self.control / fault).unlink(missing_ok=True)
        if self.filler is not None and (not faults or "full" in faults):
            self.filler.unlink(missing_ok=True)

    def fill_disk(self) -> None:
        """Fill the disk: a small one with a file, others through the shim."""
        if self.filler is None:
            self.inject_fault("full")
            return
        self.run.faults.add("full")
        with open(self.filler, "ab", buffering=0) as file:
            for size in (1 << 16, 1 << 12, 1):
                # Only ENOSPC ends the loop.
                with suppress(OSError):
                    while True:
                        file.write(bytes(size))

    @property
    def is_full(self) -> bool:
        """Whether its disk is full."""
        return (self.control / "full").exists() or (self.filler is not None and self.filler.exists())

    def wipe(self) -> None:
        """Delete the data directory's contents; the server must not run."""
        assert not self.running
        self.wiped = True
        for each in self.directory.iterdir():
            if each.is_dir():
                shutil.rmtree(each)
            else:
                each.unlink()


class Fleet:
    """All servers of one cluster, and the proxies between them.

    Args:
        directory: for data, control files and logs.
        gids: the groups, which have not joined yet.
        shim: the compiled library to preload; None without a C compiler.
        plant: a name in child/seeded_bugs.py.
        mounts: whether a tmpfs may be mounted (``private_mounts``).
        consensus: "raft", "paxos", or "mixed": every other group uses Raft, the others and the controllers Paxos.
    """

    def __init__(
        self,
        reactor: Any,
        directory: Path,
        random: Random,
        gids: tuple[int, ...],
        shim: Path | None,
        plant: str | None,
        mounts: bool,
        consensus: str = "raft",
    ) -> None:
        self._reactor = reactor
        self._consensus = consensus
        self._random = random
        self._shim = shim
        self._plant = plant
        self.directory = directory
        self.mesh = Mesh(reactor, random, lambda name: self.servers[name].port)
        self.servers: dict[str, Server] = {}
        self.groups: dict[int, list[Server]] = {}
        for gid in (0, *gids):
            self.groups[gid] = list(self._members(gid))
        for members in self.groups.values():
            if mounts:
                self._mount_small_disk(members[int(random.random() * 3)])
            for server in members:
                server.arguments = self._arguments(server)

    @property
    def can_fail_disks(self) -> bool:
        """Whether every disk can be made to fail."""
        return self._shim is not None

    def client_endpoints(self, gid: int) -> list[str]:
        """Return the endpoints of a group for clients; 0: the controllers."""
        return [server.endpoint for server in self.groups[gid]]

    def __iter__(self) -> Iterator[Server]:
        return iter(self.servers.values())

    def spawn(self, server: Server) -> None:
        """Start a server unless it runs; the proxies learn its port when it listens."""
        if server.running:
            return
        server.clear_faults("eio", "slow", "hung")
        begin = server.log.stat().st_size if server.log.exists() else 0
        server.runs.append(ProcessRun(begin, faults={"full"} if server.is_full else set()))
        if self._random.random() < 0.3:
            # If the disk is slow at the start, the server writes in a thread from then on (storage/disk_executor.py).
            server.inject_fault("slow", "4")
        command = [*twistd(), "--nodaemon", "--pidfile=", *server.arguments]
        environment = {
            **os.environ,
            "CHAOS_CONTROL": str(server.control),
            "DISK_SHIM_ALL": str(server.control),
            "CHAOS_PARENT": str(os.getpid()),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(HERE / "child"), os.environ.get("PYTHONPATH")])),
        }
        if self._shim is not None:
            environment["LD_PRELOAD"] = str(self._shim)
        if self._plant is not None:
            environment["CHAOS_PLANT"] = self._plant
        with open(server.log, "ab") as log, open(os.devnull, "rb") as devnull:
            server.running = True
            fds = {0: devnull.fileno(), 1: log.fileno(), 2: log.fileno()}
            self._reactor.spawnProcess(server, command[0], command, env=environment, childFDs=fds)
        self._detect_port(server, server.run)

    async def start(self) -> None:
        """Start all servers; fires when all listen.

        Raises:
            TimeoutError: not all listen in time.
        """
        for server in self:
            self.spawn(server)
        deadline = self._reactor.seconds() + START_SECONDS
        while not all(server.port for server in self):
            if self._reactor.seconds() > deadline:
                raise TimeoutError(f"not started: {[server.name for server in self if not server.port]}")
            await deferLater(self._reactor, POLL_SECONDS)

    async def stop(self) -> None:
        """Kill all servers and close all proxies."""
        for server in self:
            server.end(signal.SIGKILL)
        await DeferredList([server.gone() for server in self])
        await self.mesh.close()
        for server in self:
            if server.small_disk:
                _libc().umount2(os.fsencode(server.directory.parent), _MNT_DETACH)

    def _members(self, gid: int) -> Iterator[Server]:
        for node in (1, 2, 3):
            name = f"{gid or 'controller'}-{node}"
            control = self.directory / "control" / name
            control.mkdir(parents=True)
            directory = self.directory / "disks" / name / "data"
            directory.parent.mkdir(parents=True)
            server = Server(name, self.mesh.endpoint(CLIENTS, name), (), gid=gid, node=node)
            server.directory, server.control = directory, control
            self.servers[name] = server
            yield server

    def _arguments(self, server: Server) -> list[str]:
        service = "kv-group" if server.gid else "kv-controller"
        arguments = [service, "--node", str(server.node), "--data", str(server.directory)]
        arguments += ["--listen", "tcp:0:interface=127.0.0.1", "--log-bytes-max", str(LOG_BYTES_MAX)]
        mixed = "raft" if server.gid % 2 else "paxos"
        arguments += ["--consensus", mixed if self._consensus == "mixed" else self._consensus]
        for peer in self.groups[server.gid]:
            arguments += ["--peer", f"{peer.node}={self.mesh.endpoint(server.name, peer.name)}"]
        if server.gid:
            arguments += ["--gid", str(server.gid)]
            for controller in self.groups[0]:
                arguments += ["--controller", self.mesh.endpoint(server.name, controller.name)]
        else:
            arguments += ["--shards", str(SHARDS)]
        return arguments

    def _mount_small_disk(self, server: Server) -> None:
        target = os.fsencode(server.directory.parent)
        if _libc().mount(b"tmpfs", target, b"tmpfs", 0, f"size={SMALL_DISK_MIB}m".encode()) == 0:
            server.small_disk = True
            server.filler = server.directory.parent / "filler"

    def _detect_port(self, server: Server, run: ProcessRun) -> None:
        if not server.running or server.run is not run:
            return
        with open(server.log, "rb") as log:
            log.seek(run.begin)
            found = _STARTING_ON.search(log.read())
        if found:
            server.port = int(found[1])
            server.clear_faults("slow")
        else:
            self._reactor.callLater(POLL_SECONDS, self._detect_port, server, run)


_CLONE_NEWNS: Final = 0x00020000
_CLONE_NEWUSER: Final = 0x10000000
_MS_REC_PRIVATE: Final = 0x4000 | 0x40000
_MNT_DETACH: Final = 2


def private_mounts() -> bool:
    """Give this process a private mount namespace; must be called before it has threads.

    Returns:
        whether it may mount: as root, or in a user namespace if the kernel allows them.
    """
    try:
        libc = _libc()
        user, group = os.getuid(), os.getgid()
        if user == 0:
            if libc.unshare(_CLONE_NEWNS) != 0:
                return False
        else:
            if libc.unshare(_CLONE_NEWNS | _CLONE_NEWUSER) != 0:
                return False
            Path("/proc/self/setgroups").write_text("deny")
            Path("/proc/self/uid_map").write_text(f"0 {user} 1")
            Path("/proc/self/gid_map").write_text(f"0 {group} 1")
        return bool(libc.mount(b"none", b"/", None, _MS_REC_PRIVATE, None) == 0)
    except OSError, AttributeError:
        return False


def compile_shim(directory: Path) -> Path | None:
    """Compile the disk shim into a directory; return None without a C compiler."""
    compiler = shutil.which("cc")
    if compiler is None:
        return None
    library = directory / "disk_shim.so"
    source = HERE.parent / "processes" / "shim" / "disk_shim.c"
    command = [compiler, "-Wall", "-Werror", "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
    subprocess.run(command, check=True)
    return library


def new_directory() -> Path:
    """Return a new directory for a cluster, which is removed unless a violation was found."""
    return Path(tempfile.mkdtemp(prefix="twisted-kv-chaos-"))


def _libc() -> Any:
    return ctypes.CDLL(None, use_errno=True)
