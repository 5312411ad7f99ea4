"""The fuzzer's cluster of cores, driven by a script instead of random faults.

The members, their disks and all checkers are the fuzzer's. Only time and network differ: a turn is a millisecond, and a
member runs only when something happens to it, so that a script can crash it between a message and its save.
The checkers take a letter at the eighth place of a command for the tag of a command of the store, so avoid one there.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

from twisted_kv.consensus.paxos import messages as paxos
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.raft import messages as raft
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, Role
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cores.fuzzer.cluster import ClusterSettings, CoreCluster, CoreMember
from twisted_kv.simulation.cores.fuzzer.stores import MachineState
from twisted_kv.simulation.world.world import World

TICK_MS = 50
SAVE_MS, FETCH_MS = (1, 5), (5, 40)


@dataclass(frozen=True)
class Conditions:
    """Behaviour of the network.

    Attributes:
        hop: least and greatest delay of a message in milliseconds.
        loss: share of the messages and snapshots that are lost.
        held_back: share of the answers that are delayed by 0.2 to 2.2 s more.
    """

    hop: tuple[int, int] = (1, 5)
    loss: float = 0.0
    held_back: float = 0.0


RELIABLE = Conditions()


class Host(CoreMember):
    """A member that also knows its commands; the fuzzer keeps only their digest."""

    _cluster: ScriptedGroup

    @property
    def leads(self) -> bool:
        return self.up and self.status.role is Role.LEADER

    @property
    def bare_core(self) -> Any:
        """The core without its checkers."""
        return self._cluster._cores[self.number]

    @property
    def applied(self) -> list[bytes]:
        return self._cluster.order[: self._cluster.commands_until[self.machine.index]]

    def batched_beyond(self, last: int) -> int:
        """Return the number of proposed commands whose entries will follow the one at ``last``."""
        return sum(len(commands) for (_, index), commands in self._proposals.items() if index > last)

    def checkpoint(self, state: MachineState) -> None:
        """Write a checkpoint and then compact the log, unless one is being written."""
        if self._checkpoint is None:
            self._checkpoint = self._cluster.now + self._cluster.draw_save_delay(self), state

    def _apply(self, entry: Entry) -> None:
        super()._apply(entry)
        self._cluster.on_applied(self, entry)


class ScriptedGroup(CoreCluster):
    """Hosts 1 … n. The first violation fails the test. The same seed gives the same run.

    Attributes:
        core_kind: Raft or Paxos.
        asks: its messages that are requests; ``requests`` counts them.
        order: all commands that any host has applied.
        commands_until: index of an applied entry → number of commands up to it.
    """

    core_kind: ClassVar[CoreKind]
    asks: ClassVar[tuple[type, ...]]

    def __init__(
        self, seed: int, nodes: int = 3, conditions: Conditions = RELIABLE, settings: CoreSettings | None = None
    ) -> None:
        settings = settings or CoreSettings()
        super().__init__(World(seed), ClusterSettings(nodes, settings, 1.0, False, 0, ()), self.core_kind)
        self.hosts = {node: Host(self, self._adapter, node, settings.election_ticks) for node in sorted(self.voters)}
        self.members[:] = self.hosts.values()
        self.network.post = self.send
        self.conditions = conditions
        self.order: list[bytes] = []
        self.commands_until = [0]
        self.requests = 0
        for host in self.hosts.values():
            self.start(host)

    # ── time ───────────────────────────────────────────────────────────────────────────────────────

    @property
    def now(self) -> int:
        return round(1000 * self.world.clock.seconds())

    def after(self, ms: int, what: Callable[..., None], *args: Any) -> None:
        self.world.clock.callLater(ms / 1000, what, *args)

    def run(self, ms: int) -> None:
        """Let simulated time pass."""
        self.world.run_for(ms / 1000)

    def run_until(self, done: Callable[[], bool], ms: int = 5000, step: int = 10) -> bool:
        """Let time pass until ``done`` returns True, at most ``ms``; return whether it did."""
        end = self.now + ms
        while not done() and self.now < end:
            self.run(step)
        return done()

    def between(self, span: tuple[int, int]) -> int:
        low, high = span
        return low + int(self.random.random() * (high - low + 1))

    def draw_save_delay(self, member: Host) -> int:
        return self._wake_after(self.between(SAVE_MS), member)

    def draw_snapshot_delay(self, member: Host) -> int:
        return self._wake_after(self.between(FETCH_MS), member)

    def _wake_after(self, ms: int, host: Host) -> int:
        self.after(ms, self.wake, host)
        return ms

    # ── hosts ──────────────────────────────────────────────────────────────────────────────────────

    @property
    def leader(self) -> Host | None:
        """The leader of the highest term, or None."""
        return max((host for host in self.members if host.leads), key=lambda host: host.status.term, default=None)

    def start(self, host: Host) -> None:
        """Start a host from its disk."""
        host.start()
        self.after(self.between((1, TICK_MS)), self._tick, host, host.core)
        self.wake(host)

    def crash(self, host: Host) -> None:
        """Lose everything that is not on disk; a save in progress succeeds or not."""
        self.kill(host, self.random.random() < 0.5)
        self.wake(host)

    def step(self, host: Host, message: Any) -> None:
        host.step(message)
        self.wake(host)

    def propose(self, host: Host, command: bytes) -> bool:
        """Propose a command at this host; return whether it leads."""
        is_accepted = host.up and host.propose(command)
        self.wake(host)
        return is_accepted

    def read(self, host: Host) -> None:
        """Start a read, whose result must contain all writes acknowledged before."""
        self.send_read(host)
        self.wake(host)

    def wake(self, host: Host) -> None:
        """Let a host do all that is due, and check the group."""
        self.turn = self.now
        self._run_member(host, self._finish_work)
        assert not self.invariant_checker.violations, self.violations

    def on_applied(self, host: Host, entry: Entry) -> None:
        """Record the commands of a new entry. The checkers compare the hosts."""
        if entry.index == len(self.commands_until):
            self.order += entry.commands
            self.commands_until.append(len(self.order))

    def _tick(self, host: Host, core: object) -> None:
        if host.up and host.core is core:
            self.after(TICK_MS, self._tick, host, core)
            host.tick()
            self.wake(host)

    # ── network ────────────────────────────────────────────────────────────────────────────────────

    def linked(self, sender: int, to: int) -> bool:
        return (sender, to) not in self.network.cut

    def isolate(self, node: int) -> None:
        self.network.cut |= {link for other in self.hosts for link in ((node, other), (other, node))}

    def heal(self) -> None:
        self.network.cut = set()

    def send(self, message: Any) -> None:
        is_request = isinstance(message, self.asks)
        self.requests += is_request
        if self.random.random() >= self.conditions.loss:
            delay = self.between(self.conditions.hop)
            if not is_request and self.random.random() < self.conditions.held_back:
                delay += 200 + int(self.random.random() * self.random.random() * 2000)
            self.after(delay, self.deliver, message)

    def deliver(self, message: Any) -> None:
        if self.hosts[message.to].up and self.linked(message.sender, message.to):
            self.step(self.hosts[message.to], message)

    def snapshot_of(self, member: Host, peer: int) -> tuple[MachineState, int] | None:
        self.snapshot_loss = self.conditions.loss
        return super().snapshot_of(member, peer) if self.linked(member.node, peer) else None


class RaftGroup(ScriptedGroup):
    core_kind = RAFT
    asks = (raft.Append, raft.PreVoteRequest, raft.VoteRequest, raft.Heartbeat, raft.SnapshotOffer, raft.TimeoutNow)


class PaxosGroup(ScriptedGroup):
    """Also checks what is chosen by what is on the disks, whether or not any host learns it."""

    core_kind = PAXOS
    asks = (paxos.Accept, paxos.ChosenRequest, paxos.Heartbeat, paxos.Prepare, paxos.PrePromiseRequest, paxos.TakeOver)

    def __init__(self, *args: Any, **options: Any) -> None:
        self._acceptors: dict[tuple[int, int], set[int]] = defaultdict(set)
        self._chosen: dict[int, tuple[bytes, ...]] = {}
        super().__init__(*args, **options)

    def wake(self, host: Host) -> None:
        """An entry is chosen when a quorum has accepted it in one ballot (Paxos Made Simple §2.1)."""
        ready = host.saving
        super().wake(host)
        for entry in ready.entries if ready is not None else ():
            if entry in host.log.disk.entries:
                acceptors = self._acceptors[entry.index, entry.term]
                acceptors.add(host.node)
                if is_quorum(acceptors, self.voters):
                    chosen = self._chosen.setdefault(entry.index, entry.commands)
                    assert chosen == entry.commands, f"two values are chosen in slot {entry.index}"
