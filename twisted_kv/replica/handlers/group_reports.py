"""What the leading controller knows of the groups by their requests: each asks for the next configuration all the time.

So it refuses changes that would harm a group, no matter which program requests them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from twisted_kv.constants import CONFIGURATION_POLL_SECONDS, KIB
from twisted_kv.memory.group_room import GroupRoom
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, QueryConfiguration

NO_CONFIGURATION: Final = 1 << 53
"""A configuration number that is never reached: a group that moves shards asks for users only."""
REPORT_SECONDS: Final = CONFIGURATION_POLL_SECONDS + 1.0
"""A group that reaches the controllers asks at least so often."""
LOST_SECONDS: Final = 2 * REPORT_SECONDS
"""A group that is silent for so long has lost its majority. One request may have been lost with a controller."""


class GroupReports:
    """The requests of groups since this controller leads.

    Attributes:
        applied: gid → number of the configuration that the group has applied.
    """

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._term = 0
        self._begun = 0.0
        self.applied: dict[int, int] = {}
        # Gid → when the group has reported its memory, and that.
        self._rooms: dict[int, tuple[float, GroupRoom]] = {}
        # Identity of a group → when it has asked last.
        self._asked: dict[str, float] = {}
        # Identity of a group → since when somebody wants to know whether it runs.
        self._awaited: dict[str, float] = {}

    def lead(self, term: int) -> None:
        """This controller leads in this term. In a new one, it begins anew."""
        if term != self._term:
            self._term, self._begun = term, self._seconds()
            self.applied.clear()
            self._awaited.clear()

    def add(self, query: QueryConfiguration, answer: ConfigurationAnswer) -> None:
        """Record the request of a group's leader, unless another group has the claim of its gid."""
        # Controllers that have lost configurations may have lost the claim, too.
        is_accepted = query.identity == answer.claimed_by if answer.claimed_by else query.cluster == answer.cluster
        if query.identity and is_accepted:
            self._asked[query.identity] = self._seconds()
            before = self.applied.get(query.gid, 0)
            self.applied[query.gid] = before if query.num == NO_CONFIGURATION else query.num - 1
            needs = {shard: KIB * size for shard, size in query.needs}
            self._rooms[query.gid] = self._seconds(), GroupRoom(query.capacity_bytes, needs)

    def rooms(self) -> dict[int, GroupRoom]:
        """Return gid → memory, of the groups that have reported it lately."""
        return {gid: room for gid, (at, room) in self._rooms.items() if self._seconds() - at < LOST_SECONDS}

    def are_complete(self, gids: Collection[int]) -> bool:
        """Return whether all of these groups have asked, except those that are down."""
        return self.applied.keys() >= {*gids} or self._seconds() >= self._begun + REPORT_SECONDS

    def is_running(self, identity: str) -> bool | None:
        """Return whether the group of this identity has a leader, and so a majority; None: ask again a little later."""
        now, asked = self._seconds(), self._asked.get(identity, -1.0)
        since = self._awaited.setdefault(identity, now)
        if now > since + 2 * LOST_SECONDS:  # that was an earlier question
            since = self._awaited[identity] = now
        # A request is counted when it is answered, which can be seconds after its sender has died.
        if asked > since + REPORT_SECONDS:
            del self._awaited[identity]
            return True
        return None if now < max(since, asked) + LOST_SECONDS else False
