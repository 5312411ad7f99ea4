"""A user's rate limit slows all its reads and writes down, and delays neither other users nor lease renewals."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from twisted.internet.defer import DeferredList

from tests.support.inspected_cluster import InspectedCluster
from tests.support.old_user_tables import old_user_tables
from twisted_kv import Clerk, Get, LeaseLost, Put
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import Closed, Overloaded
from twisted_kv.replica.handlers import rate_limits
from twisted_kv.simulation.cluster.authenticated_clients import authenticated_user
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

pytestmark = pytest.mark.slow

RATE = 100
KEYS = [f"{{tag}}/{number:03}" for number in range(100)]


class Shared:
    """A cluster with the users "shop", who is limited to RATE, and "api"."""

    def __init__(self, cluster: InspectedCluster) -> None:
        self.cluster, self.run, self.admin = cluster, cluster.run, cluster.controller_clerk()
        self.clerks: list[Clerk] = []
        cluster.pass_time(5)
        for name in ("shop", "api"):
            self.run(self.admin.set_user(name, reads=[""], writes=[""]))
        self.shop, self.api = self.clerk("shop"), self.clerk("api")
        self.run(self.api.put_many(dict.fromkeys(KEYS, "x")))
        self.run(self.api.put("large", "x" * 400 * 1024))
        self.set_rate(RATE)

    def clerk(self, user: str) -> Clerk:
        self.clerks.append(self.cluster.plain_clerk(f"{user}-{len(self.clerks)}", authenticated_user(user)))
        return self.clerks[-1]

    def set_rate(self, rate: int) -> None:
        self.run(self.admin.edit_user("shop", rate=rate))
        self.cluster.pass_time(0.2)

    def seconds(self, call: Callable[[], Any], count: int = 1) -> float:
        began = self.cluster.now
        for _ in range(count):
            self.run(call())
        return self.cluster.now - began

    def flood(self, count: int, timeout: float = 10.0) -> Any:
        puts = [self.shop.put(f"{{tag}}/flood{number}", "x", timeout=timeout) for number in range(count)]
        return DeferredList(puts, consumeErrors=True)

    def members(self) -> list[Any]:
        return [self.cluster.member(name).server for names in self.cluster.groups.values() for name in names]


def start(groups: int = 1, knobs: Any = DEFAULT_KNOBS) -> Iterator[Shared]:
    with InspectedCluster(groups=groups, members=1, controllers=1, shards=4, knobs=knobs) as cluster:
        shared = Shared(cluster)
        yield shared
        for clerk in shared.clerks:
            cluster.run(clerk.close())


@pytest.fixture
def shared(knobs: Any) -> Iterator[Shared]:
    yield from start(1, knobs)


@pytest.fixture
def two_groups() -> Iterator[Shared]:
    yield from start(2)


async def scan(clerk: Clerk) -> None:
    assert len([key async for key in clerk.keys("{tag}/")]) == len(KEYS)


RANGE = Step(READ_STEP, "{tag}/", end="{tag}0")
LOADS: dict[str, Callable[[Clerk], Any]] = {
    "puts": lambda clerk: DeferredList([clerk.put(key, "y") for key in KEYS], fireOnOneErrback=True),
    "gets": lambda clerk: DeferredList([clerk.get(key) for key in KEYS], fireOnOneErrback=True),
    "put_many": lambda clerk: clerk.put_many(dict.fromkeys(KEYS, "y")),
    "transaction": lambda clerk: clerk.transact([], [Put(key, "y") for key in KEYS]),
    "read-only transaction": lambda clerk: clerk.transact([], [*map(Get, KEYS)]),
    "scan": scan,
    "range read": lambda clerk: clerk.router.read_steps(KEYS[0], Transaction((), (RANGE,))),
    "range in a write": lambda clerk: clerk.router.execute(KEYS[0], Transaction((), (RANGE, Step("d", "{tag}")))),
    "large put": lambda clerk: clerk.put("large", "y" * 400 * 1024),
    "large get": lambda clerk: clerk.get("large"),
}
"""Calls that each cost about RATE."""


@pytest.mark.parametrize("name", LOADS)
def test_every_kind_of_call_is_slowed_down_to_the_rate(shared: Shared, name: str) -> None:
    # The first call uses the burst, and the second one is admitted on credit.
    assert 3.9 < shared.seconds(lambda: LOADS[name](shared.shop), 6) < 5.3
    assert shared.seconds(lambda: LOADS[name](shared.api), 6) < 1


def test_a_flood_delays_neither_a_neighbour_nor_a_lease_renewal(shared: Shared) -> None:
    def renew() -> Any:
        return shared.shop.router.change_lease(KEYS[0], LeaseChange("renew", 7))

    shared.run(shared.shop.router.change_lease(KEYS[0], LeaseChange("grant", 7, 60_000)))
    calls = [renew, lambda: shared.api.put("api", "x")]
    usual = [max(shared.seconds(call) for _ in range(10)) for call in calls]
    flood, reads = shared.flood(1500, 4), [shared.shop.get(key, timeout=4) for key in KEYS * 10]
    ended = DeferredList([flood, *reads], consumeErrors=True)
    while not ended.called:
        for call, seconds in zip(calls, usual, strict=True):
            assert shared.seconds(call) < 3 * seconds
        shared.cluster.pass_time(0.1)


def test_a_throttled_holder_learns_that_its_lock_was_deleted(shared: Shared) -> None:
    async def hold() -> None:
        async with shared.shop.lock("deploy"):
            assert await shared.api.delete_prefix("lock/") == 1

    shared.set_rate(2)
    for _ in range(5):
        with pytest.raises(LeaseLost, match="during the block"):
            shared.run(hold())


def test_calls_beyond_their_timeout_fail_with_a_definite_error(shared: Shared) -> None:
    errors = [result.value for is_done, result in shared.run(shared.flood(1000, 3)) if not is_done]
    assert {type(error) for error in errors} == {Overloaded} and "rate limit" in errors[0].text
    assert 3 * RATE <= shared.run(shared.api.count("{tag}/flood")) == 1000 - len(errors) <= 4 * RATE + 128
    shared.run(shared.shop.put("large", "x" * 1000 * 1024))
    with pytest.raises(Overloaded, match="rate limit"):
        shared.run(shared.shop.get("large", timeout=1.2))
    with pytest.raises(Overloaded, match="rate limit"):
        shared.run(shared.shop.count("{tag}/", timeout=0.7))


def test_the_connections_of_a_user_share_one_limit_and_take_turns(shared: Shared) -> None:
    other = shared.clerk("shop")
    shared.run(other.put("other", "x"))
    flood = shared.flood(2000, 15)
    shared.cluster.pass_time(0.5)
    assert 0.5 < max(shared.seconds(lambda: other.put("other", "x")) for _ in range(5)) < 2.7
    shared.run(flood)


def test_a_change_of_the_limit_applies_to_waiting_calls(shared: Shared) -> None:
    for rate in (100_000, 0):
        shared.set_rate(1)
        flood = shared.flood(500)
        shared.cluster.pass_time(2)
        assert not flood.called
        assert shared.members()[0].status().throttled == {"shop": 1}
        shared.set_rate(rate)
        assert shared.seconds(lambda flood=flood: flood) < 2 and shared.run(shared.api.count("{tag}/flood")) == 500
    assert not shared.members()[0].status().throttled


def test_a_scan_continues_at_a_rate_far_below_its_page_size(shared: Shared) -> None:
    shared.run(shared.api.put_many({f"many/{number}": "" for number in range(300)}))
    shared.set_rate(10)

    async def count() -> int:
        return len([key async for key in shared.shop.keys("many/", timeout=3)])

    assert shared.run(count(), timeout=100) == 300


def test_a_write_that_waits_for_a_lock_is_charged_once() -> None:
    operations = [rate_limits.Operation("p", "key", "x" * 8192, 1, number, 1) for number in (1, 2)]
    answer = rate_limits.Outcomes(1, (rate_limits.Done(), rate_limits.WrongGroup(1, 0, is_locked=True)))
    assert rate_limits._correction(operations, [1, 1], 16_400, answer) == -3


@pytest.mark.knobs(throttled_bytes_max=2 * rate_limits.REQUEST_BYTES_MIN)
def test_the_waiting_requests_are_limited(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    most, wait = [], rate_limits.Allowance.wait
    monkeypatch.setattr(
        rate_limits.Allowance, "wait", lambda self, *a: (wait(self, *a), most.append(self._waiting_bytes))[0]
    )
    assert all(is_done for is_done, _ in shared.run(shared.flood(700)))
    assert max(most) == 2 * rate_limits.REQUEST_BYTES_MIN


@pytest.mark.knobs(throttled_bytes_max=0)
@pytest.mark.parametrize("kind", ["writes", "reads"])
def test_a_renewal_is_not_delayed_while_no_more_requests_may_wait(shared: Shared, kind: str) -> None:
    def renew() -> Any:
        return shared.shop.router.change_lease(KEYS[0], LeaseChange("renew", 7))

    shared.run(shared.shop.router.change_lease(KEYS[0], LeaseChange("grant", 7, 60_000)))
    usual, read = max(shared.seconds(renew) for _ in range(10)), partial(shared.shop.get, KEYS[0], timeout=1.2)
    shared.run(shared.shop.put("large", "x" * 1000 * 1024))
    ended = shared.flood(700, 1.2) if kind == "writes" else DeferredList([read()], consumeErrors=True)
    shared.cluster.pass_time(0.1)
    while not ended.called:
        assert shared.seconds(renew) < 3 * usual
    assert {type(result.value) for _, result in shared.run(ended)} == {Overloaded}


@pytest.mark.parametrize("knobs", [DEFAULT_KNOBS, DEFAULT_KNOBS.changed(throttled_bytes_max=0)], ids=["usual", "none"])
def test_a_throttled_clerk_does_not_keep_resending_its_backlog(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    value, sizes, attempt = "x" * 300_000, [], LeaderClient.attempt
    puts = DeferredList([shared.shop.put(f"{{tag}}/{n}", value, timeout=9) for n in range(60)], consumeErrors=True)
    shared.cluster.pass_time(2)
    monkeypatch.setattr(LeaderClient, "attempt", lambda self, *a: (sizes.append(len(a[1])), attempt(self, *a))[1])
    shared.cluster.pass_time(2)
    assert shared.seconds(lambda: shared.shop.router.change_lease(KEYS[0], LeaseChange("renew", 7))) < 0.1
    shared.cluster.pass_time(4)
    assert sum(sizes) < 60 * len(value)
    errors = [result.value for is_done, result in shared.run(puts) if not is_done]
    assert all(type(error) is Overloaded and "rate limit" in error.text for error in errors)
    assert 60 - len(errors) >= 8, "the allowance must still be used"


def test_a_large_throttled_write_is_not_resent_shortly_before_its_deadline(
    shared: Shared, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request that is still being uploaded at the deadline would leave the outcome unknown."""
    sent_at, attempt, began = [], LeaderClient.attempt, shared.cluster.now

    def record(self: LeaderClient, verb: str, body: bytes, *rest: Any) -> Any:
        sent_at.extend([shared.cluster.now - began] * (len(body) >> 19))
        return attempt(self, verb, body, *rest)

    monkeypatch.setattr(LeaderClient, "attempt", record)
    puts = DeferredList([shared.shop.put(f"{{tag}}/{n}", "x" * (1 << 19)) for n in range(25)], consumeErrors=True)
    assert {type(result.value) for is_done, result in shared.run(puts) if not is_done} == {Overloaded}
    assert 5 < max(sent_at) < 8.5 and len(sent_at) < 50


@pytest.mark.parametrize("rate", [1500, 4000])
def test_a_large_read_that_makes_progress_names_the_rate_limit(shared: Shared, rate: int) -> None:
    keys = [f"{{tag}}/image{number}" for number in range(30)]
    shared.run(shared.api.put_many(dict.fromkeys(keys, "x" * 1_000_000)))
    shared.set_rate(rate)
    for timeout in (0.6, 0.65, 0.7):
        with pytest.raises(Overloaded, match="rate limit"):
            shared.run(shared.shop.get_many(keys, timeout=timeout))


def test_idle_workers_of_a_partitioned_queue_leave_most_of_the_rate(shared: Shared) -> None:
    shared.run(shared.api.queue("jobs", partitions=32).count())
    queue = shared.shop.queue("jobs")
    assert shared.seconds(lambda: queue.next(wait=0), 20) < 1


def test_each_group_has_its_own_allowance(two_groups: Shared) -> None:
    keys = [f"key{number}" for number in range(2 * RATE)]
    assert 3.5 < two_groups.seconds(lambda: two_groups.shop.put_many(dict.fromkeys(keys, "x")), 6) < 6
    atomic = two_groups.seconds(lambda: two_groups.shop.get_many(keys, atomic=True), 3)
    assert 4 < atomic < 8  # two rounds


def test_a_group_enforces_a_limit_that_was_set_before_its_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    with old_user_tables(monkeypatch) as older:
        for shared in start():
            assert shared.seconds(lambda shared=shared: LOADS["puts"](shared.shop), 4) < 1
            older.undo()
            shared.cluster.pass_time(15)
            assert shared.seconds(lambda shared=shared: LOADS["puts"](shared.shop), 4) > 1.9


SPREAD = [f"key{number}" for number in range(16)]
READS_ACROSS_SHARDS: dict[str, Callable[[Clerk, float], Any]] = {
    "get_many": lambda clerk, timeout: clerk.get_many(SPREAD, timeout=timeout),
    "atomic get_many": lambda clerk, timeout: clerk.get_many(SPREAD, atomic=True, timeout=timeout),
    "transact": lambda clerk, timeout: clerk.transact([], [*map(Get, SPREAD)], timeout=timeout),
}


@pytest.mark.parametrize("timeout", [0.7, 1.0, 2.0, 10.0])
@pytest.mark.parametrize("name", READS_ACROSS_SHARDS)
@pytest.mark.parametrize("cluster", ["shared", "two_groups"])
def test_a_throttled_read_across_shards_names_the_rate_limit(
    request: pytest.FixtureRequest, cluster: str, name: str, timeout: float
) -> None:
    shared = request.getfixturevalue(cluster)
    read = partial(READS_ACROSS_SHARDS[name], shared.shop, timeout)
    shared.run(read())
    shared.run(shared.shop.transact([], [Put(f"{{tag}}/{number}", "x") for number in range(25 * RATE)]))
    with pytest.raises(Overloaded, match="rate limit"):
        shared.run(read())


@pytest.mark.parametrize("timeout", [1.0, 10.0])
def test_closing_a_clerk_ends_a_throttled_get_many_with_closed(shared: Shared, timeout: float) -> None:
    shared.run(shared.shop.transact([], [Put(f"{{tag}}/{number}", "x") for number in range(25 * RATE)]))
    reading = shared.shop.get_many(SPREAD, timeout=timeout)
    shared.cluster.pass_time(0.7)
    shared.run(shared.shop.close())
    with pytest.raises(Closed):
        shared.run(reading)
