"""Scripted sequences of faults that random injection would hardly ever produce.

Each begins with a leader and takes some turns. They use only clocks, links, messages and lost disks. They target known
bugs: late answers that confirm a newer read, votes of earlier terms, and non-voting copies that count.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol

from twisted_kv.consensus.paxos import messages as paxos
from twisted_kv.consensus.raft import messages as raft
from twisted_kv.consensus.types import TransferLeadership
from twisted_kv.simulation.cores.fuzzer.cluster import CoreCluster, CoreMember
from twisted_kv.simulation.world.world import chance, one_of, shuffled


class MessageTypes(NamedTuple):
    """Types of messages by purpose.

    Attributes:
        entries: carry entries and snapshots to a follower.
        vote_requests: requests for votes; ``votes``: answers that grant them.
    """

    entries: tuple[type, ...]
    vote_requests: tuple[type, ...]
    votes: tuple[type, ...]


MESSAGE_TYPES: Final[Mapping[str, MessageTypes]] = {
    "raft": MessageTypes((raft.Append, raft.SnapshotOffer), (raft.VoteRequest,), (raft.VoteAnswer,)),
    "paxos": MessageTypes((paxos.Accept, paxos.ChosenAnswer, paxos.SlotsCompacted), (paxos.Prepare,), (paxos.Promise,)),
}
"""The message types of each core, by the core's name."""


class ScriptedFault(Protocol):
    """A sequence of faults that takes several turns."""

    def turn(self) -> bool:
        """Run one turn, and return whether the sequence continues."""


class SlowIsolatedLeader:
    """Isolates a leader whose clock is almost stopped, and sends it reads.

    Once the other members have committed entries in a newer term, all earlier responses to the old leader are delivered
    again. It must not serve a read from its stale state.
    """

    def __init__(self, cluster: CoreCluster, leader: CoreMember) -> None:
        self._cluster = cluster
        self._random = cluster.world.random_for(f"forgotten {cluster.turn}")
        self._leader = leader
        self._term = leader.status.term
        self._until = cluster.turn + 10 * cluster.setting.settings.election_ticks
        self._committed_before = len(cluster.cluster_checker.history.committed)
        numbers = sorted(cluster.voters - {leader.number})
        followers_max = (len(cluster.members) - 1) // 2 - 1
        self._followers = shuffled(self._random, numbers)[:followers_max] if chance(self._random, 0.5) else []
        self._warmup_turns = one_of(self._random, (0, 3, 6))
        self._phase = 0

    def turn(self) -> bool:
        cluster, leader = self._cluster, self._leader
        if not leader.up or cluster.turn >= self._until:
            return False
        if self._warmup_turns:
            # Reads without faults at first: their messages are replayed later.
            self._warmup_turns -= 1
            return True
        if not self._phase:
            self._slow_down()
            return True
        if self._phase == 1:
            self._isolate()
        if leader.is_leader and chance(self._random, 0.3):
            cluster.send_read(leader)
            cluster.process_readys(leader)
        is_replaced = (
            any(member.status.term > self._term for member in cluster.leaders)
            and len(cluster.cluster_checker.history.committed) > self._committed_before + 1
        )
        if not is_replaced:
            return True
        self._phase += 1
        if self._phase > 8:
            return False
        if leader.is_leader:
            term = leader.status.term
            cluster.send_read(leader)
            cluster.process_readys(leader)
            cluster.network.replay(leader.number, lambda message: cluster.kind.term(message) <= term)
        return True

    def _slow_down(self) -> None:
        """Send a read and withhold the answers. From now on the clock of the leader is very slow."""
        cluster, leader = self._cluster, self._leader
        leader.ticks_per_turn = 0.05
        if not self._followers:
            cluster.network.withheld_from = {leader.number: ()}
        cluster.send_read(leader)
        cluster.process_readys(leader)
        self._phase = 1

    def _isolate(self) -> None:
        """Cut the links from the leader and its followers to the other members.

        If it has followers, cut the reverse links too, so that only they answer it.
        """
        others = sorted(self._cluster.voters - {self._leader.number, *self._followers})
        minority = [self._leader.number, *self._followers]
        links = {(one, other) for one in minority for other in others}
        incoming = {(other, one) for one in (minority if self._followers else ()) for other in others}
        self._cluster.network.cut = links | incoming
        self._phase = 2


class OneFollowerAhead:
    """Lets new entries reach only one follower, and then wipes that follower's disk. The others get only heartbeats."""

    def __init__(self, cluster: CoreCluster, leader: CoreMember) -> None:
        self._cluster = cluster
        random = cluster.world.random_for(f"one ahead {cluster.turn}")
        others = [number for number in sorted(cluster.voters) if number not in (leader.number, *cluster.wiped)]
        self._ahead = cluster.members[one_of(random, others) - 1]
        withheld = {
            number: MESSAGE_TYPES[cluster.kind.name].entries for number in others if number != self._ahead.number
        }
        cluster.network.withheld_from = dict(withheld)
        cluster.load.commands = 1.0
        cluster.restart_delays = (1,)
        self._wipe_at = cluster.turn + one_of(random, (2, 4, 8))
        self._until = self._wipe_at + 20

    def turn(self) -> bool:
        cluster = self._cluster
        if cluster.turn == self._wipe_at and cluster.can_wipe and not self._ahead.is_leader:
            cluster.wipe(self._ahead)
        return cluster.turn < self._until


class TransferWithoutVotes:
    """Transfers leadership to a member whose vote requests are withheld.

    Votes from older terms may reach it instead.
    """

    def __init__(self, cluster: CoreCluster, leader: CoreMember) -> None:
        self._cluster = cluster
        self._random = cluster.world.random_for(f"handed over {cluster.turn}")
        others = [member for member in cluster.members if member is not leader and member.number not in cluster.wiped]
        self._to = one_of(self._random, others)
        cluster.network.withheld_from = dict.fromkeys(
            sorted(cluster.voters), MESSAGE_TYPES[cluster.kind.name].vote_requests
        )
        cluster.load.commands = one_of(self._random, (0.4, 1.0))
        leader.step(TransferLeadership(self._to.node))
        self._began = cluster.turn
        self._duration = one_of(self._random, (3, 12, 25))

    def turn(self) -> bool:
        cluster = self._cluster
        if cluster.turn < self._began + self._duration:
            return True
        if self._to.up and chance(self._random, 0.5):
            votes = MESSAGE_TYPES[cluster.kind.name].votes
            cluster.network.replay(self._to.number, lambda message: isinstance(message, votes))
        return False


class SlowSavingLeader:
    """Makes a muted leader learn of its successor during a slow save, and kills it soon after that save."""

    def __init__(self, cluster: CoreCluster, leader: CoreMember) -> None:
        self._cluster = cluster
        self._random = cluster.world.random_for(f"slow to save {cluster.turn}")
        self._leader = leader
        self._term = leader.soft_state.term
        self._until = cluster.turn + 5 * cluster.setting.settings.election_ticks
        numbers = cluster.voters - {leader.number}
        cluster.network.cut = {(leader.number, other) for other in numbers}
        leader.ticks_per_turn = 0.1
        cluster.save_delays_of = {leader.number: (4 * cluster.setting.settings.election_ticks,)}
        cluster.load.commands = 0.05
        for _ in range(one_of(self._random, (2, 6))):
            leader.propose(b"late")
        cluster.process_readys(leader)
        cluster.save_delays_of = {leader.number: (0,)}

    def turn(self) -> bool:
        cluster, leader = self._cluster, self._leader
        if not leader.up or cluster.turn >= self._until:
            return False
        if any(member.soft_state.term > self._term for member in cluster.leaders):
            cluster.network.cut = set()
        if leader.saving is None and chance(self._random, 0.5):
            cluster.kill(leader, True)
            return False
        return True


SCRIPTED_FAULTS: Final[Mapping[str, Callable[[CoreCluster, CoreMember], ScriptedFault]]] = {
    "slow isolated leader": SlowIsolatedLeader,
    "one follower ahead": OneFollowerAhead,
    "transfer without votes": TransferWithoutVotes,
    "leader saves slowly": SlowSavingLeader,
}
