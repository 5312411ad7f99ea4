"""Handles administrators' requests to change the members of a group. Only the leader executes them.

A change that would leave the group without a reachable majority is refused, with the reason.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

import msgspec
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import ELECTION_TICKS, TICK_SECONDS
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.consensus.types import NOBODY, NodeID, TransferLeadership
from twisted_kv.interfaces import CallNotAuthorized, Handler, LostAnswer, NotSent
from twisted_kv.replica.handlers.base import HandlerContext, Handlers, unchanged
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.handshakes import CALL_SECONDS, Handshakes, group_name
from twisted_kv.replica.membership.member_progress import MemberProgress
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.replica.status import LearnerStatus
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, ErrorOutcome, SetMembers
from twisted_kv.state_machine.members import GroupMember, Members, ServerProgress, encode_report, report_of
from twisted_kv.transport.protocol import (
    ADM_MEMBERS,
    CHANGE_MEMBERS,
    IAM,
    WHO,
    WHO_REQUEST,
    ChangeMember,
    NotLeading,
    Who,
)

ANSWERS_SECONDS_MAX: Final = 2 * ELECTION_TICKS * TICK_SECONDS
"""A voter that has not responded to a new leader for this long is inactive, or is still copying the data."""
CHANGED_MEANWHILE: Final = ErrorOutcome("Unavailable", "the members were changed by somebody else meanwhile: try again")
OUTDATED_ADDRESS: Final = (
    "node {0} does not know its current address, so a new server could not reach it: start it with --peer "
    "{0}=ADDRESS in place of --join, then run this command again"
)


class MemberRequests(Handlers):
    """The handler of ADM_MEMBERS. It also answers while the group may not serve clients.

    Args:
        replica: returns the running replica; None until this directory is a member.
    """

    def __init__(
        self,
        context: HandlerContext,
        parts: MemberParts,
        record: MemberRecord,
        handshakes: Handshakes,
        replica: Callable[[], Replica | None],
    ) -> None:
        super().__init__(replace(context, replica=replica))
        self._parts = parts
        self._record = record
        self._handshakes = handshakes
        self._running = replica
        self._chosen_at: float | None = None

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        change = self._checked(CHANGE_MEMBERS, lambda request: ensureDeferred(self._change(request)))
        return {ADM_MEMBERS: self._handler(ADM_MEMBERS, change)}

    def learners(self) -> list[LearnerStatus]:
        """Return the servers that are being added, and the spares; [] if not leading."""
        replica = self._running()
        if replica is None or not replica.is_leader:
            return []
        found = [(learner, self._seen(replica).of(learner.node)) for learner in replica.members.learners]
        return [
            LearnerStatus(
                node=node.node,
                endpoint=node.endpoint,
                answers=seen.answers,
                behind=seen.behind,
                late=seen.is_late,
                spare=node.is_spare,
                returns=node.returns and not node.is_spare,
            )
            for node, seen in found
        ]

    async def _change(self, request: ChangeMember) -> Any:
        """Handle ADM_MEMBERS. A repeated request has no further effect."""
        replica = self._running()
        # Automatic placement sets ``num`` to the membership on which its request is based. An administrator does not.
        if (request.action, request.node, request.num) == ("lead", self._node, None):
            self._chosen_at = self._parts.clock.seconds()
        if replica is None or not replica.is_leader:
            return NotLeading(self._node, NOBODY if replica is None else replica.soft_state.leader)
        members = replica.members
        if request.identity not in ("", members.identity, *members.former_identities):
            return NotLeading(self._node, NOBODY)
        if request.num not in (None, members.num):
            return CHANGED_MEANWHILE
        try:
            if request.action == "lead":
                self._transfer(replica, members, request)
            if request.action in ("show", "lead"):
                return await self._report(replica, members)
            if request.action in ("add", "replace"):
                following = await self._with_learner(members, request)
            elif request.action == "set":
                following = self._with_replicas(members, request.replicas)
            elif request.action in ("check", "promote"):
                following = await self._with_voter(replica, members, request.node)
                if request.action == "check" and not isinstance(following, ErrorOutcome):
                    following = members
            else:
                was_removed = members.find(request.node) is None and request.node <= members.last_node
                following = members if was_removed else members.without(request.node)
        except ValueError as error:
            return ErrorOutcome("BadRequest", str(error))
        if isinstance(following, ErrorOutcome):
            return following
        if len(following.voters) < len(members.voters) and (
            refusal := await self._check_removal(replica, request.node, following)
        ):
            return refusal
        if following is not members:
            answer = await self._submit(GROUP_COMMANDS.encode(SetMembers(following)), unchanged)
            if answer == Done(False):
                return CHANGED_MEANWHILE
            if not isinstance(answer, Done):
                return answer
        return Done(encode_report(report_of(following)))

    def _transfer(self, replica: Replica, members: Members, request: ChangeMember) -> None:
        node = request.node
        if node not in members.incarnations:
            raise ValueError(f"node {node} is not a voter, and only a voter can become the leader")
        if node != self._node:
            self._chosen_at = None
            if request.num is None:  # the successor must know that it was chosen, or the placement would undo that
                self._parts.network.send(self._parts.peers[node], ADM_MEMBERS, CHANGE_MEMBERS.encode(request))
            replica.step(TransferLeadership(node))

    # ── progress ───────────────────────────────────────────────────────────────────────────────────

    def _seen(self, replica: Replica) -> MemberProgress:
        return MemberProgress(
            self._node, replica.status(), replica.members, self._record.start.index, self._parts.commits
        )

    async def _report(self, replica: Replica, members: Members) -> Done:
        others = [node for node in members.endpoints if node != self._node]
        found = [ensureDeferred(self._progress(replica, members, node)) for node in others]
        report = report_of(members, self._node, tuple(await gather(found)))
        chosen = None if self._chosen_at is None else self._parts.clock.seconds() - self._chosen_at
        return Done(
            encode_report(msgspec.structs.replace(report, chosen_seconds=chosen, level=self._parts.machine.level))
        )

    async def _progress(self, replica: Replica, members: Members, node: NodeID) -> ServerProgress:
        """Return another member's progress. A learner that has not caught up is asked how much it has copied."""
        progress = self._seen(replica).of(node)
        if not progress.answers or progress.has_caught_up or node in members.incarnations:
            return progress
        hello = await self._handshakes.ask(members.endpoints[node])
        if hello is None:
            return msgspec.structs.replace(progress, answers=False)
        total = self._parts.machine.status().bytes if hello.fetched_bytes else 0
        return msgspec.structs.replace(progress, fetched_bytes=hello.fetched_bytes, total_bytes=total)

    # ── changes ────────────────────────────────────────────────────────────────────────────────────

    async def _with_learner(self, members: Members, request: ChangeMember) -> Members | ErrorOutcome:
        present = members.find(request.node)
        if present is None:
            members.check_number(request.node)
        elif present.endpoint == request.endpoint:
            return members
        hello = await self._handshakes.answer_of(request.endpoint)
        if isinstance(hello, str):
            return await self._refuse_silent(request.endpoint)
        if hello.node != request.node:
            return ErrorOutcome(
                "BadRequest",
                f"{request.endpoint} is node {hello.node}, not {request.node}: give the number of its option --node",
            )
        if hello.phase != "waiting":
            return ErrorOutcome(
                "BadRequest", f"{request.endpoint} belongs to a group already: it needs an empty directory"
            )
        if await self._has_outdated_address(members):
            return ErrorOutcome("BadRequest", OUTDATED_ADDRESS.format(self._node))
        is_spare = hello.is_spare or request.is_spare
        learner = GroupMember(request.node, hello.incarnation, request.endpoint, is_spare=is_spare)
        return (
            members.with_successor(learner)
            if request.action == "replace" and present
            else members.with_learner(learner)
        )

    async def _has_outdated_address(self, members: Members) -> bool:
        """Return whether this server is the only voter, and a new server would be unable to reach it.

        That is the case if it does not respond at its recorded address, and its options give no other address for it.
        """
        if len(members.voters) > 1 or self._node in self._record.listed:
            return False
        hello = await self._handshakes.ask(members.endpoints[self._node])
        return hello is None or hello.incarnation != self._record.incarnation

    def _with_replicas(self, members: Members, replicas: int) -> Members:
        if self._parts.kind == "controller":
            raise ValueError(
                "the number of replicas can be set only for groups: the controllers always need a majority"
            )
        if replicas < 1:
            raise ValueError("a group needs at least one replica")
        return members.with_replicas(replicas)

    async def _refuse_silent(self, endpoint: str) -> ErrorOutcome:
        """Return an error that explains why the server at ``endpoint`` did not answer a handshake.

        With certificates, a server accepts handshakes only from its own group, so it is asked to identify itself
        instead.
        """
        try:
            answer = await self._parts.network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), CALL_SECONDS)
            server = IAM.decode(answer)
        except CallNotAuthorized as error:
            return ErrorOutcome("BadRequest", f"{endpoint} refuses this server: {error}")
        except (NotSent, LostAnswer, Malformed) as error:
            return ErrorOutcome(
                "Unavailable", f"{endpoint} does not answer: {error}. The new server must run there, with --join"
            )
        problem = await self._handshakes.answer_of(endpoint)
        if not isinstance(problem, str):
            return ErrorOutcome("Unavailable", f"{endpoint} has only just begun to listen: try again")
        if (server.gid, server.node) == (self._parts.gid, self._node):
            return ErrorOutcome("BadRequest", f"{endpoint} is the server that leads this group")
        if server.gid != self._parts.gid:
            problem = f"{endpoint} is node {server.node} of {group_name(server.gid)}"
        return ErrorOutcome("BadRequest", f"{problem}: it cannot join {group_name(self._parts.gid)}")

    async def _with_voter(self, replica: Replica, members: Members, node: NodeID) -> Members | ErrorOutcome:
        if node in members.incarnations:
            return members
        following = members.with_voter(node)
        if not self._seen(replica).of(node).has_caught_up:
            progress = await self._progress(replica, members, node)
            if progress.answers and (progress.behind is not None or progress.fetched_bytes):
                return ErrorOutcome("Unavailable", f"node {node}: {progress.text}")
            leader = members.endpoints[self._node]
            return ErrorOutcome(
                "Unavailable", f"node {node} does not answer: it must run, and reach the leader at {leader}"
            )
        return self._seen(replica).refuse_promotion(following) or following

    async def _check_removal(
        self, replica: Replica, node: NodeID, following: Members
    ) -> ErrorOutcome | NotLeading | None:
        """Return an error if a voter cannot be removed now, or None if it can.

        This first waits until it is known which voters respond. A leader that is to be removed transfers its leadership
        and returns NotLeading.
        """
        clock = self._parts.clock
        deadline = clock.seconds() + ANSWERS_SECONDS_MAX
        while clock.seconds() < deadline and not self._seen(replica).are_voters_known:
            await deferLater(clock, TICK_SECONDS)
        if replica.is_leader:
            refused = self._seen(replica).refuse_removal(node, following)
            if refused or node != self._node:
                return refused
            # The leader of the next epoch must have the entry that begins it.
            await replica.transfer_leadership()
        return NotLeading(self._node, replica.soft_state.leader)
