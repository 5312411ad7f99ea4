"""Keys stay as long as their lease is renewed, and the client knows when it cannot rely on it any more."""

from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, fail, gatherResults, succeed
from twisted.internet.task import Clock

from twisted_kv import BadRequest, Delete, LeaseLost, OutcomeUnknown, Put, Unavailable, WrongType
from twisted_kv.client.batching.pending_calls import check_timeout
from twisted_kv.client.calls.leases import RELEASE_SECONDS, Lease
from twisted_kv.errors import Reason
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.testing import SimulatedCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(seed=6, groups=2, controllers=1, shards=8) as cluster:
        yield cluster


@pytest.mark.slow
def test_keys_in_several_shards_end_together(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    keys = [f"leased/{number}" for number in range(10)]

    async def work() -> None:
        lease = await clerk.lease(ttl=5)
        for key in keys:
            await clerk.put(key, "x", lease=lease)
        await clerk.transact(then=[Put("leased/0", "y", lease=lease), Delete("leased/0"), Put("leased/0", "z")])
        await cluster.sleep(30)
        assert await clerk.count("leased/") == 10, "it is renewed"
        entry = await clerk.entry("leased/1")
        assert entry is not None and entry.lease == lease.number and 0 < (entry.ttl or 0) <= 5
        await lease.revoke()
        assert [key async for key in clerk.keys("leased/")] == ["leased/0"], "its last put had no lease"
        assert not lease.is_lost
        with pytest.raises(LeaseLost):
            await clerk.put("leased/1", "x", lease=lease)

    cluster.run(work())


@pytest.mark.slow
def test_a_client_that_is_cut_off_knows_that_its_lease_is_lost_before_the_keys_go(cluster: SimulatedCluster) -> None:
    clerk, other = cluster.clerk("cut-off"), cluster.clerk()

    async def put() -> None:
        lease = await clerk.lease(ttl=4)
        lease.lost.addCallback(lambda _: ended.append(cluster.now))
        for key in "abc":
            await clerk.put(f"cut/{key}", "x", lease=lease)

    ended: list[float] = []
    cluster.run(put())
    cluster.pass_time(10)
    cluster.partition(["cut-off"], [*cluster.servers])
    cut_at = cluster.now
    while cluster.run(other.count("cut/")) == 3:
        cluster.pass_time(0.1)
    assert ended and cut_at + 2 < ended[0] <= cluster.now
    assert cluster.now < cut_at + 4 + 3, "at most two seconds late, and the time of the reads"
    cluster.heal()
    cluster.settle()


def test_invalid_leases(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        for ttl in (0, -1, float("nan"), 10**12):
            with pytest.raises(BadRequest, match="a time to live must be above 0"):
                await clerk.lease(ttl)
        with pytest.raises(WrongType):
            await clerk.lease("5")  # type: ignore[arg-type]
        with pytest.raises(WrongType, match="a lease must be the result"):
            await clerk.put("k", "v", lease=7)  # type: ignore[arg-type]
        lease = await clerk.lease(5)
        with pytest.raises(BadRequest, match="not both"):
            await clerk.put("k", "v", lease=lease, ttl=5)

    cluster.run(work())


def test_a_closed_clerk_gives_back_its_leases(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        lease = await clerk.lease(500)
        await clerk.put("closed", "x", lease=lease)
        lost = lease.lost
        await clerk.close()
        await lost
        assert lease.is_lost
        assert await cluster.clerk().get("closed", None) is None

    cluster.run(work())


def test_closing_a_clerk_waits_only_a_little_for_servers_that_do_not_answer(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk("cut off")

    async def hold() -> None:
        lease = await clerk.lease(500)
        await clerk.put("cut off", "x", lease=lease)

    cluster.run(hold())
    cluster.partition(["cut off"], [*cluster.servers])
    begun = cluster.now
    cluster.run(gatherResults([clerk.close(), clerk.close()]))
    assert cluster.now - begun == pytest.approx(RELEASE_SECONDS)
    cluster.heal()
    cluster.settle()


class ScriptedRoutes:
    """Answers the changes of a lease one after the other."""

    def __init__(self, *answers: Any, shards: int = 1) -> None:
        self.answers = list(answers)
        self.shards = shards
        self.actions: list[str] = []
        self.timeouts: list[float] = []

    def default_timeout(self) -> float:
        return 10.0

    async def count_shards(self, deadline: float) -> int:
        return self.shards

    def change_lease(self, key: str, change: LeaseChange, timeout: float = 10.0) -> Deferred[Any]:
        self.actions.append(change.action)
        self.timeouts.append(timeout)
        answer = self.answers.pop(0)
        if isinstance(answer, Deferred):
            return answer
        return fail(answer) if isinstance(answer, Exception) else succeed(answer)


def test_a_lost_lease_is_reported_to_all_although_one_stops_waiting_for_the_others() -> None:
    lease, reported = Lease(ScriptedRoutes(), Clock(), 1, 4), list[Any]()
    first, second, third = lease.lost, lease.lost, lease.lost
    first.addCallback(lambda _: second.cancel())
    second.addErrback(lambda _: None)
    third.addCallback(reported.append)
    lease.close()
    assert reported == [None]


def test_a_lease_whose_first_answer_was_lost_can_be_used() -> None:
    """The shard has the lease already, so it cannot be granted again."""
    routes, results = ScriptedRoutes(OutcomeUnknown(""), BadRequest(""), 5000, BadRequest(""), None), list[Any]()
    for number in (1, 2):
        lease = Lease(routes, Clock(), number, 5.0)
        for _ in range(2 if number == 1 else 1):
            ensureDeferred(lease.include("k", 10.0)).addErrback(lambda failure: failure.type).addCallback(
                results.append
            )
    assert results == [OutcomeUnknown, None, BadRequest]
    assert routes.actions == ["grant", "grant", "renew", "grant", "renew"]


def test_a_lease_that_expires_between_its_second_grant_and_its_renewal_is_granted_again() -> None:
    routes, results = ScriptedRoutes(BadRequest(Reason.NUMBER_IN_USE.value), None, 5000), list[Any]()
    ensureDeferred(Lease(routes, Clock(), 1, 5.0).include("k", 10.0)).addBoth(results.append)
    assert results == [None] and routes.actions == ["grant", "renew", "grant"]


def test_a_repeated_grant_and_its_renewal_share_one_timeout() -> None:
    granted, clock = Deferred[Any](), Clock()
    routes = ScriptedRoutes(granted, 60_000)
    ensureDeferred(Lease(routes, clock, 1, 60.0).include("k", 10.0))
    clock.advance(4)
    granted.errback(BadRequest(Reason.NUMBER_IN_USE.value))
    assert routes.timeouts == [10.0, 6.0]


def test_a_lease_that_ends_while_it_is_granted_keeps_no_keys() -> None:
    """Else a key would stay for the whole time to live: it could be that of a lock."""
    granted, results = Deferred[Any](), list[Any]()
    routes = ScriptedRoutes(granted, True)
    lease = Lease(routes, Clock(), 1, 3600.0)
    ensureDeferred(lease.include("k", 10.0)).addErrback(lambda failure: failure.type).addCallback(results.append)
    assert lease.revoke().called and results == []
    granted.callback(3600_000)
    assert results == [LeaseLost] and routes.actions == ["grant", "revoke"]


def test_a_lease_of_a_century_can_be_revoked() -> None:
    """No call can have such a timeout."""
    routes = ScriptedRoutes(1, 1, True)
    clock = Clock()
    lease = Lease(routes, clock, 1, 3.1e9)
    ensureDeferred(lease.include("k", 10.0))
    clock.advance(3.1e9 / 4)
    lease.revoke()
    assert routes.actions == ["grant", "renew", "revoke"]
    assert [check_timeout(seconds) for seconds in routes.timeouts] == [None] * 3


def test_a_lease_lasts_from_the_request_of_its_last_renewal() -> None:
    """The server may have executed it long before the answer arrived."""
    clock, slow = Clock(), Deferred[Any]()
    routes = ScriptedRoutes(4000, None)
    routes.answers[1] = slow
    lease = Lease(routes, clock, 1, 4.0)
    ensureDeferred(lease.include("k", 10.0))
    clock.advance(1.0)
    assert routes.actions == ["grant", "renew"]
    routes.answers = [Deferred[Any]() for _ in range(9)]
    clock.advance(2.0)
    slow.callback(4000)
    for _ in range(19):
        clock.advance(0.1)
    assert not lease.is_lost
    clock.advance(0.2)
    assert lease.is_lost, "5 s after the lease was granted, 4 s after it was renewed"


def test_a_lease_is_lost_as_soon_as_its_time_is_over() -> None:
    """A program that has computed for long, or was suspended, asks before any timer has run."""
    clock = Clock()
    lease = Lease(ScriptedRoutes(4000), clock, 1, 4.0)
    ensureDeferred(lease.include("k", 10.0))
    clock.rightNow += 3.9
    assert not lease.is_lost and not lease.lost.called
    clock.rightNow += 0.1
    assert lease.is_lost and lease.lost.called


def test_a_lease_stays_lost_once_the_program_has_seen_it() -> None:
    """The program may have stopped its work, or have let somebody else begin."""
    clock, late = Clock(), Deferred[Any]()
    lease = Lease(ScriptedRoutes(4000, late), clock, 1, 4.0)
    ensureDeferred(lease.include("k", 10.0))
    clock.advance(1.0)
    clock.rightNow += 3.0
    assert lease.is_lost
    late.callback(4000)
    assert lease.is_lost and lease.is_ended


def test_a_shard_that_does_not_answer_delays_no_other_one() -> None:
    """Each shard needs a request before its first key with the lease."""
    one, two = (next(key for key in "abcdefgh" if shard_of(key, 2) == shard) for shard in range(2))
    routes = ScriptedRoutes(Deferred[Any](), 5000, shards=2)
    lease = Lease(routes, Clock(), 1, 5.0)
    silent, same, other = (ensureDeferred(lease.include(key, 10.0)) for key in (one, one, two))
    assert routes.actions == ["grant", "grant"]
    assert other.called and not silent.called and not same.called


def test_a_lease_that_was_granted_late_is_renewed_at_once() -> None:
    """The next renewal of the others could come too late for it."""
    one, two = (next(key for key in "abcdefgh" if shard_of(key, 2) == shard) for shard in range(2))
    late, clock = Deferred[Any](), Clock()
    routes = ScriptedRoutes(4000, late, *[4000] * 4, Deferred[Any](), 4000, shards=2)
    lease = Lease(routes, clock, 1, 4.0)
    ensureDeferred(lease.include(one, 10.0))
    clock.advance(0.5)
    ensureDeferred(lease.include(two, 10.0))
    for seconds in (0.5, 1, 1, 1, 0.1):
        clock.advance(seconds)
    assert routes.actions == ["grant", "grant", *["renew"] * 4]
    late.callback(4000)
    assert routes.actions[6:] == ["renew"] and not lease.is_lost
    clock.advance(0.4)
    assert lease.is_lost, "4 s after the request"


def test_a_lease_that_is_granted_too_late_in_one_shard_stays_in_the_others() -> None:
    """A group without a leader must not end the locks of a program that puts a key there."""
    one, two = (next(key for key in "abcdefgh" if shard_of(key, 2) == shard) for shard in range(2))
    late, clock = Deferred[Any](), Clock()
    routes = ScriptedRoutes(4000, late, *[4000] * 5, BadRequest(""), 4000, shards=2)
    lease = Lease(routes, clock, 1, 4.0)
    ensureDeferred(lease.include(one, 10.0))
    put = ensureDeferred(lease.include(two, 10.0))
    for _ in range(5):
        clock.advance(1)
    late.callback(4000)
    assert not lease.is_lost and put.called
    assert routes.actions[7:] == ["grant", "renew"]


def test_a_lost_lease_is_revoked_when_the_program_ends_it() -> None:
    """For its servers the time without a leader does not count: after an outage they would keep its keys for long."""
    clock, outage = Clock(), Deferred[Any]()
    routes = ScriptedRoutes(4000, outage, Deferred[Any]())
    lease = Lease(routes, clock, 1, 4.0)
    ensureDeferred(lease.include("k", 10.0))
    clock.advance(1)
    clock.advance(3)
    assert lease.is_lost and routes.actions == ["grant", "renew"]
    assert lease.revoke().called, "it waits for no server that is out of reach"
    assert lease.is_lost and routes.actions[2:] == ["revoke"]


@pytest.mark.slow
def test_many_first_keys_of_a_lease_wait_for_one_request() -> None:
    """More than about a hundred never ended."""
    granted: Deferred[Any] = Deferred()
    routes = ScriptedRoutes(granted)
    lease = Lease(routes, Clock(), 1, 4.0)
    puts = [ensureDeferred(lease.include("k", 10.0)) for _ in range(3000)]
    granted.callback(4000)
    assert all(put.called and put.result is None for put in puts) and routes.actions == ["grant"]


def test_a_put_does_not_wait_longer_for_the_lease_of_another_one_than_its_timeout() -> None:
    clock, ended = Clock(), list[Any]()
    lease = Lease(ScriptedRoutes(Deferred[Any]()), clock, 1, 400.0)
    patient, hasty = (ensureDeferred(lease.include("k", deadline)) for deadline in (300.0, 1.0))
    hasty.addErrback(ended.append)
    clock.advance(1.0)
    assert ended[0].check(Unavailable) and not patient.called
    patient.addErrback(lambda _: None)
    patient.cancel()


@pytest.mark.parametrize("error", [None, ValueError])
def test_a_revocation_that_is_not_confirmed_is_reported_but_hides_no_other_error(error: Any) -> None:
    with SimulatedCluster(groups=1, members=1, controllers=1, shards=2) as cluster:

        async def work() -> None:
            async with (clerk := cluster.clerk()).lease(ttl=100) as lease:
                await clerk.put("worker/1", "here", lease=lease)
                cluster.kill(cluster.leader(*cluster.groups))
                if error:
                    raise error

        with pytest.raises(error or OutcomeUnknown):
            cluster.run(work())
