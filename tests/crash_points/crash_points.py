"""Checks every crash point of a workload, and every failing call.

There is a crash point after each call that changes something, and after each acknowledgment. ``crash_disk`` computes
the possible contents of the disk, and ``crash_checks`` checks them.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

from tests.crash_points.crash_checks import DirectoryChecker
from tests.crash_points.crash_disk import Disk, DiskState
from tests.crash_points.crash_expected_contents import Model
from tests.crash_points.crash_recording import Call, Record, marker
from tests.crash_points.crash_run import BY_NAME, CRASHED, DONE, WAITED, Fault, Run, run
from tests.crash_points.crash_workloads import Workload

VIOLATIONS_MAX: Final = 10
"""Stop a workload after this number; more would show nothing new."""

_ACKNOWLEDGMENTS: Final = {"done", "answered", "voted", "acked", "refused"}
_STATES_AFTER_FAILURE: Final = 3
_FAILURES: Final = {call: ("EIO", "ENOSPC", "KILL", *(("HALF",) if call is Call.WRITE else ())) for call in Call}


@dataclass
class Points:
    """The results for the crash points of a workload.

    Attributes:
        states: possible directories, for all crash points.
        opened: different ones among them, which were opened.
        checked: checks, one per state and acknowledgment.
        completed: directories whose opening completed the installation of a snapshot.
        booted: directories on which a whole member was started.
        violations: description, and the options that repeat it.
    """

    workload: str
    writes: int = 0
    syncs: int = 0
    points: int = 0
    states: int = 0
    opened: int = 0
    checked: int = 0
    completed: int = 0
    booted: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    violations: list[tuple[str, str]] = field(default_factory=list)


@dataclass
class Failures:
    """The results for the failing calls of a workload: kind of failure → how the process ended → count."""

    workload: str
    ended: dict[str, Counter[str]] = field(default_factory=dict)
    runs: int = 0
    states: int = 0
    booted: int = 0
    violations: list[tuple[str, str]] = field(default_factory=list)


def hunt_points(name: str, scratch: Path, seed: int, states_max: int, every: int, only: int | None = None) -> Points:
    """Check the crash points of a workload.

    Args:
        states_max: possible directories to check per crash point.
        every: check only each every-th crash point; the seed selects the first.
        only: check only this crash point.
    """
    workload = BY_NAME[name]
    found = Points(name)
    done = run(workload, scratch)
    if set(done.ended) != {DONE}:
        found.violations.append((f"without a fault: {done.ended} {done.why}", f"{name} --seed {seed} --every 1"))
        return found
    found.writes = sum(record.kind == "W" for record in done.log)
    found.syncs = sum(record.kind == "S" for record in done.log)
    checker = DirectoryChecker(scratch, workload.machine, workload.member_config)
    for point, call_text, model, disk_states in _crash_points(done, seed, states_max, every, only, found):
        for description, disk_state in disk_states:
            problem = checker.check(disk_state, model)
            if problem:
                if problem.startswith("refused"):
                    found.refused[problem] += 1
                replay = f"{name} --seed {seed} --point {point}"
                found.violations.append((f"point {point} ({call_text}), {description}: {problem}", replay))
        if len(found.violations) >= VIOLATIONS_MAX:
            break
    found.opened, found.checked, found.completed, found.booted = (
        checker.opened,
        checker.checked,
        checker.completed,
        checker.booted,
    )
    return found


DiskStates = list[tuple[str, DiskState]]


def _crash_points(
    done: Run, seed: int, states_max: int, every: int, only: int | None, found: Points
) -> Iterator[tuple[int, str, Model, DiskStates]]:
    disk, model = Disk(), Model()
    disk_states: DiskStates = []
    for record in done.log:
        if record.kind == "M":
            values = marker(record)
            model.apply(values)
            if values[0] in _ACKNOWLEDGMENTS and disk_states:
                yield found.points, f"then {values[0]}", model, disk_states
        elif disk.apply(record):
            found.points += 1
            selected = found.points == only if only is not None else found.points % every == seed % every
            disk_states = list(_disk_states(disk, f"{seed}/{found.points}", states_max)) if selected else []
            found.states += len(disk_states)
            if disk_states:
                yield found.points, _words(record), model, disk_states


def _disk_states(disk: Disk, seed: str, states_max: int) -> Iterator[tuple[str, DiskState]]:
    for subset in disk.subsets(Random(seed), states_max):
        torn = "" if subset.torn is None else f", {subset.torn} only {subset.torn_from}-{subset.torn_to}"
        present_text = disk.describe(subset)
        yield f"of {disk.pending_count} pending: {present_text}{torn}", disk.state_with(subset)


def _words(record: Record) -> str:
    call_text = record.payload.decode() if record.kind in "OURD" else f"fd {record.fd} at {record.at}"
    return f"{record.kind} {call_text}".replace("\0", " → ")


def faults(workload: Workload, scratch: Path, call: Call, every: int, seed: int) -> Iterator[tuple[Fault, Run]]:
    """Yield every fault of this kind of call, and its run: k = 1, 2, … until the call is not reached."""
    for how in _FAILURES[call]:
        for repeated in (False, True) if how in ("EIO", "ENOSPC") else (False,):
            k = 1 + seed % every
            while True:
                fault = Fault(call, k, how, repeated)
                done = run(workload, scratch, fault)
                if not done.triggered:
                    break
                yield fault, done
                k += every


def hunt_failures(name: str, scratch: Path, seed: int, every: int, call: Call, only: Fault | None = None) -> Failures:
    """Let the calls of a workload fail, one after the other.

    Args:
        every: only each every-th call.
        only: only this fault.
    """
    workload = BY_NAME[name]
    found = Failures(name)
    checker = DirectoryChecker(scratch, workload.machine, workload.member_config)
    chosen = faults(workload, scratch, call, every, seed) if only is None else [(only, run(workload, scratch, only))]
    for fault, done in chosen:
        found.runs += 1
        kind = f"{fault.call.name.lower()} {fault.how}{' …' if fault.repeated else ''}"
        found.ended.setdefault(kind, Counter())[done.ended[-2]] += 1
        for problem in _problems(fault, done, checker, f"{seed}/{fault}"):
            again = f"{fault.call.name.lower()}:{fault.k}{'+' if fault.repeated else ''}:{fault.how}"
            found.violations.append((f"{fault}: {problem}", f"{name} --seed {seed} --fault {again}"))
        if len(found.violations) >= VIOLATIONS_MAX:
            break
    found.states, found.booted = checker.checked, checker.booted
    return found


def _problems(fault: Fault, done: Run, checker: DirectoryChecker, seed: str) -> Iterator[str]:
    *_, faulty_process, after = done.ended
    if faulty_process == WAITED and not fault.repeated:
        yield f"{WAITED}, although the disk had room again: {done.why}"
        return
    if CRASHED in (faulty_process, after):
        yield done.why
        return
    if after != DONE:
        yield f"{faulty_process}; after the restart: {after} {done.why}"
        return
    checker.forget_commands()
    disk, model = Disk(), Model()
    for record, following in zip(done.log, [*done.log[1:], None], strict=True):
        if record.kind == "M":
            model.apply(marker(record))
        else:
            disk.apply(record)
        if following is None or (following.pid != record.pid and _had_fault(done, record)):
            for description, disk_state in _disk_states(disk, seed, _STATES_AFTER_FAILURE):
                problem = checker.check(disk_state, model)
                if problem:
                    time = "at the end" if following is None else "after the failure"
                    yield f"{faulty_process} ({done.why}); power failure {time}, {description}: {problem}"
                    return


def _had_fault(done: Run, record: Record) -> bool:
    return any(each.kind == "F" and each.pid == record.pid for each in done.log)
