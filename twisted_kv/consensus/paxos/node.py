"""The Paxos core, which implements the hooks of ``Core`` using the rules in the other modules."""

from random import Random
from typing import Any, Final

from twisted_kv.consensus import leadership
from twisted_kv.consensus.core import Core
from twisted_kv.consensus.paxos import dispatch, election, learner, proposer
from twisted_kv.consensus.paxos.ballots import NODES_MAX
from twisted_kv.consensus.paxos.messages import SEND_AFTER_SAVE
from twisted_kv.consensus.paxos.promise import become_follower
from twisted_kv.consensus.paxos.roles import Candidate, Leader
from twisted_kv.consensus.paxos.slots import Slots
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.settings import DEFAULTS, CoreSettings
from twisted_kv.consensus.types import Entry, HardState, NodeID, Position, Ready, Restored
from twisted_kv.errors import MOVE_AWAY_ADVICE, REPLACE_DIRECTORY_ADVICE, StartRefused

__all__ = ["PaxosNode"]

COMMIT_SAVE_INTERVAL_SLOTS: Final = 16
"""The commit index is saved again when it has advanced by this many slots."""


class PaxosNode(Core[State]):
    """A Paxos replica, which implements ``interfaces.IConsensus``.

    Args:
        node: this member's number. If it is not among the voters (a negative number never is), this is a learner.
        voters: all voting members, fixed for the life of the group. Their numbers must be below ``ballots.NODES_MAX``.
        restored: the state from the log store.
        random: the source of election timeouts.
        applied: the index that the state machine has reached, if it is beyond the log's boundary.
        settings: the settings, which must be the same on all members.

    Raises:
        StartRefused: an applied entry is missing from the restored log, so the directory is damaged.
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
        assert voters and all(0 < voter < NODES_MAX for voter in voters)
        state = State(node, voters, restored, random, applied or 0, settings)
        for index in range(restored.boundary.index + 1, min(state.applied, state.slots.last) + 1):
            if state.slots.get(index) is None:
                raise StartRefused(
                    f"the log has no entry {index}, which was applied: {MOVE_AWAY_ADVICE}; {REPLACE_DIRECTORY_ADVICE}"
                )
        super().__init__(state, restored.hard_state, SEND_AFTER_SAVE)

    @property
    def slots(self) -> Slots:
        """The accepted entries, read-only for callers."""
        return self.state.slots

    @property
    def min_needed_slot(self) -> int:
        """The lowest slot that any member still needs."""
        return self.state.min_needed_slot

    def tick(self) -> None:
        state, role = self.state, self.state.role
        if isinstance(role, Leader):
            leadership.cancel_transfer_if_late(state, role)
            if leadership.keeps_quorum(state, role):
                proposer.tick_heartbeats(state, role)
            else:
                become_follower(state, state.ballot)
            return
        if leadership.is_election_due(state):
            election.start_pre_vote(state)
        learner.tick_missing_entries(state)

    def step(self, message: Any) -> None:
        dispatch.step(self.state, message)

    def compact(self, index: int) -> None:
        """Delete the entries up to ``index``, unless they are already deleted."""
        assert index <= self.state.applied, "only applied entries can be compacted"
        slots = self.state.slots
        if index > slots.boundary.index:
            entry = slots.get(index)
            assert entry is not None, "applied entries stay until they are compacted"
            self._send_held_entries()
            slots.compact(Position(index, entry.term))

    def _end_batch(self, role: Leader) -> None:
        proposer.propose_batch(self.state, role)

    def _replicate(self, role: Leader) -> None:
        proposer.start_read_round(self.state, role)
        proposer.send_proposals(self.state, role)

    def _take_unsaved(self) -> tuple[HardState | None, int | None, tuple[Entry, ...]]:
        """Return the hard state if it must be saved, None, and all unsaved entries.

        The hard state is saved when the ballot changes. It is also saved with new entries once the commit index has
        advanced by COMMIT_SAVE_INTERVAL_SLOTS, so that a restarted group proposes fewer slots again. It is saved
        immediately when the commit index reaches a slot that this node needs in order to campaign or to continue alone,
        because all nodes may restart and one of them may be lost.
        """
        state, saved, entries = self.state, self._saved.vote, self.state.slots.take_unsaved()
        has_reached = saved < state.needed.index <= state.commit or saved < state.epoch_start <= state.commit
        saves_commit = has_reached or (bool(entries) and state.commit >= saved + COMMIT_SAVE_INTERVAL_SLOTS)
        hard_state = None if self._is_promise_saved() and not saves_commit else HardState(state.ballot, state.commit)
        return hard_state, None, entries

    def _is_promise_saved(self) -> bool:
        return self.state.ballot == self._saved.term

    def _on_saved(self, ready: Ready) -> None:
        state, role = self.state, self.state.role
        if isinstance(role, Leader):
            own = tuple([entry.index for entry in ready.entries if entry.term == state.ballot])
            if own:
                proposer.record_accepted(state, role, state.node, own)
                proposer.finish_transfer_if_caught_up(state, role)
        elif isinstance(role, Candidate) and self._is_promise_saved():
            election.add_promise(state, role, state.node)

    def _has_applied_earlier_terms(self) -> bool:
        state, role = self.state, self.state.role
        # Followers do not know the barrier slot, but the leader proposes all slots up to it together.
        return state.applied >= (
            role.barrier if isinstance(role, Leader) else max(state.known_commit, state.accepted_up_to)
        )

    def restored(self, index: int) -> Restored:
        state, slots = self.state, self.state.slots
        # Slots chosen after the end of this epoch do not count, and only applying the entries shows where the epoch
        # ends.
        chosen = min(state.commit, index, max(state.applied, state.epoch_start))
        entries = tuple([entry for entry in slots.entries_from(1) if entry.index <= index])
        unsaved_from = slots.first_unsaved if slots.first_unsaved <= index else 0
        return Restored(HardState(state.ballot, chosen), slots.boundary, entries, unsaved_from=unsaved_from)

    def _get_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        return self.state.slots.get_entries(first, last, bytes_max)
