"""Edits: the difference between two values, which is much shorter in the log than the new value.

An edit is a digest of the old value, followed by the new value in DEFLATE (RFC 1951) with the old one as its
dictionary. It therefore applies only to that old value. Like an append, it adds at most its own size to a value.

>>> old = bytes(range(256)) * 4
>>> edit = make_edit(old, old[:500] + b"new" + old[500:])
>>> len(edit) < 400, apply_edit(old, edit)[498:505], apply_edit(b"other", edit)
(True, b'\\xf2\\xf3new\\xf4\\xf5', None)
"""

import zlib
from hashlib import sha256
from typing import Final

from twisted_kv.common.constants import KIB

EDITED_BYTES_MAX: Final = 32 * KIB
"""The size limit for the old and the new value, which is DEFLATE's window size."""
_DIGEST_BYTES: Final = 16
_RAW: Final = -zlib.MAX_WBITS


def make_edit(old: bytes, new: bytes) -> bytes:
    """Return the edit from one value to another."""
    compressor = zlib.compressobj(level=2, wbits=_RAW, memLevel=4, zdict=old)
    edit = sha256(old).digest()[:_DIGEST_BYTES] + compressor.compress(new) + compressor.flush()
    return edit.ljust(len(new) - len(old), b"\0")


def apply_edit(old: bytes, edit: bytes) -> bytes | None:
    """Return the new value; None if the edit was not made for this old value."""
    if len(old) > EDITED_BYTES_MAX or edit[:_DIGEST_BYTES] != sha256(old).digest()[:_DIGEST_BYTES]:
        return None
    size_max = min(len(old) + len(edit), EDITED_BYTES_MAX)
    decompressor = zlib.decompressobj(_RAW, zdict=old)
    try:
        new = decompressor.decompress(edit[_DIGEST_BYTES:], size_max + 1)
    except zlib.error:
        return None
    return new if decompressor.eof and len(new) <= size_max else None
