"""The metrics of a process: its connections and listeners, and the hosts of its cluster."""

import platform
import sqlite3
import time
from collections.abc import Iterator
from typing import Any, Final

import twisted
from twisted_kv._version import __version__
from twisted_kv.operations.cluster_status.report import ArchiveStatus, BackupStatus, GroupsStatus
from twisted_kv.operations.hosts.messages import HostSummary, Overview
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.operations.placement.layout import Action
from twisted_kv.web.metric_types import Counter, Gauge, Metrics, Sample, read_samples
from twisted_kv.web.server_view import (
    HostView,
    ICertificateState,
    IEtcdListener,
    IRedisListener,
    IRefusalCounters,
    ServerView,
)

_VERSIONS: Final = (__version__, twisted.__version__, platform.python_version(), sqlite3.sqlite_version)


def server_samples(server: ServerView | None) -> Iterator[Sample]:
    """Yield the samples of a process. Until its directories are open, only the versions are known."""
    yield from read_samples(_OF_BUILD, _VERSIONS)
    if server is None:
        return
    yield from read_samples(_OF_SERVER, server)
    if (guard := server.refusal_counters) is not None:
        yield from read_samples(_OF_REFUSALS, guard)
        yield from read_samples(_OF_CERTIFICATE, guard.certificate)
        yield from read_samples(_OF_ETCD, guard.etcd)
    yield from read_samples(_OF_REDIS, server.redis)
    yield from read_samples(_OF_HOST, server.host)
    if (overview := server.placement()) is not None:
        for host in overview.hosts:
            if host.state != "removed":
                yield from read_samples(_OF_EACH_HOST, host, host.name)
        yield from read_samples(_OF_PLACEMENT, overview)
        yield from read_samples(_OF_GROUP_COUNT, overview.groups)
    if (backups := (overview and overview.backups) or server.backups()) is not None:
        yield from read_samples(_OF_BACKUPS, backups)
        yield from read_samples(_OF_ARCHIVE, backups.archive)


_OF_BUILD: Final[Metrics[tuple[str, ...]]] = (
    Gauge(
        "twisted_kv_build_info",
        "Software versions; always 1.",
        lambda versions: {versions: 1},
        ("version", "twisted", "python", "sqlite"),
        act_when="versions differ for longer than an upgrade takes",
    ),
)
_OF_SERVER: Final[Metrics[ServerView]] = (
    Gauge(
        "twisted_kv_reactor_stall_seconds",
        "Longest time the server was unresponsive in the last minute.",
        lambda server: server.reactor_lag.recent,
        act_when="above 0.25 (a 0.4 s stall can trigger an election)",
    ),
    Gauge(
        "twisted_kv_reactor_stall_longest_seconds",
        "Longest reactor stall since startup.",
        lambda server: server.reactor_lag.longest,
    ),
    Gauge(
        "twisted_kv_connections",
        "Open connections to this server's main port.",
        lambda server: server.port.connections,
        act_when="near `--connections-max`: at the limit, unauthenticated or idle connections are closed",
    ),
    Counter(
        "twisted_kv_connections_accepted_total",
        "Accepted connections.",
        lambda server: server.port.accepted,
        act_when="it grows much faster than the number of clients",
    ),
    Counter(
        "twisted_kv_connections_refused_total",
        "Connections refused at the limit, because no existing one was idle.",
        lambda server: server.port.refused,
        act_when="it grows",
    ),
    Counter(
        "twisted_kv_complaints_total",
        "Connections closed on errors, and calls that hit a bug.",
        lambda server: server.port.client_errors,
        act_when="it grows: see the log",
    ),
    Gauge(
        "twisted_kv_transfer_bytes",
        "Size of large requests and responses in transit.",
        lambda server: server.port.transfer_bytes,
        act_when="it stays high: new large requests wait, and can fail with `Overloaded`",
    ),
)
_OF_REFUSALS: Final[Metrics[IRefusalCounters]] = (
    Counter(
        "twisted_kv_refusals_total",
        "Rejected client calls and logins.",
        lambda counters: counters.refused,
        ("role", "reason"),
        act_when="`login` or `claim` grows: possible attack; `rights` grows: a user is missing a permission",
    ),
)
_OF_CERTIFICATE: Final[Metrics[ICertificateState]] = (
    Gauge(
        "twisted_kv_certificate_expiry_seconds",
        "Time until a certificate or its CA expires.",
        lambda certificate: certificate.ends_at() - time.time(),
        act_when="below 1,209,600 (two weeks): renew",
    ),
    Gauge(
        "twisted_kv_certificate_files_unusable",
        "1 if new certificate files are unusable, so the old ones remain in use.",
        lambda certificate: bool(certificate.file_problem),
        act_when="1",
    ),
)
_OF_REDIS: Final[Metrics[IRedisListener]] = (
    Gauge(
        "twisted_kv_redis_connections",
        "Open connections to --redis.",
        lambda redis: len(redis.clients),
        act_when="near `--connections-max`: at the limit, new connections can be refused",
    ),
    Counter("twisted_kv_redis_commands_total", "Redis commands processed.", lambda redis: redis.commands),
)
_OF_ETCD: Final[Metrics[IEtcdListener]] = (
    Gauge(
        "twisted_kv_etcd_connections",
        "Open connections to --etcd.",
        lambda etcd: etcd.connections,
        act_when="near `--connections-max`",
    ),
    Counter(
        "twisted_kv_etcd_calls_total",
        "Completed etcd calls, by API (`grpc` or `json`) and gRPC status code; 0 is success.",
        lambda etcd: etcd.call_counts,
        ("api", "code"),
        act_when="code 4 or 14 grows: no leader; code 8 grows: a limit was reached",
    ),
)
_OF_HOST: Final[Metrics[HostView]] = (
    Gauge(
        "twisted_kv_host_reports",
        "1 if this host is reporting to the controllers.",
        lambda host: not host.problem(),
        act_when="0: the host is cut off, or the controllers have no majority",
    ),
    Gauge(
        "twisted_kv_server_ready",
        "1 if this server on the host is running and ready.",
        lambda host: {name: not problem for name, problem in host.servers().items()},
        ("server",),
        act_when="0 for longer than startup or a data copy takes",
    ),
)
_OF_EACH_HOST: Final[Metrics[HostSummary]] = (
    Gauge(
        "twisted_kv_host_silent_seconds",
        "Time since the host's last report, or 0 if it is responding.",
        lambda host: host.silent_seconds,
        ("host",),
        act_when="above 0 for longer than a restart",
    ),
    Gauge(
        "twisted_kv_host_maintenance_seconds",
        "Time left in the host's maintenance period.",
        lambda host: host.maintenance_seconds,
        ("host",),
    ),
    Gauge(
        "twisted_kv_host_slow",
        "1 if the host has a slow disk or high network latency.",
        lambda host: host.slow_disk or host.far_ms > 0,
        ("host",),
        act_when="1, unless the host is intentionally remote",
    ),
)
_OF_PLACEMENT: Final[Metrics[Overview]] = (
    Gauge(
        "twisted_kv_broken_links",
        "Pairs of running hosts in which one cannot reach the other.",
        lambda overview: len(overview.broken_links),
        act_when="above 0: see `twisted-kv host list`",
    ),
    Gauge(
        "twisted_kv_hosts_survived",
        "Additional host failures the cluster can survive; -1 if a group is unavailable.",
        lambda overview: max(-1, overview.hosts_survived),
        act_when="lower than usual",
    ),
    Gauge(
        "twisted_kv_placement_steps",
        "Placement changes in progress or pending, such as adding a member.",
        lambda overview: sum(step.action not in (Action.BLOCKED, Action.NOTE) for step in overview.steps),
        act_when="it does not return to 0",
    ),
    Gauge(
        "twisted_kv_placement_blocked",
        "Placement problems that need an administrator.",
        lambda overview: sum(problem.severity == "blocked" for problem in judge(overview).problems),
        act_when="above 0: see `twisted-kv host list`",
    ),
    Gauge(
        "twisted_kv_placement_warnings",
        "Warnings that the failure of one zone would stop a group.",
        lambda overview: sum(problem.severity == "danger" for problem in judge(overview).problems),
        act_when="above 0: add hosts in other zones",
    ),
)
_OF_GROUP_COUNT: Final[Metrics[GroupsStatus]] = (
    Gauge("twisted_kv_groups_wanted", "Groups that the cluster has, or is changing to.", lambda groups: groups.wanted),
    Gauge("twisted_kv_groups_allowed", "Groups that the replica slots allow.", lambda groups: groups.allowed),
    Gauge(
        "twisted_kv_growth_held_back",
        "1 if a group is busy or large, but `--groups auto` adds no group.",
        lambda groups: bool(groups.held_back),
        act_when="1: see `twisted-kv status`",
    ),
)
_OF_BACKUPS: Final[Metrics[BackupStatus]] = (
    Gauge(
        "twisted_kv_backup_age_seconds",
        "Time since the last successful scheduled backup started or, if there is none, since backups were configured.",
        lambda backups: backups.age_seconds,
        act_when="above two intervals: see `twisted-kv status`",
    ),
    Gauge(
        "twisted_kv_backup_interval_seconds",
        "Configured interval between scheduled backups.",
        lambda backups: backups.interval_seconds,
    ),
)
_OF_ARCHIVE: Final[Metrics[ArchiveStatus]] = (
    Gauge(
        "twisted_kv_archive_lag_seconds",
        "Age of the last archived state: the writes that the loss of all servers would lose. Up to 12 s when idle.",
        lambda archive: archive.lag_seconds,
        act_when="above 60: see `twisted-kv status`",
    ),
    Gauge(
        "twisted_kv_archive_failing",
        "1 if the archiver reports an error, such as a full or unreachable destination.",
        lambda archive: bool(archive.error) and not archive.awaits_upgrade,
        act_when="1: see `twisted-kv status`",
    ),
    Gauge(
        "twisted_kv_archive_gap",
        "1 if new changes can be restored only after the next full backup.",
        lambda archive: archive.needs_backup,
        act_when="1 for longer than a backup takes: see `twisted-kv status`",
    ),
    Gauge(
        "twisted_kv_restorable_since_timestamp_seconds",
        "First Unix time of the latest range that can be restored.",
        lambda archive: archive.since,
    ),
    Gauge(
        "twisted_kv_restorable_until_timestamp_seconds",
        "Last Unix time of that range.",
        lambda archive: archive.until,
    ),
)

SERVER_METRICS: Final[Metrics[Any]] = (*_OF_BUILD, *_OF_SERVER, *_OF_REFUSALS, *_OF_CERTIFICATE, *_OF_REDIS, *_OF_ETCD)
HOST_METRICS: Final[Metrics[Any]] = (
    *_OF_HOST,
    *_OF_EACH_HOST,
    *_OF_PLACEMENT,
    *_OF_GROUP_COUNT,
    *_OF_BACKUPS,
    *_OF_ARCHIVE,
)
