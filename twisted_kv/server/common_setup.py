"""The setup that all services share: the network, the listeners and the directories."""

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.adapters.steady_clock import with_steady_timers
from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.listeners.access import revocations
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.operations.cluster_status.report import BackupStatus
from twisted_kv.replica.member import Member
from twisted_kv.server.factory import Failed, make_authenticator, make_network
from twisted_kv.server.options import ServiceOptions
from twisted_kv.server.process.directories import Directories
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import IRunnable, ListeningServer, ServerParts, close_in_order
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.server.twistd_service import ServerService
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.disk_executor import disk_for_long_work
lazy from twisted_kv.server.etcd_setup import EtcdSetup
lazy from twisted_kv.server.redis_setup import RedisSetup
lazy from twisted_kv.server.web_setup import WebSetup
lazy from twisted_kv.web.monitor import ServerMonitor


def make_service(options: ServiceOptions, make_server: Callable[[Settings, Any, Failed], IRunnable]) -> ServerService:
    """Return the service for twistd, which makes its server when it starts.

    The reactor may belong to a program that embeds the server, so it is not changed.
    """
    from twisted.internet import reactor as installed

    reactor = with_steady_timers(installed)
    make = partial(make_server, options.settings, reactor)
    request_memory.memory = ProcessMemory(
        options.settings.memory_max, now=time.monotonic, processor_seconds=time.thread_time
    )
    return ServerService(f"kv-{options.kind}", reactor, make, observer=options.observer())


class IFrontEnd(Protocol):
    """An optional listener (etcd or Redis) that translates another protocol's requests into Clerk calls."""

    def listen(self) -> Deferred[None]:
        """Fires when the endpoint is bound; fails with StartRefused if that is not possible."""

    def connect(self, clients: ServerClients, own_endpoint: str | None) -> None:
        """Start serving requests. The arguments are as in ``CommonSetup.connect``."""

    def drain(self) -> Deferred[None]:
        """Stop accepting work. Fires when the listener no longer needs this server's replicas."""

    def close(self) -> Deferred[None]:
        """End all connections and calls, after ``drain``; also works after a failed start."""


class CommonSetup:
    """The parts of a server that are created before its replicas. Optional parts are imported only if configured.

    Attributes:
        access: the logins and limits of all listeners.
        web: observes the members for the web server or for a host. It is None if there is neither.
        front_ends: the listeners for etcd and Redis that are configured.

    Args:
        monitor: the monitor of a server that a host runs, which is connected to the members.
    """

    def __init__(self, settings: Settings, reactor: Any, failed: Failed, monitor: ServerMonitor | None = None) -> None:
        self._settings, self._failed = settings, failed
        self.network = network = make_network(settings, reactor)
        security: Any = network.security
        self.access = AccessControl(reactor, security, settings.requests_per_second)
        self._access_checks = Periodic(reactor, revocations.CHECK_SECONDS, self.access.revocations.check)
        self.web: WebSetup | None = None
        if settings.web is not None or monitor is not None:
            self.web = WebSetup(settings.web, reactor, network, self.access, monitor)
        self.front_ends: list[IFrontEnd] = []
        if settings.etcd is not None:
            self.front_ends.append(EtcdSetup(settings, reactor, security, self.access))
        if settings.redis is not None:
            redis = RedisSetup(settings, reactor, network, self.access)
            self.front_ends.append(redis)
            if self.web is not None:
                self.web.redis = redis.listener
        self.directories = Directories(settings, reactor, disk_for_long_work(reactor), failed)

    def server(self, make_parts: Callable[[Any], ServerParts]) -> ListeningServer:
        """Return the server, which does not listen yet. ``make_parts`` makes its members, given the bound address."""
        settings, network = self._settings, self.network
        authenticator = partial(make_authenticator, settings, network, self.access)
        return ListeningServer(
            settings.listen, network, make_parts, self._failed, authenticator, self, self.directories
        )

    def observe(
        self,
        lag: ReactorLag,
        *members: tuple[Settings, Member],
        backups: Callable[[], BackupStatus | None] = lambda: None,
    ) -> None:
        """Give the web server or the host's monitor access to the replicas, if there is either."""
        if self.web is not None:
            self.web.set_members(lag, *members, backups=backups)

    def listen(self, port: Any) -> Deferred[None]:
        """Start the optional listeners, one after the other."""
        if self.access.is_enabled:
            self._access_checks.start()

        async def listen() -> None:
            if self.web is not None:
                await self.web.listen(port)
            for front_end in self.front_ends:
                await front_end.listen()

        return ensureDeferred(listen())

    def connect(self, clients: ServerClients, own_endpoint: str | None) -> None:
        """Let the front ends serve requests, once the members' directories are open.

        Args:
            own_endpoint: this server's client endpoint, which contains its host name, or None if it is the only server.
        """
        for front_end in self.front_ends:
            front_end.connect(clients, own_endpoint)

    def drain(self) -> Deferred[None]:
        """Drain the etcd and Redis listeners. Fires when they no longer need this server's replicas."""
        return close_in_order(*[front_end.drain for front_end in self.front_ends])

    def close(self) -> Deferred[None]:
        """Stop the optional listeners."""
        self._access_checks.stop()
        return close_in_order(*[each.close for each in (self.web, *self.front_ends) if each is not None])
