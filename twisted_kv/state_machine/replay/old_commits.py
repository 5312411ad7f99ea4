"""Applies the Conclude step, which leaders of version 0.5 and older have logged."""

from collections.abc import Callable

from msgspec.structs import replace

from twisted_kv.state_machine.commands import LOCKED, Done, Outcome
from twisted_kv.state_machine.commit_commands import Begun, BranchResults, Conclude, Decide, Vote
from twisted_kv.state_machine.group.served_shards import ServedShards, is_blocked
from twisted_kv.state_machine.group.votes import decision
from twisted_kv.state_machine.keys.transaction_execution import execute_last_part
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import TRANSACTIONS


def conclude(group: ServedShards, decide: Callable[[Decide], Work[Outcome]], step: Conclude) -> Work[Outcome]:
    """Apply a Conclude step. ``decide`` applies a Decide step."""
    for shard in (step.id[0], *step.shards):
        if group.served(shard) is None:
            return group.wrong_group(shard)
    begun = group.shard_table.serving[step.id[0]].contents.keys.coordinated.rows.get(step.id)
    if not isinstance(begun, Begun):
        return Done(False)
    whole, serving = TRANSACTIONS.decode(begun.transaction), group.shard_table.serving
    shards = yield from group.shards_of(whole)
    votes = {shard: vote for vote in step.votes for shard, _ in vote.tokens}
    tables = {key: serving[shard].contents.keys for key, shard in shards.items() if shard not in votes}
    last = whole.split(dict.fromkeys(tables, 0))[0]
    if (yield from is_blocked(last, tables, group.level)):
        return LOCKED
    others_hold = all(each.holds for each in step.votes)
    holds, results, effect = yield from execute_last_part(
        last, others_hold, tables, group.value_bytes_max, begun.caller, group.level
    )
    steps = last.then if holds else last.otherwise
    if results.refusal is None and (refusal := group.refuse_growth(steps, effect.changed, tables)):
        results = BranchResults((), refusal)
    votes.update(dict.fromkeys(step.shards, Vote((), holds, results, results)))
    locks = tuple(sorted([token for vote in step.votes for token in vote.tokens]))
    decided = yield from decision(step.id, whole, shards, votes, locks, group.level)
    if decided.refusal is None:
        group.locked += 1
        yield from group.store(effect)
    outcome = yield from decide(replace(decided, finishes_later=True))
    return outcome
