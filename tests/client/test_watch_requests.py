"""All watches of a Clerk share their requests, and each gets every change of its keys once and in order."""

from collections.abc import Iterable
from random import Random
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.client.coordination import watch_requests
from twisted_kv.client.coordination.watch_requests import Positions, Waiting, WatchAnswer, WatchRequests
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.errors import Closed, Unavailable
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    WATCHES,
    ChangesPage,
    KeyRange,
    ReadChanges,
    ShardChange,
    ShardPosition,
)
from twisted_kv.state_machine.key_ranges import range_of

PAGE_CHANGES_MAX = 3


class Group:
    """A Clerk, and the leader of a group with some shards. It answers when the test says so."""

    caller = cluster = ""

    def __init__(self, *shards: int) -> None:
        self.clock = Clock()
        self.requests = WatchRequests(self, self.clock)
        self.revisions = dict.fromkeys(shards, 0)
        self.changes: list[ShardChange] = []
        self.beginning = 0
        self.held: dict[Deferred[Any], ReadChanges] = {}

    def wait_for_route(self, seconds: float) -> Deferred[bool]:
        return succeed(True)

    def attempt(self, verb: str, body: bytes, seconds_max: float) -> Deferred[Any]:
        answer: Deferred[Any] = Deferred(lambda _: self.held.pop(answer))
        self.held[answer] = WATCHES.decode(body)
        return answer

    def leader_of(self, shard: int) -> Any:
        return self

    async def count_shards(self, deadline: float) -> int:
        return len(self.revisions)

    async def find_again(self, shards: Iterable[int], deadline: float) -> None:
        raise Unavailable("no group")

    def change(self, shard: int, *keys: str) -> None:
        self.revisions[shard] += 1
        self.changes += [ShardChange(shard, self.revisions[shard], key, None, None) for key in sorted(keys)]

    def answer(self, is_over: bool = False) -> None:
        """Answer the requests that a server would answer now: all, if their time is over."""
        for waiting, query in [*self.held.items()]:
            page = self.page(query)
            if page.changes or page.lost or is_over or query.positions[0].revision == FROM_NOW_ON:
                del self.held[waiting]
                waiting.callback(page)
        self.clock.advance(0)

    def page(self, query: ReadChanges) -> ChangesPage:
        changes: list[ShardChange] = []
        positions: list[ShardPosition] = []
        lost = [at.shard for at in query.positions if FROM_NOW_ON < at.revision <= self.beginning]
        for shard, revision, key in [(at.shard, at.revision, at.key) for at in query.positions if at.shard not in lost]:
            reached = ShardPosition(shard, self.revisions[shard] + 1)
            for change in self.changes if revision != FROM_NOW_ON else ():
                is_new = change.shard == shard and (change.revision, change.key) > (revision, key)
                if is_new and range_of(query.ranges or ((query.start, query.end),), change.key):
                    if len(changes) == PAGE_CHANGES_MAX:
                        last = changes[-1]
                        reached = ShardPosition(
                            shard, *((last.revision, last.key) if last.shard == shard else (revision, key))
                        )
                        break
                    changes.append(change)
            positions.append(reached)
        return ChangesPage(tuple(changes), tuple(positions), tuple(lost))


class Watching:
    """A watch of some keys, and what it has received."""

    def __init__(self, group: Group, start: str, end: str, *positions: ShardPosition) -> None:
        self.group = group
        self.bounds: KeyRange = start, end
        self.positions: Positions = {position.shard: position for position in positions}
        self.begun = {position.shard: position.revision for position in positions}
        self.received: list[tuple[int, int, str]] = []
        self.lost: list[int] = []
        self.failure: Failure | None = None
        self.goes_on = True
        self.waiting: Waiting | None = None
        self.wait()

    def wait(self) -> None:
        self.waiting = self.group.requests.wait(self.positions, self.bounds, self.receive)

    def receive(self, answer: WatchAnswer | Failure) -> bool:
        if isinstance(answer, Failure):
            self.failure = answer
            return False
        self.received += [(change.shard, change.revision, change.key) for change in answer.changes]
        self.lost += answer.lost
        self.positions = {**self.positions, **answer.positions}
        for shard in answer.lost:
            # It reads the present state.
            self.begun[shard] = self.group.revisions[shard] + 1
            self.positions = {**self.positions, shard: ShardPosition(shard, self.begun[shard])}
            self.received = [each for each in self.received if each[0] != shard]
        if not self.goes_on or answer.lost:
            self.waiting = None
            return False
        return True


def ranges(group: Group) -> list[tuple[KeyRange, ...]]:
    return [query.ranges or ((query.start, query.end),) for query in group.held.values()]


def test_watches_share_a_request_and_its_answer() -> None:
    group = Group(1)
    first, second, third = (Watching(group, key, f"{key}0", ShardPosition(1, 1)) for key in ("a", "a", "c"))
    assert ranges(group) == []
    group.clock.advance(0)
    assert ranges(group) == [(("a", "a0"), ("c", "c0"))]
    group.change(1, "a", "b")
    group.answer()
    assert first.received == second.received == [(1, 1, "a")] and third.received == []
    assert [query.positions for query in group.held.values()] == [(ShardPosition(1, 2),)], "all continue together"


def test_a_watch_joins_a_request_that_covers_its_keys() -> None:
    group = Group(1)
    early = Watching(group, "a", "z", ShardPosition(1, 1))
    group.clock.advance(0)
    group.change(1, "k")
    late = Watching(group, "k", "l", ShardPosition(1, 2))
    group.clock.advance(0)
    assert len(group.held) == 1
    group.answer()
    assert early.received == [(1, 1, "k")] and late.received == [], "this change was before the watch"


def test_requests_that_end_together_become_one() -> None:
    group = Group(1)
    for key in "abc":
        Watching(group, key, f"{key}0", ShardPosition(1, 1))
        group.clock.advance(0)
        group.clock.advance(5.0)
    assert len(group.held) == 3
    assert {round(query.seconds) for query in group.held.values()} == {60, 55, 50}
    group.clock.advance(WATCH_POLL_SECONDS - 15.0)
    for answer, query in [*group.held.items()]:
        del group.held[answer]
        answer.callback(group.page(query))
        group.clock.advance(0.001)
    group.clock.advance(watch_requests.JOINING_SECONDS)
    assert ranges(group) == [(("a", "a0"), ("b", "b0"), ("c", "c0"))]


def test_who_is_far_behind_delays_nobody() -> None:
    group = Group(1)
    for _ in range(last := watch_requests.REVISIONS_APART_MAX + 15):
        group.change(1, "k")
    group.beginning = 8
    behind, present = (
        Watching(group, "a", "z", ShardPosition(1, 5)),
        Watching(group, "a", "z", ShardPosition(1, last + 1)),
    )
    group.clock.advance(0)
    assert len(group.held) == 2
    group.answer()
    assert (behind.lost, present.lost) == ([1], [])


def test_only_those_whose_changes_are_lost_get_to_know_it() -> None:
    group = Group(1, 2)
    for _ in range(3):
        group.change(1, "k")
    group.beginning = 2
    begun = ShardPosition(2, 3)
    behind = Watching(group, "a", "z", ShardPosition(1, 2), begun)
    present = Watching(group, "a", "z", ShardPosition(1, 4), begun)
    group.clock.advance(0)
    group.answer()
    group.answer()  # the request is first repeated for each position
    assert (behind.lost, present.lost, behind.waiting) == ([1], [], None)
    group.change(1, "k")
    group.answer()
    assert present.received == [(1, 4, "k")], "the other one waits for further changes"


def test_a_new_watch_does_not_use_an_older_request_for_the_present_positions() -> None:
    """It would return changes that were made before it began."""
    group = Group(1)
    start = ShardPosition(1, FROM_NOW_ON)
    first, second = Watching(group, "a", "b", start), Watching(group, "c", "d", start)
    first.goes_on = second.goes_on = False
    group.clock.advance(0)
    assert len(group.held) == 1
    Watching(group, "a", "b", start)
    group.clock.advance(0)
    assert len(group.held) == 2
    group.answer()
    assert first.positions == second.positions == {1: ShardPosition(1, 1)}


def test_a_watch_that_begins_while_others_get_an_answer_waits_for_its_own() -> None:
    """The answer lacks the changes that only the new watch does not know."""
    group = Group(1)
    group.change(1, "b")
    begun: list[Watching] = []

    class Beginning(Watching):
        def receive(self, answer: WatchAnswer | Failure) -> bool:
            begun.append(Watching(group, "b", "c", ShardPosition(1, 1)))
            self.goes_on = False
            return super().receive(answer)

    Beginning(group, "a", "b", ShardPosition(1, 2))
    known = Watching(group, "b", "c", ShardPosition(1, 2))
    group.clock.advance(0)
    group.change(1, "a", "b")
    group.answer()
    group.answer()
    assert known.received == [(1, 2, "b")]
    assert [watch.received for watch in begun] == [[(1, 1, "b"), (1, 2, "b")]]


def test_very_many_ranges_are_not_sent() -> None:
    group = Group(1)
    zeros = "0" * (watch_requests.RANGES_CHARACTERS_MAX // 2)
    first, second = (Watching(group, key, key + zeros, ShardPosition(1, 1)) for key in "ac")
    group.clock.advance(0)
    assert ranges(group) == [(("a", "c" + zeros),)]
    group.change(1, "b")
    group.change(1, "c")
    group.answer()
    assert (first.received, second.received) == ([], [(1, 2, "c")])


def test_nothing_is_left_when_the_clerk_is_closed() -> None:
    group = Group(1)
    sent = Watching(group, "a", "b", ShardPosition(1, 1))
    group.clock.advance(0)
    unsent = Watching(group, "c", "d", ShardPosition(1, 1))
    group.requests.close()
    assert not group.held and not group.clock.getDelayedCalls()
    assert all(watch.failure is not None and watch.failure.check(Closed) for watch in (sent, unsent))


def test_the_last_watch_that_leaves_ends_the_request() -> None:
    group = Group(1)
    watches = [Watching(group, key, f"{key}0", ShardPosition(1, 1)) for key in "ab"]
    group.clock.advance(0)
    for watch in watches:
        assert group.held and watch.waiting is not None
        watch.waiting.cancel()
    assert not group.held and not group.clock.getDelayedCalls()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_every_watch_gets_each_change_once_and_in_order(seed: int) -> None:
    random = Random(seed)
    group = Group(1, 2)
    watches: list[Watching] = []
    for _ in range(120):
        match random.randrange(7):
            case 0:
                start = random.choice("abcde")
                positions = [
                    ShardPosition(shard, max(group.beginning, revision - random.randrange(3)) + 1)
                    for shard, revision in group.revisions.items()
                ]
                watches.append(Watching(group, start, chr(ord(start) + random.randrange(1, 4)), *positions))
            case 1 | 2:
                group.change(random.choice((1, 2)), *random.sample("abcdefg", random.randrange(1, 4)))
            case 3 if watches:
                watch = random.choice(watches)
                watch.goes_on = not watch.goes_on
                if watch.goes_on and watch.waiting is None:
                    watch.wait()
            case 4:
                group.clock.advance(random.choice((0.0, 0.1, 30.0)))
            case 5 if seed % 2:
                group.beginning = max(group.beginning, min(group.revisions.values()) - random.randrange(4))
            case _:
                group.answer(is_over=random.random() < 0.1)
    for _ in range(2):  # some changes may be lost first
        for watch in watches:
            watch.goes_on = True
            if watch.waiting is None:
                watch.wait()
        group.clock.advance(watch_requests.JOINING_SECONDS)
        while any(page.changes or page.lost for page in map(group.page, group.held.values())):
            group.answer()
            group.clock.advance(watch_requests.JOINING_SECONDS)
    for watch in watches:
        start, end = watch.bounds
        for shard, begun in watch.begun.items():
            expected = [
                (shard, change.revision, change.key)
                for change in group.changes
                if change.shard == shard and change.revision >= begun and start <= change.key < (end or "")
            ]
            assert [each for each in watch.received if each[0] == shard] == expected


def test_a_change_makes_a_clerk_repeat_only_some_of_many_ranges() -> None:
    group, limit = Group(1), watch_requests.RANGES_MIN
    for number in range(3 * limit):
        Watching(group, f"{number:04}", f"{number:04}0", ShardPosition(1, 1))
    group.clock.advance(0)
    for is_over in (False, True):
        held = {*group.held}
        group.change(1, "0000")
        group.answer(is_over)
        group.clock.advance(watch_requests.JOINING_SECONDS)
        assert [len(query.ranges) for query in group.held.values()] == [limit] * 3
        assert len(group.held.keys() - held) == (3 if is_over else 1)
