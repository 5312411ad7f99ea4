"""``python benchmarks/backlog.py``: the cost of a job with few and with many waiting jobs (docs/benchmarks.md)."""

import sys
from pathlib import Path

# Instead of this directory, so that its modules can be imported only as benchmarks.NAME.
sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.backlog_benchmark import command  # noqa: E402
from benchmarks.command_line import main  # noqa: E402

if __name__ == "__main__":
    main(command)
