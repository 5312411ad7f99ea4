"""The promised ballot, and the leader that this node follows.

Source: Lamport, Paxos Made Simple §2.2 (a promise excludes lower ballots).
"""

from twisted_kv.consensus.paxos.roles import Follower, Learner, PreCandidate
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.types import NOBODY, NodeID


def become_follower(state: State, ballot: int, leader: NodeID = NOBODY) -> None:
    """Become a follower in this ballot, which is the current or a higher one."""
    assert ballot >= state.ballot
    promise(state, ballot)
    previous = state.role
    state.role = Follower(leader) if state.node in state.voters else Learner(leader)
    if not isinstance(previous, (Follower, Learner)):
        # A former leader or candidate needs a new timeout, because the old one was stopped or has expired.
        state.reset_election_timer()


def observe_ballot(state: State, ballot: int) -> None:
    """Promise a ballot from which data has arrived. A leader or candidate with a lower ballot steps down."""
    if ballot > state.ballot:
        if isinstance(state.role, PreCandidate):
            promise(state, ballot)
        else:
            become_follower(state, ballot)


def promise(state: State, ballot: int) -> None:
    """Raise the promised ballot. Entries accepted in lower ones no longer count as accepted from the leader."""
    if ballot > state.ballot:
        state.ballot = ballot
        state.accepted_up_to = state.commit
