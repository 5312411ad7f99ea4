"""The computations for a SCRAM login (RFC 5802), using scrypt (RFC 7914) instead of PBKDF2.

The password is never sent. The server stores a Verifier, which is not sufficient to log in. The client proves that it
knows the password, and the server proves that it has the Verifier.

The proofs include both sides' nonces and the TLS channel binding (RFC 9266), so a recorded or relayed login is useless.
The client computes the expensive hash. The values are sent as plain arguments, not as SCRAM's text messages.
"""

import hashlib
import hmac
import unicodedata
from typing import Final, NamedTuple

from twisted_kv.state_machine.users import Verifier

COST: Final = 1 << 14
"""scrypt's N parameter, which corresponds to 16 MiB of memory."""
COST_MIN: Final = 1 << 14
"""Clients reject a lower cost, because a fake server could use a cheap hash to guess the password from one login."""
COST_MAX: Final = 1 << 17
NONCE_BYTES: Final = 16
SALT_BYTES: Final = 16

UNBOUND: Final = "n"
"""The login flag (RFC 5802 §6) for a client that does not support channel binding."""
BINDABLE: Final = "y"
"""The client supports binding, but believes that the connection does not. If the server disagrees, there is a proxy."""
BOUND: Final = "p"
"""The login is bound to the connection."""

_BLOCK: Final = 8
_CHECKSUM_BYTES: Final = 8
_MEMORY_SLACK: Final = 1 << 20


class Challenge(NamedTuple):
    """The server's answer to a user name.

    Attributes:
        nonce: a random value that is used once.
        salt, cost: the hash parameters, which are made up for an unknown name.
    """

    nonce: bytes
    salt: bytes
    cost: int


def hash_secret(secret: str, salt: bytes, cost: int) -> bytes:
    """Compute the expensive hash of a password, which blocks for tens of milliseconds.

    Raises:
        ValueError: the cost is not a power of two from 2 to COST_MAX.
    """
    if not 2 <= cost <= COST_MAX or cost & (cost - 1):
        raise ValueError(f"a cost of {cost} is out of range")
    normal = unicodedata.normalize("NFKC", secret).encode()
    memory = 128 * cost * _BLOCK + _MEMORY_SLACK
    return hashlib.scrypt(normal, salt=salt, n=cost, r=_BLOCK, p=1, maxmem=memory, dklen=32)


def make_verifier(secret: str, salt: bytes, cost: int = COST) -> Verifier:
    """Return the Verifier that a server stores for a password."""
    salted = hash_secret(secret, salt, cost)
    return Verifier(salt, cost, hashlib.sha256(_client_key(salted)).digest(), _server_key(salted))


verifier_of = make_verifier
"""The documented name, for ``ControllerClerk.set_user``."""


def store_hash(secret: str, salt: bytes, cost: int) -> str:
    """Return a password's hash as a string, which a client may store with the password (RFC 5802 §5.1).

    The string is sufficient to log in and allows fast password guessing, so it needs the same protection as the
    password.
    """
    return _hash_text(secret, salt, cost, hash_secret(secret, salt, cost))


def load_hash(text: str, secret: str, salt: bytes, cost: int) -> bytes | None:
    """Return the hash in a ``store_hash`` string, or None if it is corrupt or for another password, salt or cost."""
    try:
        salted = bytes.fromhex(text.rpartition(":")[2])
        return salted if hmac.compare_digest(text.encode(), _hash_text(secret, salt, cost, salted).encode()) else None
    except ValueError:
        return None


def _hash_text(secret: str, salt: bytes, cost: int, salted: bytes) -> str:
    parameters = f"scrypt:{cost}:{salt.hex()}"
    checksum = _hmac(salted, f"{parameters}:{secret}".encode())[:_CHECKSUM_BYTES]
    return f"{parameters}:{checksum.hex()}:{salted.hex()}"


def proof_data(
    name: str, client_nonce: bytes, challenge: Challenge, flag: str = UNBOUND, binding: bytes = b""
) -> bytes:
    """Return the data that both proofs cover."""
    parts = [name.encode(), client_nonce, challenge.nonce, challenge.salt, str(challenge.cost).encode()]
    if flag != UNBOUND:
        parts += [flag.encode(), binding]
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)


def client_proof(salted: bytes, seen: bytes) -> bytes:
    """Return the client's proof that it knows the password."""
    key = _client_key(salted)
    return _xor(key, _hmac(hashlib.sha256(key).digest(), seen))


def check_client_proof(verifier: Verifier, seen: bytes, proof: bytes) -> bool:
    """Return whether the client's proof is valid, in constant time."""
    if len(proof) != len(verifier.stored_key):
        return False
    key = _xor(proof, _hmac(verifier.stored_key, seen))
    return hmac.compare_digest(hashlib.sha256(key).digest(), verifier.stored_key)


def server_proof(verifier: Verifier, seen: bytes) -> bytes:
    """Return the server's proof that it has the verifier."""
    return _hmac(verifier.server_key, seen)


def check_server_proof(salted: bytes, seen: bytes, answer: bytes) -> bool:
    """Return whether the server's proof is valid."""
    return hmac.compare_digest(_hmac(_server_key(salted), seen), answer)


def _client_key(salted: bytes) -> bytes:
    return _hmac(salted, b"Client Key")


def _server_key(salted: bytes) -> bytes:
    return _hmac(salted, b"Server Key")


def _hmac(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256")


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=True))
