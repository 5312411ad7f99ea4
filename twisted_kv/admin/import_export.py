"""``load`` and ``dump``: write the entries of a file to the cluster, and all its keys to a file, as JSON lines.

Keys with a lease are left out: they belong to a client that stores them again, and nobody would delete a copy.
The number of puts in flight is limited. If a key occurs twice, the last value wins. A dump reads shard by shard: each
chunk is linearizable, but the whole is not a snapshot. A collection of Redis is dumped and loaded as one value.
"""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred

from twisted_kv.admin.import_formats import BadEntry, EntryReader, KeyEntry, StoredKey
from twisted_kv.admin.redis_collections import (
    CollectionJoiner,
    Report,
    UnreadableCollection,
    WholeEntry,
    check_collections,
    read_collection,
    refuse,
    register,
)
from twisted_kv.client.clerk import Clerk
from twisted_kv.constants import KEY_BYTES_MAX, MIB, ROWS_CHUNK_BYTES
from twisted_kv.errors import BadRequest, CommandRefused, GroupFull, KVError, by_name
from twisted_kv.redis_values.paged_values import damage_text, has_pages, owner_of_page
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.rows import Value
from twisted_kv.waiting import wait_for_all

PUTS_IN_FLIGHT_MAX = 256
BYTES_IN_FLIGHT_MAX: Final = 4 * MIB
"""Limit for keys and values in flight: all these puts must end within one timeout."""
FAILURES_SHOWN_MAX = 10

EMPTY_KEY: Final = f"the key is empty; a key has 1 to {KEY_BYTES_MAX} bytes"
_PLURAL: Final = {"line": "lines", "entry": "entries"}


class KeyCounts(NamedTuple):
    """How many keys were copied, and how many were left out because they have a lease."""

    copied: int
    leased: int


def leased_text(count: int) -> str:
    """Return what happened to the keys with a lease."""
    return f"{count} keys with a lease were left out: the clients that own them store them again"


async def load(
    clerk: Clerk,
    lines: Iterable[str | bytes],
    timeout: float,
    on_progress: Callable[[int], None],
    report: Report = refuse,
) -> KeyCounts:
    """Write the entries of a file to the cluster.

    Args:
        lines: of the file.
        timeout: of each put, in seconds.
        on_progress: called with the number of entries stored.
        report: called for each damaged collection, and if the file says that it is incomplete.
    Returns:
        the numbers of entries; a key that occurs twice counts twice.
    Raises:
        CommandRefused: an entry is invalid, or its key is empty. Those before it are stored.
        KVError: a key is not allowed, and those before it are stored; or puts failed, and the text lists them.
    """
    entries, joiner = EntryReader(lines), CollectionJoiner()
    reading = iter(entries)
    done = leased = 0
    while True:
        batch: dict[str, WholeEntry] = {}
        refusal: Exception | None = None
        count = size = 0
        try:
            for entry in reading:
                refusal = _check_entry(entry, entries.noun)
                if refusal is not None:
                    break
                if entry.has_lease:
                    leased += 1
                    continue
                for whole in joiner.add(entry):
                    batch[whole.entry.key] = whole
                    count += 1 + len(whole.pages)
                    size += sum(map(_size, (whole.entry, *whole.pages)))
                if count >= PUTS_IN_FLIGHT_MAX or size >= BYTES_IN_FLIGHT_MAX:
                    break
        except BadEntry as error:
            refusal = CommandRefused(
                f"{entries.noun} {error.number}: {error}; {_loaded_text(error.number, entries.noun)}"
            )
        collections = {key: whole.pages for key, whole in batch.items() if whole.pages}
        is_in_order = not collections and not joiner.incomplete
        await _put_batch(clerk, [whole.entry for whole in batch.values()], entries.noun, timeout, is_in_order)
        # A listener for Redis deletes pages that it finds before their key.
        for pages in _in_batches(chain.from_iterable(collections.values())):
            await _put_batch(clerk, pages, entries.noun, timeout, is_in_order=False)
        await wait_for_all([Deferred.fromCoroutine(register(clerk, key, timeout)) for key in collections])
        await check_collections(clerk, dict.fromkeys(collections), timeout, report)
        if refusal is not None or not count:
            break
        done += count
        on_progress(done)
    for entry in joiner.incomplete:
        report(f"{entries.noun} {entry.number}: {damage_text(entry.key)} in the input; it was not loaded")
    if refusal is not None:
        raise refusal
    for problem in entries.problems:
        report(problem)
    return KeyCounts(done, leased)


def _size(entry: KeyEntry) -> int:
    return len(entry.key) + len(entry.value)


def _in_batches(entries: Iterable[KeyEntry]) -> Iterator[list[KeyEntry]]:
    batch, size = [], 0
    for entry in entries:
        batch.append(entry)
        size += _size(entry)
        if len(batch) >= PUTS_IN_FLIGHT_MAX or size >= BYTES_IN_FLIGHT_MAX:
            yield batch
            batch, size = [], 0
    yield batch


def _check_entry(entry: KeyEntry, noun: str) -> Exception | None:
    """Return an error if no cluster accepts this key."""
    if not entry.key:
        return CommandRefused(f"{noun} {entry.number}: {EMPTY_KEY}; {_loaded_text(entry.number, noun)}")
    refused = check_key(entry.key)
    if refused is None:
        return None
    return by_name(refused.error, f"{noun} {entry.number}: {refused.text}; {_loaded_text(entry.number, noun)}")


def _loaded_text(number: int, noun: str) -> str:
    return f"the {_PLURAL[noun]} before it are loaded" if number > 1 else "nothing was loaded"


async def _put_batch(clerk: Clerk, batch: Collection[KeyEntry], noun: str, timeout: float, is_in_order: bool) -> None:
    """``is_in_order``: whether all other entries before the last of these are loaded."""
    failed: dict[int, KVError] = {}

    async def put(entry: KeyEntry) -> None:
        try:
            await clerk.put(entry.key, entry.value, ttl=entry.ttl, timeout=timeout)
        except KVError as error:
            failed[entry.number] = error

    await wait_for_all([Deferred.fromCoroutine(put(entry)) for entry in batch])
    if failed:
        first = min(failed)
        last = max(entry.number for entry in batch)
        named = ", ".join(map(str, sorted(failed)[:FAILURES_SHOWN_MAX]))
        more = f" and {len(failed) - FAILURES_SHOWN_MAX} more" if len(failed) > FAILURES_SHOWN_MAX else ""
        correct = "correct and " if any(isinstance(error, BadRequest) for error in failed.values()) else ""
        loaded = f"the {_PLURAL[noun]} up to {last} are loaded but for {named}{more}: {correct}load these again"
        if len(failed) == last and all(error.definite for error in failed.values()):
            loaded = "nothing was loaded"
        elif isinstance(failed[first], GroupFull):
            loaded = f"only some {_PLURAL[noun]} are loaded: make room, and then load all of them again"
        elif not is_in_order:
            loaded = (
                f"only some {_PLURAL[noun]} are loaded, and perhaps a part of a collection: {correct}load all again"
            )
        raise type(failed[first])(f"{noun} {first}: {failed[first].text}; {loaded}")


async def dump(
    clerk: Clerk,
    configuration: Configuration,
    write: Callable[[str], Any],
    timeout: float,
    on_progress: Callable[[int], None],
    report: Report = refuse,
) -> KeyCounts:
    """Write every key as one line.

    Args:
        configuration: a recent one.
        write: gets a line with its newline.
        timeout: of each chunk, in seconds.
        on_progress: called with the number of finished shards.
        report: called for each collection that is left out.
    """
    written: Counter[bool] = Counter()
    for shard, holder in enumerate(configuration.holders):
        # A shard that never had an owner is empty, and no group could answer for it.
        if holder is not None:
            async for stored in scan_shard(clerk, shard, timeout):
                if has_pages(stored.key, stored.value):
                    try:
                        written.update(write_key(each, write) for each in await read_collection(clerk, stored, timeout))
                    except UnreadableCollection as error:
                        report(f"{error}; it was left out")
                elif owner_of_page(stored.key) is None:
                    written[write_key(stored, write)] += 1
        on_progress(shard + 1)
    return KeyCounts(written[True], written[False])


def write_key(stored: StoredKey, write: Callable[[str], Any]) -> bool:
    """Write the line of a key, unless it has a lease; return whether it was written."""
    if not stored.has_lease:
        write(format_line(stored.key, stored.value, stored.ttl) + "\n")
    return not stored.has_lease


def format_line(key: str, value: Value, ttl: float | None) -> str:
    """Return the line of a key; ``import_formats.parse_line`` reads it."""
    content = {"value_base64": base64.b64encode(value).decode()} if isinstance(value, bytes) else {"value": value}
    return json.dumps({"key": key, **content} | ({} if ttl is None else {"ttl": ttl}), ensure_ascii=False)


def to_seconds(remaining_ms: int | None) -> float | None:
    """Return a time to live that a put accepts, also of a key that is due; None: the key does not expire."""
    return None if remaining_ms is None else max(remaining_ms, 1) / 1000


async def scan_shard(clerk: Clerk, shard: int, timeout: float) -> AsyncIterator[StoredKey]:
    """Yield the keys of one shard in order."""
    after: str | None = None
    while True:
        chunk = await clerk.scan(shard, after, ROWS_CHUNK_BYTES, timeout=timeout)
        for key, value in zip(chunk.keys, chunk.values, strict=True):
            remaining_ms, lease = chunk.ends.get(key, (None, 0))
            yield StoredKey(key, value, to_seconds(remaining_ms), lease != 0)
        if chunk.last or not chunk.keys:
            return
        after = chunk.keys[-1]
