"""Checks the commits, applied entries and responses of a cluster of consensus cores.

Over all members and restarts, committed entries must be on the disks of a majority, members that have applied the same
index must have the same state, an acknowledged command must be applied, and a read must return everything that was
acknowledged before it began.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Protocol

from twisted_kv.consensus.types import (
    CoreStatus,
    Entry,
    Position,
)
from twisted_kv.simulation.checkers.checkers import (
    DURABLE,
    EQUAL_DIGESTS,
    LINEARIZABLE,
    ON_MAJORITY,
    STATE_MACHINE_SAFETY,
    ReportViolation,
)
from twisted_kv.simulation.cores.fuzzer.stores import MachineState, MemoryLog
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, CoreView, Disk
from twisted_kv.simulation.cores.model_checker.history import (
    ConsensusHistory,
    durable_entries,
    find_lost_entry,
    update_history,
)


class CheckedMember(Protocol):
    """The parts of a member that the checker reads."""

    number: int
    name: str
    log: MemoryLog
    machine: MachineState

    @property
    def status(self) -> CoreStatus: ...


class CoreClusterChecker:
    """Checks one cluster. Its members report everything that they do.

    Args:
        report: called with each violation: the name of the checker, and a text.
        core: adapter for the kind of core.
        view_of: returns the visible state of a member's core.

    Attributes:
        history: the committed entries, and how fresh each read must be.
        states: index → the state after it, which must be the same at every member.
        done: number of commands and reads that were answered.
    """

    def __init__(
        self, report: ReportViolation, core: CoreAdapter, view_of: Callable[[CheckedMember], CoreView]
    ) -> None:
        self._report = report
        self._core = core
        self._view_of = view_of
        self._wiped_disks: dict[int, Disk] = {}
        self.members: Sequence[CheckedMember] = ()
        self.history = ConsensusHistory()
        self.states: dict[int, MachineState] = {}
        self.done = 0

    # ── cores ──────────────────────────────────────────────────────────────────────────────────────

    def on_core_changed(self, member: CheckedMember) -> None:
        """Record any entries that a member has newly committed, and check that a majority has them on disk."""
        if member.status.commit > len(self.history.committed):
            # Leaders are checked by InvariantChecker.
            self._update_history(member, self._view_of(member)._replace(is_leader=False), 0, ())
            self._check_majority()

    # ── machines and clients ───────────────────────────────────────────────────────────────────────

    def on_applied(self, member: CheckedMember, entry: Entry) -> None:
        """Compare the member's state with that of others at the same index."""
        state = MachineState(entry.index, self._core.common_part(entry).term, member.machine.digest)
        known = self.states.setdefault(entry.index, state)
        if known != state:
            self._report(EQUAL_DIGESTS, f"{member.name} has {state}, another member {known}")

    def on_acknowledged(self, member: CheckedMember, entry: Entry, commands: tuple[bytes, ...]) -> None:
        """Check that the acknowledged commands match the commands of the applied entry."""
        if commands != entry.commands:
            self._report(DURABLE, f"{member.name} acknowledges {commands}, and has applied {entry}")
        self.done += len(commands)
        self._update_history(member, EMPTY_VIEW, entry.index, ())

    def on_read_started(self, token: int) -> None:
        """Record the lowest log index that a new read must reflect."""
        self.history = self.history._replace(reads=(*self.history.reads, (token, self.history.read_index_min)))

    def on_read_answered(self, member: CheckedMember, token: int) -> None:
        """Check that the state was new enough for this read."""
        self.done += 1
        self._update_history(member, EMPTY_VIEW, 0, ((token, member.machine.index),))

    def on_reads_abandoned(self, tokens: Collection[int]) -> None:
        """Forget reads that will not be answered."""
        if tokens:
            kept = tuple([read for read in self.history.reads if read[0] not in tokens])
            self.history = self.history._replace(reads=kept)

    # ── disks ──────────────────────────────────────────────────────────────────────────────────────

    def on_log_truncated(self, member: CheckedMember) -> None:
        """Check the disks after entries were deleted."""
        self._check_majority()

    def on_wiped(self, member: CheckedMember) -> None:
        """Record the contents of a disk that is being wiped.

        The member returns as a learner, whose new disk is ignored.
        """
        self._wiped_disks[member.number] = member.log.disk

    def _check_majority(self) -> None:
        past = self.history
        disks = [self._wiped_disks.get(member.number, member.log.disk) for member in self.members]
        if problem := find_lost_entry(past, [durable_entries(past, disk) for disk in disks]):
            self._report(ON_MAJORITY, problem)

    def _update_history(
        self, member: CheckedMember, view: CoreView, acknowledged: int, answered: tuple[tuple[int, int], ...]
    ) -> None:
        self.history, problem = update_history(self._core, self.history, member.number, view, acknowledged, answered)
        if problem:
            self._report(LINEARIZABLE if answered else STATE_MACHINE_SAFETY, f"{member.name}: {problem}")


EMPTY_VIEW = CoreView(False, 0, 0, Position(), ())
"""A placeholder for a core whose state does not matter."""
