"""The reference model of one shard's keys and leases, which defines each operation's effect and result.

This was written independently of the state machine, from the rules in docs/programming/clients.md, so only a mistake
that appears in both is missed. Each command works on a copy of all keys, which is thrown away if a step is refused.
Comparing the copy with the original shows what the command changed.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from copy import copy
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.common.entry import Entry
from twisted_kv.simulation.checkers.independent_rules import ENDS_TTL, execute, job_of_key, job_priority, room_needed
from twisted_kv.simulation.checkers.model_history import ModelHistory
from twisted_kv.simulation.checkers.model_quotas import NO_QUOTAS, ExhaustedQuotas
from twisted_kv.state_machine.bulk_writes import BULK_WRITES, BulkWrite
from twisted_kv.state_machine.commands import LOCKED, Done, ErrorOutcome, SetFull, WrongGroup
from twisted_kv.state_machine.keys.jobs import (
    JOB_CHANGES,
    JOB_RESULTS,
    FinishedJob,
    FinishJob,
    NoJob,
    TakeJob,
    TakenJob,
)
from twisted_kv.state_machine.keys.leases import LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.redis_values.stored_keys import from_stored
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, ReplicatedLimits
from twisted_kv.state_machine.transactions import (
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Condition,
    LeaseFacts,
    Step,
    Transaction,
    TransactionResult,
)

FULL: Final = ErrorOutcome("Unavailable", "")
_ANY_BYTES: Final = 1 << 30
_WEEK_MS: Final = 604_800_000
_ORDERS: Final = {"=": (0,), "!=": (-1, 1), "<": (-1,), ">": (1,)}


class ModelKey(NamedTuple):
    """A key.

    Attributes:
        ttl_ms: its own time to live, or 0 if it has none.
        left_ms: the remaining time to live, or None if it starts at the next clock entry.
        lease: the lease that it is attached to, or 0.
    """

    value: Any
    revision: int
    created: int
    version: int
    ttl_ms: int = 0
    left_ms: int | None = None
    lease: int = 0


class ModelLease(NamedTuple):
    """A lease. ``ttl_ms`` and ``left_ms`` have the same meaning as in ModelKey."""

    owner: str
    ttl_ms: int
    left_ms: int | None = None


class ModelLock(NamedTuple):
    """A cross-group transaction's lock, with its part in this shard and the leases that it uses.

    For a batch, ``part`` has the conditions and steps of all its transactions, and ``positions`` has each one's lock.
    """

    token: int
    part: Transaction
    caller: str
    leases: frozenset[int]
    positions: Mapping[int, ModelLock] = {}


_ABSENT: Final = ModelKey(None, 0, 0, 0)


class _OperationRefused(Exception):
    def __init__(self, error: str) -> None:
        super().__init__(error)
        self.outcome = ErrorOutcome(error, "")


class ModelKeys:
    """The keys and leases of one shard.

    Attributes:
        present: the existing keys.
        leases: number → lease.
        revision: the revision of the last change.
        changed: keys that the last command has changed.
        history: all changes.
        locks: the locks, by transaction ID.
        lease_owners: a key in this shard for each user who has ever had a lease.
    """

    def __init__(self, limits: ReplicatedLimits = MACHINE_SETTINGS.replicated) -> None:
        self._limits = limits
        self.present: dict[str, ModelKey] = {}
        self.leases: dict[int, ModelLease] = {}
        self.locks: dict[Any, ModelLock] = {}
        self.lets_jobs_grow = False
        self.has_priorities = True
        self.revision = 1
        self.changed: set[str] = set()
        self.history = ModelHistory(limits)
        self.lease_owners: dict[str, str] = {}
        self._group_time: int | None = None
        self._postponed: set[str | int] = set()

    def start_history(self, ranges: Sequence[tuple[str, str | None]] | None = None) -> None:
        """Start recording these ranges, or all keys. This takes a new revision, unless the shard was never changed."""
        history = self.history
        if history.kept_since is not None and history.recorded is None and ranges is None:
            return
        is_new = self.revision == 1 and not self.present and history.kept_since is None
        since = self.revision - is_new
        if history.kept_since is None:
            history.kept_since, history.recorded = since, None if ranges is None else []
        if history.recorded is not None:
            history.recorded += [(*bounds, since) for bounds in ([("", None)] if ranges is None else ranges)]
        self.revision = since + 1

    def entry(self, key: str) -> Entry | None:
        """Return a key's Entry, or None if the key does not exist."""
        found = self.present.get(key)
        if found is None:
            return None
        ends: ModelKey | ModelLease = self.leases[found.lease] if found.lease else found
        left_ms = ends.ttl_ms if ends.left_ms is None else ends.left_ms
        return Entry(key, *found[:4], left_ms / 1000 if ends.ttl_ms else None, found.lease)

    @property
    def ending(self) -> Sequence[str]:
        """The keys that have a time to live or are attached to a lease."""
        return sorted(key for key, found in self.present.items() if found.ttl_ms or found.lease)

    # ── the clock ──────────────────────────────────────────────────────────────────────────────────

    def stop_clock(self) -> None:
        """Stop the clock after the shard has moved, until its new group's next clock entry."""
        self._group_time = None

    def advance_clock(self, group_time: int, kept_keys: Container[str] = (), kept_leases: Container[int] = ()) -> None:
        """Count the time since the last clock entry, and delete expired keys and leases in one revision.

        New times to live begin now. A group deletes only a limited number of keys in one entry, and may choose which.

        Args:
            kept_keys, kept_leases: the keys and leases that the group has after this entry.
        """
        passed = 0 if self._group_time is None else group_time - self._group_time
        self._group_time = group_time
        self.present = {
            key: found._replace(left_ms=_left_after(found, passed)) if found.ttl_ms else found
            for key, found in self.present.items()
        }
        self.leases = {
            number: lease._replace(left_ms=_left_after(lease, passed)) for number, lease in self.leases.items()
        }
        due = [key for key, found in self.present.items() if _is_overdue(found)]
        ended = [number for number, lease in self.leases.items() if _is_overdue(lease)]
        sizes = Counter([found.lease for found in self.present.values()] if ended else ())
        self._postponed = set()
        if sum(key not in kept_keys for key in due) >= self._limits.expired_keys:
            self._postponed.update([key for key in due if key in kept_keys and not self.must_wait([Step("d", key)])])
        if sum(1 + sizes[number] for number in ended if number not in kept_leases) >= self._limits.expired_keys:
            self._postponed.update([each for each in ended if each in kept_leases and not self.must_wait((), [each])])
        self._expire()

    def _expire(self) -> None:
        """Delete the expired keys and leases that are neither locked nor postponed."""
        before = self.begin()
        ended = [
            number for number, lease in self.leases.items() if _is_overdue(lease) and number not in self._postponed
        ]
        due = [key for key, found in before.items() if _is_overdue(found) and key not in self._postponed]
        self._delete([key for key in due if not self.must_wait([Step("d", key)])])
        self._end_leases([number for number in ended if not self.must_wait((), [number])])
        self.conclude(before)

    # ── locks ──────────────────────────────────────────────────────────────────────────────────────

    def must_wait(self, parts: Iterable[Condition | Step], leases: Iterable[int] = ()) -> bool:
        """Return whether any of these keys or leases is locked.

        A key that is only read waits only for locks that may write it.
        """
        if not self.locks:
            return False
        wanted = [*parts]
        numbers = {*leases, *[part.lease for part in wanted if isinstance(part, Step)]} - {0}
        wanted = [part for part in wanted if not isinstance(part, Step) or part.verb != "q"]
        return any(
            numbers & lock.leases
            or any(
                _have_common_key(one, other) and not (_only_reads(one) and _only_reads(other))
                for one in lock.part.parts()
                for other in wanted
            )
            for lock in self.locks.values()
        )

    def can_lock(self, lock: ModelLock) -> bool:
        """Return whether a lock can be taken now.

        A key or lease that has expired cannot be locked by two transactions.
        """
        overdue = [
            Step("d", key)
            for key, found in self.present.items()
            if _is_overdue(found) and any(_have_common_key(Step("g", key), each) for each in lock.part.parts())
        ]
        leases = [number for number in lock.leases if number in self.leases and _is_overdue(self.leases[number])]
        return not self.must_wait([*lock.part.parts(), *overdue], leases)

    def leases_used(self, part: Transaction) -> frozenset[int]:
        """Return the leases that a transaction's part involves: its keys' leases, and any named in its puts."""
        of_keys = [
            found.lease
            for key, found in self.present.items()
            if found.lease and any(_have_common_key(Step("g", key), each) for each in part.parts())
        ]
        return frozenset([*of_keys, *[step.lease for step in (*part.then, *part.otherwise) if step.lease]])

    def finish(self, id_: Any, token: int, branch: str, value_bytes_max: int) -> None:
        """If the transaction's lock has this token, execute a branch and release the lock.

        Then delete expired items.
        """
        if id_ in self.locks and self.locks[id_].token == token:
            lock = self.locks.pop(id_)
            steps = {"then": lock.part.then, "otherwise": lock.part.otherwise, "abort": ()}[branch]
            self.execute("t", "", TRANSACTIONS.encode(Transaction((), steps)), value_bytes_max, lock.caller)
            self._expire()

    def finish_batch(self, batch: Any, branches: Mapping[int, str], value_bytes_max: int) -> None:
        """Execute the branches of a batch's transactions in order, release its lock, and delete expired items."""
        for position, lock in sorted(self.locks.pop(batch).positions.items()):
            if position in branches:
                steps = Transaction((), getattr(lock.part, branches[position]))
                self.execute("t", "", TRANSACTIONS.encode(steps), value_bytes_max, lock.caller)
        self._expire()

    def scratch_copy(self) -> ModelKeys:
        """Return a copy on which transactions can be tried."""
        copied = copy(self)
        copied.history = ModelHistory(self._limits)
        return copied

    # ── operations ─────────────────────────────────────────────────────────────────────────────────

    def execute(
        self,
        verb: str,
        key: str,
        value: Any,
        value_bytes_max: int,
        caller: str = "",
        full: SetFull | None = None,
        quotas: ExhaustedQuotas = NO_QUOTAS,
    ) -> Done | ErrorOutcome:
        """Execute an operation, and return its outcome. ``full`` is given if the group rejects growth."""
        if verb == "b":
            bulk = BULK_WRITES.decode(value)
            if any(quotas.covers(each) for each, new in bulk.values.items() if new is not None):
                self.changed = set()
                return FULL
            return self._execute_singly(bulk, value_bytes_max, full)
        before = self.begin()
        try:
            if full and verb == "l" and not full.has_reserve and LEASE_CHANGES.decode(value).action == "grant":
                raise _OperationRefused(FULL.error)
            if verb == "t":
                result = self._transact(TRANSACTIONS.decode(value), value_bytes_max, caller)
                outcome = Done(TRANSACTION_RESULTS.encode(result))
            elif verb == "j":
                outcome = Done(JOB_RESULTS.encode(self._change_job(key, JOB_CHANGES.decode(value), caller, full)))
            elif verb == "l":
                outcome = Done(self._change_lease(LEASE_CHANGES.decode(value), key, caller))
            else:
                outcome = Done(self._change(verb, key, value, value_bytes_max))
            named = [*TRANSACTIONS.decode(value).parts()] if verb == "t" else [Step(verb, key)]
            if (
                full
                and verb not in "lj"
                and self.growth(before, named, bool(full.has_reserve) and verb == "t", verb == "t") > 0
            ):
                raise _OperationRefused(FULL.error)
            if verb not in "lj" and quotas.grows(
                named, lambda own, has: self.growth(before, own, has and verb == "t", verb == "t")
            ):
                raise _OperationRefused(FULL.error)
        except _OperationRefused as refused:
            self.present = before
            self.changed = set()
            return refused.outcome
        self.conclude(before)
        return outcome

    def _execute_singly(self, bulk: BulkWrite, value_bytes_max: int, full: SetFull | None) -> Done | ErrorOutcome:
        """Execute a bulk write as a sequence of single writes. A full group accepts it only if it just deletes."""
        self.changed, existed = set(), len([key for key in self.present if bulk.values.get(key, "") is None])
        if full and {*bulk.values.values()} - {None}:
            return FULL
        for place, (key, value) in enumerate(bulk.values.items()):
            before = self.begin()
            self._change("d" if value is None else "p", key, value, value_bytes_max)
            if bulk.ttls_ms and value is not None:
                self.present[key] = self.present[key]._replace(ttl_ms=bulk.ttls_ms[place])
            self.conclude(before)
        self.changed = {*bulk.values}
        return Done(existed)

    def growth(
        self,
        before: dict[str, ModelKey],
        parts: Iterable[Condition | Step],
        has_reserve: bool,
        is_transaction: bool = True,
    ) -> int:
        """Return by how many bytes the keys in these steps have grown during the current command.

        In a transaction, some growth of each existing job is free, unless it stores a long error.
        """
        steps = [part for part in parts if isinstance(part, Step)]
        marked = {step.key for step in steps if has_reserve and step.verb == "p" and step.lacks_values}
        by_job: Counter[str] = Counter()
        existing, has_long_error = set(), False
        heads = tuple([step.key for step in steps if step.verb == "e"])
        events = {key for key in self.present if key.startswith(heads) and key not in before} if heads else set()
        for key in {step.key for step in steps} - marked | events:
            old, new = before.get(key, _ABSENT), self.present.get(key, _ABSENT)
            job, old_room = job_of_key(key), room_needed(key, old.value, has_reserve)
            by_job[job] += room_needed(key, new.value, has_reserve) - old_room
            if job and old_room and new is not old and self.lets_jobs_grow and is_transaction:
                existing.add(job)
            if job and "}/failed/" in key and new is not old and not has_reserve:
                has_long_error |= room_needed("", new.value, False) > 256 + 300
        free = [min(max(0, by_job[job]), 1024 + 2 * len(job.encode())) for job in existing]
        return by_job.total() - (0 if has_long_error else sum(free))

    def is_locked(self, verb: str, key: str, value: Any) -> bool:
        """Return whether an operation must wait for a lock."""
        if verb == "l":
            change = LEASE_CHANGES.decode(value)
            return change.action != "renew" and self.must_wait((), [change.lease])
        if verb == "b":
            return self.must_wait([Step("d", each) for each in BULK_WRITES.decode(value).values])
        if verb == "j":
            job = JOB_CHANGES.decode(value)
            return self.must_wait(_job_steps(key, job.name) if isinstance(job, FinishJob) else (), [job.lease])
        return self.must_wait(TRANSACTIONS.decode(value).parts() if verb == "t" else [Step(verb, key)])

    @staticmethod
    def execute_steps(
        transaction: Transaction, keys_of: Callable[[str], ModelKeys], value_bytes_max: int, caller: str
    ) -> Done | ErrorOutcome:
        """Execute a cross-shard transaction. ``begin`` must have been called for each of its shards."""
        succeeded = all(keys_of(condition.key)._holds(condition) for condition in transaction.when)
        steps = transaction.then if succeeded else transaction.otherwise
        try:
            results = [keys_of(step.key)._execute_step(step, value_bytes_max, caller) for step in steps]
        except _OperationRefused as refused:
            return refused.outcome
        return Done(TRANSACTION_RESULTS.encode(TransactionResult(succeeded, tuple(results), 0)))

    def read(self, transaction: Transaction, caller: str) -> Done | WrongGroup:
        """Return the outcome of a transaction that only reads."""
        self.changed = set()
        if self.must_wait(transaction.parts()):
            return LOCKED
        return Done(TRANSACTION_RESULTS.encode(self._transact(transaction, 0, caller)))

    def begin(self) -> dict[str, ModelKey]:
        """Start a command on a copy of the keys, and return the original keys."""
        before, self.present, self.changed = self.present, dict(self.present), set()
        return before

    def conclude(self, before: dict[str, ModelKey]) -> None:
        """End a command. If it changed any keys, advance the revision and record the changes."""
        if self.changed:
            self.revision += 1
            for key in sorted(self.changed):
                self.history.add(self.revision, key, _plain(key, self.present), _plain(key, before))

    def _change(self, verb: str, key: str, argument: Any, value_bytes_max: int, keeps_end: bool = False) -> Any:
        """Execute one change and return its result. With ``keeps_end``, a put keeps the key's expiry."""
        old = self.present.get(key, _ABSENT)
        value, outcome = execute(old.value, verb, argument, value_bytes_max)
        if isinstance(outcome, ErrorOutcome):
            raise _OperationRefused(outcome.error)
        if value is None and old is _ABSENT:
            return outcome.value
        self.changed.add(key)
        if value is None:
            del self.present[key]
            return outcome.value
        revision = self.revision + 1
        numbers = (revision, old.created or revision, old.version + 1)
        self.present[key] = ModelKey(value, *numbers, *(() if verb in ENDS_TTL and not keeps_end else old[4:]))
        return outcome.value

    def evict(self, keys: Iterable[str]) -> None:
        """Delete existing keys in one revision."""
        before = self.begin()
        self._delete(keys)
        self.conclude(before)

    def _delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            del self.present[key]
            self.changed.add(key)

    # ── leases ─────────────────────────────────────────────────────────────────────────────────────

    def _change_lease(self, change: LeaseChange, key: str, caller: str) -> int | bool | None:
        lease = self.leases.get(change.lease)
        if lease is not None and lease.owner != caller:
            raise _OperationRefused("NotAuthorized")
        if change.action == "grant":
            if lease is not None:
                raise _OperationRefused("BadRequest")
            self.leases[change.lease] = ModelLease(caller, change.ttl_ms)
            self.lease_owners[caller] = key
            return change.ttl_ms
        if change.action == "renew":
            if lease is None:
                return None
            self.leases[change.lease] = lease._replace(left_ms=None)
            return lease.ttl_ms
        if lease is not None:
            self._end_leases([change.lease])
        return lease is not None

    def _end_leases(self, numbers: Sequence[int]) -> None:
        """Delete leases with their keys."""
        self._delete([key for key, found in self.present.items() if found.lease in numbers])
        for number in numbers:
            del self.leases[number]

    def _lease_facts(self, number: int, caller: str) -> Any:
        """Return the details of a lease, or all lease numbers if ``number`` is 0. Other users' leases are hidden."""
        own = {number: lease for number, lease in self.leases.items() if lease.owner == caller}
        if not number:
            return sorted(own)
        if number not in own:
            return None
        lease = own[number]
        keys = sorted(key for key, found in self.present.items() if found.lease == number)
        return LeaseFacts(lease.ttl_ms, lease.ttl_ms if lease.left_ms is None else lease.left_ms, tuple(keys))

    # ── jobs ───────────────────────────────────────────────────────────────────────────────────────

    def _change_job(
        self, queue: str, change: TakeJob | FinishJob, caller: str, full: SetFull | None
    ) -> TakenJob | NoJob | FinishedJob:
        if isinstance(change, FinishJob):
            return self._finish_job(queue, change, caller)
        if full and full.has_reserve is False:
            raise _OperationRefused(FULL.error)
        mark = Step("p", f"{queue}turn.older", "", ttl_ms=60_000)
        is_unmarked = f"{queue}partitions" in self.present and mark.key not in self.present
        if is_unmarked and not change.knows_partitions and not self.must_wait([mark]):
            self._execute_step(mark, _ANY_BYTES, caller)
        running = self._jobs(queue, "running")
        abandoned = [name for name in running if f"{queue}worker/{name}" not in self.present][:8]
        for name in abandoned:
            if not self.must_wait(_job_steps(queue, name)):
                self._change("p", f"{queue}waiting/{name}", running[name].value, _ANY_BYTES)
                self._delete([f"{queue}running/{name}"])
        waiting = self._jobs(queue, "waiting")
        free = [name for name in waiting if not self.must_wait(_job_steps(queue, name))]
        if not free:
            return NoJob(self.revision, is_locked=bool(waiting or abandoned))
        name = min(free, key=lambda name: (-self.has_priorities * job_priority(name), waiting[name].created, name))
        self._change_lease(LeaseChange("grant", change.lease, change.ttl_ms), queue, caller)
        attempt, worker = int(waiting[name].value) + 1, f"{queue}worker/{name}"
        self._delete([f"{queue}waiting/{name}"])
        self._change("p", f"{queue}running/{name}", str(attempt), _ANY_BYTES)
        self._execute_step(Step("p", worker, "", lease=change.lease), _ANY_BYTES, caller)
        value = self.present.get(f"{queue}value/{name}", _ABSENT).value
        text, data = (value if isinstance(value, kind) else None for kind in (str, bytes))
        return TakenJob(name, text, data, attempt, self.present[worker].created)  # type: ignore[arg-type]

    def _finish_job(self, queue: str, change: FinishJob, caller: str) -> FinishedJob:
        value, running, worker = (f"{queue}{kind}/{change.name}" for kind in ("value", "running", "worker"))
        is_own = worker in self.present and self.present[worker].created == change.token
        self._delete([key for key in (value, running, worker) if is_own and key in self.present])
        if (facts := self._lease_facts(change.lease, caller)) is not None and not facts.keys:
            self._end_leases([change.lease])
        return FinishedJob("removed" if is_own else "lost" if value in self.present else "absent")

    def _jobs(self, queue: str, kind: str) -> dict[str, ModelKey]:
        """Return a queue's keys of one kind, by job name, in ascending order."""
        start = f"{queue}{kind}/"
        return {key[len(start) :]: self.present[key] for key in sorted(self.present) if key.startswith(start)}

    # ── transactions ───────────────────────────────────────────────────────────────────────────────

    def _transact(
        self, transaction: Transaction, value_bytes_max: int, caller: str, held: Iterator[bool] | None = None
    ) -> TransactionResult:
        """Execute a transaction and its inner transactions.

        ``held`` yields, for each of them, whether its conditions were true before the first step.
        """
        held = held or iter([*self._decide(transaction)])
        succeeded = next(held)
        results = [
            self._execute_step(step, value_bytes_max, caller)
            if step.steps is None
            else self._transact(step.steps, value_bytes_max, caller, held)
            for step in (transaction.then if succeeded else transaction.otherwise)
        ]
        return TransactionResult(succeeded, tuple(results), self.revision + bool(self.changed))

    def _decide(self, transaction: Transaction) -> Iterator[bool]:
        succeeded = all(self._holds(condition) for condition in transaction.when)
        yield succeeded
        for step in transaction.then if succeeded else transaction.otherwise:
            if step.steps is not None:
                yield from self._decide(step.steps)

    def _execute_step(self, step: Step, value_bytes_max: int, caller: str) -> Any:
        if step.verb == "q":
            return self._lease_facts(step.lease, caller)
        if step.verb == "e":
            return self._publish(step, value_bytes_max, caller)
        if step.end is not None:
            entries = [self.entry(key) for key in self._between(step.key, step.end)]
            if step.verb == "g":
                entries = [_without_value(entry, step) for entry in _by_age(entries, step)]
                return entries if step.keys_max is None else (len(entries), entries[: step.keys_max])
            self._delete(self._between(step.key, step.end))
            return entries if step.tells_old else len(entries)
        old = self.entry(step.key)
        if step.verb == "g":
            return _without_value(old, step)
        if step.verb == "p" and old and _trees(old.value) > _trees(step.argument) == 1:
            raise _OperationRefused("BadRequest")
        result = self._change(step.verb, step.key, step.argument, value_bytes_max, step.keeps_end)
        if step.lease and (step.lease not in self.leases or self.leases[step.lease].owner != caller):
            raise _OperationRefused("LeaseLost")
        if step.lease or step.ttl_ms:
            self.present[step.key] = self.present[step.key]._replace(ttl_ms=step.ttl_ms, lease=step.lease)
        return old if step.tells_old else result

    def _publish(self, step: Step, value_bytes_max: int, caller: str) -> int:
        try:
            last, keep_ms = map(int, (self.present.get(step.key, _ABSENT).value or f"0 {_WEEK_MS}").split())
        except ValueError:
            raise _OperationRefused("WrongType") from None
        number, keep_ms = last + 1, step.ttl_ms or keep_ms
        self._change("p", step.key, f"{number} {keep_ms}", _ANY_BYTES)
        event = Step("p", step.key + str(number).zfill(16), step.text, step.data, keep_ms)
        if event.key in self.present:
            self._execute_step(Step("d", event.key), value_bytes_max, caller)
        self._execute_step(event, value_bytes_max, caller)
        return number

    def _between(self, start: str, end: str) -> Sequence[str]:
        return sorted(key for key in self.present if start <= key < end)

    def _holds(self, condition: Condition) -> bool:
        if condition.end is None:
            return _compare(condition, self.present.get(condition.key, _ABSENT))
        found = [self.present[key] for key in self._between(condition.key, condition.end)]
        if condition.fact == "count":
            return (len(found) > condition.number) - (len(found) < condition.number) in _ORDERS[condition.relation]
        return all(_compare(condition, each) for each in found or [_ABSENT])


def _job_steps(queue: str, name: str) -> list[Step]:
    return [Step("d", f"{queue}{kind}/{name}") for kind in ("value", "waiting", "running", "worker")]


def _have_common_key(one: Condition | Step, other: Condition | Step) -> bool:
    first, second = ((part.key, part.key + "\0" if part.end is None else part.end) for part in (one, other))
    return first[0] <= second[0] < first[1] or second[0] <= first[0] < second[1]


def _only_reads(part: Condition | Step) -> bool:
    return isinstance(part, Condition) or part.verb == "g"


def _is_overdue(ends: ModelKey | ModelLease) -> bool:
    return bool(ends.ttl_ms) and ends.left_ms is not None and ends.left_ms <= 0


def _left_after(ends: ModelKey | ModelLease, passed: int) -> int:
    return ends.ttl_ms if ends.left_ms is None else ends.left_ms - passed


def _plain(key: str, keys: dict[str, ModelKey]) -> Entry | None:
    """Return a key as watches report it, without its time to live."""
    return Entry(key, *keys[key][:4], None, keys[key].lease) if key in keys else None


def _by_age(entries: Sequence[Entry | None], step: Step) -> Sequence[Entry | None]:
    """For a step that reads by age, return the selected entries in creation order. Otherwise return all entries."""
    if step.by_age is None:
        return entries
    below = step.by_age.created_below
    wanted = [entry for entry in entries if entry is not None and (not below or entry.created < below)]
    wanted.sort(key=lambda entry: (entry.created, entry.key), reverse=bool(below))
    return wanted[: step.by_age.keys_max]


def _trees(value: Any) -> int:
    """Return the number of trees in a Redis stream. The second tree holds its consumer groups."""
    item = from_stored("", value)
    return len(item.roots) if item.kind == "stream" else 0


def _without_value(entry: Entry | None, step: Step) -> Entry | None:
    return msgspec.structs.replace(entry, value="") if entry is not None and step.lacks_values else entry


def _compare(condition: Condition, found: ModelKey) -> bool:
    value: Any = found.value if condition.fact == "bytes" else getattr(found, condition.fact)
    expected: Any = condition.number
    if condition.fact == "bytes":
        value, expected = value.encode() if isinstance(value, str) else value, condition.data
        if value is None:
            return False
    if condition.fact == "value":
        expected = condition.text if condition.data is None else condition.data
    if type(value) is not type(expected):
        return condition.relation == "!="
    return (value > expected) - (value < expected) in _ORDERS[condition.relation]
