"""Executes the requests of administrators to change the members of a group; only the leader does.

A change that would leave the group without a reachable majority is refused, with the reason.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, gatherResults
from twisted.internet.task import deferLater

from twisted_kv.codec import Malformed
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NOBODY, NodeID, Status, TransferLeadership
from twisted_kv.constants import ELECTION_TICKS, TICK_SECONDS
from twisted_kv.interfaces import CallNotAuthorized, Handler, LostAnswer, NotSent
from twisted_kv.replica.epochs import Epochs
from twisted_kv.replica.handlers import Handlers, unchanged
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.ready_loop import Replica
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, Refused, SetMembers
from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.state_machine.member_report import ServerProgress, encode_report, report_of
from twisted_kv.state_machine.members import GroupMember, Members
from twisted_kv.transport.protocol import (
    ADM_MEMBERS,
    CHANGE_MEMBERS,
    IAM,
    WHO,
    WHO_REQUEST,
    ChangeMember,
    MembersNote,
    NotLeading,
    Who,
)

CALL_SECONDS: Final = 1.0
ANSWERS_SECONDS_MAX: Final = 2 * ELECTION_TICKS * TICK_SECONDS
"""A voter that has not answered a new leader for so long is inactive, or copies the data."""
ENTRIES_BEHIND_MAX: Final = 1000
"""A learner that lacks more cannot become a voter yet."""


class MemberRequests(Handlers):
    """The handler of ADM_MEMBERS.

    Args:
        replica: returns the running replica, ``epochs`` its epochs; None until the group has formed.
        ask: returns the note of the server at an endpoint (PEER_MEMBERS); None if there is none.
        cluster: as in Handlers.
    """

    def __init__(
        self,
        parts: MemberParts,
        replica: Callable[[], Replica | None],
        epochs: Callable[[], Epochs | None],
        ask: Callable[[str], Awaitable[MembersNote | None]],
        cluster: Callable[[], str],
    ) -> None:
        super().__init__(parts.node, replica, parts.stats, cluster)
        self._parts = parts
        self._running = replica
        self._epochs = epochs
        self._ask = ask

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        return {ADM_MEMBERS: self._handler(ADM_MEMBERS, self.change)}

    def learners(self) -> list[dict[str, Any]]:
        """Return the servers that are being added, as plain values: node endpoint answers behind; [] if not leading."""
        replica, epochs = self._running(), self._epochs()
        if replica is None or epochs is None or not replica.is_leader:
            return []
        found = [(learner, _seen_progress(replica.status(), learner.node)) for learner in epochs.members.learners]
        return [
            {"node": node.node, "endpoint": node.endpoint, "answers": seen.answers, "behind": seen.behind}
            for node, seen in found
        ]

    def change(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_MEMBERS. A repeated request has no further effect."""
        request = CHANGE_MEMBERS.decode(body)
        wrong = self._wrong_server(self._parts.gid, request.gid) or self._wrong_cluster(request.cluster)
        return wrong or ensureDeferred(self._change(request))

    async def _change(self, request: ChangeMember) -> Any:
        replica, epochs = self._running(), self._epochs()
        if replica is None or epochs is None or not replica.is_leader:
            return NotLeading(self._node, NOBODY if replica is None else replica.standing.leader)
        members = epochs.members
        if request.identity not in ("", replica.identity, *members.former_identities):
            return NotLeading(self._node, NOBODY)
        try:
            if request.action == "lead":
                self._transfer(replica, members, request.node)
            if request.action in ("show", "lead", "lost"):
                return await self._report(replica, members)
            if request.action == "add":
                following = await self._with_learner(members, request)
            elif request.action in ("check", "promote"):
                following = await self._with_voter(replica, members, request.node, epochs.start.index)
                if request.action == "check" and not isinstance(following, Refused):
                    following = members
            else:
                if not await self._wait_for_answers(replica, epochs.start.index):
                    return NotLeading(self._node, replica.standing.leader)
                following = self._without(replica, members, request.node, epochs.start.index)
                if request.node == self._node and not isinstance(following, Refused):
                    # Who leads the next epoch must have the entry that begins it.
                    await replica.transfer_leadership()
                    return NotLeading(self._node, replica.standing.leader)
        except ValueError as error:
            return Refused("BadRequest", str(error))
        if isinstance(following, Refused):
            return following
        if following is not members:
            answer = await self._submit(GROUP_COMMANDS.encode(SetMembers(following)), unchanged)
            if answer == Done(False):
                return Refused("Unavailable", "the members were changed by somebody else meanwhile: try again")
            if not isinstance(answer, Done):
                return answer
        return Done(encode_report(report_of(following)))

    def _transfer(self, replica: Replica, members: Members, node: NodeID) -> None:
        if node not in members.incarnations:
            raise ValueError(f"node {node} is no voter")
        if node != self._node:
            replica.step(TransferLeadership(node))

    # ── progress ───────────────────────────────────────────────────────────────────────────────────

    async def _report(self, replica: Replica, members: Members) -> Done:
        others = [node for node in members.endpoints if node != self._node]
        found = [ensureDeferred(self._progress(replica, members, node)) for node in others]
        return Done(encode_report(report_of(members, self._node, tuple(await gatherResults(found)))))

    async def _progress(self, replica: Replica, members: Members, node: NodeID) -> ServerProgress:
        """Return how far another member is. A learner that lacks many entries says how much it has copied."""
        seen = _seen_progress(replica.status(), node)
        is_near = seen.behind is not None and seen.behind <= ENTRIES_BEHIND_MAX
        if not seen.answers or is_near or node in members.incarnations:
            return seen
        note = await self._ask(members.endpoints[node])
        if note is None:
            return ServerProgress(node, False)
        total = int(self._parts.machine.status().get("bytes", 0)) if note.fetched_bytes else 0
        return ServerProgress(node, True, seen.behind, note.fetched_bytes, total)

    # ── changes ────────────────────────────────────────────────────────────────────────────────────

    async def _with_learner(self, members: Members, request: ChangeMember) -> Members | Refused:
        present = members.find(request.node)
        if present is None:
            members.check_number(request.node)
        note = await self._ask(request.endpoint)
        if present is not None and _has_lost_directory(present, note):
            return self._refuse_again(members, present)
        if present is not None and present.endpoint == request.endpoint:
            return members
        if note is None:
            return await self._without_note(request.endpoint)
        parts = self._parts
        if (note.kind, note.gid, note.consensus) != (parts.kind, parts.gid, parts.consensus):
            core = f" with {note.consensus}" if note.consensus != parts.consensus else ""
            return self._other_server(request.endpoint, note.gid, note.node, core)
        if note.node != request.node:
            return Refused("BadRequest", f"{request.endpoint} is node {note.node}, not {request.node}")
        if note.members is not None or note.is_member:
            return Refused("BadRequest", f"{request.endpoint} belongs to a group already: it needs an empty directory")
        return members.with_learner(GroupMember(request.node, note.incarnation, request.endpoint))

    def _refuse_again(self, members: Members, lost: GroupMember) -> Refused:
        name = self._parts.gid if self._parts.gid != NO_GROUP else "controller"
        return Refused(
            "BadRequest",
            f"node {lost.node} was added with another directory: remove it with twisted-kv member remove {name} "
            f"{lost.node}, and start a new server instead, whose numbers begin at {members.last_node + 1} now",
        )

    async def _without_note(self, endpoint: str) -> Refused:
        """Return why a server sends no note. With certificates, only servers of the same group may ask for it."""
        try:
            answer = await self._parts.network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), CALL_SECONDS)
            server = IAM.decode(answer)
        except CallNotAuthorized as error:
            return Refused("BadRequest", f"{endpoint} refuses this server: {error}")
        except (NotSent, LostAnswer, Malformed) as error:
            text = f"{endpoint} does not answer: start the new server with --join ({error})"
            return Refused("Unavailable", text)
        if (server.gid, server.node) == (self._parts.gid, self._node):
            return Refused("BadRequest", f"{endpoint} is the server that leads this group")
        return self._other_server(endpoint, server.gid, server.node)

    def _other_server(self, endpoint: str, gid: int, node: NodeID, core: str = "") -> Refused:
        names = [f"group {each}" if each != NO_GROUP else "the controllers" for each in (gid, self._parts.gid)]
        return Refused("BadRequest", f"{endpoint} is node {node} of {names[0]}{core}: it cannot join {names[1]}")

    async def _with_voter(self, replica: Replica, members: Members, node: NodeID, start: int) -> Members | Refused:
        """Return the members with another voter; ``start`` as for ``_needed_index``."""
        if node in members.incarnations:
            return members
        if (learner := members.find(node)) is not None:
            progress = await self._progress(replica, members, node)
            if not progress.answers or (progress.behind is None and not progress.fetched_bytes):
                if _has_lost_directory(learner, await self._ask(learner.endpoint)):
                    return self._refuse_again(members, learner)
                return Refused("Unavailable", f"node {node} does not answer")
            if progress.behind is None or progress.behind > ENTRIES_BEHIND_MAX:
                return Refused("Unavailable", f"node {node}: {progress.text}")
        following, status = members.with_voter(node), replica.status()
        # With Paxos, the other voters may lack entries of the epoch before, and could not lead if this server was lost.
        complete = self._complete(status, start)
        if -node in complete:
            complete.add(node)
        return self._refuse_without(self._node, complete, following, status) or following

    def next_return(self, replica: Replica, epochs: Epochs, new: Mapping[NodeID, str]) -> Members | None:
        """Return the members after the next step in which a server votes again that has lost its directory.

        First the new directory replaces the lost one as a learner, when it has copied the data, then it votes.

        Args:
            new: number → new directory, which answers at the address of a silent member.
        """
        members, status, start = epochs.members, replica.status(), epochs.start.index
        for learner in members.learners:
            if learner.returns and learner.node not in new and _is_near(status, learner.node):
                following = members.with_voter(learner.node)
                complete = self._complete(status, start)
                if -learner.node in complete:
                    complete.add(learner.node)
                return None if self._refuse_without(self._node, complete, following, status) else following
        for node, incarnation in new.items():
            if _is_near(status, node):
                following = members.with_new_directory(node, incarnation)
                complete = self._complete(status, _needed_index(status, start))
                if following.epoch == members.epoch or not self._refuse_without(node, complete, following, status):
                    return following
        return None

    async def _wait_for_answers(self, replica: Replica, start: int) -> bool:
        """Wait until it is known which voters answer: at first a new leader takes all of them for active.

        Return whether this replica still leads.
        """
        clock = self._parts.clock
        deadline = clock.seconds() + ANSWERS_SECONDS_MAX
        while clock.seconds() < deadline:
            status = replica.status()
            if all(peer.matched >= _needed_index(status, start) for peer in status.peers if peer.voter and peer.active):
                break
            await deferLater(clock, TICK_SECONDS)
        return replica.is_leader

    def _without(self, replica: Replica, members: Members, node: NodeID, start: int) -> Members | Refused:
        """Return the members without a server; ``start`` as for ``_needed_index``."""
        if members.find(node) is None and node <= members.last_node:
            return members
        following, status = members.without(node), replica.status()
        if following.epoch == members.epoch:
            return following
        complete = self._complete(status, _needed_index(status, start))
        return self._refuse_without(node, complete, following, status) or following

    def _complete(self, status: Status, index: int) -> set[NodeID]:
        """Return the servers that answer and have all entries up to an index. Learners are negative."""
        return {peer.node for peer in status.peers if peer.active and peer.matched >= index} | {self._node}

    def _refuse_without(
        self, node: NodeID, complete: set[NodeID], following: Members, status: Status
    ) -> Refused | None:
        """Refuse a change after which fewer than a majority of the voters are complete."""
        voters = frozenset(following.incarnations)
        if is_quorum(complete, voters):
            return None
        missing = [(each, _seen_progress(status, each)) for each in sorted(voters - complete)]
        reasons = "; ".join(f"node {each}: {progress.text}" for each, progress in missing)
        return Refused("Unavailable", f"the group could not serve without node {node}: {reasons}")


def _is_near(status: Status, node: NodeID) -> bool:
    """Return whether a learner answers, and lacks only a few entries."""
    behind = _seen_progress(status, node).behind
    return behind is not None and behind <= ENTRIES_BEHIND_MAX


def _has_lost_directory(member: GroupMember, note: MembersNote | None) -> bool:
    """Return whether a server with the number of a member waits to be added, with another directory."""
    if note is None or note.members is not None:
        return False
    return note.node == member.node and note.incarnation != member.incarnation


def _needed_index(status: Status, start: int) -> int:
    """Return up to which entry a voter must have all if another one is removed.

    Args:
        start: index of the entry that began the present epoch. With Paxos, a majority of the epoch before may have
            entries up to there that most of the present voters lack.
    """
    return max(1, start, status.commit - ENTRIES_BEHIND_MAX)


def _seen_progress(status: Status, node: NodeID) -> ServerProgress:
    """Return how far another member is, by its last answer to the leader with this status."""
    # A server with a new directory answers as a learner, while its number may still be that of a voter.
    peer = next((peer for peer in status.peers if abs(peer.node) == node and peer.active), None)
    if peer is None:
        return ServerProgress(node, False)
    is_copy = peer.node < 0 and any(other.voter and other.node == node for other in status.peers)
    # Until its first answer it counts as active, but has no entry.
    behind = max(0, status.commit - peer.matched) if peer.matched else None
    return ServerProgress(node, True, behind, is_copy=is_copy)
