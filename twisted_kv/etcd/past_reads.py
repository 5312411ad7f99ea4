"""Reads keys as they were at an earlier revision, as far back as the history goes."""

from __future__ import annotations

from twisted_kv.etcd.errors import COMPACTED, FUTURE_REVISION, EtcdError
from twisted_kv.etcd.store import Store
from twisted_kv.state_machine.commands import Entry, KeyRange
from twisted_kv.state_machine.transactions import READ_STEP, Step


async def read_past(store: Store, caller: str, bounds: KeyRange, revision: int) -> tuple[list[Entry], int]:
    """Return the entries of a range at a revision (0: now), and the present revision.

    All changes since then are undone in the present entries: the first change of a key contains its entry before.

    Raises:
        EtcdError: the revision is yet to come, or the history begins later.
    """
    read = await store.read(caller, Step(READ_STEP, bounds[0], end=bounds[1]))
    revision = revision or read.revision
    if revision < store.compacted:
        raise EtcdError(*COMPACTED)
    if revision > read.revision:
        raise EtcdError(*FUTURE_REVISION)
    found: dict[str, Entry | None] = {entry.key: entry for entry in (Entry(*stored) for stored in read.results[0])}
    undone: dict[str, Entry | None] = {}
    following, key = revision + 1, ""
    while following <= read.revision:
        page = await store.next_changes(caller, bounds, following, key, waits=False)
        if page.lost:
            raise EtcdError(*COMPACTED)
        for change in page.changes:
            if change.revision <= read.revision:
                undone.setdefault(change.key, change.old)
        following, key = page.positions[0].revision, page.positions[0].key
    found |= undone
    return [entry for _, entry in sorted(found.items()) if entry is not None], read.revision
