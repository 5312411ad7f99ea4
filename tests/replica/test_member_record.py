"""A directory belongs to one member, and has one record of the members."""

import pytest
from twisted.internet.defer import ensureDeferred

from tests.replica.changing_group import ChangingGroup
from twisted_kv.errors import StartRefused
from twisted_kv.replica.membership.fencing import OUTDATED_FACT
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.members import read_membership


def test_a_directory_keeps_its_random_id(make_group):
    group = make_group(size=1)
    first = group.members[1].record.incarnation
    group.stop(1)
    group.start(1)
    assert group.members[1].record.incarnation == first != ""


def test_a_directory_that_has_left_its_epoch_stays_out_after_a_restart(make_group):
    group = make_group(size=2)
    group.leader()
    member = group.members[1]
    assert not MemberRecord(member.parts).has_left
    ensureDeferred(member.record.leave_epoch(member.parts.directory.log.restore()))
    assert MemberRecord(member.parts).has_left


def test_an_older_copy_of_a_directory_is_refused(make_group):
    group = make_group(size=1)
    group.members[1].parts.directory.log.bind({OUTDATED_FACT: "12"})
    group.stop(1)
    with pytest.raises(StartRefused, match="lacks log entries up to 12"):
        group.start(1)


def test_peers_that_differ_from_the_directory_are_refused(make_group):
    group = make_group(size=2)
    group.leader()
    group.stop(1)
    group.peers[3] = "e3"
    with pytest.raises(StartRefused, match="nodes 1, 2"):
        group.start(1)


def test_each_change_is_saved_in_the_log_file_only(make_group):
    """Also one that begins no epoch. The state machine is the same as before."""
    changing = ChangingGroup(make_group())
    group = changing.group
    before = group.digests()
    group.start(4, joins=True)
    changing.change(changing.admin.add_learner(4, "e4"))
    group.advance(1)
    for member in group.members.values():
        stored = read_membership(member.parts.directory.log.identity()).members
        assert (stored.num, stored.epoch, [learner.node for learner in stored.learners]) == (1, 0, [4])
    assert group.digests() == before
