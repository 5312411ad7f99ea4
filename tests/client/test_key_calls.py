"""Entries, conditions, increments, updates, transactions and scans, with simulated servers in virtual time."""

from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, gatherResults
from twisted.internet.task import deferLater

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import (
    Append,
    BadRequest,
    Clerk,
    Conflict,
    Delete,
    Entry,
    Get,
    Increment,
    Is,
    KeyTooLong,
    Put,
    Transacted,
    ValueTooLarge,
    WrongType,
)
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing import SimulatedClerk

GIDS = (100, 101)


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=3, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


@pytest.fixture
def clerk(cluster: InspectedCluster) -> SimulatedClerk:
    return cluster.clerk()


def fails(cluster: InspectedCluster, call: Deferred[Any], error: type[Exception], text: str | None = None) -> Any:
    with pytest.raises(error, match=text) as caught:
        cluster.run(call)
    return caught.value


@pytest.mark.slow
def test_a_key_expires_unless_it_is_written_again(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    run = cluster.run
    for key in ("expires", "renewed", "stays"):
        assert run(clerk.put(key, "1", ttl=3)) is None
    run(clerk.transact(then=[Put("both", "x", ttl=3), Append("both", "y")]))
    assert run(clerk.entry("expires")).ttl == 3.0
    cluster.pass_time(2)
    assert 0 < run(clerk.entry("expires")).ttl <= 3.0
    run(clerk.append("expires", "2"))
    run(clerk.put("renewed", "2", ttl=100))
    run(clerk.put("stays", "2"))
    assert run(clerk.get("both")) == "xy"
    cluster.pass_time(3)
    assert [run(clerk.get(key, None)) for key in ("expires", "both", "renewed", "stays")] == [None, None, "2", "2"]
    assert run(clerk.put("expires", "3", if_revision=0, ttl=100)) is None
    assert 90 < run(clerk.entry("renewed")).ttl <= 100


def test_an_update_keeps_the_time_to_live(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    cluster.run(clerk.put("updated", "1", ttl=3))
    assert cluster.run(clerk.update("updated", lambda value: value + "2")) == "12"
    done = cluster.run(clerk.transact(then=[Put("updated", "3", keep_ttl=True), Get("updated")]))
    assert done.results[1].ttl <= 3
    cluster.pass_time(5)
    assert cluster.run(clerk.get("updated", None)) is None
    fails(cluster, clerk.transact(then=[Put("updated", "3", ttl=3, keep_ttl=True)]), BadRequest, "cannot be combined")


def test_steps_may_come_from_a_generator(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    done = cluster.run(clerk.transact(then=(Increment(f"{{generated}}{name}") for name in "ab")))
    assert done.results == (1, 1)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"then": 5}, WrongType),
        ({"when": None, "then": [Get("a")]}, WrongType),
        ({"when": [Is("a", exists="no")]}, WrongType),
        ({"then": [Get("a")] * 50_001}, BadRequest),
    ],
)
def test_invalid_transactions_fail_before_they_are_sent(
    cluster: InspectedCluster, arguments: dict[str, Any], error: type[Exception]
) -> None:
    fails(cluster, Clerk.transact(cluster.clerk(), **arguments), error)


def test_impossible_times_to_live(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    for ttl in (0, -1, float("nan"), float("inf"), 10**12):
        fails(cluster, clerk.put("k", "v", ttl=ttl), BadRequest, "above 0 and at most 100 years")
    for ttl in ("5", True):
        fails(cluster, clerk.put("k", "v", ttl=ttl), WrongType, "a number of seconds")


def test_a_write_with_a_condition_is_carried_out_only_if_it_holds(
    cluster: InspectedCluster, clerk: SimulatedClerk
) -> None:
    run = cluster.run
    assert run(clerk.entry("if")) is None
    assert run(clerk.put("if", "1", if_revision=0)) is None
    first = run(clerk.entry("if"))
    assert (first.key, first.value, first.version, first.ttl) == ("if", "1", 1, None)
    assert first.created == first.revision > 1
    conflict = fails(cluster, clerk.put("if", "x", if_revision=0), Conflict, "'if' does not have revision 0: its rev")
    assert conflict.entry == first and conflict.definite and not conflict.retryable
    assert run(clerk.append("if", "2", if_revision=first.revision)) is None
    second = run(clerk.entry("if"))
    assert (second.value, second.created, second.version) == ("12", first.created, 2)
    assert fails(cluster, clerk.delete("if", if_revision=first.revision), Conflict).entry == second
    assert run(clerk.delete("if", if_revision=second.revision)) is True
    assert fails(cluster, clerk.delete("if", if_revision=second.revision), Conflict, "it is absent").entry is None
    assert run(clerk.put("if", b"\xff", if_revision=0)) is None
    assert run(clerk.entry("if")).revision > second.revision, "a revision is never given twice"


def test_text_may_be_of_a_subclass(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    """Such as text that is marked as safe for HTML."""

    class Text(str):
        __slots__ = ()

    key, run = Text("{subclass}/k"), cluster.run
    run(clerk.put(key, Text("1"), ttl=100))
    run(clerk.transact([Is(key, value=Text("1"))], [Append(key, Text("2")), Get(key)]))
    assert run(clerk.update(key, lambda old: Text(old + "3"))) == "123"
    assert run(read(clerk.items(Text("{subclass}/"), start=key, end=Text("{subclass}/l")))) == [(key, "123")]
    assert run(clerk.count(key)) == 1
    assert run(clerk.scan(shard_of(key, 8), Text("{subclass}/"), 1000)).keys[:1] == (key,)

    async def follow() -> None:
        watch = clerk.watch(key, after="")
        await watch.next()
        await watch.next()
        again = clerk.watch(key, after=Text(watch.position))
        await clerk.delete(key)
        assert (await again.next()).previous == "123"
        watch.close()
        again.close()

    run(follow())


def test_an_increment_needs_a_whole_number(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    assert cluster.run(clerk.increment("n")) == 1
    assert cluster.run(clerk.increment("n", -11)) == -10
    assert cluster.run(clerk.get("n")) == "-10"
    cluster.run(clerk.put("word", "ten"))
    fails(cluster, clerk.increment("word"), WrongType, "not a whole number")
    fails(cluster, clerk.increment("n", 1 << 63), WrongType, "64 bits")
    fails(cluster, clerk.increment("n", 10**5000), WrongType, "64 bits")
    fails(cluster, clerk.increment("n", 1.5), WrongType, "not float")  # type: ignore[arg-type]
    cluster.run(clerk.put("n", str((1 << 63) - 1)))
    fails(cluster, clerk.increment("n"), BadRequest, "64 bits")


@pytest.mark.slow
def test_concurrent_updates_lose_nothing(cluster: InspectedCluster) -> None:
    """Also over a lossy network, where requests are repeated."""
    clerks = [cluster.clerk() for _ in range(4)]
    cluster.network(loss=0.1, duplicates=0.1)
    calls: list[Deferred[Any]] = []
    for clerk in clerks:
        for _ in range(5):
            calls.append(clerk.update("sum", lambda old: str(int(old or 0) + 1), timeout=200.0))
            calls.append(clerk.increment("counted", timeout=200.0))
    results = cluster.run(gatherResults(calls, consumeErrors=True))
    cluster.network()
    assert sorted(map(int, results[::2])) == sorted(results[1::2]) == [*range(1, 21)]


def test_an_async_function_is_refused_in_an_update(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    async def computed(_: str | None) -> str:
        return "x"

    with pytest.raises(WrongType, match="must not be async"):
        cluster.run(clerk.update("computed", computed))


def test_an_update_can_delete_a_key_and_leave_an_absent_one(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    cluster.run(clerk.put("gone", "1"))
    seen: list[Any] = []
    assert cluster.run(clerk.update("gone", seen.append)) is None
    assert cluster.run(clerk.update("gone", seen.append)) is None
    assert seen == ["1", None] and cluster.run(clerk.entry("gone")) is None


def test_a_transaction_takes_one_branch(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    """The example of the manual."""
    run = cluster.run
    run(clerk.put("{42}/stock", "10"))
    stock = run(clerk.entry("{42}/stock"))
    order = (
        [Is("{42}/stock", revision=stock.revision, value="10"), Is("{42}/cart", exists=False)],
        [Put("{42}/cart", "1 lamp"), Increment("{42}/stock", -1), Append("{42}/log", "sold;"), Delete("{42}/none")],
        [Get("{42}/stock"), Get("{42}/none")],
    )
    revision = stock.revision + 1
    assert run(clerk.transact(*order)) == Transacted(True, (None, 9, None, False), revision)
    left = Entry("{42}/stock", "9", revision, stock.created, 2)
    assert run(clerk.transact(*order)) == Transacted(False, (left, None), revision)


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        (([], []), BadRequest, "at least one condition or step"),
        (([], [Put("a", "1"), Put("b", "1"), Get("a")]), BadRequest, "several shards cannot read 'a' after writing it"),
        (([], [Put(key, b"x" * 2**21) for key in "abcdefgh"]), ValueTooLarge, "the limit is 16777216"),
        (([Is("a")], []), BadRequest, "says nothing"),
        (([], [Put("", "1")]), KeyTooLong, ""),
        (([], [Put("a", 1)]), WrongType, "not int"),
        (([], [Put("a", b"x" * (2**21 + 1))]), ValueTooLarge, ""),
        (([], [Put("a", b"x" * 2**21)] * 8), ValueTooLarge, "the transaction has 16777"),
        (([], ["a"]), WrongType, "a step must be a Put"),
        ((["a"], []), WrongType, "a condition must be an instance of Is"),
        (([], [Get("a")] * 50_001), BadRequest, "at most 50,000 conditions and as many steps"),
    ],
)
def test_invalid_transactions(
    cluster: InspectedCluster, clerk: SimulatedClerk, arguments: Any, error: type[Exception], text: str
) -> None:
    cluster.run(clerk.put("known", "limit"))
    fails(cluster, clerk.transact(*arguments), error, text or None)


async def read(found: Any) -> list[Any]:
    return [each async for each in found]


def test_scans_return_the_keys_of_all_groups_in_order(cluster: InspectedCluster, clerk: SimulatedClerk) -> None:
    run = cluster.run
    names = [f"s/{number:02}" for number in range(40)] + ["s/{7}a", "s/{7}b"]
    run(gatherResults([clerk.put(name, name.upper()) for name in names]))
    assert run(read(clerk.items("s/"))) == [(name, name.upper()) for name in names]
    assert run(read(clerk.keys("s/", reverse=True, limit=5))) == names[:-6:-1]
    assert run(read(clerk.keys(start="s/05", end="s/08"))) == names[5:8]
    assert run(read(clerk.keys("s/{7}"))) == names[-2:]
    assert run(read(clerk.keys("s/", limit=0))) == run(read(clerk.keys("s/", end="s/"))) == []
    assert run(clerk.count("s/")) == len(names) and run(clerk.count("s/", start="s/39")) == 3
    fails(cluster, clerk.count(b"s"), WrongType)  # type: ignore[arg-type]
    with pytest.raises(BadRequest, match="a limit"):
        clerk.keys(limit=-1)


@pytest.mark.slow
def test_a_scan_goes_on_while_shards_move(cluster: InspectedCluster) -> None:
    """No key is missed or returned twice, although each page comes after another move."""
    clerk = cluster.clerk(page_keys=200)
    names = [f"m/{number:04}" for number in range(2500)]
    cluster.run(gatherResults([clerk.put(name, "") for name in names]))
    administrator = cluster.controller_clerk()

    async def scan() -> list[str]:
        found: list[str] = []
        gid = GIDS[0]
        async for key in clerk.keys("m/", timeout=60.0):
            found.append(key)
            if len(found) % 500 == 0:
                gid = sum(GIDS) - gid
                for shard in range(8):
                    await administrator.move(shard, gid)
        return found

    assert cluster.run(scan()) == names
    assert cluster.run(clerk.count("m/", timeout=60.0)) == len(names)


@pytest.mark.slow
def test_scans_at_once_are_complete_while_shards_move_and_keys_change(cluster: InspectedCluster) -> None:
    """Every key that is there all the time is in each scan, though its shard leaves and returns between the pages."""
    clerk = cluster.clerk(page_keys=30)
    names = [f"c/{number:03}" for number in range(150)]
    cluster.run(gatherResults([clerk.put(name, name) for name in names]))
    administrator = cluster.controller_clerk()
    is_moving = True

    async def move() -> None:
        nonlocal is_moving
        for number in range(8):
            await administrator.move(number % 4, GIDS[number // 4 % 2])
            await deferLater(cluster.clock, 0.1)
        is_moving = False

    async def change(number: int) -> None:
        while is_moving:
            await clerk.put(f"c/{number:02}0+", "")
            await clerk.delete(f"c/{number:02}0+")

    async def scan(number: int) -> None:
        reverse = number % 2 == 1
        while is_moving:
            found = [item async for item in clerk.items("c/", reverse=reverse, timeout=60.0)]
            assert found == sorted(found, reverse=reverse)
            assert [key for key, _ in found if not key.endswith("+")] == (names[::-1] if reverse else names)
            ten = [key async for key in clerk.keys(f"c/{number:02}", timeout=60.0) if not key.endswith("+")]
            assert ten == names[10 * number : 10 * number + 10]

    running = [move(), *map(change, range(10)), *map(scan, range(4))]
    cluster.run(gatherResults([ensureDeferred(each) for each in running], consumeErrors=True))
    assert cluster.run(clerk.count("c/", timeout=60.0)) == len(names)
