"""Executes placement steps and runs scheduled backups on the controller leader.

Each round queries the groups, confirms leadership, derives the steps again, and executes one. A deposed or paused
controller can still send one outdated step. Each step therefore names the state from which it was derived, and is
refused if the host table, the configuration or the group's membership has changed since.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.errors import KVError
from twisted_kv.interfaces import Handler, LeaderCall
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.operations.hosts.archiver_supervisor import ArchiverSupervisor
from twisted_kv.operations.hosts.backup_schedule import BackupSchedule, TakeBackup
from twisted_kv.operations.hosts.messages import SILENT_SECONDS, Overview
from twisted_kv.operations.hosts.observer import ClusterObserver
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.operations.hosts.registry import HostRegistry
from twisted_kv.operations.placement import rules
from twisted_kv.operations.placement.effects import effect_of
from twisted_kv.operations.placement.layout import (
    IDLE_ACTIONS,
    MEMBER_ACTIONS,
    THRESHOLDS,
    Action,
    Layout,
    PlacementStep,
    Thresholds,
)
from twisted_kv.replica.member import Member
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.hosts import HostsChange
from twisted_kv.transport.protocol import ADM_MEMBERS, CHANGE_MEMBERS, ChangeMember

STEP_SECONDS: Final = 3.0
PAUSE_SECONDS_MIN: Final = 0.1
"""The delay after a round that took a step. While rounds take none, it grows up to one of the next two constants."""
WAITING_PAUSE_SECONDS: Final = 1.0
RESTING_PAUSE_SECONDS: Final = 3.0
_FOREVER_SECONDS: Final = 1e9


class Arranger:
    """The part of a controller that manages hosts. It does nothing in a cluster without hosts.

    Args:
        machine: the state machine of the member.
        wall: returns the Unix time.
        failed: called after an error in this code.
        archiver: None to take only full backups.
    """

    log = Logger(__name__)

    def __init__(
        self,
        member: Member,
        machine: ControllerMachine,
        call_leader: LeaderCall,
        wall: Callable[[], float],
        failed: Callable[[Failure], None],
        take_backup: TakeBackup,
        thresholds: Thresholds = THRESHOLDS,
        archiver: ArchiverSupervisor | None = None,
    ) -> None:
        self._member = member
        self._machine = machine
        self._call_leader = call_leader
        self._observer = ClusterObserver(
            machine, lambda: member.peers, call_leader, member.parts.clock, wall, thresholds
        )
        self._backups = BackupSchedule(take_backup, wall, archiver)
        self._registry = HostRegistry(member, machine, self._observer, self._backups, wall)
        self._silent: set[str] = set()
        self._blocked: set[str] = set()
        self._is_closed = False
        self._running = ensureDeferred(self._run())
        self._running.addErrback(lambda failure: None if self._is_closed else failed(failure))

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The handlers for requests from hosts and administrators, by verb."""
        return self._registry.handlers

    def overview(self) -> Overview | None:
        """Return this controller's view of the hosts, or None unless it leads a cluster of hosts."""
        return self._registry.overview() if self._is_in_charge() else None

    def status(self) -> MemberStatus:
        """Return the findings about the hosts, while there is an overview."""
        overview = self.overview()
        return MemberStatus(placement=None if overview is None else judge(overview))

    def close(self) -> Deferred[None]:
        """Stop. A step that was sent may still take effect."""
        self._is_closed = True
        self._running.cancel()
        self._backups.stop()
        return succeed(None)

    async def _run(self) -> None:
        wait_until, pause = self._member.long_polls.wait_until, PAUSE_SECONDS_MIN
        while await wait_until(self._is_in_charge, _FOREVER_SECONDS):
            pause = max(PAUSE_SECONDS_MIN, min(1.5 * pause, await self._take_step()))
            if self._is_closed:  # some calls turn a cancellation into an ordinary failure
                raise CancelledError
            await wait_until(self._until_change(), pause)
            if not self._is_in_charge():
                self._backups.stop()

    def _is_in_charge(self) -> bool:
        replica = self._member.replica
        return replica is not None and replica.is_leader and bool(self._machine.hosts.hosts)

    def _until_change(self) -> Callable[[], bool]:
        version = self._machine.hosts.header.version
        return lambda: self._machine.hosts.header.version != version

    async def _take_step(self) -> float:
        """Run one round, trying steps until one succeeds. Return the maximum delay before the next round."""
        await self._observer.observe()
        if await self._registry.confirm():
            return PAUSE_SECONDS_MIN
        await self._record_silence(self._observer.layout())
        await self._advance_backups()
        async with self._registry.deciding:
            return await self._take_first_step()

    async def _take_first_step(self) -> float:
        layout = self._observer.layout()
        steps = [*rules.steps(layout)]
        self._log_blocked({step.text for step in steps if step.action is Action.BLOCKED})
        texts = {step.text for step in steps}
        self._registry.errors = errors = {text: why for text, why in self._registry.errors.items() if text in texts}
        # A step that has failed before comes last, so that it cannot hold up the other groups.
        for step in sorted([step for step in steps if step.action not in IDLE_ACTIONS], key=lambda s: s.text in errors):
            error = await self._execute(step, layout)
            if error is None:
                self.log.info("Placement: {step}", event="step_taken", action=step.action.value, step=step.text)
                return PAUSE_SECONDS_MIN
            if errors.pop(step.text, None) == error != "":
                self.log.warn("Cannot {step}: {error}", event="step_failed", step=step.text, error=error)
            errors[step.text] = error
            if not self._is_in_charge():
                break
        is_waiting = any(step.action not in (Action.BLOCKED, Action.NOTE) for step in steps)
        return WAITING_PAUSE_SECONDS if is_waiting else RESTING_PAUSE_SECONDS

    async def _execute(self, step: PlacementStep, layout: Layout) -> str | None:
        """Execute a step. Return None on success, "" if it must simply be derived again, or else why it failed."""
        if step.action not in MEMBER_ACTIONS:
            hosts, change = effect_of(step, layout)
            command = self._registry.command(hosts, "" if step.action is Action.READDRESS else step.text)
            refusal = await self._registry.commit(replace(command, num=layout.configuration.num, change=change))
            return None if refusal is None else str(getattr(refusal, "text", ""))
        members = layout.groups[step.gid].members
        action: Any = step.action.value
        request = ChangeMember(
            step.gid,
            action,
            step.node,
            step.endpoints[0] if step.action is Action.ADD else "",
            self._observer.cluster,
            members.identity,
            layout.header.settings.replicas,
            num=members.num,
        )
        endpoints = sorted({*self._observer.peers().get(step.gid, {}).values()} - {""})
        try:
            answer = await self._call_leader(endpoints, ADM_MEMBERS, CHANGE_MEMBERS.encode(request), STEP_SECONDS)
        except KVError as error:
            return error.text
        if isinstance(answer, ErrorOutcome):
            return answer.text
        if step.action is Action.LEAD:
            self._observer.handovers.add(self._member.parts.clock.seconds(), step)
        return None

    async def _record_silence(self, layout: Layout) -> None:
        """Record in the history which hosts have stopped reporting, and which have returned."""
        now, observer = self._member.parts.clock.seconds(), self._observer
        present = {host.name: host for host in layout.hosts if host.row.state != "removed"}
        silent = {name for name, host in present.items() if now - observer.heard_at(host.row.id) >= SILENT_SECONDS}
        fallen = sorted(silent - self._silent)
        returned = sorted([name for name in self._silent if name in present and present[name].answers])
        self._silent = (self._silent | silent) & (present.keys() - {*returned})
        for names, text in ((fallen, "no report from {}"), (returned, "reports from {} arrive again")):
            if names:
                line = text.format(", ".join(names))
                self.log.warn("Hosts: {line}", event="hosts_changed", line=line)
                await self._registry.commit(self._registry.command(HostsChange(self._machine.hosts.header), line))

    async def _advance_backups(self) -> None:
        """Advance the backup schedule and record its result. If that fails, a later round records it."""
        header = self._machine.hosts.header
        if not self._is_closed and (after := self._backups.advance(header, self._observer.cluster)) != header:
            await self._registry.commit(self._registry.command(HostsChange(after), ""))

    def _log_blocked(self, blocked: set[str]) -> None:
        # Compare only the count, because the texts contain the free memory, which keeps changing.
        if len(blocked) > len(self._blocked):
            for text in sorted(blocked):
                self.log.warn("Placement is blocked: {step}", event="placement_blocked", step=text)
        self._blocked = blocked
