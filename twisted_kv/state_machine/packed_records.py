"""The in-memory form of a record (keys/records.py) whose value is non-ASCII text.

As a str, such a record would need up to five times its size (object_sizes.py). So it is *packed*: it is kept as UTF-8,
and a tab after its first number distinguishes it from a record of bytes. Both forms have the same size in bytes. Rows
on disk and on the network are never packed.

>>> pack("21 17 2\\né"), unpack(pack("21 17 2\\né"))
(b'21\\t17 2\\n\\xc3\\xa9', '21 17 2\\né')
"""

import re
from typing import Any, Final

_is_packed: Final = re.compile(rb"\d+\t\d+ \d+\n").match


def pack(record: Any) -> Any:
    """Convert a record from its stored form to its in-memory form. None is returned unchanged."""
    # Copy the result last: ``encode`` first allocates four times the size, so its result would not fill holes in the
    # heap.
    return record.encode().replace(b" ", b"\t", 1) if type(record) is str and not record.isascii() else record


def unpack(record: Any) -> Any:
    """Convert a record from its in-memory form to its stored form. None is returned unchanged."""
    return record.decode().replace("\t", " ", 1) if type(record) is bytes and _is_packed(record) else record
