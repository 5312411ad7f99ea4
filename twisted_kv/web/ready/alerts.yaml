# Alert rules for Prometheus: https://prometheus.io/docs/prometheus/latest/configuration/alerting_rules/
# Adapt the thresholds to your cluster. docs/reference/metrics.md explains the metrics.
groups:
  - name: twisted-kv
    rules:
      # A host is identified by the "instance" label without its port.
      - alert: TwistedKvHostDown
        expr: >-
          count by (job, host) (label_replace(up == 0, "host", "$1", "instance", "(.*):[0-9]+")) > 1
          unless on (job, host) label_replace(up == 1, "host", "$1", "instance", "(.*):[0-9]+")
          and on (job) twisted_kv_build_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "None of the {{ $value }} servers on host {{ $labels.host }} can be scraped"
          description: twisted-kv status lists the servers, and how many more failures each group can survive.

      - alert: TwistedKvHostCritical
        expr: >-
          count by (job, kind, gid, host)
          (label_replace(twisted_kv_voter == 1, "host", "$1", "instance", "(.*):[0-9]+")) > 1
          >= on (job, kind, gid) group_left () count by (job, kind, gid) (twisted_kv_voter == 1) / 2
          and on (job) count by (job)
          (count by (job, host) (label_replace(up, "host", "$1", "instance", "(.*):[0-9]+"))) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Losing host {{ $labels.host }} would stop {{ $labels.kind }} {{ $labels.gid }}"
          description: The host has {{ $value }} of the voters, which is at least half. Move one to another host.

      - alert: TwistedKvServerDown
        expr: >-
          label_replace(up == 0, "host", "$1", "instance", "(.*):[0-9]+")
          unless on (job, host) (
          count by (job, host) (label_replace(up == 0, "host", "$1", "instance", "(.*):[0-9]+")) > 1
          unless on (job, host) label_replace(up == 1, "host", "$1", "instance", "(.*):[0-9]+"))
          and on (job) twisted_kv_build_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Start or repair it. A group serves as long as a majority of its members is up.

      # The next seven rules are for kv-host clusters. The controller leader reports on all hosts.
      - alert: TwistedKvHostSilent
        expr: >-
          max by (job, host) (twisted_kv_host_silent_seconds) > 0
          unless on (job, host) twisted_kv_host_maintenance_seconds > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Host {{ $labels.host }} is not reporting to the controllers"
          description: Restart it, or run twisted-kv host remove if it is permanently gone.

      - alert: TwistedKvServerNotReady
        expr: twisted_kv_server_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} on {{ $labels.instance }} is down or not ready"
          description: See the host's /readyz and twisted-kv host list. A large data copy can take this long.

      - alert: TwistedKvPlacementBlocked
        expr: max by (job) (twisted_kv_placement_blocked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster cannot replace or move a server without an administrator
          description: twisted-kv host list shows the reason. Usually the cluster needs another host.

      - alert: TwistedKvBackupOld
        expr: max by (job) (twisted_kv_backup_age_seconds / twisted_kv_backup_interval_seconds) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No scheduled backup has succeeded for over two intervals
          description: twisted-kv status shows the age of the last good backup, and why the last attempt failed.

      - alert: TwistedKvArchiveBehind
        expr: min by (job) (twisted_kv_archive_lag_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Recent changes are not in the backups
          description: twisted-kv status shows why. Repair it before the groups run out of room for the changes.

      - alert: TwistedKvArchiveFailing
        expr: min by (job) (twisted_kv_archive_failing) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Changes cannot be archived
          description: twisted-kv status shows the error. Usually the destination is full, unreachable or missing.

      - alert: TwistedKvArchiveGap
        expr: min by (job) (twisted_kv_archive_gap) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The archive has a gap, and no full backup has closed it yet
          description: The backup starts by itself. twisted-kv status shows whether it is running or has failed.

      - alert: TwistedKvZoneCritical
        expr: max by (job) (twisted_kv_placement_warnings) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Losing one zone would stop a group
          description: The cluster needs replica slots in three zones. twisted-kv host list shows the zones.

      - alert: TwistedKvLinkBroken
        expr: max by (job) (twisted_kv_broken_links) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Two running hosts cannot reach each other"
          description: twisted-kv host list names them. Check the network and the firewalls between them.

      - alert: TwistedKvHostCannotReport
        expr: twisted_kv_host_reports == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot report to the controllers"
          description: If all hosts have this alert, the controllers have no majority. Otherwise check the network.

      - alert: TwistedKvGroupUnserved
        expr: max by (job) (twisted_kv_hosts_survived) < 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A group has no leader
          description: Some keys are unavailable. twisted-kv host list shows the group's hosts.

      - alert: TwistedKvNoLeader
        expr: max by (job, kind, gid) (twisted_kv_has_leader * twisted_kv_voter) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.gid }} has no leader"
          description: >-
            No voter has a leader, so no requests are served. Most likely, a majority of the members are down or cannot
            reach each other. Check /readyz?verbose on each one.

      # A cluster of hosts removes groups automatically; TwistedKvGroupUnserved covers that case.
      - alert: TwistedKvGroupGone
        expr: >-
          max by (job, kind, gid) (max_over_time(twisted_kv_formed[1h]))
          unless on (job, kind, gid) max by (job, kind, gid) (twisted_kv_formed)
          unless on (job) twisted_kv_hosts_survived
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No member of {{ $labels.kind }} {{ $labels.gid }} can be scraped"
          description: All of its servers are down; start them. If the group was removed, this alert clears after an hour.

      - alert: TwistedKvGroupOnOneServer
        expr: max by (job, gid) (twisted_kv_alone) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.gid }} is degraded: only one server is active"
          description: >-
            New writes are on one disk only, and the group stops if this server fails. Start the other one, or replace
            it. See "A two-server group" in docs/controllers-and-groups/procedures.md.

      - alert: TwistedKvMemberAlone
        expr: twisted_kv_has_leader == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }} has no leader"
          description: It cannot reach a majority of the members. Check its network and its addresses.

      - alert: TwistedKvNotFormed
        expr: twisted_kv_formed == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }} is waiting for its group to form"
          description: A new group forms once every listed peer has responded with an empty directory.

      - alert: TwistedKvLeaderChanges
        expr: max by (job, kind, gid) (increase(twisted_kv_leader_changes_total[10m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.gid }} keeps changing leaders"
          description: >-
            Each change interrupts writes. Look for a blocked reactor, slow disks and lost messages. If the network or
            the disks are always slow, raise --round-trip-ms.

      - alert: TwistedKvCertificateEnds
        expr: twisted_kv_certificate_expiry_seconds < 14 * 86400 or twisted_kv_certificate_files_unusable == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate on {{ $labels.instance }} expires soon, or its new files do not match"
          description: >-
            After expiry, new connections fail. A host renews its own certificates if it can reach a controller's host.
            Otherwise renew the certificate, or replace the CA if it expires first; no restart is needed.
            See "Renew certificates" and "Replace the CA" in docs/controllers-and-groups/procedures.md.

      - alert: TwistedKvSlowFsync
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, kind, gid, node, le)
          (rate(twisted_kv_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Log writes on {{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }} are slow"
          description: The 99th percentile exceeds 0.1 s, which delays client writes. Use a faster or less busy disk.

      - alert: TwistedKvStalls
        expr: twisted_kv_reactor_stall_seconds > 0.25
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The reactor on {{ $labels.instance }} {{ $labels.server }} is stalling"
          description: >-
            The server stalled for {{ $value | humanizeDuration }} in the last minute; a leader is replaced after
            0.4 s. Possible causes: too few cores, a slow disk, large requests.

      - alert: TwistedKvReplicaLagging
        expr: >-
          twisted_kv_entries_committed_total - twisted_kv_entries_applied_total > 1000
          or twisted_kv_peer_lag_entries > 10000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A replica of {{ $labels.kind }} {{ $labels.gid }} is behind"
          description: >-
            Reported by node {{ $labels.node }}, for itself or for peer {{ $labels.peer }}. Until it has caught up, the
            loss of another member may stop the group. Check its disk, CPU and network.

      - alert: TwistedKvCopyInsteadOfVoter
        expr: twisted_kv_voter == 0 and on (instance, kind, gid) twisted_kv_formed == 1 unless twisted_kv_spare == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }} does not vote"
          description: >-
            It has not caught up since being added, returning to its two-server group, or losing its directory. The group
            survives fewer failures than it should. See "votes when it has caught up" in docs/troubleshoot/symptoms.md.

      - alert: TwistedKvMigrationStuck
        expr: >-
          max by (job, gid) (twisted_kv_migrations) > 0
          and on (job, gid) sum by (job, gid) (increase(twisted_kv_migration_bytes_total[15m])) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Shard migrations in group {{ $labels.gid }} are stuck"
          description: >-
            Shards are moving, but no data was received or sent for 15 minutes. The other group may be down, or its
            configured endpoints may be wrong. See "Correct the address of a group" in
            docs/controllers-and-groups/procedures.md.

      - alert: TwistedKvDiskFull
        expr: twisted_kv_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }} is full"
          description: Free some space. The member cannot lead or vote until then, and resumes automatically.

      - alert: TwistedKvDiskFillsUp
        expr: twisted_kv_disk_free_bytes < 2 * (twisted_kv_database_bytes + twisted_kv_log_bytes)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk space is low on {{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }}"
          description: "{{ $value | humanize1024 }}B are free; installing a snapshot needs room for a copy of the data."

      - alert: TwistedKvMemoryFull
        expr: max by (job, gid) (max_over_time(twisted_kv_memory_full[2m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.gid }} is full and is rejecting new data"
          description: Delete keys, add a group or a host, or give the servers more memory.

      - alert: TwistedKvMemoryLacking
        expr: twisted_kv_memory_lacking == 1 or twisted_kv_shards_waiting_for_memory > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node }} of group {{ $labels.gid }} has too little memory for incoming data"
          description: Run twisted-kv status. Give the server more memory, or delete keys.

      - alert: TwistedKvMemoryFillsUp
        expr: twisted_kv_memory_need_bytes > 0.8 * twisted_kv_memory_capacity_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} of group {{ $labels.gid }} has used more than 80% of its data capacity"
          description: At 100%, the group rejects new data. Add a group or a host, or give the servers more memory.

      - alert: TwistedKvQuotaFillsUp
        expr: >-
          max by (quota) (twisted_kv_quota_used_bytes / twisted_kv_quota_limit_bytes and twisted_kv_quota_evicts == 0) > 0.8
          or max by (quota) (twisted_kv_quota_exhausted) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Quota {{ $labels.quota }} has used more than 80% of its memory"
          description: At 100%, it rejects new data. Delete keys, or raise the limit with twisted-kv quota set.

      - alert: TwistedKvDiskStalled
        expr: twisted_kv_disk_stalled == 1 and twisted_kv_disk_full == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "A log write on {{ $labels.kind }} {{ $labels.gid }} node {{ $labels.node }} is stuck"
          description: The disk is unresponsive. The replica has given up leadership.

      - alert: TwistedKvReplicasDiffer
        expr: sum by (job, gid, result) (increase(twisted_kv_comparisons_total{result=~"differ|undecided"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Members of group {{ $labels.gid }} have different data ({{ $labels.result }})"
          description: >-
            The leader's log lists them. Members that differ from a majority have stopped. If no majority agrees,
            none has stopped, and an operator must decide which data is correct. See "The members have different data"
            in docs/troubleshoot/repair.md.

      - alert: TwistedKvOldLock
        expr: twisted_kv_oldest_lock_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: "Keys in group {{ $labels.gid }} are locked by a transaction waiting for group {{ $labels.home }}"
          description: These keys cannot be written until that group has a leader again.

      - alert: TwistedKvControllersUnreachable
        expr: twisted_kv_controllers_reachable == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.gid }} node {{ $labels.node }} cannot reach any controller"
          description: It continues to serve its shards, but none can move. Check the controllers and their addresses.

      - alert: TwistedKvOverloaded
        expr: sum by (job, gid) (rate(twisted_kv_requests_total{outcome="busy"}[5m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.gid }} is overloaded and rejecting requests"
          description: Add hosts or groups, or send fewer and larger batches.

      - alert: TwistedKvError
        expr: sum by (job, instance, verb) (increase(twisted_kv_requests_total{outcome="error"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed in {{ $labels.verb }} because of a bug"
          description: Report it, with the traceback from the call_broke log event.
