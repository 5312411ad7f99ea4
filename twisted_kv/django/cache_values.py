"""Encodes cache values: 64-bit integers as decimal text, which the store can increment, and others as signed pickles.

Django's cache API requires pickle, and unpickling can run any code. A pickle is therefore loaded only if it was signed
with the project's SECRET_KEY, so permission to write to the store is not enough to run code in the site.

The signature comes first. Signatures with SECRET_KEY_FALLBACKS follow the pickle, where ``pickle.loads`` ignores them.
While a new key is deployed, they let processes with the old key see the new entries, including locks made with ``add``.
"""

import hashlib
import hmac
import pickle
from functools import lru_cache
from typing import Any, Final

from django.conf import settings
from django.utils.encoding import force_bytes

SIGNATURE_BYTES: Final = 32
INTEGERS: Final = range(-(1 << 63), 1 << 63)
PROTOCOL: Final = 5
"""It is fixed, so that processes with different Python versions can share a cache."""
FALLBACKS_MAX: Final = 4
_FALLBACK_MARK: Final = b"+"
"""Ends each signature that follows the pickle. A pickle ends with a period."""


def encode_value(value: Any) -> str | bytes:
    """Return the stored form of a value. Raises pickle's errors."""
    if type(value) is int and value in INTEGERS:
        return str(value)
    pickled = pickle.dumps(value, PROTOCOL)
    fallbacks = settings.SECRET_KEY_FALLBACKS[:FALLBACKS_MAX]
    body = b"".join([pickled, *[_sign(pickled, secret) + _FALLBACK_MARK for secret in fallbacks]])
    return _sign(body, settings.SECRET_KEY) + body


def decode_value(stored: str | bytes | None, default: Any) -> Any:
    """Return the value with this stored form, or ``default`` if it is missing or was not written by this project."""
    found = _verify(stored)
    return default if found is None else found if isinstance(found, int) else pickle.loads(found)


def is_readable(stored: str | bytes | None) -> bool:
    """Return whether ``decode_value`` would find a value. Every method of the cache treats other entries as missing."""
    return _verify(stored) is not None


def _verify(stored: str | bytes | None) -> int | bytes | None:
    """Return the integer or the correctly signed pickle in a stored value, or None."""
    if stored is None:
        return None
    if isinstance(stored, str):
        try:
            return int(stored)
        except ValueError:
            return None
    signature, body = stored[:SIGNATURE_BYTES], stored[SIGNATURE_BYTES:]
    secrets = [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS]
    if any(hmac.compare_digest(signature, _sign(body, secret)) for secret in secrets):
        return body
    signatures: list[bytes] = []
    while body.endswith(_FALLBACK_MARK) and len(signatures) < FALLBACKS_MAX:
        signatures.append(body[-SIGNATURE_BYTES - 1 : -1])
        body = body[: -SIGNATURE_BYTES - 1]
    return body if any(hmac.compare_digest(each, _sign(body, settings.SECRET_KEY)) for each in signatures) else None


def _sign(data: bytes, secret: str | bytes) -> bytes:
    return hashlib.blake2b(data, key=_signing_key(secret), digest_size=SIGNATURE_BYTES).digest()


@lru_cache(maxsize=16)
def _signing_key(secret: str | bytes) -> bytes:
    """Derive a separate key, so that no other signature made with SECRET_KEY is valid for the cache."""
    return hashlib.sha256(b"twisted_kv.django.cache" + force_bytes(secret)).digest()
