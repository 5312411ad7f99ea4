"""A server with TLS on loopback, for tests of certificates."""

from typing import Any

from tests.transport.pb_testing import LoopbackServer, echo
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.tls import Identity, binding_of, identity_of


class TLSServer:
    """A server with TLS on loopback.

    Attributes:
        identities: that of each connection's certificate.
        bindings: the channel binding of each connection.
    """

    def __init__(self, credentials: Credentials) -> None:
        self.identities: list[Identity | None] = []
        self.bindings: list[bytes | None] = []
        self.served = LoopbackServer({"echo": echo}, security=load_security(credentials))

    async def __aenter__(self) -> TLSServer:
        served = self.served
        listening = await served.network.listen("tcp:0:interface=127.0.0.1", served.handlers, {}, self.authenticate)
        served.listening, served.port = listening, listening.getHost().port
        return self

    async def __aexit__(self, *ignored: object) -> None:
        await self.served.__aexit__(*ignored)

    def authenticate(self, connection: Any) -> Any:
        shown = connection.transport.getPeerCertificate()
        self.identities.append(shown and identity_of(shown.to_cryptography()))
        self.bindings.append(binding_of(connection.transport))

        class Session:
            is_authenticated = True
            handler = staticmethod(self.served.handlers.get)
            plain_function = staticmethod({}.get)

        return Session()

    async def call_as(self, credentials: Credentials | None, host: str = "127.0.0.1", timeout: float = 60.0) -> bytes:
        network = PBNetwork(self.served.reactor, security=load_security(credentials))
        try:
            scheme = "tls" if credentials is not None else "tcp"
            return await network.call(f"{scheme}:{host}:{self.served.port}", "echo", b"hello", timeout)
        finally:
            await network.close()
