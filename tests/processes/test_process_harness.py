"""The harness makes disks slow as servers measure them; otherwise tests would pass or fail by chance."""

import subprocess
import sys

import pytest

from tests.support.process_harness import SLOW_DISK, use_sitecustomize

MEASURE_DISK = """
import sys, time
from twisted_kv.storage.disk_executor import SLOW_FSYNC_SECONDS, fsync_seconds
sys.exit(not fsync_seconds(sys.argv[1], time.monotonic) > SLOW_FSYNC_SECONDS)
"""


@pytest.mark.slow
def test_a_process_with_the_slow_disk_code_measures_a_slow_disk(tmp_path, monkeypatch):
    """Fails if servers measure their disk with another call than the delayed one: they would write in the reactor
    thread."""
    use_sitecustomize(monkeypatch, tmp_path, SLOW_DISK)
    subprocess.run([sys.executable, "-c", MEASURE_DISK, str(tmp_path)], check=True)
