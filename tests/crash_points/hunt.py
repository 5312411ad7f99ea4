"""Simulates a power failure at every point of each workload, and lets each of their calls fail.

    python -m tests.crash_points.hunt [WORKLOAD...] [--states-max N] [--seed S] [--jobs 2] [--every K]

Exit status 1 after a violation. Ctrl-C and SIGTERM print the results so far. README.md describes the output.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from tests.crash_points.crash_recording import Call, build_recorder
from tests.crash_points.crash_seeded_bugs import PLANTS, plant

if TYPE_CHECKING:
    from tests.crash_points.crash_points import Failures, Points

NAMES: Final = [
    *("votes", "appends", "cuts", "big-entries", "trims", "checkpoints", "slices", "aborted", "installs", "ballast"),
    *("merges", "rewrites", "shrinks"),
    *("creation", "formation", "restarts", "kills", "group-puts", "group-checkpoints", "group-migration", "controller"),
    *("follower", "follower-installs"),
]
"""All workloads. This process cannot import them from crash_run, which needs the preloaded recorder."""

STATES_MAX: Final = 24


def main() -> int:
    options = _options()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    started = monotonic()
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    scratch = Path(tempfile.mkdtemp(prefix="crash-points-", dir=memory))
    _print(f"seed {options.seed}, every {options.every}, at most {options.states_max} states per crash point")
    try:
        os.environ["LD_PRELOAD"] = str(build_recorder(scratch))
        found = _hunt(options, scratch)
    finally:
        os.environ.pop("LD_PRELOAD", None)
        shutil.rmtree(scratch, ignore_errors=True)
    points = sorted((each for each in found if hasattr(each, "points")), key=lambda each: NAMES.index(each.workload))
    failures = [each for each in found if hasattr(each, "ended")]
    if points:
        _print_points(points)
    if failures:
        _print_failures(failures)
    violations = [(each.workload, text, replay) for each in found for text, replay in each.violations]
    for workload, text, replay in violations:
        _print(f"\nVIOLATION {workload}: {text}\n  to repeat it: {_command(options)} {replay}")
    seconds = monotonic() - started
    _print(f"\n{len(violations)} violations, {seconds:.0f} s")
    return 1 if violations or len(found) < len(_tasks(options)) else 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(NAMES))
    parser.add_argument("--states-max", type=int, default=STATES_MAX, help="states per crash point (%(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="selects the states that are checked (0)")
    parser.add_argument("--jobs", type=int, default=2, help="processes (%(default)s)")
    parser.add_argument("--every", type=int, default=1, help="only each K-th crash point and call (1: all)")
    parser.add_argument(
        "--part",
        choices=("points", "failures", "both"),
        default="both",
        help="crash points, failing calls, or both (both)",
    )
    parser.add_argument("--plant", choices=tuple(PLANTS), help="install a seeded bug")
    parser.add_argument("--point", type=int, help="only this crash point")
    parser.add_argument("--fault", help="only this fault: CALL:K:HOW, or CALL:K+:HOW for the K-th and all later calls")
    parser.add_argument(
        "--results", type=Path, help="store results in this file, and continue with those that are missing"
    )
    options = parser.parse_args()
    unknown = set(options.workloads) - set(NAMES)
    if unknown or options.every < 1 or options.states_max < 2:
        parser.error(f"unknown workload: {', '.join(unknown)}" if unknown else "--every must be ≥ 1, --states-max ≥ 2")
    if options.point is not None:
        options.part = "points"
    if options.fault is not None:
        options.part = "failures"
    return options


def _print(text: str = "", end: str = "\n") -> None:
    sys.stdout.write(text + end)
    sys.stdout.flush()


Task = tuple[str, Call | None]


def _tasks(options: argparse.Namespace) -> list[Task]:
    """Return the tasks: (workload, None) for its crash points, (workload, call) for the failures of one kind of
    call."""
    tasks: list[Task] = []
    for name in options.workloads or NAMES:
        if options.part != "failures":
            tasks.append((name, None))
        if options.part != "points":
            calls = [Call[options.fault.split(":")[0].upper()]] if options.fault else list(Call)
            tasks += [(name, call) for call in calls]
    return tasks


def _hunt(options: argparse.Namespace, scratch: Path) -> list[Any]:
    from tests.crash_points.crash_results import Results

    tasks = _tasks(options)
    relevant = {name: getattr(options, name) for name in ("seed", "every", "states_max", "plant", "point", "fault")}
    results = Results(options.results, relevant) if options.results is not None else None
    found: list[Any] = [results.found[task] for task in tasks if task in results.found] if results is not None else []
    if found:
        tasks = [task for task in tasks if results is None or task not in results.found]
        _print(f"{len(found)} tasks are stored already, {len(tasks)} are left")
    if not tasks:
        return found  # even an idle pool would start a helper process, which would outlive the recorder's library
    pool = ProcessPoolExecutor(options.jobs, get_context("spawn"), _initialize, (options.plant,))
    try:
        tasks_by_future = {pool.submit(_run_task, task, str(scratch), vars(options)): task for task in tasks}
        for done in as_completed(tasks_by_future):
            found.append(done.result())
            if results is not None:
                results.add(tasks_by_future[done], found[-1])
            _print("!" if found[-1].violations else ".", end="")
    except KeyboardInterrupt:
        _print("\nstopped; so far:")
        for process in list((pool._processes or {}).values()):
            process.terminate()
    finally:
        _print()
        pool.shutdown(wait=True, cancel_futures=True)
    return found


# ── in a process with the recorder preloaded ────────────────────────────────────────────────────────


def _initialize(bug: str | None) -> None:
    from twisted.logger import globalLogBeginner

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if bug is not None:
        plant(bug)
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)


def _run_task(task: Task, scratch: str, options: dict[str, Any]) -> Points | Failures:
    from tests.crash_points.crash_points import hunt_failures, hunt_points
    from tests.crash_points.crash_run import Fault

    name, call = task
    path, seed, every = Path(scratch), options["seed"], options["every"]
    if call is None:
        return hunt_points(name, path, seed, options["states_max"], every, options["point"])
    only = None
    if options["fault"]:
        _, k, how = options["fault"].split(":")
        only = Fault(call, int(k.rstrip("+")), how, k.endswith("+"))
    return hunt_failures(name, path, seed, every, call, only)


# ── output ──────────────────────────────────────────────────────────────────────────────────────────


def _print_points(rows: list[Points]) -> None:
    columns = ("writes", "syncs", "points", "states", "opened", "checked", "completed", "booted")
    _print(f"\n{'crash points':<20}" + "".join(f"{name:>9}" for name in (*columns, "refused", "wrong")))
    totals: Counter[str] = Counter()
    for row in rows:
        figures = {name: getattr(row, name) for name in columns}
        figures |= {"refused": sum(row.refused.values()), "wrong": len(row.violations)}
        totals.update(figures)
        _print(f"{row.workload:<20}" + "".join(f"{figure:>9}" for figure in figures.values()))
    _print(f"{'all':<20}" + "".join(f"{totals[name]:>9}" for name in (*columns, "refused", "wrong")))


def _print_failures(rows: list[Failures]) -> None:
    ended: dict[str, Counter[str]] = {}
    for row in rows:
        for kind, counts in row.ended.items():
            ended.setdefault(kind, Counter()).update(counts)
    words = list(dict.fromkeys(word for counts in ended.values() for word in counts))
    _print(f"\n{'failed calls':<20}{'runs':>9}" + "".join(f"{word:>21}" for word in words))
    for kind, counts in sorted(ended.items()):
        _print(f"{kind:<20}{counts.total():>9}" + "".join(f"{counts[word]:>21}" for word in words))
    runs, states = sum(row.runs for row in rows), sum(row.states for row in rows)
    total: Counter[str] = sum(ended.values(), Counter())
    _print(f"{'all':<20}{runs:>9}" + "".join(f"{total[word]:>21}" for word in words))
    booted = sum(row.booted for row in rows)
    _print(f"after each failure: a restart without faults, and power failures before and after it: {states} states;")
    _print(f"a whole member was started on {booted} of them")


def _command(options: argparse.Namespace) -> str:
    bug = f" --plant {options.plant}" if options.plant else ""
    return f"python -m tests.crash_points.hunt --states-max {options.states_max}{bug}"


if __name__ == "__main__":
    sys.exit(main())
