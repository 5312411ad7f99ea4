"""``twisted-kv backup``: writes every shard of a running cluster to a directory.

Each group returns a snapshot of its state as of one log index. The snapshots are taken so that each transaction is
either in all of them or in none (``backup_snapshots``). They are then brought forward to the same stamp
(``backup_tail``). That is impossible while a group runs version 0.5, or while a shard is stuck between two groups.

A moving shard can appear in several snapshots. The backup keeps the copy that contains every write acknowledged before
the backup began (``backup_sources``). If no snapshot has a complete copy of some shard, all groups are read again. Each
group also stores the user table, and the backup keeps the newest version.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from random import Random
from typing import Any, Final

import msgspec
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.routing.cluster_vote import query_newest
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import CommandRefused, Unavailable
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.admin.backup_directory import (
    Archive,
    ArchiveWriter,
    DamagedBackup,
    Manifest,
    ShardEntry,
    ShardFile,
    make_manifest,
)
from twisted_kv.operations.admin.backup_snapshots import (
    RETRY_SECONDS,
    SNAPSHOT_SECONDS,
    GroupSnapshots,
    GroupUnreadable,
    ask_server,
)
from twisted_kv.operations.admin.backup_sources import (
    FoundCopy,
    is_complete,
    parse_copy,
    select_copies,
)
from twisted_kv.operations.admin.backup_tail import Tail, TailReader
from twisted_kv.operations.admin.change_feed import ChangeFeed, KeyChange
from twisted_kv.operations.admin.key_pages import Progress
from twisted_kv.operations.admin.restore_marks import find_unfinished_restore
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, is_other_cluster
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE
from twisted_kv.state_machine.rows import MACHINE_SHARD, RowKey, batches_of
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.peer_messages import ROWS_REQUEST, RowsRequest
from twisted_kv.transport.protocol import ADM_ROWS, Cut, CutRows

_KEY, _COPY, _CONFIGURATION, _USERS = "key", "copy", "configuration", "users"
CHUNK_BYTES: Final = 2 * ROWS_CHUNK_BYTES
OPEN_SECONDS: Final = 2.0
"""How long the first attempt waits for the journals. If a group is down, the snapshots will say so."""


@dataclass
class _GroupSnapshot:
    """The snapshot of one group.

    Attributes:
        number: the snapshot's position among the snapshots that were taken together.
        files: the file written for each complete copy of a wanted shard, keyed by (shard, configuration number).
        tail: the changes that replace keys of the copy that is being read.
    """

    number: int
    gid: int
    index: int
    term: int
    copies: list[FoundCopy] = field(default_factory=list)
    files: dict[tuple[int, int], ShardFile] = field(default_factory=dict)
    tail: dict[str, KeyChange] = field(default_factory=dict)


class Backup:
    """One backup that is being taken.

    Args:
        controllers: client endpoints.
        archive: an empty archive.
        seconds: the timeout of each call, and how long to retry after a failure.
        on_progress: called with the number of keys read from the servers.
        is_scheduled: whether this is a scheduled backup. It then fails if the store has an unfinished restore, because
            it would otherwise be chosen as the newest backup.
        cluster_time: returns the Unix time from which a restore counts the backup's age, or None if it is unknown. By
            default, it counts from the manifest's ``begun``.

    Attributes:
        unfinished_restore: the message about an unfinished restore, or "" if there is none.
    """

    def __init__(
        self,
        network: INetwork,
        clock: Any,
        random: Random,
        controllers: Sequence[str],
        archive: ArchiveWriter,
        seconds: float,
        on_progress: Progress,
        is_scheduled: bool = False,
        cluster_time: Callable[[], float | None] | None = None,
        snapshot_seconds_max: float = SNAPSHOT_SECONDS,
    ) -> None:
        self._snapshot_seconds_max = snapshot_seconds_max
        self._network = network
        self._clock = clock
        self._random = random
        self._call_leader = LeaderPool(clock, random, network)
        self._controllers = controllers
        self._archive = archive
        self._seconds = seconds
        self._on_progress = on_progress
        self._is_scheduled = is_scheduled
        self._cluster_time = cluster_time
        self._taken_at: float | None = None
        self._tail: Tail | None = None
        self._tail_time: float | None = None
        self._cluster = self.unfinished_restore = ""
        self._finished: dict[int, ShardEntry] = {}
        self._users = Users()
        self._keys_read = self._shards_read = 0

    async def take(self, now: Callable[[], str]) -> Manifest:
        """Take the backup. If it fails, its files are deleted.

        Args:
            now: returns the time of day for the manifest.
        Raises:
            Refusal, NotAuthorized, Unavailable: the text says why.
        """
        try:
            return await self._take(now)
        except BaseException:
            self._archive.discard()
            raise

    async def _take(self, now: Callable[[], str]) -> Manifest:
        begun = now()
        first = await self._query_configuration()
        self._cluster, configuration = first.cluster, first.configuration
        # A shard that has never had an owner is empty. If it gets one later, it was still empty at the start.
        wanted = {shard for shard, holder in enumerate(configuration.holders) if holder is not None}
        await self._read_until_complete(wanted, first)
        plain: dict[str, Any] = {
            "num": configuration.num,
            "shards": list(configuration.shards),
            "groups": {str(gid): list(endpoints) for gid, endpoints in configuration.groups.items()},
        }
        plain |= self._archive.add_users(self._users)
        if self._cluster_time:
            plain["ttl_from"] = self._taken_at
        if self._tail is not None:
            plain |= {"stamp": self._tail.stamp, "lines": self._tail.lines, "stamp_time": self._tail_time}
        if self.unfinished_restore:
            plain["unfinished_restore"] = True
        manifest = make_manifest(begun, now(), self._cluster, plain, list(self._finished.values()))
        try:
            Archive(self._archive.directory, manifest).read_users()
            await self._run_in_steps(self._archive.read_back())
        except DamagedBackup as damaged:
            raise CommandRefused(
                f"{damaged.path} cannot be read back ({damaged.reason}): the backup failed and was deleted; "
                "check the disk, or use another one"
            ) from None
        self._archive.finish(manifest)
        return manifest

    async def _run_in_steps(self, steps: Iterator[object]) -> None:
        """Run an iterator to its end without blocking the reactor."""
        for _ in steps:
            await deferLater(self._clock, 0)

    async def _read_until_complete(self, wanted: Collection[int], answer: ConfigurationAnswer) -> None:
        """Read all groups, and repeat until one set of snapshots contains every wanted shard.

        Raises:
            Unavailable: some shards were still missing when the time ran out.
        """
        deadline = None
        while complaints := await self._read_groups(wanted, answer.configuration, again=deadline is not None):
            if deadline is None:
                deadline = self._clock.seconds() + self._seconds
            elif self._clock.seconds() >= deadline:
                raise Unavailable("; ".join(complaints))
            await deferLater(self._clock, RETRY_SECONDS)
            answer = await self._query_configuration()

    async def _query_configuration(self) -> ConfigurationAnswer:
        """Return the newest configuration, confirmed by a quorum."""
        return await query_newest(
            self._network, self._clock, self._call_leader, self._controllers, self._seconds, self._cluster
        )

    async def _read_groups(self, wanted: Collection[int], configuration: Configuration, again: bool) -> list[str]:
        """Take and read a snapshot of each group that may have data.

        If the snapshots contain all wanted shards, keep their files and return an empty list. Otherwise, discard all
        files and return messages that explain what is missing.
        """
        snapshotter = GroupSnapshots(
            self._network, self._clock, self._random, self._cluster, self._seconds, self._snapshot_seconds_max
        )
        members = groups_with_data(configuration, include_sources=again)
        for seconds in (min(OPEN_SECONDS, self._seconds), self._seconds):
            cuts, may_get_tail = await self._take_snapshots(snapshotter, members, seconds)
            if not may_get_tail:
                break
        snapshots: list[_GroupSnapshot] = []
        self._keys_read = self._shards_read = 0

        async def read(number: int, member: GroupEntry) -> None:
            endpoint, cut = cuts[member]
            snapshot = _GroupSnapshot(number, member.gid, cut.index, cut.term)
            try:
                await self._read_group(snapshot, endpoint, cut, wanted)
            except GroupUnreadable as failed:
                snapshotter.failures[member] = str(failed)
                snapshot.copies.clear()
            snapshots.append(snapshot)

        await wait_for_all([ensureDeferred(read(number, member)) for number, member in enumerate(cuts)])
        chosen = select_copies([copy for snapshot in snapshots for copy in snapshot.copies], wanted)
        missing = sorted({*wanted} - chosen.keys())
        await self._keep_copies(snapshots, {} if missing else chosen)
        if not missing:
            return []
        needed = groups_with_data(configuration, include_sources=False)
        return [
            f"no complete copy of shards {format_ranges(missing)} was found",
            *[f"group {each.gid}: {reason}" for each, reason in snapshotter.failures.items() if each in needed],
            *[
                f"group {each.gid} (has left: see status if it is needed): {reason}"
                for each, reason in snapshotter.failures.items()
                if each not in needed
            ],
        ]

    async def _take_snapshots(
        self, snapshotter: GroupSnapshots, members: Sequence[GroupEntry], open_seconds: float
    ) -> tuple[dict[GroupEntry, tuple[str, Cut]], bool]:
        """Take the snapshots and read their tail. Return them, and whether only the tail needs another attempt."""
        feed = ChangeFeed(self._network, self._clock, self._random, self._controllers, float, self._cluster)
        reader = TailReader(feed, self._clock, self._random)
        try:
            await reader.begin(open_seconds if members else 0.0)
            cuts = await snapshotter.take(members)
            self._taken_at = self._now()
            stamp = max([cut.stamp for _, cut in cuts.values()], default=None)
            self._tail = None if stamp is None else await reader.end(stamp, self._seconds)
            self._tail_time = self._now()
        except GeneratorExit:
            raise
        except BaseException:
            await reader.close()
            raise
        await reader.close()
        return cuts, bool(cuts) and self._tail is None and not reader.is_refused and not snapshotter.failures

    def _now(self) -> float | None:
        return self._cluster_time() if self._cluster_time else None

    def _changes_after(self, copy: FoundCopy) -> dict[str, KeyChange]:
        """Return the changes of the tail that a copy lacks."""
        changes = {} if self._tail is None else self._tail.changes.get(copy.shard, {})
        return {key: change for key, change in changes.items() if change.revision > copy.revision}

    async def _keep_copies(self, snapshots: Sequence[_GroupSnapshot], chosen: Mapping[int, FoundCopy]) -> None:
        """Keep the files of the chosen copies, and discard all others."""
        by_number = {snapshot.number: snapshot for snapshot in snapshots}
        for shard, copy in chosen.items():
            snapshot = by_number[copy.snapshot]
            part = await self._apply_ends(snapshot.files.pop((shard, copy.num)), shard)
            revision = max([copy.revision, *[change.revision for change in self._changes_after(copy).values()]])
            entry = ShardEntry(shard, snapshot.gid, copy.num, snapshot.index, snapshot.term, revision=revision)
            self._finished[shard] = self._archive.commit_file(part, entry)
        for snapshot in snapshots:
            for part in snapshot.files.values():
                part.discard()

    async def _apply_ends(self, part: ShardFile, shard: int) -> ShardFile:
        """Return a shard file with its expiry records applied, rewriting the file if necessary.

        Leased keys are removed, and the other keys get their TTLs. This needs a second pass, because a server may send
        expiry records after the keys.
        """
        if not part.ends:
            return part
        final = self._archive.create_file(shard, "final")
        await self._run_in_steps(part.copy_to(final))
        final.finish()
        part.discard()
        return final

    # ── one group ──────────────────────────────────────────────────────────────────────────────────

    async def _read_group(self, snapshot: _GroupSnapshot, endpoint: str, cut: Cut, wanted: Collection[int]) -> None:
        """Read the rows of a group as of one index, and write the wanted shards' rows to files.

        Raises:
            GroupUnreadable: the group could not be read to the end.
            CommandRefused: the group belongs to another cluster.
        """
        part: ShardFile | None = None
        read_rows = partial(_read_rows, self._network, self._seconds, endpoint, snapshot.gid, cut)
        reading = ensureDeferred(read_rows(None))
        try:
            while not (answer := await reading).last:
                # The server reads the next rows while these are written.
                reading = ensureDeferred(read_rows(answer.batches[-1].last_key))
                await deferLater(self._clock, 0)
                part = self._write_rows(snapshot, part, answer, wanted)
        finally:
            reading.addErrback(lambda _: None).cancel()
        if (part := self._write_rows(snapshot, part, answer, wanted)) is not None:
            part.finish()

    def _write_rows(
        self, snapshot: _GroupSnapshot, part: ShardFile | None, answer: CutRows, wanted: Collection[int]
    ) -> ShardFile | None:
        """Write a batch of rows to the shard files.

        ``part`` is the file that the previous batch left open, if any. Return the file that this batch leaves open.
        """
        for shard, _, space, rows in answer.batches:
            values: dict[str, Any] = rows
            if snapshot.tail and space in (_KEY, EXPIRY_SPACE):
                for key in values.keys() & snapshot.tail.keys():
                    del values[key]
            if space == _KEY and part is not None:
                self.unfinished_restore = self.unfinished_restore or find_unfinished_restore(values)
                if self.unfinished_restore and self._is_scheduled:
                    raise CommandRefused(self.unfinished_restore)
                self._keys_read += len(values)
                part.add(values, answer.created)
            elif space == EXPIRY_SPACE and part is not None:
                part.ends.add(values)
            elif space == _COPY:
                if part is not None:
                    part.finish()
                part = self._create_file(snapshot, shard, next(iter(values.values())), wanted)
                self._shards_read += part is not None
            elif shard == MACHINE_SHARD and space == _CONFIGURATION:
                for state in values.values():
                    self._check_cluster(snapshot.gid, state)
            elif shard == MACHINE_SHARD and space == _USERS:
                self._users = max([self._users, *_tables_of_users(answer)], key=attrgetter("version"))
        self._on_progress(self._keys_read, min(1.0, self._shards_read / max(len(wanted), 1)))
        return part

    def _create_file(
        self, snapshot: _GroupSnapshot, shard: int, row_value: Any, wanted: Collection[int]
    ) -> ShardFile | None:
        copy = parse_copy(shard, row_value, snapshot.number)
        if shard not in wanted:
            return None
        snapshot.copies.append(copy)
        if not is_complete(copy.state):
            return None
        part = snapshot.files[shard, copy.num] = self._archive.create_file(shard, f"{copy.num}-{snapshot.number}")
        snapshot.tail = self._changes_after(copy)
        present = [change for change in snapshot.tail.values() if change.new is not None]
        values: dict[str, Any] = {change.key: change.new for change in present}
        ttls = {change.key: change.ttl for change in present if change.ttl is not None}
        part.add(values, {change.key: change.created for change in present}, ttls)
        return part

    def _check_cluster(self, gid: int, state: Any) -> None:
        cluster = msgspec.json.decode(state).get("cluster", "")
        if is_other_cluster(self._cluster, cluster):
            raise CommandRefused(f"group {gid} belongs to cluster {cluster}, the controllers to {self._cluster}")


async def _read_rows(
    network: INetwork, seconds: float, endpoint: str, gid: int, cut: Cut, after: RowKey | None
) -> CutRows:
    body = ROWS_REQUEST.encode(RowsRequest(gid, cut.snapshot, after, CHUNK_BYTES, reads_batches=True))
    answer = await ask_server(network, endpoint, ADM_ROWS, body, seconds, CutRows)
    # A restarted server numbers its snapshots from 1 again. Snapshots with the same index and term are equal.
    if not answer.snapshot or (answer.index, answer.term) != (cut.index, cut.term):
        raise GroupUnreadable(f"{endpoint}: the snapshot has expired")
    return msgspec.structs.replace(answer, batches=tuple(batches_of(answer.rows))) if answer.rows else answer


def _tables_of_users(answer: CutRows) -> list[Users]:
    batches = [batch for batch in answer.batches if (batch.shard, batch.space) == (MACHINE_SHARD, _USERS)]
    return [msgspec.json.decode(value or "", type=Users) for batch in batches for value in batch.values.values()]


async def read_users(network: INetwork, clock: Any, member: GroupEntry, version: int, seconds: float) -> Users:
    """Return the user table with its password hashes, which can be read only from a group's snapshot.

    Raises:
        Unavailable: the group did not return ``version`` or a later version of the table in time.
    """
    if not version:
        return Users()  # version 0 has no users, and groups store only tables of later versions
    deadline, snapshotter = clock.seconds() + seconds, GroupSnapshots(network, clock, Random(), "", seconds)
    while clock.seconds() < deadline:
        for endpoint, cut in (await snapshotter.take([member])).values():
            with suppress(GroupUnreadable):
                after = RowKey(MACHINE_SHARD, 0, _USERS, "")
                for users in _tables_of_users(await _read_rows(network, seconds, endpoint, member.gid, cut, after)):
                    if users.version >= version:
                        return users
        await deferLater(clock, RETRY_SECONDS)
    raise Unavailable(f"the passwords cannot be compared, because group {member.gid} does not return the users")


def groups_with_data(configuration: Configuration, include_sources: bool) -> list[GroupEntry]:
    """Return the groups that may have data: all current groups, and former groups that were a shard's last owner.

    Args:
        include_sources: whether to include all former groups, because a current group may still be copying a shard from
            one of them. Usually they are shut down.
    """
    named = {(holder.gid, holder.joined) for holder in configuration.holders if holder is not None}
    former = [each for each in configuration.former if include_sources or (each.gid, each.joined) in named]
    return [*configuration.members, *former]
