"""Authenticates the clients of a server with TLS: by a certificate of the cluster, or by the secret of a user (SCRAM).

Both are credentials of one ``twisted.cred`` portal, whose avatar has the calls that the client may make. A connection
can log in once. Refusals are counted, and logged at a limited rate. The first use of each administrators' call by a
connection is logged. Failed logins, refusals and requests are limited for each client (transport/rate_limit).
"""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final

from twisted.cred.checkers import ICredentialsChecker
from twisted.cred.credentials import ICredentials
from twisted.cred.error import UnauthorizedLogin
from twisted.cred.portal import IRealm, Portal
from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import Interface, implementer

from twisted_kv.consensus.types import NOBODY
from twisted_kv.credentials import LOGIN, PROVE
from twisted_kv.errors import KVError, NotAuthorized, Overloaded
from twisted_kv.interfaces import Handler
from twisted_kv.server import auth_stats
from twisted_kv.server.auth_stats import RefusalCounters
from twisted_kv.server.authorization import SERVERS, CallerRole, RolePermissions, is_admin_call, role_of
from twisted_kv.state_machine.commands import Refused
from twisted_kv.state_machine.users import NAME_PATTERN, PEPPER_BYTES, Users, Verifier
from twisted_kv.transport import scram
from twisted_kv.transport.dispatcher import ClientConnection
from twisted_kv.transport.protocol import ANSWERS, HOST_ENROLL, Busy, Rejected
from twisted_kv.transport.rate_limit import SLOTS_KEY_BYTES, HashedKeys, TokenBuckets, client_network
from twisted_kv.transport.rate_limited_log import RateLimitedLogger, short_name
from twisted_kv.transport.tls import Identity, binding_of, shown_by

LOGINS_AT_ONCE: Final = 20
LOGINS_PER_SECOND: Final = 0.2
"""For one user name and client address. Successful logins do not count."""
REFUSALS_AT_ONCE: Final = 200
REFUSALS_PER_SECOND: Final = 10.0
NONCE_BYTES_MAX: Final = 64
LOGIN_FAILED: Final = "the user name or the password is wrong"
_DUMMY_VERIFIER: Final = Verifier(bytes(scram.SALT_BYTES), scram.COST, bytes(32), bytes(32))


class IRolePermissions(Interface):
    """The calls that a client may make."""


class ICertificateCredentials(ICredentials):
    """A client certificate that TLS has verified."""


class IProofCredentials(ICredentials):
    """A proof that the client knows the secret of a user."""


@implementer(ICertificateCredentials)
@dataclass(frozen=True)
class CertificateCredentials:
    """The certificate of a client.

    Attributes:
        identity: from its URI; None if it has none that is valid here.
    """

    identity: Identity | None


@implementer(IProofCredentials)
@dataclass(frozen=True)
class ProofCredentials:
    """The proof of a client (RFC 5802).

    Attributes:
        user: the user name.
        proof_data: the data that both sides prove upon (scram.exchange).
        proof: the client's proof.
    """

    user: str
    proof_data: bytes
    proof: bytes


@implementer(ICredentialsChecker)
class CertificateChecker:
    """Accepts certificates of this cluster. The avatar id is (role, identity, name)."""

    credentialInterfaces = (ICertificateCredentials,)

    def __init__(self, own: Identity) -> None:
        self._own = own

    def requestAvatarId(self, credentials: CertificateCredentials) -> Deferred[Any]:
        identity = credentials.identity
        role = None if identity is None else role_of(identity, self._own)
        if identity is None or role is None:
            return fail(
                UnauthorizedLogin(
                    f"the certificate names {identity or 'nobody'}, which this server ({self._own}) does not accept: "
                    "use a certificate that twisted-kv certs has made for this cluster"
                )
            )
        return succeed((role, identity, identity.name))


@implementer(ICredentialsChecker)
class ProofChecker:
    """Accepts proofs by users that have a secret. The avatar id is (role, None, name)."""

    credentialInterfaces = (IProofCredentials,)

    def __init__(self, users: Callable[[], Users]) -> None:
        self._users = users

    def requestAvatarId(self, credentials: ProofCredentials) -> Deferred[Any]:
        user = self._users().by_name.get(credentials.user)
        verifier = None if user is None else user.verifier
        # Without such a user it must take the same time.
        proven = scram.check_client_proof(verifier or _DUMMY_VERIFIER, credentials.proof_data, credentials.proof)
        if verifier is None or not proven:
            return fail(UnauthorizedLogin(LOGIN_FAILED))
        return succeed((CallerRole.USER, None, credentials.user))


@implementer(IRealm)
class Realm:
    """Makes avatars: the permissions of a client.

    Args:
        handlers, plain_functions, users: as for ``RolePermissions``.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        plain_functions: Callable[[str], Mapping[str, Callable[..., Any]]],
        users: Callable[[], Users],
    ) -> None:
        self._handlers = handlers
        self._plain_functions = plain_functions
        self._users = users

    def requestAvatar(
        self, avatarId: Any, mind: object, *interfaces: Any
    ) -> tuple[Any, RolePermissions, Callable[[], None]]:
        assert IRolePermissions in interfaces, "unknown kind of avatar"
        role, identity, name = avatarId
        return (
            IRolePermissions,
            RolePermissions(role, identity, name, self._handlers, self._plain_functions, self._users),
            lambda: None,
        )


class Authenticator:
    """Authenticates the connections of one server.

    Args:
        own: identity of this server.
        users: returns the current table of users.
        clock: for limits of rates.
        refusal_counters: counts refusals.
        requests_per_second: limit of one client, on all its connections to this server; None: no limit.
        handlers: verb → handler. That of HOST_ENROLL needs no login: the request itself has a token or a secret.
    """

    def __init__(
        self,
        own: Identity,
        realm: Realm,
        users: Callable[[], Users],
        clock: Any,
        refusal_counters: RefusalCounters | None = None,
        requests_per_second: int | None = None,
        handlers: Mapping[str, Handler] = MappingProxyType({}),
    ) -> None:
        self.handlers = handlers
        self.portal = Portal(realm, [CertificateChecker(own), ProofChecker(users)])
        self.users = users
        self.logger = RateLimitedLogger(clock)
        self.refusal_counters = refusal_counters or RefusalCounters()
        self.login_limits = TokenBuckets(clock, LOGINS_AT_ONCE, LOGINS_PER_SECOND)
        self.login_keys = HashedKeys(os.urandom(SLOTS_KEY_BYTES))
        self.refusal_limits = TokenBuckets(clock, REFUSALS_AT_ONCE, REFUSALS_PER_SECOND)
        each = requests_per_second
        self.request_limits = None if each is None else TokenBuckets(clock, each, each)
        # Until the cluster has one: it is made with the first user.
        self._pepper = os.urandom(PEPPER_BYTES)

    def authenticate(self, connection: ClientConnection) -> ConnectionPermissions:
        """Return the permissions of a new connection."""
        guest = ConnectionPermissions(self, connection)
        identity = shown_by(connection.transport)
        if identity is not None or connection.transport.getPeerCertificate() is not None:
            guest.log_in(CertificateCredentials(identity))
        return guest

    def salt_and_cost(self, name: str) -> tuple[bytes, int]:
        """Return salt and cost for a user name.

        A name without a user gets a salt as well, the same on all servers: the answer must not tell which users exist.
        """
        users = self.users()
        user = users.by_name.get(name)
        if user is not None and user.verifier is not None:
            return user.verifier.salt, user.verifier.cost
        made_up = hmac.new(users.pepper or self._pepper, name.encode(), hashlib.sha256).digest()
        return made_up[: scram.SALT_BYTES], scram.COST


class ConnectionPermissions:
    """Permissions of one connection. Before it has logged in, it may do nothing else."""

    log = Logger()

    def __init__(self, authenticator: Authenticator, connection: ClientConnection) -> None:
        self._authenticator = authenticator
        self._connection = connection
        self._client_network = client_network(connection.transport.getPeer())
        self._permissions: RolePermissions | None = None
        # Of a login that has begun: the user name, the data to prove upon (scram.exchange), and the users then.
        self._started_login: tuple[str, bytes, Users] | None = None
        # User name and verifier of a successful login; None: authenticated by certificate.
        self._accepted_login: tuple[str, Verifier] | None = None
        self._refusal = ""
        self._logged_verbs: set[str] = set()

    @property
    def is_authenticated(self) -> bool:
        """Whether the connection is authenticated."""
        return self._permissions is not None

    def handler(self, name: str) -> Handler | None:
        """Return the handler of a verb; None if it does not exist."""
        if self._permissions is None:
            if name in (LOGIN, PROVE):
                return None
            if name == HOST_ENROLL and name in self._authenticator.handlers:
                return self._enroll
            raise self._not_authenticated(name)
        handler = self._find_permitted(self._permissions, self._permissions.handler, name)
        if handler is None:
            return None
        wait = self._retry_after(self._permissions)
        return (
            self._with_logged_refusals(handler)
            if not wait
            else lambda body: succeed(ANSWERS.encode(Busy(NOBODY, wait, leads=True)))
        )

    def plain_function(self, name: str) -> Callable[..., Any] | None:
        """Return the function of a plain name; None if it does not exist."""
        if self._permissions is None:
            if name in (LOGIN, PROVE):
                return self._login if name == LOGIN else self._prove
            raise self._not_authenticated(name)
        plain: Callable[..., Any] | None = self._find_permitted(
            self._permissions, self._permissions.plain_function, name
        )
        wait = 0.0 if plain is None else self._retry_after(self._permissions)
        if wait:
            raise Overloaded(f"too many requests by {self._permissions.title}", wait)
        return plain

    def log_in(self, credentials: Any) -> None:
        """Log in with these credentials. If they are refused, the connection stays unauthenticated."""
        self._authenticator.portal.login(credentials, self, IRolePermissions).addCallbacks(
            self._on_logged_in, self._on_login_refused
        )

    def _on_logged_in(self, avatar: tuple[Any, RolePermissions, Callable[[], None]]) -> None:
        self._permissions = avatar[1]

    def _on_login_refused(self, failure: Failure) -> None:
        failure.trap(UnauthorizedLogin)
        login = self._started_login
        self._refusal = failure.getErrorMessage() if login is None else login[2].refusal(LOGIN_FAILED).text
        self._log_refusal(self._refusal, auth_stats.CERTIFICATE if login is None else auth_stats.LOGIN)

    def _login(self, user: str, nonce: bytes, flag: str = scram.UNBOUND) -> tuple[bytes, bytes, int]:
        if not isinstance(user, str) or NAME_PATTERN.fullmatch(user) is None:
            raise self._log_error(NotAuthorized(LOGIN_FAILED), auth_stats.LOGIN)
        if not isinstance(nonce, bytes) or len(nonce) > NONCE_BYTES_MAX or self._started_login is not None:
            raise self._log_error(
                NotAuthorized("a connection can log in only once, and the login needs a nonce"), auth_stats.LOGIN
            )
        binding = self._channel_binding(flag)
        # Before the proof: otherwise a client could begin many logins at once, and guess in all of them.
        wait = self._authenticator.login_limits.take(self._login_key(user))
        if wait:
            text = "too many failed logins by this name from this address; try again later, or use a certificate"
            raise self._log_error(Overloaded(text, wait), auth_stats.LOGINS)
        challenge = scram.Challenge(os.urandom(scram.NONCE_BYTES), *self._authenticator.salt_and_cost(user))
        proof_data = scram.proof_data(user, nonce, challenge, flag, binding)
        self._started_login = user, proof_data, self._authenticator.users()
        return challenge.nonce, challenge.salt, challenge.cost

    def _prove(self, proof: bytes) -> bytes:
        if self._started_login is None or not isinstance(proof, bytes) or self._refusal:
            raise self._log_error(NotAuthorized(self._refusal or "a proof must follow a login"), auth_stats.LOGIN)
        user, seen, users = self._started_login
        self.log_in(ProofCredentials(user, seen, proof))
        refusal = None if self._permissions is not None else users.refusal(LOGIN_FAILED)
        if not isinstance(refusal, NotAuthorized):
            self._authenticator.login_limits.give_back(self._login_key(user))
        if refusal is not None:
            raise refusal
        self._connection.on_authenticated()
        verifier = self._authenticator.users().by_name[user].verifier
        assert verifier is not None, "its proof was just accepted"
        self._accepted_login = user, verifier
        return scram.server_proof(verifier, seen)

    def _enroll(self, body: bytes) -> Deferred[bytes]:
        """Pass on the request of a host. Refused ones are limited like failed logins."""
        limits, key = self._authenticator.login_limits, self._login_key("")
        if wait := limits.take(key):
            self._log_refusal("too many refused hosts from this address", auth_stats.LOGINS)
            return succeed(ANSWERS.encode(Busy(NOBODY, wait)))

        def count(answer: bytes) -> bytes:
            if isinstance(decoded := ANSWERS.decode(answer), Refused | Rejected):
                self._log_refusal(decoded.text, auth_stats.LOGIN)
            else:
                limits.give_back(key)
            return answer

        return self._authenticator.handlers[HOST_ENROLL](body).addCallback(count)

    def _channel_binding(self, flag: str) -> bytes:
        """Return the channel binding of a login.

        If a client supports binding and believes that this server does not, a man in the middle has changed what the
        server offered (RFC 5802 §6).
        """
        if flag == scram.UNBOUND:
            return b""
        binding = binding_of(self._connection.transport)
        if flag != (scram.BINDABLE if binding is None else scram.BOUND):
            text = "the login is not bound to the TLS connection, though it could be: possible man in the middle"
            raise self._log_error(NotAuthorized(text), auth_stats.LOGIN)
        return binding or b""

    def _login_key(self, user: str) -> int:
        """Return the key of the login limit: name and address, so that guesses from elsewhere do not lock out users."""
        return self._authenticator.login_keys.of(self._client_network, user)

    def _find_permitted(self, permissions: RolePermissions, find: Callable[[str], Any], name: str) -> Any:
        self._check_secret_unchanged()
        try:
            found = find(name)
        except NotAuthorized as error:
            raise self._log_error(error, auth_stats.VERB) from None
        if found is not None and permissions.role not in SERVERS and is_admin_call(name):
            self._log_administration(permissions, name)
        return found

    def _log_administration(self, permissions: RolePermissions, name: str) -> None:
        """Log an administrators' call, once per connection: a backup makes thousands.

        Changes are also in the audit records of the controllers.
        """
        if name in self._logged_verbs:
            return
        self._logged_verbs.add(name)
        peer = str(self._connection.transport.getPeer())
        sentence = "{caller} from {peer} calls {verb}"
        self.log.info(sentence, event="administrator_asks", peer=peer, caller=permissions.title, verb=name)

    def _retry_after(self, permissions: RolePermissions) -> float:
        """Return the seconds until the client may make another request; 0.0: now. Servers are not limited."""
        requests = self._authenticator.request_limits
        if requests is None or permissions.role in SERVERS:
            return 0.0
        wait = requests.take(permissions.title)
        if wait:
            self._authenticator.refusal_counters.count(permissions.role.name.lower(), auth_stats.REQUESTS)
        return wait

    def _check_secret_unchanged(self) -> None:
        """Close the connection if its user was removed or has a new password.

        A client that knows the new secret connects again.
        """
        if self._accepted_login is None:
            return
        name, verifier = self._accepted_login
        user = self._authenticator.users().by_name.get(name)
        if user is None or user.verifier != verifier:
            self._connection.cut(f"user {name} was removed or has a new password")
            raise NotAuthorized(LOGIN_FAILED)

    def _with_logged_refusals(self, handler: Handler) -> Handler:
        """Return a handler that also logs and counts refusals because of the content of a request."""

        def entered(body: bytes) -> Deferred[bytes]:
            try:
                return handler(body)
            except NotAuthorized as error:
                raise self._log_error(error, auth_stats.CLAIM) from None

        return entered

    def _not_authenticated(self, name: str) -> KVError:
        why = self._refusal or "this connection has neither shown a certificate nor logged in"
        return self._log_error(NotAuthorized(f"{short_name(name)}: {why}"), auth_stats.UNKNOWN)

    def _log_error(self, error: KVError, reason: str) -> KVError:
        self._log_refusal(error.text, reason)
        return error

    def _log_refusal(self, why: str, reason: str) -> None:
        reception, permissions = self._authenticator, self._permissions
        peer = str(self._connection.transport.getPeer())
        reception.logger.warn("refused {peer}: {why}", event="visitor_refused", peer=peer, why=why)
        reception.refusal_counters.count(
            auth_stats.UNAUTHENTICATED if permissions is None else permissions.role.name.lower(), reason
        )
        if reception.refusal_limits.take(self._client_network if permissions is None else permissions.title):
            # Only this connection: others from the same address or by the same user are not closed.
            self._connection.cut("too many refused calls")
