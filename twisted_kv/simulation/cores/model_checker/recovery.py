"""Checks group recovery (replica/membership/recovery) from every ordered subset of the disks in a model state.

- The recovered log must contain the committed entries on these disks up to the first one that all of them lack. This
  includes every entry that their nodes have applied.
- Recovery from a majority of the voters must be rejected without ``--again``, and must lose no committed entry with it.
- If recovery crashes after any of its writes and is then repeated, the committed entries on those disks must survive.
- The recovered consensus core must be able to commit a new command.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from itertools import count, permutations, takewhile
from typing import NamedTuple, cast

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import Entry, HardState, Ready, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import ILogStore
from twisted_kv.replica.membership.recovery import Recovery, Survivor, check_survivors, recover, save_recovery
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, Disk
from twisted_kv.simulation.cores.model_checker.epochs import CHANGES, EpochRunner
from twisted_kv.simulation.cores.model_checker.history import ConsensusHistory, durable_entries
from twisted_kv.simulation.cores.model_checker.node import ImpossibleEvent
from twisted_kv.state_machine.members import read_membership


class DirectoryContent(NamedTuple):
    """The identity fields and the log of a replica directory."""

    facts: Mapping[str, str]
    disk: Disk

    def read(self) -> Survivor:
        """Return the Survivor that a recovery would read from this directory."""
        restored = Restored(self.disk.hard_state, self.disk.boundary, self.disk.entries)
        return Survivor(f"directory {self.facts['node']}", self.facts, restored, self.disk.boundary)


class RecordingLog:
    """A stand-in for the log store that a recovery writes to.

    ``contents`` lists its state before and after each write.
    """

    def __init__(self, content: DirectoryContent) -> None:
        self.contents = [content]

    def begin_epoch(self, facts: Mapping[str, str], hard_state: HardState, first: int, new: Sequence[Entry]) -> None:
        """As in ILogStore."""
        facts = {**self.contents[-1].facts, **facts}
        disk = self.contents[-1].disk.after_save(Ready(hard_state=hard_state, cut=first, entries=tuple(new)))
        self.contents.append(DirectoryContent(facts, disk._replace(membership=read_membership(facts), has_left=False)))


class RecoveryChecker:
    """Checks the recoveries of a model, each one once.

    Raises:
        ValueError: the limits cannot be combined.
    """

    def __init__(self, core: CoreAdapter, node_ids: frozenset[int], budgets: Mapping[str, int]) -> None:
        if budgets.get("wipes"):
            raise ValueError("recoveries: there can be none with wipes, which do not give a directory a new id")
        self._facts = {"kind": "group", "gid": "1", "consensus": core.name}
        self._runner = EpochRunner(core, node_ids, {kind: budgets.get(kind, 0) for kind in CHANGES})
        self._check_choice = cache(self._check)
        self._check_state = cache(self._check_all_choices)

    @property
    def count(self) -> int:
        """The number of different recoveries so far."""
        return self._check_choice.cache_info().currsize

    def find_violation(self, committed: tuple[Entry, ...], disks: tuple[Disk, ...]) -> str:
        """Return the first violation by a recovery from some of the disks of the nodes 1 … n, or ""."""
        return self._check_state(ConsensusHistory(committed=committed), disks)

    def _check_all_choices(self, past: ConsensusHistory, disks: tuple[Disk, ...]) -> str:
        for size in range(1, len(disks) + 1):
            for left in permutations(enumerate(disks, 1), size):
                try:
                    found = self._check_choice(past, left)
                except Exception as error:  # an exception is reported as a violation
                    found = f"recovery succeeds: {type(error).__name__}: {error}"
                if found:
                    return f"{found} (from the directories {', '.join([str(node) for node, _ in left])})"
        return ""

    def _check(self, past: ConsensusHistory, left: tuple[tuple[int, Disk], ...]) -> str:
        disks = dict(left)
        contents = {node: self._content(node, disk) for node, disk in disks.items()}
        survivors = [each.read() for each in contents.values()]
        recovery, written = _recover(contents, "first")
        node, voters = recovery.survivor.node, frozenset(recovery.survivor.members.incarnations)
        is_majority = is_quorum(disks.keys() & voters, voters)
        if _is_refused(survivors) != is_majority:
            return f"recovery refuses exactly a majority: the voters are {sorted(voters)}"
        present = {index for disk in disks.values() for index in _committed_on(past, disk)}
        needed = {*takewhile(present.__contains__, count(1))}  # an entry after a gap must not be executed
        if lost := needed - _committed_on(past, written[-1].disk):
            return f"recovery keeps committed entries: {node} continues without entry {min(lost)}"
        if is_majority and len(_committed_on(past, written[-1].disk)) < len(past.committed):
            return f"recovery from a majority loses nothing: {node} lacks a committed entry"
        for writes, content in enumerate(written[1:], 1):
            # With its new identity, the directory belongs to another group than the others.
            others = contents if content.read().members.identity != recovery.identity else {}
            _, again = _recover({**others, node: content}, "second")
            if lost := needed - _committed_on(past, again[-1].disk):
                return f"recovery can be repeated: a crash after write {writes} loses entry {min(lost)}"
        return self._find_stall(node, written[-1].disk)

    def _content(self, node: int, disk: Disk) -> DirectoryContent:
        record = disk.membership or self._runner.first
        return DirectoryContent({**self._facts, **record.facts, "node": str(node), "incarnation": str(node)}, disk)

    def _find_stall(self, node: int, disk: Disk) -> str:
        """Return a violation unless a core that starts from this disk applies all of it and a new command."""
        running = self._runner.start(node, disk)
        for event in (("elapse", "timeout"), ("propose", b"0")):
            try:
                running, _, acknowledged, _, violation = self._runner.react(running, event, False)
            except ImpossibleEvent:
                acknowledged, violation = 0, ""
            if violation:
                return violation
        return "" if acknowledged > disk.last else f"recovered core commits: {node} does not acknowledge a command"


def _recover(contents: Mapping[int, DirectoryContent], name: str) -> tuple[Recovery, Sequence[DirectoryContent]]:
    """Run a recovery with ``--again``. Return it, and the directory's contents before and after each write."""
    survivors = [each.read() for each in contents.values()]
    check_survivors(survivors, again=True)
    recovery = recover(survivors, name, name)
    log = RecordingLog(contents[recovery.survivor.node])
    save_recovery(cast(ILogStore, log), recovery)
    return recovery, log.contents


def _is_refused(survivors: Sequence[Survivor]) -> bool:
    try:
        check_survivors(survivors)
    except StartRefused:
        return True
    return False


def _committed_on(past: ConsensusHistory, disk: Disk) -> set[int]:
    """Return the indexes of the committed entries that a disk has, also in its snapshot."""
    kept = durable_entries(past, disk)
    return {*range(1, kept.rows + 1), *kept.entries}
