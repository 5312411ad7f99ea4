"""Comparison of the members' content hashes: majority, verdict, and the log index of the next comparison."""

from collections import Counter
from itertools import product

import pytest

from twisted_kv.replica.tasks.consistency_check import compare, differing_shards, must_stop, next_index
from twisted_kv.transport.peer_messages import CopyDigest, Digests, MajorityHashes

THREE = frozenset({1, 2, 3})
FIVE = frozenset({1, 2, 3, 4, 5})


def copies(content: int) -> tuple[CopyDigest, ...]:
    return (CopyDigest(3, 1, 2, content, True),)


def digests(contents: dict[int, int], without_vote: tuple[int, ...] = ()) -> dict[int, Digests]:
    return {
        node: Digests(node, 9, "told", 7, copies(content), node not in without_vote)
        for node, content in contents.items()
    }


def test_all_answers_agree() -> None:
    assert compare(digests({1: 5, 2: 5, 3: 5}), THREE) == ("same", (1, 2, 3), (), copies(5))
    assert compare(digests({1: 5, 3: 5}), THREE) == ("same", (1, 3), (), copies(5))


@pytest.mark.parametrize("odd", [1, 2, 3])
def test_one_of_three_differs(odd: int) -> None:
    agreed = tuple(sorted(THREE - {odd}))
    assert compare(digests({**dict.fromkeys(THREE, 5), odd: 6}), THREE) == ("differ", agreed, (odd,), copies(5))


def test_a_majority_is_counted_out_of_all_voters() -> None:
    """Two of three answers are no majority of five."""
    assert compare(digests({1: 5, 2: 5, 3: 6}), FIVE) == ("undecided", (), (1, 2, 3), ())
    assert compare(digests({1: 5, 2: 5, 3: 6, 4: 5}), FIVE)[:3] == ("differ", (1, 2, 4), (3,))


def test_without_a_majority_of_answers_the_comparison_is_skipped() -> None:
    assert compare(digests({1: 5}), THREE).result == "skipped"
    assert compare(digests({1: 5, 2: 6}), FIVE).result == "skipped"
    assert compare({}, frozenset({1})).result == "skipped"


def test_a_copy_is_compared_but_has_no_vote() -> None:
    assert compare(digests({1: 5, 2: 5, 3: 6}, (3,)), THREE)[:3] == ("differ", (1, 2), (3,))
    assert compare(digests({1: 5, 2: 6, 3: 6}, (3,)), THREE)[:3] == ("undecided", (), (1, 2, 3))
    assert compare(digests({1: 5, 3: 5}, (3,)), THREE).result == "skipped"


@pytest.mark.slow
@pytest.mark.parametrize("voters", [(1,), (1, 2), (1, 2, 3), (1, 2, 4), (1, 2, 3, 4), (1, 3, 4, 5), (1, 2, 3, 4, 5)])
def test_a_member_differs_only_from_a_majority(voters: tuple[int, ...]) -> None:
    """Compared with a plain count, for all answers of five members; the last of them say that they have no vote."""
    for answers in product((None, 0, 1, 2), repeat=5):
        contents = {node: content for node, content in enumerate(answers, 1) if content is not None}
        comparison = compare(digests(contents, (1, 2, 3, 4, 5)[len(voters) :]), frozenset(voters))
        if comparison.agreed:
            assert 2 * len(comparison.agreed) > len(voters) and set(comparison.agreed) <= set(voters)
            assert {contents[node] for node in comparison.agreed} == {comparison.copies[0].content}
            assert set(comparison.differ) == {
                node for node in contents if contents[node] != comparison.copies[0].content
            }
        else:
            votes = Counter(content for node, content in contents.items() if node in voters and node <= len(voters))
            assert not votes or 2 * max(votes.values()) <= len(voters)


def test_when_a_verdict_stops_a_member() -> None:
    verdict = MajorityHashes(7, 1, 9, (1, 3), copies(5))
    assert must_stop(verdict, copies(6), 2, THREE)
    assert not must_stop(verdict, copies(5), 2, THREE), "same contents"
    assert not must_stop(verdict, copies(6), 3, THREE), "the verdict lists it as agreeing"
    assert not must_stop(verdict, copies(6), 2, FIVE), "two of five are no majority"
    assert not must_stop(MajorityHashes(7, 1, 9, (1, 1), copies(5)), copies(6), 2, THREE), "one of three is no majority"


def test_a_shard_that_only_one_member_has_differs() -> None:
    assert differing_shards(copies(5), ()) == (3,)
    assert differing_shards(copies(5), copies(6)) == (3,)
    assert differing_shards(copies(5), copies(5)) == ()


def test_every_second_comparison_is_at_a_later_index() -> None:
    """An idle group applies nothing, so the highest applied index is used too; under load it has passed by then."""
    indexes = [next_index({1: 90, 2: 100}, attempt) for attempt in range(12)]
    assert indexes[::2] == [100] * 6
    assert all(later > 2 * earlier - 100 for earlier, later in zip(indexes[1::2], indexes[3::2], strict=False))
    assert indexes[-1] > 8000
