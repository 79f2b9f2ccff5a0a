# Prometheus alerts for quorate; see docs/monitoring.md.
#
# A cluster is the targets that have the same `job` and `cluster` labels. Embedded clients are targets too, so `up` does not count members.
groups:
  - name: quorate-members
    rules:
      - alert: etcdMembersDown
        # These series follow the membership: they leave out clients and removed members, and include members that are no targets.
        expr: max by (job, cluster, Remote) (etcd_network_active_peers{job=~".*quorate.*"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No other member of {{ or $labels.cluster $labels.job }} reaches member {{ $labels.Remote }}.
          description: Find its name with `etcdctl member list`. Start it, or repair its network. If its disk is lost, replace it.

      - alert: etcdInsufficientMembers
        # Clusters that have or had servers, of which none has a leader and none reaches half of its peers (with itself, a majority).
        expr: |
          group by (job, cluster) (
            etcd_server_has_leader{job=~".*quorate.*"}
            or (up == 0 and last_over_time(etcd_server_has_leader{job=~".*quorate.*"}[1d]))
          )
          unless on (job, cluster) etcd_server_has_leader == 1
          unless on (job, cluster) avg without (Remote) (etcd_network_active_peers) >= 0.5
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Too few members of {{ or $labels.cluster $labels.job }} are reachable for a quorum.
          description: Start the missing members with their data, or repair the network. If their disks are lost, follow docs/recovery.md.

      - alert: etcdNoLeader
        expr: etcd_server_has_leader{job=~".*quorate.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} has no leader, and cannot write.
          description: If other members have one, check this member's network and peer certificates. Otherwise bring back a majority.

      - alert: etcdHighNumberOfLeaderChanges
        expr: max by (job, cluster) (increase(etcd_server_leader_changes_seen_total{job=~".*quorate.*"}[15m])) >= 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of {{ or $labels.cluster $labels.job }} has changed {{ printf "%.0f" $value }} times in 15 minutes.
          description: Look for restarts, slow disks, packet loss and lack of CPU. On a slow network, raise --election-timeout.

      - alert: etcdMemberCommunicationSlow
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*quorate.*"}[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Round trips from {{ $labels.instance }} to member {{ $labels.To }} take {{ humanizeDuration $value }} (p99).
          description: Check the network between the two members, and the CPU load of both.

  - name: quorate-requests
    rules:
      # Mistakes of the caller, such as a wrong password or a compacted revision, are not failures.
      - record: quorate:grpc_failures:ratio_rate5m
        expr: |
          sum without (grpc_code) (rate(grpc_server_handled_total{
            job=~".*quorate.*", grpc_service=~"(etcdserver|v3lock|v3election)pb.*",
            grpc_code=~"DataLoss|DeadlineExceeded|Internal|ResourceExhausted|Unavailable|Unknown"
          }[5m]))
          / (sum without (grpc_code) (rate(grpc_server_handled_total{job=~".*quorate.*"}[5m])) > 0)

      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: quorate:grpc_failures:ratio_rate5m > 0.01
        for: 10m
        labels: {severity: warning}
        annotations: &failed-requests
          summary: On {{ $labels.instance }}, {{ humanizePercentage $value }} of {{ $labels.grpc_method }} requests fail.
          description: >-
            Look up the code in grpc_server_handled_total. For Unavailable, check the quorum and the disks; for ResourceExhausted,
            the space and the load.

      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: quorate:grpc_failures:ratio_rate5m > 0.05
        for: 5m
        labels: {severity: critical}
        annotations: *failed-requests

      - alert: etcdGRPCRequestsSlow
        # Locks, elections, logins and maintenance take long by design.
        expr: |
          histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket{
            job=~".*quorate.*", grpc_service=~"etcdserverpb.(KV|Lease)", grpc_type="unary", grpc_method!="Compact"
          }[5m])) > 0.15
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: On {{ $labels.instance }}, {{ $labels.grpc_method }} requests take {{ humanizeDuration $value }} (p99).
          description: For writes, check the disks and the peer network. For reads, look for large ranges and lack of CPU.

      - alert: etcdHighNumberOfFailedProposals
        expr: rate(etcd_server_proposals_failed_total{job=~".*quorate.*"}[15m]) > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: On {{ $labels.instance }}, {{ printf "%.0f" $value }} writes a second are not committed in time.
          description: Look for stalled disks, elections and missing members.

  - name: quorate-storage
    rules:
      - alert: etcdHighFsyncDurations
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*quorate.*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations: &slow-log
          summary: Syncing the log of {{ $labels.instance }} takes {{ humanizeDuration $value }} (p99).
          description: Writes wait for this disk. Move other load off it, or give the log its own disk with --wal-dir or KV_WAL_DIR.

      - alert: etcdHighFsyncDurations
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*quorate.*"}[5m])) > 1
        for: 10m
        labels: {severity: critical}
        annotations: *slow-log

      - alert: etcdHighCommitDurations
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*quorate.*"}[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Writing the state of {{ $labels.instance }} takes {{ humanizeDuration $value }} (p99).
          description: Check the disk of the data directory. If the backlog (quorate_tail_bytes) keeps growing, writes will be held back.

      - alert: etcdDatabaseQuotaLowSpace
        # The quota limits the bytes in use, not the size of the files. Earlier releases report 0 if there is none.
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*quorate.*"} / (etcd_server_quota_backend_bytes > 0) > 0.95
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Member {{ $labels.instance }} uses {{ humanizePercentage $value }} of its quota.
          description: Run quorate usage. Delete keys and compact, or raise --quota-backend-bytes. Defragmentation does not help.

      - alert: etcdExcessiveDatabaseGrowth
        # The first minutes of a new member are no trend.
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*quorate.*"}[4h], 4 * 3600)
            > (etcd_server_quota_backend_bytes > 0)
          and etcd_server_quota_backend_bytes offset 30m
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: At its present growth, {{ $labels.instance }} will use up its quota within four hours.
          description: Find the client that writes so much, and check that the history is compacted (--auto-compaction-retention).

      - alert: etcdDatabaseHighFragmentationRatio
        # Files of up to three times the bytes in use are normal, and a member defragments itself.
        expr: quorate_state_disk_bytes{job=~".*quorate.*"} > 4 * etcd_mvcc_db_total_size_in_use_in_bytes + 100 * 2^20
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The files of {{ $labels.instance }} take {{ humanize1024 $value }}B, over four times its data.
          description: Look for "rewriting the storage failed" in its log. Make room for a copy of the data, and run `etcdctl defrag`.

      - alert: quorateMemoryLow
        expr: quorate_memory_low{job=~".*quorate.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Keys, revisions and leases leave {{ $labels.instance }} little memory.
          description: Run quorate usage. Compact the history, or give the members more memory before writes stop. See docs/limits.md.

      - alert: quorateQuotaExceeded
        expr: max by (job, cluster) (quorate_alarm_nospace{job=~".*quorate.*"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ or $labels.cluster $labels.job }} has a NOSPACE alarm, and refuses puts.
          description: Run quorate usage. Delete keys and compact, or raise the quota or memory that quorate status names. See docs/recovery.md.

      - alert: quorateDiskFull
        expr: quorate_disk_full{job=~".*quorate.*"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full.
          description: Grow the disk, or remove other files from it. The member needs no restart. See docs/recovery.md.

      # Each member reports the others too, so a member that cannot be scraped is still named.
      - alert: quorateMemberUnfit
        expr: max by (job, cluster, member, cause) (quorate_member_unfit{job=~".*quorate.*"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} of {{ or $labels.cluster $labels.job }} is unfit ({{ $labels.cause }}).
          description: The others serve without it as long as they are a majority. See "Unfit members" in docs/clusters.md.

      - alert: quorateMembersDiffer
        expr: max by (job, cluster) (quorate_alarm_corrupt{job=~".*quorate.*"}) == 1
        labels: {severity: critical}
        annotations:
          summary: Members of {{ or $labels.cluster $labels.job }} have different data.
          description: Find the member with `etcdctl alarm list`, and follow "A member is quarantined" in docs/recovery.md.

      - alert: quorateDiverged
        # A node has the warning even while its server does not run.
        expr: |
          max by (job, cluster) (quorate_diverged{job=~".*quorate.*"} or quorate_node_warning{job=~".*quorate.*", id="diverged"}) == 1
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ or $labels.cluster $labels.job }} has diverged from another, and at least one of them takes no writes.
          description: >-
            Keep all data directories. `quorate node recover` or `quorate cluster recover` shows the sides, and --keep chooses one.
            See docs/recovery.md.

  - name: quorate-backups
    rules:
      - alert: quorateBackupTooOld
        # The newest backup that any node sees. If there is none, the time since backups were enabled, which is 0 if they are not.
        expr: |
          (
            min by (job, cluster) (quorate_backup_newest_age_seconds{job=~".*quorate.*"} and quorate_backup_newest_timestamp_seconds > 0)
            or max by (job, cluster) (quorate_backup_newest_age_seconds{job=~".*quorate.*"})
          ) > 25 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ or $labels.cluster $labels.job }} has had no backup for {{ humanizeDuration $value }}.
          description: Make one with `quorate backup save`. Then check KV_BACKUP_SCHEDULE and the leader's log.

      - alert: quorateBackupFailed
        expr: increase(quorate_backups_failed_total{job=~".*quorate.*"}[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A backup has failed on {{ $labels.instance }}.
          description: The node's log has the cause. Check that the backup store is reachable, writable and not full.

      - alert: quorateBackupLags
        # Only the leader reports an age. A new leader counts it from its election.
        expr: quorate_backup_unsaved_age_seconds{job=~".*quorate.*"} > 2 * quorate_backup_interval_seconds + 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Continuous backups on {{ $labels.instance }} lack the writes of the last {{ humanizeDuration $value }}.
          description: Its /status page has the cause. Check that the backup store is reachable, writable and not full.

  - name: quorate-embedded
    rules:
      - alert: quorateNodeReadOnly
        expr: quorate_node_can_write{job=~".*quorate.*"} == 0 unless quorate_node_bootstrapping == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} cannot write metadata.
          description: Read `reason` in its /v1/health. If all nodes are affected, check the quorum and the space; otherwise its network.

      - alert: quorateClientWithoutServer
        expr: max without (endpoint) (quorate_endpoint_up{job=~".*quorate.*"}) == 0 unless etcd_server_has_leader
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Client {{ $labels.instance }} reaches no server, and cannot read metadata.
          description: Its /v1/health lists the servers. Start them, or check the route to their client ports and this node's certificate.

      - alert: quorateBootstrapStuck
        # The health port is closed between two attempts to start, and a failed scrape must not reset the timer.
        expr: last_over_time(quorate_node_bootstrapping{job=~".*quorate.*"}[5m]) == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} still belongs to no cluster.
          description: Start the nodes that `bootstrap` in its /v1/health lists as missing. Check that JOIN is the same on all nodes.

      - alert: quorateReplacementBlocked
        expr: max by (job, cluster) (quorate_replacement_wanting{job=~".*quorate.*"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server of {{ or $labels.cluster $labels.job }} is dead, and no client can replace it.
          description: Read `replacement` in the leader's /v1/health. Start the server again, or add a node.

      - alert: quorateNotRedundant
        expr: max by (job, cluster) (quorate_node_warning{job=~".*quorate.*", id="not-redundant"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A server of {{ or $labels.cluster $labels.job }} is missing or unfit, so the cluster tolerates fewer failures than it should.
          description: Read `warnings` in any node's /v1/health. They name the server and the remedy.

      - alert: quorateNodeMisconfigured
        expr: quorate_node_warning{job=~".*quorate.*", id=~"backup-store|disk-full|duplicate-node|clock-offset|join-unreachable|release-too-old|restore-abandoned|setting-misread|stranded-backups|tls-incomplete|token-refused|writes-set-aside"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has the warning {{ $labels.id }}.
          description: Its /status page has the details and the remedy.

      - alert: quorateMirrorStale
        expr: quorate_mirror_age_seconds{job=~".*quorate.*"} > 30
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The mirror of {{ $labels.instance }} has not been confirmed for {{ $value | humanizeDuration }}, so its reads may be old.
          description: Read `mirror` in the node's /v1/health. Restore the quorum, or the node's connection to the servers.

  - name: quorate-processes
    rules:
      - alert: quorateNodeDown
        expr: up{job=~".*quorate.*"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          description: Start the node, or check its metrics port. If it is gone for good, remove it from the targets.

      - alert: quorateFileDescriptorsLow
        expr: process_open_fds{job=~".*quorate.*"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} uses {{ humanizePercentage $value }} of its file descriptors.
          description: Raise the limit (LimitNOFILE), or find the client that leaks connections.

      - alert: quorateCertificateExpiring
        expr: quorate_certificate_expiring{job=~".*quorate.*"} == 1 or quorate_node_warning{job=~".*quorate.*", id="credentials-expiring"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} reports a certificate that expires soon, or has expired.
          description: Its /status page names the certificate. Renew it, because no new connection works after its expiry.

      - alert: quorateNotMonitored
        expr: absent(up{job=~".*quorate.*"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no quorate targets, so no other alert can fire.
          description: Check the service discovery, and that the job has "quorate" in its name.
