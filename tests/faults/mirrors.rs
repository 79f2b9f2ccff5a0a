//! Checks that every mirror is current within a bound, or reports that it is not, while one member is stalled or full.

use std::time::{Duration, SystemTime};

use harness::gate::Gate;
use harness::{Builder, Cluster, Disk, TIMEOUT, eventually, load};
use quorate::client::{Mirror, RemoteOptions, WatchMessage};
use quorate::embed::{Backend, EmbedConfig, Node};
use quorate::{Client, Url};

/// The time within which a mirror leaves a faulty member. It needs a third of it.
const BOUND: Duration = Duration::from_secs(45);

/// More than the age of a healthy mirror.
const AGE_MAX: Duration = Duration::from_secs(10);

/// A cluster, and clients that all begin at the follower `faulty`.
struct Scene {
    faulty: usize,
    healthy: usize,
    /// A node that knows all members, and one that knows only the faulty one.
    free: Node,
    confined: Node,
    /// A watch whose client makes no other calls.
    watcher: quorate::client::Watcher,
    cluster: Cluster,
    _gates: Vec<Gate>,
    _dir: tempfile::TempDir,
}

impl Scene {
    async fn start(builder: Builder) -> Scene {
        let cluster = builder.parent_dir(env!("CARGO_TARGET_TMPDIR")).start().await;
        let (leader, followers) = cluster.roles().await;
        let mut gates = Vec::new();
        for member in [followers[0], followers[1], leader] {
            gates.push(Gate::to(cluster[member].client().clone()).await);
        }
        let urls: Vec<Url> = gates.iter().map(|gate| gate.url().parse().unwrap()).collect();
        let dir = tempfile::tempdir().unwrap();
        let start_node = async |name: &str, urls: &[Url]| {
            let own = harness::free_addresses(1)[0];
            let config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr(urls.to_vec()).with_data_dir(dir.path().join(name));
            let node =
                Node::supervise(config.with_mirror(["a/", "b/"]).with_listen_ip(own.ip()).with_client_port(own.port())).await.unwrap();
            node.mirror().unwrap().wait_for(0).await.unwrap();
            node
        };
        let free = start_node("free", &urls).await;
        let confined = start_node("confined", &urls[..1]).await;
        let mut watcher = Client::remote(urls, RemoteOptions::default()).unwrap().prefix("a/").watch().unwrap();
        watcher.started().await.unwrap();
        Scene { faulty: followers[0], healthy: followers[1], free, confined, watcher, cluster, _gates: gates, _dir: dir }
    }

    /// Writes until the faulty member no longer applies, and checks all clients.
    async fn check(&mut self) {
        let healthy = self.cluster[self.healthy].client();
        let revision = eventually("the faulty member falls behind", TIMEOUT, async || {
            load::write_megabytes(healthy, 1, TIMEOUT).await;
            let revision = healthy.put("a/state", "new").await.map_err(|status| status.to_string())?;
            let faulty = self.cluster[self.faulty].client();
            let _ = tokio::time::timeout(Duration::from_secs(3), faulty.get("a/state")).await;
            let (_, reached) = faulty.get_serializable("a/state").await.map_err(|status| status.to_string())?;
            if reached >= revision { Err("it keeps up".to_owned()) } else { Ok(revision) }
        })
        .await;
        let written = SystemTime::now();
        let free = async {
            eventually("the mirror is current", BOUND, async || is_current(self.free.mirror().unwrap(), revision, written)).await;
        };
        let confined = eventually("the confined mirror is current, or says that it is not", BOUND, async || {
            let mirror = self.confined.mirror().unwrap();
            is_current(mirror, revision, written)
                .or_else(|why| mirror.get("a/state").unwrap().no_older_than(AGE_MAX).err().map(drop).ok_or(why))
        });
        let watched = async {
            while !matches!(self.watcher.next().await.unwrap().unwrap(), message @ WatchMessage::Events(_) if message.revision() == revision)
            {
            }
        };
        tokio::join!(free, confined, tokio::time::timeout(BOUND, watched)).2.expect("the watch moves on");
        let warns_if_stale =
            async || is_current(self.confined.mirror().unwrap(), revision, written).is_ok() || is_reported_stale(&self.confined);
        harness::until("the confined mirror is current, or its node warns", warns_if_stale).await;
    }
}

/// Whether the mirror has, and is confirmed to have, the revision that was written before this time. It must not claim so wrongly.
fn is_current(mirror: &Mirror, revision: i64, written: SystemTime) -> Result<(), String> {
    let read = mirror.get("a/state").unwrap();
    if read.confirmed < Some(written) {
        return Err(format!("{read:?} was not confirmed after revision {revision}"));
    }
    assert!(read.revision >= revision, "{read:?} lacks revision {revision}");
    Ok(())
}

fn is_reported_stale(node: &Node) -> bool {
    node.health_json()["warnings"].as_array().unwrap().iter().any(|warning| warning["id"] == "mirror-stale")
}

#[tokio::test]
#[ignore = "slow"]
async fn mirrors_leave_a_stalled_member_or_warn() {
    let mut scene = Scene::start(Cluster::builder(harness::binary()).sync_faults()).await;
    scene.cluster[scene.faulty].syncs().stall(Disk::Log);
    scene.check().await;
    harness::until("the confined node warns", async || is_reported_stale(&scene.confined)).await;
    assert!(!is_reported_stale(&scene.free));
    scene.cluster[scene.faulty].syncs().heal();
    harness::until("the warning ends", async || !is_reported_stale(&scene.confined)).await;
}

#[tokio::test]
#[ignore = "needs root for mount namespaces"]
async fn mirrors_leave_a_member_with_a_full_disk() {
    let mut scene = Scene::start(Cluster::builder(harness::binary()).volumes()).await;
    scene.cluster[scene.faulty].fill_disk();
    scene.check().await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn mirrors_leave_a_stalled_etcd() {
    let mut scene = Scene::start(Cluster::builder(harness::reference().etcd).sync_faults()).await;
    scene.cluster[scene.faulty].syncs().stall(Disk::Log);
    scene.check().await;
}
