"""Models voter changes, in which nodes start new epochs by the rules of replica/membership.

A change is a command. A node that has applied it deletes the later entries in its log, and continues with a new core
that has the new voters. Any other node may learn of a later epoch at any time once one node has begun it. A message
belongs to the epoch of its sender, and is ignored in the others.

A voter in a group of two may leave its epoch at any time, and continues alone unless the other one has done so. This
rule stands in for the controllers. A winner whose answer is lost is modeled as one that takes no further step.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from twisted_kv.consensus.types import Entry, LearnerSeen, NotLeader, Position, Ready, Restored
from twisted_kv.interfaces import IConsensus
from twisted_kv.replica.membership.epoch_end import EpochEnd, end_alone
from twisted_kv.replica.membership.epochs import ALL_ENTRIES
from twisted_kv.replica.membership.recovery import until_epoch_ends
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, CoreView, Disk
from twisted_kv.simulation.cores.model_checker.history import ConsensusHistory, DurableEntries, find_lost_entry
from twisted_kv.simulation.cores.model_checker.node import EventRunner, ImpossibleEvent, Node, OwnEvents
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers
from twisted_kv.state_machine.members import Members, Membership, formed_members

CHANGES: Final = ("additions", "removals", "departures")
"""The events that end an epoch."""
CHANGED_NODE: Final = 3
"""The node that loses its vote in a removal. In a model without removals, it starts as a learner."""
WIPED: Final = Disk(has_left=True)
"""The disk of CHANGED_NODE after it is wiped. The node then does nothing until it learns of a later epoch."""
CAMPAIGNING_NODE: Final = 1
"""The node that stands for the leader, and campaigns immediately in the next epoch.

This takes far fewer states than ordinary elections.
"""


class Later(NamedTuple):
    """A message from an epoch after the first."""

    message: Any
    epoch: int

    @property
    def sender(self) -> int:
        """Node that sent it."""
        return int(self.message.sender)

    @property
    def to(self) -> int:
        """Its receiver."""
        return int(self.message.to)


class EpochRunner(EventRunner):
    """Computes the results of events while the voters change.

    Attributes:
        first: the record of the first epoch.

    Raises:
        ValueError: the limits cannot be combined.
    """

    def __init__(self, core: CoreAdapter, node_ids: frozenset[int], budgets: Mapping[str, int]) -> None:
        if budgets.get("compactions"):
            raise ValueError("compactions: there can be none while the voters change")
        super().__init__(core, node_ids)
        members = formed_members({node: str(node) for node in node_ids}, {})
        is_learner = any(map(budgets.get, CHANGES)) and not budgets.get("removals")
        self.first = Membership(members.without_vote_of(CHANGED_NODE) if is_learner else members)
        self._has_wipes = bool(budgets.get("wipes"))
        self._has_majorities = not (budgets.get("departures") or self._has_wipes)

    def own_events(self) -> OwnEvents:
        additions = [("additions", ("add", node)) for node in sorted(self._voters)]
        others = {"wipes": "wipe", "learners": "copy", "departures": "leave", "campaigns": "campaign"}
        return (*additions, *[(kind, (event,)) for kind, event in others.items()])

    def is_obsolete(self, message: Any, receiver: Node) -> bool:
        """Return whether a message is from an epoch that its receiver has ended, so that it can have no effect."""
        return self._epoch_of(message) < self._record(receiver.disk).members.epoch + (receiver.disk == WIPED)

    def _epoch_of(self, message: Any) -> int:
        return message.epoch if isinstance(message, Later) else self.first.members.epoch

    def shared_events(self, node: Node, nodes: Sequence[Node]) -> Iterator[tuple[str | None, tuple[Any, ...]]]:
        own = self._record(node.disk).members
        # Paxos nodes can have the entry that began an epoch with different ballots.
        for record in dict.fromkeys([self._record(other.disk).entered_from(None) for other in nodes]):
            if record.members.epoch > own.epoch:
                yield None, ("follow", record)
        if not self._has_wipes or nodes[CHANGED_NODE - 1].disk == WIPED:
            yield "removals", ("remove",)
        if node.disk.has_left and all(other.disk.won_epoch <= own.epoch for other in nodes):
            yield None, ("go on",)

    def find_lost_entry(self, past: ConsensusHistory, disks: Sequence[DurableEntries]) -> str:
        """Return a violation if a committed entry is not on a majority of its epoch's disks, or else ""."""
        members, rest = self.first.members, past.committed if self._has_majorities else ()
        while rest:
            committed, following = until_epoch_ends(rest, members, Position())
            kept = [disks[node - 1] for node in members.incarnations]
            if lost := find_lost_entry(past._replace(committed=tuple(committed)), kept):
                return lost
            members, rest = following, rest[len(committed) :]
        return ""

    def start(self, node: int, disk: Disk) -> Node:
        started = super().start(node, disk)
        following = self._next_record(disk, [entry for entry in disk.entries if entry.index <= started.applied])
        if following is None or disk.has_left:
            return started
        kept = tuple([entry for entry in disk.entries if entry.index <= following.start[0]])
        return self.start(node, self._entered(disk, following, Restored(disk.hard_state, disk.boundary, kept)))

    def view_of(self, node: Node) -> CoreView:
        """Return the visible state of a node. Nothing counts as committed after the end of its epoch."""
        view = super().view_of(node)
        following = self._next_record(node.disk, view.entries)
        commit = view.commit if following is None else min(view.commit, following.start[0])
        return view._replace(commit=commit, is_leader=view.is_leader and not node.disk.has_left)

    def _record(self, disk: Disk) -> Membership:
        return disk.membership or self.first

    def _next_record(self, disk: Disk, entries: Sequence[Entry]) -> Membership | None:
        """Return the next epoch's record if these entries end the disk's current epoch."""
        own = self._record(disk)
        kept, members = until_epoch_ends(entries, own.members, Position(*own.start))
        return None if members == own.members else Membership(members, (kept[-1].index, kept[-1].term))

    def _make_core(self, node: int, disk: Disk, applied: int) -> IConsensus:
        record = self._record(disk)
        voters, starts = (
            frozenset(record.members.incarnations),
            (Position(*record.start), Position(*record.previous_start)),
        )
        restored = Restored(disk.hard_state, disk.boundary, disk.entries, *starts)
        return self._adapter.make_core(node if node in voters else -node, voters, restored, applied)

    def _apply_event(self, event: tuple[Any, ...]) -> None:
        (kind, *rest), members = event, self._record(self._disk).members
        if kind in ("follow", "wipe", "leave", "go on"):
            if self._saving is not None:
                raise ImpossibleEvent
            self._change_epoch(kind, *rest)
        elif self._disk.has_left:
            raise ImpossibleEvent
        elif kind in ("add", "remove"):
            self._propose_change(members, *rest)
        elif kind == "campaign":
            if self._node != CAMPAIGNING_NODE or self._disk.hard_state.term > self._record(self._disk).start[1]:
                raise ImpossibleEvent
            super()._apply_event(("elapse", "timeout"))
        elif kind == "copy":
            for learner in members.learners:
                self._core.step(LearnerSeen(-learner.node))
        elif kind in ("step", "late") and hasattr(rest[0], "sender"):
            if self._epoch_of(rest[0]) != members.epoch:
                raise ImpossibleEvent
            super()._apply_event((kind, rest[0].message if isinstance(rest[0], Later) else rest[0]))
        else:
            super()._apply_event(event)

    def _propose_change(self, members: Members, added: int = 0) -> None:
        # The next epoch's leader must have the entry that starts it, so a leader does not remove itself.
        if added in members.incarnations or not (added or self._node != CHANGED_NODE in members.incarnations):
            raise ImpossibleEvent
        following = members.with_voter(added) if added else members.without_vote_of(CHANGED_NODE)
        try:
            self._core.propose(GROUP_COMMANDS.encode(SetMembers(following)))
        except NotLeader:
            raise ImpossibleEvent from None

    def _change_epoch(self, kind: str, record: Membership | None = None) -> None:
        if record is not None:
            if self._disk == WIPED:
                self._disk = Disk(membership=record)
            self._begin_epoch(record, self._core.restored(record.start[0]))
        elif kind == "wipe":
            if self._node != CHANGED_NODE or self._disk.membership is not None:
                raise ImpossibleEvent
            self._disk, self._applied, self._reads = WIPED, 0, ()
            self._core = self._make_core(self._node, WIPED, 0)
        elif (end := self._own_end()) is None or self._disk.has_left != (kind == "go on"):
            raise ImpossibleEvent
        elif kind == "go on":
            self._disk = self._disk._replace(won_epoch=end.following.members.epoch)
            self._begin_epoch(end.following, end.restored)
        else:
            # From now on, the node's behavior depends only on its disk.
            restored = self._core.restored(ALL_ENTRIES)
            self._disk = self._disk._replace(hard_state=restored.hard_state, entries=restored.entries, has_left=True)
            self._core, self._reads = self._make_core(self._node, self._disk, self._applied), ()

    def _own_end(self) -> EpochEnd | None:
        record = self._record(self._disk)
        own, members = record.members.find(self._node), record.members
        if own is None or own not in members.voters or len(members.voters) != 2:
            return None
        restored, is_paxos = self._core.restored(ALL_ENTRIES), self._adapter.name == "paxos"
        return end_alone(own, members, Position(*record.start), restored, is_paxos)

    def _apply(self, entries: Sequence[Entry]) -> None:
        self._ended = None if self._disk.has_left else self._next_record(self._disk, entries)
        super()._apply([entry for entry in entries if self._ended is None or entry.index <= self._ended.start[0]])

    def _finish_save(self, ready: Ready) -> None:
        super()._finish_save(ready)
        if self._ended is not None:
            if self._adapter.pass_time(self._core, "heartbeat"):  # tells the others that the change is committed
                last = self._core.ready()
                self._send(() if last is None else last.early)
            restored = self._core.restored(self._ended.start[0])
            if restored.entries != self._disk.entries[: len(restored.entries)]:
                self._report(f"as written: {self._node} continues with other entries than it has on its disk")
            self._begin_epoch(self._ended, restored)

    def _begin_epoch(self, record: Membership, restored: Restored) -> None:
        self._disk = self._entered(self._disk, record, restored)
        self._core = self._make_core(self._node, self._disk, self._applied)
        self._reads, self._fetch = (), None

    def _entered(self, disk: Disk, record: Membership, restored: Restored) -> Disk:
        """Return the disk of a node that has begun a later epoch."""
        membership = record.entered_from(self._record(disk))
        return disk._replace(
            hard_state=restored.hard_state, entries=restored.entries, membership=membership, has_left=False
        )

    def _send(self, messages: tuple[Any, ...]) -> None:
        before = len(self._messages)
        super()._send(messages)
        if (record := self._disk.membership) is not None:
            self._messages[before:] = [Later(message, record.members.epoch) for message in self._messages[before:]]
