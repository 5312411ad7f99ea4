"""What all services set up alike: the network, the listeners and the directories."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.access.control import AccessControl
from twisted_kv.memory.process_memory import ProcessMemory
from twisted_kv.memory.request_memory import request_memory
from twisted_kv.server.etcd_setup import EtcdSetup
from twisted_kv.server.factory import Failed, make_authenticator, make_network
from twisted_kv.server.options import ServiceOptions
from twisted_kv.server.redis_setup import RedisSetup
from twisted_kv.server.server import IRunnable, ListeningServer, ServerParts, close_in_order
from twisted_kv.server.twistd_service import ServerService
from twisted_kv.server.web_setup import WebSetup
from twisted_kv.server_process.directories import Directories
from twisted_kv.server_process.garbage import freeze_gc
from twisted_kv.server_process.reactor_setup import prepare_reactor
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.disk_executor import disk_for_long_work
from twisted_kv.web.monitor import ServerMonitor


def make_service(options: ServiceOptions, make_server: Callable[[Settings, Any, Failed], IRunnable]) -> ServerService:
    """Return the service for twistd, which makes its server when it starts."""
    from twisted.internet import reactor

    prepare_reactor(reactor)
    make = partial(make_server, options.settings, reactor)
    request_memory.memory = ProcessMemory(options.settings.memory_max, now=time.monotonic)
    return ServerService(f"kv-{options.kind}", reactor, make, before_start=freeze_gc, observer=options.observer())


class CommonSetup:
    """The parts of a server that exist before its members.

    Attributes:
        access: the logins and limits of all listeners.
        web, etcd, redis: the optional listeners, which start and stop with the server.

    Args:
        monitor: for a server of a host; it is connected with the members.
    """

    def __init__(self, settings: Settings, reactor: Any, failed: Failed, monitor: ServerMonitor | None = None) -> None:
        self._settings, self._failed = settings, failed
        self.network = network = make_network(settings, reactor)
        security: Any = network.security
        self.access = AccessControl(reactor, security, settings.requests_per_second)
        self.web = WebSetup(settings.web, reactor, network, self.access, monitor)
        self.etcd = EtcdSetup(settings, reactor, network, self.access)
        self.redis = RedisSetup(settings, reactor, network, self.access)
        self.directories = Directories(settings, reactor, disk_for_long_work(reactor), failed)

    def server(self, make_parts: Callable[[Any], ServerParts]) -> ListeningServer:
        """Return the server, which does not listen yet. ``make_parts`` makes its members, given the bound address."""
        settings, network = self._settings, self.network
        authenticator = partial(make_authenticator, settings, network, self.access)
        return ListeningServer(
            settings.listen, network, make_parts, self._failed, authenticator, self, self.directories
        )

    def listen(self, port: Any) -> Deferred[None]:
        """Start the optional listeners, one after the other."""

        async def listen() -> None:
            for listener in (self.web, self.etcd, self.redis):
                await listener.listen(port)

        return ensureDeferred(listen())

    def drain(self) -> Deferred[None]:
        """Let the listener for Redis finish its commands, whose clients cannot learn their outcome later."""
        return self.redis.drain()

    def close(self) -> Deferred[None]:
        """Stop the optional listeners."""
        return close_in_order(self.web.close, self.etcd.close, self.redis.close)
