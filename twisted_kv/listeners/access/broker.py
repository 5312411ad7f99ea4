"""Authenticates Perspective Broker clients, either by a cluster certificate or as a user with SCRAM.

A connection can log in only once, and is closed after too many rejected calls. The first time that a connection makes
each administration call, the call is logged.

A request that a member relays to its leader (replica/handlers/relay) is checked twice. The member authenticates the
caller and adds the caller's name to the request. The leader then checks the request as if that caller had sent it
directly.
"""

import os
from collections import ChainMap
from collections.abc import Callable, Mapping
from functools import partial, wraps
from math import inf
from secrets import SystemRandom
from typing import Any, Final, cast

from msgspec.structs import replace
from twisted.internet.defer import Deferred, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.codec import Malformed
from twisted_kv.consensus.types import NOBODY
from twisted_kv.errors import BadRequest, KVError, NotAuthorized, Overloaded
from twisted_kv.interfaces import Handler
from twisted_kv.listeners.access import refusals
from twisted_kv.listeners.access.control import AccessControl, Login
from twisted_kv.listeners.access.revocations import InvalidLogin
from twisted_kv.listeners.access.roles import (
    SERVERS,
    WAITING_CALLS,
    CallerRole,
    RolePermissions,
    is_admin_call,
    role_of,
)
from twisted_kv.settings.credentials import LOGIN, PROVE
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.users import NAME_PATTERN, Users
from twisted_kv.transport import scram
from twisted_kv.transport.dispatcher import ClientConnection
from twisted_kv.transport.protocol import (
    ANSWERS,
    HOST_ENROLL,
    PEER_RELAY,
    RELAY,
    RELAYED_VERBS,
    RELAYS,
    Busy,
    ErrorAnswer,
    Relay,
)
from twisted_kv.transport.rate_limit import TokenBuckets, client_network
from twisted_kv.transport.rate_limited_log import short_name
from twisted_kv.transport.tls import Identity, binding_of

REFUSALS_AT_ONCE: Final = 200
REFUSALS_PER_SECOND: Final = 10.0
"""The allowed rate of rejected calls per user, or per address before login.

A client that exceeds it is disconnected.
"""
RECONNECT_SPREAD_SECONDS: Final = 60.0
"""Connections with a rotated password are closed at a random time, at most this long before the password expires."""
NONCE_BYTES_MAX: Final = 64
LOGIN_FAILED: Final = "the user name or the password is wrong"

_log: Final = Logger(__name__)
_random: Final = SystemRandom()


class Authenticator:
    """Authenticates the connections of one server.

    Args:
        own: this server's identity.
        handlers, plain_functions: as for ``RolePermissions``. The HOST_ENROLL handler needs no login, because the
            request itself has a token or a secret.
    """

    def __init__(
        self,
        access: AccessControl,
        own: Identity,
        handlers: Mapping[str, Handler],
        plain_functions: Callable[[str], Mapping[str, Callable[..., Any]]],
    ) -> None:
        self.access = access
        self.own = own
        self.handlers = handlers
        own_functions: Any = {"old_passwords": access.old_passwords, "has_password": access.has_password}
        self._plain_functions: Callable[[str], Any] = lambda caller: ChainMap(
            own_functions, cast(Any, plain_functions(caller))
        )
        self.refusal_limits = TokenBuckets(access.clock, REFUSALS_AT_ONCE, REFUSALS_PER_SECOND)

    def authenticate(self, connection: ClientConnection) -> ConnectionPermissions:
        """Return the permissions of a new connection."""
        return ConnectionPermissions(self, connection)

    def permissions_of(self, role: CallerRole, identity: Identity | None, name: str) -> RolePermissions:
        """Return the calls that a client may make."""
        return RolePermissions(role, identity, name, self.handlers, self._plain_functions, self.access.users)

    def execute_relayed(self, body: bytes) -> Deferred[bytes]:
        """Execute a request that another member has relayed (PEER_RELAY), with the original caller's permissions.

        Rejections do not count against the relaying member's connection, which would otherwise be closed.
        """
        request = _decode_relay(body)
        identity = Identity(self.own.label, *request.sender or ("", ""))
        if (role := role_of(identity, self.own)) is None:
            raise NotAuthorized("the request names no sender")
        permissions = self.permissions_of(role, identity, identity.name)
        if (handler := permissions.handler(request.verb)) is None:
            raise BadRequest(f"this server does not execute {request.verb}")
        return self.limit(permissions, handler)(request.body)

    def limit(self, permissions: RolePermissions, handler: Handler) -> Handler:
        """Count a request against its caller's rate limit, and return the handler to use.

        If the caller is over the limit, the returned handler only answers Busy.
        """
        # Servers are not limited, because heartbeats are requests, too.
        if permissions.caller is not None and (wait := self.access.retry_after(permissions.caller)):
            return lambda body: succeed(ANSWERS.encode(Busy(NOBODY, wait, leads=True)))
        return handler


class ConnectionPermissions:
    """The permissions of one connection. Until it is authenticated, it can only log in or enroll a host."""

    def __init__(self, authenticator: Authenticator, connection: ClientConnection) -> None:
        self._authenticator = authenticator
        self._access = authenticator.access
        self._connection = connection
        self._place = client_network(connection.transport.getPeer())
        self._permissions: RolePermissions | None = None
        # The login in progress: the user name, the data that the proofs cover (scram.proof_data), and the user table at
        # its start.
        self._started_login: tuple[str, bytes, Users] | None = None
        self._accepted_login: Login | None = None
        # The Unix times at which the password expires, and at which the connection is therefore closed.
        self._expiry = self._closes_at = inf
        self._refusal = ""
        self._logged_verbs: set[str] = set()
        # A server's permissions depend only on its certificate, so each verb is looked up only once.
        self._handlers_for_server: dict[str, Handler] = {}
        try:
            self._accept_certificate()
        except NotAuthorized as error:
            self._refusal = error.text

    @property
    def is_authenticated(self) -> bool:
        """Whether the connection is authenticated."""
        return self._permissions is not None

    def handler(self, name: str) -> Handler | None:
        """Return a verb's handler, or None if it does not exist."""
        if (known := self._handlers_for_server.get(name)) is not None:
            return known
        if self._permissions is None:
            if name in (LOGIN, PROVE):
                return None
            if name == HOST_ENROLL and name in self._authenticator.handlers:
                return self._enroll
            raise self._not_authenticated(name)
        permissions = self._permissions
        if name == PEER_RELAY:
            self._find_permitted(permissions, permissions.check_role, name)
            return self._authenticator.execute_relayed
        handler = self._find_permitted(permissions, permissions.handler, name)
        if handler is None:
            return None
        if name == RELAY:
            return self._authenticator.limit(permissions, partial(self._relay, permissions, handler))
        handler = self._guarded(name, self._with_logged_refusals(handler))
        if permissions.role in SERVERS:
            self._handlers_for_server[name] = handler
        return self._authenticator.limit(permissions, handler)

    def plain_function(self, name: str) -> Callable[..., Any] | None:
        """Return the function for a plain name, or None if it does not exist."""
        if self._permissions is None:
            if name in (LOGIN, PROVE):
                return self._login if name == LOGIN else self._prove
            raise self._not_authenticated(name)
        plain: Callable[..., Any] | None = self._find_permitted(
            self._permissions, self._permissions.plain_function, name
        )
        if plain is None or self._permissions.caller is None:
            return plain
        self._access.admit(self._permissions.caller)
        return self._guarded(name, plain)

    def _guarded(self, name: str, call: Callable[..., Deferred[Any]]) -> Callable[..., Deferred[Any]]:
        """Wrap a long-poll call, so that it closes the connection if the client's password becomes invalid.

        Other calls are not wrapped and always complete, so that a user who changes their own password gets the
        response.
        """
        if name not in WAITING_CALLS or (login := self._accepted_login) is None:
            return call

        def on_failed(failure: Failure) -> Failure:
            if isinstance(failure.value, InvalidLogin):
                raise self._end_login(login)
            return failure

        @wraps(call)
        def guarded(*args: Any, **kwargs: Any) -> Deferred[Any]:
            return self._access.revocations.guard(login, call(*args, **kwargs)).addErrback(on_failed)

        return guarded

    def _end_login(self, login: Login) -> KVError:
        """Close the connection, so that a client with the new password reconnects. Returns the error for the call."""
        self._connection.cut(f"user {login.name} was removed or has a new password")
        return NotAuthorized(LOGIN_FAILED)

    def _relay(self, permissions: RolePermissions, relay: Handler, body: bytes) -> Deferred[bytes]:
        """Handle a RELAY request. Check the inner request as if it were sent directly, and add the caller's name."""
        request = _decode_relay(body)
        self._find_permitted(permissions, permissions.handler, request.verb)
        return self._guarded(request.verb, relay)(RELAYS.encode(replace(request, sender=permissions.sender)))

    def _accept_certificate(self) -> None:
        if (identity := self._access.identity_of(self._connection.transport)) is None:
            return
        if (role := role_of(identity, self._authenticator.own)) is None:
            text = f"the certificate names {identity}, which has no role at this server ({self._authenticator.own})"
            raise self._refuse(NotAuthorized(text), refusals.CERTIFICATE)
        self._permissions = self._authenticator.permissions_of(role, identity, identity.name)

    def _login(self, user: str, nonce: bytes, flag: str = scram.UNBOUND) -> tuple[bytes, bytes, int]:
        if not isinstance(user, str) or NAME_PATTERN.fullmatch(user) is None:
            raise self._refuse(NotAuthorized(LOGIN_FAILED), refusals.LOGIN)
        if not isinstance(nonce, bytes) or len(nonce) > NONCE_BYTES_MAX or self._started_login is not None:
            text = "a connection can log in only once, and the login needs a nonce"
            raise self._refuse(NotAuthorized(text), refusals.LOGIN)
        binding = self._channel_binding(flag)
        # Only a proof counts as a guess, so a slow or abandoned login is free. Checking now spares a throttled client
        # its hash.
        self._count_login(user)
        self._access.throttle.forgive(self._place, user)
        verifier = self._access.verifier_for(user)
        own_nonce = os.urandom(scram.NONCE_BYTES) + self._access.password_tag()
        challenge = scram.Challenge(own_nonce, verifier.salt, verifier.cost)
        self._started_login = user, scram.proof_data(user, nonce, challenge, flag, binding), self._access.users()
        return challenge.nonce, challenge.salt, challenge.cost

    def _prove(self, proof: bytes) -> bytes:
        if self._started_login is None or not isinstance(proof, bytes) or self._refusal:
            raise self._refuse(NotAuthorized(self._refusal or "a proof must follow a login"), refusals.LOGIN)
        user, seen, users = self._started_login
        self._count_login(user)
        login, refusal = self._access.match_proof(user, seen, proof), users.refusal(LOGIN_FAILED)
        if login is not None or not isinstance(refusal, NotAuthorized):
            self._access.throttle.forgive(self._place, user)
        if login is None or login.verifier is None or not self._access.is_valid(login):
            self._refusal = refusal.text
            raise self._refuse(refusal, refusals.LOGIN)
        self._accepted_login = login
        if (expiry := self._access.expiry_of(login)) <= self._access.wall_time() + RECONNECT_SPREAD_SECONDS:
            self._expiry = self._closes_at = expiry  # another early reconnection would probably use this password, too
        self._access.remember(login)
        self._permissions = self._authenticator.permissions_of(CallerRole.USER, None, user)
        self._connection.on_authenticated()
        return scram.server_proof(login.verifier, seen)

    def _count_login(self, user: str) -> None:
        try:
            self._access.throttle.begin(self._place, user)
        except Overloaded as error:
            raise self._refuse(error, refusals.LOGINS) from None

    def _enroll(self, body: bytes) -> Deferred[bytes]:
        """Pass on a host's enrollment request. Rejections are throttled like failed logins."""
        try:
            self._access.throttle.begin(self._place, "")
        except Overloaded as error:
            self._refuse(Overloaded("too many refused hosts from this address", error.retry_after), refusals.LOGINS)
            return succeed(ANSWERS.encode(Busy(NOBODY, error.retry_after)))

        def count(answer: bytes) -> bytes:
            if isinstance(decoded := ANSWERS.decode(answer), ErrorOutcome | ErrorAnswer):
                self._refuse(NotAuthorized(decoded.text), refusals.LOGIN)
            else:
                self._access.throttle.forgive(self._place, "")
            return answer

        return self._authenticator.handlers[HOST_ENROLL](body).addCallback(count)

    def _channel_binding(self, flag: str) -> bytes:
        """Return the TLS channel binding for a login, or raise NotAuthorized if ``flag`` does not fit the connection.

        For example, the flag may say that the client supports binding but believes that this server does not. If this
        server does support it, a man in the middle has changed what the server offered (RFC 5802 §6).
        """
        if flag == scram.UNBOUND:
            return b""
        binding = binding_of(self._connection.transport)
        if flag != (scram.BINDABLE if binding is None else scram.BOUND):
            text = "the login is not bound to the TLS connection, though it could be: possible man in the middle"
            raise self._refuse(NotAuthorized(text), refusals.LOGIN)
        return binding or b""

    def _must_reconnect(self, login: Login) -> bool:
        """Return whether to close this connection because its password has expired or is about to expire.

        If all clients reconnected at the end of a password's grace period, their handshakes would delay lease renewals.
        Each connection therefore closes at a random time shortly before then. That time is in the second half of the
        remaining period, so that the new password can reach the client first.
        """
        now, expiry = self._access.wall_time(), self._access.expiry_of(login)
        if now < expiry and expiry != self._expiry:
            self._expiry = expiry
            self._closes_at = expiry - _random.uniform(0, min((expiry - now) / 2, RECONNECT_SPREAD_SECONDS))
        return now >= min(expiry, self._closes_at)

    def _find_permitted(self, permissions: RolePermissions, find: Callable[[str], Any], name: str) -> Any:
        if (login := self._accepted_login) is not None and self._must_reconnect(login):
            raise self._end_login(login)
        try:
            found = find(name)
        except NotAuthorized as error:
            raise self._refuse(error, refusals.VERB) from None
        if found is not None and permissions.role not in SERVERS and is_admin_call(name):
            self._log_administration(permissions, name)
        return found

    def _log_administration(self, permissions: RolePermissions, name: str) -> None:
        """Log an administration call, unless this connection has already made a call with the same name.

        Repeated calls are not logged because a backup makes thousands. Changes are also recorded in the controllers'
        audit log.
        """
        if name in self._logged_verbs:
            return
        self._logged_verbs.add(name)
        peer = str(self._connection.transport.getPeer())
        sentence = "{caller} from {peer} calls {verb}"
        _log.info(sentence, event="administrator_asks", peer=peer, caller=permissions.title, verb=name)

    def _with_logged_refusals(self, handler: Handler) -> Handler:
        """Wrap a handler to log and count the requests that it rejects because of their content."""

        def entered(body: bytes) -> Deferred[bytes]:
            try:
                return handler(body)
            except NotAuthorized as error:
                raise self._refuse(error, refusals.CLAIM) from None

        return entered

    def _not_authenticated(self, name: str) -> KVError:
        why = self._refusal or "this connection has neither shown a certificate nor logged in"
        return self._refuse(NotAuthorized(f"{short_name(name)}: {why}"), refusals.UNKNOWN)

    def _refuse(self, error: KVError, reason: str) -> KVError:
        """Log and count an error, and return it."""
        permissions = self._permissions
        role = refusals.UNAUTHENTICATED if permissions is None else permissions.role.name.lower()
        self._access.refuse(self._connection.transport.getPeer(), error.text, reason, role)
        if self._authenticator.refusal_limits.take(self._place if permissions is None else permissions.title):
            # Close only this connection, not others from the same address or user.
            self._connection.cut("too many refused calls")
        return error


def _decode_relay(body: bytes) -> Relay:
    try:
        request = RELAYS.decode(body)
    except Malformed as error:
        raise BadRequest(str(error)) from None
    if request.verb not in RELAYED_VERBS:
        raise BadRequest(f"{short_name(request.verb)} cannot be passed on")
    return request
