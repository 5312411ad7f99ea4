"""The garbage collector of a process that runs a server."""

import gc
import itertools
import weakref

import pytest
from twisted.internet.task import Clock

from twisted_kv.server_process import garbage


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
    garbage.manage_memory(clock)
    clock.advance(garbage.COLLECT_SECONDS)
    connection.itself, closed = connection, weakref.ref(connection)
    gc.collect(1)  # it is old now
    del connection
    for _ in range(minutes):
        assert closed() is not None
        clock.advance(garbage.COLLECT_SECONDS)
    assert closed() is None
