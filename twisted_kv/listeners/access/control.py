"""Determines which user a client acts as, and how often it may log in and make requests.

A server without TLS serves everyone. With TLS, a client either presents a cluster certificate or proves that it knows a
user's password. Each limit is shared by all of the server's listeners.
"""

import hmac
import os
import time
from collections.abc import Callable
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThreadPool
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.errors import NotAuthorized, Overloaded, WrongType
from twisted_kv.listeners.access import refusals
from twisted_kv.listeners.access.login import Login as Login
from twisted_kv.listeners.access.login_throttle import LoginThrottle
from twisted_kv.listeners.access.revocations import Revocations
from twisted_kv.state_machine.users import (
    ADMIN_PREFIX,
    ANONYMOUS,
    NAME_PATTERN,
    PEPPER_BYTES,
    PREVIOUS_SECRETS_MAX,
    USER_PREFIX,
    USERS_MAX,
    OutdatedUsers,
    Users,
    Verifier,
)
from twisted_kv.transport import scram
from twisted_kv.transport.rate_limit import TokenBuckets, client_network
from twisted_kv.transport.rate_limited_log import RateLimitedLogger, short_name
lazy from twisted_kv.transport.tls import Identity, TlsContext

SECRET_CHARACTERS_MAX: Final = 1024
PASSWORD_TAG_BYTES: Final = 8
WAIT_SECONDS_MIN: Final = 0.001
REMEMBERED_MAX: Final = 1 + PREVIOUS_SECRETS_MAX
"""The number of passwords of one user that a server remembers as accepted."""
LOGIN_FAILED: Final = "the name or the password is wrong"
NOT_ADMINISTRATOR: Final = ", or the user is not an administrator"
UNKNOWN_USER_COST: Final = scram.COST

_PREFIXES: Final = {"admin": ADMIN_PREFIX, "client": USER_PREFIX}


class AccessControl:
    """The logins and limits of one server.

    Args:
        reactor: for timers and threads.
        security: the server's certificates, or None if it does not use TLS.
        requests_per_second: the limit for each user, or None for no limit.

    Attributes:
        users: returns the current user table. The server sets it.
        wall_time: returns the Unix time, for grace periods.
        revocations: ends waiting calls when their clients lose access. The server checks it periodically.
    """

    def __init__(
        self, reactor: Any, security: TlsContext | None = None, requests_per_second: int | None = None
    ) -> None:
        self.clock = reactor
        self.users: Callable[[], Users] = OutdatedUsers
        self.wall_time: Callable[[], float] = time.time
        self.refusal_counters = refusals.RefusalCounters(security)
        self.throttle = LoginThrottle(reactor)
        self.logger = RateLimitedLogger(reactor)
        self.revocations = Revocations(self)
        self._security = security
        rate = None if security is None else requests_per_second
        self._request_limits = None if rate is None else TokenBuckets(reactor, rate, rate)
        self._pepper = os.urandom(PEPPER_BYTES)
        # A pool opens many connections simultaneously, and each sends the password. Identical logins therefore share
        # one check, so that the slow hash is computed only once.
        self._waiting: dict[tuple[object, ...], Occurrence] = {}
        # For each name, the latest logins with distinct passwords (even if since revoked), and a digest of each
        # password that was sent.
        self._accepted: dict[str, dict[Login, bytes]] = {}
        # For each name, the previous password that was accepted most recently, and the Unix time of that.
        self._old_password_uses: dict[str, tuple[Verifier, float]] = {}

    @property
    def is_enabled(self) -> bool:
        """Whether clients must authenticate."""
        return self._security is not None

    def run_in_thread(self, work: Callable[[], Any]) -> Deferred[Any]:
        """Run a slow password hash in a thread."""
        return deferToThreadPool(self.clock, self.clock.getThreadPool(), work)

    # ── certificates ───────────────────────────────────────────────────────────────────────────────

    def identity_of(self, transport: Any) -> Identity | None:
        """Return a client's identity, or None if it presented no certificate.

        Raises:
            NotAuthorized: the certificate was rejected, which is logged and counted.
        """
        assert self._security is not None
        try:
            return self._security.client_of(transport)
        except NotAuthorized as error:
            self.refuse(transport.getPeer(), error.text, refusals.CERTIFICATE)
            raise

    def certified(self, transport: Any) -> Login | None:
        """Return the login that a client has without a password, or None if it must send one."""
        if self._security is None:
            return Login(ANONYMOUS)
        try:
            shown = self.identity_of(transport)
        except NotAuthorized:
            return None
        return Login(_PREFIXES[shown.kind] + shown.name) if shown is not None and shown.kind in _PREFIXES else None

    def refuse(self, peer: object, why: str, reason: str, role: str = refusals.UNAUTHENTICATED) -> None:
        """Count a refusal, and log it at a limited rate."""
        self.logger.warn("refused {peer}: {why}", event="visitor_refused", peer=str(peer), why=why)
        self.refusal_counters.count(role, reason)

    def count_unknown(self) -> None:
        """Count a request from a client that has not authenticated."""
        self.refusal_counters.count(refusals.UNAUTHENTICATED, refusals.UNKNOWN)

    # ── secrets ────────────────────────────────────────────────────────────────────────────────────

    def has_password(self, name: str, stored_key: bytes) -> bool:
        """Return whether this is the stored key of a user's current password. Unlike a login, it is not counted."""
        if not isinstance(name, str) or not isinstance(stored_key, bytes):
            raise WrongType("a name is text, and a stored key is bytes")
        return hmac.compare_digest(self.verifier_for(name).stored_key, stored_key)

    def verifier_for(self, name: str) -> Verifier:
        """Return a user's verifier. For an unknown name, return a fake verifier that accepts no proof.

        Neither the salt nor the duration of a check may reveal which users exist. A fake salt is therefore derived from
        the name and a secret value, the *pepper*. Once the cluster has its first user, all servers share the pepper,
        and so return the same fake salt.
        """
        users = self.users()
        user = users.by_name.get(name)
        if user is not None and user.verifier is not None:
            return user.verifier
        salt = hmac.digest(users.pepper or self._pepper, name.encode(), "sha256")[: scram.SALT_BYTES]
        return Verifier(salt, UNKNOWN_USER_COST, bytes(32), bytes(32))

    def password_tag(self) -> bytes:
        """Return a tag that changes whenever any user's password changes.

        The tag is appended to each login challenge's nonce, so that clients can tell when to retry a rejected password
        (transport/password_login). It is a keyed hash, so it cannot be used to test password guesses. A separate tag
        for each name would reveal which users exist, because only their tags would ever change.
        """
        users = self.users()
        keys = b"".join([user.verifier.stored_key for user in users.users if user.verifier is not None])
        return hmac.digest(users.pepper or self._pepper, b"\0" + keys, "sha256")[:PASSWORD_TAG_BYTES]

    def check_proof(self, name: str, text: bytes, proof: bytes) -> Login | None:
        """Return a client's login if its proof over ``text`` shows that it knows a valid password (transport/scram)."""
        login = self.match_proof(name, text, proof)
        return login if login is not None and self.is_valid(login) else None

    def match_proof(self, name: str, text: bytes, proof: bytes) -> Login | None:
        """Like ``check_proof``, but also return the login if its password is known to be revoked or expired."""
        current = self.verifier_for(name)
        verifiers = [current, *[each.verifier for each in self.users().previous_of(name)]]
        verifiers += [each.verifier or current for each in self._accepted.get(name, ())]
        # A wrong proof takes the same time for every name.
        verifiers += [current] * (2 * REMEMBERED_MAX - len(verifiers))
        for verifier in verifiers:
            if scram.check_client_proof(verifier, text, proof):
                return Login(USER_PREFIX + name, verifier)
        return None

    def remember(self, login: Login, digest: bytes = b"") -> None:
        """Remember a valid login, so that using its password after a revocation does not count as a guess.

        ``digest`` is a fast keyed hash of the name and password, if the client sent the password itself.
        """
        known = self._accepted.setdefault(login.name, {})
        if digest or login not in known:
            known.pop(login, None)
            known[login] = digest
        if len(known) > REMEMBERED_MAX:
            del known[next(iter(known))]
        if len(self._accepted) > USERS_MAX:
            self._accepted = {name: each for name, each in self._accepted.items() if name in self.users().by_name}

    async def log_in(self, listener: str, peer: object, name: str, secret: str, admins_only: bool = False) -> Login:
        """Check a password that a client sent to the "console", "etcd" or "redis" listener.

        Raises:
            NotAuthorized: the name or password is wrong.
            Overloaded: there are too many logins, or too many have failed.
            Unavailable: this server may not know the user yet.
        """
        digest = hmac.digest(self._pepper, ascii((name, secret)).encode(), "sha256")
        place = client_network(peer)
        key = admins_only, place, digest

        async def check() -> Login:
            users, login = self.users(), await self._find_login(name, secret, digest)
            is_stale = login is not None and not self.is_valid(login)
            if login is not None and not is_stale and (not admins_only or users.has_all_permissions(login.caller)):
                return login
            refusal = users.refusal(LOGIN_FAILED + NOT_ADMINISTRATOR if admins_only else LOGIN_FAILED)
            if is_stale and isinstance(refusal, NotAuthorized):
                self.throttle.forgive(place, name)
            raise refusal

        def on_checked(result: Login | Failure) -> None:
            if isinstance(result, Failure) and isinstance(error := result.value, NotAuthorized | Overloaded):
                reason = refusals.LOGIN if isinstance(error, NotAuthorized) else refusals.LOGINS
                self.refusal_counters.count(refusals.UNAUTHENTICATED, reason)
                self.log_refused_user(listener, peer, name, error.text)
            self._waiting.pop(key).happen(result)

        is_first = key not in self._waiting
        done: Deferred[Login] = self._waiting.setdefault(key, Occurrence()).wait()
        if is_first:
            # Even a known password goes through the throttle. Otherwise, guesses would not be limited.
            ensureDeferred(self.throttle.run(place, name, check)).addBoth(on_checked)
        return await done

    def log_refused_user(self, listener: str, peer: object, name: str, why: str) -> None:
        """Log a refusal at a limited rate."""
        text, peer, name = "Refused {peer} at %s, user name '{name}': {why}", str(peer), short_name(name)
        if listener == "console":
            self.logger.warn(text % "the console", event="console_refused", peer=peer, name=name, why=why)
        elif listener == "etcd":
            self.logger.warn(text % "--etcd", event="etcd_refused", peer=peer, name=name, why=why)
        else:
            self.logger.warn(text % "--redis", event="redis_refused", peer=peer, name=name, why=why)

    async def _find_login(self, name: str, secret: str, digest: bytes) -> Login | None:
        """Return the Login for a name and password, or None if the password is unknown.

        The result can be a login whose password was revoked or has expired, so the caller must check ``is_valid``.
        """
        known = [login for login, each in self._accepted.get(name, {}).items() if each == digest]
        if known and self.is_valid(known[-1]):
            return known[-1]
        # JSON can contain a lone surrogate, and UTF-8 cannot.
        is_possible = len(secret) <= SECRET_CHARACTERS_MAX and secret == secret.encode(errors="ignore").decode()
        if NAME_PATTERN.fullmatch(name) is None or not is_possible:
            return None
        verifier = self.verifier_for(name)
        hashed = await self.run_in_thread(lambda: scram.hash_secret(secret, verifier.salt, verifier.cost))
        if (proven := self.check_proof(name, b"", proof := scram.client_proof(hashed, b""))) is None:
            return known[-1] if known else self.match_proof(name, b"", proof)
        self.remember(login := Login(proven.caller, proven.verifier, hashed), digest)
        return login

    # ── requests ───────────────────────────────────────────────────────────────────────────────────

    def is_valid(self, login: Login) -> bool:
        """Return False if the user was removed, or if the password was replaced and has no grace period left."""
        return self.wall_time() < self.expiry_of(login)

    def expiry_of(self, login: Login) -> float:
        """Return the Unix time at which a login expires.

        This is infinity if its password is current or it needs none, the end of the grace period if its password was
        replaced, and minus infinity otherwise.
        """
        if login.verifier is None:
            return inf
        users = self.users()
        user = users.find_user(login.caller)
        if user is not None and user.verifier == login.verifier:
            return inf
        ends = [each.until for each in users.previous_of(login.name) if each.verifier == login.verifier]
        expiry = max(ends, default=-inf)
        if (now := self.wall_time()) < expiry:  # every login and request is checked here
            if login.name not in self._old_password_uses:
                self._forget_expired_uses()
            self._old_password_uses[login.name] = login.verifier, now
        return expiry

    def old_passwords(self) -> dict[str, float]:
        """Return when this server last accepted each user's old password, if its grace period is still running.

        A Redis connection or a waiting call that has logged in with it counts as a current use, even if it is idle.
        """
        for login in self.revocations.logins():
            self.expiry_of(login)
        self._forget_expired_uses()
        return {name: at for name, (_, at) in self._old_password_uses.items()}

    def _forget_expired_uses(self) -> None:
        now = self.wall_time()
        valid = {(each.name, each.verifier) for each in self.users().previous if now < each.until}
        self._old_password_uses = {
            name: use for name, use in self._old_password_uses.items() if (name, use[0]) in valid
        }

    def retry_after(self, caller: str) -> float:
        """Count a request against the caller's rate limit. Return 0.0 if it is allowed, or else the seconds to wait."""
        wait = 0.0 if self._request_limits is None else self._request_limits.take(caller)
        if wait:
            self.refusal_counters.count(
                "admin" if self.users().has_all_permissions(caller) else "user", refusals.REQUESTS
            )
        return wait

    def admit(self, caller: str) -> None:
        """Count a request. Raises Overloaded if the caller has made too many."""
        if wait := self.retry_after(caller):
            raise Overloaded(f"too many requests by {caller.replace(':', ' ', 1)}", wait)

    async def wait_for_rate_limit(self, caller: str) -> None:
        """Count a request that cannot be rejected, waiting for as long as the caller is over its limit."""
        while wait := self.retry_after(caller):
            await deferLater(self.clock, max(wait, WAIT_SECONDS_MIN))
