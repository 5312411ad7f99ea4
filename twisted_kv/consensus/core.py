"""The algorithm-independent part of a consensus core, which takes commands and reads, and returns each ``Ready``.

It also decides which messages may be sent before the save. A response may be sent only after what it promises is saved
(Raft Figure 2, "updated on stable storage before responding"; Paxos Made Simple §2.5).
"""

from typing import Any

from twisted_kv.consensus.leadership import awaited_voters
from twisted_kv.consensus.roles import LeaderBase
from twisted_kv.consensus.state import CoreState
from twisted_kv.consensus.types import (
    NOBODY,
    CoreStatus,
    Entry,
    HardState,
    NotLeader,
    PeerStatus,
    Ready,
    Restored,
    SoftState,
    Ticket,
)


class Core[S: CoreState[Any]]:
    """The base of ``RaftNode`` and ``PaxosNode``, which implements ``interfaces.IConsensus`` using the hooks below.

    Args:
        state: the node's state.
        saved: the hard state that is on disk.
        send_after_save: the message types that may be sent only after what they promise is on disk.
    """

    def __init__(self, state: S, saved: HardState, send_after_save: frozenset[type]) -> None:
        self.state = state
        self._saved = saved
        self._send_after_save = send_after_save
        self._reported: SoftState | None = None
        self._outstanding: Ready | None = None
        self._is_applying = False

    # ── supplied by the algorithm ──────────────────────────────────────────────────────────────────

    def _end_batch(self, role: Any) -> None:
        """Turn the pending commands, if any, into an entry."""
        raise NotImplementedError

    def _replicate(self, role: Any) -> None:
        """Start a round of reads, and send entries to the peers."""
        raise NotImplementedError

    def _take_unsaved(self) -> tuple[HardState | None, int | None, tuple[Entry, ...]]:
        """Return the ``hard_state``, ``cut`` and ``entries`` for the next ``Ready``."""
        raise NotImplementedError

    def _is_promise_saved(self) -> bool:
        """Return whether the current term and vote are on disk."""
        raise NotImplementedError

    def _on_saved(self, ready: Ready) -> None:
        """Count this node's own vote and entries, which are on disk now."""
        raise NotImplementedError

    def _has_applied_earlier_terms(self) -> bool:
        """Return whether everything committed before the current leader's election has been applied."""
        raise NotImplementedError

    def _get_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return log entries totaling up to ``bytes_max``, but at least one."""
        raise NotImplementedError

    def restored(self, index: int) -> Restored:
        """Return the state from which another core can continue, with the log entries up to ``index``."""
        raise NotImplementedError

    # ── input ──────────────────────────────────────────────────────────────────────────────────────

    def propose(self, command: bytes) -> Ticket:
        """Add a command to the next entry, which is closed when it is full or at the next ``ready``."""
        state, role = self.state, self.state.role
        if not isinstance(role, LeaderBase):
            raise NotLeader(state.leader)
        if role.transfer is not None:
            raise NotLeader(role.transfer.to)
        if role.batch and role.batch_bytes + len(command) > state.settings.entry_bytes_max:
            self._end_batch(role)
        role.batch.append(command)
        role.batch_bytes += len(command)
        return Ticket(state.current_term, state.last + 1, len(role.batch) - 1)

    def read(self, token: int) -> None:
        role = self.state.role
        if not isinstance(role, LeaderBase):
            raise NotLeader(self.state.leader)
        role.reads.add(token)

    def lone_read_index(self) -> int | None:
        state = self.state
        is_alone = not state.others and isinstance(state.role, LeaderBase)
        return state.commit if is_alone and self._has_applied_earlier_terms() else None

    def awaited_answer(self) -> int:
        state, role = self.state, self.state.role
        if not isinstance(role, LeaderBase) or not role.trailing.nodes:
            return 0
        return sum([1 + role.peers[node].saved_up_to + role.peers[node].round for node in awaited_voters(state, role)])

    # ── output ─────────────────────────────────────────────────────────────────────────────────────

    def ready(self) -> Ready | None:
        assert self._outstanding is None, "call advance() for the last Ready first"
        state = self.state
        if isinstance(state.role, LeaderBase):
            self._end_batch(state.role)
            self._replicate(state.role)
        soft_state = self._changed_soft_state()
        hard_state, cut, entries = self._take_unsaved()
        early, late = self._split_outbox()
        committed, confirmed = self._next_committed(), state.confirmed_reads
        fetch, lost = state.new_fetch, state.lost_index
        work = soft_state or hard_state or entries or early or late or committed or confirmed or fetch or lost
        if not work and cut is None:
            return None
        state.confirmed_reads, state.new_fetch, state.lost_index = [], None, 0
        self._reported = soft_state or self._reported
        self._outstanding = Ready(
            soft_state=soft_state,
            hard_state=hard_state,
            cut=cut,
            entries=entries,
            early=early,
            messages=late,
            committed=committed,
            reads=tuple(confirmed),
            fetch=fetch,
            lost_index=lost,
        )
        return self._outstanding

    def advance(self, ready: Ready) -> None:
        """Record that a ``Ready`` was saved, and count this node's own vote and entries."""
        assert ready is self._outstanding, "this Ready is not the outstanding one"
        self._outstanding = None
        if ready.hard_state is not None:
            self._saved = ready.hard_state
        if ready.committed and not self._is_applying:
            self.finish_applying(ready.committed[-1].index)
        self._on_saved(ready)

    def apply_later(self) -> None:
        self._is_applying = True

    def finish_applying(self, index: int) -> None:
        self._is_applying = False
        self.state.applied = max(self.state.applied, index)

    def _send_held_entries(self) -> None:
        """Send the trailing voters their entries before these are compacted, so that they need no snapshot."""
        if isinstance(role := self.state.role, LeaderBase) and role.trailing.nodes:
            role.trailing.release(self.state.last)
            self._replicate(role)

    def campaign_soon(self) -> None:
        """Expire the election timer, so that this node campaigns at the next tick."""
        self.state.elapsed = self.state.timeout

    def status(self) -> CoreStatus:
        """Return the status. For Paxos, ``term`` is the ballot."""
        state, role = self.state, self.state.role
        ticks = state.settings.election_ticks
        peers: tuple[PeerStatus, ...] = ()
        if isinstance(role, LeaderBase):
            peers = tuple(
                PeerStatus(node, peer.saved_up_to, node in state.voters, peer.silent_ticks < ticks)
                for node, peer in sorted(role.peers.items())
            )
        return CoreStatus(
            node=state.node,
            role=role.public_role,
            term=state.current_term,
            leader=state.leader,
            commit=state.commit,
            applied=state.applied,
            last=state.last,
            first=state.first,
            voter=state.node in state.voters,
            peers=peers,
            known_commit=max(state.known_commit, state.commit),
            fetching=state.fetching is not None,
            silent_ticks=0 if isinstance(role, LeaderBase) else state.elapsed,
            up_to_date=state.leader != NOBODY and self._has_applied_earlier_terms(),
        )

    def _changed_soft_state(self) -> SoftState | None:
        state, reported = self.state, self._reported
        role = state.role.public_role
        if (
            reported is not None
            and reported.role is role
            and reported.term == state.current_term
            and reported.leader == state.leader
        ):
            return None
        return SoftState(role, state.current_term, state.leader)

    def _split_outbox(self) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
        """Return the messages that may be sent before the save, and the messages that must wait for it."""
        outbox = self.state.outbox
        if not outbox:
            return (), ()
        self.state.outbox = []
        if not self._is_promise_saved():
            return (), tuple(outbox)
        late_types = self._send_after_save
        early = tuple([message for message in outbox if type(message) not in late_types])
        return early, tuple([message for message in outbox if type(message) in late_types])

    def _next_committed(self) -> tuple[Entry, ...]:
        state = self.state
        if state.commit <= state.applied or self._is_applying:
            return ()
        return self._get_entries(state.applied + 1, state.commit, state.settings.committed_bytes_max)
