"""The tokens that etcd clients receive in exchange for a user name and password.

A token is valid at every server, because clients send it to all of them. It contains the login time, the user name, and
a SCRAM proof over those two values, which shows that the client knew the password (transport/scram). The user table is
enough to check a token, but not to create one.

The salt is public, so an attacker can build a token from a guessed password. Wrong tokens are therefore throttled like
failed logins. The two are counted separately, so that a program with a wrong password does not block other programs'
valid tokens.
"""

import re
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.access.control import AccessControl, Login
from twisted_kv.listeners.access.user_cache import UserCache
from twisted_kv.state_machine.users import NAME_PATTERN
from twisted_kv.transport import scram
from twisted_kv.transport.rate_limit import client_network

TOKENS_MAX: Final = 1000
"""Beyond this, the user with the most tokens loses the record of one token's last use."""
TOKEN_SECONDS: Final = 600.0
"""A token's lifetime after the login or its last use at this server. It is twice etcd's, to allow for clock skew."""

_TOKEN: Final = re.compile(rf"(([0-9]{{1,12}})\.({NAME_PATTERN.pattern}))\.([A-Za-z0-9_-]{{43}}=)")
"""Matches a token: the Unix time, the name, and the proof over both."""


class EtcdTokens:
    """Creates and checks tokens. ``wall_time`` returns the Unix time."""

    def __init__(
        self, access: AccessControl, wall_time: Callable[[], float] = time.time, tokens_max: int = TOKENS_MAX
    ) -> None:
        self.access = access
        self._wall_time = wall_time
        self._last_uses = UserCache[float](tokens_max)
        # These do not count as new guesses: tokens already counted as wrong, and each connection's last valid token.
        self._counted: OrderedDict[str, None] = OrderedDict()
        self._proven: WeakKeyDictionary[object, str] = WeakKeyDictionary()

    async def log_in(self, place: str, name: str, secret: str) -> str:
        """Return a new token. Raises the same errors as ``AccessControl.log_in``."""
        login = await self.access.log_in("etcd", place, name, secret)
        text = f"{self._wall_time():.0f}.{name}"
        return f"{text}.{urlsafe_b64encode(scram.client_proof(login.hashed_secret, text.encode())).decode()}"

    def find(self, token: str, transport: Any) -> Login:
        """Return the login of a token that has arrived over ``transport``.

        Raises:
            NotAuthorized: the token is wrong or has expired.
            Overloaded: too many tokens with this name from this address were wrong, so this one was not checked.
            Unavailable: this server may not know the user yet.
        """
        if (parts := _TOKEN.fullmatch(token)) is None:
            raise NotAuthorized("this is not a token")
        text, issued, name, proof = parts.groups()
        check = partial(self.access.match_proof, name, text.encode(), urlsafe_b64decode(proof))
        is_known = token in self._counted or self._proven.get(transport) == token
        login = check() if is_known else self._check_guess(token, name, transport, check)
        if login is None or not self.access.is_valid(login):
            raise self.access.users().refusal("the token is wrong")
        if (now := self._wall_time()) > (self._last_uses.pop(name, token) or int(issued)) + TOKEN_SECONDS:
            raise NotAuthorized("the token has expired")
        self._last_uses.add(name, token, now)
        return login

    def _check_guess(self, token: str, name: str, transport: Any, check: Callable[[], Login | None]) -> Login | None:
        slot = client_network(transport.getPeer()), f"token of {name}"
        self.access.throttle.begin(*slot)
        if (login := check()) is not None:
            self.access.throttle.forgive(*slot)
            self._proven[transport] = token
        else:
            self._counted[token] = None
            if len(self._counted) > TOKENS_MAX:
                self._counted.popitem(last=False)
        return login
