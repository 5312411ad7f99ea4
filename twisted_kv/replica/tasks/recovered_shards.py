"""Handles shard moves that a group's lost servers carried out, but that the recovered group has no record of.

The lost servers may have taken over a shard, which its old owner has then deleted. They may also have handed a shard
over, in which case no group will ask again for this group's copy to be deleted.
"""

from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.common.constants import COPY_CHUNK_BYTES
from twisted_kv.errors import KVError
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.handlers.move_commits import Commit
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.tasks.lost_sources import LostGroups
from twisted_kv.replica.tasks.old_owners import ASK_SECONDS, FetchConfiguration
from twisted_kv.replica.tasks.reconciler import NotReady
from twisted_kv.replica.tasks.stale_copies import StaleCopies
from twisted_kv.state_machine.commands import GROUP_COMMANDS, ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, ShardOwner, newest_member
from twisted_kv.state_machine.controller_commands import CommitMove
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import DropTaken, Pull, TakenCopy
from twisted_kv.state_machine.move_commands import PULLS, Drop, Freeze, PullAnswer, PullRows
from twisted_kv.state_machine.rows import Cursor
from twisted_kv.transport.protocol import SHARD_PULL

_log: Final = Logger(__name__)
LOST_SHARD_SECONDS: Final = 60.0
"""The time allowed for correcting an old owner's address, before a recovered group gives up on a shard that is gone."""
TAKEN_SECONDS: Final = 3.0
"""How often the destinations of this group's shards are asked whether they have received them."""
NO_ROWS = Cursor(walked=True, since=1 << 62)
"""A cursor past all of a shard's changes, so that the answer contains no rows."""


class RecoveredShards:
    """Handles the shard moves of a recovered group.

    Args:
        ask: sends a request to the leader among the given endpoints.
        commit: commits a move at the controllers.
    """

    def __init__(
        self,
        gid: int,
        replica: Replica,
        machine: GroupMachine,
        ask: LeaderCall,
        clock: IReactorTime,
        configuration: FetchConfiguration,
        commit: Commit,
        lost_groups: LostGroups,
    ) -> None:
        self._gid = gid
        self._replica = replica
        self._machine = machine
        self._ask = ask
        self._clock = clock
        self._configuration = configuration
        self._commit = commit
        self._lost_groups = lost_groups
        self._stale_copies = StaleCopies(machine, configuration)
        # When the old owner first reported that it no longer has a copy, by (shard, configuration number).
        self._gone_since: dict[tuple[int, int], float] = {}
        self._given_up: set[tuple[int, int]] = set()

    @property
    def gone(self) -> list[int]:
        """The shards that this group should receive, but that their old owners no longer have."""
        pulls = [task for task in self._machine.tasks() if isinstance(task, Pull)]
        return sorted({task.shard for task in pulls if (task.shard, task.num) in self._gone_since})

    def on_found(self, task: Pull) -> None:
        """Record that a shard's old owner has it, or will have it."""
        self._gone_since.pop((task.shard, task.num), None)

    async def on_gone(self, task: Pull, gone: PullAnswer) -> PullAnswer:
        """Handle a shard that its old owner has deleted because this group's lost servers had taken it over.

        Return the next chunk of this group's older copy of the shard as a substitute, or an empty last chunk if there
        is no such copy. Without completing the shard, a recovered group could never apply another configuration.

        Raises:
            NotReady: no lost server can have taken the shard over, LOST_SHARD_SECONDS have not passed yet, the answer
                is not from the old owner, or the rows of the older copy are not sorted yet.
        """
        copy, now = (task.shard, task.num), self._clock.seconds()
        if copy not in self._gone_since:
            self._gone_since[copy] = now
            _log.error(
                "Shard {shard} is gone from group {gid}", event="shard_gone", shard=task.shard, gid=task.source.gid
            )
        # While a recovered group serves nothing yet, it waits once for all of its lost shards.
        since = min(self._gone_since.values()) if self._machine.needs_claim else self._gone_since[copy]
        if not self._machine.may_be_lost(task.num) or now - since < LOST_SHARD_SECONDS:
            raise NotReady
        if copy not in self._given_up:
            destination = self._machine.configuration.holders[task.shard]
            if not (
                await self.is_from(task.source, gone) and await self._is_kept(task.shard, task.source.num, destination)
            ):
                raise NotReady
            self._given_up.add(copy)
            _log.error(
                "Shard {shard}: the lost servers had taken over the data of group {gid}; this group uses what it had "
                "before",
                event="shard_lost",
                shard=task.shard,
                gid=task.source.gid,
            )
        older = self._machine.older_copy(task.shard, task.num)
        if not older:
            return await self._stale_copies.rewrite(task, PullAnswer("rows", (), task.cursor, True, True))
        rows = PullRows(task.shard, older, task.cursor, COPY_CHUNK_BYTES, True)
        answer = self._machine.query(rows) if await self._replica.between_jobs() else None
        if not isinstance(answer, PullAnswer) or answer.state != "rows":
            raise NotReady
        return await self._stale_copies.rewrite(task, answer)

    async def _is_kept(self, shard: int, source_num: int, destination: ShardOwner | None) -> bool:
        """Commit a move at the controllers, and return False if it was canceled.

        A cancellation would be another explanation for a missing shard copy.
        """
        if destination is None:
            return True
        return await self._commit(CommitMove(shard, source_num, destination), self._replica.members.identity)

    async def delete_taken(self, task: DropTaken) -> None:
        """Delete this group's copies of the outgoing shards that their destinations confirm they have received.

        Usually the destination requests the deletion. However, lost servers may have received that request, or may have
        been responsible for sending it.
        """
        if not any(self._machine.may_be_lost(copy.destination.num) for copy in task.copies):
            await deferLater(self._clock, TAKEN_SECONDS)
        newest = (await self._configuration(-1, self._gid)).configuration
        # A later configuration may bring a shard back that turns out to be lost. Then the older copy is used.
        if newest.num <= self._machine.applied.configuration.num:
            for copy in task.copies:
                destination = await self._find_silent_destination(copy, newest)
                if destination is None or not await self._has_taken(copy.shard, destination, newest):
                    continue
                if await self._is_kept(copy.shard, copy.num, destination):
                    # The copy may be offered, but not yet frozen.
                    freeze = Freeze(copy.shard, copy.num, destination=copy.destination)
                    await self._replica.submit(GROUP_COMMANDS.encode(freeze))
                    drop = Drop(copy.shard, copy.num, self._gid, copy.destination.gid, self._machine.cluster)
                    await self._replica.submit(GROUP_COMMANDS.encode(drop))
        await deferLater(self._clock, TAKEN_SECONDS)

    async def _find_silent_destination(self, copy: TakenCopy, newest: Configuration) -> ShardOwner | None:
        """Return the group that receives this shard if it may never request the deletion, and otherwise None."""
        if await self._lost_groups.check(copy.destination):
            return await self._lost_groups.find_successor(copy.shard, copy.destination, newest.holders[copy.shard])
        return copy.destination if self._machine.may_be_lost(copy.destination.num) else None

    async def _has_taken(self, shard: int, destination: ShardOwner, newest: Configuration) -> bool:
        member = newest_member(newest, destination.gid)
        if member is None:
            return False
        request = PullRows(
            shard,
            destination.num,
            NO_ROWS,
            0,
            False,
            destination.gid,
            self._gid,
            self._machine.cluster,
            level=self._machine.level,
        )
        try:
            answer = await self._ask(member.endpoints, SHARD_PULL, PULLS.encode(request), ASK_SECONDS)
        except KVError:
            return False
        if not isinstance(answer, PullAnswer):
            return isinstance(answer, ErrorOutcome)  # the group has to hand the shard over to another group
        if answer.state == "gone":
            return await self.is_from(destination, answer)
        return answer.state != "wait" or answer.last

    async def is_from(self, owner: ShardOwner, gone: PullAnswer) -> bool:
        """Return whether a "gone" answer came from the group that had the copy, not from another group with its gid."""
        # An empty claim means that the controllers lost it, because a group claims its gid before applying that
        # configuration.
        return (await self._configuration(owner.joined, owner.gid)).claimed_by in ("", gone.identity)
