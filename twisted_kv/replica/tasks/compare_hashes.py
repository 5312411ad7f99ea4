"""Decides from the hashes of a group's members which of them agree and which must stop.

A majority is one of all voters; a voter without an answer counts for neither side. Learners are compared, but have no
vote.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NodeID
from twisted_kv.transport.protocol import CopyDigest, Digests, Verdict

Result = Literal["same", "differ", "undecided", "skipped"]

AHEAD_FIRST: Final = 8
AHEAD_TIMES: Final = 4


class Comparison(NamedTuple):
    """The result of a comparison.

    Attributes:
        result: "same": all answers are equal; "differ": those of a majority are, others differ; "undecided": a majority
            has answered, but no majority agrees; "skipped": no majority has answered.
        agreed: the voters that agree with the majority, ascending.
        differ: the other members that answered.
        copies: the hashes of the majority.
    """

    result: Result
    agreed: tuple[NodeID, ...] = ()
    differ: tuple[NodeID, ...] = ()
    copies: tuple[CopyDigest, ...] = ()


def compare(answers: Mapping[NodeID, Digests], voters: frozenset[NodeID]) -> Comparison:
    """Compare the hashes of members, all as of the same entry.

    >>> content = (CopyDigest(3, 1, 2, 99, True),)
    >>> good, bad = (Digests(0, 7, "told", 7, copies, True) for copies in (content, ()))
    >>> compare({1: good, 2: bad, 3: good}, frozenset({1, 2, 3}))[:3]
    ('differ', (1, 3), (2,))
    >>> compare({1: good, 2: bad}, frozenset({1, 2, 3}))[:3]
    ('undecided', (), (1, 2))
    """
    # A member may not know yet that it was removed.
    counting = {node for node, answer in answers.items() if answer.voter} & voters
    if not is_quorum(counting, voters):
        return Comparison("skipped")
    for copies in dict.fromkeys(answer.copies for answer in answers.values()):
        holding = {node for node, answer in answers.items() if answer.copies == copies}
        agreed = holding & counting
        if is_quorum(agreed, voters):
            differ = tuple(sorted(answers.keys() - holding))
            return Comparison("differ" if differ else "same", tuple(sorted(agreed)), differ, copies)
    return Comparison("undecided", (), tuple(sorted(answers)))


def must_stop(verdict: Verdict, own: tuple[CopyDigest, ...], node: NodeID, voters: frozenset[NodeID]) -> bool:
    """Return whether a member must stop, because its own hashes differ from those of a majority.

    Args:
        own: the member's hashes as of the entry that the verdict names.
    """
    return node not in verdict.agreed and is_quorum(verdict.agreed, voters) and own != verdict.copies


def differing_shards(own: tuple[CopyDigest, ...], others: tuple[CopyDigest, ...]) -> tuple[int, ...]:
    """Return the shards whose hashes differ, ascending.

    >>> differing_shards((CopyDigest(3, 1, 2, 99, True), CopyDigest(4, 1, 0, 0, True)), (CopyDigest(4, 1, 0, 0, True),))
    (3,)
    """
    return tuple(sorted({copy.shard for copy in {*own} ^ {*others}}))


def next_index(applied: Mapping[NodeID, int], attempt: int) -> int:
    """Return the index of the entry to compare at.

    Alternately the last one that any member has applied, which suits an idle group, and one further ahead each time,
    which suits a group under load: it must not be applied before all members have received the request.

    Args:
        applied: last applied index of every member that answered, at least one.
        attempt: counted from 0.

    >>> [next_index({1: 90, 2: 100}, attempt) for attempt in range(6)]
    [100, 108, 100, 132, 100, 228]
    """
    rounds, is_ahead = divmod(attempt, 2)
    return max(applied.values()) + (AHEAD_FIRST * AHEAD_TIMES**rounds if is_ahead else 0)
