"""Reports what other groups need to know if this one is lost (state_machine/controller/loss_records)."""

from contextlib import suppress
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.tasks import Occurrence, RunningTasks
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import AskControllers
from twisted_kv.replica.tasks.old_owners import ASK_SECONDS
from twisted_kv.replica.tasks.reconciler import REPEATED_ERRORS, NotReady
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import newest_member
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, Claim, ConfigurationAnswer
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.revisions import REVISION_GAP
from twisted_kv.state_machine.rows import COPY_BITS
from twisted_kv.transport.protocol import CTL_CLAIM

DELAY_SECONDS: Final = 0.1
"""Changes within this time share one report."""


class LossReporter:
    """Reports finished moves and unexpectedly high revisions to the controllers while its replica is the leader.

    Both are derived from the state, so the first report after an upgrade also covers what older versions did.
    """

    def __init__(
        self, gid: int, replica: Replica, machine: GroupMachine, ask_controllers: AskControllers, clock: IReactorTime
    ) -> None:
        self._gid = gid
        self._replica = replica
        self._machine = machine
        self._ask_controllers = ask_controllers
        self._clock = clock
        self._running = RunningTasks()
        self._revision_floor = self._recoveries = 0
        self._reported: set[tuple[int, int]] = set()
        self._checked_tasks: object = None
        self._due = Occurrence()

    def start(self) -> None:
        """Start reporting."""
        self._running.start(self._run())

    def stop(self) -> None:
        """Stop reporting."""
        self._running.cancel()

    def on_answer(self, answer: ConfigurationAnswer) -> None:
        """Record what the controllers know. After a recovery, they may have lost earlier reports."""
        if answer.recoveries != self._recoveries:
            self._reported = set()
        self._revision_floor, self._recoveries, self._checked_tasks = answer.revision_floor, answer.recoveries, None
        self.poke()

    def poke(self) -> None:
        """Report soon if the state or the role has changed."""
        if self._is_due():
            self._due.happen()

    def _is_due(self) -> bool:
        # The machine derives new tasks whenever a move advances or revisions are raised.
        return self._revision_floor > 0 and self._replica.is_leader and self._machine.tasks() is not self._checked_tasks

    async def _run(self) -> None:
        while True:
            if not self._is_due():
                await self._due.wait()
            await deferLater(self._clock, DELAY_SECONDS)
            if self._is_due():
                with suppress(*REPEATED_ERRORS):
                    await self._report()

    async def _report(self) -> None:
        machine, identity, recoveries = self._machine, self._replica.members.identity, self._recoveries
        tasks, member = machine.tasks(), newest_member(machine.configuration, self._gid)
        finished, highest = machine.finished_moves(), machine.highest_revision()
        expected = max(self._revision_floor, (machine.configuration.num + 1) << COPY_BITS) + REVISION_GAP // 2
        revision, new = highest if highest > expected else 0, tuple(sorted(finished - self._reported))
        if member is not None and not machine.needs_claim and (revision or new):
            report = Claim(self._gid, member.joined, identity, machine.cluster, revision=revision, finished=new)
            answer = await self._ask_controllers(CTL_CLAIM, CONTROLLER_COMMANDS.encode(report), ASK_SECONDS)
            if not isinstance(answer, Done) or recoveries != self._recoveries:
                raise NotReady
            self._reported, self._revision_floor = finished, max(self._revision_floor, revision)
        self._checked_tasks = tasks
