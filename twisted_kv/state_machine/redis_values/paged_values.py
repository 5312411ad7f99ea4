"""Finds the pages that belong to one value of a collection.

A page never changes, so a key and the pages that it refers to form a consistent snapshot of the collection, regardless
of when each page was read.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.redis_values.stored_keys import (
    GENERATION_LENGTH,
    PAGE_MARK,
    PREFIXES,
    from_stored,
    prefix_of_pages,
)
from twisted_kv.state_machine.redis_values.tree import NUMBER_BYTES, TreeNode
from twisted_kv.state_machine.rows import Value

_NODES: Final = msgspec.msgpack.Decoder(TreeNode)
_GENERATION_AND_NUMBER: Final = re.compile(f"[0-9a-f]{{{GENERATION_LENGTH + 2 * NUMBER_BYTES}}}")


def owner_of_page(key: str) -> str | None:
    """If ``key`` is a page's key, return the key of the collection that owns the page. Otherwise return None."""
    owner, mark, _ = key.partition(PAGE_MARK)
    if mark and owner.startswith(PREFIXES) and key.startswith(prefix := prefix_of_pages(owner)):
        return owner if _GENERATION_AND_NUMBER.fullmatch(key, len(prefix)) else None
    return None


def decode_page(data: Value) -> TreeNode | None:
    """Decode a page into its node, or return None if the data is not a page."""
    try:
        return _NODES.decode(data) if isinstance(data, bytes) else None
    except msgspec.DecodeError:
        return None


def has_pages(key: str, value: Value) -> bool:
    """Return whether a stored value is a collection that refers to pages."""
    return isinstance(value, bytes) and key.startswith(PREFIXES) and bool(from_stored(key, value).pages)


def damage_text(key: str) -> str:
    """Return the start of the error message for a collection with a missing page."""
    return f"the collection {quote(key)} is damaged: some of its pages are missing"


class PagedValue:
    """Collects the pages of a stored value. Only large collections have pages.

    Attributes:
        pages: the pages found so far, by key.
        missing: the keys of the pages that are referred to but have not been found yet.
    """

    def __init__(self, key: str, value: Value) -> None:
        item = from_stored(key, value)
        self._prefix = item.pages
        self.pages: dict[str, Value] = {}
        self.missing = {page for root in item.roots for page in self._children(root)}

    def take(self, keys: Iterable[str], available: Mapping[str, Value]) -> None:
        """Collect the given pages that are missing and in ``available``, and their available descendants."""
        wanted = [key for key in keys if key in self.missing]
        while wanted:
            key = wanted.pop()
            if key in available and key in self.missing and (node := decode_page(available[key])) is not None:
                self.missing.remove(key)
                self.pages[key] = available[key]
                children = [child for child in self._children(node) if child not in self.pages]
                self.missing.update(children)
                wanted += children

    def _children(self, node: TreeNode) -> list[str]:
        references = node.values if node.height else ()
        return [self._prefix + each[:NUMBER_BYTES].hex() for each in references if isinstance(each, bytes)]
