import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def log_tails() -> Iterator[None]:
    """Print the end of each log, which pytest shows if the test has failed."""
    yield
    subprocess.run(["tail", "-vn", "30", *Path("/run").glob("*.log")], stdin=subprocess.DEVNULL, check=True)
