"""A simulated Raft group."""

from consensus_world import Conditions, Host
from consensus_world import SimulatedGroup as BaseGroup

from twisted_kv.consensus.raft.messages import Append, Heartbeat, PreVoteRequest, SnapshotOffer, TimeoutNow, VoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.simulation.checkers.raft_kind import RaftInvariants

__all__ = ["Conditions", "Host", "SimulatedGroup"]


class SimulatedGroup(BaseGroup):
    """A Raft group."""

    make = RaftNode
    watch = RaftInvariants
    asks = (Append, PreVoteRequest, VoteRequest, Heartbeat, SnapshotOffer, TimeoutNow)
