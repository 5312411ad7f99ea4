"""Handles the requests to a group: reads and writes of clients, and shards that other groups take over.

A write is checked and then appended to the log as the bytes that came. Permissions of users are checked when it is
applied (state_machine/users), so that all members decide alike.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, takewhile
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.constants import KIB, VALUE_BYTES_CEILING
from twisted_kv.errors import Reason, reason_in
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import (
    NOT_READY_SECONDS,
    AnswerFunction,
    HandlerContext,
    Handlers,
    unchanged,
)
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.lock_queue import QueuedCall
from twisted_kv.replica.handlers.older_groups import OlderGroups
from twisted_kv.replica.handlers.turns import Turns
from twisted_kv.replica.log.fair_queue import FairQueue
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import in_turns, never
from twisted_kv.scheduling.callers import CALLER, Caller
from twisted_kv.state_machine.bulk_writes import check_bulk_write
from twisted_kv.state_machine.commands import (
    CLOSE_SESSIONS,
    GROUP_COMMANDS,
    LOCKED,
    OPENS,
    READS,
    SCANS,
    Begin,
    Done,
    KeepHistory,
    Open,
    Operation,
    Outcome,
    RangePage,
    Read,
    ReadAt,
    ReadRange,
    ReadSteps,
    Refused,
    Scan,
    Write,
    WrongGroup,
    decode_write,
)
from twisted_kv.state_machine.configuration import Configuration, shard_of
from twisted_kv.state_machine.feature_level import PIECES_LEVEL, lacks_transaction_rules
from twisted_kv.state_machine.group.extents import Extent, extent_of, extent_of_jobs, is_long, may_be_long
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.group.used_shards import keys_of, used_shards
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import access_of_write
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.keys.transaction_checks import check_request, check_steps
from twisted_kv.state_machine.move_commands import (
    DROPS,
    PULL_FORMAT,
    PULLS,
    RECEIVED_PULLS,
    Freeze,
    PullAnswer,
    PullRows,
)
from twisted_kv.state_machine.operations import CHANGE_JOB, WRITE_BULK, check_key
from twisted_kv.state_machine.slices import KEY_WORK, SLICE_WORK, Work, finish, one_slice
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACT_SPANNING, TRANSACTION_VERBS, turn_of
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
    NotLeading,
    Outcomes,
    PresentControllers,
    Rejected,
)

_CHUNK_WORK: Final = SLICE_WORK // 2
"""To read a chunk of a moving shard, or to sort some of its keys. Several groups ask for several shards at a time."""
CHECKED_AT_ONCE_BYTES: Final = 32 * KIB
"""The transactions of a longer request are checked in slices, and its keys are read in a job of the replica."""
_COMPOSITE_VERBS: Final = TRANSACTION_VERBS | {CHANGE_JOB, CHANGE_LEASE, WRITE_BULK}
NOTHING: Final = GROUP_COMMANDS.encode(KeepHistory(()))
"""A command without an effect. A long read holds its shards from this place in the log on."""


class CheckedWrite(NamedTuple):
    """A valid batch of writes.

    Attributes:
        body: the encoded command.
        extents: place of an operation → its extent, unless it changes just one key.
    """

    command: Write
    body: bytes
    extents: dict[int, Extent]
    caller: Caller | None


class IGroupMachine(Protocol):
    """The state machine of a group (state_machine/group/shard_group), as its request handlers use it."""

    @property
    def configuration(self) -> Configuration: ...

    @property
    def controllers(self) -> Controllers: ...

    @property
    def level(self) -> int: ...

    @property
    def servers_num(self) -> int: ...

    def wrong_group_outcomes(self, command: Write) -> tuple[WrongGroup, ...] | None: ...

    def is_frozen(self, shard: int, num: int) -> bool: ...

    def sort_some(self, shards: Iterable[int]) -> bool: ...

    def prepare_some(self, extents: Iterable[Extent]) -> bool: ...

    @property
    def held(self) -> frozenset[int]: ...

    def uses_held(self, value: Any) -> bool: ...

    def count_leased(self, key: str, lease: int) -> int: ...


class GroupHandlers(Handlers):
    """Request handlers of one member of a group.

    Args:
        asked_at: gid of a group that gets shards of this one → when it last asked for one.
            The background task of the hand-over adds and removes the keys.
        follower_reads: answers pages of scans while this member follows; None: only the leader does.
        turns: delay the writes of others; None: there are none.
        capacity: returns the size of the data that the group can hold; 0: any.
    """

    def __init__(
        self,
        context: HandlerContext,
        machine: IGroupMachine,
        asked_at: dict[int, float],
        follower_reads: FollowerReads | None = None,
        turns: Turns | None = None,
        capacity: Callable[[], int] = lambda: 0,
    ) -> None:
        super().__init__(context)
        self._follower_reads = follower_reads
        self._turns = turns
        self._capacity = capacity
        self._machine = machine
        self._asked_at = asked_at
        self._reads = FairQueue(self._clock)
        self._older_groups = OlderGroups()

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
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
        """Handle a read, and note its size. That is known only afterwards, so the caller's next read pays for it."""
        return read(body).addCallback(self._note_size, verb, CALLER.get(), len(body))

    def _note_size(self, answer: bytes, verb: str, caller: Caller | None, request_bytes: int) -> bytes:
        if caller is not None:
            caller.read_bytes = request_bytes + len(answer)
        if verb == SHARD_PULL:
            self._stats.shard_bytes_sent += len(answer)
        return answer

    def _in_turn(self, read: Callable[[], Deferred[Any]]) -> Deferred[Any]:
        """Execute a read when it is its caller's turn."""
        caller = CALLER.get()
        if caller is None:
            return read()
        return self._reads.run(caller.reads, caller.read_bytes, read).addErrback(self._on_overloaded)

    def controllers(self, body: bytes) -> Deferred[Any]:
        """Handle KV_CONTROLLERS: any member answers, since the client may not know the leader either."""
        WHO_REQUEST.decode(body)
        return self._answer(PresentControllers(self._node, self._machine.controllers.endpoints))

    def write(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WRITE: the body becomes the log command."""
        command = decode_write(body)
        return self.check_write(command, body, self.submit_write)

    def check_write(
        self, command: Write, body: bytes, proceed: Callable[[CheckedWrite], Deferred[Any]]
    ) -> Deferred[Any]:
        """Refuse a batch of writes that must not be logged; otherwise proceed."""
        if foreign := self._wrong_cluster(command.cluster):
            return foreign
        if not command.operations:
            return self._reject("not a batch of writes")
        if referred := self._refer_to_leader():
            return referred
        (value_bytes_max, shards), level = self._limits(), self._machine.level
        is_composite = False
        for operation in command.operations:
            refused = check_request(operation, value_bytes_max, shards, level)
            if refused is not None:
                return self.refuse(refused)
            if operation.verb != "p" and operation.verb in _COMPOSITE_VERBS:
                is_composite = True
        write = CheckedWrite(command, body, {}, CALLER.get())
        if not is_composite:
            return proceed(write)

        def after_check(refused: Refused | None) -> Deferred[Any]:
            return proceed(write) if refused is None else self.refuse(refused)

        if len(body) <= CHECKED_AT_ONCE_BYTES:
            return after_check(finish(self._check_composite(write)))
        return ensureDeferred(in_turns(self._check_composite(write), self._clock)).addCallback(after_check)

    def _check_composite(self, write: CheckedWrite) -> Work[Refused | None]:
        """Check the steps of transactions, and fill in the extents."""
        (value_bytes_max, shards), level = self._limits(), self._machine.level
        for place, operation in enumerate(write.command.operations):
            if operation.verb == CHANGE_JOB:
                write.extents[place] = extent_of_jobs(operation.key)
            elif operation.verb == CHANGE_LEASE:
                if (change := LEASE_CHANGES.decode(operation.value)).action == "revoke":
                    write.extents[place] = Extent(self._machine.count_leased(operation.key, change.lease), [])
            elif operation.verb == WRITE_BULK:
                bulk = check_bulk_write(operation, value_bytes_max, shards)
                if isinstance(bulk, Refused):
                    return bulk
                write.extents[place] = Extent(len(bulk.values), [])
                yield len(bulk.values) * KEY_WORK + len(operation.value or "")
            elif operation.verb in TRANSACTION_VERBS:
                key = operation.key if operation.verb == TRANSACT else None
                checked = yield from check_steps(key, operation.value, value_bytes_max, shards, level=level)
                if isinstance(checked, Refused):
                    return checked
                write.extents[place] = extent_of(checked, key)
        return None

    def refuse(self, refused: Refused) -> Deferred[Any]:
        """Answer a request that has failed its check."""
        if reason_in(refused.text) is Reason.OLD_SERVERS:
            return self._reject_level()
        return self._reject(refused.text, refused.error)

    def submit_write(self, write: CheckedWrite, calls: Sequence[QueuedCall] = ()) -> Deferred[Any]:
        """Order the keys of the ranges of a batch, and log it. ``calls``: its operations in the queue for locks."""
        if write.extents and any(extent.ranges for extent in write.extents.values()):
            prepared = ensureDeferred(self.prepare(write.extents.values()))
            return prepared.addCallback(lambda _: self._refer_to_leader() or self._log_write(write, calls))
        return self._log_write(write, calls)

    def _log_write(self, write: CheckedWrite, calls: Sequence[QueuedCall]) -> Deferred[Any]:
        """Log the operations that can be executed now. The others get LOCKED, and come again in a held request."""
        command, body, extents, caller = write
        turned_away = self._machine.wrong_group_outcomes(command)
        if turned_away is not None:
            return self._answer(self._outcomes(turned_away))
        turns = self._turns
        if turns is not None and turns.reserved:
            calls = calls or [turns.mark(call_of_write(operation)) for operation in command.operations]
        elif not self._machine.held and not (extents and may_be_long(extents.values())):
            return self._submit(body, self._outcomes, None, caller)
        passing, long_place = self._find_passing(write, calls)
        if not passing and long_place is not None:
            return self._log_long(write, long_place, partial(self._merge_outcomes, write, calls, [long_place]))
        answer = partial(self._merge_outcomes, write, calls, passing)
        if not passing:
            return self._answer(answer(()))
        if len(passing) < len(command.operations):
            operations = tuple([command.operations[place] for place in passing])
            command = Write(operations, command.caller, command.cluster)
            if (turned_away := self._machine.wrong_group_outcomes(command)) is not None:
                return self._answer(answer(turned_away))
            body = GROUP_COMMANDS.encode(command)
        return self._submit(body, answer, None, caller)

    def _find_passing(self, write: CheckedWrite, calls: Sequence[QueuedCall]) -> tuple[list[int], int | None]:
        """Return the places of the operations that need not wait and are short together, and that of a long one."""
        held, shards = self._machine.held, len(self._machine.configuration.shards)
        passing: list[int] = []
        long_place, total = None, 0
        for place, operation in enumerate(write.command.operations):
            keys = write.extents[place].keys if place in write.extents else 0
            if calls and calls[place].is_behind_turn:
                continue
            if held and not held.isdisjoint(
                shards_of([operation.key] if is_long(keys) else keys_of(operation), shards)
            ):
                continue
            if not is_long(total + keys):
                passing.append(place)
                total += keys
            elif is_long(keys) and long_place is None:
                long_place = place
        return passing, long_place

    def _log_long(self, write: CheckedWrite, place: int, answer: Callable[[Any], Any]) -> Deferred[Any]:
        """Log a long operation, and hold its shard. If it has several, it is only begun (long_parts)."""
        operation, caller, cluster = write.command.operations[place], write.command.caller, write.command.cluster
        command, hold = Write((operation,), caller, cluster), None
        if (turned_away := self._machine.wrong_group_outcomes(command)) is not None:
            return self._answer(answer(turned_away))
        if operation.verb != TRANSACT_SPANNING:
            hold = Hold(frozenset(used_shards(command, len(self._machine.configuration.shards))))
        elif self._machine.level >= PIECES_LEVEL:
            command = Begin((operation,), caller, cluster)
        return self._submit(GROUP_COMMANDS.encode(command), answer, hold, write.caller)

    def _merge_outcomes(
        self, write: CheckedWrite, calls: Sequence[QueuedCall], passing: Sequence[int], executed: Sequence[Outcome]
    ) -> Outcomes:
        """Answer LOCKED for the operations that were left out, and end the turns of the commits."""
        outcomes: list[Outcome] = [LOCKED] * len(write.command.operations)
        for place, outcome in zip(passing, executed, strict=True):
            outcomes[place] = outcome
            if calls and self._turns is not None and isinstance(outcome, Done | Refused):
                self._turns.end(calls[place].turn)
        return self._outcomes(tuple(outcomes))

    def _limits(self) -> tuple[int, int]:
        """Return the limit of a value, and the number of shards; 0: the group has no configuration yet."""
        configuration = self._machine.configuration
        if not configuration.num:
            return VALUE_BYTES_CEILING, 0
        return configuration.value_bytes_max, len(configuration.shards)

    def read(self, body: bytes) -> Deferred[Any]:
        """Handle KV_READ."""
        query = READS.decode(body)
        if foreign := self._wrong_cluster(query.cluster):
            return foreign
        for key in query.keys:
            refused = check_key(key)
            if refused is not None:
                return self._reject(refused.text, refused.error)
        replica = self._replica()
        outcomes = replica.read_at_once(query) if replica is not None and len(body) <= CHECKED_AT_ONCE_BYTES else None
        if outcomes is not None:
            return self._answer(self._outcomes(outcomes))
        return self._in_turn(partial(self._read_keys, query))

    def _read_keys(self, query: Read) -> Deferred[Any]:
        """Read keys. Those in held shards get LOCKED, so that they do not delay the others."""
        held = self._machine.held
        if not held:
            return self._read(query, self._outcomes)
        is_free = [shard not in held for shard in shards_of(query.keys, len(self._machine.configuration.shards))]
        free = replace(query, keys=tuple(compress(query.keys, is_free)))
        return self._read(free, lambda found: self._outcomes(_with_locked(found, is_free)))

    def open(self, command: Open) -> Deferred[Any]:
        """Handle KV_OPEN."""
        if len(command.nonce) != 16:
            return self._reject("not a request for sessions")
        is_free = [shard not in self._machine.held for shard in command.shards]
        free = GROUP_COMMANDS.encode(replace(command, shards=tuple(compress(command.shards, is_free))))
        return self._submit(free, lambda opened: Outcomes(self._node, _with_locked(opened, is_free), OPENED_LEVEL))

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    def scan(self, body: bytes) -> Deferred[Any]:
        """Handle KV_SCAN: keys and values in key order, a part at a time."""
        query = SCANS.decode(body)
        return self._wrong_cluster(query.cluster) or ensureDeferred(self._scan(query))

    async def _scan(self, query: Scan | ReadRange | ReadSteps | ReadAt) -> Any:
        if isinstance(query, ReadSteps):
            if referred := self._refer_to_leader():
                return await referred
            (value_bytes_max, shards), key = self._limits(), None if query.is_spanning else query.key
            checking = check_steps(key, query.transaction, value_bytes_max, shards, only_reads=True)
            checked = await in_turns(checking, self._clock)
            if isinstance(checked, Refused):
                return Rejected(self._node, checked.error, checked.text)
            extent = extent_of(checked, key)
            await self.prepare([extent])
            if extent.is_long and shards and not self._machine.uses_held(query):
                return await self._read_long(query)
        elif isinstance(query, ReadAt):
            await self._sort((shard_of(query.start, len(self._machine.configuration.shards)),))
        elif isinstance(query, Scan):
            await self._sort((query.shard,))
        elif query.what == "usage":
            return await self._read_page(query, self._with_capacity)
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

    def _read_page(self, query: Scan | ReadRange | ReadSteps | ReadAt, answer: Callable[[Any], Any]) -> Deferred[Any]:
        if not self._machine.uses_held(query):
            return self._in_turn(partial(self._read, query, answer))
        if isinstance(query, ReadRange):
            return self._answer(RangePage((), (), 0, None, query.shards, () if query.others else None, is_locked=True))
        return self._answer(LOCKED)

    def _read_long(self, query: ReadSteps) -> Deferred[Any]:
        replica = self._replica()
        if replica is None:
            return self._answer(Busy(self._node, NOT_READY_SECONDS))
        shards = frozenset(used_shards(query, len(self._machine.configuration.shards)))
        return self._submit(NOTHING, unchanged, Hold(shards, lambda _: replica.query_in_slices(query)))

    def _with_capacity(self, page: RangePage) -> RangePage:
        for usage in page.values:
            usage.capacity_bytes = self._capacity()
        return page

    def _can_follow(self) -> bool:
        """Return whether this member can answer as a follower now."""
        reads = self._follower_reads
        return reads is not None and reads.can_read()

    async def _sort(self, shards: Iterable[int], may_read: Callable[[], bool] | None = None) -> None:
        """Sort the keys of these shards, as long as this member may read them; None: as the leader."""
        await self._between_entries(lambda: self._machine.sort_some(shards), may_read or self._is_leader)

    async def prepare(self, extents: Collection[Extent]) -> None:
        """Order and count the keys of the ranges that a request uses, as long as this member leads."""
        if any(extent.ranges for extent in extents):
            await self._between_entries(lambda: self._machine.prepare_some(extents), self._is_leader)

    async def _between_entries(self, do_slice: Callable[[], bool], is_wanted: Callable[[], bool]) -> None:
        """Do slices of work until one returns True. Each is a job of its own, so entries are applied in between."""
        replica = self._replica()
        with suppress(ReadAbandoned):
            while replica is not None and is_wanted() and not await replica.run(one_slice(do_slice), never):
                await deferLater(self._clock, 0)

    def pull(self, body: bytes) -> Deferred[Any]:
        """Handle SHARD_PULL. A frozen shard never changes, so any replica may send it; one in use only the leader."""
        query = PULLS.decode(body)
        wrong = self._wrong_server(query.gid or self._gid) or self._wrong_cluster(query.cluster)
        if not wrong and RECEIVED_PULLS.decode(body).format < PULL_FORMAT:
            return self._reject(self._older_groups.report(query.taker))
        return wrong or ensureDeferred(self._pull(query))

    async def _pull(self, query: PullRows) -> Any:
        frozen = False
        while True:
            conflicts = partial(self._machine.uses_held, query)
            answer, replica = await self._in_turn(partial(self._run, self._export(query), conflicts)), self._replica()
            if replica is None or not isinstance(answer, PullAnswer):
                return answer
            if query.taker in self._asked_at:
                self._asked_at[query.taker] = self._clock.seconds()
            if answer.state == "gone":
                return replace(answer, identity=replica.members.identity)
            if answer.state == "sorting":
                await deferLater(self._clock, 0)
            elif answer.state == "handing" and not frozen:
                frozen, level = True, self._machine.level
                freeze = Freeze(query.shard, query.num, level > 0 and lacks_transaction_rules(query.level, level))
                if (refusal := await self._submit(GROUP_COMMANDS.encode(freeze), lambda _: None)) is not None:
                    return refusal
            else:
                return answer

    def _export(self, query: PullRows) -> Work[Any]:
        yield _CHUNK_WORK
        replica = self._replica()
        if replica is None:
            return Busy(self._node, NOT_READY_SECONDS)
        if not replica.is_leader and not self._machine.is_frozen(query.shard, query.num):
            return NotLeading(self._node, replica.standing.leader)
        return (yield from replica.query_in_slices(query))

    def drop(self, body: bytes) -> Deferred[Any]:
        """Handle SHARD_DROP."""
        command = DROPS.decode(body)
        wrong = self._wrong_server(command.gid or self._gid) or self._wrong_cluster(command.cluster)
        return wrong or self._submit(body, unchanged)


def _with_locked(outcomes: Iterable[Outcome], is_executed: Iterable[bool]) -> tuple[Outcome, ...]:
    """Return the outcomes of a request, with LOCKED for what was left out. They end where the given ones do.

    >>> _with_locked([Done(1), Done(2)], [True, False, True, True, False]) == (Done(1), LOCKED, Done(2))
    True
    """
    left = iter(outcomes)
    merged: list[Any] = [next(left, None) if each else LOCKED for each in is_executed]
    return tuple(takewhile(lambda outcome: outcome is not None, merged))


def call_of_write(operation: Operation) -> QueuedCall:
    """Return the call of a valid operation, without its shards."""
    turn = turn_of(operation.value) if operation.verb in TRANSACTION_VERBS else 0
    return QueuedCall(access_of_write(operation), turn=turn)
