"""The Raft core, which implements the hooks of ``Core`` using the rules in the other modules.

Source: a leader may send entries while it saves them (Ongaro's thesis §10.2.1).
"""

from random import Random
from typing import Any, Final

from twisted_kv.consensus import leadership
from twisted_kv.consensus.core import Core
from twisted_kv.consensus.raft import dispatch, election, replication
from twisted_kv.consensus.raft.log import Log
from twisted_kv.consensus.raft.messages import SEND_AFTER_SAVE
from twisted_kv.consensus.raft.roles import Candidate, Leader
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.settings import DEFAULTS, CoreSettings
from twisted_kv.consensus.types import Entry, HardState, NodeID, Ready, Restored
from twisted_kv.errors import MOVE_AWAY_ADVICE, REPLACE_DIRECTORY_ADVICE, StartRefused

__all__ = ["RaftNode"]

ALL_BYTES: Final = 1 << 62


class RaftNode(Core[State]):
    """A Raft replica, which implements ``interfaces.IConsensus``.

    Args:
        node: this member's number. If it is not among the voters (a negative number never is), this is a learner.
        voters: all voting members, fixed for the life of the group.
        restored: the state from the log store.
        random: the source of election timeouts.
        applied: the index that the state machine has reached, if it is beyond the log's boundary.
        settings: the settings, which must be the same on all members.

    Raises:
        StartRefused: the restored log has a gap, so the directory is damaged.
    """

    def __init__(
        self,
        node: NodeID,
        voters: frozenset[NodeID],
        restored: Restored,
        random: Random,
        *,
        applied: int | None = None,
        settings: CoreSettings = DEFAULTS,
    ) -> None:
        assert voters and all(voter > 0 for voter in voters)
        for place, entry in enumerate(restored.entries, restored.boundary.index + 1):
            if entry.index != place:
                raise StartRefused(
                    f"the log has no entry {place}, but later ones: {MOVE_AWAY_ADVICE}; {REPLACE_DIRECTORY_ADVICE}"
                )
        state = State(node, voters, restored, random, applied or 0, settings)
        super().__init__(state, restored.hard_state, SEND_AFTER_SAVE)

    @property
    def log(self) -> Log:
        """The log, read-only for callers."""
        return self.state.log

    def tick(self) -> None:
        state, role = self.state, self.state.role
        if isinstance(role, Leader):
            leadership.cancel_transfer_if_late(state, role)
            if leadership.keeps_quorum(state, role):
                replication.tick_heartbeats(state, role)
            else:
                election.become_follower(state, state.term)
        elif leadership.is_election_due(state):
            election.start_pre_vote(state)

    def step(self, message: Any) -> None:
        dispatch.step(self.state, message)

    def compact(self, index: int) -> None:
        """Delete the entries up to ``index``, unless they are already deleted."""
        assert index <= self.state.applied, "only applied entries can be compacted"
        log = self.state.log
        index = min(index, log.saved)
        if index > log.boundary.index:
            self._send_held_entries()
            log.compact(index)

    def _end_batch(self, role: Leader) -> None:
        replication.append_batch(self.state, role)

    def _replicate(self, role: Leader) -> None:
        replication.start_read_round(self.state, role)
        replication.send_appends(self.state, role)

    def _take_unsaved(self) -> tuple[HardState | None, int | None, tuple[Entry, ...]]:
        state = self.state
        return None if self._is_promise_saved() else HardState(state.term, state.vote), *state.log.take_unsaved()

    def _is_promise_saved(self) -> bool:
        state, saved = self.state, self._saved
        return state.term == saved.term and state.vote == saved.vote

    def _on_saved(self, ready: Ready) -> None:
        state, role = self.state, self.state.role
        state.log.mark_saved()
        if isinstance(role, Leader):
            replication.advance_commit(state, role)
        elif isinstance(role, Candidate) and self._is_promise_saved():
            election.add_vote(state, role, state.node)

    def _has_applied_earlier_terms(self) -> bool:
        state = self.state
        return state.applied >= state.known_commit and state.log.term_at(state.applied) == state.term

    def restored(self, index: int) -> Restored:
        log = self.state.log
        entries = log.get_entries(log.first, min(index, log.saved), ALL_BYTES)[0] if index >= log.first else ()
        return Restored(self._saved, log.boundary, entries)

    def _get_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        return self.state.log.get_entries(first, last, bytes_max)[0]
