"""The record of the members is on disk before any data that follow a change; an epoch begins with saved entries."""

import pytest
from msgspec.structs import replace
from twisted.internet.defer import Deferred, fail

from tests.replica.changing_group import ChangingGroup
from twisted_kv.consensus.paxos.messages import Accept
from twisted_kv.consensus.raft.messages import Append
from twisted_kv.consensus.types import Entry, Position
from twisted_kv.interfaces import LostAnswer
from twisted_kv.state_machine.commands import Done, SetMembers
from twisted_kv.state_machine.members import GroupMember, Membership
from twisted_kv.transport.protocol import PEER_HELLO, PEER_ROWS


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("change", ["add", "add_learner"])
def test_no_checkpoint_passes_a_change_that_is_not_saved(make_group, consensus, change):
    """After a crash the change would be neither in the record nor applied again."""
    changing = ChangingGroup(make_group(consensus=consensus, log_bytes_max=1))
    group = changing.group
    follower = next(node for node in group.members if node != group.leader())
    parts = group.members[follower].parts
    run, log, before = parts.log_disk.run, parts.directory.log, group.members[follower].replica.applied
    parts.log_disk.run = lambda work: Deferred() if getattr(work, "func", None) == log.bind else run(work)
    group.start(4, joins=True)
    changing.change(getattr(changing.admin, change)(4, "e4"))
    group.put(2)
    assert parts.directory.data.position()[0] == before < group.members[follower].replica.applied
    group.stop(follower)
    group.start(follower)
    group.put(2)
    group.advance(1)
    assert len({member.record.membership.members for member in group.members.values()}) == 1
    assert len(group.digests()) == 1 and group.failures == []


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_snapshot_is_installed_only_with_the_members_of_its_source(make_group, consensus):
    """It may pass over a change. The member would ignore the next one, and apply entries after the end of its epoch."""
    changing = ChangingGroup(make_group(consensus=consensus, log_bytes_max=1))
    group = changing.group
    behind = next(node for node in group.members if node != group.leader())
    member = group.members[behind]
    group.network.cut.add(f"e{behind}")
    group.network.deaf.add(behind)
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.put(5)
    group.network.cut.clear()
    group.advance(1)
    assert member.stats.snapshots_failed and not member.stats.snapshots_installed
    member._running._changes.stop()  # it might ask the others by itself
    group.network.deaf.clear()
    group.advance(3)
    assert member.stats.snapshots_installed and member.record.members.find(4) is not None


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_lost_handshake_does_not_discard_a_fetched_snapshot(make_group, monkeypatch, consensus):
    group = ChangingGroup(make_group(consensus=consensus, log_bytes_max=1)).group
    behind = next(node for node in group.members if node != group.leader())
    member, verbs = group.members[behind], []
    call = member.parts.network.call

    def lose_the_first_handshake_after_rows(endpoint, verb, *rest):
        verbs.append(verb)
        return fail(LostAnswer("lost")) if verbs[-2:] == [PEER_ROWS, PEER_HELLO] else call(endpoint, verb, *rest)

    monkeypatch.setattr(member.parts.network, "call", lose_the_first_handshake_after_rows)
    group.network.cut.add(f"e{behind}")
    group.put(5)
    group.network.cut.clear()
    group.advance(1)
    assert (member.stats.snapshots_installed, member.stats.snapshots_failed) == (1, 0)


def test_a_change_that_was_made_from_other_members_has_no_effect(make_group):
    group = make_group()
    members = group.members[group.leader()].record.members
    first, second = (members.with_learner(GroupMember(node, "x", f"e{node}")) for node in (4, 5))
    assert [group.submit(SetMembers(each)) for each in (first, second)] == [Done(True), Done(False)]
    assert {member.record.members for member in group.members.values()} == {first}


def test_commands_before_the_present_epoch_have_no_effect(make_group):
    """A log that was recovered with Paxos can have a change whose predecessor is lost."""
    changing = ChangingGroup(make_group())
    changing.change(changing.admin.remove(next(node for node in (1, 2) if node != changing.group.leader())))
    member = changing.group.members[changing.group.leader()]
    proposed = member.record.members.with_learner(GroupMember(4, "x", "e4"))
    assert not member._running.change_members(proposed, Position(member.record.start.index - 1, 1))


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_later_epoch_begins_with_the_entries_on_disk(make_group, consensus):
    """Messages that arrived during the last save have changed the log in memory, and no save follows."""
    group = ChangingGroup(make_group(consensus=consensus)).group
    node = next(node for node in group.members if node != group.leader())
    other = next(each for each in group.members if each not in (node, group.leader()))
    group.network.cut.add(f"e{node}")
    member = group.members[node]
    core, status, log = member.replica._core, member.replica.status(), member.parts.directory.log
    last = log.restore().entries[-1]
    first, second = (Entry(last.index + place, status.term, (b"%d" % place,)) for place in (1, 2))
    if consensus == "raft":
        member.replica.step(Append(status.leader, node, status.term, last.index, last.term, 0, (first, second)))
        group.clock.advance(0)
        corrected = Entry(first.index, status.term + 1, (b"other",))
        core.step(Append(other, node, status.term + 1, last.index, last.term, 0, (corrected,)))
    else:
        core.step(Accept(status.leader, node, status.term, 0, (first, second)))
    members = replace(member.record.members, num=1, epoch=1)
    member._running._epochs.learn(Membership(members, (second.index, status.term + 1)))
    assert member.record.members.epoch == 1
    assert log.restore().entries == member.replica.restored(second.index).entries


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_leader_that_missed_the_end_of_its_epoch_keeps_only_saved_entries(make_group, consensus):
    """It was paused, and still takes itself for the leader. Only who has ended an epoch tells the others of it."""
    group = ChangingGroup(make_group(consensus=consensus)).group
    node = group.leader()
    group.network.cut |= set(group.peers.values())
    member = group.members[node]
    log, last = member.parts.directory.log, member.replica.applied
    member.replica.submit(b"waits").addErrback(lambda _: None)
    members = replace(member.record.members, num=1, epoch=1)
    member._running._epochs.learn(Membership(members, (last + 5, 9999)))
    group.advance(0.5)
    assert member.record.members.epoch == 1
    assert log.restore().entries == member.replica.restored(last + 5).entries
