"""Finds the groups that stored a shard before or after a group that was abandoned (``twisted-kv abandon``)."""

from math import inf
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.replica.tasks.old_owners import FetchConfiguration
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.configuration import ShardOwner

ALIVE_SECONDS: Final = 1.0
"""How long ``check`` caches a negative answer, because each waiting shard calls it ten times a second."""


class LostGroups:
    """Asks the controllers which groups were abandoned."""

    def __init__(self, fetch: FetchConfiguration, clock: IReactorTime) -> None:
        self._fetch = fetch
        self._clock = clock
        self._lost: set[tuple[int, int]] = set()
        self._alive_until: dict[tuple[int, int], float] = {}

    async def is_lost(self, owner: ShardOwner) -> bool:
        """Return whether a group was abandoned."""
        if not self.is_known_lost(owner) and (await self._fetch(owner.joined, owner.gid)).claimed_by == LOST:
            self._lost.add((owner.gid, owner.joined))
        return self.is_known_lost(owner)

    def is_known_lost(self, owner: ShardOwner) -> bool:
        """Return whether a group is already known to be abandoned, so that other shards need not time out."""
        return (owner.gid, owner.joined) in self._lost

    async def check(self, owner: ShardOwner) -> bool:
        """Like ``is_lost``, but a negative answer may be slightly out of date."""
        if self._clock.seconds() < self._alive_until.get((owner.gid, owner.joined), -inf):
            return False
        if not (is_lost := await self.is_lost(owner)):
            self._alive_until[owner.gid, owner.joined] = self._clock.seconds() + ALIVE_SECONDS
        return is_lost

    async def find_source(self, shard: int, source: ShardOwner) -> ShardOwner | None:
        """Return the group from which to copy a shard: ``source``, or if that was abandoned, an earlier holder.

        Return None if no remaining group has a copy. A holder that is known to have deleted its copy is not returned,
        because it may have been shut down.
        """
        found: ShardOwner | None = source
        while found is not None and await self.is_lost(found):
            answer = await self._fetch(found.num, found.gid)
            found = None if shard in answer.finished else answer.configuration.sources[shard]
        return found

    async def find_successor(self, shard: int, lost: ShardOwner, holder: ShardOwner | None) -> ShardOwner | None:
        """Return the first group that was assigned the shard after ``lost`` and was not abandoned, or None.

        The search goes no further than ``holder``.
        """
        found = None
        while holder is not None and holder.num > lost.num:
            found = found if await self.is_lost(holder) else holder
            holder = await self._source_of(shard, holder)
        return found

    async def _source_of(self, shard: int, owner: ShardOwner) -> ShardOwner | None:
        return (await self._fetch(owner.num, owner.gid)).configuration.sources[shard]
