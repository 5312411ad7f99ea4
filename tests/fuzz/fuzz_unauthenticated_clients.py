"""Target "gate": the servers of ``fuzz_port`` with authentication, and clients that have not logged in.

In addition to the checks of an open port: such a client changes no replica, and gets no answer except a login
challenge. There is no TLS in memory; the clients are treated like TLS clients without a certificate.
"""

from collections import defaultdict
from random import Random
from typing import Any

from tests.fuzz.fuzz_port import HostileClient, Port
from tests.fuzz.fuzz_servers import GROUP_PORTS, Finding
from tests.support.fake_access import fake_access
from twisted_kv.listeners.access.broker import Authenticator
from twisted_kv.settings.credentials import LOGIN
from twisted_kv.state_machine.users import User, Users, Verifier
from twisted_kv.transport.dispatcher import Dispatcher
from twisted_kv.transport.listener import CONNECTION_LIMITS, ServerFactory
from twisted_kv.transport.scram import COST
from twisted_kv.transport.tls import Identity

LOGINS = 0.3
USERS = Users(1, (User("bob", admin=True, verifier=Verifier(bytes(16), COST, bytes(32), bytes(32))),))


class Gate(Port):
    """The ports of four servers with authentication, before a login."""

    name = "gate"
    share = 0.10
    offset = 1000

    def __init__(self, seed: int, run_number: int = 0) -> None:
        super().__init__(seed)  # never with hostile members, which would be authenticated
        for port, factory in self._factories.items():
            self._factories[port] = self._with_authentication(port, factory)

    def draw(self, random: Random) -> list[Any]:
        given = super().draw(random)
        assert self._generator is not None
        if random.random() < LOGINS:
            given[1:3] = [1, self._generator.login()]
        return given

    def _with_authentication(self, port: int, factory: ServerFactory) -> ServerFactory:
        """Return a listener with authentication for the same handlers."""
        reactor = self.servers.reactor
        handlers, plain = factory.root._open_access.tables
        node = GROUP_PORTS.index(port) + 1 if port in GROUP_PORTS else 0
        own = Identity("prod", "group", f"100/{node}") if node else Identity("prod", "controller", "1")
        authenticator = Authenticator(fake_access(reactor, lambda: USERS), own, handlers, lambda caller: plain)
        listener = ServerFactory(
            Dispatcher(handlers, plain, reactor, authenticate=authenticator.authenticate), reactor, CONNECTION_LIMITS
        )
        for logger in (listener._logger, listener._unauthenticated_logger, authenticator.access.logger):
            logger._burst = logger._tokens = 1e12  # log every traceback
        reactor.listenTCP(port + self.offset, listener)
        return listener

    def _check_answers(self, client: HostileClient) -> None:
        names_by_request = defaultdict(set)
        for request, name, _ in client.calls:
            names_by_request[request].add(name)
        for request, answer in client.answers:
            if not answer.startswith("error") and LOGIN not in names_by_request[request]:
                raise Finding(
                    f"an unauthenticated client that called {sorted(names_by_request[request])} got an answer: {answer}"
                )

    def _may_change(self, client: HostileClient) -> bool:
        return False
