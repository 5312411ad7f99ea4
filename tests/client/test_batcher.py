"""Size and order of batches, retries, and refusal under overload."""

import pytest

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster
from twisted_kv.client.batching.batcher import BATCH_BYTES, BATCH_CALLS_MAX, BATCHES_IN_FLIGHT_MAX, REST_CALLS_MAX
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import Overloaded, Unavailable
from twisted_kv.interfaces import NotSent
from twisted_kv.state_machine.commands import GROUP_COMMANDS, READS
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.transport.protocol import KV_OPEN, KV_READ, KV_WRITE, Busy


@pytest.fixture
def cluster():
    return FakeCluster()


@pytest.fixture
def clerk(cluster: FakeCluster):
    """A Clerk that has found the leader, after one write."""
    clerk = cluster.clerk()
    cluster.result(clerk.put("k", "warm"))
    cluster.network.calls.clear()
    return clerk


@pytest.fixture
def batches(cluster: FakeCluster):
    """Number of calls in each batch that reached the leader, in order."""
    seen = []

    def watched(cluster, endpoint, verb, body):
        if verb == KV_WRITE:
            seen.append(len(GROUP_COMMANDS.decode(body).operations))
        elif verb == KV_READ:
            seen.append(len(READS.decode(body).keys))
        return fake.fine(cluster, endpoint, verb, body)

    cluster.nemesis = lambda: watched
    return seen


def test_a_batch_has_a_maximum_number_of_calls(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    for count in (REST_CALLS_MAX, REST_CALLS_MAX + 1):
        gets = [clerk.get("k") for _ in range(BATCH_CALLS_MAX + count)]
        cluster.run(1)
        assert all(get.called for get in gets)
    assert batches == [BATCH_CALLS_MAX + REST_CALLS_MAX, BATCH_CALLS_MAX, REST_CALLS_MAX + 1]


def test_a_batch_has_a_maximum_size(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    """A value larger than a batch is sent alone."""
    sizes = [BATCH_BYTES // 3, BATCH_BYTES // 3, BATCH_BYTES // 2, 2 * BATCH_BYTES, 10]
    puts = [clerk.put("k", "x" * size) for size in sizes]
    cluster.run(5)
    assert all(put.called for put in puts)
    assert batches == [2, 1, 1, 1]


def test_calls_that_wait_for_batches_in_flight_form_one_batch(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    gets = []
    for _ in range(BATCHES_IN_FLIGHT_MAX + 50):
        gets.append(clerk.get("k"))
        cluster.run(0.00001)
    assert len(cluster.network.calls) == BATCHES_IN_FLIGHT_MAX
    cluster.run(1)
    assert all(get.called for get in gets)
    assert batches == [1] * BATCHES_IN_FLIGHT_MAX + [50]


def test_a_further_batch_is_not_smaller_than_those_in_flight(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    """Else the calls of a program would be split into ever smaller batches."""
    gets = []
    for count in (20, 10, 10, 4):
        gets += [clerk.get("k") for _ in range(count)]
        cluster.run(0.00001)
    assert len(cluster.network.calls) == 2, "the others wait for an answer"
    cluster.run(1)
    assert all(get.called for get in gets)
    assert batches == [20, 20, 4]


def test_the_renewal_of_a_lease_does_not_wait_for_a_large_batch(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    puts = []
    for count in (50, 10):
        puts += [clerk.put("k", "v") for _ in range(count)]
        cluster.run(0.00001)
    assert len(cluster.network.calls) == 1
    clerk.router.change_lease("k", LeaseChange("renew", 1))
    cluster.run(0.00001)
    assert len(cluster.network.calls) == 2
    cluster.run(1)
    assert all(put.called for put in puts)
    assert batches == [50, 11]


def test_calls_that_follow_an_answer_form_one_batch(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    followers = []

    def follow(result):
        followers.append(clerk.get("k"))
        return result

    gets = [clerk.get("k").addCallback(follow) for _ in range(20)]
    cluster.run(1)
    assert len(followers) == 20
    assert all(get.called for get in gets + followers)
    assert batches == [20, 20]


def test_until_the_leader_is_known_one_batch_is_in_flight(cluster: FakeCluster, batches: list[int]):
    clerk = cluster.clerk()
    cluster.network.cut = dict.fromkeys(cluster.groups[1].endpoints)
    gets = []
    for _ in range(20):
        gets.append(clerk.get("k", timeout=30.0))
        cluster.run(0.001)
    assert cluster.network.count(KV_READ) == 1
    cluster.network.cut = {}
    cluster.run(5)
    assert all(get.called for get in gets)


def test_reads_do_not_wait_for_writes(cluster: FakeCluster, clerk: Clerk):
    cluster.faults = [fake.silent] * BATCHES_IN_FLIGHT_MAX
    for _ in range(BATCHES_IN_FLIGHT_MAX):
        clerk.put("k", "v")
        cluster.run(0.0001)
    assert cluster.result(clerk.get("k"), seconds=0.1) == "warm"


def test_a_retried_batch_keeps_its_order_and_includes_new_calls(cluster: FakeCluster, clerk: Clerk, batches: list[int]):
    cluster.faults = [fake.refused]
    puts = [clerk.append("k", f"{number},") for number in range(3)]
    cluster.run(0.0001)
    puts.append(clerk.append("k", "3,"))
    cluster.faults.append(fake.refused)
    cluster.run(1)
    assert all(put.called for put in puts)
    assert cluster.result(clerk.get("k")) == "warm0,1,2,3,"
    assert batches[0] == 4


def test_calls_in_flight_to_a_removed_group_are_sent_to_the_new_one():
    cluster = FakeCluster(gids=(1, 2))
    clerk = cluster.clerk()
    cluster.result(clerk.put("k", "warm"))
    old = next(group for group in cluster.groups.values() if group.copies)
    new = cluster.groups[3 - old.gid]
    cluster.faults = [fake.dropped]
    in_flight = clerk.append("k", "+")
    cluster.run(0.001)
    cluster.configure((new.gid,) * 8)
    newest = cluster.configurations[-1]
    kept = tuple(member for member in newest.members if member.gid == new.gid)
    cluster.configurations[-1] = fake.Configuration(newest.num, newest.shards, kept, newest.holders)
    cluster.network.cut = dict.fromkeys(old.endpoints)
    cluster.result(clerk.configuration())
    cluster.result(in_flight, seconds=3)
    assert cluster.times_executed("+") == 1


def test_calls_refused_by_a_busy_leader_are_sent_before_newer_ones(cluster: FakeCluster, clerk: Clerk):
    """Behind the newer calls they would time out."""
    seen = []

    def watched(cluster, endpoint, verb, body):
        seen.extend(operation.key for operation in GROUP_COMMANDS.decode(body).operations)
        return fake.fine(cluster, endpoint, verb, body)

    cluster.faults = [fake.answering(Busy(1, 0.5, leads=True))]
    cluster.nemesis = lambda: watched
    early = [clerk.put(f"{{k}}early{number}", "v") for number in range(3)]
    cluster.run(0.1)
    late = [clerk.put(f"{{k}}late{number}", "v") for number in range(BATCH_CALLS_MAX)]
    cluster.run(2)
    assert all(put.called for put in early + late)
    assert seen[:4] == ["{k}early0", "{k}early1", "{k}early2", "{k}late0"]


RATE, TIMEOUT, TURN = 1000, 5.0, 0.01


def limit_rate(cluster: FakeCluster) -> None:
    """Let the leader do only RATE calls per second."""
    capacity = [0.0, cluster.clock.seconds()]

    def limited(cluster, endpoint, verb, body):
        count = len(GROUP_COMMANDS.decode(body).operations) if verb == KV_WRITE else 0
        now = cluster.clock.seconds()
        capacity[:] = min(capacity[0] + RATE * (now - capacity[1]), 0.3 * RATE), now
        if count > capacity[0]:
            return fake.answering(Busy(1, 0.1, leads=True))(cluster, endpoint, verb, body)
        capacity[0] -= count
        return fake.fine(cluster, endpoint, verb, body)

    cluster.nemesis = lambda: limited


@pytest.mark.slow
@pytest.mark.parametrize("times", [1, 4])
def test_overload_keeps_throughput_and_refuses_the_other_calls_at_once(cluster: FakeCluster, clerk: Clerk, times):
    """Calls that are shed get Overloaded with retry_after instead of a timeout."""
    limit_rate(cluster)
    done, failures, most = [], [], 0
    for _ in range(round(8 / TURN)):
        for _ in range(round(times * RATE * TURN)):
            put = clerk.put(f"{{k{len(done) % 50}}}", "v", timeout=TIMEOUT)
            put.addCallback(done.append)
            put.addErrback(failures.append)
        most = max(most, len(clerk.router.calls.pending.waiting))
        cluster.run(TURN)
    cluster.run(TIMEOUT)
    assert {failure.type for failure in failures} <= {Overloaded}
    assert all(failure.value.retry_after >= 0.1 for failure in failures)
    assert most < TIMEOUT * RATE
    assert len(done) >= 0.85 * 8 * RATE
    assert bool(failures) == (times > 1)


@pytest.mark.slow
@pytest.mark.parametrize("tags", [50, 1])
def test_under_overload_leases_are_renewed_before_other_calls(cluster: FakeCluster, clerk: Clerk, tags: int):
    """Otherwise a busy program would lose its locks."""
    limit_rate(cluster)
    renewals = []
    for turn in range(round(8 / TURN)):
        for number in range(round(4 * RATE * TURN)):
            clerk.put(f"{{k{number % tags}}}", "v", timeout=TIMEOUT).addErrback(
                lambda failure: failure.trap(Overloaded)
            )
        if turn % 50 == 0:
            renewal = clerk.router.change_lease("{k0}", LeaseChange("renew", 1), timeout=1.5)
            renewal.addCallback(lambda _, begun: cluster.clock.seconds() - begun, cluster.clock.seconds())
            renewals.append(renewal)
        cluster.run(TURN)
    cluster.run(TIMEOUT)
    assert max(cluster.result(renewal) for renewal in renewals) < 1.0


@pytest.mark.parametrize(
    ("round_trip", "per_second", "size"), [(0.08, 100, 0), (0.7, 5, 0), (0.5, 400, 0), (0.08, 20, BATCH_BYTES // 2)]
)
def test_steady_calls_from_afar_recover_from_an_outage(cluster, clerk, round_trip, per_second, size):
    """The oldest call is then always about to time out, and an attempt that ends with it cannot find the leader."""

    def put_for(seconds):
        results = []
        for _ in range(round(seconds * per_second)):
            clerk.put("k", value, timeout=4).addBoth(results.append)
            cluster.run(1 / per_second)
        return results

    value = "x" * size
    cluster.latency = round_trip / 2
    cluster.network.cut.update(dict.fromkeys(cluster.groups[1].endpoints, NotSent))
    put_for(5)
    cluster.network.cut.clear()
    put_for(10)
    assert {*put_for(2)} == {None}


def test_a_server_that_hangs_does_not_keep_steady_calls_from_the_next_leader(cluster, clerk):
    cluster.network.cut["g1a"], cluster.groups[1].leader, results = None, None, []
    cluster.clock.callLater(4, setattr, cluster.groups[1], "leader", 1)
    for number in range(250):
        clerk.put("k", "", timeout=1).addBoth(lambda result, number=number: results.append((number, result)))
        cluster.run(0.02)
    assert {result for number, result in results if number * 0.02 > 3.3} == {None}


def test_a_large_call_that_has_waited_long_is_sent_between_smaller_ones(cluster, clerk):
    def put_smaller(count):
        for _ in range(count):
            clerk.put("k", "x" * (BATCH_BYTES // 2))

    cluster.latency = 0.1
    cluster.result(clerk.put("k", "x" * BATCH_BYTES).addCallback(lambda _: put_smaller(1)))
    for _ in range(5 * BATCHES_IN_FLIGHT_MAX):  # at different times, so that some are always in flight
        put_smaller(1)
        cluster.run(0.005)
    large = clerk.put("k", "x" * BATCH_BYTES, timeout=1.4)
    put_smaller(5 * BATCHES_IN_FLIGHT_MAX)
    assert cluster.result(large) is None


def test_a_lone_large_call_is_sent_after_its_session_has_opened_slowly(cluster):
    def stalled(cluster, endpoint, verb, body):
        cluster.clock.advance(5.5 if verb == KV_OPEN and endpoint == "g1a" else 0)
        return fake.fine(cluster, endpoint, verb, body)

    cluster.nemesis = lambda: stalled
    assert cluster.result(cluster.clerk().put("k", "x" * BATCH_BYTES)) is None


def test_the_error_names_a_group_that_was_never_reached(cluster):
    cluster.network.cut = dict.fromkeys(cluster.groups[1].endpoints, NotSent)
    with pytest.raises(Unavailable, match=r"the controllers answered, but no server of group 1 did.*forwarded port"):
        cluster.result(cluster.clerk().put("k", "v", timeout=1))
