"""``twisted-kv restore``: writes the keys of a backup into a running cluster, which may have other groups and shards.

Before the first write, the restore checks the digest of every file and the size of every value, and compares the backup
with the cluster's keys. It then writes only what differs, so running the same command again resumes an interrupted
restore. Keys are deleted only in ``replace`` mode, except for the old pages of a replaced Redis collection.

Timers keep running while a backup is stored: its age is subtracted from each TTL, and a key that has expired is treated
as absent from the backup. Job delays and job IDs are keys with a TTL too.

The cluster keeps its ID, configurations and sessions. Its revisions are raised above any that clients may have received
from another cluster, because clients use revisions as lock tokens.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from math import inf
from operator import call
from typing import Any, Final, Literal, NamedTuple

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.key_calls import for_each_key
from twisted_kv.client.calls.transactions import Delete, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk, record_restored_cluster, reserve_revisions
from twisted_kv.client.coordination.stored_queue import StoredQueue
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.constants import REDIS_PAGE_MARK, REDIS_REGISTER
from twisted_kv.errors import CommandRefused, KVError, NotAuthorized, Unavailable
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.admin import key_pages
from twisted_kv.operations.admin.backup_directory import Archive, DamagedBackup, Manifest
from twisted_kv.operations.admin.cluster_time import Age
from twisted_kv.operations.admin.key_pages import KeyPage, write_page
from twisted_kv.operations.admin.redis_collections import Report, check_collections, refuse
from twisted_kv.operations.admin.restore_comparison import JOB_KEY, Ages, KeySelection, ScannedKeys
from twisted_kv.state_machine.commands import LOGGED_CHARACTERS_MAX, LOGGED_PREFIXES_MAX, RestoreReport
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.keys.creation_order import keys_that_offer_jobs
from twisted_kv.state_machine.keys.job_partitions import LAYOUT_KEY, split_partition_name
from twisted_kv.state_machine.keys.jobs import queue_of
from twisted_kv.state_machine.keys.key_value_hash import hash_item
from twisted_kv.state_machine.keys.topics import TOPICS, is_head
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.redis_values.paged_values import has_pages, owner_of_page
from twisted_kv.state_machine.revisions import RAISE_REVISIONS, RaiseRevisions
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import ADM_REVISIONS

RETRY_SECONDS: Final = 0.2
_STAGES: Final = 3
_NEEDS_ADMINISTRATOR: Final = "only an administrator may restore this backup; nothing was written"
RestoreMode = Literal["empty", "merge", "overwrite", "replace"]
RunRead = Callable[[Callable[[], Any]], Any]
"""Calls a function, and returns its result."""
_STATES: Final = ("waiting", "running", "failed-value")
"""Each job has a key of exactly one of these kinds (state_machine/keys/jobs)."""


@dataclass
class RestoreCounts:
    """Counts keys by what a restore did with them.

    Attributes:
        keys: all keys in the backup.
        written: the keys that this restore wrote.
        replaced: the written keys that already existed with a different value or TTL.
        same: the keys that already matched the backup.
        kept: the keys that differed from the backup and were not written. This includes the pages of Redis collections
            that were kept, and the keys of jobs that have a different state in the cluster.
        deleted: the cluster's keys that are not in the backup, and were deleted.
        others: the cluster's keys that are not in the backup, and were left alone. Leased keys do not count here or in
            ``deleted``, because no backup has them, and each Redis listener has one even in a new cluster.
        of_queues: how many of the ``deleted`` and ``others`` keys belong to queues.
        leased: the lock keys in a format 1 backup. They were left out, and are not counted in ``keys``.
        expired: the keys that were left out because they have expired since the backup. They count in ``keys``.
    """

    keys: int = 0
    written: int = 0
    replaced: int = 0
    same: int = 0
    kept: int = 0
    deleted: int = 0
    others: int = 0
    of_queues: int = 0
    leased: int = 0
    expired: int = 0

    @property
    def needed(self) -> int:
        """The number of keys to write."""
        return self.keys - self.same - self.kept - self.expired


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
    selection: KeySelection | None = None,
    confirm: Callable[[RestoreCounts], None] = lambda _: None,
    age: Age = lambda: 0.0,
    on_checked: Callable[[int], None] = lambda _: None,
) -> RestoreCounts:
    """Write the keys of a backup. Nothing else should write to them meanwhile.

    Args:
        configuration: the cluster's newest configuration.
        mode: how to treat existing keys. "empty" refuses a cluster that has other keys or values. "merge" writes only
            missing keys. "overwrite" also replaces keys that differ, and resets each TTL. "replace"
            also deletes the keys that are not in the backup, and restores the order of jobs.
        timeout: the timeout of each call, in seconds.
        on_progress: called with the number of keys processed.
        before_writes: called immediately before the first write.
        run_read: runs each blocking read of the backup's files. The command line uses it to let Ctrl-C interrupt the
            read.
        report: called for each Redis collection that has missing pages afterwards.
        selection: the keys to restore. Other keys count as absent, both in the backup and in the cluster.
        confirm: called with the counts, except ``written``, after all checks. It can raise to cancel the restore.
        age: returns the backup's age. It is called only if a selected key has a TTL.
        on_checked: called with the number of the backup's keys that were verified and compared.
    Raises:
        CommandRefused: the text says why; nothing was written.
        KVError: the first write that failed; the text says how many keys are written.
    """
    if not any(configuration.shards):
        raise CommandRefused("no group has joined this cluster: join one first; nothing was written")
    selection = selection or KeySelection()
    there = await selection.scan(clerk, configuration, timeout)
    pages = partial(selection.read_pages, archive, cache(age))  # both passes must leave out the same keys
    overwrites = mode in ("overwrite", "replace")
    ages: Ages = None if overwrites else lambda: (0, inf)
    # Jobs are taken in the order in which these keys were created, so all of them are created again.
    offers = keys_that_offer_jobs(there.hashes) if mode == "replace" else []
    for key in offers:
        del there.hashes[key]
    collections = _Collections(there.hashes, keeps_values=mode == "merge")
    jobs = ChangedJobs(() if mode == "replace" else there.hashes)
    done: RestoreCounts = run_read(
        lambda: _count_keys(pages(), there, ages, collections, jobs, configuration.value_bytes_max, on_checked)
    )
    if mode == "empty" and (done.others or done.kept):
        raise CommandRefused(
            f"the cluster holds {done.others} keys that are not in the backup and {done.kept} with another value or "
            "time to live; nothing was written: --merge writes only missing keys, --overwrite also replaces those "
            "that differ, and --replace also deletes the others"
        )
    if overwrites:
        done.kept, done.replaced = 0, done.kept
    done.kept += collections.count_new_pages(collections.kept) + jobs.count_skipped()
    done.expired += collections.count_new_pages(collections.expired)
    added = there.added_keys() if mode == "replace" else []
    done.deleted, done.others = len(added), done.others - len(added)
    confirm(done)
    await before_writes()
    log = partial(_log_restore, clerk, archive.manifest, selection.prefixes, timeout)
    await log("started", done.needed, done.deleted)
    try:
        # No worker may find a job without its value.
        for keys in filter(None, (offers, added)):
            await clerk.delete_many(keys, timeout=timeout)
    except KVError as error:
        raise type(error)(f"some keys may be deleted: run the same command again to continue ({error.text})") from None

    def is_needed(key: str, page: KeyPage) -> bool:
        if key not in there.hashes:
            return not (collections.is_skipped(key) or jobs.is_skipped(key))
        return overwrites and not (there.is_same(key, page, ages) or collections.is_skipped(key))

    needs = is_needed if there.hashes or collections.expired else None
    writer = _KeyWriter(clerk, pages, needs, done, timeout, on_progress, age)
    await writer.run(run_read)
    unused_pages = await check_collections(clerk, collections.former_pages(), timeout, report)
    for name in jobs.partitioned_queues:  # the backup and the cluster may have had different partition counts
        await StoredQueue(clerk, name).repair_layout()
    done.others -= 0 if mode == "replace" else unused_pages
    await log("finished", done.written, done.deleted)
    return done


async def _log_restore(
    clerk: Clerk,
    manifest: Manifest,
    prefixes: Sequence[str],
    timeout: float,
    stage: Literal["started", "finished"],
    written: int,
    deleted: int,
) -> None:
    """Ask a server to log the restore. Errors are ignored, because a missing log line should not fail a restore."""
    if len(prefixes) > LOGGED_PREFIXES_MAX:
        prefixes = [common_prefix(min(prefixes), max(prefixes) + "\0")]
    backup, *shown = [text[:LOGGED_CHARACTERS_MAX] for text in (manifest.begun, *prefixes)]
    report = RestoreReport(stage, backup, tuple(shown), written, deleted)
    with suppress(KVError):
        await clerk.router.report_restore(report, timeout)


class _Collections:
    """Decides for each Redis collection as a whole whether it is written, kept or replaced.

    Args:
        there: the hash of each of the cluster's values, by key.
        keeps_values: whether a key with another value is kept.

    Attributes:
        kept, expired: the collections that are not written, because the cluster's version is kept, and because they
            have expired. The pages of an expired one could otherwise overwrite pages of a newer one.
    """

    def __init__(self, there: dict[str, int], keeps_values: bool) -> None:
        self._there = there
        self._keeps_values = keeps_values
        self._written: list[str] = []
        self.kept, self.expired = set[str](), set[str]()
        self._new_pages: Counter[str] = Counter()
        # Each collection's pages that only the cluster has, by key.
        self._other_pages: dict[str, set[str]] = {}
        for key in there:
            if (owner := owner_of_page(key)) is not None:
                self._other_pages.setdefault(owner, set()).add(key)

    def note(self, key: str, value: Value) -> None:
        """Record a key of the backup."""
        if (owner := owner_of_page(key)) is not None:
            self._new_pages[owner] += key not in self._there
            self._other_pages.get(owner, set()).discard(key)
        elif key in self._other_pages or has_pages(key, value):
            if self._keeps_values and key in self._there and self._there[key] != hash_item(key, value):
                self.kept.add(key)
            else:
                self._written.append(key)

    def is_skipped(self, key: str) -> bool:
        """Return whether this key is a page of a collection that is not written."""
        return (owner := owner_of_page(key)) in self.kept or owner in self.expired

    def count_new_pages(self, keys: Iterable[str]) -> int:
        """Return the number of pages of these collections that are in the backup but not in the cluster."""
        return sum(self._new_pages[key] for key in keys)

    def former_pages(self) -> dict[str, Collection[str] | None]:
        """Return, for each restored collection, the pages that only the cluster has, for ``check_collections``."""
        return {key: self._other_pages.get(key, ()) for key in self._written}


def _count_keys(
    pages: Iterable[tuple[str, KeyPage]],
    there: ScannedKeys,
    ages: Ages,
    collections: _Collections,
    jobs: ChangedJobs,
    value_bytes_max: int,
    on_progress: Callable[[int], None],
) -> RestoreCounts:
    """Read all files to the end, and return the numbers of keys that are equal or differ."""
    found = RestoreCounts()
    for file, page in pages:
        values = page.values
        found.leased += len(page.leased)
        found.keys += len(values) + len(page.expired)
        found.expired += len(page.expired)
        there.note(page, ages)
        collections.expired.update(key for key, value in page.expired.items() if has_pages(key, value))
        for key in values if page.mentions("redis:") else ():
            collections.note(key, values[key])
        for key in values if there.hashes and page.mentions("queue/{") else ():
            jobs.note(key)
        for key in values if 4 * max(map(len, values.values()), default=0) > value_bytes_max else ():
            if size_of(values[key]) > value_bytes_max:
                raise CommandRefused(
                    f"{file}: the value of {quote(key)} is larger than the {value_bytes_max} bytes that this cluster "
                    "accepts; nothing was written. Restore into a cluster with a higher --value-bytes-max"
                )
        for key in values.keys() & there.hashes.keys():
            if there.is_same(key, page, ages):
                found.same += 1
            else:
                found.kept += 1
        on_progress(found.keys)
    found.others, found.of_queues = len(there.others), sum(key.startswith("queue/{") for key in there.others)
    return found


def _stage_of(key: str) -> int:
    """Return the stage in which a key is written: 0 for ordinary keys, 1 for Redis pages, and 2 for registry entries.

    The order matters because a Redis listener cleans up leftovers. It deletes pages whose collection key does not
    exist, and registry entries whose pages do not exist.
    """
    return 2 if key.startswith(REDIS_REGISTER) else int(REDIS_PAGE_MARK in key)


class _KeyWriter:
    """Writes the keys while reading the files a second time. ``is_needed`` is None if all keys are needed."""

    def __init__(
        self,
        clerk: Clerk,
        pages: Callable[[], Iterator[tuple[str, KeyPage]]],
        is_needed: Callable[[str, KeyPage], bool] | None,
        done: RestoreCounts,
        timeout: float,
        on_progress: Callable[[int], None],
        age: Age,
    ) -> None:
        self._age = age
        self._clerk = clerk
        self._pages = pages
        self._is_needed = is_needed
        self._counts = done
        self._timeout = timeout
        self._on_progress = on_progress
        self._processed = 0
        self._stages = {0}

    async def run(self, run_read: RunRead) -> None:
        try:
            for stage in range(_STAGES):
                items = self._read(stage)
                while stage in self._stages and (batch := run_read(partial(self._next_batch, items))).values:
                    await self._put(batch)
                    self._on_progress(self._processed)
        except DamagedBackup as damaged:  # all files could be read before
            raise CommandRefused(
                f"{damaged.path} cannot be read again ({damaged.reason}): {self._describe_rest()}"
            ) from None
        self._on_progress(self._processed)

    def _read(self, stage: int) -> Iterator[KeyPage]:
        """Yield the backup's keys that belong to this stage (see ``_stage_of``), and record which stages have keys."""
        for _, page in self._pages():
            if page.mentions("redis:") or stage:
                self._stages.update(map(_stage_of, page.values))
                yield page.only(lambda key: _stage_of(key) == stage)
            else:
                yield page

    def _next_batch(self, pages: Iterator[KeyPage]) -> KeyPage:
        """Read the next batch of keys that have to be written. The batch is empty when none are left."""
        values: dict[str, Value] = {}
        ttls: dict[str, float] = {}
        size = 0
        for page in pages:
            self._processed += len(page.values) + len(page.leased) + len(page.expired)
            needed = page
            if self._is_needed is not None:
                needed = KeyPage({key: value for key, value in page.values.items() if self._is_needed(key, page)})
            values |= needed.values
            ttls |= page.ttls
            size += needed.size
            if len(values) >= self._clerk.router.settings.round_keys or size >= key_pages.ROUND_BYTES:
                break
        return KeyPage(values, ttls)

    async def _put(self, batch: KeyPage) -> None:
        expiring = batch.ttls.keys() & batch.values.keys()
        age = self._age() if expiring else 0
        ttls = {key: max(batch.ttls[key] - age, 0.001) for key in expiring}
        head_keys = [*filter(is_head, batch.values)] if batch.mentions(TOPICS) else []
        try:  # first, because events without their head would be replaced by new ones
            await for_each_key(head_keys, lambda key: self._renew_head(Put(key, batch.values.pop(key), ttls.get(key))))
        except KVError as error:
            raise self._with_progress(error) from None
        failed = await write_page(self._clerk, KeyPage(batch.values, ttls), self._timeout)
        self._counts.written += len(batch.values) - len(failed)
        if failed:
            raise self._with_progress(min(failed.values(), key=lambda error: error.definite))

    def _renew_head(self, put: Put) -> Deferred[None]:
        """Create a topic's head again, which shows readers that the topic was rolled back.

        This is one transaction, because a topic without a head would number the next event 1.
        """

        def count(_: object) -> None:
            self._counts.written += 1

        return self._clerk.transact(then=[Delete(put.key), put], timeout=self._timeout).addCallback(count)

    def _with_progress(self, error: KVError) -> KVError:
        return type(error)(f"{self._describe_rest(error.definite)} ({error.text})")

    def _describe_rest(self, is_definite: bool = True) -> str:
        missing = self._counts.needed - self._counts.written
        rest = f"{missing} are not" if is_definite else f"up to {missing} are not"
        return f"{self._counts.written} keys are written, {rest}: run the same command again to continue"


# ── revisions ──────────────────────────────────────────────────────────────────────────────────────


def following_revision(manifest: Manifest, now: datetime) -> int:
    """Return a revision higher than any that clients can have received since the backup, or 0 if that is unknown.

    The original cluster, and any other cluster restored from this backup, may have kept increasing its revisions. No
    cluster changes a shard once per microsecond, so adding the backup's age in microseconds is enough.
    """
    taken = [datetime.fromisoformat(manifest.begun), datetime.fromtimestamp(manifest.ttl_from or now.timestamp(), UTC)]
    since = max(timedelta(0), now - min(taken))
    return manifest.revision and manifest.revision + since // timedelta(microseconds=1)


async def announce_revision(admin: ControllerClerk, revision: int, timeout: float) -> None:
    """Record a revision in the controllers, so that it survives the loss of any group.

    Call this before ``raise_revisions``.
    """
    try:
        await reserve_revisions(admin, revision, timeout)
    except NotAuthorized:
        raise NotAuthorized(_NEEDS_ADMINISTRATOR) from None


async def raise_revisions(clerk: Clerk, clock: IReactorTime, network: INetwork, revision: int, timeout: float) -> None:
    """Raise the revision of every shard to at least ``revision``.

    Raises:
        KVError: some shards may still have lower revisions.
    """
    call_leader = LeaderPool(clock, clerk.router.random, network)
    deadline = clock.seconds() + timeout
    raised: set[int] = set()
    failure = Unavailable("no group serves some of the shards")
    while True:
        configuration = await clerk.configuration(timeout=timeout)
        body = RAISE_REVISIONS.encode(RaiseRevisions(revision, clerk.cluster))
        for member in [each for each in configuration.members if each.gid in configuration.shards]:
            try:
                raised.update((await call_leader(member.endpoints, ADM_REVISIONS, body, timeout)).value)
            except NotAuthorized:
                raise NotAuthorized(_NEEDS_ADMINISTRATOR) from None
            except Unavailable as error:
                failure = Unavailable(f"group {member.gid} cannot raise its revisions: {error.text}")
        if all(shard in raised for shard, gid in enumerate(configuration.shards) if gid):
            return
        if clock.seconds() >= deadline:
            raise failure
        await deferLater(clock, RETRY_SECONDS)


async def record_restore(admin: ControllerClerk, origin: str, timeout: float, warn: Callable[[str], None]) -> None:
    """Let running Clerks of the backed-up cluster continue with this one. Warn if that is not possible."""
    try:
        await record_restored_cluster(admin, origin, timeout)
    except KVError as error:
        warn(
            f"the keys are restored, but the controllers have not stored where they came from ({error.text}): "
            "restart the programs that still use the former cluster"
        )


async def wait_for_a_group(clerk: Clerk, clock: IReactorTime, timeout: float) -> Configuration:
    """Wait until a group has joined, and return the configuration. After the timeout, return the latest one anyway.

    A new kv-node needs a moment to join its own group.
    """
    deadline = clock.seconds() + timeout
    while True:
        configuration: Configuration = await clerk.configuration(timeout=timeout)
        if any(configuration.shards) or clock.seconds() >= deadline:
            return configuration
        await deferLater(clock, RETRY_SECONDS)


class ChangedJobs:
    """Finds the jobs whose state in the cluster differs from their state in the backup, so that a restore skips them.

    Without ``--replace``, a restore deletes no keys. Writing such a job's keys could therefore leave the job in two
    states at once, such as waiting and failed.

    Args:
        there: the keys of the cluster.

    Attributes:
        partitioned_queues: the queues that have partitions in the backup.
    """

    def __init__(self, there: Collection[str]) -> None:
        self.partitioned_queues: set[str] = set()
        self._there = there
        matches = [found for key in there if (found := JOB_KEY.match(key)) and found[2] in _STATES]
        # For each job in the cluster, the number of its keys that only the backup has.
        self._missing = Counter({(found[1], found[3]): 0 for found in matches})
        self._changed: set[tuple[str, str]] = set()

    def note(self, key: str) -> None:
        """Record a key of the backup."""
        if key.endswith(f"}}/{LAYOUT_KEY}") and (name := queue_of(key)[0]):
            self.partitioned_queues.add(split_partition_name(name)[0])
        if key not in self._there and (found := JOB_KEY.match(key)) and (job := (found[1], found[3])) in self._missing:
            self._missing[job] += 1
            if found[2] in _STATES:
                self._changed.add(job)

    def is_skipped(self, key: str) -> bool:
        """Return whether a key belongs to a job whose state has changed since the backup."""
        found = JOB_KEY.match(key) if self._changed else None
        return found is not None and (found[1], found[3]) in self._changed

    def count_skipped(self) -> int:
        """Return the number of keys of skipped jobs that are in the backup but not in the cluster."""
        return sum(self._missing[job] for job in self._changed)


class RestoredUsers(NamedTuple):
    """The names of a backup's users that were written, and of the ones that the cluster already had and kept."""

    written: list[str]
    kept: list[str]


async def restore_users(
    admin: ControllerClerk, users: Sequence[User], replaces: bool, timeout: float, rates: Mapping[str, int] = {}
) -> RestoredUsers:
    """Create the users that the cluster lacks. With ``replaces``, also replace existing users of the same name."""
    table = await admin.users(timeout=timeout)
    present = {} if replaces else table.by_name
    done = RestoredUsers([], [])
    for user in users:
        if user.name not in present:
            await admin.set_user(**msgspec.structs.asdict(user), timeout=timeout)
            if (rate := rates.get(user.name, 0)) != table.rate_of(user.name):
                await admin.edit_user(user.name, rate=rate, timeout=timeout)
        (done.kept if user.name in present else done.written).append(user.name)
    return done


def differing_users(users: Sequence[User], present: Users, rates: Mapping[str, int] = {}) -> list[str]:
    """Return the names of the users that are missing from ``present``, or have different settings or passwords."""
    return [
        user.name
        for user in users
        if (present.by_name.get(user.name), present.rate_of(user.name)) != (user, rates.get(user.name, 0))
    ]
