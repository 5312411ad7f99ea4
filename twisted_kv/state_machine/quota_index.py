"""Finds the quota of a key, and decides whether its name allows evicting it.

All members must agree on both, so these rules belong to a feature level.
"""

import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from twisted_kv.common.constants import REDIS_PAGE_MARK
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.quotas import Quota

NO_QUOTA: Final = 0
RESTORE_MARKS: Final = "unfinished-restore/"
"""While a restore runs, each group has a key with this prefix (operations/admin/restore_marks)."""
PROTECTED_PREFIXES: Final = (
    *[f"{kind}/{{" for kind in ("lock", "semaphore", "election", "once", "queue", "topic")],
    *[f"{{redis:{name}}}" for name in ("channels", "listeners", "paged", "waiting")],
    *["mapreduce/", RESTORE_MARKS, "{etcd-"],
)
"""The keys of coordination objects and jobs, and the store's own keys. They are never evicted."""


class QuotaIndex:
    """Finds the quota of a key.

    A quota's *ID* is a hash of the key ranges that it covers. Measured sizes therefore stay valid when a limit or an
    unrelated quota changes, and are never attributed to other keys.

    Attributes:
        by_id: ID → quota, in the order of ``quotas``.
        caches: the IDs of the quotas that evict.
        bounds, owners: ``owners[bisect_right(bounds, key)]`` is the ID of a key's quota, or NO_QUOTA.

    >>> index = QuotaIndex((Quota("all", ("a/",), 9), Quota("some", ("a/b/",), 1)))
    >>> index.quota_of("a/b/1").name, index.quota_of("a/c").name, index.quota_of("b")
    ('some', 'all', None)
    >>> index.scope_of("a/b/1"), index.scope_of("a/cd")
    ('a/b/', 'a/c')
    """

    def __init__(self, quotas: Sequence[Quota] = ()) -> None:
        self.quotas = tuple(quotas)
        self.bounds, names = _divide({prefix: quota.name for quota in quotas for prefix in quota.prefixes})
        ranges: dict[str, list[tuple[str, str | None]]] = {quota.name: [] for quota in quotas}
        for start, end, name in zip(self.bounds, [*self.bounds[1:], None], names, strict=False):
            if name:
                ranges[name].append((start, end))
        self.by_id: dict[int, Quota] = {}
        for quota in quotas:
            id_ = zlib.crc32(msgspec.msgpack.encode(ranges[quota.name]))
            while id_ in self.by_id or id_ == NO_QUOTA:
                id_ += 1
            self.by_id[id_] = quota
        ids = {quota.name: id_ for id_, quota in self.by_id.items()}
        self.owners = [NO_QUOTA, *[ids.get(name, NO_QUOTA) for name in names]]
        self.caches = frozenset([id_ for id_, quota in self.by_id.items() if quota.evict])
        self._ranges = {ids[name]: own for name, own in ranges.items()}

    def id_of(self, key: str) -> int:
        """Return the ID of a key's quota, or NO_QUOTA."""
        return self.owners[bisect_right(self.bounds, key)]

    def quota_of(self, key: str) -> Quota | None:
        """Return a key's quota, or None."""
        return self.by_id.get(self.id_of(key))

    def scope_of(self, key: str) -> str:
        """Return the shortest prefix of a key under which all keys belong to the same quota.

        If longer keys can belong to another quota, only the pages of a Redis collection start with the result.
        """
        key += REDIS_PAGE_MARK
        position = bisect_right(self.bounds, key)
        start, end = self.bounds[position - 1], self.bounds[position] if position < len(self.bounds) else None
        for length in range(len(key)):
            if key[:length] >= start and (end is None or not end.startswith(key[:length])):
                return key[:length]
        return key

    def may_evict(self, key: str) -> bool:
        """Return whether the name of a key allows evicting it."""
        return self.id_of(key) in self.caches and not key.startswith(PROTECTED_PREFIXES)

    def evictable_ranges(self, id_: int) -> Iterator[tuple[str, str | None]]:
        """Yield the ranges of a quota's keys, without the PROTECTED_PREFIXES."""
        for start, end in self._ranges[id_]:
            cuts = [start, *[cut for cut in _PROTECTED_BOUNDS if start < cut and (end is None or cut < end)]]
            for first, last in zip(cuts, [*cuts[1:], end], strict=True):
                if not first.startswith(PROTECTED_PREFIXES):
                    yield first, last


def _bounds_of(prefixes: Iterable[str]) -> list[str]:
    return sorted({bound for prefix in prefixes for bound in (prefix, end_of_prefix(prefix)) if bound is not None})


def _divide(names: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Given a name for each prefix, return the keys at which the name changes, and the name from each on, or ""."""
    starts: list[str] = []
    owners: list[str] = []
    enclosing: list[str] = []
    for bound in _bounds_of(names):
        while enclosing and not bound.startswith(enclosing[-1]):
            enclosing.pop()
        if bound in names:
            enclosing.append(bound)
        owner = names[enclosing[-1]] if enclosing else ""
        if [owner] != owners[-1:]:
            starts.append(bound)
            owners.append(owner)
    return starts, owners


_PROTECTED_BOUNDS: Final = _bounds_of(PROTECTED_PREFIXES)
