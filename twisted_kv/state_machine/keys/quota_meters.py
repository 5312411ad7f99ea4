"""Counts the memory that each quota uses in a shard. The counts are derived from the keys, and are not replicated.

A shard has a meter only while there are quotas. A new meter counts the existing keys in steps, while they change.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Final

from twisted_kv.state_machine.keys.recency import Recency
from twisted_kv.state_machine.keys.records import value_size
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.parted_dict import PartedDict, part_of
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.rows import Value

KEY_BYTES: Final = 250
"""The overhead that a key adds to its quota, as in ``twisted-kv usage``."""
_COMPLETE: Final = -1


def charge_of(key: str, record: Value) -> int:
    """Return the bytes that a key counts against its quota."""
    return KEY_BYTES + size_of(key) + value_size(record)


class GroupMeter:
    """The state that the meters of a group's shards share.

    Attributes:
        allowances: quota ID → the bytes by which its usage may still change before ``is_due`` is set.
        is_due: whether the usage should be checked again.
        recency: when the keys of caches were last used.
    """

    def __init__(self) -> None:
        self.index = QuotaIndex()
        self.allowances: dict[int, int] = {}
        self.is_due = False
        self.recency = Recency()


class ShardMeter:
    """The usage of one shard copy, for the quotas in ``index``.

    Attributes:
        sizes: quota ID → bytes.
        key_counts: quota ID → the number of its keys.
        has_caches: whether ``on_read`` must be called.
    """

    def __init__(self, group: GroupMeter, records: PartedDict) -> None:
        self.sizes: dict[int, int] = {}
        self.key_counts: dict[int, int] = {}
        self._records = records
        self._group = group
        # The keys in the parts before this one are counted (state_machine/parted_dict).
        self._next_part = 0
        self.index = group.index
        self.has_caches = bool(group.index.caches)

    def follow_index(self) -> None:
        """Switch to the group's current quotas. Start counting again unless they cover the same keys."""
        old, self.index = self.index, self._group.index
        self.has_caches = bool(self.index.caches)
        if (old.bounds, old.owners) != (self.index.bounds, self.index.owners):
            self.sizes, self._next_part = {}, 0
            self.key_counts = {}

    @property
    def is_complete(self) -> bool:
        """Whether all keys are counted."""
        return self._next_part == _COMPLETE

    def count_some(self) -> int:
        """Count the next part of the keys, and return their approximate number."""
        parts, sizes, counts, index = self._records.parts, self.sizes, self.key_counts, self.index
        for key, record in parts[self._next_part].items():
            if id_ := index.owners[bisect_right(index.bounds, key)]:
                sizes[id_] = sizes.get(id_, 0) + charge_of(key, record)
                counts[id_] = counts.get(id_, 0) + 1
        self._next_part = self._next_part + 1 if self._next_part + 1 < len(parts) else _COMPLETE
        return len(self._records) // len(parts)  # the real number depends on the process's hash seed

    def on_write(self, key: str, growth: int, is_stored: bool) -> None:
        """Record that a key was stored or deleted, and that its charge has changed by ``growth``."""
        index = self.index
        id_ = index.owners[bisect_right(index.bounds, key)]
        if not id_:
            return
        if self.has_caches and is_stored and id_ in index.caches:
            self._group.recency.on_write(key)
        if growth and (self._next_part == _COMPLETE or part_of(key) < self._next_part):
            self.sizes[id_] = self.sizes.get(id_, 0) + growth
            # Only a new key grows by its whole charge.
            if not is_stored or (growth >= KEY_BYTES and growth == charge_of(key, self._records[key])):
                self.key_counts[id_] = self.key_counts.get(id_, 0) + (1 if is_stored else -1)
            allowances = self._group.allowances
            allowances[id_] = left = allowances.get(id_, 0) - abs(growth)
            if left <= 0:
                self._group.is_due = True

    def on_rows(self, records: Mapping[str, Value], sign: int) -> None:
        """Record that these keys were added if ``sign`` is 1, or removed if it is -1."""
        for key, record in records.items():
            self.on_write(key, sign * charge_of(key, record), sign > 0)

    def on_read(self, key: str) -> None:
        """Record that a client has read an existing key."""
        index = self.index
        if index.owners[bisect_right(index.bounds, key)] in index.caches:
            self._group.recency.on_read(key)


def total_size(meters: Iterable[ShardMeter], id_: int) -> int:
    """Return a quota's usage in several shards."""
    return sum([meter.sizes.get(id_, 0) for meter in meters])
