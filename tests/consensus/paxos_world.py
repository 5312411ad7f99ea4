"""A simulated Paxos group, which also checks what is chosen from what is on the disks."""

from collections import defaultdict
from typing import Any

from consensus_world import Conditions, Host
from consensus_world import SimulatedGroup as BaseGroup

from twisted_kv.consensus.paxos.messages import Accept, ChosenRequest, Heartbeat, Prepare, PrePromiseRequest, TakeOver
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import Ready
from twisted_kv.simulation.checkers.paxos_kind import PaxosInvariants

__all__ = ["Conditions", "Host", "SimulatedGroup"]


class SimulatedGroup(BaseGroup):
    """A Paxos group."""

    make = PaxosNode
    watch = PaxosInvariants
    asks = (Accept, ChosenRequest, Heartbeat, Prepare, PrePromiseRequest, TakeOver)
    keeps = True

    def __init__(self, *args: Any, **knobs: Any) -> None:
        self.accepted: dict[tuple[int, int], set[int]] = defaultdict(set)
        self.chosen: dict[int, tuple[bytes, ...]] = {}
        super().__init__(*args, **knobs)

    def on_saved(self, host: Host, ready: Ready) -> None:
        """An entry is chosen when a quorum has accepted it in one ballot (Paxos Made Simple §2.1)."""
        for entry in ready.entries:
            acceptors = self.accepted[entry.index, entry.term]
            acceptors.add(host.node)
            if is_quorum(acceptors, self.voters):
                chosen = self.chosen.setdefault(entry.index, entry.commands)
                assert chosen == entry.commands, f"two values are chosen in slot {entry.index}"
