"""Compares a backup's keys with a cluster's keys, for ``restore`` and for ``restore --check``."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import product
from typing import Final

from twisted_kv.client.calls.bulk import read_many
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import REDIS_LISTENERS, REDIS_PREFIXES, REDIS_REGISTER
from twisted_kv.common.entry import Entry
from twisted_kv.operations.admin.backup_directory import Archive
from twisted_kv.operations.admin.cluster_time import SKEW_SECONDS_MAX, Age
from twisted_kv.operations.admin.key_pages import KeyPage, scan_pages
from twisted_kv.operations.admin.restore_marks import MARK_PREFIX, is_mark
from twisted_kv.state_machine import users
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of
from twisted_kv.state_machine.keys.creation_order import keys_that_offer_jobs
from twisted_kv.state_machine.keys.key_value_hash import hash_item
from twisted_kv.state_machine.redis_values.paged_values import has_pages, owner_of_page

EXAMPLES_MAX: Final = 5
JOB_KEY: Final = re.compile(
    r"(queue/\{[^{}]+\}/)(value|waiting|running|worker|delayed|failed-value|failed/[^/]*)/(.+)", re.DOTALL
)
_OF_LISTENERS: Final = (REDIS_REGISTER, REDIS_LISTENERS)
"""The Redis listeners keep their own metadata in these keys."""

Ages = Callable[[], tuple[float, float]] | None
"""Returns the range of seconds by which a TTL in the cluster is expected to be shorter than in the backup.

With None, a key that has a TTL never counts as the same.
"""


class KeySelection:
    """The keys with any of the given prefixes, or all keys if there are none. Restore marks are never selected.

    Attributes:
        prefixes: the given prefixes, without any that start with another one. The prefix "" selects all keys.
        in_backup, in_cluster: the given prefixes that matched a key in the backup, and in the cluster.
        has_jobs: whether the selected keys that were read from the backup include a job.
    """

    def __init__(self, prefixes: Iterable[str] = ()) -> None:
        self._given = {*prefixes} or {""}
        self.prefixes = tuple(users.prefixes(self._given))
        self.in_backup, self.in_cluster = set[str](), set[str]()
        self.has_jobs = False
        # A Redis collection also has an entry in a registry.
        registers = [
            REDIS_REGISTER + prefix
            for prefix in self.prefixes
            if any(own.startswith(prefix) or prefix.startswith(own) for own in REDIS_PREFIXES)
        ]
        self._starts = tuple(users.prefixes([*self.prefixes, *registers]))

    @property
    def is_all(self) -> bool:
        """Whether all keys are selected."""
        return self.prefixes == ("",)

    def read_pages(self, archive: Archive, age: Age) -> Iterator[tuple[str, KeyPage]]:
        """Yield a backup's selected keys, each page with its file name. Expired keys are set aside."""
        for file, page in archive.read_all_pages():
            page = self._select(page, self.in_backup).without_expired(age)
            self.has_jobs |= bool(keys_that_offer_jobs(page.values))
            yield file, page

    async def scan(self, clerk: Clerk, configuration: Configuration, timeout: float) -> ScannedKeys:
        """Return a cluster's selected keys."""
        there = ScannedKeys()
        for (shard, holder), start in product(enumerate(configuration.holders), self._starts):
            is_elsewhere = has_whole_tag(start) and shard_of(start, len(configuration.holders)) != shard
            if holder is not None and not is_elsewhere:
                async for page in scan_pages(clerk, shard, timeout, start):
                    there.add(self._select(page, self.in_cluster))
        return there

    def _select(self, page: KeyPage, seen: set[str]) -> KeyPage:
        if not self.is_all or page.mentions(MARK_PREFIX):
            page = page.only(lambda key: key.startswith(self._starts) and not is_mark(key))
        seen.update(prefix for prefix in self._given - seen if any(key.startswith(prefix) for key in page.values))
        return page


class ScannedKeys:
    """The selected keys that a cluster currently has, for comparison with a backup.

    Attributes:
        hashes: maps each key to the hash of the key and its value.
        others: the cluster's keys that have not been found in the backup so far. Leased keys are excluded, because no
            backup has them, except for the keys that record which worker has a job.
    """

    def __init__(self) -> None:
        self.hashes: dict[str, int] = {}
        self.others: set[str] = set()
        self._ttls: dict[str, float] = {}
        self._leased: set[str] = set()

    def add(self, page: KeyPage) -> None:
        """Add keys of the cluster."""
        self.hashes |= {key: hash_item(key, value) for key, value in {**page.values, **page.leased}.items()}
        self.others.update(page.values, filter(JOB_KEY.match, page.leased))
        self._ttls |= page.ttls
        self._leased.update(page.leased)

    def note(self, page: KeyPage, ages: Ages) -> None:
        """Record that these keys are in the backup, by removing them from ``others``.

        An expired key is not in the backup, unless the cluster has the same key and is about to delete it.
        """
        self.others.difference_update(page.values, [key for key in page.expired if self.is_same(key, page, ages)])

    def added_keys(self) -> list[str]:
        """Return the keys that only the cluster has, sorted, and without the Redis listeners' own metadata."""
        return sorted([key for key in self.others if not key.startswith(_OF_LISTENERS)])

    def is_same(self, key: str, page: KeyPage, ages: Ages) -> bool:
        """Return whether the cluster has a key of a backup page, with the same value and expiry time."""
        value = page.values[key] if key in page.values else page.expired[key]
        if key in self._leased or self.hashes.get(key) != hash_item(key, value):
            return False
        ttl, left = page.ttls.get(key), self._ttls.get(key)
        if ttl is None or left is None:
            return ttl == left
        if ages is None:
            return False
        youngest, oldest = ages()
        return ttl - oldest - _error_of(ttl) <= left <= min(ttl + 0.001, ttl - youngest + _error_of(ttl))


def _error_of(ttl: float) -> float:
    """Return how far off a TTL can be. It includes time that the leader has not logged (replica/tasks/expiry_clock)."""
    return min(60, ttl / 8) + SKEW_SECONDS_MAX


@dataclass
class CheckCounts:
    """The number of a backup's keys in each state in the cluster.

    Attributes:
        expired: keys whose TTL has passed since the backup, and the pages of such Redis collections.
        different: keys that differ in their value, their TTL, or their position among the waiting jobs.
        added: keys of the cluster that ``--replace`` would delete, if they are looked for.
        examples: some of the ``missing``, ``different`` or ``added`` keys.
    """

    keys: int = 0
    same: int = 0
    expired: int = 0
    missing: int = 0
    different: int = 0
    added: int = 0
    examples: list[str] = field(default_factory=list)


async def check_restore(
    clerk: Clerk,
    archive: Archive,
    selection: KeySelection,
    age: Age,
    timeout: float,
    on_progress: Callable[[int], None],
    finds_added: bool = False,
) -> CheckCounts:
    """Compare some keys of a backup with the cluster. Raises CommandRefused."""
    counts, began = CheckCounts(), clerk.router.clock.seconds()
    there = await selection.scan(clerk, await clerk.configuration(timeout=timeout), timeout)
    scanned = clerk.router.clock.seconds()

    def ages() -> tuple[float, float]:
        origin = clerk.router.clock.seconds() - age()
        return began - origin, scanned - origin

    def is_expired(key: str, page: KeyPage) -> bool:
        return key not in there.hashes and key in page.ttls and page.ttls[key] - _error_of(page.ttls[key]) <= age()

    expired_collections, missing_pages = set[str](), Counter[str]()
    newest_jobs: dict[str, tuple[int, str]] = {}
    for _, page in selection.read_pages(archive, age):
        there.note(page, ages)
        keys = [key for key in page.values if not key.startswith(_OF_LISTENERS)]
        unequal = [key for key in keys if not there.is_same(key, page, ages)]
        if archive.manifest.has_order_of_jobs:
            unequal = sorted({*unequal, *await _find_early_jobs(clerk, keys, newest_jobs, timeout)})
        expired = {key: page.values[key] for key in unequal if is_expired(key, page)} | dict(page.expired)
        expired_collections.update(key for key, value in expired.items() if has_pages(key, value))
        pages = {key: owner for key in unequal if key not in there.hashes and (owner := owner_of_page(key))}
        missing_pages.update(owner for key, owner in pages.items() if key not in expired)
        wrong = [key for key in unequal if key not in expired and key not in pages]
        counts.keys += len(keys) + len(page.expired)
        counts.same += len(keys) - len(unequal)
        counts.expired += len(expired)
        counts.different += sum(key in there.hashes for key in wrong)
        counts.missing += sum(key not in there.hashes for key in wrong)
        counts.examples = (counts.examples + wrong)[:EXAMPLES_MAX]
        on_progress(counts.keys)
    damaged = sorted(missing_pages.keys() - expired_collections)
    counts.missing += sum(missing_pages[key] for key in damaged)
    counts.expired += sum(missing_pages[key] for key in expired_collections)
    added = there.added_keys() if finds_added else []
    counts.added, counts.examples = len(added), (counts.examples + damaged + added)[:EXAMPLES_MAX]
    return counts


async def _find_early_jobs(
    clerk: Clerk, keys: list[str], last: dict[str, tuple[int, str]], timeout: float
) -> list[str]:
    """Return the keys of waiting jobs that are out of order in the cluster.

    A job is out of order if a worker would get it before the job that precedes it in the backup.

    Args:
        last: maps each queue's prefix to the creation revision and key of the last job examined. It is updated.
    """
    jobs = [job for key in keys_that_offer_jobs(keys) if (job := JOB_KEY.match(key)) and job[2] == "waiting"]
    found, early = await read_many(clerk.router, [job[0] for job in jobs], timeout, as_entries=True), []
    for key, queue in [(job[0], job[1]) for job in jobs if job[0] in found]:
        place = Entry(*found[key]).created, key
        if place < last.get(queue, place):
            early.append(key)
        last[queue] = place
    return early
