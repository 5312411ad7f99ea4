"""All metrics: name, kind, labels and help text. ``samples`` has their values; docs/generate.py lists them.

Names follow the Prometheus conventions: base units, and ``_total`` for counters. Every label has a bounded number of
values. No label contains a key or a value, and only ``queue`` contains a name that a program chose (web/queue_counts).
"""

from typing import Final, Literal, NamedTuple

MEMBER: Final = ("kind", "gid", "node")


class Metric(NamedTuple):
    """One metric.

    Attributes:
        name: the Prometheus name. A histogram has three series, with additional suffixes.
        labels: the label names, excluding the member's labels.
        act_when: for the manual, the values that need an operator, and what they mean.
    """

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()
    act_when: str = ""


_OF_SERVERS: Final = (
    Metric(
        "twisted_kv_build_info",
        "gauge",
        "Software versions; always 1.",
        ("version", "twisted", "python", "sqlite"),
        act_when="versions differ for longer than an upgrade takes",
    ),
    Metric(
        "twisted_kv_reactor_stall_seconds",
        "gauge",
        "Longest time the server was unresponsive in the last minute.",
        act_when="above 0.25 (a 0.4 s stall can trigger an election)",
    ),
    Metric("twisted_kv_reactor_stall_longest_seconds", "gauge", "Longest reactor stall since startup."),
    Metric(
        "twisted_kv_connections",
        "gauge",
        "Open connections to this server's main port.",
        act_when="near `--connections-max`: at the limit, unauthenticated or idle connections are closed",
    ),
    Metric(
        "twisted_kv_connections_accepted_total",
        "counter",
        "Accepted connections.",
        act_when="it grows much faster than the number of clients",
    ),
    Metric(
        "twisted_kv_connections_refused_total",
        "counter",
        "Connections refused at the limit, because no existing one was idle.",
        act_when="it grows",
    ),
    Metric(
        "twisted_kv_complaints_total",
        "counter",
        "Connections closed on errors, and calls that hit a bug.",
        act_when="it grows: see the log",
    ),
    Metric(
        "twisted_kv_refusals_total",
        "counter",
        "Rejected client calls and logins.",
        ("role", "reason"),
        act_when="`login` or `claim` grows: possible attack; `rights` grows: a user is missing a permission",
    ),
    Metric(
        "twisted_kv_certificate_expiry_seconds",
        "gauge",
        "Time until a certificate or its CA expires.",
        act_when="below 1,209,600 (two weeks): renew",
    ),
    Metric(
        "twisted_kv_certificate_files_unusable",
        "gauge",
        "1 if new certificate files are unusable, so the old ones remain in use.",
        act_when="1",
    ),
    Metric(
        "twisted_kv_transfer_bytes",
        "gauge",
        "Size of large requests and responses in transit.",
        act_when="it stays high: new large requests wait, and can fail with `Overloaded`",
    ),
    Metric(
        "twisted_kv_redis_connections",
        "gauge",
        "Open connections to --redis.",
        act_when="near `--connections-max`: at the limit, new connections can be refused",
    ),
    Metric("twisted_kv_redis_commands_total", "counter", "Redis commands processed."),
    Metric("twisted_kv_etcd_connections", "gauge", "Open connections to --etcd.", act_when="near `--connections-max`"),
    Metric(
        "twisted_kv_etcd_calls_total",
        "counter",
        "Completed etcd calls, by API (`grpc` or `json`) and gRPC status code; 0 is success.",
        ("api", "code"),
        act_when="code 4 or 14 grows: no leader; code 8 grows: a limit was reached",
    ),
)
_OF_HOSTS: Final = (
    Metric(
        "twisted_kv_host_reports",
        "gauge",
        "1 if this host is reporting to the controllers.",
        act_when="0: the host is cut off, or the controllers have no majority",
    ),
    Metric(
        "twisted_kv_server_ready",
        "gauge",
        "1 if this server on the host is running and ready.",
        ("server",),
        act_when="0 for longer than startup or a data copy takes",
    ),
    Metric(
        "twisted_kv_host_silent_seconds",
        "gauge",
        "Time since the host's last report, or 0 if it is responding.",
        ("host",),
        act_when="above 0 for longer than a restart",
    ),
    Metric("twisted_kv_host_maintenance_seconds", "gauge", "Time left in the host's maintenance period.", ("host",)),
    Metric(
        "twisted_kv_host_slow",
        "gauge",
        "1 if the host has a slow disk or high network latency.",
        ("host",),
        act_when="1, unless the host is intentionally remote",
    ),
    Metric(
        "twisted_kv_broken_links",
        "gauge",
        "Pairs of running hosts in which one cannot reach the other.",
        act_when="above 0: see `twisted-kv host list`",
    ),
    Metric(
        "twisted_kv_hosts_survived",
        "gauge",
        "Additional host failures the cluster can survive; -1 if a group is unavailable.",
        act_when="lower than usual",
    ),
    Metric(
        "twisted_kv_placement_steps",
        "gauge",
        "Placement changes in progress or pending, such as adding a member.",
        act_when="it does not return to 0",
    ),
    Metric(
        "twisted_kv_placement_blocked",
        "gauge",
        "Placement problems that need an administrator.",
        act_when="above 0: see `twisted-kv host list`",
    ),
    Metric("twisted_kv_groups_wanted", "gauge", "Groups that the cluster has, or is changing to."),
    Metric("twisted_kv_groups_allowed", "gauge", "Groups that the replica slots allow."),
    Metric(
        "twisted_kv_growth_held_back",
        "gauge",
        "1 if a group is busy or large, but `--groups auto` adds no group.",
        act_when="1: see `twisted-kv status`",
    ),
    Metric(
        "twisted_kv_backup_age_seconds",
        "gauge",
        "Time since the last successful scheduled backup started or, if there is none, since backups were configured.",
        act_when="above two intervals: see `twisted-kv status`",
    ),
    Metric("twisted_kv_backup_interval_seconds", "gauge", "Configured interval between scheduled backups."),
    Metric(
        "twisted_kv_placement_warnings",
        "gauge",
        "Warnings that the failure of one zone would stop a group.",
        act_when="above 0: add hosts in other zones",
    ),
)
_OF_MEMBERS: Final = (
    Metric(
        "twisted_kv_formed",
        "gauge",
        "1 if the server is a member of a group.",
        act_when="0 for longer than startup takes: see its log",
    ),
    Metric(
        "twisted_kv_voter",
        "gauge",
        "1 for a voter; 0 for a learner or spare.",
        act_when="0 on a server that is not a spare: it is waiting to be added, or catching up",
    ),
    Metric("twisted_kv_spare", "gauge", "1 if the member is a spare.", act_when="it changes: a server was replaced"),
    Metric(
        "twisted_kv_spares_ready",
        "gauge",
        "Spares that have caught up with this leader.",
        act_when="below your number of spares",
    ),
    Metric(
        "twisted_kv_has_leader",
        "gauge",
        "1 if the member has a known leader.",
        act_when="0 for several seconds: it cannot serve requests",
    ),
    Metric("twisted_kv_is_leader", "gauge", "1 if the member is the leader.", act_when="0 on every member of a group"),
    Metric("twisted_kv_term", "gauge", "Current term.", act_when="it grows steadily: members cannot reach each other"),
    Metric(
        "twisted_kv_leader_changes_total",
        "counter",
        "New leaders seen by this member.",
        act_when="several within minutes",
    ),
    Metric(
        "twisted_kv_elections_total",
        "counter",
        "Elections started by this member.",
        act_when="it grows without a new leader: an asymmetric network partition",
    ),
    Metric(
        "twisted_kv_entries_committed_total",
        "counter",
        "Index of the last entry known to be committed.",
        act_when="it does not grow while clients write",
    ),
    Metric(
        "twisted_kv_entries_applied_total",
        "counter",
        "Index of the last applied entry.",
        act_when="far below `twisted_kv_entries_committed_total`",
    ),
    Metric("twisted_kv_proposals_made_total", "counter", "Commands appended to the log by this member as leader."),
    Metric("twisted_kv_proposals_applied_total", "counter", "Commands applied."),
    Metric(
        "twisted_kv_proposals_pending",
        "gauge",
        "Commands that this leader has proposed but not yet applied.",
        act_when="it stays high: no majority is reachable",
    ),
    Metric(
        "twisted_kv_proposals_failed_total",
        "counter",
        "Failed proposals: `overwritten` (not executed) or `abandoned` (outcome unknown).",
        ("reason",),
        act_when="it grows without leader changes",
    ),
    Metric("twisted_kv_reads_total", "counter", "Linearizable reads served."),
    Metric(
        "twisted_kv_reads_pending",
        "gauge",
        "Linearizable reads in progress.",
        act_when="it stays high: no majority is reachable",
    ),
    Metric(
        "twisted_kv_requests_total",
        "counter",
        "Requests, by RPC method (`verb`) and outcome.",
        ("verb", "outcome"),
        act_when="`busy` grows: overload; `error` grows: a bug",
    ),
    Metric(
        "twisted_kv_log_fsync_seconds",
        "histogram",
        "Time to make log entries durable.",
        act_when="above 0.1: every write takes that long",
    ),
    Metric(
        "twisted_kv_apply_seconds",
        "histogram",
        "Time to apply one batch of committed entries.",
        act_when="above 0.1: reads and writes can be delayed that long",
    ),
    Metric(
        "twisted_kv_log_entries",
        "gauge",
        "Entries in the log.",
        act_when="it never shrinks: checkpoints fail, or `--log-bytes-max` is -1",
    ),
    Metric("twisted_kv_log_bytes", "gauge", "Size of the log file and its write-ahead log."),
    Metric("twisted_kv_database_bytes", "gauge", "Size of the data file and its write-ahead log."),
    Metric(
        "twisted_kv_disk_free_bytes",
        "gauge",
        "Free space on the data directory's disk.",
        act_when="below twice the database size",
    ),
    Metric("twisted_kv_disk_full", "gauge", "1 if the disk is full, so the member cannot lead or vote.", act_when="1"),
    Metric("twisted_kv_disk_stalled", "gauge", "1 if a log write is stuck or out of space.", act_when="1"),
    Metric(
        "twisted_kv_checkpoint_seconds",
        "histogram",
        "Duration of a background checkpoint (a local snapshot).",
        act_when="it takes minutes: the log keeps growing",
    ),
    Metric("twisted_kv_checkpoint_rows_total", "counter", "Rows written by checkpoints."),
    Metric(
        "twisted_kv_snapshots_fetched_total",
        "counter",
        "Snapshots installed from a peer.",
        act_when="it grows without restarts: a follower cannot keep up",
    ),
    Metric(
        "twisted_kv_snapshots_failed_total",
        "counter",
        "Snapshots from a peer that could not be installed.",
        act_when="it grows",
    ),
    Metric(
        "twisted_kv_snapshot_arrived_bytes",
        "gauge",
        "Bytes received so far for an incoming snapshot, or 0.",
        act_when="it stops growing",
    ),
    Metric("twisted_kv_peer_active", "gauge", "1 if the peer is responding to this leader.", ("peer",), act_when="0"),
    Metric(
        "twisted_kv_peer_lag_entries",
        "gauge",
        "Log entries by which the peer trails this leader.",
        ("peer",),
        act_when="it grows while the peer is active",
    ),
    Metric(
        "twisted_kv_peer_reachable",
        "gauge",
        "1 if the peer responded to the last probe (sent every 5 s).",
        ("peer",),
        act_when="0 on one side only: an asymmetric network partition",
    ),
    Metric(
        "twisted_kv_peer_round_trip_seconds",
        "histogram",
        "Round-trip time of a probe, including queuing.",
        ("peer",),
        act_when="above 0.1",
    ),
    Metric(
        "twisted_kv_outbox_bytes",
        "gauge",
        "Bytes queued for the peer.",
        ("peer",),
        act_when="it grows: at the limit, messages are dropped",
    ),
    Metric(
        "twisted_kv_configuration",
        "gauge",
        "Current configuration number.",
        act_when="it stays different across groups: a move is stuck",
    ),
    Metric("twisted_kv_sessions", "gauge", "Client sessions."),
)
_OF_GROUPS: Final = (
    Metric(
        "twisted_kv_alone",
        "gauge",
        "1 if this leader is the only voter in a two-server group.",
        act_when="1 for longer than a restart",
    ),
    Metric("twisted_kv_controllers", "gauge", "Configured controllers."),
    Metric(
        "twisted_kv_controllers_reachable",
        "gauge",
        "Controllers that responded to the last probe.",
        act_when="0: the group serves requests, but gets no new configuration",
    ),
    Metric(
        "twisted_kv_request_seconds",
        "histogram",
        "Latency of client calls, including lock waits and two-phase commit.",
        ("call",),
        act_when="it rises: run `twisted-kv top`",
    ),
    Metric(
        "twisted_kv_request_errors_total", "counter", "Error responses, including those that clients retry.", ("error",)
    ),
    Metric("twisted_kv_throttled_requests_total", "counter", "Requests delayed by a user's rate limit.", ("user",)),
    Metric("twisted_kv_keys", "gauge", "Keys stored on this member."),
    Metric("twisted_kv_data_bytes", "gauge", "Size of keys and values on this member."),
    Metric(
        "twisted_kv_memory_limit_bytes",
        "gauge",
        "Memory that the server may use.",
        act_when="`process_resident_memory_bytes` is near it",
    ),
    Metric(
        "twisted_kv_memory_capacity_bytes",
        "gauge",
        "Estimated memory available for data.",
        act_when="it falls: other programs are using the memory",
    ),
    Metric(
        "twisted_kv_memory_need_bytes",
        "gauge",
        "Estimated memory used by the data.",
        act_when="above 80% of capacity: free or add memory",
    ),
    Metric(
        "twisted_kv_quota_used_bytes",
        "gauge",
        "Cluster-wide usage; from leaders.",
        ("quota",),
        act_when="above 80% of the limit, unless it evicts",
    ),
    Metric("twisted_kv_quota_limit_bytes", "gauge", "The quota's limit.", ("quota",)),
    Metric("twisted_kv_quota_evicts", "gauge", "1 for a cache.", ("quota",)),
    Metric("twisted_kv_quota_exhausted", "gauge", "1 while rejecting writes.", ("quota",), act_when="1"),
    Metric("twisted_kv_quota_rejections_total", "counter", "Rejected writes.", ("quota",)),
    Metric("twisted_kv_quota_evictions_total", "counter", "Evicted keys.", ("quota",)),
    Metric("twisted_kv_memory_full", "gauge", "1 if the group is rejecting new data.", act_when="1"),
    Metric(
        "twisted_kv_memory_lacking",
        "gauge",
        "1 if the member is inactive because its group's data does not fit in memory.",
        act_when="1",
    ),
    Metric(
        "twisted_kv_shards_waiting_for_memory",
        "gauge",
        "Shards that this leader has too little memory to receive.",
        act_when="above 0",
    ),
    Metric(
        "twisted_kv_shards", "gauge", "Shards that this group serves, or still holds because it was the last to leave."
    ),
    Metric("twisted_kv_shard_keys", "gauge", "Keys in the shard.", ("shard",)),
    Metric(
        "twisted_kv_shard_bytes",
        "gauge",
        "Size of keys and values in the shard.",
        ("shard",),
        act_when="one shard dominates",
    ),
    Metric(
        "twisted_kv_shard_operations_total",
        "counter",
        "Operations on the shard: a `write` counts on every replica, a `read` only where it was served.",
        ("shard", "operation"),
        act_when="one shard dominates: move it, or spread its keys",
    ),
    Metric("twisted_kv_expiring_keys", "gauge", "Keys with a time to live or a lease."),
    Metric(
        "twisted_kv_leases",
        "gauge",
        "Leases on this member; a lease counts once per shard in which it has keys.",
        act_when="it grows without new clients: leases are not being revoked",
    ),
    Metric(
        "twisted_kv_queue_jobs",
        "gauge",
        "Jobs in a queue that this leader serves: `waiting`, `running`, `delayed` or `failed`. A queue is reported "
        "only while it has jobs, workers, partitions or deduplication IDs. If it has partitions, sum over the groups.",
        ("queue", "state"),
        act_when="`waiting` keeps growing: add workers. `failed` is above 0: `twisted-kv queue jobs` shows the errors",
    ),
    Metric(
        "twisted_kv_queue_oldest_job_seconds",
        "gauge",
        "Time since the oldest unfinished job was first due, excluding failed jobs.",
        ("queue",),
        act_when="longer than your jobs should take: the workers are down or too few, or a job keeps failing",
    ),
    Metric(
        "twisted_kv_queue_older_workers",
        "gauge",
        "Lower bound on a partitioned queue's workers older than 0.5. They get only the first partition's jobs.",
        ("queue",),
        act_when="above 0: upgrade these workers",
    ),
    Metric(
        "twisted_kv_queues_omitted",
        "gauge",
        "1 if the group has over 100 queues, so its metrics omit the rest.",
        act_when="1: use `twisted-kv queue list`",
    ),
    Metric(
        "twisted_kv_watches",
        "gauge",
        "Watch requests waiting at this leader: about one per client and hash tag.",
        act_when="near 50,000: additional requests return at once, so clients poll constantly",
    ),
    Metric(
        "twisted_kv_watch_history_bytes",
        "gauge",
        "Size of the history kept for watches.",
        act_when="it uses too much memory: lower `--history-bytes`, or watch only prefixes with a hash tag",
    ),
    Metric("twisted_kv_transactions_total", "counter", "Transactions applied."),
    Metric(
        "twisted_kv_two_phase_commits_total",
        "counter",
        "Cross-group or very large transactions coordinated by this group.",
        act_when="a large share of writes: give keys that change together the same hash tag",
    ),
    Metric(
        "twisted_kv_aborts_total",
        "counter",
        "Cross-group transactions aborted because a group did not lock its keys in time. Clients retry them.",
        act_when="it grows while all groups have leaders: too many transactions use the same keys",
    ),
    Metric(
        "twisted_kv_open_transactions",
        "gauge",
        "Unfinished cross-group transactions coordinated by this group.",
    ),
    Metric("twisted_kv_locks", "gauge", "Locks held by cross-group transactions: one per transaction and shard."),
    Metric(
        "twisted_kv_oldest_lock_seconds",
        "gauge",
        "Age of a leader's oldest cross-group transaction lock. The `home` label is the coordinating group's gid. "
        "`waits_for` has the literal value `home` if that group is unresponsive, and `decision` otherwise.",
        ("home", "waits_for"),
        act_when="above 10: repair the coordinator's group",
    ),
    Metric(
        "twisted_kv_lease_changes_total",
        "counter",
        "Leases granted, renewed and revoked.",
        act_when="a large share of writes: use longer TTLs",
    ),
    Metric(
        "twisted_kv_comparisons_total",
        "counter",
        "Replica consistency checks run by this leader: `same`, `differ` (some members differ from the majority, and "
        "are stopped automatically), `undecided` (no majority agrees) or `skipped` (too few members took part).",
        ("result",),
        act_when="`differ` or `undecided` grows",
    ),
    Metric(
        "twisted_kv_migrations",
        "gauge",
        "Shards moving in or out, or not yet deleted at the source.",
        act_when="it does not return to 0",
    ),
    Metric("twisted_kv_migrations_completed_total", "counter", "Shards completely received by this leader."),
    Metric(
        "twisted_kv_migration_bytes_total",
        "counter",
        "Shard bytes received by this leader (`taken`) or sent by any replica (`given`).",
        ("direction",),
    ),
    Metric(
        "twisted_kv_migration_pause_seconds",
        "histogram",
        "How long each incoming shard was unavailable during its move.",
        act_when="above 1",
    ),
    Metric(
        "twisted_kv_migration_arrived_bytes",
        "gauge",
        "Bytes received so far for incoming shards.",
        act_when="it stops growing during a migration",
    ),
    Metric("twisted_kv_migration_expected_bytes", "gauge", "Total size of incoming shards."),
)


def _with_member(metric: Metric) -> Metric:
    return metric._replace(labels=MEMBER + metric.labels)


SECTIONS: Final = {
    "Servers": _OF_SERVERS,
    "Hosts": _OF_HOSTS,
    "Controllers and group members": tuple(map(_with_member, _OF_MEMBERS)),
    "Group members only": tuple(map(_with_member, _OF_GROUPS)),
}
METRICS: Final = {metric.name: metric for section in SECTIONS.values() for metric in section}
