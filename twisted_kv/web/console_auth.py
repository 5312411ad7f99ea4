"""Decides who may see keys and make changes in the console, and keeps the sessions.

Without TLS, everybody who can connect through loopback is an administrator. But a browser also connects for the pages
of other sites. So a request must come from the console's own page: its Host is an address, not a name that a site could
point here; its Origin is that Host; its arguments are in a header that pages of other sites cannot set; and the user
has pressed a button to log in. With TLS, a user needs a certificate, or a name and a secret.
"""

from __future__ import annotations

import ipaddress
import secrets
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.errors import NotAuthorized
from twisted_kv.state_machine.users import ADMIN_PREFIX, ANONYMOUS, NAME_PATTERN, USER_PREFIX, Users, Verifier
from twisted_kv.web.login_throttle import LoginThrottle
from twisted_kv.web.secret_checker import SECRET_CHARACTERS_MAX, SecretChecker

if TYPE_CHECKING:  # it needs the extra tls
    from twisted_kv.transport.tls import Identity

SESSIONS_MAX: Final = 100
SESSION_SECONDS: Final = 1800.0
"""Since the last use."""
LOGIN_FAILED: Final = "the name or the password is wrong"
NOT_ADMINISTRATOR: Final = ", or the user is not an administrator"


class ConsoleUser(NamedTuple):
    """An administrator, or another user, who may only see keys.

    Attributes:
        caller: as in commands (state_machine/users).
        name: to be shown; empty without TLS.
    """

    caller: str
    name: str


@dataclass(frozen=True)
class ConsoleAccess:
    """Who may log in at a server.

    Attributes:
        open: everybody, without a secret.
        label: of the cluster, in certificates of its users; None: nobody has a certificate or secret.
        users: returns the current table of users.
        allows_changes: whether administrators can make changes at this server.
        shows_keys: whether this server can read keys for its users. If not, only administrators can log in.
    """

    open: bool
    label: str | None
    users: Callable[[], Users]
    allows_changes: bool = True
    shows_keys: bool = False


class _ConsoleSession(NamedTuple):
    person: ConsoleUser
    verifier: Verifier | None
    ends: float


class ConsoleAuth:
    """Sessions of administrators.

    Args:
        run_in_thread: runs a function in a thread.
    """

    def __init__(
        self,
        keys: ConsoleAccess,
        clock: IReactorTime,
        run_in_thread: Callable[[Callable[[], bytes]], Deferred[bytes]],
    ) -> None:
        self.keys = keys
        self._clock = clock
        self._secret_checker = SecretChecker(keys.users, run_in_thread)
        self._sessions: OrderedDict[str, _ConsoleSession] = OrderedDict()
        self._throttle = LoginThrottle(clock)

    def login_method(self) -> str | None:
        """Return how to log in: "press" (a button), "secret", or None: not possible."""
        if self.keys.open:
            return "press"
        return None if self.keys.label is None else "secret"

    def find_by_certificate(self, shown: Identity | None) -> ConsoleUser | None:
        """Return the user with this certificate, if it is one who can log in."""
        if shown is None or shown.label != self.keys.label:
            return None
        if shown.kind == "client" and self.keys.shows_keys:
            return ConsoleUser(f"{USER_PREFIX}{shown.name}", shown.name)
        return ConsoleUser(f"{ADMIN_PREFIX}{shown.name}", shown.name) if shown.kind == "admin" else None

    def may_change(self, person: ConsoleUser) -> bool:
        """Return whether a user who is logged in may make changes at this server."""
        return self.keys.allows_changes and self.keys.users().has_all_rights(person.caller)

    def find_by_token(self, token: str) -> ConsoleUser | None:
        """Return the user of a session, if it is still valid."""
        session = self._sessions.pop(token, None)
        if session is None or session.ends < self._clock.seconds() or not self._is_valid(session):
            return None
        self._store_session(token, session)
        return session.person

    def log_in_locally(self) -> tuple[ConsoleUser, str]:
        """Start a session without a secret, on a server without TLS.

        Raises:
            NotAuthorized: the server has TLS, or can be reached from other machines.
        """
        if not self.keys.open:
            raise NotAuthorized("only a server without TLS, on a loopback address, allows changes without a password")
        return self._start_session(ConsoleUser(ANONYMOUS, ""), None)

    async def log_in(self, place: str, name: str, secret: str) -> tuple[ConsoleUser, str]:
        """Start a session with name and secret; ``place`` is the client address (transport/rate_limit).

        Raises:
            NotAuthorized: a wrong secret, or a user who cannot log in here.
            Overloaded: too many logins, or failed logins with this name, from this address.
            Unavailable: this server may not know the user yet.
        """
        if self.keys.label is None or NAME_PATTERN.fullmatch(name) is None or len(secret) > SECRET_CHARACTERS_MAX:
            raise NotAuthorized(self._login_failed)
        return await self._throttle.run(place, name, lambda: self._check_secret(name, secret))

    def log_out(self, token: str) -> None:
        """End a session."""
        self._sessions.pop(token, None)

    @property
    def _login_failed(self) -> str:
        return LOGIN_FAILED if self.keys.shows_keys else LOGIN_FAILED + NOT_ADMINISTRATOR

    async def _check_secret(self, name: str, secret: str) -> tuple[ConsoleUser, str]:
        users = self.keys.users()
        user = await self._secret_checker.find_user(name, secret)
        person = ConsoleUser(f"{USER_PREFIX}{name}", name)
        if user is None or not (self.keys.shows_keys or users.has_all_rights(person.caller)):
            raise users.refusal(self._login_failed)
        return self._start_session(person, user.verifier)

    def _start_session(self, person: ConsoleUser, verifier: Verifier | None) -> tuple[ConsoleUser, str]:
        token = secrets.token_urlsafe(32)
        self._store_session(token, _ConsoleSession(person, verifier, 0.0))
        return person, token

    def _store_session(self, token: str, session: _ConsoleSession) -> None:
        self._sessions[token] = session._replace(ends=self._clock.seconds() + SESSION_SECONDS)
        if len(self._sessions) > SESSIONS_MAX:
            # The user with the most sessions loses the one that was not used for longest, so nobody can log out others.
            [(most, _)] = Counter(each.person for each in self._sessions.values()).most_common(1)
            del self._sessions[next(each for each, held in self._sessions.items() if held.person == most)]

    def _is_valid(self, session: _ConsoleSession) -> bool:
        """Return whether the user can still log in, with the same secret."""
        users = self.keys.users()
        if session.verifier is None:
            return self.keys.open
        user = users.find_user(session.person.caller)
        return user is not None and (user.admin or self.keys.shows_keys) and user.verifier == session.verifier


def is_address_or_localhost(host: str) -> bool:
    """Return whether a Host is an address or localhost, and not a name that others can point to this server.

    >>> [is_address_or_localhost(host) for host in ("127.0.0.1:9100", "[::1]:9100", "localhost")]
    [True, True, True]
    >>> [is_address_or_localhost(host) for host in ("evil.example:9100", "")]
    [False, False]
    """
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdecimal() and not host.endswith("]") else host
    if name.lower() == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True
