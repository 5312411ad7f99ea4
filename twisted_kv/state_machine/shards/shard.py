"""The contents of one shard copy: its keys, and the client sessions that move with them.

Each operation is executed exactly once: its session is checked first, and its result is stored afterward.
"""

import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from itertools import chain, islice, repeat
from typing import Final

from twisted_kv.state_machine.bulk_writes import BULK_WRITES
from twisted_kv.state_machine.commands import LOCKED, Done, ErrorOutcome, Expired, KeyRange, Operation, Outcome, Scanned
from twisted_kv.state_machine.commit_commands import Branch, TransactionId
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.keys.footprints import access_of_write
from twisted_kv.state_machine.keys.growth import GrowthLimits
from twisted_kv.state_machine.keys.history import HISTORY_SPACE, row_name
from twisted_kv.state_machine.keys.job_execution import finish_job, mark_of_older_worker, take_job
from twisted_kv.state_machine.keys.job_partitions import OLDER_WORKER_TTL_MS
from twisted_kv.state_machine.keys.jobs import JOB_CHANGES, FinishJob
from twisted_kv.state_machine.keys.key_table import KEY_SPACE as KEY_SPACE
from twisted_kv.state_machine.keys.key_table import NO_END, REVISION_ROW, REVISION_SPACE, KeyTable
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, End, LeaseChange, change_lease
from twisted_kv.state_machine.keys.records import next_record, value_in
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.large_dict import with_room
from twisted_kv.state_machine.operations import CHANGE_JOB, RULES, WRITE_BULK, size_of
from twisted_kv.state_machine.rows import Batch, Rows, Value
from twisted_kv.state_machine.sessions import NUMBERS_SKIPPED, Sessions, request_digest
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.shards.change_log import ChangeLog
from twisted_kv.state_machine.shards.content_hash import HashJob
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, finish, in_larger_steps, in_order
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS, Transaction

SESSION_SPACE: Final = "session"
CHANGE_LOG_SPACE: Final = "ledger"

PUT_VALUE_MAX: Final = 1024
DISCARDED_AT_ONCE: Final = 100

TOO_MANY_RESULTS: Final = ErrorOutcome(
    "Overloaded", "this session has too many stored results; retry when earlier calls are done"
)


class Shard:
    """Keys and sessions of one shard copy.

    Attributes:
        keys: keys, values and revisions.
        sessions: the client sessions, with stored results.
        writes, reads: operations requested since this object was created; not part of the state.
        first_change: the number after which the change log begins. It grows with each recovery of the group.
    """

    __slots__ = (
        "_change_log",
        "_deleted_changes",
        "_hash_job",
        "_received_sessions",
        "_undecoded_sessions",
        "first_change",
        "keys",
        "reads",
        "sessions",
        "writes",
    )

    def __init__(self, settings: MachineSettings = MACHINE_SETTINGS) -> None:
        limits = settings.replicated
        self.keys = KeyTable(settings)
        self.sessions = Sessions(limits.sessions_max, limits.results_max, inline_bytes=limits.inline_bytes)
        self.writes = self.reads = self.first_change = 0
        self._change_log: ChangeLog | None = None
        self._deleted_changes: dict[str, Value | None] = {}
        self._undecoded_sessions: dict[str, Value] = {}
        self._received_sessions: dict[str, Value | None] = {}
        self._hash_job: HashJob | None = None

    @property
    def content(self) -> int | None:
        """The hash of all keys and values (state_machine/keys/key_value_hash); None unless requested and complete."""
        return None if self._hash_job is None else self._hash_job.content

    @property
    def bytes(self) -> int:
        """The size of all keys and values; text is measured in UTF-8."""
        return self.keys.bytes

    def get_hash_job(self) -> HashJob:
        """Return the object that hashes the keys; it is created at the first call, and then updated by every write."""
        if self._hash_job is None:
            self._hash_job = HashJob(self.keys)
        return self._hash_job

    def forget_hash(self) -> None:
        """Forget the hash, so that writes no longer update it."""
        self._hash_job = None

    @property
    def change_count(self) -> int:
        """The number of row changes in the change log; 0 if there is none."""
        return 0 if self._change_log is None else self._change_log.count

    @property
    def changed_rows(self) -> int:
        """The number of different rows in the change log."""
        return 0 if self._change_log is None else self._change_log.row_count

    def track_changes(self) -> None:
        """Record all row changes from now on in a change log."""
        if self._change_log is None:
            self._change_log = ChangeLog(self.keys.settings.large_keys)
            self._change_log.count = self.first_change
            self.sessions.set_listener(partial(self._change_log.record, SESSION_SPACE))
            for space, table in self.keys.tables.items():
                table.set_listener(partial(self._change_log.record, space))

    def stop_tracking(self) -> None:
        """Delete the change log, because the move was cancelled."""
        if self._change_log is not None:
            self._deleted_changes.update(dict.fromkeys(self._change_log.rows))
            self.forget_changes()
            self._change_log = None
            self.sessions.set_listener(None)
            for table in self.keys.tables.values():
                table.set_listener(None)

    def number_changes_after(self, first: int) -> None:
        """Ensure that the change log, now or when it is created, numbers new changes above ``first``."""
        self.first_change = first
        if self._change_log is not None:
            self._change_log.count = max(self._change_log.count, first)

    def forget_changes(self) -> None:
        """Empty the change log. This is done when the shard is discarded, and after a command of the old format.

        See state_machine/replay/old_commands.
        """
        if self._change_log is not None:
            self._change_log.clear(self.first_change)

    def skip_numbers(self, recoveries: int) -> None:
        """Skip the revisions and session numbers that lost servers may have used, once for each recovery."""
        self.sessions.skip_numbers(recoveries)
        self.raise_revision(self.keys.revision + recoveries * NUMBERS_SKIPPED)

    def close_journal(self) -> None:
        """Remove all readers of the journal, because they may have read changes that are now lost."""
        finish(self.keys.journal.close([*self.keys.journal.readers]))

    def raise_revision(self, revision: int) -> None:
        """Raise the revision to at least this number. A jump discards the history, so watches must restart."""
        if self.keys.revision < revision:
            finish(self.keep_history(False))
            self.keys.revision = revision
            if self._change_log is not None:
                self._change_log.record(REVISION_SPACE, REVISION_ROW)

    def put_new(self, operation: Operation, caller: str = "") -> bool:
        """Execute a put by a fast path if it is certainly not a retry. Return False if ``execute`` must be used.

        Large values are excluded, because the session keeps a reference to the value until the client has the result.
        This path must number the entries in the change log exactly as ``execute`` does, because members of older
        versions use ``execute`` for a moving shard.

        Args:
            caller: the user, who must have permission to write the key.
        """
        key, value, locks = operation.key, operation.value, self.keys.locks
        if len(value) > PUT_VALUE_MAX or (locks.rows and key in locks.locked):  # type: ignore[arg-type]
            return False
        if not self.sessions.accept_put(operation, caller):
            return False
        self.writes += 1
        if self._change_log is not None or self._hash_job is not None:
            self._record_change(key, None if self._hash_job is None else self.keys.get(key), value)
        self.keys.change(key, value)
        self.sessions.record_put(operation)
        return True

    def execute(
        self,
        operation: Operation,
        value_bytes_max: int,
        refused: ErrorOutcome | None = None,
        caller: str = "",
        limits: GrowthLimits | None = None,
        level: int = FEATURE_LEVEL,
    ) -> Work[Outcome]:
        """Execute an operation once; a retry gets the outcome of the first attempt.

        A rejection is stored too: a retry must get the same result, even if it would succeed now. LOCKED is not stored.

        Args:
            refused: a permission error, which is returned unless the operation was executed before.
            caller: the user who requests the operation. Sessions of other users count as unknown, since their numbers
                can be guessed.
            limits: the rules for a full group and exhausted quotas, or None if all keys may grow.
            level: the feature level of the group.
        """
        sessions, session, sequence = self.sessions, operation.session, operation.sequence
        digest = request_digest(operation)
        settled = self.recall(operation, digest, caller)
        if settled is not None:
            return settled
        if refused is not None:
            sessions.record(session, sequence, digest, refused)
            return refused
        if self.keys.locks.rows and self.keys.locks.blocks(access_of_write(operation), level):
            return LOCKED
        if operation.verb == TRANSACT:
            outcome = yield from self._transact(operation, value_bytes_max, caller, limits, level)
        elif operation.verb == CHANGE_LEASE:
            outcome = yield from self._change_lease(operation, caller, limits)
        elif operation.verb == CHANGE_JOB:
            outcome = yield from self._change_job(operation, caller, limits, level)
        elif operation.verb == WRITE_BULK:
            outcome = yield from self._write_bulk(operation, limits)
        else:
            outcome = yield from self._change_key(operation, value_bytes_max, limits)
        if outcome is not TOO_MANY_RESULTS:
            sessions.record(session, sequence, digest, outcome)
        return outcome

    def recall(self, operation: Operation, digest: int, caller: str) -> Outcome | None:
        """Return the outcome of an operation that must not be executed, such as a retry's stored result, or None."""
        self.writes += 1
        if not self.sessions.belongs_to(operation.session, caller):
            return Expired()
        return self.sessions.recall(operation.session, operation.sequence, operation.floor, digest)

    def finish(
        self, id_: TransactionId, branches: Mapping[int, Branch], value_bytes_max: int, stamp: int
    ) -> Work[None]:
        """Execute the chosen branches of a lock's transactions, which are given by position, and release the lock.

        Then delete the keys and leases that expired while they were locked, unless another transaction still locks
        them. ``stamp`` is that of the commit.
        """
        keys = self.keys
        footprint = keys.locks.access_of(id_).used
        for part in keys.locks.parts_of(id_):
            if (branch := branches.get(part.position, "abort")) != "abort":
                steps = Transaction((), part.transaction.then if branch == "then" else part.transaction.otherwise)
                effect = yield from execute_transaction(steps, keys, value_bytes_max, part.caller)
                storing = self.change_keys(effect.changed, effect.ends)
                yield from keys.journal.cause.attributing(storing, part.caller, (*id_, part.position), stamp)
        keys.locks.set(id_, None)
        if keys.expiries.entries or keys.leases.entries:
            locked = keys.locks.locked
            leases = {str(name) for name in footprint.names if isinstance(name, int) and name not in locked}
            overdue = yield from keys.find_expiring(
                footprint, lambda key: key if keys.expiries.is_overdue(key) else None
            )
            due = [key for key in overdue if key not in locked]
            yield from self._expire(due, sorted([lease for lease in leases if keys.leases.is_overdue(lease)]))

    def _change_key(self, operation: Operation, value_bytes_max: int, limits: GrowthLimits | None) -> Work[Outcome]:
        key, rules = operation.key, RULES[operation.verb]
        old = self.keys.get(key)
        if (
            rules.reveals == "value"
            and old is not None
            and not self.sessions.has_room_for(operation.session, size_of(old))
        ):
            return TOO_MANY_RESULTS
        if old is not None:
            yield 3 * len(old)
        if rules.in_slices is None:
            new, outcome = rules.execute(old, operation.value, value_bytes_max)
        else:
            new, outcome = yield from rules.in_slices(old, operation.value)
        if limits is not None and (refusal := limits.refuse_value(key, old, new)):
            return refusal
        # Writing an equal value counts as a change. Object identity cannot decide this, because it differs between
        # processes.
        if new is not old or (new is not None and type(outcome) is Done):
            self._record_change(key, old, new)
            self.keys.change(key, new, keeps_ttl=not rules.ends_ttl)
        else:
            self.keys.note_read(key)
        return outcome

    def _write_bulk(self, operation: Operation, limits: GrowthLimits | None) -> Work[Outcome]:
        """Change many keys, each in its own revision. Their number is limited, so this needs no pause."""
        bulk, keys, deleted = BULK_WRITES.decode(operation.value), self.keys, 0
        if limits is not None and (refusal := limits.refuse_bulk(bulk.values)):
            return refusal
        is_observed = self._change_log is not None or self._hash_job is not None
        if not (is_observed or bulk.ttls_ms) and keys.add_new(bulk.values):
            yield len(bulk.values) * KEY_WORK
            return Done(0)
        for (key, value), ttl_ms in zip(bulk.values.items(), bulk.ttls_ms or repeat(0), strict=False):
            if value is None:
                if key not in keys:
                    continue
                deleted += 1
            if is_observed:
                self._record_change(key, keys.get(key), value)
            keys.change(key, value, ttl_ms=0 if value is None else ttl_ms)
        yield len(bulk.values) * (STEP_WORK if is_observed or keys.history.is_kept or bulk.ttls_ms else KEY_WORK)
        return Done(deleted)

    def _transact(
        self, operation: Operation, value_bytes_max: int, caller: str, limits: GrowthLimits | None, level: int
    ) -> Work[Outcome]:
        """Execute a transaction: all of its changes have one revision."""
        transaction = TRANSACTIONS.decode(operation.value)
        effect = yield from execute_transaction(transaction, self.keys, value_bytes_max, caller, level)
        changed, ends, outcome = effect
        if limits is not None and (refusal := limits.refuse_changes(transaction, changed, self.keys.record, level)):
            return refusal
        if type(outcome) is Done and not self.sessions.has_room_for(operation.session, len(outcome.value)):
            return TOO_MANY_RESULTS
        yield from self.change_keys(changed, ends)
        return outcome

    def _change_lease(self, operation: Operation, caller: str, limits: GrowthLimits | None) -> Work[Outcome]:
        change = LEASE_CHANGES.decode(operation.value)
        if limits is not None and change.action == "grant" and (refusal := limits.refuse_lease()):
            return refusal
        outcome = change_lease(self.keys.leases, change, caller)
        if change.action == "revoke" and type(outcome) is Done:
            leased = yield from self._sort_leased(change.lease)
            yield from self.delete_keys(leased)
        return outcome

    def _change_job(self, operation: Operation, caller: str, limits: GrowthLimits | None, level: int) -> Work[Outcome]:
        """Take a job from a queue and grant its lease, or finish a job and revoke its lease."""
        change, keys = JOB_CHANGES.decode(operation.value), self.keys
        if isinstance(change, FinishJob):
            changed, ends, outcome = finish_job(keys, operation.key, change)
            yield from self.change_keys(changed, ends)
            if not keys.expiries.keys_of(change.lease):
                change_lease(keys.leases, LeaseChange("revoke", change.lease), caller)
            return outcome
        if limits is not None and (refusal := limits.refuse_take()):
            return refusal
        changed, ends, outcome = yield from take_job(keys, operation.key, change, level)
        if type(outcome) is Done and not self.sessions.has_room_for(operation.session, len(outcome.value)):
            return TOO_MANY_RESULTS
        if changed:
            granted = change_lease(keys.leases, LeaseChange("grant", change.lease, change.ttl_ms), caller)
            if type(granted) is not Done:
                return granted
        if not change.knows_partitions and (mark := mark_of_older_worker(keys, operation.key, level)):
            changed = {**changed, mark: next_record(None, "", keys.revision + 1)}
            ends = {**ends, mark: End(OLDER_WORKER_TTL_MS)}
        if changed:
            yield from self.change_keys(changed, ends)
        return outcome

    def advance_clock(self, group: int) -> Work[None]:
        """Advance the shard's clock to the group's time ``group``, and delete all expired keys in one revision."""
        locked = self.keys.locks.locked
        due = yield from self.keys.expiries.advance(group, is_locked=lambda key: key in locked)
        leases = yield from self.keys.leases.advance(group, self._size_of_lease, lambda name: int(name) in locked)
        yield from self._expire(due, leases)

    def count_due(self, group: int) -> int:
        """Return roughly how many keys ``advance_clock`` would process."""
        return self.keys.expiries.count_due(group) + self.keys.leases.count_due(group, self._size_of_lease)

    def _size_of_lease(self, name: str) -> int:
        return 1 + len(self.keys.expiries.keys_of(int(name)))

    def _expire(self, due: list[str], leases: Iterable[str]) -> Work[None]:
        """Delete these keys, and these leases with their keys."""
        for lease in leases:
            self.keys.leases.set(lease, 0)
            leased = yield from self._sort_leased(int(lease))
            due += leased
        yield from self.delete_keys(due)

    def _sort_leased(self, lease: int) -> Work[list[str]]:
        """Return a lease's keys in order. Sorting can pause, because a transaction can exceed KEYS_PER_LEASE_MAX."""
        unread = yield from in_order(self.keys.expiries.keys_of(lease), self.keys.settings.sorted_keys)
        keys: list[str] = []
        while some := [*islice(unread, self.keys.settings.deleted_keys)]:
            keys += some
            yield len(some) * KEY_WORK // 2
        yield STEP_WORK
        return keys

    def delete_keys(self, keys: Collection[str]) -> Work[None]:
        """Delete these keys in one revision."""
        deleted: MutableMapping[str, Value | None] = with_room({}, len(keys), self.keys.settings.large_keys)
        ends: MutableMapping[str, End] = with_room({}, len(keys), self.keys.settings.large_keys)
        for key in keys:
            deleted[key], ends[key] = None, NO_END
            yield KEY_WORK
        yield from self.change_keys(deleted, ends)

    def keep_history(self, is_kept: bool, ranges: Sequence[KeyRange] | None = None) -> Work[None]:
        """Start or stop recording the shard's changes for watches. The arguments are as in KeepHistory."""
        history = self.keys.history
        if is_kept and not (history.is_kept and ranges is None and history.ranges is None):
            self.keys.start_history(ranges)
            if self._change_log is not None:
                self._change_log.record(REVISION_SPACE, REVISION_ROW)
                self._change_log.record(HISTORY_SPACE, row_name(history.last))
        elif not is_kept and ranges is not None:
            history.restrict(ranges, self.keys.revision)
        elif not is_kept:
            yield from history.stop()

    def change_keys(self, changed: Mapping[str, Value | None], ends: Mapping[str, End]) -> Work[None]:
        """Store records with the next revision; None deletes a key."""
        if self._change_log is not None or self._hash_job is not None:
            for key, record in changed.items():
                old = self.keys.get(key)
                self._record_change(key, old, None if record is None else value_in(record))
                yield STEP_WORK + 2 * (len(old or "") + len(record or ""))
        if changed:
            yield from in_larger_steps(self.keys.store_all(changed, ends), self.keys.settings.step_work)

    def _record_change(self, key: str, old: Value | None, new: Value | None) -> None:
        """Update the change log and the content hash. Call this before a key changes."""
        if self._change_log is not None:
            for space, name in self.keys.rows_of(key):
                self._change_log.record(space, name)
        if self._hash_job is not None:
            self._hash_job.update(key, old, new)

    def take_changes(self) -> dict[str, Rows]:
        """Return the rows that changed since the last call, as space → name → value; None: deleted."""
        spaces = self.keys.take_changes()
        arrived, self._received_sessions = self._received_sessions, {}
        # The rows received from the source go first, because the sessions' own changes are newer.
        if sessions := self.sessions.take_changes(arrived):
            spaces[SESSION_SPACE] = sessions
        logged: Rows = {} if self._change_log is None else self._change_log.take_changes()
        if self._deleted_changes:
            logged, self._deleted_changes = {**self._deleted_changes, **logged}, {}
        if logged:
            spaces[CHANGE_LOG_SPACE] = logged
        return spaces

    def install(self, batches: Iterable[Batch]) -> None:
        """Store rows received from the source group; a value of None deletes the row.

        The next checkpoint writes them. Sessions are decoded only by ``finish_install``, since a large result may
        arrive before its session.
        """
        for _, _, space, rows in batches:
            if space == SESSION_SPACE:
                self._received_sessions.update(rows)
                for name, value in rows.items():
                    if value is not None:
                        self._undecoded_sessions[name] = value
                    else:
                        self._undecoded_sessions.pop(name, None)
                continue
            if self._hash_job is not None and space == KEY_SPACE:
                before = {key: self.keys.get(key) for key in rows}
                self.keys.install(space, rows)
                for key, old in before.items():
                    self._hash_job.update(key, old, self.keys.get(key))
            else:
                self.keys.install(space, rows)

    def discard_received(self) -> Work[None]:
        """Delete all keys and sessions that were received, because they will be received again."""
        tables = [(space, table.names()) for space, table in self.keys.tables.items()]
        spaces: list[tuple[str, Collection[str]]] = [(KEY_SPACE, self.keys.records), *tables]
        spaces.append((SESSION_SPACE, self._undecoded_sessions))
        for space, rows in spaces:
            remaining = yield from in_order(rows, self.keys.settings.sorted_keys)
            while some := dict.fromkeys(islice(remaining, DISCARDED_AT_ONCE)):
                before = self.bytes
                self.install([Batch(0, 0, space, some)])
                yield len(some) * 2 * KEY_WORK + before - self.bytes

    def finish_install(self) -> None:
        """Decode the received sessions, after the last row."""
        self.keys.expiries.stop_clock()
        self.keys.leases.stop_clock()
        for name, value in sorted(self._undecoded_sessions.items()):
            self.sessions.load(name, value)
        self._undecoded_sessions = {}

    def load(self, space: str, name: str, value: Value, complete: bool = True) -> None:
        """Restore a stored row.

        Args:
            complete: whether the copy had received all rows when it was stored; if not, its sessions are decoded later.
        """
        if space == CHANGE_LOG_SPACE:
            assert self._change_log is not None and isinstance(value, str), "the state of the copy comes first"
            self._change_log.load(name, value)
        elif space != SESSION_SPACE:
            self.keys.load(space, {name: value})
        elif complete:
            self.sessions.load(name, value)
        else:
            self._undecoded_sessions[name] = value

    def row_value(self, space: str, name: str) -> Value | None:
        """Return the current value of a row, or None if it was deleted."""
        return self.sessions.row(name) if space == SESSION_SPACE else self.keys.row_value(space, name)

    def changes_after(self, number: int) -> Iterator[tuple[int, str, str]]:
        """Yield (number, space, name) of the rows that changed after a number of the change log, in its order."""
        return iter(()) if self._change_log is None else self._change_log.changes_after(number)

    def scan(self, after: str | None, bytes_max: int, ranges: Iterable[KeyRange]) -> Scanned:
        """Return the next keys after ``after`` with their values, up to about ``bytes_max`` but at least one key.

        Only keys in ``ranges`` are returned. The ranges must be in ascending order and must not overlap.
        """
        keys: list[str] = []
        values: list[Value] = []
        ends: dict[str, tuple[int | None, int]] = {}
        left = bytes_max
        order, first = self.keys.order, after or ""
        for key in chain.from_iterable(order.range(max(start, first), end) for start, end in ranges):
            if key == after:
                continue
            value = self.keys.get(key)
            assert value is not None
            left -= size_of(key) + size_of(value)
            if left < 0 and keys:
                return Scanned(tuple(keys), tuple(values), False, ends)
            keys.append(key)
            values.append(value)
            if key in self.keys.expiries.entries:
                ends[key] = self.keys.end_of(key)
        return Scanned(tuple(keys), tuple(values), True, ends)

    def digest(self) -> int:
        """Return a 32-bit hash of keys, values, sessions and number of changes, independent of their order."""
        total = self.sessions.digest() + self.change_count + self.keys.digest()
        for name, value in self._undecoded_sessions.items():
            assert isinstance(value, bytes), name
            total += zlib.crc32(value, zlib.crc32(name.encode()))
        return total & 0xFFFFFFFF
