"""Reads ranges of any size, in pages at one revision."""

from itertools import groupby
from typing import Final, NamedTuple

from twisted_kv.common.entry import Entry
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.listeners.etcd.errors import ANSWER_LACKS_MEMORY, COMPACTED, FUTURE_REVISION, EtcdError
from twisted_kv.listeners.etcd.operations import ALL_KEYS, RangeRequest
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import ReadAt

ENTRY_BYTES: Final = 64
"""The response size of each key, in addition to its name and value."""


class Found(NamedTuple):
    """The keys read from a range.

    Attributes:
        entries: the entries, in ascending order.
        total: number of all keys in the range.
        revision: the revision at which they were read.
        present: the space's revision when the first page was read.
    """

    entries: list[Entry]
    total: int
    revision: int
    present: int


async def read_pages(store: EtcdStore, caller: str, query: ReadAt) -> Found:
    """Return all keys that a query asks for.

    Raises:
        EtcdError: the revision is in the future or compacted, or the keys do not fit in memory.
    """
    if 0 < query.revision < store.compacted:
        raise EtcdError(*COMPACTED)
    first = page = await store.read_at(caller, query)
    revision, wanted = query.revision or first.present, min(query.keys_max, first.count)
    entries: list[Entry] = []
    size = 0
    while page.oldest <= revision <= page.present:
        entries += page.entries
        if len(entries) >= wanted:
            return Found(entries[::-1] if query.reverse else entries, first.count, revision, first.present)
        size += sum([ENTRY_BYTES + len(entry.key) + len(entry.value) for entry in page.entries])
        if request_memory.lacks_room(size):
            raise EtcdError(*ANSWER_LACKS_MEMORY)
        last = entries[-1].key
        start, end = (query.start, last) if query.reverse else (f"{last}\0", query.end)
        rest = ReadAt(start, end, revision, wanted - len(entries), query.reverse, query.lacks_values)
        page = await store.read_at(caller, rest)
    if query.revision:
        raise EtcdError(*(FUTURE_REVISION if revision > page.present else COMPACTED))
    # The revision has left the history while the pages were being read, so start again.
    return await read_pages(store, caller, query)


async def read_request(store: EtcdStore, caller: str, request: RangeRequest) -> tuple[list[Entry], bool, Found]:
    """Return the entries for a range response, whether there are more, and the result of the first read.

    If keys are selected by revision or version, they are first read without values, and then only the selected values
    are read.
    """
    start, end = request.bounds
    lacks_values = request.lacks_values or request.chooses_by_numbers
    query = ReadAt(start, end, request.revision, request.keys_max, request.is_reversed, lacks_values)
    found = await read_pages(store, caller, query)
    chosen, more = await run_in_slices(request.choose(found.entries), store.clock)
    if lacks_values and not request.lacks_values:
        complete = {entry.key: entry for entry in chosen}
        for is_chosen, neighbours in groupby([entry.key for entry in found.entries], complete.__contains__):
            if is_chosen:
                keys = [*neighbours]
                values = await read_pages(store, caller, ReadAt(keys[0], f"{keys[-1]}\0", found.revision, ALL_KEYS))
                complete.update(zip(keys, values.entries, strict=True))
        chosen = [*complete.values()]
    return chosen, more, found
