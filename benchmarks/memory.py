"""``python benchmarks/memory.py``: how memory and disk space follow the data (docs/benchmarks.md)."""

import sys
from pathlib import Path

# Instead of this directory, so that its modules can be imported only as benchmarks.NAME.
sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.command_line import main  # noqa: E402
from benchmarks.memory_benchmark import command  # noqa: E402

if __name__ == "__main__":
    main(command)
