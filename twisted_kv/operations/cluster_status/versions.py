"""Describes which versions run in a cluster."""

from twisted_kv.operations.cluster_status.hosts import host_of
from twisted_kv.operations.cluster_status.report import ClusterReport


def version_lines(report: ClusterReport) -> list[str]:
    """Return the line about the hosts' versions. Without hosts, it appears only if the servers' versions differ."""
    of_hosts = report.placement.versions if report.placement else {}
    servers = [(host_of(each.endpoint), each.version) for members in report.all_groups.values() for each in members]
    places: dict[str, list[str]] = {}
    for place, version in dict.fromkeys(of_hosts.items() or servers):
        places.setdefault(version or "unknown", []).append(place)
    if len(places) == 1:
        return [f"all hosts run version {min(places)}"] if of_hosts else []
    listed = [f"{version} on {', '.join(names)}" for version, names in sorted(places.items())]
    return [f"versions: {'; '.join(listed)}"] if listed else []
