"""``load`` and ``dump``: import a file into the cluster, and export the cluster's keys to a file of JSON lines.

Keys with a lease are omitted. The client that owns such a key stores it again, and nobody would ever delete an imported
copy. If a key occurs twice in a file, the last value wins.

A dump reads one shard after another. Each page is linearizable, but the dump as a whole is not a snapshot. A Redis
collection is dumped and loaded as one value, and a queue keeps the order of its jobs. Each TTL is dumped with
the time at which it was read, and ``load`` subtracts the time that has passed since.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import closing
from itertools import chain
from typing import Any, Final, NamedTuple

from msgspec import UNSET, UnsetType
from twisted.internet.defer import Deferred

from twisted_kv.client.calls.bulk import read_many
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import BadRequest, CommandRefused, GroupFull, by_name
from twisted_kv.operations.admin import key_pages
from twisted_kv.operations.admin.cluster_time import ClusterTime
from twisted_kv.operations.admin.import_formats import BadEntry, EntryReader, KeyEntry, StoredKey
from twisted_kv.operations.admin.key_pages import JobOrder, KeyPage, Progress, encode_page, scan_pages, write_page
from twisted_kv.operations.admin.redis_collections import (
    CollectionJoiner,
    Report,
    UnreadableCollection,
    check_collections,
    read_collection,
    refuse,
    register,
)
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.keys.creation_order import keys_that_offer_jobs
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.redis_values.paged_values import damage_text, has_pages, owner_of_page

FAILURES_SHOWN_MAX: Final = 10

EMPTY_KEY: Final = f"the key is empty; a key has 1 to {KEY_BYTES_MAX} bytes"
_PLURAL: Final = {"line": "lines", "entry": "entries"}


class KeyCounts(NamedTuple):
    """How many keys were copied, and how many were left out because they have a lease or have expired."""

    copied: int
    leased: int
    expired: int = 0


def leased_text(count: int) -> str:
    """Return the message that tells the user that keys with a lease were left out."""
    return f"{count} keys with a lease were left out: the clients that own them store them again"


async def load(
    clerk: Clerk,
    lines: Iterable[str | bytes],
    timeout: float,
    on_progress: Callable[[int], None],
    report: Report = refuse,
    note: Callable[[str], None] = lambda _: None,
    has_escapes: bool | None = None,
    age: float | Callable[[], Awaitable[ClusterTime]] = 0.0,
) -> KeyCounts:
    """Write the entries of a file to the cluster.

    Args:
        lines: the file's lines.
        timeout: the timeout of each request, in seconds.
        on_progress: called with the number of entries stored.
        report: called for each damaged collection, and if the file says that it is incomplete.
        note: called with a message about each kind of ambiguous line.
        has_escapes: whether backslashes in a table start escapes, or None if the user has not specified it.
        age: the seconds to subtract from every TTL, or a function that reads the cluster's time. It is called once, for
            the first entry that says when it was dumped.

    Returns:
        the numbers of entries that were stored and left out. A key that occurs twice counts twice.

    Raises:
        CommandRefused: an entry is invalid, its key is empty, or its age is unknown. Earlier entries are stored.
        KVError: a key is invalid, in which case the entries before it are stored. It is also raised if writes failed,
            in which case the message says which entries may be missing.
    """
    entries, joiner = EntryReader(lines, has_escapes), CollectionJoiner()
    reading = iter(entries)
    done = leased = expired = 0
    now: ClusterTime | None = None
    while True:
        batch: dict[str, KeyEntry] = {}
        collections: dict[str, Collection[KeyEntry]] = {}
        refusal: Exception | None = None
        count = size = 0
        try:
            for entry in reading:
                key = entry.key
                if check_key(key) is not None:
                    refusal = _invalid_key(entry, entries.noun, done + count)
                    break
                if entry.ttl is not None and not callable(age):
                    entry = entry._replace(ttl=entry.ttl - age)
                elif entry.ttl is not None and entry.ttl_from is not UNSET and callable(age):
                    now = now or await age()
                    try:
                        entry = entry._replace(ttl=entry.ttl - now.seconds_since(entry.ttl_from))
                    except CommandRefused as error:
                        raise BadEntry(entry.number, str(error)) from None
                if entry.has_lease:
                    leased += 1
                elif "redis:" not in key and not _is_expired(entry):  # faster
                    batch[key] = entry
                    count += 1
                    size += len(key) + len(entry.value)
                else:
                    for first, pages in joiner.add(entry):
                        if _is_expired(first):
                            expired += 1 + len(pages)
                            continue
                        batch[first.key], collections[first.key] = first, pages
                        count += 1 + len(pages)
                        size += sum(map(_size, (first, *pages)))
                if count >= clerk.router.settings.round_keys or size >= key_pages.ROUND_BYTES:
                    break
        except BadEntry as error:
            refusal = CommandRefused(
                f"{entries.noun} {error.number}: {error}; {_loaded_text(done + count, entries.noun)}"
            )
        collections = {key: pages for key, pages in collections.items() if pages}
        is_in_order = not collections and not joiner.incomplete
        await _put_batch(clerk, batch.values(), entries.noun, timeout, is_in_order)
        # A Redis listener deletes pages that it finds before their key exists.
        for some in _in_batches(chain.from_iterable(collections.values()), clerk.router.settings.round_keys):
            await _put_batch(clerk, some, entries.noun, timeout, is_in_order=False)
        await wait_for_all([Deferred.fromCoroutine(register(clerk, key, timeout)) for key in collections])
        await check_collections(clerk, dict.fromkeys(collections), timeout, report)
        if refusal is not None or not count:
            break
        done += count
        on_progress(done)
    for text in entries.notes:
        note(text)
    for entry in joiner.incomplete:
        report(f"{entries.noun} {entry.number}: {damage_text(entry.key)} in the input; it was not loaded")
    if refusal is not None:
        raise refusal
    for problem in entries.problems:
        report(problem)
    return KeyCounts(done, leased, expired)


def _is_expired(entry: KeyEntry) -> bool:
    return entry.ttl is not None and entry.ttl < 0.0005


def _size(entry: KeyEntry) -> int:
    return len(entry.key) + len(entry.value)


def _in_batches(entries: Iterable[KeyEntry], keys_max: int) -> Iterator[list[KeyEntry]]:
    batch, size = [], 0
    for entry in entries:
        batch.append(entry)
        size += _size(entry)
        if len(batch) >= keys_max or size >= key_pages.ROUND_BYTES:
            yield batch
            batch, size = [], 0
    yield batch


def _invalid_key(entry: KeyEntry, noun: str, loaded: int) -> Exception:
    """Return the error for a key that no cluster accepts."""
    if not entry.key:
        return CommandRefused(f"{noun} {entry.number}: {EMPTY_KEY}; {_loaded_text(loaded, noun)}")
    refused = check_key(entry.key)
    assert refused is not None
    return by_name(refused.error, f"{noun} {entry.number}: {refused.text}; {_loaded_text(loaded, noun)}")


def _loaded_text(loaded: int, noun: str) -> str:
    return f"the {_PLURAL[noun]} before it are loaded" if loaded else "nothing was loaded"


async def _put_batch(clerk: Clerk, batch: Collection[KeyEntry], noun: str, timeout: float, is_in_order: bool) -> None:
    """Write a batch of entries. If any fail, raise an error that tells the user what to load again.

    ``is_in_order`` is True if all earlier entries of the file are either loaded or in this batch.
    """
    errors = await write_page(clerk, KeyPage.of(batch), timeout)
    failed = {entry.number: errors[entry.key] for entry in batch if entry.key in errors} if errors else {}
    if failed:
        first = min(failed)
        last = max(entry.number for entry in batch)
        named = ", ".join(map(str, sorted(failed)))
        correct = "correct and " if any(isinstance(error, BadRequest) for error in failed.values()) else ""
        loaded = f"the {_PLURAL[noun]} up to {last} are loaded but for {named}: {correct}load these again"
        if len(failed) == last and all(error.definite for error in failed.values()):
            loaded = "nothing was loaded"
        elif isinstance(failed[first], GroupFull):
            loaded = f"only some {_PLURAL[noun]} are loaded: make room, and then load all of them again"
        elif not is_in_order:
            loaded = (
                f"only some {_PLURAL[noun]} are loaded, and perhaps a part of a collection: {correct}load all again"
            )
        elif len(failed) > FAILURES_SHOWN_MAX:
            loaded = (
                f"{len(failed)} of the {_PLURAL[noun]} from {first} to {last} may be missing: {correct}load all again"
            )
        raise type(failed[first])(f"{noun} {first}: {failed[first].text}; {loaded}")


async def dump(
    clerk: Clerk,
    configuration: Configuration,
    write: Callable[[str], Any],
    timeout: float,
    on_progress: Progress,
    report: Report = refuse,
    prefix: str = "",
    cluster_time: Callable[[], float | UnsetType | None] = lambda: UNSET,
) -> KeyCounts:
    """Export every key that starts with ``prefix``, as one JSON line per key.

    Args:
        configuration: a recent configuration.
        write: called with batches of lines, each ending with a newline.
        timeout: the timeout of each page, in seconds.
        report: called for each collection that is left out.
        cluster_time: returns the Unix time, or None if it is unknown. It is written with each TTL.
    """
    copied = leased = 0
    for shard, holder in enumerate(configuration.holders):
        # A shard that never had an owner is empty, and no group could answer for it.
        if holder is not None:
            async for page in _dumped_pages(clerk, shard, prefix, timeout, report):
                write(encode_page(page, cluster_time()).decode())
                copied, leased = copied + len(page.values), leased + len(page.leased)
                on_progress(copied, shard / len(configuration.holders))
    on_progress(copied, 1.0)
    return KeyCounts(copied, leased)


async def _dumped_pages(
    clerk: Clerk, shard: int, prefix: str, timeout: float, report: Report
) -> AsyncIterator[KeyPage]:
    with closing(JobOrder()) as jobs:
        async for page in scan_pages(clerk, shard, timeout, prefix):
            if late := keys_that_offer_jobs(page.values):
                found = await read_many(clerk.router, late, timeout, as_entries=True)
                jobs.hold(page, {key: Entry(*fields).created for key, fields in found.items()})
            if not page.mentions("redis:"):
                yield page
                continue
            paged = {key: value for key, value in page.values.items() if has_pages(key, value)}
            yield page.only(lambda key: key not in paged and owner_of_page(key) is None)  # noqa: B023
            for key, value in paged.items():
                try:
                    yield KeyPage.of(await read_collection(clerk, StoredKey(key, value, page.ttls.get(key)), timeout))
                except UnreadableCollection as error:
                    report(f"{error}; it was left out")
        for page in jobs.release():
            yield page
