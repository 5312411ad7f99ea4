"""The state of a Paxos node, on which the handlers in the other modules operate."""

from random import Random

from twisted_kv.consensus.paxos.roles import RoleState
from twisted_kv.consensus.paxos.slots import Slots
from twisted_kv.consensus.roles import LeaderBase
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.state import CoreState
from twisted_kv.consensus.types import NOBODY, NodeID, Restored


class State(CoreState[RoleState]):
    """The complete state of one node.

    Attributes:
        ballot: the highest promised ballot.
        slots: the accepted entries.
        learned_slots: the slots after ``commit`` whose local value is known to be the chosen one.
        accepted_up_to: the slot up to which all slots are chosen or accepted in the current ballot.
        commit_source: the node that reported ``known_commit``, and has the values up to there.
        waited: the number of ticks without progress while chosen entries are missing.
        min_needed_slot: the lowest slot that any member still needs.
        epoch_start: the slot of the entry that started this epoch.
        reported, reported_ballot: a slot that other nodes know to be chosen, and a ballot that a majority had promised.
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
        # Phase 1 finds what was chosen in the previous epoch, because its majorities intersect with all of this
        # epoch's.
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
        """On a leader, the last proposed slot. On other nodes, the last slot before the first gap."""
        return self.slots.last if isinstance(self.role, LeaderBase) else self.accepted_up_to
