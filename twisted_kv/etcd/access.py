"""Decides as which user a client of etcd's interface acts.

A server without TLS serves everybody. With TLS, a client shows a certificate of the cluster, or sends a token that it
got for the name and secret of a user. What a user may do is checked when an operation is applied, as for every client.

A token is valid at every server, since clients send it to all of them: it contains the time of the login, the name, and
a proof over both that the client has known the secret (transport/scram). Who has the table of users can check it, and
cannot make one.
"""

from __future__ import annotations

import os
import re
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.errors import NotAuthorized, Overloaded, Unavailable
from twisted_kv.etcd.errors import (
    INVALID,
    INVALID_TOKEN,
    LOGIN_FAILED,
    NO_AUTHENTICATION,
    NO_LEADER,
    NO_USER,
    TOO_MANY_REQUESTS,
    EtcdError,
)
from twisted_kv.state_machine.users import ADMIN_PREFIX, ANONYMOUS, NAME_PATTERN, USER_PREFIX, Users, Verifier
from twisted_kv.transport import scram
from twisted_kv.transport.rate_limited_log import RateLimitedLogger, short_name
from twisted_kv.web.login_throttle import LoginThrottle
from twisted_kv.web.secret_checker import SECRET_CHARACTERS_MAX, SecretChecker

TOKENS_MAX: Final = 1000
"""For more, the last use is forgotten."""
TOKEN_SECONDS: Final = 600.0
"""Since the login, or the last use at this server. It is twice that of etcd, since the clocks of servers may differ."""

_TOKEN: Final = re.compile(rf"(([0-9]{{1,12}})\.({NAME_PATTERN.pattern}))\.([A-Za-z0-9_-]{{43}}=)")
"""Seconds since 1970, name, and the proof over the text before it."""


class ICertificateIdentity(Protocol):
    """The identity in the certificate of a client (transport/tls)."""

    @property
    def label(self) -> str: ...
    @property
    def kind(self) -> str: ...
    @property
    def name(self) -> str: ...


class EtcdAccess:
    """The users of one listener.

    Args:
        label: of the cluster, in certificates; None: the server has no TLS.
        users: returns the current table of users.
        run_in_thread: runs a function in a thread.
        count_refusal: called after each failed login.
        wall_time: returns the seconds since 1970.
    """

    def __init__(
        self,
        label: str | None,
        users: Callable[[], Users],
        clock: IReactorTime,
        run_in_thread: Callable[[Callable[[], Any]], Deferred[Any]],
        count_refusal: Callable[[], None] = lambda: None,
        wall_time: Callable[[], float] = time.time,
    ) -> None:
        self._label = label
        self._users = users
        self._run_in_thread = run_in_thread
        self._secret_checker = SecretChecker(users, run_in_thread)
        self._throttle = LoginThrottle(clock)
        self._logger = RateLimitedLogger(clock)
        self._count_refusal = count_refusal
        self._wall_time = wall_time
        self._last_uses: OrderedDict[str, float] = OrderedDict()

    @property
    def is_enabled(self) -> bool:
        """Whether clients must authenticate."""
        return self._label is not None

    @property
    def users(self) -> Users:
        """The table of users, as this server has applied it."""
        return self._users()

    async def make_verifier(self, secret: str) -> Verifier:
        """Return what is stored for a new secret."""
        if len(secret) > SECRET_CHARACTERS_MAX:
            raise EtcdError(INVALID, f"etcdserver: a password has at most {SECRET_CHARACTERS_MAX} characters")
        verifier: Verifier = await self._run_in_thread(
            lambda: scram.make_verifier(secret, os.urandom(scram.SALT_BYTES))
        )
        return verifier

    async def authenticate(self, place: str, name: str, secret: str) -> str:
        """Return a new token; ``place`` is the client address (transport/rate_limit)."""
        if self._label is None:
            raise EtcdError(*NO_AUTHENTICATION)
        if not name:
            raise EtcdError(*NO_USER)
        try:
            return await self._throttle.run(place, name, lambda: self._make_token(name, secret))
        except Unavailable:
            raise EtcdError(*NO_LEADER) from None
        except (NotAuthorized, Overloaded) as error:
            self._count_refusal()
            text = "Refused {peer} at the listener for etcd clients, user name '{name}': {why}"
            self._logger.warn(text, event="etcd_refused", peer=place, name=short_name(name), why=error.text)
            raise EtcdError(*(LOGIN_FAILED if isinstance(error, NotAuthorized) else TOO_MANY_REQUESTS)) from None

    def caller_of(self, token: str, shown: ICertificateIdentity | None) -> str:
        """Return the caller of a request (state_machine/users).

        Raises:
            EtcdError: the client must authenticate first.
        """
        if self._label is None:
            return ANONYMOUS
        if token:
            return self._find_by_token(token)
        prefixes = {"admin": ADMIN_PREFIX, "client": USER_PREFIX}
        if shown is None or shown.label != self._label or shown.kind not in prefixes:
            raise EtcdError(*NO_USER)
        return f"{prefixes[shown.kind]}{shown.name}"

    def _find_by_token(self, token: str) -> str:
        users, now, parts = self._users(), self._wall_time(), _TOKEN.fullmatch(token)
        if parts is None:
            raise EtcdError(*INVALID_TOKEN)
        text, issued, name, proof = parts.groups()
        user = users.by_name.get(name)
        verifier = None if user is None else user.verifier
        if verifier is None or not scram.check_client_proof(verifier, text.encode(), urlsafe_b64decode(proof)):
            raise EtcdError(*(INVALID_TOKEN if isinstance(users.refusal(""), NotAuthorized) else NO_LEADER))
        if now > self._last_uses.get(token, int(issued)) + TOKEN_SECONDS:
            raise EtcdError(*INVALID_TOKEN)
        self._last_uses[token] = now
        self._last_uses.move_to_end(token)
        if len(self._last_uses) > TOKENS_MAX:
            self._last_uses.popitem(last=False)
        return f"{USER_PREFIX}{name}"

    async def _make_token(self, name: str, secret: str) -> str:
        users, text = self._users(), f"{self._wall_time():.0f}.{name}"
        proof = await self._secret_checker.make_proof(name, secret, text.encode(errors="replace"))
        if proof is None:
            raise users.refusal("the name or the password is wrong")
        return f"{text}.{urlsafe_b64encode(proof).decode()}"
