"""The clients through which a server executes calls for its scripts and its optional listeners."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.current_endpoints import CurrentEndpoints
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import INetwork
from twisted_kv.listeners.access.client_cache import FunctionCache
from twisted_kv.listeners.script_api import controller_functions, group_functions
from twisted_kv.replica.member import Member
from twisted_kv.server import factory
from twisted_kv.transport.endpoints import check_endpoint


@dataclass(frozen=True)
class ServerClients:
    """Creates clients that share a server's network, and follow its list of controllers.

    Attributes:
        controllers: returns the controllers' client endpoints, or none while this server is waiting to be added.
        cluster: returns the id of the cluster. A controller needs none, because it is among the controllers itself.
        member: the member of a group in this process, which a listener may ask directly.
    """

    reactor: Any
    network: INetwork
    controllers: Callable[[], Sequence[str]]
    cluster: Callable[[], str] = lambda: ""
    member: Member | None = None

    def clerk(self, caller: str = "") -> Clerk:
        """Return a new Clerk that acts for a caller. Raises Unavailable if this server knows no controllers yet."""
        clerk = Clerk(
            self._known_controllers(), self.reactor, factory.fresh_random(), self.network, caller, self.cluster
        )
        clerk.router.unix_time = time.time
        return clerk

    def controller_clerk(self, caller: str = "") -> ControllerClerk:
        """Return a new ControllerClerk, as ``clerk`` does."""
        controllers, random = self._known_controllers(), factory.fresh_random()
        return ControllerClerk(controllers, self.reactor, random, self.network, check_endpoint, caller, self.cluster)

    def key_functions(self) -> FunctionCache:
        """Return the key functions for scripts."""
        return FunctionCache(self.clerk, group_functions)

    def controller_functions(self) -> FunctionCache:
        """Return the configuration functions for scripts."""
        return FunctionCache(self.controller_clerk, controller_functions)

    def _known_controllers(self) -> CurrentEndpoints:
        if not self.controllers():
            raise Unavailable("this server waits until it is added to the controllers: twisted-kv member add")
        return CurrentEndpoints(self.controllers)
