"""Stores the results of a hunt, one JSON object per line, so that a stopped hunt can continue.

A result is valid only for the same program and the same options.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import twisted_kv
from tests.crash_points.crash_points import Failures, Points
from tests.crash_points.crash_recording import Call

Task = tuple[str, Call | None]

_NOT_PART: Final = ("simulation/", "cli/", "testing.py", "test_", Path(__file__).name)
"""Files that influence no result."""


class Results:
    """A file of results.

    Args:
        file: created with the first result.
        options: all options that influence a result.

    Attributes:
        found: task → result, from this run or an earlier one.
    """

    def __init__(self, file: Path, options: Mapping[str, Any]) -> None:
        self._file = file
        self._key = json.dumps([program_digest(), sorted(options.items())])
        self.found: dict[Task, Points | Failures] = {}
        lines = file.read_text().splitlines(keepends=True) if file.exists() else []
        if lines and not lines[-1].endswith("\n"):  # incomplete: the hunt was killed while it wrote
            file.write_text("".join(lines[:-1]))
            lines.pop()
        for line in map(json.loads, lines):
            if line["of"] == self._key:
                self.found[line["workload"], _call(line["call"])] = _read(line["found"])

    def add(self, task: Task, found: Points | Failures) -> None:
        """Store the result of a task."""
        self.found[task] = found
        workload, call = task
        line = {"of": self._key, "workload": workload, "call": None if call is None else call.name}
        with self._file.open("a") as file:
            file.write(json.dumps(line | {"found": vars(found)}) + "\n")


def program_digest() -> str:
    """Return a hash of the sources of the server and of these tests, without this file."""
    package, here = Path(str(twisted_kv.__file__)).parent, Path(__file__).parent
    sha = hashlib.sha256()
    for root_path, pattern in ((package, "**/*.py"), (here, "*.py"), (here, "*.c")):
        for path in sorted(root_path.glob(pattern)):
            name = path.relative_to(root_path).as_posix()
            if not name.startswith(_NOT_PART):
                sha.update(name.encode() + b"\0" + path.read_bytes())
    return sha.hexdigest()[:12]


def _call(name: str | None) -> Call | None:
    return None if name is None else Call[name]


def _read(fields: dict[str, Any]) -> Points | Failures:
    fields["violations"] = [(text, replay) for text, replay in fields["violations"]]
    if "ended" in fields:
        return Failures(**fields | {"ended": {kind: Counter(counts) for kind, counts in fields["ended"].items()}})
    return Points(**fields | {"refused": Counter(fields["refused"])})
