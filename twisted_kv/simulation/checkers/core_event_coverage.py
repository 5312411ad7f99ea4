"""Counts the rare events that all kinds of consensus cores have in common (world/rare_events.py).

Observes the messages and local events of a core, each Ready, and the core's state, without changing anything. Events of
one kind of core are in raft_kind.py and paxos_kind.py, and events of several members in event_coverage.py.
"""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from twisted_kv.consensus.types import (
    DiskFull,
    Entry,
    Ready,
    Role,
    SaveStalled,
    SnapshotFailed,
    SnapshotInstalled,
    SoftState,
    Ticket,
)
from twisted_kv.simulation.checkers.event_coverage import Coverage

Observer = Callable[[Any, Any], Callable[[], None] | None]
"""A hook that is called with the CoreCoverage and a message before ``step``. It may return a function to call after."""


class CoreCoverage:
    """Counts the rare events of one consensus core, from its start to its end.

    Attributes:
        observers: type of a message → its observer.
    """

    observers: ClassVar[Mapping[type, Observer]] = {}

    def __init__(self, coverage: Coverage, node: Any, gid: int, name: str) -> None:
        self._coverage = coverage
        self._state = node.state
        self._gid = gid
        self._name = name
        self._terms_led: set[int] = set()
        self._is_leader = False
        self._election_term = 0
        self._transferred_term = 0
        self._reads = 0

    @property
    def role(self) -> Any:
        """The current role of the core."""
        return self._state.role

    def on_tick(self, previous_role: Any) -> None:
        """Handle the end of a tick. ``previous_role`` is the role before it."""
        if previous_role.public_role is Role.LEADER and self._state.role is not previous_role:
            self._coverage.reach("leader without a quorum")

    def before_step(self, message: Any) -> Callable[[], None] | None:
        """Handle a message before it is stepped. Returns a function to call afterwards, or None."""
        observe = self.observers.get(type(message)) or _OBSERVERS.get(type(message))
        return observe(self, message) if observe is not None else None

    def on_proposed(self, ticket: Ticket) -> None:
        """Handle the proposal of a command."""

    def on_read(self) -> None:
        self._reads += 1
        if self.is_read_too_early():
            self._coverage.reach("read before the first commit")

    def on_ready(self, ready: Ready) -> None:
        self._reads -= len(ready.reads)
        if ready.soft_state is not None:
            self._on_soft_state(ready.soft_state)
        self.on_save(ready)
        for message in ready.early:
            self.on_send(message)
        for message in ready.messages:
            self.on_send(message)
        if self._is_leader and sum(bool(entry.commands) for entry in ready.entries) > 1:
            self._coverage.reach("several entries in a turn")
        for entry in ready.committed:
            self.on_commit(entry)

    # ── implemented for each kind of core ──────────────────────────────────────────────────────────

    def is_read_too_early(self) -> bool:
        """Return whether the leader does not yet know what was committed before its term, and so cannot serve reads."""
        raise NotImplementedError

    def on_save(self, ready: Ready) -> None:
        """Handle the state and entries that a Ready saves."""

    def on_send(self, message: Any) -> None:
        """Handle a message that is sent."""

    def on_commit(self, entry: Entry) -> None:
        """Handle an entry that is to be applied."""

    def on_leadership_lost(self) -> None:
        """Handle the loss of leadership: uncommitted commands are given up."""

    def on_election_started(self, term: int, handed: bool) -> None:
        """Handle the start of an election. ``handed`` means that it follows a leadership transfer."""
        if 0 < self._election_term < term and self._election_term not in self._terms_led:
            self._coverage.reach("election without a winner")
        self._election_term = term
        if handed:
            self._transferred_term = term

    def _on_soft_state(self, soft_state: SoftState) -> None:
        coverage = self._coverage
        if soft_state.role is Role.LEADER:
            self._is_leader = True
            self._terms_led.add(soft_state.term)
            coverage.on_leader(self._gid, soft_state.term, self._name)
            if self._transferred_term == soft_state.term:
                coverage.reach("leadership handed over")
        elif self._is_leader:
            self._is_leader = False
            coverage.on_process_died(self._gid, self._name)
            self.on_leadership_lost()
            if self._reads:
                coverage.reach("read abandoned")
            self._reads = 0

    # ── local events, before they are stepped ──────────────────────────────────────────────────────

    def _before_stall(self, message: SaveStalled | DiskFull) -> None:
        if self._state.role.public_role is Role.LEADER:
            hung = isinstance(message, SaveStalled)
            self._coverage.reach("leader with a hung disk" if hung else "leader with a full disk")

    def _before_installed(self, message: SnapshotInstalled) -> None:
        offer = self._state.fetching
        self._coverage.reach("snapshot installed")
        if offer is not None and message.index > offer.index:
            self._coverage.reach("snapshot overtaken")
        if self._state.node < 0:
            self._coverage.reach("non-voting copy caught up by a snapshot")

    def _before_failed(self, message: SnapshotFailed) -> None:
        self._coverage.reach("snapshot failed")


_OBSERVERS: Mapping[type, Observer] = {
    SaveStalled: CoreCoverage._before_stall,
    DiskFull: CoreCoverage._before_stall,
    SnapshotInstalled: CoreCoverage._before_installed,
    SnapshotFailed: CoreCoverage._before_failed,
}
