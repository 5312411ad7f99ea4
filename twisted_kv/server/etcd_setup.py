"""Makes the listener of ``--etcd``, and connects it with Clerks of this server.

The modules of etcd/ are imported only if the option is given.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred, succeed

from twisted_kv.access.client_cache import ClientCache
from twisted_kv.access.control import AccessControl
from twisted_kv.client.routing.current_endpoints import CurrentEndpoints
from twisted_kv.interfaces import INetwork
from twisted_kv.server.factory import controller_clerk, key_clerk
from twisted_kv.server.server import close_in_order
from twisted_kv.server_process.open_files import connections_max
from twisted_kv.settings.server_settings import Settings
from twisted_kv.transport.network import PBNetwork

if TYPE_CHECKING:
    from twisted_kv.etcd.server import EtcdServer


class EtcdSetup:
    """The listener; without ``--etcd`` its methods do nothing.

    Args:
        network: its certificate is used for HTTPS, if it has one.
    """

    def __init__(self, settings: Settings, reactor: Any, network: PBNetwork, access: AccessControl) -> None:
        self._reactor = reactor
        self._clients: Sequence[ClientCache] = ()
        # With certificates, the controllers refuse changes that a member of a group asks for.
        self._changes_users = settings.kind != "group" or network.security is None
        self._server: EtcdServer | None = None
        if settings.etcd is not None:
            from twisted_kv.etcd.server import EtcdServer

            self._server = access.refusal_counters.etcd = EtcdServer(
                settings.etcd, reactor, network.security, settings.etcd_space, access, connections_max(settings)
            )

    def listen(self, port: Any) -> Deferred[None]:
        """Start to listen."""
        return succeed(None) if self._server is None else self._server.listen()

    def connect(
        self, network: INetwork, controllers: Callable[[], Sequence[str]], cluster: Callable[[], str] = str
    ) -> None:
        """Serve requests; the directories of the members are open.

        Args:
            network: for the calls to groups and controllers.
            controllers: returns the client endpoints of the controllers.
            cluster: as for ``key_clerk``.
        """
        if self._server is not None:
            current = CurrentEndpoints(controllers)
            clerks = ClientCache(
                lambda caller: key_clerk(current, self._reactor, network, caller, cluster),
                _itself,
                lambda clerk: clerk._is_busy,
            )
            admins = ClientCache(
                lambda caller: controller_clerk(current, self._reactor, network, caller, cluster), _itself
            )
            self._clients = (clerks, admins)
            admin_of = partial(_clerk_of, admins) if self._changes_users else None
            self._server.connect(partial(_clerk_of, clerks), admin_of)

    def close(self) -> Deferred[None]:
        """End all calls, then stop listening."""
        if self._server is None:
            return succeed(None)
        self._server.disconnect()
        return close_in_order(*[each.close for each in self._clients], self._server.close)


def _itself(clerk: Any) -> Mapping[str, Callable[[], Any]]:
    return {"clerk": lambda: clerk}


def _clerk_of(clients: ClientCache, caller: str) -> Any:
    return clients.names(caller)["clerk"]()
