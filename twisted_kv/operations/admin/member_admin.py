"""Changes the servers of a group, or of the controllers, step by step.

Each step is idempotent, so an interrupted command continues when it is run again. A change of voters is complete once
the new voters have elected a leader. A majority then knows about the change, so it survives the loss of any one server.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.errors import BadRequest, KVError, Unavailable, by_name
from twisted_kv.interfaces import LeaderCall
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.members import MembersReport, parse_report
from twisted_kv.transport.protocol import ADM_MEMBERS, CHANGE_MEMBERS, ChangeMember

RETRY_SECONDS: Final = 0.5
ELECTION_RETRY_SECONDS: Final = 0.05
REPORT_SECONDS: Final = 2.0
"""Shorter waits are not reported, and the progress is reported no more often."""
CATCH_UP_SECONDS: Final = 3600.0
"""A new server can have many gigabytes to copy."""


class MemberAdmin:
    """Changes the members of one group.

    Args:
        gid: the group's gid, or 0 for the controllers.
        endpoints: the known endpoints of its servers.
        call_leader: sends a request to the leader of the given servers.
        seconds: timeout of each step that does not wait for a new server.
        report: called with a progress message when a step has to wait.
        cluster: the cluster ID. Servers of other clusters refuse the requests.
        identity: the group's identity, so that another group with the same gid is not mistaken for it.
        find_endpoints: returns the group's newest endpoints. It is called while no known server leads, since another
            command may have changed the servers.
        before_vote: called with a new server's node number and endpoint before it becomes a voter, and so before it can
            become the leader.
        before_removal: called before a server is removed, with the endpoints of the remaining voters. It is not called
            if the membership has never been changed before.
    """

    def __init__(
        self,
        gid: int,
        endpoints: Sequence[str],
        call_leader: LeaderCall,
        clock: IReactorTime,
        seconds: float,
        report: Callable[[str], None],
        cluster: str = "",
        identity: str = "",
        find_endpoints: Callable[[], Awaitable[Sequence[str]]] | None = None,
        before_vote: Callable[[int, str], Awaitable[None]] | None = None,
        before_removal: Callable[[Sequence[str]], Awaitable[None]] | None = None,
    ) -> None:
        self._gid = gid
        self._endpoints = tuple(endpoints)
        self._call_leader = call_leader
        self._clock = clock
        self._seconds = seconds
        self._report = report
        self._cluster = cluster
        self._identity = identity
        self._find_endpoints = find_endpoints
        self._before_vote = before_vote
        self._before_removal = before_removal
        self.catch_up_seconds = CATCH_UP_SECONDS

    def ask_also(self, endpoint: str) -> None:
        """Also look for the leader at this endpoint, which belongs to a server whose addition was interrupted."""
        self._endpoints = (*self._endpoints, endpoint)

    async def members(self) -> MembersReport:
        """Return the current members and their progress."""
        return await self._change("show")

    async def add(self, node: int, endpoint: str) -> MembersReport:
        """Add a server, wait until it has caught up, and make it a voter. A spare is not made a voter."""
        members = await self.add_learner(node, endpoint)
        if members.find(node) not in members.spares:
            return await self._promote(node, endpoint)
        await self._prepare_vote(node, endpoint)
        return await self._wait_for("check", node)

    async def set_replicas(self, replicas: int) -> MembersReport:
        """Set how many voters the group is meant to have. With 2, either of two voters may continue alone."""
        return await self._change("set", replicas=replicas)

    async def replace(self, node: int, new_node: int, endpoint: str, is_dead: bool) -> MembersReport:
        """Replace one server with another.

        If the old server is dead, it is removed before the new server becomes a voter. Otherwise, the required majority
        would briefly be larger, and the group could need every remaining voter. A spare is replaced by a spare.

        Raises:
            BadRequest: the new server cannot take the place of the other one; nothing was changed.
        """
        members = await self.check_replacement(node, new_node)
        is_spare = members.find(node) in members.spares
        members = await self.add_learner(new_node, endpoint, is_spare)
        await self._wait_for("check", new_node)
        if members.find(new_node) in members.spares and members.find(node) not in members.slots:
            await self._prepare_vote(new_node, endpoint)
            return await self.remove(node)
        # A spare is promoted first, so that a repeated command can see that it is meant to vote.
        if is_dead and members.find(new_node) not in members.spares:
            await self.remove(node)
            return await self._promote(new_node, endpoint)
        await self._promote(new_node, endpoint)
        return await self.remove(node)

    async def check_replacement(self, node: int, new_node: int) -> MembersReport:
        """Return the members; raise BadRequest if ``new_node`` cannot take the place of ``node``."""
        members = await self.members()
        try:
            members.check_replacement(node, new_node)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        return members

    async def add_learner(self, node: int, endpoint: str, is_spare: bool = False) -> MembersReport:
        """Add a server as a learner, waiting for it in case it has just started and is not listening yet."""
        return await self._wait_for_server("add", node, endpoint, is_spare=is_spare)

    async def replace_by_learner(self, node: int, endpoint: str) -> MembersReport:
        """Replace a server with a learner that has the same node number but a different address."""
        await self._prepare_removal(node)
        return await self._until_led(await self._wait_for_server("replace", node, endpoint))

    async def _wait_for_server(self, action: str, node: int, endpoint: str, **fields: Any) -> MembersReport:
        deadline = self._clock.seconds() + self._seconds
        while True:
            try:
                return await self._change(action, node, endpoint, **fields)
            except Unavailable:
                if self._clock.seconds() >= deadline:
                    raise
                await self._wait()

    async def _wait(self) -> None:
        await deferLater(self._clock, RETRY_SECONDS)
        if self._find_endpoints is not None:
            with suppress(KVError):
                self._endpoints = tuple(dict.fromkeys((*self._endpoints, *await self._find_endpoints())))

    async def _prepare_vote(self, node: int, endpoint: str) -> None:
        if self._before_vote is not None:
            await self._wait_for("check", node)
            await self._before_vote(node, endpoint)

    async def _promote(self, node: int, endpoint: str) -> MembersReport:
        await self._prepare_vote(node, endpoint)
        return await self._until_led(await self._wait_for("promote", node))

    async def _wait_for(self, action: str, node: int) -> MembersReport:
        """Repeat a request until the new server has caught up."""
        begun = last = self._clock.seconds()
        reported = ""
        while True:
            try:
                return await self._change(action, node)
            except Unavailable as error:
                now = self._clock.seconds()
                if now - begun >= self.catch_up_seconds:
                    raise
                # A new server needs a moment for its first answer.
                if error.text != reported and now - last >= REPORT_SECONDS:
                    reported, last = error.text, now
                    self._report(reported)
                await self._wait()

    async def remove(self, node: int) -> MembersReport:
        """Remove a server."""
        await self._prepare_removal(node)
        return await self._until_led(await self._change("remove", node))

    async def _prepare_removal(self, node: int) -> None:
        if self._before_removal is not None and (members := await self.members()).num:
            staying = [voter.endpoint for voter in members.voters if voter.node != node and voter.endpoint]
            if staying:  # else the request is refused
                await self._before_removal(staying)

    async def lead(self, node: int) -> MembersReport:
        """Transfer the leadership to a server, and wait for that. Raises Unavailable after the timeout."""
        deadline = self._clock.seconds() + self._seconds
        members = await self._change("lead", node)
        while members.leader not in (0, node) and self._clock.seconds() < deadline:
            await deferLater(self._clock, ELECTION_RETRY_SECONDS)
            members = await self.members()
        if members.leader not in (0, node):
            raise Unavailable(f"node {members.leader} still leads: node {node} does not answer, or lacks entries")
        return members

    async def _until_led(self, changed: MembersReport) -> MembersReport:
        """Wait until a leader has been elected under the changed membership."""
        while (await self.members()).epoch < changed.epoch:
            await deferLater(self._clock, ELECTION_RETRY_SECONDS)
        return changed

    async def _change(self, action: Any, node: int = 0, endpoint: str = "", **fields: Any) -> MembersReport:
        if not 0 <= node < 2**63:
            raise BadRequest(f"{node} is not the number of a server: twisted-kv member list shows the numbers")
        group = self._cluster, self._identity
        body = CHANGE_MEMBERS.encode(ChangeMember(self._gid, action, node, endpoint, *group, **fields))
        answer = await self._call_leader(self._endpoints, ADM_MEMBERS, body, self._seconds)
        if isinstance(answer, ErrorOutcome):
            raise by_name(answer.error, answer.text)
        members = parse_report(answer.value)
        # Keep the given endpoints, since clients may reach the servers at different ones than their peers use.
        newest = [voter.endpoint for voter in members.voters if voter.endpoint]
        self._endpoints = tuple(dict.fromkeys((*self._endpoints, *newest)))
        return members
