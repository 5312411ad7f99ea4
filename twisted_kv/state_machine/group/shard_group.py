"""The state machine of a replica group: passes each command and query to its handler, and describes the state.

Requests of clients are in client_requests.py, configurations and moving shards in shard_moves.py.
"""

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch, ResolveBatch
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptControllers,
    AdoptUsers,
    AdvanceClock,
    Begin,
    ChangesPage,
    CloseSessions,
    Configure,
    Done,
    ErrorOutcome,
    EvictSessions,
    KeepHistory,
    KeyRange,
    Open,
    Outcome,
    PageAt,
    RaiseLevel,
    RangePage,
    Read,
    ReadAt,
    ReadChanges,
    ReadRange,
    ReadSteps,
    Scan,
    Scanned,
    SetFull,
    SetMembers,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import CommitSteps
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.feature_level import BATCH_LEVEL
from twisted_kv.state_machine.fragments import INCOMPLETE, Fragment
from twisted_kv.state_machine.group.client_requests import ClientRequests
from twisted_kv.state_machine.group.evictions import evict_keys
from twisted_kv.state_machine.group.extents import Extent
from twisted_kv.state_machine.group.group_state import AppliedConfiguration, Controllers, GroupState, SessionAges
from twisted_kv.state_machine.group.journals import Journals
from twisted_kv.state_machine.group.shard_moves import APPLIED, IGNORED, ShardMoves, refuse_cluster
from twisted_kv.state_machine.group.used_shards import used_shards
from twisted_kv.state_machine.journal_commands import AdvanceJournals, CloseJournals
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.keys.key_table import KEY_SPACE
from twisted_kv.state_machine.keys.recorded_ranges import ranges_by_shard
from twisted_kv.state_machine.large_dict import free_some
from twisted_kv.state_machine.leader_tasks import Task
from twisted_kv.state_machine.members import RECOVERIES_SPACE, Recoveries
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullAnswer, PullRows
from twisted_kv.state_machine.parted_dict import UnchangedRows
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.quotas import EvictKeys, SetQuotaUsage
from twisted_kv.state_machine.replay.old_commands import OLD_MARK, OldGroupCommands
from twisted_kv.state_machine.replay.old_levels import ages_sessions, stores_limits, stores_previous_passwords
from twisted_kv.state_machine.revisions import RaiseRevisions
from twisted_kv.state_machine.rows import MACHINE_SHARD, Batch, ChangedRows, Changes, Rows, SpaceKey
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.shards.memory_need import index_need, memory_need
from twisted_kv.state_machine.shards.migration import Handing, Leaving, Pulling, is_frozen
from twisted_kv.state_machine.shards.shard_table import ContentHashes, LocalShard, ShardTable
from twisted_kv.state_machine.shards.status import (
    AccessDenied,
    ConfigurationApplied,
    PhaseChanged,
    ShardStats,
    group_status,
    shard_stats,
    shard_statuses,
)
from twisted_kv.state_machine.slices import STEP_WORK, Work, finish, returning
from twisted_kv.state_machine.status import MachineStatus
from twisted_kv.state_machine.users import Users

NO_REVISION: Final = -1


class GroupMachine:
    """The state machine of a replica group. It implements IStateMachine for the commands in GROUP_COMMANDS.

    It also answers the queries that ``query`` lists.

    Args:
        gid: number of the group in configurations.
        on_event: called with events for the log of the server, once for each transition; not part of the state.

    Attributes:
        content_hashes: hashes of all keys, to compare replicas.
        cross_shard: the transactions with keys of several shards, and their locks.
        batches: the commands that commit such transactions in batches.
        journals: the changes that backups do not have yet.
    """

    def __init__(
        self,
        gid: int,
        on_event: Callable[[ConfigurationApplied | PhaseChanged | AccessDenied], None] = lambda _: None,
        settings: MachineSettings = MACHINE_SETTINGS,
    ) -> None:
        self._gid = gid
        self.shard_table = ShardTable(settings)
        self.group_state = GroupState()
        self._client_requests = ClientRequests(gid, self.shard_table, self.group_state, on_event)
        self._moves = ShardMoves(gid, self.shard_table, self.group_state, on_event)
        self.content_hashes = ContentHashes(self.shard_table)
        self.cross_shard = self._client_requests.cross_shard
        self.batches = self._client_requests.batches
        self.journals = Journals(self.shard_table, self.group_state)
        # The handlers by type of command or query: first the ones that work in slices, then the ones that are always
        # short.
        self._long_handlers: Mapping[type, Callable[[Any], Work[Any]]] = {
            Write: self._client_requests.write,
            Begin: self._client_requests.write,
            Fragment: self._add_fragment,
            Install: self._moves.install,
            AdvanceClock: self._advance_clock,
            KeepHistory: self._keep_history,
            EvictKeys: lambda command: evict_keys(command, self.shard_table, self.quotas, self.level),
            CommitSteps: self.cross_shard.take_steps,
            ExchangeBatch: self.batches.exchange,
            CommitBatch: self.batches.commit,
            AdvanceJournals: self.journals.advance,
            CloseJournals: self.journals.close,
            Read: self._client_requests.read,
            ReadRange: self._client_requests.read_range,
            ReadAt: self._client_requests.read_at,
            Scan: self._client_requests.scan,
            ReadSteps: self._client_requests.read_steps,
            ReadChanges: self._client_requests.watch,
        }
        self._short_handlers: Mapping[type, Callable[[Any], Any]] = {
            Open: self._client_requests.open,
            Configure: self._moves.configure,
            Freeze: self._moves.freeze,
            Drop: self._moves.drop,
            Dropped: self._moves.dropped,
            AdoptUsers: self._adopt_users,
            AdoptControllers: self._adopt_controllers,
            CloseSessions: self._client_requests.close,
            EvictSessions: self._client_requests.evict,
            RaiseRevisions: self._raise_revisions,
            SetMembers: self._set_members,
            RaiseLevel: self._raise_level,
            SetFull: self._set_full,
            SetQuotaUsage: self._set_quota_usage,
            ResolveBatch: self.batches.resolve,
            PullRows: self._moves.export_rows,
        }
        self._old_commands = OldGroupCommands(self.shard_table, self.group_state, self._moves, self._handle)
        self.clear()

    # ── IStateMachine ──────────────────────────────────────────────────────────────────────────────

    def apply(self, index: int, command: bytes) -> Any:
        """Apply a command of the log.

        Returns:
            a tuple of Outcomes for Write, Open and CommitSteps; Done(number of deleted sessions) for CloseSessions; and
            the command itself for SetMembers. The commands of batches describe their results. Other commands return
            Done(True) if the state is now as they request, Done(False) if they were ignored, or an ErrorOutcome if they
            contradict the state.

        Raises:
            Malformed: this is not a group command. The request handlers check this first, so it indicates a bug or
                damaged data.
        """
        return finish(self.apply_in_slices(index, command))

    def apply_in_slices(self, index: int, command: bytes) -> Work[Any]:
        if self.content_hashes.requests:
            self.content_hashes.before_apply(index)
        levels = self.group_state.levels
        if command.startswith(OLD_MARK):
            return returning(IGNORED if levels.has_begun else self._old_commands.apply(command))
        value = GROUP_COMMANDS.decode(command)
        if not levels.has_begun:
            levels.begin()
        return self._begin(value)

    def _begin(self, command: Any) -> Work[Any]:
        if self.group_state.stamp:
            self.journals.begin(command)
        return self._handle(command)

    def query(
        self, query: Read | Scan | ReadRange | ReadSteps | ReadAt | ReadChanges | PullRows | CommitSteps
    ) -> tuple[Outcome, ...] | Outcome | Scanned | RangePage | PageAt | ChangesPage | PullAnswer:
        """Answer a query from the applied state. The classes of the queries describe their results."""
        answer: tuple[Outcome, ...] | Outcome | Scanned | RangePage | PageAt | ChangesPage | PullAnswer
        answer = finish(self._handle(query))
        return answer

    def query_in_slices(self, query: Any) -> Work[Any]:
        return self._handle(query)

    def _handle(self, value: Any) -> Work[Any]:
        handler = self._long_handlers.get(type(value))
        return returning(self._short_handlers[type(value)](value)) if handler is None else handler(value)

    def tasks(self) -> Sequence[Task]:
        """Return the background tasks that the leader must run (state_machine/group/shard_moves)."""
        return self._moves.tasks()

    def take_changes(self) -> Changes:
        spaces: dict[SpaceKey, Rows] = {**self.group_state.take_changes()}
        return Changes(self.shard_table.take_changes(spaces), ChangedRows(spaces))

    def load(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            if batch.space in (KEY_SPACE, EXPIRY_SPACE):
                self.shard_table.load_keys(batch)
                continue
            for row in batch.rows():
                assert row.value is not None, "deleted rows are left out"
                if row.shard == MACHINE_SHARD:
                    self.group_state.load(row, row.value)
                    if row.space == RECOVERIES_SPACE:
                        self.shard_table.number_changes(self.recoveries.count)
                else:
                    self.shard_table.load(row, row.value)
        self._moves.forget_tasks()

    def unchanged_keys(self) -> Mapping[SpaceKey, UnchangedRows]:
        # Held shards are included: the checkpoint writes every row again that changes while it reads these.
        return {(copy.shard, copy.rows_num, KEY_SPACE): copy.unchecked.keys.unchanged for copy in self.shard_table}

    def clear(self) -> None:
        self.group_state.clear()
        self.shard_table.clear()
        self.content_hashes.clear_requests()
        self.cross_shard.is_deciding = False
        self._moves.forget_tasks()

    def free_memory(self) -> bool:
        self.content_hashes.on_tick()
        free_some()
        return self.shard_table.free_memory()

    def digest(self) -> int:
        total = self.group_state.digest()
        for copy in self.shard_table:
            facts = f"{copy.shard}/{copy.rows_num}/{copy.row_value}/{copy.unchecked.digest()}"
            total = zlib.crc32(facts.encode(), total)
        return total

    def status(self) -> MachineStatus:
        """Describe the group's state."""
        owed = {name: owed.source.gid for name, owed in self.group_state.pending_drops.items()}
        status = group_status(self.shard_table, owed)
        status.configuration, status.users = self.configuration.num, self.users.version
        status.cluster, status.level = self.cluster, self.level
        return status

    # ── for the replica and its server ─────────────────────────────────────────────────────────────

    @property
    def configuration(self) -> Configuration:
        """The applied configuration."""
        return self.group_state.applied.configuration

    @property
    def needs_claim(self) -> bool:
        """Whether the group was recovered and has not yet been registered again as the owner of its gid."""
        return self.group_state.needs_claim

    @property
    def claimed_identity(self) -> str:
        """The identity with which the group was registered again as its gid's owner after a recovery, or ""."""
        return self.group_state.claimed_identity

    @property
    def applied(self) -> AppliedConfiguration:
        """The applied configuration, and whether its entry for this gid means this group."""
        return self.group_state.applied

    def may_be_lost(self, num: int) -> bool:
        """Return whether the servers that were lost before a recovery may have applied this configuration."""
        return self.group_state.may_be_lost(num)

    def has_shards_of(self, member: GroupEntry) -> bool:
        """Return whether this group stores a shard whose holder or source in the configuration is ``member``."""
        owners = self.configuration.holders, self.configuration.sources
        return any(
            owner == ShardOwner(member.gid, member.joined, copy.num)
            for copy in self.shard_table
            for owner in (owners[0][copy.shard], owners[1][copy.shard])
        )

    @property
    def cluster(self) -> str:
        """The id of the cluster; empty before the first configuration."""
        return self.group_state.applied.cluster

    @property
    def level(self) -> int:
        """The feature level: which commands the log may contain (state_machine/feature_level)."""
        return self.group_state.levels.level

    @property
    def recoveries(self) -> Recoveries:
        """The recoveries of the group."""
        return self.group_state.recoveries

    @property
    def servers_num(self) -> int:
        """A counter that increases with each applied configuration and each change of the controllers' members."""
        return self.group_state.applied.configuration.num + self.group_state.controllers.num

    @property
    def controllers(self) -> Controllers:
        """The controllers' endpoints, which are recorded only once their membership has changed."""
        return self.group_state.controllers

    @property
    def users(self) -> Users:
        """The users and their permissions, as last received from the controllers."""
        return self.group_state.users

    @property
    def full(self) -> SetFull | None:
        """The command that marked the group as full, or None if it is not full."""
        return self.group_state.full

    @property
    def quotas(self) -> QuotaIndex:
        """The quotas in the user table. The object is replaced only when they change."""
        return self.group_state.quotas

    def memory_need(self) -> int:
        """Return an estimate of the memory needed by all the shards stored here. The estimate is not replicated."""
        return sum([memory_need(copy.unchecked) for copy in self.shard_table])

    def index_need(self) -> int:
        """Return the part of ``memory_need`` for the indexes of queues and locks."""
        return sum([index_need(copy.unchecked) for copy in self.shard_table])

    @property
    def operations(self) -> MachineStatus:
        """The operation counters since this object was created. They are not replicated."""
        return self._client_requests.operations

    def sort_some(self, shards: Iterable[int]) -> bool:
        """Sort some keys of these shards, so that a later scan need not do it; return whether all are sorted."""
        return self._client_requests.sort_some(shards)

    def prepare_some(self, extents: Iterable[Extent]) -> bool:
        """Do one slice of sorting and counting the keys that a request will visit. Return whether that is complete."""
        return self._client_requests.prepare_some(extents)

    @property
    def held(self) -> frozenset[int]:
        """The shards that are reserved for the long-running command in progress (replica/log/proposals)."""
        return self.shard_table.held

    def hold(self, shards: frozenset[int]) -> None:
        """Reserve these shards for a long-running command. This does not affect the result of any command."""
        self.shard_table.held = shards

    def as_holder(self, work: Work[Any]) -> Work[Any]:
        """Wrap ``work`` so that only it may access the reserved shards until it ends (shards/shard_table)."""
        return self.shard_table.as_holder(work)

    def uses_held(self, value: Any) -> bool:
        """Return whether a command or query must wait, because it uses a shard that a long command has reserved."""
        return bool(self.held) and not self.held.isdisjoint(used_shards(value, len(self.configuration.shards)))

    def count_leased(self, key: str, lease: int) -> int:
        """Return the number of keys attached to a lease, in the shard that contains ``key``."""
        copy = self.shard_table.serving.get(shard_of(key, len(self.configuration.shards) or 1))
        return 0 if copy is None else len(copy.unchecked.keys.expiries.keys_of(lease))

    def count_due(self, shard: int, now: int) -> int:
        """Return roughly how many keys of a served shard would be processed if the clock advanced to this time."""
        return self.shard_table.serving[shard].contents.count_due(now)

    def wrong_group_outcomes(self, command: Write) -> tuple[WrongGroup, ...] | None:
        """Return a write's outcomes if none of its shards is served here, or None if it must be logged."""
        return self._client_requests.wrong_group_outcomes(command)

    @property
    def copies(self) -> list[LocalShard]:
        """All the shard copies that the group stores, including copies that are arriving or leaving."""
        return list(self.shard_table)

    @property
    def served_copies(self) -> Iterable[LocalShard]:
        """The copies of the shards that the group serves."""
        return self.shard_table.serving.values()

    @property
    def session_ages(self) -> SessionAges:
        """The snapshots of the shards' session use counters, which determine which sessions can be evicted."""
        return self.group_state.session_ages

    def session_uses(self) -> dict[int, int]:
        """Return the number of session uses for each served shard that has sessions, in ascending order of shard."""
        tables = [(shard, copy.unchecked.sessions) for shard, copy in sorted(self.shard_table.serving.items())]
        return {shard: sessions.uses for shard, sessions in tables if len(sessions)}

    @property
    def serving(self) -> frozenset[int]:
        """The shards that the group serves, as of the last applied command."""
        return frozenset(self.shard_table.serving)

    @property
    def arrivals(self) -> int:
        """How many shards were received completely since this object was created; not replicated."""
        return self._moves.arrivals

    def serves(self, shard: int) -> bool:
        """Return whether the group serves a shard."""
        return shard in self.shard_table.serving

    @property
    def clock(self) -> int:
        """The clock of the group, in ms (state_machine/keys/expiry)."""
        return self.group_state.clock

    @property
    def stamp(self) -> int:
        """The stamp of the group (state_machine/journal_commands)."""
        return self.group_state.stamp

    def _session_period_end(self) -> int:
        return self.session_ages.began + self.shard_table.settings.replicated.session_period_ms

    def next_clock_time(self) -> int | None:
        """Return the next time at which the clock must advance, for keys or sessions; None if it need not advance."""
        deadline, ends = self.next_deadline(), self._session_period_end()
        if not any(len(copy.unchecked.sessions) for copy in self.served_copies):
            return deadline
        return ends if deadline is None else min(deadline, ends)

    def next_deadline(self) -> int | None:
        """Return when the next key or lease expires: None if nothing expires, or 0 if the clock should advance now."""
        tables = [copy.unchecked.keys for copy in self.shard_table.serving.values()]
        deadlines = [keys.expiries.next_deadline() for keys in tables] + [
            keys.leases.next_deadline() for keys in tables
        ]
        return min([deadline for deadline in deadlines if deadline is not None], default=None)

    def revisions(self, shards: Iterable[int]) -> tuple[int, ...]:
        """Return the current revision of each of these shards, NO_REVISION if it is not served here."""
        serving = self.shard_table.serving
        return tuple([serving[shard].unchecked.keys.revision if shard in serving else NO_REVISION for shard in shards])

    def changed_keys(self, shard: int, revision: int) -> Iterable[str] | None:
        """Return the keys of a shard that changed after a revision, or None if they are unknown or it is not served."""
        copy = self.shard_table.serving.get(shard)
        return None if copy is None else copy.unchecked.keys.history.keys_after(revision)

    def shards_with_history(self) -> Mapping[int, History]:
        """Return the history of each served shard whose changes are being recorded."""
        histories = [(shard, copy.unchecked.keys.history) for shard, copy in self.shard_table.serving.items()]
        return {shard: history for shard, history in histories if history.is_kept}

    def observe_histories(self, on_growth: Callable[[History, int], Work[None] | None]) -> None:
        """Call ``on_growth`` whenever a revision is added to a shard's history, while the command is being applied.

        The arguments are the history and the size of the revision. ``on_growth`` may return work that changes the
        histories of all shards. That work must not be interleaved with other commands, so it is skipped while a
        long-running command has reserved any shards.
        """

        def unless_held(history: History, size: int) -> Work[None] | None:
            work = on_growth(history, size)
            return None if work is None or self.held else work

        self.shard_table.on_history_growth = unless_held
        for copy in self.shard_table:
            copy.unchecked.keys.history.on_growth = unless_held

    def is_frozen(self, shard: int, num: int) -> bool:
        """Return whether the group stores the shard copy (shard, num), and that copy will never change again."""
        copy = self.shard_table.find(shard, num)
        return copy is not None and is_frozen(copy.state)

    def has_batch_rows(self, shard: int, num: int) -> bool:
        """Return whether the shard copy (shard, num) has rows that a group below BATCH_LEVEL cannot read.

        Any open transaction counts, if it may have a step that such a group does not know.
        """
        if (copy := self.shard_table.find(shard, num)) is None:
            return False
        keys = copy.unchecked.keys
        ids = (*keys.locks.rows, *keys.coordinated.rows)
        return keys.journal.last > 0 or (bool(ids) and self.level >= BATCH_LEVEL)

    def destination_of(self, shard: int, num: int) -> ShardOwner | None:
        """Return the group to which the shard copy (shard, num) is moving, or None if it is absent or not outgoing."""
        copy = self.shard_table.find(shard, num)
        return copy.state.destination if copy is not None and isinstance(copy.state, Handing | Leaving) else None

    def find_blocking(self, following: Configuration, mine: bool) -> list[tuple[int, int]]:
        """Return (shard, num) of the copies whose moves must end before the next configuration can be applied."""
        return [(copy.shard, copy.num) for copy in self._moves.find_blocking(following, mine)]

    def older_copy(self, shard: int, num: int) -> int:
        """Return the configuration number of the shard's newest Leaving copy that is older than ``num``, or 0."""
        frozen = [copy.num for copy in self.shard_table if copy.shard == shard and isinstance(copy.state, Leaving)]
        return max([each for each in frozen if each < num], default=0)

    def finished_moves(self) -> set[tuple[int, int]]:
        """Return the shards that have moved here completely, and whose source groups have deleted their copies.

        Each is returned as (shard, the number of the configuration that assigned it to this group).
        """
        kept, sources = {shard for shard, _ in self.group_state.pending_drops}, self.configuration.sources
        complete = {copy.shard: copy.num for copy in self.shard_table if not isinstance(copy.state, Pulling)}
        return {(shard, num) for shard, num in complete.items() if sources[shard] is not None and shard not in kept}

    def revision_of_copy(self, shard: int, num: int) -> int:
        """Return the revision of the shard copy (shard, num), whether or not it is served, or 0 if it is absent."""
        copy = self.shard_table.find(shard, num)
        return 0 if copy is None else copy.unchecked.keys.revision

    def highest_revision(self) -> int:
        """Return the highest revision of any shard stored here, or 0 if there are no shards."""
        return max([copy.unchecked.keys.revision for copy in self.shard_table], default=0)

    def shards_status(self) -> list[dict[str, Any]]:
        """Describe each shard copy in plain values (state_machine/shards/status)."""
        return shard_statuses(self.shard_table)

    def loads(self) -> list[ShardStats]:
        """Return size and number of operations of each shard copy."""
        return shard_stats(self.shard_table)

    # ── commands that change no shard's place ──────────────────────────────────────────────────────

    def _adopt_users(self, command: AdoptUsers) -> Done | ErrorOutcome:
        if self.group_state.applied.cluster not in ("", command.cluster):
            return refuse_cluster(self.cluster, command.cluster)
        new, known = command.users, self.group_state.users
        adds_previous = stores_previous_passwords(self.level) and new.previous and not known.previous
        adds_rates = stores_limits(self.level) and new.rates and not known.rates
        adds_quotas = stores_limits(self.level) and new.quotas and not known.quotas
        is_more_complete = adds_previous or adds_rates or adds_quotas
        if new.version < known.version or (new.version == known.version and not is_more_complete):
            return IGNORED
        self.group_state.set_users(command.users)
        self._moves.forget_tasks()
        return APPLIED

    def _adopt_controllers(self, command: AdoptControllers) -> Done | ErrorOutcome:
        if self.group_state.applied.cluster not in ("", command.cluster):
            return refuse_cluster(self.cluster, command.cluster)
        if command.num <= self.controllers.num:
            return IGNORED
        self.group_state.set_controllers(Controllers(command.num, command.endpoints))
        return APPLIED

    def _advance_clock(self, command: AdvanceClock) -> Work[Done]:
        if command.since != self.group_state.clock:
            return IGNORED
        self.group_state.advance_clock(command.now)
        # A session period covers all shards, so only a command for all shards can start one.
        if ages_sessions(self.level) and not command.shards and command.now >= self._session_period_end():
            self.group_state.begin_session_period(self.session_uses())
        serving = self.shard_table.serving
        for shard in sorted(serving.keys() & (command.shards or serving)):
            yield from serving[shard].contents.advance_clock(command.now)
        return APPLIED

    def _add_fragment(self, fragment: Fragment) -> Work[Any]:
        command = self.group_state.fragments.add(fragment)
        return returning(INCOMPLETE) if command is None else self._begin(GROUP_COMMANDS.decode(command))

    def _keep_history(self, command: KeepHistory) -> Work[Done]:
        own: Mapping[int, tuple[KeyRange, ...]] = {}
        if command.is_kept and command.ranges is not None:
            own = ranges_by_shard(command.ranges, command.shards, len(self.configuration.shards) or 1)
        for shard in command.shards:
            copy = self.shard_table.serving.get(shard)
            if copy is not None:
                ranges = own.get(shard, command.ranges)
                yield from copy.contents.keep_history(command.is_kept, ranges)
                yield STEP_WORK * len(ranges or ())
        return APPLIED

    def _raise_revisions(self, command: RaiseRevisions) -> Done:
        for copy in self.shard_table.serving.values():
            copy.contents.raise_revision(command.revision)
        self._moves.forget_tasks()  # so that the leader reports the revision
        return Done(sorted(self.shard_table.serving))

    def _set_full(self, command: SetFull) -> Done:
        self.group_state.set_full(command)
        return APPLIED

    def _set_quota_usage(self, command: SetQuotaUsage) -> Done:
        if not self.quotas.quotas:
            return IGNORED
        self.group_state.set_quota_usage(command)
        return APPLIED

    def _set_members(self, command: SetMembers) -> SetMembers:
        if command.members.recoveries.count > self.recoveries.count:
            self.group_state.set_recoveries(command.members.recoveries)
            self.shard_table.number_changes(self.recoveries.count)
            self.shard_table.skip_numbers(1)
            self._moves.stop_serving()
        return command

    def _raise_level(self, command: RaiseLevel) -> Done:
        self._moves.forget_tasks()
        return Done(self.group_state.levels.raise_to(command.level, command.version))
