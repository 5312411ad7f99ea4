"""Measures and reduces the memory that Python's strings and dicts use beyond their contents."""

from sys import getsizeof
from typing import Any, Final

from twisted_kv.state_machine.rows import Value

_SHRINK_EVERY: Final = 16
_ENTRY_BYTES_MAX: Final = 128
"""An upper bound on the memory per entry of a dict that has just grown."""


def memory_size(value: Value) -> int:
    """Return the bytes that a key or a value needs in memory, beyond the size of an empty one.

    Python stores every character of a string with the width of the widest one, and also caches its UTF-8 form.

    >>> memory_size("abc"), memory_size(b"abc"), memory_size(1000 * "a" + "\N{THUMBS UP SIGN}") > 5000
    (3, 3, True)
    """
    if isinstance(value, bytes) or value.isascii():
        return len(value)
    return getsizeof(value + " ") + len(value.encode())  # unlike the original, a copy has no cached UTF-8


def shrink(table: dict[Any, Any]) -> None:
    """Release a dict's unused memory now and then. Call this after each deletion, because dicts never shrink."""
    if not len(table) % _SHRINK_EVERY:
        shrink_now(table)


def shrink_now(table: dict[Any, Any]) -> None:
    """Release a dict's unused memory if there is much of it. Call this after deleting many keys at once."""
    if getsizeof(table) > _ENTRY_BYTES_MAX * (len(table) + _SHRINK_EVERY):
        remaining = dict(table)
        table.clear()
        table.update(remaining)
