"""The service ``kv-node``: a whole cluster in one process, with one controller and one member of group 1.

Both use the same files and calls as in a larger cluster, behind one endpoint. A new store joins group 1 by itself. When
the endpoint for clients (``--advertise``) has changed, the configuration gets the new one. If an administrator removed
the group, it stays removed.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Final

import msgspec
from twisted.internet.address import UNIXAddress
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.endpoints import quoteStringArgument
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import BACKUP_SECONDS_DEFAULT, BACKUPS_KEPT_DEFAULT
from twisted_kv.errors import CommandRefused, KVError, StartRefused
from twisted_kv.interfaces import Handler
from twisted_kv.listeners.script_api import ScriptFunction
from twisted_kv.operations.cluster_status.member_status import (
    controller_status,
    group_activity,
    group_loads,
    server_status,
    to_wire,
)
from twisted_kv.operations.cluster_status.report import BackupStatus, MemberStatus
from twisted_kv.operations.cluster_status.reported_backups import ReportedBackups
from twisted_kv.operations.cluster_status.unjoined_groups import UnjoinedGroups
from twisted_kv.operations.hosts.backup_process import BackupProcesses
from twisted_kv.operations.hosts.local_backups import LINE_FILE, LocalBackups, absolute_location
from twisted_kv.replica.membership.fencing import Moment, refusal_of
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.server.common_setup import CommonSetup, make_service
from twisted_kv.server.controller import make_arranger
from twisted_kv.server.factory import UserTable, make_controller, make_group_member
from twisted_kv.server.options import ServiceOptions, flags_of, parameters_of
from twisted_kv.server.process.event_buffer import RecentEvents
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import ListeningServer, ServerParts
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.server.twistd_service import ServerService
from twisted_kv.settings.server_settings import Kind, Settings
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.hosts import BackupSettings
from twisted_kv.transport.local_calls import LocalCalls
from twisted_kv.transport.peer_messages import HELLO
from twisted_kv.transport.protocol import (
    ADM_MEMBERS,
    ANSWERS,
    CHANGE_MEMBERS,
    CTL_QUERY,
    FIND_LEADER,
    PEER_HELLO,
    ChangeMember,
    WrongCluster,
    WrongServer,
)

GID: Final = 1
SINGLE: Final = (
    "a kv-node is a single server, whose members cannot be changed. To add servers, stop it, and start kv-host with "
    "the same directory (docs/operate/hosts.md)"
)
ANNOUNCE_PAUSE_SECONDS: Final = 0.5
_LOOPBACK_FOR: Final = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}


class Options(ServiceOptions):
    """Command line of ``twistd kv-node``."""

    kind: ClassVar[Kind] = "node"
    synopsis = "--data DIR [options]"
    examples = (
        "twistd -n kv-node --data ./kv",
        "twistd -n kv-node --data ./kv --listen tcp:7300:interface=127.0.0.1 --web tcp:9100:interface=127.0.0.1",
    )
    optParameters = parameters_of("node")
    optFlags = flags_of("node")


def makeService(options: Options) -> ServerService:
    """Return the service for twistd."""
    return make_service(options, node_server)


def node_server(settings: Settings, reactor: Any, failed: Callable[[Failure], None]) -> ListeningServer:
    """Return a server with a controller and a member of a group; it does not listen yet."""
    wanted_backups = _backup_settings(settings)
    setup = CommonSetup(settings, reactor, failed)
    network = setup.network

    def make_parts(host: Any) -> ServerParts:
        endpoint = client_endpoint(host, closed=settings.tls_ca is not None)
        for_controller, for_group = (
            replica_settings(settings, "controller", endpoint),
            replica_settings(settings, "group", endpoint),
        )
        opened = setup.directories.open_or_create()
        if refusal := refusal_of(opened[for_controller.data].log.identity(), is_node=True):
            raise StartRefused(refusal)
        controller = make_controller(for_controller, reactor, network, failed, opened[for_controller.data])
        group = make_group_member(
            for_group, reactor, network, failed, opened[for_group.data], setup.access.refusal_counters
        )
        clients = ServerClients(reactor, network, lambda: (endpoint,))
        admin, admins, clerks = clients.controller_clerk(), clients.controller_functions(), clients.key_functions()
        lag = ReactorLag(reactor)
        unjoined, events = UnjoinedGroups(reactor.seconds), RecentEvents()
        processes = BackupProcesses(reactor, settings.data, _own_connection(settings, endpoint))
        line_file, reported = settings.data / LINE_FILE, ReportedBackups(reactor.seconds)
        backups = LocalBackups(wanted_backups, processes, lambda: group.cluster, reactor, time.time, line_file)

        def backup_status() -> BackupStatus | None:
            return backups.status() or reported.status()

        setup.observe(lag, (for_controller, controller), (for_group, group), backups=backup_status)
        local = LocalCalls(
            network, reactor, lambda: (endpoint, settings.advertise), {**controller.handlers, **group.handlers}
        )
        setup.connect(replace(clients, network=local, member=group), None)
        announcement = Announcement(admin, settings.advertise or endpoint, reactor, failed)

        def status() -> dict[str, Any]:
            parts = lag.status(), unjoined.status(), MemberStatus(backups=backup_status())
            return {
                "controller": to_wire(controller_status(controller, *parts)),
                "group": to_wire(server_status(group, lag.status())),
            }

        def plain(caller: str) -> dict[str, ScriptFunction]:
            own: dict[str, ScriptFunction] = {
                "status": status,
                "loads": partial(group_loads, group, time.time),
                "activity": partial(group_activity, group, time.time),
                "time": time.time,
            }
            return {**admins.names(caller), **clerks.names(caller), **reported.functions, **own}

        # In a kv-node, the arranger only responds that there are no hosts.
        arranger = make_arranger(controller, settings.data, reactor, network, failed)
        helpers = (announcement, backups, arranger, admin, admins, clerks, lag, events)
        members = single_members(controller.handlers[ADM_MEMBERS], group.handlers[ADM_MEMBERS])
        on_handshake = stop_if_grown(group.handlers[PEER_HELLO], controller.record, controller.handshakes, failed)
        others = {
            **unjoined.handlers,
            **events.handlers,
            **arranger.handlers,
            ADM_MEMBERS: members,
            PEER_HELLO: on_handshake,
        }
        others[FIND_LEADER] = controller.handlers[FIND_LEADER]  # it can serve while the group is not ready
        others[CTL_QUERY] = naming_endpoint(controller.handlers[CTL_QUERY], settings.advertise or endpoint)
        return ServerParts((controller, group), helpers, plain, UserTable(controller), others)

    return setup.server(make_parts)


def _backup_settings(settings: Settings) -> BackupSettings | None:
    """Return the backup schedule, if there is one. An unusable destination is reported later, and the node serves."""
    if settings.backup_to is None:
        return None
    try:
        target = absolute_location(settings.backup_to)
    except CommandRefused as refusal:
        raise StartRefused(f"--backup-to: {refusal}") from None
    every, keep = settings.backup_every or BACKUP_SECONDS_DEFAULT, settings.backup_keep or BACKUPS_KEPT_DEFAULT
    return BackupSettings(target, every, keep)


def _own_connection(settings: Settings, endpoint: str) -> list[str]:
    """Return the options with which a command connects to this node, with the node's own certificate."""
    files = {"tls-ca": settings.tls_ca, "tls-cert": settings.tls_cert, "tls-key": settings.tls_key}
    return [f"--controller={endpoint}", *[f"--{name}={path}" for name, path in files.items() if path is not None]]


def naming_endpoint(query: Handler, endpoint: str) -> Handler:
    """Wrap a CTL_QUERY handler so that its responses say that the group at ``endpoint`` runs in this server."""

    def add(encoded: bytes) -> bytes:
        answer = ANSWERS.decode(encoded)
        if isinstance(answer, ConfigurationAnswer):
            return ANSWERS.encode(msgspec.structs.replace(answer, node_endpoint=endpoint))
        return encoded

    return lambda body: query(body).addCallback(add)


def single_members(of_controller: Handler, of_group: Handler) -> Handler:
    """Return an ADM_MEMBERS handler that shows the controller's or the group's members, but refuses changes.

    Both replicas share one endpoint, and messages between members do not say which replica they are for.
    """

    def handle(body: bytes) -> Deferred[bytes]:
        try:
            request = CHANGE_MEMBERS.decode(body)
        except Malformed:
            return of_group(body)
        show = CHANGE_MEMBERS.encode(ChangeMember(request.gid, "show", 0, "", request.cluster, request.identity))
        shown = (of_group if request.gid else of_controller)(show)
        return shown if request.action == "show" else shown.addCallback(refuse)

    def refuse(shown: bytes) -> bytes:
        is_for_others = isinstance(ANSWERS.decode(shown), WrongCluster | WrongServer)
        return shown if is_for_others else ANSWERS.encode(ErrorOutcome("BadRequest", SINGLE))

    return handle


class Announcement:
    """Keeps retrying to record this server's client endpoint in the configuration, until the controller responds.

    Args:
        endpoint: client endpoint.
        failed: called with an error that a retry does not repair.
    """

    log = Logger(__name__)

    def __init__(self, admin: ControllerClerk, endpoint: str, clock: Any, failed: Callable[[Failure], None]) -> None:
        self._admin = admin
        self._endpoint = endpoint
        self._clock = clock
        self._running = ensureDeferred(self._announce())
        self._running.addErrback(lambda failure: failed(failure) if not failure.check(CancelledError) else None)

    def close(self) -> Deferred[None]:
        """Stop retrying."""
        self._running.cancel()
        return succeed(None)

    async def _announce(self) -> None:
        while True:
            try:
                await self._announce_once()
            except KVError as error:
                text = "The endpoint for clients is not in the configuration yet, retrying: {error}"
                self.log.warn(text, event="announcement_waits", error=error.text)
                await deferLater(self._clock, ANNOUNCE_PAUSE_SECONDS)
            else:
                self.log.info("Clients use {endpoint}", event="announced", endpoint=self._endpoint)
                return

    async def _announce_once(self) -> None:
        newest = await self._admin.query(-1)
        if newest.num == 0:
            await self._admin.join({GID: [self._endpoint]})
        elif newest.groups.get(GID, (self._endpoint,)) != (self._endpoint,):
            await self._admin.readdress(GID, [self._endpoint])


def replica_settings(settings: Settings, kind: Kind, endpoint: str) -> Settings:
    """Return the settings of one of the two replicas of a kv-node that listens at ``endpoint``."""
    return replace(
        settings,
        kind=kind,
        data=settings.data / kind,
        peers=frozendict({settings.node: endpoint}),
        controllers=(endpoint,) if kind == "group" else (),
        gid=GID if kind == "group" else 0,
    )


def client_endpoint(host: Any, closed: bool = False) -> str:
    """Return the endpoint at which local clients reach a bound address. It uses TLS if ``closed`` is true.

    >>> from twisted.internet.address import IPv4Address
    >>> client_endpoint(IPv4Address("TCP", "0.0.0.0", 7000))
    'tcp:127.0.0.1:7000'
    """
    if isinstance(host, UNIXAddress):
        return f"unix:{quoteStringArgument(os.fsdecode(host.name or b''))}"
    return f"{'tls' if closed else 'tcp'}:{quoteStringArgument(_LOOPBACK_FOR.get(host.host, host.host))}:{host.port}"


def stop_if_grown(
    on_handshake: Handler, record: MemberRecord, handshakes: Handshakes, failed: Callable[[Failure], None]
) -> Handler:
    """Return a PEER_HELLO handler that calls ``on_handshake``, and stops this node if it has been superseded.

    That happens if a copy of the node's data has been grown into a cluster.

    The node learns of that cluster if it runs at the address of one of its controllers, because the other controllers
    contact it.

    Args:
        record, handshakes: the controller's membership record and handshakes.
    """

    async def check(endpoint: str) -> None:
        if stop_reason := handshakes.judge(
            Moment.NODE, {endpoint: await handshakes.ask(endpoint)}
        ):  # only answers count
            await record.stop_for_good(stop_reason)

    def handle(body: bytes) -> Deferred[bytes]:
        with suppress(Malformed):
            hello = HELLO.decode(body)
            endpoint = hello.membership.members.endpoints.get(hello.node, "") if hello.membership else ""
            if handshakes.judge(Moment.NODE, {endpoint: hello}):
                ensureDeferred(check(endpoint)).addErrback(failed)
        return on_handshake(body)

    return handle
