"""Executes transactions over several shards: in one log entry if the group serves all of them, or by stepwise commit.

Short transactions across groups are committed in batches instead (batches). Every step of stepwise commit can be
repeated or delayed (docs/internals/two-phase-commit.md). The leader derives the next step from the stored state
(replica/tasks/stepwise_coordinator).

The shard that stores the client's session is the *coordinator shard*, and keeps a record (a row) of the transaction.
The record is *open* once the operation is applied, becomes *decided* with Decide, and is deleted by Forget.

A *part* consists of the transaction's conditions and steps for some of its shards. LockPart locks the keys in a part's
conditions and in both branches. If it is repeated, the group votes again. FinishPart executes the part and releases the
lock. It must give the lock's *token*, which is the shard's revision when the lock was taken. Delayed duplicates of
these two steps therefore cannot execute a part twice, because the first FinishPart has raised the revision.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from twisted_kv.common.constants import KIB
from twisted_kv.state_machine.abort_reasons import TOO_MANY_OPEN
from twisted_kv.state_machine.commands import (
    LOCKED,
    UNCHANGED,
    UNDECIDED,
    Done,
    ErrorOutcome,
    Operation,
    Outcome,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import (
    ABORTED,
    VOTES,
    AskHome,
    Begun,
    Branch,
    CommitSteps,
    Conclude,
    CoordinatorRow,
    Decide,
    Decided,
    FinishPart,
    Forget,
    LockedPart,
    LockPart,
    Tokens,
    TransactionId,
    Vote,
)
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.extents import Extent, extent_of
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.group.served_shards import ServedShards, is_blocked
from twisted_kv.state_machine.keys.footprints import Access
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.transaction_execution import Effect, execute_cross_shard
from twisted_kv.state_machine.replay.old_commits import conclude
from twisted_kv.state_machine.replay.old_levels import limits_open_bytes, open_transactions_max
from twisted_kv.state_machine.sessions import request_digest
from twisted_kv.state_machine.shards.migration import Pulling
from twisted_kv.state_machine.shards.shard import TOO_MANY_RESULTS, Shard
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.slices import KEY_WORK, PASS_WORK, STEP_WORK, Work, returning
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction

_LARGE_BYTES: Final = 16 * KIB

_DONE: Final = Done()
_TOO_LARGE_OPEN: Final = ErrorOutcome("Overloaded", "too many large transactions of this group wait for other groups")


class CrossShardTransactions(ServedShards):
    """Handlers for the commands and queries of transactions over several shards.

    Attributes:
        begun, aborted: the numbers of two-phase commits begun and aborted since this object was created. They are not
            replicated.
        changed: the transactions that have begun or been decided since the coordinator last emptied this list.
        is_deciding: whether a command that contains decisions is only partly applied. The coordinator waits until the
            command is complete, so that other groups and the simulator's checks never see only some of its effects.
    """

    def __init__(self, shard_table: ShardTable, group_state: GroupState, wrong_group: Callable[[int], WrongGroup]):
        super().__init__(shard_table, group_state, wrong_group)
        self._steps: Mapping[type, Callable[[Any], Work[Outcome]]] = {
            LockPart: self._lock,
            FinishPart: self._finish,
            Decide: self._decide,
            Conclude: partial(conclude, self, self._decide),
            Forget: lambda step: returning(self._forget(step)),
            AskHome: lambda step: returning(self.answer(step)),
        }
        self.begun = self.aborted = 0
        self.changed: list[TransactionId] = []
        self.is_deciding = False

    # ── requests of clients ────────────────────────────────────────────────────────────────────────

    def execute(
        self, operation: Operation, shard: int, refused: ErrorOutcome | None, caller: str, is_long: bool
    ) -> Work[Outcome]:
        """Execute a transaction whose coordinator shard is served here, or begin its two-phase commit.

        Two-phase commit is used if the transaction is long or involves another group. A retry is detected first, from
        the session and the transaction's record, because shards may have moved since the first attempt.
        """
        coordinator, digest = self.shard_table.serving[shard].contents, request_digest(operation)
        id_, rows = (shard, operation.session, operation.sequence), coordinator.keys.coordinated.rows
        settled = coordinator.recall(operation, digest, caller)
        # Overloaded would promise that the transaction has no effect.
        if id_ in rows and (settled is None or (type(settled) is ErrorOutcome and settled.error == "Overloaded")):
            return UNDECIDED
        if settled is not None:
            return settled
        if refused is not None:
            coordinator.sessions.record(operation.session, operation.sequence, digest, refused)
            return refused
        assert isinstance(operation.value, bytes)
        if is_long:
            return self._begin(coordinator, id_, Begun(operation.value, caller, digest))
        transaction = TRANSACTIONS.decode(operation.value)
        tables = yield from self.tables_of(transaction)
        if isinstance(tables, WrongGroup):
            return self._begin(coordinator, id_, Begun(operation.value, caller, digest))
        if (yield from is_blocked(transaction, tables, self.level)):
            return LOCKED
        effect = yield from execute_cross_shard(transaction, tables, self.value_bytes_max, caller, self.level)
        if refusal := self.refuse_growth(transaction.then + transaction.otherwise, effect.changed, tables):
            effect = Effect({}, {}, refusal)
        if type(effect.outcome) is Done and not coordinator.sessions.has_room_for(id_[1], len(effect.outcome.value)):
            return TOO_MANY_RESULTS
        yield from self.shard_table.cause.attributing(self.store(effect), caller, (*id_, 0))
        coordinator.sessions.record(operation.session, operation.sequence, digest, effect.outcome)
        return effect.outcome

    def _begin(self, coordinator: Shard, id_: TransactionId, begun: Begun) -> Outcome:
        rows, open_max = coordinator.keys.coordinated.rows, self.shard_table.settings.replicated.open_max
        limit = open_transactions_max(self.level, open_max)
        if len(rows) >= limit and [*map(type, rows.values())].count(Begun) >= limit:
            return ErrorOutcome("Overloaded", f"{limit}{TOO_MANY_OPEN}")
        if len(begun.transaction) > _LARGE_BYTES and limits_open_bytes(self.level) and self._is_full_of_open():
            return _TOO_LARGE_OPEN
        coordinator.keys.coordinated.set(id_, begun)
        self.begun += 1
        self.changed.append(id_)
        return UNDECIDED

    def _is_full_of_open(self) -> bool:
        return (
            sum([len(row.transaction) for _, row in self.coordinated() if type(row) is Begun])
            >= self.shard_table.settings.replicated.open_bytes_max
        )

    def read(self, transaction: Transaction, caller: str, known: tuple[int, ...] | None = None) -> Work[Outcome]:
        """Execute a transaction that only reads, if the group serves all its shards.

        ``known`` is ``ReadSteps.versions``.
        """
        tables = yield from self.tables_of(transaction)
        if isinstance(tables, WrongGroup):
            return tables
        if (yield from is_blocked(transaction, tables, FEATURE_LEVEL)):  # reads have never waited for readers
            return LOCKED
        versions = None if known is None else (yield from _versions_of(transaction, tables))
        if versions is not None and versions == known:
            return UNCHANGED
        effect = yield from execute_cross_shard(transaction, tables, self.value_bytes_max, caller, self.level)
        if versions is None or type(effect.outcome) is not Done:
            return effect.outcome
        return Done((versions, effect.outcome.value))

    def read_decision(self, id_: TransactionId, caller: str) -> Outcome:
        """Return a transaction's outcome as in ReadDecisions. A stored result is final, so this needs no quorum."""
        coordinator = self.served_unchecked(id_[0])
        if coordinator is None:
            return self.wrong_group(id_[0])
        if type(coordinator.keys.coordinated.rows.get(id_)) is Begun:
            return UNDECIDED
        return coordinator.sessions.stored_outcome(id_[1], id_[2], caller) or LOCKED

    # ── steps of two-phase commit ──────────────────────────────────────────────────────────────────

    def take_steps(self, command: CommitSteps) -> Work[tuple[Outcome, ...]]:
        """Return the outcome of each step. AskHome changes nothing, so it can be a query."""
        outcomes = []
        for step in command.steps:
            yield STEP_WORK
            outcome = yield from self._steps[type(step)](step)
            outcomes.append(outcome)
            self.is_deciding |= type(step) in (Decide, Conclude)
        self.is_deciding = False
        return tuple(outcomes)

    def _lock(self, step: LockPart) -> Work[Outcome]:
        whole = TRANSACTIONS.decode(step.part)
        shards = yield from self.shards_of(whole)
        parts = whole.split(shards)
        locks: list[tuple[KeyTable, LockedPart, int]] = []
        for shard, part in parts.items():
            contents = self.served(shard)
            if contents is None:
                return self.wrong_group(shard)
            keys = contents.keys
            if step.id in keys.locks.rows:
                continue
            if (leases := (yield from self.leases_to_lock(keys, part))) is None:
                return LOCKED
            encoded = step.part if len(parts) == 1 else TRANSACTIONS.encode(part)
            locks.append((keys, LockedPart(keys.revision, encoded, step.caller, leases), len(part.outer_parts)))
        for keys, lock, count in locks:
            yield 3 * count * PASS_WORK
            keys.locks.set(step.id, lock)
        self.locked += len(locks)
        return _DONE

    def vote(self, step: LockPart, part: Transaction, shards: Iterable[int]) -> Work[Outcome | None]:
        """Compute this group's vote on its locked part of a transaction.

        Return Done(encoded Vote), WrongGroup if a shard is not served here, or None if one of ``shards`` lacks the
        lock. Locked keys do not change, so only the leader computes the vote, at any time after the lock was taken.
        """
        tables = yield from self.tables_of(part)
        if isinstance(tables, WrongGroup):
            return tables
        tokens = []
        for shard in shards:
            lock = self.shard_table.serving[shard].contents.keys.locks.rows.get(step.id)
            if lock is None:
                return None
            tokens.append((shard, lock.token))
        trial = yield from self.try_part(part, tables, step.caller)
        return Done(VOTES.encode(Vote(tuple(tokens), trial.holds, *trial.branches)))

    def _decide(self, step: Decide) -> Work[Outcome]:
        coordinator = self.served(step.id[0])
        if coordinator is None:
            return self.wrong_group(step.id[0])
        row = coordinator.keys.coordinated.rows.get(step.id)
        if type(row) is not Begun:
            return Done(False)
        coordinator.sessions.record_if_awaited(step.id[1], step.id[2], row.digest, step.refusal or Done(step.result))
        left, stamp = step.tokens, self.shard_table.cause.origin.stamp
        if not step.finishes_later:
            left = yield from self._finish_served(step.id, step.tokens, step.branch, stamp)
        coordinator.keys.coordinated.set(step.id, Decided(left, step.branch, stamp) if left else None)
        self.changed.append(step.id)
        if step.refusal is not None and step.refusal.error == ABORTED:
            self.aborted += 1
        return Done(True)

    def _finish(self, step: FinishPart) -> Work[Outcome]:
        left = yield from self._finish_served(step.id, step.tokens, step.branch, step.stamp)
        return self.wrong_group(left[0][0]) if left else _DONE

    def _finish_served(self, id_: TransactionId, tokens: Tokens, branch: Branch, stamp: int) -> Work[Tokens]:
        """Execute ``branch`` and release the lock in each served shard whose lock matches its token.

        Return the tokens of the shards that are not served here.
        """
        left = []
        for shard, token in tokens:
            contents = self.served(shard)
            if contents is None:
                left.append((shard, token))
            elif (lock := contents.keys.locks.rows.get(id_)) is not None and lock.token == token:
                yield from contents.finish(id_, {0: branch}, self.value_bytes_max, stamp)
        return tuple(left)

    def _forget(self, step: Forget) -> Outcome:
        coordinator = self.served(step.id[0])
        if coordinator is None:
            return self.wrong_group(step.id[0])
        if type(coordinator.keys.coordinated.rows.get(step.id)) is Decided:
            coordinator.keys.coordinated.set(step.id, None)
        return _DONE

    def answer(self, step: AskHome) -> Outcome:
        """Return the decision for a lock: Done(the branch to execute or "abort"), or Done(None) if still undecided.

        A transaction's record exists from before its first lock until all the locks in its decision are released. A
        lock that no record refers to must therefore have been taken by a delayed request, and is aborted.
        """
        coordinator = self.served_unchecked(step.id[0])
        if coordinator is None:
            return self.wrong_group(step.id[0])
        row = coordinator.keys.coordinated.rows.get(step.id)
        if type(row) is Begun:
            return Done(None)
        if type(row) is not Decided or (step.shard, step.token) not in row.tokens or row.branch == "abort":
            return Done("abort")
        return Done([row.branch, row.stamp] if row.stamp else row.branch)

    # ── for the leader ─────────────────────────────────────────────────────────────────────────────

    def is_locked(self, access: Access, shards: Collection[int], own: TransactionId | None = None) -> bool:
        """Return whether a call must wait, because its keys are locked or a long command has reserved its shards.

        ``own`` is the ID of the call's own transaction, if any. A shard in which that transaction already has a lock is
        not checked for locks.
        """
        serving = self.shard_table.serving
        if not self.shard_table.held.isdisjoint(shards):
            return True
        for shard in shards:
            locks = serving[shard].contents.keys.locks if shard in serving else None
            if locks is not None and locks.rows and own not in locks.rows and locks.blocks(access, FEATURE_LEVEL):
                return True
        return False

    def needs_lock(self, id_: TransactionId, shards: Collection[int]) -> bool:
        """Return whether a LockPart would have an effect: all its shards are served here, and one is not yet locked."""
        serving, is_missing = self.shard_table.serving, False
        for shard in shards:
            if shard not in serving:
                return False
            is_missing = is_missing or id_ not in serving[shard].unchecked.keys.locks.rows
        return is_missing

    def extent_of_lock(self, id_: TransactionId, shard: int) -> Extent:
        """Return the work needed to execute a transaction's locked part in a shard. It is 0 if there is no lock."""
        contents = self.served_unchecked(shard)
        if contents is None or id_ not in contents.keys.locks.rows:
            return Extent(0, [])
        return extent_of(contents.keys.locks.parts_of(id_)[0].transaction)

    def access_of(self, lock: AskHome) -> Access:
        """Return the keys that a lock covers. ``lock`` is one of the values that ``locks`` yields."""
        return self.shard_table.serving[lock.shard].unchecked.keys.locks.access_of(lock.id)

    def are_open(self, ids: Iterable[TransactionId]) -> bool:
        """Return whether all these transactions are open, in a coordinator shard that is served here."""
        return all(type(self.row_of(id_)) is Begun for id_ in ids)

    def has_begun(self, id_: TransactionId, caller: str) -> bool:
        """Return whether an operation of any kind has a stored result, or is an open transaction."""
        return type(self.read_decision(id_, caller)) is not WrongGroup

    def has_lock(self, id_: TransactionId, shards: Iterable[int]) -> bool:
        """Return whether a transaction has a lock in one of these shards."""
        served = map(self.served_unchecked, shards)
        return any(id_ in contents.keys.locks.rows for contents in served if contents is not None)

    def row_of(self, id_: TransactionId) -> CoordinatorRow | None:
        """Return a transaction's record, or None if it has none or its coordinator shard is not served here."""
        coordinator = self.served_unchecked(id_[0])
        return None if coordinator is None else coordinator.keys.coordinated.rows.get(id_)

    def coordinated(self) -> list[tuple[TransactionId, CoordinatorRow]]:
        """Return the transactions whose coordinator shard is served here, with their rows."""
        return [
            item for copy in self.shard_table.serving.values() for item in copy.unchecked.keys.coordinated.rows.items()
        ]

    def locks(self) -> Iterator[AskHome]:
        """Yield each lock in the served shards, as the AskHome query that asks for its transaction's decision."""
        for shard, copy in self.shard_table.serving.items():
            for id_, lock in copy.unchecked.keys.locks.rows.items():
                yield AskHome(id_, shard, lock.token)

    @property
    def has_locks(self) -> bool:
        """Whether any fully received shard has a lock, including shards that are no longer served."""
        return any(copy.unchecked.keys.locks.rows for copy in self.shard_table if not isinstance(copy.state, Pulling))


def _versions_of(transaction: Transaction, tables: Mapping[str, KeyTable]) -> Work[tuple[int, ...]]:
    """Return a number for each shard that changes whenever something that a transaction reads there changes.

    For a range, that is the shard's revision.
    """
    versions: dict[int, int] = {}
    for part in transaction.parts():
        keys = tables[part.key]
        version = abs(keys.version_of(part.key)) if part.end is None else keys.revision
        versions[id(keys)] = max(version, versions.get(id(keys), 0))
        yield KEY_WORK
    return tuple(versions.values())
