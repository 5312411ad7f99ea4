"""Represents one node, a consensus core with its disk, as a value, and computes how events change it.

``EventRunner.react`` is a pure function of a node and an event, so its results can be stored. It executes each Ready as
``interfaces.IConsensus`` demands: early messages, save, other messages, apply, answer, advance. A save can be held, so
that the node can crash during it. Rules for a single node are checked here: messages promise only what is saved (Raft
Figure 2), the disk never loses terms, votes or committed entries, and applied entries are in the node's own log.
"""

from collections.abc import Iterable, Sequence
from traceback import extract_tb
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.consensus.types import (
    Entry,
    NotLeader,
    Position,
    ReadIndex,
    Ready,
    Restored,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
)
from twisted_kv.interfaces import IConsensus
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, CoreView, Disk
from twisted_kv.simulation.cores.model_checker.freeze import Normalizers, freeze, thaw

OwnEvents = tuple[tuple[str | None, tuple[Any, ...]], ...]
"""Events, each with the name of the budget that it is charged to, or None if it is free."""
READYS_MAX: Final = 64
"""The maximum number of Readys after a single event."""


class Node(NamedTuple):
    """A node between two events.

    Attributes:
        core: the frozen core (``freeze.freeze``).
        applied: index of the last applied entry.
        saving: the Ready whose save is not finished.
        reads: confirmed reads that wait for their index to be applied.
        fetch: the snapshot that the core has requested.
    """

    node: int
    core: Any
    disk: Disk
    applied: int
    saving: Ready | None = None
    reads: tuple[ReadIndex, ...] = ()
    fetch: SnapshotSource | None = None


class Reaction(NamedTuple):
    """The result of an event.

    Attributes:
        node: the node after it.
        messages: messages that are sent.
        acknowledged: the highest index of a proposal that is reported as done, or 0 if there is none.
        answered: answered reads, each with the applied index.
        violation: a violation, or "".
    """

    node: Node
    messages: tuple[Any, ...] = ()
    acknowledged: int = 0
    answered: tuple[tuple[int, int], ...] = ()
    violation: str = ""


class ImpossibleEvent(Exception):
    """The event is impossible in this state of the node."""


class EventRunner:
    """Computes how an event changes a node, by running the real consensus core.

    Args:
        core: kind of the consensus core.
        voters: ids of all nodes.
    """

    _core: Any

    def __init__(self, core: CoreAdapter, voters: frozenset[int]) -> None:
        self._adapter = core
        self._voters = voters
        self._readys: dict[Ready, Ready] = {}
        self._normalizers: Normalizers = {**core.normalizers, Ready: self._normalize_ready}

    def start(self, node: int, disk: Disk) -> Node:
        """Return a node that starts from this disk."""
        applied = disk.boundary.index
        core = self._make_core(node, disk, applied)
        while (ready := core.ready()) is not None:
            assert not (ready.must_save or ready.early or ready.messages), (
                "a core sends and saves nothing when it starts"
            )
            if ready.committed:
                applied = ready.committed[-1].index
            core.advance(ready)
        return Node(node, freeze(core, self._normalizers), disk, applied)

    def _make_core(self, node: int, disk: Disk, applied: int) -> IConsensus:
        restored = Restored(disk.hard_state, disk.boundary, disk.entries)
        return self._adapter.make_core(node, self._voters, restored, applied)

    def own_events(self) -> OwnEvents:
        """Return additional events that need no message, in the format of reactions.py. Subclasses override this."""
        return ()

    def shared_events(self, node: Node, nodes: Sequence[Node]) -> Iterable[tuple[str | None, tuple[Any, ...]]]:
        """Return a node's additional events that depend on the state of all nodes."""
        return ()

    def view_of(self, node: Node) -> CoreView:
        """Return the visible state of a node."""
        return self._adapter.view_of(thaw(node.core))

    def normalize(self, node: Node) -> Node:
        """Return the node with its messages sorted again, which is needed after node IDs have been renamed."""
        saving = None if node.saving is None else self._normalize_ready(node.saving)
        return node._replace(core=freeze(thaw(node.core), self._normalizers), saving=saving)

    def _normalize_ready(self, ready: Ready) -> Ready:
        """Return the same object for all Readys that differ only in the order of their messages."""
        early, messages = sorted(ready.early, key=repr), sorted(ready.messages, key=repr)
        same = msgspec.structs.replace(ready, early=tuple(early), messages=tuple(messages))
        return self._readys.setdefault(same, same)

    def react(self, node: Node, event: tuple[Any, ...], hold_save: bool) -> Reaction:
        """Return the result of an event.

        Args:
            event: ("step", message), ("late", message), ("propose", command), ("read", token), ("elapse", what),
                ("saved",), ("crash", whether the save in progress reached the disk), ("compact",), ("rows", position or
                None).
            hold_save: whether a save that this event starts is left unfinished.

        Raises:
            ImpossibleEvent: the event is impossible now.
        """
        self._node, self._disk = node.node, node.disk
        self._applied, self._saving, self._reads, self._fetch = node.applied, node.saving, node.reads, node.fetch
        self._messages: list[Any] = []
        self._acknowledged = 0
        self._answered: list[tuple[int, int]] = []
        self._violation = ""
        try:
            if event[0] == "crash":
                return self._crash(event[1])
            core = self._core = thaw(node.core)
            commit = self._adapter.view_of(core).commit
            self._apply_event(event)
            self._process_readys(hold_save)
            if self._core is core and self._adapter.view_of(core).commit < commit:
                self._report(f"commit monotonic: the commit index of {self._node} falls below {commit}")
        except ImpossibleEvent:
            raise
        except Exception as error:
            # A core must never raise an exception, whatever it receives, so report the exception as a violation.
            where = extract_tb(error.__traceback__)[-1]
            self._report(f"assertion: {type(error).__name__} in {where.name}, {where.line!r}: {error}")
            return Reaction(node, violation=self._violation)
        after = Node(
            self._node,
            freeze(self._core, self._normalizers),
            self._disk,
            self._applied,
            None if self._saving is None else self._normalize_ready(self._saving),
            self._reads,
            self._fetch,
        )
        # Duplicates are left out: the network can repeat every message anyway.
        messages = tuple(dict.fromkeys(self._messages))
        return Reaction(after, messages, self._acknowledged, tuple(self._answered), self._violation)

    def _apply_event(self, event: tuple[Any, ...]) -> None:
        core, kind = self._core, event[0]
        if kind == "step":
            core.step(event[1])
        elif kind == "late":
            if not self._adapter.pass_time(core, "late"):
                raise ImpossibleEvent
            core.step(event[1])
        elif kind == "elapse":
            if not self._adapter.pass_time(core, event[1]):
                raise ImpossibleEvent
        elif kind in ("propose", "read"):
            try:
                getattr(core, kind)(event[1])
            except NotLeader:
                raise ImpossibleEvent from None
        elif kind == "saved":
            if self._saving is None:
                raise ImpossibleEvent
            self._finish_save(self._saving)
        elif kind == "compact":
            self._compact()
        else:
            self._install_snapshot(event[1])

    def _compact(self) -> None:
        """Write a checkpoint of the applied entries."""
        if self._applied <= self._disk.boundary.index or self._saving is not None:
            raise ImpossibleEvent
        [term] = [entry.term for entry in self._disk.entries if entry.index == self._applied]
        self._disk = self._disk.after_truncation(Position(self._applied, term))
        self._core.compact(self._applied)

    def _install_snapshot(self, rows: Position | None) -> None:
        """Install a snapshot, or report that it did not arrive."""
        if self._fetch is None or self._saving is not None:
            raise ImpossibleEvent
        source, self._fetch = self._fetch, None
        if rows is None or rows.index < source.index or rows.index <= self._applied:
            self._core.step(SnapshotFailed())
            return
        self._disk = self._adapter.install_snapshot(self._disk, rows)
        self._applied = rows.index
        self._core.step(SnapshotInstalled(rows.index, rows.term))

    def _crash(self, durable: bool) -> Reaction:
        """Restart the node from its disk. Downtime is not modeled, because receiving nothing has the same effect."""
        disk = self._disk
        if durable:
            if self._saving is None:
                raise ImpossibleEvent
            disk = self._save(disk, self._saving)
        return Reaction(self.start(self._node, disk), violation=self._violation)

    def _process_readys(self, held: bool) -> None:
        rounds = 0
        while self._saving is None and (ready := self._core.ready()) is not None:
            rounds += 1
            if rounds > READYS_MAX:
                self._report(f"settles: {self._node} returns more than {READYS_MAX} Readys after one event")
                return
            self._send(ready.early)
            if held and ready.must_save:
                self._saving = ready
                return
            self._finish_save(ready)

    def _finish_save(self, ready: Ready) -> None:
        """Finish the save: send, apply, answer, advance."""
        self._saving = None
        if ready.must_save:
            self._disk = self._save(self._disk, ready)
        self._send(ready.messages)
        self._apply(ready.committed)
        self._reads += ready.reads
        self._answered += [(read.token, self._applied) for read in self._reads if read.index <= self._applied]
        self._reads = tuple(read for read in self._reads if read.index > self._applied)
        if ready.fetch is not None:
            self._fetch = ready.fetch
        self._core.advance(ready)

    def _apply(self, entries: Sequence[Entry]) -> None:
        view = self._adapter.view_of(self._core)
        for entry in entries:
            if entry.index != self._applied + 1:
                self._report(f"state machine safety: {self._node} applies {entry.index} after {self._applied}")
            if entry not in self._disk.entries:
                self._report(f"applied but not saved: {self._node} applies {entry.index}/{entry.term}")
            self._applied = entry.index
            if entry.commands and view.is_leader and view.term == entry.term:
                self._acknowledged = entry.index

    def _save(self, disk: Disk, ready: Ready) -> Disk:
        after = disk.after_save(ready)
        was, now = disk.hard_state, after.hard_state
        if now.term < was.term:
            self._report(f"term monotonic: {self._node} goes back from term {was.term} to {now.term} on its disk")
        if problem := self._adapter.find_revoked_state(was, now):
            self._report(f"{problem} ({self._node})")
        return after

    def _send(self, messages: tuple[Any, ...]) -> None:
        for message in messages:
            problem = self._adapter.find_unsaved_promise(message, self._disk)
            if problem:
                self._report(f"saved before sent: {problem}")
        self._messages += messages

    def _report(self, wrong: str) -> None:
        self._violation = self._violation or wrong
