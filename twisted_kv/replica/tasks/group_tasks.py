"""The background tasks of a group's leader, for configurations, users, shard moves and transactions."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS
from twisted_kv.common.scheduling.tasks import ROUNDING_SECONDS
from twisted_kv.consensus.types import Entry
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.handlers.backup_pauses import BackupPauses
from twisted_kv.replica.handlers.group_reports import NO_CONFIGURATION
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import AskControllers, MemberParts
from twisted_kv.replica.quota_ledger import QuotaLedger
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.replica.tasks.claim_check import ClaimCheck
from twisted_kv.replica.tasks.consistency_check import ConsistencyCheck
from twisted_kv.replica.tasks.coordinator import Coordinator
from twisted_kv.replica.tasks.loss_reporter import LossReporter
from twisted_kv.replica.tasks.memory_watch import MemoryWatch
from twisted_kv.replica.tasks.old_owners import ASK_SECONDS
from twisted_kv.replica.tasks.quota_watch import QuotaWatch
from twisted_kv.replica.tasks.reconciler import PAUSE_SECONDS, REPEATED_ERRORS, ClaimState, NotReady, Tasks
from twisted_kv.replica.tasks.reporter import Reporter
from twisted_kv.replica.tasks.session_eviction import SessionEviction
from twisted_kv.replica.tasks.shard_pulls import ShardPulls
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptControllers,
    AdoptUsers,
    Configure,
    Done,
    ErrorOutcome,
    Read,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.controller_commands import (
    CONFIGURATION_QUERIES,
    CONTROLLER_COMMANDS,
    Claim,
    ConfigurationAnswer,
    QueryConfiguration,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, DropTaken, FollowUsers, HandOver, NextConfiguration, Pull
from twisted_kv.state_machine.move_commands import Freeze
from twisted_kv.transport.protocol import CTL_CLAIM, CTL_NEXT, CTL_QUERY

_log: Final = Logger(__name__)
UNHELD_POLLS_MAX: Final = 3
"""The number of polls that may end immediately before the task pauses.

A new group's first polls do, because the controllers need its reports.
"""
NEWEST_SECONDS: Final = 1.0
"""While a new owner is silent, the controllers are asked this often whether a later configuration is waiting."""
CUT_OFF_SECONDS: Final = 10.0
"""A leader's status reports it as cut off if the controllers have not answered for this long."""


class GroupTasks(Tasks):
    """A group's tasks: applying configurations, copying shards from other groups, and deleting the old copies.

    Args:
        ask: sends a request to the leader among the given endpoints.
        asked_at: when each destination group last asked for a shard, by gid. The request handlers update it.
        on_failed: called if the server must stop, because the group was recovered without it.
        pauses: the backup pauses, during which no shard is copied.
        coordinator: the transaction coordinator. It runs separately from the other tasks, whose concurrency is limited.
        ledger: the usage of the quotas, which the request handlers update too.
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
        pauses: BackupPauses,
        coordinator: Coordinator,
        ledger: QuotaLedger,
    ) -> None:
        gid, clock, ask_controllers = parts.gid, parts.clock, parts.ask_controllers
        assert ask_controllers is not None
        self._consistency_check = consistency_check
        self._gid = gid
        self._node, self._peers = parts.node, parts.peers
        self._identity = replica.members.identity
        self._replica = replica
        self._ask_controllers = ask_controllers
        self._clock = clock
        self._machine = machine
        self._asked_at = asked_at
        self._new_owner_seconds = parts.settings.new_owner_seconds
        self._ledger = ledger
        self._quota_watch = QuotaWatch(parts, replica, machine, ledger, ask)
        self._memory_watch = MemoryWatch(parts, replica, machine, self._quota_watch.eviction.evict_bytes)
        self._session_eviction = SessionEviction(parts, replica, machine, coordinator.waiting_sessions)
        self._pulls = ShardPulls(
            parts, replica, machine, ask, pauses, self._memory_watch, self._configuration, self._find_blocking
        )
        self._claim = ClaimCheck(
            gid, replica.members, machine, partial(self._configuration, gid=gid), self._get_claim, on_failed
        )
        fetch_newest = partial(self._configuration, -1, gid)
        self._reporter = Reporter(
            gid, replica, ask_controllers, fetch_newest, clock, lambda: machine.configuration.num, parts.settings
        )
        self._loss_reporter = LossReporter(gid, replica, machine, ask_controllers, clock)
        self._coordinator = coordinator
        self._controllers_answered_at = 0.0
        self._is_contradicted = False
        self._users_level = 0

    @property
    def work(self) -> Mapping[type, Callable[[Any], Any]]:
        functions: Mapping[type, Callable[[Any], Awaitable[None]]] = {
            NextConfiguration: self.next_configuration,
            FollowUsers: self.follow_users,
            Pull: self._pulls.pull,
            HandOver: self.freeze_abandoned,
            AskDrop: self._pulls.delete_at_source,
            DropTaken: self._pulls.recovered.delete_taken,
        }
        return {kind: partial(self._with_claim, function) for kind, function in functions.items()}

    def start(self) -> None:
        self._quota_watch.start()
        self._memory_watch.start()
        self._session_eviction.start()
        self._reporter.start()
        self._loss_reporter.start()
        self._coordinator.start()
        self._consistency_check.start(self._replica, frozenset(self._replica.members.incarnations))

    def stop(self) -> None:
        self._memory_watch.stop()
        self._quota_watch.stop()
        self._session_eviction.stop()
        self._reporter.stop()
        self._loss_reporter.stop()
        self._coordinator.stop()
        self._consistency_check.stop()

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        self._quota_watch.on_applied()
        self._memory_watch.on_applied(entries)
        self._loss_reporter.poke()

    def on_role_change(self) -> None:
        self._memory_watch.on_role_change()
        self._loss_reporter.poke()
        self._consistency_check.on_role_change(self._replica.is_leader)

    def on_members_changed(self) -> None:
        self._consistency_check.set_voters(frozenset(self._replica.members.incarnations))

    @property
    def claim(self) -> ClaimState:
        return self._claim.state

    def status(self, role_since: float) -> ReplicaStatus:
        status = ReplicaStatus.combined(self._claim.status(), self._memory_watch.status())
        if self._replica.is_leader:
            status.cut_off = self._clock.seconds() - max(role_since, self._controllers_answered_at) > CUT_OFF_SECONDS
            status.gone, status.contradicted = self._pulls.recovered.gone, self._is_contradicted
            status.oldest_lock = self._coordinator.oldest_lock()
            status.quotas = [*self._ledger.figures()]
        return status

    async def _with_claim(self, function: Callable[[Any], Awaitable[None]], task: Any) -> None:
        """Execute a task. In a recovered group, first confirm that the group is registered as its gid's owner."""
        if self.claim is ClaimState.MISSING:
            await self._replica.read(Read(()))
            await self._claim.confirm()
        await function(task)

    async def next_configuration(self, task: NextConfiguration) -> None:
        """Fetch the next configuration, check whether this gid refers to this group, and append it to the log.

        A new group skips the configurations from before its gid first joined, since none of them concerns it.
        """
        answer = await self._poll(task)
        if skips := answer.unjoined_until > task.num:
            answer = await self._configuration(answer.unjoined_until, self._gid)
            if answer.configuration.num > answer.unjoined_until:  # the controllers have been recovered meanwhile
                raise NotReady
        # A new leader may not have applied its whole log, which can end with a recovery of the group.
        await self._replica.read(Read(()))
        mine = await self._claim.is_mine(answer)
        while blocking := self._machine.find_blocking(answer.configuration, mine):
            self._pulls.barrier.exempt(blocking)
            await deferLater(self._clock, PAUSE_SECONDS)
            if not self._machine.find_blocking(answer.configuration, mine):
                raise NotReady  # the claim may have changed meanwhile
        is_outdated = mine and self._machine.needs_claim and not await self._is_newest(task.num)
        configure = Configure(answer.cluster, answer.configuration, mine, is_outdated, answer.revision_floor, skips)
        reply = await self._replica.submit(GROUP_COMMANDS.encode(configure))
        self._is_contradicted = isinstance(reply, ErrorOutcome)
        if not isinstance(reply, Done):
            self._log_refusal(task.num, reply)
            raise NotReady

    async def _poll(self, task: NextConfiguration) -> ConfigurationAnswer:
        """Long-poll the controllers until the task's configuration exists, and return their answer.

        The polls also deliver new permissions, so there is normally no pause between them.

        Raises:
            NotReady: the controllers keep answering immediately instead of holding the poll.
        """
        unheld = 0
        while unheld < UNHELD_POLLS_MAX:
            if self.claim is not ClaimState.CONFIRMED:
                await self._replica.read(Read(()))
                await self._claim.confirm()
            began = self._clock.seconds()
            answer = await self._fetch_configuration(task.num, task.users)
            unheld = unheld + 1 if self._clock.seconds() - began < PAUSE_SECONDS else 0
            await self._check_not_lost(answer.configuration)
            if answer.configuration.num == task.num:
                return answer
        raise NotReady

    async def _check_not_lost(self, fetched: Configuration) -> None:
        """Raise NotReady if the controllers lost the applied configuration and reused its number.

        Later configurations could assign this group's shards to a group that has already handed them over.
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
        """Fetch a newer user table, and append it to the log.

        This task also checks whether the group was recovered without these servers. No other task can detect that while
        a move keeps the group from applying configurations.
        """
        await self._replica.read(Read(()))
        await self._claim.confirm()
        await self._fetch_configuration(NO_CONFIGURATION, task.users)

    async def _fetch_configuration(self, num: int, users: int) -> ConfigurationAnswer:
        """Wait for configuration ``num``, or for a user table newer than version ``users``, which is then logged."""
        known = self._machine.controllers.num
        # A lower feature level drops parts of the table, so fetch it again at each new level.
        level = self._machine.level
        refetches = users > 0 and level > self._users_level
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
            (self._peers.get(self._node, ""), sum([node < self._node for node in self._peers])),
        )
        answer = await self._query(CTL_NEXT, query, CONFIGURATION_POLL_SECONDS + ASK_SECONDS)
        table = answer.users
        if table is not None and (table.version > users or table.previous or table.rates or table.quotas):
            await self._replica.submit(GROUP_COMMANDS.encode(AdoptUsers(answer.cluster, table)))
        self._users_level = level
        if answer.controllers_num > known:
            adopt = AdoptControllers(answer.cluster, answer.controllers_num, answer.controllers)
            await self._replica.submit(GROUP_COMMANDS.encode(adopt))
        self._loss_reporter.on_answer(answer)
        await self._reporter.report(answer)
        return answer

    async def _is_newest(self, num: int) -> bool:
        """Return whether there is no later configuration."""
        return num >= (await self._newest_configuration()).num

    async def _newest_configuration(self) -> Configuration:
        return (await self._configuration(-1, self._gid)).configuration

    async def _get_claim(self, member: GroupEntry, cluster: str) -> str:
        """Ask the controllers to register this group as the owner of its gid, and return the owner's identity.

        The first claim wins, so the result may identify another group.
        """
        claim = CONTROLLER_COMMANDS.encode(Claim(self._gid, member.joined, self._identity, cluster))
        granted = await self._ask_controllers(CTL_CLAIM, claim, ASK_SECONDS)
        if not isinstance(granted, Done):
            raise NotReady
        return str(granted.value)

    async def _find_blocking(self) -> list[tuple[int, int]]:
        """Return the moving shards that block the next configuration, as (shard, configuration number) pairs.

        The list is empty if there is no next configuration.
        """
        num = self._machine.configuration.num + 1
        answer = await self._configuration(num, self._gid)
        if not answer.configuration.num == num == self._machine.configuration.num + 1:
            return []
        return self._machine.find_blocking(answer.configuration, answer.claimed_by in ("", self._identity))

    async def _configuration(self, num: int, gid: int) -> ConfigurationAnswer:
        return await self._query(CTL_QUERY, QueryConfiguration(num, gid, cluster=self._machine.cluster), ASK_SECONDS)

    async def _query(self, verb: str, query: QueryConfiguration, seconds: float) -> ConfigurationAnswer:
        answer = await _query_controllers(self._ask_controllers, verb, query, seconds)
        self._controllers_answered_at = self._clock.seconds()
        return answer

    async def freeze_abandoned(self, task: HandOver) -> None:
        """Freeze the shards that block the next configuration, if their new owner has stopped asking for them.

        These are moves that cannot be cancelled.
        """
        gid, now = task.destination.gid, self._clock.seconds
        self._asked_at[gid] = now()
        blocking: list[HandOver] = []
        try:
            while not blocking:
                left = self._asked_at[gid] + self._new_owner_seconds - now()
                await deferLater(self._clock, left if ROUNDING_SECONDS < left < NEWEST_SECONDS else NEWEST_SECONDS)
                with suppress(*REPEATED_ERRORS):
                    blocking = await self._find_overdue(gid, now() + ROUNDING_SECONDS - self._asked_at[gid])
        finally:
            del self._asked_at[gid]
        for each in blocking:
            await self._replica.submit(
                GROUP_COMMANDS.encode(Freeze(each.shard, each.num, destination=each.destination))
            )

    async def _find_overdue(self, gid: int, silent_seconds: float) -> list[HandOver]:
        """Return the moves to group ``gid`` that block a configuration, if it is unresponsive or was abandoned."""
        if silent_seconds < NEWEST_SECONDS:
            return []
        is_late = silent_seconds >= self._new_owner_seconds
        overdue = {each for each in self._handed_to(gid) if is_late or await self._pulls.is_abandoned(each.destination)}
        blocking = set(await self._find_blocking() if overdue else ())
        return [each for each in self._handed_to(gid) if each in overdue and (each.shard, each.num) in blocking]

    def _handed_to(self, gid: int) -> list[HandOver]:
        return [each for each in self._machine.tasks() if isinstance(each, HandOver) and each.destination.gid == gid]


async def fetch_newest_configuration(ask_controllers: AskControllers, gid: int, machine: GroupMachine) -> Configuration:
    """Return the controllers' newest configuration, as this group may see it."""
    query = QueryConfiguration(-1, gid, cluster=machine.cluster)
    return (await _query_controllers(ask_controllers, CTL_QUERY, query, ASK_SECONDS)).configuration


async def _query_controllers(
    ask_controllers: AskControllers, verb: str, query: QueryConfiguration, seconds: float
) -> ConfigurationAnswer:
    answer = await ask_controllers(verb, CONFIGURATION_QUERIES.encode(query), seconds)
    if not isinstance(answer, ConfigurationAnswer):
        raise NotReady
    return answer
