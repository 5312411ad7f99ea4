"""Handles the requests to a group: reads and writes of clients, and shards that other groups take over.

A write is checked and then appended to the log as the bytes that came. Permissions of users are checked when it is
applied (state_machine/users), so that all members decide alike.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.consensus.types import NotLeader
from twisted_kv.constants import VALUE_BYTES_CEILING
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import NOT_READY_SECONDS, AnswerFunction, Handlers, IRequestReplica, unchanged
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.load_shedding import LoadLimiter
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, ReadAbandoned
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    CLOSE_SESSIONS,
    GROUP_COMMANDS,
    OPENS,
    READS,
    SCANS,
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
from twisted_kv.state_machine.feature_level import SPANNING_LEVEL
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.group.range_preparation import NeededRange, ranges_of_transaction, ranges_of_writes
from twisted_kv.state_machine.keys.transaction_checks import check_request, check_spanning, check_transaction
from twisted_kv.state_machine.move_commands import (
    DROPS,
    OTHER_FORMAT,
    PULL_FORMAT,
    PULLS,
    RECEIVED_PULLS,
    Freeze,
    PullAnswer,
    PullRows,
)
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.slices import SLICE_WORK, one_slice
from twisted_kv.state_machine.transactions import OLD_SERVERS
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

_log: Final = Logger("twisted_kv.replica.old_owners.OlderGroups")
_CHUNK_WORK: Final = SLICE_WORK // 2
"""To read a chunk of a moving shard, or to sort some of its keys. Several groups ask for several shards at a time."""


class IGroupMachine(Protocol):
    """The state machine of a group (state_machine/group/shard_group), as its request handlers use it."""

    @property
    def cluster(self) -> str: ...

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
        gid: of this group; requests for others are refused.
        asked_at: gid of a group that gets shards of this one → when it last asked for one.
            The background task of the hand-over adds and removes the keys.
        follower_reads: answers pages of scans while this member follows; None: only the leader does.
    """

    def __init__(
        self,
        node: int,
        gid: int,
        replica: Callable[[], IRequestReplica | None],
        machine: IGroupMachine,
        clock: IReactorTime,
        asked_at: dict[int, float],
        counts: Stats | None = None,
        follower_reads: FollowerReads | None = None,
    ) -> None:
        super().__init__(node, replica, counts, lambda: machine.cluster)
        self._follower_reads = follower_reads
        self._gid = gid
        self._machine = machine
        self._clock = clock
        self._asked_at = asked_at
        self._limiter = LoadLimiter(clock)
        self._older_groups = OlderGroups()

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        answers: dict[str, AnswerFunction] = {
            KV_WRITE: self.write,
            KV_READ: self.read,
            KV_OPEN: self.open,
            KV_CLOSE: self.close,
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
        if refused := self.refuse_write(command):
            return refused
        if ranges := ranges_of_writes(command.operations):
            prepared = ensureDeferred(self._prepare(ranges))  # the shards may move away meanwhile
            return prepared.addCallback(lambda _: self.refuse_write(command) or self._submit(body, self._outcomes))
        return self._submit(body, self._outcomes)

    def refuse_write(self, command: Write) -> Deferred[Any] | None:
        """Return the answer to a batch of writes that must not be logged; None if it must."""
        if foreign := self._wrong_cluster(command.cluster):
            return foreign
        if not command.operations:
            return self._reject("not a batch of writes")
        if referred := self._refer_to_leader():
            return referred
        (value_bytes_max, shards), level = self._limits(), self._machine.level
        for operation in command.operations:
            refused = check_request(operation, value_bytes_max, shards, level)
            if refused is not None:
                is_level = refused.text == OLD_SERVERS
                return self._reject_level() if is_level else self._reject(refused.text, refused.error)
        turned_away = self._machine.wrong_group_outcomes(command)
        return None if turned_away is None else self._answer(self._outcomes(turned_away))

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
        return self._read(query, self._outcomes)

    def open(self, body: bytes) -> Deferred[Any]:
        """Handle KV_OPEN."""
        command = OPENS.decode(body)
        if foreign := self._wrong_cluster(command.cluster):
            return foreign
        if len(command.nonce) != 16:
            return self._reject("not a request for sessions")
        return self._submit(body, self._opened)

    def _servers_num(self) -> int:
        return self._machine.servers_num

    def _opened(self, outcomes: tuple[Outcome, ...]) -> Outcomes:
        return Outcomes(self._node, outcomes, OPENED_LEVEL)

    def close(self, body: bytes) -> Deferred[Any]:
        """Handle KV_CLOSE."""
        command = CLOSE_SESSIONS.decode(body)
        return self._wrong_cluster(command.cluster) or self._submit(body, unchanged)

    def scan(self, body: bytes) -> Deferred[Any]:
        """Handle KV_SCAN: keys and values in key order, a part at a time."""
        query = SCANS.decode(body)
        return self._wrong_cluster(query.cluster) or ensureDeferred(self._scan(query))

    async def _scan(self, query: Scan | ReadRange | ReadSteps | ReadAt) -> Any:
        if isinstance(query, ReadSteps):
            if referred := self._refer_to_leader():
                return await referred
            if query.is_spanning:
                refused = check_spanning(query.transaction, *self._limits(), only_reads=True)
            else:
                refused = check_transaction(query.key, query.transaction, *self._limits(), only_reads=True)
            if refused is not None:
                return Rejected(self._node, refused.error, refused.text)
            if ranges := ranges_of_transaction(query.transaction):
                await self._prepare(ranges)
        elif isinstance(query, ReadAt):
            await self._sort((shard_of(query.start, len(self._machine.configuration.shards)),))
        elif isinstance(query, Scan):
            await self._sort((query.shard,))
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
        wrong = self._wrong_server(self._gid, query.gid or self._gid) or self._wrong_cluster(query.cluster)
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
                frozen = True
                freeze = Freeze(query.shard, query.num, query.level < SPANNING_LEVEL <= self._machine.level)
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
        wrong = self._wrong_server(self._gid, command.gid or self._gid) or self._wrong_cluster(command.cluster)
        return wrong or self._submit(body, unchanged)


class OlderGroups:
    """Logs once for each group that no shards move to or from it, because it has another format."""

    def __init__(self) -> None:
        self._logged: set[int] = set()

    def report(self, gid: int) -> str:
        """Return the reason for a refusal."""
        reason = OTHER_FORMAT.format(gid)
        if gid not in self._logged:
            self._logged.add(gid)
            _log.warn("Shards wait: {reason}", event="older_group", gid=gid, reason=reason)
        return reason
