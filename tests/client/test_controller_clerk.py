"""The ControllerClerk with fake controllers and scripted faults, in virtual time."""

import pytest
from twisted.internet.defer import CancelledError

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.errors import (
    BadRequest,
    Closed,
    NoSuchShard,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    WrongType,
)
from twisted_kv.interfaces import CallNotAuthorized, NotSent
from twisted_kv.state_machine.commands import ErrorOutcome, Expired
from twisted_kv.state_machine.controller_commands import Join, Leave, Move, Readdress
from twisted_kv.transport.protocol import CTL_CHANGE, CTL_ENROLL, Iam


@pytest.fixture
def cluster():
    return FakeCluster()


@pytest.fixture
def clerk(cluster: FakeCluster):
    """A ControllerClerk that has found the leader and has a session."""
    clerk = cluster.controller_clerk()
    cluster.result(clerk.leave([9]))
    cluster.changes.clear()
    cluster.network.calls.clear()
    return clerk


def failed(deferred):
    failures = []
    deferred.addErrback(failures.append)
    assert failures, "it has not failed"
    return failures[0].value


def test_each_change_returns_the_configuration_that_it_created(cluster: FakeCluster, clerk: ControllerClerk):
    num = cluster.newest.num
    calls = [
        clerk.join({7: ["b", "a"], 2: ("c",)}, identities={7: "id"}),
        clerk.leave((3, 4)),
        clerk.move(5, 7),
        clerk.readdress(7, ["d"]),
    ]
    made = [cluster.result(call).num for call in calls]
    assert cluster.changes == [
        Join(((2, ("c",)), (7, ("b", "a"))), ((7, "id"),)),
        Leave((3, 4)),
        Move(5, 7),
        Readdress(7, ("d",)),
    ]
    assert made == [num + 1, num + 2, num + 3, num + 4]


def test_query_returns_any_configuration(cluster: FakeCluster, clerk: ControllerClerk):
    assert cluster.result(clerk.query()).num == cluster.newest.num
    assert cluster.result(clerk.query(0)).num == 0
    with pytest.raises(NoSuchShard):
        cluster.result(clerk.query(-2))


@pytest.mark.parametrize(
    "fault",
    [fake.refused, fake.dropped, fake.silent, fake.lost, fake.late, fake.unsettled_done, fake.busy, fake.nonsense],
)
def test_a_retried_change_makes_one_configuration(cluster: FakeCluster, clerk: ControllerClerk, fault):
    """Hazard 40."""
    num = cluster.newest.num
    cluster.faults = [fault, fault]
    assert cluster.result(clerk.move(1, 1)).num == num + 1
    cluster.run(5)
    assert cluster.changes == [Move(1, 1)]


def test_concurrent_changes_share_a_session_which_is_opened_with_retries(cluster: FakeCluster):
    cluster.faults = [fake.refused, fake.lost, fake.not_leading]
    clerk = cluster.controller_clerk()
    calls = [clerk.move(shard, 1) for shard in range(3)]
    for call in calls:
        cluster.result(call)
    assert sorted(change.shard for change in cluster.changes) == [0, 1, 2]
    cluster.network.calls.clear()
    cluster.result(clerk.move(3, 1))
    assert cluster.network.count(CTL_ENROLL) == 0


def test_a_change_in_a_lost_session_ends_with_outcome_unknown_if_it_may_have_been_executed(
    cluster: FakeCluster, clerk: ControllerClerk
):
    """Hazard 42."""
    cluster.faults = [fake.lost, fake.sessions_lost]
    with pytest.raises(OutcomeUnknown):
        cluster.result(clerk.move(1, 1))
    assert cluster.changes == [Move(1, 1)]
    cluster.result(clerk.move(2, 1))
    assert cluster.changes == [Move(1, 1), Move(2, 1)], "the next change opens another session"


def test_a_lost_session_is_replaced_if_no_attempt_can_have_been_executed(cluster: FakeCluster, clerk: ControllerClerk):
    cluster.faults = [fake.answering(Expired())]
    cluster.result(clerk.move(1, 1))
    assert cluster.changes == [Move(1, 1)]
    assert cluster.network.count(CTL_ENROLL) == 1


@pytest.mark.parametrize("error", ["Overloaded", "Unavailable"])
def test_a_refusal_that_servers_do_not_store_leaves_earlier_attempts_open(
    cluster: FakeCluster, clerk: ControllerClerk, error
):
    """Hazard 40: the first attempt may still be in a log."""
    cluster.faults = [fake.silent, fake.answering(ErrorOutcome(error, "not now"))]
    with pytest.raises(OutcomeUnknown):
        cluster.result(clerk.move(1, 1))
    cluster.faults = [fake.answering(ErrorOutcome(error, "not now"))]
    with pytest.raises((Overloaded, Unavailable)):
        cluster.result(clerk.move(1, 1))


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (fake.refused, Unavailable),
        (fake.silent, OutcomeUnknown),
        (fake.unsettled, OutcomeUnknown),
        (fake.busy, Overloaded),
    ],
)
def test_errors_at_the_timeout(cluster: FakeCluster, clerk: ControllerClerk, fault, error):
    """A query never ends with OutcomeUnknown."""
    cluster.nemesis = lambda: fault
    change, query = clerk.leave([1], timeout=2.0), clerk.query(timeout=2.0)
    with pytest.raises(error):
        cluster.result(change, seconds=2.5)
    assert isinstance(failed(query), Overloaded if error is Overloaded else Unavailable)
    assert cluster.changes == []


def test_a_refusal_by_the_controllers_is_raised(cluster: FakeCluster, clerk: ControllerClerk):
    with pytest.raises(BadRequest, match="a gid is at least 1"):
        cluster.result(clerk.join({0: ["a"]}))


@pytest.mark.parametrize(
    "call",
    [
        lambda clerk: clerk.join([1, 2]),
        lambda clerk: clerk.join({"1": ["a"]}),
        lambda clerk: clerk.join({1: "tcp:h:1"}),
        lambda clerk: clerk.join({1: [b"tcp:h:1"]}),
        lambda clerk: clerk.leave("12"),
        lambda clerk: clerk.leave(1),
        lambda clerk: clerk.move("1", 1),
        lambda clerk: clerk.move(1, True),
        lambda clerk: clerk.readdress(1, None),
        lambda clerk: clerk.query("newest"),
        lambda clerk: clerk.audit("all"),
        lambda clerk: clerk.probe("tcp:h:1"),
        lambda clerk: clerk.probe(["tcp:h:1"], timeout="1"),
    ],
)
def test_an_invalid_argument_fails_the_deferred_and_is_not_sent(cluster: FakeCluster, clerk: ControllerClerk, call):
    assert isinstance(failed(call(clerk)), WrongType)
    assert cluster.network.calls == []


def test_a_number_out_of_range_is_a_bad_request(cluster: FakeCluster, clerk: ControllerClerk):
    assert isinstance(failed(clerk.move(1 << 70, 1)), BadRequest)
    assert isinstance(failed(clerk.owner(1 << 70)), BadRequest)


def test_a_cancelled_change_is_not_sent_again_and_its_late_copy_is_refused(
    cluster: FakeCluster, clerk: ControllerClerk
):
    """Cancelling a change advances the floor, which the controllers learn from the next change."""
    cluster.faults = [fake.silent]
    change = clerk.move(1, 1)
    cluster.run(0.1)
    change.cancel()
    assert isinstance(failed(change), CancelledError)
    cluster.run(5)
    assert cluster.network.count(CTL_CHANGE) == 1
    floors = []

    def watched(cluster, endpoint, verb, body):
        floors.append(fake.CONTROLLER_COMMANDS.decode(body).floor)
        return fake.fine(cluster, endpoint, verb, body)

    cluster.nemesis = lambda: watched
    cluster.result(clerk.move(2, 1))
    assert floors[-1] == 3, "the first change and the cancelled one are below the floor"


def test_probe_returns_the_identities_of_servers(cluster: FakeCluster, clerk: ControllerClerk):
    cluster.network.cut = {"g1b": None, "g1c": NotSent}
    identities = cluster.result(clerk.probe(["g1a", "g1b", "g1c", "g1a"]))
    assert identities == {"g1a": Iam(1, 1, "group 1"), "g1b": None, "g1c": None}
    cluster.faults = [fake.nonsense]
    assert cluster.result(clerk.probe(["g1a"])) == {"g1a": None}


def test_probe_fails_if_all_servers_refuse_to_answer(cluster: FakeCluster, clerk: ControllerClerk):
    """Else a join by a user without rights would report that the group is not running."""
    cluster.network.cut = {"g1a": CallNotAuthorized, "g1b": CallNotAuthorized}
    assert cluster.result(clerk.probe(["g1a", "g1b", "g1c"])) == {"g1a": None, "g1b": None, "g1c": Iam(1, 3, "group 1")}
    with pytest.raises(NotAuthorized):
        cluster.result(clerk.probe(["g1a", "g1b"]))


def test_close_settles_every_call_and_leaves_no_delayed_calls(cluster: FakeCluster, clerk: ControllerClerk):
    cluster.nemesis = lambda: fake.silent
    change, query, probe = clerk.move(1, 1), clerk.query(), clerk.probe(["g1a"])
    cluster.run(0.1)
    assert clerk.close().called
    assert isinstance(failed(change), OutcomeUnknown)
    assert isinstance(failed(query), Closed)
    assert cluster.result(probe) == {"g1a": None}
    assert isinstance(failed(clerk.move(1, 1)), Closed)
    assert isinstance(failed(clerk.probe(["g1a"])), Closed)
    assert cluster.clock.getDelayedCalls() == []
