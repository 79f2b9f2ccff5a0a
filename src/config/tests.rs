use super::*;

fn url(text: &str) -> Url {
    text.parse().unwrap()
}

#[test]
fn default_is_valid() {
    Config::default().validate().unwrap();
    Config::default().validate_bootstrap().unwrap();
}

#[test]
fn without_listeners_clears_every_listen_url() {
    let listen_client_http_urls = vec![url("http://127.0.0.1:1")];
    let listen_metrics_urls = vec![url("http://127.0.0.1:2")];
    let config = Config { listen_client_http_urls, listen_metrics_urls, ..Config::default() }.without_listeners();
    assert!(config.listen_client_urls.is_empty() && config.listen_peer_urls.is_empty());
    assert!(config.listen_client_http_urls.is_empty() && config.listen_metrics_urls.is_empty());
}

#[test]
fn no_listeners_is_valid() {
    let mut config = Config::default();
    config.listen_client_urls.clear();
    config.listen_peer_urls.clear();
    config.validate().unwrap();
    assert!(config.advertised_client_urls(&[]).is_empty() && config.advertised_peer_urls(&[]).is_empty());
}

/// Every error names the setting and its value.
#[test]
fn errors_name_the_setting_and_its_value() {
    type Change = fn(&mut Config);
    let cases: &[(Change, &str)] = &[
        (|c| c.name = "a=b".into(), "name is \"a=b\""),
        (|c| c.name = "a\nb".into(), "name is \"a\\nb\""),
        (|c| c.data_dir = Some("".into()), "data-dir is empty"),
        (|c| c.wal_dir = Some("".into()), "wal-dir is empty"),
        (|c| c.listen_peer_urls = vec![url("unixs://x")], "listen-peer-urls is unixs://x"),
        (|c| c.listen_metrics_urls = vec![url("http://localhost:2379")], "listen-metrics-urls is http://localhost:2379"),
        (|c| c.listen_client_http_urls = vec![url("unix://a"), url("unix://a")], "listen-client-http-urls is unix://a"),
        (|c| c.heartbeat_interval_ms = 0, "heartbeat-interval is 0 ms"),
        (|c| c.heartbeat_interval_ms = u64::MAX, "election-timeout is 1000 ms"),
        (|c| c.election_timeout_ms = 499, "election-timeout is 499 ms"),
        (|c| c.election_timeout_ms = 50_001, "election-timeout is 50001 ms"),
        (|c| c.max_txn_ops = 0, "max-txn-ops is 0"),
        (|c| c.max_request_bytes = 0, "max-request-bytes is 0"),
        (|c| c.max_request_bytes = REQUEST_BYTES_MAX + 1, "max-request-bytes is 32505857"),
        (|c| c.max_concurrent_streams = 0, "max-concurrent-streams is 0"),
        (|c| c.watch_progress_notify_interval = Duration::ZERO, "watch-progress-notify-interval is 0ns"),
        (|c| c.value_cache_bytes = Some(1), "value-cache-bytes is 1"),
        (|c| c.max_connections = Some(63), "max-connections is 63; it must be at least 64"),
        (|c| c.memory_ceiling = Some(1 << 28), "memory-ceiling is 268435456 bytes; it needs a memory-limit"),
        (|c| c.memory_limit = Some(256), "memory-limit is 256 bytes; it must be at least 134217728"),
        (
            |c| (c.memory_limit, c.max_request_bytes) = (Some(1 << 28), 1 << 24),
            "memory-limit is 268435456 bytes; it must be at least 32 times",
        ),
        (|c| (c.memory_limit, c.value_cache_bytes) = (Some(1 << 28), Some(1 << 27)), "value-cache-bytes is 134217728; it must be at most"),
        (|c| c.auto_compaction_retention = "-5".into(), "auto-compaction-retention is \"-5\""),
        (|c| c.threads = THREADS_MAX + 1, "threads is 257"),
        (|c| c.name = "a".repeat(1025), "name is 1025 bytes long"),
        (
            |c| c.advertise_client_urls = (1000..1400).map(|port| url(&format!("http://a:{port}"))).collect(),
            "advertise-client-urls is 5200 bytes long",
        ),
        (|c| (c.compact_hash_check, c.compact_hash_check_time) = (true, Duration::ZERO), "compact-hash-check-time is 0s"),
        (|c| c.discovery.request_timeout = Duration::ZERO, "discovery-request-timeout is 0 s"),
    ];
    for (change, want) in cases {
        let mut config = Config::default();
        change(&mut config);
        let got = config.validate().expect_err(want).to_string();
        assert!(got.strip_prefix("invalid configuration: ").is_some_and(|got| got.starts_with(want)), "{got}, wanted {want}");
    }
}

#[test]
fn quota_and_keepalive() {
    let mut config = Config::default();
    for (bytes, quota) in [(0, Some(DEFAULT_QUOTA_BYTES)), (5, Some(5)), (-1, None), (i64::MIN, None)] {
        config.quota_backend_bytes = bytes;
        assert_eq!(config.quota(), quota);
    }
    config.grpc_keepalive_interval = Duration::from_millis(1);
    assert_eq!(config.grpc_keepalive(), Some((KEEPALIVE_INTERVAL_MIN, Some(Duration::from_secs(20)))));
    config.grpc_keepalive_timeout = Duration::ZERO;
    assert_eq!(config.grpc_keepalive(), Some((KEEPALIVE_INTERVAL_MIN, None)));
    config.grpc_keepalive_interval = Duration::ZERO;
    assert_eq!(config.grpc_keepalive(), None);
}

#[test]
fn automatic_compaction() {
    use AutoCompactionMode::{Periodic, Revision};
    let periodic = |seconds| Some(Some(AutoCompaction::Periodic(Duration::from_secs(seconds))));
    for (mode, retention, want) in [
        (Periodic, "0", Some(None)),
        (Periodic, "0s", Some(None)),
        (Periodic, "5", periodic(5 * 3600)),
        (Periodic, "5m30s", periodic(330)),
        (Periodic, "18446744073709551615", None),
        (Periodic, "x", None),
        (Revision, "0", Some(None)),
        (Revision, "1000", Some(Some(AutoCompaction::Revision(1000)))),
        (Revision, "-1", None),
        (Revision, "1h", None),
    ] {
        let config = Config { auto_compaction_mode: mode, auto_compaction_retention: retention.into(), ..Config::default() };
        assert_eq!(config.auto_compaction().ok(), want, "{mode:?} {retention}");
    }
}

#[cfg(feature = "tls")]
#[test]
fn only_clients_share_an_address_with_and_without_tls() {
    let plain = "http://127.0.0.1:1";
    let tls = "https://127.0.0.1:1";
    for (clients, metrics, is_valid) in [
        (vec![plain, tls], vec![], true),
        (vec![tls, plain], vec![], true),
        (vec![tls, tls], vec![], false),
        (vec![plain, tls, plain], vec![], false),
        (vec![plain], vec![tls], false),
        (vec![], vec![plain, tls], false),
    ] {
        let mut config = Config::default();
        let files = &mut config.client_transport_security;
        (files.cert_file, files.key_file) = (Some("a".into()), Some("b".into()));
        config.listen_client_urls = clients.iter().map(|text| url(text)).collect();
        config.listen_metrics_urls = metrics.iter().map(|text| url(text)).collect();
        assert_eq!(config.validate().is_ok(), is_valid, "{clients:?} {metrics:?}");
    }
}

#[test]
fn discovery_needs_a_token_and_endpoints() {
    for (token, endpoints, cluster, want) in [
        ("x", vec![url("http://a:1")], "", None),
        ("x", vec![], "", Some("both --discovery-token and --discovery-endpoints must be set")),
        ("", vec![url("http://a:1")], "", Some("both --discovery-token")),
        ("x", vec![url("http://a:1")], "a=http://b:1", Some("multiple discovery or bootstrap flags are set")),
    ] {
        let mut config = Config { initial_cluster: cluster.into(), ..Config::default() };
        (config.discovery.token, config.discovery.endpoints) = (token.into(), endpoints);
        let got = config.validate().map_err(|err| err.to_string());
        assert!(want.map_or(got.is_ok(), |want| got.as_ref().is_err_and(|text| text.contains(want))), "{got:?}");
    }
    let mut config = Config::default();
    (config.discovery.token, config.discovery.password) = ("a token".into(), "a password".into());
    assert!(!format!("{config:?}").contains("a token") && !format!("{config:?}").contains("a password"));
}

#[test]
fn member_address_is_first_routable_peer_ip() {
    let of = |urls: &[&str], set_member_local_addr| {
        let initial_advertise_peer_urls = urls.iter().map(|text| url(text)).collect();
        Config { initial_advertise_peer_urls, set_member_local_addr, ..Config::default() }.member_address().map(|ip| ip.to_string())
    };
    let urls = ["http://127.0.0.1:1", "http://node:1", "http://0.0.0.0:1", "http://192.0.2.7:1", "http://192.0.2.8:1"];
    assert_eq!((of(&urls, true).as_deref(), of(&urls, false), of(&urls[..3], true)), (Some("192.0.2.7"), None, None));
}

#[test]
fn members_must_not_share_urls() {
    let mut config = Config { name: "a".into(), initial_cluster: "a=http://h:1,b=http://h:2,,a=http://h:3,".into(), ..Config::default() };
    config.validate_bootstrap().unwrap();
    config.initial_cluster += "b=http://h:3";
    let refused = config.validate_bootstrap().unwrap_err().to_string();
    assert!(refused.ends_with("two members must not have the same URL, http://h:3"), "{refused}");
}

#[test]
fn advertised_urls() {
    let mut config = Config::default();
    let listening = [url("http://0.0.0.0:32000"), url("http://127.0.0.1:32001")];
    let own = source_ip(INTERNET).map_or_else(|| "localhost".into(), |ip| ip.to_string());
    let reachable = [url(&format!("http://{own}:32000")), url("http://127.0.0.1:32001")];
    assert_eq!(config.advertised_client_urls(&listening), reachable);
    let chosen = Config { advertise_client_urls: vec![url("http://node:0")], ..Config::default() };
    chosen.validate().unwrap();
    assert_eq!(chosen.advertised_client_urls(&listening), [url("http://node:32000")]);
    assert_eq!(config.advertised_peer_urls(&listening), reachable);
    config.initial_cluster = "default=http://node:2380".into();
    assert_eq!(config.advertised_peer_urls(&listening), [url("http://node:2380")]);
    config.initial_advertise_peer_urls = vec![url("http://10.0.0.1:2380")];
    assert_eq!(config.advertised_peer_urls(&listening), [url("http://10.0.0.1:2380")]);
    // The host name may resolve to the advertised address.
    config.validate_bootstrap().unwrap();
}

#[test]
fn bootstrap_settings() {
    let config_of = |cluster: &str, urls: &[&str]| Config {
        initial_cluster: cluster.into(),
        initial_advertise_peer_urls: urls.iter().map(|text| url(text)).collect(),
        ..Config::default()
    };
    config_of("default=http://127.0.0.1:1", &["http://localhost:1"]).validate_bootstrap().unwrap();
    config_of("default=http://127.0.0.1:1,default=http://127.0.0.1:2", &["http://127.0.0.1:2", "http://127.0.0.1:1"])
        .validate_bootstrap()
        .unwrap();
    for (cluster, urls) in [
        ("other=http://127.0.0.1:1", &[][..]),
        ("default=http://h:1,b", &[]),
        ("=http://h:1", &[]),
        ("default=http://127.0.0.1:1", &["http://127.0.0.1:2"]),
        ("default=http://127.0.0.1:1", &["http://127.0.0.2:1"]),
        ("default=http://127.0.0.1:1", &["http://127.0.0.1:1", "http://127.0.0.1:2"]),
        ("default=http://127.0.0.1:1", &["https://127.0.0.1:1"]),
    ] {
        let config = config_of(cluster, urls);
        config.validate().unwrap(); // the same settings are valid on a restart
        assert!(config.validate_bootstrap().is_err(), "{cluster} {urls:?}");
    }
    let joining = Config { initial_cluster_state: ClusterState::Existing, ..Config::default() };
    joining.validate().unwrap();
    assert!(joining.validate_bootstrap().unwrap_err().to_string().contains("initial-cluster-state existing"));
}

#[test]
fn sizes_take_units() {
    let size = super::value::size::<u64>;
    for (text, bytes) in [("7", 7), ("7B", 7), ("512Mi", 512 << 20), ("1.5GiB", 3 << 29), ("512m", 512_000_000), ("1.5 GB", 1_500_000_000)]
    {
        assert_eq!(size(text), Ok(bytes), "{text}");
    }
    for text in ["", "M", "1.5", "1i", "1X", "1MM", "-1M", ".+5M", "1,5G", "1.2.3G", "99999999Ti", "1é"] {
        assert!(size(text).is_err(), "{text}");
    }
}
