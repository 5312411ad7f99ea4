"""Reads a range at a revision when the space's leader is too old to support that request."""

from collections.abc import Awaitable, Callable

from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import ChangesPage, KeyRange, PageAt, ReadAt
from twisted_kv.state_machine.transactions import READ_STEP, Step, TransactionResult


async def read_from_older_server(
    query: ReadAt,
    read_step: Callable[[Step], Awaitable[TransactionResult]],
    next_changes: Callable[[KeyRange, int, str], Awaitable[ChangesPage]],
) -> PageAt:
    """Emulate a read at a revision: read up to 16 MiB in one request, then undo the later changes.

    ``read_step`` and ``next_changes`` are the store's methods, bound to one caller.
    """
    limit = None if query.revision or query.reverse else query.keys_max
    step = Step(READ_STEP, query.start, end=query.end, keys_max=limit, lacks_values=query.lacks_values)
    read = await read_step(step)
    count, stored = (len(read.results[0]), read.results[0]) if limit is None else read.results[0]
    present = {entry.key: entry for entry in (Entry(*fields) for fields in stored)}
    undone: dict[str, Entry | None] = {}
    following, key = (query.revision or read.revision) + 1, ""
    while following <= read.revision:
        page = await next_changes((query.start, query.end), following, key)
        if page.lost:
            return PageAt((), 0, read.revision, read.revision)
        for change in page.changes:
            if change.revision <= read.revision:
                undone.setdefault(change.key, change.old)
        following, key = page.positions[0].revision, page.positions[0].key
    entries = [entry for _, entry in sorted((present | undone).items(), reverse=query.reverse) if entry is not None]
    count += len(entries) - len(present)
    return PageAt(tuple(entries[: query.keys_max]), count, query.revision or read.revision, read.revision)
