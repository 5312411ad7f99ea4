"""A cluster in memory: the production servers with real files, over Perspective Broker, in simulated time.

It has one controller, one group of three, and a normal client. Only the reactor is not production code. A logged
failure or a stopped server becomes a Finding.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import Any, NamedTuple

from twisted.logger import globalLogPublisher

from tests.fuzz.fuzz_reactor import FuzzReactor
from twisted_kv.server import factory
from twisted_kv.server.controller import controller_server
from twisted_kv.server.group import group_server
from twisted_kv.server.node import node_server
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.disk_executor import DirectDisk
from twisted_kv.transport.network import PBNetwork

GID = 100
SHARDS = 8
CONTROLLER_PORT = 7001
GROUP_PORTS = (7101, 7102, 7103)
NODE_PORT = 7000


class Finding(Exception):
    """A rule is violated."""


def endpoint(port: int) -> str:
    """Return the client endpoint of a port."""
    return f"tcp:127.0.0.1:{port}"


def ram_directory() -> Path:
    """Return a new directory, in memory if possible."""
    return Path(tempfile.mkdtemp(prefix="kv-fuzz-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))


class Fingerprint(NamedTuple):
    """The values of a replica that must not change while nothing is accepted."""

    term: int
    leader: int
    commit: int
    applied: int
    last: int
    vote: int


class Servers:
    """Servers on one reactor.

    Args:
        seed: of all random numbers.
        node: start one kv-node instead of a cluster.
    """

    def __init__(self, seed: int, node: bool = False) -> None:
        self.reactor = FuzzReactor()
        self.path = ram_directory()
        self.problems: list[str] = []
        self._randoms = Random(seed)
        globalLogPublisher.addObserver(self._observe_log)
        with self._patched_factory():
            settings = self._node_settings() if node else self._cluster_settings()
            make = {"controller": controller_server, "group": group_server, "node": node_server}
            self.servers = {
                int(each.listen.split(":")[1]): make[each.kind](each, self.reactor, self._failed) for each in settings
            }
            for server in self.servers.values():
                server.start().addErrback(self._failed)
            self.reactor.settle()
        for listener in self.reactor.listeners.values():
            for logger in (listener._logger, listener._unauthenticated_logger):
                logger._burst = logger._tokens = 1e12  # log every traceback
        self.clerk = ServerClients(self.reactor, PBNetwork(self.reactor), lambda: self._controllers).clerk()
        self.admin = ServerClients(self.reactor, PBNetwork(self.reactor), lambda: self._controllers).controller_clerk()
        if not node:
            self.reactor.pass_seconds(2.0)
            self.wait(self.admin.join({GID: [endpoint(port) for port in GROUP_PORTS]}))
        self.wait(self.clerk.put("k", "v"))

    def close(self) -> None:
        """Stop all servers and remove the files."""
        for client in (self.clerk, self.admin):
            client.close()
        for server in self.servers.values():
            server.stop()
        self.reactor.pass_seconds(5.0)
        globalLogPublisher.removeObserver(self._observe_log)
        shutil.rmtree(self.path, ignore_errors=True)

    def wait(self, deferred: Any, seconds: float = 30.0) -> Any:
        """Let time pass until a Deferred fires; return its result or raise its error."""
        ended: list[Any] = []
        deferred.addBoth(ended.append)
        self.reactor.settle()
        deadline = self.reactor.seconds() + seconds
        while not ended:
            if self.reactor.seconds() > deadline:
                raise Finding("a normal call did not return")
            self.reactor.pass_seconds(0.05)
        result = ended[0]
        if hasattr(result, "raiseException"):
            result.raiseException()
        return result

    def check(self) -> None:
        """Raise a Finding for problems since the last call."""
        if self.problems:
            problems, self.problems = self.problems, []
            raise Finding(problems[0])

    def check_service(self) -> None:
        """Check that a normal client is served.

        Raises:
            Finding: it is not.
        """
        try:
            self.wait(self.clerk.put("normal", "yes", timeout=20.0))
            value = self.wait(self.clerk.get("normal", timeout=20.0))
        except Finding:
            raise
        except Exception as error:
            raise Finding(f"a normal call failed: {error}") from None
        if value != "yes":
            raise Finding(f"a normal client reads {value!r} after it wrote 'yes'")

    def members(self, port: int) -> list[Any]:
        """Return the replicas of the server on a port."""
        return list(self.servers[port]._parts.members)

    def fingerprints(self, port: int) -> tuple[Fingerprint, ...]:
        """Return the fingerprints of all running replicas on a port."""
        return tuple([_fingerprint(member) for member in self.members(port) if member.replica is not None])

    def digests(self, port: int) -> tuple[tuple[int, int], ...]:
        """Return (applied index, digest of the state machine) of all running replicas on a port."""
        running = [member for member in self.members(port) if member.replica is not None]
        return tuple([(member.replica.applied, member.machine.digest()) for member in running])

    @property
    def _controllers(self) -> tuple[str, ...]:
        return (endpoint(CONTROLLER_PORT if CONTROLLER_PORT in self.servers else NODE_PORT),)

    def _cluster_settings(self) -> list[Settings]:
        def settings(kind: Any, gid: int, node: int, ports: tuple[int, ...]) -> Settings:
            port = ports[node - 1]
            return Settings(
                kind,
                self.path / str(port),
                f"tcp:{port}:interface=127.0.0.1",
                node,
                MappingProxyType({number: endpoint(each) for number, each in enumerate(ports, 1)}),
                (endpoint(CONTROLLER_PORT),) if gid else (),
                gid,
                shards=SHARDS,
                value_bytes_max=100_000,
                log_bytes_max=1 << 20,
            )

        members = [settings("group", GID, node, GROUP_PORTS) for node in (1, 2, 3)]
        return [settings("controller", 0, 1, (CONTROLLER_PORT,)), *members]

    def _node_settings(self) -> list[Settings]:
        return [Settings("node", self.path / "node", f"tcp:{NODE_PORT}:interface=127.0.0.1", shards=SHARDS)]

    @contextmanager
    def _patched_factory(self) -> Iterator[None]:
        """Make random numbers depend on the seed, and disks write without threads."""
        originals = factory.fresh_random, factory.choose_disks
        factory.fresh_random = lambda: Random(self._randoms.getrandbits(64))
        factory.choose_disks = lambda path, reactor, count: tuple(DirectDisk() for _ in range(count))
        try:
            yield
        finally:
            factory.fresh_random, factory.choose_disks = originals

    def _failed(self, failure: Any) -> None:
        self.problems.append(f"a server stopped: {failure.getErrorMessage()}")

    def _observe_log(self, event: dict[str, Any]) -> None:
        failure = event.get("log_failure")
        if failure is not None:
            self.problems.append(f"logged as a bug: {failure.getErrorMessage()}\n{failure.getTraceback()}")


def _fingerprint(member: Any) -> Fingerprint:
    replica = member.replica
    status, state = replica.status(), replica._core.state
    return Fingerprint(status.term, status.leader, status.commit, status.applied, state.log.last, state.vote)
