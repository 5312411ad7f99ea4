"""Current values of all metrics of a server, read when Prometheus scrapes.

Unknown values are left out, not reported as 0: a member of a group that has not formed has no leader and no log, and a
controller has no shards.
"""

import os
import platform
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import twisted
from twisted_kv._version import __version__
from twisted_kv.client.coordination.stored_jobs import JOB_STATES
from twisted_kv.consensus.types import NOBODY, Role
from twisted_kv.operations.cluster_status.redundancy import count_ready_spares
from twisted_kv.operations.cluster_status.report import MemberStatus, from_plain
from twisted_kv.operations.hosts.messages import Overview
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.operations.placement.layout import Action
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.stats import Histogram, Stats
from twisted_kv.state_machine.commands import ErrorOutcome, Expired, WrongGroup
from twisted_kv.storage.schema import DATA, LOG
from twisted_kv.transport.protocol import (
    PEER_HELLO,
    PEER_ROWS,
    PEER_STEP,
    WHO,
    Busy,
    ErrorAnswer,
    NotLeading,
    Unsettled,
)
from twisted_kv.web.peer_probes import Probes
from twisted_kv.web.queue_counts import QueueCounts
from twisted_kv.web.server_view import IRefusalCounters, MemberView, ServerView

OUTCOMES: Final[Mapping[type, str]] = {
    NotLeading: "not_leading",
    Unsettled: "unsettled",
    Busy: "busy",
    ErrorAnswer: "rejected",
    ErrorOutcome: "refused",
    Expired: "expired",
    WrongGroup: "wrong_group",
}
"""The request outcome for each response type. Any other response is "done", and an exception is "error"."""

ALERTED: Final = ("busy", "error")
"""The outcomes that alerts depend on.

Their series start at 0, since Prometheus misses the first event of a series that starts at 1.
"""
NOT_COUNTED: Final = frozenset({PEER_HELLO, PEER_STEP, PEER_ROWS, WHO})
"""The verbs whose responses are not counted."""


class Sample(NamedTuple):
    """One value.

    Attributes:
        name: the metric's name.
        labels: the label values, in the order of the metric's labels.
    """

    name: str
    labels: tuple[str, ...]
    value: float | Histogram


Values = Iterator[tuple[str, tuple[str, ...], float | Histogram]]


def samples_of(server: ServerView | None, probes: Probes | None) -> Iterator[Sample]:
    """Yield the samples of all metrics. Until the directories are open, yield only the build information."""
    yield Sample("twisted_kv_build_info", _versions(), 1)
    if server is None or probes is None:
        return
    yield from (Sample(f"twisted_kv_{name}", labels, value) for name, labels, value in _of_server(server))
    for view in server.members:
        member = (view.kind, str(view.gid), str(view.node))
        for name, labels, value in _of_member(view, server, probes):
            yield Sample(f"twisted_kv_{name}", member + labels, value)


def _versions() -> tuple[str, ...]:
    return __version__, twisted.__version__, platform.python_version(), sqlite3.sqlite_version


def _of_server(server: ServerView) -> Values:
    port, stalls = server.port, server.reactor_lag
    yield "reactor_stall_seconds", (), stalls.recent
    yield "reactor_stall_longest_seconds", (), stalls.longest
    yield "connections", (), port.connections
    yield "connections_accepted_total", (), port.accepted
    yield "connections_refused_total", (), port.refused
    yield "complaints_total", (), port.client_errors
    yield "transfer_bytes", (), port.transfer_bytes
    if server.redis is not None:
        yield "redis_connections", (), len(server.redis.clients)
        yield "redis_commands_total", (), server.redis.commands
    yield from _of_refusals(server.refusal_counters)
    if server.host is not None:
        yield "host_reports", (), not server.host.problem()
        for name, problem in server.host.servers().items():
            yield "server_ready", (name,), not problem
    if (overview := server.placement()) is not None:
        yield from _of_placement(overview)


def _of_placement(overview: Overview) -> Values:
    for host in overview.hosts:
        if host.state != "removed":
            yield "host_silent_seconds", (host.name,), host.silent_seconds
            yield "host_maintenance_seconds", (host.name,), host.maintenance_seconds
            yield "host_slow", (host.name,), host.slow_disk or host.far_ms > 0
    yield "broken_links", (), len(overview.broken_links)
    yield "hosts_survived", (), max(-1, overview.hosts_survived)
    yield "placement_steps", (), sum(step.action not in (Action.BLOCKED, Action.NOTE) for step in overview.steps)
    severities = [problem.severity for problem in judge(overview).problems]
    yield "placement_blocked", (), severities.count("blocked")
    yield "placement_warnings", (), severities.count("danger")
    if overview.groups is not None:
        yield "groups_wanted", (), overview.groups.wanted
        yield "groups_allowed", (), overview.groups.allowed
        yield "growth_held_back", (), bool(overview.groups.held_back)
    if overview.backups is not None:
        yield "backup_age_seconds", (), overview.backups.age_seconds
        yield "backup_interval_seconds", (), overview.backups.interval_seconds


def _of_refusals(guard: IRefusalCounters | None) -> Values:
    """Yield the samples for rejected requests, etcd calls, and the state of the certificate."""
    if guard is None:
        return
    for labels, count in sorted(guard.refused.items()):
        yield "refusals_total", labels, count
    if guard.etcd is not None:
        yield "etcd_connections", (), guard.etcd.connections
        for (api, code), count in sorted(guard.etcd.call_counts.items()):
            yield "etcd_calls_total", (api, str(code)), count
    if guard.certificate is not None:
        yield "certificate_expiry_seconds", (), guard.certificate.ends_at() - time.time()
        yield "certificate_files_unusable", (), bool(guard.certificate.file_problem)


def _of_member(view: MemberView, server: ServerView, probes: Probes) -> Values:
    replica, status = view.member.replica, from_plain(MemberStatus, view.member.status())
    yield "formed", (), replica is not None
    yield from _of_counts(view.member.stats, view.member.handlers.keys() - NOT_COUNTED)
    yield from _of_directory(view.data)
    for peer, endpoint in sorted(view.peers.items()):
        yield "outbox_bytes", (str(peer),), server.network.backlog(endpoint)
        yield "peer_reachable", (str(peer),), probes.answers(endpoint) is True
        yield "peer_round_trip_seconds", (str(peer),), probes.round_trips(endpoint)
    if replica is not None:
        yield from _of_replica(replica)
    yield "voter", (), status.voter
    yield "spare", (), status.spare
    if status.role == "leader":
        yield "spares_ready", (), count_ready_spares(status)
    yield "snapshot_arrived_bytes", (), status.fetched_bytes
    yield "sessions", (), status.sessions
    if view.kind == "controller":
        yield "configuration", (), status.configurations
    else:
        yield from _of_group(view, status, probes)


def _of_counts(counts: Stats, verbs: Iterable[str]) -> Values:
    yield "leader_changes_total", (), counts.leader_changes
    yield "elections_total", (), counts.elections
    yield "proposals_made_total", (), counts.proposed
    yield "proposals_applied_total", (), counts.applied
    yield "proposals_failed_total", ("overwritten",), counts.overwritten
    yield "proposals_failed_total", ("abandoned",), counts.abandoned
    yield "reads_total", (), counts.reads
    yield "log_fsync_seconds", (), counts.saves
    yield "apply_seconds", (), counts.applies
    yield "checkpoint_seconds", (), counts.checkpoints
    yield "checkpoint_rows_total", (), counts.checkpoint_rows
    yield "snapshots_fetched_total", (), counts.snapshots_installed
    yield "snapshots_failed_total", (), counts.snapshots_failed
    requests = {(verb, outcome): 0 for verb in verbs for outcome in ALERTED}
    for (verb, kind), count in counts.answers.items():
        outcome = "error" if issubclass(kind, BaseException) else OUTCOMES.get(kind, "done")
        requests[verb, outcome] = requests.get((verb, outcome), 0) + count
    for labels, count in sorted(requests.items()):
        yield "requests_total", labels, count


def _of_directory(path: Path) -> Values:
    for name, kind in (("log_bytes", LOG), ("database_bytes", DATA)):
        yield name, (), sum(_size(path / f"{kind.file}{ending}") for ending in ("", "-wal"))
    try:
        figures = os.statvfs(path)
    except OSError:
        return
    yield "disk_free_bytes", (), figures.f_bavail * figures.f_frsize


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _of_replica(replica: Replica) -> Values:
    core, soft_state = replica.status(), replica.soft_state
    yield "has_leader", (), soft_state.leader != NOBODY
    yield "is_leader", (), replica.is_leader
    yield "term", (), soft_state.term
    yield "entries_committed_total", (), core.commit
    yield "entries_applied_total", (), replica.applied
    yield "proposals_pending", (), replica.commands_waiting
    yield "reads_pending", (), replica.reads_waiting
    yield "log_entries", (), core.last - core.first + 1
    yield "disk_full", (), replica.disk_full
    yield "disk_stalled", (), replica.disk_stalled
    if core.role is Role.LEADER:
        for peer in core.peers:
            yield "peer_active", (str(peer.node),), peer.active
            yield "peer_lag_entries", (str(peer.node),), core.last - peer.matched


def _of_group(view: MemberView, status: MemberStatus, probes: Probes) -> Values:
    counts = view.member.stats
    yield "configuration", (), status.configuration or 0
    yield "alone", (), status.alone
    yield "controllers", (), len(view.controllers)
    yield "controllers_reachable", (), sum(probes.answers(endpoint) is True for endpoint in view.controllers)
    for kind, latency in counts.latencies.items():
        yield "request_seconds", (kind,), latency
    for error, count in sorted(counts.errors.items()):
        yield "request_errors_total", (error,), count
    yield "keys", (), status.keys
    yield "data_bytes", (), status.bytes
    if status.memory_limit:
        yield "memory_limit_bytes", (), status.memory_limit
        yield "memory_capacity_bytes", (), status.memory_capacity
        yield "memory_need_bytes", (), status.memory_need
    yield "memory_full", (), status.full
    yield "memory_lacking", (), status.memory_demanded > 0
    yield "shards_waiting_for_memory", (), len(status.waiting_for_memory)
    for user, throttling in counts.throttled.items():
        yield "throttled_requests_total", (user,), throttling.requests
    for quota in status.quotas:
        yield "quota_used_bytes", (quota.name,), quota.used
        yield "quota_limit_bytes", (quota.name,), quota.memory
        yield "quota_evicts", (quota.name,), quota.evict
        yield "quota_exhausted", (quota.name,), quota.exhausted
        yield "quota_rejections_total", (quota.name,), quota.rejections
        yield "quota_evictions_total", (quota.name,), quota.evictions
    yield "shards", (), status.shards
    yield "migrations", (), status.migrations
    yield "expiring_keys", (), status.expiring
    yield "leases", (), status.leases
    yield "locks", (), status.locks
    yield "open_transactions", (), status.open_transactions
    if (lock := status.oldest_lock) is not None:
        yield "oldest_lock_seconds", (str(lock.home_gid), lock.waits_for), lock.seconds
    yield "watches", (), counts.watches
    yield "watch_history_bytes", (), status.history_bytes
    operations = view.operations()
    for name in ("transactions", "two_phase_commits", "aborts", "lease_changes"):
        if name in operations:
            yield f"{name}_total", (), operations[name]
    for result, count in counts.comparisons.items():
        yield "comparisons_total", (result,), count
    yield "migrations_completed_total", (), counts.shards_received
    yield "migration_bytes_total", ("taken",), counts.shard_bytes_received
    yield "migration_bytes_total", ("given",), counts.shard_bytes_sent
    yield "migration_pause_seconds", (), counts.move_pauses
    yield "migration_arrived_bytes", (), sum(copy.bytes for copy in status.arriving)
    yield "migration_expected_bytes", (), sum(copy.total_bytes for copy in status.arriving)
    yield from _of_shards(view)
    if view.queues is not None:
        yield from _of_queues(view.queues)


def _of_queues(queues: QueueCounts) -> Values:
    for name, counts in queues.read().items():
        for state in JOB_STATES:
            yield "queue_jobs", (name, state), getattr(counts, state)
        yield "queue_oldest_job_seconds", (name,), counts.oldest_seconds
    for name, count in queues.older_workers.items():
        yield "queue_older_workers", (name,), count
    yield "queues_omitted", (), queues.has_more


def _of_shards(view: MemberView) -> Values:
    """Yield each shard's values, summed over the current copy and any old copies that are leaving."""
    shards: dict[int, list[int]] = {}
    for shard, *figures in view.loads():
        known = shards.get(shard, (0, 0, 0, 0))
        shards[shard] = [one + other for one, other in zip(known, figures, strict=True)]
    for shard, (keys, size, writes, reads) in shards.items():
        yield "shard_keys", (str(shard),), keys
        yield "shard_bytes", (str(shard),), size
        yield "shard_operations_total", (str(shard), "write"), writes
        yield "shard_operations_total", (str(shard), "read"), reads
