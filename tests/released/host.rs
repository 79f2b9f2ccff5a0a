//! A host program written against the released version, which must keep running unchanged.
//!
//! Like `api.rs`, it must not be adapted to changes in the library.

#![allow(deprecated)]

use std::path::Path;
use std::time::Duration;

use quorate::backup::{self, BackupConfig, Backups, RestoreOptions};
use quorate::client::{EventKind, RemoteOptions, Swap, WatchMessage};
use quorate::embed::{Access, EmbedConfig, Node, Role, Token};
use quorate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, compare, request_op};
use quorate::{ApplyError, Client, Config, Error, Server, Url};

fn config(data_dir: &Path) -> Config {
    let mut config = Config::default();
    config.data_dir = Some(data_dir.to_owned());
    config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    config.listen_peer_urls.clear();
    config
}

/// Exercises the operations that every kind of client supports.
async fn use_client(client: &Client) -> quorate::Result<()> {
    client.put("volumes/a", "3 replicas").await?;
    let volume = client.get("volumes/a").await?.expect("it was just put");
    assert_eq!((&volume.value[..], volume.version), (&b"3 replicas"[..], 1));

    let request = WatchCreateRequest {
        key: "volumes/".into(),
        range_end: quorate::client::prefix_end(b"volumes/"),
        start_revision: volume.mod_revision,
        ..Default::default()
    };
    let mut watcher = client.watch(request)?;
    let events = loop {
        match watcher.next().await? {
            Some(WatchMessage::Events(events)) => break events,
            _ => continue,
        }
    };
    assert_eq!((events[0].kind, &events[0].kv.key[..]), (EventKind::Put, &b"volumes/a"[..]));

    let swapped = client.compare_and_swap("volumes/a", volume.mod_revision, "2 replicas").await?;
    assert!(matches!(swapped, Swap::Done { .. }), "{swapped:?}");
    let is_there = Compare {
        key: "volumes/a".into(),
        target: compare::CompareTarget::Version.into(),
        result: compare::CompareResult::Greater.into(),
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let put = PutRequest { key: "volumes/b".into(), value: "of a Txn".into(), ..Default::default() };
    let op = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
    assert!(client.txn(TxnRequest { compare: vec![is_there], success: vec![op], ..Default::default() }).await?.succeeded);

    let session = client.session(60).await?;
    let lock = session.lock("a name").await?;
    assert!(client.session(60).await?.try_lock("a name").await?.is_none());
    lock.unlock().await?;
    let leadership = session.election("an election").campaign("me").await?;
    assert_eq!(&client.leader_of("an election").await?.expect("a leader").value[..], b"me");
    leadership.resign().await?;
    session.close().await?;

    assert!(client.delete("volumes/b").await?);
    let listing = client.list("volumes/").await?;
    assert_eq!(listing.kvs.len(), 1);
    client.compact(listing.revision).await?;
    let old = RangeRequest { key: "volumes/a".into(), revision: 1, ..Default::default() };
    assert!(matches!(client.range(old).await, Err(Error::Apply(ApplyError::Compacted))));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_its_clients_and_its_backups() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let server = Server::start(config(&dir.path().join("data"))).await?;
    use_client(&server.client()).await?;
    use_client(&server.client().namespaced("tenant/")).await?;
    let url: Url = format!("http://{}", server.client_addrs()[0]).parse()?;
    use_client(&Client::remote(url, RemoteOptions::default())?.namespaced("remote/")).await?;

    let mut schedule = BackupConfig::new(dir.path().join("backups"));
    schedule.schedule = Some("0 */12 * * *".into());
    schedule.keep = 2;
    let backups = Backups::start(&server, schedule)?;
    let made = backups.back_up().await?;
    assert_eq!(backups.status().await?.backups.len(), 1);
    backups.shutdown().await;
    server.shutdown().await?;

    let restored = dir.path().join("restored");
    backup::restore(&made.path, &RestoreOptions::new(&restored))?;
    let server = Server::start(config(&restored)).await?;
    assert_eq!(&server.client().get("volumes/a").await?.expect("it was backed up").value[..], b"2 replicas");
    server.shutdown().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let mut config = EmbedConfig::default();
    config.advertise_ip = Some([127, 0, 0, 1].into());
    (config.peer_port, config.client_port) = (crate::common::ports::free_port(), crate::common::ports::free_port());
    config.join = vec![format!("127.0.0.1:{}", config.peer_port)];
    config.data_dir = dir.path().join("node");
    config.token = Token::new("a secret");
    config.start_timeout = Duration::from_secs(60);
    let node = Node::start(config).await?;
    assert_eq!(node.role(), Role::Server);
    node.availability().wait_for(|now| now.access == Access::ReadWrite).await?;
    use_client(node.client()).await?;
    assert_eq!(node.health_json()["role"], "server");
    node.shutdown().await?;
    Ok(())
}
