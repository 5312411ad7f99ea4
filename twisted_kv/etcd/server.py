"""The listener of ``--etcd``: binds its endpoint, and connects it with the store when the server has started."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred
from twisted.internet.interfaces import IProtocol, ISSLTransport
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.constants import CONNECTIONS_DEFAULT_MIN
from twisted_kv.errors import StartRefused
from twisted_kv.etcd.access import EtcdAccess
from twisted_kv.etcd.errors import INVALID_TOKEN, EtcdError
from twisted_kv.etcd.gateway import Gateway
from twisted_kv.etcd.http_server import EtcdFactory
from twisted_kv.etcd.space import Space
from twisted_kv.etcd.store import EtcdStore
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.endpoints import server_endpoint
from twisted_kv.transport.network import ITlsContext

CLOSING_SECONDS: Final = 0.1
"""For the last answers."""
GRPC_PACKAGES: Final = ("h2", "google")
GRPC_MISSING: Final = "--etcd serves JSON only; gRPC needs h2 and protobuf: pip install 'twisted-kv[grpc]'"


class EtcdServer:
    """Serves one space.

    Args:
        endpoint: server endpoint to bind.
        reactor: for connections, timers and threads.
        security: certificate for HTTPS; None: plain HTTP.
        space: name of the space.
        count_refusal: called after each failed login.
        connections_max: limit of connections.

    Attributes:
        gateway: the handlers of the calls; None unless the server runs.
        held_bytes: size of all calls in progress.
        call_counts: ("json" or "grpc", code of gRPC) → number of calls that have ended so.
    """

    log = Logger()

    def __init__(
        self,
        endpoint: str,
        reactor: Any,
        security: ITlsContext | None,
        space: str,
        count_refusal: Callable[[], None] = lambda: None,
        connections_max: int = CONNECTIONS_DEFAULT_MIN,
    ) -> None:
        self._endpoint = endpoint
        self._reactor = reactor
        self._security: Any = security
        self._space = Space(space)
        self._count_refusal = count_refusal
        self._access: EtcdAccess | None = None
        self.gateway: Gateway | None = None
        self.held_bytes = 0
        self.call_counts: Counter[tuple[str, int]] = Counter()
        self._port: Any = None
        self._factory = EtcdFactory(self, reactor, self._find_grpc(), connections_max)

    def listen(self) -> Deferred[None]:
        """Fires when the endpoint is bound; fails with StartRefused if that is not possible."""
        return ensureDeferred(self._listen())

    def connect(
        self,
        clerk_of: Callable[[str], Clerk],
        users: Callable[[], Users],
        admin_of: Callable[[str], ControllerClerk] | None = None,
    ) -> None:
        """Serve requests from now on.

        Args:
            clerk_of: returns a Clerk that acts for a caller (state_machine/users).
            users: returns the current table of users.
            admin_of: returns a ControllerClerk that acts for a caller; None: this server may not change users.
        """
        label = None if self._security is None else self._security.identity().label
        self._access = EtcdAccess(label, users, self._reactor, self._run_in_thread, self._count_refusal)
        store = EtcdStore(self._space, self._reactor, clerk_of, users)
        self.gateway = Gateway(store, self._access, str(self._port.getHost()), admin_of)

    def disconnect(self) -> None:
        """Refuse new requests; those in progress get their answers."""
        if self.gateway is not None:
            self.gateway.close()
        self.gateway = None

    def close(self) -> Deferred[None]:
        """Fires when the port is free; also works after a failed start."""
        return ensureDeferred(self._close())

    def getHost(self) -> Any:
        """Return the bound address."""
        return self._port.getHost()

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._factory.protocols)

    def caller_of(self, token: str, transport: Any) -> str:
        """Return the user who makes a call with this token, which may be empty or follow "Bearer".

        Raises:
            EtcdError: the client must authenticate first.
        """
        shown = None
        if not token and ISSLTransport.providedBy(transport):
            from twisted_kv.transport.tls import shown_by

            shown = shown_by(transport)
        if self._access is None:
            raise EtcdError(*INVALID_TOKEN)
        return self._access.caller_of(token.rpartition(" ")[2], shown)

    def count_call(self, api: str, code: int) -> None:
        """Count a call that has ended."""
        self.call_counts[api, code] += 1

    def _find_grpc(self) -> Callable[[], IProtocol] | None:
        try:
            from twisted_kv.etcd.grpc_server import GrpcConnection
        except ImportError as error:
            if (error.name or "").partition(".")[0] not in GRPC_PACKAGES:
                raise
            return None
        return partial(GrpcConnection, self, self._reactor)

    async def _listen(self) -> None:
        try:
            server = server_endpoint(self._reactor, self._endpoint)
            if self._security is not None:
                server = self._security.server_endpoint(server)
            self._port = await server.listen(self._factory)
        except Exception as error:
            raise StartRefused(f"cannot listen on --etcd {self._endpoint}: {error}") from error
        self.log.info("Clients of etcd at {address}", event="etcd_listening", address=str(self._port.getHost()))
        if self._factory.make_grpc is None:
            self.log.info(GRPC_MISSING, event="etcd_without_grpc")

    async def _close(self) -> None:
        self.disconnect()
        if self._port is not None:
            await maybeDeferred(self._port.stopListening)
            if self._factory.protocols:
                await deferLater(self._reactor, CLOSING_SECONDS)
            self._factory.close_all()

    def _run_in_thread(self, work: Callable[[], Any]) -> Deferred[Any]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)
