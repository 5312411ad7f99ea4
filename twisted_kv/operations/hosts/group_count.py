"""Describes the number of groups in a layout, and previews a change of ``--groups``."""

import dataclasses

from msgspec import Struct

from twisted_kv.common.memory.group_room import find_overflow
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.operations.cluster_status.report import GroupsStatus
from twisted_kv.operations.placement.growth import find_growth
from twisted_kv.operations.placement.layout import Layout
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.state_machine.controller.rebalance import rebalance
from twisted_kv.state_machine.hosts import GroupsSetting


class GroupsPlan(Struct, frozen=True):
    """What a change of ``--groups`` would do.

    Attributes:
        before, after: the number of groups.
        shards, bytes_about: the number and the size of the shards that would get another owner.
    """

    before: int
    after: int
    shards: int
    bytes_about: int
    warnings: tuple[str, ...]


def summarize_groups(occupancy: Occupancy) -> GroupsStatus:
    """Return how many groups the cluster has, and why."""
    header, growth = occupancy.layout.header, find_growth(occupancy)
    manual = len(occupancy.layout.configuration.groups) - len(occupancy.joined)
    return GroupsStatus(
        setting=header.settings.groups or None,
        count=manual + len(occupancy.joined),
        wanted=manual + occupancy.groups_wanted,
        allowed=manual + occupancy.groups_max,
        slots=occupancy.slots,
        grew_because=header.used_slots.reason if header.used_slots else "",
        held_back=f"{growth.reason}, but {growth.obstacle}" if growth and growth.obstacle else "",
    )


def plan_groups(layout: Layout, setting: GroupsSetting) -> GroupsPlan:
    """Return what the cluster would do with another setting, given its current hosts and data."""
    occupancy = Occupancy(dataclasses.replace(layout, header=layout.header.with_groups(setting)))
    status, owners, warnings = summarize_groups(occupancy), layout.configuration.shards, []
    leaving = occupancy.joined[occupancy.groups_wanted :]
    gids = [gid for gid in layout.configuration.groups if gid not in leaving]
    unused = 1 + max(gids, default=0)
    after = rebalance(owners, [*gids, *range(unused, unused + status.wanted - status.count)])
    rooms = {gid: state.room for gid, state in layout.groups.items()}
    moving = {shard for shard, gid in enumerate(owners) if after[shard] != gid}
    size = sum([need for room in rooms.values() for shard, need in room.needs.items() if shard in moving])
    if isinstance(setting, int) and setting > status.allowed:
        warnings.append(f"the replica slots allow only {counted(status.allowed, 'group')}: add hosts for more")
    if setting == "auto" != layout.header.settings.groups and status.count > occupancy.groups_with(1):
        warnings.append("auto removes no groups: to have fewer, first set --groups to a number")
    if leaving and (overflow := find_overflow(owners, after, rooms)):
        warnings.append(f"merging may stop early: with the current memory limits, {overflow}")
    added = status.wanted - status.count
    if (
        added > 0
        and sum(occupancy.has_room(host, occupancy.share_bytes) for host in occupancy.hosts) < occupancy.copies
    ):
        warnings.append("too few hosts have the memory and disk space for another group")
    return GroupsPlan(status.count, status.wanted, len(moving), size, tuple(warnings))
