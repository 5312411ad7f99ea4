"""The memory of Python's texts and dicts, where it differs from the size of their contents."""

from __future__ import annotations

from sys import getsizeof
from typing import Any, Final

from twisted_kv.state_machine.rows import Value

_SHRINK_EVERY: Final = 16
_ENTRY_BYTES_MAX: Final = 128
"""An entry needs less in a dict that has just grown."""


def memory_size(value: Value) -> int:
    """Return the bytes that a key or a value needs in memory, beyond those of an empty one.

    Python stores all characters of a text as wide as the widest one. It keeps the UTF-8 too, once that was needed.

    >>> memory_size("abc"), memory_size(b"abc"), memory_size(1000 * "a" + "\N{THUMBS UP SIGN}") > 5000
    (3, 3, True)
    """
    if isinstance(value, bytes) or value.isascii():
        return len(value)
    return getsizeof(value + " ") + len(value.encode())  # the size of a copy does not depend on the past of the text


def shrink(table: dict[Any, Any]) -> None:
    """To be called after each deletion: a dict keeps the memory of its largest size."""
    if not len(table) % _SHRINK_EVERY:
        shrink_now(table)


def shrink_now(table: dict[Any, Any]) -> None:
    """To be called after many deletions, in place of ``shrink``."""
    if getsizeof(table) > _ENTRY_BYTES_MAX * (len(table) + _SHRINK_EVERY):
        remaining = dict(table)
        table.clear()
        table.update(remaining)
