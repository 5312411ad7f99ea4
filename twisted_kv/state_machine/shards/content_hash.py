"""Hashes the keys and values of each shard copy, so that replicas can be compared as of one log index.

Hashing all keys takes long, so it is done in slices; hashes that are complete or half done are updated by every write.
They are computed only on request and forgotten afterwards, since each update costs two hashes. They are not part of the
replicated state.

Replicas apply an entry at different times. So a comparison names a future log index, and each replica stores its hashes
when it applies the first command after that entry (docs/design.md, "Comparing replicas").
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from twisted_kv.state_machine.keys.key_value_hash import MASK, hash_item
from twisted_kv.state_machine.parted_dict import part_of
from twisted_kv.state_machine.shards.migration import Handing, Parked, Serving

if TYPE_CHECKING:
    from twisted_kv.state_machine.keys.key_table import KeyTable
    from twisted_kv.state_machine.rows import Value
    from twisted_kv.state_machine.shards.shard_table import ShardTable

REQUESTS_MAX: Final = 16
IDLE_TICKS_MAX: Final = 1200
"""Hashes are forgotten a minute after the last request."""


class ContentHash(NamedTuple):
    """Number of keys and hash (``content``) of one copy.

    ``owned``: the copy is served or parked here, so its keys belong to the contents of the store.
    """

    shard: int
    num: int
    keys: int
    content: int
    owned: bool


class HashJob:
    """Hashes one copy in slices, while its keys change.

    Args:
        keys: of the copy: the live table, not a duplicate.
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

    def advance(self, keys_max: int) -> int:
        """Hash at most ``keys_max`` more keys. Returns how many were hashed."""
        self._begin_next()
        uncounted, keys = self._remaining, self._keys
        count = min(keys_max, len(uncounted))
        total = self._content
        for _ in range(count):
            key, _ = uncounted.popitem()
            value = keys.get(key)
            assert value is not None
            total += hash_item(key, value)
        self._content = total & MASK
        self._begin_next()
        return count

    def update(self, key: str, old: Value | None, new: Value | None) -> None:
        """Update the hash for a write, before or after the table; ``None`` stands for a missing key.

        All writes of a command must follow before the next ``advance``.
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
        """If a part of the table is done, begin with the next one that has keys."""
        while not self._remaining and self._begun < self._parts:
            # Copying dicts is much faster than a set of keys.
            self._remaining = self._keys.records.parts[self._begun].copy()
            self._begun += 1


class ContentHashes:
    """The hashes of all shard copies of a group.

    Attributes:
        requests: requested log index → the hashes after that entry; None until the next command is applied.
    """

    def __init__(self, shard_table: ShardTable) -> None:
        self._shard_table = shard_table
        self._idle_ticks = 0
        self._is_active = False
        self.requests: dict[int, tuple[ContentHash, ...] | None] = {}

    def advance(self, keys_max: int) -> bool:
        """Hash at most ``keys_max`` more keys. Returns whether all keys are hashed."""
        self._idle_ticks, self._is_active = 0, True
        left = keys_max
        for copy in self._shard_table:
            job = copy.contents.get_hash_job()
            while job.content is None:
                if left <= 0:
                    return False
                left -= job.advance(left)
        return True

    def current(self) -> tuple[ContentHash, ...] | None:
        """Return the present hashes in ascending order of shard, or None if not all keys are hashed."""
        found: list[ContentHash] = []
        for copy in self._shard_table:
            content = copy.contents.content
            if content is None:
                return None
            owned = isinstance(copy.state, Serving | Handing | Parked)
            found.append(ContentHash(copy.shard, copy.num, len(copy.contents.keys), content, owned))
        return tuple(found)

    def request_at(self, index: int) -> None:
        """Request the hashes after this entry; nothing after it may be applied yet."""
        self.requests.setdefault(index, None)
        while len(self.requests) > REQUESTS_MAX:
            del self.requests[min(self.requests)]

    def before_apply(self, index: int) -> None:
        """Store requested hashes before a command of entry ``index`` is applied."""
        for requested in [
            requested for requested, known in self.requests.items() if requested < index and known is None
        ]:
            now = self.current()
            if now is None:  # keys that are hashed later may have later values
                del self.requests[requested]
            else:
                self.requests[requested] = now

    def hashes_at(self, index: int) -> tuple[ContentHash, ...] | None:
        """Return the hashes after an entry that was requested and is applied; None if they are not complete."""
        known = self.requests[index]
        return self.current() if known is None else known

    def on_tick(self) -> None:
        """Count a tick, and forget all hashes if they were not requested for long."""
        if self._is_active:
            self._idle_ticks += 1
            if self._idle_ticks > IDLE_TICKS_MAX:
                self.forget()

    def forget(self) -> None:
        """Forget all hashes and requests, so that writes no longer update them."""
        self.clear_requests()
        for copy in self._shard_table:
            copy.contents.forget_hash()

    def clear_requests(self) -> None:
        """Forget all requests, because the state was replaced."""
        self._is_active = False
        self.requests.clear()
