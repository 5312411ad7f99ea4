"""Makes the listener of ``--redis``, and connects it with Clerks of this server.

The modules of redis/ are imported only if the option is given.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred, succeed
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from twisted_kv.access.client_cache import ClientCache
from twisted_kv.access.control import AccessControl
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.current_endpoints import CurrentEndpoints
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import INetwork
from twisted_kv.replica.member import Member
from twisted_kv.server.factory import key_clerk
from twisted_kv.server.server import close_in_order
from twisted_kv.server_process.open_files import connections_max
from twisted_kv.settings.server_settings import Settings
from twisted_kv.transport.endpoints import host_of, server_endpoint
from twisted_kv.transport.network import PBNetwork

if TYPE_CHECKING:
    from twisted_kv.redis.connection import RedisFactory
    from twisted_kv.redis.state import RedisListener
    from twisted_kv.redis.store import RedisStore


class RedisSetup:
    """The listener; without ``--redis`` its methods do nothing.

    Args:
        network: its certificate is used for TLS, if it has one.
    """

    log = Logger()

    def __init__(self, settings: Settings, reactor: Any, network: PBNetwork, access: AccessControl) -> None:
        self._settings = settings
        self._reactor = reactor
        self._network = network
        self._calls: INetwork = network
        self._access = access
        self._controllers: Callable[[], Sequence[str]] = tuple
        self._cluster: Callable[[], str] = str
        self._stores = ClientCache(self._make_store, lambda store: {}, _is_used)
        self._factory: RedisFactory | None = None
        self._port: Any = None

    @property
    def listener(self) -> RedisListener | None:
        """Its clients and counts, once it listens."""
        return None if self._factory is None else self._factory.listener

    def listen(self, port: Any) -> Deferred[None]:
        """Fires when the endpoint is bound; fails with StartRefused if that is not possible."""
        return succeed(None) if self._settings.redis is None else ensureDeferred(self._listen(self._settings.redis))

    def connect(
        self, network: INetwork, controllers: Callable[[], Sequence[str]], cluster: Callable[[], str] = str
    ) -> None:
        """Serve requests; the directories of the members are open.

        Args:
            network: for the calls to groups and controllers.
            controllers: returns the client endpoints of the controllers.
            cluster: as for ``key_clerk``.
        """
        self._calls, self._controllers, self._cluster = network, controllers, cluster

    def read_from(self, member: Member) -> None:
        """Let the listener ask the member of a group in this process directly."""
        if self.listener is not None:
            self.listener.shared.read_at_once = member.read_at_once

    def announce(self, endpoint: str) -> None:
        """Let the other listeners name this one to their clients. ``endpoint`` is that of the server."""
        if self.listener is not None and hasattr(bound := self._port.getHost(), "port"):
            self.listener.shared.background.start(self._enter, self.listener, host_of(endpoint), bound.host, bound.port)

    def drain(self) -> Deferred[None]:
        """Stop listening, and finish the commands that were begun. The members must still run."""
        if self._port is None or self._factory is None:
            return succeed(None)
        (port, self._port), factory = (self._port, None), self._factory
        stopped = maybeDeferred(port.stopListening)
        return close_in_order(lambda: ensureDeferred(factory.drain()), lambda: stopped)

    def close(self) -> Deferred[None]:
        """End all connections and calls, after ``drain``; also works after a failed start."""
        if self._factory is None:
            return succeed(None)
        self._factory.cut_all()
        return close_in_order(self._factory.listener.close, self._stores.close)

    async def _enter(self, listener: RedisListener, name: str, interface: str, port: int) -> None:
        """Prefer the name of the server to its interface, since the certificate has that name."""
        from twisted_kv.redis.execution.listeners import ListenerAddress

        is_named = interface in ("0.0.0.0", "::") or interface in await self._run_in_thread(lambda: _addresses_of(name))
        if self._port is not None and (host := name if is_named else interface):
            listener.listeners.enter(ListenerAddress(host, port))

    async def _listen(self, endpoint: str) -> None:
        from twisted_kv.redis.connection import RedisFactory
        from twisted_kv.redis.execution.background import ListenerTasks
        from twisted_kv.redis.execution.shared import SharedParts
        from twisted_kv.redis.state import RedisListener

        reactor = self._reactor
        security: Any = self._network.security
        shared = SharedParts(
            ListenerTasks(
                reactor, lambda: time.time_ns() // 1_000_000, lambda: self._make_clerk(""), self._run_in_thread
            )
        )
        listener = RedisListener(self._access, self._stores.client, reactor, shared)
        self._factory = RedisFactory(listener, connections_max(self._settings))
        try:
            server = server_endpoint(reactor, endpoint)
            self._port = await (server if security is None else security.server_endpoint(server)).listen(self._factory)
        except Exception as error:
            raise StartRefused(f"cannot listen on --redis {endpoint}: {error}") from error
        self.log.info("Clients of Redis at {address}", event="redis_listening", address=str(self._port.getHost()))

    def _run_in_thread(self, work: Callable[[], Any]) -> Deferred[Any]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)

    def _make_store(self, caller: str) -> RedisStore:
        from twisted_kv.redis.store import RedisStore

        assert self.listener is not None
        return RedisStore(self._make_clerk(caller), self.listener.shared)

    def _make_clerk(self, caller: str) -> Clerk:
        return key_clerk(CurrentEndpoints(self._controllers), self._reactor, self._calls, caller, self._cluster)


def _addresses_of(name: str) -> list[object]:
    try:
        return [address[0] for *_, address in socket.getaddrinfo(name, None)]
    except OSError:
        return []


def _is_used(store: RedisStore) -> bool:
    return store.user_count > 0
