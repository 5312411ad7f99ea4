"""Lets ``dump``, ``load`` and ``restore`` treat a large Redis collection as one value.

A large collection is stored as a main key that refers to several other keys, its *pages*. Every change to the
collection deletes some pages, so after reading the main key, a reader may find that pages are missing. The reader then
starts a watch on the pages and reads the main key again. From then on, the watch reports the contents of any deleted
page. Writers are never delayed.

``dump`` holds one collection in memory at a time, and ``load`` writes a collection once it has read all its pages. If a
page is missing, both leave the collection out, whereas ``restore`` writes the remaining pages. All three commands
report the damaged collection, and exit with status 1.

The commands count each page as a key. While a collection is being written, clients that read it can get an error.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import Final, NamedTuple

from twisted.internet.defer import Deferred

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.common.constants import REDIS_REGISTER
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import CommandRefused, Conflict, NotAuthorized
from twisted_kv.operations.admin.import_formats import KeyEntry, StoredKey
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.redis_values.paged_values import PagedValue, damage_text, has_pages, owner_of_page
from twisted_kv.state_machine.redis_values.stored_keys import prefix_of_pages
from twisted_kv.state_machine.rows import Value

COLLECTIONS_AT_ONCE: Final = 16
ATTEMPTS_MAX: Final = 5
QUIET_SECONDS: Final = 1.0
"""If a watch returns nothing for this long, it does not have the missing page."""

Report = Callable[[str], None]
"""Called with a sentence for each part of its work that a command cannot do. The command continues."""


def refuse(problem: str) -> None:
    """A Report that ends the command."""
    raise CommandRefused(problem)


class UnreadableCollection(Exception):
    """The pages of a collection cannot all be read; the text says why."""


async def read_collection(clerk: Clerk, stored: StoredKey, timeout: float) -> list[StoredKey]:
    """Read all pages of the collection whose main key is ``stored``. Return the main key followed by its pages.

    If the collection changes in the meantime, a later version is returned, or an empty list if it was deleted.

    Raises:
        UnreadableCollection: it is damaged, or it changes faster than the servers keep its history.
    """
    value = PagedValue(stored.key, stored.value)
    gone = await _read_pages(clerk, value, {}, None, timeout)
    for _ in range(ATTEMPTS_MAX):
        if not gone:
            break
        with closing(clerk.watch(prefix_of_pages(stored.key))) as watch:
            await watch.wait_until_started(timeout)
            if (entry := await clerk.entry(stored.key, timeout=timeout)) is None:
                return []
            stored = StoredKey(stored.key, entry.value, None if entry.ttl is None else max(entry.ttl, 0.001))
            earlier, value = value, PagedValue(stored.key, stored.value)
            value.take(value.missing, earlier.pages)
            was_gone, gone = gone, await _read_pages(clerk, value, earlier.pages, watch, timeout, gone)
            if gone & was_gone:  # the key refers to a page that was missing before the key was read
                raise UnreadableCollection(damage_text(stored.key))
    if gone:
        raise UnreadableCollection(f"the collection {quote(stored.key)} changes too fast: use twisted-kv backup")
    return [stored, *[StoredKey(*page) for page in sorted(value.pages.items())]]


async def _read_pages(
    clerk: Clerk,
    value: PagedValue,
    known: dict[str, Value],
    watch: KeyWatch | None,
    timeout: float,
    was_gone: Collection[str] = (),
) -> set[str]:
    """Read a value's missing pages into ``known``, and return the keys of the pages that were not found."""
    gone: set[str] = set()
    count = clerk.router.settings.collection_pages
    while wanted := [*islice((key for key in value.missing if key not in gone), count)]:
        known |= await clerk.get_many(wanted, timeout=timeout)
        value.take(wanted, known)
        deadline = clerk.router.clock.seconds() + timeout
        while watch is not None and any(key in value.missing and key not in was_gone for key in wanted):
            changes = await watch.page(QUIET_SECONDS, count)
            known |= {change.key: change.previous for change in changes if change.previous is not None}
            value.take(wanted, known)
            if not changes or any(change.resync for change in changes) or clerk.router.clock.seconds() > deadline:
                watch = None
        gone.update(value.missing.intersection(wanted))
    return gone


async def check_collections(
    clerk: Clerk, former_pages: dict[str, Collection[str] | None], timeout: float, report: Report
) -> int:
    """Check collections that were just written. Report any with missing pages, and delete pages that are now unused.

    Args:
        former_pages: maps each collection's key to the pages that may be unused, or to None if any of its pages may be.

    Returns:
        the number of pages deleted.
    """

    async def check(key: str) -> int:
        pages = former_pages[key]
        if pages is None:
            pages = [page async for page in clerk.keys(prefix_of_pages(key), timeout=timeout) if owner_of_page(page)]
        # The key is read after the pages. So a page that it does not refer to is never used again.
        value = await clerk.get(key, None, timeout=timeout)
        try:
            used = [] if value is None else await read_collection(clerk, StoredKey(key, value), timeout)
        except UnreadableCollection as error:
            report(f"{error}; if the same command does not repair it, its source is damaged")
            return 0
        unused = sorted({*pages} - {stored.key for stored in used})
        await clerk.delete_many(unused, timeout=timeout)
        return len(unused)

    keys, count = iter(former_pages), 0
    while some := [*islice(keys, COLLECTIONS_AT_ONCE)]:
        count += sum(await wait_for_all([Deferred.fromCoroutine(check(key)) for key in some]))
    return count


async def register(clerk: Clerk, key: str, timeout: float) -> None:
    """Add a collection to the registry, so that Redis listeners can clean up its pages after it is deleted.

    See listeners/redis/execution/sweeper.
    """
    with suppress(Conflict, NotAuthorized):  # already registered, or the user may write only the collection
        await clerk.put(REDIS_REGISTER + key, "0", if_revision=0, timeout=timeout)


class WholeEntry(NamedTuple):
    """An entry of a file, with its pages if it is a large collection."""

    entry: KeyEntry
    pages: Collection[KeyEntry] = ()


class CollectionJoiner:
    """Groups the entries of a file so that each large collection is returned together with all its pages.

    A collection is kept in memory until its last page is read, which in a dump is soon after its main key. Pages that
    no collection in the file refers to are dropped.
    """

    def __init__(self) -> None:
        self._begun: dict[str, tuple[KeyEntry, PagedValue]] = {}
        self._pages: dict[str, Value] = {}
        self._numbers: dict[str, int] = {}

    @property
    def incomplete(self) -> Iterable[KeyEntry]:
        """The collections whose pages were not all read."""
        return [entry for entry, _ in self._begun.values()]

    def add(self, entry: KeyEntry) -> Iterator[WholeEntry]:
        """Add an entry, and yield the value that it completes, if any."""
        if (key := owner_of_page(entry.key)) is not None:
            self._pages[entry.key], self._numbers[entry.key] = entry.value, entry.number
        elif has_pages(key := entry.key, entry.value):
            self._begun[key] = entry, PagedValue(key, entry.value)
        else:
            self._begun.pop(key, None)
            yield WholeEntry(entry)
        if key in self._begun:
            first, value = self._begun[key]
            value.take(value.missing if entry is first else [entry.key], self._pages)
            if not value.missing:
                del self._begun[key]
                pages = [KeyEntry(self._numbers.pop(page), page, self._pages.pop(page)) for page in value.pages]
                yield WholeEntry(first, pages)
