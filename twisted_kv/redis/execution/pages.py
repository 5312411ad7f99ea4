"""Finds the pages that a transaction must write and delete for a changed collection, and caches pages.

A new node gets a new random number, so a page never changes, and a cached page is never outdated.
"""

from __future__ import annotations

import secrets
import threading
from collections import OrderedDict
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from twisted_kv.constants import MIB
from twisted_kv.redis.execution.stored_keys import Item, prefix_of_pages
from twisted_kv.redis.execution.tree import TreeNode, each
from twisted_kv.redis.execution.view import View

CACHE_BYTES_MAX: Final = 16 * MIB
"""Of the stored form. The nodes take several times as much memory."""
GENERATION_LENGTH: Final = 12
REMOVED_MAX: Final = 10_000
"""If a collection loses more members, and most of them, the rest is copied and the sweeper deletes the old pages."""

NODES: Final = msgspec.msgpack.Decoder(TreeNode)


class PageCache:
    """The pages that a listener has used last. A user reaches a page only through a key that the user has read."""

    def __init__(self) -> None:
        self._pages: OrderedDict[str, tuple[TreeNode, int]] = OrderedDict()
        self._bytes = 0
        self._lock = threading.RLock()  # long commands run in threads

    def get(self, key: str) -> tuple[TreeNode, int] | None:
        """Return a page and its stored size, if it is here."""
        with self._lock:
            if key in self._pages:
                self._pages.move_to_end(key)
            return self._pages.get(key)

    def add(self, key: str, node: TreeNode, size: int) -> None:
        """Add a page that is stored."""
        with self._lock:
            self.remove(key)
            self._pages[key] = node, size
            self._bytes += size
            while self._bytes > CACHE_BYTES_MAX:
                self.remove(next(iter(self._pages)))

    def remove(self, key: str) -> None:
        """Remove a page, if it is here."""
        with self._lock:
            if key in self._pages:
                self._bytes -= self._pages.pop(key)[1]


class PageChanges:
    """The changes of pages for the new value of a key. Raises NotRead if pages must be read to find them.

    Attributes:
        item: the value as it is stored: its roots refer only to pages.
        written: key of a page → its node.
        deleted: keys of pages.
        is_copy: whether it keeps no page of the old value, and deletes none: its pages begin a new generation.
    """

    def __init__(self, view: View, key: str, old: Item | None, item: Item) -> None:
        self._load = partial(view.page, item.pages)
        self._kept: set[int] = set()
        self._number = secrets.randbits(62)
        self.written: dict[str, TreeNode] = {}
        self.deleted: list[str] = []
        # After RENAME or COPY, the pages are those of another key, and all of them are copied.
        before = old.roots if old is not None and item.pages and old.pages == item.pages else ()
        if before and before[0].size - item.roots[0].size > max(REMOVED_MAX, item.roots[0].size):
            before = ()
        self.is_copy = not before
        self._prefix = item.pages if before else prefix_of_pages(key) + secrets.token_hex(GENERATION_LENGTH // 2)
        roots = tuple(each(self._save, item.roots))
        each(self._delete_children, before)
        self.item = replace(item, roots=roots, pages=self._prefix if any(root.height for root in roots) else "")

    def _save(self, node: TreeNode) -> TreeNode:
        """Return a node whose children are numbers of pages."""
        if not node.height:
            return node
        if self.is_copy:
            return replace(node, values=each(self._save_child, node.values))
        numbers = [child if type(child) is int else self._save_child(child) for child in node.values]
        self._kept.update(numbers)
        return replace(node, values=numbers)

    def _save_child(self, child: TreeNode | int) -> int:
        node = self._save(self._load(child) if isinstance(child, int) else child)
        self._number += 1
        self.written[f"{self._prefix}{self._number:x}"] = node
        return self._number

    def _delete_children(self, node: TreeNode) -> None:
        """Delete the pages below an old node that the new trees do not have."""
        numbers = [number for number in node.values if number not in self._kept] if node.height else []
        self.deleted += [f"{self._prefix}{number:x}" for number in numbers]
        if node.height > 1:
            each(lambda number: self._delete_children(self._load(number)), numbers)
