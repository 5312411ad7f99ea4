"""Describes the usage of the quotas, from the status of the groups' leaders."""

from twisted_kv.client.quota_usage import QuotaStatus, combine_figures
from twisted_kv.common.constants import KIB
from twisted_kv.common.memory.process_memory import FILLING_SHARE
from twisted_kv.operations.cluster_status.report import NO_MEMBER, ClusterReport, leader_of
from twisted_kv.transport.protocol import QuotaFigures


def quota_figures(report: ClusterReport) -> list[QuotaFigures]:
    """Return the cluster's figures for each quota, sorted by name."""
    leaders = [leader_of(report.groups.get(gid, ())) for gid in report.config.groups]
    has_all = not any(leader is NO_MEMBER or leader.migrations for leader in leaders)
    return [*combine_figures([leader.quotas for leader in leaders], has_all).values()]


def quota_line(quota: QuotaFigures | QuotaStatus) -> str:
    """Describe a quota in one line.

    >>> quota_line(QuotaFigures("shop", 4 << 20, True, 3 << 20, evictions=1200))
    'quota shop: 3.0 MiB of 4.0 MiB (75%), 0 rejected, 1,200 evicted'
    """
    limit = format_size(quota.memory)
    if quota.used is None:
        return f"quota {quota.name}: {limit}, usage unknown"
    counts = f"{quota.rejections:,} rejected" + (f", {quota.evictions:,} evicted" if quota.evict else "")
    return f"quota {quota.name}: {format_size(quota.used)} of {limit} ({quota.used / quota.memory:.0%}), {counts}"


def quota_warning(quota: QuotaFigures) -> str:
    """Return a message if a quota rejects writes, or soon will; otherwise "". A full cache is normal."""
    advice = "delete keys, or raise its limit with twisted-kv quota set"
    if quota.exhausted:
        cause = ", because eviction does not free enough" if quota.evict else ""
        return f"quota {quota.name} is used up, and refuses further data{cause}: {advice}"
    if not quota.evict and quota.used >= FILLING_SHARE * quota.memory:
        return f"quota {quota.name} has used {quota.used / quota.memory:.0%} of its memory: {advice}"
    return ""


def format_size(size: int) -> str:
    """Return a size with a binary unit.

    >>> format_size(0), format_size(1023), format_size(1536), format_size(5 << 30)
    ('0 B', '1023 B', '1.5 KiB', '5.0 GiB')
    """
    power = (size.bit_length() - 1) // 10
    return f"{size} B" if size < KIB else f"{size / KIB**power:.1f} {'KMGTPE'[power - 1]}iB"
