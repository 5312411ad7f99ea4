"""Decides as which user a client of Redis acts.

A server without TLS serves everybody. With TLS, a client shows a certificate of the cluster, or sends the name and
secret of a user. What a user may do is checked when an operation is applied, as for every client.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.errors import NotAuthorized, Overloaded
from twisted_kv.redis.replies import RedisError
from twisted_kv.state_machine.users import ADMIN_PREFIX, ANONYMOUS, USER_PREFIX, Users, Verifier
from twisted_kv.transport.rate_limit import TokenBuckets
from twisted_kv.transport.rate_limited_log import RateLimitedLogger, short_name
from twisted_kv.web.login_throttle import LoginThrottle
from twisted_kv.web.secret_checker import SecretChecker

if TYPE_CHECKING:
    from twisted_kv.transport.tls import Identity

WRONG_SECRET: Final = "WRONGPASS invalid username-password pair or user is disabled."
DEFAULT_USER: Final = b"default"
"""The user of a client that sends only a secret."""
WAIT_SECONDS_MIN: Final = 0.001

_PREFIXES: Final = {"admin": ADMIN_PREFIX, "client": USER_PREFIX}


class Login(NamedTuple):
    """An authenticated client.

    Attributes:
        caller: as in state_machine/users.
        verifier: of the secret that the client has sent; None: it needed none.
    """

    caller: str
    verifier: Verifier | None = None


class RedisAccess:
    """The users of one listener.

    Args:
        label: of the cluster, in certificates; None: the server has no TLS.
        run_in_thread: runs a function in a thread.
        count_refusal: called with a role and a reason (server/auth_stats).
        requests_per_second: limit of each user; None: no limit.

    Attributes:
        users: returns the current table of users.
    """

    def __init__(
        self,
        label: str | None,
        users: Callable[[], Users],
        clock: IReactorTime,
        run_in_thread: Callable[[Callable[[], bytes]], Deferred[bytes]],
        count_refusal: Callable[[str, str], None],
        requests_per_second: int | None = None,
    ) -> None:
        self._label = label
        self.users = users
        self._secret_checker = SecretChecker(users, run_in_thread)
        self._throttle = LoginThrottle(clock)
        self._logger = RateLimitedLogger(clock)
        self._count_refusal = count_refusal
        each = None if label is None else requests_per_second
        self._request_limits = None if each is None else TokenBuckets(clock, each, each)
        # A pool opens many connections at once, and each sends the secret. So equal logins share one check, and the
        # slow hash is computed only for the first one.
        self._pepper = os.urandom(32)
        self._waiting: dict[tuple[str, bytes], list[Deferred[Login]]] = {}
        self._accepted: dict[str, tuple[bytes, Verifier | None]] = {}

    @property
    def is_enabled(self) -> bool:
        """Whether clients must authenticate."""
        return self._label is not None

    def first_login(self, shown: Identity | None) -> Login | None:
        """Return the login of a new connection with this certificate; None: it must send a secret."""
        if self._label is None:
            return Login(ANONYMOUS)
        if shown is None or shown.label != self._label or shown.kind not in _PREFIXES:
            return None
        return Login(f"{_PREFIXES[shown.kind]}{shown.name}")

    def is_valid(self, login: Login) -> bool:
        """Return False if the user was removed or has a new secret."""
        if login.verifier is None:
            return True
        user = self.users().find_user(login.caller)
        return user is not None and user.verifier == login.verifier

    def refuse_unknown(self) -> RedisError:
        """Return the error for a command of a client that has not authenticated."""
        self._count_refusal("stranger", "unknown")
        return RedisError("NOAUTH Authentication required.")

    def wait_seconds(self, login: Login) -> float:
        """Count a request; if there are too many, return how long it must wait."""
        wait = 0.0 if self._request_limits is None else self._request_limits.take(login.caller)
        if wait:
            self._count_refusal("admin" if self.users().has_all_rights(login.caller) else "user", "requests")
        return wait and max(wait, WAIT_SECONDS_MIN)

    async def authenticate(self, place: str, name: bytes, secret: bytes) -> Login:
        """Check a secret; ``place`` is the client address (transport/rate_limit).

        Raises:
            RedisError: it is wrong.
            Unavailable, Overloaded: it was not checked.
        """
        if self._label is None:
            if name != DEFAULT_USER:
                raise RedisError(WRONG_SECRET)
            return Login(ANONYMOUS)
        digest = hmac.digest(self._pepper, b"%d %b%b" % (len(name), name, secret), "sha256")
        done: Deferred[Login] = Deferred()
        waiting = self._waiting.setdefault((place, digest), [])
        waiting.append(done)
        if len(waiting) == 1:
            texts = name.decode(errors="replace"), secret.decode(errors="surrogateescape")
            ensureDeferred(self._log_in(place, *texts, digest)).addBoth(self._on_checked, (place, digest))
        return await done

    def _on_checked(self, result: Login | Failure, key: tuple[str, bytes]) -> None:
        for done in self._waiting.pop(key):
            done.errback(result) if isinstance(result, Failure) else done.callback(result)

    async def _log_in(self, place: str, name: str, secret: str, digest: bytes) -> Login:
        try:
            # Also a known secret passes the throttle: otherwise guesses would not be limited.
            return await self._throttle.run(place, name, lambda: self._check(name, secret, digest))
        except (NotAuthorized, Overloaded) as error:
            is_wrong = isinstance(error, NotAuthorized)
            self._count_refusal("stranger", "login" if is_wrong else "logins")
            text = "Refused {peer} at the listener for Redis clients, user name '{name}': {why}"
            self._logger.warn(text, event="redis_refused", peer=place, name=short_name(name), why=error.text)
            raise (RedisError(WRONG_SECRET) if is_wrong else error) from None

    async def _check(self, name: str, secret: str, digest: bytes) -> Login:
        known, verifier = self._accepted.get(name, (b"", None))
        login = Login(f"{USER_PREFIX}{name}", verifier)
        if hmac.compare_digest(known, digest) and self.is_valid(login):
            return login
        user = await self._secret_checker.find_user(name, secret)
        if user is None:
            raise self.users().refusal("the name or the password is wrong")
        self._accepted[name] = digest, user.verifier
        return login._replace(verifier=user.verifier)
