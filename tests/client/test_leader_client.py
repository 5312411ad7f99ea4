"""Which server gets the next attempt, and when."""

import random

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail
from twisted.internet.task import Clock

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster
from twisted_kv.client.routing.failed_attempts import NoAnswer, NotReached
from twisted_kv.client.routing.leader_client import ADDED_ENDPOINTS_MAX, LeaderClient
from twisted_kv.client.routing.leader_monitor import CHECK_SECONDS, SUSPECT_SECONDS
from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS
from twisted_kv.errors import NotAuthorized, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.state_machine.commands import READS, Done, Read, WrongGroup
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.transport.protocol import (
    ANSWERS,
    CTL_NEXT,
    FIND_LEADER,
    KV_READ,
    KV_WATCH,
    RELAY,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    ReachableLeader,
    Unsettled,
    WrongCluster,
    WrongServer,
)

BODY = READS.encode(Read(("k",)))


@pytest.fixture
def cluster():
    return FakeCluster()


class Zero(random.Random):
    """Chooses the first endpoint first, and the shortest pauses."""

    def random(self):
        return 0.0


@pytest.fixture
def client(cluster: FakeCluster):
    return LeaderClient(cluster.groups[1].endpoints, cluster.clock, Zero(), cluster.network)


def attempt(cluster: FakeCluster, client: LeaderClient, fault=None, seconds_max=10.0):
    if fault is not None:
        cluster.faults = [fault]
    return cluster.result(client.attempt(KV_READ, BODY, seconds_max))


def attempted_endpoints(cluster: FakeCluster):
    return [endpoint for endpoint, _ in cluster.network.calls]


def test_the_leader_is_remembered(cluster: FakeCluster, client: LeaderClient):
    for _ in range(3):
        assert attempt(cluster, client) == Outcomes(1, (Done(None),))
        assert client.leader_known
    assert attempted_endpoints(cluster) == ["g1a"] * 3


def test_a_follower_names_the_leader(cluster: FakeCluster, client: LeaderClient):
    cluster.groups[1].leader = 2
    attempt(cluster, client)
    assert attempt(cluster, client) == Outcomes(3, (Done(None),))
    assert attempted_endpoints(cluster) == cluster.network.probes == ["g1a", "g1c"], "g1b needs no connection"


@pytest.mark.parametrize("error", [NotSent, None], ids=["killed", "frozen"])
def test_requests_wait_unsent_for_the_next_leader(cluster: FakeCluster, client: LeaderClient, error):
    attempt(cluster, client)
    cluster.network.cut["g1a"] = error
    waiting = ensureDeferred(client.call(KV_READ, BODY, 10.0, False))
    cluster.run(3)
    assert isinstance(attempt(cluster, client, seconds_max=1.0), NotReached)
    cluster.groups[1].leader = 2
    cluster.result(waiting, seconds=0.05)
    assert attempted_endpoints(cluster) == ["g1a", "g1a", "g1c"]
    assert len(cluster.network.probes) <= 8


@pytest.mark.parametrize("error", [NotSent, None], ids=["killed", "frozen"])
def test_the_leader_is_found_among_servers_that_do_not_know_the_probe(cluster, client, error):
    cluster.network.knows_probes = False
    attempt(cluster, client)
    cluster.network.cut["g1a"], cluster.groups[1].leader = error, None
    waiting = ensureDeferred(client.call(KV_READ, BODY, 10.0, False))
    cluster.run(0.3)
    cluster.groups[1].leader = 2
    cluster.result(waiting, seconds=0.3 if error else 0.8)


@pytest.mark.parametrize("drops", [1, 2])
def test_the_leader_gets_one_direct_retry_after_a_dropped_connection(cluster, client, drops):
    attempt(cluster, client)
    for _ in range(drops):
        attempt(cluster, client, fake.dropped)
    assert attempt(cluster, client) == Outcomes(1, (Done(None),))
    assert bool(cluster.network.probes) == (drops > 1)


def test_a_watch_on_the_dropped_connection_does_not_prevent_that_retry(cluster, client):
    attempt(cluster, client)
    cluster.faults = [fake.dropped, fake.dropped]
    client.attempt(KV_WATCH, BODY, 1e9)
    attempt(cluster, client)
    assert attempt(cluster, client) == Outcomes(1, (Done(None),)) and not cluster.network.probes


@pytest.mark.parametrize(("error", "seconds"), [(NotSent, 0.05), (None, 0.6)], ids=["killed", "frozen"])
def test_that_retry_barely_delays_a_failover(cluster, client, error, seconds):
    attempt(cluster, client)
    attempt(cluster, client, fake.dropped)
    cluster.network.cut["g1a"], cluster.groups[1].leader = error, 2
    assert cluster.result(ensureDeferred(client.call(KV_READ, BODY, 10.0, False)), seconds=seconds)[0].node == 3


def test_an_idle_client_sends_nothing(cluster: FakeCluster, client: LeaderClient):
    attempt(cluster, client, fake.dropped)
    cluster.run(60)
    assert cluster.network.probes == []


def test_probes_of_servers_that_are_down_back_off(cluster: FakeCluster, client: LeaderClient):
    cluster.network.cut = dict.fromkeys(client.endpoints, NotSent)
    waiting = ensureDeferred(client.call(KV_READ, BODY, 30.0, False))
    cluster.run(2)
    cluster.network.probes.clear()
    cluster.run(10)
    assert 10 <= cluster.network.probes.count("g1a") <= 20
    cluster.network.cut = {}
    cluster.result(waiting, seconds=1)


def test_a_late_failure_of_an_earlier_server_is_ignored(cluster: FakeCluster, client: LeaderClient):
    """Several attempts in flight fail together; only the first one makes the client try the next server."""
    cluster.faults = [fake.refused, fake.refused, fake.refused]
    first, second, third = (client.attempt(KV_READ, BODY, 10.0) for _ in range(3))
    cluster.result(third)
    assert first.called and second.called
    attempt(cluster, client)
    assert attempted_endpoints(cluster) == ["g1a", "g1a", "g1a", "g1b"]


def test_a_long_poll_causes_no_check_while_it_may_be_held(cluster: FakeCluster, client: LeaderClient):
    cluster.faults = [fake.held]
    client.attempt(CTL_NEXT, BODY, 10.0)
    cluster.run(CONFIGURATION_POLL_SECONDS)
    assert cluster.network.probes == []
    cluster.run(0.5)
    assert cluster.network.probes == ["g1a"]


def test_requests_that_a_former_leader_holds_end_when_another_server_leads(cluster: FakeCluster, client: LeaderClient):
    """It may hang, and would not answer for a minute."""
    attempt(cluster, client)
    cluster.faults = [fake.held, fake.held]
    held, also_held = (client.attempt(KV_WATCH, BODY, 1e9) for _ in range(2))
    attempt(cluster, client)
    assert not held.called, "the leader is still the same"
    attempt(cluster, client, fake.silent)
    assert not held.called, "it may only be slow"
    cluster.groups[1].leader = 1
    attempt(cluster, client)
    assert attempted_endpoints(cluster)[-1] == "g1b"
    assert cluster.result(held) == cluster.result(also_held) == NoAnswer("another server leads")
    assert client.idle and client.leader_known
    attempt(cluster, client)
    assert attempted_endpoints(cluster)[-1] == "g1b"
    cluster.clock.advance(SUSPECT_SECONDS)  # the last timer of a busy client
    assert cluster.clock.getDelayedCalls() == []


@pytest.mark.parametrize("knows_probes", [True, False])
def test_a_slow_request_is_not_sent_again_to_a_live_leader(cluster: FakeCluster, client: LeaderClient, knows_probes):
    cluster.network.knows_probes = knows_probes
    with pytest.raises(OutcomeUnknown):
        request(cluster, client, [fake.held], seconds=20.0)
    assert attempted_endpoints(cluster) == ["g1a"]
    assert {*cluster.network.probes} == {"g1a"} and len(cluster.network.probes) <= 1 + 20.0 / CHECK_SECONDS


def test_a_server_that_is_not_ready_gets_no_more_requests(cluster: FakeCluster, client: LeaderClient):
    cluster.groups[1].leader = 1
    attempt(cluster, client, fake.answering(Busy(1, 0.3)))
    assert client.retry_delay() == 0
    attempt(cluster, client)
    assert attempted_endpoints(cluster) == ["g1a", "g1b"]


def test_a_busy_leader_is_retried_with_growing_pauses(cluster: FakeCluster, client: LeaderClient):
    """No other server could execute the request."""
    attempt(cluster, client)
    pauses = []
    for _ in range(4):
        attempt(cluster, client, fake.answering(Busy(1, 0.4, leads=True)))
        pauses.append(client.retry_delay())
        cluster.run(client.retry_delay())
    assert pauses == pytest.approx([0.2, 0.4, 0.8, 0.8])
    attempt(cluster, client)
    attempt(cluster, client, fake.answering(Busy(1, 0.4, leads=True)))
    assert client.retry_delay() == pytest.approx(0.2), "a successful request resets the pause"
    assert attempted_endpoints(cluster) == ["g1a"] * 7


def test_attempts_refused_at_the_same_time_count_as_one(cluster: FakeCluster, client: LeaderClient):
    attempt(cluster, client)
    cluster.faults = [fake.answering(Busy(1, 0.4, leads=True))] * 3
    for asked_together in [client.attempt(KV_READ, BODY, 10.0) for _ in range(3)]:
        cluster.result(asked_together)
    assert 0.1 < client.retry_delay() <= 0.2


def test_failures_that_may_have_been_executed(cluster: FakeCluster, client: LeaderClient):
    """Only NotSent is certain; everything else counts as perhaps executed."""
    assert isinstance(attempt(cluster, client, fake.refused), NotReached)
    assert isinstance(attempt(cluster, client, fake.dropped), NoAnswer)
    assert isinstance(attempt(cluster, client, fake.silent), NoAnswer)
    assert isinstance(attempt(cluster, client, fake.nonsense), NoAnswer)
    assert isinstance(attempt(cluster, client, lambda *_: RuntimeError("odd")), NoAnswer)


def request(cluster: FakeCluster, client: LeaderClient, faults, changes=True, seconds=2.0):
    cluster.faults = list(faults)
    deadline = cluster.clock.seconds() + seconds
    return cluster.result(ensureDeferred(client.call(KV_READ, BODY, deadline, changes)))


def test_requests_are_retried_until_a_server_executes_them(cluster: FakeCluster, client: LeaderClient):
    assert request(cluster, client, [fake.refused] * 7) == (Outcomes(1, (Done(None),)), False)
    answer, unsettled = request(cluster, client, [fake.dropped, fake.not_leading])
    assert answer.outcomes == (Done(None),)
    assert unsettled


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (NotLeading(1, 2), Unavailable),
        (Unsettled(1, 0), OutcomeUnknown),
        (Busy(1, 0.1), Unavailable),
        (Busy(1, 0.1, leads=True), Overloaded),
        (ErrorAnswer(1, "NotAuthorized", "no"), NotAuthorized),
    ],
)
def test_errors_at_the_deadline(cluster: FakeCluster, client: LeaderClient, answer, error):
    with pytest.raises(error):
        request(cluster, client, [fake.answering(answer)] * 1000)
    if error is OutcomeUnknown:
        with pytest.raises(Unavailable):
            request(cluster, client, [fake.answering(answer)] * 1000, changes=False)


def test_a_rejection_after_an_attempt_without_an_answer_leaves_the_outcome_unknown(
    cluster: FakeCluster, client: LeaderClient
):
    no = fake.answering(ErrorAnswer(1, "NotAuthorized", "no"))
    with pytest.raises(OutcomeUnknown):
        request(cluster, client, [fake.dropped, no])
    with pytest.raises(NotAuthorized):
        request(cluster, client, [fake.dropped, no], changes=False)


def test_close_ends_attempts_and_sleeps(cluster: FakeCluster, client: LeaderClient):
    cluster.faults = [fake.silent]
    waiting = client.attempt(KV_READ, BODY, 10.0)
    sleeping = ensureDeferred(client.sleep(10.0))
    cluster.run(0.1)
    assert not client.idle
    client.close()
    assert isinstance(cluster.result(waiting), NoAnswer)
    assert cluster.result(sleeping) is None
    assert client.idle
    assert isinstance(cluster.result(client.attempt(KV_READ, BODY, 10.0)), NotReached)
    assert cluster.clock.getDelayedCalls() == []


def test_a_cancelled_request_is_not_retried(cluster: FakeCluster, client: LeaderClient):
    cluster.faults = [fake.refused] * 100
    asking = ensureDeferred(client.call(KV_READ, BODY, 10.0, False))
    cluster.run(0.1)
    asking.cancel()
    with pytest.raises(CancelledError):
        cluster.result(asking)
    assert cluster.clock.getDelayedCalls() == []
    assert client.idle


def test_after_not_authorized_no_other_server_is_tried():
    """All servers have the same users."""

    class RefusingNetwork:
        def call(self, endpoint, verb, body, timeout, *limit):
            self.attempted_endpoints = endpoint
            return fail(CallNotAuthorized("you may not"))

    cluster, network = FakeCluster(), RefusingNetwork()
    client = LeaderClient(["e1", "e2"], cluster.clock, Zero(), network)
    asking = ensureDeferred(client.call(KV_READ, BODY, cluster.clock.seconds() + 5.0, is_write=True))
    failure = []
    asking.addErrback(failure.append)
    assert isinstance(failure[0].value, NotAuthorized) and "you may not" in str(failure[0].value)
    assert network.attempted_endpoints == "e1"


def test_a_server_of_another_cluster_is_skipped(cluster: FakeCluster, client: LeaderClient):
    """It has executed nothing; the error names both clusters."""
    foreign = fake.answering(WrongCluster(1, "theirs", "ours"))
    assert attempt(cluster, client, foreign) == NotReached("g1a belongs to cluster theirs, not to ours")
    assert client.foreign_cluster == "", "other servers may belong to this cluster"
    attempt(cluster, client)
    assert attempted_endpoints(cluster) == ["g1a", "g1b"]
    for _ in range(3):
        attempt(cluster, client, foreign)
    assert client.foreign_cluster == "theirs"


def test_a_configuration_of_another_cluster_is_skipped(cluster: FakeCluster):
    """Controllers of the first release answer whatever cluster a request names."""
    client = LeaderClient(cluster.groups[1].endpoints, cluster.clock, Zero(), cluster.network, cluster=lambda: "ours")
    theirs = ConfigurationAnswer("theirs", Configuration(), "", controllers=("elsewhere",))
    answers = [attempt(cluster, client, fake.answering(theirs)) for _ in range(3)]
    assert answers == [NotReached(f"{each} belongs to cluster theirs, not to ours") for each in client.endpoints]
    assert client.foreign_cluster == "theirs"
    assert "elsewhere" not in client.endpoints


def test_a_server_that_is_gone_belongs_to_no_other_cluster(cluster: FakeCluster, client: LeaderClient):
    for _ in client.endpoints:
        attempt(cluster, client, fake.answering(WrongCluster(1, "theirs", "ours")))
    assert client.foreign_cluster == "theirs"
    attempt(cluster, client, fake.unreachable)
    assert client.foreign_cluster == ""


def test_a_server_of_another_group_is_skipped(cluster: FakeCluster, client: LeaderClient):
    """It has got the address of a dead member. If all are wrong, no repetition helps."""
    other_server = fake.answering(WrongServer(1, 7, 1))
    assert attempt(cluster, client, other_server) == NotReached("g1a is a server of group 7, not a server of group 1")
    attempt(cluster, client)
    assert attempted_endpoints(cluster) == ["g1a", "g1b"]
    answers = [attempt(cluster, client, other_server) for _ in cluster.groups[1].endpoints]
    assert isinstance(answers[-1], ErrorAnswer) and answers[-1].error == "BadRequest"


def test_new_endpoints_do_not_inherit_the_faults_of_old_ones(cluster: FakeCluster, client: LeaderClient):
    other_server = fake.answering(WrongServer(1, 7, 1))
    for _ in range(2):
        attempt(cluster, client, other_server)
    client.replace_endpoints(["g1c", "g1b"])
    assert isinstance(attempt(cluster, client, other_server), NotReached)


def test_the_answer_of_a_replaced_endpoint_says_nothing_about_the_new_one(cluster: FakeCluster, client: LeaderClient):
    def replace_and_answer(*arguments):
        client.replace_endpoints(["g1c"])
        return fake.answering(WrongServer(1, 7, 1))(*arguments)

    assert isinstance(attempt(cluster, client, replace_and_answer), NoAnswer)


def test_a_server_without_a_configuration_is_not_taken_for_the_leader(cluster: FakeCluster, client: LeaderClient):
    """It may be a new group of one with this gid, at the address of a member."""
    unconfigured = Outcomes(1, (WrongGroup(0, 0),))
    assert attempt(cluster, client, fake.answering(unconfigured)) == unconfigured
    attempt(cluster, client)
    assert attempted_endpoints(cluster) == ["g1a", "g1b"]


def test_who_names_the_group_that_was_asked_does_not_belong_to_it(cluster: FakeCluster):
    """Members never do; a server with their address would otherwise be taken for the leader that has lost a shard."""
    client = LeaderClient(["g1a", "g1b"], cluster.clock, Zero(), cluster.network, gid=1)
    own, other = Outcomes(1, (WrongGroup(3, 1),)), Outcomes(1, (WrongGroup(3, 2),))
    assert attempt(cluster, client, fake.answering(own)) == NotReached("g1a is no server of group 1")
    assert attempt(cluster, client, fake.answering(other)) == other
    both = Outcomes(1, (WrongGroup(3, 1), Done()))
    assert attempt(cluster, client, fake.answering(both)) == both, "it has executed something"
    assert attempted_endpoints(cluster) == ["g1a", "g1b", "g1b"]


@pytest.mark.parametrize("round_trip", [0.3, 0.9, 2.0])
def test_a_distant_leader_gets_each_request_once_and_few_probes(cluster, client, round_trip):
    cluster.latency = round_trip / 2
    for _ in range(20):
        request(cluster, client, [], seconds=10.0)
    assert attempted_endpoints(cluster) == ["g1a"] * 20
    assert len(cluster.network.probes) < 10


def test_a_controller_that_forwards_a_slow_request_keeps_it(cluster: FakeCluster, client: LeaderClient):
    cluster.groups[1].leader, cluster.faults = 2, [fake.held]
    forwarded = client.attempt(KV_READ, BODY, 10.0)
    cluster.run(5)
    assert not forwarded.called and {*cluster.network.probes} == {"g1a"}


def test_no_request_waits_for_servers_that_were_replaced(cluster: FakeCluster, client: LeaderClient):
    client.is_retired, cluster.network.cut = True, dict.fromkeys(client.endpoints, NotSent)
    with pytest.raises(Unavailable):
        cluster.result(ensureDeferred(client.call(KV_READ, BODY, 10.0, False)), seconds=0.1)


def test_a_large_request_is_relayed_although_the_silent_servers_cannot_be_told_apart():
    """Their checks end at different times, and the follower repeats its hint meanwhile."""
    clock, verbs = Clock(), []

    class Network:
        def call(self, endpoint, verb, body, timeout, limit=None):
            verbs.append(verb)
            answer = Deferred(lambda _: timer.cancel())
            if endpoint == "follower" and verb == FIND_LEADER:
                timer = clock.callLater(0.002, answer.callback, ANSWERS.encode(ReachableLeader(3, 1, "internal")))
            else:
                timer = clock.callLater(timeout, answer.errback, LostAnswer("silence"))
            return answer

    client = LeaderClient(["leader", "other", "follower"], clock, Zero(), Network())
    ensureDeferred(client.call(KV_READ, bytes(100_000), 60, False)).addErrback(lambda _: None)
    clock.pump([0.01] * 250)
    assert RELAY in verbs
    client.close()


def test_replaced_servers_are_forgotten(cluster: FakeCluster, client: LeaderClient):
    given = client.endpoints
    for number in range(100):
        client.add_endpoints(["kept", f"server-{number}"])
    assert client.endpoints == (*given, "kept", *[f"server-{n}" for n in range(101 - ADDED_ENDPOINTS_MAX, 100)])
    assert {each.endpoint for each in client.monitor.servers} == {*client.endpoints}
