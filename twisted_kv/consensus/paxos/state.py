"""State of a Paxos node, on which the handlers in the other modules work."""

from __future__ import annotations

from random import Random

from twisted_kv.consensus.paxos.roles import RoleState
from twisted_kv.consensus.paxos.slots import Slots
from twisted_kv.consensus.roles import LeaderBase
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.state import CoreState
from twisted_kv.consensus.types import NOBODY, NodeID, Restored


class State(CoreState[RoleState]):
    """All state of one node.

    Attributes:
        ballot: the highest promised ballot.
        slots: accepted entries.
        learned_slots: slots after ``commit`` whose value here is known to be the chosen one.
        accepted_up_to: all slots up to here are chosen, or accepted in the current ballot.
        commit_source: the node that reported ``known_commit``, and has the values up to there.
        waited: ticks without progress while chosen entries are missing.
        min_needed_slot: no member needs slots below this one.
        epoch_start: slot of the entry that began this epoch.
        reported, reported_ballot: a slot that was chosen, as others know, and a ballot that a majority had promised.
    """

    __slots__ = (
        "accepted_up_to",
        "ballot",
        "commit_source",
        "epoch_start",
        "learned_slots",
        "min_needed_slot",
        "reported",
        "reported_ballot",
        "slots",
        "waited",
    )

    def __init__(
        self,
        node: NodeID,
        voters: frozenset[NodeID],
        restored: Restored,
        random: Random,
        applied: int,
        settings: CoreSettings,
    ) -> None:
        applied = max(applied, restored.boundary.index)
        # Phase 1 finds what was chosen in the epoch before: its majorities share a member with each one of this epoch.
        super().__init__(node, voters, random, applied, settings, restored.previous_start)
        self.ballot = restored.hard_state.term
        self.slots = Slots(restored.boundary, restored.entries)
        while self.commit < restored.hard_state.vote and self.slots.get(self.commit + 1) is not None:
            self.commit += 1
        self.accepted_up_to = self.known_commit = self.commit
        self.learned_slots: set[int] = set()
        self.commit_source = NOBODY
        self.waited = 0
        self.min_needed_slot = 1
        self.epoch_start = restored.epoch_start.index
        self.reported, self.reported_ballot = restored.reported.index, restored.reported.term

    @property
    def current_term(self) -> int:
        return self.ballot

    @property
    def first(self) -> int:
        return self.slots.boundary.index + 1

    @property
    def last(self) -> int:
        """The last slot of a leader's proposals; for other nodes, the last without a gap before it."""
        return self.slots.last if isinstance(self.role, LeaderBase) else self.accepted_up_to
