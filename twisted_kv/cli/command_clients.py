"""Runs a command with the clients that it needs, and closes them afterwards."""

import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import cached_property, partial, wraps
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv import Clerk, ControllerClerk, Credentials
from twisted_kv.cli import command_runner
from twisted_kv.cli.command_runner import write_error
from twisted_kv.cli.options import ConnectionOptions, pass_connection_options
from twisted_kv.common.constants import NODE_ENDPOINT, TLS_NODE_ENDPOINT
from twisted_kv.errors import NotAuthorized, Reason, Unavailable, reason_of
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.cluster_status import query
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, QueryConfiguration
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import CTL_QUERY

CHECKED_AFTER_SECONDS: Final = 1.0
START_ADVICE: Final = "to start a server: twistd -n kv-node --data DIR"


class CommandClients:
    """The clients of one command. Each is created on first use.

    Attributes:
        endpoints: the controllers' endpoints.
    """

    def __init__(self, options: ConnectionOptions, reactor: Any) -> None:
        self.reactor = reactor
        self.endpoints = options.endpoints
        self._options = options
        self._clerks: list[Clerk | ControllerClerk] = []

    @cached_property
    def clerk(self) -> Clerk:
        return self.new_clerk()

    @cached_property
    def admin(self) -> ControllerClerk:
        return self.new_controller_clerk(self._options.credentials)

    @cached_property
    def network(self) -> PBNetwork:
        """The network for requests to individual servers, whether they are leaders or not."""
        return self._options.network(self.reactor)

    def new_clerk(self) -> Clerk:
        """Return an additional Clerk, which has its own connections."""
        self._clerks.append(clerk := Clerk(self.endpoints, self.reactor, credentials=self._options.credentials))
        return clerk

    def new_controller_clerk(self, credentials: Credentials | None) -> ControllerClerk:
        """Return a ControllerClerk that uses these credentials."""
        self._clerks.append(clerk := ControllerClerk(self.endpoints, self.reactor, credentials=credentials))
        return clerk

    async def close(self) -> None:
        for clerk in self._clerks:
            await clerk.close()
        if "network" in vars(self):
            await self.network.close()


def run_with_clients(
    options: ConnectionOptions, work: Callable[[CommandClients], Awaitable[int]], endless: bool = False
) -> int:
    """Run a command that needs the controllers, and return its exit status. See command_runner for ``endless``."""
    # Read the secret before the reactor runs, so that Ctrl-C can interrupt the read.
    endpoints, secret = options.endpoints, options.credentials and options.credentials.secret
    advice = START_ADVICE if endpoints in ([NODE_ENDPOINT], [TLS_NODE_ENDPOINT]) else ""

    async def command(reactor: Any) -> int:
        clients = CommandClients(options, reactor)
        try:
            return await work(clients)
        except NotAuthorized as error:
            if secret and secret != secret.strip():
                raise NotAuthorized(
                    f"{error.text}; the password in {options.secret_file} begins or ends with a space, "
                    "which is a part of it"
                ) from None
            raise
        finally:
            await clients.close()

    def checked(reactor: Any) -> Coroutine[Any, Any, int]:
        return run_checked(command(reactor), reactor, partial(options.network, reactor), endpoints, advice)

    return command_runner.run(checked, endless)


def pass_clients(function: Callable[..., Awaitable[int]]) -> Callable[..., int]:
    """Run a coroutine function as a command, passing it the common options, the clients and its own arguments."""

    @pass_connection_options
    @wraps(function)
    def command(options: ConnectionOptions, **arguments: Any) -> int:
        return run_with_clients(options, lambda clients: function(options, clients, **arguments))

    return command


async def run_checked(
    work: Coroutine[Any, Any, int], reactor: Any, make_network: Callable[[], Any], endpoints: Sequence[str], advice: str
) -> int:
    """Run a command; report after a second if none of its controllers can be reached.

    The clients keep trying until their timeout, since servers may be starting.

    Args:
        make_network: returns a network for the check.
        advice: how to start a server, or "" if the user specified endpoints.
    """
    checking = deferLater(reactor, CHECKED_AFTER_SECONDS).addCallback(
        lambda _: ensureDeferred(_check(make_network(), endpoints, advice))
    )
    checking.addErrback(lambda _: None)
    try:
        return await work
    except Unavailable as error:
        if advice and reason_of(error) is Reason.UNREACHABLE:
            raise type(error)(f"{error.text}; {advice}") from None
        raise
    finally:
        checking.cancel()


async def _check(network: Any, endpoints: Sequence[str], advice: str) -> None:
    try:
        body = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1))
        asked: list[Deferred[bytes]] = [
            network.call(endpoint, CTL_QUERY, body, query.QUERY_SECONDS) for endpoint in endpoints
        ]
        answers: list[Any] = await DeferredList(asked, consumeErrors=True)
        is_unreachable = all(not succeeded and isinstance(answer.value, NotSent) for succeeded, answer in answers)
        if is_unreachable and sys.stderr.isatty():
            write_error(f"no server can be reached at {', '.join(endpoints)}; still trying{advice and '; ' + advice}")
    finally:
        await network.close()
