"""The regular collection of garbage also returns the gaps in the heap."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import mmap
from pathlib import Path
from twisted_kv.server_process.garbage import collect_if_quick

def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

buffers = [b"x" * (100_000 + number) for number in range(400)]
del buffers[::2]
before = resident_bytes()
collect_if_quick()
print(before - resident_bytes())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc" or sys.platform != "linux", reason="it needs Linux and glibc")
def test_freed_buffers_between_living_ones_leave_the_resident_memory():
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM], timeout=120)) > 10_000_000
