"""Each shard is covered by one answer, whatever groups say that they do not serve some."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.client.calls.key_scans import PageRequest
from twisted_kv.client.calls.range_reader import RangeReader
from twisted_kv.errors import NoSuchShard, NotAuthorized, Unavailable
from twisted_kv.state_machine.commands import SCANS, RangePage, ReadRange, Scan, Scanned, WrongGroup

REQUEST = PageRequest(("", None), False, 100, "keys")
Answer = Callable[[Any], Any]


class FakeLeader:
    """Answers with a function of the request, or raises what it returns."""

    def __init__(self, answer: Answer) -> None:
        self.answer = answer
        self.asked: list[Any] = []
        self.deadlines: list[float] = []

    async def call(self, verb: str, body: bytes, deadline: float, is_write: bool, **_: float) -> tuple[Any, bool]:
        query = SCANS.decode(body)
        self.asked.append(query)
        self.deadlines.append(deadline)
        answer = self.answer(query)
        if isinstance(answer, Exception):
            raise answer
        return answer, False


class FakeRoutes:
    """Four shards; ``leaders``: shard → leader, replaced by the next ones after each search."""

    caller, cluster = "user:ann", "cluster"

    def __init__(self, clock: Clock, *leaders: dict[int, FakeLeader]) -> None:
        self.clock = clock
        self.leaders = [*leaders]
        self.searched: list[set[int]] = []

    def leader_of(self, shard: int) -> Any:
        return self.leaders[0].get(shard)

    def leaders_of(self, shards: Iterable[int]) -> Any:
        found: dict[FakeLeader, tuple[int, ...]] = {}
        for shard in sorted(shards):
            if (leader := self.leader_of(shard)) is not None:
                found[leader] = (*found.get(leader, ()), shard)
        return found

    async def count_shards(self, deadline: float) -> int:
        return 4

    async def find_again(self, shards: Iterable[int], deadline: float, retries: int) -> None:
        self.searched.append(set(shards))
        self.clock.advance(1.0)
        if len(self.leaders) > 1:
            del self.leaders[0]


def result(call: Any, clock: Clock) -> Any:
    """Return the result of a coroutine that ends at once, or raise its error."""
    results: list[Any] = []
    ensureDeferred(call).addBoth(results.append)
    while not results and clock.getDelayedCalls():
        clock.advance(0)
    assert len(results) == 1
    if hasattr(results[0], "raiseException"):
        results[0].raiseException()
    return results[0]


def serving(*shards: int) -> FakeLeader:
    """A group that serves these shards; each has the key "k" and its number, and counts as one key."""

    def answer(query: ReadRange) -> RangePage:
        served = [shard for shard in query.shards if shard in shards]
        missing = tuple(shard for shard in query.shards if shard not in shards)
        return RangePage(tuple(f"k{shard}" for shard in served), (), len(served), None, missing)

    return FakeLeader(answer)


def test_shards_that_have_moved_are_read_from_their_new_group() -> None:
    one, other = serving(0, 1), serving(2, 3)
    routes = FakeRoutes(Clock(), dict.fromkeys(range(3), one), {2: other, 3: other})
    reader = RangeReader(routes, routes.clock)
    assert result(reader.page(REQUEST, 10.0), routes.clock).keys == ("k0", "k1", "k2", "k3")
    assert routes.searched == [{2, 3}]
    assert [query.shards for query in one.asked + other.asked] == [(0, 1, 2), (2, 3)]
    assert one.asked[0].caller == "user:ann"


def test_a_count_begins_again_without_a_shard_that_is_missing() -> None:
    """What the first answer counted of it is not known separately."""
    one, other = serving(0, 1), serving(2, 3)
    routes = FakeRoutes(Clock(), {0: one, 1: one, 2: one, 3: other}, dict.fromkeys(range(4), other))
    assert result(RangeReader(routes, routes.clock).count(REQUEST, 10.0), routes.clock) == 4
    assert [query.shards for query in one.asked] == [(0, 1, 2), (0, 1)]


def test_a_count_follows_the_pages() -> None:
    """A server that has to check rights key by key counts in several steps."""
    pages = [RangePage((), (), 5, ("m", None)), RangePage((), (), 2, None)]
    leader = FakeLeader(lambda query: pages.pop(0))
    routes = FakeRoutes(Clock(), dict.fromkeys(range(4), leader))
    assert result(RangeReader(routes, routes.clock).count(REQUEST, 10.0), routes.clock) == 7
    assert [(query.start, query.what) for query in leader.asked] == [("", "count"), ("m", "count")]


def test_each_page_of_a_count_may_use_all_remaining_time() -> None:
    """To check millions of keys takes long."""

    def answer(query: ReadRange) -> RangePage:
        clock.advance(1.5)
        return RangePage((), (), 1, None if len(leader.asked) == 4 else (f"{len(leader.asked)}", None))

    clock, leader = Clock(), FakeLeader(answer)
    routes = FakeRoutes(clock, dict.fromkeys(range(4), leader))
    assert result(RangeReader(routes, clock).count(REQUEST, 5.0), clock) == 4
    assert leader.deadlines == [5.0] * 4


def test_without_an_owner_it_fails_at_the_deadline() -> None:
    """The error has the reason, if a group was asked."""
    no_leaders: dict[int, FakeLeader] = {}
    down = dict.fromkeys(range(4), FakeLeader(lambda query: Unavailable("down")))
    for leaders, text in ((no_leaders, "no group served shard 0$"), (down, "no group served shard 0: down$")):
        routes = FakeRoutes(Clock(), leaders)
        with pytest.raises(Unavailable, match=text):
            result(RangeReader(routes, routes.clock).page(REQUEST, 3.0), routes.clock)
        assert len(routes.searched) == 3


def test_another_error_ends_the_call() -> None:
    routes = FakeRoutes(Clock(), {0: serving(0), 1: FakeLeader(lambda query: NotAuthorized("no"))})
    with pytest.raises(NotAuthorized):
        result(RangeReader(routes, routes.clock).page(REQUEST, 3.0), routes.clock)


def test_one_shard_is_scanned_where_it_is() -> None:
    gone, there = FakeLeader(lambda query: WrongGroup(2, 2)), FakeLeader(lambda query: Scanned(("k",), ("v",), True))
    routes = FakeRoutes(Clock(), {1: gone}, {1: there})
    reader = RangeReader(routes, routes.clock)
    assert result(reader.scan(Scan(1, None, 100), 10.0), routes.clock) == Scanned(("k",), ("v",), True)
    with pytest.raises(NoSuchShard, match="this cluster has the shards 0 to 3"):
        result(reader.scan(Scan(4, None, 100), 10.0), routes.clock)
