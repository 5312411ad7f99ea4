"""Numbers for values, and the exchanges of names that are tried."""

from twisted_kv.simulation.cores.model_checker.freeze import rename
from twisted_kv.simulation.cores.model_checker.symmetry import Renamings, ValueNumbers


def make_renamings() -> Renamings:
    return Renamings(3, frozenset({"node"}), lambda value: value)


def test_equal_values_have_the_same_number() -> None:
    numbers = ValueNumbers()
    assert [numbers["a"], numbers["b"], numbers["a"]] == [0, 1, 0]
    assert numbers.by_number == ["a", "b"]


def test_only_exchanges_that_sort_the_shapes_are_tried() -> None:
    [only] = make_renamings().candidates((5, 3, 4), 0)
    assert only.places == (2, 0, 1) and not only.is_identity
    [none] = make_renamings().candidates((3, 4, 5), 1)
    assert none.is_identity
    assert len(make_renamings().candidates((3, 3, 5), 0)) == 2
    assert len(make_renamings().candidates((3, 3, 3), 2)) == 6 * 2
    assert len(list(make_renamings().all())) == 6


def test_results_are_remembered_and_normalized() -> None:
    normalized = []
    renamings = Renamings(3, frozenset(), lambda value: normalized.append(value) or value)
    numbers = ValueNumbers()
    number = numbers[b"1"]
    renaming = next(it for it in renamings.candidates((0, 1, 2), 2) if not it.is_identity)
    assert numbers.by_number[renaming.number_of(numbers, number)] == b"2" == rename(b"1", {}, {b"1": b"2"}, frozenset())
    assert renaming.number_of(numbers, number) == numbers[b"2"]
    assert normalized == [b"2"]
