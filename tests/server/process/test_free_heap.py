"""The regular collection of garbage also returns the gaps in the heap."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import mmap
import sys
from pathlib import Path
from twisted_kv.server.process.garbage import Collector

def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

buffers = [b"x" * (100_000 + number) for number in range(int(sys.argv[1]))]
del buffers[::2]
before = resident_bytes()
Collector().tick()
print(before - resident_bytes())
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc" or sys.platform != "linux", reason="it needs Linux and glibc"),
]


def returned_bytes(buffers):
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM, str(buffers)], timeout=120))


@pytest.mark.parametrize("buffers", [400, 1600], ids=["small server", "host with full caches"])
def test_freed_buffers_between_living_ones_leave_the_resident_memory(buffers):
    assert returned_bytes(buffers) > 10_000_000


def test_a_large_heap_is_not_searched_for_gaps():
    assert returned_bytes(3200) < 10_000_000
