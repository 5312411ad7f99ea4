import pytest

from twisted_kv.operations.cluster_status.number_ranges import format_ranges


@pytest.mark.parametrize(
    ("numbers", "text"),
    [([], ""), ([3], "3"), ([3, 4], "3-4"), ([0, 2, 4], "0,2,4"), ([0, 1, 2, 5, 7, 8], "0-2,5,7-8")],
)
def test_ascending_numbers_as_ranges(numbers: list[int], text: str) -> None:
    assert format_ranges(numbers) == text
