"""The reference model's record of a shard's changes."""

from twisted_kv.simulation.checkers.model_history import ModelHistory


def test_repeated_restrictions_do_not_multiply_the_recorded_ranges():
    history, ranges = ModelHistory(), [("a", "b"), ("c", "d"), ("e", None)]
    history.kept_since = 0
    for _ in range(8):
        history.restrict(ranges)
    assert len(history.recorded) <= len(ranges) ** 2
    assert history.must_have(1, ranges) and not history.must_have(1, [("b", "c")])
