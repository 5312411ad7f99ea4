"""Runs the processes of a workload as forks of this process, and returns their record.

This process must have the recorder preloaded. It opens no file of a workload while one runs.
"""

import os
import shutil
import sqlite3
import tempfile
import traceback
from pathlib import Path
from typing import Final, NamedTuple

from tests.crash_points.crash_checks import REPLICA
from tests.crash_points.crash_member_driver import Stopped
from tests.crash_points.crash_member_workloads import MEMBERS
from tests.crash_points.crash_recording import Call, Record, Recorder, records
from tests.crash_points.crash_workloads import WORKLOADS, MarkedDirectory, NoProgress, UnexpectedStartError, Workload
from twisted_kv.consensus.types import HardState, Ready
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.storage.schema import DATA, LOG, empty_file

# The templates of new database files take long to create; forks inherit them.
for kind in (LOG, DATA):
    empty_file(kind)

BY_NAME: Final = {workload.name: workload for workload in (*WORKLOADS, *MEMBERS)}

DONE: Final = "continued"
STOPPED: Final = "stopped"
REFUSED: Final = "refused to start"
WAITED: Final = "waited"
KILLED: Final = "killed"
CRASHED: Final = "crashed"

_KILLED_STATUS: Final = 137


class Fault(NamedTuple):
    """The call that fails, and how."""

    call: Call
    k: int
    how: str
    repeated: bool = False

    def __str__(self) -> str:
        return f"{self.call.name.lower()} {self.k}{' and all later ones' if self.repeated else ''}: {self.how}"


class Run(NamedTuple):
    """The result of a run.

    Attributes:
        ended: how each process ended.
        why: the exception that ended the last one, on one line.
        triggered: whether the fault was reached.
    """

    log: list[Record]
    ended: tuple[str, ...]
    why: str
    triggered: bool


def run(workload: Workload, scratch: Path, fault: Fault | None = None) -> Run:
    """Run all processes of a workload.

    With a fault, the process in which it occurs is the last one of the workload. Then one more process opens the
    directory without faults and saves, like a restarted server.
    """
    coordinator = Path(tempfile.mkdtemp(dir=scratch))
    try:
        root, log = coordinator / "disk", coordinator / "log"
        root.mkdir()
        processes = list(workload.processes)
        ended: list[str] = []
        why = ""
        triggered = False
        count_before = 0
        for process in processes:
            ending, why, counts = _run_process(process, root, log, fault if not triggered else None, count_before)
            ended.append(ending)
            if fault is not None:
                count_before += counts
                triggered = any(record.kind == "F" for record in records(str(log)))
                if triggered:
                    break
        if fault is not None and triggered:
            ending, later_error, _ = _run_process(_restart, root, log, None, 0)
            ended.append(ending)
            why = why if ending == DONE else f"{why}; then {later_error}"
        return Run(list(records(str(log))), tuple(ended), why, triggered)
    finally:
        shutil.rmtree(coordinator)


def _restart(recorder: Recorder, path: str) -> None:
    directory = MarkedDirectory(recorder, path)
    term = directory.log.hard_state().term
    directory.log.save(Ready(hard_state=HardState(term + 1, 1)))
    directory.close()


def _run_process(
    process: object, root: Path, log: Path, fault: Fault | None, count_before: int
) -> tuple[str, str, int]:
    """Run one process in a fork. Return how it ended, why, and how many calls of the fault's kind it made."""
    report = root.parent / "report"
    report.unlink(missing_ok=True)
    child = os.fork()
    if child == 0:
        ending, why, calls = CRASHED, "", 0
        try:
            recorder = Recorder()
            recorder.begin(str(root), str(log))
            if fault is not None:
                recorder.fail(fault.call, max(1, fault.k - count_before), fault.how, fault.repeated)
            ending, why = _run_script(process, recorder, str(root / REPLICA))
            calls = recorder.count(fault.call) if fault is not None else 0
            recorder.mark("ended", ending)
        finally:
            report.write_text(f"{ending}\n{calls}\n{why}")
            os._exit(0)
    _, status = os.waitpid(child, 0)
    if not report.exists():
        code = os.waitstatus_to_exitcode(status)
        return (KILLED, "", 0) if code == _KILLED_STATUS else (CRASHED, f"the process ended with {code}", 0)
    ending, count, why = report.read_text().split("\n", 2)
    return ending, why, int(count)


def _run_script(process: object, recorder: Recorder, path: str) -> tuple[str, str]:
    try:
        process(recorder, path)  # type: ignore[operator]
    except StartRefused as error:
        return REFUSED, str(error)
    except (NoProgress, SaveRefused) as error:
        return WAITED, repr(error)
    except Stopped as stopped:
        cause = stopped.__cause__
        if isinstance(cause, StartRefused):
            return REFUSED, str(cause)
        if isinstance(cause, sqlite3.Error | OSError | SaveRefused):
            return STOPPED, repr(cause)
        return CRASHED, _describe(cause)
    except UnexpectedStartError as error:
        return CRASHED, f"a failed start must raise StartRefused: {_describe(error.__cause__)}"
    except (sqlite3.Error, OSError) as error:
        return STOPPED, repr(error)
    except BaseException as error:
        return CRASHED, _describe(error)
    return DONE, ""


def _describe(error: BaseException | None) -> str:
    lines = traceback.format_exception(error)
    return f"{error!r} " + " < ".join(line.split("\n")[0].strip() for line in reversed(lines) if "File" in line)[:900]
