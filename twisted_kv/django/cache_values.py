"""Encodes cache values: 64-bit integers as decimal text, which the store can increment, and others as signed pickles.

Django's cache API requires pickle, and unpickling can run any code. A pickle is therefore loaded only if it was signed
with the project's SECRET_KEY, so permission to write to the store is not enough to run code in the site.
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


def encode_value(value: Any) -> str | bytes:
    """Return the stored form of a value. Raises pickle's errors."""
    if type(value) is int and value in INTEGERS:
        return str(value)
    pickled = pickle.dumps(value, PROTOCOL)
    return _sign(pickled, settings.SECRET_KEY) + pickled


def decode_value(stored: str | bytes | None, default: Any) -> Any:
    """Return the value with this stored form, or ``default`` if it is missing or was not written by this project."""
    if stored is None:
        return default
    if isinstance(stored, str):
        try:
            return int(stored)
        except ValueError:
            return default
    signature, pickled = stored[:SIGNATURE_BYTES], stored[SIGNATURE_BYTES:]
    is_signed = hmac.compare_digest(signature, _sign(pickled, settings.SECRET_KEY)) or any(
        hmac.compare_digest(signature, _sign(pickled, secret)) for secret in settings.SECRET_KEY_FALLBACKS
    )
    return pickle.loads(pickled) if is_signed else default


def _sign(data: bytes, secret: str | bytes) -> bytes:
    return hashlib.blake2b(data, key=_signing_key(secret), digest_size=SIGNATURE_BYTES).digest()


@lru_cache(maxsize=16)
def _signing_key(secret: str | bytes) -> bytes:
    """Derive a separate key, so that no other signature made with SECRET_KEY is valid for the cache."""
    return hashlib.sha256(b"twisted_kv.django.cache" + force_bytes(secret)).digest()
