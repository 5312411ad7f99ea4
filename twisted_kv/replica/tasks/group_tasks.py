"""Background tasks of a group's leader: apply configurations, update the users, move shards, commit transactions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.consensus.types import Entry
from twisted_kv.constants import CONFIGURATION_HELD_SECONDS, COPY_CHUNK_BYTES
from twisted_kv.errors import KVError, StartRefused
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.handlers.backup_pauses import BackupPauses
from twisted_kv.replica.handlers.group_reports import NO_CONFIGURATION
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.long_work import LongWork
from twisted_kv.replica.handlers.move_commits import commit_move
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.tasks.claim_check import ClaimCheck
from twisted_kv.replica.tasks.consistency_check import ConsistencyCheck
from twisted_kv.replica.tasks.coordinator import Coordinator
from twisted_kv.replica.tasks.lost_sources import LostGroups
from twisted_kv.replica.tasks.memory_watch import MemoryWatch
from twisted_kv.replica.tasks.old_owners import ASK_SECONDS, OldOwners
from twisted_kv.replica.tasks.reconciler import PAUSE_SECONDS, REPEATED_ERRORS, ClaimState, NotReady, Tasks, task_key
from twisted_kv.replica.tasks.recovered_shards import NO_ROWS, RecoveredShards, with_new_numbers
from twisted_kv.replica.tasks.reporter import Reporter
from twisted_kv.replica.tasks.session_eviction import SessionEviction
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.scheduling.callers import BEGUN_WORK
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptControllers,
    AdoptUsers,
    Configure,
    Done,
    Read,
    Refused,
)
from twisted_kv.state_machine.commit_commands import CommitSteps
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import (
    CONFIGURATION_QUERIES,
    CONTROLLER_COMMANDS,
    Claim,
    ConfigurationAnswer,
    QueryConfiguration,
)
from twisted_kv.state_machine.feature_level import MOVES_LEVEL, ROTATION_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, DropTaken, FollowUsers, HandOver, NextConfiguration, Pull
from twisted_kv.state_machine.move_commands import PULLS, Drop, Dropped, Freeze, Install, PullAnswer, PullRows, Rescue
from twisted_kv.state_machine.rows import BEGINNING, Cursor
from twisted_kv.transport.protocol import CTL_CLAIM, CTL_NEXT, CTL_QUERY, SHARD_DROP, SHARD_PULL

_log: Final = Logger("twisted_kv.replica.group_tasks.GroupTasks")
NEW_OWNER_TIMEOUT_SECONDS = 10.0
"""Long enough for the new owner to elect a leader. A shard that is frozen early is unavailable until it is copied."""
NEWEST_SECONDS: Final = 1.0
"""While a new owner is silent, the controllers are asked so often whether a later configuration waits."""
WAITING_SECONDS = 3.0
"""While shards of other groups are copied, the old owners of the waiting ones get a request so often: after
NEW_OWNER_TIMEOUT_SECONDS without one they might freeze them."""
NO_ROOM_SECONDS = 0.4
"""The pause before a shard that does not fit into the memory is asked for again."""
CUT_OFF_SECONDS = 10.0
"""The status of a leader says so if the controllers have not answered it for so long."""


class GroupTasks(Tasks):
    """The tasks of a group: apply configurations, copy shards from other groups, and have the old copies deleted.

    Args:
        ask: sends a request to the leader among some endpoints.
        asked_at: gid of a group that gets shards of this one → when it last asked for one. The request handlers update
            it.
        on_failed: called if the server must stop, because the group was recovered without it.
        take_steps: executes steps of two-phase commit in this group.
        pauses: during which no shard is copied.

    Attributes:
        coordinator: runs beside the other tasks, of which only a few run at once.
    """

    def __init__(
        self,
        parts: MemberParts,
        replica: Replica,
        machine: GroupMachine,
        ask: LeaderCall,
        asked_at: dict[int, float],
        consistency_check: ConsistencyCheck,
        on_failed: Callable[[StartRefused], None],
        take_steps: Callable[[CommitSteps], Deferred[Any]],
        pauses: BackupPauses,
        ages: LockAges,
        long_work: LongWork,
    ) -> None:
        gid, clock, ask_controllers = parts.gid, parts.clock, parts.ask_controllers
        assert ask_controllers is not None
        self._stats = parts.stats
        self._consistency_check = consistency_check
        # (shard, configuration number) → when the first chunk after its freeze was requested.
        self._frozen_at: dict[tuple[int, int], float] = {}
        self._gid = gid
        self._identity = replica.members.identity
        self._replica = replica
        self._ask_controllers = ask_controllers
        self._ask = ask
        self._clock = clock
        self._machine = machine
        self._asked_at = asked_at
        self._pauses = pauses
        self._memory_watch = MemoryWatch(parts, replica, machine)
        self._session_eviction = SessionEviction(parts, replica, machine)
        self._has_limit = parts.memory.is_limited
        self._old_owners = OldOwners(ask, clock, self._configuration)
        self._lost_groups = LostGroups(self._configuration, clock)
        commit = partial(commit_move, gid, machine, ask_controllers)
        self._recovered_shards = RecoveredShards(gid, replica, machine, ask, clock, self._configuration, commit)
        self._claim = ClaimCheck(
            gid, replica.members, machine, partial(self._configuration, gid=gid), self._get_claim, on_failed
        )
        fetch_newest = partial(self._configuration, -1, gid)
        self._reporter = Reporter(gid, replica, ask_controllers, fetch_newest, clock, lambda: machine.configuration.num)
        sender = StepSender(gid, machine, take_steps, ask, self._newest_configuration, clock, parts.extra_seconds)
        self.coordinator = Coordinator(gid, machine, sender, ages, long_work, lambda: replica.is_leader, clock)
        # (gid, joined) of the old owner of each shard that is being copied, and of those that waited at the last check.
        self._copying: list[tuple[int, int]] = []
        self._waiting: set[tuple[int, int]] = set()
        self._next_check = 0.0
        self._controllers_answered_at = 0.0
        self._is_contradicted = False
        self._has_whole_users = False
        self._announcements: Deferred[Any] = succeed(None)

    @property
    def work(self) -> Mapping[type, Callable[[Any], Any]]:
        functions: Mapping[type, Callable[[Any], Awaitable[None]]] = {
            NextConfiguration: self.next_configuration,
            FollowUsers: self.follow_users,
            Pull: self.pull,
            HandOver: self.freeze_abandoned,
            AskDrop: self.delete_at_source,
            DropTaken: self._recovered_shards.delete_taken,
        }
        return {kind: partial(self._with_claim, function) for kind, function in functions.items()}

    def start(self) -> None:
        self._memory_watch.start()
        self._session_eviction.start()
        self._reporter.start()
        self.coordinator.start()
        self._consistency_check.start(self._replica, frozenset(self._replica.members.incarnations))

    def stop(self) -> None:
        self._memory_watch.stop()
        self._session_eviction.stop()
        self._reporter.stop()
        self.coordinator.stop()
        self._consistency_check.stop()

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        self._memory_watch.on_applied(entries)

    def on_role_change(self) -> None:
        self._memory_watch.on_role_change()
        self._consistency_check.on_role_change(self._replica.is_leader)

    def on_members_changed(self) -> None:
        self._consistency_check.set_voters(frozenset(self._replica.members.incarnations))

    @property
    def claim(self) -> ClaimState:
        return self._claim.state

    def status(self, role_since: float) -> dict[str, Any]:
        found: dict[str, Any] = self._claim.status()
        if self._replica.is_leader:
            silent_seconds = self._clock.seconds() - max(role_since, self._controllers_answered_at)
            found["cut_off"] = silent_seconds > CUT_OFF_SECONDS
            found |= {"gone": self._recovered_shards.gone, "contradicted": self._is_contradicted}
            found["oldest_lock"] = self.coordinator.oldest_lock()
        return {name: value for name, value in found.items() if value} | self._memory_watch.status()

    async def _with_claim(self, function: Callable[[Any], Awaitable[None]], task: Any) -> None:
        """Execute a task. A recovered group executes none before it has the claim of its gid."""
        if self.claim is ClaimState.MISSING:
            await self._replica.read(Read(()))
            await self._claim.confirm()
        await function(task)

    async def next_configuration(self, task: NextConfiguration) -> None:
        """Fetch the next configuration, check that its group of this gid is this one, and append it to the log."""
        if self.claim is not ClaimState.CONFIRMED:
            await self._replica.read(Read(()))
            await self._claim.confirm()
        answer = await self._fetch_configuration(task.num, task.users)
        await self._check_not_lost(answer.configuration)
        if answer.configuration.num != task.num:
            raise NotReady
        # A new leader may not have applied its whole log, which can end with a recovery of the group.
        await self._replica.read(Read(()))
        mine = await self._claim.is_mine(answer)
        if self._machine.level >= MOVES_LEVEL:
            while self._machine.find_blocking(answer.configuration, mine):
                await deferLater(self._clock, PAUSE_SECONDS)
                if not self._machine.find_blocking(answer.configuration, mine):
                    raise NotReady  # the claim may have changed meanwhile
        is_outdated = mine and self._machine.needs_claim and not await self._is_newest(task.num)
        configure = Configure(answer.cluster, answer.configuration, mine, is_outdated)
        reply = await self._replica.submit(GROUP_COMMANDS.encode(configure))
        self._is_contradicted = isinstance(reply, Refused)
        if not isinstance(reply, Done):
            self._log_refusal(task.num, reply)
            raise NotReady

    async def _check_not_lost(self, fetched: Configuration) -> None:
        """Raise NotReady if the controllers have lost the applied configuration, and made another one with its number.

        Later ones could take shards from this group for one that has already handed them over.
        """
        applied = self._machine.applied.configuration
        if not applied.num or fetched.num < applied.num:
            return
        is_newest = fetched.num == applied.num
        known = fetched if is_newest else (await self._configuration(applied.num, self._gid)).configuration
        if known.num == applied.num and not known.has_owners_of(applied):
            if not self._is_contradicted:
                self._log_refusal(applied.num + 1, "the controllers have lost the one before it")
            self._is_contradicted = True
            raise NotReady
        if is_newest:
            self._is_contradicted = False

    def _log_refusal(self, num: int, reply: object) -> None:
        _log.error("Configuration {num} was refused: {reply}", event="configuration_refused", num=num, reply=reply)

    async def follow_users(self, task: FollowUsers) -> None:
        """Fetch a newer table of users, and append it to the log.

        This group applies no configuration meanwhile, so only this shows that it was recovered without its servers.
        """
        await self._replica.read(Read(()))
        await self._claim.confirm()
        await self._fetch_configuration(NO_CONFIGURATION, task.users)

    async def _fetch_configuration(self, num: int, users: int) -> ConfigurationAnswer:
        """Wait for configuration ``num``, or for a newer table than version ``users``, which is appended to the log."""
        known = self._machine.controllers.num
        # A new group adopts its first table at level 0, which drops previous passwords. So it is fetched once more.
        has_level = self._machine.level >= ROTATION_LEVEL
        refetches = has_level and users > 1 and not self._has_whole_users
        group = (self._identity, self._replica.members.epoch)
        query = QueryConfiguration(
            num,
            self._gid,
            users - 1 if refetches else users,
            self._machine.cluster,
            known,
            *group,
            *self._memory_watch.report(),
            self._machine.level,
        )
        answer = await self._query(CTL_NEXT, query, CONFIGURATION_HELD_SECONDS + ASK_SECONDS)
        if answer.users is not None and (answer.users.version > users or answer.users.previous):
            await self._replica.submit(GROUP_COMMANDS.encode(AdoptUsers(answer.cluster, answer.users)))
        self._has_whole_users = has_level
        if answer.controllers_num > known:
            adopt = AdoptControllers(answer.cluster, answer.controllers_num, answer.controllers)
            await self._replica.submit(GROUP_COMMANDS.encode(adopt))
        await self._reporter.report(answer)
        return answer

    async def _is_newest(self, num: int) -> bool:
        """Return whether there is no later configuration."""
        return num >= (await self._newest_configuration()).num

    async def _newest_configuration(self) -> Configuration:
        return (await self._configuration(-1, self._gid)).configuration

    async def _get_claim(self, member: GroupEntry, cluster: str) -> str:
        """Claim the gid; return the identity of the group that has the claim."""
        claim = CONTROLLER_COMMANDS.encode(Claim(self._gid, member.joined, self._identity, cluster))
        granted = await self._ask_controllers(CTL_CLAIM, claim, ASK_SECONDS)
        if not isinstance(granted, Done):
            raise NotReady
        return str(granted.value)

    async def pull(self, task: Pull) -> None:
        """Copy a shard: fetch its chunks and append them to the log. While one is logged, the next one is requested.

        This ends when the freeze has to be requested, when the state did not expect a chunk, or for a backup.
        """
        if self._pauses.is_paused():
            raise NotReady
        with self._pauses.copying():
            try:
                if not self._lost_groups.is_known_lost(task.source):
                    await self._pull(task)
                    return
            except (KVError, NotReady):  # new servers may answer at the addresses of the lost ones
                if not await self._is_abandoned(task.source):
                    raise
            await self._replace_lost_source(task)

    async def _is_abandoned(self, owner: ShardOwner) -> bool:
        return self._machine.level >= MOVES_LEVEL and await self._lost_groups.check(owner)

    async def _replace_lost_source(self, task: Pull) -> None:
        """Continue with the copy that was frozen for the abandoned source."""
        source = await self._lost_groups.find_source(task.shard, task.source)
        # Without this, a move that was cancelled in a later configuration would get an empty shard.
        if not await self._is_newest(self._machine.configuration.num) and not await self._is_blocked_by(task):
            raise NotReady
        for present in self._pulls_like(task):
            if source is None:
                await self._start_empty(present)
            else:
                text = "Shard {shard}: its group was abandoned, so the older copy of group {gid} is used"
                _log.warn(text, event="shard_rescued", shard=task.shard, gid=source.gid)
                newest, known = await self._newest_configuration(), await self._configuration(source.num, source.gid)
                endpoints = newest.endpoints_of(source) or known.configuration.endpoints_of(source)
                await self._log_chunk(present, PullAnswer("ahead"), Rescue(source, endpoints))

    async def _start_empty(self, task: Pull) -> None:
        _log.error(
            "Shard {shard} starts empty: only an abandoned group had it", event="shard_emptied", shard=task.shard
        )
        last = with_new_numbers(task, PullAnswer("rows", (), BEGINNING, True, True))
        await self._log_chunk(task, last, Rescue(task.source, task.endpoints))

    async def _is_blocked_by(self, task: Pull) -> bool:
        return (task.shard, task.num) in await self._find_blocking()

    async def _find_blocking(self) -> list[tuple[int, int]]:
        """Return the copies that block the next configuration; none if there is no next one."""
        num = self._machine.configuration.num + 1
        answer = await self._configuration(num, self._gid)
        if not answer.configuration.num == num == self._machine.configuration.num + 1:
            return []
        return self._machine.find_blocking(answer.configuration, answer.claimed_by in ("", self._identity))

    async def _pull(self, task: Pull) -> None:
        logged: Deferred[bool] = succeed(True)
        owner = (task.source.gid, task.source.joined)
        self._copying.append(owner)
        try:
            if self._has_limit:
                # The request for the first chunk could freeze the shard, so this one asks only for its size.
                self._announce_waiting()
                await self._require_room(task, await self._old_owners.ask(task, SHARD_PULL, self._no_rows(task)))
            while True:
                begun = self._clock.seconds()
                self._announce_waiting()
                answer = await self._check_chunk(task, await self._request_chunk(task))
                await self._require_room(task, answer)
                # Another leader may have logged a chunk of the same number that ends elsewhere: this one would leave a
                # gap after it.
                if not await logged or (answer.state == "ahead" and self._needs_freeze(task)):
                    return
                if answer.state == "rows":
                    self._frozen_at.setdefault((task.shard, task.num), begun)
                logged = ensureDeferred(self._log_chunk(task, answer))
                if answer.level or (answer.state == "ahead" and self._pauses.is_paused()):
                    await logged
                    return
                task = msgspec.structs.replace(task, chunk=task.chunk + 1, cursor=answer.cursor)
        finally:
            logged.addErrback(lambda _: None)
            self._copying.remove(owner)
            if not self._copying:
                self._announcements.cancel()

    async def _require_room(self, task: Pull, answer: Any) -> None:
        """Raise NotReady unless a shard of the size in this answer fits into the memory.

        Its old owner then goes on serving it. A shard that was frozen after it had been admitted is always completed.
        """
        if not isinstance(answer, PullAnswer) or answer.state not in ("ahead", "rows") or not self._has_limit:
            return
        if answer.state == "rows" and task.chunk:
            return
        need_bytes = answer.need_bytes or 2 * answer.total_bytes  # older servers send no estimate
        if not self._memory_watch.admits((task.shard, task.num), need_bytes, has_begun=task.chunk > 0):
            await deferLater(self._clock, NO_ROOM_SECONDS)
            raise NotReady

    def _announce_waiting(self) -> None:
        """Every WAITING_SECONDS, send a request without effect to old owners that have waited since the last time."""
        if self._clock.seconds() < self._next_check:
            return
        self._next_check = self._clock.seconds() + WAITING_SECONDS
        pulls = [task for task in self._machine.tasks() if isinstance(task, Pull)]
        one_of_each = {(task.source.gid, task.source.joined): task for task in pulls}
        before, self._waiting = self._waiting, one_of_each.keys() - self._copying
        requests = [self._announce(one_of_each[owner]) for owner in sorted(self._waiting & before)]
        self._announcements = DeferredList(requests, consumeErrors=True)

    def _announce(self, task: Pull) -> Deferred[Any]:
        return self._ask(self._old_owners.endpoints(task), SHARD_PULL, self._no_rows(task), ASK_SECONDS)

    def _no_rows(self, task: Pull) -> bytes:
        return self._encode_request(task, NO_ROWS, 0, freeze=False)

    def _encode_request(self, task: Pull, cursor: Cursor, bytes_max: int, freeze: bool) -> bytes:
        machine = self._machine
        whose, holder = (task.source.gid, self._gid, machine.cluster), machine.configuration.holders[task.shard]
        request = PullRows(task.shard, task.source.num, cursor, bytes_max, freeze, *whose, level=machine.level)
        return PULLS.encode(msgspec.structs.replace(request, holder=holder, is_rescue=task.is_rescue))

    def _needs_freeze(self, task: Pull) -> bool:
        """Return whether the state says now that a shard must be frozen, because changes come too fast."""
        return any(each.freeze for each in self._pulls_like(task))

    def _pulls_like(self, task: Pull) -> list[Pull]:
        """Return the present task for the same copy, if there still is one."""
        return [each for each in self._machine.tasks() if isinstance(each, Pull) and task_key(each) == task_key(task)]

    async def _log_chunk(self, task: Pull, answer: PullAnswer, rescue: Rescue | None = None) -> bool:
        """Append a chunk to the log; return whether it was the next one of the state."""
        facts = (answer.runs, answer.cursor, answer.level, answer.last, answer.total_bytes)
        install = GROUP_COMMANDS.encode(Install(task.shard, task.num, task.chunk, *facts, rescue))
        self._replica.check_write(len(install))
        reply = await self._replica.submit(install, BEGUN_WORK)
        self._count_chunk((task.shard, task.num), len(install), answer.last)
        return bool(reply == Done(True))

    async def _request_chunk(self, task: Pull) -> Any:
        request = self._encode_request(task, task.cursor, COPY_CHUNK_BYTES, task.freeze)
        return await self._old_owners.ask(task, SHARD_PULL, request)

    async def _check_chunk(self, task: Pull, answer: Any) -> PullAnswer:
        """Return an answer that contains a chunk.

        Raises:
            NotReady: the source has none yet.
            Malformed: a run was changed.
        """
        if isinstance(answer, PullAnswer) and answer.state != "gone":
            self._recovered_shards.on_found(task)
        if not isinstance(answer, PullAnswer) or answer.state not in ("rows", "ahead", "gone"):
            raise NotReady
        if answer.state == "gone":
            # A new leader may not have applied its whole log: after a linearizable read the shard may be complete here.
            await self._replica.read(Read(()))
            if task.is_rescue and self._pulls_like(task) and await self._recovered_shards.is_from(task.source, answer):
                await self._start_empty(task)
                raise NotReady
            return await self._recovered_shards.on_gone(task, answer)
        for run in answer.runs:
            run.check()
        return with_new_numbers(task, answer) if task.is_rescue and answer.last else answer

    def _count_chunk(self, copy: tuple[int, int], size: int, last: bool) -> None:
        """Update the statistics for a chunk; the last one makes the shard available again."""
        self._stats.shard_bytes_received += size
        if last:
            self._stats.shards_received += 1
            self._stats.move_pauses.observe(self._clock.seconds() - self._frozen_at.pop(copy, self._clock.seconds()))

    async def _configuration(self, num: int, gid: int) -> ConfigurationAnswer:
        return await self._query(CTL_QUERY, QueryConfiguration(num, gid, cluster=self._machine.cluster), ASK_SECONDS)

    async def _query(self, verb: str, query: QueryConfiguration, seconds: float) -> ConfigurationAnswer:
        answer = await self._ask_controllers(verb, CONFIGURATION_QUERIES.encode(query), seconds)
        if not isinstance(answer, ConfigurationAnswer):
            raise NotReady
        self._controllers_answered_at = self._clock.seconds()
        return answer

    async def freeze_abandoned(self, task: HandOver) -> None:
        """Freeze the shards that block the next configuration, if their new owner has asked for none of them for long.

        These are moves that cannot be cancelled, usually because one of the groups was too old for that.
        """
        gid, now = task.taker.gid, self._clock.seconds
        self._asked_at[gid] = now()
        try:
            while True:
                seconds = self._asked_at[gid] + NEW_OWNER_TIMEOUT_SECONDS - now()
                with suppress(*REPEATED_ERRORS):
                    if seconds <= 0 and (blocking := self._handed_to(gid, await self._find_blocking())):
                        break
                await deferLater(self._clock, max(seconds, NEWEST_SECONDS))
        finally:
            del self._asked_at[gid]
        for each in blocking:
            taker = each.taker if self._machine.level >= MOVES_LEVEL else None
            await self._replica.submit(GROUP_COMMANDS.encode(Freeze(each.shard, each.num, taker=taker)))

    def _handed_to(self, gid: int, copies: Collection[tuple[int, int]]) -> list[HandOver]:
        handed = [each for each in self._machine.tasks() if isinstance(each, HandOver)]
        return [each for each in handed if each.taker.gid == gid and (each.shard, each.num) in copies]

    async def delete_at_source(self, task: AskDrop) -> None:
        """Have the old owner delete a shard that was taken over, and record that in the log."""
        if task.endpoints and not self._lost_groups.is_known_lost(task.source):
            whose = task.source.gid, self._gid, self._machine.cluster
            drop = GROUP_COMMANDS.encode(Drop(task.shard, task.source.num, *whose))
            try:
                answer = await self._old_owners.ask(task, SHARD_DROP, drop)
                if not (isinstance(answer, Done) and answer.value is True):
                    raise NotReady
            except (KVError, NotReady):
                if not await self._is_abandoned(task.source):
                    raise
        await self._replica.submit(GROUP_COMMANDS.encode(Dropped(task.shard, task.source.num)))
