"""Decides who may see keys and make changes in the console, and keeps the sessions.

Without TLS, everybody who can connect through loopback is an administrator. But a browser also connects for the pages
of other sites. A request is therefore accepted only from the console's own page. Its Host must be an address, because
another site could point a name here. Its Origin must match that Host. Its arguments must be in a header that other
sites' pages cannot set. The user must also have pressed a button to log in. With TLS, a user needs a certificate, or a
name and a secret.
"""

import ipaddress
import secrets
from collections import Counter, OrderedDict
from typing import Any, Final

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.access.control import LOGIN_FAILED, AccessControl, Login
from twisted_kv.state_machine.users import ANONYMOUS, USER_PREFIX

SESSIONS_MAX: Final = 100
SESSION_SECONDS: Final = 1800.0
"""A session expires this long after its last use."""


class ConsoleAuth:
    """The sessions of one console.

    Attributes:
        is_open: whether everybody may log in, without a secret.
        allows_changes: whether administrators can make changes at this server.
        shows_keys: whether this server can read keys for its users. If not, only administrators can log in.
    """

    def __init__(
        self, access: AccessControl, is_open: bool, allows_changes: bool = True, shows_keys: bool = False
    ) -> None:
        self.access = access
        self.is_open = is_open
        self.allows_changes = allows_changes
        self.shows_keys = shows_keys
        # Each token's login and expiry time, with the most recently used last.
        self._sessions: OrderedDict[str, tuple[Login, float]] = OrderedDict()

    def login_method(self) -> str | None:
        """Return the login method: "press" (a button), "secret", or None if logging in is impossible."""
        if self.is_open:
            return "press"
        return "secret" if self.access.is_enabled else None

    def may_change(self, login: Login) -> bool:
        """Return whether a user who is logged in may make changes at this server."""
        return self.allows_changes and self.access.users().has_all_permissions(login.caller)

    def find(self, token: str, transport: Any, renews: bool = True) -> Login | None:
        """Return the login of a request, from its certificate or session.

        A user whose certificate allows no changes can log in under another name.

        ``renews`` is False for background requests, which must not keep a session alive.
        """
        certified = self.access.certified(transport) if self.access.is_enabled else None
        if certified is not None and certified.caller.startswith(USER_PREFIX) and not self.shows_keys:
            certified = None
        if certified is not None and self.may_change(certified):
            return certified
        login, ends = (self._sessions.pop if renews else self._sessions.get)(token, (None, 0.0))
        if login is None or ends < self.access.clock.seconds() or not self._is_valid(login):
            return certified
        return self._store_session(login, token)[0] if renews else login

    async def log_in(self, peer: object, name: str, secret: str) -> tuple[Login, str]:
        """Start a session, and return its login and token. Raises the same errors as ``AccessControl.log_in``."""
        if self.is_open:
            login = Login(ANONYMOUS)
        elif self.access.is_enabled:
            login = await self.access.log_in("console", peer, name, secret, admins_only=not self.shows_keys)
        else:
            raise NotAuthorized(LOGIN_FAILED)
        return self._store_session(login, secrets.token_urlsafe(32))

    def log_out(self, token: str) -> None:
        """End a session."""
        self._sessions.pop(token, None)

    def _store_session(self, login: Login, token: str) -> tuple[Login, str]:
        self._sessions[token] = login, self.access.clock.seconds() + SESSION_SECONDS
        if len(self._sessions) > SESSIONS_MAX:
            # Evict the least recently used session of the user who has the most, so that nobody can log others out.
            [(most, _)] = Counter(each.caller for each, _ in self._sessions.values()).most_common(1)
            del self._sessions[next(each for each, (held, _) in self._sessions.items() if held.caller == most)]
        return login, token

    def _is_valid(self, login: Login) -> bool:
        """Return whether the user can still log in, with the same secret."""
        return self.access.is_valid(login) and (
            self.shows_keys or self.access.users().has_all_permissions(login.caller)
        )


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
