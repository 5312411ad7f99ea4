"""``python benchmarks/celery_tasks.py``: Celery on Redis and on ``--redis`` (docs/benchmarks.md)."""

import sys
from pathlib import Path

# Instead of this directory, so that its modules can be imported only as benchmarks.NAME.
sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.celery_tasks_benchmark import command  # noqa: E402
from benchmarks.command_line import main  # noqa: E402

if __name__ == "__main__":
    main(command)
