"""The reference model's rules for batches of cross-group transactions (state_machine/batch_commands).

The model never uses the results in votes. It executes each transaction whole, in the order of the batch, on the keys of
all groups, and so checks the assumptions that the votes have made.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from twisted_kv.simulation.checkers.independent_rules import is_refused_as_full
from twisted_kv.simulation.checkers.model_keys import FULL, ModelKeys, ModelLock
from twisted_kv.simulation.checkers.model_quotas import ExhaustedQuotas
from twisted_kv.simulation.checkers.model_transactions import KeysOf, execute_together, is_same_result, shards_used
from twisted_kv.state_machine.batch_commands import BatchedTransaction, BatchPart, CommitBatch
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, TRANSACTIONS, Transaction


def lock_parts(batch: Any, parts: Sequence[BatchPart], keys_of: KeysOf) -> None:
    """Give a batch one lock in each shard of these parts."""
    by_shard: dict[ModelKeys, dict[int, ModelLock]] = {}
    for part in parts:
        for keys, lock in locks_of(part, keys_of).items():
            by_shard.setdefault(keys, {})[part.position] = lock
    for keys, locks in by_shard.items():
        when = tuple([each for lock in locks.values() for each in lock.part.when])
        steps = tuple([each for lock in locks.values() for each in lock.part.then + lock.part.otherwise])
        leases = frozenset([number for lock in locks.values() for number in lock.leases])
        keys.locks[batch] = ModelLock(keys.revision, Transaction(when, steps), "", leases, locks)


def locks_of(part: BatchPart, keys_of: KeysOf) -> dict[ModelKeys, ModelLock]:
    """Return the lock that one part needs in each shard."""
    return {
        keys: ModelLock(keys.revision, some, part.caller, keys.leases_used(some))
        for keys, some in shards_used(part.transaction, keys_of).items()
    }


class CommittingBatch:
    """Executes the transactions of one CommitBatch. Other groups' keys are changed only in copies.

    Args:
        remote: the token that the batch's votes name for each shard in another group.

    Attributes:
        branches: the branch of each transaction that has executed steps, by position.
        has_used_votes: whether a transaction has steps that another group must execute.
        errors: what the real machine has done wrong.
    """

    def __init__(self, command: CommitBatch, keys_of: KeysOf, remote: Mapping[ModelKeys, int], machine: Any) -> None:
        self._command = command
        self._real_keys_of = keys_of
        self._remote = remote
        self._machine = machine
        self._copies: dict[ModelKeys, ModelKeys] = {}
        self.branches: dict[int, str] = {}
        self.has_used_votes = False
        self.errors: list[str] = []

    def execute(self, candidate: BatchedTransaction, outcome: Done | ErrorOutcome, own: set[ModelKeys]) -> None:
        """Execute a transaction to which the real machine has given this outcome. ``own`` are its served shards."""
        whole, caller = TRANSACTIONS.decode(candidate.operation.value), candidate.caller
        limit, parts = self._machine.configuration.value_bytes_max, shards_used(whole, self._real_keys_of)
        own = own - self._remote.keys()
        for keys in parts.keys() - own - self._copies.keys():
            self._copies[keys] = keys.scratch_copy()
        if any(keys.must_wait(part.parts()) for keys, part in parts.items() if keys in own):
            self.errors.append("one of its keys in this group is locked")
        locked = {keys for keys in parts if keys not in own and self._has_lock(keys, candidate.position)}
        expected = execute_together(whole, self._keys_of, limit, caller, is_kept=False)
        # Whether another group was full when it voted is not in this log.
        if is_refused_as_full(outcome) and self._has_full_vote(candidate.position):
            return
        if isinstance(expected, ErrorOutcome):
            if not (isinstance(outcome, ErrorOutcome) and outcome.error == expected.error):
                self.errors.append(f"expected: {expected}")
            return
        branch = "then" if TRANSACTION_RESULTS.decode(expected.value).succeeded else "otherwise"
        needed = {keys for keys, part in parts.items() if keys not in own and (branch == "then" or part.otherwise)}
        reliable = [each for keys in own | locked if keys in parts for each in parts[keys].when]
        if not needed <= locked or (branch == "otherwise" and self._hold(reliable, caller)):
            self.errors.append("it depends on keys that the batch has not locked")
        steps = getattr(whole, branch)
        local = Transaction((), tuple([each for each in steps if self._real_keys_of(each.key) in own]))
        full, quotas = self._machine.full, ExhaustedQuotas(self._machine)
        if execute_together(local, self._keys_of, limit, caller, True, full, quotas) == FULL:
            if not is_refused_as_full(outcome):
                self.errors.append("expected: a refusal by this full group")
            return
        if not (isinstance(outcome, Done) and is_same_result(outcome, expected)):
            self.errors.append(f"expected: {expected}")
        others = tuple([each for each in steps if self._real_keys_of(each.key) not in own])
        execute_together(Transaction((), others), self._keys_of, limit, caller)
        self.has_used_votes |= bool(others)
        if steps:
            self.branches[candidate.position] = branch

    def _keys_of(self, key: str) -> ModelKeys:
        keys = self._real_keys_of(key)
        return self._copies.get(keys, keys)

    def _has_lock(self, keys: ModelKeys, position: int) -> bool:
        lock = keys.locks.get(self._command.batch)
        return lock is not None and lock.token == self._remote.get(keys) and position in lock.positions

    def _has_full_vote(self, position: int) -> bool:
        votes = [group.votes[position] for group in self._command.groups if position in group.votes]
        return any(is_refused_as_full(branch.refusal) for vote in votes for branch in (vote.then, vote.otherwise))

    def _hold(self, conditions: Sequence[Any], caller: str) -> bool:
        outcome = execute_together(Transaction(tuple(conditions)), self._keys_of, 0, caller, is_kept=False)
        return isinstance(outcome, Done) and TRANSACTION_RESULTS.decode(outcome.value).succeeded
