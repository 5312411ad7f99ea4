"""Applies the commands that commit cross-group transactions in batches (state_machine/batch_commands).

A batch has one lock in each shard that it uses outside the coordinating group. Its transactions do not exclude each
other, and take effect in the order of their positions in every shard.

An ExchangeBatch can be repeated or delayed. A lock's *token* is the shard's revision when it was taken, and a decision
names the tokens of its votes. A lock that is taken again after the batch has changed the shard therefore executes
nothing.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from twisted_kv.state_machine.batch_commands import (
    FINISHES,
    NO_TOKEN,
    BatchedTransaction,
    BatchId,
    BatchPart,
    CommitBatch,
    ExchangeBatch,
    Finish,
    GroupVotes,
    PartVote,
    ResolveBatch,
    fence_id,
    fence_in,
)
from twisted_kv.state_machine.commands import UNDECIDED, Done, ErrorOutcome, Outcome, WrongGroup
from twisted_kv.state_machine.commit_commands import (
    BatchFence,
    Branch,
    BranchResults,
    DecidedBatch,
    LockedPart,
    ShardPart,
    TransactionId,
)
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.group.served_shards import ServedShards, is_blocked
from twisted_kv.state_machine.group.votes import join_results
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.permissions import check_permissions
from twisted_kv.state_machine.keys.transaction_execution import (
    NO_CHANGES,
    Effect,
    cross_shard_outcome,
    execute_last_part,
)
from twisted_kv.state_machine.sessions import request_digest
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.slices import KEY_WORK, PASS_WORK, STEP_WORK, Work
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction

_NO_EFFECT: Final = Effect(NO_CHANGES, {}, Done())


class LockedBatch(NamedTuple):
    """The result of an ExchangeBatch.

    Attributes:
        parts: the parts that were locked, each with the shard of each of its keys.
        tokens: the token of each shard's new lock, or NO_TOKEN if a repeated ExchangeBatch has found an earlier lock.
        blocked: the positions of the parts that must wait for a lock.
        moving: the positions of the parts that use a shard in ``missing``.
        missing: the outcome for each shard that is not served here.
    """

    parts: list[tuple[BatchPart, dict[str, int]]]
    tokens: dict[int, int]
    blocked: set[int]
    moving: list[int]
    missing: dict[int, WrongGroup]


class Committed(NamedTuple):
    """The result of a CommitBatch.

    Attributes:
        outcomes: for each candidate, the answer for its client, or None if it needs another batch.
        branches: the branch of each transaction that has taken effect, by position.
        stamp: the stamp of all their changes.
    """

    outcomes: list[Outcome | None]
    branches: dict[int, Branch]
    stamp: int = 0


class _Ballot:
    """The votes of a batch, while its transactions are decided in order."""

    def __init__(self, groups: Sequence[GroupVotes]) -> None:
        self._groups = groups
        self._confirmed: list[set[int]] = [set() for _ in groups]
        self.voters = {shard: index for index, group in enumerate(groups) for shard, _ in group.tokens}

    def valid_vote(self, voter: int, position: int) -> PartVote | None:
        """Return a group's vote on a transaction, unless the vote has made a wrong assumption."""
        vote = self._groups[voter].votes.get(position)
        return vote if vote is not None and self._confirmed[voter].issuperset(vote.after) else None

    def confirm(self, position: int, votes: Mapping[int, PartVote | None], branch: Branch) -> None:
        """Record the branch that a transaction has taken, given its valid votes by voter."""
        for voter, vote in votes.items():
            if vote is not None and vote.assumed_branch == branch:
                self._confirmed[voter].add(position)


class Batches(ServedShards):
    """Handlers for the commands of batches.

    Attributes:
        decided, aborted: the numbers of transactions that got a result or were aborted since this object was created.
    """

    def __init__(self, shard_table: ShardTable, group_state: GroupState, wrong_group: Callable[[int], WrongGroup]):
        super().__init__(shard_table, group_state, wrong_group)
        self.decided = self.aborted = 0

    # ── the other groups ───────────────────────────────────────────────────────────────────────────

    def exchange(self, command: ExchangeBatch) -> Work[LockedBatch]:
        """Finish earlier batches, and lock the parts of a new one."""
        result = LockedBatch([], {}, set(), [], {})
        for finish in command.finishes:
            for shard, token in finish.tokens:
                yield KEY_WORK
                if (contents := self.served(shard)) is None:
                    result.missing[shard] = self.wrong_group(shard)
                elif (lock := contents.keys.locks.rows.get(finish.batch)) is not None:
                    branches = finish.branches if lock.token == token else {}
                    yield from contents.finish(finish.batch, branches, self.value_bytes_max, finish.stamp)
        parts: dict[int, list[ShardPart]] = {}
        leases: dict[int, set[int]] = {}
        for part in command.parts:
            yield STEP_WORK
            for shard, steps, numbers in (yield from self._divide(command.batch, part, result)):
                parts.setdefault(shard, []).append(ShardPart(part.position, steps, part.caller))
                if numbers:
                    leases.setdefault(shard, set()).update(numbers)
        for shard, some in parts.items():
            yield 3 * sum([len(part.transaction.outer_parts) for part in some]) * PASS_WORK
            keys = self.shard_table.serving[shard].contents.keys
            result.tokens[shard] = keys.revision
            keys.locks.set(
                command.batch, LockedPart(keys.revision, b"", "", tuple(sorted(leases.get(shard, ()))), tuple(some))
            )
        self.locked += len(parts)
        return result

    def _divide(
        self, batch: BatchId, part: BatchPart, result: LockedBatch
    ) -> Work[list[tuple[int, Transaction, tuple[int, ...]]]]:
        """Return the steps and leases that a part locks in each shard, or nothing if it must wait. Record which."""
        shards, whole, divided = (yield from self.shards_of(part.transaction)), part.transaction, []
        by_shard = whole.split(shards) if len(shards) > 1 else dict.fromkeys(shards.values(), whole)
        for shard, steps in by_shard.items():
            if (contents := self.served(shard)) is None:
                result.missing[shard] = self.wrong_group(shard)
                result.moving.append(part.position)
                return []
            if batch in contents.keys.locks.rows:
                result.tokens[shard] = NO_TOKEN
                return []
            if (leases := (yield from self.leases_to_lock(contents.keys, steps))) is None:
                result.blocked.add(part.position)
                return []
            divided.append((shard, steps, leases))
        result.parts.append((part, shards))
        return divided

    # ── the coordinating group ─────────────────────────────────────────────────────────────────────

    def commit(self, command: CommitBatch) -> Work[Committed]:
        """Decide the transactions of a batch, and store the decision for the groups that hold its locks."""
        for batch in command.forgotten:
            if (contents := self.served(batch[0])) is not None and batch in contents.keys.coordinated.rows:
                contents.keys.coordinated.set(batch, None)
        home = self.served(command.batch[0]) if command.groups else None
        is_valid = home is not None and self.fence_of(command.batch[0]) == fence_in(command.batch)
        stamp = self.shard_table.cause.origin.stamp
        ballot, result = _Ballot(command.groups if is_valid else ()), Committed([], {}, stamp)
        for candidate in command.candidates:
            yield STEP_WORK
            settling, name = self._settle(candidate, ballot, result.branches), (*command.batch, candidate.position)
            outcome = yield from self.shard_table.cause.attributing(settling, candidate.caller, name)
            result.outcomes.append(outcome)
        if home is not None and is_valid and result.branches:
            tokens = tuple([token for group in command.groups for token in group.tokens])
            home.keys.coordinated.set(command.batch, DecidedBatch(tokens, result.branches, result.stamp))
            self.locked += 1
        return result

    def _settle(
        self, candidate: BatchedTransaction, ballot: _Ballot, branches: dict[int, Branch]
    ) -> Work[Outcome | None]:
        """Decide a transaction exactly once. Add its branch to ``branches`` if it takes effect."""
        operation, caller = candidate.operation, candidate.caller
        shard = shard_of(operation.key, len(self.group_state.applied.configuration.shards))
        if (contents := self.served(shard)) is None:
            return self.wrong_group(shard)
        if (shard, operation.session, operation.sequence) in contents.keys.coordinated.rows:
            return UNDECIDED  # another attempt has begun stepwise commit
        digest = request_digest(operation)
        if (settled := contents.recall(operation, digest, caller)) is not None:
            return settled
        outcome: Done | ErrorOutcome | None = candidate.refusal
        if outcome is None and caller:
            outcome = yield from check_permissions(self.group_state.users, operation, caller)
        if outcome is None:
            outcome = yield from self._execute(candidate, ballot, branches)
        if outcome is not None:
            contents.sessions.record(operation.session, operation.sequence, digest, outcome)
            self.decided += 1
            self.aborted += candidate.refusal is not None
        return outcome

    def _execute(
        self, candidate: BatchedTransaction, ballot: _Ballot, branches: dict[int, Branch]
    ) -> Work[Done | ErrorOutcome | None]:
        """Combine a transaction's votes with its steps in this group. Return None if that is not possible yet.

        One false condition is enough to choose ``otherwise``, which needs only the votes of groups that have its steps.
        """
        whole, voters, serving = TRANSACTIONS.decode(candidate.operation.value), ballot.voters, self.shard_table.serving
        shards = yield from self.shards_of(whole)
        tables, votes = {}, {}
        for key, shard in shards.items():
            if shard in voters:
                votes[voters[shard]] = ballot.valid_vote(voters[shard], candidate.position)
            elif shard in serving:
                tables[key] = serving[shard].contents.keys
            else:
                votes[-1] = None
        holds = all(vote is None or vote.holds for vote in votes.values())
        own, own_results, effect = Transaction(), BranchResults(), _NO_EFFECT
        if tables:
            own = whole.split(dict.fromkeys(tables, 0))[0]
            if (yield from is_blocked(own, tables, self.level)):
                return None
            holds, own_results, effect = yield from execute_last_part(
                own, holds, tables, self.value_bytes_max, candidate.caller, self.level
            )
        if holds and None in votes.values():
            return None
        steps, results = whole.then if holds else whole.otherwise, {}
        for step in steps:
            shard = shards[step.key]
            if step.key in tables:
                results[shard] = own_results
            elif (vote := votes[voters.get(shard, -1)]) is None:
                return None
            else:
                results[shard] = vote.then if holds else vote.otherwise
        joined = yield from join_results(steps, shards, results)
        refusal = joined.refusal or self.refuse_growth(own.then if holds else own.otherwise, effect.changed, tables)
        outcome = refusal or cross_shard_outcome(holds, joined.results, self.level)
        branch: Branch = "abort" if isinstance(outcome, ErrorOutcome) else "then" if holds else "otherwise"
        ballot.confirm(candidate.position, votes, branch)
        if branch != "abort":
            yield from self.store(effect)
            if steps:
                branches[candidate.position] = branch
        return outcome

    def resolve(self, command: ResolveBatch) -> tuple[Outcome]:
        """Return the decision of a batch. If it has none, make sure that it never gets one."""
        batch, shard = command.batch, command.batch[0]
        if (home := self.served(shard)) is None:
            return (self.wrong_group(shard),)
        if (decided := self.decision_of(batch)) is None and self.fence_of(shard) <= fence_in(batch):
            home.keys.coordinated.set(fence_id(shard), BatchFence(fence_in(batch) + 1))
        return (Done(FINISHES.encode(decided or Finish(batch, (), {}))),)

    # ── for the leader ─────────────────────────────────────────────────────────────────────────────

    def fence_of(self, shard: int) -> int:
        """Return the fence of a served shard."""
        row = self.shard_table.serving[shard].unchecked.keys.coordinated.rows.get(fence_id(shard))
        return row.number if type(row) is BatchFence else 0

    def decision_of(self, batch: BatchId) -> Finish | None:
        """Return the stored decision of a batch, or None if there is none in a served shard."""
        home = self.served_unchecked(batch[0])
        row = None if home is None else home.keys.coordinated.rows.get(batch)
        return Finish(batch, row.tokens, row.branches, row.stamp) if type(row) is DecidedBatch else None

    def is_new(self, id_: TransactionId, caller: str) -> bool:
        """Return whether a transaction has not been executed or begun, and its session is served here and open."""
        contents = self.served_unchecked(id_[0])
        if contents is None or id_ in contents.keys.coordinated.rows:
            return False
        return contents.sessions.awaits(id_[1], id_[2], caller)
