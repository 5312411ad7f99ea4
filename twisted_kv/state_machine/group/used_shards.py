"""Determines which shards a command or a query uses. Commands that use different shards can be applied in any order.

The simulator asserts that no command or query accesses any other shard (simulation/nemesis/observed_member).
"""

from collections.abc import Collection
from typing import Any

from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch, ResolveBatch
from twisted_kv.state_machine.commands import (
    AdvanceClock,
    Begin,
    CloseSessions,
    EvictSessions,
    KeepHistory,
    Open,
    Operation,
    Read,
    ReadAt,
    ReadChanges,
    ReadRange,
    ReadSteps,
    Scan,
    Write,
)
from twisted_kv.state_machine.commit_commands import CommitStep, CommitSteps, Conclude, Decide, FinishPart, LockPart
from twisted_kv.state_machine.journal_commands import AdvanceJournals, CloseJournals
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullRows
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.state_machine.transactions import TRANSACT_CROSS_SHARD, TRANSACTIONS


def used_shards(value: Any, count: int) -> Collection[int]:
    """Return the shards that a valid command or query may read or change.

    A command that affects the group as a whole uses all shards.

    Args:
        count: the number of shards of the cluster.
    """
    match value:
        case Begin():  # it also reads the open transactions of other shards, but no long command changes those
            return shards_of([operation.key for operation in value.operations], count)
        case Write():
            return shards_of([key for operation in value.operations for key in keys_of(operation)], count)
        case Read():
            return shards_of(value.keys, count)
        case ReadSteps():
            return shards_of([value.key, *(_named_keys(value.transaction) if value.is_cross_shard else ())], count)
        case ReadAt():
            return shards_of([value.start], count)
        case ReadRange():
            return [*value.shards, *[shard for other in value.others for shard in other.shards]]
        case ReadChanges():
            return ()  # a revision is added to a history in one step, after its keys are stored
        case CommitSteps():
            return [shard for step in value.steps for shard in _shards_of_step(step, count)]
        case ExchangeBatch():
            finished = [shard for finish in value.finishes for shard, _ in finish.tokens]
            return finished + shards_of([each.key for part in value.parts for each in part.transaction.parts()], count)
        case CommitBatch():
            homes = [batch[0] for batch in value.forgotten + ((value.batch,) if value.groups else ())]
            keys = [[each.operation.key] if each.refusal else keys_of(each.operation) for each in value.candidates]
            return homes + shards_of([key for some in keys for key in some], count)
        case ResolveBatch():
            return value.batch[:1]
        case AdvanceJournals():
            return value.positions
        case Open() | KeepHistory() | CloseJournals():
            return value.shards
        case AdvanceClock() if value.shards:
            return value.shards
        case CloseSessions() | EvictSessions():
            return [session[0] for session in value.sessions]
        case EvictKeys():
            return value.keys
        case Scan() | PullRows() | Install() | Freeze() | Drop() | Dropped():
            return (value.shard,)
    return range(count)


def keys_of(operation: Operation) -> list[str]:
    """Return at least one key from each shard that a valid operation uses."""
    return [operation.key, *(_named_keys(operation.value) if operation.verb == TRANSACT_CROSS_SHARD else ())]


def _named_keys(transaction: Any) -> list[str]:
    return [part.key for part in TRANSACTIONS.decode(transaction).parts()]


def _shards_of_step(step: CommitStep, count: int) -> Collection[int]:
    if isinstance(step, LockPart):
        return shards_of(_named_keys(step.part), count)
    if isinstance(step, Conclude):
        return [step.id[0], *step.shards]
    finished = [shard for shard, _ in step.tokens] if isinstance(step, FinishPart | Decide) else []
    return finished if isinstance(step, FinishPart) else [step.id[0], *finished]
