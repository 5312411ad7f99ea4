"""Describes Raft for the checkers and the nemesis (core_kinds.py).

It covers the safety properties, the purpose of each message and what it promises, and the rare events.

Source: Raft Figures 2 and 3.
"""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, ClassVar, Final

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.raft.messages import (
    MESSAGES,
    Append,
    AppendAck,
    AppendRefused,
    Heartbeat,
    HeartbeatAck,
    PreVoteAnswer,
    SnapshotOffer,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
)
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.raft.roles import Leader
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import Entry, InvariantViolated, NodeID, Ready, Ticket
from twisted_kv.simulation.checkers.checkers import (
    APPEND_ONLY,
    LEADER_COMPLETENESS,
    LOG_MATCHING,
    ONE_LEADER,
    STATE_MACHINE_SAFETY,
)
from twisted_kv.simulation.checkers.core_event_coverage import CoreCoverage
from twisted_kv.simulation.checkers.core_kinds import CoreKind, DurableState
from twisted_kv.simulation.checkers.event_coverage import Coverage


class _LastRaftCheck:
    """State and entries of a node at the last check."""

    __slots__ = ("commit", "entries", "last", "led_term", "node")

    def __init__(self, node: RaftNode) -> None:
        self.node = node
        self.commit = 0
        self.led_term = 0
        self.last = 0
        self.entries: dict[int, Entry] = {}

    def has_same_log(self, state: State) -> bool:
        """Whether the commit index and log are unchanged since the last check.

        An entry and its predecessors never change, so comparing the last entry is enough.
        """
        log, last = state.log, self.last
        return (
            state.commit == self.commit
            and log.last == last
            and (log.boundary.index == last or self.entries.get(last) is log.entry_at(last))
        )


class RaftInvariants:
    """Checks Raft's safety properties in a group, remembering leaders, entries and commits across restarts.

    The properties are in Figure 3 of the Raft paper. Each check covers only what changed since the last one, so that it
    can run after every step.
    """

    def __init__(self) -> None:
        self._leaders: dict[int, NodeID] = {}
        self._entries: dict[tuple[int, int], tuple[Entry, int | None]] = {}
        self._committed: dict[int, tuple[int, int]] = {}
        self._seen: dict[NodeID, _LastRaftCheck] = {}

    def observe(self, nodes: Iterable[RaftNode]) -> None:
        """Check all running nodes.

        Raises:
            InvariantViolated: with the name of the property.
        """
        for node in nodes:
            state = node.state
            seen = self._seen.get(state.node)
            if seen is None or seen.node is not node:
                seen = self._seen[state.node] = _LastRaftCheck(node)
            leads = isinstance(state.role, Leader)
            if seen.led_term == (state.term if leads else 0) and seen.has_same_log(state):
                continue
            if leads:
                self._election_safety(state)
                if seen.led_term == state.term:
                    self._leader_append_only(state, seen)
            self._log_matching(state, seen)
            self._state_machine_safety(state, seen)
            if leads and seen.led_term != state.term:
                self._leader_completeness(state)
            seen.led_term = state.term if leads else 0

    def _election_safety(self, state: State) -> None:
        """Check that at most one leader is elected in each term."""
        leader = self._leaders.setdefault(state.term, state.node)
        if leader != state.node:
            raise InvariantViolated("Election Safety", f"{leader} and {state.node} both led term {state.term}")

    def _leader_append_only(self, state: State, seen: _LastRaftCheck) -> None:
        """Check that a leader never overwrites or deletes entries in its log."""
        log, last = state.log, seen.last
        if log.last < last or (log.first <= last and log.entry_at(last) is not seen.entries[last]):
            raise InvariantViolated(
                "Leader Append-Only", f"{state.node} changed entry {last} while it led term {state.term}"
            )

    def _log_matching(self, state: State, seen: _LastRaftCheck) -> None:
        """Check that two logs which contain an entry with the same index and term are equal up to that entry."""
        log = state.log
        known = min(seen.last, log.last)
        while known >= log.first and seen.entries.get(known) is not log.entry_at(known):
            known -= 1
        for index in range(max(known + 1, log.first), log.last + 1):
            entry = log.entry_at(index)
            before = log.term_at(index - 1)
            other, other_before = self._entries.setdefault((index, entry.term), (entry, before))
            if (other is not entry and other != entry) or other_before != before:
                raise InvariantViolated("Log Matching", f"{state.node} has a different entry {index}/{entry.term}")
            seen.entries[index] = entry
        seen.last = log.last

    def _state_machine_safety(self, state: State, seen: _LastRaftCheck) -> None:
        """Check that all nodes commit the same entry at an index, and that no node's commit index decreases."""
        if state.commit < seen.commit:
            raise InvariantViolated("State Machine Safety", f"{state.node} reduced its commit index from {seen.commit}")
        log = state.log
        for index in range(max(seen.commit + 1, log.boundary.index), state.commit + 1):
            term = log.term_at(index)
            if term is None:
                raise InvariantViolated(
                    "State Machine Safety", f"{state.node} committed {index}, which is not in its log"
                )
            committed, _ = self._committed.setdefault(index, (term, state.term))
            if committed != term:
                text = f"{state.node} committed entry {index} of term {term}, another node that of {committed}"
                raise InvariantViolated("State Machine Safety", text)
        seen.commit = state.commit

    def _leader_completeness(self, state: State) -> None:
        """Check that an entry committed in one term is in the logs of the leaders of all later terms.

        By Log Matching it is enough to check the highest such entry.
        """
        log = state.log
        for index in range(max(self._committed, default=0), log.boundary.index, -1):
            term, committed_in = self._committed.get(index, (0, state.term))
            if committed_in < state.term:
                if log.term_at(index) != term:
                    raise InvariantViolated(
                        "Leader Completeness", f"{state.node} leads without committed entry {index}/{term}"
                    )
                return


def is_durable(durable: DurableState, message: Any) -> bool:
    """Return whether the vote or entries that a message acknowledges are on disk, as Raft's Figure 2 requires.

    This is also true if the last save moved past the message's term. For example, one save can cover several reactor
    iterations, in which entries were accepted and then replaced by a later leader. Their acknowledgment is sent after
    that save, and is merely outdated, like one that the network delayed.
    """
    match message:
        case AppendAck(term=term, index=index):
            ended = durable.term_before <= term < durable.term
            return ended or (durable.term >= term and durable.last >= index)
        case VoteRequest(sender=candidate, term=term):
            return durable.term > term or (durable.term, durable.vote) == (term, candidate)
        case VoteAnswer(to=candidate, term=term, granted=True):
            return durable.term > term or (durable.term, durable.vote) == (term, candidate)
    return True


class RaftCoverage(CoreCoverage):
    """Counts rare events of elections and replication."""

    def __init__(self, coverage: Coverage, node: RaftNode, gid: int, name: str) -> None:
        super().__init__(coverage, node, gid, name)
        self._proposed: dict[int, int] = {}

    def on_proposed(self, ticket: Ticket) -> None:
        self._proposed[ticket.index] = ticket.term

    def is_read_too_early(self) -> bool:
        state = self._state
        return bool(state.log.term_at(state.commit) != state.term)

    def on_save(self, ready: Ready) -> None:
        if ready.cut is not None:
            self._coverage.reach("log cut on conflict")

    def on_send(self, message: Any) -> None:
        match message:
            case PreVoteAnswer(granted=False):
                self._coverage.reach("pre-vote refused")
            case VoteRequest(term=term, transfer=transfer):
                self.on_election_started(term, transfer)

    def on_leadership_lost(self) -> None:
        self._coverage.abandoned.update((self._gid, index, term) for index, term in self._proposed.items())

    def on_commit(self, entry: Entry) -> None:
        coverage, index, term = self._coverage, entry.index, entry.term
        if self._is_leader and term < self._state.term:
            coverage.reach("entry of an older term committed")
        if self._proposed.pop(index, term) != term:
            coverage.reach("command overwritten")
        if (self._gid, index, term) in coverage.abandoned:
            coverage.abandoned.discard((self._gid, index, term))
            coverage.reach("abandoned command committed")

    # ── before a message is stepped ────────────────────────────────────────────────────────────────

    def _before_ask(self, message: VoteRequest) -> Callable[[], None] | None:
        state = self._state
        if (state.log.last_term, state.log.last) <= (message.last_term, message.last_index):
            return None

        def after() -> None:
            if state.term == message.term and state.vote != message.sender:
                self._coverage.reach("vote refused to a shorter log")

        return after

    def _before_vote(self, message: VoteAnswer) -> None:
        if message.granted and message.term < self._election_term:
            self._coverage.reach("vote of an earlier term")
        self._before_answer(message)

    def _before_answer(self, message: VoteAnswer | AppendAck | AppendRefused | HeartbeatAck) -> None:
        state = self._state
        if message.term < state.term and message.term in self._terms_led and isinstance(state.role, Leader):
            self._coverage.reach("answer from an earlier term")

    def _before_ack(self, message: AppendAck) -> Callable[[], None] | None:
        self._before_answer(message)
        state = self._state
        if not isinstance(state.role, Leader) or state.log.term_at(state.commit) == state.term:
            return None

        def after() -> None:
            role, index = state.role, state.commit + 1
            term = state.log.term_at(index)
            if isinstance(role, Leader) and term is not None and term < state.term:
                nodes = {node for node, peer in role.peers.items() if peer.match >= index}
                if is_quorum(nodes | ({state.node} if state.log.saved >= index else set()), state.voters):
                    self._coverage.reach("majority without commitment")

        return after

    observers: ClassVar = {
        VoteRequest: _before_ask,
        VoteAnswer: _before_vote,
        AppendAck: _before_ack,
        AppendRefused: _before_answer,
        HeartbeatAck: _before_answer,
    }


RAFT: Final = CoreKind(
    name="raft",
    make=RaftNode,
    codec=MESSAGES,
    make_invariants=RaftInvariants,
    checkers={
        "Election Safety": ONE_LEADER,
        "Leader Append-Only": APPEND_ONLY,
        "Log Matching": LOG_MATCHING,
        "Leader Completeness": LEADER_COMPLETENESS,
        "State Machine Safety": STATE_MACHINE_SAFETY,
    },
    term=attrgetter("term"),
    vote_in=attrgetter("term", "vote"),
    is_durable=is_durable,
    chained=True,
    messages={
        "promises": (VoteRequest, VoteAnswer),
        "promises given": (VoteAnswer,),
        "soundings": (PreVoteAnswer,),
        "entries": (Append,),
        "answers to entries": (AppendAck, AppendRefused),
        "entries taken": (AppendAck,),
        "heartbeats": (Heartbeat,),
        "heartbeats answered": (HeartbeatAck,),
        "rows and leadership offered": (SnapshotOffer, TimeoutNow),
    },
    coverage=RaftCoverage,
)
