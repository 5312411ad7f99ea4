"""All metrics: name, kind, labels and help text. docs/reference/metrics.md explains them; ``samples`` has their values.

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
    """

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


_OF_SERVERS: Final = (
    Metric(
        "twisted_kv_build_info", "gauge", "Software versions; always 1.", ("version", "twisted", "python", "sqlite")
    ),
    Metric("twisted_kv_reactor_stall_seconds", "gauge", "Longest block of the reactor in the last minute."),
    Metric("twisted_kv_reactor_stall_longest_seconds", "gauge", "Longest block of the reactor since the start."),
    Metric("twisted_kv_connections", "gauge", "Open connections to this server."),
    Metric("twisted_kv_connections_accepted_total", "counter", "Accepted connections."),
    Metric("twisted_kv_connections_refused_total", "counter", "Connections refused: there were too many."),
    Metric("twisted_kv_complaints_total", "counter", "Connections closed for errors, and calls that hit a bug."),
    Metric("twisted_kv_refusals_total", "counter", "Refused calls and logins of clients.", ("role", "reason")),
    Metric("twisted_kv_certificate_expiry_seconds", "gauge", "Time until a certificate or its authority expires."),
    Metric("twisted_kv_certificate_files_unusable", "gauge", "1: new files do not match, the old ones are used."),
    Metric("twisted_kv_transfer_bytes", "gauge", "Large requests and answers in transfer."),
    Metric("twisted_kv_redis_connections", "gauge", "Open connections to --redis."),
    Metric("twisted_kv_redis_commands_total", "counter", "Commands of Redis clients that were answered."),
    Metric("twisted_kv_etcd_connections", "gauge", "Open connections to --etcd."),
    Metric("twisted_kv_etcd_calls_total", "counter", "Calls to --etcd that have ended.", ("api", "code")),
)
_OF_HOSTS: Final = (
    Metric("twisted_kv_host_reports", "gauge", "1: this host reports to the controllers."),
    Metric("twisted_kv_server_ready", "gauge", "1: this server of the host runs and is ready.", ("server",)),
    Metric("twisted_kv_host_silent_seconds", "gauge", "Time without a report, or 0 if the host answers.", ("host",)),
    Metric("twisted_kv_host_maintenance_seconds", "gauge", "What is left of the maintenance of a host.", ("host",)),
    Metric("twisted_kv_host_slow", "gauge", "1: the host has a slow disk, or is far from the others.", ("host",)),
    Metric("twisted_kv_broken_links", "gauge", "Pairs of running hosts of which one does not reach the other."),
    Metric("twisted_kv_hosts_survived", "gauge", "Further hosts that may fail; -1: a group cannot serve."),
    Metric("twisted_kv_placement_steps", "gauge", "Steps of the placement that are in progress."),
    Metric("twisted_kv_placement_blocked", "gauge", "Problems of the placement that need an administrator."),
    Metric("twisted_kv_backup_age_seconds", "gauge", "Age of the last good regular backup."),
    Metric("twisted_kv_backup_interval_seconds", "gauge", "Time between two regular backups, as it is set."),
    Metric("twisted_kv_placement_warnings", "gauge", "Warnings of the placement: a group depends on one zone."),
)
_OF_MEMBERS: Final = (
    Metric("twisted_kv_formed", "gauge", "1: the group has formed."),
    Metric("twisted_kv_voter", "gauge", "1: the member votes; 0: it is a learner or a spare."),
    Metric("twisted_kv_spare", "gauge", "1: the member is a spare."),
    Metric("twisted_kv_spares_ready", "gauge", "Spares that have caught up with this leader."),
    Metric("twisted_kv_has_leader", "gauge", "1: the member knows a leader."),
    Metric("twisted_kv_is_leader", "gauge", "1: the member is the leader."),
    Metric("twisted_kv_term", "gauge", "Current term."),
    Metric("twisted_kv_leader_changes_total", "counter", "New leaders seen by this member."),
    Metric("twisted_kv_elections_total", "counter", "Elections started by this member."),
    Metric("twisted_kv_entries_committed_total", "counter", "Index of the last entry known to be committed."),
    Metric("twisted_kv_entries_applied_total", "counter", "Index of the last entry applied."),
    Metric("twisted_kv_proposals_made_total", "counter", "Commands appended to the log by this member as leader."),
    Metric("twisted_kv_proposals_applied_total", "counter", "Commands applied."),
    Metric("twisted_kv_proposals_pending", "gauge", "Commands in the log of this leader without an answer yet."),
    Metric("twisted_kv_proposals_failed_total", "counter", "Commands in the log that got no answer.", ("reason",)),
    Metric("twisted_kv_reads_total", "counter", "Linearizable reads answered."),
    Metric("twisted_kv_reads_pending", "gauge", "Linearizable reads without an answer yet."),
    Metric("twisted_kv_requests_total", "counter", "Requests, by verb and outcome.", ("verb", "outcome")),
    Metric("twisted_kv_log_fsync_seconds", "histogram", "Time to make log entries durable."),
    Metric("twisted_kv_apply_seconds", "histogram", "Time to apply one batch of committed entries."),
    Metric("twisted_kv_log_entries", "gauge", "Entries in the log."),
    Metric("twisted_kv_log_bytes", "gauge", "Size of the log file and its write-ahead log."),
    Metric("twisted_kv_database_bytes", "gauge", "Size of the data file and its write-ahead log."),
    Metric("twisted_kv_disk_free_bytes", "gauge", "Free space on the disk of the directory."),
    Metric("twisted_kv_disk_full", "gauge", "1: the disk is full; the member neither leads nor votes."),
    Metric("twisted_kv_disk_stalled", "gauge", "1: a write to the log does not finish, or finds no space."),
    Metric("twisted_kv_checkpoint_seconds", "histogram", "Duration of a checkpoint in the background."),
    Metric("twisted_kv_checkpoint_rows_total", "counter", "Rows written by checkpoints."),
    Metric("twisted_kv_snapshots_fetched_total", "counter", "Snapshots installed from a peer."),
    Metric("twisted_kv_snapshots_failed_total", "counter", "Snapshots from a peer that could not be installed."),
    Metric("twisted_kv_snapshot_arrived_bytes", "gauge", "Received bytes of a snapshot in transfer, or 0."),
    Metric("twisted_kv_peer_active", "gauge", "1: this leader gets answers from the peer.", ("peer",)),
    Metric("twisted_kv_peer_lag_entries", "gauge", "Log entries of this leader that the peer lacks.", ("peer",)),
    Metric("twisted_kv_peer_reachable", "gauge", "1: the peer answered the last probe.", ("peer",)),
    Metric("twisted_kv_peer_round_trip_seconds", "histogram", "Duration of a probe of the peer.", ("peer",)),
    Metric("twisted_kv_outbox_bytes", "gauge", "Bytes queued for the peer.", ("peer",)),
    Metric("twisted_kv_configuration", "gauge", "Number of the current configuration."),
    Metric("twisted_kv_sessions", "gauge", "Sessions of clients."),
)
_OF_GROUPS: Final = (
    Metric("twisted_kv_alone", "gauge", "1: this leader of a group of two is its only voter."),
    Metric("twisted_kv_controllers", "gauge", "Controllers in the settings."),
    Metric("twisted_kv_controllers_reachable", "gauge", "Controllers that answered the last probe."),
    Metric("twisted_kv_keys", "gauge", "Keys in all shards held."),
    Metric("twisted_kv_data_bytes", "gauge", "Size of keys and values in all shards held."),
    Metric("twisted_kv_memory_limit_bytes", "gauge", "Memory that the server may use."),
    Metric("twisted_kv_memory_capacity_bytes", "gauge", "Estimated size of the data that the server can hold."),
    Metric("twisted_kv_memory_need_bytes", "gauge", "Estimated size of its data in memory."),
    Metric("twisted_kv_memory_full", "gauge", "1: the group refuses further data."),
    Metric("twisted_kv_memory_lacking", "gauge", "1: the member stays out of its group, whose data do not fit."),
    Metric("twisted_kv_shards_waiting_for_memory", "gauge", "Shards that this leader lacks the memory to receive."),
    Metric("twisted_kv_shards", "gauge", "Shards served or parked."),
    Metric("twisted_kv_shard_keys", "gauge", "Keys in the shard.", ("shard",)),
    Metric("twisted_kv_shard_bytes", "gauge", "Size of keys and values in the shard.", ("shard",)),
    Metric(
        "twisted_kv_shard_operations_total", "counter", "Operations executed on the shard here.", ("shard", "operation")
    ),
    Metric("twisted_kv_expiring_keys", "gauge", "Keys with a time to live or a lease."),
    Metric("twisted_kv_leases", "gauge", "Leases, in all shards held."),
    Metric("twisted_kv_queue_jobs", "gauge", "Jobs of a queue that this leader serves.", ("queue", "state")),
    Metric("twisted_kv_queue_oldest_job_seconds", "gauge", "Age of the oldest due job of the queue.", ("queue",)),
    Metric("twisted_kv_queues_omitted", "gauge", "1: the group has more queues than its metrics show."),
    Metric("twisted_kv_watches", "gauge", "Requests of watches that wait for changes at this leader."),
    Metric("twisted_kv_watch_history_bytes", "gauge", "Size of the changes that are kept for watches."),
    Metric("twisted_kv_transactions_total", "counter", "Transactions applied."),
    Metric("twisted_kv_two_phase_commits_total", "counter", "Transactions over several groups that were begun here."),
    Metric("twisted_kv_aborts_total", "counter", "Such transactions that were aborted, since a group did not vote."),
    Metric("twisted_kv_open_transactions", "gauge", "Such transactions that were begun here and have not ended."),
    Metric("twisted_kv_locks", "gauge", "Locks of transactions over several groups, one for each shard."),
    Metric("twisted_kv_oldest_lock_seconds", "gauge", "Age of the oldest lock of this leader.", ("home", "waits_for")),
    Metric("twisted_kv_lease_changes_total", "counter", "Leases granted, renewed and revoked."),
    Metric("twisted_kv_comparisons_total", "counter", "Comparisons of members by this leader.", ("result",)),
    Metric("twisted_kv_migrations", "gauge", "Shards moving in or out, or not yet deleted at the source."),
    Metric("twisted_kv_migrations_completed_total", "counter", "Shards completely received by this leader."),
    Metric("twisted_kv_migration_bytes_total", "counter", "Bytes of shards received or sent.", ("direction",)),
    Metric("twisted_kv_migration_pause_seconds", "histogram", "Time for which no group served a received shard."),
    Metric("twisted_kv_migration_arrived_bytes", "gauge", "Received bytes of the shards that are moving in."),
    Metric("twisted_kv_migration_expected_bytes", "gauge", "Total bytes of the shards that are moving in."),
)


def _with_member(metric: Metric) -> Metric:
    return metric._replace(labels=MEMBER + metric.labels)


METRICS: Final = {
    metric.name: metric for metric in (*_OF_SERVERS, *_OF_HOSTS, *map(_with_member, (*_OF_MEMBERS, *_OF_GROUPS)))
}
