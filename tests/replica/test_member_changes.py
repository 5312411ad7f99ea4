"""Servers are added, replaced and removed while a group serves, with both cores."""

import shutil

import pytest
from twisted.internet.defer import fail, succeed

from tests.replica.changing_group import ChangingGroup
from twisted_kv.common.constants import ELECTION_TICKS
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.replica.membership.fencing import COPIED
from twisted_kv.state_machine.configuration import empty_configuration
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer
from twisted_kv.state_machine.members import Membership
from twisted_kv.transport.protocol import PEER_STEP


@pytest.fixture(params=["raft", "paxos"])
def changing(make_group, request):
    return ChangingGroup(make_group(consensus=request.param))


@pytest.mark.slow
def test_a_working_server_is_replaced(changing):
    """Whether it leads or not. It stops, and says why; the new server has all data and votes."""
    group = changing.group
    for number in (4, 5):
        old = group.leader() if number == 4 else next(node for node in group.members if node != group.leader())
        group.start(number, joins=True)
        members = changing.change(changing.admin.replace(old, number, f"e{number}", is_dead=False))
        assert number in members.incarnations and old not in members.incarnations
        group.put(2)
        group.advance(2)
        assert [failure.check(StartRefused) for failure in group.failures] == [StartRefused]
        assert "was removed from its group" in group.failures.pop().value.text
        group.stop(old)
        group.advance(1)
        assert len(group.digests()) == 1
    assert set(changing.epochs().values()) == {4}


def test_a_lost_server_is_replaced(changing):
    """It is removed before the new one votes, so that two of three servers are enough all the time."""
    group = changing.group
    lost = next(node for node in group.members if node != group.leader())
    group.stop(lost)
    group.start(4, joins=True)
    changing.change(changing.admin.replace(lost, 4, "e4", is_dead=True))
    group.stop(next(node for node in group.members if node not in (4, group.leader())))
    group.put(2)
    assert 4 in group.members


def test_a_server_at_another_address_takes_the_number_of_the_leader(changing):
    group = changing.group
    node = group.leader()
    old, elsewhere = group.members[node], group.network.handlers[f"e{node}"]
    group.start(node, path=group.path / "new", joins=True)
    group.network.handlers |= {"new": group.members[node].handlers, f"e{node}": elsewhere}
    group.members[0] = old
    members = changing.change(changing.admin.replace_by_learner(node, "new"))
    assert [(learner.node, learner.endpoint) for learner in members.learners] == [(node, "new")]
    assert node in changing.change(changing.admin.add(node, "new")).incarnations
    group.advance(2)
    assert "with a newer directory" in group.failures.pop().value.text
    del group.members[0]
    group.put(2)
    group.advance(1)
    assert len(group.digests()) == 1


def test_a_lost_connection_is_that_of_the_present_server_at_an_endpoint(changing):
    """A new server may have the endpoint of a removed one. Its followers need not wait for the whole timeout."""
    group = changing.group
    removed, follower = [node for node in group.members if node != group.leader()]
    changing.change(changing.admin.remove(removed))
    group.advance(1)
    group.stop(removed)
    group.start(4, joins=True)
    group.network.handlers[f"e{removed}"] = group.members[4].handlers
    changing.change(changing.admin.add(4, f"e{removed}"))
    while group.leader() != 4:
        changing.change(changing.admin.lead(4))
        group.advance(0.5)
    for lost in group.network.on_lost[f"e{removed}"]:
        lost()
    assert group.members[follower].replica.status().silent_ticks == ELECTION_TICKS


@pytest.mark.slow
def test_all_restart_in_the_epoch_that_they_have_left(changing):
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add(4, "e4"))
    group.advance(1)
    nodes = list(group.members)
    for node in nodes:
        group.stop(node)
    for node in nodes:
        group.start(node, joins=node == 4)
    group.put(2)
    assert changing.epochs() == {1: 1, 2: 1, 3: 1, 4: 1}


@pytest.mark.slow
def test_a_server_that_missed_changes_learns_of_them(changing):
    """The others drop its messages; it asks them when it has no leader."""
    group = changing.group
    cut_off = next(node for node in group.members if node != group.leader())
    group.network.cut.add(f"e{cut_off}")
    for node in (4, 5):
        group.start(node, joins=True)
        changing.change(changing.admin.add(node, f"e{node}"))
    assert changing.epochs()[cut_off] == 0
    group.network.cut.clear()
    group.advance(5)
    assert set(changing.epochs().values()) == {2}
    group.put(1)
    group.advance(1)
    assert len(group.digests()) == 1 and group.failures == []


def replace_all(changing, old):
    """Replace two servers by nodes 4 and 5."""
    group = changing.group
    for node, replaced in zip((4, 5), old, strict=True):
        group.start(node, joins=True)
        changing.change(changing.admin.replace(replaced, node, f"e{node}", is_dead=False))
        group.advance(2)
        group.stop(replaced)


@pytest.mark.slow
def test_a_server_that_knows_none_of_the_present_members_learns_of_them(changing):
    """All others were replaced while it was stopped."""
    group = changing.group
    old = group.leader(), next(node for node in group.members if node != group.leader())
    (stopped,) = group.members.keys() - set(old)
    group.stop(stopped)
    replace_all(changing, old)
    group.start(stopped)
    group.advance(3)
    assert changing.epochs() == {stopped: 4, 4: 4, 5: 4}
    group.put(1)


@pytest.mark.slow
def test_a_server_without_its_directory_finds_the_present_members(changing):
    """All others were replaced, and its options list these. It votes again."""
    group = changing.group
    old = group.leader(), next(node for node in group.members if node != group.leader())
    (wiped,) = group.members.keys() - set(old)
    replace_all(changing, old)
    group.stop(wiped)
    shutil.rmtree(group.path / str(wiped))
    group.peers = {node: f"e{node}" for node in (wiped, 4, 5)}
    group.failures.clear()
    group.start(wiped)
    group.advance(5)
    assert changing.epochs() == {wiped: 6, 4: 6, 5: 6}
    assert group.members[wiped].status().voter
    assert len(group.digests()) == 1 and group.failures == []


def test_a_server_that_cannot_save_a_later_epoch_stops(changing):
    """Its core has ended. After a restart it asks the others again."""
    group = changing.group
    cut_off = next(node for node in group.members if node != group.leader())
    group.network.cut.add(f"e{cut_off}")
    group.start(4, joins=True)
    changing.change(changing.admin.add(4, "e4"))
    parts = group.members[cut_off].parts
    run, begin = parts.log_disk.run, parts.directory.log.begin_epoch
    parts.log_disk.run = lambda work: fail(OSError()) if getattr(work, "func", None) == begin else run(work)
    group.network.cut.clear()
    group.advance(5)
    assert [failure.type for failure in group.failures] == [OSError]
    assert group.members[cut_off].status().role == "stopped"


@pytest.mark.pure
def test_a_server_that_missed_a_change_learns_of_it_from_the_first_message(changing):
    """Not only when it has had no leader for a while: a majority may need its vote."""
    group = changing.group
    group.start(4, joins=True)
    behind = next(node for node in group.members if node not in (4, group.leader()))
    member = group.members[behind]
    receive = member.replica.receive
    member.replica.receive = lambda body: None
    changing.change(changing.admin.add(4, "e4"))
    assert changing.epochs()[behind] == 0
    member.replica.receive = receive
    group.advance(0.2)
    assert changing.epochs()[behind] == 1


@pytest.mark.pure
def test_an_epoch_that_ends_by_itself_is_not_entered_twice(changing, events):
    """Another server says so while the last entry is being applied."""
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add(4, "e4"))
    leader, follower = group.leader(), next(node for node in group.members if node != group.leader())
    running = group.members[follower]._running
    change = running.change_members

    def learn_meanwhile(members, position):
        running._epochs.learn(Membership(members, (position.index, position.term)))
        return change(members, position)

    running.change_members = learn_meanwhile
    removed = next(node for node in group.members if node not in (leader, follower))
    changing.change(changing.admin.remove(removed))
    group.put(1)
    entered = [
        event["epoch"] for event in events if event.get("event") == "epoch_entered" and event["node"] == follower
    ]
    assert entered.count(2) == 1 and changing.epochs()[follower] == 2
    assert [failure.value.text[:30] for failure in group.failures] == ["this server was removed from i"]


def test_a_learner_that_loses_its_directory_keeps_its_place(changing):
    """It gets no vote without a command, as before."""
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.advance(1)
    group.stop(4)
    group.start(4, path=group.path / "empty", joins=True)
    group.advance(3)
    assert group.members[4].status().role == "copy" and len(group.digests()) == 1
    assert changing.change(changing.admin.add(4, "e4")).incarnations[4] == group.members[4].record.incarnation


def test_a_lost_directory_that_turns_up_stops(changing):
    group = changing.group
    lost = next(node for node in group.members if node != group.leader())
    group.stop(lost)
    group.start(lost, path=group.path / "empty")
    group.advance(4)
    assert group.members[lost].status().voter
    group.stop(lost)
    group.start(lost)
    group.advance(2)
    assert "with a newer directory" in group.failures.pop().value.text


def test_a_directory_of_another_group_is_refused(make_group):
    """The other members continue."""
    group, other = make_group(), make_group(seed=1)
    other.leader()
    other.stop(2)
    group.leader()
    group.stop(2)
    group.start(2, path=other.path / "2")
    group.advance(1)
    assert ["another group of the same gid" in failure.value.text for failure in group.failures] == [True]
    del group.members[2]
    group.initialize(1)


@pytest.mark.slow
@pytest.mark.parametrize("claimed_by", ["itself", "the others", None])
def test_the_directory_with_the_claim_does_not_yield_to_other_groups(make_group, claimed_by):
    """The others may have been started with empty directories. None: the controllers do not answer."""
    group, other = make_group(), make_group(seed=1)
    other.leader()
    identities = {"itself": other.members[2].identity, "the others": "theirs"}
    other.stop(2)
    group.leader()
    group.stop(2)

    def ask_controllers(verb, body, seconds):
        if claimed_by is None and not CONFIGURATION_QUERIES.decode(body).identity:  # after the check at the start
            return fail(Unavailable("no controller answers"))
        return succeed(ConfigurationAnswer("", empty_configuration(1), identities.get(claimed_by, "")))

    group.start(2, path=other.path / "2", ask_controllers=ask_controllers)
    group.advance(4)
    assert len(group.failures) == (claimed_by == "the others")
    if group.failures:
        del group.members[2]


def test_only_voters_can_show_that_a_directory_is_of_another_group(make_group):
    """The group has one voter, and a server of another group is at the address of its learner."""
    changing, other = ChangingGroup(make_group(size=1)), make_group(seed=1)
    group = changing.group
    group.start(2, joins=True)
    changing.change(changing.admin.add_learner(2, "e2"))
    other.leader()
    group.stop(2)
    group.stop(1)
    group.network.handlers["e2"] = other.members[2].handlers
    group.start(1)
    group.advance(4)
    assert group.failures == [] and group.leader() == 1


def test_a_new_directory_votes_only_when_it_has_the_data(changing):
    """It could help to elect a leader that lacks what the lost one had acknowledged."""
    group = changing.group
    lost = next(node for node in group.members if node != group.leader())
    group.stop(lost)
    group.start(lost, path=group.path / "empty")
    handlers = group.network.handlers[f"e{lost}"]
    group.network.handlers[f"e{lost}"] = {**handlers, PEER_STEP: lambda body: None}
    group.advance(4)
    assert group.members[lost].status().role == "copy" and lost not in group.members[lost].record.members.incarnations
    group.network.handlers[f"e{lost}"] = handlers
    group.advance(3)
    assert group.members[lost].status().voter and len(group.digests()) == 1


def test_a_learner_that_is_down_never_counts_as_answering(changing):
    """``status`` said that it copies the data."""
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.stop(4)
    for _ in range(20):
        group.advance(0.1)
        assert [learner.answers for learner in group.members[group.leader()].status().learners] == [False]


def test_the_old_machine_of_a_moved_server_stops(changing):
    """It had waited for a leader, and later elected one with a member that was behind."""
    group = changing.group
    node = next(node for node in group.members if node != group.leader())
    group.stop(node)
    shutil.copytree(group.path / str(node), group.path / "old")
    listed, group.peers = group.peers, group.peers | {node: "new"}
    group.start(node)
    group.network.handlers["new"] = group.network.handlers.pop(f"e{node}")
    group.advance(5)
    moved, group.peers = group.members[node], listed
    assert moved.record.members.endpoints[node] == "new" and not group.failures
    group.start(node, path=group.path / "old")
    group.advance(1)
    assert [failure.value.text for failure in group.failures] == [COPIED.format("new")]
    group.failures.clear()
    group.stop(node)
    group.members[node], group.network.handlers[f"e{node}"] = moved, {}
    assert not moved.replica.is_stopped
