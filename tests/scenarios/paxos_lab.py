"""The Paxos module of the public courses, on a simulated group: any peer may start any instance.

Peers and instances are numbered from 0. An instance is the position of a command among all commands; no-ops are not
counted. In this core only the leader proposes, and it numbers the slots itself: another peer sends its value to the
leader, and earlier instances without a value are filled. Each value sent to the leader and each request between cores
counts as an RPC.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any

from msgspec.structs import replace

from tests.consensus.scripted_group import RELIABLE, Conditions, Host, PaxosGroup
from twisted_kv.consensus.paxos.messages import ChosenRequest
from twisted_kv.consensus.settings import CoreSettings

FILLER = b"filler"
UNRELIABLE = Conditions(loss=0.1)
RETRY_MS = 600


class Lab(PaxosGroup):
    """Peers 0 … n - 1. A deaf peer can send requests and gets the answers, but receives no requests."""

    def __init__(
        self,
        peers: int,
        seed: int = 1,
        conditions: Conditions = RELIABLE,
        heartbeat_ticks: int = 2,
        election_ticks: int = 8,
    ) -> None:
        self.rng = Random(seed)
        self.deaf: set[int] = set()
        self.slots: list[int] = []
        settings = CoreSettings(heartbeat_ticks=heartbeat_ticks, election_ticks=election_ticks, entry_bytes_max=1)
        super().__init__(seed, peers, conditions, settings=settings)

    # ── faults ─────────────────────────────────────────────────────────────────────────────────────

    def deliver(self, message: Any) -> None:
        if not (isinstance(message, self.asks) and message.to - 1 in self.deaf):
            super().deliver(message)

    def partition(self, *sides: Iterable[int]) -> None:
        """Connect only peers of the same side."""
        side_of = {peer + 1: side for side, peers in enumerate(sides) for peer in peers}
        self.network.cut = {(one, other) for one in side_of for other in side_of if side_of[one] != side_of[other]}

    # ── the module's interface ─────────────────────────────────────────────────────────────────────

    def begin(self, peer: int, instance: int, value: bytes) -> None:
        """Start() of the course: propose a value, repeatedly until the peer has learned the decision. Returns at
        once."""
        host = self.hosts[peer + 1]
        if not host.up or self.decided(peer, instance) is not None:
            return
        leads = [each for each in self.hosts.values() if each.leads and self.linked(host.node, each.node)]
        if not leads:
            self.after(50, self.begin, peer, instance, value)
            return
        leader = max(leads, key=lambda each: each.status.term)
        if leader is host:
            self._propose_instance(host, instance, value)
        elif self.rng.random() >= self.conditions.loss:
            self.requests += 1
            self.after(self.between(self.conditions.hop), self._propose_instance, leader, instance, value)
        self.after(RETRY_MS, self._retry, peer, instance, value)

    def _retry(self, peer: int, instance: int, value: bytes) -> None:
        """Ask another peer for the decision, which may exist already; then propose again."""
        host = self.hosts[peer + 1]
        if host.up and self.decided(peer, instance) is None and not host.leads:
            status = host.status
            asked = self.rng.choice(sorted(self.voters - {host.node}))
            self.send(ChosenRequest(host.node, asked, status.term, status.commit + 1))
        self.begin(peer, instance, value)

    def _propose_instance(self, host: Host, instance: int, value: bytes) -> None:
        while host.leads and self.started_count(host) < instance:
            self.propose(host, FILLER)
        if host.leads and self.started_count(host) == instance:
            self.propose(host, value)

    def started_count(self, host: Host) -> int:
        """Return how many instances have a value at a host, decided or not."""
        state = host.bare_core.state
        waiting = sum(len(entry.commands) for entry in state.slots.entries_from(host.machine.index + 1))
        return len(host.applied) + waiting + (len(state.role.batch) if host.leads else 0)

    def decided(self, peer: int, instance: int) -> bytes | None:
        """Status() of the course: return the decided value known to this peer, or None; sends nothing."""
        host = self.hosts[peer + 1]
        return host.applied[instance] if host.up and len(host.applied) > instance else None

    def is_forgotten(self, peer: int, instance: int) -> bool:
        """Return whether the core of a peer has deleted the instance."""
        return self.slots[instance] <= self.hosts[peer + 1].bare_core.slots.boundary.index

    def done(self, peer: int, instance: int) -> None:
        """Done() of the course: this peer needs no instance up to this one. Writes a checkpoint that contains them."""
        host = self.hosts[peer + 1]
        slot = self.slots[instance]
        if host.bare_core.slots.boundary.index < slot <= host.machine.index:
            host.checkpoint(replace(self.cluster_checker.states[slot], term=host.bare_core.slots.get(slot).term))

    def max_instance(self, peer: int) -> int:
        """Max() of the course: return the highest instance known to a peer."""
        return self.started_count(self.hosts[peer + 1]) - 1

    def min_instance(self, peer: int) -> int:
        """Min() of the course: return the lowest instance that some peer may still need."""
        needed = self.hosts[peer + 1].bare_core.min_needed_slot
        return sum(slot < needed for slot in self.slots)

    def on_applied(self, host: Host, entry: Any) -> None:
        super().on_applied(host, entry)
        self.slots += [entry.index] * (len(self.order) - len(self.slots))

    # ── waiting ────────────────────────────────────────────────────────────────────────────────────

    def decided_count(self, instance: int) -> int:
        """Return how many peers have learned the decision. The checkers compare them."""
        return sum(self.decided(peer, instance) is not None for peer in range(len(self.hosts)))

    def wait_decided(self, instance: int, peers: int) -> bytes:
        """Return the decided value when this many peers have learned it; fail after 30 s."""
        assert self.run_until(lambda: self.decided_count(instance) >= peers, 30_000), (
            f"instance {instance} is decided by {self.decided_count(instance)} peers, not {peers}"
        )
        return self.order[instance]

    def every(self, pause_ms: int, until: int, action: Callable[[], None]) -> None:
        """Call ``action`` at random intervals of at most ``pause_ms`` until the given time."""
        if self.now < until:
            action()
            self.after(int(self.rng.random() * pause_ms), self.every, pause_ms, until, action)
