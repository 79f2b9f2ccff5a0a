//! Compares the test server's controls with the real events at etcd, as clients see them.

use std::time::Duration;

use futures_util::stream;
use harness::build::with_leader;
use harness::pb::alarm_request::AlarmAction;
use harness::pb::kv_client::KvClient;
use harness::pb::lease_client::LeaseClient;
use harness::pb::maintenance_client::MaintenanceClient;
use harness::pb::*;
use harness::watch::Watch;
use harness::{Client, Cluster, TestServer, eventually};
use rustix::process::Signal;
use tonic::Status;

use crate::{TIMEOUT, quorate, reference};

/// Three members, of which member 0 is observed.
enum Side {
    Etcd(Cluster),
    Staged(TestServer),
}

/// The text of a transport error depends on timing.
fn describe(status: Status) -> String {
    if status.message().starts_with("etcdserver") { format!("{:?}: {}", status.code(), status.message()) } else { "broken".into() }
}

async fn watch(client: &Client, start_revision: i64) -> Watch {
    Watch::confirmed(client.channel(), WatchCreateRequest::key("key").with_start_revision(start_revision), true).await
}

async fn next(watch: &mut Watch) -> String {
    match tokio::time::timeout(TIMEOUT, watch.answers.message()).await.unwrap() {
        Ok(Some(WatchResponse { canceled, compact_revision, cancel_reason, events, .. })) => {
            format!("canceled {canceled}, compacted {}, reason {cancel_reason:?}, {} events", compact_revision > 0, events.len())
        }
        Ok(None) => "ended".into(),
        Err(status) => describe(status),
    }
}

async fn put(client: &Client) -> String {
    KvClient::new(client.channel()).put(with_leader(PutRequest::new("other", ""))).await.map_or_else(describe, |_| "ok".into())
}

impl Side {
    fn client(&self) -> Client {
        match self {
            Side::Etcd(cluster) => cluster[0].client().reconnect(),
            Side::Staged(server) => server.client(0),
        }
    }

    async fn until_serving(&self) -> Client {
        let client = self.client();
        eventually("a write", TIMEOUT, async || client.put("other", "").await).await;
        client
    }

    async fn expiry(&mut self, path: &str, body: &str) -> Vec<String> {
        let client = self.until_serving().await;
        let lease = client.grant_lease(Duration::from_secs(if matches!(self, Side::Etcd(_)) { 5 } else { 3600 })).await.unwrap();
        let revision = client.put_with_lease("key", "", lease).await.unwrap();
        let mut watch = watch(&client, revision + 1).await;
        if let Side::Staged(server) = self {
            server.control(path, body);
        }
        let event = next(&mut watch).await;
        let mut leases = LeaseClient::new(client.channel());
        let renewal =
            leases.lease_keep_alive(stream::iter([LeaseKeepAliveRequest { id: lease }])).await.unwrap().into_inner().message().await;
        vec![event, renewal.unwrap().unwrap().ttl.to_string(), describe(client.put_with_lease("key", "", lease).await.unwrap_err())]
    }

    async fn compaction(&mut self) -> Vec<String> {
        let client = self.until_serving().await;
        let revision = client.put("other", "").await.unwrap();
        let mut watch = match self {
            // Only a watch that is behind meets a real compaction.
            Side::Etcd(_) => {
                client.compact(revision).await.unwrap();
                watch(&client, 1).await
            }
            Side::Staged(server) => {
                let watch = watch(&client, 0).await;
                server.control("/compact", "");
                watch
            }
        };
        let past = KvClient::new(client.channel()).range(RangeRequest { revision: 1, ..RangeRequest::key("key") }).await;
        vec![next(&mut watch).await, describe(past.unwrap_err())]
    }

    async fn no_space(&mut self) -> Vec<String> {
        let client = self.until_serving().await;
        let mut seen = Vec::new();
        for (action, body) in [(AlarmAction::Activate, "{}"), (AlarmAction::Deactivate, r#"{"raised": false}"#)] {
            let alarm = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
            match self {
                Side::Etcd(_) => drop(MaintenanceClient::new(client.channel()).alarm(alarm).await.unwrap()),
                Side::Staged(server) => drop(server.control("/nospace", body)),
            }
            seen.extend([put(&client).await, client.health().await.unwrap().to_string()]);
        }
        seen
    }

    async fn leader_change(&mut self) -> Vec<String> {
        let client = self.until_serving().await;
        let mut watch = watch(&client, 0).await;
        match self {
            Side::Etcd(cluster) => {
                let target_id = cluster[2].client().status().await.unwrap().header.unwrap().member_id;
                let leader = cluster[cluster.roles().await.0].client().channel();
                MaintenanceClient::new(leader).move_leader(MoveLeaderRequest { target_id }).await.unwrap();
            }
            Side::Staged(server) => drop(server.control("/move-leader", r#"{"member": 2}"#)),
        }
        eventually("a write", TIMEOUT, async || client.put("key", "").await).await;
        vec![next(&mut watch).await]
    }

    /// For member 0, the silence of the others is a partition.
    async fn isolation(&mut self, is_silent: bool) -> Vec<String> {
        let client = self.until_serving().await;
        let mut watch = watch(&client, 0).await;
        match self {
            Side::Etcd(cluster) if is_silent => (1..3).for_each(|at| cluster[at].process().signal(Signal::STOP)),
            Side::Etcd(cluster) => (1..3).for_each(|at| cluster[at].kill()),
            Side::Staged(server) if is_silent => drop(server.control("/partition", r#"{"members": [0]}"#)),
            Side::Staged(server) => drop(server.control("/lose-quorum", "")),
        }
        let seen = vec![next(&mut watch).await, put(&client).await, client.get_serializable("key").await.is_ok().to_string()];
        match self {
            Side::Etcd(cluster) if is_silent => (1..3).for_each(|at| cluster[at].process().signal(Signal::CONT)),
            Side::Etcd(cluster) => (1..3).for_each(|at| cluster[at].spawn()),
            Side::Staged(server) => drop(server.control(if is_silent { "/heal" } else { "/restore-quorum" }, "")),
        }
        seen
    }

    async fn crash(&mut self) -> Vec<String> {
        let client = self.until_serving().await;
        let mut watch = watch(&client, 0).await;
        match self {
            Side::Etcd(cluster) => cluster[0].kill(),
            Side::Staged(server) => drop(server.control("/stop", r#"{"member": 0}"#)),
        }
        vec![
            next(&mut watch).await,
            put(&client).await,
            format!("{:?}", std::net::TcpStream::connect(client.address()).err().map(|it| it.kind())),
        ]
    }

    async fn observe_all(&mut self) -> Vec<(&'static str, Vec<String>)> {
        vec![
            ("/advance", self.expiry("/advance", r#"{"seconds": 3700}"#).await),
            ("/expire", self.expiry("/expire", r#"{"key": "key"}"#).await),
            ("/compact", self.compaction().await),
            ("/nospace", self.no_space().await),
            ("/move-leader", self.leader_change().await),
            ("/partition", self.isolation(true).await),
            ("/lose-quorum", self.isolation(false).await),
            ("/stop", self.crash().await),
        ]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn controls_look_like_the_real_events() {
    let real = Side::Etcd(Cluster::builder(reference().etcd).start().await).observe_all().await;
    let staged = Side::Staged(TestServer::start(&quorate(), &["--members=3"])).observe_all().await;
    for (staged, real) in staged.iter().zip(&real) {
        println!("{staged:?}");
        assert_eq!(staged, real);
    }
}
