"""Decides which Perspective Broker client may make which call, using one table of calls and roles.

A call that is not in the table (``ALLOWED_ROLES``) is rejected. In commands from users and administrators, the
``caller`` field is overwritten with the authenticated name. A user's permissions for keys are checked later, when the
command is applied (state_machine/users). In a message between servers, the sender that the message names must match the
certificate of the connection.
"""

import os
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.errors import BadRequest, NotAuthorized
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.controller_handlers import FORWARDED
from twisted_kv.state_machine.commands import CLOSE_SESSIONS, OPENS, READS, SCANS, WATCHES, WRITES
from twisted_kv.state_machine.commit_commands import WAIT_REQUESTS
from twisted_kv.state_machine.controller_commands import (
    ADMIN_COMMANDS,
    CLAIMS,
    CONFIGURATION_QUERIES,
    END_EPOCHS,
    AdminCommand,
    SetUser,
)
from twisted_kv.state_machine.move_commands import DROPS, PULLS
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.state_machine.users import ADMIN_PREFIX, ANONYMOUS, PEPPER_BYTES, USER_PREFIX, Users
from twisted_kv.transport import peer_messages, protocol
from twisted_kv.transport.tls import Identity


class CallerRole(Enum):
    """A client's role at this server."""

    PEER = "a member of the same group"
    CONTROLLER = "a controller"
    GROUP = "a server of another group"
    HOST = "a host"
    ADMIN = "an administrator"
    USER = "a user"


SERVERS: Final = frozenset({CallerRole.PEER, CallerRole.CONTROLLER, CallerRole.GROUP, CallerRole.HOST})
_PEERS: Final = frozenset({CallerRole.PEER})
_GROUPS: Final = frozenset({CallerRole.PEER, CallerRole.GROUP})
_ADMINS: Final = frozenset({CallerRole.ADMIN})
_HOSTS: Final = frozenset({CallerRole.HOST})
_CONFIGURATION_CLIENTS: Final = frozenset({CallerRole.ADMIN, CallerRole.PEER, CallerRole.CONTROLLER, CallerRole.HOST})
_CLIENTS: Final = frozenset({CallerRole.ADMIN, CallerRole.USER})
_DATA: Final = _GROUPS | _CLIENTS | _HOSTS
_ALL: Final = frozenset(CallerRole)

ALLOWED_ROLES: Final[Mapping[str, frozenset[CallerRole]]] = {
    protocol.PEER_HELLO: _PEERS,
    protocol.PEER_STEP: _PEERS,
    protocol.PEER_ROWS: _PEERS,
    protocol.PEER_DIGESTS: _PEERS,
    protocol.PEER_VERDICT: _PEERS,
    protocol.PEER_INDEX: _PEERS,
    protocol.PEER_RELAY: _PEERS,
    protocol.SHARD_PULL: _GROUPS,
    protocol.SHARD_DROP: _GROUPS,
    protocol.SHARD_LOCK: _GROUPS,
    protocol.SHARD_FINISH: _GROUPS,
    protocol.SHARD_ASK: _GROUPS,
    protocol.SHARD_USAGE: _GROUPS,
    protocol.KV_WRITE: _DATA,
    protocol.KV_WAIT: _DATA,
    protocol.KV_READ: _DATA,
    protocol.KV_OPEN: _DATA,
    protocol.KV_CLOSE: _DATA,
    protocol.KV_SCAN: _DATA,
    protocol.KV_WATCH: _DATA,
    protocol.KV_CONTROLLERS: _DATA,
    protocol.CTL_ENROLL: _CONFIGURATION_CLIENTS,
    protocol.CTL_CHANGE: _CONFIGURATION_CLIENTS,
    protocol.CTL_QUERY: _ALL,
    protocol.CTL_NEXT: _GROUPS,
    protocol.CTL_CLAIM: _GROUPS,
    protocol.CTL_END_EPOCH: _GROUPS,
    protocol.ADM_PAUSE: _ADMINS,
    # A host forwards administrators' requests.
    protocol.CTL_USERS: _ADMINS | _HOSTS,
    protocol.CTL_AUDIT: _ADMINS | _HOSTS,
    protocol.ADM_HOSTS: _ADMINS | _HOSTS,
    protocol.HOST_REPORT: _HOSTS,
    protocol.HOST_ENROLL: _HOSTS,
    protocol.ADM_LOAD: _CONFIGURATION_CLIENTS,
    protocol.ADM_CUT: _ADMINS,
    protocol.ADM_ROWS: _ADMINS,
    protocol.ADM_JOURNAL: _ADMINS,
    protocol.ADM_REVISIONS: _ADMINS,
    protocol.ADM_DIGESTS: _ADMINS,
    protocol.ADM_EVENTS: _ADMINS,
    # A controller's console asks on behalf of an administrator.
    protocol.ADM_MEMBERS: _CONFIGURATION_CLIENTS,
    protocol.WHO: SERVERS | _ADMINS,
    protocol.WHO_WAITS: _GROUPS,
    protocol.FIND_LEADER: _ALL,
    # The inner request is checked as if it had been sent directly (access/broker).
    protocol.RELAY: _ALL,
    **{
        FORWARDED + verb: _PEERS
        for verb in (
            protocol.CTL_ENROLL,
            protocol.CTL_CHANGE,
            protocol.CTL_QUERY,
            protocol.CTL_NEXT,
            protocol.CTL_CLAIM,
            protocol.CTL_END_EPOCH,
            protocol.CTL_USERS,
            protocol.CTL_AUDIT,
        )
    },
    **dict.fromkeys(("get", "entry", "transact", "items", "watch", *OPERATION_NAMES.values(), "query"), _CLIENTS),
    "time": _ALL,  # Redis listeners ask, too
    **dict.fromkeys(("join", "leave", "move", "readdress", "old_passwords", "has_password", "report_backups"), _ADMINS),
    # A server's console collects these from all other servers.
    **dict.fromkeys(("status", "loads"), _ADMINS | SERVERS),
    # It names keys, so it is only for the roles that may read all of them.
    "activity": _ADMINS | _GROUPS | _HOSTS,
}
"""The roles that may call each verb or plain name. A user who is an administrator also has the ADMIN role."""

BACKUP_VERBS: Final = frozenset({protocol.ADM_PAUSE, protocol.ADM_CUT, protocol.ADM_ROWS, protocol.ADM_JOURNAL})
"""A kv-node also accepts these from its own certificate, because it has no other with which to back itself up."""

WAITING_CALLS: Final = frozenset({protocol.KV_WATCH, "watch"})
"""The long polls for data, on which Clerks build all waiting. The group ends them when a permission is removed."""

_COMMANDS_WITH_CALLER: Final[Mapping[str, Codec[Any]]] = {
    protocol.KV_WRITE: WRITES,
    protocol.KV_READ: READS,
    protocol.KV_WAIT: WAIT_REQUESTS,
    protocol.KV_OPEN: OPENS,
    protocol.KV_CLOSE: CLOSE_SESSIONS,
    protocol.KV_SCAN: SCANS,
    protocol.KV_WATCH: WATCHES,
    protocol.CTL_CHANGE: ADMIN_COMMANDS,
    protocol.ADM_HOSTS: protocol.HOSTS_REQUESTS,
}
"""The verbs whose commands contain the caller."""


def is_admin_call(name: str) -> bool:
    """Return whether this is an administration call, as opposed to a call for data or status.

    >>> is_admin_call("leave"), is_admin_call("adm_rows"), is_admin_call("get"), is_admin_call("status")
    (True, True, False, False)
    """
    allowed = ALLOWED_ROLES.get(name, frozenset())
    return CallerRole.ADMIN in allowed and not allowed & {CallerRole.USER, CallerRole.GROUP}


def role_of(identity: Identity, own: Identity) -> CallerRole | None:
    """Return the role of a certificate's owner, or None if it is from another cluster or of an unknown kind.

    >>> me = Identity("prod", "group", "100/1")
    >>> role_of(Identity("prod", "group", "100/2"), me), role_of(Identity("prod", "group", "200/2"), me)
    (<CallerRole.PEER: 'a member of the same group'>, <CallerRole.GROUP: 'a server of another group'>)
    >>> role_of(Identity("test", "group", "100/2"), me) is None
    True
    """
    if identity.label != own.label:
        return None
    if identity.is_host:
        return CallerRole.HOST
    if identity.kind == own.kind and _gid_of(identity) == _gid_of(own):
        return CallerRole.PEER
    roles = {
        "controller": CallerRole.CONTROLLER,
        "group": CallerRole.GROUP,
        "admin": CallerRole.ADMIN,
        "client": CallerRole.USER,
    }
    return roles.get(identity.kind)


def caller_of(role: CallerRole, name: str) -> str | None:
    """Return the ``caller`` value whose permissions apply to this client.

    Return None for a server, which is trusted to set that field in its own requests.
    """
    if role is CallerRole.ADMIN:
        return f"{ADMIN_PREFIX}{name}"
    return f"{USER_PREFIX}{name}" if role is CallerRole.USER else None


class RolePermissions:
    """The calls that one client may make.

    Attributes:
        role: the client's role.
        title: the client's role and name, for the log.
        caller: the caller whose permissions apply, or None for a server.
        sender: the client's (kind, name), as in a certificate.

    Args:
        identity: the identity from the certificate, or None if the client logged in.
        name: the name of the user, administrator or server.
        handlers: the handler for each verb.
        plain_functions: returns a caller's functions for scripts.
        users: returns the current user table.
        random_bytes: returns this many random bytes.
    """

    def __init__(
        self,
        role: CallerRole,
        identity: Identity | None,
        name: str,
        handlers: Mapping[str, Handler],
        plain_functions: Callable[[str], Mapping[str, Callable[..., Any]]],
        users: Callable[[], Users],
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.title = f"{role.name.lower()} {name}"
        self.role = role
        self._identity = identity
        self.sender = ("client" if identity is None else identity.kind, name)
        self.caller = caller_of(role, name)
        self._handlers = handlers
        self._plain_functions = plain_functions
        self._users = users
        self._random_bytes = random_bytes

    def handler(self, verb: str) -> Handler | None:
        """Return a verb's handler for this client, or None if the verb does not exist.

        Raises:
            NotAuthorized: the client may not call it.
        """
        handler = self._handlers.get(verb)
        if handler is None:
            return None
        self.check_role(verb)
        if self.caller is not None:
            codec = _COMMANDS_WITH_CALLER.get(verb)
            return handler if codec is None else self._with_caller(handler, codec, self.caller)
        claim = _SENDERS.get(verb)
        if claim is None or self._identity is None:
            return handler
        return _with_sender_check(handler, claim, self._identity, self.title)

    def plain_function(self, name: str) -> Callable[..., Any] | None:
        """Return the function for a plain name for this client, or None if the name does not exist.

        Raises:
            NotAuthorized: the client may not call it.
        """
        if name not in self._plain_functions(ANONYMOUS):
            return None
        self.check_role(name)
        # Do this only after the check, because it creates a Clerk for the caller, which may evict another caller's.
        return self._plain_functions(self.caller or ANONYMOUS).get(name)

    def _with_caller(self, handler: Handler, codec: Codec[Any], caller: str) -> Handler:
        """Wrap a handler so that it overwrites a command's ``caller`` field with the authenticated caller.

        A SetUser command also gets a random pepper, which becomes the cluster's pepper if this is its first user.
        """

        def stamped(body: bytes) -> Deferred[bytes]:
            try:
                command = codec.decode(body)
            except Malformed:
                return handler(body)  # the handler's answer explains the problem
            said: dict[str, Any] = {"caller": caller}
            if isinstance(command, AdminCommand):
                said["pepper"] = self._random_bytes(PEPPER_BYTES) if isinstance(command.change, SetUser) else b""
            return handler(codec.encode(msgspec.structs.replace(command, **said)))

        return stamped

    def check_role(self, name: str) -> None:
        """Raise NotAuthorized unless this client may call a verb or a plain name."""
        allowed = ALLOWED_ROLES.get(name, frozenset())
        if self.role in allowed:
            return
        if name in BACKUP_VERBS and self.role is CallerRole.PEER and self.sender == ("node", "1"):
            return
        text = f"{name} is not for {self.title}; an administrator can grant it"
        if self.caller is None or CallerRole.ADMIN not in allowed:
            raise NotAuthorized(text)
        users = self._users()
        if not users.has_all_permissions(self.caller):
            raise users.refusal(text)


def _with_sender_check(
    handler: Handler, claim: Callable[[bytes], tuple[str, str]], identity: Identity, title: str
) -> Handler:
    """Wrap a handler to reject messages that claim to come from a server other than their sender."""
    names = _sender_names(identity)

    def believed(body: bytes) -> Deferred[bytes]:
        try:
            claimed = claim(body)
        except Malformed as error:
            raise BadRequest(f"{error}; {title} may run another version of twisted-kv") from None
        if claimed not in names:
            raise NotAuthorized(f"{title} claims to be {' '.join(claimed)}")
        return handler(body)

    return believed


def _sender_names(identity: Identity) -> set[tuple[str, str]]:
    """Return each (kind, name) that a server may use. A kv-node is both a controller and a group member."""
    if identity.kind == "node":
        return {("controller", "1"), ("group", "1/1"), ("group", "1")}
    return {(identity.kind, identity.name), (identity.kind, _gid_of(identity))}


def _gid_of(identity: Identity) -> str:
    """Return a group member's gid as a string, or "" for any other identity."""
    return identity.name.partition("/")[0] if identity.kind == "group" else ""


def _server_name(gid: int, node: int) -> tuple[str, str]:
    return ("group", f"{gid}/{abs(node)}") if gid else ("controller", str(abs(node)))


def _hello_sender(body: bytes) -> tuple[str, str]:
    hello = peer_messages.HELLO.decode(body)
    return _server_name(hello.gid, hello.node)


def _step_sender(body: bytes) -> tuple[str, str]:
    step = peer_messages.STEP.decode(body)
    return _server_name(step.gid, step.sender)


def _verdict_sender(body: bytes) -> tuple[str, str]:
    majority = peer_messages.MAJORITY_HASHES.decode(body)
    return _server_name(majority.gid, majority.sender)


def _announcement_sender(body: bytes) -> tuple[str, str]:
    waits = protocol.WAITS.decode(body)
    return _server_name(waits.gid, waits.node)


def _claim_sender(body: bytes) -> tuple[str, str]:
    return "group", str(CLAIMS.decode(body).gid)


def _end_epoch_sender(body: bytes) -> tuple[str, str]:
    return "group", str(END_EPOCHS.decode(body).gid)


def _pull_sender(body: bytes) -> tuple[str, str]:
    return "group", str(PULLS.decode(body).destination)


def _drop_sender(body: bytes) -> tuple[str, str]:
    return "group", str(DROPS.decode(body).destination)


def _query_sender(body: bytes) -> tuple[str, str]:
    return "group", str(CONFIGURATION_QUERIES.decode(body).gid)


_SENDERS: Final[Mapping[str, Callable[[bytes], tuple[str, str]]]] = {
    protocol.PEER_HELLO: _hello_sender,
    protocol.PEER_STEP: _step_sender,
    protocol.PEER_VERDICT: _verdict_sender,
    protocol.SHARD_PULL: _pull_sender,
    protocol.SHARD_DROP: _drop_sender,
    protocol.CTL_CLAIM: _claim_sender,
    protocol.CTL_END_EPOCH: _end_epoch_sender,
    protocol.CTL_NEXT: _query_sender,
    protocol.WHO_WAITS: _announcement_sender,
}
"""For each verb between servers, a function that returns the sender's (kind, name) according to the message."""
