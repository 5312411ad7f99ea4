"""Sends a Clerk's requests: single-key calls (batching/key_router), transactions and range reads.

The Clerk's public methods, its locks and watches, and the Redis and etcd listeners are built on this class.
"""

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from twisted.internet.defer import Deferred, DeferredList, TimeoutError, ensureDeferred, fail

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.calls.coordinator_keys import CoordinatorKeys
from twisted_kv.client.calls.due_jobs import DueJobs
from twisted_kv.client.calls.follower_pages import FollowerPages
from twisted_kv.client.calls.key_scans import PageRequest
from twisted_kv.client.calls.leases import RELEASE_SECONDS, Lease
from twisted_kv.client.calls.range_reader import RETRY_SECONDS, RangeReader
from twisted_kv.client.calls.shielded_work import ShieldedWork
from twisted_kv.client.calls.snapshot_reads import read_transaction
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Is,
    Put,
    Transacted,
    decode_result,
    encode_transaction,
)
from twisted_kv.client.calls.turns import HotKeys, Turn
from twisted_kv.errors import KVError, OutcomeUnknown, Unavailable, by_name
from twisted_kv.state_machine.commands import PageAt, RangePage, ReadAt, RestoreReport, Usage
from twisted_kv.state_machine.commit_commands import TakeTurn
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.jobs import (
    JOB_CHANGES,
    JOB_RESULTS,
    FinishedJob,
    FinishJob,
    NoJob,
    TakeJob,
    TakenJob,
)
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE
from twisted_kv.state_machine.keys.transaction_checks import check_cross_shard_limits
from twisted_kv.state_machine.operations import CHANGE_JOB, WRITE_BULK
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    TRANSACT,
    TRANSACT_CROSS_SHARD,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Condition,
    Transaction,
    TransactionResult,
)

T = TypeVar("T")

BULK_KEY_WEIGHT: Final = 280
"""Each key in a bulk write counts as this many extra bytes, so that no batch becomes long work for the leader."""
_SECONDS_LEFT_MIN: Final = 1e-3


class BulkWindow(NamedTuple):
    """The limit on bytes in flight that a bulk write ended with, saved for the next one (client/calls/bulk).

    ``timeout`` is the timeout for which that limit was chosen.
    """

    size_bytes: int
    timeout: float
    ended_at: float


class Router(KeyRouter):
    """Extends KeyRouter, whose arguments it takes, with transactions and range reads.

    In its methods, ``key`` is any key in the target shard, or in a transaction's coordinator shard.

    Attributes:
        reader: reads ranges of keys.
        hot_keys: the keys on which this Clerk's transactions recently had conflicts.
        bulk_window: the limit on bytes in flight that the latest bulk write saved for the next one.
        leases: this Clerk's leases. A lease's timer keeps it alive while it is being renewed.
        may_lack_permissions: whether the servers treat this Clerk as a user whose permissions may be restricted.
        is_used_directly: whether a Twisted program calls this Clerk, rather than an adapter or a server (telemetry).
        unix_time, process_name: functions that return the wall-clock time, and the host name and process ID. Outside
            simulations, the Clerk's creator sets them.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._followers = FollowerPages(self.network, self.clock)
        self.reader = RangeReader(self, self.clock, self._followers)
        self.hot_keys = HotKeys(self.clock)
        self.coordinator_keys = CoordinatorKeys()
        self.due_jobs = DueJobs(self.read_steps, self.execute, self.clock, self.settings)
        self.bulk_window: BulkWindow | None = None
        self.may_lack_permissions = bool(self.caller)
        self.is_used_directly = False
        self.shielded = ShieldedWork(self.clock)
        self._unfinished: dict[Deferred[Any], None] = {}
        self.leases: WeakKeyDictionary[Lease, None] = WeakKeyDictionary()
        self.unix_time: Callable[[], float] = self.clock.seconds
        self.process_name: Callable[[], str] = str

    @property
    def has_leases(self) -> bool:
        """Whether any lease is being renewed or revoked. A revocation can continue after ``revoke`` has fired."""
        return any(not lease.is_ended for lease in self.leases) or any(
            call.verb == CHANGE_LEASE for call in self.calls.pending.waiting
        )

    def shield(
        self, work: Deferred[T], undo: Callable[[T], object], deadline: float, kind: Hashable = None
    ) -> Deferred[T]:
        """Wait for work that continues even if the wait is cancelled or times out (see ``ShieldedWork.wait``).

        Closing the Clerk or exiting the program waits briefly for the work to finish.
        """
        waiting = self.shielded.wait(work, undo, deadline, kind)
        self.finish_before_close(lambda: work)
        return waiting

    def finish_before_close(self, start: Callable[[], Deferred[T]]) -> Deferred[T]:
        """Call ``start`` to begin some work, which may make calls even if the Clerk is already closing.

        Closing the Clerk or exiting the program waits briefly for the work to finish.
        """
        took_calls, self.takes_calls = self.takes_calls, True
        try:
            work = start()
        finally:
            self.takes_calls = took_calls
        self._unfinished[work] = None
        return work.addBoth(lambda result: self._unfinished.pop(work) or result)

    async def finish_shielded(self) -> None:
        """Begin closing: reject new calls on keys, and fail all callers that are waiting in ``shield``.

        Then wait briefly for their work to finish and be undone, for example by returning a job to its queue.
        """
        self.takes_calls = False
        self.shielded.close()
        await self._finish_work()

    async def _finish_work(self) -> None:
        deadline = self.clock.seconds() + RELEASE_SECONDS
        while self._unfinished and (left := deadline - self.clock.seconds()) > 0:  # undoing work can add more work
            await self.wait_briefly([*self._unfinished], left)

    def finish_before_exit(self) -> Deferred[None]:
        """Clean up before the program exits.

        Jobs that were taken but never delivered to the program are returned to their queues. The keys of ended leases
        are deleted, and idle sessions are closed.
        """

        async def finish() -> None:
            await self._finish_work()
            await self.wait_briefly([lease.end() for lease in [*self.leases] if lease.is_ended])
            await self.close_idle_sessions()

        return ensureDeferred(finish())

    def wait_briefly(self, work: Sequence[Deferred[Any]], seconds: float = RELEASE_SECONDS) -> Deferred[Any]:
        """Fire when all the Deferreds have fired. Cancel any that are still pending after ``seconds``."""
        ended: Deferred[Any] = DeferredList(work, consumeErrors=True)
        if not ended.called:
            ended.addTimeout(seconds, self.clock).addErrback(lambda failure: failure.trap(TimeoutError))
        return ended

    def close(self) -> None:
        self.shielded.close()
        self._followers.close()
        super().close()

    def read_page(self, request: PageRequest, *, timeout: float | None = None) -> Deferred[RangePage]:
        """Read a page of a scan (client/calls/key_scans)."""
        return ensureDeferred(self._read_page(request, timeout))

    async def _read_page(self, request: PageRequest, timeout: float | None) -> RangePage:
        return await self.reader.page(request, self.deadline_after(timeout))

    async def report_restore(self, report: RestoreReport, timeout: float) -> None:
        """Ask a server to log a restore."""
        await self.reader.report_restore(report, self.deadline_after(timeout))

    def execute(self, key: str, transaction: Transaction, timeout: float | None = None) -> Deferred[TransactionResult]:
        """Execute a transaction."""
        done = self.send_transaction(key, transaction, TRANSACTIONS.encode(transaction), timeout)
        return done.addCallback(TRANSACTION_RESULTS.decode)

    def send_transaction(
        self, key: str, transaction: Transaction, encoded: bytes, timeout: float | None
    ) -> Deferred[bytes]:
        """Send a transaction as a single-shard or a cross-shard request, depending on where its keys are."""
        keys = {key, *[part.key for part in transaction.parts()]}
        if len(keys) > 1 and not self.known_shards:
            return ensureDeferred(self._send_when_configured(key, transaction, encoded, timeout))
        if len(keys) == 1 or len({*shards_of([*keys], self.known_shards)}) == 1:
            return self.begin(TRANSACT, key, encoded, None, timeout)
        if refused := finish(check_cross_shard_limits(transaction, len(encoded), self.known_shards)):
            return fail(by_name(refused.error, refused.text))
        self.coordinator_keys.count(keys)
        key = self.coordinator_keys.hottest(keys) or self.least_busy(key, keys)
        return self.begin(TRANSACT_CROSS_SHARD, key, encoded, None, timeout)

    async def _send_when_configured(
        self, key: str, transaction: Transaction, encoded: bytes, timeout: float | None
    ) -> bytes:
        deadline = self.deadline_after(timeout)
        await self.count_shards(deadline)
        return await self.send_transaction(key, transaction, encoded, self.seconds_until(deadline))

    def write_bulk(self, key: str, encoded: bytes, count: int, timeout: float | None) -> Deferred[int]:
        """Send an encoded BulkWrite that contains ``count`` keys."""
        return self.begin(WRITE_BULK, key, encoded, None, timeout, count * BULK_KEY_WEIGHT)

    def seconds_until(self, deadline: float) -> float:
        """Return the timeout for a call that must end by ``deadline``."""
        return max(_SECONDS_LEFT_MIN, deadline - self.clock.seconds())

    def countdown(self, timeout: float | None) -> Callable[[], float]:
        """Return a function that returns the remaining seconds of a timeout that starts now."""
        return partial(self.seconds_until, self.deadline_after(timeout))

    def read_steps(
        self, key: str, transaction: Transaction, timeout: float | None = None
    ) -> Deferred[TransactionResult]:
        """Execute a read-only transaction linearizably. It needs a log entry only if it is large or contended."""
        return ensureDeferred(self.read_encoded(key, transaction, timeout)).addCallback(TRANSACTION_RESULTS.decode)

    async def read_encoded(self, key: str, transaction: Transaction, timeout: float | None) -> bytes:
        """Like ``read_steps``, but the result stays encoded."""
        deadline, encoded = self.deadline_after(timeout), TRANSACTIONS.encode(transaction)
        keys = [key, *[part.key for part in transaction.parts()]]
        result = await self.reader.read_steps(keys, encoded, deadline)
        if result is None and self._spans_groups(keys):
            if refused := finish(check_cross_shard_limits(transaction, len(encoded), self.known_shards)):
                raise by_name(refused.error, refused.text)
            result = await read_transaction(self, self.hot_keys, self.reader, transaction, deadline)
        while result is None:
            try:
                result = await self.send_transaction(key, transaction, encoded, self.seconds_until(deadline))
            except OutcomeUnknown:  # a read has no effect either way
                if self.seconds_until(deadline) <= RETRY_SECONDS:
                    raise Unavailable("the read timed out: a group does not answer, or a key is locked") from None
        return result

    def _spans_groups(self, keys: Sequence[str]) -> bool:
        shards = {*shards_of(keys, self.known_shards)} if self.known_shards else ()
        return len({self.leader_of(shard) for shard in shards}) > 1

    def transact(
        self,
        when: Sequence[Is | Condition],
        then: Sequence[AnyStep],
        otherwise: Sequence[AnyStep],
        timeout: float | None,
        turn: int = 0,
    ) -> Deferred[Transacted]:
        """Encode and execute a transaction given as conditions and steps.

        If the caller has a turn on the keys (client/calls/turns), ``turn`` is its number, and the commit ends it.
        """
        try:
            key, transaction, encoded = encode_transaction(when, then, otherwise, self.value_bytes_max, turn)
        except KVError as error:
            return fail(error)
        puts = [step for step in (*then, *otherwise) if isinstance(step, Put)]
        leased = [(step.lease.wrapped, step.key) for step in puts if step.lease is not None]
        if leased:
            done = ensureDeferred(
                self._transact_leased(leased, partial(self.send_transaction, key, transaction, encoded), timeout)
            )
        elif _only_reads(transaction) and self._spans_groups([part.key for part in transaction.parts()]):
            done = ensureDeferred(self.read_encoded(key, transaction, timeout))
        else:
            done = self.send_transaction(key, transaction, encoded, timeout)
        return done.addCallback(decode_result, then, otherwise)

    async def _transact_leased(
        self, leased: Sequence[tuple[Lease, str]], send: Callable[[float], Deferred[bytes]], timeout: float | None
    ) -> bytes:
        deadline = self.deadline_after(timeout)
        for lease, leased_key in leased:
            await lease.include(leased_key, deadline)
        return await send(self.seconds_until(deadline))

    async def read_usage(self, prefix: str | None, timeout: float | None) -> Usage:
        """Return the usage counters of the shards that can contain this prefix, or of all shards if it is None."""
        return await self.reader.usage(prefix, self.deadline_after(timeout))

    async def read_range(self, query: ReadAt, timeout: float) -> PageAt:
        """Read keys of one shard at a revision."""
        return await self.reader.read_at(query, self.clock.seconds() + timeout)

    async def holds(self, when: Sequence[Condition], timeout: float) -> bool:
        """Return whether the conditions hold, with a linearizable read."""
        key, transaction, _ = encode_transaction(when, (), (), self.value_bytes_max)
        return (await self.read_steps(key, transaction, timeout)).succeeded

    def new_turn(self, seconds: float, delays_locks: bool, began: float) -> Turn:
        """Create a Turn, with which a transaction can make other writers wait (client/calls/turns)."""
        request = TakeTurn(1 + self.random.getrandbits(62), seconds, delays_locks=delays_locks)
        return Turn(self, self.clock, request, began)

    async def change_job(self, prefix: str, change: TakeJob | FinishJob) -> TakenJob | NoJob | FinishedJob:
        """Take or finish a job with one request."""
        return JOB_RESULTS.decode(await self.begin(CHANGE_JOB, prefix, JOB_CHANGES.encode(change), None, None))


def _only_reads(transaction: Transaction) -> bool:
    return all(step.verb == READ_STEP for step in transaction.then + transaction.otherwise)
