//! Runs the etcd-client crate, the most common Rust client for etcd, against a quorate server: the program that `QUORATE_BIN` names, or
//! else the output of `cargo build`. Run it in this directory with `cargo test`.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{Client, Compare, CompareOp, GetOptions, PutOptions, Txn, TxnOp, WatchOptions};

/// A server that is killed when the test ends.
struct Server(Child);

impl Server {
    fn start(dir: &Path, client_url: &str, peer_url: &str) -> Server {
        let binary = std::env::var("QUORATE_BIN").unwrap_or_else(|_| concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/debug/quorate").into());
        let urls = [format!("--listen-client-urls={client_url}"), format!("--listen-peer-urls={peer_url}")];
        let server = Command::new(&binary).args(urls).current_dir(dir).stderr(Stdio::null()).spawn();
        Server(server.unwrap_or_else(|err| panic!("{binary}: {err}")))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn etcd_client_crate_works_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [client_url, peer_url] = ports.each_ref().map(|port| format!("http://{}", port.local_addr().unwrap()));
    drop(ports);
    let _server = Server::start(dir.path(), &client_url, &peer_url);
    let mut client = Client::connect([&client_url], None).await.unwrap();
    let began = Instant::now();
    while let Err(err) = client.get("", Some(GetOptions::new().with_all_keys())).await {
        assert!(began.elapsed() < Duration::from_secs(30), "the server did not respond: {err}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    client.put("k1", "v1", None).await.unwrap();
    let response = client.put("k1", "v2", Some(PutOptions::new().with_prev_key())).await.unwrap();
    assert_eq!(response.prev_key().unwrap().value(), b"v1");
    let response = client.get("k", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert_eq!(response.kvs()[0].value(), b"v2");
    let txn = Txn::new()
        .when([Compare::value("k1", CompareOp::Equal, "v2")])
        .and_then([TxnOp::put("k2", "x", None), TxnOp::get("k2", None)])
        .or_else([TxnOp::get("k1", None)]);
    assert!(client.txn(txn).await.unwrap().succeeded());

    let mut stream = client.watch("k2", Some(WatchOptions::new().with_start_revision(1))).await.unwrap();
    loop {
        let message = stream.message().await.unwrap().unwrap();
        if let Some(event) = message.events().first() {
            assert_eq!(event.kv().unwrap().value(), b"x");
            break;
        }
    }

    let lease = client.lease_grant(60, None).await.unwrap().id();
    client.put("leased", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().ttl(), 60);
    assert!(client.leases().await.unwrap().leases().iter().any(|status| status.id() == lease));
    client.lease_revoke(lease).await.unwrap();
    assert!(client.get("leased", None).await.unwrap().kvs().is_empty());

    assert_eq!(client.status().await.unwrap().version(), "3.7.4");
    client.hash_kv(0).await.unwrap();
    client.defragment().await.unwrap();
    let mut snapshot = client.snapshot().await.unwrap();
    let mut bytes = 0;
    while let Some(part) = snapshot.message().await.unwrap() {
        bytes += part.blob().len();
    }
    assert_eq!(bytes % 512, 32, "expected padded data followed by a SHA-256");
    assert_eq!(client.member_list().await.unwrap().members().len(), 1);
    client.compact(3, None).await.unwrap();

    assert_eq!(client.get("", Some(GetOptions::new().with_all_keys())).await.unwrap().count(), 2);
}
