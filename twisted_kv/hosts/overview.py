"""Describes a layout for administrators: the hosts with their servers, and the failures that the cluster survives."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from twisted_kv.cluster_status.report import PlacementProblem, PlacementStatus
from twisted_kv.hosts.messages import SILENT_SECONDS, ZONES_MIN, HostSummary, Overview, ServerSummary, SupervisorReport
from twisted_kv.placement.layout import Action, HostState, Layout, ObservedGroup
from twisted_kv.placement.occupancy import Occupancy, zone_of
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.state_machine.members import CONTROLLERS


def summarize_host(
    host: HostState, groups: Mapping[int, ObservedGroup], report: SupervisorReport | None, silent_seconds: float
) -> HostSummary:
    """Return a host as ``twisted-kv host list`` shows it."""
    row = host.row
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
    silent = 0.0 if host.answers else max(0.1, round(silent_seconds, 1))
    facts = row.zone, row.places, row.state, silent, host.memory_bytes, host.disk_bytes
    return HostSummary(host.name, row.id, row.address.endpoint(), *facts, tuple(servers))


def _role(server: ServerRow, state: ObservedGroup | None) -> str:
    if server.stage == "deletes":
        return "unneeded"
    if state is None:
        return "unknown"
    if server.node in state.members.incarnations:
        return "leader" if server.node == state.members.leader else "voter"
    return "learner" if state.members.find(server.node) else "new"


def failures_survived(layout: Layout) -> tuple[int, bool | None]:
    """Return how many more hosts may fail, and whether a whole zone may; the fields of an Overview."""
    occupancy = Occupancy(layout)
    hosts_survived, survives_zone = len(layout.hosts), True
    for gid in (CONTROLLERS, *layout.configuration.groups):
        state = layout.groups.get(gid)
        spare = -1 if state is None else state.failures_survived
        voters = state.copies if state else set()
        hosts = [placed.host for node, placed in occupancy.needed(gid).items() if node in voters]
        most_on_a_host = max(Counter(host.row.id for host in hosts).values(), default=1)
        hosts_survived = min(hosts_survived, spare // most_on_a_host)
        survives_zone &= max(Counter(map(zone_of, hosts)).values(), default=1) <= spare
    return hosts_survived, survives_zone if any(host.row.zone for host in occupancy.active) else None


def judge(overview: Overview) -> PlacementStatus:
    """Return what only the leader of the controllers knows about the health of a cluster.

    ``status``, ``host list`` and the console add it to the status of the servers, and the metrics count it.
    """
    problems = [*_problems_of_hosts(overview), *(_lacking_redundancy(overview) if overview.is_at_rest else ())]
    return PlacementStatus(overview.hosts_survived, overview.survives_zone, problems)


def _problems_of_hosts(overview: Overview) -> Iterator[PlacementProblem]:
    for host in overview.hosts:
        if host.state != "removed" and host.silent_seconds >= SILENT_SECONDS:
            text = f"host {host.name} is silent: start it again, or remove it if it is gone for good"
            yield PlacementProblem("degraded", text)
        for server in host.servers:
            if server.error and server.role != "unneeded":
                yield PlacementProblem("degraded", f"{server.name} on {host.name} does not run: {server.error}")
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
