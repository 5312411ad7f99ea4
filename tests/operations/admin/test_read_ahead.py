"""``read_ahead`` overlaps reading with its consumer, within a bound."""

from itertools import count
from queue import SimpleQueue

import pytest

from twisted_kv.operations.admin.read_ahead import read_ahead


def test_it_reads_ahead_up_to_its_limit_and_closes_the_source_with_its_consumer():
    events = SimpleQueue()

    def source():
        try:
            for number in count():
                events.put(number)
                yield number
        finally:
            events.put("closed")

    items = read_ahead(source(), lambda _: 10, 30)
    assert next(items) == 0
    assert [events.get(timeout=120) for _ in range(4)] == [0, 1, 2, 3]
    items.close()
    assert events.get(timeout=120) == "closed"


def test_an_error_follows_the_items_before_it():
    def source():
        yield from "ab"
        raise OSError("unreadable")

    items = read_ahead(source(), len, 100)
    assert [next(items), next(items)] == ["a", "b"]
    with pytest.raises(OSError, match="unreadable"):
        next(items)
