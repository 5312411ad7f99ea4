"""Finds the pages that a transaction must write and delete for a changed collection.

A new node gets a new random number, so a page never changes.
"""

import secrets
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from twisted_kv.listeners.redis.execution.jobs import spend
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.state_machine.redis_values.stored_keys import GENERATION_LENGTH, Item, garbage_mark, prefix_of_pages
from twisted_kv.state_machine.redis_values.tree import EMPTY, NUMBER_BYTES, Tree, TreeNode, each

PAGE_WORK: Final = 4
"""Writing a page takes as long as handling this many members."""


class PageChanges:
    """The page changes for a key's new value. Raises NotRead if pages must be read to find them.

    Attributes:
        item: the value as it is stored: its roots refer only to pages.
        written: the node of each new page, by key.
        deleted: the keys of the pages to delete.
        is_copy: whether the pages start a new generation, neither keeping nor deleting any of the old value's pages.
        leaves_pages: whether pages of the old value remain for the sweeper.
    """

    def __init__(self, view: View, key: str, old: Item | None, item: Item) -> None:
        self._load = partial(view.page, item.pages)
        self._read_together = view.settings.inner_pages
        self._kept: set[bytes] = set()
        self._number = secrets.randbits(8 * NUMBER_BYTES - 1)
        self.written: dict[str, TreeNode] = {}
        self.deleted: list[str] = []
        # After RENAME or COPY, the pages belong to another key, and all of them are copied.
        before = old.roots if old is not None and item.pages and old.pages == item.pages else ()
        self.is_copy = not before
        self._prefix = item.pages if before else prefix_of_pages(key) + secrets.token_hex(GENERATION_LENGTH // 2)
        limits = view.settings.tree
        roots = tuple(each(lambda root: self._save(Tree(root, self._load, limits).flush().root), item.roots))
        self.leaves_pages = self.is_copy and old is not None and bool(old.pages)
        # Always delete at least as many pages as are written, so that a full group regains its memory.
        if not self._delete_below(before, view.settings.deleted_pages + len(self.written)):
            self.leaves_pages = True
            self.written[garbage_mark(key)] = EMPTY
        self.item = replace(item, roots=roots, pages=self._prefix if any(root.height for root in roots) else "")

    def _save(self, node: TreeNode) -> TreeNode:
        """Record a node's new children as pages to write, and return the node with references in their place."""
        if not node.height:
            return node
        if self.is_copy:
            return replace(node, values=each(self._save_child, node.values))
        references = [child if type(child) is bytes else self._save_child(child) for child in node.values]
        self._kept.update([reference[:NUMBER_BYTES] for reference in references])
        return replace(node, values=references)

    def _save_child(self, child: TreeNode | bytes) -> bytes:
        if isinstance(child, bytes):
            return self._save_child(self._load(child[:NUMBER_BYTES])) + child[NUMBER_BYTES:]
        spend(PAGE_WORK)
        node = self._save(child)
        self._number += 1
        number = self._number.to_bytes(NUMBER_BYTES)
        self.written[self._prefix + number.hex()] = node
        return number

    def _delete_below(self, nodes: Sequence[TreeNode], count_max: int) -> bool:
        """Delete up to about ``count_max`` pages below the old ``nodes`` that the new trees no longer use.

        Return True if none remain.
        """
        inner: list[bytes] = []
        while nodes:
            for node in nodes:
                references = node.values if node.height else ()
                numbers = [number for child in references if (number := child[:NUMBER_BYTES]) not in self._kept]
                self.deleted += [self._prefix + number.hex() for number in numbers]
                if node.height > 1:
                    inner += numbers
            if len(self.deleted) >= count_max:
                break
            nodes, inner = each(self._load, inner[-self._read_together :]), inner[: -self._read_together]
        return not inner
