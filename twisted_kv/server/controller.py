"""The service ``kv-controller``: one replica of the controller, which stores the configurations of the cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

from twisted.python.failure import Failure

from twisted_kv.server.client_cache import ClientCache
from twisted_kv.server.directories import Directories
from twisted_kv.server.etcd_setup import EtcdSetup, HttpListeners
from twisted_kv.server.event_buffer import RecentEvents
from twisted_kv.server.factory import assemble_controller, controller_clerk, make_authenticator, make_network, users_of
from twisted_kv.server.options import PeerOptions, flags_of, parameters_of
from twisted_kv.server.reactor_lag import ReactorLag
from twisted_kv.server.redis_setup import RedisSetup
from twisted_kv.server.script_api import controller_functions
from twisted_kv.server.server import ListeningServer, ServerParts
from twisted_kv.server.settings import Kind, Settings
from twisted_kv.server.status import controller_status
from twisted_kv.server.twistd_service import ServerService, freeze_gc
from twisted_kv.server.unjoined_groups import UnjoinedGroups
from twisted_kv.server.web_setup import WebSetup
from twisted_kv.storage.disk_executor import disk_for_long_work


class Options(PeerOptions):
    """Command line of ``twistd kv-controller``."""

    kind: ClassVar[Kind] = "controller"
    synopsis = "--node N --data DIR --listen ENDPOINT --peer N=ENDPOINT ... [options]"
    examples = (
        "twistd -n kv-controller --node 1 --data c1 --listen tcp:7001:interface=127.0.0.1 "
        "--peer 1=tcp:127.0.0.1:7001 --peer 2=tcp:127.0.0.1:7002 --peer 3=tcp:127.0.0.1:7003",
    )
    optParameters = parameters_of("controller")
    optFlags = flags_of("controller")


def makeService(options: Options) -> ServerService:
    """Return the service for twistd."""
    from twisted.internet import reactor

    # Before the first callLater: timers must not follow the wall clock, which can be set.
    reactor.seconds = time.monotonic  # type: ignore[method-assign]
    make = partial(controller_server, options.settings, reactor)
    return ServerService("kv-controller", reactor, make, before_start=freeze_gc, observer=options.observer())


def controller_server(settings: Settings, reactor: Any, failed: Callable[[Failure], None]) -> ListeningServer:
    """Return a server with one replica of the controller; it does not listen yet."""
    network = make_network(settings, reactor)
    web = WebSetup(settings.web, reactor, network)
    etcd = EtcdSetup(settings, reactor, network, web.refusal_counters)
    redis = RedisSetup(settings, reactor, network, web.refusal_counters)
    directories = Directories(settings, reactor, disk_for_long_work(reactor), failed)

    def make_parts(_: Any) -> ServerParts:
        member = assemble_controller(settings, reactor, network, failed, directories.open_or_create()[settings.data])

        def controllers() -> tuple[str, ...]:
            return tuple(member.peers.values())

        clerks = ClientCache(
            lambda caller: controller_clerk(controllers(), reactor, network, caller), controller_functions
        )
        lag = ReactorLag(reactor)
        unjoined, events = UnjoinedGroups(reactor.seconds), RecentEvents()
        web.set_members(lag, (settings, member), redis=redis.listener)
        etcd.connect(network, controllers, users_of(member))
        redis.connect(network, controllers, users_of(member))
        own = {"status": unjoined.add_to(lag.add_to(partial(controller_status, member)))}
        return ServerParts(
            (member,),
            (clerks, lag, events),
            # A server that waits to be added knows no controller.
            lambda caller: {**(clerks.names(caller) if controllers() else {}), **own},
            users_of(member),
            {**unjoined.handlers, **events.handlers},
        )

    reception = partial(make_authenticator, settings, reactor, network, web.refusal_counters)
    return ListeningServer(
        settings.listen, network, make_parts, failed, reception, HttpListeners(web, etcd, redis), directories
    )
