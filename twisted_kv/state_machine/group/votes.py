"""Combines the votes on a transaction's parts into the result that a single group would have computed."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.state_machine.commit_commands import BranchResults, Decide, Tokens, TransactionId, Vote
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.keys.transaction_execution import cross_shard_outcome, cross_shard_too_large
from twisted_kv.state_machine.outcomes import ErrorOutcome
from twisted_kv.state_machine.slices import KEY_WORK, Work
from twisted_kv.state_machine.transactions import Step, Transaction


def join_results(
    steps: Sequence[Step], shards: Mapping[str, int], branches: Mapping[int, BranchResults]
) -> Work[BranchResults]:
    """Merge the groups' results for one branch into the order of its steps, stopping at the first refused step.

    Args:
        shards: the shard of each key.
        branches: for each shard, the results from the group that voted for it. Shards that were voted on together must
            map to the same object.
    """
    results: list[Any] = []
    taken: dict[int, int] = {}
    for step in steps:
        branch = branches[shards[step.key]]
        index = taken[id(branch)] = taken.get(id(branch), -1) + 1
        if index == len(branch.results):
            return BranchResults(tuple(results), branch.refusal)
        results.append(branch.results[index])
        yield KEY_WORK
    return BranchResults(tuple(results))


def decision(
    id_: TransactionId,
    transaction: Transaction,
    shards: dict[str, int],
    votes: dict[int, Vote],
    tokens: Tokens,
    level: int,
) -> Work[Decide]:
    """Return the decision after all votes: the result that one group with all the shards would have computed.

    Args:
        shards: key → shard.
        votes: shard → the vote of its group.
    """
    holds = all(vote.holds for vote in votes.values())
    branches = {shard: vote.then if holds else vote.otherwise for shard, vote in votes.items()}
    joined = yield from join_results(transaction.then if holds else transaction.otherwise, shards, branches)
    outcome = joined.refusal or cross_shard_outcome(holds, joined.results, level)
    if isinstance(outcome, ErrorOutcome):
        return Decide(id_, tokens, "abort", refusal=outcome)
    return Decide(id_, tokens, "then" if holds else "otherwise", outcome.value)


class ShardVotes:
    """Collects the votes of individual shards, and combines them into one vote for a group's part of a transaction.

    Results that would not fit into one response are replaced with an error.
    """

    def __init__(self) -> None:
        self._too_large = BranchResults((), cross_shard_too_large(FEATURE_LEVEL))
        self._votes: dict[int, Vote] = {}
        self._then_bytes = self._otherwise_bytes = 0

    def add(self, shard: int, vote: Vote) -> None:
        """Add the vote of a shard."""
        self._then_bytes += len(msgspec.msgpack.encode(vote.then.results))
        self._otherwise_bytes += len(msgspec.msgpack.encode(vote.otherwise.results))
        then = vote.then if self._then_bytes <= VALUE_BYTES_CEILING else self._too_large
        otherwise = vote.otherwise if self._otherwise_bytes <= VALUE_BYTES_CEILING else self._too_large
        self._votes[shard] = Vote(vote.tokens, vote.holds, then, otherwise)

    def join(self, part: Transaction, shards: Mapping[str, int]) -> Work[Vote]:
        """Combine the shards' votes into one vote on ``part``, which is this group's share of the transaction.

        ``shards`` maps each key to its shard.
        """
        votes = self._votes
        holds = all(vote.holds for vote in votes.values())
        then = yield from join_results(part.then if holds else (), shards, {n: each.then for n, each in votes.items()})
        otherwise = yield from join_results(part.otherwise, shards, {n: each.otherwise for n, each in votes.items()})
        then_bytes = self._then_bytes if holds and self._then_bytes <= VALUE_BYTES_CEILING else 0
        if holds and not then_bytes:
            then = self._too_large
        if then_bytes + self._otherwise_bytes > VALUE_BYTES_CEILING and part.otherwise:
            otherwise = self._too_large
        return Vote(tuple(sorted([token for vote in votes.values() for token in vote.tokens])), holds, then, otherwise)
