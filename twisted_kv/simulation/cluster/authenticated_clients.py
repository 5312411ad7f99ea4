"""Simulates client authentication: the server replaces the caller that a client claims with the real one.

A client is either a user in front of a server that authenticates it (listeners/access/roles.py), or a server that calls
on behalf of a user and is trusted. Every call is reported to ``PermissionChecker`` when it is sent, so that its real
caller is known whatever happens to it on the way.
"""

from collections.abc import Mapping
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
from twisted.internet.defer import Deferred

from twisted_kv.common.codec import Codec
from twisted_kv.interfaces import INetwork, connections_of
from twisted_kv.simulation.checkers.permissions import PermissionChecker
from twisted_kv.state_machine.commands import CLOSE_SESSIONS, OPENS, READS, SCANS, WATCHES, WRITES
from twisted_kv.state_machine.commit_commands import WAIT_REQUESTS
from twisted_kv.state_machine.controller_commands import ADMIN_COMMANDS, SetUser
from twisted_kv.state_machine.users import PEPPER_BYTES
from twisted_kv.transport.protocol import (
    CTL_CHANGE,
    KV_CLOSE,
    KV_OPEN,
    KV_READ,
    KV_SCAN,
    KV_WAIT,
    KV_WATCH,
    KV_WRITE,
    RELAY,
    RELAYS,
)

_CODECS: Final[Mapping[str, Codec[Any]]] = {
    KV_WRITE: WRITES,
    KV_READ: READS,
    KV_WAIT: WAIT_REQUESTS,
    KV_OPEN: OPENS,
    KV_CLOSE: CLOSE_SESSIONS,
    KV_SCAN: SCANS,
    KV_WATCH: WATCHES,
    CTL_CHANGE: ADMIN_COMMANDS,
}
"""Verbs whose bodies contain a caller."""


class ClientIdentity(NamedTuple):
    """The identity of a client.

    Attributes:
        caller: the authenticated caller (state_machine/users.py).
        claimed_caller: the caller that it claims to be.
    """

    caller: str
    claimed_caller: str


ANONYMOUS: Final = ClientIdentity("", "")
"""A client of a cluster without authentication."""
FALSE_ADMIN: Final = "admin:impostor"


def authenticated_user(name: str) -> ClientIdentity:
    """Return the identity of a user who falsely claims to be an administrator."""
    return ClientIdentity(f"user:{name}", FALSE_ADMIN)


def forwarded_user(name: str) -> ClientIdentity:
    """Return a user on whose behalf a server calls."""
    return ClientIdentity(f"user:{name}", f"user:{name}")


def authenticated_admin(name: str) -> ClientIdentity:
    """Return an administrator with a certificate."""
    return ClientIdentity(f"admin:{name}", f"admin:{name}")


class AuthenticatedNetwork:
    """One client's INetwork. Like an authenticating server, it writes the real caller into each request.

    Args:
        permissions: gets each call and its real caller.
        shards: number of shards.
    """

    def __init__(
        self, network: INetwork, identity: ClientIdentity, permissions: PermissionChecker, shards: int
    ) -> None:
        self._network = network
        self._identity = identity
        self._permissions = permissions
        self._shards = shards
        self.watch = network.watch
        self.connections = connections_of(network)
        self.close = network.close

    def send(self, endpoint: str, verb: str, body: bytes) -> Deferred[None] | None:
        return self._network.send(endpoint, verb, self._with_caller(verb, body))

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        return self._network.call(endpoint, verb, self._with_caller(verb, body), timeout, seconds_max)

    def _with_caller(self, verb: str, body: bytes) -> bytes:
        if verb == RELAY:
            request = RELAYS.decode(body)
            return RELAYS.encode(msgspec.structs.replace(request, body=self._with_caller(request.verb, request.body)))
        codec = _CODECS.get(verb)
        if codec is None:
            return body
        command = codec.decode(body)
        if verb == KV_WRITE:
            self._permissions.on_write_sent(self._identity.caller, self._shards, command.operations)
        elif verb == CTL_CHANGE:
            self._permissions.on_change_sent(self._identity.caller, command.session, command.sequence)
            if isinstance(command.change, SetUser):
                pepper = self._identity.caller.encode().ljust(PEPPER_BYTES)
                command = msgspec.structs.replace(command, pepper=pepper)
        if self._identity.claimed_caller != self._identity.caller:
            command = msgspec.structs.replace(command, caller=self._identity.caller)
        return codec.encode(command)
