"""Servers are added as learners, and voters change one at a time."""

import pytest

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.members import GroupMember, Membership, formed_members, parse_members, read_membership

FORMED = formed_members({1: "a", 2: "b"}, {1: "e1", 2: "e2"})
FOURTH = GroupMember(4, "d", "e4")


def test_a_server_learns_first_and_votes_then() -> None:
    """Only a change of the voters begins an epoch."""
    added = FORMED.with_learner(FOURTH)
    assert (added.num, added.epoch, added.learners, added.last_node) == (1, 0, (FOURTH,), 4)
    assert added.endpoints == {1: "e1", 2: "e2", 4: "e4"} and added.incarnations == {1: "a", 2: "b"}
    voting = added.with_voter(4)
    assert (voting.num, voting.epoch, voting.learners) == (2, 1, ())
    assert voting.incarnations == {1: "a", 2: "b", 4: "d"}
    left = voting.without(1)
    assert (left.num, left.epoch, list(left.incarnations), left.last_node) == (3, 2, [2, 4], 4)
    assert (added.without(4).epoch, added.without(4).num) == (0, 2)


def test_impossible_changes_are_refused() -> None:
    added = FORMED.with_learner(FOURTH)
    for change, text in (
        (lambda: added.with_learner(GroupMember(3, "c", "e3")), "numbers begin at 5"),
        (lambda: FORMED.with_learner(GroupMember(4, "d", "e1")), "e1 is the address of another member"),
        (lambda: FORMED.with_voter(2), "node 2 is no learner"),
        (lambda: FORMED.without(3), "there is no node 3"),
        (lambda: FORMED.without(1).without(2), "node 2 is the only voter"),
    ):
        with pytest.raises(ValueError, match=text):
            change()


def test_only_a_new_server_replaces_another_one() -> None:
    """A wrong number would remove one server, and add none. An interrupted replacement can go on."""
    voting = FORMED.with_learner(FOURTH).with_voter(4)
    voting.check_replacement(2, 4)
    voting.without(2).check_replacement(2, 4)
    FORMED.check_replacement(2, 5)
    for members, old, new in ((FORMED, 1, 2), (voting.without(2), 1, 4)):
        with pytest.raises(ValueError, match=f"node {new} is a member already: .*begin at {members.last_node + 1} now"):
            members.check_replacement(old, new)
    with pytest.raises(ValueError, match="there is no node 7 to replace"):
        FORMED.check_replacement(7, 8)


def test_a_successor_with_the_same_number_votes_only_on_a_command() -> None:
    """Clients must have its address before it can lead."""
    FORMED.check_replacement(2, 2)
    after = FORMED.with_successor(GroupMember(2, "new", "elsewhere"))
    assert (after.epoch, [*after.incarnations], after.learners) == (1, [1], (GroupMember(2, "new", "elsewhere"),))
    with pytest.raises(ValueError, match="is the address of another member"):
        FORMED.with_successor(GroupMember(2, "new", FORMED.endpoints[1]))


def test_members_are_stored_as_json() -> None:
    added = FORMED.with_learner(FOURTH)
    assert read_membership(Membership(added, (7, 2)).facts) == Membership(added, (7, 2))
    assert read_membership({}) is None
    for text in ("", "[]", '{"num": "x"}'):
        with pytest.raises(Malformed, match="cannot be read"):
            parse_members(text)


def test_others_accept_the_members_after_a_recovery() -> None:
    """The surviving server may know fewer changes than the lost ones had told."""
    founded = formed_members({1: "a", 2: "b", 3: "c"}, {})
    changed = founded.without(1).without(2)
    recovered = founded.recovered(GroupMember(3, "new", ""), "after")
    assert changed.told_num == changed.num == 2 > recovered.num
    assert recovered.told_num > changed.told_num
