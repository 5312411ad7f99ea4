"""The destination's part of a move: copy a shard in chunks, and then have the source delete it."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.constants import COPY_CHUNK_BYTES
from twisted_kv.common.scheduling.callers import BEGUN_WORK
from twisted_kv.errors import KVError
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.handlers.backup_pauses import BackupPauses
from twisted_kv.replica.handlers.move_commits import commit_move
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.tasks.freeze_barrier import FreezeBarrier
from twisted_kv.replica.tasks.lost_sources import LostGroups
from twisted_kv.replica.tasks.memory_watch import MemoryWatch
from twisted_kv.replica.tasks.old_owners import ASK_SECONDS, FetchConfiguration, OldOwners
from twisted_kv.replica.tasks.reconciler import NotReady, task_key
from twisted_kv.replica.tasks.recovered_shards import NO_ROWS, RecoveredShards
from twisted_kv.replica.tasks.stale_copies import StaleCopies
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    Done,
    Read,
)
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, Pull
from twisted_kv.state_machine.move_commands import PULLS, Drop, Dropped, Install, PullAnswer, PullRows, Rescue
from twisted_kv.state_machine.rows import BEGINNING, Cursor
from twisted_kv.transport.protocol import SHARD_DROP, SHARD_PULL

_log: Final = Logger(__name__)
WAITING_SECONDS: Final = 3.0
"""How often a waiting shard's old owner gets a request while other groups' shards are being copied.

After ``new_owner_seconds`` without one, it might freeze the shard.
"""
NO_ROOM_SECONDS: Final = 0.4
"""The delay before requesting a shard again that did not fit in memory."""


class ShardPulls:
    """Executes Pull and AskDrop tasks.

    Args:
        ask: sends a request to the leader among the given endpoints.
        pauses: the backup pauses, during which no shard is copied.
        find_blocking: returns the copies that block the next configuration.

    Attributes:
        barrier: decides when to request a freeze.
        recovered: handles the moves that lost servers were part of.
    """

    def __init__(
        self,
        parts: MemberParts,
        replica: Replica,
        machine: GroupMachine,
        ask: LeaderCall,
        pauses: BackupPauses,
        memory_watch: MemoryWatch,
        configuration: FetchConfiguration,
        find_blocking: Callable[[], Awaitable[list[tuple[int, int]]]],
    ) -> None:
        gid, clock = parts.gid, parts.clock
        assert parts.ask_controllers is not None
        self._gid = gid
        self._clock = clock
        self._stats = parts.stats
        self._has_limit = parts.memory.is_limited
        self._replica = replica
        self._machine = machine
        self._ask = ask
        self._pauses = pauses
        self._memory_watch = memory_watch
        self._configuration = configuration
        self._find_blocking = find_blocking
        self.barrier = FreezeBarrier(machine, clock)
        self._old_owners = OldOwners(ask, clock, configuration)
        self._stale_copies = StaleCopies(machine, configuration)
        self._lost_groups = lost = LostGroups(configuration, clock)
        commit = partial(commit_move, gid, machine, parts.ask_controllers)
        self.recovered = RecoveredShards(gid, replica, machine, ask, clock, configuration, commit, lost)
        # When the first chunk after the freeze was requested, by (shard, configuration number).
        self._frozen_at: dict[tuple[int, int], float] = {}
        # The (gid, joined) of the old owner of each shard being copied, and of the owners that were waiting at the last
        # check.
        self._copying: list[tuple[int, int]] = []
        self._waiting: set[tuple[int, int]] = set()
        self._next_check = 0.0
        self._announcements: Deferred[Any] = succeed(None)

    async def pull(self, task: Pull) -> None:
        """Copy a shard by fetching its chunks and logging them. The next chunk is requested while one is being logged.

        The task ends when the freeze must be requested, when the state machine did not expect a chunk, or when a backup
        starts.
        """
        if self._pauses.is_paused():
            self.barrier.on_progress()
            raise NotReady
        if self.barrier.holds(task):
            raise NotReady
        with self._pauses.copying():
            try:
                if not self._lost_groups.is_known_lost(task.source):
                    await self._pull(task)
                    return
            except KVError, NotReady:  # new servers may answer at the addresses of the lost ones
                if not await self.is_abandoned(task.source):
                    raise
            await self._replace_lost_source(task)

    async def is_abandoned(self, owner: ShardOwner) -> bool:
        """Return whether an administrator has abandoned a group."""
        return await self._lost_groups.check(owner)

    async def _replace_lost_source(self, task: Pull) -> None:
        """Switch a move whose source was abandoned to an earlier holder's frozen copy, or start the shard empty."""
        source = await self._lost_groups.find_source(task.shard, task.source)
        newest = await self._require_not_cancelled(task)  # a canceled move would get an empty shard
        for present in self._pulls_like(task):
            if source is None:
                await self._start_empty(present)
            else:
                known = await self._configuration(source.num, source.gid)
                endpoints = newest.endpoints_of(source) or known.configuration.endpoints_of(source)
                await self._log_chunk(present, PullAnswer("ahead"), Rescue(source, endpoints))

    async def _require_not_cancelled(self, task: Pull) -> Configuration:
        """Raise NotReady if a later configuration may cancel a move. Otherwise, return the newest configuration."""
        newest = (await self._configuration(-1, self._gid)).configuration
        if newest.num > self._machine.configuration.num and (task.shard, task.num) not in await self._find_blocking():
            raise NotReady
        return newest

    async def _start_empty(self, task: Pull) -> None:
        _log.error(
            "Shard {shard} starts empty: only an abandoned group had it", event="shard_emptied", shard=task.shard
        )
        last = await self._stale_copies.rewrite(task, PullAnswer("rows", (), BEGINNING, True, True))
        await self._log_chunk(task, last, Rescue(task.source, task.endpoints))

    async def _pull(self, task: Pull) -> None:
        logged: Deferred[bool] = succeed(True)
        owner, first = (task.source.gid, task.source.joined), task.chunk
        task = msgspec.structs.replace(task, freeze=self.barrier.release(task))
        self._copying.append(owner)
        try:
            if self._has_limit:
                # The request for the first chunk could freeze the shard, so this one asks only for its size.
                self._announce_waiting()
                await self._require_room(task, await self._old_owners.ask(task, SHARD_PULL, self._no_rows(task)))
            while True:
                begun = self._clock.seconds()
                self._announce_waiting()
                answer = await self._check_chunk(task, await self._request_chunk(task))
                await self._require_room(task, answer)
                # Another leader may have logged a chunk with the same number but a different end, so this chunk would
                # leave a gap.
                if not await logged:
                    return
                if answer.state == "ahead" and task.chunk > first and self._needs_freeze(task):
                    break
                if task.is_rescue:
                    answer = await self._rescue(task, answer)
                if not task.cursor.walked:
                    self.barrier.on_progress()
                if answer.state == "rows":
                    self._frozen_at.setdefault((task.shard, task.num), begun)
                logged = ensureDeferred(self._log_chunk(task, answer))
                if answer.caught_up or (answer.state == "ahead" and self._pauses.is_paused()):
                    await logged
                    break
                task = msgspec.structs.replace(task, chunk=task.chunk + 1, cursor=answer.cursor)
            if answer.state == "ahead":
                self.barrier.on_caught_up(task)
        finally:
            logged.addErrback(lambda _: None)
            self._copying.remove(owner)
            if not self._copying:
                self._announcements.cancel()

    async def _require_room(self, task: Pull, answer: Any) -> None:
        """Raise NotReady unless a shard of the size in this answer fits in memory.

        If it does not fit, the source continues to serve it. A frozen shard is always copied completely, because no
        group serves it in the meantime.
        """
        if not isinstance(answer, PullAnswer) or answer.state != "ahead" or not self._has_limit:
            return
        if not self._memory_watch.admits((task.shard, task.num), answer.need_bytes, has_begun=task.chunk > 0):
            await deferLater(self._clock, NO_ROOM_SECONDS)
            raise NotReady

    def _announce_waiting(self) -> None:
        """Send an empty request to each old owner whose shards have been waiting to be copied since the last check.

        This runs at most every WAITING_SECONDS, and keeps those groups from treating this one as unresponsive.
        """
        if self._clock.seconds() < self._next_check:
            return
        self._next_check = self._clock.seconds() + WAITING_SECONDS
        pulls = [task for task in self._machine.tasks() if isinstance(task, Pull)]
        one_of_each = {(task.source.gid, task.source.joined): task for task in pulls}
        before, self._waiting = self._waiting, one_of_each.keys() - self._copying
        requests = [self._announce(one_of_each[owner]) for owner in sorted(self._waiting & before)]
        self._announcements = DeferredList(requests, consumeErrors=True)

    def _announce(self, task: Pull) -> Deferred[Any]:
        return self._ask(self._old_owners.endpoints(task), SHARD_PULL, self._no_rows(task), ASK_SECONDS)

    def _no_rows(self, task: Pull) -> bytes:
        return self._encode_request(task, NO_ROWS, 0, freeze=False)

    def _encode_request(self, task: Pull, cursor: Cursor, bytes_max: int, freeze: bool) -> bytes:
        machine = self._machine
        whose, holder = (task.source.gid, self._gid, machine.cluster), machine.configuration.holders[task.shard]
        request = PullRows(task.shard, task.source.num, cursor, bytes_max, freeze, *whose, level=machine.level)
        facts = {"holder": holder, "is_rescue": task.is_rescue, "is_early": self.barrier.is_closed(task)}
        return PULLS.encode(msgspec.structs.replace(request, **facts))

    def _needs_freeze(self, task: Pull) -> bool:
        """Return whether the state machine now requires the shard to be frozen, because it is changing too fast."""
        return any(each.freeze for each in self._pulls_like(task))

    def _pulls_like(self, task: Pull) -> list[Pull]:
        """Return a list with the state machine's current Pull task for the same move, or an empty list."""
        return [each for each in self._machine.tasks() if isinstance(each, Pull) and task_key(each) == task_key(task)]

    async def _log_chunk(self, task: Pull, answer: PullAnswer, rescue: Rescue | None = None) -> bool:
        """Append a chunk to the log. Return whether it was the chunk that the state machine expected next."""
        facts = (answer.runs, answer.cursor, answer.caught_up, answer.last, answer.total_bytes)
        install = GROUP_COMMANDS.encode(Install(task.shard, task.num, task.chunk, *facts, rescue))
        self._replica.throttle_write(len(install))
        reply = await self._replica.submit(install, BEGUN_WORK)
        self._count_chunk((task.shard, task.num), len(install), answer.last)
        return bool(reply == Done(True))

    async def _request_chunk(self, task: Pull) -> Any:
        request = self._encode_request(task, task.cursor, COPY_CHUNK_BYTES, task.freeze)
        return await self._old_owners.ask(task, SHARD_PULL, request)

    async def _check_chunk(self, task: Pull, answer: Any) -> PullAnswer:
        """Validate the source's answer, and return an answer that contains a chunk.

        Raises:
            NotReady: the source has no chunk yet.
            Malformed: a run is corrupt.
        """
        if isinstance(answer, PullAnswer) and answer.state != "gone":
            self.recovered.on_found(task)
        if not isinstance(answer, PullAnswer) or answer.state not in ("rows", "ahead", "gone"):
            raise NotReady
        if answer.state == "gone":
            # A new leader may not have applied its whole log. After a linearizable read, the shard may be complete
            # here.
            await self._replica.read(Read(()))
            # A canceled move may have sent the shard elsewhere, which is not an error.
            await self._require_not_cancelled(task)
            if task.is_rescue and self._pulls_like(task) and await self.recovered.is_from(task.source, answer):
                await self._start_empty(task)
                raise NotReady
            return await self.recovered.on_gone(task, answer)
        for run in answer.runs:
            run.check()
        return answer

    async def _rescue(self, task: Pull, answer: PullAnswer) -> PullAnswer:
        """Rewrite a chunk of the older copy that replaces an abandoned group's shard, so that it can be logged."""
        answer = await self._stale_copies.rewrite(task, answer)
        if answer.last:
            text = "Shard {shard}: its group was abandoned, so the older copy of group {gid} is used"
            _log.warn(text, event="shard_rescued", shard=task.shard, gid=task.source.gid)
        return answer

    def _count_chunk(self, copy: tuple[int, int], size: int, last: bool) -> None:
        """Update the statistics for a chunk; the last one makes the shard available again."""
        self._stats.shard_bytes_received += size
        if last:
            self._stats.shards_received += 1
            self._stats.move_pauses.observe(self._clock.seconds() - self._frozen_at.pop(copy, self._clock.seconds()))

    async def delete_at_source(self, task: AskDrop) -> None:
        """Ask the old owner to delete a shard that this group has taken over, and log the deletion."""
        if task.endpoints and not self._lost_groups.is_known_lost(task.source):
            whose = task.source.gid, self._gid, self._machine.cluster
            drop = GROUP_COMMANDS.encode(Drop(task.shard, task.source.num, *whose))
            try:
                answer = await self._old_owners.ask(task, SHARD_DROP, drop)
                if not (isinstance(answer, Done) and answer.value is True):
                    raise NotReady
            except KVError, NotReady:
                if not await self.is_abandoned(task.source):
                    raise
        await self._replica.submit(GROUP_COMMANDS.encode(Dropped(task.shard, task.source.num)))
