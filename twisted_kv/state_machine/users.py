"""Users and their permissions to read and write keys.

The controllers keep the user table, and each group has a copy of some version. Every command contains its *caller*, a
text set by the server that authenticated the client:

- ``""``: a client of a server without authentication; may do everything;
- ``admin:NAME``: an administrator with a certificate; may do everything;
- ``user:NAME``: a user; has the permissions in the table, none if the table lacks the name.

The table is kept apart from the configurations, because every client can read those.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Final

import msgspec
from msgspec.structs import replace

from twisted_kv.common.constants import MIB, VALUE_BYTES_CEILING
from twisted_kv.errors import KVError, NotAuthorized, Unavailable
from twisted_kv.state_machine.quotas import Quota

USERS_MAX: Final = 1000
TABLE_BYTES_MAX: Final = VALUE_BYTES_CEILING - 1 * MIB
"""The groups get the whole table in one command."""
PREFIXES_MAX: Final = 64
PREFIX_CHARACTERS_MAX: Final = 256
PREVIOUS_SECRETS_MAX: Final = 3
"""The limit for each user."""
GRACE_SECONDS_MAX: Final = 366 * 86400
RATE_MAX: Final = 1_000_000_000
PEPPER_BYTES: Final = 32
VERSIONS_SKIPPED: Final = 1 << 32
"""How far the version jumps after a recovery: more than lost controllers can have reached."""
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")

ANONYMOUS: Final = ""
ADMIN_PREFIX: Final = "admin:"
USER_PREFIX: Final = "user:"
INTERNAL: Final = ADMIN_PREFIX + "(internal)"
"""The caller of a listener's own work. Every version treats it as an administrator, and no real one has this name."""


class Verifier(msgspec.Struct, frozen=True, array_like=True):
    """Verifies that a client knows a secret, but cannot be used to log in (RFC 5802 §3, with scrypt as Hi).

    Attributes:
        salt: 16 random bytes.
        cost: N of scrypt; r is 8 and p is 1.
        stored_key: SHA-256 of the client key.
        server_key: lets a server prove to the client that it has the verifier.
    """

    salt: bytes
    cost: int
    stored_key: bytes
    server_key: bytes


class User(msgspec.Struct, frozen=True, array_like=True):
    """A user account.

    Attributes:
        name: the username, of up to 64 letters, digits and the characters ``._@-``.
        admin: whether the user has all permissions.
        reads, writes: the key prefixes that the user may read and write, respectively. "" matches every key.
        verifier: the verifier for the user's password, or None if the user can log in only with a certificate.
    """

    name: str
    admin: bool = False
    reads: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()
    verifier: Verifier | None = None


class PreviousSecret(msgspec.Struct, frozen=True, array_like=True):
    """A password that a rotation has replaced.

    Attributes:
        name: the username.
        verifier: the password's verifier. It shares the current password's salt and cost, so that one login challenge
            fits both.
        until: the Unix time at which the grace period ends. Each server compares it with its own clock.
    """

    name: str
    verifier: Verifier
    until: float


class Users(msgspec.Struct, frozen=True, array_like=True, tag="us", dict=True):
    """The user table.

    Attributes:
        version: the number of changes so far.
        users: the users, sorted by name.
        pepper: a secret from which all servers derive the same fake salts for unknown usernames, so that they look like
            known ones. It is set when the first user is created, and never changes. It is empty in responses to
            clients.
        previous: the passwords that rotations have replaced, oldest first. Their verifiers are blank in responses to
            clients.
        rates: the name and rate limit of each user who has one, sorted by name (replica/handlers/rate_limits).
        quotas: the memory quotas, sorted by name. They apply with or without users.

    >>> bob = User("bob", reads=("",), writes=("bob/",))
    >>> users = Users(1, (bob,))
    >>> users.may_write("user:bob", "bob/x"), users.may_write("user:bob", "x"), users.may_read("user:bob", "x")
    (True, False, True)
    >>> users.may_read("user:eve", "x"), users.may_read("admin:eve", "x"), users.may_read("", "x")
    (False, True, True)
    """

    version: int = 0
    users: tuple[User, ...] = ()
    pepper: bytes = b""
    previous: tuple[PreviousSecret, ...] = ()
    rates: tuple[tuple[str, int], ...] = ()
    quotas: tuple[Quota, ...] = ()

    @cached_property
    def by_name(self) -> Mapping[str, User]:
        """Name → user."""
        return frozendict({user.name: user for user in self.users})

    @cached_property
    def rate_by_caller(self) -> Mapping[str, int]:
        """The rate limits, by caller."""
        return frozendict({USER_PREFIX + name: rate for name, rate in self.rates})

    def rate_of(self, name: str) -> int:
        """Return a user's rate limit, or 0 if there is none."""
        return self.rate_by_caller.get(USER_PREFIX + name, 0)

    def find_user(self, caller: str) -> User | None:
        """Return the user of a caller, or None if the table has none."""
        return self.by_name.get(caller.removeprefix(USER_PREFIX)) if caller.startswith(USER_PREFIX) else None

    def has_all_permissions(self, caller: str) -> bool:
        """Return whether this caller may do everything."""
        if caller == ANONYMOUS or caller.startswith(ADMIN_PREFIX):
            return True
        user = self.find_user(caller)
        return user is not None and user.admin

    def prefixes_to_read(self, caller: str) -> tuple[str, ...]:
        """Return the prefixes of the keys that this caller may read."""
        user = self.find_user(caller)
        return ("",) if self.has_all_permissions(caller) else () if user is None else user.reads

    def prefixes_to_write(self, caller: str) -> tuple[str, ...]:
        """Return the prefixes of the keys that this caller may write."""
        user = self.find_user(caller)
        return ("",) if self.has_all_permissions(caller) else () if user is None else user.writes

    def may_read(self, caller: str, key: str) -> bool:
        """Return whether this caller may read the key."""
        return key.startswith(self.prefixes_to_read(caller))

    def may_write(self, caller: str, key: str) -> bool:
        """Return whether this caller may write the key."""
        return key.startswith(self.prefixes_to_write(caller))

    def previous_of(self, name: str) -> list[PreviousSecret]:
        """Return the previous passwords of a user, oldest first. Their grace periods may have ended."""
        return [each for each in self.previous if each.name == name]

    def with_user(self, user: User, previous: Iterable[PreviousSecret] = ()) -> Users:
        """Return the next version of the table, with this user added or replaced.

        The user's previous passwords are replaced with ``previous``. The rate limit is kept.
        """
        others = self.without_user(user.name)
        users = tuple(sorted([*others.users, user], key=_name_of))
        return replace(self, version=self.version + 1, users=users, previous=(*others.previous, *previous))

    def with_rate(self, name: str, rate: int) -> Users:
        """Return the same version of the table with another rate limit for a user. A rate of 0 removes the limit."""
        rates = dict(self.rates) | {name: rate}
        return replace(self, rates=tuple(sorted([each for each in rates.items() if each[1]])))

    def without_user(self, name: str) -> Users:
        """Return the next version of the table, without this user; the same table if there is no such user."""
        if name not in self.by_name:
            return self
        users = tuple(user for user in self.users if user.name != name)
        previous = tuple(each for each in self.previous if each.name != name)
        return replace(self, version=self.version + 1, users=users, previous=previous).with_rate(name, 0)

    def with_pepper(self, pepper: bytes) -> Users:
        """Return the table with this pepper if it has none yet. A pepper of the wrong length is ignored."""
        if self.pepper or len(pepper) != PEPPER_BYTES:
            return self
        return replace(self, pepper=pepper)

    def after_loss(self) -> Users:
        """Return the same table with a much higher version, for use after the controllers are recovered.

        The new version exceeds any that the lost controllers may have sent to the groups.
        """
        return replace(self, version=self.version + VERSIONS_SKIPPED)

    def to_json(self) -> str:
        """Return the table as JSON, for storage.

        Empty fields at the end are omitted. The text is then the same as in earlier versions, so state digests agree.
        """
        newer = [self.previous, self.rates, self.quotas]
        while newer and not newer[-1]:
            newer.pop()
        return msgspec.json.encode(("us", self.version, self.users, self.pepper, *newer)).decode()

    def readable(self, caller: str) -> Iterable[str]:
        """Return the prefixes that this caller may read, sorted, omitting any that a shorter prefix covers."""
        return prefixes(self.prefixes_to_read(caller))

    def readable_in_pages(self, caller: str) -> tuple[str, ...] | None:
        """Return the readable prefixes to report in a ChangesPage, or None if the caller is not authenticated."""
        return None if caller == ANONYMOUS else tuple(self.readable(caller))

    def without_secrets(self, salt_of: str = "") -> Users:
        """Return the table without verifiers and pepper, for clients. The user ``salt_of`` keeps its salt and cost."""

        def public(user: User) -> Verifier | None:
            verifier = user.verifier if user.name == salt_of else None
            return None if verifier is None else Verifier(verifier.salt, verifier.cost, b"", b"")

        users = tuple(replace(user, verifier=public(user)) for user in self.users)
        previous = tuple(replace(each, verifier=Verifier(b"", 0, b"", b"")) for each in self.previous)
        return replace(self, users=users, pepper=b"", previous=previous)

    def refusal(self, text: str) -> KVError:
        """Return the error for a client that this table does not allow to log in, or to make a call."""
        return NotAuthorized(text)


class OutdatedUsers(Users, frozen=True, array_like=True, tag="us", dict=True):
    """A user table that may lack committed changes. It reports refusals as Unavailable, so that clients retry."""

    def refusal(self, text: str) -> KVError:
        return Unavailable("this server knows no leader, or has not applied all changes of users yet; try again")


def user_error(user: User) -> str | None:
    """Return why a user is invalid, or None."""
    if NAME_PATTERN.fullmatch(user.name) is None:
        return "a name has 1 to 64 letters, digits and . _ @ - and begins with a letter or a digit"
    if len(user.reads) > PREFIXES_MAX or len(user.writes) > PREFIXES_MAX:
        return f"a user has at most {PREFIXES_MAX} prefixes to read and as many to write"
    if any(len(prefix) > PREFIX_CHARACTERS_MAX for prefix in (*user.reads, *user.writes)):
        return f"a prefix has at most {PREFIX_CHARACTERS_MAX} characters"
    return None


def missing_right_text(caller: str, what: str) -> str:
    """Return the text of a refusal. It names no key, since it may be logged.

    The text is replicated state: members of different versions must write the same text.

    >>> missing_right_text("user:bob", "write this key")
    'user bob may not write this key; an administrator can grant it'
    """
    return f"{caller.replace(':', ' ', 1)} may not {what}; an administrator can grant it"


def _name_of(user: User) -> str:
    return user.name


def prefixes(texts: Iterable[str]) -> Iterator[str]:
    """Yield distinct prefixes in ascending order, omitting any that another one covers.

    >>> list(prefixes(["b/x", "a/", "b/"]))
    ['a/', 'b/']
    """
    last: str | None = None
    for text in sorted(set(texts)):
        if last is None or not text.startswith(last):
            yield text
            last = text
