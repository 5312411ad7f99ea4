"""The memory limit of the process that runs scripts."""

import subprocess
import sys

import pytest

from twisted_kv.listeners.redis import script_process

PROGRAM = """
import mmap, runpy, sys
reserved = mmap.mmap(-1, 2 << 30, mmap.MAP_PRIVATE, 0)
program = runpy.run_path(sys.argv[1])
program["limit_growth"](64 << 20)
print(len(bytes(32 << 20)) >> 20)
bytes(128 << 20)
"""


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
def test_the_limit_excludes_what_the_interpreter_has_reserved() -> None:
    """The allocator of a free-threaded Python reserves more than scripts may use."""
    ended = subprocess.run([sys.executable, "-c", PROGRAM, script_process.__file__], capture_output=True, text=True)
    assert ended.stdout == "32\n" and ended.stderr.endswith("MemoryError\n"), ended.stderr
