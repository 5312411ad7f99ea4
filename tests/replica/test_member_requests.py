"""Requests of administrators to change the members of a group, with both cores."""

import shutil

import pytest
from changing_group import ChangingGroup
from member_group import GID
from msgspec.structs import replace
from twisted.internet.defer import fail, succeed

from twisted_kv.consensus.types import LearnerSeen, Position
from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, NotSent
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.member_report import ServerProgress
from twisted_kv.transport.protocol import (
    ADM_MEMBERS,
    ANSWERS,
    CHANGE_MEMBERS,
    IAM,
    MEMBERS_NOTES,
    PEER_MEMBERS,
    WHO,
    ChangeMember,
    Iam,
    MembersNote,
    NotLeading,
    WrongServer,
)


@pytest.fixture(params=["raft", "paxos"])
def changing(make_group, request):
    return ChangingGroup(make_group(consensus=request.param, raises_level=True))


def test_changes_that_are_impossible_are_refused(changing):
    """The text says what to do."""
    group, admin = changing.group, changing.admin
    group.start(4, joins=True)
    for work, error, text in (
        (admin.add(9, "e9"), Unavailable, "start the new server with --join"),
        (admin.add(0, "e9"), BadRequest, "numbers begin at 4"),
        (admin.add(5, "e4"), BadRequest, "e4 is node 4, not 5"),
        (admin.add(3, "e4"), BadRequest, "e4 is node 4"),
        (admin.add(4, "e1"), BadRequest, "e1 is node 1"),
        (admin.remove(8), BadRequest, "there is no node 8"),
        (admin.lead(8), BadRequest, "node 8 is no voter"),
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


@pytest.mark.pure
@pytest.mark.parametrize(("last", "start"), [(10, 0), (4500, 4800)])
def test_a_server_stays_while_another_one_copies_the_data(changing, last, start):
    """The others could not log anything until it has finished.

    It must also have all entries up to the last change of the voters: with Paxos, others of that time may have them.
    """
    group = changing.group
    leader = group.leader()
    copying, complete = [node for node in group.members if node != leader]
    replica = group.members[leader].replica
    status, entries = replica.status, {copying: last, complete: 5000}
    group.members[leader]._epochs.start = Position(start, 1)
    replica.status = lambda: replace(
        status(), commit=5000, peers=tuple([replace(peer, matched=entries[peer.node]) for peer in status().peers])
    )
    refused = changing.change(changing.admin.remove(complete))
    assert isinstance(refused, Unavailable)
    assert refused.text.endswith(f"without node {complete}: node {copying}: {5000 - last} entries behind")
    assert copying not in changing.change(changing.admin.remove(copying)).incarnations


@pytest.mark.pure
def test_no_server_votes_while_only_the_leader_has_the_last_epoch(changing):
    """With Paxos, the other two could lack entries of that time, and never elect a leader if this one was lost."""
    group = changing.group
    leader = group.leader()
    removed, follower = [node for node in group.members if node != leader]
    changing.change(changing.admin.remove(removed))
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.advance(1)
    member = group.members[leader]
    status, entries = member.replica.status, {follower: 4500, -4: 4500}
    epochs, start = member._epochs, member._epochs.start
    member.replica.status = lambda: replace(
        status(), commit=5000, peers=tuple([replace(peer, matched=entries[peer.node]) for peer in status().peers])
    )
    epochs.start = Position(4800, 1)
    answers = []
    for complete in (None, -4):
        entries |= {complete: 4800}
        promote = CHANGE_MEMBERS.encode(ChangeMember(GID, "check", 4))
        member.handlers[ADM_MEMBERS](promote).addCallback(lambda body: answers.append(ANSWERS.decode(body)))
        group.advance(0.1)
    epochs.start = start
    assert answers[0].text == (
        f"the group could not serve without node {leader}: node {follower}: 500 entries behind; "
        "node 4: 500 entries behind"
    )
    assert isinstance(answers[1], Done)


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
    """The invitation of the leader has not reached it."""
    group = changing.group
    group.start(4, joins=True)
    leader = group.members[group.leader()]
    invite = leader._changes._invite_learners
    leader._changes._invite_learners = lambda replica, epochs: succeed(None)
    request = CHANGE_MEMBERS.encode(ChangeMember(GID, "add", 4, "e4"))
    leader.handlers[ADM_MEMBERS](request)
    group.advance(0.1)
    leader.replica.step(LearnerSeen(-4))
    answers = []
    promote = CHANGE_MEMBERS.encode(ChangeMember(GID, "promote", 4))
    leader.handlers[ADM_MEMBERS](promote).addBoth(answers.append)
    group.advance(0.1)
    assert "node 4 does not answer" in ANSWERS.decode(answers[0]).text
    leader._changes._invite_learners = invite
    assert 4 in changing.change(changing.admin.add(4, "e4")).incarnations


def test_a_repeated_request_has_no_further_effect(changing):
    group = changing.group
    group.start(4, joins=True)
    first = changing.change(changing.admin.add(4, "e4"))
    assert changing.change(changing.admin.add(4, "e4")) == first
    removed = changing.change(changing.admin.remove(4))
    assert changing.change(changing.admin.remove(4)) == removed


def test_a_server_that_was_added_with_another_directory_needs_a_new_number(changing):
    """It waits to be added, and the group to hear from it with the directory that it had before."""
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.stop(4)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.start(4, path=group.path / "empty", joins=True)
    refused = changing.change(changing.admin.add(4, "e4"))
    assert isinstance(refused, BadRequest) and "numbers begin at 5 now" in refused.text
    assert "twisted-kv member remove 7 4" in refused.text


def test_a_command_ends_if_the_new_server_loses_its_directory(changing):
    """It would wait for a server that can never be added."""
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.stop(4)
    group.start(4, path=group.path / "empty", joins=True)
    group.advance(1)
    answers = []
    promote = CHANGE_MEMBERS.encode(ChangeMember(GID, "promote", 4))
    group.members[group.leader()].handlers[ADM_MEMBERS](promote).addBoth(answers.append)
    group.advance(0.1)
    refused = ANSWERS.decode(answers[0])
    assert refused.error == "BadRequest" and "was added with another directory" in refused.text


def test_requests_for_other_groups_are_refused(changing):
    member = changing.group.members[changing.group.leader()]
    answers = []
    member.handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID + 1, "show"))).addBoth(answers.append)
    changing.group.advance(0.1)
    assert ANSWERS.decode(answers[0]) == WrongServer(member.status()["node"], GID, GID + 1)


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
    note = MembersNote("group", GID, 4, "x", changing.group.members[1]._parts.consensus, is_member=True)
    changing.group.network.handlers["e4"] = {PEER_MEMBERS: lambda _: succeed(MEMBERS_NOTES.encode(note))}
    refused = changing.change(changing.admin.add(4, "e4"))
    assert isinstance(refused, BadRequest) and "needs an empty directory" in refused.text


def test_the_only_voter_stays(changing):
    """It says so itself. It cannot hand over the leadership."""
    group, admin = changing.group, changing.admin
    for _ in range(2):
        changing.change(admin.remove(next(node for node in group.members if node != group.leader())))
        group.members = {node: member for node, member in group.members.items() if member._epochs.core_id}
        group.advance(1)
    refused = changing.change(admin.remove(group.leader()))
    assert isinstance(refused, BadRequest) and "is the only voter: add another server first" in refused.text


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (succeed(IAM.encode(Iam(0, 2, "x"))), "is node 2 of the controllers: it cannot join group 7"),
        (succeed(IAM.encode(Iam(8, 1, "x"))), "is node 1 of group 8: it cannot join group 7"),
        (fail(CallNotAuthorized("another cluster")), "refuses this server: another cluster"),
        (fail(NotSent("no listener")), "does not answer: start the new server with --join"),
    ],
    ids=["controller", "group", "cluster", "silent"],
)
def test_a_server_of_another_kind_is_named(changing, answer, text):
    """With certificates it tells other servers only who it is."""
    answer.addErrback(lambda failure: failure)
    changing.group.network.handlers["other"] = {
        PEER_MEMBERS: lambda _: fail(CallNotAuthorized("only for members")),
        WHO: lambda _: answer,
    }
    assert text in changing.change(changing.admin.add(4, "other")).text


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
    new._changes._fetched_bytes = lambda: 2_000_000
    status = leader.replica.status
    far = [replace(peer, matched=0) for peer in status().peers]
    leader.replica.status = lambda: replace(status(), peers=tuple(far))
    answers = []
    leader.handlers[ADM_MEMBERS](CHANGE_MEMBERS.encode(ChangeMember(GID, "promote", 4))).addBoth(answers.append)
    assert ANSWERS.decode(answers[0]).text.startswith("node 4: has copied 2.0 of about 0.0 MB")


def test_a_copy_does_not_count_as_a_voter(changing):
    """It has the number of a voter, and another directory, until the leader lets it vote again."""
    group, admin = changing.group, changing.admin
    leader = group.leader()
    group.members[leader]._changes._requests.next_return = lambda *_: None
    wiped, other = [node for node in group.members if node != leader]
    group.stop(wiped)
    shutil.rmtree(group.path / str(wiped))
    group.start(wiped)
    group.advance(3)
    copies = [each.node for each in changing.change(admin.members()).progress if each.is_copy]
    assert copies == [wiped]
    refused = changing.change(admin.remove(other))
    assert isinstance(refused, Unavailable)
    assert refused.text.endswith(f"node {wiped}: does not vote, since its directory was lost")
