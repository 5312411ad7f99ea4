"""Describes a layout for administrators: the hosts with their servers, and the failures that the cluster survives."""

import math
from collections import Counter
from collections.abc import Iterator

from twisted_kv.operations.cluster_status.report import PlacementProblem, PlacementStatus
from twisted_kv.operations.cluster_status.scheduled_backups import backup_problems
from twisted_kv.operations.hosts.messages import (
    SILENT_SECONDS,
    ZONES_MIN,
    HostSummary,
    Overview,
    ServerSummary,
    SupervisorReport,
)
from twisted_kv.operations.placement.layout import Action, HostState, ObservedGroup, group_text
from twisted_kv.operations.placement.leaders import Voters
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.operations.placement.survival import find_stop_obstacle
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.state_machine.members import CONTROLLERS


def summarize_host(
    host: HostState, occupancy: Occupancy, report: SupervisorReport | None, silent_seconds: float
) -> HostSummary:
    """Return a host as ``twisted-kv host list`` shows it."""
    row, groups = host.row, occupancy.layout.groups
    errors = {(each.gid, each.node): each.error for each in report.servers} if report and host.answers else {}
    servers = [
        ServerSummary(
            each.name,
            *each.id,
            row.address.endpoint(each.slot),
            _role(each, groups.get(each.gid)),
            errors.get(each.id, ""),
        )
        for each in sorted(row.servers, key=lambda server: server.id)
    ]
    too_old_for = [gid for gid in sorted(groups) if (row.places or not gid) and occupancy.is_too_old(host, gid)]
    sync_seconds = 0.0 if host.timings is None else host.timings.sync.low
    has_slow_disk, far_seconds = _slowness(host, occupancy)
    return HostSummary(
        name=host.name,
        id=row.id,
        endpoint=row.address.endpoint(),
        zone=row.zone,
        places=row.places,
        state=row.state,
        silent_seconds=0.0 if host.answers else max(0.1, round(silent_seconds, 1)),
        memory_bytes=host.memory_bytes,
        disk_bytes=host.disk_bytes,
        servers=tuple(servers),
        no_leaders=bool(row.no_leaders),
        maintenance_seconds=round(host.maintenance_seconds, 1),
        stop_obstacle=find_stop_obstacle(occupancy, host),
        sync_ms=round(1000 * sync_seconds, 2) if sync_seconds else None,
        slow_disk=has_slow_disk,
        far_ms=round(1000 * far_seconds, 2),
        version=host.program.version if host.program else "",
        too_old_for=tuple(too_old_for),
    )


def _slowness(host: HostState, occupancy: Occupancy) -> tuple[bool, float]:
    """Return whether a host's disk is slow, and its round trip time if it is far from the others, or else 0."""
    has_slow_disk, far_seconds = False, 0.0
    for server in host.row.needed_servers:
        if server.gid in occupancy.layout.groups and not occupancy.is_manual(server.gid):
            voters, placed = Voters(occupancy, server.gid), occupancy.servers[server.gid][server.node]
            has_slow_disk |= voters.has_slow_disk(placed)
            far_seconds = max(far_seconds, voters.reach_timing(placed).low if voters.is_far(placed) else 0.0)
    return has_slow_disk, far_seconds


def _role(server: ServerRow, state: ObservedGroup | None) -> str:
    if server.stage == "deletes":
        return "unneeded"
    if state is None:
        return "unknown"
    if server.node in state.members.incarnations:
        return "leader" if server.node == state.members.leader else "voter"
    return "learner" if state.members.find(server.node) else "new"


def judge(overview: Overview) -> PlacementStatus:
    """Return the health findings in an overview, which only the controller leader can provide.

    ``status``, ``host list`` and the console add them to the status of the servers, and the metrics count them.
    """
    problems = [*_problems_of_hosts(overview), *(_lacking_redundancy(overview) if overview.is_at_rest else ())]
    servers = [(host.name, each) for host in overview.hosts for each in host.servers if each.gid == CONTROLLERS]
    problems += backup_problems(overview.backups, next((at for at, each in servers if each.role == "leader"), "a host"))
    slow = [host.name for host in overview.hosts if host.slow_disk or host.far_ms]
    links = [[*link] for link in overview.broken_links], overview.limited_by_links
    versions = {host.name: host.version for host in overview.hosts if host.state != "removed"}
    known = versions if any(versions.values()) else {}
    return PlacementStatus(
        overview.hosts_survived,
        overview.survives_zone,
        problems,
        slow,
        *links,
        overview.backups,
        known,
        overview.groups,
    )


def _problems_of_hosts(overview: Overview) -> Iterator[PlacementProblem]:
    for host in overview.hosts:
        if host.maintenance_seconds:
            text = (
                f"host {host.name} is in maintenance, for at most {math.ceil(host.maintenance_seconds / 60)} min more"
            )
            if host.stop_obstacle and not host.silent_seconds:
                yield PlacementProblem("degraded", f"{text}, but may not stop now: {host.stop_obstacle}")
            else:
                yield PlacementProblem("notice", text)
        elif host.state != "removed" and host.silent_seconds >= SILENT_SECONDS:
            text = f"host {host.name} is silent: start it again, or remove it if it is gone for good"
            yield PlacementProblem("degraded", text)
        if host.too_old_for and host.state == "active":
            groups = ", ".join(map(group_text, host.too_old_for))
            text = f"host {host.name} runs version {host.version}, and could not take over a server of {groups}"
            yield PlacementProblem("degraded", f"{text}: upgrade it")
        if host.slow_disk:
            yield PlacementProblem("degraded", f"host {host.name} has a slow disk: a sync takes {host.sync_ms:.0f} ms")
        if host.far_ms:
            text = f"host {host.name} is far from the others, or slow: a round trip takes {host.far_ms:.0f} ms"
            yield PlacementProblem("notice", text)
        for server in host.servers:
            if server.error and server.role != "unneeded":
                yield PlacementProblem("degraded", f"{server.name} on {host.name} does not run: {server.error}")
    for one, other in overview.broken_links:
        text = f"the link between the hosts {one} and {other} is broken: both run, so check the network between them"
        yield PlacementProblem("degraded", text)
    for step in overview.steps:
        if step.action is Action.BLOCKED:
            yield PlacementProblem("blocked", f"blocked: {step.text}")


def _lacking_redundancy(overview: Overview) -> Iterator[PlacementProblem]:
    servers = [server for host in overview.hosts for server in host.servers if server.gid != CONTROLLERS]
    voters = Counter(each.gid for each in servers if each.role in ("leader", "voter"))
    replicas = overview.settings.replicas
    if (copies := min(voters.values(), default=replicas)) < replicas:
        # A cluster begins with one host, and is not broken while it grows.
        has_shrunk = any(host.state == "removed" for host in overview.hosts)
        text = f"some keys have only {copies} of {replicas} copies: add hosts, or lower --replicas"
        yield PlacementProblem("blocked", f"blocked: {text}") if has_shrunk else PlacementProblem("notice", text)
    zones = {host.zone or host.id for host in overview.hosts if host.state == "active"}
    if overview.survives_zone is False and overview.hosts_survived > 0 and len(zones) > 1:
        text = f"the failure of one zone would stop a group: the cluster needs hosts with places in {ZONES_MIN} zones"
        yield PlacementProblem("danger", text)
