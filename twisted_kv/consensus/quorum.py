"""Majorities of voters.

Source: Raft §5.3. The caller applies §5.4.2: only entries of the current term are committed by counting.
"""

from collections.abc import Collection, Mapping

from twisted_kv.consensus.types import NodeID


def majority(voters: Collection[NodeID]) -> int:
    """Return the number of voters that form a majority.

    >>> majority({1, 2, 3}), majority({1, 2, 3, 4})
    (2, 3)
    """
    return len(voters) // 2 + 1


def is_quorum(nodes: Collection[NodeID], voters: frozenset[NodeID]) -> bool:
    """Return whether these nodes include a majority of the voters. Non-voters do not count.

    >>> is_quorum({1, -2, 9}, frozenset({1, 2, 3}))
    False
    """
    return sum(node in voters for node in set(nodes)) >= majority(voters)


def committed_index(acked: Mapping[NodeID, int], voters: frozenset[NodeID]) -> int:
    """Return the highest index that a majority of the voters has on disk.

    Args:
        acked: each node's last saved index. A missing voter counts as 0, and non-voters are ignored.
        voters: the current voters, of which there must be at least one.

    >>> committed_index({1: 5, 2: 3, 3: 9, -4: 99}, frozenset({1, 2, 3}))
    5
    """
    ascending = sorted([acked.get(voter, 0) for voter in voters])
    return ascending[len(ascending) - majority(voters)]
