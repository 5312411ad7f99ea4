"""Hints for the allocator of glibc and for the garbage collector. Other allocators are left as they are.

They change only how much memory and time the process needs, never a result. So the state machine may call them too.
"""

import ctypes
import gc
from collections.abc import Iterable
from typing import Final

from twisted_kv.common.constants import MIB

MAPPED_BYTES_MIN: Final = 8 * MIB
"""Blocks of this size are mapped separately: more than a request or log buffer, but less than a password hash uses."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def use_one_arena() -> None:
    """Let all threads allocate from the same memory.

    A thread loads the values at startup. With separate arenas, the values that replace them could not reuse their
    memory.
    """
    _call("mallopt", _M_ARENA_MAX, 1)


def map_large_blocks() -> None:
    """Keep large blocks out of the heap, so that freeing them returns their memory to the system.

    By default, glibc raises its threshold to the size of the largest block that was freed. Every password hash after
    the first would leave a gap of 16 MiB, and the next hash needs a new block once small objects have moved into it.
    """
    _call("mallopt", _M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)
    _call("mallopt", _M_TRIM_THRESHOLD, 2 * MAPPED_BYTES_MIN)  # the ratio that glibc keeps by default


def return_free_memory() -> None:
    """Give the free pages of the heap back to the system. By itself, glibc returns only those at the end."""
    _call("malloc_trim", ctypes.c_size_t(0))


def visit_new_objects() -> None:
    """Run a young-generation garbage collection now, so that later collections stay short.

    The collector is triggered by the number of new containers, not by their size, so it could otherwise visit a million
    names in one run.
    """
    if gc.isenabled():
        gc.collect(0)


def hide_from_collector(lists: Iterable[list[str]]) -> None:
    """Stop the garbage collector from tracking these lists, which cannot be in a cycle. They are still freed."""
    untrack = ctypes.pythonapi.PyObject_GC_UnTrack
    for each in lists:
        untrack(ctypes.py_object(each))


def _call(name: str, *arguments: object) -> None:
    library = ctypes.CDLL(None)
    if hasattr(library, "gnu_get_libc_version"):
        getattr(library, name)(*arguments)
