"""Computes which host failures the groups can survive, given the caught-up members and the working links."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from itertools import combinations

from twisted_kv.operations.placement.layout import (
    Action,
    HostState,
    ObservedGroup,
    PlacementStep,
    group_text,
    voters_needed,
)
from twisted_kv.operations.placement.occupancy import Occupancy, zone_of
from twisted_kv.state_machine.members import CONTROLLERS

Reaches = Callable[[int, int], bool]
"""Returns whether the link between two members of a group works."""


def failures_survived(occupancy: Occupancy) -> tuple[int, bool | None]:
    """Return how many more hosts may fail, and whether the cluster survives the failure of any one zone.

    The count is negative if a group has no leader. The second item is None if there are no zones.
    """
    layout = occupancy.layout
    hosts_survived, survives_zone, limited = len(layout.hosts), True, limited_by_links(occupancy)
    for gid in (CONTROLLERS, *layout.configuration.groups):
        state = layout.groups.get(gid)
        spare = -1 if state is None else limited.get(gid, state.failures_survived)
        hosts = [placed.host for node, placed in occupancy.needed(gid).items() if state and node in state.copies]
        most_on_a_host = max(Counter(host.row.id for host in hosts).values(), default=1)
        hosts_survived = min(hosts_survived, spare // most_on_a_host)
        survives_zone &= max(Counter(map(zone_of, hosts)).values(), default=1) <= spare
    return hosts_survived, survives_zone if any(host.row.zone for host in occupancy.active) else None


def limited_by_links(occupancy: Occupancy) -> dict[int, int]:
    """Return how many voters may fail, by gid, for the groups whose fault tolerance is reduced by broken links."""
    found = {}
    for gid, state in occupancy.layout.groups.items() if occupancy.layout.broken_links else ():
        for count in range(state.failures_survived, 0, -1):
            if any(
                not _can_serve(occupancy, gid, state.copies - {*lost}) for lost in combinations(state.copies, count)
            ):
                found[gid] = count - 1
    return found


def find_stop_obstacle(occupancy: Occupancy, host: HostState) -> str:
    """Return why a host may not stop now; "" if it may. Other hosts in maintenance count as stopped."""
    layout = occupancy.layout
    for gid in sorted({server.gid for server in host.row.needed_servers}):
        if gid != CONTROLLERS and gid not in layout.ever_joined:
            continue
        if (state := layout.groups.get(gid)) is None:
            return f"no leader of {group_text(gid)} answers"
        servers = occupancy.servers[gid]
        stopping = {node for node, each in servers.items() if each.host is host or each.host.maintenance_seconds}
        if _can_serve(occupancy, gid, state.copies - stopping):
            continue
        reasons = []
        for node, placed in sorted(servers.items()):
            if placed.host is not host and node in state.members.incarnations:
                if node in stopping:
                    reasons.append(f"{placed.host.name} is in maintenance")
                elif node not in state.copies:
                    reasons.append(f"{placed.text} {'catches up' if node in state.answering else 'does not answer'}")
        is_cut = len(state.copies - stopping) >= state.voters_needed
        reason = "a link between the others is broken" if is_cut else ", ".join(reasons) or "it has too few voters"
        return f"{group_text(gid)} would have no majority, because {reason}"
    return ""


def respect_maintenance(occupancy: Occupancy, step: PlacementStep) -> PlacementStep:
    """Return ``step``, or a WAIT step instead if it would make it unsafe to stop a host that is in maintenance."""
    layout, gid = occupancy.layout, step.gid
    if gid not in layout.groups or (gid != CONTROLLERS and gid not in layout.ever_joined):
        return step
    maintained = {node: each.host.name for node, each in occupancy.needed(gid).items() if each.host.maintenance_seconds}
    change = step.action, step.node, layout.header.settings.replicas
    if names := find_needed_hosts(layout.groups[gid], maintained, *change, _links_of(occupancy, gid)):
        return PlacementStep(Action.WAIT, f"after the maintenance of {names}: {step.text}", gid)
    return step


def find_needed_hosts(
    group: ObservedGroup,
    maintained: Mapping[int, str],
    action: str,
    node: int,
    replicas: int,
    reaches: Reaches = lambda *_: True,
) -> str:
    """Return the names of the hosts in maintenance that a membership change would make indispensable, or "".

    A change that makes nothing worse is harmless, such as the removal of a dead voter.

    Args:
        maintained: the host name of each member on a host in maintenance, by node.
        action, node, replicas: as in ChangeMember.
    """
    members, staying = group.members, group.copies - maintained.keys()
    voters = {*members.incarnations}
    before = _largest_quorum(staying, reaches) - group.voters_needed
    if action in (Action.REMOVE, "replace"):
        voters.discard(node)
    elif action == Action.PROMOTE:
        voters.add(node)
        staying |= {node} - maintained.keys()
    needed = voters_needed(len(voters), replicas if action == Action.SET_REPLICAS else members.replicas)
    is_worse = _largest_quorum(staying & voters, reaches) - needed < min(0, before)
    return ", ".join(sorted({maintained[each] for each in voters & maintained.keys()})) if is_worse else ""


def _can_serve(occupancy: Occupancy, gid: int, nodes: Collection[int]) -> bool:
    return _largest_quorum(nodes, _links_of(occupancy, gid)) >= occupancy.layout.groups[gid].voters_needed


def _largest_quorum(nodes: Collection[int], reaches: Reaches) -> int:
    """Return the largest number of ``nodes`` that a single one of them can reach, counting itself."""
    return max((sum(reaches(leader, node) for node in nodes) for leader in nodes), default=0)


def _links_of(occupancy: Occupancy, gid: int) -> Reaches:
    layout, servers = occupancy.layout, occupancy.servers.get(gid, {})
    return lambda one, other: (
        not (one in servers and other in servers and layout.is_cut(servers[one].host, servers[other].host))
    )
