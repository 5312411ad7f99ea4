"""The metrics of a controller or a member of a group."""

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from twisted_kv.client.coordination.stored_jobs import JOB_STATES
from twisted_kv.consensus.types import NOBODY, CoreStatus, Role
from twisted_kv.operations.cluster_status.redundancy import count_ready_spares
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.commands import ErrorOutcome, Expired, WrongGroup
from twisted_kv.state_machine.keys.job_names import JobCounts
from twisted_kv.state_machine.shards.status import ShardStats
from twisted_kv.storage.schema import DATA, LOG
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import (
    PEER_HELLO,
    PEER_ROWS,
    PEER_STEP,
    WHO,
    Busy,
    ErrorAnswer,
    NotLeading,
    QuotaFigures,
    Unsettled,
)
from twisted_kv.web.metric_types import Counter, Gauge, HistogramMetric, Metrics, Sample, read_samples
from twisted_kv.web.peer_probes import Probes
from twisted_kv.web.queue_counts import QueueCounts
from twisted_kv.web.server_view import MemberView
from twisted_kv.web.topic_counts import EventCounts, TopicCounts

MEMBER: Final = ("kind", "gid", "node")
"""The first labels of all these metrics."""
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


class _Member(NamedTuple):
    """A member at the time of a scrape."""

    view: MemberView
    status: ReplicaStatus
    stats: Stats
    network: PBNetwork
    probes: Probes


def member_samples(view: MemberView, network: PBNetwork, probes: Probes) -> Iterator[Sample]:
    """Yield the samples of a member. It has no leader and no log until its group has formed."""
    labels = (view.kind, str(view.gid), str(view.node))
    member = _Member(view, view.member.status(), view.member.stats, network, probes)
    yield from read_samples(_OF_MEMBER, member, *labels)
    if (replica := view.member.replica) is not None:
        yield from read_samples(_OF_REPLICA, replica, *labels)
        if (core := replica.status()).role is Role.LEADER:
            yield from read_samples(_OF_LEADER, core, *labels)
    if view.kind == "controller":
        return
    yield from read_samples(_OF_GROUP, member, *labels)
    if member.status.memory_limit:
        yield from read_samples(_OF_MEMORY, member.status, *labels)
    for quota in member.status.quotas:
        yield from read_samples(_OF_QUOTA, quota, *labels, quota.name)
    for shard in _by_shard(view.loads()):
        yield from read_samples(_OF_SHARD, shard, *labels, str(shard.shard))
    if view.queues is not None:
        for name, counts in view.queues.read().items():
            yield from read_samples(_OF_QUEUE, counts, *labels, name)
        yield from read_samples(_OF_QUEUES, view.queues, *labels)
    if view.topics is not None:
        for name, events in view.topics.read().items():
            yield from read_samples(_OF_TOPIC, events, *labels, name)
        yield from read_samples(_OF_TOPICS, view.topics, *labels)


def _count_requests(member: _Member) -> dict[tuple[str, str], int]:
    verbs = member.view.member.handlers.keys() - NOT_COUNTED
    requests = defaultdict(int, {(verb, outcome): 0 for verb in verbs for outcome in ALERTED})
    for (verb, kind), count in member.stats.answers.items():
        requests[verb, "error" if issubclass(kind, BaseException) else OUTCOMES.get(kind, "done")] += count
    return dict(sorted(requests.items()))


def _database_bytes(path: Path) -> int:
    """Return the size of a SQLite file and its write-ahead log."""
    size = 0
    for ending in ("", "-wal"):
        with suppress(OSError):
            size += os.path.getsize(f"{path}{ending}")
    return size


def _free_bytes(path: Path) -> int | None:
    try:
        figures = os.statvfs(path)
    except OSError:
        return None
    return figures.f_bavail * figures.f_frsize


def _oldest_lock(member: _Member) -> dict[tuple[int, str], float]:
    lock = member.status.oldest_lock
    return {} if lock is None else {(lock.home_gid, lock.waits_for): lock.seconds}


def _by_shard(copies: Iterable[ShardStats]) -> list[ShardStats]:
    """Return each shard's values, summed over the current copy and any old copies that are leaving."""
    shards = defaultdict(list)
    for shard, *figures in copies:
        shards[shard].append(figures)
    return [ShardStats(shard, *map(sum, zip(*figures, strict=True))) for shard, figures in shards.items()]


_OF_MEMBER: Final[Metrics[_Member]] = (
    Gauge(
        "twisted_kv_formed",
        "1 if the server is a member of a group.",
        lambda member: member.view.member.replica is not None,
        act_when="0 for longer than startup takes: see its log",
    ),
    Gauge(
        "twisted_kv_voter",
        "1 for a voter; 0 for a learner or spare.",
        lambda member: member.status.voter,
        act_when="0 on a server that is not a spare: it is waiting to be added, or catching up",
    ),
    Gauge(
        "twisted_kv_spare",
        "1 if the member is a spare.",
        lambda member: member.status.spare,
        act_when="it changes: a server was replaced",
    ),
    Gauge(
        "twisted_kv_spares_ready",
        "Spares that have caught up with this leader.",
        lambda member: count_ready_spares(member.status) if member.status.role == "leader" else None,
        act_when="below your number of spares",
    ),
    Counter(
        "twisted_kv_leader_changes_total",
        "New leaders seen by this member.",
        lambda member: member.stats.leader_changes,
        act_when="several within minutes",
    ),
    Counter(
        "twisted_kv_elections_total",
        "Elections started by this member.",
        lambda member: member.stats.elections,
        act_when="it grows without a new leader: an asymmetric network partition",
    ),
    Counter(
        "twisted_kv_proposals_made_total",
        "Commands appended to the log by this member as leader.",
        lambda member: member.stats.proposed,
    ),
    Counter("twisted_kv_proposals_applied_total", "Commands applied.", lambda member: member.stats.applied),
    Counter(
        "twisted_kv_proposals_failed_total",
        "Failed proposals: `overwritten` (not executed) or `abandoned` (outcome unknown).",
        lambda member: {"overwritten": member.stats.overwritten, "abandoned": member.stats.abandoned},
        ("reason",),
        act_when="it grows without leader changes",
    ),
    Counter("twisted_kv_reads_total", "Linearizable reads served.", lambda member: member.stats.reads),
    Counter(
        "twisted_kv_requests_total",
        "Requests, by RPC method (`verb`) and outcome.",
        _count_requests,
        ("verb", "outcome"),
        act_when="`busy` grows: overload; `error` grows: a bug",
    ),
    HistogramMetric(
        "twisted_kv_log_fsync_seconds",
        "Time to make log entries durable.",
        lambda member: member.stats.saves,
        act_when="above 0.1: every write takes that long",
    ),
    HistogramMetric(
        "twisted_kv_apply_seconds",
        "Time to apply one batch of committed entries.",
        lambda member: member.stats.applies,
        act_when="above 0.1: reads and writes can be delayed that long",
    ),
    Gauge(
        "twisted_kv_log_bytes",
        "Size of the log file and its write-ahead log.",
        lambda member: _database_bytes(member.view.data / LOG.file),
    ),
    Gauge(
        "twisted_kv_database_bytes",
        "Size of the data file and its write-ahead log.",
        lambda member: _database_bytes(member.view.data / DATA.file),
    ),
    Gauge(
        "twisted_kv_disk_free_bytes",
        "Free space on the data directory's disk.",
        lambda member: _free_bytes(member.view.data),
        act_when="below twice the database size",
    ),
    HistogramMetric(
        "twisted_kv_checkpoint_seconds",
        "Duration of a background checkpoint (a local snapshot).",
        lambda member: member.stats.checkpoints,
        act_when="it takes minutes: the log keeps growing",
    ),
    Counter(
        "twisted_kv_checkpoint_rows_total", "Rows written by checkpoints.", lambda member: member.stats.checkpoint_rows
    ),
    Counter(
        "twisted_kv_snapshots_fetched_total",
        "Snapshots installed from a peer.",
        lambda member: member.stats.snapshots_installed,
        act_when="it grows without restarts: a follower cannot keep up",
    ),
    Counter(
        "twisted_kv_snapshots_failed_total",
        "Snapshots from a peer that could not be installed.",
        lambda member: member.stats.snapshots_failed,
        act_when="it grows",
    ),
    Gauge(
        "twisted_kv_snapshot_arrived_bytes",
        "Bytes received so far for an incoming snapshot, or 0.",
        lambda member: member.status.fetched_bytes,
        act_when="it stops growing",
    ),
    Gauge(
        "twisted_kv_peer_reachable",
        "1 if the peer responded to the last probe (sent every 5 s).",
        lambda member: {peer: member.probes.answers(at) is True for peer, at in member.view.peers.items()},
        ("peer",),
        act_when="0 on one side only: an asymmetric network partition",
    ),
    HistogramMetric(
        "twisted_kv_peer_round_trip_seconds",
        "Round-trip time of a probe, including queuing.",
        lambda member: {peer: member.probes.round_trips(at) for peer, at in member.view.peers.items()},
        ("peer",),
        act_when="above 0.1",
    ),
    Gauge(
        "twisted_kv_outbox_bytes",
        "Bytes queued for the peer.",
        lambda member: {peer: member.network.backlog(at) for peer, at in member.view.peers.items()},
        ("peer",),
        act_when="it grows: at the limit, messages are dropped",
    ),
    Gauge(
        "twisted_kv_configuration",
        "Current configuration number.",
        lambda member: member.status.configuration or member.status.configurations,
        act_when="it stays different across groups: a move is stuck",
    ),
    Gauge("twisted_kv_sessions", "Client sessions.", lambda member: member.status.sessions),
)
_OF_REPLICA: Final[Metrics[Replica]] = (
    Gauge(
        "twisted_kv_has_leader",
        "1 if the member has a known leader.",
        lambda replica: replica.soft_state.leader != NOBODY,
        act_when="0 for several seconds: it cannot serve requests",
    ),
    Gauge(
        "twisted_kv_is_leader",
        "1 if the member is the leader.",
        lambda replica: replica.is_leader,
        act_when="0 on every member of a group",
    ),
    Gauge(
        "twisted_kv_term",
        "Current term.",
        lambda replica: replica.soft_state.term,
        act_when="it grows steadily: members cannot reach each other",
    ),
    Counter(
        "twisted_kv_entries_committed_total",
        "Index of the last entry known to be committed.",
        lambda replica: replica.status().commit,
        act_when="it does not grow while clients write",
    ),
    Counter(
        "twisted_kv_entries_applied_total",
        "Index of the last applied entry.",
        lambda replica: replica.applied,
        act_when="far below `twisted_kv_entries_committed_total`",
    ),
    Gauge(
        "twisted_kv_proposals_pending",
        "Commands that this leader has proposed but not yet applied.",
        lambda replica: replica.commands_waiting,
        act_when="it stays high: no majority is reachable",
    ),
    Gauge(
        "twisted_kv_reads_pending",
        "Linearizable reads in progress.",
        lambda replica: replica.reads_waiting,
        act_when="it stays high: no majority is reachable",
    ),
    Gauge(
        "twisted_kv_log_entries",
        "Entries in the log.",
        lambda replica: (core := replica.status()).last - core.first + 1,
        act_when="it never shrinks: checkpoints fail, or `--log-bytes-max` is -1",
    ),
    Gauge(
        "twisted_kv_disk_full",
        "1 if the disk is full, so the member cannot lead or vote.",
        lambda replica: replica.disk_full,
        act_when="1",
    ),
    Gauge(
        "twisted_kv_disk_stalled",
        "1 if a log write is stuck or out of space.",
        lambda replica: replica.disk_stalled,
        act_when="1",
    ),
)
_OF_LEADER: Final[Metrics[CoreStatus]] = (
    Gauge(
        "twisted_kv_peer_active",
        "1 if the peer is responding to this leader.",
        lambda core: {peer.node: peer.active for peer in core.peers},
        ("peer",),
        act_when="0",
    ),
    Gauge(
        "twisted_kv_peer_lag_entries",
        "Log entries by which the peer trails this leader.",
        lambda core: {peer.node: core.last - peer.matched for peer in core.peers},
        ("peer",),
        act_when="it grows while the peer is active",
    ),
)
_OF_GROUP: Final[Metrics[_Member]] = (
    Gauge(
        "twisted_kv_alone",
        "1 if this leader is the only voter in a two-server group.",
        lambda member: member.status.alone,
        act_when="1 for longer than a restart",
    ),
    Gauge("twisted_kv_controllers", "Configured controllers.", lambda member: len(member.view.controllers)),
    Gauge(
        "twisted_kv_controllers_reachable",
        "Controllers that responded to the last probe.",
        lambda member: sum(member.probes.answers(at) is True for at in member.view.controllers),
        act_when="0: the group serves requests, but gets no new configuration",
    ),
    HistogramMetric(
        "twisted_kv_request_seconds",
        "Latency of client calls, including lock waits and two-phase commit.",
        lambda member: member.stats.latencies,
        ("call",),
        act_when="it rises: run `twisted-kv top`",
    ),
    Counter(
        "twisted_kv_request_errors_total",
        "Error responses, including those that clients retry.",
        lambda member: member.stats.errors,
        ("error",),
    ),
    Counter(
        "twisted_kv_throttled_requests_total",
        "Requests delayed by a user's rate limit.",
        lambda member: {user: each.requests for user, each in member.stats.throttled.items()},
        ("user",),
    ),
    Gauge("twisted_kv_keys", "Keys stored on this member.", lambda member: member.status.keys),
    Gauge("twisted_kv_data_bytes", "Size of keys and values on this member.", lambda member: member.status.bytes),
    Gauge(
        "twisted_kv_shards",
        "Shards that this group serves, or still holds because it was the last to leave.",
        lambda member: member.status.shards,
    ),
    Gauge("twisted_kv_expiring_keys", "Keys with a time to live or a lease.", lambda member: member.status.expiring),
    Gauge(
        "twisted_kv_leases",
        "Leases on this member; a lease counts once per shard in which it has keys.",
        lambda member: member.status.leases,
        act_when="it grows without new clients: leases are not being revoked",
    ),
    Gauge(
        "twisted_kv_watches",
        "Watch requests waiting at this leader: about one per client and hash tag.",
        lambda member: member.stats.watches,
        act_when="near 50,000: additional requests return at once, so clients poll constantly",
    ),
    Gauge(
        "twisted_kv_watch_history_bytes",
        "Size of the history kept for watches.",
        lambda member: member.status.history_bytes,
        act_when="it uses too much memory: lower `--history-bytes`, or watch only prefixes with a hash tag",
    ),
    Gauge(
        "twisted_kv_journal_bytes",
        "Size of the changes that are kept until they are archived.",
        lambda member: member.status.journal_bytes,
        act_when="it keeps growing: near 256 MiB or an eighth of the capacity, the archive gets a gap",
    ),
    Counter(
        "twisted_kv_transactions_total",
        "Transactions applied.",
        lambda member: member.status.transactions,
    ),
    Counter(
        "twisted_kv_two_phase_commits_total",
        "Cross-group or very large transactions coordinated by this group.",
        lambda member: member.status.two_phase_commits,
        act_when="a large share of writes: give keys that change together the same hash tag",
    ),
    Counter(
        "twisted_kv_aborts_total",
        "Cross-group transactions aborted because a group did not lock its keys in time. Clients retry them.",
        lambda member: member.status.aborts,
        act_when="it grows while all groups have leaders: too many transactions use the same keys",
    ),
    Gauge(
        "twisted_kv_open_transactions",
        "Unfinished cross-group transactions coordinated by this group.",
        lambda member: member.status.open_transactions,
    ),
    Gauge(
        "twisted_kv_locks",
        "Locks held by cross-group transactions: one per transaction and shard.",
        lambda member: member.status.locks,
    ),
    Gauge(
        "twisted_kv_oldest_lock_seconds",
        "Age of a leader's oldest cross-group transaction lock. The `home` label is the coordinating group's gid. "
        "`waits_for` has the literal value `home` if that group is unresponsive, and `decision` otherwise.",
        _oldest_lock,
        ("home", "waits_for"),
        act_when="above 10: repair the coordinator's group",
    ),
    Counter(
        "twisted_kv_lease_changes_total",
        "Leases granted, renewed and revoked.",
        lambda member: member.status.lease_changes,
        act_when="a large share of writes: use longer TTLs",
    ),
    Counter(
        "twisted_kv_comparisons_total",
        "Replica consistency checks run by this leader: `same`, `differ` (some members differ from the majority, and "
        "are stopped automatically), `undecided` (no majority agrees) or `skipped` (too few members took part).",
        lambda member: member.stats.comparisons,
        ("result",),
        act_when="`differ` or `undecided` grows",
    ),
    Gauge(
        "twisted_kv_migrations",
        "Shards moving in or out, or not yet deleted at the source.",
        lambda member: member.status.migrations,
        act_when="it does not return to 0",
    ),
    Counter(
        "twisted_kv_migrations_completed_total",
        "Shards completely received by this leader.",
        lambda member: member.stats.shards_received,
    ),
    Counter(
        "twisted_kv_migration_bytes_total",
        "Shard bytes received by this leader (`taken`) or sent by any replica (`given`).",
        lambda member: {"taken": member.stats.shard_bytes_received, "given": member.stats.shard_bytes_sent},
        ("direction",),
    ),
    HistogramMetric(
        "twisted_kv_migration_pause_seconds",
        "How long each incoming shard was unavailable during its move.",
        lambda member: member.stats.move_pauses,
        act_when="above 1",
    ),
    Gauge(
        "twisted_kv_migration_arrived_bytes",
        "Bytes received so far for incoming shards.",
        lambda member: sum(copy.bytes for copy in member.status.arriving),
        act_when="it stops growing during a migration",
    ),
    Gauge(
        "twisted_kv_migration_expected_bytes",
        "Total size of incoming shards.",
        lambda member: sum(copy.total_bytes for copy in member.status.arriving),
    ),
    Gauge(
        "twisted_kv_shards_waiting_for_memory",
        "Shards that this leader has too little memory to receive.",
        lambda member: len(member.status.waiting_for_memory),
        act_when="above 0",
    ),
    Gauge(
        "twisted_kv_memory_full",
        "1 if the group is rejecting new data.",
        lambda member: member.status.full,
        act_when="1",
    ),
    Gauge(
        "twisted_kv_memory_lacking",
        "1 if the member is inactive because its group's data does not fit in memory.",
        lambda member: member.status.memory_demanded > 0,
        act_when="1",
    ),
)
_OF_MEMORY: Final[Metrics[ReplicaStatus]] = (
    Gauge(
        "twisted_kv_memory_limit_bytes",
        "Memory that the server may use.",
        lambda status: status.memory_limit,
        act_when="`process_resident_memory_bytes` is near it",
    ),
    Gauge(
        "twisted_kv_memory_capacity_bytes",
        "Estimated memory available for data.",
        lambda status: status.memory_capacity,
        act_when="it falls: other programs are using the memory",
    ),
    Gauge(
        "twisted_kv_memory_need_bytes",
        "Estimated memory used by the data.",
        lambda status: status.memory_need,
        act_when="above 80% of capacity: free or add memory",
    ),
)
_OF_QUOTA: Final[Metrics[QuotaFigures]] = (
    Gauge(
        "twisted_kv_quota_used_bytes",
        "Cluster-wide usage; from leaders.",
        lambda quota: quota.used,
        ("quota",),
        act_when="above 80% of the limit, unless it evicts",
    ),
    Gauge("twisted_kv_quota_limit_bytes", "The quota's limit.", lambda quota: quota.memory, ("quota",)),
    Gauge("twisted_kv_quota_evicts", "1 for a cache.", lambda quota: quota.evict, ("quota",)),
    Gauge(
        "twisted_kv_quota_exhausted",
        "1 while rejecting writes.",
        lambda quota: quota.exhausted,
        ("quota",),
        act_when="1",
    ),
    Counter("twisted_kv_quota_rejections_total", "Rejected writes.", lambda quota: quota.rejections, ("quota",)),
    Counter("twisted_kv_quota_evictions_total", "Evicted keys.", lambda quota: quota.evictions, ("quota",)),
)
_OF_SHARD: Final[Metrics[ShardStats]] = (
    Gauge("twisted_kv_shard_keys", "Keys in the shard.", lambda shard: shard.keys, ("shard",)),
    Gauge(
        "twisted_kv_shard_bytes",
        "Size of keys and values in the shard.",
        lambda shard: shard.bytes,
        ("shard",),
        act_when="one shard dominates",
    ),
    Counter(
        "twisted_kv_shard_operations_total",
        "Operations on the shard: a `write` counts on every replica, a `read` only where it was served.",
        lambda shard: {"write": shard.writes, "read": shard.reads},
        ("shard", "operation"),
        act_when="one shard dominates: move it, or spread its keys",
    ),
)
_OF_QUEUE: Final[Metrics[JobCounts]] = (
    Gauge(
        "twisted_kv_queue_jobs",
        "Jobs in a queue that this leader serves: `waiting`, `running`, `delayed` or `failed`. A queue is reported "
        "only while it has jobs, workers, partitions or deduplication IDs. If it has partitions, sum over the groups.",
        lambda counts: {state: getattr(counts, state) for state in JOB_STATES},
        ("queue", "state"),
        act_when="`waiting` keeps growing: add workers. `failed` is above 0: `twisted-kv queue jobs` shows the errors",
    ),
    Gauge(
        "twisted_kv_queue_oldest_job_seconds",
        "Time since the oldest unfinished job was first due, excluding failed jobs.",
        lambda counts: counts.oldest_seconds,
        ("queue",),
        act_when="longer than your jobs should take: the workers are down or too few, or a job keeps failing",
    ),
)
_OF_QUEUES: Final[Metrics[QueueCounts]] = (
    Gauge(
        "twisted_kv_queues_omitted",
        "1 if the group has over 100 queues, so its metrics omit the rest.",
        lambda queues: queues.has_more,
        act_when="1: use `twisted-kv queue list`",
    ),
)
_OF_TOPIC: Final[Metrics[EventCounts]] = (
    Gauge(
        "twisted_kv_topic_last_event", "Number of a topic's newest event.", lambda events: events.published, ("topic",)
    ),
    Gauge("twisted_kv_topic_kept_events", "Events that a topic still has.", lambda events: events.kept, ("topic",)),
    Gauge(
        "twisted_kv_topic_unfinished_events",
        "Events that a consumer has not finished.",
        lambda events: events.behind,
        ("topic", "consumer"),
        act_when="it approaches `twisted_kv_topic_kept_events`: the consumer is about to miss events",
    ),
)
_OF_TOPICS: Final[Metrics[TopicCounts]] = (
    Gauge(
        "twisted_kv_topics_omitted",
        "1 if the group has over 200 topics, or a topic over 20 consumers, so its metrics omit the rest.",
        lambda topics: topics.has_more,
        act_when="1: use `twisted-kv topic list`",
    ),
)

MEMBER_METRICS: Final[Metrics[Any]] = (*_OF_MEMBER, *_OF_REPLICA, *_OF_LEADER)
GROUP_METRICS: Final[Metrics[Any]] = (
    *_OF_GROUP,
    *_OF_MEMORY,
    *_OF_QUOTA,
    *_OF_SHARD,
    *_OF_QUEUE,
    *_OF_QUEUES,
    *_OF_TOPIC,
    *_OF_TOPICS,
)
