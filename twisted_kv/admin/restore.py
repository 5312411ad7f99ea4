"""``twisted-kv restore``: writes the keys of a backup into a running cluster, which may have other groups and shards.

Before the first write, the digest of every file, the size of every value and the keys of the cluster are checked. No
key is deleted, except for the pages of a collection of Redis that is replaced. Keys that already have the value of the
backup are not written again, so after an interruption the same command continues. The cluster keeps its id,
configurations and sessions. Its revisions continue above those that clients may have got from another cluster, as
tokens of locks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from operator import call
from random import Random
from typing import Any, Final, Literal

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.admin.backup_directory import Archive, DamagedBackup, Manifest
from twisted_kv.admin.import_export import BYTES_IN_FLIGHT_MAX, PUTS_IN_FLIGHT_MAX, scan_shard
from twisted_kv.admin.import_formats import StoredKey
from twisted_kv.admin.redis_collections import Report, check_collections, refuse
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.constants import REDIS_PAGE_MARK, REDIS_REGISTER, UNKNOWN_NAME
from twisted_kv.errors import BadRequest, CommandRefused, KVError, Unavailable
from twisted_kv.interfaces import INetwork
from twisted_kv.redis_values.paged_values import has_pages, owner_of_page
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.keys.key_value_hash import hash_item
from twisted_kv.state_machine.revisions import RAISE_REVISIONS, RaiseRevisions
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import OLD_SERVERS
from twisted_kv.transport.protocol import ADM_REVISIONS
from twisted_kv.waiting import wait_for_all

RETRY_SECONDS: Final = 0.2
_STAGES: Final = 3
LEVEL_SECONDS: Final = 3.0
"""New controllers need a moment to raise their feature level."""
RestoreMode = Literal["empty", "merge", "overwrite"]
RunRead = Callable[[Callable[[], Any]], Any]
"""Calls a function, and returns its result."""


@dataclass
class RestoreCounts:
    """Number of keys, by what a restore did with them.

    Attributes:
        keys: all keys of the backup.
        written: written by this restore; ``replaced`` of them had another value.
        same: already had the value of the backup.
        kept: had another value, and kept it; with the pages of such collections.
        others: keys of the cluster that are not in the backup; they were not changed. Keys with a lease do not count,
            because no backup has them, and each listener for Redis keeps one in a new cluster.
        leased: keys of locks in a backup of format 1; they were left out, and are not counted in ``keys``.
    """

    keys: int = 0
    written: int = 0
    replaced: int = 0
    same: int = 0
    kept: int = 0
    others: int = 0
    leased: int = 0


async def restore(
    clerk: Clerk,
    configuration: Configuration,
    archive: Archive,
    mode: RestoreMode,
    timeout: float,
    on_progress: Callable[[int], None],
    before_writes: Callable[[], Awaitable[None]],
    run_read: RunRead = call,
    report: Report = refuse,
) -> RestoreCounts:
    """Write the keys of a backup. Nothing else should write to the cluster meanwhile.

    Args:
        configuration: the newest one of the cluster.
        mode: ``empty``: refuse a cluster with other keys or values; ``merge``: write only missing keys; ``overwrite``:
            also replace values that differ.
        timeout: of each call, in seconds.
        on_progress: called with the number of keys processed.
        before_writes: called when all checks are done.
        run_read: runs each read of the files, which blocks. A command line lets Ctrl-C interrupt it.
        report: called for each collection that is not whole afterwards.
    Raises:
        CommandRefused: the text says why; nothing was written.
        KVError: the first put that failed; the text says how many keys are written.
    """
    if not any(configuration.shards):
        raise CommandRefused("no group has joined this cluster: join one first; nothing was written")
    there, leased = await _hash_values(clerk, configuration, timeout)
    collections = _Collections(there, keeps_values=mode == "merge")
    done: RestoreCounts = run_read(
        lambda: _count_keys(archive, there, leased, collections, configuration.value_bytes_max)
    )
    if mode == "empty" and (done.others or done.kept):
        raise CommandRefused(
            f"the cluster holds {done.others} keys that are not in the backup and {done.kept} with another value; "
            "nothing was written: --merge writes only missing keys, --overwrite also replaces values that differ"
        )
    if mode == "overwrite":
        done.kept, done.replaced = 0, done.kept
    done.kept += collections.count_skipped_pages()
    await before_writes()
    await _KeyWriter(clerk, archive, there, collections, mode, done, timeout, on_progress).run(run_read)
    done.others -= await check_collections(clerk, collections.former_pages(), timeout, report)
    return done


async def _hash_values(clerk: Clerk, configuration: Configuration, timeout: float) -> tuple[dict[str, int], set[str]]:
    """Return key → hash of its value, of all keys of the cluster; and the keys that have a lease."""
    there: dict[str, int] = {}
    leased: set[str] = set()
    for shard, holder in enumerate(configuration.holders):
        if holder is not None:
            async for stored in scan_shard(clerk, shard, timeout):
                there[stored.key] = hash_item(stored.key, stored.value)
                if stored.has_lease:
                    leased.add(stored.key)
    return there, leased


class _Collections:
    """Decides for each collection of Redis as a whole whether it is written, kept or replaced.

    Args:
        there: as of ``_hash_values``.
        keeps_values: whether a key with another value is kept.
    """

    def __init__(self, there: dict[str, int], keeps_values: bool) -> None:
        self._there = there
        self._keeps_values = keeps_values
        self._written: list[str] = []
        self._kept: set[str] = set()
        self._new_pages: Counter[str] = Counter()
        # Key → its pages that only the cluster has.
        self._other_pages: dict[str, set[str]] = {}
        for key in there:
            if (owner := owner_of_page(key)) is not None:
                self._other_pages.setdefault(owner, set()).add(key)

    def note(self, key: str, value: Value) -> None:
        """Take note of a key of the backup."""
        if (owner := owner_of_page(key)) is not None:
            self._new_pages[owner] += key not in self._there
            self._other_pages.get(owner, set()).discard(key)
        elif key in self._other_pages or has_pages(key, value):
            if self._keeps_values and key in self._there and self._there[key] != hash_item(key, value):
                self._kept.add(key)
            else:
                self._written.append(key)

    def is_skipped(self, key: str) -> bool:
        """Return whether this is a page of a key that keeps another value."""
        return owner_of_page(key) in self._kept

    def count_skipped_pages(self) -> int:
        """Return the number of such pages that the cluster does not have."""
        return sum(self._new_pages[key] for key in self._kept)

    def former_pages(self) -> dict[str, Collection[str] | None]:
        """Return the argument of ``check_collections``."""
        return {key: self._other_pages.get(key, ()) for key in self._written}


def _count_keys(
    archive: Archive, there: dict[str, int], leased: set[str], collections: _Collections, value_bytes_max: int
) -> RestoreCounts:
    """Read all files to the end, and return the numbers of keys that are equal or differ."""
    found = RestoreCounts(others=len(there) - len(leased))
    for facts in archive.manifest.shards:
        for line, (key, value, _, has_lease) in enumerate(archive.read_shard(facts), 1):
            if has_lease:
                found.leased += 1
                continue
            found.keys += 1
            collections.note(key, value)
            if len(value) > value_bytes_max or (isinstance(value, str) and len(value.encode()) > value_bytes_max):
                raise CommandRefused(
                    f"{facts.file}, line {line}: a value is larger than the {value_bytes_max} bytes "
                    "that this cluster accepts; nothing was written. Restore into a cluster with a higher "
                    "--value-bytes-max"
                )
            if key in there:
                found.others -= key not in leased
                if there[key] == hash_item(key, value):
                    found.same += 1
                else:
                    found.kept += 1
    return found


def _stage_of(key: str) -> int:
    """Return when a key is written.

    A listener for Redis deletes the pages of a collection if it finds them before their key, and the entry in its
    register if it finds that before the pages. So the keys come first, then the pages, then the register.
    """
    return 2 if key.startswith(REDIS_REGISTER) else int(REDIS_PAGE_MARK in key)


class _KeyWriter:
    """Writes the keys, while it reads the files for the second time."""

    def __init__(
        self,
        clerk: Clerk,
        archive: Archive,
        there: dict[str, int],
        collections: _Collections,
        mode: RestoreMode,
        done: RestoreCounts,
        timeout: float,
        on_progress: Callable[[int], None],
    ) -> None:
        self._clerk = clerk
        self._archive = archive
        self._existing = there
        self._collections = collections
        self._mode = mode
        self._counts = done
        self._timeout = timeout
        self._on_progress = on_progress
        self._processed = 0
        self._stages = {0}

    async def run(self, run_read: RunRead) -> None:
        try:
            for stage in range(_STAGES):
                items = self._read(stage)
                while stage in self._stages and (batch := run_read(partial(self._next_batch, items))):
                    await self._put(batch)
                    self._on_progress(self._processed)
        except DamagedBackup as damaged:  # all files could be read before
            raise CommandRefused(
                f"{damaged.path} cannot be read again ({damaged.reason}): {self._describe_rest()}"
            ) from None
        self._on_progress(self._processed)

    def _read(self, stage: int) -> Iterator[StoredKey]:
        """Yield the keys of a stage, and note which other stages have keys."""
        for facts in self._archive.manifest.shards:
            for stored in self._archive.read_shard(facts):
                self._stages.add(own := _stage_of(stored.key))
                if own == stage:
                    yield stored

    def _next_batch(self, items: Iterator[StoredKey]) -> list[StoredKey]:
        """Read the next keys that have to be written; none at the end."""
        batch: list[StoredKey] = []
        size = 0
        for stored in items:
            self._processed += 1
            if not stored.has_lease and self._is_needed(stored.key, stored.value):
                batch.append(stored)
                size += len(stored.key) + len(stored.value)
                if len(batch) >= PUTS_IN_FLIGHT_MAX or size >= BYTES_IN_FLIGHT_MAX:
                    break
        return batch

    def _is_needed(self, key: str, value: Value) -> bool:
        if key not in self._existing:
            return not self._collections.is_skipped(key)
        return self._mode == "overwrite" and self._existing[key] != hash_item(key, value)

    async def _put(self, batch: list[StoredKey]) -> None:
        async def put(stored: StoredKey) -> None:
            await self._clerk.put(stored.key, stored.value, ttl=stored.ttl, timeout=self._timeout)
            self._counts.written += 1

        try:
            await wait_for_all([Deferred.fromCoroutine(put(stored)) for stored in batch])
        except KVError as error:
            raise type(error)(f"{self._describe_rest()} ({error.text})") from None

    def _describe_rest(self) -> str:
        missing = self._counts.keys - self._counts.same - self._counts.kept - self._counts.written
        return f"{self._counts.written} keys are written, {missing} are not: run the same command again to continue"


# ── revisions ──────────────────────────────────────────────────────────────────────────────────────


def following_revision(manifest: Manifest, now: datetime) -> int:
    """Return a revision above all that clients can have got since the backup, 0 if it has none.

    The lost cluster, and others that were restored from the same backup, went on counting. None of them makes a change
    of a shard in each microsecond.
    """
    since = max(timedelta(0), now - datetime.fromisoformat(manifest.begun))
    return manifest.revision and manifest.revision + since // timedelta(microseconds=1)


async def raise_revisions(
    clerk: Clerk, clock: IReactorTime, network: INetwork, revision: int, timeout: float, warn: Callable[[str], None]
) -> None:
    """Continue the revisions of all shards from this number, where they are lower.

    A group of an older version cannot do that, which is reported to ``warn``.

    Raises:
        KVError: those of some shards may be lower.
    """
    call_leader = LeaderPool(clock, Random(), network)
    deadline = clock.seconds() + timeout
    raised: set[int] = set()
    failure = Unavailable("no group serves some of the shards")
    while True:
        configuration = await clerk.configuration(timeout=timeout)
        body = RAISE_REVISIONS.encode(RaiseRevisions(revision, clerk.cluster))
        for member in [each for each in configuration.members if each.gid in configuration.shards]:
            try:
                raised.update((await call_leader(member.endpoints, ADM_REVISIONS, body, timeout)).value)
            except Unavailable as error:
                if UNKNOWN_NAME in error.text:
                    warn(f"group {member.gid} runs an older version, in which the tokens of locks can go back")
                    raised.update(shard for shard, gid in enumerate(configuration.shards) if gid == member.gid)
                    continue
                failure = Unavailable(f"group {member.gid} cannot raise its revisions: {error.text}")
        if all(shard in raised for shard, gid in enumerate(configuration.shards) if gid):
            return
        if clock.seconds() >= deadline:
            raise failure
        await deferLater(clock, RETRY_SECONDS)


async def record_restore(
    admin: ControllerClerk, clock: IReactorTime, origin: str, timeout: float, warn: Callable[[str], None]
) -> None:
    """Let running Clerks of the cluster of the backup continue with this one; warn if that is not possible."""
    deadline = clock.seconds() + min(timeout, LEVEL_SECONDS)
    while True:
        try:
            await admin._record_restore(origin, timeout)
            return
        except KVError as error:
            if error.text != OLD_SERVERS or clock.seconds() >= deadline:
                reason = "they run an older version" if isinstance(error, BadRequest) else error.text
                warn(
                    f"the keys are restored, but the controllers have not stored where they came from ({reason}): "
                    "restart the programs that still use the former cluster"
                )
                return
        await deferLater(clock, RETRY_SECONDS)


async def wait_for_a_group(clerk: Clerk, clock: IReactorTime, timeout: float) -> Configuration:
    """Return the first configuration with a group, or the last one within the timeout: a new kv-node joins its own."""
    deadline = clock.seconds() + timeout
    while True:
        configuration: Configuration = await clerk.configuration(timeout=timeout)
        if any(configuration.shards) or clock.seconds() >= deadline:
            return configuration
        await deferLater(clock, RETRY_SECONDS)
