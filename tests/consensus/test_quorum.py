"""Majorities, compared with simple counting."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.consensus.quorum import committed_index, is_quorum, majority

voters = st.frozensets(st.integers(1, 9), min_size=1)
nodes = st.integers(-9, 12)


@pytest.mark.slow
@given(voters, voters)
def test_two_majorities_of_the_same_voters_overlap(one, other):
    """§5.2: therefore a term has at most one leader."""
    all_voters = one | other
    if len(one) >= majority(all_voters) and len(other) >= majority(all_voters):
        assert one & other


@pytest.mark.slow
@given(voters, st.dictionaries(nodes, st.integers(0, 20)))
def test_committed_index_is_the_highest_that_a_majority_has(members, acked):
    """§5.3, compared with a test of every index."""

    def reached(index):
        return sum(1 for voter in members if acked.get(voter, 0) >= index) * 2 > len(members)

    assert committed_index(acked, members) == max(index for index in range(21) if reached(index))


@pytest.mark.slow
@given(voters, st.lists(nodes))
def test_each_voter_counts_once_and_others_do_not(members, answered):
    """Learners, non-members and repeated nodes add nothing."""
    assert is_quorum(answered, members) == (2 * len(set(answered) & members) > len(members))


def test_even_groups_need_more_than_half():
    assert [majority(range(size)) for size in (1, 2, 3, 4, 5)] == [1, 2, 2, 3, 3]
