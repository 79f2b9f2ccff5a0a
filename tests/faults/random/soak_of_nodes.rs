//! The soak of embedded nodes, with TLS, mirrors and encrypted continuous backups.
//!
//! A backup begins a new chain every minute, certificates are short-lived, and the small quota keeps the caches small. So the caches are
//! full after the warm-up, and further growth is a leak.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use harness::in_process::insist_remotely;
use harness::{Fleet, TIMEOUT, binary, eventually, run, setting};
use quorate::Client;
use quorate::client::{RemoteOptions, TlsFiles};
use quorate::config::Url;
use rand::prelude::*;

use super::trends::Trends;

const BASES_MIN: u64 = 20;

/// 2 MiB of data, which each round overwrites and compacts.
const KEYS: usize = 128;
const VALUE_BYTES: usize = 16 << 10;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

#[tokio::test]
#[ignore = "takes at least 20 minutes"]
async fn memory_levels_off() {
    let dir = tempfile::tempdir().unwrap();
    let [store, key_file, credentials] = ["store", "key", "credentials"].map(|name| dir.path().join(name));
    quorate::backup::create_key_file(&key_file).unwrap();
    let mut fleet = Fleet::on_loopback(binary(), env!("CARGO_TARGET_TMPDIR"), 4, 3);
    for (name, value) in [
        ("KV_TOKEN", "a token that is long enough for TLS"),
        ("KV_TLS_MODE", "required"),
        ("KV_CERT_LIFETIME", "5m"),
        ("KV_MIRROR", "all"),
        ("KV_QUOTA_BYTES", "33554432"),
        ("KV_BACKUP_STORE", store.to_str().unwrap()),
        ("KV_BACKUP_KEY_FILE", key_file.to_str().unwrap()),
        ("KV_BACKUP_CONTINUOUS", "200ms"),
        ("KV_BACKUP_SCHEDULE", "* * * * *"),
        ("KV_BACKUP_JITTER", "0s"),
        ("KV_BACKUP_KEEP", "2"),
    ] {
        fleet.set_all(name, value);
    }
    fleet.start(&fleet.all());

    eventually("credentials", TIMEOUT, async || fleet.command(&["credentials", credentials.to_str().unwrap()])).await;
    let mut files = TlsFiles::default();
    [files.ca, files.cert, files.key] = ["ca.crt", "client.crt", "client.key"].map(|name| Some(credentials.join(name)));
    let url: Url = fleet.client_url(0).replace("http", "https").parse().unwrap();
    let client = Client::remote(vec![url], RemoteOptions::default().with_tls(files)).unwrap();

    let wanted = setting("QUORATE_SOAK_MINUTES").unwrap_or(0).max(BASES_MIN);
    let deadline = Instant::now() + 2 * Duration::from_secs(60 * wanted);
    let mut bases = BTreeSet::new();
    let mut groups = [("servers", 0..3, Trends::default()), ("client", 3..4, Trends::default())];
    while bases.len() as u64 <= wanted {
        assert!(Instant::now() < deadline, "the only backups were {bases:?}");
        let latencies = overwrite_and_compact(&client).await;
        for (_, nodes, trends) in &mut groups {
            let processes: Vec<_> = nodes.clone().map(|node| (fleet.process(node).unwrap().id(), fleet.dir(node))).collect();
            trends.sample(&processes, latencies.iter().copied());
        }

        let names = std::fs::read_dir(&store).into_iter().flatten().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        bases.extend(names.filter(|name| name.ends_with(".age")));
    }

    println!("{} bases\n{}", bases.len(), run(fleet.node_command(0).args(["backup", "check"]).arg(&store)));
    let rising = groups.map(|(name, _, trends)| {
        println!("{name}:");
        trends.rising(false)
    });
    assert_eq!(rising.concat(), [""; 0], "these trend upwards");
}

/// Returns the latency of each put, in milliseconds.
async fn overwrite_and_compact(client: &Client) -> Vec<f64> {
    let mut value = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut value);

    let mut latencies = Vec::new();
    for key in 0..KEYS {
        let began = Instant::now();
        insist_remotely("a put", || client.key(format!("key/{key}")).put(value.clone())).await;
        latencies.push(began.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(WRITE_INTERVAL).await;
    }

    // The next round makes up for a compaction that fails.
    let _ = client.compact(client.revision() - KEYS as i64 / 2).await;
    latencies
}
