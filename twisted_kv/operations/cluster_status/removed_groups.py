"""Determines whether a group that has left the configuration is still needed.

Such a group is needed while it stores unassigned shards, or while another group is copying shards from it. Only the
destination reports a pending copy, so the removed group is reported as FREE (no longer needed) only after every
possible destination has responded.
"""

from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from twisted_kv.operations.cluster_status.report import WAITING, Groups, Members

NEEDED: Final = "needed"
FREE: Final = "free"
UNKNOWN: Final = "unknown"


class DataNeeds(NamedTuple):
    """The groups whose data is still needed.

    Attributes:
        gids: groups whose data another group needs.
        complete: whether every group that could need data has reported.
    """

    gids: frozenset[int]
    complete: bool


def removed_group_states(
    num: int,
    listed: Iterable[int],
    former: Iterable[int],
    keepers: Iterable[int],
    groups: Groups,
    abandoned: Container[int],
) -> dict[int, str]:
    """Return NEEDED, FREE or UNKNOWN for each group that has left, omitting free groups that do not respond.

    Args:
        num: number of the newest known configuration.
        listed: its groups.
        former: groups of earlier configurations that may have data.
        keepers: the former groups that have the data of shards without an owner.
        groups: the statuses of each group's responding members by gid, including groups that left long ago.
        abandoned: the groups that were abandoned. They are free, even while other groups still refer to them.
    """
    known = find_needs(num, listed, keepers, groups)
    removed = sorted({*former, *known.gids, *[gid for gid in groups if groups[gid]]} - {*listed})
    states = {
        gid: FREE if gid in abandoned else removed_group_state(gid, num, groups.get(gid, ()), known) for gid in removed
    }
    return {gid: state for gid, state in states.items() if groups.get(gid) or state != FREE}


def find_needs(num: int, listed: Iterable[int], keepers: Iterable[int], groups: Groups) -> DataNeeds:
    """Return the groups whose data is still needed, and whether that list is known to be complete."""
    named = {copy.gid for gid in groups for member in groups[gid] for copy in member.pending if copy.phase in WAITING}
    gids = frozenset(named | {*keepers})
    return DataNeeds(gids, all(_has_reported(num, groups.get(gid, ())) for gid in {*listed} | gids))


def removed_group_state(gid: int, num: int, members: Members, known: DataNeeds) -> str:
    """Return whether a group that left is needed: NEEDED, FREE, or UNKNOWN while other groups do not answer."""
    if gid in known.gids or any(member.copies or member.migrations for member in members):
        return NEEDED
    if known.complete and (not members or _has_reported(num, members)):
        return FREE
    return UNKNOWN


def _has_reported(num: int, members: Members) -> bool:
    return any(member.has_configuration(num) for member in members)
