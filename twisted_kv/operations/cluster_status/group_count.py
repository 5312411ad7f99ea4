"""Explains the number of groups in a cluster of hosts, for the command line and the console."""

from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.operations.cluster_status.report import ClusterReport


def group_count_lines(report: ClusterReport) -> list[str]:
    """Return the lines that explain the number of groups, or no lines if ``--groups`` was never set."""
    if report.placement is None or (groups := report.placement.groups) is None or groups.setting is None:
        return []
    change = f" and is changing to {groups.wanted}" if groups.wanted != groups.count else ""
    lines = [
        f"The cluster has {counted(groups.count, 'group')}{change} (--groups {groups.setting}); "
        f"its replica slots allow {groups.allowed}."
    ]
    if groups.grew_because:
        lines.append(f"The reason for its last growth: {groups.grew_because}.")
    if groups.held_back:
        lines.append(f"It is not growing: {groups.held_back}.")
    return lines
