"""Describes a layout for administrators: the hosts with their servers, and the failures that the cluster survives."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from twisted_kv.hosts.messages import HostSummary, ServerSummary, SupervisorReport
from twisted_kv.placement.layout import HostState, Layout, ObservedGroup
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
        voters = state.answering & state.members.incarnations.keys() if state else set()
        hosts = [placed.host for node, placed in occupancy.needed(gid).items() if node in voters]
        most_on_a_host = max(Counter(host.row.id for host in hosts).values(), default=1)
        hosts_survived = min(hosts_survived, spare // most_on_a_host)
        survives_zone &= max(Counter(map(zone_of, hosts)).values(), default=1) <= spare
    return hosts_survived, survives_zone if any(host.row.zone for host in occupancy.active) else None
