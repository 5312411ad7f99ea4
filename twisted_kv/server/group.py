"""The service ``kv-group``: one member of a replica group, which stores keys and values."""

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

from twisted.python.failure import Failure

from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.listeners.script_api import ScriptFunction
from twisted_kv.operations.cluster_status.member_status import (
    group_activity,
    group_loads,
    group_machine,
    server_status,
    to_wire,
)
from twisted_kv.operations.cluster_status.unjoined_groups import UnjoinedAnnouncer
from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.server.common_setup import CommonSetup, make_service
from twisted_kv.server.factory import UserTable, make_group_member
from twisted_kv.server.options import ControllersOption, PeerOptions, flags_of, parameters_of
from twisted_kv.server.process.event_buffer import RecentEvents
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import ListeningServer, ServerParts
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.server.twistd_service import ServerService
from twisted_kv.settings.server_settings import Kind, Settings
from twisted_kv.transport.local_calls import LocalCalls
lazy from twisted_kv.web.monitor import ServerMonitor


class Options(ControllersOption, PeerOptions):
    """Command line of ``twistd kv-group``."""

    kind: ClassVar[Kind] = "group"
    synopsis = "--gid G --node N --data DIR --listen ENDPOINT --peer N=ENDPOINT ... --controller ENDPOINT ..."
    examples = (
        "twistd -n kv-group --gid 100 --node 1 --data g1 --listen tcp:7101:interface=127.0.0.1 "
        "--peer 1=tcp:127.0.0.1:7101 --peer 2=tcp:127.0.0.1:7102 --peer 3=tcp:127.0.0.1:7103 "
        "--controller tcp:127.0.0.1:7001 --controller tcp:127.0.0.1:7002 --controller tcp:127.0.0.1:7003",
    )
    optParameters = parameters_of("group")
    optFlags = flags_of("group")


def makeService(options: Options) -> ServerService:
    """Return the service for twistd."""
    return make_service(options, group_server)


def group_server(
    settings: Settings,
    reactor: Any,
    failed: Callable[[Failure], None],
    monitor: ServerMonitor | None = None,
    memory: ProcessMemory | None = None,
) -> ListeningServer:
    """Return a server with one group member, not yet listening. Only a host passes ``monitor`` and ``memory``."""
    setup = CommonSetup(settings, reactor, failed, monitor)
    network = setup.network

    def make_parts(_: Any) -> ServerParts:
        directory = setup.directories.open_or_create()[settings.data]
        member = make_group_member(settings, reactor, network, failed, directory, setup.access.refusal_counters, memory)
        machine = group_machine(member)
        controllers = KnownControllers(machine, settings.controllers)
        clients = ServerClients(reactor, network, lambda: controllers, lambda: member.cluster)
        clerks = clients.key_functions()
        lag, events = ReactorLag(reactor), RecentEvents()
        announcer = UnjoinedAnnouncer(settings.gid, settings.node, member.peers, controllers, machine, network, reactor)
        setup.observe(lag, (settings, member))
        local = LocalCalls(network, reactor, lambda: (member.peers.get(settings.node),), member.handlers)
        setup.connect(replace(clients, network=local, member=member), settings.peers.get(settings.node, ""))
        own: dict[str, ScriptFunction] = {
            "status": lambda: to_wire(server_status(member, lag.status())),
            "loads": partial(group_loads, member, time.time),
            "activity": partial(group_activity, member, time.time),
            "time": time.time,
        }
        return ServerParts(
            (member,),
            (clerks, lag, announcer, events),
            lambda caller: {**clerks.names(caller), **own},
            UserTable(member),
            events.handlers,
        )

    return setup.server(make_parts)
