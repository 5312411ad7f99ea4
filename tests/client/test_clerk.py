"""The Clerk with a fake cluster and scripted faults, in virtual time."""

import random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.internet.defer import CancelledError, ensureDeferred, succeed

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster, warm
from twisted_kv.client.calls.router import Router
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import KEY_BYTES_MAX, VALUE_BYTES_CEILING, VALUE_BYTES_DEFAULT
from twisted_kv.errors import (
    BadRequest,
    Closed,
    KeyTooLong,
    KVError,
    NoSuchShard,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    ValueTooLarge,
    WrongType,
)
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.state_machine.commands import GROUP_COMMANDS, WrongGroup
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, shard_of
from twisted_kv.transport.protocol import (
    ANSWERS,
    CTL_QUERY,
    KV_OPEN,
    KV_READ,
    KV_WRITE,
    Busy,
    ErrorAnswer,
    Outcomes,
    WrongCluster,
)


@pytest.fixture
def cluster():
    return FakeCluster()


def failed(deferred):
    """Return the error of a failed Deferred, and handle it."""
    failures = []
    deferred.addErrback(failures.append)
    assert failures, "it has not failed"
    return failures[0].value


def test_a_subclass_may_override_each_step_of_a_call(cluster: FakeCluster):
    """Also if the router is compiled, which would otherwise call its own functions directly."""
    used = []

    def overridden(base, name):
        def method(self, *args, **options):
            used.append(name)
            return getattr(base, name)(self, *args, **options)

        return method

    steps = ("begin", "_check", "route", "session_of", "retry_later")
    router = type("OwnRouter", (Router,), {name: overridden(Router, name) for name in steps})
    methods = {name: overridden(Clerk, name) for name in ("put", "get", "entry", "lease", "transact")}
    subclass = type("Subclass", (Clerk,), {**methods, "_make_router": lambda _, *arguments: router(*arguments)})
    clerk = subclass(fake.CONTROLLERS, cluster.clock, cluster.random, cluster.network)
    cluster.result(clerk.put("k", "v"))
    assert set(used) == {"put", *steps}
    used.clear()
    cluster.result(clerk.get_many(["k"]))
    assert set(used) == {"get", "begin", "_check", "route"}
    clerk.router.due_jobs._unreadable["queue/{name}/"] = None  # this cluster executes no transactions
    cluster.result(ensureDeferred(clerk._queue_layout_cache.get("name").read()))
    for name, call in (
        ("entry", lambda: clerk.update("k", str)),
        ("lease", clerk.lock("name").acquire),
        ("transact", lambda: clerk.queue("name").put("job")),
    ):
        call().addErrback(lambda _: None).cancel()
        assert name in used


def test_a_subclass_may_set_the_timeout(cluster: FakeCluster):
    clerk = type("Subclass", (Clerk,), {"timeout": 0.5})(
        fake.CONTROLLERS, cluster.clock, cluster.random, cluster.network
    )
    cluster.network.cut = dict.fromkeys(fake.CONTROLLERS)
    with pytest.raises(Unavailable):
        cluster.result(clerk.get("k"))
    assert cluster.clock.seconds() < 1


# ── results of the calls ───────────────────────────────────────────────────────────────────────────


def test_results_of_every_call(cluster: FakeCluster):
    clerk = cluster.clerk()
    run = cluster.result
    assert run(clerk.get("k")) == ""
    assert run(clerk.get("k", default=None)) is None
    assert run(clerk.put("k", "v")) is None
    assert run(clerk.append("k", "w")) is None
    assert run(clerk.get("k", default=None)) == "vw"
    assert run(clerk.put_hash("k", "x")) == "vw"
    assert run(clerk.put_hash("absent", "x")) == ""
    assert run(clerk.delete("k")) is True
    assert run(clerk.delete("k")) is False


def test_a_value_keeps_its_type(cluster: FakeCluster):
    """Appending text to bytes is an error of the state machine."""
    clerk = cluster.clerk()
    cluster.result(clerk.put("k", b"\x00\xff"))
    assert cluster.result(clerk.get("k")) == b"\x00\xff"
    with pytest.raises(WrongType):
        cluster.result(clerk.append("k", "text"))


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda clerk: clerk.put("", "v"), KeyTooLong),
        (lambda clerk: clerk.get("é" * (KEY_BYTES_MAX // 2 + 1)), KeyTooLong),
        (lambda clerk: clerk.get(b"k"), WrongType),
        (lambda clerk: clerk.get("\ud800"), WrongType),
        (lambda clerk: clerk.put("k", 7), WrongType),
        (lambda clerk: clerk.put("k", "\ud800"), WrongType),
        (lambda clerk: clerk.append("k", None), WrongType),
        (lambda clerk: clerk.put("k", b"x" * (VALUE_BYTES_CEILING + 1)), ValueTooLarge),
    ],
)
def test_an_invalid_argument_fails_the_deferred_and_is_not_sent(cluster: FakeCluster, call, error):
    assert type(failed(call(cluster.clerk()))) is error
    assert cluster.network.calls == []


def test_the_error_for_a_large_value_names_the_limit_of_the_cluster_once_it_is_known(cluster: FakeCluster):
    """Before that only the largest limit of any cluster is enforced."""
    too_large = b"x" * (VALUE_BYTES_CEILING + 1)
    clerk = cluster.clerk()
    line = failed(clerk.put("k", too_large)).text
    assert f"the limit is {VALUE_BYTES_CEILING} in any cluster" in line and str(VALUE_BYTES_DEFAULT) in line
    cluster.result(clerk.put("k", "v"))
    line = failed(clerk.put("k", too_large)).text
    assert line.endswith(f"the limit is {VALUE_BYTES_DEFAULT}")


class Text(str):
    """Like an enumeration of strings."""


class Octets(bytes):
    """Like a subclass that adds methods."""


def test_subclasses_of_str_and_bytes_are_sent_as_their_content(cluster: FakeCluster):
    """Else one such call would spoil its whole batch."""
    clerk = cluster.clerk()
    calls = [clerk.put(Text("k"), Text("v")), clerk.put("b", Octets(b"\xff")), clerk.put("n", "w")]
    for call in calls:
        cluster.result(call)
    assert [cluster.result(clerk.get(key)) for key in (Text("k"), "b", "n")] == ["v", b"\xff", "w"]


@pytest.mark.parametrize(
    ("timeout", "kind", "text"),
    [
        *[(timeout, BadRequest, "above 0 and below 1,000,000,000 seconds") for timeout in (0, -1, 1e12, 10**400)],
        *[(timeout, BadRequest, "above 0 and below 1,000,000,000 seconds") for timeout in (float("nan"), float("inf"))],
        ("5", WrongType, "a number of seconds, not str"),
        (True, WrongType, "a number of seconds, not bool"),
    ],
    ids=str,
)
def test_a_timeout_is_a_number_of_seconds(cluster: FakeCluster, timeout, kind, text):
    clerk = cluster.clerk()
    for call in (
        clerk.get("k", timeout=timeout),
        clerk.scan(0, None, 1, timeout=timeout),
        clerk.configuration(timeout=timeout),
        cluster.controller_clerk().query(timeout=timeout),
    ):
        error = failed(call)
        assert (type(error), error.text) == (kind, f"a timeout must be {text}")
    assert cluster.network.calls == []


def test_the_value_limit_in_the_configuration_is_enforced(cluster: FakeCluster):
    clerk = warm(cluster)
    assert isinstance(failed(clerk.put("k", b"x" * (VALUE_BYTES_DEFAULT + 1))), ValueTooLarge)


@pytest.mark.parametrize(
    ("arguments", "kind"),
    [
        (("0", None, 1), WrongType),
        ((True, None, 1), WrongType),
        ((0.5, None, 1), WrongType),
        ((0, b"a", 1), WrongType),
        ((0, "\ud800", 1), WrongType),
        ((0, None, "1"), WrongType),
        ((0, None, None), WrongType),
        ((0, None, 2**64), BadRequest),
        ((2**64, None, 1), BadRequest),
    ],
    ids=str,
)
def test_a_scan_with_invalid_arguments_is_not_sent(cluster: FakeCluster, arguments, kind):
    assert type(failed(cluster.clerk().scan(*arguments))) is kind
    assert cluster.network.calls == []


def test_scan_returns_keys_in_order(cluster: FakeCluster):
    clerk = cluster.clerk()
    for key in ("{t}b", "{t}a"):
        cluster.result(clerk.put(key, key))
    configuration = cluster.result(clerk.configuration())
    shard = next(shard for shard, copy in cluster.groups[1].copies.items() if copy.values)
    scanned = cluster.result(clerk.scan(shard, None, 1000))
    assert configuration.num == 1
    assert (scanned.keys, scanned.values, scanned.last) == (("{t}a", "{t}b"), ("{t}a", "{t}b"), True)
    assert cluster.result(clerk.scan(shard, "{t}a", 1000)).keys == ("{t}b",)


def test_scan_waits_for_a_moving_shard_and_refuses_an_unknown_one():
    cluster = FakeCluster(gids=(1, 2))
    clerk = warm(cluster)
    cluster.configure((2,) * 8)
    assert cluster.result(clerk.scan(0, None, 1000)).last
    with pytest.raises(NoSuchShard):
        cluster.result(clerk.scan(8, None, 1000))
    cluster.configure((0,) * 8)
    for group in cluster.groups.values():
        group.copies.clear()
    with pytest.raises(Unavailable):
        cluster.result(clerk.scan(0, None, 1000, timeout=1.0))
    cluster.result(clerk.close())
    with pytest.raises(Closed):
        cluster.result(clerk.scan(0, None, 1000))


# ── batches ────────────────────────────────────────────────────────────────────────────────────────


def test_calls_of_one_reactor_turn_share_one_request(cluster: FakeCluster):
    """Sessions of all shards are opened in one request, too."""
    clerk = cluster.clerk()
    puts = [clerk.put(f"k{n}", f"v{n}") for n in range(100)]
    cluster.result(puts[-1])
    assert all(put.called for put in puts)
    # Following the hint to the leader may cost a call more.
    assert cluster.network.count(KV_OPEN) <= 3
    assert cluster.network.count(KV_WRITE) == 1
    assert [operation.key for operation in cluster.executed] == [f"k{n}" for n in range(100)], "issue order is kept"
    gets = [clerk.get(f"k{n}") for n in range(100)]
    cluster.run(0.1)
    assert [cluster.result(get) for get in gets] == [f"v{n}" for n in range(100)]
    assert cluster.network.count(KV_READ) == 1


def test_groups_get_separate_requests():
    cluster = FakeCluster(gids=(1, 2))
    clerk = cluster.clerk()
    for _ in range(2):
        puts = [clerk.put(f"k{n}", "v") for n in range(50)]
        cluster.run(1)
        assert all(put.called for put in puts)
        writes = [endpoint for endpoint, verb in cluster.network.calls if verb == KV_WRITE]
        assert sorted(writes) == ["g1a", "g2a"]
        cluster.network.calls.clear()


def test_a_rejected_call_does_not_fail_the_others_of_its_batch(cluster: FakeCluster):
    """The batch is halved until the rejected call is alone."""
    clerk = warm(cluster)

    def reject_key(cluster, endpoint, verb, body):
        if any(operation.value == "bad" for operation in GROUP_COMMANDS.decode(body).operations):
            return ANSWERS.encode(ErrorAnswer(1, "ValueTooLarge", "too large here"))
        return fake.fine(cluster, endpoint, verb, body)

    cluster.faults = [reject_key] * 50
    puts = [clerk.put("k", "bad" if n == 5 else f"v{n}") for n in range(20)]
    cluster.run(1)
    assert isinstance(failed(puts.pop(5)), ValueTooLarge)
    assert [cluster.result(put) for put in puts] == [None] * 19
    assert cluster.times_executed("bad") == 0


def test_results_missing_in_an_answer_are_fetched_by_a_retry(cluster: FakeCluster):
    """With the same ids, so nothing is executed twice."""
    clerk = warm(cluster)

    def answer_partly(cluster, endpoint, verb, body):
        answer = ANSWERS.decode(cluster.serve(endpoint, verb, body))
        return ANSWERS.encode(Outcomes(answer.node, answer.outcomes[:1]))

    cluster.faults = [answer_partly, answer_partly]
    puts = [clerk.put("k", f"v{n}") for n in range(3)]
    cluster.run(1)
    assert [cluster.result(put) for put in puts] == [None] * 3
    assert [cluster.times_executed(f"v{n}") for n in range(3)] == [1, 1, 1]
    cluster.faults = [answer_partly]
    gets = [clerk.get("k") for _ in range(2)]
    cluster.run(1)
    assert [cluster.result(get) for get in gets] == ["v2", "v2"]


# ── exactly once ───────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    "fault",
    [fake.refused, fake.dropped, fake.silent, fake.lost, fake.unsettled, fake.unsettled_done, fake.busy, fake.nonsense],
)
def test_a_retry_has_the_same_ids(cluster: FakeCluster, fault):
    """Hazard 40, scenario 11: the write is executed once, with any fault in the first attempts."""
    clerk = warm(cluster)
    cluster.faults = [fault, fault]
    cluster.result(clerk.append("k", "+"))
    assert cluster.times_executed("+") == 1
    assert cluster.result(clerk.get("k")) == "warm+"


def test_a_retry_at_the_new_owner_is_not_executed_again():
    """Hazard 41, scenarios 14 and 15: executed by one group, answered by another one, with the same ids."""
    cluster = FakeCluster(gids=(1, 2))
    clerk = warm(cluster)

    def moved(cluster, endpoint, verb, body):
        cluster.serve(endpoint, verb, body)
        cluster.configure(tuple(3 - gid for gid in cluster.newest.shards))
        return LostAnswer("lost")

    cluster.faults = [moved]
    cluster.result(clerk.append("k", "+"))
    assert cluster.times_executed("+") == 1
    assert cluster.result(clerk.get("k")) == "warm+"


def test_two_clerks_never_share_a_session(cluster: FakeCluster):
    """Hazard 42, scenario 12: ids are random, so writes of a second Clerk are not taken for repeats."""
    first, second = cluster.clerk(seed=1), cluster.clerk(seed=2)
    cluster.result(first.append("k", "a"))
    cluster.result(second.append("k", "b"))
    assert cluster.result(first.get("k")) == "ab"
    assert sum(len(copy.sessions) for copy in cluster.groups[1].copies.values()) == 2


def test_a_cancelled_call_is_not_sent_again_and_its_late_copy_is_refused(cluster: FakeCluster):
    """Cancelling a call advances the floor of its session."""
    clerk = warm(cluster)
    cluster.faults = [fake.late]
    put = clerk.append("k", "late")
    cluster.run(0.003)
    put.cancel()
    assert isinstance(failed(put), CancelledError)
    cluster.result(clerk.append("k", "+"))
    cluster.run(5)
    assert cluster.times_executed("late") == 0
    assert cluster.result(clerk.get("k")) == "warm+"


def test_the_neighbours_of_a_cancelled_call_get_their_own_answers(cluster: FakeCluster):
    """Scenario 18: results belong to the calls in the order in which they were sent."""
    clerk = warm(cluster)
    for begin, verb, results in ((clerk.delete, KV_WRITE, [True, False]), (clerk.get, KV_READ, ["warm", ""])):
        cluster.result(clerk.put("k", "warm"))
        cluster.network.calls.clear()
        first, second, third = begin("{k}gone"), begin("k"), begin("{k}never")
        cluster.run(0.0005)
        assert cluster.network.count(verb) == 1, "all in flight"
        first.cancel()
        assert isinstance(failed(first), CancelledError)
        assert [cluster.result(second), cluster.result(third)] == results
        assert cluster.network.count(verb) == 1


def test_a_call_cancelled_in_the_queue_is_never_sent(cluster: FakeCluster):
    clerk = warm(cluster)
    put = clerk.put("k", "never")
    put.cancel()
    assert isinstance(failed(put), CancelledError)
    cluster.run(1)
    assert cluster.network.calls == []


# ── deadlines ──────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (fake.refused, Unavailable),
        (fake.unreachable, Unavailable),
        (fake.not_leading, Unavailable),
        (fake.dropped, OutcomeUnknown),
        (fake.silent, OutcomeUnknown),
        (fake.unsettled, OutcomeUnknown),
        (fake.nonsense, OutcomeUnknown),
        (fake.busy, Overloaded),
    ],
)
def test_errors_at_the_deadline(cluster: FakeCluster, fault, error):
    """Scenario 20: OutcomeUnknown if and only if some attempt may have entered a log."""
    clerk = warm(cluster)
    cluster.faults = [fault] * 10_000
    put, get = clerk.put("k", "v", timeout=3.0), clerk.get("k", timeout=3.0)
    start = cluster.clock.seconds()
    with pytest.raises(error) as raised:
        cluster.result(put)
    assert cluster.clock.seconds() == pytest.approx(start + 3.0)
    assert raised.value.definite is (error is not OutcomeUnknown)
    assert isinstance(failed(get), Overloaded if error is Overloaded else Unavailable), "never unknown for a get"


def test_one_unsettled_attempt_makes_the_outcome_unknown(cluster: FakeCluster):
    """Hazard 40: later definite refusals do not make the outcome known."""
    clerk = warm(cluster)
    cluster.faults = [fake.dropped] + [fake.refused] * 10_000
    with pytest.raises(OutcomeUnknown):
        cluster.result(clerk.put("k", "v", timeout=3.0))
    cluster.faults = []
    cluster.run(2)  # a configuration query in the background would get the next fault
    cluster.result(clerk.get("k"))
    cluster.faults = [fake.dropped] + [fake.rejected] * 10
    with pytest.raises(OutcomeUnknown):
        cluster.result(clerk.put("k", "v", timeout=3.0))


def test_a_call_reported_as_not_executed_is_never_sent_again(cluster: FakeCluster):
    """A definite error also promises that the write will not take effect later."""
    clerk = warm(cluster)
    cluster.faults = [fake.refused] * 10_000
    put = clerk.put("k", "too late", timeout=1.0)
    waiting = clerk.put("k", "in time", timeout=20.0)
    cluster.run(2)
    assert isinstance(failed(put), Unavailable)
    cluster.faults = []
    cluster.result(waiting)
    assert (cluster.times_executed("too late"), cluster.times_executed("in time")) == (0, 1)


def test_an_attempt_ends_before_the_deadline_so_that_its_answer_counts(cluster: FakeCluster):
    """Servers that cannot be reached have executed nothing, also for calls with different deadlines."""
    clerk = warm(cluster)
    cluster.nemesis = lambda: fake.unreachable
    cluster.network.cut = dict.fromkeys(cluster.groups[1].endpoints, NotSent)
    puts = [clerk.put("k", "v", timeout=1.5 + 0.3 * number) for number in range(10)]
    cluster.run(5)
    assert [type(failed(put)) for put in puts] == [Unavailable] * 10


def test_a_call_with_too_little_time_is_not_sent(cluster: FakeCluster):
    clerk = warm(cluster)
    put = clerk.put("k", "v", timeout=0.005)
    cluster.run(1)
    assert isinstance(failed(put), Unavailable)
    assert cluster.network.calls == []


def test_overloaded_has_the_retry_after_of_the_server(cluster: FakeCluster):
    clerk = warm(cluster)
    cluster.faults = [fake.answering(Busy(1, 0.7, leads=True))] * 10_000
    with pytest.raises(Overloaded) as raised:
        cluster.result(clerk.put("k", "v", timeout=2.0))
    assert raised.value.retry_after == 0.7
    assert raised.value.definite
    assert cluster.network.count(KV_WRITE) < 10, "it waits between attempts"


def test_a_group_that_is_starting_is_unavailable_not_overloaded(cluster: FakeCluster):
    clerk = warm(cluster)
    cluster.faults = [fake.answering(Busy(1, 0.7))] * 10_000
    with pytest.raises(Unavailable, match="node 1 was not ready: it is starting, waits for its peers"):
        cluster.result(clerk.put("k", "v", timeout=2.0))


def test_without_a_controller_a_write_is_unavailable(cluster: FakeCluster):
    cluster.network.cut = dict.fromkeys(fake.CONTROLLERS)
    with pytest.raises(Unavailable):
        cluster.result(cluster.clerk().put("k", "v", timeout=2.0))


def test_a_rejection_by_the_controllers_fails_the_call_at_once(cluster: FakeCluster):
    cluster.faults = [fake.answering(ErrorAnswer(1, "NotAuthorized", "no"))]
    with pytest.raises(KVError, match="no"):
        cluster.result(cluster.clerk().put("k", "v"), seconds=1)


# ── routing ────────────────────────────────────────────────────────────────────────────────────────


def test_the_clerk_waits_for_a_shard_without_a_group(cluster: FakeCluster):
    """Scenario 47: the Clerk waits and queries the controllers, but does not fail."""
    cluster.configure((0,) * 8)
    clerk = cluster.clerk()
    put = clerk.put("k", "v")
    cluster.run(2)
    assert not put.called
    assert 10 < cluster.network.count(CTL_QUERY) < 60, "about ten times a second"
    cluster.configure((1,) * 8)
    start = cluster.clock.seconds()
    cluster.result(put)
    assert cluster.clock.seconds() - start < 0.2


def test_a_configuration_that_the_controllers_do_not_have_is_queried_at_the_usual_rate(cluster: FakeCluster):
    """A group of another cluster may refer to a number that these controllers never reach."""

    def ahead(cluster, endpoint, verb, body):
        if endpoint in fake.CONTROLLERS:
            return fake.fine(cluster, endpoint, verb, body)
        return ANSWERS.encode(Outcomes(1, (WrongGroup(cluster.newest.num + 1, 9),)))

    cluster.nemesis = lambda: ahead
    get = cluster.clerk().get("k")
    cluster.run(2)
    assert not get.called
    assert 10 < cluster.network.count(CTL_QUERY) < 60, "about ten times a second"


def test_the_timeout_error_names_a_shard_without_group(cluster: FakeCluster):
    cluster.configure((0,) * 8)
    with pytest.raises(Unavailable, match="no group serves shard"):
        cluster.result(cluster.clerk().put("k", "v", timeout=1.0))


def test_after_wrong_group_the_clerk_retries_at_the_owner_with_the_same_ids():
    """Scenario 47: the Clerk refreshes its configuration and retries at the owner."""
    cluster = FakeCluster(gids=(1, 2))
    clerk = warm(cluster)
    cluster.configure(tuple(3 - gid for gid in cluster.newest.shards))
    start = cluster.clock.seconds()
    cluster.result(clerk.append("k", "+"))
    assert cluster.clock.seconds() - start < 0.05, "a newer configuration is fetched without waiting"
    assert cluster.times_executed("+") == 1
    assert cluster.result(clerk.get("k")) == "warm+"


def test_a_moving_shard_is_reached_by_the_hints_of_the_groups():
    """While the shard moves, the new group names the old one, which still serves it; afterwards the old one names the
    new.
    """
    cluster = FakeCluster(gids=(1, 2))
    clerk = warm(cluster)
    owner = next(group.gid for group in cluster.groups.values() if group.copies)
    cluster.configure((3 - owner,) * 8, move=False)
    cluster.result(clerk.configuration())
    start = cluster.clock.seconds()
    cluster.result(clerk.append("k", "+"))
    assert cluster.clock.seconds() - start < 0.05
    cluster.network.calls.clear()
    cluster.result(clerk.append("k", "+"))
    assert len(cluster.network.calls) == 1, "the hint is remembered"
    for shard in range(8):
        cluster.move(shard, 3 - owner)
    cluster.result(clerk.append("k", "+"))
    assert cluster.result(clerk.get("k")) == "warm+++"


def before_a_move():
    """Return a cluster, a Clerk and the present owner of all shards, which the configuration gives to another group."""
    cluster = FakeCluster(gids=(1, 2))
    clerk = warm(cluster)
    owner = next(group for group in cluster.groups.values() if group.copies)
    cluster.configure((3 - owner.gid,) * 8, move=False)
    cluster.result(clerk.configuration())
    return cluster, clerk, owner


@pytest.mark.parametrize("wrong", [NotSent, None])
def test_a_hint_to_a_group_that_was_shut_down_is_removed(wrong):
    """A source group may be shut down after the move. The configuration already names the new owner."""
    cluster, clerk, owner = before_a_move()
    cluster.result(clerk.append("k", "+"))
    for shard in range(8):
        cluster.move(shard, 3 - owner.gid)
    cluster.network.cut = dict.fromkeys(owner.endpoints, wrong)
    in_flight = clerk.append("k", "+")
    cluster.run(0.5)
    for call in (clerk.get("k"), clerk.put("another", "v"), in_flight):
        cluster.result(call, seconds=10)
    assert cluster.result(clerk.get("k")) == "warm++"


def test_a_scan_follows_the_configuration_not_an_old_hint():
    cluster, clerk, owner = before_a_move()
    assert cluster.result(clerk.get("k")) == "warm"
    for shard in range(8):
        cluster.move(shard, 3 - owner.gid)
    assert cluster.result(clerk.scan(shard_of("k", 8), None, 1000), seconds=3).keys == ("k",)


def test_groups_that_refer_to_each_other_cause_no_busy_loop():
    cluster = FakeCluster(gids=(1, 2))
    clerk = warm(cluster)
    groups = list(cluster.groups.values())
    copies = [group.copies for group in groups]
    for group in groups:
        group.copies = {}
        group._copy = lambda shard, group=group: fake.WrongGroup(1, 3 - group.gid)
    put = clerk.append("k", "+")
    cluster.run(1)
    assert cluster.network.count(KV_WRITE) < 60
    for group, copy in zip(groups, copies, strict=True):
        group.copies = copy
        del group._copy
    cluster.result(put)
    assert cluster.times_executed("+") == 1


def test_new_endpoints_of_a_group_are_found(cluster: FakeCluster):
    """After a readdress the Clerk cannot reach the group and queries the configuration."""
    clerk = warm(cluster)
    old, group = cluster.newest, cluster.groups[1]
    cluster.network.cut = dict.fromkeys(group.endpoints, NotSent)
    group.endpoints = ("n1", "n2", "n3")
    put = clerk.append("k", "+")
    cluster.run(1)
    cluster.configurations.append(Configuration(2, old.shards, (GroupEntry(1, 1, group.endpoints),), old.holders))
    cluster.result(put)
    assert cluster.times_executed("+") == 1
    assert cluster.result(clerk.get("k")) == "warm+"


def test_calls_continue_soon_after_a_leader_is_killed(cluster: FakeCluster):
    """Less than a second; in this test the election itself takes no time."""
    clerk = warm(cluster)
    cluster.network.cut = {"g1a": NotSent}
    cluster.groups[1].leader = 2
    start = cluster.clock.seconds()
    cluster.result(clerk.append("k", "+"))
    assert cluster.clock.seconds() - start < 0.1


# ── closing ────────────────────────────────────────────────────────────────────────────────────────


def test_close_settles_every_call_and_leaves_no_delayed_calls(cluster: FakeCluster):
    clerk = warm(cluster)
    cluster.faults = [fake.silent]
    in_flight = clerk.put("k", "flying")
    cluster.run(0.01)
    queued, read = clerk.put("k", "queued"), clerk.get("k")
    closing = clerk.close()
    assert closing.called
    assert isinstance(failed(in_flight), OutcomeUnknown)
    assert isinstance(failed(queued), Closed)
    assert isinstance(failed(read), Closed)
    assert isinstance(failed(clerk.put("k", "after")), Closed)
    assert clerk.close().called
    assert cluster.clock.getDelayedCalls() == []


def test_close_ends_scans_that_were_not_sent(cluster: FakeCluster):
    """The reactor of an asyncio client ends with it: nothing that is left there would ever run."""
    clerk = warm(cluster)
    scans = [clerk.count(), ensureDeferred(anext(clerk.keys())), clerk.count()]
    scans[2].cancel()
    clerk.close()
    scans.append(clerk.count())
    assert cluster.clock.getDelayedCalls() == []
    assert [type(failed(scan)) for scan in scans] == [Closed, Closed, CancelledError, Closed]


def test_close_while_querying_the_configuration_leaves_no_delayed_calls(cluster: FakeCluster):
    cluster.network.cut = dict.fromkeys(fake.CONTROLLERS)
    clerk = cluster.clerk()
    put = clerk.put("k", "v")
    cluster.run(0.1)
    clerk.close()
    assert isinstance(failed(put), Closed)
    assert cluster.clock.getDelayedCalls() == []
    cluster.configure((0,) * 8)
    cluster.network.cut = {}
    clerk = cluster.clerk()
    put = clerk.put("k", "v")
    cluster.run(0.5)
    clerk.close()
    assert isinstance(failed(put), Closed)
    cluster.run(1)
    assert cluster.clock.getDelayedCalls() == []


def test_calls_can_be_made_in_callbacks(cluster: FakeCluster):
    clerk = cluster.clerk()
    chained = clerk.put("k", "1").addCallback(lambda _: clerk.append("k", "2")).addCallback(lambda _: clerk.get("k"))
    assert cluster.result(chained) == "12"


@pytest.mark.parametrize("verb", [CTL_QUERY, KV_OPEN])
def test_a_failed_call_can_cancel_others_that_fail_with_it(cluster: FakeCluster, verb: str):
    """As gatherResults does for a program that gives up everything after the first error."""

    def denied(cluster: FakeCluster, endpoint, asked, body):
        if asked == verb:
            return ANSWERS.encode(ErrorAnswer(1, "NotAuthorized", "no"))
        return fake.fine(cluster, endpoint, asked, body)

    cluster.nemesis = lambda: denied
    clerk = cluster.clerk()
    first, second, third = (clerk.put("k", str(number)) for number in range(3))
    first.addErrback(lambda _: second.cancel())
    cluster.run(1)
    assert isinstance(failed(second), CancelledError)
    assert isinstance(failed(third), NotAuthorized)


def shuffled(cluster: FakeCluster, endpoint, verb, body):
    """Move the shards at random."""
    cluster.configure(tuple(cluster.random.choice((1, 2)) for _ in range(3)))
    return fake.fine(cluster, endpoint, verb, body)


FAULTS = [
    fake.refused,
    fake.dropped,
    fake.silent,
    fake.mute,
    fake.lost,
    fake.late,
    fake.unsettled,
    fake.unsettled_done,
    fake.busy,
    fake.not_leading,
    fake.sessions_lost,
    fake.elected,
    shuffled,
]


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    kinds=st.lists(st.sampled_from(FAULTS), min_size=1, max_size=5, unique=True),
    rate=st.sampled_from([0.2, 0.5, 0.8]),
    seed=st.integers(0, 1 << 32),
)
@example([fake.late, fake.elected, fake.refused, fake.silent, fake.unsettled_done], 0.8, 3690)  # a rounded deadline
def test_acknowledged_writes_are_executed_once_and_refused_ones_never(kinds, rate, seed):
    """Hazards 40 to 42, with any faults, and also with copies that arrive long after the call was settled."""
    cluster = FakeCluster(gids=(1, 2), shards=3, seed=seed)
    dice = cluster.random
    clerk = cluster.clerk(seed)
    cluster.result(clerk.put("k0", ""))
    cluster.nemesis = lambda: dice.choice(kinds) if dice.random() < rate else fake.fine
    calls = {}
    for number in range(40):
        value = f"<{number}>"
        call = clerk.append(f"k{dice.randrange(4)}", value, timeout=dice.choice([0.01, 0.3, 2.0, 10.0]))
        calls[value] = []
        call.addBoth(calls[value].append)
        cluster.run(dice.choice([0.0, 0.01, 0.1, 1.0]))
        if dice.random() < 0.05:
            call.cancel()
    cluster.run(10)
    cluster.nemesis = lambda: fake.fine
    cluster.run(5)
    kept = "".join(cluster.result(clerk.get(f"k{key}")) for key in range(4))
    for value, results in calls.items():
        assert len(results) == 1, f"{value} was settled {len(results)} times"
        times = cluster.times_executed(value)
        assert times == kept.count(value)
        if results[0] is None:
            assert times == 1, f"{value} was acknowledged and executed {times} times"
            continue
        error = results[0].value
        assert isinstance(error, OutcomeUnknown | Unavailable | Closed | Overloaded | CancelledError), error
        denied = isinstance(error, KVError) and error.definite
        assert times <= (0 if denied else 1), f"{value}: {error!r}, executed {times} times"
    clerk.close()
    cluster.run(5)
    assert cluster.clock.getDelayedCalls() == []


def test_bad_request_is_the_base_of_argument_errors():
    assert all(issubclass(kind, BadRequest) for kind in (KeyTooLong, ValueTooLarge, WrongType, NoSuchShard))


def test_requests_contain_the_id_of_the_cluster(cluster: FakeCluster):
    """A server of another cluster at the same address then refuses them."""
    clerk = warm(cluster)
    bodies = []
    cluster.faults = [
        lambda cluster, endpoint, verb, body: bodies.append(body) or fake.fine(cluster, endpoint, verb, body)
    ]
    cluster.nemesis = lambda: cluster.faults[0] if cluster.faults else fake.fine
    cluster.result(clerk.put("k", "v"))
    assert GROUP_COMMANDS.decode(bodies[0]).cluster == "cluster"


def replace_cluster(cluster: FakeCluster, shards: int = 8):
    """Start another cluster, whose configurations have lower numbers, at the same addresses."""
    cluster.name = "restored"
    cluster.configurations = [cluster.configurations[0], cluster.assigned(1, (1,), shards)]
    for group in cluster.groups.values():
        group.copies = {}


def test_a_clerk_switches_to_a_cluster_that_replaced_its_own(cluster: FakeCluster):
    """As after a restore at the same addresses: numbers of configurations and sessions start again."""
    clerk = warm(cluster)
    cluster.configure(cluster.newest.shards)
    cluster.result(clerk.configuration())
    assert clerk.cluster == "cluster"
    replace_cluster(cluster)
    assert cluster.result(clerk.put("k", "v")) is None
    assert (clerk.cluster, clerk.router._configuration.num) == ("restored", 1)
    assert cluster.result(clerk.get("k")) == "v"


def test_a_clerk_refuses_an_unrelated_cluster_unless_it_may_follow_any(cluster: FakeCluster):
    clerk = warm(cluster)
    replace_cluster(cluster)
    cluster.name = "unrelated"
    for call in (lambda: clerk.put("k", "v"), lambda: clerk.get("k"), lambda: clerk.count("k"), clerk.configuration):
        with pytest.raises(Unavailable, match=r"cluster unrelated, (and this Clerk uses cluster|not to) cluster"):
            cluster.result(call())
    clerk.router.follows_any_cluster = True
    assert cluster.result(clerk.get("k")) == "" and clerk.cluster == "unrelated"


def test_the_clerk_of_a_server_uses_no_other_cluster_than_its_own(cluster: FakeCluster):
    clerk = Clerk(fake.CONTROLLERS, cluster.clock, random.Random(1), cluster.network, "", lambda: "own")
    with pytest.raises(Unavailable, match="belongs to cluster cluster, not to own"):
        cluster.result(clerk.put("k", "v"))
    cluster.name = "own"
    assert cluster.result(clerk.get("k")) == ""


@pytest.mark.slow
def test_a_new_clerk_waits_while_its_controllers_disagree(cluster: FakeCluster):
    def vote(endpoint, body):
        return succeed(ANSWERS.encode(WrongCluster(1, endpoint, "?")))

    clerk, cluster.network._vote = cluster.clerk(), vote
    with pytest.raises(Unavailable, match="none with a majority"):
        cluster.result(clerk.put("k", "v"))
    assert cluster.network.calls == []
    del cluster.network._vote
    assert cluster.result(clerk.put("k", "v")) is None


def test_a_clerk_that_only_reads_ranges_switches_too(cluster: FakeCluster):
    clerk = warm(cluster)
    replace_cluster(cluster, shards=4)
    with pytest.raises(Unavailable, match="another cluster has replaced this one"):
        cluster.result(clerk.scan(7, None, 1000))
    assert cluster.result(clerk.scan(3, None, 1000)).last
    with pytest.raises(NoSuchShard):
        cluster.result(clerk.scan(7, None, 1000))


def test_the_configuration_is_that_of_the_cluster_that_answers(cluster: FakeCluster):
    clerk = warm(cluster)
    replace_cluster(cluster, shards=4)
    configurations = [clerk.configuration(), clerk.configuration()]
    assert [len(cluster.result(each).shards) for each in configurations] == [4, 4]
    assert clerk.cluster == "restored"


def test_calls_that_another_cluster_ends_can_cancel_each_other(cluster: FakeCluster):
    clerk = warm(cluster)
    cluster.nemesis = lambda: fake.mute
    calls = [clerk.put("k", str(number)) for number in range(3)]
    cluster.run(0.01)
    calls[0].addErrback(lambda _: calls[1].cancel())
    cluster.nemesis = lambda: fake.fine
    replace_cluster(cluster)
    assert cluster.result(clerk.configuration()).num == 1
    assert isinstance(failed(calls[1]), CancelledError)
    assert isinstance(failed(calls[2]), OutcomeUnknown)
