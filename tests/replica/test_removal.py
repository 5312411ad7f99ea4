"""A server that was removed stops when the others know of the removal."""

import pytest
from twisted.internet.defer import Deferred, succeed

from tests.replica.changing_group import ChangingGroup
from tests.replica.member_group import GID
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.transport.peer_messages import HELLO
from twisted_kv.transport.protocol import ADM_MEMBERS, CHANGE_MEMBERS, PEER_HELLO, ChangeMember


@pytest.fixture(params=["raft", "paxos"])
def changing(make_group, request):
    return ChangingGroup(make_group(consensus=request.param))


def test_a_removed_learner_stops(changing):
    """The voters are the same, and the leader sends it no more entries. It stops at each further start, too."""
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.advance(1)
    changing.change(changing.admin.remove(4))
    group.advance(5)
    assert "was removed from its group" in group.failures.pop().value.text
    group.stop(4)
    group.network.cut |= set(group.peers.values())
    group.start(4)
    assert "was removed from its group" in group.failures.pop().value.text


def test_a_removed_server_stops_also_if_its_disk_is_full(changing):
    """It cannot save that the others know. So it asks them again at the next start."""
    group = changing.group
    removed = next(node for node in group.members if node != group.leader())
    log = group.members[removed].parts.directory.log

    def refuse(facts):
        raise SaveRefused("the disk is full")

    log.bind = refuse
    changing.change(changing.admin.remove(removed))
    group.advance(2)
    group.stop(removed)
    group.start(removed)
    group.advance(1)
    assert ["was removed from its group" in failure.value.text for failure in group.failures] == [True, True]


def test_a_server_that_learns_of_its_removal_while_it_stops_asks_nobody(changing):
    group = changing.group
    removed = next(node for node in group.members if node != group.leader())
    member, saved = group.members[removed], Deferred()
    parts = member.parts
    run, begin = parts.log_disk.run, parts.directory.log.begin_epoch
    parts.log_disk.run = lambda work: (
        run(work).addCallback(lambda _: saved) if getattr(work, "func", None) == begin else run(work)
    )
    changing.change(changing.admin.remove(removed))
    group.advance(1)
    group.network.cut |= set(group.peers.values())
    parts.log_disk.closed = closed = Deferred()
    member.stop()
    saved.callback(None)  # the last save ends before the disk is closed
    closed.callback(None)
    assert member.record.phase == "removed" and member._phase is member._running and group.failures == []


def test_a_removed_server_can_be_stopped_while_it_asks_the_others(changing):
    group = changing.group
    removed = next(node for node in group.members if node != group.leader())
    call, asked = group.network.call, []

    def hold(endpoint, verb, body, timeout, *limit):
        if verb != PEER_HELLO or HELLO.decode(body).phase != "removed":
            return call(endpoint, verb, body, timeout, *limit)
        asked.append(endpoint)
        return Deferred()

    group.network.call = hold
    changing.change(changing.admin.remove(removed))
    group.advance(1)
    group.stop(removed)
    assert asked and group.failures == []


@pytest.fixture
def only_removed(changing):
    """A group of four, of which one was removed. No other server knows that: the leader is lost with the new epoch.

    Returns the group, the removed server and the two that remain, which are cut off.
    """
    group = changing.group
    group.start(4, joins=True)
    changing.change(changing.admin.add(4, "e4"))
    lost = group.leader()
    removed, *remaining = [node for node in group.members if node != lost]
    leader = group.members[lost]
    leader.replica.tell_last_index = lambda index: succeed(None)
    request = CHANGE_MEMBERS.encode(ChangeMember(GID, "remove", removed))
    leader.handlers[ADM_MEMBERS](request)
    while leader.record.members.epoch == 1:
        group.clock.advance(0.01)
    leader.replica.stop()
    group.network.cut |= {f"e{node}" for node in (lost, *remaining)}
    assert {changing.epochs()[node] for node in (removed, *remaining)} == {1}
    group.members[removed]._running._epochs.learn(leader.record.membership)
    del group.members[lost]
    return group, removed, remaining


def assert_others_know(group, removed, remaining):
    assert {group.members[node].record.members.epoch for node in remaining} == {2}
    assert [failure.check(StartRefused) for failure in group.failures] == [StartRefused]
    assert "was removed from its group" in group.failures.pop().value.text
    group.stop(removed)
    group.put(2)


@pytest.mark.pure
def test_a_removed_server_stops_only_when_others_know(only_removed):
    group, removed, remaining = only_removed
    group.advance(5)
    assert group.failures == []
    group.network.cut -= {f"e{node}" for node in remaining}
    group.advance(2)
    assert_others_know(group, removed, remaining)


@pytest.mark.pure
def test_a_removed_server_that_restarts_tells_the_others(only_removed):
    """Later it is refused at once: the others know of the removal."""
    group, removed, remaining = only_removed
    group.stop(removed)
    group.start(removed)
    group.network.cut -= {f"e{node}" for node in remaining}
    group.advance(2)
    assert_others_know(group, removed, remaining)
    for node in remaining:
        group.network.cut.add(f"e{node}")
    group.start(removed)
    assert "was removed from its group" in group.failures.pop().value.text
