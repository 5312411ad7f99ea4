"""Keeps the members of a group up to date that are not in its present epoch, and invites new ones.

The leader replicates to learners, and invites a new server until it runs. A member without a leader asks the others
whether they are in a later epoch (replica/epochs): it may have been cut off while the voters changed, or removed.

A server that was removed goes on answering such questions until a majority of the remaining voters has begun the epoch
without it. The first server of that epoch may be lost, and then no other one knows of it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, ClassVar, Final, NamedTuple

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred, gatherResults, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.codec import Malformed
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NOBODY, LearnerSeen, NodeID, NotLeader, Position
from twisted_kv.constants import TICK_SECONDS
from twisted_kv.errors import Overloaded, StartRefused
from twisted_kv.interfaces import Handler, LostAnswer, NotSent
from twisted_kv.replica.addresses import Addresses
from twisted_kv.replica.epochs import MEMBERS_FACT, START_FACT, Epochs, format_position
from twisted_kv.replica.group_formation import Voters, group_identity
from twisted_kv.replica.identity import CHECKED_FACT, LOST_FACT
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.member_requests import MemberRequests
from twisted_kv.replica.ready_loop import Replica
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers
from twisted_kv.state_machine.members import Members, encode_members, parse_members
from twisted_kv.transport.protocol import (
    MEMBERS_NOTES,
    PEER_MEMBERS,
    Hello,
    MembersNote,
)

CHECK_SECONDS: Final = 0.5
LEADERLESS_SECONDS: Final = 1.5
"""A member without a leader for so long asks the others."""
CALL_SECONDS: Final = 1.0
LOST_SECONDS: Final = 10.0
"""A recovered server tells the lost ones so often, in case they come back."""
LEFT_FACT: Final = "left"
"""Name of the fact that a directory belongs to a removed server, and that the others know of the removal."""
REMOVED: Final = (
    "this server was removed from its group, or a newer directory has its place; it cannot serve with this directory. "
    "To add it, start it with an empty directory and --join, and with a new --node if it was removed"
)


NOT_LOST: Final = (
    "this directory was recovered, but node {} still run, with all data, and are a majority: move it away, and start "
    "with an empty one"
)


class KnownEpoch(NamedTuple):
    """An epoch that another server is in: its members, and the entry that has begun it."""

    members: Members
    start: Position

    @property
    def epoch(self) -> int:
        """Its number."""
        return self.members.epoch


class MemberChanges:
    """The part of one member in changes of the members.

    Args:
        greeting: of this directory.
        replica: returns the running replica, ``epochs`` its epochs; None until the group has formed.
        follow: enters a later epoch of the others.
        fetched_bytes: returns how much was received of the data that this server copies.
        cluster: as in Handlers.
        lacks_claim: returns whether the group was recovered, and has not got the claim of its gid.

    Attributes:
        must_wait: whether this server was started without a group, and waits until it is added to one.
    """

    log: ClassVar[Logger] = Logger()

    def __init__(
        self,
        parts: MemberParts,
        greeting: Hello,
        replica: Callable[[], Replica | None],
        epochs: Callable[[], Epochs | None],
        follow: Callable[[Members, Position], Awaitable[None]],
        fetched_bytes: Callable[[], int],
        cluster: Callable[[], str],
        lacks_claim: Callable[[], bool] = lambda: False,
    ) -> None:
        self._lacks_claim = lacks_claim
        self._parts = parts
        self._greeting = greeting
        self._running = replica
        self._epochs = epochs
        self._follow = follow
        self._fetched_bytes = fetched_bytes
        self._requests = MemberRequests(parts, replica, epochs, self._ask, cluster)
        self.must_wait = parts.joins and not greeting.formed
        self._addresses = Addresses(parts, epochs, self._ask)
        lost = parts.directory.log.identity().get(LOST_FACT)
        # The endpoints in the options are those with which the group has formed.
        self._lost = {*parts.peers.values(), *msgspec.json.decode(lost, type=list[str])} - {""} if lost else set()
        self._tells_lost_at = 0.0
        self._is_invited = False
        self._new_directories: dict[NodeID, str] = {}
        self._added: Deferred[Voters] = Deferred()
        self._left: Deferred[None] = Deferred()
        self._has_reported_leaving = False
        self._next: IDelayedCall | None = None
        self._leaderless_since: float | None = None
        self._is_asking = False
        self._stopped = False

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        return {PEER_MEMBERS: self._on_note, **self._requests.handlers}

    def learners(self) -> list[dict[str, Any]]:
        """Return the servers that are being added (replica/member_requests)."""
        return self._requests.learners()

    def wait_until_added(self) -> Deferred[Voters]:
        """Fire with the founders of the group to which this server is added."""
        self.log.info(
            "This server waits until it is added to its group with twisted-kv member add",
            event="joining",
            **self._parts.log_fields,
        )
        return self._added

    async def leave(self) -> None:
        """This server was removed: go on until the remaining ones know that.

        Raises:
            StartRefused: always, when the server can stop.
        """
        if LEFT_FACT not in self._parts.directory.log.identity():
            self._cancel_check()
            self._check()
            await self._left
        raise StartRefused(REMOVED)

    async def check_recovery(self) -> None:
        """Ask the lost servers before the first start after a recovery: they stop when they learn of it.

        Raises:
            StartRefused: a majority of them still runs, with all writes.
        """
        facts = self._parts.directory.log.identity()
        if (
            LOST_FACT not in facts
            or facts.get(CHECKED_FACT) == (members := parse_members(facts[MEMBERS_FACT])).identity
        ):
            return
        notes = [await self._ask(endpoint) for endpoint in sorted(self._lost)]
        former = {
            note.node: note.members
            for note in notes
            if note is not None and note.members is not None and self._is_of_my_group(note)
            if (note.members.identity or group_identity(dict(note.founders))) == members.former_identities[-1]
        }
        newest = max(former.values(), key=lambda known: known.epoch, default=None)
        if newest is not None and is_quorum(former.keys(), frozenset(newest.incarnations)):
            raise StartRefused(NOT_LOST.format(", ".join(map(str, sorted(former)))))
        await self._parts.log_disk.run(lambda: self._parts.directory.log.bind({CHECKED_FACT: members.identity}))

    def start(self) -> None:
        """Check regularly."""
        self._next = self._parts.clock.callLater(CHECK_SECONDS, self._check)

    def ask_others(self, epochs: Epochs) -> None:
        """Ask at the start whether the group was recovered without this server: a majority of it may come back."""
        self._run(self._look_for_later_epoch(epochs))

    def stop(self) -> None:
        """Stop checking, also if this server learns only now that it was removed."""
        self._stopped = True
        self._cancel_check()

    def _cancel_check(self) -> None:
        if self._next is not None and self._next.active():
            self._next.cancel()

    # ── notes between members ──────────────────────────────────────────────────────────────────────

    def _note(self, place: NodeID = NOBODY) -> MembersNote:
        """Return what this server knows; ``place`` as in MembersNote."""
        parts, epochs = self._parts, self._epochs()
        sender = (parts.kind, parts.gid, parts.node, self._greeting.incarnation, parts.consensus)
        if epochs is None:
            is_new = self.must_wait or self._greeting.voters == ()
            return MembersNote(*sender, endpoint=self._addresses.own, is_new=is_new)
        start = (epochs.start.index, epochs.start.term)
        founders = tuple(sorted(epochs.founders.items()))
        progress = self._fetched_bytes()
        return MembersNote(
            *sender, founders, epochs.members, start, progress, False, self._addresses.own, epochs.is_new, place
        )

    def _on_note(self, body: bytes) -> Deferred[bytes]:
        """Handle PEER_MEMBERS: answer with the own note. A server that waits accepts the invitation in it.

        Otherwise nothing is believed that comes with a request: anybody could send it.
        """
        try:
            note = MEMBERS_NOTES.decode(body)
        except Malformed:
            return succeed(MEMBERS_NOTES.encode(self._note()))
        me = None if note.members is None else note.members.find(self._parts.node)
        is_listed = me is not None and me.incarnation == self._greeting.incarnation and self._is_of_my_group(note)
        has_place = me is not None and note.place == me.node and self._is_of_my_group(note)
        if self.must_wait and not self._is_invited and note.members is not None and (is_listed or has_place):
            self._is_invited = True
            ensureDeferred(self._accept(note, note.members)).addErrback(self._added.errback)
        self._replicate_to_wiped(note)
        ensureDeferred(self._addresses.check(note.node, note.endpoint))
        epochs = self._epochs()
        if epochs is not None and note.members is not None and note.members.epoch > epochs.members.epoch:
            self.look_for_later_epoch(note.node, note.members.endpoints.get(note.node, "") if is_listed else "")
        answer = self._note()
        if self._lacks_claim() and (answer.members is None or answer.members.find(note.node) is None):
            # A server of the former group would stop for good, although it may have to take the place of this one.
            answer = msgspec.structs.replace(answer, members=None, is_member=answer.members is not None)
        return succeed(MEMBERS_NOTES.encode(answer))

    def _replicate_to_wiped(self, note: MembersNote) -> None:
        """Replicate to a member that has lost its disk: it has the number of a voter, but another directory."""
        replica, epochs = self._running(), self._epochs()
        if replica is None or epochs is None or not replica.is_leader or not self._is_of_my_group(note):
            return
        if epochs.members.incarnations.get(note.node, note.incarnation) != note.incarnation:
            replica.step(LearnerSeen(-note.node))

    def _is_of_my_group(self, note: MembersNote) -> bool:
        parts = self._parts
        return (note.kind, note.gid, note.consensus) == (parts.kind, parts.gid, parts.consensus)

    async def _accept(self, note: MembersNote, members: Members) -> None:
        facts = {
            "voters": ",".join(f"{node}={incarnation}" for node, incarnation in note.founders),
            "formed": "yes",
            MEMBERS_FACT: encode_members(members),
            START_FACT: format_position(Position(*note.start)),
        }
        await self._parts.log_disk.run(lambda: self._parts.directory.log.bind(facts))
        self._added.callback(dict(note.founders))

    async def _ask(self, endpoint: str, place: NodeID = NOBODY) -> MembersNote | None:
        """Send the own note to a server, and return its answer; None if there is none. ``place``: as in MembersNote."""
        try:
            body = MEMBERS_NOTES.encode(self._note(place))
            return MEMBERS_NOTES.decode(await self._parts.network.call(endpoint, PEER_MEMBERS, body, CALL_SECONDS))
        except (NotSent, LostAnswer, Malformed):
            return None

    # ── regular checks ─────────────────────────────────────────────────────────────────────────────

    def _check(self) -> None:
        if self._stopped:
            return
        self.start()
        replica, epochs = self._running(), self._epochs()
        if epochs is None or self._is_asking:
            return
        if not epochs.core_id:
            self._run(self._tell_remaining(epochs))
            return
        if replica is None:
            return
        self._tell_lost(epochs)
        ensureDeferred(self._addresses.check_listed())
        if replica.is_leader:
            self._log_addresses(replica, epochs.members)
            self._run(self._lead(replica, epochs))
        # A learner keeps its leader when that is silent, since it cannot elect another one.
        is_led = replica.standing.leader != NOBODY and replica.status().silent_ticks * TICK_SECONDS < LEADERLESS_SECONDS
        if is_led:
            self._leaderless_since = None
            return
        now = self._parts.clock.seconds()
        self._leaderless_since = now if self._leaderless_since is None else self._leaderless_since
        if now - self._leaderless_since >= LEADERLESS_SECONDS:
            self._leaderless_since = now
            self._run(self._look_for_later_epoch(epochs))

    def look_for_later_epoch(self, node: NodeID, endpoint: str = "") -> None:
        """A server may be in a later epoch. Its message proves nothing: ask the members, this one first.

        ``endpoint``: of this server, if it may be a member that is not known here.
        """
        epochs = self._epochs()
        if self._running() is not None and epochs is not None and epochs.core_id and not self._is_asking:
            self._run(self._look_for_later_epoch(epochs, node, endpoint))

    def _run(self, work: Any) -> None:
        self._is_asking = True
        ensureDeferred(work).addBoth(self._on_done)

    def _on_done(self, result: Failure | None) -> None:
        self._is_asking = False
        if isinstance(result, Failure):
            result.raiseException()

    async def _invite_learners(self, replica: Replica, epochs: Epochs) -> None:
        active = {peer.node for peer in replica.status().peers if peer.active}
        for learner in epochs.members.learners:
            if -learner.node not in active:
                replica.step(LearnerSeen(-learner.node))
                await self._ask(learner.endpoint)

    def _log_addresses(self, replica: Replica, members: Members) -> None:
        """Store in the log where members were found. It has no addresses of a group that never changed."""
        following = members.moved_to(self._parts.peers)
        if members.num and following != members:
            self._submit(replica, following)

    def _submit(self, replica: Replica, members: Members) -> None:
        """Change the members if this replica still leads; else another one will."""
        with suppress(NotLeader, Overloaded):
            replica.submit(GROUP_COMMANDS.encode(SetMembers(members))).addErrback(lambda _: None)

    async def _lead(self, replica: Replica, epochs: Epochs) -> None:
        await self._invite_learners(replica, epochs)
        new = await self._find_new_directories(replica, epochs)
        for node, incarnation in new.items():
            replica.step(LearnerSeen(-node, self._new_directories.get(node, incarnation) != incarnation))
        self._new_directories.update(new)
        following = self._requests.next_return(replica, epochs, new) if replica.is_leader else None
        if following is not None:
            self._submit(replica, following)

    async def _find_new_directories(self, replica: Replica, epochs: Epochs) -> Mapping[NodeID, str]:
        """Return number → directory of silent members at whose address a server with a new directory answers.

        The others learn of this epoch: all members that they know may have been replaced meanwhile.
        """
        active = {peer.node for peer in replica.status().peers if peer.active} | {self._parts.node}
        silent = [voter for voter in epochs.members.voters if voter.node not in active]
        silent += [learner for learner in epochs.members.learners if learner.returns]
        notes = await gatherResults([ensureDeferred(self._ask(member.endpoint, member.node)) for member in silent])
        return {
            member.node: note.incarnation
            for member, note in zip(silent, notes, strict=True)
            if note is not None and note.is_new and note.node == member.node and note.incarnation != member.incarnation
        }

    def _tell_lost(self, epochs: Epochs) -> None:
        """Tell the servers without which the group was recovered: they may have come back, and elected a leader."""
        now = self._parts.clock.seconds()
        if now >= self._tells_lost_at and not self._lacks_claim():
            self._tells_lost_at = now + LOST_SECONDS
            for endpoint in sorted(self._lost.difference(epochs.members.endpoints.values())):
                ensureDeferred(self._ask(endpoint))

    async def _tell_remaining(self, epochs: Epochs) -> None:
        """Ask the voters of the epoch that began without this server; the question tells them of it."""
        members = epochs.members
        notes = {voter.node: await self._ask_for_epoch(epochs, voter.endpoint) for voter in members.voters}
        begun = {node for node, note in notes.items() if note is not None and note.epoch >= members.epoch}
        # An epoch cannot end before a majority has begun it.
        is_over = any(note is not None and note.epoch > members.epoch for note in notes.values())
        if is_over or is_quorum(begun, frozenset(notes)):
            facts = {LEFT_FACT: "yes", MEMBERS_FACT: encode_members(members)}
            with suppress(Exception):  # for example a full disk; the next start asks the others again
                await self._parts.log_disk.run(lambda: self._parts.directory.log.bind(facts))
            self.stop()
            self._left.callback(None)
        elif not self._has_reported_leaving:
            self._has_reported_leaving = True
            self.log.info(
                "Removed from the group: stops when most of nodes {voters} know that",
                event="removal_waits",
                **self._parts.log_fields,
                voters=", ".join(map(str, notes)),
            )

    async def _look_for_later_epoch(self, epochs: Epochs, first: NodeID = NOBODY, endpoint: str = "") -> None:
        # An empty directory takes the founders from the others, and all of these may have been replaced.
        listed = {} if epochs.members.epoch else self._addresses.listed
        peers = {**listed, **({first: endpoint} if endpoint else {}), **self._parts.peers}
        for node, address in sorted(peers.items(), key=lambda peer: peer[0] != first):
            found = await self._ask_for_epoch(epochs, address) if node != self._parts.node else None
            if found is not None and found.epoch > epochs.members.epoch:
                await self._follow(found.members, found.start)
                return
            if found is not None and found.epoch == epochs.members.epoch and not found.members.find(self._parts.node):
                # This learner was removed. No epoch has begun with that, and the leader sends it no more entries.
                epochs.ends_epoch(found.members)

    async def _ask_for_epoch(self, epochs: Epochs, endpoint: str) -> KnownEpoch | None:
        """Return the epoch of another server; None if it does not answer, or does not belong to this group."""
        note = await self._ask(endpoint)
        founders = tuple(sorted(epochs.founders.items()))
        if note is None or note.members is None or note.founders != founders or not self._is_of_my_group(note):
            return None
        return KnownEpoch(note.members, Position(*note.start))
