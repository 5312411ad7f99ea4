"""Every change of a key is returned once and in order, whatever happens to the servers."""

import gc
from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, gatherResults, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import BadRequest, Change, Closed, Delete, NotAuthorized, Put, WrongType
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watched_changes import encode_position
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.client.settings import CLIENT_SETTINGS
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import FROM_NOW_ON, WATCHES, ChangesPage, RangePage, ShardChange, ShardPosition
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing import SimulatedClerk
from twisted_kv.transport.protocol import ErrorAnswer

SHARDS = 8


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=5, groups=2, controllers=1, shards=SHARDS) as cluster:
        yield cluster


async def take(watch: KeyWatch, count: int) -> list[Change]:
    return [await watch.next() for _ in range(count)]


def facts(changes: list[Change]) -> list[tuple[Any, ...]]:
    return [(change.key, change.value, change.previous) for change in changes]


def test_changes_of_one_shard_come_in_order(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        watch = clerk.watch("{order}/")
        await watch.started
        await clerk.put("{order}/b", "1")
        await clerk.transact(then=[Put("{order}/c", "2"), Put("{order}/a", "2"), Delete("{order}/b")])
        await clerk.append("{order}/a", "3")
        await clerk.put("elsewhere", "x")
        changes = await take(watch, 5)
        assert facts(changes) == [
            ("{order}/b", "1", None),
            ("{order}/a", "2", None),
            ("{order}/b", None, "1"),
            ("{order}/c", "2", None),
            ("{order}/a", "23", "2"),
        ]
        first = changes[0].revision
        assert [change.revision for change in changes] == [first, *[first + 1] * 3, first + 2]
        assert not any(change.resync for change in changes)
        # Each position continues exactly there, also within a transaction.
        for number, change in enumerate(changes[:-1]):
            again = cluster.clerk().watch("{order}/", after=change.position)
            assert facts(await take(again, 4 - number)) == facts(changes[number + 1 :])
            again.close()
        assert await watch.page(0.5, 10) == []
        watch.close()
        with pytest.raises(Closed, match="closed"):
            await watch.next()

    cluster.run(work())


@pytest.mark.slow
def test_nothing_is_missed_while_leaders_die_and_the_shard_moves(cluster: InspectedCluster) -> None:
    writer, watcher, admin = cluster.clerk(), cluster.clerk(), cluster.controller_clerk()
    shard, count = shard_of("{moved}", SHARDS), 120
    seen: list[Change] = []

    async def write() -> None:
        for number in range(count):
            await writer.put("{moved}/n", str(number), timeout=60)
            await cluster.sleep(0.1)

    async def watch() -> None:
        watching = watcher.watch("{moved}/")
        await watching.started
        writing = cluster.start(write())
        while len(seen) < count:
            seen.append(await watching.next())
            if len(seen) == count // 2:
                # Another client continues.
                watching.close()
                watching = cluster.clerk().watch("{moved}/", after=seen[-1].position)
        watching.close()
        await writing

    done = cluster.start(watch())
    cluster.pass_time(2)
    owner = cluster.run(admin.query()).shards[shard]
    for gid in (owner, 201 - owner, owner):
        killed = cluster.leader(gid)
        assert killed is not None
        cluster.kill(killed)
        cluster.pass_time(1)
        cluster.run(admin.move(shard, 201 - gid, timeout=60))
        cluster.pass_time(1)
        cluster.restart(killed)
        cluster.pass_time(1)
    cluster.run(done)
    assert [change.value for change in seen] == [str(number) for number in range(count)]
    assert not any(change.resync for change in seen)


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_member_that_leads_again_keeps_the_history(consensus: str) -> None:
    """It got its last watch long ago, but another leader has got one since then."""
    kept_seconds = 40
    knobs = knobs_with(history_seconds=kept_seconds)

    def watch_a_change() -> Change:
        watch = clerk.watch("k")
        cluster.run(watch.started)
        cluster.pass_time(1)
        cluster.run(clerk.put("k", "seen"))
        change = cluster.run(watch.next())
        watch.close()
        return change

    def change_leader() -> None:
        leader = cluster.leader(100)
        cluster.partition([leader], [name for name in cluster.groups[100] if name != leader])
        cluster.pass_time(3)
        cluster.heal()
        cluster.pass_time(1)

    with InspectedCluster(groups=1, controllers=1, shards=1, consensus=consensus, knobs=knobs) as cluster:
        clerk = cluster.clerk()
        watch_a_change()
        first = cluster.leader(100)
        change_leader()
        assert cluster.leader(100) != first
        cluster.pass_time(kept_seconds)
        for _ in range(20):
            position = watch_a_change().position
            cluster.run(clerk.put("k", "not yet seen"))
            change_leader()
            if cluster.leader(100) == first:
                break
        assert cluster.leader(100) == first
        watch = clerk.watch("k", after=position)
        assert facts([cluster.run(watch.next())]) == [("k", "not yet seen", "seen")]
        watch.close()


def test_a_leader_that_hangs_delays_changes_for_seconds_only() -> None:
    """It would hold the request of the watch for a minute. The watch is the only call of its client."""

    async def work(cluster: InspectedCluster) -> None:
        watch = cluster.clerk().watch("{hung}/")
        await watch.started
        waiting = watch.next()
        await cluster.sleep(1)
        leader = cluster.leader(100)
        assert leader is not None
        cluster.pause(leader)
        paused_at = cluster.now
        await cluster.clerk().put("{hung}/k", "v", timeout=20)
        assert (await waiting).value == "v"
        assert cluster.now - paused_at < 12
        watch.close()

    with InspectedCluster(groups=1, controllers=1, shards=2) as cluster:
        cluster.run(work(cluster))


@pytest.mark.slow
def test_who_was_away_for_too_long_gets_the_present_state(limit_history: Any) -> None:
    knobs = limit_history(2000)

    async def work(cluster: InspectedCluster) -> None:
        clerk = cluster.clerk()
        watch = clerk.watch("{late}/")
        await watch.started
        await clerk.put("{late}/gone", "x")
        first = await watch.next()
        await clerk.delete("{late}/gone")
        for number in range(40):
            await clerk.put(f"{{late}}/{number % 3}", str(number))
        late = cluster.clerk().watch("{late}/", after=first.position)
        marker, *present = await take(late, 4)
        assert (marker.key, marker.value, marker.resync, marker.position) == ("", None, True, "")
        assert facts(present) == [("{late}/0", "39", None), ("{late}/1", "37", None), ("{late}/2", "38", None)]
        assert all(change.resync for change in present)
        await clerk.put("{late}/0", "new")
        following = await late.next()
        assert (following.value, following.resync) == ("new", False)
        late.close()
        watch.close()

    with InspectedCluster(groups=1, controllers=1, shards=1, knobs=knobs) as cluster:
        cluster.run(work(cluster))


def test_a_watch_can_begin_with_the_present_state(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        for number in range(20):
            await clerk.put(f"present/{number:02}", str(number))
        watch = clerk.watch("present/", after="")
        changes = await take(watch, 21)
        assert [change.key for change in changes] == ["", *[f"present/{number:02}" for number in range(20)]]
        assert [change.key for change in changes if change.complete] == ["present/19"]
        await clerk.put("present/new", "x")
        assert (await watch.next()).key == "present/new"
        position = watch.position
        watch.close()
        await clerk.delete("present/new")
        continued = clerk.watch("present/", after=position)
        assert facts([await continued.next()]) == [("present/new", None, "x")]
        continued.close()
        narrow = clerk.watch("present/", start="present/05", end="present/07", after="")
        assert [change.key for change in await take(narrow, 3)] == ["", "present/05", "present/06"]
        narrow.close()
        empty = clerk.watch("absent/", after="")
        assert (await empty.next()).complete
        empty.close()

    cluster.run(work())


def test_cancelling_loses_nothing(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        watch = clerk.watch("{cancelled}/")
        await watch.started
        waiting: Deferred[Change] = watch.next()
        with pytest.raises(BadRequest, match="is waiting for a change already"):
            await watch.next()
        await cluster.sleep(1)
        waiting.cancel()
        with pytest.raises(CancelledError):
            await waiting
        await clerk.put("{cancelled}/k", "v")
        await cluster.sleep(1)
        assert (await watch.next()).value == "v"
        watch.close()

    cluster.run(work())


def test_a_change_can_be_given_back(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        watch = clerk.watch("{back}/")
        await watch.started
        for number in range(2):
            await clerk.put("{back}/k", str(number))
        before = watch.position
        first = await watch.next()
        watch.give_back([first])
        assert watch.position == before
        assert [change.value for change in await take(watch, 2)] == ["0", "1"]
        waiting = watch.next()
        watch.give_back([first])
        assert await waiting is first
        watch.close()

    cluster.run(work())


def test_invalid_arguments(cluster: InspectedCluster) -> None:
    clerk: SimulatedClerk = cluster.clerk()
    for after in ("x", "[]", '["c", 5]', "\ud800"):
        with pytest.raises(BadRequest, match="not the position of a change"):
            clerk.watch(after=after)
    with pytest.raises(WrongType):
        clerk.watch(after=5)  # type: ignore[arg-type]
    with pytest.raises(BadRequest, match="no key in this range"):
        clerk.watch("b", end="a")


def test_a_position_of_another_cluster_gives_the_present_state(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        await clerk.put("{other}/k", "v")
        watch = clerk.watch("{other}/", after=f'["0123", [[{shard_of("{other}", SHARDS)}, 1, ""]]]')
        assert [change.key for change in await take(watch, 2)] == ["", "{other}/k"]
        watch.close()

    cluster.run(work())


def test_a_closed_clerk_ends_its_watches(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        watch = clerk.watch()
        await watch.started
        waiting = watch.next()
        await clerk.close()
        with pytest.raises(Closed, match="closed"):
            await waiting

    cluster.run(work())


def test_many_first_watches_share_their_requests(cluster: InspectedCluster) -> None:
    """A program often begins with all of its watches. At first its Clerk does not know the groups."""
    clerk = cluster.clerk()
    requests: list[str] = []

    def call(endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        requests.append(verb)
        return original(endpoint, verb, body, timeout)

    original = clerk.router.network.call
    clerk.router.network.call = call  # type: ignore[method-assign]
    watches = [clerk.watch(f"many/{number}") for number in range(100)]
    cluster.run(gatherResults([watch.started for watch in watches]))
    assert len(requests) < 20
    for watch in watches:
        watch.close()


class ScriptedLeader:
    """Records the positions in each request, and answers when the test says so."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.asked: list[tuple[ShardPosition, ...]] = []
        self.waiting: Deferred[Any] = Deferred()

    def wait_for_route(self, seconds: float) -> Deferred[bool]:
        return succeed(True)

    def attempt(self, verb: str, body: bytes, seconds_max: float) -> Deferred[Any]:
        self.asked.append(WATCHES.decode(body).positions)
        self.waiting = Deferred()
        return self.waiting

    def answer(self, position: ShardPosition, *changes: ShardChange, lost: tuple[int, ...] = ()) -> None:
        self.give(ChangesPage(changes, () if lost else (position,), lost))

    def give(self, answer: Any) -> None:
        self.waiting.callback(answer)
        self.clock.advance(0)


class ScriptedRoutes:
    """Two shards in two groups."""

    settings = CLIENT_SETTINGS
    caller = cluster = ""
    is_closed = False

    def __init__(self) -> None:
        self.clock = Clock()
        self.leaders = ScriptedLeader(self.clock), ScriptedLeader(self.clock)
        self.pages: list[Deferred[RangePage]] = []
        self._watch_requests = WatchRequests(self, self.clock)

    def watch(self, after: str | None = None) -> KeyWatch:
        watch = KeyWatch(self._watch_requests, "", after=after)
        self.clock.advance(0)
        return watch

    async def count_shards(self, deadline: float) -> int:
        return 2

    def leader_of(self, shard: int) -> Any:
        return self.leaders[shard]

    async def find_again(self, shards: Any, deadline: float) -> None:
        raise AssertionError("every group answers")

    def read_page(self, request: Any, *, timeout: float = 10.0) -> Deferred[RangePage]:
        self.pages.append(Deferred())
        return self.pages[-1]


def test_nothing_is_returned_before_every_shard_has_a_position() -> None:
    """After lost changes, the change of one group would come before the present state, and be forgotten with it."""
    routes = ScriptedRoutes()
    first, second = routes.leaders
    watch = routes.watch()
    received: list[Change] = []
    watch.next().addCallback(received.append)
    first.answer(ShardPosition(0, 5))
    assert len(first.asked) == 1 and not watch.started.called
    second.answer(ShardPosition(1, 5))
    assert watch.started.called
    assert first.asked[1:] == [(ShardPosition(0, 5),)] and second.asked[1:] == [(ShardPosition(1, 5),)]
    second.answer(ShardPosition(1, 5), lost=(1,))
    first.answer(ShardPosition(0, 9))
    assert (first.asked[2:], second.asked[2:]) == (
        [(ShardPosition(0, FROM_NOW_ON),)],
        [(ShardPosition(1, FROM_NOW_ON),)],
    )
    assert not routes.pages
    second.answer(ShardPosition(1, 8))
    assert len(first.asked) == 3 and len(routes.pages) == 1
    routes.pages[0].callback(RangePage((), (), 0, None))
    routes.clock.advance(0)
    first.answer(ShardPosition(0, 9))
    second.answer(ShardPosition(1, 8))
    assert (first.asked[4:], second.asked[4:]) == ([(ShardPosition(0, 9),)], [(ShardPosition(1, 8),)])
    first.answer(ShardPosition(0, 9))
    assert received == []
    second.answer(ShardPosition(1, 8))
    assert [(change.key, change.resync, change.complete) for change in received] == [("", True, True)]
    watch.close()


def test_a_watch_can_be_closed_when_it_has_started() -> None:
    routes = ScriptedRoutes()
    watch = routes.watch(after="")
    watch.started.addCallback(lambda _: watch.close())
    for leader in routes.leaders:
        leader.answer(ShardPosition(routes.leaders.index(leader), 5))
    assert watch.is_closed and not routes.pages
    assert not routes._watch_requests._requests and not routes.clock.getDelayedCalls()


def test_a_loop_over_changes_ends_when_the_watch_is_closed() -> None:
    """Otherwise a program that stops would log an error."""

    async def follow() -> None:
        async for _ in watch:
            pass

    watch = ScriptedRoutes().watch()
    following = ensureDeferred(follow())
    watch.close()
    assert following.called and following.result is None


@pytest.mark.slow
@pytest.mark.parametrize("is_awaited", [False, True])
def test_a_watch_that_the_program_has_dropped_ends(is_awaited: bool) -> None:
    """Programs leave the loop as soon as they have got what they waited for. There may never be another change."""
    routes, received = ScriptedRoutes(), list[Change]()
    watch = routes.watch()
    if is_awaited:
        watch.next().addCallback(received.append)
    for number, leader in enumerate(routes.leaders):
        leader.answer(ShardPosition(number, 5))
    del watch
    gc.collect()
    routes.clock.advance(WATCH_POLL_SECONDS + 1)
    for number, leader in enumerate(routes.leaders):
        leader.answer(ShardPosition(number, 5))
    assert routes._watch_requests.is_waiting == is_awaited
    if is_awaited:
        routes.leaders[0].answer(ShardPosition(0, 6), ShardChange(0, 5, "k", None, None))
        assert [change.key for change in received] == ["k"]
        routes._watch_requests.close()


def test_a_refused_watch_says_so_to_everybody_who_waits_for_its_start() -> None:
    routes = ScriptedRoutes()
    watch = routes.watch()
    failures: list[Failure] = []
    canceling, canceled = watch.started, watch.started
    canceling.addErrback(lambda _: canceled.cancel())
    canceled.addErrback(failures.append)
    watch.started.addErrback(failures.append)
    routes.leaders[0].give(ErrorAnswer(1, "NotAuthorized", "no"))
    watch.started.addErrback(failures.append)
    assert [failure.type for failure in failures] == [CancelledError, NotAuthorized, NotAuthorized]
    watch.next().addErrback(failures.append)
    routes.clock.advance(0)
    for leader in routes.leaders:
        if not leader.waiting.called:
            leader.give(ErrorAnswer(1, "NotAuthorized", "no"))
    assert failures[-1].type is NotAuthorized and len(failures) == 4
    watch.close()


def test_the_position_is_known_after_the_last_present_key() -> None:
    """Another watch cannot know what this one has returned of the present state."""
    routes = ScriptedRoutes()
    first, second = routes.leaders
    one, two = (next(key for key in "abcdefgh" if shard_of(key, 2) == shard) for shard in range(2))
    watch = routes.watch(after="")
    received: list[Change] = []

    def read() -> None:
        watch.next().addCallback(received.append)
        routes.clock.advance(0)

    read()
    first.answer(ShardPosition(0, 5))
    second.answer(ShardPosition(1, 5))
    routes.pages[0].callback(RangePage((two,), ([two, "2", 6, 1, 2],), 1, None))
    read()
    first.answer(ShardPosition(0, 6))
    second.answer(ShardPosition(1, 7))
    old = Entry(two, "1", 5, 1, 1)
    second.answer(ShardPosition(1, 7), ShardChange(1, 5, two, old, None), ShardChange(1, 6, two, old, old))
    first.answer(ShardPosition(0, 6), ShardChange(0, 5, one, Entry(one, "1", 5, 5, 1), None))
    assert [change.position for change in received] == ["", ""] and watch.position == ""
    read()
    assert [(change.key, change.revision) for change in received] == [("", 0), (two, 6), (one, 5)]
    assert received[-1].position == watch.position == encode_position("", [ShardPosition(0, 6), ShardPosition(1, 7)])
    watch.close()


def test_the_present_state_is_not_newer_than_the_position_after_it() -> None:
    """A follower has sent the keys, and the leader, which sends the changes, has applied less. Then the change of a key
    that the program had got already came once more."""
    routes = ScriptedRoutes()
    first, second = routes.leaders
    key = next(key for key in "abcdefgh" if shard_of(key, 2) == 1)
    watch = routes.watch(after="")
    received: list[Change] = []
    watch.next().addCallback(received.append)
    routes.clock.advance(0)
    first.answer(ShardPosition(0, 5))
    second.answer(ShardPosition(1, 5))
    routes.pages[0].callback(RangePage((key,), ([key, "2", 5, 1, 2],), 1, None))
    watch.next().addCallback(received.append)
    routes.clock.advance(0)
    first.answer(ShardPosition(0, 5))
    first.answer(ShardPosition(0, 5))
    second.answer(ShardPosition(1, 6))
    second.answer(ShardPosition(1, 5))
    assert len(received) == 1, "the position would be before the change"
    second.answer(ShardPosition(1, 6), ShardChange(1, 5, key, Entry(key, "2", 5, 1, 2), Entry(key, "1", 4, 1, 1)))
    assert [(change.key, change.complete) for change in received] == [("", False), (key, True)]
    assert watch.position == encode_position("", [ShardPosition(0, 5), ShardPosition(1, 6)])
    watch.close()
