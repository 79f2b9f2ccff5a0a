//! A small control plane for a storage platform. Every node runs the same program.
//!
//! Each node registers itself, and one is elected to place volumes on nodes. The volumes stay readable while the store is unreachable, even
//! after a restart. A node is configured by the environment variables of `quorate embed`:
//!
//! ```text
//! JOIN=127.0.0.1 KV_DATA_DIR=node-data cargo run --example control_plane
//! JOIN=127.0.0.1 ADVERTISE_IP=127.0.0.2 HOSTNAME=n2 KV_DATA_DIR=n2-data cargo run --example control_plane    # a second node
//! ```
//!
//! The program sets the mirror's prefixes itself. It depends on quorate, tokio, serde, serde_json, tracing and tracing-subscriber.
//!
//! The program reads one command per line from standard input, and answers each with a line of JSON. The commands are `create NAME GIB`,
//! `grow NAME`, `delete NAME`, `view` and `leader`, plus the plain client operations `put KEY VALUE`, `get KEY`, `stale-get KEY`,
//! `list PREFIX` and `list-watch PREFIX`.

use std::collections::BTreeMap;
use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use quorate::client::{Candidacy, Change, ListUpdate, Mirror, Records, Registration, Tenure};
use quorate::embed::{EmbedConfig, Node};
use quorate::proto::etcdserverpb::RangeRequest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Seconds after which an unresponsive node loses its volumes and its leadership.
const TTL: i64 = 10;

/// The scheduler does not act on an older mirror.
const AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Volume {
    gib: u64,
    node: Option<String>,
    /// Keeps the fields of a newer release.
    #[serde(flatten)]
    unknown: serde_json::Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
struct Machine {
    role: String,
}

struct ControlPlane {
    node: Node,
    mirror: Mirror,
    volumes: Records<Volume>,
    registration: Registration,
    scheduler: Candidacy,
}

impl ControlPlane {
    async fn start(config: EmbedConfig) -> Result<ControlPlane, Box<dyn Error>> {
        let config = config.with_mirror(["volumes/", "nodes/"]);
        let name = config.hostname.clone();
        let node = Node::supervise(config).await?;
        let (client, mirror) = (node.client(), node.mirror().ok_or("the node has no mirror")?.clone());
        let machines = client.records("nodes/");
        let registration = client.register(machines.key(&name), machines.encode(&name, &Machine { role: node.role().to_string() })?, TTL);
        let (volumes, scheduler) = (client.records("volumes/"), client.candidacy("scheduler", &name, TTL));
        Ok(ControlPlane { node, mirror, volumes, registration, scheduler })
    }

    /// Places volumes whenever this node is the scheduler.
    async fn schedule(&self) -> quorate::Result<()> {
        loop {
            let tenure = self.scheduler.elected().await?;
            tokio::select! {
                () = tenure.lost() => continue,
                Err(error) = self.follow_changes(&tenure) => tracing::warn!(%error, "failed to place volumes"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Places volumes after each change that may have left one without a node. The first batches add all existing records.
    async fn follow_changes(&self, tenure: &Tenure) -> quorate::Result<()> {
        // Until the mirror has caught up to the election, it may be missing nodes or the previous scheduler's placements.
        self.mirror.wait_for(tenure.began_at()).await?;
        let mut volumes = self.mirror.records::<Volume>("volumes/").watch();
        let mut machines = self.mirror.watch("nodes/");
        loop {
            let needs_placement = tokio::select! {
                changes = volumes.next() => changes?.iter().any(|change| match change {
                    Change::Added(_) => true,
                    Change::Updated { old, new } => new.value.node.is_none() || new.value.node != old.value.node,
                    _ => false,
                }),
                changes = machines.next() => !changes?.is_empty(),
            };
            if needs_placement {
                self.place_volumes(tenure).await?;
            }
        }
    }

    /// Assigns each volume that has no live node to the node with the fewest volumes. Lists skip records that cannot be decoded.
    async fn place_volumes(&self, tenure: &Tenure) -> quorate::Result<()> {
        let volumes = self.mirror.records::<Volume>("volumes/");
        let machines = self.mirror.records::<Machine>("nodes/");
        let read = self.mirror.read(|view| Ok((volumes.list_in(view)?, machines.list_in(view)?, view.list("nodes/")?)))?;
        let (volumes, readable, registered) = read.no_older_than(AGE_MAX)?.value;
        let mut load: BTreeMap<String, usize> = readable.into_iter().map(|machine| (machine.name, 0)).collect();
        let mut unplaced = Vec::new();
        for volume in volumes {
            // A node whose record cannot be decoded gets no new volumes, but keeps its own.
            match volume.value.node.as_ref().filter(|node| registered.iter().any(|kv| kv.key == machines.key(node))) {
                Some(node) => load.get_mut(node).into_iter().for_each(|count| *count += 1),
                None => unplaced.push(volume),
            }
        }
        for volume in &unplaced {
            let Some((node, count)) = load.iter_mut().min_by_key(|(_, count)| **count) else { break };
            *count += 1;
            let placed = Volume { node: Some(node.clone()), ..volume.value.clone() };
            let written = self.node.client().transact(async |transaction| {
                transaction.require(tenure.held_condition());
                transaction.require(self.volumes.unchanged(volume));
                self.volumes.put_in(&transaction, &volume.name, &placed)
            });
            self.mirror.wait_for(written.await?.revision).await?;
        }
        Ok(())
    }

    async fn execute(&self, line: &str) -> Result<Value, Box<dyn Error>> {
        let (client, text) = (self.node.client(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
        Ok(match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["view"] => self.view()?,
            ["create", name, gib] => json!(self.volumes.create(name, &Volume { gib: gib.parse()?, ..Volume::default() }).await?.value),
            ["grow", name] => json!(self.volumes.update(name, |old| old.map(|it| Volume { gib: it.gib + 1, ..it })).await?.value.is_some()),
            ["delete", name] => json!(self.volumes.delete(name).await?),
            ["leader"] => json!(client.leader_of("scheduler").await?.map(|leader| text(&leader.value))),
            ["put", key, value] => json!(client.key(key).put(value).await?.header.map(|header| header.revision)),
            ["get", key] => json!(client.key(key).get().await?.map(|found| text(&found.value))),
            ["stale-get", key] => json!(client.range(RangeRequest::key(key).with_serializable(true)).await?.count),
            ["list", prefix] => json!(client.prefix(prefix).count().await?),
            ["list-watch", prefix] => json!(matches!(client.prefix(prefix).list_then_watch().next().await?, ListUpdate::Snapshot(_))),
            _ => return Err("no such command; try view, leader, create NAME GIB, grow NAME or delete NAME".into()),
        })
    }

    /// Returns the volumes and the nodes at one revision. This reads the local mirror, so it works without a server.
    fn view(&self) -> quorate::Result<Value> {
        let (volumes, machines) = (self.mirror.records::<Volume>("volumes/"), self.mirror.records::<Machine>("nodes/"));
        let read = self.mirror.read(|view| Ok((volumes.list_in(view)?, machines.list_in(view)?)))?;
        let placed: BTreeMap<_, _> = read.value.0.into_iter().map(|volume| (volumes.key(&volume.name), volume.value.node)).collect();
        let nodes: Vec<_> = read.value.1.into_iter().map(|machine| machine.name).collect();
        let (registered, leading) = (self.registration.current().is_some(), self.scheduler.current().is_some());
        let (revision, health) = (read.revision, self.node.health_json());
        Ok(json!({"volumes": placed, "nodes": nodes, "revision": revision, "registered": registered, "leading": leading, "health": health}))
    }

    /// Answers commands until standard input is closed.
    async fn serve(&self) {
        let (sender, mut lines) = tokio::sync::mpsc::channel(1);
        std::thread::spawn(move || std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)));
        while let Some(line) = lines.recv().await {
            let began = Instant::now();
            let mut answer =
                self.execute(&line).await.map_or_else(|error| json!({"error": error.to_string()}), |value| json!({"ok": value}));
            answer["ms"] = json!(began.elapsed().as_millis());
            println!("{answer}");
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    run().await.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn run() -> Result<(), Box<dyn Error>> {
    let plane = ControlPlane::start(EmbedConfig::from_env()?).await?;
    let ended = tokio::select! {
        () = plane.serve() => Ok(()),
        failed = plane.schedule() => failed,
        stopped = plane.node.stopped() => stopped,
    };
    // Resign, so that another node takes over immediately instead of after the TTL. Keep the registration, so that a quick restart does not
    // move any volumes.
    let _ = tokio::time::timeout(Duration::from_secs(1), plane.scheduler.close()).await;
    Ok(ended.and(plane.node.shutdown().await)?)
}

#[cfg(test)]
mod tests;
