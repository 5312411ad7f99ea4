"""Logs a client's connections in with SCRAM (transport/scram), and follows password changes.

The password file is read again before each login. The password that last worked remains a fallback, because the file
may be half-written, or a server may not know the new password yet.

A rejected password is retried with backoff, because all of a user's programs on one machine share a server's limit on
failed logins. Requesting a login challenge does not count against that limit, so the client still does so during the
backoff. The backoff ends early if the challenge shows that the user's password may have changed on the server.

Two parts of the challenge can show such a change: the salt, and a tag at the end of the nonce. The tag is needed
because generated passwords keep the previous salt. All users share the same tag.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.common.scheduling.backoff import REJECTED_PASSWORD
from twisted_kv.errors import KVError, NotAuthorized, Unavailable
from twisted_kv.transport import scram
lazy from twisted_kv.transport.tls import binding_of

LOGIN: Final = "login"  # user, nonce, channel binding flag (default: UNBOUND) → nonce, salt, cost
PROVE: Final = "login_prove"  # client proof → server proof


@dataclass(frozen=True)
class Password:
    """A password, and its hash from ``scram.store_hash`` or ""."""

    secret: str = field(repr=False)
    hashed: str = field(repr=False, compare=False)


class _Rejection(NamedTuple):
    """A server's last rejection of a password.

    Attributes:
        version: the value of ``PasswordLogin._version`` at the time, which changes if the server may expect a different
            password. It starts with the salt.
        retries: the number of earlier rejections with this salt.
        retry_at: the end of the backoff, on the login's clock.
    """

    version: bytes
    text: str
    retries: int
    retry_at: float


class PasswordLogin:
    """The logins of one client.

    Args:
        bound: whether each login is bound to its TLS connection, as in ``Credentials``.
        reread: returns the current password from its file, or None if there is no usable file.
        now: returns the time of a monotonic clock.
        random_bytes: returns this many bytes from a cryptographic source.
    """

    def __init__(
        self,
        user: str,
        password: Password,
        bound: bool,
        reread: Callable[[], Password | None],
        now: Callable[[], float],
        random_bytes: Callable[[int], bytes],
        cost_min: int = scram.COST_MIN,
    ) -> None:
        self._cost_min = cost_min
        self._now = now
        self._random_bytes = random_bytes
        self._user = user
        self._newest = self._accepted = password
        self._accepted_salt = b""
        self._bound = bound
        self._reread = reread
        self._rejections: dict[tuple[str, Password], _Rejection] = {}
        self._hash = lru_cache(maxsize=2)(_hash_once)  # other users may have evicted it from the shared cache

    def log_in(self, call: Callable[..., Deferred[Any]], transport: Any) -> Deferred[None]:
        """Log in over ``transport``. Fires when the server has proved that it knows the user, too.

        Fails with NotAuthorized if no password is left to try, and with Unavailable if another connection may succeed.
        """
        return ensureDeferred(self._log_in(call, transport))

    async def _log_in(self, call: Callable[..., Deferred[Any]], transport: Any) -> None:
        nonce, server = self._random_bytes(scram.NONCE_BYTES), str(transport.getPeer())
        flag, binding = self._binding(transport)
        challenge = _challenge_in(await call(LOGIN, self._user, nonce, flag))
        password = self._choose(server, challenge)
        salted = self._salted(password, challenge)
        transcript = scram.proof_data(self._user, nonce, challenge, flag, binding)
        try:
            answer = await call(PROVE, scram.client_proof(salted, transcript))
        except NotAuthorized as error:
            raise self._on_rejected(server, password, challenge, error) from None
        if type(answer) is not bytes or not scram.check_server_proof(salted, transcript, answer):
            raise NotAuthorized(
                "the server could not prove that it knows this user: check that the address is that of your cluster"
            )
        self._accepted, self._accepted_salt = password, challenge.salt
        self._rejections.pop((server, password), None)

    def _choose(self, server: str, challenge: scram.Challenge) -> Password:
        """Return the password to try. Raises the last rejection if all passwords are backing off."""
        self._newest = self._reread() or self._newest
        passwords = self._newest, self._accepted
        oldest = self._now() - REJECTED_PASSWORD.longest  # an older rejection's server is no longer in use
        self._rejections = {
            key: each for key, each in self._rejections.items() if key[1] in passwords and each.retry_at > oldest
        }
        for password in passwords:
            last = self._rejections.get((server, password))
            if last is None or last.version != self._version(password, challenge) or last.retry_at <= self._now():
                return password
        raise NotAuthorized(self._rejections[server, self._newest].text)

    def _on_rejected(
        self, server: str, password: Password, challenge: scram.Challenge, error: NotAuthorized
    ) -> KVError:
        """Start a password's backoff, and return the error for the login."""
        last, version = self._rejections.get((server, password)), self._version(password, challenge)
        retries = last.retries + 1 if last is not None and last.version.startswith(challenge.salt) else 0
        is_replaced = self._is_replaced(password, challenge)
        delay = REJECTED_PASSWORD.longest if is_replaced else REJECTED_PASSWORD.delay(retries, None)
        delay *= 1 - self._random_bytes(1)[0] / 512  # jitter, as in Backoff
        self._rejections[server, password] = _Rejection(version, error.text, retries, self._now() + delay)
        self._choose(server, challenge)  # raises the rejection if there is no other password
        return Unavailable("the server has rejected one password, and the next login tries another one")

    def _is_replaced(self, password: Password, challenge: scram.Challenge) -> bool:
        """Return whether this password last worked with a different salt, which means that it has been replaced.

        The server would count another login with it as a password guess.
        """
        return password == self._accepted and self._accepted_salt not in (b"", challenge.salt)

    def _version(self, password: Password, challenge: scram.Challenge) -> bytes:
        """Return the challenge's salt and tag. If either changes, the server may expect a different password.

        The tag is omitted for a password that is known to be replaced.
        """
        tag = b"" if self._is_replaced(password, challenge) else challenge.nonce[scram.NONCE_BYTES :]
        return challenge.salt + tag

    def _binding(self, transport: Any) -> tuple[str, bytes]:
        if not self._bound:
            return scram.UNBOUND, b""
        binding = binding_of(transport)
        if binding is None:
            # Both sides support TLS 1.3, so an older version means a proxy or an attacker between them.
            raise NotAuthorized("login refused: it needs TLS 1.3, else a proxy could use it; see Credentials.bound")
        return scram.BOUND, binding

    def _salted(self, password: Password, challenge: scram.Challenge) -> bytes:
        if challenge.cost < self._cost_min:
            raise NotAuthorized(
                f"the server asks for a cost of {challenge.cost}, which is too low to protect the password"
            )
        stored = scram.load_hash(password.hashed, password.secret, challenge.salt, challenge.cost)
        try:
            return stored or self._hash(password.secret, challenge.salt, challenge.cost)
        except ValueError as error:
            raise NotAuthorized(f"the server asks for {error}") from None


@lru_cache(maxsize=16)
def _hash_once(secret: str, salt: bytes, cost: int) -> bytes:
    """Hash a password, caching the result for all Clerks, because hashing blocks for tens of milliseconds."""
    return scram.hash_secret(secret, salt, cost)


def _challenge_in(answer: Any) -> scram.Challenge:
    if type(answer) is not tuple or [type(part) for part in answer] != [bytes, bytes, int]:
        raise NotAuthorized("the server does not support logins: start it with certificates, or connect without a user")
    return scram.Challenge(*answer)
