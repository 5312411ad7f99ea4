"""Tracks the state of the groups at the controllers' leader, using their continual polls for the next configuration.

This lets the leader reject changes that would harm a group, whichever program requests them. It also tells
clients which servers lead, so that they need not search for each group's leader.
"""

from collections.abc import Callable, Collection
from typing import Final

from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS, KIB
from twisted_kv.common.memory.group_room import GroupRoom
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, QueryConfiguration

NO_CONFIGURATION: Final = 1 << 53
"""A configuration number that is never reached. A group that is moving shards uses it to poll only for users."""
REPORT_SECONDS: Final = CONFIGURATION_POLL_SECONDS + 1.0
"""A group that can reach the controllers polls at least this often."""
LOST_SECONDS: Final = 2 * REPORT_SECONDS
"""A group that is silent for this long has lost its majority. This allows for one poll lost with a controller."""


class GroupReports:
    """The polls that groups have made since this controller became the leader.

    Attributes:
        applied: the number of the configuration that each group has applied, by gid.
        levels: the feature level of each group, by gid.
    """

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._term = 0
        self._begun = 0.0
        self.applied: dict[int, int] = {}
        # The time and contents of each group's last memory report, by gid.
        self._rooms: dict[int, tuple[float, GroupRoom]] = {}
        # The time and sender of each group's last poll, by gid.
        self._leaders: dict[int, tuple[float, tuple[str, int] | None]] = {}
        # The time of each group's last poll, by identity.
        self._asked: dict[str, float] = {}
        # When ``is_running`` was first asked about each group, by identity.
        self._awaited: dict[str, float] = {}

    def lead(self, term: int) -> None:
        """Record that this controller leads in ``term``. A new term starts the collection of reports again."""
        if term != self._term:
            self._term, self._begun = term, self._seconds()
            self.applied.clear()
            self._awaited.clear()

    def add(self, query: QueryConfiguration, answer: ConfigurationAnswer) -> None:
        """Record a poll from a group's leader, unless another group has claimed its gid."""
        # Controllers that have lost configurations may have lost the claim, too.
        is_accepted = query.identity == answer.claimed_by if answer.claimed_by else query.cluster == answer.cluster
        if query.identity and is_accepted:
            self._asked[query.identity] = self._seconds()
            before = self.applied.get(query.gid, 0)
            self.applied[query.gid] = before if query.num == NO_CONFIGURATION else query.num - 1
            needs = {shard: KIB * size for shard, size in query.needs}
            self._rooms[query.gid] = self._seconds(), GroupRoom(query.capacity_bytes, needs)
            self._leaders[query.gid] = self._seconds(), query.leader

    def leaders(self, configuration: Configuration) -> tuple[tuple[int, int], ...]:
        """Return ``ConfigurationAnswer.leaders``.

        Clients may reach a group at other addresses than its peers, such as proxies. Those are assumed to be listed in
        the order of the nodes.
        """
        hints, now = [], self._seconds()
        for gid, endpoints in configuration.groups.items():
            at, leader = self._leaders.get(gid, (now, None))
            if leader is not None and now - at < REPORT_SECONDS and len(endpoints) > 1:
                endpoint, position = leader
                hints.append((gid, endpoints.index(endpoint) if endpoint in endpoints else position % len(endpoints)))
        return tuple(hints)

    def rooms(self) -> dict[int, GroupRoom]:
        """Return the memory of the groups that have reported it recently, by gid."""
        return {gid: room for gid, (at, room) in self._rooms.items() if self._seconds() - at < LOST_SECONDS}

    def are_complete(self, gids: Collection[int]) -> bool:
        """Return whether all these groups have polled, or have had enough time to poll unless they are down."""
        return self.applied.keys() >= {*gids} or self._seconds() >= self._begun + REPORT_SECONDS

    def is_running(self, identity: str) -> bool | None:
        """Return whether this group has a leader, and therefore a majority, or None if it is too early to tell."""
        now, asked = self._seconds(), self._asked.get(identity, -1.0)
        since = self._awaited.setdefault(identity, now)
        if now > since + 2 * LOST_SECONDS or asked > since + LOST_SECONDS:  # left over from an earlier question
            since = self._awaited[identity] = now
        # A request is counted when it is answered, which can be seconds after its sender has died.
        if asked > since + REPORT_SECONDS:
            del self._awaited[identity]
            return True
        return None if now < max(since, asked) + LOST_SECONDS else False
