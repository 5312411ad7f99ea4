"""The state of a Raft node, on which the handlers in the other modules operate."""

from random import Random

from twisted_kv.consensus.raft.log import Log
from twisted_kv.consensus.raft.roles import RoleState
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.state import CoreState
from twisted_kv.consensus.types import NodeID, Restored


class State(CoreState[RoleState]):
    """The complete state of one node.

    Attributes:
        term, vote: the current term and vote, which must survive a crash, like the log (Raft Figure 2).
        log: the entries after the last compacted one.
        reported: the (term, index) of an entry that other nodes know to be committed.
    """

    __slots__ = ("log", "reported", "term", "vote")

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
        super().__init__(node, voters, random, applied, settings, restored.epoch_start)
        self.term = restored.hard_state.term
        self.vote = restored.hard_state.vote
        self.log = Log(restored.boundary, restored.entries)
        self.reported = (restored.reported.term, restored.reported.index)
        self.commit = self.known_commit = max(restored.boundary.index, min(self.applied, self.log.last))

    @property
    def has_needed(self) -> bool:
        needed = self.needed
        return self.commit >= needed.index or self.log.term_at(needed.index) == needed.term

    @property
    def current_term(self) -> int:
        return self.term

    @property
    def first(self) -> int:
        return self.log.first

    @property
    def last(self) -> int:
        return self.log.last
