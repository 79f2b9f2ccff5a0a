use std::collections::{BTreeMap, BTreeSet};

use std::time::Duration;

use super::*;

/// A strict parser for text format 0.0.4. Returns the families with their type, and the names and labels of their samples.
fn parse(text: &str) -> BTreeMap<String, (String, BTreeSet<String>)> {
    let mut families: BTreeMap<String, (String, BTreeSet<String>)> = BTreeMap::new();
    let mut helped = None;
    let mut current = None;
    assert!(text.ends_with('\n'));
    for line in text.lines() {
        let words: Vec<_> = line.splitn(4, ' ').collect();
        match words[..] {
            ["#", "HELP", name, _] => helped = Some(name),
            ["#", "TYPE", name, kind] => {
                assert_eq!(helped.take(), Some(name), "{line}");
                assert!(["counter", "gauge", "histogram", "summary", "untyped"].contains(&kind), "{line}");
                assert!(families.insert(name.into(), (kind.into(), BTreeSet::new())).is_none(), "duplicate: {line}");
                current = Some((name, kind));
            }
            _ => {
                assert!(!line.starts_with('#') && !line.is_empty(), "{line:?}");
                let (series, value) = line.rsplit_once(' ').unwrap();
                assert!(value == "+Inf" || value.parse::<f64>().is_ok(), "{line}");
                let (name, labels) = series.split_once('{').map_or((series, ""), |(name, rest)| (name, rest.strip_suffix('}').unwrap()));
                let (family, kind) = current.unwrap();
                let suffixes: &[&str] = if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
                assert!(suffixes.iter().any(|suffix| name.strip_suffix(suffix) == Some(family)), "{line} in {family}");
                for label in labels.split("\",").filter(|label| !label.is_empty()) {
                    let (label, value) = label.split_once("=\"").unwrap();
                    assert!(label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'), "{line}");
                    assert!(!value.contains('\n'));
                }
                assert!(families.get_mut(family).unwrap().1.insert(series.into()), "duplicate: {line}");
            }
        }
    }
    families
}

fn sample_metrics() -> Arc<Metrics> {
    let metrics = Metrics::new("3.7.4", "3.7");
    metrics.method("etcdserverpb.KV", "Put", MethodKind::Unary);
    metrics.method("etcdserverpb.Watch", "Watch", MethodKind::BidiStream);
    metrics
}

/// Compares with the output of etcd 3.5.30. Each family without the `quorate_` prefix must exist in etcd with the same type, and with the
/// same series where the label values are known in advance.
#[test]
fn names_types_and_series_match_etcd() {
    let ours = parse(&sample_metrics().text());
    let theirs = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/metrics.txt")).unwrap();
    let theirs = parse(&theirs.lines().filter(|line| !line.starts_with("## ")).map(|line| format!("{line}\n")).collect::<String>());
    for (name, (kind, series)) in ours.iter().filter(|(name, _)| !name.starts_with("quorate_")) {
        let (etcds_kind, etcds_series) = theirs.get(name).unwrap_or_else(|| panic!("etcd has no {name}"));
        assert_eq!(kind, etcds_kind, "{name}");
        // The labels of these families depend on the member id and the version.
        if !["etcd_server_id", "etcd_server_version", "etcd_cluster_version"].contains(&name.as_str()) {
            let unexpected: Vec<_> = series.difference(etcds_series).collect();
            assert!(unexpected.is_empty(), "{unexpected:?}");
        }
    }
    // The metrics used by the rules and dashboards of etcd's monitoring mixin, except the peer metrics, which a single member does not
    // have.
    for name in [
        "etcd_server_has_leader",
        "etcd_server_leader_changes_seen_total",
        "etcd_server_proposals_committed_total",
        "etcd_server_proposals_applied_total",
        "etcd_server_proposals_pending",
        "etcd_server_proposals_failed_total",
        "etcd_server_quota_backend_bytes",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_disk_wal_fsync_duration_seconds",
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_network_client_grpc_received_bytes_total",
        "grpc_server_started_total",
        "grpc_server_handled_total",
        "grpc_server_handling_seconds",
        "process_resident_memory_bytes",
        "etcd_server_is_leader",
        "etcd_server_is_learner",
        "etcd_server_slow_apply_total",
        "etcd_server_health_failures",
        "etcd_server_heartbeat_send_failures_total",
        "etcd_debugging_mvcc_slow_watcher_total",
        "etcd_debugging_mvcc_pending_events_total",
    ] {
        assert!(ours.contains_key(name), "{name}");
    }
}

#[test]
fn values() {
    let metrics = sample_metrics();
    let put = metrics.method("etcdserverpb.KV", "Put", MethodKind::Unary);
    let call = put.start();
    call.received(100);
    call.sent(30);
    call.finish(tonic::Code::Ok);
    call.finish(tonic::Code::Internal);
    drop(call);
    drop(put.start());
    metrics.counters.puts.add(3);
    metrics.count_client_request(Some(b"3.5"), false);
    metrics.count_client_request(Some(b"any text"), true);
    metrics.count_client_request(None, true);
    let steps = MillisecondLatency::of_compaction_steps();
    steps.observe(Duration::from_millis(3));
    metrics.set_write_source(Arc::new(move || WriteGauges { compaction_steps: steps.histogram(), ..WriteGauges::default() }));
    metrics.counters.backend_commit.observe(Duration::from_millis(3));
    metrics.counters.backend_commit.observe(Duration::from_secs(100));
    metrics.counters.health_failures.inc();
    metrics.health_checks().record("readyz", "non_learner", true);
    metrics.health_checks().record("readyz", "non_learner", false);
    let wal_fsync = Histogram { bounds: &SYNC_BUCKETS, counts: vec![1; SYNC_BUCKETS.len() + 1], sum: 2.5 };
    let gauges =
        Gauges { member_id: 0xbeef, has_leader: true, compact_revision: -1, wal_fsync, quota_bytes: u64::MAX, ..Gauges::default() };
    metrics.set_source(Some(Arc::new(move || gauges.clone())));
    let text = metrics.text();
    for line in [
        r#"grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 2"#,
        r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#,
        r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#,
        r#"grpc_server_handled_total{grpc_code="Internal",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 0"#,
        r#"grpc_server_handling_seconds_bucket{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary",le="1"} 2"#,
        r#"grpc_server_handling_seconds_bucket{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary",le="+Inf"} 2"#,
        "etcd_network_client_grpc_received_bytes_total 100",
        "etcd_network_client_grpc_sent_bytes_total 30",
        "etcd_mvcc_put_total 3",
        r#"etcd_server_client_requests_total{client_api_version="3.5",type="unary"} 1"#,
        r#"etcd_server_client_requests_total{client_api_version="unknown",type="stream"} 2"#,
        r#"etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_bucket{le="2"} 0"#,
        r#"etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_bucket{le="4"} 1"#,
        r#"etcd_disk_backend_commit_duration_seconds_bucket{le="0.002"} 0"#,
        r#"etcd_disk_backend_commit_duration_seconds_bucket{le="0.004"} 1"#,
        r#"etcd_disk_backend_commit_duration_seconds_bucket{le="+Inf"} 2"#,
        "etcd_disk_backend_commit_duration_seconds_count 2",
        "etcd_disk_backend_commit_duration_seconds_sum 100.003",
        r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="8.192"} 14"#,
        r#"etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 15"#,
        "etcd_disk_wal_fsync_duration_seconds_sum 2.5",
        "etcd_server_health_failures 1",
        "# TYPE etcd_server_health_failures counter",
        r#"etcd_server_healthcheck{type="readyz",name="non_learner"} 0"#,
        r#"etcd_server_healthchecks_total{type="readyz",name="non_learner",status="success"} 1"#,
        r#"etcd_server_healthchecks_total{type="readyz",name="non_learner",status="error"} 1"#,
        "etcd_server_has_leader 1",
        "etcd_debugging_mvcc_compact_revision -1",
        r#"etcd_server_id{server_id="beef"} 1"#,
        r#"etcd_server_version{server_version="3.7.4"} 1"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
    assert!(parse(&text)["process_resident_memory_bytes"].1.len() == 1);
}

#[test]
fn metrics_register_in_host_registry() {
    let mut registry = Registry::default();
    sample_metrics().register(registry.sub_registry_with_label(("server".into(), "one".into())));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(text.contains("etcd_server_has_leader{server=\"one\"} 0\n"));
    assert!(text.ends_with("# EOF\n"));
}
