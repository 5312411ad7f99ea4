"""Ballot numbers: 1000 × round + node, so no two nodes ever use the same one.

Source: Lamport, Paxos Made Simple §2.4 ("different proposers choose their numbers from disjoint sets of numbers"). 3002
is the third round of node 2.
"""

from typing import Final

from twisted_kv.consensus.types import NodeID

NODES_MAX: Final = 1000
"""Member numbers must be below this."""


def owner_of(ballot: int) -> NodeID:
    """Return the only node that may propose in a ballot, or NOBODY for ballot 0, which has no proposals.

    >>> owner_of(3002), owner_of(0)
    (2, 0)
    """
    return ballot % NODES_MAX


def next_ballot(node: NodeID, above: int) -> int:
    """Return the node's ballot in the round after the round of ``above``.

    >>> next_ballot(1, 3002)
    4001
    """
    return (above // NODES_MAX + 1) * NODES_MAX + node
