# Unit tests of the alerts, for `promtool test rules`. Samples are a minute apart.
# Each check lists all alerts that fire at its time, so every case also shows that the others are silent.
rule_files:
  - ../../deploy/monitoring/alerts.yml

tests:
  - name: One member of three is down; another cluster has the same member ids
    interval: 1m
    input_series:
      - &target
        series: up{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="b"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="c"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="b", Remote="a"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="b", Remote="c"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="y", instance="a", Remote="b"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="y", instance="a", Remote="c"}
        values: 1+0x60
    promql_expr_test:
      - expr: &firing count by (alertname, severity, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="etcdMembersDown", severity="warning", cluster="x"}', value: 1}

  - name: A member that one peer reaches is not down, nor is one that was removed
    interval: 1m
    input_series:
      - *target
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="c"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="d"}
        values: 0+0x5 stale
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="b", Remote="c"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: []

  - name: Clients that are down do not cost the quorum
    interval: 1m
    input_series:
      - series: up{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: up{job="quorate", cluster="x", instance="d"}
        values: 0+0x60
      - series: up{job="quorate", cluster="x", instance="e"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="quorateNodeDown", severity="warning", cluster="x", instance="d"}', value: 1}
          - {labels: '{alertname="quorateNodeDown", severity="warning", cluster="x", instance="e"}', value: 1}

  - name: Neither clients nor another cluster make up for lost servers
    interval: 1m
    input_series:
      - series: up{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: up{job="quorate", cluster="x", instance="d"}
        values: 1+0x60
      - series: up{job="quorate", cluster="x", instance="e"}
        values: 1+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="a"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="b"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="c"}
        values: 0+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="y", instance="a"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="y", instance="a", Remote="b"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="y", instance="a", Remote="c"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="etcdNoLeader", severity="critical", cluster="x", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="etcdNoLeader", severity="critical", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="etcdInsufficientMembers", severity="critical", cluster="x"}', value: 1}

  - name: Two of four are no majority; two of three are
    interval: 1m
    input_series:
      - *target
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="a"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="b"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="c"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="d"}
        values: 0+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="y", instance="a", Remote="b"}
        values: 1+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="y", instance="a", Remote="c"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="etcdNoLeader", severity="critical", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="etcdNoLeader", severity="critical", cluster="y", instance="a"}', value: 1}
          - {labels: '{alertname="etcdInsufficientMembers", severity="critical", cluster="x"}', value: 1}

  - name: A member is cut off from a majority that goes on
    interval: 1m
    input_series:
      - *target
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="a"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="b"}
        values: 0+0x60
      - series: etcd_network_active_peers{job="quorate", cluster="x", instance="a", Remote="c"}
        values: 0+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="b"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="etcdNoLeader", severity="critical", cluster="x", instance="a"}', value: 1}

  - name: The only server is down, in a job without cluster labels
    interval: 1m
    input_series:
      - series: up{job="quorate", instance="a"}
        values: 1 0+0x60
      - series: etcd_server_has_leader{job="quorate", instance="a"}
        values: 1 stale
      - series: up{job="quorate", instance="d"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="etcdInsufficientMembers", severity="critical"}', value: 1}
          - {labels: '{alertname="quorateNodeDown", severity="warning", instance="a"}', value: 1}

  - name: Clients of an external etcd have no quorum to lose
    interval: 1m
    input_series:
      - series: up{job="quorate", cluster="x", instance="d"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="quorateNodeDown", severity="warning", cluster="x", instance="d"}', value: 1}

  - name: Leaders keep changing; three changes seen by two members are not six
    interval: 1m
    input_series:
      - *target
      - series: etcd_server_leader_changes_seen_total{job="quorate", cluster="x", instance="a"}
        values: 0+1x60
      - series: etcd_server_leader_changes_seen_total{job="quorate", cluster="y", instance="a"}
        values: 1+0x15 2 3 4+0x40
      - series: etcd_server_leader_changes_seen_total{job="quorate", cluster="y", instance="b"}
        values: 1+0x15 2 3 4+0x40
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="etcdHighNumberOfLeaderChanges", severity="warning", cluster="x"}', value: 1}

  - name: Slow peers
    interval: 1m
    input_series:
      - *target
      - series: etcd_network_peer_round_trip_time_seconds_bucket{job="quorate", cluster="x", instance="a", le="0.1024"}
        values: 0+0x60
      - series: etcd_network_peer_round_trip_time_seconds_bucket{job="quorate", cluster="x", instance="a", le="0.2048"}
        values: 0+60x60
      - series: etcd_network_peer_round_trip_time_seconds_bucket{job="quorate", cluster="x", instance="a", le="+Inf"}
        values: 0+60x60
      - series: etcd_network_peer_round_trip_time_seconds_bucket{job="quorate", cluster="x", instance="b", le="0.0512"}
        values: 0+0x60
      - series: etcd_network_peer_round_trip_time_seconds_bucket{job="quorate", cluster="x", instance="b", le="0.1024"}
        values: 0+60x60
      - series: etcd_network_peer_round_trip_time_seconds_bucket{job="quorate", cluster="x", instance="b", le="+Inf"}
        values: 0+60x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="etcdMemberCommunicationSlow", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: Failed requests, but not the mistakes of callers
    interval: 1m
    input_series:
      - *target
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="a", grpc_service="etcdserverpb.KV", grpc_code="OK"}
        values: 0+94x60
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="a", grpc_service="etcdserverpb.KV", grpc_code="Unavailable"}
        values: 0+6x60
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="b", grpc_service="etcdserverpb.KV", grpc_code="OK"}
        values: 0+98x60
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="b", grpc_service="etcdserverpb.KV", grpc_code="ResourceExhausted"}
        values: 0+2x60
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="c", grpc_service="etcdserverpb.KV", grpc_code="OutOfRange"}
        values: 0+199x60
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="c", grpc_service="etcdserverpb.KV", grpc_code="Unavailable"}
        values: 0+1x60
      - series: grpc_server_handled_total{job="quorate", cluster="x", instance="idle", grpc_service="etcdserverpb.KV", grpc_code="Unavailable"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="etcdHighNumberOfFailedGRPCRequests", severity="warning", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="etcdHighNumberOfFailedGRPCRequests", severity="critical", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="etcdHighNumberOfFailedGRPCRequests", severity="warning", cluster="x", instance="b"}', value: 1}

  - name: Slow requests, but not locks or compactions
    interval: 1m
    input_series:
      - *target
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="a",
          grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", le="0.1"}
        values: 0+0x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="a",
          grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", le="0.25"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="a",
          grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", le="+Inf"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", le="0.05"}
        values: 0+0x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", le="0.1"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="etcdserverpb.KV", grpc_method="Put", grpc_type="unary", le="+Inf"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="etcdserverpb.KV", grpc_method="Compact", grpc_type="unary", le="5"}
        values: 0+0x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="etcdserverpb.KV", grpc_method="Compact", grpc_type="unary", le="10"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="etcdserverpb.KV", grpc_method="Compact", grpc_type="unary", le="+Inf"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="v3lockpb.Lock", grpc_method="Lock", grpc_type="unary", le="5"}
        values: 0+0x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="v3lockpb.Lock", grpc_method="Lock", grpc_type="unary", le="10"}
        values: 0+60x60
      - series: grpc_server_handling_seconds_bucket{job="quorate", cluster="x", instance="b",
          grpc_service="v3lockpb.Lock", grpc_method="Lock", grpc_type="unary", le="+Inf"}
        values: 0+60x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="etcdGRPCRequestsSlow", severity="critical", cluster="x", instance="a"}', value: 1}

  - name: Failed proposals
    interval: 1m
    input_series:
      - *target
      - series: etcd_server_proposals_failed_total{job="quorate", cluster="x", instance="a"}
        values: 0+360x60
      - series: etcd_server_proposals_failed_total{job="quorate", cluster="x", instance="b"}
        values: 0+240x60
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="etcdHighNumberOfFailedProposals", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: Slow syncs
    interval: 1m
    input_series:
      - *target
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="a", le="0.512"}
        values: 0+0x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="a", le="1.024"}
        values: 0+60x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="a", le="+Inf"}
        values: 0+60x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="b", le="0.256"}
        values: 0+0x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="b", le="0.512"}
        values: 0+60x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="b", le="+Inf"}
        values: 0+60x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="c", le="0.128"}
        values: 0+0x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="c", le="0.256"}
        values: 0+60x60
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate", cluster="x", instance="c", le="+Inf"}
        values: 0+60x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="etcdHighFsyncDurations", severity="warning", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="etcdHighFsyncDurations", severity="critical", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="etcdHighFsyncDurations", severity="warning", cluster="x", instance="b"}', value: 1}

  - name: Slow commits
    interval: 1m
    input_series:
      - *target
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="quorate", cluster="x", instance="a", le="0.128"}
        values: 0+0x60
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="quorate", cluster="x", instance="a", le="0.256"}
        values: 0+60x60
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="quorate", cluster="x", instance="a", le="+Inf"}
        values: 0+60x60
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="quorate", cluster="x", instance="b", le="0.064"}
        values: 0+0x60
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="quorate", cluster="x", instance="b", le="0.128"}
        values: 0+60x60
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="quorate", cluster="x", instance="b", le="+Inf"}
        values: 0+60x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="etcdHighCommitDurations", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: The quota is nearly used up; large files do not count, and 0 is no quota
    interval: 1m
    input_series:
      - *target
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="x", instance="a"}
        values: 96+0x60
      - series: etcd_server_quota_backend_bytes{job="quorate", cluster="x", instance="a"}
        values: 100+0x60
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="y", instance="a"}
        values: 94+0x60
      - series: etcd_server_quota_backend_bytes{job="quorate", cluster="y", instance="a"}
        values: 100+0x60
      - series: quorate_state_disk_bytes{job="quorate", cluster="y", instance="a"}
        values: 250+0x60
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="z", instance="a"}
        values: 96+0x60
      - series: etcd_server_quota_backend_bytes{job="quorate", cluster="z", instance="a"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="etcdDatabaseQuotaLowSpace", severity="critical", cluster="x", instance="a"}', value: 1}

  - name: Growth
    interval: 1m
    input_series:
      - *target
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="x", instance="a"}
        values: 0+4x60
      - series: etcd_server_quota_backend_bytes{job="quorate", cluster="x", instance="a"}
        values: 1000+0x60
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="y", instance="a"}
        values: 0+3x60
      - series: etcd_server_quota_backend_bytes{job="quorate", cluster="y", instance="a"}
        values: 1000+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 39m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="etcdExcessiveDatabaseGrowth", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: Fragmentation, but not the usual overhead or a small store
    interval: 1m
    input_series:
      - *target
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="x", instance="a"}
        values: 1e9+0x60
      - series: quorate_state_disk_bytes{job="quorate", cluster="x", instance="a"}
        values: 5e9+0x60
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="x", instance="b"}
        values: 1e9+0x60
      - series: quorate_state_disk_bytes{job="quorate", cluster="x", instance="b"}
        values: 3.5e9+0x60
      - series: etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate", cluster="y", instance="a"}
        values: 1000+0x60
      - series: quorate_state_disk_bytes{job="quorate", cluster="y", instance="a"}
        values: 7e7+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="etcdDatabaseHighFragmentationRatio", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: A NOSPACE alarm
    interval: 1m
    input_series:
      - *target
      - series: quorate_alarm_nospace{job="quorate", cluster="x", instance="a"}
        values: 0 1+0x60
      - series: quorate_alarm_nospace{job="quorate", cluster="x", instance="b"}
        values: 0+0x60
      - series: quorate_alarm_nospace{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="quorateQuotaExceeded", severity="critical", cluster="x"}', value: 1}

  - name: Little memory
    interval: 1m
    input_series:
      - *target
      - series: quorate_memory_low{job="quorate", cluster="x", instance="a"}
        values: 0 1+0x60
      - series: quorate_memory_low{job="quorate", cluster="x", instance="b"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="quorateMemoryLow", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: A full disk
    interval: 1m
    input_series:
      - *target
      - series: quorate_disk_full{job="quorate", cluster="x", instance="a"}
        values: 0 1+0x60
      - series: quorate_disk_full{job="quorate", cluster="x", instance="b"}
        values: 0+0x60
      - series: quorate_disk_full{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="quorateDiskFull", severity="critical", cluster="x", instance="a"}', value: 1}

  - name: An unfit member, reported by two others; and one that recovers
    interval: 1m
    input_series:
      - *target
      - series: quorate_member_unfit{job="quorate", cluster="x", instance="a", member="c", cause="disk_full"}
        values: _ 1+0x60
      - series: quorate_member_unfit{job="quorate", cluster="x", instance="b", member="c", cause="disk_full"}
        values: _ 1+0x60
      - series: quorate_member_unfit{job="quorate", cluster="y", instance="a", member="b", cause="log_disk_stalled"}
        values: _ 1 1 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="quorateMemberUnfit", severity="warning", cluster="x"}', value: 1}
      - expr: count by (member, cause) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{member="c", cause="disk_full"}', value: 1}

  - name: A CORRUPT alarm
    interval: 1m
    input_series:
      - *target
      - series: quorate_alarm_corrupt{job="quorate", cluster="x", instance="a"}
        values: 0 1+0x60
      - series: quorate_alarm_corrupt{job="quorate", cluster="x", instance="b"}
        values: 0+0x60
      - series: quorate_alarm_corrupt{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="quorateMembersDiffer", severity="critical", cluster="x"}', value: 1}

  - name: No client can replace a server
    interval: 1m
    input_series:
      - *target
      - series: quorate_replacement_wanting{job="quorate", cluster="x", instance="a"}
        values: 0 1+0x60
      - series: quorate_replacement_wanting{job="quorate", cluster="x", instance="b"}
        values: 0+0x60
      - series: quorate_replacement_wanting{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="quorateReplacementBlocked", severity="warning", cluster="x"}', value: 1}

  - name: A server is missing; a change in progress is no alert
    interval: 1m
    input_series:
      - *target
      - series: quorate_node_warning{job="quorate", cluster="x", instance="a", id="not-redundant"}
        values: 1+0x60
      - series: quorate_node_warning{job="quorate", cluster="x", instance="b", id="not-redundant"}
        values: 1+0x60
      - series: quorate_node_warning{job="quorate", cluster="y", instance="a", id="servers-changing"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="quorateNotRedundant", severity="warning", cluster="x"}', value: 1}

  - name: A duplicate, a wrong clock, an obsolete JOIN and a misread setting
    interval: 1m
    input_series:
      - *target
      - series: quorate_node_warning{job="quorate", cluster="x", instance="a", id="duplicate-node"}
        values: 1+0x60
      - series: quorate_node_warning{job="quorate", cluster="x", instance="b", id="clock-offset"}
        values: 1+0x60
      - series: quorate_node_warning{job="quorate", cluster="x", instance="c", id="join-unreachable"}
        values: 1+0x60
      - series: quorate_node_warning{job="quorate", cluster="x", instance="d", id="setting-misread"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="quorateNodeMisconfigured", severity="warning", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="quorateNodeMisconfigured", severity="warning", cluster="x", instance="b"}', value: 1}
          - {labels: '{alertname="quorateNodeMisconfigured", severity="warning", cluster="x", instance="c"}', value: 1}
          - {labels: '{alertname="quorateNodeMisconfigured", severity="warning", cluster="x", instance="d"}', value: 1}

  - name: Members or nodes have diverged; each cluster has one alert, until a side is chosen
    interval: 1m
    input_series:
      - *target
      - series: quorate_diverged{job="quorate", cluster="x", instance="a"}
        values: 0 1 0
      - series: quorate_diverged{job="quorate", cluster="x", instance="b"}
        values: 0 1 0
      - series: quorate_diverged{job="quorate", cluster="y", instance="a"}
        values: 0 0 0
      - series: quorate_node_warning{job="quorate", cluster="y", instance="b", id="diverged"}
        values: _ 1 stale
      - series: quorate_diverged{job="quorate", cluster="z", instance="a"}
        values: 0 0 0
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="quorateDiverged", severity="critical", cluster="x"}', value: 1}
          - {labels: '{alertname="quorateDiverged", severity="critical", cluster="y"}', value: 1}
      - expr: *firing
        eval_time: 2m
        exp_samples: []

  - name: An abandoned restore, and writes that were set aside
    interval: 1m
    input_series:
      - *target
      - series: quorate_node_warning{job="quorate", cluster="x", instance="a", id="restore-abandoned"}
        values: 1+0x60
      - series: quorate_node_warning{job="quorate", cluster="x", instance="b", id="writes-set-aside"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="quorateNodeMisconfigured", severity="warning", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="quorateNodeMisconfigured", severity="warning", cluster="x", instance="b"}', value: 1}

  - name: A mirror is stale; a current one and a short outage raise nothing
    interval: 1m
    input_series:
      - *target
      - series: quorate_mirror_age_seconds{job="quorate", cluster="x", instance="a"}
        values: 40+60x60
      - series: quorate_mirror_age_seconds{job="quorate", cluster="x", instance="b"}
        values: 4+0x60
      - series: quorate_mirror_age_seconds{job="quorate", cluster="x", instance="c"}
        values: 40 100 4+0x58
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="quorateMirrorStale", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: A backup is old, or was never made; a node that has just started hides neither
    interval: 1m
    input_series:
      - *target
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="x", instance="a"}
        values: 91000+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="x", instance="b"}
        values: 60+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="x", instance="b"}
        values: 0+0x60
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="y", instance="a"}
        values: 91000+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="y", instance="b"}
        values: 60+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="y", instance="b"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="quorateBackupTooOld", severity="warning", cluster="x"}', value: 1}
          - {labels: '{alertname="quorateBackupTooOld", severity="warning", cluster="y"}', value: 1}

  - name: A daily backup on one node is enough, and backups may be disabled
    interval: 1m
    input_series:
      - *target
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="x", instance="a"}
        values: 86400+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="x", instance="a"}
        values: 100000+0x60
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="x", instance="b"}
        values: 186399+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="x", instance="b"}
        values: 1+0x60
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="x", instance="c"}
        values: 200000+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="x", instance="c"}
        values: 0+0x60
      - series: quorate_backup_newest_age_seconds{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
      - series: quorate_backup_newest_timestamp_seconds{job="quorate", cluster="y", instance="a"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: []

  - name: Continuous backups lag, measured against their interval
    interval: 1m
    input_series:
      - *target
      - series: quorate_backup_unsaved_age_seconds{job="quorate", cluster="x", instance="a"}
        values: 4+0x4 60+60x4 4+0x4
      - series: quorate_backup_interval_seconds{job="quorate", cluster="x", instance="a"}
        values: 5+0x14
      - series: quorate_backup_unsaved_age_seconds{job="quorate", cluster="y", instance="a"}
        values: 0+60x14
      - series: quorate_backup_interval_seconds{job="quorate", cluster="y", instance="a"}
        values: 900+0x14
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="quorateBackupLags", severity="warning", cluster="x", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples: []

  - name: A failed backup
    interval: 1m
    input_series:
      - *target
      - series: quorate_backups_failed_total{job="quorate", cluster="x", instance="a"}
        values: 0+0x4 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="quorateBackupFailed", severity="warning", cluster="x", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 40m
        exp_samples: []

  - name: A node cannot write for longer than an election takes
    interval: 1m
    input_series:
      - *target
      - series: quorate_node_can_write{job="quorate", cluster="x", instance="a"}
        values: 1 0+0x60
      - series: quorate_node_bootstrapping{job="quorate", cluster="x", instance="a"}
        values: 0+0x60
      - series: quorate_node_can_write{job="quorate", cluster="x", instance="b"}
        values: 1 1 0 1
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="quorateNodeReadOnly", severity="critical", cluster="x", instance="a"}', value: 1}

  - name: A client reaches no server; one is enough, and a server is no client
    interval: 1m
    input_series:
      - *target
      - series: quorate_endpoint_up{job="quorate", cluster="x", instance="d", endpoint="a"}
        values: 0+0x60
      - series: quorate_endpoint_up{job="quorate", cluster="x", instance="d", endpoint="b"}
        values: 0+0x60
      - series: quorate_endpoint_up{job="quorate", cluster="x", instance="e", endpoint="a"}
        values: 0+0x60
      - series: quorate_endpoint_up{job="quorate", cluster="x", instance="e", endpoint="b"}
        values: 1+0x60
      - series: quorate_endpoint_up{job="quorate", cluster="x", instance="a", endpoint="a"}
        values: 0+0x60
      - series: etcd_server_has_leader{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="quorateClientWithoutServer", severity="critical", cluster="x", instance="d"}', value: 1}

  - name: A bootstrap does not end
    interval: 1m
    input_series:
      - *target
      - series: quorate_node_bootstrapping{job="quorate", cluster="x", instance="a"}
        values: 1+0x60
      - series: quorate_node_can_write{job="quorate", cluster="x", instance="a"}
        values: 0+0x60
      - series: quorate_node_bootstrapping{job="quorate", cluster="y", instance="a"}
        values: 1+0x5 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="quorateBootstrapStuck", severity="critical", cluster="x", instance="a"}', value: 1}

  - name: Scrapes fail between two attempts to bootstrap; a node that has joined or is gone is not stuck
    interval: 1m
    input_series:
      - *target
      - series: quorate_node_bootstrapping{job="quorate", cluster="x", instance="a"}
        values: 1 1 1 stale 1 1 1 stale _ 1 1 stale 1 1 stale 0+0x10
      - series: quorate_node_bootstrapping{job="quorate", cluster="x", instance="b"}
        values: 1+0x7 stale 0+0x20
      - series: quorate_node_bootstrapping{job="quorate", cluster="x", instance="c"}
        values: 1 1 1 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples: &stuck
          - {labels: '{alertname="quorateBootstrapStuck", severity="critical", cluster="x", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples: *stuck
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: File descriptors
    interval: 1m
    input_series:
      - *target
      - series: process_open_fds{job="quorate", cluster="x", instance="a"}
        values: 81+0x60
      - series: process_max_fds{job="quorate", cluster="x", instance="a"}
        values: 100+0x60
      - series: process_open_fds{job="quorate", cluster="x", instance="b"}
        values: 79+0x60
      - series: process_max_fds{job="quorate", cluster="x", instance="b"}
        values: 100+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="quorateFileDescriptorsLow", severity="warning", cluster="x", instance="a"}', value: 1}

  - name: A certificate file and credentials expire; another file does not
    interval: 1m
    input_series:
      - *target
      - series: quorate_certificate_expiring{job="quorate", cluster="x", instance="a", setting="cert-file"}
        values: 1+0x60
      - series: quorate_certificate_expiring{job="quorate", cluster="x", instance="b", setting="cert-file"}
        values: 0+0x60
      - series: quorate_node_warning{job="quorate", cluster="x", instance="c", id="credentials-expiring"}
        values: 1+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="quorateCertificateExpiring", severity="warning", cluster="x", instance="a"}', value: 1}
          - {labels: '{alertname="quorateCertificateExpiring", severity="warning", cluster="x", instance="c"}', value: 1}

  - name: Other jobs are left alone, and do not count as quorate
    interval: 1m
    input_series:
      - series: up{job="etcd", cluster="x", instance="a"}
        values: 0+0x60
      - series: etcd_server_has_leader{job="etcd", cluster="x", instance="b"}
        values: 0+0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="quorateNotMonitored", severity="warning"}', value: 1}
