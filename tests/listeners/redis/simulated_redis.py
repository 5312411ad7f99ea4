"""A listener for Redis' clients in a simulated cluster. Bytes go in and come out, in virtual time."""

from io import BytesIO
from random import Random
from typing import Any

from twisted.internet.testing import StringTransportWithDisconnection

from tests.listeners.redis.resp_client import pack, read_reply
from tests.support.fake_access import fake_access
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.client.clerk import Clerk
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.redis.connection import RedisFactory
from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.listeners.redis.execution.group_clock import GroupClock
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.settings import REDIS_SETTINGS, RedisSettings
from twisted_kv.listeners.redis.state import RedisListener
from twisted_kv.listeners.redis.store import RedisStore
from twisted_kv.state_machine.redis_values.tree import TreeLimits
from twisted_kv.state_machine.users import User, Users

SHARDS = 4
NOW = 1_800_000_000_000
SMALL_TREES = TreeLimits(entries_max=4)
"""A few members make a tree of several levels."""
FEW_KEYS_MAX = 1100
"""A lower limit for the keys of a command."""
"""The wall clock of a new listener, in ms. It moves only if a test moves it."""


class Transport(StringTransportWithDisconnection):
    def setTcpNoDelay(self, enabled: bool) -> None: ...
    def setTcpKeepAlive(self, enabled: bool) -> None: ...
    def getPeerCertificate(self) -> None: ...

    def abortConnection(self) -> None:
        self.loseConnection()


class Connection:
    """A connection of a client."""

    def __init__(self, server: SimulatedRedis) -> None:
        self._cluster = server.cluster
        self.protocol = server.factory.buildProtocol(None)
        self.transport = Transport()
        self.transport.protocol = self.protocol
        self.protocol.makeConnection(self.transport)

    def send(self, *requests: str | list[Any]) -> None:
        """Send requests, as text with spaces or as lists of words."""
        lists = [request.split() if isinstance(request, str) else request for request in requests]
        self.protocol.dataReceived(b"".join([pack(*words) for words in lists]))

    async def wait(self) -> list[Any]:
        """Return the replies when the server has nothing more to do."""
        while self.protocol.is_serving and self.protocol._writable is None:
            await self._cluster.sleep(0.002)
        return self._take_replies()

    def received(self, seconds: float = 0.5) -> list[Any]:
        """Return what has arrived after some time, also if a command still blocks."""
        self._cluster.pass_time(seconds)
        return self._take_replies()

    def _take_replies(self) -> list[Any]:
        data = self.transport.value()
        self.transport.clear()
        file, replies = BytesIO(data), []
        while file.tell() < len(data):
            replies.append(read_reply(file))
        return replies

    def replies(self) -> list[Any]:
        return self._cluster.run(self.wait())

    def ask_all(self, *requests: str | list[Any]) -> list[Any]:
        self.send(*requests)
        return self.replies()

    def ask(self, request: str | list[Any]) -> Any:
        (reply,) = self.ask_all(request)
        return reply

    def check(self, *pairs: tuple[str | list[Any], Any]) -> None:
        """Send requests one by one, each with its expected reply."""
        for request, expected in pairs:
            reply = self.ask(request)
            assert reply == expected, f"{request}: {reply!r}, not {expected!r}"


class SimulatedRedis:
    """The listener of one server."""

    def __init__(
        self,
        cluster: InspectedCluster,
        name: str = "redis",
        has_tls: bool = False,
        group_clock: GroupClock | None = None,
        settings: RedisSettings = REDIS_SETTINGS,
    ) -> None:
        self.cluster, self.name = cluster, name
        self.now = NOW
        self.users = Users()
        self.thread_count = 0
        self.stores: dict[str, RedisStore] = {}
        self._host = cluster.clerk(name)
        access = fake_access(cluster.clock, lambda: self.users, has_tls)
        now = group_clock.now if group_clock else lambda: self.now
        self.shared = SharedParts(
            ListenerTasks(self._host.router.clock, now, lambda: self._make_clerk("", "own"), self._run_in_thread),
            group_clock,
            settings,
        )
        self.factory = RedisFactory(RedisListener(access, self.store_of, cluster.clock, self.shared))

    def store_of(self, caller: str) -> RedisStore:
        if caller not in self.stores:
            self.stores[caller] = RedisStore(self._make_clerk(caller, caller), self.shared)
        return self.stores[caller]

    def read_from(self, name: str) -> None:
        """Behave as if this listener were in the process of a member, until that is killed."""
        self.shared.read_at_once = self.cluster.member(name).server.read_at_once

    def connect(self, database: int = 0) -> Connection:
        connection = Connection(self)
        if database:
            assert connection.ask(f"SELECT {database}") == "OK"
        return connection

    def log_in(self, name: str, reads: tuple[str, ...], writes: tuple[str, ...]) -> Connection:
        """Make a user of the cluster, and return a connection of that user in database 1."""
        self.cluster.run(self.cluster.controller_clerk().set_user(name, reads=reads, writes=writes))
        self.cluster.pass_time(3)
        self.users = self.users.with_user(User(name, reads=reads, writes=writes))
        connection = self.connect(1)
        connection.protocol.client.login = Login(f"user:{name}")
        return connection

    def stored_keys(self) -> list[str]:
        """Return all keys of the store."""

        async def read() -> list[str]:
            return [key async for key in self._host.keys("")]

        return self.cluster.run(read())

    def close(self) -> None:
        self.factory.cut_all()
        self.factory.listener.close()
        for store in self.stores.values():
            store.close()

    def _make_clerk(self, caller: str, name: str) -> Clerk:
        host, endpoints = self._host.router, self.cluster.endpoints_of(0)
        return Clerk(endpoints, host.clock, Random(f"{self.name}/{name}"), host.network, caller)

    def _run_in_thread(self, work: Any) -> Any:
        self.thread_count += 1
        return self.cluster.sleep(0.001).addCallback(lambda _: work())


class RunningRedis(SimulatedRedis):
    """A listener whose wall clock follows the virtual time."""

    now = property(lambda self: wall_clock(self.cluster.now), lambda self, _: None)


def wall_clock(seconds: float) -> int:
    return NOW + int(seconds * 1000)
