"""A simple model of the groups' behavior, with a session table and a map of values for each shard.

The model executes every command again in log order, wherever the shard is at that time, and compares results and stored
values with the group's values. It therefore detects data that a group lost or invented when a shard moved, and wrong
responses to retries, late requests and forgotten sessions. It also computes the shard of a key independently.

Source: Raft thesis §6.3. The model limits the number of stored results, not their size; no simulation reaches the limit
of bytes. Permissions are evaluated with the table that the group uses; permissions.py checks whether that is the right
one.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, Final

import msgspec

from twisted_kv.simulation.checkers.checkers import (
    DECIDED_ONCE,
    EVICTIONS,
    MATCHES_MODEL,
    REVISIONS_GROW,
    ReportViolation,
)
from twisted_kv.simulation.checkers.independent_rules import is_permitted, may_execute, shard_of_key
from twisted_kv.simulation.checkers.model_batches import CommittingBatch, lock_parts, locks_of
from twisted_kv.simulation.checkers.model_history import ModelHistory, wrong_changes
from twisted_kv.simulation.checkers.model_keys import ModelKeys
from twisted_kv.simulation.checkers.model_quotas import NO_QUOTAS, ExhaustedQuotas, wrong_eviction
from twisted_kv.simulation.checkers.model_transactions import (
    execute_together,
    new_locks,
    shards_used,
    wrong_decision,
)
from twisted_kv.state_machine.batch_commands import BatchedTransaction, CommitBatch, ExchangeBatch
from twisted_kv.state_machine.commands import (
    LOCKED,
    UNDECIDED,
    Begin,
    CloseSessions,
    Done,
    ErrorOutcome,
    EvictSessions,
    Expired,
    KeepHistory,
    Open,
    Operation,
    Outcome,
    Read,
    ReadChanges,
    ReadRange,
    ReadSteps,
    Scan,
    Scanned,
    SetFull,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import CommitSteps, Decide, FinishPart, LockPart, TransactionId
from twisted_kv.state_machine.feature_level import PRIORITY_LEVEL, SAFE_DEFAULTS_LEVEL
from twisted_kv.state_machine.group.batches import Committed, LockedBatch
from twisted_kv.state_machine.quotas import EvictKeys
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, ReplicatedLimits
from twisted_kv.state_machine.transactions import READ_LEASE, STEPS_MAX, TRANSACTIONS, Step, Transaction
from twisted_kv.state_machine.users import Users

Request = tuple[str, str, Any]
"""The verb, key and value of the request that was sent with a sequence number."""

_FORBIDDEN: Final = ErrorOutcome("NotAuthorized", "")
_OVERLOADED: Final = ErrorOutcome("Overloaded", "")
_REUSED_NUMBER: Final = ErrorOutcome("BadRequest", "")


class ReferenceModel:
    """The expected content of all shards of a cluster.

    Args:
        report: called with the checker's name and the text of each violation.

    Attributes:
        limits: the limits that the groups were given.
        lost_changes: the number of watch responses that reported lost changes.
        evictions: the number of evicted keys.
        rolled_back: the shards that have lost changes with an abandoned group.
        early_revisions: (shard, revision) of the changes that were visible to a watch while a long command held their
            shard. The model executes that command only when it ends.
    """

    def __init__(self, report: ReportViolation) -> None:
        self.limits = MACHINE_SETTINGS.replicated
        self.lost_changes = self.evictions = 0
        self.early_revisions: set[tuple[int, int]] = set()
        self.rolled_back: set[int] = set()
        self._report = report
        self._frozen: dict[tuple[int, int], ModelKeys] = {}
        self._decided: set[TransactionId] = set()
        # For each batch and shard, the token that the votes have named, and the branches that were committed.
        self._batch_locks: dict[tuple[TransactionId, int], tuple[int, Mapping[int, str]]] = {}
        self._finished_locks: set[tuple[TransactionId, int]] = set()
        self._shards: dict[int, _ShardModel] = {}
        self._forgotten: set[int] = set()

    def forget(self, shards: Iterable[int]) -> None:
        """Stop checking these shards, because their group was recovered without some of its writes."""
        self._forgotten.update(shards)

    @property
    def has_forgotten(self) -> bool:
        """Whether ``forget`` has excluded any shard from the checks."""
        return bool(self._forgotten)

    def is_forgotten(self, shard: int) -> bool:
        """Return whether ``forget`` has excluded this shard from the checks."""
        return shard in self._forgotten

    def history_of(self, shard: int) -> ModelHistory:
        """Return all changes of a shard."""
        return self._shard(shard).keys.history

    def revision_of(self, shard: int) -> int:
        """Return the revision of a shard's last change."""
        return self._shard(shard).keys.revision

    def skip_numbers(self, shard: int, recoveries: int) -> None:
        """Skip 2³² revisions and session numbers in a shard for each recovery, and start a new history."""
        self._shard(shard).skip_numbers(recoveries << 32)

    def begin_generation(self, shard: int, floor: int) -> None:
        """Raise a shard's revision and session numbers to at least ``floor``, as a recovered group does."""
        self._shard(shard).raise_numbers(floor)

    def freeze(self, shard: int, num: int) -> None:
        """Save a copy of a shard that a group has frozen for a move, in case the destination is later abandoned."""
        keys = self._shard(shard).keys
        self._shard(shard).has_decided = False
        self._frozen[shard, num] = deepcopy(keys, {id(keys.history): keys.history})

    def rescue(self, shard: int, source_num: int | None, floor: int, name: str) -> None:
        """Reset a shard after its group was abandoned: to its frozen copy, or else to an empty one.

        The shard continues with higher revisions and session numbers, and without sessions.

        Args:
            floor: the revision at which the group continues.
        """
        lost, new = self._shard(shard), _ShardModel(self.limits)
        if floor <= lost.highest_number:
            self._report(REVISIONS_GROW, f"{name} continues shard {shard} at {floor}, after {lost.highest_number}")
        history = lost.keys.history
        if source_num is not None:
            new.keys = deepcopy(self._frozen[shard, source_num], {id(history): history})
        if (new.keys.revision, new.keys.locks) != (lost.keys.revision, lost.keys.locks) or lost.has_decided:
            self.rolled_back.add(shard)
        history.lose_after(new.keys.revision)
        new.keys.history, history.kept_since = history, None
        new.raise_numbers(floor, renumbers_uses=True)
        self._shards[shard] = new

    def raise_revisions(self, revision: int, machine: Any, name: str) -> None:
        """Raise the revisions of a group's shards to this number where they are lower, and restart their histories."""
        for shard in sorted(machine.serving - self._forgotten):
            keys = self._shard(shard).keys
            if keys.revision < revision:
                keys.revision, keys.history.kept_since = revision, None

    def check_write(self, write: Write, outcomes: Sequence[Outcome], machine: Any, name: str) -> None:
        """Check the outcomes of a write at the first replica that applies it."""
        configuration, serving = machine.configuration, machine.serving
        quotas = ExhaustedQuotas(machine)
        changed: defaultdict[int, set[str]] = defaultdict(set)
        for operation, outcome in zip(write.operations, outcomes, strict=True):
            shard = shard_of_key(operation.key, len(configuration.shards))
            if shard not in serving:
                self._compare(
                    isinstance(outcome, WrongGroup),
                    operation,
                    outcome,
                    "WrongGroup, as it does not serve the shard",
                    name,
                )
                continue
            run, keys = None, [operation.key]
            if operation.verb == "x":
                transaction = TRANSACTIONS.decode(operation.value)
                keys += [part.key for part in transaction.parts()]
                run = partial(
                    self._execute_cross_shard, shard, transaction, write.caller, machine, isinstance(write, Begin)
                )
            shards = {shard_of_key(key, len(configuration.shards)) for key in keys}
            if shards & self._forgotten:
                self.forget(shards)  # what the transaction writes to its other shards is unknown
                continue
            self._follow_level(shards & serving, machine)
            allowed = may_execute(machine.users, write.caller, operation)
            limit = configuration.value_bytes_max
            expected = self._shard(shard).execute(operation, limit, write.caller, allowed, run, machine.full, quotas)
            self._compare(_is_equal(expected, outcome), operation, outcome, expected, name)
            changed[shard].add(operation.key)
            # Begin uses only its coordinator shard. It may overtake a long command that has changed a part of another
            # shard.
            for each in {shard} if isinstance(write, Begin) else shards & serving:
                changed[each] |= self._shard(each).keys.changed
        for shard, names in changed.items():
            if shard not in self._forgotten:
                self._compare_keys(shard, sorted(names), machine, name)

    def _execute_cross_shard(
        self, coordinator: int, transaction: Transaction, caller: str, machine: Any, is_long: bool
    ) -> Outcome:
        keys_of = partial(self._keys_of, machine)
        shards = {shard_of_key(part.key, len(machine.configuration.shards)) for part in transaction.parts()}
        if is_long or not shards <= machine.serving:
            limit = self.limits.open_max
            return UNDECIDED if len(self._shard(coordinator).begun) < limit else _OVERLOADED
        if any(keys.must_wait(part.parts()) for keys, part in shards_used(transaction, keys_of).items()):
            return LOCKED
        limit = machine.configuration.value_bytes_max
        return execute_together(transaction, keys_of, limit, caller, True, machine.full, ExhaustedQuotas(machine))

    def check_steps(self, command: CommitSteps, outcomes: Sequence[Outcome], machine: Any, name: str) -> None:
        """Check steps of two-phase commit at the first replica that applies them."""
        finished: set[int] = set()
        for step, outcome in zip(command.steps, outcomes, strict=True):
            if isinstance(step, Decide) and outcome == Done(True) and not self._forgotten:
                if step.id in self._decided:
                    self._report(DECIDED_ONCE, f"{name} decides transaction {step.id} again")
                self._decided.add(step.id)
                self._shard(step.id[0]).has_decided = True
            if isinstance(step, LockPart):
                self._check_lock(step, outcome, machine, name)
            elif isinstance(step, Decide) and step.id[0] in machine.serving:
                self._check_decision(step, outcome, machine, name)
            if isinstance(step, FinishPart) or (
                isinstance(step, Decide) and outcome == Done(True) and not step.finishes_later
            ):
                for shard, token in step.tokens:
                    if shard in machine.serving and shard not in self._forgotten:
                        self._shard(shard).keys.finish(
                            step.id, token, step.branch, machine.configuration.value_bytes_max
                        )
                        finished.add(shard)
        for shard in sorted(finished - self._forgotten):
            self._compare_keys(shard, sorted(self._shard(shard).keys.present), machine, name)

    def _check_lock(self, step: LockPart, outcome: Outcome, machine: Any, name: str) -> None:
        part = TRANSACTIONS.decode(step.part)
        shards = {shard_of_key(each.key, len(machine.configuration.shards)) for each in part.parts()}
        locks = new_locks(step.id, part, partial(self._keys_of, machine), step.caller)
        if not shards & self._forgotten:
            self._follow_level(shards & machine.serving, machine)
            is_free = all(keys.can_lock(lock) for keys, lock in locks.items())
            is_taken = is_free and shards <= machine.serving
            self._compare(is_taken == isinstance(outcome, Done), step, outcome, f"locked: {is_taken}", name)
        if isinstance(outcome, Done):
            for keys, lock in locks.items():
                keys.locks[step.id] = lock

    def _follow_level(self, shards: Iterable[int], machine: Any) -> None:
        for shard in shards:
            self._shard(shard).keys.lets_jobs_grow = machine.level >= SAFE_DEFAULTS_LEVEL
            self._shard(shard).keys.has_priorities = machine.level >= PRIORITY_LEVEL

    def _check_decision(self, step: Decide, outcome: Outcome, machine: Any, name: str) -> None:
        if step.id[0] in self._forgotten:
            return
        coordinator = self._shard(step.id[0])
        begun = coordinator.begun.pop(step.id[1:], None)
        self._compare(outcome == Done(begun is not None), step, outcome, f"open: {begun is not None}", name)
        if begun is None:
            return
        request, caller = begun
        coordinator.store_answer(*step.id[1:], request, step.refusal or Done(step.result))
        if not any(shard in self._forgotten for shard, _ in step.tokens):
            transaction, limit = TRANSACTIONS.decode(request[2]), machine.configuration.value_bytes_max
            if wrong := wrong_decision(step, transaction, partial(self._keys_of, machine), limit, caller):
                self._report(MATCHES_MODEL, f"{name} applies {step} to {transaction}; {wrong}")

    def check_exchange(self, command: ExchangeBatch, result: LockedBatch, machine: Any, name: str) -> None:
        """Check the finishes and the locks of a batch at the first replica that applies them."""
        serving, limit = machine.serving, machine.configuration.value_bytes_max
        keys_of, finished = partial(self._keys_of, machine), set()
        for finish in command.finishes:
            for shard, token in finish.tokens:
                keys = self._shard(shard).keys
                if shard in serving and shard not in self._forgotten and finish.batch in keys.locks:
                    branches = finish.branches if keys.locks[finish.batch].token == token else {}
                    self._check_branches(finish.batch, shard, branches, name)
                    keys.finish_batch(finish.batch, branches, limit)
                    finished.add(shard)
        locked = [part for part, _ in result.parts]
        for part in command.parts:
            shards = {shard_of_key(each.key, len(machine.configuration.shards)) for each in part.transaction.parts()}
            if not shards & self._forgotten:
                self._follow_level(shards & serving, machine)
                locks = locks_of(part, keys_of).items()
                is_free = all(command.batch not in keys.locks and keys.can_lock(lock) for keys, lock in locks)
                if (is_free and shards <= serving) != (part in locked):
                    self._report(MATCHES_MODEL, f"{name} {'locks' if part in locked else 'does not lock'} {part}")
        lock_parts(command.batch, locked, keys_of)
        for shard in sorted(finished):
            self._compare_keys(shard, sorted(self._shard(shard).keys.present), machine, name)

    def _check_branches(self, batch: TransactionId, shard: int, branches: Mapping[int, str], name: str) -> None:
        """Check that a lock executes exactly the steps that its batch has committed, and only once."""
        lock = self._shard(shard).keys.locks[batch]
        token, decided = self._batch_locks.get((batch, shard), (0, {}))

        def steps_of(chosen: Mapping[int, str]) -> list[Any]:
            return [getattr(each.part, chosen[at]) if at in chosen else () for at, each in lock.positions.items()]

        # A lock with the same token can be taken again if its steps have changed nothing.
        is_repeated = (batch, shard) in self._finished_locks and token == lock.token
        expected = steps_of(decided if token == lock.token else {})
        if steps_of(branches) != expected and not (is_repeated or self._forgotten or self.rolled_back):
            self._report(MATCHES_MODEL, f"{name} finishes {lock} of batch {batch} with {branches}, not {decided}")
        self._finished_locks.add((batch, shard))

    def check_commit(self, command: CommitBatch, result: Committed, machine: Any, name: str) -> None:
        """Check the decisions of a batch at the first replica that applies them."""
        count, serving = len(machine.configuration.shards), machine.serving
        tokens = {shard: token for group in command.groups for shard, token in group.tokens}
        remote = {self._shard(shard).keys: token for shard, token in tokens.items()}
        batch, used = CommittingBatch(command, partial(self._keys_of, machine), remote, machine), set[int]()
        is_unknown = False
        for forgotten in command.forgotten:
            self._check_finished(forgotten, count, name)
        for candidate, outcome in zip(command.candidates, result.outcomes, strict=True):
            operation, caller = candidate.operation, candidate.caller
            home = shard_of_key(operation.key, count)
            shards = {home, *[shard_of_key(part.key, count) for part in TRANSACTIONS.decode(operation.value).parts()]}
            if home not in serving:
                self._compare(isinstance(outcome, WrongGroup), candidate, outcome, "WrongGroup", name)
            elif shards & self._forgotten:
                self.forget(shards)  # what the transaction writes to its other shards is unknown
                is_unknown = True
            elif outcome is UNDECIDED:
                is_begun = machine.cross_shard.row_of((home, operation.session, operation.sequence)) is not None
                self._compare(is_begun, candidate, outcome, "a result", name)
            else:
                self._follow_level(shards & serving, machine)
                own = {self._shard(shard).keys for shard in shards & serving}
                run = partial(self._run_candidate, batch, candidate, outcome, own)
                allowed = candidate.refusal is not None or may_execute(machine.users, caller, operation)
                expected = self._shard(home).execute(operation, 0, caller, allowed, run)
                self._compare(_is_equal(expected, outcome or LOCKED), candidate, outcome, expected, name)
                used |= set() if candidate.refusal else shards & serving
            if batch.errors:
                self._report(MATCHES_MODEL, f"{name} answers {candidate} with {outcome}; {batch.errors.pop()}")
        if result.branches != batch.branches and not is_unknown:
            self._report(MATCHES_MODEL, f"{name} decides {command} as {result.branches}, not {batch.branches}")
        if batch.has_used_votes and command.batch[0] not in serving:
            self._report(MATCHES_MODEL, f"{name} commits {command}, but has no shard in which to store the decision")
        if result.branches and command.groups:
            self._shard(command.batch[0]).has_decided = True
        for shard, token in tokens.items():
            self._batch_locks[command.batch, shard] = token, result.branches
        for shard in sorted(used - self._forgotten):
            self._compare_keys(shard, sorted(self._shard(shard).keys.present), machine, name)

    def _check_finished(self, batch: TransactionId, shard_count: int, name: str) -> None:
        """Check that no lock still needs a decision that is being deleted."""
        for shard in () if self._forgotten or self.rolled_back else range(shard_count):
            lock, voted = self._shard(shard).keys.locks.get(batch), self._batch_locks.get((batch, shard))
            if lock and voted and lock.token == voted[0] and (batch, shard) not in self._finished_locks:
                self._report(MATCHES_MODEL, f"{name} deletes the decision of batch {batch}, which {lock} still needs")

    @staticmethod
    def _run_candidate(
        batch: CommittingBatch, candidate: BatchedTransaction, outcome: Any, own: set[ModelKeys]
    ) -> Outcome:
        """Execute a transaction that is not a retry, if the real machine has. LOCKED stands for no decision."""
        if candidate.refusal is not None or not isinstance(outcome, Done | ErrorOutcome):
            return candidate.refusal or LOCKED
        batch.execute(candidate, outcome, own)
        return outcome

    def _keys_of(self, machine: Any, key: str) -> ModelKeys:
        return self._shard(shard_of_key(key, len(machine.configuration.shards))).keys

    def check_open(self, opening: Open, outcomes: Sequence[Outcome], machine: Any, name: str) -> None:
        """Check the outcomes of opening sessions."""
        for shard, outcome in zip(opening.shards, outcomes, strict=True):
            if shard in machine.serving and shard not in self._forgotten:
                expected = Done(self._shard(shard).open(opening.nonce, opening.caller))
                self._compare(_is_equal(expected, outcome), opening, outcome, expected, name)

    def check_close(self, closing: CloseSessions, outcome: Outcome, machine: Any, name: str) -> None:
        """Check the outcome of closing sessions."""
        if any(shard in self._forgotten for shard, _ in closing.sessions):
            return
        removed = [
            self._shard(shard).close(number, closing.caller)
            for shard, number in closing.sessions
            if shard in machine.serving
        ]
        self._compare(outcome == Done(sum(removed)), closing, outcome, f"{sum(removed)} sessions closed", name)

    def check_eviction(self, eviction: EvictSessions, outcome: Outcome, machine: Any, name: str) -> None:
        """Check that only sessions without a later use are evicted, and not before feature level 3."""
        served = [each for each in eviction.sessions if each[0] in machine.serving]
        removed = sum([self._shard(shard).evict(number, used) for shard, number, used in served])
        is_right = outcome == Done(removed) or any(shard in self._forgotten for shard, _, _ in served)
        self._compare(is_right, eviction, outcome, f"{removed} sessions evicted", name)

    def check_evicted_keys(self, command: EvictKeys, evicted: Sequence[str], machine: Any, name: str) -> None:
        """Check that each evicted key could be evicted under the quotas in force, and that no other key has changed."""
        self.evictions += len(evicted)
        for shard in sorted(machine.serving.intersection(command.keys) - self._forgotten):
            keys = self._shard(shard).keys
            before, own = keys.present, [key for key in evicted if key in command.keys[shard]]
            keys.evict(own)
            for key in own:
                is_locked = keys.must_wait([Step("d", key)])
                if wrong := wrong_eviction(key, before[key].lease, is_locked, keys.present, machine.users.quotas):
                    self._report(EVICTIONS, f"{name} evicts {key!r}, although {wrong}")
            # Reading the keys would make them look recently used.
            if wrong_keys := keys.present.keys() ^ {*machine.shard_table.serving[shard].contents.keys}:
                self._report(EVICTIONS, f"{name} reports the eviction of {own}, and differs in {sorted(wrong_keys)}")
            self._compare_keys(shard, own, machine, name)

    def check_clock(self, now: int, machine: Any, name: str, shards: Sequence[int] = ()) -> None:
        """Check which keys and leases expire when a group's clock advances in these shards, or in all by default."""
        for shard in sorted(machine.serving.intersection(shards or machine.serving) - self._forgotten):
            keys = self._shard(shard).keys
            ending = keys.ending
            stored = machine.shard_table.serving[shard].contents.keys
            keys.advance_clock(now, stored, {*map(int, stored.leases.entries)})
            self._compare_keys(shard, ending, machine, name)
            self._compare_leases(shard, machine, name)

    def check_copy(self, shard: int, machine: Any, name: str) -> None:
        """Check a shard's contents after a group has received its last chunk."""
        if shard in self._forgotten:
            return
        self._shard(shard).keys.stop_clock()
        if shard not in machine.serving:
            return  # the group was recovered, and waits for its claim
        keys = self._shard(shard).keys
        self._compare_keys(shard, sorted(keys.present), machine, name)
        self._compare_leases(shard, machine, name)
        self._compare_history(shard, machine, name)

    def check_history(self, command: KeepHistory, machine: Any, name: str) -> None:
        """Check a command that starts or stops recording the change history of some shards."""
        for shard in sorted(machine.serving.intersection(command.shards) - self._forgotten):
            keys = self._shard(shard).keys
            if command.is_kept:
                keys.start_history(command.ranges)
            elif command.ranges is None:
                keys.history.kept_since = None
            else:
                keys.history.restrict(command.ranges)
            self._compare_history(shard, machine, name)

    def _compare_keys(self, shard: int, names: Sequence[str], machine: Any, name: str) -> None:
        """Compare some keys with a group's stored keys, and the revision of their shard."""
        keys = self._shard(shard).keys
        entries: list[Outcome] = []
        table = machine.shard_table.serving[shard].unchecked.keys
        meter, table.meter = table.meter, None  # otherwise these reads would keep the keys in a cache
        while len(entries) < len(names):  # large values truncate an answer
            entries += machine.query(Read(tuple(names[len(entries) :]), entries=True))
        table.meter = meter
        for key, stored in zip(names, entries, strict=True):
            expected = LOCKED if keys.must_wait([Step("g", key)]) else keys.entry(key)
            if stored != (expected if expected is LOCKED else Done(expected)):
                self._report(MATCHES_MODEL, f"{name} has {stored} for {key}, not {expected}")
        (revision,) = machine.revisions([shard])
        if revision != keys.revision:
            self._report(MATCHES_MODEL, f"{name} has revision {revision} of shard {shard}, not {keys.revision}")

    def _compare_leases(self, shard: int, machine: Any, name: str) -> None:
        keys = self._shard(shard).keys
        for caller, key in keys.lease_owners.items():
            own = [number for number, lease in keys.leases.items() if lease.owner == caller]
            steps = tuple([Step(READ_LEASE, key, lease=number) for number in (0, *own)])
            for first in range(0, len(steps), STEPS_MAX):
                some = TRANSACTIONS.encode(Transaction((), steps[first : first + STEPS_MAX]))
                self._compare_steps(ReadSteps(key, some, caller), machine, name)

    def _compare_steps(self, query: ReadSteps, machine: Any, name: str) -> None:
        """Compare the answer to a transaction that only reads."""
        shard = shard_of_key(query.key, len(machine.configuration.shards))
        expected = self._shard(shard).keys.read(TRANSACTIONS.decode(query.transaction), query.caller)
        answer = machine.query(query)
        self._compare(answer == expected, query, answer, expected, name)

    def _compare_history(self, shard: int, machine: Any, name: str) -> None:
        is_kept, expected = shard in machine.shards_with_history(), self.history_of(shard).kept_since is not None
        if is_kept != expected:
            self._report(MATCHES_MODEL, f"{name} keeps the changes of shard {shard}: {is_kept}, expected: {expected}")

    def check_query(self, query: Any, answer: Any, machine: Any, name: str, is_newest: bool = False) -> None:
        """Check that a query is answered only for shards that the group serves, and only to permitted callers.

        Args:
            is_newest: whether no other member of the group has applied more commands.
        """
        shards: Sequence[int]
        if isinstance(query, ReadChanges):
            self._check_changes(query, answer, machine, name)
            return
        if isinstance(query, ReadRange) and query.what == "occupied":
            self._check_occupied(query, answer, machine, name, is_newest)
            return
        if isinstance(query, ReadRange):
            missing = tuple(sorted({*query.shards}.difference(machine.serving)))
            self._compare(
                answer.is_locked or answer.missing == missing, query, answer, f"shards {missing} are missing", name
            )
            return
        if isinstance(query, Scan):
            shards, answers = [query.shard], [answer]
        elif isinstance(query, ReadSteps) and not query.is_cross_shard:
            shards, answers = [shard_of_key(query.key, len(machine.configuration.shards))], [answer]
        elif isinstance(query, Read):
            query = msgspec.structs.replace(query, keys=query.keys[: max(1, len(answer))])  # large values end an answer
            shards, answers = [shard_of_key(key, len(machine.configuration.shards)) for key in query.keys], answer
        else:
            return
        serving = machine.serving
        for shard, result in zip(shards, answers, strict=True):
            if (shard in serving) == (isinstance(result, WrongGroup) and not result.is_locked):
                self._report(MATCHES_MODEL, f"{name} serves {sorted(serving)} and answers {result} for shard {shard}")
        if isinstance(query, ReadSteps):
            if is_newest and isinstance(answer, Done) and shards[0] not in self._forgotten:
                self._compare_steps(query, machine, name)
        elif query.caller:
            self._check_read_permissions(query, answers, machine.users, name)

    def _check_occupied(self, query: ReadRange, answer: Any, machine: Any, name: str, is_newest: bool) -> None:
        """Check that each shard that is reported as empty is served, and has no key in the range."""
        for shard in {*query.shards}.difference(answer.values, answer.missing):
            keys = self._shard(shard).keys.present if is_newest and shard not in self._forgotten else ()
            has_key = any(query.start <= key and (query.end is None or key < query.end) for key in keys)
            self._compare(shard in machine.serving and not has_key, query, answer, f"shard {shard} is listed", name)

    def _check_changes(self, query: ReadChanges, answer: Any, machine: Any, name: str) -> None:
        self.lost_changes += len(answer.lost)
        for text in wrong_changes(query, answer, machine, self.history_of):
            self._report(MATCHES_MODEL, f"{name}: {text}")

    def _check_read_permissions(self, query: Read | Scan, answers: Sequence[Any], users: Users, name: str) -> None:
        """Check the permissions of a read or scan."""
        if isinstance(query, Scan):
            keys = [key for result in answers if isinstance(result, Scanned) for key in result.keys]
            wrong = [key for key in keys if not is_permitted(users, query.caller, "r", key)]
        else:
            wrong = [
                key
                for key, result in zip(query.keys, answers, strict=True)
                if not isinstance(result, WrongGroup)
                and isinstance(result, Done) != is_permitted(users, query.caller, "r", key)
            ]
        if wrong:
            self._report(
                MATCHES_MODEL, f"{name} answers {query.caller} with {answers} for {wrong}, which contradicts {users}"
            )

    def _shard(self, shard: int) -> _ShardModel:
        if shard not in self._shards:
            self._shards[shard] = _ShardModel(self.limits)
        return self._shards[shard]

    def _compare(self, is_right: bool, request: object, outcome: object, expected: object, name: str) -> None:
        if not is_right:
            self._report(MATCHES_MODEL, f"{name} answers {request} with {outcome}; expected: {expected}")


class _ShardModel:
    """The model of one shard.

    Attributes:
        begun: session and sequence of each open transaction over several groups → its request and its caller.
        has_decided: whether such a transaction was decided since the shard was last frozen.
    """

    def __init__(self, limits: ReplicatedLimits) -> None:
        self.keys = ModelKeys(limits)
        self.begun: dict[tuple[int, ...], tuple[Request, str]] = {}
        self.has_decided = False
        self._limits = limits
        self._opened = 0
        self._uses = 0
        self._sessions: dict[int, _ModelSession] = {}

    @property
    def highest_number(self) -> int:
        """The highest revision or session number so far."""
        return max(self.keys.revision, self._opened)

    def skip_numbers(self, count: int) -> None:
        """Advance the revision and the session number by ``count``, and discard the history."""
        self._opened += count
        self.keys.revision += count
        self.keys.history.kept_since = None

    def raise_numbers(self, lowest: int, renumbers_uses: bool = False) -> None:
        """Raise the revision and the session number to at least ``lowest``."""
        self._uses = lowest if renumbers_uses else self._uses
        self._opened = max(self._opened, lowest)
        if self.keys.revision < lowest:
            self.keys.revision, self.keys.history.kept_since = lowest, None

    def open(self, nonce: bytes, caller: str = "") -> int:
        """Return the session for this caller and nonce, opening it if needed. That may evict another session."""
        known = self._sessions.items()
        number = next((number for number, session in known if (session.nonce, session.caller) == (nonce, caller)), 0)
        if not number:
            number = self._opened = self._opened + 1
            self._sessions[number] = _ModelSession(nonce, caller)
        self._use(number)
        while len(self._sessions) > self._limits.sessions_max:
            del self._sessions[self._find_evicted()]
        return number

    def close(self, number: int, caller: str) -> bool:
        """Close the caller's session. Returns whether it existed."""
        session = self._sessions.get(number)
        if session is None or session.caller != caller:
            return False
        del self._sessions[number]
        return True

    def evict(self, number: int, used: int) -> bool:
        """Delete a session unless it was used after ``used``. Return whether it was deleted."""
        session = self._sessions.get(number)
        return session is not None and session.used <= used and self.close(number, session.caller)

    def _find_evicted(self) -> int:
        """Return the least recently used session among the callers that have the most sessions."""
        counts = Counter(session.caller for session in self._sessions.values())
        most = max(counts.values())
        candidates = [number for number, session in self._sessions.items() if counts[session.caller] == most]
        return min(candidates, key=lambda number: self._sessions[number].used)

    def execute(
        self,
        operation: Operation,
        value_bytes_max: int,
        caller: str = "",
        allowed: bool = True,
        run: Callable[[], Outcome] | None = None,
        full: SetFull | None = None,
        quotas: ExhaustedQuotas = NO_QUOTAS,
    ) -> Outcome:
        """Return an operation's expected outcome, executing it if it is permitted and neither a retry nor too late.

        ``run`` executes a cross-shard transaction.
        """
        session = self._sessions.get(operation.session)
        if session is None or session.caller != caller:
            return Expired()
        self._use(operation.session)
        session.floor = max(session.floor, operation.floor)
        answers = session.answers = {
            sequence: answer for sequence, answer in session.answers.items() if sequence >= session.floor
        }
        request = (operation.verb, operation.key, operation.value)
        if operation.sequence < session.floor:
            return Expired()
        if operation.sequence in answers:
            first, outcome = answers[operation.sequence]
            return outcome if first == request else _REUSED_NUMBER
        if (operation.session, operation.sequence) in self.begun:
            return UNDECIDED
        if len(answers) >= self._limits.results_max and operation.sequence > session.floor:
            return _OVERLOADED
        if not allowed:
            answers[operation.sequence] = (request, _FORBIDDEN)
            return _FORBIDDEN
        if run is not None:
            outcome = run()
        elif self.keys.is_locked(*request):
            outcome = LOCKED
        else:
            outcome = self.keys.execute(*request, value_bytes_max, caller, full, quotas)
        if outcome is UNDECIDED:
            self.begun[operation.session, operation.sequence] = (request, caller)
        elif outcome is not LOCKED and outcome is not _OVERLOADED:
            answers[operation.sequence] = (request, outcome)
        return outcome

    def store_answer(self, number: int, sequence: int, request: Request, outcome: Outcome) -> None:
        """Store the outcome of a decided transaction, if its client may still ask for it."""
        session = self._sessions.get(number)
        if session is not None and sequence >= session.floor:
            session.answers[sequence] = (request, outcome)

    def _use(self, number: int) -> None:
        self._uses += 1
        self._sessions[number].used = self._uses


class _ModelSession:
    def __init__(self, nonce: bytes, caller: str) -> None:
        self.nonce = nonce
        self.caller = caller
        self.floor = 0
        self.used = 0
        self.answers: dict[int, tuple[Request, Outcome]] = {}


def _is_equal(expected: Outcome, outcome: Outcome) -> bool:
    """Whether two outcomes are equal. Errors are compared only by name."""
    if isinstance(expected, ErrorOutcome) and isinstance(outcome, ErrorOutcome):
        return expected.error == outcome.error
    return expected == outcome
