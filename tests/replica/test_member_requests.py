"""Requests of administrators to change the members of a group, with both cores."""

import pytest
from msgspec.structs import replace
from twisted.internet.defer import fail, succeed

from tests.replica.changing_group import ChangingGroup
from tests.replica.member_group import GID
from twisted_kv.consensus.types import LearnerSeen
from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, NotSent
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.members import ServerProgress
from twisted_kv.state_machine.slices import SLICE_WORK
from twisted_kv.transport.peer_messages import HELLO, STEP, Hello
from twisted_kv.transport.protocol import (
    ADM_MEMBERS,
    ANSWERS,
    CHANGE_MEMBERS,
    IAM,
    PEER_HELLO,
    PEER_STEP,
    WHO,
    ChangeMember,
    Iam,
    NotLeading,
    WrongServer,
)


@pytest.fixture(params=["raft", "paxos"])
def changing(make_group, request):
    return ChangingGroup(make_group(consensus=request.param))


def test_changes_that_are_impossible_are_refused(changing):
    """The text says what to do."""
    group, admin = changing.group, changing.admin
    group.start(4, joins=True)
    for work, error, text in (
        (admin.add(9, "e9"), Unavailable, "must run there, with --join"),
        (admin.add(0, "e9"), BadRequest, "numbers begin at 4"),
        (admin.add(5, "e4"), BadRequest, "e4 is node 4, not 5"),
        (admin.add(3, "e4"), BadRequest, "e4 is node 4"),
        (admin.add(4, "e1"), BadRequest, "e1 is node 1"),
        (admin.remove(8), BadRequest, "there is no node 8"),
        (admin.lead(8), BadRequest, "node 8 is not a voter"),
    ):
        refused = changing.change(work)
        assert isinstance(refused, error) and text in refused.text
    assert changing.epochs()[1] == 0


def test_a_server_without_which_the_others_cannot_serve_stays(changing):
    group = changing.group
    leader = group.leader()
    first, second = [node for node in group.members if node != leader]
    group.stop(first)
    group.advance(1.5)
    refused = changing.change(changing.admin.remove(second))
    assert isinstance(refused, Unavailable) and f"could not serve without node {second}" in refused.text


def test_a_new_leader_finds_out_first_who_answers(changing):
    """It takes all others for active at first. The lost server and itself would be a group that cannot serve."""
    group = changing.group
    lost = group.leader()
    group.network.cut.add(f"e{lost}")
    group.members[lost].replica.stop()
    survivors = {node: member.replica for node, member in group.members.items() if node != lost}
    while not (leaders := [node for node, replica in survivors.items() if replica.is_leader]):
        group.clock.advance(0.01)
    (other,) = survivors.keys() - set(leaders)
    refused = changing.change(changing.admin.remove(other))
    assert isinstance(refused, Unavailable) and f"could not serve without node {other}" in refused.text


def test_a_server_that_never_answered_does_not_vote(changing):
    """The record has not reached it."""
    group = changing.group
    group.start(4, joins=True)
    leader = group.members[group.leader()]
    request = CHANGE_MEMBERS.encode(ChangeMember(GID, "add", 4, "e4"))
    leader.handlers[ADM_MEMBERS](request)
    group.network.cut.add("e4")
    group.advance(0.1)
    leader.replica.step(LearnerSeen(-4))
    answers = []
    promote = CHANGE_MEMBERS.encode(ChangeMember(GID, "promote", 4))
    leader.handlers[ADM_MEMBERS](promote).addBoth(answers.append)
    group.advance(0.1)
    assert "node 4 does not answer" in ANSWERS.decode(answers[0]).text
    group.network.cut.clear()
    assert 4 in changing.change(changing.admin.add(4, "e4")).incarnations


def test_the_only_voter_needs_its_address_to_add_a_server(changing):
    """It has got another one, and --join in its options. The command waited for ever, and blamed the new server."""
    group, admin = changing.group, changing.admin
    for node in (3, 2):
        changing.change(admin.remove(node))
    group.stop(1)
    group.start(1, joins=True)
    group.network.handlers["moved"] = group.network.handlers.pop("e1")
    group.start(4, joins=True)
    refused = changing.change(admin.add(4, "e4"))
    assert isinstance(refused, BadRequest) and "--peer 1=ADDRESS in place of --join" in refused.text
    group.network.handlers["e1"] = group.network.handlers["moved"]
    assert 4 in changing.change(admin.add(4, "e4")).incarnations


def test_a_repeated_request_has_no_further_effect(changing):
    group = changing.group
    group.start(4, joins=True)
    first = changing.change(changing.admin.add(4, "e4"))
    assert changing.change(changing.admin.add(4, "e4")) == first
    removed = changing.change(changing.admin.remove(4))
    assert changing.change(changing.admin.remove(4)) == removed


def test_requests_for_other_groups_are_refused(changing):
    member = changing.group.members[changing.group.leader()]
    answers = []
    member.handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID + 1, "show"))).addBoth(answers.append)
    changing.group.advance(0.1)
    assert ANSWERS.decode(answers[0]) == WrongServer(member.status().node, GID, GID + 1)


def test_the_leader_of_another_group_with_the_same_gid_is_not_asked(changing):
    """A new server can have formed a group of its own, if it was started with --peer in place of --join."""
    member = changing.group.members[changing.group.leader()]
    answers = []
    for identity in ("another", member.identity):
        request = ChangeMember(GID, "show", identity=identity)
        member.handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(request)).addBoth(answers.append)
    changing.group.advance(0.1)
    assert [type(ANSWERS.decode(answer)) for answer in answers] == [NotLeading, Done]


def test_a_member_of_a_recovered_group_is_not_added(changing):
    """Before that group has the claim of the gid, its servers do not say who its members are."""
    note = Hello("group", GID, 4, "x", changing.group.members[1].parts.consensus, "member")
    changing.group.network.handlers["e4"] = {PEER_HELLO: lambda _: succeed(HELLO.encode(note))}
    refused = changing.change(changing.admin.add(4, "e4"))
    assert isinstance(refused, BadRequest) and "needs an empty directory" in refused.text


def test_the_only_voter_stays(changing):
    """It says so itself. It cannot hand over the leadership."""
    group, admin = changing.group, changing.admin
    for _ in range(2):
        changing.change(admin.remove(next(node for node in group.members if node != group.leader())))
        group.members = {node: member for node, member in group.members.items() if member.record.phase == "member"}
        group.advance(1)
    refused = changing.change(admin.remove(group.leader()))
    assert isinstance(refused, BadRequest) and "is the only voter: add another server first" in refused.text


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (succeed(IAM.encode(Iam(0, 2, "x"))), "is node 2 of the controllers: it cannot join group 7"),
        (succeed(IAM.encode(Iam(8, 1, "x"))), "is node 1 of group 8: it cannot join group 7"),
        (fail(CallNotAuthorized("another cluster")), "refuses this server: another cluster"),
        (fail(NotSent("no listener")), "does not answer: no listener. The new server must run there"),
    ],
    ids=["controller", "group", "cluster", "silent"],
)
def test_a_server_of_another_kind_is_named(changing, answer, text):
    """With certificates it tells other servers only who it is."""
    answer.addErrback(lambda failure: failure)
    changing.group.network.handlers["other"] = {
        PEER_HELLO: lambda _: fail(CallNotAuthorized("only for members")),
        WHO: lambda _: answer,
    }
    assert text in changing.change(changing.admin.add(4, "other")).text


def test_a_server_that_begins_to_listen_between_two_questions_is_added(changing):
    group = changing.group
    group.start(4, joins=True)
    handlers, refusals = group.network.handlers["e4"], [NotSent("e4 cannot be reached")]

    def on_handshake(body):
        return fail(refusals.pop()) if refusals else handlers[PEER_HELLO](body)

    group.network.handlers["e4"] = {**handlers, PEER_HELLO: on_handshake}
    assert 4 in changing.change(changing.admin.add(4, "e4")).incarnations


def test_the_progress_of_each_server_is_reported(changing):
    """A learner that copies the data says how much it has."""
    group, admin = changing.group, changing.admin
    leader = group.leader()
    lost, follower = [node for node in group.members if node != leader]
    group.stop(lost)
    group.advance(2)
    report = changing.change(admin.members())
    assert report.leader == leader
    assert {each.node: (each.answers, each.behind) for each in report.progress} == {
        lost: (False, None),
        follower: (True, 0),
    }
    group.start(4, joins=True)
    group.members[leader].handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID, "add", 4, "e4")))
    group.advance(2)
    assert ServerProgress(4, True, 0) in changing.change(admin.members()).progress


@pytest.mark.pure
def test_a_server_that_copies_the_data_does_not_vote_yet(changing):
    group = changing.group
    group.start(4, joins=True)
    leader, new = group.members[group.leader()], group.members[4]
    leader.handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID, "add", 4, "e4")))
    group.advance(2)
    new._running.checkpoints._installer.fetched_bytes = 2_000_000
    status = leader.replica.status
    far = [replace(peer, matched=0) for peer in status().peers]
    leader.replica.status = lambda: replace(status(), peers=tuple(far))
    answers = []
    leader.handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID, "promote", 4))).addBoth(answers.append)
    assert ANSWERS.decode(answers[0]).text.startswith("node 4: has copied 2.0 of about 0.0 MB")


def delay_entries(group, node):
    """Let entries wait on their way to a member, while heartbeats arrive. Return the function that delivers them."""
    handlers, codec, waiting = group.network.handlers[f"e{node}"], group.members[node].parts.codec, []

    def receive(body):
        is_heartbeat = all(type(each).__name__ == "Heartbeat" for each in codec.decode(STEP.decode(body).body))
        return handlers[PEER_STEP](body) if is_heartbeat else waiting.append(body)

    def deliver():
        group.network.handlers[f"e{node}"] = handlers
        for body in waiting:
            handlers[PEER_STEP](body)
        group.advance(1)

    group.network.handlers[f"e{node}"] = {**handlers, PEER_STEP: receive}
    return deliver


def test_a_member_that_lacks_a_few_entries_for_seconds_is_no_copy(changing):
    """The entries may be large, or its link slow."""
    group = changing.group
    leader = group.members[group.leader()]
    slow, other = [node for node in group.members if node != group.leader()]
    group.start(4, joins=True)

    def request(action, node, endpoint=""):
        body = CHANGE_MEMBERS.encode(ChangeMember(GID, action, node, endpoint))
        return ANSWERS.decode(changing.change(leader.handlers[ADM_MEMBERS](body)))

    request("add", 4, "e4")
    group.advance(2)
    delayed = [delay_entries(group, node) for node in (slow, 4)]
    group.put(1)
    assert not leader.status().lagging, "a busy follower is always a little behind"
    group.put(5)
    assert leader.status().lagging == [slow] and leader.status().learners[0].late
    assert group.members[slow].status().late and not group.members[other].status().late
    assert "entries behind" in request("promote", 4).text
    assert f"could not serve without node {other}" in request("remove", other).text
    for deliver in delayed:
        deliver()
    assert not leader.status().lagging and isinstance(request("promote", 4), Done)


def test_a_leader_reports_a_member_that_has_its_entries_and_has_not_applied_them(changing):
    group, is_busy = changing.group, True
    slow = next(node for node in group.members if node != group.leader())

    def long_work():
        while is_busy:
            yield SLICE_WORK

    def applying():
        progress = changing.change(changing.admin.members()).progress
        assert all(each.has_caught_up for each in progress)
        return [each.node for each in progress if each.is_applying]

    group.members[slow].replica.run(long_work())
    group.put(1)
    group.advance(3)
    assert applying() == [slow]
    is_busy = False
    group.advance(1)
    assert applying() == []


def test_a_leader_reports_that_an_administrator_has_chosen_it(changing):
    """The placement then leaves it alone."""
    group, former = changing.group, changing.group.leader()
    chosen = next(node for node in group.members if node != former)
    assert changing.change(changing.admin.members()).chosen_seconds is None
    group.members[former].handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID, "lead", chosen)))
    group.advance(2)
    report = changing.change(changing.admin.members())
    assert report.leader == chosen and 1 < report.chosen_seconds < 3
    for node in (former, chosen):
        of_placement = ChangeMember(GID, "lead", node, num=report.num)
        group.members[group.leader()].handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(of_placement))
        group.advance(2)
        report = changing.change(changing.admin.members())
        assert (report.leader, report.chosen_seconds) == (node, None)
