"""Creates the ``--web`` server, and connects it to the server's members or to the host.

The web server and prometheus-client are imported only if the option is given.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import LeaderCall
from twisted_kv.listeners.access.client_cache import FunctionCache, IClosable
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.operations.cluster_status.report import BackupStatus
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.messages import Overview
from twisted_kv.operations.hosts.processes import ChildProcesses
from twisted_kv.operations.hosts.supervisor import Supervisor
from twisted_kv.replica.member import Member
from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import close_in_order
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.status import ShardStats
from twisted_kv.transport.endpoints import IServerTls, loopback_only
from twisted_kv.transport.network import PBNetwork
from twisted_kv.web.monitor import ServerMonitor
from twisted_kv.web.queue_counts import QueueCounts
from twisted_kv.web.server_changes import ServerChanges
from twisted_kv.web.server_view import HostView, IRedisListener, MemberView, ServerView
from twisted_kv.web.topic_counts import TopicCounts
lazy from twisted_kv.web.console_auth import ConsoleAuth
lazy from twisted_kv.web.console_keys import key_functions
lazy from twisted_kv.web.server import WebServer

OVERVIEW_SECONDS: Final = 2.0
HOST_CHANGE_SECONDS: Final = 10.0

MemberWithSettings = tuple[Settings, Member]
"""A member and its settings."""


class WebSetup:
    """Sets up the ``--web`` server, or the monitor that replaces it in a server that a host runs.

    Args:
        endpoint: the web server's endpoint, or None if there is no web server.
        network: its certificate is used for HTTPS, if it has one.
        monitor: the monitor of a server that a host runs, which has no web server of its own.

    Attributes:
        redis: the listener of ``--redis``, whose counts are among the metrics.
    """

    def __init__(
        self,
        endpoint: str | None,
        reactor: Any,
        network: PBNetwork,
        access: AccessControl,
        monitor: ServerMonitor | None = None,
    ) -> None:
        self.redis: IRedisListener | None = None
        self._monitor = monitor
        self._port: Any = None
        self._endpoint = endpoint
        self._network = network
        self._access = access
        self._clients: list[IClosable] = []
        self._web_server: WebServer | None = (
            None if endpoint is None else make_web_server(endpoint, reactor, network.security)
        )
        self._reactor = reactor

    def listen(self, port: Any) -> Deferred[None]:
        """Start the web server, if there is one."""
        self._port = port
        return succeed(None) if self._web_server is None else self._web_server.listen()

    def set_members(
        self,
        reactor_lag: ReactorLag,
        *members: MemberWithSettings,
        placement: Callable[[], Overview | None] = lambda: None,
        backups: Callable[[], BackupStatus | None] = lambda: None,
    ) -> None:
        """Give the web server or the monitor access to the members. Their directories must be open."""
        views = [
            MemberView(
                "group" if settings.gid else "controller",
                settings.gid,
                settings.node,
                member,
                settings.data,
                member.peers,
                _controllers_of_group(settings, member),
                _loads(member),
                QueueCounts(member),
                TopicCounts(member),
            )
            for settings, member in members
        ]
        refusals = self._access.refusal_counters
        view = ServerView(views, self._port, self._network, reactor_lag, refusals, self.redis, None, placement, backups)
        if self._monitor is not None:
            self._monitor.start(view)
        first = members[0][1]
        clients = ServerClients(self._reactor, self._network, partial(_controllers, members), lambda: first.cluster)
        self._open_console(view, clients)

    def set_host(
        self, reactor_lag: ReactorLag, supervisor: Supervisor, children: ChildProcesses, clients: ServerClients
    ) -> None:
        """Connect the web server with a host."""
        if self._web_server is None:
            return
        reactor, network, address = self._reactor, self._network, supervisor.record.row.address

        def host_functions(caller: str) -> Mapping[str, Callable[..., Any]]:
            admin = HostAdmin(clerk, network, reactor, HOST_CHANGE_SECONDS, caller)
            return {
                "hosts": lambda: ensureDeferred(admin.overview()),
                "remove_host": lambda id: ensureDeferred(admin.remove(id)),
                "keep_host": lambda id: ensureDeferred(admin.keep(id)),
            }

        clerk = clients.controller_clerk()
        self._clients.append(clerk)
        host = HostView(
            address.name,
            lambda: supervisor.controllers,
            lambda: supervisor.problem,
            lambda: children.problems(supervisor.record.row),
            children.metrics,
            HostAdmin(clerk, network, reactor, OVERVIEW_SECONDS).overview,
        )
        view = ServerView((), self._port, network, reactor_lag, self._access.refusal_counters, self.redis, host)
        call_leader = HostAdmin(clerk, network, reactor, HOST_CHANGE_SECONDS).call_leader
        self._open_console(view, clients, host_functions, call_leader)

    def _open_console(
        self,
        view: ServerView,
        clients: ServerClients,
        host_functions: Callable[[str], Mapping[str, Callable[..., Any]]] = lambda caller: {},
        call_leader: LeaderCall | None = None,
    ) -> None:
        """Give the web server its view, and the clients that act for the users of the console.

        Without TLS, everybody who can connect through loopback may see keys and make changes. With TLS, only users may.
        Controllers can act for an administrator, group members can read keys for a user, and hosts do both.
        """
        if self._web_server is None:
            return
        changes = ServerChanges(clients.controllers, self._reactor, self._network, call_leader)
        administrators = FunctionCache(
            clients.controller_clerk, lambda clerk: {**_controller_functions(clerk), **changes.functions(clerk)}
        )
        readers = FunctionCache(clients.clerk, key_functions)
        self._clients += (changes, administrators, readers)

        def names(caller: str) -> Mapping[str, Callable[..., Any]]:
            return {**administrators.names(caller), **host_functions(caller)}

        kinds = {member.kind for member in view.members} or {"controller", "group"}
        has_tls = self._access.is_enabled
        is_open = not has_tls and self._endpoint is not None and loopback_only(self._endpoint)
        shows_keys = is_open or (has_tls and "group" in kinds)
        auth = ConsoleAuth(self._access, is_open, is_open or "controller" in kinds, shows_keys)
        self._web_server.set_view(view, auth, names, readers.names)

    def close(self) -> Deferred[None]:
        """Stop the web server or the monitor."""
        if self._monitor is not None:
            self._monitor.close()
        if self._web_server is None:
            return succeed(None)
        return close_in_order(self._web_server.close, *[client.close for client in self._clients])


def _controller_functions(clerk: ControllerClerk) -> Mapping[str, Callable[..., Any]]:
    return {"query": clerk.query, "move": clerk.move, "leave": clerk.leave}


def _controllers(members: Sequence[MemberWithSettings]) -> tuple[str, ...]:
    """Return the controllers' current endpoints, or none while a controller is waiting to be added."""
    found = next((controllers for each in members if (controllers := _controllers_of_group(*each))), None)
    return tuple(found or members[0][1].peers.values())


def _controllers_of_group(settings: Settings, member: Member) -> Sequence[str]:
    """Return the controllers' endpoints that a group member knows, or () if ``member`` is a controller."""
    machine = member.machine
    return KnownControllers(machine, settings.controllers) if isinstance(machine, GroupMachine) else ()


def make_web_server(endpoint: str, reactor: Any, security: IServerTls | None) -> WebServer:
    """Return a web server that does not listen yet. Raises StartRefused if the extra is missing."""
    try:
        from twisted_kv.web.server import WebServer
    except ImportError as error:
        if (error.name or "").partition(".")[0] != "prometheus_client":
            raise
        raise StartRefused("--web needs prometheus-client: pip install 'twisted-kv[metrics]'") from error
    return WebServer(endpoint, reactor, security)


def _loads(member: Member) -> Callable[[], Sequence[ShardStats]]:
    machine = member.machine
    return machine.loads if isinstance(machine, GroupMachine) else tuple
