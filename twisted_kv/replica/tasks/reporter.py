"""Reports a group's voters, feature level and last committed entry to the controllers (state_machine/claims)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.consensus.types import NodeID
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import AskControllers
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.replica.tasks.old_owners import ASK_SECONDS
from twisted_kv.replica.tasks.reconciler import REPEATED_ERRORS
from twisted_kv.state_machine.claims import voters_of
from twisted_kv.state_machine.commands import Read
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, Claim, ConfigurationAnswer
from twisted_kv.transport.protocol import CTL_CLAIM

STALLED_SECONDS: Final = 0.1
"""A member that is missing committed entries, and has received none for this long, triggers an immediate report."""


class Reporter:
    """Reports the group's state to the controllers periodically, and immediately if a member falls behind.

    The immediate report matters because recovering the group from that member would lose writes.

    Args:
        fetch_newest: returns the newest configuration, with the identity of the group registered as the gid's owner.
        applied: returns the number of the configuration that the group has applied.
    """

    def __init__(
        self,
        gid: int,
        replica: Replica,
        ask_controllers: AskControllers,
        fetch_newest: Callable[[], Awaitable[ConfigurationAnswer]],
        clock: IReactorTime,
        applied: Callable[[], int],
        settings: MemberSettings = MEMBER_SETTINGS,
    ) -> None:
        self._report_seconds = settings.report_seconds
        self._gid = gid
        self._replica = replica
        self._ask_controllers = ask_controllers
        self._fetch_newest = fetch_newest
        self._clock = clock
        self._applied = applied
        self._next_report = 0.0
        self._watching = RunningTasks()

    def start(self) -> None:
        """Watch the other members while this one leads."""
        self._watching.start(self._watch())

    def stop(self) -> None:
        """Stop watching."""
        self._watching.cancel()

    async def report(self, answer: ConfigurationAnswer, at_once: bool = False) -> None:
        """Send the controllers whatever ``answer`` shows that they lack: the voters, the level or a committed entry."""
        members, member = self._replica.members, answer.configuration.member(self._gid)
        lacks_level = answer.lacks_level
        is_due = at_once or answer.lacks_voters or lacks_level or self._clock.seconds() >= self._next_report
        if member is None or answer.claimed_by != members.identity or not is_due:
            return
        self._next_report = self._clock.seconds() + self._report_seconds
        committed = await self._find_committed()
        # Only a confirmed leader reports voters, because the controllers conclude that no later epoch has started.
        if committed[1] and (answer.lacks_voters or lacks_level or committed > answer.committed):
            voters = voters_of(members, answer.recoveries) if answer.lacks_voters else None
            asks_after = self._applied() if lacks_level else None
            report = Claim(self._gid, member.joined, members.identity, answer.cluster, voters, committed, asks_after)
            await self._ask_controllers(CTL_CLAIM, CONTROLLER_COMMANDS.encode(report), ASK_SECONDS)

    async def _find_committed(self) -> tuple[int, int]:
        """Return the (term, index) of an entry that this leader has just committed, or (0, 0) if it no longer leads."""
        replica, term = self._replica, self._replica.soft_state.term
        # Ensures that it has committed an entry of its own term, and applied all earlier ones.
        await replica.read(Read(()))
        return (term, replica.applied) if replica.is_leader and replica.soft_state.term == term else (0, 0)

    async def _watch(self) -> None:
        behind: set[tuple[int, NodeID, int]] = set()
        reported: set[tuple[int, NodeID, int]] = set()
        while True:
            await deferLater(self._clock, STALLED_SECONDS)
            before, behind = behind, self._find_behind()
            if (stalled := before & behind) - reported:
                with suppress(*REPEATED_ERRORS):
                    await self.report(await self._fetch_newest(), at_once=True)
                    reported = stalled

    def _find_behind(self) -> set[tuple[int, NodeID, int]]:
        """Return the (term, node, last matched index) of each member that is missing committed entries."""
        if not self._replica.is_leader:
            return set()
        status = self._replica.status()
        # The core does not know a learner that is down.
        others = dict.fromkeys(self._replica.members.endpoints.keys() - {status.node}, 0)
        matched = others | {abs(peer.node): peer.matched for peer in status.peers}
        return {(status.term, node, last) for node, last in matched.items() if last < status.applied}
