"""Creates the ``--etcd`` listener, and connects it to this server's Clerks."""

from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.client.clerk import Clerk
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.listeners.access.client_cache import ClientCache
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.listeners.etcd.members import MemberList, Registration, make_url
from twisted_kv.listeners.etcd.server import EtcdServer
from twisted_kv.server.advertised_host import advertised_host
from twisted_kv.server.process.open_files import connections_max
from twisted_kv.server.server import close_in_order
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.users import INTERNAL
from twisted_kv.transport.endpoints import TLS_SERVERS, host_name_in, is_loopback
from twisted_kv.transport.network import ITlsContext


class EtcdSetup:
    """The etcd listener as an IFrontEnd (server/common_setup). It uses HTTPS if ``security`` is given."""

    def __init__(self, settings: Settings, reactor: Any, security: ITlsContext | None, access: AccessControl) -> None:
        assert settings.etcd is not None
        # With certificates, the controllers refuse user changes that a group member requests.
        self._changes_users = settings.kind != "group" or security is None
        self._caches: list[ClientCache[Any]] = []
        self._reactor, self._space = reactor, settings.etcd_space
        self._is_secure = security is not None or settings.etcd.partition(":")[0].lower() in TLS_SERVERS
        self._members: MemberList | None = None
        self._tasks = RunningTasks()
        self.server = access.refusal_counters.etcd = EtcdServer(
            settings.etcd, reactor, security, settings.etcd_space, access, connections_max(settings)
        )

    def listen(self) -> Deferred[None]:
        return self.server.listen()

    def connect(self, clients: ServerClients, own_endpoint: str | None) -> None:
        clerks, admins = ClientCache(clients.clerk, _is_busy), ClientCache(clients.controller_clerk)
        self._caches = [clerks, admins]
        bound = self.server.getHost()
        # Listeners on different machines are often bound to the same address.
        self._members = members = MemberList(self._reactor, self._space, own_endpoint or str(bound))
        self.server.connect(clerks.client, admins.client if self._changes_users else None, members)
        if own_endpoint is not None and hasattr(bound, "port"):
            self._tasks.start(self._register(members, clients, host_name_in(own_endpoint), bound))

    def drain(self) -> Deferred[None]:
        """Remove this listener from the etcd member list."""
        self._tasks.cancel()
        members, self._members = self._members, None
        return succeed(None) if members is None else ensureDeferred(members.close())

    def close(self) -> Deferred[None]:
        """End all calls, so that their clients get answers, and then stop listening."""
        self.server.disconnect()
        return close_in_order(*[cache.close for cache in self._caches], self.server.close)

    async def _register(self, members: MemberList, clients: ServerClients, name: str, bound: Any) -> None:
        if host := await advertised_host(self._reactor, name, bound.host):
            own = Registration(make_url(self._is_secure, host, bound.port), "" if is_loopback(name) else name)
            members.register(own, lambda: clients.clerk(INTERNAL))


def _is_busy(clerk: Clerk) -> bool:
    return bool(clerk.router.calls.pending.waiting) or clerk.watch_requests.is_waiting
