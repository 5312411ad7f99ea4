"""The service ``kv-controller``: one replica of the controller, which stores the configurations of the cluster."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.cluster_status.member_status import controller_status, to_wire
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.operations.cluster_status.reported_backups import ReportedBackups
from twisted_kv.operations.cluster_status.unjoined_groups import UnjoinedGroups
from twisted_kv.operations.hosts.archiver_supervisor import ArchiverSupervisor
from twisted_kv.operations.hosts.arranger import Arranger
from twisted_kv.operations.hosts.backup_process import BackupProcesses
from twisted_kv.replica.member import Member
from twisted_kv.server.common_setup import CommonSetup, make_service
from twisted_kv.server.factory import Failed, UserTable, fresh_random, make_controller
from twisted_kv.server.options import PeerOptions, flags_of, parameters_of
from twisted_kv.server.process.event_buffer import RecentEvents
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import ListeningServer, ServerParts
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.server.twistd_service import ServerService
from twisted_kv.settings.server_settings import Kind, Settings
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.web.monitor import ServerMonitor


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
    return make_service(options, controller_server)


def controller_server(
    settings: Settings, reactor: Any, failed: Callable[[Failure], None], monitor: ServerMonitor | None = None
) -> ListeningServer:
    """Return a server with one replica of the controller; it does not listen yet."""
    setup = CommonSetup(settings, reactor, failed, monitor)
    network = setup.network

    def make_parts(_: Any) -> ServerParts:
        member = make_controller(settings, reactor, network, failed, setup.directories.open_or_create()[settings.data])
        clients = ServerClients(reactor, network, lambda: tuple(member.peers.values()))
        clerks = clients.controller_functions()
        lag = ReactorLag(reactor)
        unjoined, events = UnjoinedGroups(reactor.seconds), RecentEvents()
        arranger = make_arranger(member, settings.data, reactor, network, failed)
        reported = ReportedBackups(reactor.seconds)
        if setup.web is not None:
            setup.web.set_members(lag, (settings, member), placement=arranger.overview, backups=reported.status)
        setup.connect(clients, settings.peers.get(settings.node, ""))

        def status() -> Any:
            parts = lag.status(), unjoined.status(), arranger.status(), MemberStatus(backups=reported.status())
            return to_wire(controller_status(member, *parts))

        own: dict[str, Callable[..., Any]] = {"status": status, **reported.functions}
        return ServerParts(
            (member,),
            (arranger, clerks, lag, events),
            # A controller that is still waiting to be added knows no other controllers.
            lambda caller: {**(clerks.names(caller) if member.peers else {}), **own},
            UserTable(member),
            {**unjoined.handlers, **events.handlers, **arranger.handlers},
        )

    return setup.server(make_parts)


def make_arranger(controller: Member, data: Path, reactor: Any, network: INetwork, failed: Failed) -> Arranger:
    """Return the part of a controller that manages hosts. ``data`` is its directory, inside its host's."""
    assert isinstance(controller.machine, ControllerMachine)
    call_leader = LeaderPool(reactor, fresh_random(), network)
    processes = BackupProcesses(reactor, data.parent, ["--data", str(data.parent)])
    archiver = ArchiverSupervisor(processes, reactor.seconds)
    return Arranger(controller, controller.machine, call_leader, time.time, failed, processes.take, archiver=archiver)
