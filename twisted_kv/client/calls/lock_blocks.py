"""Makes the writes in a ``with lock`` block depend on the lock.

A context variable lists the blocks that the running thread or task is in. Each write of the block's Clerk becomes a
transaction with one more condition per lock: that the holder's key still has its fencing token. The Router itself adds
no conditions, so the bookkeeping of leases, locks and queues is not affected.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.transactions import AnyStep, Get, Is, Transacted, encode_transaction
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.errors import BadRequest, KVError, LeaseLost, Unavailable
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag
from twisted_kv.state_machine.keys.transaction_checks import CROSS_SHARD
from twisted_kv.state_machine.transactions import READ_LEASE, READ_STEP, Condition, Step, Transaction, TransactionResult

OPEN_BLOCKS: Final[ContextVar[tuple[LockBlock, ...]]] = ContextVar("twisted_kv.lock_blocks", default=())
"""The blocks that the running code has entered, or has inherited from the code that started its task."""

_REJECTED: Final = "a write in its block was rejected"

Conditions = Sequence[Is | Condition]


class Fence(NamedTuple):
    """Identifies a held lock, so that a transaction can check at commit that the client still holds it.

    The client holds the lock as long as the creation revision of ``key`` equals ``token``. The token is 0 if the lock
    is not held.

    Attributes:
        lost: the error message to use if the lock is not held.
    """

    key: str
    token: int
    lost: str


class LeaderLeaseLost(LeaseLost, Unavailable):
    """The LeaseLost of an election. Losing one is routine, so a candidate retries as it does after an outage."""


class LockBlock:
    """One execution of a ``with lock`` statement. Creating it enters the block in the caller's context.

    A task that the block has started may run longer than the block. Its later writes are ordinary ones, unless the lock
    was lost: the task would then complete a critical section that another client has entered.

    Args:
        outlasts_loss: whether such writes are rejected.

    Attributes:
        is_left: whether the ``with`` statement has begun to exit.
        is_released: whether the release of the lock has begun, after which no write may begin.
        writes: the number of fenced writes in flight. The lock is not released before they have ended.
        written: happens when that number reaches 0.
    """

    def __init__(self, router: Router, fence: Fence, lease: Lease, outlasts_loss: bool) -> None:
        self.router = router
        self.writes = 0
        self.written = Occurrence()
        self._outlasts_loss = outlasts_loss
        self.is_left = False
        self.hold(fence, lease)
        OPEN_BLOCKS.set((*[block for block in OPEN_BLOCKS.get() if not block.is_left], self))

    @property
    def is_lost(self) -> bool:
        """Whether the lock was lost before it was released."""
        return self._was_lost if self.lease is None else self.lease.is_lost

    @property
    def applies(self) -> bool:
        """Whether writes in this block's context depend on the lock."""
        return not (self.is_left and self.is_released) or (self._outlasts_loss and self.is_lost)

    def hold(self, fence: Fence, lease: Lease) -> None:
        """Record that the lock was acquired, at the start of the block or again within it."""
        self.fence = fence
        self.lease: Lease | None = lease
        self.is_released = self._was_lost = False

    def before_revoking(self) -> None:
        """Drop the lease, because copies of the context must not keep the Clerk alive, and check the lock a last time.

        A lock whose key was deleted, or that expired while this machine's clock stood still, seems to be held. The
        check travels in the same request as the revocation, so its result arrives first, and costs no round trip.
        """
        lease, self._was_lost, self.lease = self.lease, self.is_lost, None
        if lease is None or self._was_lost or not self.is_left:
            return

        def on_checked(done: TransactionResult) -> None:
            # If the lease is gone too, the revocation may have overtaken this check.
            self._was_lost |= not done.succeeded and done.results[0] is not None

        def on_missing() -> None:
            self._was_lost = True

        key, token, _ = self.fence
        check = Transaction((Condition(key, "created", "=", token),), (), (Step(READ_LEASE, key, lease=lease.number),))
        self.router.execute(key, check).addCallbacks(on_checked, lambda failure: failure.trap(KVError))
        lease.on_missing = on_missing

    def leave(self) -> None:
        """Leave the block in the caller's context. Writes that were started earlier still depend on the lock."""
        self.is_left = True
        OPEN_BLOCKS.set(tuple([block for block in OPEN_BLOCKS.get() if block is not self]))

    def raise_if_lost(self) -> None:
        """Raise LeaseLost if the lock was not held throughout the block."""
        if self.is_lost:
            raise self.error("it was lost during the block, so another client may have held it")

    def error(self, consequence: str) -> LeaseLost:
        """Return the error that reports the loss of the lock."""
        kind = LeaderLeaseLost if self.fence.key.startswith("election/") else LeaseLost
        return kind(f"{self.fence.lost}: {consequence}")


class Fences:
    """The locks on which one write depends."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._blocks = [block for block in OPEN_BLOCKS.get() if block.router is router and block.applies]
        self.conditions = tuple([Condition(b.fence.key, "created", "=", b.fence.token) for b in self._blocks])
        self.reads = tuple([Step(READ_STEP, block.fence.key, lacks_values=True) for block in self._blocks])

    def __bool__(self) -> bool:
        return bool(self._blocks)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Delay the release of the locks during a write. Raises LeaseLost if one is known not to be held."""
        for block in self._blocks:
            if block.is_released or block.is_lost:
                raise block.error(_REJECTED)
        for block in self._blocks:
            block.writes += 1
        try:
            yield
        finally:
            for block in self._blocks:
                block.writes -= 1
                if not block.writes:
                    block.written.happen()

    def check(self, entries: Sequence[Entry | None]) -> None:
        """Raise LeaseLost unless the entries of the locks' keys show that all are held."""
        for block, condition, entry in zip(self._blocks, self.conditions, entries, strict=True):
            if not _holds(condition, entry):
                if block.lease is not None:
                    block.lease.close()
                raise block.error(_REJECTED)

    async def execute(
        self,
        transaction: Transaction,
        send: Callable[[Transaction], Awaitable[TransactionResult]],
        timeout: float | None,
    ) -> TransactionResult:
        """Have ``send`` execute a transaction in one shard, without ``otherwise``, if the locks are held.

        The locks are checked just before the request if it has a step that a transaction across shards cannot have.
        """
        with self.writing():
            if self._blocks and all(map(_can_span_shards, transaction.then)):
                done = await send(Transaction(transaction.when + self.conditions, transaction.then, self.reads))
                if not done.succeeded:
                    self._check_results(done)
                return done
            if self._blocks:
                self._check_results(
                    await self._router.read_steps(self.reads[0].key, Transaction((), self.reads), timeout)
                )
            return await send(transaction)

    def _check_results(self, done: TransactionResult) -> None:
        self.check([stored and Entry(*stored) for stored in done.results])

    async def transact(
        self, when: Conditions, then: Sequence[AnyStep], otherwise: Sequence[AnyStep], timeout: float | None, turn: int
    ) -> Transacted:
        """Execute a transaction if the locks are held, and raise LeaseLost otherwise.

        A lost lock selects the second branch of a request, so that branch may only read. If ``otherwise`` writes, it is
        sent in another request, on the condition that a part of ``when`` still does not hold.
        """
        left = self._router.countdown(timeout)
        with self.writing():
            if not when or _only_gets(otherwise):
                return await self._send(when, then, otherwise if when else (), left(), turn)
            conditions = encode_transaction(when, then, otherwise, VALUE_BYTES_CEILING)[1].when
            while not (done := await self._send(when, then, [Get(each.key) for each in conditions], left(), turn)):
                failed = next(
                    each for each, entry in zip(conditions, done.results, strict=True) if not _holds(each, entry)
                )
                if done := await self._send([_opposite(failed)], otherwise, (), left(), turn):
                    return replace(done, succeeded=False)
            return done

    async def _send(
        self, when: Conditions, then: Sequence[AnyStep], reads: Sequence[AnyStep], timeout: float, turn: int
    ) -> Transacted:
        own = [Get(condition.key) for condition in self.conditions]
        try:
            done = await self._router.transact([*when, *self.conditions], then, [*reads, *own], timeout, turn)
        except BadRequest as error:
            if error.text.startswith(CROSS_SHARD):
                advice = "the lock is one of these keys: name it after their tag, or pass fence=False"
                error.args = (f"{error.text}. In the block of a lock, {advice}",)
            raise
        if done:
            return done
        self.check(done.results[len(reads) :])
        return replace(done, results=done.results[: len(reads)])


def is_fenced(router: Router) -> bool:
    """Return whether the running code is in the block of one of this Router's locks."""
    return bool(OPEN_BLOCKS.get()) and bool(Fences(router))


def transact(
    router: Router,
    when: Conditions,
    then: Sequence[AnyStep],
    otherwise: Sequence[AnyStep],
    timeout: float | None,
    turn: int = 0,
) -> Deferred[Transacted]:
    """Like ``Router.transact``, but in the block of a lock, the writes depend on that lock."""
    if OPEN_BLOCKS.get() and (fences := Fences(router)) and not _only_gets([*then, *otherwise]):
        return ensureDeferred(fences.transact(when, then, otherwise, timeout, turn))
    return router.transact(when, then, otherwise, timeout, turn)


def unfenced[T](call: Callable[[], T]) -> T:
    """Make a call as if outside all blocks. A worker's claim on a job, for example, is a fence of its own."""
    with OPEN_BLOCKS.set(()):
        return call()


def _can_span_shards(step: Step) -> bool:
    return step.steps is None and (step.end is None or has_whole_tag(common_prefix(step.key, step.end)))


def _only_gets(steps: Sequence[AnyStep]) -> bool:
    return all(isinstance(step, Get) for step in steps)


def _holds(condition: Condition, entry: Entry | None) -> bool:
    """Evaluate a condition that was made from an ``Is``."""
    if condition.fact == "value":
        return entry is not None and entry.value == (condition.text if condition.data is None else condition.data)
    number: int = getattr(entry, condition.fact, 0)
    return number > condition.number if condition.relation == ">" else number == condition.number


def _opposite(condition: Condition) -> Condition:
    """Negate a condition that was made from an ``Is``. The only one with ">" says that a revision is above 0."""
    return replace(condition, relation="=" if condition.relation == ">" else "!=")
