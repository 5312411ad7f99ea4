"""``twisted-kv backup``: writes every shard of a running cluster to a directory.

Each group returns a snapshot: its rows as of one log index. Of each shard, the copy is kept that contains every write
acknowledged before the backup began (``backup_sources``). A shard that moved between two snapshots may be
complete in neither; then the groups are read again for this shard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final

import msgspec
from twisted.internet.defer import DeferredSemaphore
from twisted.internet.task import Cooperator, TaskFinished, deferLater

from twisted_kv.admin.backup_directory import Archive, ArchiveWriter, Manifest, ShardEntry, ShardFile, make_manifest
from twisted_kv.admin.backup_sources import FoundCopy, is_complete, is_of_old_server, parse_copy, select_copies
from twisted_kv.admin.waiting import wait_for_all
from twisted_kv.client.routing.cluster_vote import query_newest
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.cluster_status.number_ranges import format_ranges
from twisted_kv.codec import Malformed
from twisted_kv.constants import ROWS_CHUNK_BYTES
from twisted_kv.errors import CommandRefused, NotAuthorized, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, INetwork, LostAnswer, NotSent
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, is_other_cluster
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE
from twisted_kv.state_machine.keys.key_value_hash import format_hash
from twisted_kv.state_machine.rows import MACHINE_SHARD, RowKey
from twisted_kv.transport.protocol import (
    ADM_CUT,
    ADM_ROWS,
    ANSWERS,
    CUT_REQUEST,
    ROWS_REQUEST,
    Busy,
    Cut,
    CutRequest,
    CutRows,
    NotLeading,
    RowsRequest,
)

SNAPSHOT_SECONDS: Final = 60.0
"""Timeout of a snapshot: the group may first have to write a checkpoint of all its data."""
RETRY_SECONDS: Final = 0.2
PARALLEL_GROUPS_MAX: Final = 4

_KEY, _COPY, _CONFIGURATION = "key", "copy", "configuration"


class _GroupUnreadable(Exception):
    """A group could not be read this time; the text says why."""


@dataclass
class _GroupSnapshot:
    """The snapshot of one group.

    Attributes:
        number: number of the snapshot in this round.
        files: (shard, num) → file, of the complete copies of missing shards.
    """

    number: int
    gid: int
    index: int = 0
    term: int = 0
    copies: list[FoundCopy] = field(default_factory=list)
    files: dict[tuple[int, int], ShardFile] = field(default_factory=dict)


class Backup:
    """One backup that is being taken.

    Args:
        controllers: client endpoints.
        archive: an empty one.
        seconds: timeout of each call, and how long to continue without progress.
        on_progress: called with the number of finished shards.

    Attributes:
        has_old_servers: whether a group runs a version that restores only backups of format 1.
    """

    def __init__(
        self,
        network: INetwork,
        clock: Any,
        random: Random,
        controllers: Sequence[str],
        archive: ArchiveWriter,
        seconds: float,
        on_progress: Callable[[int], None],
    ) -> None:
        self._network = network
        self._clock = clock
        self._call_leader = LeaderPool(clock, random, network)
        self._controllers = controllers
        self._archive = archive
        self._seconds = seconds
        self._on_progress = on_progress
        self._cluster = ""
        self._finished: dict[int, ShardEntry] = {}
        self._has_ttl = False
        self.has_old_servers = False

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
        # A shard that never had an owner is empty; if it gets one later, it was empty when this began.
        wanted = {shard for shard, holder in enumerate(configuration.holders) if holder is not None}
        complaints = await self._read_until_complete(wanted, first)
        if complaints is not None:
            raise Unavailable(complaints)
        plain = {
            "num": configuration.num,
            "shards": list(configuration.shards),
            "groups": {str(gid): list(endpoints) for gid, endpoints in configuration.groups.items()},
        }
        manifest = make_manifest(begun, now(), self._cluster, plain, list(self._finished.values()))
        if self.has_old_servers and not self._has_ttl:
            manifest = manifest.in_format_1()
        await self._run_in_steps(Archive(self._archive.directory, manifest).verify())
        self._archive.finish(manifest)
        return manifest

    async def _run_in_steps(self, steps: Iterator[None]) -> None:
        """Run an iterator to its end without blocking the reactor."""
        cooperator = Cooperator(scheduler=partial(self._clock.callLater, 0))
        reading = cooperator.cooperate(steps)
        try:
            await reading.whenDone()
        finally:
            with suppress(TaskFinished):
                reading.stop()

    async def _read_until_complete(self, wanted: Collection[int], first: ConfigurationAnswer) -> str | None:
        """Read the groups until every wanted shard is done; return the reason if there is no progress, else None."""
        answer, progressed, again = first, self._clock.seconds(), False
        while missing := {shard for shard in wanted if shard not in self._finished}:
            complaints = await self._read_groups(missing, answer, again)
            again = True
            if any(shard in self._finished for shard in missing):
                progressed = self._clock.seconds()
            elif self._clock.seconds() - progressed >= self._seconds:
                left = format_ranges(sorted(missing))
                return "; ".join([f"no complete copy of shards {left} was found", *complaints])
            if any(shard not in self._finished for shard in missing):
                await deferLater(self._clock, RETRY_SECONDS)
                answer = await self._query_configuration()
        return None

    async def _query_configuration(self) -> ConfigurationAnswer:
        """Return the newest configuration, confirmed by a quorum."""
        return await query_newest(self._network, self._call_leader, self._controllers, self._seconds, self._cluster)

    async def _read_groups(self, missing: Collection[int], answer: ConfigurationAnswer, again: bool) -> list[str]:
        """Read each group that may have one of these shards; return what went wrong."""
        members = groups_with_data(answer.configuration, include_sources=again)
        complaints: list[str] = []
        snapshots: list[_GroupSnapshot] = []
        at_once = DeferredSemaphore(PARALLEL_GROUPS_MAX)

        async def read(number: int, member: GroupEntry) -> None:
            snapshot = _GroupSnapshot(number, member.gid)
            try:
                await self._read_group(snapshot, member, missing, again)
            except _GroupUnreadable as failed:
                if member in groups_with_data(answer.configuration, include_sources=False):
                    complaints.insert(0, f"group {member.gid}: {failed}")
                else:
                    complaints.append(f"group {member.gid} (has left: see status if it is needed): {failed}")
                for part in snapshot.files.values():
                    part.discard()
            else:
                snapshots.append(snapshot)

        await wait_for_all([at_once.run(read, number, member) for number, member in enumerate(members)])
        await self._select_copies(snapshots, missing)
        return complaints

    async def _select_copies(self, snapshots: Sequence[_GroupSnapshot], missing: Collection[int]) -> None:
        """Keep the authoritative copy of each shard, if there is one, and discard all others."""
        by_number = {snapshot.number: snapshot for snapshot in snapshots}
        chosen = select_copies([copy for snapshot in snapshots for copy in snapshot.copies], missing)
        for shard, copy in chosen.items():
            snapshot = by_number[copy.snapshot]
            part = await self._apply_ends(snapshot.files.pop((shard, copy.num)), shard)
            self._has_ttl |= part.has_ttl
            sums = (part.keys, part.bytes, format_hash(part.content))
            file = self._archive.commit_file(part, shard)
            facts = ShardEntry(
                shard,
                snapshot.gid,
                copy.num,
                snapshot.index,
                snapshot.term,
                *sums,
                file,
                part.file_bytes,
                part.sha256,
                part.leased,
                copy.revision,
            )
            self._finished[shard] = facts
        for snapshot in snapshots:
            for part in snapshot.files.values():
                part.discard()
        self._on_progress(len(self._finished))

    async def _apply_ends(self, part: ShardFile, shard: int) -> ShardFile:
        """Leave out the keys with a lease, and store when others expire: older servers send this last."""
        if not part.ends.entries:
            return part
        final = self._archive.create_file(shard, "final")
        await self._run_in_steps(part.copy_to(final))
        final.finish()
        part.discard()
        return final

    # ── one group ──────────────────────────────────────────────────────────────────────────────────

    async def _read_group(
        self, snapshot: _GroupSnapshot, member: GroupEntry, missing: Collection[int], skip_others: bool
    ) -> None:
        """Read the rows of a group as of one index, and write those of the missing shards to files.

        Args:
            skip_others: skip the rows of other shards. If all are read, the server reports a lost row.
        Raises:
            _LookFailed: the group could not be read to the end.
            CommandRefused: the group belongs to another cluster.
        """
        endpoint, cut = await self._take_snapshot(member)
        snapshot.index, snapshot.term = cut.index, cut.term
        part: ShardFile | None = None
        after: RowKey | None = None
        while True:
            answer = await self._read_rows(endpoint, member.gid, cut, after)
            for row in answer.rows:
                if row.space == _KEY:
                    if part is not None:
                        part.add(row.name, row.value)  # type: ignore[arg-type]  # a stored row has a value
                elif row.space == EXPIRY_SPACE:
                    if part is not None:
                        part.ends.load({row.name: row.value})
                elif row.space == _COPY:
                    if part is not None:
                        part.finish()
                    part = self._create_file(snapshot, row.shard, row.value, missing)
                elif row.shard == MACHINE_SHARD and row.space == _CONFIGURATION:
                    self._check_cluster(member.gid, row.value)
            if answer.last:
                break
            after = answer.rows[-1].key
            if skip_others:
                after = next_position(after, missing)
        if part is not None:
            part.finish()

    def _create_file(
        self, snapshot: _GroupSnapshot, shard: int, row_value: Any, missing: Collection[int]
    ) -> ShardFile | None:
        copy = parse_copy(shard, row_value, snapshot.number)
        self.has_old_servers |= is_of_old_server(row_value)
        if shard not in missing:
            return None
        snapshot.copies.append(copy)
        if not is_complete(copy.state):
            return None
        part = snapshot.files[shard, copy.num] = self._archive.create_file(shard, f"{copy.num}-{snapshot.number}")
        return part

    def _check_cluster(self, gid: int, state: Any) -> None:
        cluster = msgspec.json.decode(state).get("cluster", "")
        if is_other_cluster(self._cluster, cluster):
            raise CommandRefused(f"group {gid} belongs to cluster {cluster}, the controllers to {self._cluster}")

    async def _take_snapshot(self, member: GroupEntry) -> tuple[str, Cut]:
        """Return the endpoint of the leader, and the snapshot that it has taken."""
        body = CUT_REQUEST.encode(CutRequest(member.gid, self._cluster))
        deadline = self._clock.seconds() + self._seconds
        while True:
            failures = []
            for endpoint in member.endpoints:
                try:
                    answer = await self._call(endpoint, ADM_CUT, body, SNAPSHOT_SECONDS)
                except _GroupUnreadable as failed:
                    failures.append(str(failed))
                    continue
                if isinstance(answer, Cut):
                    return endpoint, answer
                failures.append(f"{endpoint} {_refusal_text(answer)}")
            if self._clock.seconds() >= deadline:
                raise _GroupUnreadable(", ".join(failures))
            await deferLater(self._clock, RETRY_SECONDS)

    async def _read_rows(self, endpoint: str, gid: int, cut: Cut, after: RowKey | None) -> CutRows:
        body = ROWS_REQUEST.encode(RowsRequest(gid, cut.snapshot, after, ROWS_CHUNK_BYTES))
        answer = await self._call(endpoint, ADM_ROWS, body, self._seconds)
        if not isinstance(answer, CutRows):
            raise _GroupUnreadable(f"{endpoint} {_refusal_text(answer)}")
        # A restarted server numbers its snapshots from 1 again. Those of the same index and term are equal.
        if not answer.snapshot or (answer.index, answer.term) != (cut.index, cut.term):
            raise _GroupUnreadable(f"{endpoint}: the snapshot has expired")
        return answer

    async def _call(self, endpoint: str, verb: str, body: bytes, seconds: float) -> Any:
        try:
            return ANSWERS.decode(await self._network.call(endpoint, verb, body, seconds))
        except CallNotAuthorized as error:
            raise NotAuthorized(str(error)) from None
        except (NotSent, LostAnswer, Malformed) as error:
            raise _GroupUnreadable(str(error) or f"{endpoint} did not answer") from None


def groups_with_data(configuration: Configuration, include_sources: bool) -> list[GroupEntry]:
    """Return the groups that may have data: those of the configuration, and former ones that own a shard last.

    Args:
        include_sources: include former groups from which others may still copy a shard. Usually they are shut down.
    """
    named = {(holder.gid, holder.joined) for holder in configuration.holders if holder is not None}
    former = [each for each in configuration.former if include_sources or (each.gid, each.joined) in named]
    return [*configuration.members, *former]


def next_position(row: RowKey, missing: Collection[int]) -> RowKey:
    """Return the position from which to continue after this row: shards that are not missing are skipped.

    >>> next_position(RowKey(3, 1, "key", "k"), {3, 7}), next_position(RowKey(4, 1, "copy", ""), {3, 7}).shard
    (RowKey(shard=3, num=1, space='key', name='k'), 7)
    """
    if row.shard in missing:
        return row
    following = [shard for shard in missing if shard > row.shard]
    # No missing shard follows: continue after all shards, where nothing is left to read.
    return RowKey(min(following, default=1 << 62), 0, "", "")


def _refusal_text(answer: Any) -> str:
    reasons: dict[type, str] = {NotLeading: "does not lead", Busy: "is busy"}
    return getattr(answer, "text", "") or reasons.get(type(answer), "sent an invalid answer")
