import pytest

from twisted_kv.replica.stats import FSYNC_SECONDS, ITERATION_SECONDS, LONG_SECONDS, Histogram, Stats


@pytest.mark.parametrize("bounds", [FSYNC_SECONDS, ITERATION_SECONDS, LONG_SECONDS])
def test_bounds_ascend(bounds: tuple[float, ...]) -> None:
    assert list(bounds) == sorted(set(bounds))


@pytest.mark.parametrize("value", [0.0, 0.5, 1.0, 1.5, 2.0, 99.0])
def test_a_value_equal_to_a_bound_is_counted_in_its_bucket(value: float) -> None:
    """As in Prometheus, whose label is ``le``."""
    histogram = Histogram((1.0, 2.0))
    histogram.observe(value)
    assert list(histogram.cumulative()) == [value <= 1.0, value <= 2.0, 1]
    assert histogram.sum == value


def test_answers_are_counted_by_verb_and_type() -> None:
    counts = Stats()
    for verb, kind in (("get", int), ("get", int), ("put", int), ("get", str)):
        counts.count_answer(verb, kind)
    assert counts.answers == {("get", int): 2, ("put", int): 1, ("get", str): 1}
