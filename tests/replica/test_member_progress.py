"""Which changes of the voters the leader refuses."""

import pytest

from twisted_kv.consensus.types import CoreStatus, PeerStatus, Role
from twisted_kv.replica.membership.member_progress import MemberProgress
from twisted_kv.replica.recent_commits import RecentCommits
from twisted_kv.state_machine.members import GroupMember, formed_members

MEMBERS = formed_members({1: "a", 2: "b", 3: "c"}, {})


def progress(members, start, matched):
    """Return what leader 1 sees at commit index 5000, lately 4000; ``matched``: of the peers that answer."""
    peers = tuple(
        [PeerStatus(node=node, voter=node > 0, matched=index, active=True) for node, index in matched.items()]
    )
    commits = RecentCommits()
    commits.add(0, 4000, 2)
    return MemberProgress(
        1, CoreStatus(1, Role.LEADER, 1, 1, 5000, 5000, 1, 5000, True, peers), members, start, commits
    )


@pytest.mark.parametrize(("last", "start"), [(10, 0), (4500, 4800)])
def test_a_server_stays_while_another_one_copies_the_data(last, start):
    """The others could not log anything until it has finished.

    It must also have all entries up to the last change of the voters: with Paxos, others of that time may have them.
    """
    seen = progress(MEMBERS, start, {2: last, 3: 5000})
    refused = seen.refuse_removal(3, MEMBERS.without(3))
    assert refused.text == f"the group could not serve without node 3: node 2: {5000 - last} entries behind"
    assert seen.refuse_removal(2, MEMBERS.without(2)) is None
    assert not seen.are_voters_known and progress(MEMBERS, start, {3: 5000}).are_voters_known


def test_no_server_votes_while_only_the_leader_has_the_last_epoch():
    """With Paxos, the other two could lack entries of that time, and never elect a leader if this one was lost."""
    members = MEMBERS.without(3).with_learner(GroupMember(4, "d", "e4"))
    following = members.with_voter(4)
    assert progress(members, 4800, {2: 4500, -4: 4500}).refuse_promotion(following).text == (
        "the group could not serve without node 1: node 2: 500 entries behind; node 4: 500 entries behind"
    )
    assert progress(members, 4800, {2: 4500, -4: 4800}).refuse_promotion(following) is None


def test_a_learner_in_place_of_a_lost_directory_is_a_copy():
    members = MEMBERS.with_new_directory(3, "new")
    seen = progress(members, 1, {2: 5000, -3: 10})
    assert [seen.of(node).is_copy for node in (2, 3)] == [False, True] and not seen.of(3).has_caught_up
    assert not progress(members.with_voter(3), 1, {3: 5000}).of(3).is_copy
