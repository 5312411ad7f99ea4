"""Handles a group's requests: client reads and sessions, and shard transfers to other groups."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import compress
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.common.constants import MIB
from twisted_kv.common.scheduling.callers import BEGUN_WORK, CALLER, Caller
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import (
    NOT_READY_SECONDS,
    AnswerFunction,
    HandlerContext,
    unchanged,
)
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.group_base import IGroupMachine, with_locked
from twisted_kv.replica.handlers.group_writes import CHECKED_AT_ONCE_BYTES, GroupWrites
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.long_work import Lane, NeedsPermit, WaitBudget
from twisted_kv.replica.handlers.move_commits import Commit
from twisted_kv.replica.log.fair_queue import WAIT_SECONDS, FairQueue
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import (
    CLOSE_SESSIONS,
    GROUP_COMMANDS,
    LOCKED,
    OPENS,
    READS,
    SCANS,
    Done,
    ErrorOutcome,
    KeepHistory,
    Open,
    RangePage,
    Read,
    ReadAt,
    ReadRange,
    ReadSteps,
    Scan,
)
from twisted_kv.state_machine.configuration import NO_GROUP, ShardOwner, shard_of
from twisted_kv.state_machine.controller_commands import CommitMove
from twisted_kv.state_machine.feature_level import BATCH_LEVEL, LEVEL_MIN
from twisted_kv.state_machine.group.extents import count_many_steps, extent_of
from twisted_kv.state_machine.group.used_shards import used_shards
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.transaction_checks import check_steps
from twisted_kv.state_machine.move_commands import (
    DROPS,
    PULLS,
    Drop,
    Freeze,
    PullAnswer,
    PullRows,
)
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.slices import Work
from twisted_kv.transport.protocol import (
    KV_CLOSE,
    KV_CONTROLLERS,
    KV_OPEN,
    KV_READ,
    KV_SCAN,
    KV_WRITE,
    OPENED_LEVEL,
    SHARD_DROP,
    SHARD_PULL,
    WHO_REQUEST,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    PresentControllers,
)

READ_WINDOW_BYTES: Final = 2 * MIB
NOTHING: Final = GROUP_COMMANDS.encode(KeepHistory(()))
"""A no-op command. A long read logs it to reserve its shards from that position in the log."""


ScanQuery = Scan | ReadRange | ReadSteps | ReadAt


class GroupHandlers(GroupWrites):
    """Request handlers of one member of a group.

    Args:
        asked_at: when each destination group last asked for a shard, by gid. The HandOver task adds and removes the
            entries, and these handlers update the times.
        follower_reads: serves scan pages while this member is a follower. If None, only the leader serves them.
        queue: the lock queue, or None if no call waits for keys.
        capacity: returns how much data the group can hold, or 0 if there is no limit.
        commit: commits a move at the controllers, or is None if there are no controllers.
    """

    def __init__(
        self,
        context: HandlerContext,
        machine: IGroupMachine,
        asked_at: dict[int, float],
        follower_reads: FollowerReads | None = None,
        queue: LockQueue | None = None,
        capacity: Callable[[], int] = lambda: 0,
        commit: Commit | None = None,
    ) -> None:
        super().__init__(context, machine, queue)
        self._follower_reads = follower_reads
        self._capacity = capacity
        self._commit = commit
        self._asked_at = asked_at
        self._reads = FairQueue(self._clock, READ_WINDOW_BYTES)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        answers: dict[str, AnswerFunction] = {
            KV_WRITE: self.write,
            KV_READ: self.read,
            KV_OPEN: self._checked(OPENS, self.open),
            KV_CLOSE: self._checked(CLOSE_SESSIONS, self._submit_command),
            KV_SCAN: self.scan,
            KV_CONTROLLERS: self.controllers,
            SHARD_PULL: self.pull,
            SHARD_DROP: self.drop,
        }
        handlers = {verb: self._handler(verb, answering) for verb, answering in answers.items()}
        return handlers | {
            verb: partial(self._measure, verb, handlers[verb]) for verb in (KV_READ, KV_SCAN, SHARD_PULL)
        }

    def _measure(self, verb: str, read: Handler, body: bytes) -> Deferred[bytes]:
        """Handle a read, and record its size for fair queueing.

        The size is known only afterward, so it is charged to the caller's next read.
        """
        return read(body).addCallback(self._note_size, verb, CALLER.get(), len(body))

    def _note_size(self, answer: bytes, verb: str, caller: Caller | None, request_bytes: int) -> bytes:
        if caller is not None:
            caller.read_bytes = request_bytes + len(answer)
        if verb == SHARD_PULL:
            self._stats.shard_bytes_sent += len(answer)
        return answer

    def _schedule_read(self, read: Callable[[], Deferred[Any]]) -> Deferred[Any]:
        """Execute a read through the fair queue, which alternates between callers."""
        caller = CALLER.get()
        if caller is None:
            return read()
        return self._reads.run(caller.reads, caller.read_bytes, read).addErrback(self._on_overloaded)

    def controllers(self, body: bytes) -> Deferred[Any]:
        """Handle KV_CONTROLLERS: any member answers, since the client may not know the leader either."""
        WHO_REQUEST.decode(body)
        return self._answer(PresentControllers(self._node, self._machine.controllers.endpoints))

    def read(self, body: bytes) -> Deferred[Any]:
        """Handle KV_READ."""
        query = READS.decode(body)
        if foreign := self._wrong_cluster(query.cluster):
            return foreign
        if query.permissions:
            return self._read(Read(()), lambda _: self._permissions_of(query.caller))
        if query.versions and len(query.versions) != len(query.keys):
            return self._reject("a read needs one version for each key")
        for key in query.keys:
            refused = check_key(key)
            if refused is not None:
                return self._reject(refused.text, refused.error)
        replica = self._replica()
        outcomes = replica.read_at_once(query) if replica is not None and len(body) <= CHECKED_AT_ONCE_BYTES else None
        if outcomes is not None:
            return self._answer(self._outcomes(outcomes))
        return self._schedule_read(partial(self._read_keys, query))

    def _permissions_of(self, caller: str) -> Outcomes:
        writable = self._machine.users.prefixes_to_write(caller)
        return self._outcomes((Done(sorted(self._machine.serving)), Done(writable)))

    def _read_keys(self, query: Read) -> Deferred[Any]:
        """Read keys. A key in a shard that a long command has reserved gets LOCKED, so the other keys need not wait."""
        held = self._machine.held
        if not held:
            return self._read(query, self._outcomes)
        is_free = [shard not in held for shard in shards_of(query.keys, len(self._machine.configuration.shards))]
        free = replace(
            query, keys=tuple(compress(query.keys, is_free)), versions=tuple(compress(query.versions, is_free))
        )
        return self._read(free, lambda found: self._outcomes(with_locked(found, is_free)))

    def open(self, command: Open) -> Deferred[Any]:
        """Handle KV_OPEN, which opens a session in each of the requested shards.

        A shard that a long-running command has reserved gets LOCKED. If all the shards are reserved, the request first
        waits for one of them to be released.
        """
        if len(command.nonce) != 16:
            return self._reject("not a request for sessions")
        if command.shards and self._machine.held.issuperset(command.shards):
            released = self._long_polls.wait_until(
                lambda: not self._machine.held.issuperset(command.shards), WAIT_SECONDS
            )
            return released.addCallback(lambda _: self._open_free(command))
        return self._open_free(command)

    def _open_free(self, command: Open) -> Deferred[Any]:
        is_free = [shard not in self._machine.held for shard in command.shards]
        free = GROUP_COMMANDS.encode(replace(command, shards=tuple(compress(command.shards, is_free))))
        return self._submit(free, lambda opened: Outcomes(self._node, with_locked(opened, is_free), OPENED_LEVEL))

    def scan(self, body: bytes) -> Deferred[Any]:
        """Handle KV_SCAN, which returns keys and values in key order, one page at a time."""
        query = SCANS.decode(body)
        return self.with_permit_if_long(query, partial(self.read_part, query), WaitBudget())

    def with_permit_if_long(
        self, query: ScanQuery, read: Callable[[bool], Deferred[Any]], budget: WaitBudget
    ) -> Deferred[Any]:
        """Answer a KV_SCAN query by calling ``read``. If the query visits many keys, first get a permit (long_work).

        ``read`` is called with whether it has a permit, and may raise NeedsPermit to ask for one.
        """
        if (foreign := self._wrong_cluster(query.cluster)) or not isinstance(query, ReadSteps):
            return foreign or read(False)
        caller, name = CALLER.get(), hash(query.transaction)

        async def answer(transaction: bytes) -> Any:
            keys = count_many_steps(transaction, self._settings.machine.piece_keys)
            try:
                if not self._settings.machine.is_long(keys):
                    return await read(False)
            except NeedsPermit as needed:
                (keys,) = needed.args
            if not self._is_leader() or not await self.long_work.begin(caller, name, Lane.KEYS, keys, budget):
                return await (self._refer_to_leader() or self._answer(LOCKED))
            try:
                return await read(True)
            finally:
                self.long_work.end(name)

        return ensureDeferred(answer(query.transaction))

    def read_part(self, query: ScanQuery, has_permit: bool) -> Deferred[Any]:
        """Answer a KV_SCAN query. Fail with NeedsPermit if it visits many keys and ``has_permit`` is false."""
        return ensureDeferred(self._scan(query, has_permit))

    async def _scan(self, query: ScanQuery, has_permit: bool) -> Any:
        if isinstance(query, ReadSteps):
            if referred := self._refer_to_leader():
                return await referred
            (value_bytes_max, shards), key = self._limits(), None if query.is_cross_shard else query.key
            checking = check_steps(
                key, query.transaction, value_bytes_max, shards, only_reads=True, settings=self._settings.machine
            )
            checked = await run_in_slices(checking, self._clock, self._settings.machine)
            if isinstance(checked, ErrorOutcome):
                return ErrorAnswer(self._node, checked.error, checked.text)
            extent = extent_of(checked, key)
            await self._prepare([extent])
            if has_permit and shards:
                return await self._read_long(query)
            if self._settings.machine.is_long(extent.keys) and shards:
                raise NeedsPermit(extent.keys)
        elif isinstance(query, ReadAt):
            await self._sort((shard_of(query.start, len(self._machine.configuration.shards)),))
        elif isinstance(query, Scan):
            await self._sort((query.shard,))
        elif query.restore is not None:
            if self._is_leader() and self._machine.users.prefixes_to_write(query.caller):
                self._deletion_log.log_restore(query.caller, query.restore)
        elif query.what == "usage":
            return await self._read_page(query, self._with_capacity)
        elif query.what == "sizes":
            until = self._clock.seconds() + self._settings.sizes_sort_seconds
            await self._sort(query.shards, lambda: self._is_leader() and self._clock.seconds() < until)
        else:
            if query.by_follower and self._can_follow():
                assert self._follower_reads is not None
                await self._sort(query.shards, self._can_follow)
                page = await self._follower_reads.read(query)
                return NotLeading(self._node, 0) if isinstance(page, RangePage) and page.is_locked else page
            await self._sort(query.shards)
            for other in query.others:
                if other.shards:
                    await self._sort(other.shards)
        return await self._read_page(query, unchanged)

    def _read_page(self, query: ScanQuery, answer: Callable[[Any], Any]) -> Deferred[Any]:
        if not self._machine.uses_held(query):
            return self._schedule_read(partial(self._read, query, answer))
        if isinstance(query, ReadRange):
            return self._answer(RangePage((), (), 0, None, query.shards, () if query.others else None, is_locked=True))
        return self._answer(LOCKED)

    def _read_long(self, query: ReadSteps) -> Deferred[Any]:
        replica = self._replica()
        if replica is None:
            return self._answer(Busy(self._node, NOT_READY_SECONDS))
        shards = frozenset(used_shards(query, len(self._machine.configuration.shards)))
        return self._submit(NOTHING, unchanged, Hold(shards, lambda _: replica.query_in_slices(query)), BEGUN_WORK)

    def _with_capacity(self, page: RangePage) -> RangePage:
        for usage in page.values:
            usage.capacity_bytes = self._capacity()
        return page

    def _can_follow(self) -> bool:
        """Return whether this member can answer as a follower now."""
        reads = self._follower_reads
        return reads is not None and reads.can_read()

    async def _sort(self, shards: Iterable[int], may_read: Callable[[], bool] | None = None) -> None:
        """Sort these shards' keys while ``may_read`` returns True. By default, that is while this member leads."""
        await self._between_entries(lambda: self._machine.sort_some(shards), may_read or self._is_leader)

    def pull(self, body: bytes) -> Deferred[Any]:
        """Handle SHARD_PULL, which requests a chunk of an outgoing shard.

        Any replica may send a frozen shard, because it never changes. Only the leader sends a shard that is not frozen.
        """
        query = PULLS.decode(body)
        wrong = self._wrong_server(query.gid or self._gid) or self._wrong_cluster(query.cluster)
        if not wrong and query.bytes_max and query.level < LEVEL_MIN:
            return self._reject(f"group {query.destination} is below feature level {LEVEL_MIN}: upgrade its servers")
        return wrong or ensureDeferred(self._pull(query))

    async def _pull(self, query: PullRows) -> Any:
        frozen = False
        while True:
            conflicts = partial(self._machine.uses_held, query)
            answer, replica = (
                await self._schedule_read(partial(self._run, self._export(query), conflicts)),
                self._replica(),
            )
            if replica is None or not isinstance(answer, PullAnswer):
                return answer
            if query.destination in self._asked_at:
                self._asked_at[query.destination] = self._clock.seconds()
            if answer.state == "gone":
                return replace(answer, identity=replica.members.identity)
            if answer.state == "sorting":
                await deferLater(self._clock, 0)
            elif answer.state == "handing" and not frozen:
                frozen, destination = True, query.holder or self._machine.destination_of(query.shard, query.num)
                is_meant = destination is not None and query.destination in (NO_GROUP, destination.gid)
                if not (is_meant and await self._is_committed(query, destination, query.holder is None)):
                    return PullAnswer("wait")
                freeze = Freeze(query.shard, query.num, destination=destination)
                if (refusal := await self._submit(GROUP_COMMANDS.encode(freeze), lambda _: None)) is not None:
                    return refusal
            else:
                return answer

    async def _is_committed(self, copy: PullRows | Drop, destination: ShardOwner | None, is_unconfirmed: bool) -> bool:
        replica = self._replica()
        if replica is None or destination is None or self._commit is None:
            return False
        return await self._commit(
            CommitMove(copy.shard, copy.num, destination, is_unconfirmed), replica.members.identity
        )

    def _export(self, query: PullRows) -> Work[Any]:
        yield self._settings.machine.slice_work // 2  # several groups may each pull several shards at a time
        replica = self._replica()
        if replica is None:
            return Busy(self._node, NOT_READY_SECONDS)
        if not replica.is_leader and not self._machine.is_frozen(query.shard, query.num):
            return NotLeading(self._node, replica.soft_state.leader)
        if query.bytes_max and query.level < BATCH_LEVEL and self._may_have_batch_rows(query):
            text = f"group {query.destination} is below feature level {BATCH_LEVEL}: upgrade its servers"
            return ErrorAnswer(self._node, "BadRequest", text)
        return (yield from replica.query_in_slices(query))

    def _may_have_batch_rows(self, query: PullRows) -> bool:
        """Return whether a shard has rows of batches, or can still get some. Older servers cannot read them."""
        machine = self._machine
        can_change = machine.level >= BATCH_LEVEL and not machine.is_frozen(query.shard, query.num)
        return machine.has_batch_rows(query.shard, query.num) or (
            can_change and machine.destination_of(query.shard, query.num) is not None
        )

    def drop(self, body: bytes) -> Deferred[Any]:
        """Handle SHARD_DROP."""
        command = DROPS.decode(body)
        wrong = self._wrong_server(command.gid or self._gid) or self._wrong_cluster(command.cluster)
        return wrong or self._refer_to_leader() or ensureDeferred(self._drop(command, body))

    async def _drop(self, command: Drop, body: bytes) -> Any:
        """Delete an outgoing shard, unless its destination was abandoned, in which case this is the only copy."""
        destination = self._machine.destination_of(command.shard, command.num)
        is_frozen = self._machine.is_frozen(command.shard, command.num)
        if is_frozen and not await self._is_committed(command, destination, is_unconfirmed=False):
            return Done(False)
        return await self._submit(body, unchanged)
