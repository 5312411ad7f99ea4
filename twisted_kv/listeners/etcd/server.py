"""The listener of ``--etcd``: binds its endpoint, and connects it with the store when the server has started."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred
from twisted.internet.interfaces import IProtocol
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.common.constants import CONNECTIONS_DEFAULT_MIN
from twisted_kv.errors import NotAuthorized, Overloaded, Unavailable
from twisted_kv.listeners.access.control import AccessControl, Login
from twisted_kv.listeners.access.etcd_tokens import EtcdTokens
from twisted_kv.listeners.etcd.errors import INVALID_TOKEN, NO_LEADER, NO_USER, TOO_MANY_REQUESTS, EtcdError
from twisted_kv.listeners.etcd.gateway import Gateway
from twisted_kv.listeners.etcd.http_server import BODIES_BYTES_MAX, EtcdFactory
from twisted_kv.listeners.etcd.members import MemberList
from twisted_kv.listeners.etcd.space import Space
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.transport.endpoints import bind_option
from twisted_kv.transport.network import ITlsContext

CLOSING_SECONDS: Final = 0.1
"""The time allowed for sending the last responses."""
GRPC_PACKAGES: Final = ("h2", "google")
GRPC_MISSING: Final = "--etcd serves JSON only; gRPC needs h2 and protobuf: pip install 'twisted-kv[grpc]'"


class EtcdServer:
    """Serves one space.

    Args:
        endpoint: server endpoint to bind.
        reactor: for connections, timers and threads.
        security: the certificate for HTTPS, or None for plain HTTP.
        space: name of the space.
        connections_max: limit of connections.

    Attributes:
        gateway: the call handlers, or None if the server is not running.
        held_bytes: the total size of all running calls.
        call_counts: the number of finished calls, by API ("json" or "grpc") and gRPC status code.
    """

    log = Logger(__name__)

    def __init__(
        self,
        endpoint: str,
        reactor: Any,
        security: ITlsContext | None,
        space: str,
        access: AccessControl,
        connections_max: int = CONNECTIONS_DEFAULT_MIN,
        held_bytes_max: int = BODIES_BYTES_MAX,
    ) -> None:
        self._endpoint = endpoint
        self._reactor = reactor
        self._security = security
        self._space = Space(space)
        self.access = access
        self._tokens = EtcdTokens(access)
        self.gateway: Gateway | None = None
        self.held_bytes, self.held_bytes_max = 0, held_bytes_max
        self.call_counts: Counter[tuple[str, int]] = Counter()
        self._port: Any = None
        self._factory = EtcdFactory(self, reactor, self._find_grpc(), connections_max)

    def listen(self) -> Deferred[None]:
        """Fires when the endpoint is bound; fails with StartRefused if that is not possible."""
        return ensureDeferred(self._listen())

    def connect(
        self,
        clerk_of: Callable[[str], Clerk],
        admin_of: Callable[[str], ControllerClerk] | None = None,
        members: MemberList | None = None,
    ) -> None:
        """Serve requests from now on.

        Args:
            clerk_of: returns a Clerk that acts for a caller (state_machine/users).
            admin_of: returns a ControllerClerk that acts for a caller. It is None if this server may not change users.
            members: the space's listeners, or None if this is the only one.
        """
        store = EtcdStore(self._space, self._reactor, clerk_of, lambda: self.access.users())
        members = members or MemberList(self._reactor, self._space.name, str(self._port.getHost()))
        self.gateway = Gateway(store, self._tokens, members, admin_of)

    def disconnect(self) -> None:
        """Reject new requests. Requests in progress still get their responses."""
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

    def login_of(self, token: str, transport: Any) -> Login:
        """Return the login for a call's token. The token may be empty, or prefixed with "Bearer".

        Raises:
            EtcdError: the client must authenticate first.
        """
        try:
            if token and self.access.is_enabled:
                return self._tokens.find(token.rpartition(" ")[2], transport)
            login = self.access.certified(transport)
        except Overloaded:
            raise EtcdError(*TOO_MANY_REQUESTS) from None
        except (NotAuthorized, Unavailable) as error:
            raise EtcdError(*(INVALID_TOKEN if isinstance(error, NotAuthorized) else NO_LEADER)) from None
        if login is None:
            raise EtcdError(*NO_USER)
        return login

    def admit(self, token: str, transport: Any) -> Login:
        """Return the login like ``login_of``, but count the call and refuse it if its user is over the rate limit."""
        try:
            login = self.login_of(token, transport)
        except EtcdError:
            self.access.count_unknown()
            raise
        if self.access.retry_after(login.caller):
            raise EtcdError(*TOO_MANY_REQUESTS)
        return login

    def count_call(self, api: str, code: int) -> None:
        """Count a call that has ended."""
        self.call_counts[api, code] += 1

    def _find_grpc(self) -> Callable[[], IProtocol] | None:
        try:
            from twisted_kv.listeners.etcd.grpc_server import GrpcConnection
        except ImportError as error:
            if (error.name or "").partition(".")[0] not in GRPC_PACKAGES:
                raise
            return None
        return partial(GrpcConnection, self, self._reactor)

    async def _listen(self) -> None:
        self._port = await bind_option("--etcd", self._endpoint, self._factory, self._reactor, self._security)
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
