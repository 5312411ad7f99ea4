"""Reads of one reactor iteration travel together. Each gets its own answer, however many are answered at once."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock

from twisted_kv.client.calls.range_reader import BATCH_RANGES_MAX, BATCH_SIZE_MAX, RangeBatcher
from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.state_machine.commands import SCANS, OtherRange, RangePage, ReadRange, WrongGroup


class FakeLeader:
    """Answers each range with a key that is its beginning, up to ``ranges_max`` ranges at once; 0: it does not know
    requests with several."""

    def __init__(self, ranges_max: int = 1000, fail: Callable[[ReadRange], Exception | None] = lambda _: None) -> None:
        self.ranges_max = ranges_max
        self.fail = fail
        self.asked: list[ReadRange] = []
        self.deadlines: list[float] = []

    async def call(self, verb: str, body: bytes, deadline: float, is_write: bool, **_: float) -> tuple[Any, bool]:
        query = SCANS.decode(body)
        assert isinstance(query, ReadRange)
        self.asked.append(query)
        self.deadlines.append(deadline)
        if (error := self.fail(query)) is not None:
            raise error
        pages = [RangePage((each.start,), (), 1, None) for each in (query, *query.others)]
        others = tuple(pages[1 : self.ranges_max]) if self.ranges_max else None
        return msgspec.structs.replace(pages[0], others=others), False

    @property
    def sizes(self) -> list[int]:
        return [1 + len(query.others) for query in self.asked]


def read_all(leader: Any, queries: list[ReadRange], until: float = 2.0) -> list[Deferred[RangePage | None]]:
    clock = Clock()
    batcher = RangeBatcher(clock)
    pages = [batcher.read(leader, query, until) for query in queries]
    assert not leader.asked
    clock.advance(0)
    assert not clock.getDelayedCalls()
    return pages


def query(start: str, shards: tuple[int, ...] = (1, 2)) -> ReadRange:
    return ReadRange(shards, start, None, False, 10, 100, "keys", "user:ann", "cluster")


def starts(pages: list[Deferred[RangePage | None]]) -> list[str]:
    results: list[Any] = []
    for page in pages:
        page.addCallback(lambda found: results.append(found.keys[0]))
    return results


def test_reads_of_one_turn_are_one_request() -> None:
    """The shards are repeated only if they differ."""
    leader = FakeLeader()
    assert starts(read_all(leader, [query("a"), query("b"), query("c", (3,))])) == ["a", "b", "c"]
    (sent,) = leader.asked
    assert (sent.start, sent.caller, sent.shards) == ("a", "user:ann", (1, 2))
    assert sent.others == (OtherRange("b", None, False, 10, "keys"), OtherRange("c", None, False, 10, "keys", (3,)))


@pytest.mark.parametrize(
    ("ranges_max", "sizes"), [(3, [7, 4, 1]), (1, [7, 6, 5, 4, 3, 2, 1]), (0, [7, 1, 1, 1, 1, 1, 1])]
)
def test_ranges_without_an_answer_are_sent_again(ranges_max: int, sizes: list[int]) -> None:
    """One by one if the server does not know requests with several."""
    leader = FakeLeader(ranges_max)
    names = [*"abcdefg"]
    assert starts(read_all(leader, [query(name) for name in names])) == names
    assert leader.sizes == sizes


def test_a_request_has_a_limited_size() -> None:
    leader = FakeLeader()
    read_all(leader, [query("a")] * (BATCH_RANGES_MAX + 1))
    assert leader.sizes == [BATCH_RANGES_MAX, 1]
    leader = FakeLeader()
    read_all(leader, [query("a" * (BATCH_SIZE_MAX // 2))] * 3)
    assert leader.sizes == [2, 1]
    leader = FakeLeader()
    shards = [tuple(range(number, BATCH_SIZE_MAX // 2 + number - 1)) for number in range(4)]
    read_all(leader, [query("a", some) for some in shards])
    assert leader.sizes == [2, 2]


def test_a_refused_range_does_not_affect_the_others() -> None:
    def fail(sent: ReadRange) -> Exception | None:
        return BadRequest("no") if "b" in {sent.start, *(other.start for other in sent.others)} else None

    first, second, third = read_all(FakeLeader(fail=fail), [query("a"), query("b"), query("c")])
    assert starts([first, third]) == ["a", "c"]
    second.addErrback(lambda failure: failure.trap(BadRequest))


@pytest.mark.parametrize("error", [Unavailable("down"), ZeroDivisionError()])
def test_without_an_answer_all_fail(error: Exception) -> None:
    """Also with an unexpected error: otherwise they would wait for ever."""
    leader = FakeLeader(fail=lambda _: error)
    failed: list[Any] = []
    for page in read_all(leader, [query("a"), query("b")]):
        page.addErrback(lambda failure: failed.append(failure.value))
    assert failed == [error, error] and leader.sizes == [2]


def test_another_answer_is_none() -> None:
    class FormerOwner(FakeLeader):
        async def call(self, *arguments: Any, **more: Any) -> tuple[Any, bool]:
            return WrongGroup(2, 2), False

    results: list[Any] = []
    for page in read_all(FormerOwner(), [query("a"), query("b")]):
        page.addCallback(results.append)
    assert results == [None, None]


def test_a_cancelled_read_is_not_sent() -> None:
    clock, leader = Clock(), FakeLeader()
    batcher = RangeBatcher(clock)
    pages = [batcher.read(leader, query(name), 2.0) for name in "ab"]  # type: ignore[arg-type]
    pages[0].cancel()
    pages[0].addErrback(lambda failure: failure.trap(CancelledError))
    clock.advance(0)
    assert [sent.start for sent in leader.asked] == ["b"] and leader.sizes == [1]


def test_a_short_timeout_does_not_affect_the_others() -> None:
    clock, leader = Clock(), FakeLeader()
    batcher = RangeBatcher(clock)
    for until in (2.0, 2.0, 0.5):
        batcher.read(leader, query("a"), until)  # type: ignore[arg-type]
    clock.advance(0)
    assert leader.deadlines == [2.0, 0.5]
