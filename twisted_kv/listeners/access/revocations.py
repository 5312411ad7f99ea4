"""Ends the waiting calls, streams and subscriptions of clients that have lost their access.

A listener checks a client's login only when a call starts. Any call or connection that can then wait indefinitely
registers here, and is called a *holder*. A holder is ended when its client's password becomes invalid, or when its user
loses a permission that it needs. Connections with a revoked certificate are closed by transport/tls.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.access.login import Login
from twisted_kv.state_machine.users import Users, missing_right_text

CHECK_SECONDS: Final = 0.1
"""How often a server calls ``Revocations.check``."""
ENDED_PER_CHECK: Final = 200
"""Closing thousands of connections in one reactor iteration would delay heartbeats. The remaining holders receive no
data while they wait for a later check."""


class InvalidLogin(Exception):
    """The password of a waiting call was replaced or has expired, or its user was removed."""


class IAccess(Protocol):
    """The logins of a server (access/control)."""

    users: Callable[[], Users]
    wall_time: Callable[[], float]

    def is_valid(self, login: Login) -> bool: ...


class IHolder(Protocol):
    """A long-running call or connection that must be ended if its client loses access."""

    @property
    def login(self) -> Login | None:
        """The current login, or None if the client has not authenticated."""

    def is_permitted(self, users: Users) -> bool:
        """Return whether this user table grants the permissions that the holder needs."""

    def end(self) -> None:
        """End the call or connection. Later checks repeat this until the holder is discarded."""


class Revocations:
    """Tracks a server's long-running calls and connections (*holders*), and ends any holder that loses access."""

    def __init__(self, access: IAccess) -> None:
        self._access = access
        self._holders: dict[IHolder, None] = {}
        self._revoked: dict[IHolder, None] = {}
        # The user table at the last check, and the number of its grace periods that had ended.
        self._users = Users()
        self._expired_count = 0

    def add(self, holder: IHolder) -> None:
        """Track a holder until ``discard`` is called."""
        self._holders[holder] = None

    def discard(self, holder: IHolder) -> None:
        """Stop tracking a holder, if it was added."""
        self._holders.pop(holder, None)
        self._revoked.pop(holder, None)

    def logins(self) -> set[Login]:
        """Return the logins of all holders."""
        return {holder.login for holder in self._holders if holder.login is not None}

    def guard[T](
        self, login: Login, call: Deferred[T], is_permitted: Callable[[Users], bool] = lambda users: True
    ) -> Deferred[T]:
        """Arrange for a waiting call to be cancelled if its client loses access, and return ``call``.

        The call then fails with InvalidLogin, or with NotAuthorized if ``is_permitted`` has become false. The login is
        also checked when the call completes, so that no data reaches a client whose login became invalid since the last
        periodic check.
        """
        holder = _WaitingCall(login, call, is_permitted)
        self.add(holder)

        def on_completed(result: Any) -> Any:
            self.discard(holder)
            if not self._access.is_valid(login):
                raise InvalidLogin
            if holder.is_ended:
                raise NotAuthorized(missing_right_text(login.caller, "continue this call"))
            return result

        return call.addBoth(on_completed)

    def check(self) -> None:
        """End the calls and connections that have lost their access.

        They are re-examined only if the user table has changed or a password's grace period has ended.
        """
        self._find_revoked()
        for holder in [*islice(self._revoked, ENDED_PER_CHECK)]:
            if holder in self._revoked:
                self._revoked[holder] = self._revoked.pop(holder)  # a holder that ends slowly must not delay the others
                holder.end()

    def _find_revoked(self) -> None:
        before, users, now = self._users, self._access.users(), self._access.wall_time()
        expired_count = sum([previous.until <= now for previous in users.previous])
        if users is before and expired_count == self._expired_count:
            return
        self._users, self._expired_count = users, expired_count
        for holder in self._holders:
            if (login := holder.login) is None:
                continue
            # Only the loss of a permission counts: the group that allowed the call may have a newer table.
            has_changed = before.find_user(login.caller) != users.find_user(login.caller)
            is_denied = has_changed and holder.is_permitted(before) and not holder.is_permitted(users)
            if is_denied or not self._access.is_valid(login):
                self._revoked[holder] = None


class _WaitingCall:
    """Adapts a Deferred to IHolder, so that losing access cancels the Deferred."""

    def __init__(self, login: Login, call: Deferred[Any], is_permitted: Callable[[Users], bool]) -> None:
        self.login = login
        self.is_ended = False
        self._call = call
        self._is_permitted = is_permitted

    def is_permitted(self, users: Users) -> bool:
        return self._is_permitted(users)

    def end(self) -> None:
        self.is_ended = True
        self._call.cancel()
