"""The garbage collector of a process that runs a server."""

import gc
import itertools
import platform
import subprocess
import sys
import weakref

import pytest
from twisted.internet.task import Clock

from twisted_kv.common.constants import MIB
from twisted_kv.server.process import garbage

HASHING_SERVER = """
from twisted.internet.task import Clock
from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.server.process.garbage import manage_memory
from twisted_kv.transport.scram import make_verifier

manage_memory(Clock())
before = ProcessMemory().private_bytes("self")
for _ in range(3):
    make_verifier("password", b"salt")
print(ProcessMemory().private_bytes("self") - before)
"""


@pytest.mark.slow
def test_present_objects_are_not_visited_again() -> None:
    """Counted instead of timed."""
    try:
        garbage.freeze_gc()
        assert gc.get_freeze_count() > len(gc.get_objects())
        kept = [[] for _ in range(10)]
        assert all(gc.is_tracked(each) for each in kept)
        assert gc.get_objects()
    finally:
        gc.unfreeze()


@pytest.mark.parametrize(("seconds", "minutes"), [(0.001, 1), (0.1, 9)])
def test_a_quiet_server_frees_old_cycles_less_often_if_that_takes_long(monkeypatch, request, seconds, minutes):
    times = itertools.count(step=seconds)
    monkeypatch.setattr(garbage, "thread_time", lambda: next(times))
    gc.disable()
    request.addfinalizer(gc.enable)
    clock, connection = Clock(), Clock()
    monkeypatch.setattr(garbage, "freeze_gc", lambda: None)
    monkeypatch.setattr(garbage, "use_one_arena", lambda: None)
    monkeypatch.setattr(garbage, "map_large_blocks", lambda: None)
    garbage.manage_memory(clock)
    clock.advance(garbage.COLLECT_SECONDS)
    connection.itself, closed = connection, weakref.ref(connection)
    gc.collect(1)  # it is old now
    del connection
    for _ in range(minutes):
        assert closed() is not None
        clock.advance(garbage.COLLECT_SECONDS)
    assert closed() is None


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators are left as they are")
def test_password_hashes_leave_no_memory_behind():
    assert int(subprocess.check_output([sys.executable, "-c", HASHING_SERVER])) < 8 * MIB
