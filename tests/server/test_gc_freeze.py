"""Objects from the start are excluded from garbage collection, later ones are not."""

import gc

import pytest

from twisted_kv.server_process.garbage import freeze_gc


@pytest.mark.slow
def test_present_objects_are_not_visited_again() -> None:
    """Counted instead of timed."""
    try:
        freeze_gc()
        assert gc.get_freeze_count() > len(gc.get_objects())
        kept = [[] for _ in range(10)]
        assert all(gc.is_tracked(each) for each in kept)
        assert gc.get_objects()
    finally:
        gc.unfreeze()
