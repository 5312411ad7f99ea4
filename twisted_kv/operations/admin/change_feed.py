"""Follows the journals of all shards, and divides their changes into consistent parts (docs/internals/archive.md).

A stamp is *sealed* once every shard has reported that no later entry can have it. The changes up to a sealed stamp are
whole transactions, and include their causes.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from operator import attrgetter, itemgetter
from random import Random
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.client.routing.cluster_vote import query_newest
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.constants import MIB
from twisted_kv.common.scheduling.tasks import Occurrence, RunningTasks, Timer
from twisted_kv.errors import BadRequest, KVError, Reason, reason_in
from twisted_kv.interfaces import INetwork
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.journal_commands import (
    JOURNAL_REQUESTS,
    AdvanceJournals,
    JournalPage,
    JournalRequest,
    ShardJournal,
)
from twisted_kv.state_machine.keys.creation_order import keys_that_offer_jobs
from twisted_kv.state_machine.keys.records import numbers_of, value_in
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.protocol import ADM_JOURNAL

REQUEST_SECONDS: Final = 10.0
PAGE_BYTES: Final = 1 * MIB
CLOSE_SECONDS: Final = 1.0
_BY_STAMP: Final = attrgetter("stamp")
_BY_GID: Final = attrgetter("gid", "joined")


class KeyChange(msgspec.Struct, array_like=True, gc=False):
    """The change of one key. This is also a stored format, to which fields may only be appended.

    Attributes:
        time: the Unix time at which it was applied, or the latest possible one if ``earliest`` is set.
        user: "" in a cluster without users, and None for an expiry or an eviction.
        transaction: identifies a cross-shard transaction in all its shards. It is empty for other changes.
        revision: the shard's revision after the change, which is also the key's unless it was deleted.
        new, old: the values, or None if the key is absent or has a lease.
        ttl, old_ttl: the seconds from ``time`` until each value expires, or None if it never does.
        keeps_ttl: whether the key has kept its expiry. Like ``old_ttl``, ``ttl`` may then be up to a minute too long.
        created: the revision that created the key if it offers a job, since that orders the jobs, and otherwise 0.
        earliest: its earliest possible time, if its leader was replaced or its shard moved before it was read.
    """

    stamp: int
    time: float
    user: str | None
    transaction: tuple[int, ...]
    shard: int
    revision: int
    key: str
    new: Value | None
    old: Value | None
    ttl: float | None = None
    old_ttl: float | None = None
    keeps_ttl: bool = False
    created: int = 0
    earliest: float | None = None

    @property
    def unit(self) -> tuple[int, ...]:
        """An ID that exactly the changes of the same write or transaction share."""
        return self.transaction or (self.shard, self.revision)


class SealedChanges(NamedTuple):
    """All changes up to ``stamp`` that were not taken before. The changes of each key are in order.

    Attributes:
        positions: the journal entries that are no longer needed once these changes are stored.
        caches: the quotas under which the changes of caches were left out. Each item is a complete list.
    """

    stamp: int
    changes: list[KeyChange]
    positions: dict[int, int]
    caches: tuple[tuple[Quota, ...], ...]


@dataclass(slots=True)
class _Journal:
    """What a feed knows about one shard.

    Attributes:
        changes, numbers: the changes that were not taken yet, and the numbers of their first entries.
        first_halves: the old record of a change that has two entries, by the first number, until the second is read.
        readers: the readers that the shard has had in every answer, or None before the first.
        heard_in: the last round in which a group has reported it.
        read_until: the Unix time before which all its changes have been read, or 0.
    """

    is_open: bool = False
    last: int = 0
    floor: int = 0
    changes: list[KeyChange] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)
    first_halves: dict[int, Value | None] = field(default_factory=dict)
    readers: set[str] | None = None
    heard_in: int = -1
    read_until: float = 0.0


class ChangeFeed:
    """One reader of a cluster's journals.

    Args:
        wall: returns the Unix time.

    Attributes:
        reader: its name. Set it after a first ``poll``, which finds the shards and their readers.
        stamp: the highest stamp of any group.
        stored: the highest ``Reader.stored`` of any shard. Changes up to it may be missing.
        any_readers: the readers that any shard has had.
        is_lost: whether a shard no longer has this reader, so that changes are missing.
        is_refused: whether a group is too old to keep journals.
        failure: why the last request has failed, or "" if the last round had no failure.
    """

    def __init__(
        self,
        network: INetwork,
        clock: Any,
        random: Random,
        controllers: Iterable[str],
        wall: Callable[[], float],
        cluster: str = "",
    ) -> None:
        self._network = network
        self._clock = clock
        self._wall = wall
        self._controllers = tuple(controllers)
        self._call_leader = LeaderPool(clock, random, network)
        self._configuration = Configuration()
        self._journals: list[_Journal] = []
        self._requests = RunningTasks()
        self._asked: set[GroupEntry | None] = set()
        self._serving: set[GroupEntry] = set()
        self._ended = Occurrence()
        self._round = 0
        self._acknowledged = SealedChanges(0, [], {}, ())
        self._caches: dict[tuple[Quota, ...], None] = {}
        self.cluster, self.reader, self.failure = cluster, "", ""
        self.stamp = self.stored = 0
        self.any_readers: set[str] = set()
        self.is_lost = self.is_refused = False

    @property
    def readers(self) -> set[str] | None:
        """The readers that every shard has had all the time, or None if some shard has not been reported yet."""
        known = [each.readers for each in self._journals if each.readers is not None]
        return set.intersection(*known) if known and len(known) == len(self._journals) else None

    @property
    def change_count(self) -> int:
        """The number of changes that were read and not taken yet."""
        return sum([len(each.changes) for each in self._journals])

    @property
    def is_open(self) -> bool:
        """Whether every shard has been seen with this reader."""
        return bool(self._journals) and all(each.is_open for each in self._journals)

    @property
    def sealed(self) -> int:
        """The highest stamp whose changes have all been read, or -1."""
        return min([each.floor for each in self._journals], default=0) - 1

    def late_shards(self) -> list[int]:
        """Return the shards that keep the next stamp from being sealed."""
        lowest = self.sealed + 1
        return [shard for shard, each in enumerate(self._journals) if each.floor == lowest]

    async def poll(self, seconds: float, stamp: int | None = None, opens: bool = False, reads: bool = True) -> None:
        """Ask every group that is not still answering an earlier round. Return when all have, or after ``seconds``.

        Args:
            stamp: the stamp to which the groups are raised. With None, nothing is logged or acknowledged.
            opens: whether to add the reader to the shards that lack it.
            reads: whether to fetch changes.
        """
        is_missing = not self._has_heard_all()
        self._round, self.failure = self._round + 1, self.failure if is_missing else ""
        if is_missing:
            self._start(None, self._refresh)
        if not self._journals:
            await self._wait(seconds)
        configuration, advance = self._configuration, None if stamp is None else self._advance_to(stamp, opens)
        # A group that has left serves its shards until they have moved.
        former = [each for each in configuration.former if is_missing or each in self._serving]
        for member in (*configuration.members, *former):
            self._start(member, self._follow, member, advance, reads)
        await self._wait(seconds)

    def take(self, stamp: int) -> SealedChanges:
        """Remove and return the changes up to a sealed stamp."""
        assert stamp <= self.sealed
        taken, positions = list[KeyChange](), {}
        for shard, each in enumerate(self._journals):
            later = [index for index, change in enumerate(each.changes) if change.stamp > stamp]
            taken += [change for change in each.changes if change.stamp <= stamp] if later else each.changes
            each.changes, each.numbers = [each.changes[at] for at in later], [each.numbers[at] for at in later]
            positions[shard] = each.numbers[0] - 1 if later else each.last - (each.last in each.first_halves)
        taken.sort(key=_BY_STAMP)
        # The last quotas may also have hidden changes with later stamps.
        caches, self._caches = (*filter(None, self._caches),), dict.fromkeys([*self._caches][-1:])
        return SealedChanges(stamp, taken, positions, caches)

    def acknowledge(self, stored: SealedChanges) -> None:
        """Let the groups delete these changes and all earlier ones, from the next round on."""
        self._acknowledged = stored._replace(changes=[])

    async def close(self, reader: str) -> None:
        """Stop, and try to remove a reader. A group that does not answer in time removes it by itself, later."""
        self.stop()
        self._round += 1
        for member in sorted(self._serving, key=_BY_GID):
            self._start(member, self._call, member, JournalRequest(member.gid, self.cluster, reader, closes=True))
        try:
            await self._wait(CLOSE_SECONDS)
        finally:
            self.stop()

    def stop(self) -> None:
        """Cancel all requests."""
        self._requests.cancel()

    def _advance_to(self, stamp: int, opens: bool = False) -> AdvanceJournals:
        done = self._acknowledged
        return AdvanceJournals(self.reader, stamp, done.positions, done.stamp, opens, max(0, self.sealed))

    def _has_heard_all(self) -> bool:
        return bool(self._journals) and all(each.heard_in == self._round for each in self._journals)

    def _start(self, member: GroupEntry | None, work: Callable[..., Any], *arguments: Any) -> None:
        """Start a request to a group, or to the controllers, unless one is running."""

        async def run() -> None:
            self._asked.add(member)
            try:
                await work(*arguments)
            except KVError as error:
                if member not in self._configuration.former:
                    self.is_refused = self.is_refused or (member is not None and _is_too_old(error))
                    self.failure = f"{'the controllers' if member is None else f'group {member.gid}'}: {error}"
            finally:
                self._asked.discard(member)
            self._ended.happen()

        if member not in self._asked:
            self._requests.start(run())

    async def _wait(self, seconds: float) -> None:
        """Wait until all requests have ended, or all that concern a shard."""
        timer = Timer(self._clock)
        timer.start(seconds, self._ended.happen)
        try:
            while timer.is_running and self._asked and (self._asked & self._serving or not self._has_heard_all()):
                await self._ended.wait()
        finally:
            timer.stop()

    async def _refresh(self) -> None:
        answer = await query_newest(
            self._network, self._clock, self._call_leader, self._controllers, REQUEST_SECONDS, self.cluster
        )
        self.cluster, self._configuration = answer.cluster, answer.configuration
        self._journals = self._journals or [_Journal() for _ in answer.configuration.shards]

    async def _call(self, member: GroupEntry, request: JournalRequest) -> Any:
        return await self._call_leader(member.endpoints, ADM_JOURNAL, JOURNAL_REQUESTS.encode(request), REQUEST_SECONDS)

    async def _follow(self, member: GroupEntry, advance: AdvanceJournals | None, reads: bool) -> None:
        """Read a group's journals to their ends. If that takes long, later rounds' stamps are sent on the way."""
        # Only a logged command proves that the answers are not from a deposed leader.
        asked_at = 0.0 if advance is None else self._wall()
        while True:
            after = {shard: each.last for shard, each in enumerate(self._journals) if each.last}
            was_open = advance is not None and not advance.opens
            page = await self._call(
                member, JournalRequest(member.gid, self.cluster, self.reader, advance, after, PAGE_BYTES * reads)
            )
            if not isinstance(page, JournalPage):
                return
            self.stamp, offset = max(self.stamp, page.stamp), self._wall() - page.now
            (self._serving.add if page.shards else self._serving.discard)(member)
            self._caches.pop(page.quotas, None)
            self._caches[page.quotas] = None
            for shard, found in page.shards.items():
                self.is_lost = self.is_lost or (was_open and found.reader is None)
                self._add(shard, found, page, offset)
                if found.floor:
                    self._journals[shard].read_until = max(self._journals[shard].read_until, asked_at)
            if not (reads and page.has_more):
                return
            is_behind = advance is not None and (page.stamp < self.stamp or advance.stored < self._acknowledged.stamp)
            advance = self._advance_to(self.stamp) if is_behind else None

    def _add(self, shard: int, found: ShardJournal, page: JournalPage, offset: float) -> None:
        journal = self._journals[shard]
        journal.heard_in = self._round
        self.any_readers.update(found.readers)
        journal.readers = {*found.readers} if journal.readers is None else journal.readers.intersection(found.readers)
        if found.reader is None:
            return
        journal.is_open, self.stored = True, max(self.stored, found.reader.stored)
        entries = found.entries[bisect_right(found.entries, journal.last, key=itemgetter(0)) :]
        jobs = {*keys_that_offer_jobs([entry.key for _, entry in entries])}
        at, time, earliest = -1.0, 0.0, None
        for number, entry in entries:
            origin, new, old = entry.origin, entry.new, entry.old
            if entry.is_first_half:
                journal.first_halves = {number: old}
                continue
            first_number = number
            if journal.first_halves and number - 1 in journal.first_halves:
                first_number, old = number - 1, journal.first_halves.pop(number - 1)
            if origin.at != at:  # the changes of one command share their time
                at, time, earliest = origin.at, round(offset + (origin.at or page.now), 3), None
                if page.exact_since is None or at < page.exact_since:
                    earliest = round(journal.read_until, 3)
                else:
                    _precede(journal.changes, time)
            change = KeyChange(
                origin.stamp,
                time,
                origin.user,
                origin.transaction,
                shard,
                entry.revision,
                entry.key,
                None if new is None else value_in(new),
                None if old is None else value_in(old),
            )
            if entry.ttl_ms or entry.old_ttl_ms:
                change.ttl = abs(entry.ttl_ms) / 1000 if entry.ttl_ms and new is not None else None
                change.old_ttl, change.keeps_ttl = entry.old_ttl_ms / 1000 or None, entry.ttl_ms < 0
            if jobs and new is not None and entry.key in jobs:
                change.created = numbers_of(new)[1]
            change.earliest = earliest
            journal.changes.append(change)
            journal.numbers.append(first_number)
        journal.last, journal.floor = max(journal.last, found.last), max(journal.floor, found.floor)


def _precede(changes: list[KeyChange], time: float) -> None:
    """Limit the uncertain times at the end of a shard's changes to the time of its next change."""
    for change in reversed(changes):
        if change.earliest is None:
            break
        change.time = min(change.time, time)


def _is_too_old(error: KVError) -> bool:
    """Return whether a group has failed a request because it is below JOURNAL_LEVEL, or does not know the verb."""
    return isinstance(error, BadRequest) or reason_in(error.text) is Reason.UNKNOWN_NAME
