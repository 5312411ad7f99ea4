"""Creates the ``--redis`` listener, and connects it to this server's Clerks."""

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred, succeed
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from twisted_kv.adapters.steady_clock import seconds_since_boot
from twisted_kv.listeners.access.client_cache import ClientCache
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.listeners.redis.connection import RedisFactory
from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.listeners.redis.execution.group_clock import ASK_SECONDS, GroupClock
from twisted_kv.listeners.redis.execution.listeners import ListenerAddress
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.state import RedisListener
from twisted_kv.listeners.redis.store import RedisStore
from twisted_kv.server.advertised_host import advertised_host
from twisted_kv.server.process.open_files import connections_max
from twisted_kv.server.server import close_in_order
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.users import INTERNAL
from twisted_kv.transport.endpoints import bind_option, host_name_in
from twisted_kv.transport.network import PBNetwork


class RedisSetup:
    """The Redis listener as an IFrontEnd (server/common_setup). It uses TLS if the network has a certificate.

    Attributes:
        listener: the listener's state, including its clients and counters.
    """

    log = Logger(__name__)

    def __init__(self, settings: Settings, reactor: Any, network: PBNetwork, access: AccessControl) -> None:
        assert settings.redis is not None
        self._endpoint = settings.redis
        self._reactor = reactor
        self._security = network.security
        self._clients = ServerClients(reactor, network, lambda: ())
        self._network = network
        clock = GroupClock(lambda: int(1000 * seconds_since_boot()), lambda: time.time_ns() // 1_000_000)
        tasks = ListenerTasks(reactor, clock.now, lambda: self._clients.clerk(INTERNAL), self._run_in_thread)
        self._shared = SharedParts(tasks, clock)
        self._stores = ClientCache(self._make_store, lambda store: store.user_count > 0)
        self.listener = RedisListener(access, self._stores.client, reactor, self._shared)
        self._factory = RedisFactory(self.listener, connections_max(settings))
        self._port: Any = None

    def listen(self) -> Deferred[None]:
        return ensureDeferred(self._listen())

    def connect(self, clients: ServerClients, own_endpoint: str | None) -> None:
        self._clients = clients
        self._shared.group_clock.follow(self._shared.background, partial(self._ask_time, own_endpoint))
        if clients.member is not None:
            self._shared.read_at_once = clients.member.read_at_once
            self._shared.stamp = clients.member.stamp
        if own_endpoint is not None and hasattr(bound := self._port.getHost(), "port"):
            self._shared.background.start(self._announce, host_name_in(own_endpoint), bound.host, bound.port)

    def drain(self) -> Deferred[None]:
        """Stop listening and finish the running commands, since their clients could not learn the outcome later."""
        if self._port is None:
            return succeed(None)
        port, self._port = self._port, None
        stopped = maybeDeferred(port.stopListening)
        return close_in_order(lambda: ensureDeferred(self._factory.drain()), lambda: stopped)

    def close(self) -> Deferred[None]:
        self._factory.cut_all()
        return close_in_order(self.listener.close, self._stores.close)

    async def _listen(self) -> None:
        self._port = await bind_option("--redis", self._endpoint, self._factory, self._reactor, self._security)
        self.log.info("Clients of Redis at {address}", event="redis_listening", address=str(self._port.getHost()))

    async def _announce(self, name: str, interface: str, port: int) -> None:
        """Register this listener, so that the others can direct their clients to it."""
        host = await advertised_host(self._reactor, name, interface)
        if self._port is not None and host:
            self.listener.listeners.enter(ListenerAddress(host, port))

    def _ask_time(self, own_endpoint: str | None, endpoint: str) -> Deferred[float]:
        is_own = self._clients.member is not None and own_endpoint in (None, endpoint)
        return succeed(time.time()) if is_own else self._network.ask(endpoint, "time", timeout=ASK_SECONDS)

    def _run_in_thread(self, work: Callable[[], Any]) -> Deferred[Any]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)

    def _make_store(self, caller: str) -> RedisStore:
        return RedisStore(self._clients.clerk(caller), self._shared)
