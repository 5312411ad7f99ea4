"""Hashes the keys and values of each shard, so that replicas can be compared as of one log index.

Hashing all keys takes a long time, so it is done in slices, and every write updates the complete or partial hash. Each
update costs two hash computations, so hashes are computed only on request and discarded afterward. They are not part of
the replicated state.

Replicas apply an entry at different times. A comparison therefore names a future log index, and each replica stores its
hashes when it applies the first command after that entry (docs/internals/consensus.md, "Consistency checks").
"""

from typing import Final, NamedTuple

from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.key_value_hash import MASK, hash_item
from twisted_kv.state_machine.parted_dict import part_of
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import KEY_WORK

REQUESTS_MAX: Final = 16
IDLE_TICKS_MAX: Final = 1200
"""Hashes are forgotten a minute after the last request."""


class ContentHash(NamedTuple):
    """The number of keys in the shard copy (shard, num), and their hash (``content``).

    ``owned`` is whether the copy is served or parked here. Only then do its keys count as the store's contents.
    """

    shard: int
    num: int
    keys: int
    content: int
    owned: bool


class HashJob:
    """Computes the hash of one shard's keys and values in slices, while the keys continue to change.

    Args:
        keys: the copy's live key table.
    """

    __slots__ = ("_begun", "_content", "_keys", "_parts", "_remaining")

    def __init__(self, keys: KeyTable) -> None:
        self._keys = keys
        self._parts = len(keys.records.parts)
        self._begun = 0
        self._remaining: dict[str, Value] = {}
        self._content = 0
        self._begin_next()

    @property
    def content(self) -> int | None:
        """The hash of all keys and values; None until all keys are hashed."""
        return None if self._remaining or self._begun < self._parts else self._content

    def advance(self, work_max: int) -> int:
        """Hash more keys, up to ``work_max`` (state_machine/slices). Return the amount of work done."""
        self._begin_next()
        uncounted, keys = self._remaining, self._keys
        total, work = self._content, 0
        while uncounted and work < work_max:
            key, _ = uncounted.popitem()
            value = keys.get(key)
            assert value is not None
            total += hash_item(key, value)
            work += 2 * KEY_WORK + len(key) + len(value)
        self._content = total & MASK
        self._begin_next()
        return work

    def update(self, key: str, old: Value | None, new: Value | None) -> None:
        """Update the hash for a write, before or after the table changes. None stands for a missing key.

        Do not call ``advance`` until both the hash and the table have all writes of the command.
        """
        if self._begun < self._parts and part_of(key) >= self._begun:
            return
        if key in self._remaining:
            if new is None:
                del self._remaining[key]
            return
        total = self._content
        if old is not None:
            total -= hash_item(key, old)
        if new is not None:
            total += hash_item(key, new)
        self._content = total & MASK

    def _begin_next(self) -> None:
        """If the current internal dict of the key table is fully hashed, move on to the next one that is not empty."""
        while not self._remaining and self._begun < self._parts:
            # Copying dicts is much faster than a set of keys.
            self._remaining = self._keys.records.parts[self._begun].copy()
            self._begun += 1
