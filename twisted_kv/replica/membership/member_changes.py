"""A running member's periodic checks of the other members.

A member without a leader asks the other members for their membership records, because it may have been removed, or cut
off while the voters changed.

The leader sends its record to unresponsive members. If a server with a new data directory responds at such a member's
address, the leader makes it a learner in that member's place, and promotes it when it has caught up. If the member
stays unresponsive, a spare replaces it. Each step is derived from the record, so a new leader needs no handover.
"""

from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import TICK_SECONDS
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.consensus.types import NOBODY, LearnerSeen, NodeID, NotLeader
from twisted_kv.errors import KVError, Overloaded
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.committed_report import READ_SECONDS
from twisted_kv.replica.membership.epochs import Epochs
from twisted_kv.replica.membership.fencing import Moment, StopReason
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.lost_servers import lost_endpoints
from twisted_kv.replica.membership.member_progress import MemberProgress
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.replica.recent_commits import CAUGHT_UP_SECONDS
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.state_machine.members import Members, Relation
from twisted_kv.transport.peer_messages import Hello
from twisted_kv.transport.protocol import CTL_QUERY

CHECK_SECONDS: Final = 0.5
LEADERLESS_SECONDS: Final = 1.5
"""A member asks the others for their records after this long without a leader."""
LOST_SECONDS: Final = 10.0
"""The interval at which a recovered server contacts the lost ones, in case they come back."""


class MemberChanges:
    """Detects and makes membership changes on behalf of one running member.

    Args:
        may_act: returns False while the group has been recovered but is not yet registered as the owner of its gid.
        stop_server: stops this server permanently.
    """

    def __init__(
        self,
        parts: MemberParts,
        record: MemberRecord,
        handshakes: Handshakes,
        epochs: Epochs,
        may_act: Callable[[], bool],
        stop_server: Callable[[StopReason], None],
    ) -> None:
        self._parts = parts
        self._record = record
        self._handshakes = handshakes
        self._epochs = epochs
        self._replica = epochs.replica
        self._may_act = may_act
        self._stop_server = stop_server
        self._addresses = Addresses(parts, record, handshakes.ask)
        self._lost = lost_endpoints(parts, record.listed)
        self._tells_lost_at = 0.0
        self._led_at = parts.clock.seconds()
        self._silent_since: dict[NodeID, float] = {}
        self._checks = Periodic(parts.clock, CHECK_SECONDS, self._check)
        self._busy: set[object] = set()
        self._stopped = False

    def start(self) -> None:
        """Start the periodic checks, and ask immediately whether the group was recovered without this server."""
        self._checks.start()
        self._run(self._ask_members)

    def stop(self) -> None:
        """Stop checking."""
        self._stopped = True
        self._checks.stop()

    def on_hello(self, hello: Hello) -> None:
        """Handle another server's handshake, which may come from a new address or contain a later record."""
        ensureDeferred(self._addresses.check(hello.node, hello.endpoint))
        members = None if hello.membership is None else hello.membership.members
        if members is not None and members.epoch > self._record.members.epoch:
            # All members that this one knows may have been replaced.
            self._run(self._ask_members, members.endpoints.get(hello.node, "") if self._record.is_in(members) else "")

    def on_later_epoch(self) -> None:
        """Ask the other members for their records, because a message from a later epoch has arrived."""
        self._run(self._ask_members)

    async def ask(self, endpoint: str) -> Hello | None:
        """Send a handshake to a member, adopt its record if that is later, and return its response."""
        hello = await self._handshakes.ask(endpoint)
        if hello is not None and hello.membership is not None and not self._stopped:
            if stop_reason := self._handshakes.judge(Moment.RUNNING, {endpoint: hello}):
                self._stop_server(stop_reason)
            elif self._record.members.relation_of(hello.membership.members) is Relation.SAME:
                self._epochs.learn(hello.membership)
        return hello

    def _check(self) -> None:
        replica, now = self._replica, self._parts.clock.seconds()
        self._run(self._addresses.check_listed)
        if self._lost and now >= self._tells_lost_at and self._may_act():
            self._tells_lost_at = now + LOST_SECONDS
            self._handshakes.ask_all(each for each in self._lost if each not in self._parts.peers.values())
        if replica.soft_state.leader != NOBODY:
            self._parts.commits.applied = replica.applied
            self._parts.commits.add(now, replica.status().known_commit, CAUGHT_UP_SECONDS + self._parts.extra_seconds)
        if replica.is_leader:
            self._lead()
        elif replica.soft_state.leader != NOBODY:
            self._silent_since.clear()
        # A learner keeps an unresponsive leader, because it cannot elect another one.
        if replica.soft_state.leader != NOBODY and replica.status().silent_ticks * TICK_SECONDS < LEADERLESS_SECONDS:
            self._led_at = now
        elif now - self._led_at >= LEADERLESS_SECONDS:
            self._led_at = now
            self._run(self._ask_members)

    def _run(self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: Any, key: object = None) -> None:
        """Start ``work(*arguments)``, unless the same function is already running with the same ``key``."""
        if (work, key) not in self._busy and not self._stopped:
            self._busy.add((work, key))
            ensureDeferred(work(*arguments)).addBoth(self._on_done, (work, key))

    def _on_done(self, result: Failure | None, running: object) -> Failure | None:
        self._busy.discard(running)
        return result

    async def _ask_members(self, further: str = "") -> None:
        others = [endpoint for node, endpoint in self._parts.peers.items() if node != self._parts.node]
        endpoints = dict.fromkeys([further, *others])
        answers = await gather([ensureDeferred(self.ask(each)) for each in endpoints])
        other_group = self._handshakes.judge(Moment.PEERS, dict(zip(endpoints, answers, strict=True)))
        stop_reason = await self._handshakes.find_copy([self._record.members.endpoints.get(self._parts.node, "")])
        if other_group and not await self._may_have_claim():
            stop_reason = other_group
        if stop_reason and not self._stopped:
            self._stop_server(stop_reason)

    async def _may_have_claim(self) -> bool:
        """Return whether this group may be the registered owner of its gid, so that the cluster relies on its data.

        If so, this server must not stop in favor of another group with the same gid.
        """
        parts, answer = self._parts, None
        if parts.ask_controllers is None:
            return False
        query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, parts.gid, cluster=self._record.cluster))
        with suppress(KVError):
            answer = await parts.ask_controllers(CTL_QUERY, query, READ_SECONDS)
        if not isinstance(answer, ConfigurationAnswer):
            return True
        has_left = any(member.gid == parts.gid for member in answer.configuration.former)
        return answer.claimed_by == self._record.members.identity if answer.claimed_by else has_left

    def _lead(self) -> None:
        members, progress = self._record.members, self.progress()
        silent = [node for node in members.endpoints if node != self._parts.node and not progress.of(node).answers]
        # A learner that sends a handshake counts as answering for a moment, even if it receives no entries.
        still = {node: since for node, since in self._silent_since.items() if progress.of(node).behind is None}
        self._silent_since = dict.fromkeys(silent, self._parts.clock.seconds()) | still
        for node in silent:
            self._run(self._ask_silent, node, key=node)
        self._propose(self._next_change(members, silent))

    async def _ask_silent(self, node: NodeID) -> None:
        """Contact an unresponsive member, and act on its response.

        If it is a known learner, resume replication to it. If it has a new data directory, propose that directory as
        the member's replacement.
        """
        members = self._record.members
        hello = await self.ask(self._parts.peers.get(node, ""))
        if hello is None or hello.node != node or self._record.members is not members or self._stopped:
            return
        if members.has_directory(node, hello.incarnation):
            if node not in members.incarnations:
                self._replica.step(LearnerSeen(-node))
        elif hello.phase == "waiting":
            following = members.with_new_directory(node, hello.incarnation)
            self._propose(None if self.progress().refuse_removal(node, following) else following)

    def _propose(self, following: Members | None) -> None:
        if following is not None:
            with suppress(NotLeader, Overloaded):
                self._replica.submit(GROUP_COMMANDS.encode(SetMembers(following))).addErrback(lambda _: None)

    def _next_change(self, members: Members, silent: Collection[NodeID]) -> Members | None:
        """Return the members after the next automatic change; None if there is none."""
        if (moved := members.moved_to(self._parts.peers)) is not members:
            return moved
        progress = self.progress()
        for learner in members.learners:
            if learner.returns and progress.of(learner.node).has_caught_up:
                following = members.with_voter(learner.node)
                if progress.refuse_promotion(following) is None:
                    return following
        spare = next((each.node for each in members.spares if progress.of(each.node).has_caught_up), None)
        if spare is None:
            return None
        for member in members.slots:
            if member.node in silent and self._is_overdue(member.node):
                following = members.with_spare_for(member.node, spare)
                if progress.refuse_removal(member.node, following) is None:
                    return following
        return members.with_missing_voter(spare)

    def _is_overdue(self, node: NodeID) -> bool:
        now = self._parts.clock.seconds()
        return 0 <= self._parts.replace_seconds <= now - self._silent_since.get(node, now)

    def progress(self) -> MemberProgress:
        """Return the progress of the other members. It is meaningful only on the leader."""
        parts, record = self._parts, self._record
        return MemberProgress(parts.node, self._replica.status(), record.members, record.start.index, parts.commits)


_addresses_logger: Final = Logger(__name__)
ADDRESS_CHECK_SECONDS: Final = 5.0


class Addresses:
    """Detects that members have moved to new addresses.

    The log contains each member's address. After a server is moved or the network is renumbered, the current addresses
    are in the servers' options (``--peer``). A new address is used if the member's data directory responds there and
    not at the old address. If the directory responds at both, it was copied, and the server that is not at the logged
    address stops.

    Args:
        ask: returns the handshake of the server at an endpoint; None if there is none.
    """

    def __init__(self, parts: MemberParts, record: MemberRecord, ask: Callable[[str], Awaitable[Hello | None]]) -> None:
        self._parts = parts
        self._record = record
        self._ask = ask
        self._checking: set[NodeID] = set()
        self._copies: dict[NodeID, str] = {}
        self._next_check = 0.0

    async def check_listed(self) -> None:
        """Check the addresses in this server's options that differ from the known ones, at most every few seconds."""
        now = self._parts.clock.seconds()
        if now >= self._next_check:
            self._next_check = now + ADDRESS_CHECK_SECONDS
            for node, endpoint in self._record.listed.items():
                await self.check(node, endpoint)

    async def check(self, node: NodeID, endpoint: str) -> None:
        """Switch to a member's new address if its directory responds there, and no longer at the old one."""
        member, known = self._record.members.find(node), self._parts.peers.get(node, "")
        if member is None or endpoint in ("", known) or node in self._checking:
            return
        self._checking.add(node)
        found: dict[str, float] = {}
        for address in (known, endpoint):
            hello = await self._ask(address) if address else None
            if hello is not None and (hello.node, hello.incarnation) == (node, member.incarnation):
                found[address] = hello.started_at
        self._checking.discard(node)
        if len({*found.values()}) > 1 and self._copies.get(node) != endpoint:
            self._copies[node] = endpoint
            _addresses_logger.error(
                "Node {other} runs at {before} and at {endpoint}, with copies of one directory: stop the older one",
                event="directory_copied",
                **self._parts.log_fields,
                other=node,
                before=known,
                endpoint=endpoint,
            )
        elif [*found] == [endpoint]:
            self._parts.peers[node] = endpoint
            _addresses_logger.info(
                "Node {other} has moved from {before} to {endpoint}",
                event="address_changed",
                **self._parts.log_fields,
                other=node,
                before=known,
                endpoint=endpoint,
            )
