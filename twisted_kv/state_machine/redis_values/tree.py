"""A B+ tree that counts its entries and is never modified: a change returns a new tree, which shares the other nodes.

Every Redis collection is stored as such a tree. An entry is found by its key or by its position, in O(log n). A node is
removed when it is empty, and never merged with its neighbour, so a change reads only the nodes on its path (Johnson and
Shasha, "B-trees with inserts and deletes: why free-at-empty is better than merge-at-half", 1993).

A small change by key does not rewrite the pages on its path. It is kept as a *patch* in the reference to the topmost of
these pages, and moves down a level when that patch or its node is full. So one write of a page serves several changes
(Brodal and Fagerberg, "Lower bounds for external memory dictionaries", 2003).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, Final

import msgspec

from twisted_kv.common.constants import KIB

NUMBER_BYTES: Final = 8

_Change = tuple[bytes | None, bool]
"""A key's new value (None if the key is removed), and whether the key was present before."""
_Patch = dict[bytes, _Change]
_PATCHES: Final = msgspec.msgpack.Decoder(_Patch)


@dataclass(frozen=True, slots=True)
class TreeLimits:
    """The sizes at which a tree is rearranged. A tree that was written with other limits can be read and changed.

    Attributes:
        entries_max, node_bytes_max: a node with more entries or bytes is split.
        patch_changes_max, patch_bytes_max: the limits on the number of changes in one stored patch, and on the total
            size of a stored node's patches. Until it is stored, a patch can be twice as large, so that few commands
            have to read a page.
    """

    entries_max: int = 64
    node_bytes_max: int = 8 * KIB
    patch_changes_max: int = 24
    patch_bytes_max: int = 8 * KIB


TREE_LIMITS: Final = TreeLimits()


class NotRead(Exception):
    """Raised when a command needs a key or page that has not been read. The view reads it, and the command is rerun."""


def each[T, R](function: Callable[[T], R], arguments: Iterable[T]) -> list[R]:
    """Return the results of calling a function with each argument.

    If any calls raise NotRead, the rest are still made before it is re-raised, so that one read serves them all.
    """
    results, is_complete = [], True
    for argument in arguments:
        try:
            results.append(function(argument))
        except NotRead:
            is_complete = False
    if not is_complete:
        raise NotRead
    return results


class TreeNode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node. Its lists are never changed.

    Attributes:
        height: 0 for a leaf.
        keys: a leaf's entry keys, or a lower bound for each child. The first child's bound is ignored.
        values: a leaf's entry values, or the children. A child is a TreeNode, or a *reference*: the number of a stored
            page, followed by its encoded patch if it has one.
        counts: the number of entries below each child, with its patch.
    """

    height: int
    keys: list[bytes]
    values: list[Any]
    counts: list[int]

    @property
    def size(self) -> int:
        """The number of entries in and below it."""
        return sum(self.counts) if self.height else len(self.keys)


EMPTY: Final = TreeNode(0, [], [], [])


class Tree:
    """An immutable ordered collection of key/value entries.

    Args:
        load: returns the page with a number, or raises NotRead.

    >>> tree = Tree(EMPTY, {}.__getitem__).update({b"b": b"2", b"a": b"1", b"c": b"3"})
    >>> tree.get(b"b"), tree.rank(b"c"), tree.splice(0, 1).slice(0, 9)
    (b'2', 2, ([b'b', b'c'], [b'2', b'3']))
    """

    __slots__ = ("_limits", "_load", "root")

    def __init__(self, root: TreeNode, load: Callable[[bytes], TreeNode], limits: TreeLimits = TREE_LIMITS) -> None:
        self.root = root
        self._limits = limits
        self._load = load

    def __len__(self) -> int:
        return self.root.size

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key; None if it is absent."""
        node = self.root
        while node.height:
            child = node.values[bisect_right(node.keys, key, 1) - 1]
            if type(child) is bytes and key in child and key in (patch := _patch_of(child)):
                return patch[key][0]
            node = self._load(child[:NUMBER_BYTES]) if type(child) is bytes else child
        place = bisect_left(node.keys, key)
        return node.values[place] if place < len(node.keys) and node.keys[place] == key else None

    def rank(self, key: bytes) -> int:
        """Return the number of entries with lower keys."""
        node, before = self.root, 0
        while node.height:
            place = bisect_right(node.keys, key, 1) - 1
            before += sum(node.counts[:place])
            node = self._child(node, place)
        return before + bisect_left(node.keys, key)

    def slice(self, start: int, stop: int) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and the values at positions ``start`` (inclusive) to ``stop`` (exclusive)."""
        keys: list[bytes] = []
        values: list[bytes] = []

        def collect(node: TreeNode, start: int, stop: int) -> None:
            if node.height:
                each(lambda part: collect(self._child(node, part[0]), *part[1:]), _overlaps(node, start, stop))
            else:
                keys.extend(node.keys[start:stop])
                values.extend(node.values[start:stop])

        if start < stop:
            collect(self.root, start, stop)
        return keys, values

    def update(self, changes: Mapping[bytes, bytes | None], present: Container[bytes] | None = None) -> Tree:
        """Return a new tree with ``changes`` applied. A value of None removes the key.

        Args:
            present: the changed keys that are already in the tree, or None to look them up.
        """
        if present is None:
            present = {key for key, old in zip(changes, each(self.get, changes), strict=True) if old is not None}
        patch = {key: (value, key in present) for key, value in changes.items()}
        root = self._update_one(self.root, *next(iter(patch.items()))) if len(patch) == 1 else None
        return self._with_root(self._update(self.root, patch)) if root is None else Tree(root, self._load, self._limits)

    def splice(self, start: int, stop: int, values: Sequence[bytes] = (), keys: Sequence[bytes] = ()) -> Tree:
        """Return a tree in which a range of positions is replaced with new entries, whose keys default to empty."""
        return self._with_root(self._splice(self.root, start, stop, keys or [b""] * len(values), values))

    def flush(self) -> Tree:
        """Return a tree in which the patches that are too long to be stored have been applied to their pages."""
        return self._with_root(self._flush(self.root))

    def _child(self, node: TreeNode, place: int) -> TreeNode:
        child: TreeNode | bytes = node.values[place]
        if isinstance(child, TreeNode):
            return child
        page = self._load(child[:NUMBER_BYTES])
        return self._update(page, _patch_of(child)) if len(child) > NUMBER_BYTES else page

    def _update(self, node: TreeNode, patch: _Patch) -> TreeNode:
        if not node.height:
            keys, values = [*node.keys], [*node.values]
            for key in sorted(patch):
                place, (value, is_present) = bisect_left(keys, key), patch[key]
                end = place + is_present
                keys[place:end], values[place:end] = ((), ()) if value is None else ((key,), (value,))
            return TreeNode(0, keys, values, [])
        by_child: dict[int, _Patch] = {}
        values, counts, opened = [*node.values], [*node.counts], []
        for key, change in patch.items():
            place = bisect_right(node.keys, key, 1) - 1
            by_child.setdefault(place, {})[key] = change
            counts[place] += (change[0] is not None) - change[1]
        for place, own in by_child.items():
            is_page = type(values[place]) is bytes and counts[place]
            patched = _with_patch(values[place], own, self._limits) if is_page else None
            if patched is not None:
                values[place] = patched
            else:
                opened.append(place)
        changed = TreeNode(node.height, node.keys, values, counts)
        return self._with_children(
            changed, opened, lambda place: self._update(self._child(node, place), by_child[place])
        )

    def _update_one(self, node: TreeNode, key: bytes, change: _Change) -> TreeNode | None:
        """A faster ``_update`` for one key. Return None if a page must be read, or a node would be split or emptied."""
        if not node.height:
            leaf = self._update(node, {key: change})
            return leaf if leaf.keys and not _is_too_large(leaf, self._limits) else None
        place = bisect_right(node.keys, key, 1) - 1
        values, counts, child = [*node.values], [*node.counts], node.values[place]
        counts[place] += (change[0] is not None) - change[1]
        if type(child) is bytes:
            child = _with_patch(child, {key: change}, self._limits)
        else:
            child = self._update_one(child, key, change)
        values[place] = child
        return None if child is None or not counts[place] else TreeNode(node.height, node.keys, values, counts)

    def _flush(self, node: TreeNode) -> TreeNode:
        places, patched, size, limits = [], [], 0, self._limits
        for place, child in enumerate(node.values if node.height else ()):
            if type(child) is not bytes or (
                len(child) > NUMBER_BYTES and _patch_length(child) > limits.patch_changes_max
            ):
                places.append(place)
            elif len(child) > NUMBER_BYTES:
                patched.append(place)
                size += len(child)
        if size > limits.patch_bytes_max:
            patched.sort(key=lambda place: len(node.values[place]))
        while size > limits.patch_bytes_max:
            places.append(patched.pop())
            size -= len(node.values[places[-1]])
        return self._with_children(node, places, lambda place: self._flush(self._child(node, place)))

    def _splice(
        self, node: TreeNode, start: int, stop: int, keys: Sequence[bytes], values: Sequence[bytes]
    ) -> TreeNode:
        if not node.height:
            keys = [*node.keys[:start], *keys, *node.keys[stop:]]
            return TreeNode(0, keys, [*node.values[:start], *values, *node.values[stop:]], [])
        parts = {place: (first, end) for place, first, end in _overlaps(node, start, stop)}
        first_place = min(parts)

        def change(place: int) -> TreeNode:
            (first, end), added = parts[place], (keys, values) if place == first_place else ((), ())
            if end - first == node.counts[place] and not added[0]:
                return EMPTY
            return self._splice(self._child(node, place), first, end, *added)

        return self._with_children(node, [*parts], change)

    def _with_root(self, root: TreeNode) -> Tree:
        while root.height and len(root.keys) < 2:
            root = self._child(root, 0) if root.keys else EMPTY
        while _is_too_large(root, self._limits):
            root = self._with_children(TreeNode(root.height + 1, [b""], [root], [0]), [0], [root].__getitem__)
        return Tree(root, self._load, self._limits)

    def _with_children(self, node: TreeNode, places: list[int], child_at: Callable[[int], TreeNode]) -> TreeNode:
        """Return a node with the children at ``places`` replaced. Large ones are split, and empty ones dropped."""
        if not places:
            return node
        places = sorted(places, reverse=True)
        keys, values, counts = [*node.keys], [*node.values], [*node.counts]
        for place, child in zip(places, each(child_at, places), strict=True):
            parts = _split(child, self._limits) if child.keys else []
            keys[place : place + 1] = [keys[place], *[_bound(*pair) for pair in pairwise(parts)]][: len(parts)]
            values[place : place + 1] = parts
            counts[place : place + 1] = [part.size for part in parts]
        return TreeNode(node.height, keys, values, counts)


def _overlaps(node: TreeNode, start: int, stop: int) -> list[tuple[int, int, int]]:
    """Return the children that overlap a range of positions (at least one), each with the range within it."""
    offsets = [0, *accumulate(node.counts)]
    first = bisect_right(offsets, start, 1, len(node.counts)) - 1
    last = bisect_left(offsets, stop, first + 1, len(node.counts)) - 1
    return [
        (place, max(0, start - offsets[place]), min(stop - offsets[place], node.counts[place]))
        for place in range(first, last + 1)
    ]


def _patch_of(reference: bytes) -> _Patch:
    return _PATCHES.decode(reference[NUMBER_BYTES:]) if len(reference) > NUMBER_BYTES else {}


def _patch_length(reference: bytes) -> int:
    """Return the number of changes in a patch, without decoding it. Source: the specification of MessagePack, "map"."""
    first = reference[NUMBER_BYTES]
    return first - 0x80 if first < 0xDE else int.from_bytes(reference[NUMBER_BYTES + 1 : NUMBER_BYTES + 3])


def _with_patch(reference: bytes, later: _Patch, limits: TreeLimits) -> bytes | None:
    """Return a page reference with the changes in ``later`` added to its patch, or None if that would be too long."""
    patch = _patch_of(reference)
    for key, (value, is_present) in later.items():
        is_stored = patch.pop(key)[1] if key in patch else is_present
        if is_stored or value is not None:
            patch[key] = value, is_stored
        if len(patch) > 2 * limits.patch_changes_max:
            return None
    encoded = msgspec.msgpack.encode(patch) if patch else b""
    return reference[:NUMBER_BYTES] + encoded if len(encoded) <= 2 * limits.patch_bytes_max else None


def _is_too_large(node: TreeNode, limits: TreeLimits) -> bool:
    # Each half of an inner node needs two children. Otherwise the tree could grow for ever.
    if len(node.keys) < (4 if node.height else 2):
        return False
    if len(node.keys) > limits.entries_max:
        return True
    return sum(map(len, node.keys)) + (0 if node.height else sum(map(len, node.values))) > limits.node_bytes_max


def _split(node: TreeNode, limits: TreeLimits) -> list[TreeNode]:
    if not _is_too_large(node, limits):
        return [node]
    half = len(node.keys) // 2
    left = TreeNode(node.height, node.keys[:half], node.values[:half], node.counts[:half])
    right = TreeNode(node.height, node.keys[half:], node.values[half:], node.counts[half:])
    return _split(left, limits) + _split(right, limits)


def _bound(left: TreeNode, right: TreeNode) -> bytes:
    """Return a short key that separates two adjacent nodes."""
    last, first, length = left.keys[-1], right.keys[0], 1
    while length < len(first) and (right.height or first[:length] <= last):
        length *= 2
    return first[:length]
