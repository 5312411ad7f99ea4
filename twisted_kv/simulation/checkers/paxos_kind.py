"""Describes Paxos for the checkers and the nemesis (core_kinds.py).

It covers the safety properties, the purpose of each message and what it promises, and the rare events.

Source: Lamport, Paxos Made Simple §2.1 (one value is chosen), §2.2 (P2c, phases 1 and 2), §2.4 (each ballot has one
owner), §2.5 (promises are on disk before they are sent), §3 (one instance per slot).
"""

import zlib
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, ClassVar, Final

from twisted_kv.consensus.paxos.ballots import owner_of
from twisted_kv.consensus.paxos.messages import (
    MESSAGES,
    Accept,
    Accepted,
    BallotRefused,
    ChosenAnswer,
    ChosenRequest,
    Heartbeat,
    HeartbeatAck,
    Prepare,
    PrePromiseAnswer,
    PrePromiseRequest,
    Promise,
    SlotsCompacted,
    TakeOver,
)
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.paxos.roles import Candidate, Leader
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.types import Entry, InvariantViolated, NodeID, Ready, Role, SnapshotInstalled
from twisted_kv.simulation.checkers.checkers import (
    APPEND_ONLY,
    LEADER_COMPLETENESS,
    LOG_MATCHING,
    NOT_FORGOTTEN,
    ONE_LEADER,
    STATE_MACHINE_SAFETY,
)
from twisted_kv.simulation.checkers.core_event_coverage import CoreCoverage
from twisted_kv.simulation.checkers.core_kinds import CoreKind, DurableState
from twisted_kv.simulation.checkers.event_coverage import Coverage

_OLD_SLOTS_PER_LOOK: Final = 4


class _LastPaxosCheck:
    """A node's state and entries at the last check. ``turn`` is the older slot that was rechecked most recently."""

    __slots__ = ("ballot", "commit", "entries", "led_ballot", "node", "turn")

    def __init__(self, node: PaxosNode) -> None:
        self.node = node
        self.ballot = 0
        self.commit = 0
        self.led_ballot = 0
        self.turn = 0
        self.entries: dict[int, Entry] = {}


class PaxosInvariants:
    """Checks Paxos's safety properties in a group, remembering proposers, values and chosen slots across restarts.

    Each check covers what changed since the last one, and a few of the older slots in turn.
    """

    def __init__(self) -> None:
        self._values: dict[tuple[int, int], tuple[bytes, ...]] = {}
        self._chosen: dict[int, tuple[tuple[bytes, ...], int]] = {}
        self._led: dict[NodeID, int] = {}
        self._seen: dict[NodeID, _LastPaxosCheck] = {}

    def observe(self, nodes: Iterable[PaxosNode]) -> None:
        """Check all running nodes.

        Raises:
            InvariantViolated: with the name of the property.
        """
        for node in nodes:
            state = node.state
            seen = self._seen.get(state.node)
            if seen is None or seen.node is not node:
                seen = self._seen[state.node] = _LastPaxosCheck(node)
            self._promises_bind(state, seen)
            self._one_value_per_ballot(state, seen)
            self._chosen_stays(state, seen)
            self._one_value_chosen(state, seen)
            leads = isinstance(state.role, Leader)
            if leads and seen.led_ballot != state.ballot:
                self._one_proposer(state)
                self._all_adopted(state)
                self._led[state.node] = state.ballot
            seen.led_ballot = state.ballot if leads else 0

    def _promises_bind(self, state: State, seen: _LastPaxosCheck) -> None:
        """Check that a node never returns to a ballot below one that it has promised or led, even after a restart."""
        least = max(seen.ballot, self._led.get(state.node, 0))
        if state.ballot < least:
            raise InvariantViolated("Promises Bind", f"{state.node} returned from ballot {least} to {state.ballot}")
        seen.ballot = state.ballot

    def _one_proposer(self, state: State) -> None:
        """Check that only a ballot's owner leads it, and only once, since a node forgets its proposals in a crash."""
        if owner_of(state.ballot) != state.node:
            raise InvariantViolated("One Proposer", f"{state.node} leads ballot {state.ballot} of another node")
        if self._led.get(state.node, 0) == state.ballot:
            raise InvariantViolated("One Proposer", f"{state.node} leads ballot {state.ballot} again")

    def _one_value_per_ballot(self, state: State, seen: _LastPaxosCheck) -> None:
        """Check that a slot has only one value in each ballot."""
        for entry in state.slots.entries_from(seen.commit + 1):
            index = entry.index
            if seen.entries.get(index) is not entry:
                if self._values.setdefault((index, entry.term), entry.commands) != entry.commands:
                    text = f"{state.node} has a different value for slot {index} in ballot {entry.term}"
                    raise InvariantViolated("One Value per Ballot", text)
                seen.entries[index] = entry

    def _chosen_stays(self, state: State, seen: _LastPaxosCheck) -> None:
        """Check that chosen entries are never rewritten, since a checkpoint may refer to them.

        Each call checks a few.
        """
        slots, boundary = state.slots, state.slots.boundary.index
        turn = max(seen.turn, boundary)
        for _ in range(min(_OLD_SLOTS_PER_LOOK, seen.commit - boundary)):
            turn = turn + 1 if turn < seen.commit else boundary + 1
            if slots.get(turn) is not seen.entries.get(turn):
                raise InvariantViolated("Chosen Stays", f"{state.node} overwrote slot {turn}")
        seen.turn = turn

    def _one_value_chosen(self, state: State, seen: _LastPaxosCheck) -> None:
        """Check that all nodes have the same chosen value in a slot, and that no node's commit index decreases."""
        if state.commit < seen.commit:
            raise InvariantViolated("One Value Chosen", f"{state.node} reduced its commit index from {seen.commit}")
        slots = state.slots
        for index in range(max(seen.commit, slots.boundary.index) + 1, state.commit + 1):
            entry = slots.get(index)
            if entry is None:
                raise InvariantViolated("One Value Chosen", f"{state.node} lacks the chosen slot {index}")
            chosen, _ = self._chosen.setdefault(index, (entry.commands, state.ballot))
            if chosen != entry.commands:
                raise InvariantViolated("One Value Chosen", f"{state.node} has a different value for slot {index}")
        seen.commit = state.commit

    def _all_adopted(self, state: State) -> None:
        """Check that a leader proposes the values that were chosen in lower ballots (P2c)."""
        for index in range(state.commit + 1, max(self._chosen, default=0) + 1):
            chosen, chosen_in = self._chosen.get(index, ((), state.ballot))
            entry = state.slots.get(index)
            if chosen_in < state.ballot and (entry is None or entry.commands != chosen):
                text = f"{state.node} leads ballot {state.ballot} without the chosen value of slot {index}"
                raise InvariantViolated("All Adopted", text)


def is_durable(durable: DurableState, message: Any) -> bool:
    """Return whether the sender has saved a message's ballot, and the entries that the message names (§2.5).

    A node accepts nothing below its promise. A ``PrePromiseRequest`` message asks about a ballot that is not promised
    yet. A leader may send proposals before its own save has finished.
    """
    if isinstance(message, PrePromiseRequest):
        return True
    if message.ballot > durable.term:
        return False
    match message:
        case Accepted(slots=slots):
            # The promise of a higher ballot may be part of the same save, but not of an earlier one (§2.2). An entry
            # can be accepted right before a snapshot replaces it: no ballot can choose another value for its slot.
            above = [slot for slot in slots if slot > durable.boundary]
            return message.ballot >= durable.term_before and durable.saved.issuperset(above)
        case Promise(entries=entries):
            return durable.saved.issuperset(entry.index for entry in entries)
    return True


class PaxosCoverage(CoreCoverage):
    """Counts rare events of phase 1 and of independent slots."""

    def __init__(self, coverage: Coverage, node: PaxosNode, gid: int, name: str) -> None:
        super().__init__(coverage, node, gid, name)
        self._proposed: dict[int, int] = {}
        self._accepted = {entry.index for entry in node.slots.entries_from(0)}
        self._phase_1 = Candidate()

    def is_read_too_early(self) -> bool:
        return bool(self._state.commit < self._state.role.barrier)

    def on_save(self, ready: Ready) -> None:
        if ready.soft_state is not None and self._is_leader:
            self._on_phase_1_done(ready.entries)
        elif self._is_leader:
            self._proposed.update((entry.index, _content_checksum(entry)) for entry in ready.entries if entry.commands)
        self._accepted.update(entry.index for entry in ready.entries)

    def on_send(self, message: Any) -> None:
        if isinstance(message, Prepare):
            self.on_election_started(message.ballot, message.transfer)
            if isinstance(self._state.role, Candidate):
                self._phase_1 = self._state.role

    def _on_phase_1_done(self, entries: Iterable[Entry]) -> None:
        """Count the rare events at the end of phase 1, when all open slots are proposed again."""
        parts = [part for promise in self._phase_1.parts.values() for part in promise.values()]
        used_slots = self._accepted.union(entry.index for part in parts for entry in part.entries)
        for entry in entries:
            if entry.index < self._state.role.barrier:
                if entry.index not in used_slots:
                    self._coverage.reach("no-op in a hole")
                elif entry.commands:
                    self._coverage.reach("value adopted")

    def on_leadership_lost(self) -> None:
        self._coverage.abandoned.update((self._gid, index, mark) for index, mark in self._proposed.items())

    def on_commit(self, entry: Entry) -> None:
        coverage, mark = self._coverage, _content_checksum(entry)
        if self._proposed.pop(entry.index, mark) != mark:
            coverage.reach("command overwritten")
        if (self._gid, entry.index, mark) in coverage.abandoned:
            coverage.abandoned.discard((self._gid, entry.index, mark))
            coverage.reach("abandoned command committed")

    # ── before a message is stepped ────────────────────────────────────────────────────────────────

    def _before_promise(self, message: Promise) -> None:
        if message.ballot < self._election_term:
            self._coverage.reach("vote of an earlier term")

    def _before_answer(self, message: Accepted | HeartbeatAck) -> None:
        state = self._state
        if (
            message.ballot < state.ballot
            and message.ballot in self._terms_led
            and state.role.public_role is Role.LEADER
        ):
            self._coverage.reach("answer from an earlier term")

    def _before_accepted(self, message: Accepted) -> Callable[[], None]:
        self._before_answer(message)
        state = self._state

        def after() -> None:
            role = state.role
            if role.public_role is Role.LEADER and len(role.undecided) < state.slots.last - state.commit:
                self._coverage.reach("slot chosen out of order")

        return after

    def _before_refusal(self, message: BallotRefused) -> None:
        state = self._state
        if message.ballot > state.ballot and state.role.public_role in (Role.LEADER, Role.CANDIDATE):
            self._coverage.reach("proposer refused")

    def _before_installed(self, message: SnapshotInstalled) -> None:
        super()._before_installed(message)
        if next(self._state.slots.entries_from(message.index + 1), None) is not None:
            self._coverage.reach("snapshot below accepted slots")

    observers: ClassVar = {
        Promise: _before_promise,
        Accepted: _before_accepted,
        HeartbeatAck: _before_answer,
        BallotRefused: _before_refusal,
        SnapshotInstalled: _before_installed,
    }


def _content_checksum(entry: Entry) -> int:
    """Return a checksum of the commands in a slot, without the ballot."""
    return zlib.crc32(b"\0".join(entry.commands))


PAXOS: Final = CoreKind(
    name="paxos",
    make=PaxosNode,
    codec=MESSAGES,
    make_invariants=PaxosInvariants,
    checkers={
        "Promises Bind": NOT_FORGOTTEN,
        "One Proposer": ONE_LEADER,
        "One Value per Ballot": LOG_MATCHING,
        "Chosen Stays": APPEND_ONLY,
        "One Value Chosen": STATE_MACHINE_SAFETY,
        "All Adopted": LEADER_COMPLETENESS,
    },
    term=attrgetter("ballot"),
    vote_in=lambda state: (state.term, owner_of(state.term)),
    is_durable=is_durable,
    chained=False,
    messages={
        "promises": (Prepare, Promise),
        "promises given": (Promise,),
        "soundings": (PrePromiseAnswer,),
        "entries": (Accept,),
        "answers to entries": (Accepted, BallotRefused),
        "entries taken": (Accepted,),
        "heartbeats": (Heartbeat,),
        "heartbeats answered": (HeartbeatAck,),
        "rows and leadership offered": (ChosenRequest, ChosenAnswer, SlotsCompacted, TakeOver),
    },
    coverage=PaxosCoverage,
)
