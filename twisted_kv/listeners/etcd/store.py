"""Reads and changes a space through the Clerks of this server. It raises the same errors as a Clerk."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import check_size
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.shard_changes import next_changes
from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, KIB
from twisted_kv.errors import Closed, GroupFull, NotAuthorized, Unavailable, by_name
from twisted_kv.listeners.etcd.history_keeper import HistoryKeeper
from twisted_kv.listeners.etcd.leader_probe import NO_LEADER_SECONDS, PROBE_SECONDS, LeaderProbe
from twisted_kv.listeners.etcd.operations import EtcdOperation
from twisted_kv.listeners.etcd.replica_check import ReplicaCheck
from twisted_kv.listeners.etcd.space import Space
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import FROM_NOW_ON, ChangesPage, KeyRange, PageAt, ReadAt, ShardPosition
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.state_machine.keys.transaction_checks import check_parts
from twisted_kv.state_machine.readable_ranges import WHOLE_RANGE, is_expected
from twisted_kv.state_machine.slices import KEY_WORK, Work
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Step,
    Transaction,
    TransactionResult,
)
from twisted_kv.state_machine.users import INTERNAL, Users, missing_right_text

READ_BYTES_MAX: Final = 32 * KIB
"""A longer transaction is executed through the log, even if it only reads."""
LOCK_VALUE_BYTES_MAX: Final = 256
DECODED_AT_ONCE: Final = 256 * KIB
_WHOLE: Final[Codec[msgspec.Raw]] = Codec(msgspec.Raw)
_ELEMENTS: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_LIST_TYPES: Final = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
"""The first bytes of arrays in MessagePack."""


class EtcdStore:
    """The keys, leases and changes of a space.

    Args:
        clerk_of: returns the Clerk for a caller (state_machine/users).
        users: returns the current table of users.

    Attributes:
        leader: knows whether the group of the space has a leader.
    """

    def __init__(
        self,
        space: Space,
        clock: IReactorTime,
        clerk_of: Callable[[str], Clerk],
        users: Callable[[], Users] = Users,
    ) -> None:
        self.space = space
        self.clock = clock
        self._clerk_of = clerk_of
        self._users = users
        self._history = HistoryKeeper(lambda: clerk_of(INTERNAL).router, clock, space.prefix)
        self.leader = LeaderProbe(
            lambda timeout: clerk_of(INTERNAL).router.read_steps(space.prefix, Transaction(), timeout), clock
        )
        self._known_revision = ("", 0)
        self._compacted = ("", 0)

    @property
    def cluster(self) -> str:
        """The id of the cluster; "" before the first call."""
        return self._clerk_of(INTERNAL).cluster

    @property
    def known_revision(self) -> int:
        """The highest revision seen in a response from this cluster. The space may have changed since."""
        cluster, revision = self._known_revision
        return revision if cluster == self.cluster else 0

    @property
    def compacted(self) -> int:
        """The revision up to which a client has compacted the history. This listener serves no earlier revision."""
        cluster, revision = self._compacted
        return revision if cluster == self.cluster else 0

    def compact(self, revision: int) -> None:
        """Set ``compacted``. This deletes nothing, since the servers discard old changes by themselves."""
        self._compacted = (self.cluster, revision)

    async def execute(self, caller: str, operation: EtcdOperation) -> TransactionResult:
        """Execute an operation. A read-only one usually needs no log entry."""
        await self._start()
        clerk, transaction = self._clerk_of(caller), operation.transaction
        refused = check_parts(transaction, clerk.router.value_bytes_max)
        if refused is not None:
            raise by_name(refused.error, refused.text)
        encoded = TRANSACTIONS.encode(transaction)
        check_size(len(encoded))
        if operation.is_writing or len(encoded) > READ_BYTES_MAX:
            try:
                result = await clerk.router.send_transaction(self.space.prefix, transaction, encoded, None)
            except GroupFull:
                if (marked := _with_locks_from_reserve(transaction)) == transaction:
                    raise
                result = await clerk.router.send_transaction(
                    self.space.prefix, marked, TRANSACTIONS.encode(marked), None
                )
            return await self._decode(result)
        return await self._read(clerk, transaction)

    async def read(self, caller: str, *steps: Step) -> TransactionResult:
        """Execute steps that only read."""
        await self._start()
        return await self._read(self._clerk_of(caller), Transaction((), steps))

    async def read_at(self, caller: str, query: ReadAt) -> PageAt:
        """Return the first keys of a range at a revision."""
        await self._start()
        page = await self._clerk_of(caller).router.reader.read_at(query, self.clock.seconds() + CALL_TIMEOUT_SECONDS)
        self._note(page.present)
        return page

    async def describe(self) -> PageAt | None:
        """Return a page with no keys, which carries the space's revisions and size, or None if there is no leader."""
        if self.leader.is_lost:
            return None
        reading = Deferred.fromCoroutine(self.read_at(INTERNAL, ReadAt(self.space.prefix, self.space.prefix)))
        try:
            return await reading.addTimeout(NO_LEADER_SECONDS, self.clock)
        except TimeoutError, Unavailable:
            return None

    async def read_limit(self, users: Users) -> int:
        """Return the memory that the space's quota and its group allow, or 0 if that is unlimited or unknown."""
        prefix = self.space.prefix
        covering = [
            (len(each), quota.memory) for quota in users.quotas for each in quota.prefixes if prefix.startswith(each)
        ]
        limits = [max(covering)[1]] if covering else []
        if not self.leader.is_lost:
            with suppress(Unavailable):
                usage = await self._clerk_of(INTERNAL).router.read_usage(prefix, NO_LEADER_SECONDS)
                limits.append(usage.capacity_bytes)
        return min(filter(None, limits), default=0)

    def check_replicas(self) -> ReplicaCheck:
        """Start a comparison of the space's replicas."""
        return ReplicaCheck(self._clerk_of(INTERNAL))

    async def read_revision(self, caller: str = INTERNAL, bounds: KeyRange | None = None) -> int:
        """Return the current revision. With ``bounds``, the caller must have permission to read that range."""
        steps = () if bounds is None else (Step(READ_STEP, bounds[0], end=bounds[1], keys_max=0),)
        return (await self.read(caller, *steps)).revision

    async def change_lease(self, caller: str, change: LeaseChange) -> int | bool | None:
        """Grant, renew or revoke a lease.

        The request includes a key, which selects the shard. The caller needs write permission for that key.
        """
        await self._start()
        return await self._clerk_of(caller).router.change_lease(self._lease_key(self._users(), caller), change)

    def may_change_leases(self, users: Users, caller: str) -> bool:
        """Return whether the caller may write any key of the space."""
        return users.may_write(caller, self._lease_key(users, caller))

    def _lease_key(self, users: Users, caller: str) -> str:
        writes = users.prefixes_to_write(caller)
        return next((prefix for prefix in writes if prefix.startswith(self.space.prefix)), self.space.prefix)

    async def next_changes(
        self, caller: str, bounds: KeyRange, revision: int, key: str = "", waits: bool = True
    ) -> ChangesPage:
        """Return the next changes, starting at ``revision``. Within that revision, only keys after ``key`` count.

        With ``waits``, wait for changes if there are none, even while there is no leader.

        Raises:
            NotAuthorized: the caller may no longer read all of these keys, so changes would be missing.
        """
        page = await self._next_page(caller, bounds, revision, key, waits)
        if not is_expected(WHOLE_RANGE, page.readable, [bounds]):
            raise NotAuthorized(missing_right_text(caller, "read these keys"))
        return page

    async def _next_page(self, caller: str, bounds: KeyRange, revision: int, key: str, waits: bool) -> ChangesPage:
        clerk = self._clerk_of(caller)
        shards = await clerk.router.count_shards(self.clock.seconds() + CALL_TIMEOUT_SECONDS)
        shard = shard_of(self.space.prefix, shards)
        position = ShardPosition(shard, revision, key)
        cluster = clerk.cluster
        while waits:
            try:
                # All watches of a caller share a request.
                answer = await self._clerk_of(caller).watch_requests.next({shard: position}, bounds, WHOLE_RANGE)
            except Unavailable as error:
                if isinstance(error, Closed) or cluster != self.cluster:
                    raise
                await deferLater(self.clock, PROBE_SECONDS)
                continue
            if not answer.lost:
                readable = None if answer.readable is None else tuple(answer.readable)
                return ChangesPage(tuple(answer.changes), tuple(answer.positions.values()), readable=readable)
            waits = False  # perhaps only changes for other watches are lost
        # Also asking for the current position makes the server respond immediately.
        return await next_changes(clerk.router, self.clock, bounds, (position, ShardPosition(shard, FROM_NOW_ON)))

    def close(self) -> None:
        """Stop watching the space."""
        self._history.close()
        self.leader.close()

    async def _start(self) -> None:
        self.leader.start()
        await self._history.start()

    async def _read(self, clerk: Clerk, transaction: Transaction) -> TransactionResult:
        return await self._decode(await clerk.router.read_encoded(self.space.prefix, transaction, None))

    async def _decode(self, result: bytes) -> TransactionResult:
        done = await run_in_slices(decode_result(result), self.clock)
        self._note(done.revision)
        return done

    def _note(self, revision: int) -> None:
        self._known_revision = (self.cluster, max(self.known_revision, revision))


def _with_locks_from_reserve(transaction: Transaction) -> Transaction:
    """Return a transaction in which the keys of locks and elections may use the reserve of a full group.

    A key is recognised as such if it has a lease, and its value is either empty, or short and written by a transaction
    that compares the key.
    """
    compared = {condition.key for condition in transaction.when}

    def marked(step: Step) -> Step:
        if step.steps is not None:
            return replace(step, steps=_with_locks_from_reserve(step.steps))
        is_lock = step.lease and len(step.argument or "") <= (LOCK_VALUE_BYTES_MAX if step.key in compared else 0)
        return from_reserve(step) if is_lock else step

    return Transaction(
        transaction.when, *[tuple(map(marked, each)) for each in (transaction.then, transaction.otherwise)]
    )


def decode_result(encoded: bytes) -> Work[TransactionResult]:
    """Decode like TRANSACTION_RESULTS, but in slices, because a result can have half a million entries."""
    if len(encoded) <= DECODED_AT_ONCE:
        return TRANSACTION_RESULTS.decode(encoded)
    succeeded, results, revision = yield from _decode(_WHOLE.decode(encoded))
    return TransactionResult(succeeded, tuple(results), revision)


def _decode(raw: msgspec.Raw) -> Work[Any]:
    yield 2 * KEY_WORK + 4 * len(raw)
    if len(raw) <= DECODED_AT_ONCE or memoryview(raw)[0] not in _LIST_TYPES:
        value = msgspec.msgpack.decode(raw)
        # An entry begins with its key. The garbage collector visits it only once if it is a tuple.
        return tuple(value) if type(value) is list and value and type(value[0]) is str else value
    elements = _ELEMENTS.decode(raw)
    for place, element in enumerate(elements):
        elements[place] = yield from _decode(element)
    return elements
