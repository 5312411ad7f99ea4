"""The servers that ``twistd`` runs, with their listeners and files, on simulated TCP and in virtual time.

Unlike ``SimulatedCluster``, this has no checkers, whose work grows with the data. It uses only what earlier versions
have too, so that the table can measure them.
"""

import json
import shutil
import sqlite3
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from inspect import isawaitable
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import hiredis
from twisted.internet.defer import Deferred, DeferredQueue, ensureDeferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.protocol import Protocol
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from tests.growth.growth_meter import SQLITE_STEPS, Meter
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.server.controller import controller_server
from twisted_kv.server.group import group_server
from twisted_kv.settings.server_settings import Settings
from twisted_kv.simulation.world.links import Conditions, Links
from twisted_kv.simulation.world.tcp_reactor import HostReactor, SimulatedSocket, TcpConnections
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing.real_store import memory_directory
from twisted_kv.transport.network import PBNetwork

GID, OTHER_GID = 100, 101
SHARDS = 2
TAG = "{etcd:default}"
"""That of the keys of etcd's clients. The group GID serves its shard."""
SHARD = shard_of(TAG, SHARDS)
PORT, ETCD_PORT, REDIS_PORT, WEB_PORT = 7000, 2379, 6379, 9100
CLIENT = "127.0.0.1"
LINK_SECONDS = (1e-5, 1e-5)
"""Short, so that few heartbeats fall into a call."""
RUN_SECONDS = 400.0
WALL_SECONDS = 1_800_000_000


def address(gid: int, node: int = 1) -> str:
    return f"127.1.{gid}.{node}"


def endpoint(gid: int, node: int = 1) -> str:
    return f"tcp:{address(gid, node)}:{PORT}"


class Threads:
    """A thread pool whose work runs as calls of the world's clock, so it belongs to no turn of a server."""

    def __init__(self, world: World) -> None:
        self._clock = world.clock

    def start(self) -> None: ...
    def stop(self) -> None: ...

    def callInThreadWithCallback(self, done: Callable[[bool, Any], None], work: Callable[[], Any]) -> None:
        def run() -> None:
            try:
                result = work()
            except Exception:
                done(False, Failure())
            else:
                done(True, result)

        self._clock.callLater(0, run)


@implementer(IReactorFromThreads)
class Reactor(HostReactor):
    def callFromThread(self, work: Callable[..., Any], *arguments: Any) -> None:
        self.callLater(0, work, *arguments)

    def getThreadPool(self) -> Threads:
        return Threads(self._streams.world)


class Stream(Protocol):
    """A connection to the listener for Redis, or to one for HTTP."""

    def __init__(self) -> None:
        self._received: DeferredQueue[bytes] = DeferredQueue()
        self._replies = hiredis.Reader()

    def dataReceived(self, data: bytes) -> None:
        self._received.put(data)

    def send(self, *commands: Any) -> None:
        """Send commands of Redis, each as text with spaces or as a list of words."""
        lists = [command.split() if isinstance(command, str) else command for command in commands]
        self.transport.write(b"".join([hiredis.pack_command(tuple(words)) for words in lists]))

    async def reply(self) -> Any:
        while (reply := self._replies.gets()) is False:
            self._replies.feed(await self._received.get())
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def ask(self, *commands: Any) -> Any:
        """Send commands of Redis together, and return the last reply."""
        self.send(*commands)
        return [await self.reply() for _ in commands][-1]

    async def request(self, line: str, body: bytes = b"") -> bytes:
        """Send a request of HTTP, and return the body of the answer; of a stream its beginning."""
        self.transport.write(
            f"{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
        )
        head, _, answer = (await self.read_until(b"\r\n\r\n")).partition(b"\r\n\r\n")
        parts, missing = [answer], int(head.lower().partition(b"content-length:")[2].partition(b"\r")[0] or 0)
        while (missing := missing - len(parts[-1])) > 0:
            parts.append(await self._received.get())
        assert head.split()[1] == b"200", (line, head, parts[:2])
        return b"".join(parts)

    async def read_until(self, text: bytes, read: bytes = b"") -> bytes:
        while text not in read:
            read += await self._received.get()
        return read


class Cluster:
    """One controller, the group GID with so many members, the group OTHER_GID with one, and their clients.

    Attributes:
        size: how much the cluster has of what grows.
        kept: what a row or a dimension needs later.
    """

    shards, link_seconds, listener_gid = SHARDS, LINK_SECONDS, GID
    listeners: Mapping[str, int] = {"etcd": ETCD_PORT, "redis": REDIS_PORT, "web": WEB_PORT}

    def __init__(self, path: Path, world: World, meter: Meter, members: int) -> None:
        self.path, self.world, self.meter = path, world, meter
        self.size = 0
        self.kept: dict[str, Any] = {}
        self.random = Random(world.seed)
        self.members = {0: 1, GID: members, OTHER_GID: 1}
        self.controllers = [endpoint(0)]
        self.servers: dict[tuple[int, int], Any] = {}
        conditions = Conditions(request_seconds=self.link_seconds, reply_seconds=self.link_seconds)
        self._tcp = TcpConnections(world, Links(conditions))
        self._failures: list[Failure] = []
        self._hosts: dict[tuple[int, int], Any] = {}
        self.reactor = Reactor(self._tcp, world.host(CLIENT))
        self.network = PBNetwork(self.reactor)
        self.clerk, self.other_clerk = self.new_clerk(), self.new_clerk()
        self.admin = ControllerClerk(self.controllers, self.reactor, self.random, self.network)

    def new_clerk(self) -> Clerk:
        return Clerk(self.controllers, self.reactor, self.random, PBNetwork(self.reactor))

    async def open(self) -> None:
        for gid, count in self.members.items():
            for node in range(1, count + 1):
                await self.start(gid, node)
        await self.admin.join({gid: self.endpoints(gid) for gid in (GID, OTHER_GID)})
        await self.admin.move(SHARD, GID)
        await self.admin.move(1 - SHARD, OTHER_GID)
        await self.sleep(5)
        await self.connect_listeners()

    async def connect_listeners(self) -> None:
        self.redis, self._etcd = await self.connect(REDIS_PORT), await self.connect(ETCD_PORT)

    async def close(self) -> None:
        for client in (self.clerk, self.other_clerk, self.admin):
            await client.close()
        for gid, node in [*self.servers]:
            await self.stop(gid, node)

    def endpoints(self, gid: int) -> list[str]:
        return [endpoint(gid, node) for node in range(1, self.members[gid] + 1)]

    async def start(self, gid: int, node: int = 1) -> None:
        listeners = self.listeners if (gid, node) == (self.listener_gid, 1) else {}
        settings = Settings(
            "group" if gid else "controller",
            self.path / f"{gid}-{node}",
            f"tcp:{PORT}",
            node,
            dict(enumerate(self.endpoints(gid), 1)),
            tuple(self.controllers) if gid else (),
            gid,
            shards=None if gid else self.shards,
            compare_seconds=-1,
            **{name: f"tcp:{port}:interface=127.0.0.1" for name, port in listeners.items()},
        )
        host = self._hosts[gid, node] = self.world.host(address(gid, node))
        make = group_server if gid else controller_server
        server = self.servers[gid, node] = make(settings, Reactor(self._tcp, host), self._failures.append)
        await server.start()

    async def stop(self, gid: int, node: int = 1) -> None:
        await self.servers.pop((gid, node)).stop()
        host = self._hosts.pop((gid, node))
        self._tcp.process_died(host)
        host.clock.stop()

    def member(self, node: int = 1, gid: int = GID) -> Any:
        member = self.servers[gid, node]._parts.members[0]
        return getattr(member, "_member", member)  # with --web, a wrapper measures its requests

    async def checkpoint(self) -> None:
        """Let all running members of GID write a checkpoint."""
        await self.clerk.put(TAG + "checkpoint", "")
        await self.sleep(0.3)
        for gid, node in self.servers:
            if gid == GID:
                running = self.member(node)._running
                await running.checkpoints.write_up_to(running.replica.applied)

    def sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self.reactor, seconds)

    async def until(self, condition: Callable[[], Any]) -> None:
        while not await result_of(condition()):
            await self.sleep(0.1)

    def connect(self, port: int) -> Deferred[Stream]:
        return connectProtocol(TCP4ClientEndpoint(self.reactor, address(self.listener_gid), port), Stream())

    async def etcd(self, path: str, **fields: Any) -> Any:
        """Make a call of etcd in JSON; bytes are encoded."""
        return json.loads(await self._etcd.request(f"POST /v3/{path}", etcd_json(fields)))

    def run(self, work: Callable[[Cluster], Any]) -> Any:
        """Let virtual time pass until a function of this cluster has its result."""

        async def call() -> Any:
            return await result_of(work(self))

        clock, results = self.world.clock, []
        ensureDeferred(call()).addBoth(results.append)
        self.meter.end_turn(False)
        deadline = clock.seconds() + RUN_SECONDS
        while not results and not self._failures:
            assert clock.seconds() < deadline, "the work did not end"
            clock.step()
            self.meter.end_turn(clock.running not in (CLIENT, "world"))
        (result, *_) = self._failures + results
        return result.raiseException() if isinstance(result, Failure) else result

    def new_directory(self) -> Path:
        shutil.rmtree(self.path / "directory", ignore_errors=True)
        return self.path / "directory"


async def result_of(result: Any) -> Any:
    return await result if isawaitable(result) else result


def etcd_json(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, default=lambda data: b64encode(data).decode()).encode()


@contextmanager
def running_cluster(meter: Meter, members: int, make: Callable[..., Cluster] = Cluster, seed: int = 1) -> Iterator[Any]:
    world, connect = World(seed), sqlite3.connect

    def connect_counted(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(*arguments, **options)
        connection.set_progress_handler(meter.count_sqlite, SQLITE_STEPS)
        return connection

    replaced = {
        "os.urandom": Random(seed).randbytes,
        "time.time_ns": lambda: int(1e9 * (WALL_SECONDS + world.clock.seconds())),
        "sqlite3.connect": connect_counted,
        "twisted_kv.storage.disk_executor.ThreadPool": lambda *_: Threads(world),
    }
    with ExitStack() as stack:
        for name, replacement in replaced.items():
            stack.enter_context(patch(name, replacement))
        for name in ("setTcpNoDelay", "setTcpKeepAlive"):
            stack.enter_context(patch.object(SimulatedSocket, name, lambda *_: None, create=True))
        path = stack.enter_context(TemporaryDirectory(prefix="twisted-kv-", dir=memory_directory()))
        cluster = make(Path(path), world, meter, members)
        cluster.run(type(cluster).open)
        yield cluster
        cluster.run(Cluster.close)
