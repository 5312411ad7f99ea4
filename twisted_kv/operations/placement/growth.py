"""Decides when a cluster with ``--groups auto`` uses more replica slots (docs/internals/placement.md).

Each group makes calls on several keys more expensive, so the cluster grows only if that would relieve its groups, and
only if its hosts have the cores and the memory for more members.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from statistics import fmean
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.process_memory import BASE_BYTES, DATA_SHARE, HEADROOM_SHARE, capacity_of
from twisted_kv.operations.placement.layout import HostState
from twisted_kv.operations.placement.occupancy import Occupancy

BUSY_CORES: Final = 0.7
"""A leader is busy if it uses this share of a core. It cannot use much more than one, and a move needs the rest."""
LARGE_BYTES: Final = 1024 * MIB
"""A group of this size is large on any host, because restarting or replacing a member takes time in proportion."""
LARGE_SHARE: Final = 0.25
"""A group is also large if it needs this share of a host's capacity. Later, the host has no room to split it."""
LARGE_BYTES_MIN: Final = 384 * MIB
"""A smaller group is never large, because more members would waste much of a small host's memory."""
MEAN_SHARE: Final = 0.7
"""While the mean of the groups is below this share of a threshold, exchanging shards is enough."""
IDLE_CORES: Final = 0.75
"""The idle cores that the hosts need for each new member."""


class Growth(NamedTuple):
    """A need for more groups.

    Attributes:
        reason: the group that is busy or large.
        slots: the number of slots per host to use, or 0 if the cluster does not grow.
        obstacle: why the cluster does not grow, or "".
    """

    reason: str
    slots: int = 0
    obstacle: str = ""


def find_growth(occupancy: Occupancy) -> Growth | None:
    """Return how the cluster should grow, or why it cannot. Return None if no group is busy or large."""
    layout, joined = occupancy.layout, occupancy.joined
    is_complete = occupancy.is_settled and not occupancy.new and occupancy.groups_wanted == len(joined)
    if layout.header.settings.groups != "auto" or not is_complete or not all(host.answers for host in occupancy.hosts):
        return None
    found = [*_for_size(occupancy), *_for_requests(occupancy)]
    return max(found, key=lambda growth: growth.slots, default=None)


def _for_size(occupancy: Occupancy) -> Iterator[Growth]:
    sizes = {gid: occupancy.size_bytes(gid) for gid in occupancy.joined}
    hot_share = occupancy.layout.thresholds.hot_share
    for gid, size in sizes.items():
        usages = [each.host.usage for each in occupancy.needed(gid).values()]
        capacity = min([capacity_of(each.members_bytes) for each in usages if each], default=inf)
        large = min(LARGE_BYTES, max(LARGE_BYTES_MIN, LARGE_SHARE * capacity))
        if size >= large:
            reason = f"group {gid} has {size // MIB:,} MiB of data"
            obstacle = _find_imbalance(occupancy.layout.groups[gid].room.needs, [*sizes.values()], large, hot_share)
            yield Growth(reason, 0, obstacle) if obstacle else _choose_slots(occupancy, reason, needs_cores=False)
            if not obstacle:
                return


def _for_requests(occupancy: Occupancy) -> Iterator[Growth]:
    demand, owners = occupancy.layout.demand, occupancy.layout.configuration.shards
    cores = [demand.leader_cores.get(gid, 0.0) for gid in occupancy.joined]
    for gid in [gid for gid in occupancy.joined if gid in demand.busy]:
        reason = f"the leader of group {gid} uses {demand.leader_cores[gid]:.0%} of a core"
        requests = {shard: rate for shard, rate in enumerate(demand.requests) if owners[shard] == gid}
        obstacle = _find_imbalance(requests, cores, BUSY_CORES, occupancy.layout.thresholds.hot_share)
        yield Growth(reason, 0, obstacle) if obstacle else _choose_slots(occupancy, reason, needs_cores=True)
        if not obstacle:
            return


def _find_imbalance(shards: Mapping[int, float], groups: Sequence[float], threshold: float, hot_share: float) -> str:
    """Return why more groups are the wrong remedy for one group, given its shards' loads and all groups' loads."""
    total, hottest = sum(shards.values()), max(shards, key=shards.__getitem__, default=0)
    if not total:
        return "requests are not the cause"
    if shards[hottest] >= hot_share * total:
        return f"most of that is due to shard {hottest}, which cannot be split"
    return "the other groups can take over shards" if fmean(groups) < MEAN_SHARE * threshold else ""


def _choose_slots(occupancy: Occupancy, reason: str, needs_cores: bool) -> Growth:
    """Return the largest growth that the hosts can afford, or else the obstacle to the smallest."""
    obstacle = "all slots are in use: add hosts"
    if len(occupancy.layout.configuration.groups) >= len(occupancy.layout.configuration.shards):
        obstacle = "each group has only one shard"
    for slots, groups in reversed([*_choices(occupancy)]):
        added = _added_members(occupancy, slots, groups)
        obstacle = _lack_of_memory(occupancy, added, groups) or (_lack_of_cores(occupancy, added) * needs_cores)
        if not obstacle:
            return Growth(reason, slots)
    return Growth(reason, 0, obstacle)


def _choices(occupancy: Occupancy) -> Iterator[tuple[int, int]]:
    """Yield the (slots per host, groups) to which the cluster could grow, in ascending order.

    Only the first choice may more than double the groups.
    """
    groups = current = len(occupancy.joined)
    while groups < occupancy.groups_max:
        slots = occupancy.slots_for(groups + 1)
        before, groups = groups, occupancy.groups_with(slots)
        if groups > 2 * current and before > current:
            return
        yield slots, groups


def _added_members(occupancy: Occupancy, slots: int, groups: int) -> list[tuple[HostState, int]]:
    """Return the hosts that may get members, each with the most that it may get."""
    added = [(host, min(host.row.places, slots, groups) - occupancy.counts[host.row.id]) for host in occupancy.hosts]
    return [(host, count) for host, count in added if count > 0]


def _lack_of_memory(occupancy: Occupancy, added: Sequence[tuple[HostState, int]], groups: int) -> str:
    """Name a host that could not give all members their headroom while the moving shards exist twice, or return ""."""
    share = sum(map(occupancy.size_bytes, occupancy.joined)) // groups
    for host, count in added:
        sizes = [occupancy.size_bytes(each.gid) for each in host.row.needed_servers if each.gid] + [share] * count
        needed = (1 + HEADROOM_SHARE) * sum([size + BASE_BYTES for size in sizes]) / DATA_SHARE
        if host.usage and needed > host.usage.members_bytes:
            return f"{host.name} lacks the memory for another member: add hosts or memory"
        if not occupancy.has_room(host, count * occupancy.share_bytes):
            return f"for another member, {occupancy.shortage(count * occupancy.share_bytes, [host])}"
    return ""


def _lack_of_cores(occupancy: Occupancy, added: Sequence[tuple[HostState, int]]) -> str:
    idle = occupancy.layout.demand.idle_cores
    usable = sum([min(count, idle.get(host.row.id, 0.0)) for host, count in added])
    is_short = usable < IDLE_CORES * sum([count for _, count in added])
    return "the hosts have too few idle cores: add hosts" if is_short else ""
