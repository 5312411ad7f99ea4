"""Handles the requests to a group: reads and writes of clients, and shards that other groups take over.

A write is checked and then appended to the log as the bytes that came. Permissions of users are checked when it is
applied (state_machine/users), so that all members decide alike.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.consensus.types import NotLeader
from twisted_kv.constants import KIB, VALUE_BYTES_CEILING
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import (
    NOT_READY_SECONDS,
    AnswerFunction,
    HandlerContext,
    Handlers,
    unchanged,
)
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.load_shedding import LoadLimiter
from twisted_kv.replica.handlers.lock_queue import QueuedCall
from twisted_kv.replica.handlers.older_groups import OlderGroups
from twisted_kv.replica.handlers.turns import Turns
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, ReadAbandoned
from twisted_kv.replica.log.work_queue import in_turns
from twisted_kv.state_machine.commands import (
    CLOSE_SESSIONS,
    GROUP_COMMANDS,
    LOCKED,
    OPENS,
    READS,
    SCANS,
    Done,
    Open,
    Operation,
    Outcome,
    RangePage,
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
from twisted_kv.state_machine.feature_level import lacks_transaction_rules
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.group.range_preparation import NeededRange, range_of_jobs, ranges_of_transaction
from twisted_kv.state_machine.keys.footprints import access_of_write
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
from twisted_kv.state_machine.operations import CHANGE_JOB, check_key
from twisted_kv.state_machine.slices import SLICE_WORK, Work, finish, one_slice
from twisted_kv.state_machine.transactions import OLD_SERVERS, TRANSACT, TRANSACTION_VERBS, turn_of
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

    def prepare_some(self, ranges: set[NeededRange]) -> bool: ...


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
        capacity: Callable[[], int] = int,
    ) -> None:
        super().__init__(context)
        self._follower_reads = follower_reads
        self._turns = turns
        self._capacity = capacity
        self._machine = machine
        self._asked_at = asked_at
        self._limiter = LoadLimiter(self._clock)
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
        limiters = {KV_WRITE: self._limiter, KV_READ: self._limiter}
        handlers = {verb: self._handler(verb, answering, limiters.get(verb)) for verb, answering in answers.items()}
        return handlers | {SHARD_PULL: self._measured(handlers[SHARD_PULL])}

    def _measured(self, pull: Handler) -> Handler:
        def weigh(answer: bytes) -> bytes:
            self._stats.shard_bytes_sent += len(answer)
            return answer

        return lambda body: pull(body).addCallback(weigh)

    def controllers(self, body: bytes) -> Deferred[Any]:
        """Handle KV_CONTROLLERS: any member answers, since the client may not know the leader either."""
        WHO_REQUEST.decode(body)
        return self._answer(PresentControllers(self._node, self._machine.controllers.endpoints))

    def write(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WRITE: the body becomes the log command."""
        command = decode_write(body)
        return self.check_write(command, body, self.submit_write)

    def check_write(
        self, command: Write, body: bytes, proceed: Callable[[Write, bytes], Deferred[Any]]
    ) -> Deferred[Any]:
        """Refuse a batch of writes that must not be logged. Otherwise order the keys of its ranges, and proceed."""
        if foreign := self._wrong_cluster(command.cluster):
            return foreign
        if not command.operations:
            return self._reject("not a batch of writes")
        if referred := self._refer_to_leader():
            return referred
        (value_bytes_max, shards), level = self._limits(), self._machine.level
        composite: list[Operation] = []
        for operation in command.operations:
            refused = check_request(operation, value_bytes_max, shards, level)
            if refused is not None:
                return self.refuse(refused)
            if operation.verb != "p" and (operation.verb in TRANSACTION_VERBS or operation.verb == CHANGE_JOB):
                composite.append(operation)
        if not composite:
            return proceed(command, body)
        checking, then = self._check_composite(composite), partial(proceed, command, body)
        if len(body) <= CHECKED_AT_ONCE_BYTES:
            return self._after_check(finish(checking), then)
        return ensureDeferred(in_turns(checking, self._clock)).addCallback(self._after_check, then)

    def _check_composite(self, operations: Sequence[Operation]) -> Work[Refused | set[NeededRange]]:
        """Check the steps of transactions. Return the ranges that they and the changes of jobs need."""
        (value_bytes_max, shards), level = self._limits(), self._machine.level
        ranges: set[NeededRange] = set()
        for operation in operations:
            if operation.verb == CHANGE_JOB:
                ranges.add(range_of_jobs(operation.key))
                continue
            key = operation.key if operation.verb == TRANSACT else None
            checked = yield from check_steps(key, operation.value, value_bytes_max, shards, level=level)
            if isinstance(checked, Refused):
                return checked
            ranges |= ranges_of_transaction(checked)
        return ranges

    def _after_check(self, found: Refused | set[NeededRange], then: Callable[[], Deferred[Any]]) -> Deferred[Any]:
        if isinstance(found, Refused):
            return self.refuse(found)
        if not found:
            return then()
        return ensureDeferred(self._prepare(found)).addCallback(lambda _: self._refer_to_leader() or then())

    def refuse(self, refused: Refused) -> Deferred[Any]:
        """Answer a request that has failed its check."""
        return self._reject_level() if refused.text == OLD_SERVERS else self._reject(refused.text, refused.error)

    def submit_write(self, command: Write, body: bytes, calls: Sequence[QueuedCall] = ()) -> Deferred[Any]:
        """Log a checked batch, unless its shards have left meanwhile. ``calls``: its operations in the queue."""
        turned_away = self._machine.wrong_group_outcomes(command)
        if turned_away is not None:
            return self._answer(self._outcomes(turned_away))
        turns = self._turns
        if turns is None or not turns.reserved:
            return self._submit(body, self._outcomes)
        calls = calls or [turns.mark(call_of_write(operation)) for operation in command.operations]
        passing = [place for place, call in enumerate(calls) if not call.is_behind_turn]
        answer = partial(self._outcomes_beside_turns, turns, calls, passing)
        if not passing:
            return self._answer(answer(()))
        if len(passing) < len(calls):
            operations = tuple([command.operations[place] for place in passing])
            body = GROUP_COMMANDS.encode(Write(operations, command.caller, command.cluster))
        return self._submit(body, answer)

    def _outcomes_beside_turns(
        self, turns: Turns, calls: Sequence[QueuedCall], passing: Sequence[int], executed: Sequence[Outcome]
    ) -> Outcomes:
        """Answer LOCKED for the operations that were left out, and end the turns of the commits."""
        outcomes: list[Outcome] = [LOCKED] * len(calls)
        for place, outcome in zip(passing, executed, strict=True):
            outcomes[place] = outcome
            if isinstance(outcome, Done | Refused):
                turns.end(calls[place].turn)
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
        return self._read(query, self._outcomes) if outcomes is None else self._answer(self._outcomes(outcomes))

    def open(self, command: Open) -> Deferred[Any]:
        """Handle KV_OPEN."""
        if len(command.nonce) != 16:
            return self._reject("not a request for sessions")
        return self._submit(GROUP_COMMANDS.encode(command), self._opened)

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    def _opened(self, outcomes: tuple[Outcome, ...]) -> Outcomes:
        return Outcomes(self._node, outcomes, OPENED_LEVEL)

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
            if ranges := ranges_of_transaction(checked):
                await self._prepare(ranges)
        elif isinstance(query, ReadAt):
            await self._sort((shard_of(query.start, len(self._machine.configuration.shards)),))
        elif isinstance(query, Scan):
            await self._sort((query.shard,))
        elif query.what == "usage":
            return await self._read(query, self._with_capacity)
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
        return await self._read(query, unchanged)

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

    async def _prepare(self, ranges: set[NeededRange]) -> None:
        """Order the keys of the ranges that a request reads, as long as this member leads."""
        await self._between_entries(lambda: self._machine.prepare_some(ranges), self._is_leader)

    async def _between_entries(self, do_slice: Callable[[], bool], is_wanted: Callable[[], bool]) -> None:
        """Do slices of work until one returns True. Each is a job of its own, so entries are applied in between."""
        replica = self._replica()
        with suppress(ReadAbandoned):
            while replica is not None and is_wanted() and not await replica.run(one_slice(do_slice)):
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
            replica = self._replica()
            if replica is None or not await replica.between_jobs(
                _CHUNK_WORK
            ):  # a frozen shard may be loaded only in part
                return Busy(self._node, NOT_READY_SECONDS)
            if not replica.is_leader and not self._machine.is_frozen(query.shard, query.num):
                return NotLeading(self._node, replica.standing.leader)
            answer: PullAnswer | Refused = replica.query(query)
            if isinstance(answer, Refused):
                return answer
            if query.taker in self._asked_at:
                self._asked_at[query.taker] = self._clock.seconds()
            if answer.state == "gone":
                return msgspec.structs.replace(answer, identity=replica.members.identity)
            if answer.state == "sorting":
                await deferLater(self._clock, 0)
            elif answer.state == "handing" and not frozen:
                frozen, level = True, self._machine.level
                freeze = Freeze(query.shard, query.num, level > 0 and lacks_transaction_rules(query.level, level))
                try:
                    await replica.submit(GROUP_COMMANDS.encode(freeze))
                except (NotLeader, Overloaded) as error:
                    return self._refusal(error, replica)
                except (LeadershipLost, Overwritten):
                    return NotLeading(self._node, replica.standing.leader)
            else:
                return answer

    def drop(self, body: bytes) -> Deferred[Any]:
        """Handle SHARD_DROP."""
        command = DROPS.decode(body)
        wrong = self._wrong_server(command.gid or self._gid) or self._wrong_cluster(command.cluster)
        return wrong or self._submit(body, unchanged)


def call_of_write(operation: Operation) -> QueuedCall:
    """Return the call of a valid operation, without its shards."""
    turn = turn_of(operation.value) if operation.verb in TRANSACTION_VERBS else 0
    return QueuedCall(access_of_write(operation), turn=turn)
