"""All metrics: name, kind, labels and help text. ``samples`` has their values; docs/generate.py lists them.

Names follow the conventions of Prometheus: base units, and ``_total`` for counters. The number of values of a label is
limited: no label contains a key or a value, and only ``queue`` a name that a program chose (web/queue_counts).
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

MEMBER: Final = ("kind", "gid", "node")


class Metric(NamedTuple):
    """One metric.

    Attributes:
        name: as in Prometheus; a histogram has three series, with further endings.
        labels: without those of the member.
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
        act_when="servers differ for longer than an upgrade",
    ),
    Metric(
        "twisted_kv_reactor_stall_seconds",
        "gauge",
        "Longest time in the last minute in which the server answered nothing.",
        act_when="above 0.25: from 0.4 on it causes an election",
    ),
    Metric("twisted_kv_reactor_stall_longest_seconds", "gauge", "Longest block of the reactor since the start."),
    Metric(
        "twisted_kv_connections",
        "gauge",
        "Open connections to this server.",
        act_when="near `--connections-max`: at that limit, the connection that was idle for longest is closed",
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
        "Connections refused because all others were busy.",
        act_when="it grows",
    ),
    Metric(
        "twisted_kv_complaints_total",
        "counter",
        "Connections closed for errors, and calls that hit a bug.",
        act_when="it grows: see the log",
    ),
    Metric(
        "twisted_kv_refusals_total",
        "counter",
        "Refused calls and logins of clients.",
        ("role", "reason"),
        act_when="`login` or `claim` grows: possible attack; `rights` grows: a user lacks a prefix",
    ),
    Metric(
        "twisted_kv_certificate_expiry_seconds",
        "gauge",
        "Time until a certificate or its authority expires.",
        act_when="below 1,209,600 (two weeks): renew",
    ),
    Metric(
        "twisted_kv_certificate_files_unusable",
        "gauge",
        "1: new files do not match, the old ones are used.",
        act_when="1",
    ),
    Metric(
        "twisted_kv_transfer_bytes",
        "gauge",
        "Large requests and answers in transfer.",
        act_when="it stays high: further ones get `Overloaded`",
    ),
    Metric(
        "twisted_kv_redis_connections",
        "gauge",
        "Open connections to --redis.",
        act_when="near `--connections-max`: then new ones are refused",
    ),
    Metric("twisted_kv_redis_commands_total", "counter", "Commands of Redis clients that were answered."),
    Metric("twisted_kv_etcd_connections", "gauge", "Open connections to --etcd.", act_when="near `--connections-max`"),
    Metric(
        "twisted_kv_etcd_calls_total",
        "counter",
        "Calls to --etcd that have ended, by `grpc` or `json`, and by the code of gRPC; 0 is success.",
        ("api", "code"),
        act_when="4 or 14 grows: no leader; 8 grows: a limit was reached",
    ),
)
_OF_HOSTS: Final = (
    Metric(
        "twisted_kv_host_reports",
        "gauge",
        "1: this host reports to the controllers.",
        act_when="0: the host is cut off, or the controllers have no majority",
    ),
    Metric(
        "twisted_kv_server_ready",
        "gauge",
        "1: this server of the host runs and is ready.",
        ("server",),
        act_when="0 for longer than a start or a copy",
    ),
    Metric(
        "twisted_kv_host_silent_seconds",
        "gauge",
        "Time without a report, or 0 if the host answers.",
        ("host",),
        act_when="above 0 for longer than a restart",
    ),
    Metric("twisted_kv_host_maintenance_seconds", "gauge", "What is left of the maintenance of a host.", ("host",)),
    Metric(
        "twisted_kv_host_slow",
        "gauge",
        "1: the host has a slow disk, or is far from the others.",
        ("host",),
        act_when="1, unless the host is meant to be far",
    ),
    Metric(
        "twisted_kv_broken_links",
        "gauge",
        "Pairs of running hosts of which one does not reach the other.",
        act_when="above 0: `twisted-kv host list` names them",
    ),
    Metric(
        "twisted_kv_hosts_survived",
        "gauge",
        "Further hosts that may fail; -1: a group cannot serve.",
        act_when="lower than usual",
    ),
    Metric(
        "twisted_kv_placement_steps",
        "gauge",
        "Steps of the placement that are in progress or waited for.",
        act_when="it does not return to 0",
    ),
    Metric(
        "twisted_kv_placement_blocked",
        "gauge",
        "Problems of the placement that need an administrator.",
        act_when="above 0: see `twisted-kv host list`",
    ),
    Metric(
        "twisted_kv_backup_age_seconds",
        "gauge",
        "Time since the last good regular backup began; without one, since they were set up.",
        act_when="above two intervals: `twisted-kv status` says why",
    ),
    Metric("twisted_kv_backup_interval_seconds", "gauge", "Time between two regular backups, as it is set."),
    Metric(
        "twisted_kv_placement_warnings",
        "gauge",
        "Warnings of the placement: a group depends on one zone.",
        act_when="above 0: a group depends on one zone",
    ),
)
_OF_MEMBERS: Final = (
    Metric(
        "twisted_kv_formed",
        "gauge",
        "1: the server is a member of a group.",
        act_when="0 for longer than a start: its log says for what it waits",
    ),
    Metric(
        "twisted_kv_voter",
        "gauge",
        "1: the member votes; 0: it is a learner or a spare.",
        act_when="0, unless it is a spare: it is waiting to be added, or catching up",
    ),
    Metric("twisted_kv_spare", "gauge", "1: the member is a spare.", act_when="it changes: a server was replaced"),
    Metric(
        "twisted_kv_spares_ready",
        "gauge",
        "Spares that have caught up with this leader.",
        act_when="fewer than you run",
    ),
    Metric(
        "twisted_kv_has_leader", "gauge", "1: the member knows a leader.", act_when="0 for seconds: it serves nothing"
    ),
    Metric("twisted_kv_is_leader", "gauge", "1: the member is the leader.", act_when="no member of a group has 1"),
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
        act_when="it grows without a new leader: the network fails in one direction",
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
        "Index of the last entry applied.",
        act_when="far below `twisted_kv_entries_committed_total`",
    ),
    Metric("twisted_kv_proposals_made_total", "counter", "Commands appended to the log by this member as leader."),
    Metric("twisted_kv_proposals_applied_total", "counter", "Commands applied."),
    Metric(
        "twisted_kv_proposals_pending",
        "gauge",
        "Commands in the log of this leader without an answer yet.",
        act_when="it stays high: a majority is missing",
    ),
    Metric(
        "twisted_kv_proposals_failed_total",
        "counter",
        "Commands in the log that got no answer: `overwritten` (not executed) or `abandoned` (unknown).",
        ("reason",),
        act_when="it grows without changes of leader",
    ),
    Metric("twisted_kv_reads_total", "counter", "Linearizable reads answered."),
    Metric(
        "twisted_kv_reads_pending",
        "gauge",
        "Linearizable reads without an answer yet.",
        act_when="it stays high: a majority is missing",
    ),
    Metric(
        "twisted_kv_requests_total",
        "counter",
        "Requests, by verb and outcome.",
        ("verb", "outcome"),
        act_when="`busy` grows: overload; `error` grows: a bug",
    ),
    Metric(
        "twisted_kv_log_fsync_seconds",
        "histogram",
        "Time to make log entries durable.",
        act_when="above 0.1: every write takes as long",
    ),
    Metric(
        "twisted_kv_apply_seconds",
        "histogram",
        "Time to apply one batch of committed entries.",
        act_when="above 0.1: heartbeats are as late",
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
        "Free space on the disk of the directory.",
        act_when="below twice the database",
    ),
    Metric("twisted_kv_disk_full", "gauge", "1: the disk is full; the member neither leads nor votes.", act_when="1"),
    Metric(
        "twisted_kv_disk_stalled", "gauge", "1: a write to the log does not finish, or finds no space.", act_when="1"
    ),
    Metric(
        "twisted_kv_checkpoint_seconds",
        "histogram",
        "Duration of a checkpoint in the background.",
        act_when="minutes: the log grows meanwhile",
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
        "Received bytes of a snapshot in transfer, or 0.",
        act_when="it does not move",
    ),
    Metric("twisted_kv_peer_active", "gauge", "1: this leader gets answers from the peer.", ("peer",), act_when="0"),
    Metric(
        "twisted_kv_peer_lag_entries",
        "gauge",
        "Log entries of this leader that the peer lacks.",
        ("peer",),
        act_when="it grows while the peer is active",
    ),
    Metric(
        "twisted_kv_peer_reachable",
        "gauge",
        "1: the peer answered the last probe, which is sent every 5 s.",
        ("peer",),
        act_when="0 on one side only: the link fails in one direction",
    ),
    Metric(
        "twisted_kv_peer_round_trip_seconds",
        "histogram",
        "Duration of a probe of the peer, including queues.",
        ("peer",),
        act_when="above 0.1",
    ),
    Metric(
        "twisted_kv_outbox_bytes",
        "gauge",
        "Bytes queued for the peer.",
        ("peer",),
        act_when="it grows: at the limit messages are dropped",
    ),
    Metric(
        "twisted_kv_configuration",
        "gauge",
        "Number of the current configuration.",
        act_when="groups differ for long: a move is stuck",
    ),
    Metric("twisted_kv_sessions", "gauge", "Sessions of clients."),
)
_OF_GROUPS: Final = (
    Metric(
        "twisted_kv_alone",
        "gauge",
        "1: this leader of a group of two is its only voter.",
        act_when="1 for longer than a restart",
    ),
    Metric("twisted_kv_controllers", "gauge", "Controllers in the settings."),
    Metric(
        "twisted_kv_controllers_reachable",
        "gauge",
        "Controllers that answered the last probe.",
        act_when="0: the group serves, but gets no new configuration",
    ),
    Metric("twisted_kv_keys", "gauge", "Keys in all shards held."),
    Metric("twisted_kv_data_bytes", "gauge", "Size of keys and values in all shards held."),
    Metric(
        "twisted_kv_memory_limit_bytes",
        "gauge",
        "Memory that the server may use.",
        act_when="`process_resident_memory_bytes` is near it",
    ),
    Metric(
        "twisted_kv_memory_capacity_bytes",
        "gauge",
        "Estimated size of the data that the server can hold.",
        act_when="it falls: other programs use the memory",
    ),
    Metric(
        "twisted_kv_memory_need_bytes",
        "gauge",
        "Estimated size of its data in memory.",
        act_when="above 80 % of the capacity: make room",
    ),
    Metric("twisted_kv_memory_full", "gauge", "1: the group refuses further data.", act_when="1"),
    Metric(
        "twisted_kv_memory_lacking",
        "gauge",
        "1: the member stays out of its group, whose data do not fit.",
        act_when="1",
    ),
    Metric(
        "twisted_kv_shards_waiting_for_memory",
        "gauge",
        "Shards that this leader lacks the memory to receive.",
        act_when="above 0",
    ),
    Metric("twisted_kv_shards", "gauge", "Shards served or parked."),
    Metric("twisted_kv_shard_keys", "gauge", "Keys in the shard.", ("shard",)),
    Metric(
        "twisted_kv_shard_bytes",
        "gauge",
        "Size of keys and values in the shard.",
        ("shard",),
        act_when="one has much of the total",
    ),
    Metric(
        "twisted_kv_shard_operations_total",
        "counter",
        "Operations on the shard: a `write` counts on every replica, a `read` where it was answered.",
        ("shard", "operation"),
        act_when="one has much of the total: move it, or spread its keys",
    ),
    Metric("twisted_kv_expiring_keys", "gauge", "Keys with a time to live or a lease."),
    Metric(
        "twisted_kv_leases",
        "gauge",
        "Leases in all shards held; one with keys in several shards counts in each.",
        act_when="it grows without more clients: leases are not revoked",
    ),
    Metric(
        "twisted_kv_queue_jobs",
        "gauge",
        "Jobs of a queue that this leader serves: `waiting`, `running`, `delayed` or `failed`. A queue without jobs, "
        "ids and workers has no series.",
        ("queue", "state"),
        act_when="`waiting` keeps growing: add workers. `failed` is above 0: `twisted-kv queue jobs` shows the errors",
    ),
    Metric(
        "twisted_kv_queue_oldest_job_seconds",
        "gauge",
        "Age of the oldest job that is neither done nor failed, from when it was first due.",
        ("queue",),
        act_when="longer than your jobs should take: the workers are down or too few, or a job keeps failing",
    ),
    Metric(
        "twisted_kv_queues_omitted",
        "gauge",
        "1: the group has more than 100 queues, and its metrics leave out the others.",
        act_when="1: use `twisted-kv queue list`",
    ),
    Metric(
        "twisted_kv_watches",
        "gauge",
        "Requests of watches that wait at this leader: about one for each client and tag.",
        act_when="near 50,000: further ones are not held, so clients ask all the time",
    ),
    Metric(
        "twisted_kv_watch_history_bytes",
        "gauge",
        "Size of the changes that are kept for watches.",
        act_when="it takes much of the memory: lower `--history-bytes`, or watch only prefixes with a tag",
    ),
    Metric("twisted_kv_transactions_total", "counter", "Transactions applied."),
    Metric(
        "twisted_kv_two_phase_commits_total",
        "counter",
        "Transactions over several groups that were begun here.",
        act_when="it is much of all writes: give keys that change together a tag",
    ),
    Metric(
        "twisted_kv_aborts_total",
        "counter",
        "Transactions over several groups that were aborted, since a group did not lock in time. Clients repeat them.",
        act_when="it grows while all groups have leaders: too many transactions use the same keys",
    ),
    Metric(
        "twisted_kv_open_transactions",
        "gauge",
        "Transactions over several groups that were begun here and have not ended.",
    ),
    Metric("twisted_kv_locks", "gauge", "Locks of transactions over several groups, one for each shard."),
    Metric(
        "twisted_kv_oldest_lock_seconds",
        "gauge",
        "Age of the oldest lock of a transaction over several groups, at a leader. It waits for the `home` group if "
        "that does not answer, otherwise for the `decision`.",
        ("home", "waits_for"),
        act_when="above 10: bring that group back",
    ),
    Metric(
        "twisted_kv_lease_changes_total",
        "counter",
        "Leases granted, renewed and revoked.",
        act_when="it is much of all writes: use longer times to live",
    ),
    Metric(
        "twisted_kv_comparisons_total",
        "counter",
        "Comparisons of members by this leader: `same`, `differ` (a minority is stopped), `undecided` (no majority "
        "agrees) or `skipped` (too few took part).",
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
        "Bytes of shards `taken` by this leader, or `given` by any replica.",
        ("direction",),
    ),
    Metric(
        "twisted_kv_migration_pause_seconds",
        "histogram",
        "Time for which no group served a received shard.",
        act_when="above 1",
    ),
    Metric(
        "twisted_kv_migration_arrived_bytes",
        "gauge",
        "Received bytes of the shards that are moving in.",
        act_when="it does not move during a migration",
    ),
    Metric("twisted_kv_migration_expected_bytes", "gauge", "Total bytes of the shards that are moving in."),
)


def _with_member(metric: Metric) -> Metric:
    return metric._replace(labels=MEMBER + metric.labels)


SECTIONS: Final = {
    "Servers": _OF_SERVERS,
    "Hosts": _OF_HOSTS,
    "Members": tuple(map(_with_member, _OF_MEMBERS)),
    "Members of groups": tuple(map(_with_member, _OF_GROUPS)),
}
METRICS: Final = {metric.name: metric for section in SECTIONS.values() for metric in section}
