//! [`Node`]: the handle through which the *host*, the program that embeds a node, uses it. The node itself runs on a thread of its own; see
//! `lifecycle`.

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::MembershipChange;
use super::availability::Availability;
use super::backups::{self, NodeBackups};
use super::bootstrap::paxos::Role;
use super::config::EmbedConfig;
use super::lifecycle::{self, Control, RunningNode};
use super::membership::HostChange;
use super::probe::Peer;
use crate::backup::{self, BackupInfo};
use crate::client::{Client, Mirror};
use crate::config::Config;
use crate::embed::cluster::refusal::not_embedded;
use crate::error::{Error, Result};
use crate::proxy;
use crate::runtime::relay::Relay;
use crate::telemetry::metrics::Metrics;
use crate::util::sync::lock;

/// Threads for resolving names and checking certificate files. They form one pool with the [backup threads](backups::THREADS); work waits
/// when the whole pool is busy.
const BLOCKING_THREADS: usize = 4;

/// A running node. Dropping it stops it without waiting; [`shutdown`](Self::shutdown) waits. See the [module](super).
///
/// Each watch receiver that it returns starts with the current value, and gets later values a moment after they change. While the host
/// keeps a value borrowed from a receiver, that receiver and its clones are not updated; the node is not affected. Up to 16 receivers of
/// one kind are independent in this way. Any further ones are clones of one shared receiver, and start with its last value.
#[must_use = "dropping a node stops it"]
pub struct Node {
    running: RunningNode,
    relays: Box<Relays>,
    control: Arc<Control>,
    /// How long [`drain`](Self::drain) waits for the node to stop being a server.
    drain_timeout: Duration,
    /// The server's settings, from which a [channel](Self::channel) takes its limits.
    server_config: Box<Config>,
    /// The node's thread, and a receiver for the node's final result, which the thread sends just before it exits.
    thread: Mutex<Option<(JoinHandle<()>, oneshot::Receiver<Result<()>>)>>,
}

/// The sources of the host's receivers. A [`Relay`] copies each value to the host, so that a host which keeps a value borrowed cannot block
/// the node.
struct Relays {
    role: Relay<Role>,
    endpoints: Relay<Vec<String>>,
    availability: Relay<Availability>,
    promoted: Relay<bool>,
}

impl Relays {
    fn of(running: &RunningNode) -> Box<Relays> {
        Box::new(Relays {
            role: Relay::new(running.role.clone(), &running.runtime),
            endpoints: Relay::new(running.endpoints.clone(), &running.runtime),
            availability: Relay::new(running.availability.clone(), &running.runtime),
            promoted: Relay::new(running.promoted.clone(), &running.runtime),
        })
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("role", &self.role()).field("cluster", &self.cluster_id()).finish_non_exhaustive()
    }
}

impl Node {
    /// Starts a node that supervises itself, and returns when it has a role.
    ///
    /// The node waits for its cluster for as long as it takes; drop the future to give up. From then on it becomes a server or a client as
    /// the cluster decides, and restarts its server if that fails. Its [`client`](Self::client), with all watches and sessions, keeps
    /// working through these changes. [`stopped`](Self::stopped) reports the few failures that need an operator.
    ///
    /// # Errors
    /// `Config`; `Removed` for a node that an operator has removed; `Locked`, `Format`, `Corrupt` or `DataMissing` for the data directory;
    /// `Io`. After an error nothing is left running or open.
    pub async fn supervise(config: EmbedConfig) -> Result<Node> {
        let is_supervised = true;
        Node::start_boxed(config, is_supervised).await
    }

    /// Starts a node in a fixed role. Returns once the role is known and, on a server node, the server is serving. To change the role, the
    /// host must restart the node; with [`supervise`](Self::supervise) that is automatic.
    ///
    /// The call waits for other nodes no longer than [`EmbedConfig::start_timeout`]. It may wait for an existing cluster, for enough nodes
    /// to bootstrap a cluster, or, on a server that has lost its state, for another server to send its state. After the timeout it gives up
    /// and discards any partially received state.
    ///
    /// # Errors
    /// After an error nothing is left running or open.
    /// - `NoCluster` if no cluster was found in time. The error names the missing nodes. The call can be retried.
    /// - `Unavailable` if no other server has sent its state. The call can be retried.
    /// - `Removed` if an operator has removed the node.
    /// - `Locked`, `Format`, `Corrupt` or `DataMissing` for the data directory.
    /// - `Config` or `Io`.
    pub async fn start(config: EmbedConfig) -> Result<Node> {
        let is_supervised = false;
        Node::start_boxed(config, is_supervised).await
    }

    // Boxed and not inlined, so that the large future is not compiled again in each crate that awaits a start.
    #[inline(never)]
    fn start_boxed(config: EmbedConfig, is_supervised: bool) -> futures_util::future::BoxFuture<'static, Result<Node>> {
        Box::pin(Node::start_thread(config, is_supervised))
    }

    async fn start_thread(mut config: EmbedConfig, is_supervised: bool) -> Result<Node> {
        config.validate()?;
        config.resolve_paths();
        // All ports of the node count against the same limits of memory and connections, in every role.
        config.server.share_budget();

        let control = Arc::new(Control { is_supervised, ..Control::default() });
        // Dropping this future cancels the start.
        let guard = control.stop.clone().drop_guard();

        let (started, wait) = oneshot::channel();
        let (finished, done) = oneshot::channel();
        let shared = control.clone();
        let drain_timeout = config.promote_timeout;
        let server_config = Box::new(config.member());
        let hook = config.thread_hook.clone().or_else(|| config.server.thread_hook.clone());
        let thread = crate::runtime::threads::spawn_with_hook(&format!("quorate-embed-{}", config.hostname), hook, move || {
            // `lifecycle::run` takes this sender out of the `Option` once the node has started, and sends the running node with it.
            let mut started = Some(started);
            let runtime = crate::runtime::threads::runtime("quorate-pool", BLOCKING_THREADS + backups::THREADS);
            let ended = match runtime {
                Ok(runtime) => {
                    let ended = runtime.block_on(lifecycle::run(config, &shared, &mut started));
                    // Shut down before sending the result, so that the receiver waits only for the thread to exit. Name lookups and
                    // accesses to an unresponsive backup store are not awaited, because they hold no resources.
                    runtime.shutdown_background();
                    ended
                }
                Err(err) => Err(Error::io("create the runtime of", "the node", err)),
            };

            // If the node never started, its error goes to the caller of the start; otherwise to `shutdown`. Either may be gone.
            match (started, ended) {
                (Some(started), Err(err)) => drop(started.send(Err(err))),
                (_, ended) => drop(finished.send(ended)),
            }
        });
        let thread = thread.map_err(|err| Error::io("start the thread of", "the node", err))?;

        let running = match wait.await.unwrap_or_else(|_| Err(Error::Failed("the node's thread exited during startup".into()))) {
            Ok(running) => running,
            Err(err) => {
                join(thread);
                return Err(err);
            }
        };

        let _ = guard.disarm();
        let relays = Relays::of(&running);
        Ok(Node { running, relays, control, drain_timeout, server_config, thread: Mutex::new(Some((thread, done))) })
    }

    /// The role of this node. It changes only if the node is [supervised](Self::supervise).
    pub fn role(&self) -> Role {
        *self.running.role.borrow()
    }

    /// The [`role`](Self::role), as it changes.
    pub fn roles(&self) -> watch::Receiver<Role> {
        self.relays.role.subscribe()
    }

    /// The id of the cluster that the nodes have agreed on, or `None` with an external etcd.
    pub fn cluster_id(&self) -> Option<String> {
        self.running.report.facts().cluster.map(|cluster| format!("{cluster:032x}"))
    }

    /// The client of the store. It calls the server in this process while that server is healthy, and otherwise the other servers or an
    /// external etcd.
    pub fn client(&self) -> &Client {
        &self.running.client
    }

    /// Opens a gRPC channel that serves the etcd API through this node's [`client`](Self::client), for the crate `etcd-client` or for
    /// tonic's generated clients. `docs/client.md` has a recipe.
    ///
    /// The channel has no socket, so no other process can reach it, and it needs no certificates. It has the client's credentials, and
    /// its namespace for keys, though not for the Lock and Election services. Its watches continue through changes of role and failures of
    /// servers. Its calls fail once the node has stopped.
    pub fn channel(&self) -> tonic::transport::Channel {
        let _entered = self.running.runtime.enter();
        proxy::in_process::channel(self.client().clone(), self.running.queue_calls.clone(), &self.server_config)
    }

    /// The local copy of the prefixes in `KV_MIRROR`, if that is set. It can be read while the store is unreachable, even right after a
    /// restart. On a server it reads the server's own store.
    pub fn mirror(&self) -> Option<&Mirror> {
        self.running.mirror.as_ref()
    }

    /// The client of the server in this process, if there is one. Its calls involve no socket and no encoding. Always `None` on a
    /// [supervised](Self::supervise) node, whose server may start and stop at any time.
    pub fn local(&self) -> Option<&Client> {
        self.running.local.as_ref()
    }

    /// The client URLs of all servers, as they change.
    pub fn endpoints(&self) -> watch::Receiver<Vec<String>> {
        self.relays.endpoints.subscribe()
    }

    /// A receiver that says whether the store can currently be read and written.
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.relays.availability.subscribe()
    }

    /// The current [availability](Self::availability) as JSON for a health page, see [`Availability::to_json`], with these keys:
    ///
    /// | key | |
    /// |---|---|
    /// | `role`, `cluster`, `node`, `zone` | of this node |
    /// | `etcdClusterId` | the id in the headers of etcd's responses |
    /// | `route` | `local` while the [client](Self::client) uses the server in this process, otherwise `remote` |
    /// | `mirror` | null if there is no mirror; otherwise its `source` (`copy`, `server` or `none`), `revision`, the local endpoint's `servedRevision`, `confirmedAt` in milliseconds since 1970, `fetches` (the number of full fetches), `bytes`, `maxBytes`, and the `error` that keeps it from being updated |
    /// | `certificateExpiresAt` | in milliseconds since 1970, for a certificate from the cluster's own CA |
    /// | `warnings` | each with `id` and `message`; `docs/monitoring.md` lists the ids |
    /// | `promoted` | whether this client becomes a server at its next start |
    /// | `bootstrap` | before there is a cluster: which nodes are missing, and why |
    /// | `servers` | as [`peers`](Self::peers) |
    /// | `foreign_clusters` | nodes of another cluster at the addresses of this one, with `address` and `cluster` |
    /// | `backups` | `newestAt` in milliseconds since 1970 and `ageSeconds`, of this cluster's newest backup; `made` and `failed` by this process, and the `lastTry` |
    /// | `replacement` | null if [`EmbedConfig::replace_after`] is never. Otherwise `afterSeconds`; how many replacements this node has `begun` as leader, and how many of them have `failed`; and `wanted`, which names the dead `server` and lists the reasons in `refused` if no client can replace it or the promotion of a client was refused, and is null otherwise |
    pub fn health_json(&self) -> serde_json::Value {
        self.running.report.to_json()
    }

    /// Whether the node is ready, for a service manager. A server is [ready](crate::Server::readiness) once it has a leader, or can write
    /// through the other servers. A client, and a node with a mirror, are ready from their start: a host must be able to start during an
    /// outage. No node is ready once it has [stopped](Self::stopped).
    pub fn readiness(&self) -> crate::Readiness {
        let failed = &self.running.failed;
        let failure = failed.borrow().clone();
        let reason = match failure {
            Some(err) => format!("the node has stopped: {err}"),
            // The channel is closed, so the node's thread, which owns the sender, has exited.
            None if failed.has_changed().is_err() => "the node has stopped".to_owned(),
            None => return self.running.report.readiness(),
        };
        crate::Readiness { is_ready: false, reason: Some(reason) }
    }

    /// Returns the latency of each server except the server in this process. Latencies are measured every two seconds, and less often
    /// in a cluster of more than 32 nodes. The list is empty until the first measurement.
    pub fn peers(&self) -> Vec<Peer> {
        self.running.report.servers()
    }

    /// The metrics of this node's server, or of its client if the node has no server. The host can read them or add them to its own
    /// registry. They follow the node through changes of its role; the counters start again with each server.
    pub fn metrics(&self) -> Arc<Metrics> {
        self.running.report.with_current_metrics(&self.running.report.facts().metrics)
    }

    /// Backs up the server that this node reads from into [`EmbedConfig::backup`]'s directory. This works on any node. The backup continues
    /// if the future is dropped.
    ///
    /// # Errors
    /// As [`Backups::back_up`](crate::backup::Backups::back_up); `Config` when no directory is set; `Locked` while another node is writing
    /// a backup to that directory.
    pub async fn back_up(&self) -> Result<BackupInfo> {
        self.node_backups()?.back_up().await
    }

    /// The backups of all nodes in [`EmbedConfig::backup`]'s directory, and any backup in progress. On a server, `next` estimates when the
    /// leader will make the next scheduled backup: it is computed with this server's own clock and jitter, so the leader's time may differ.
    /// On a client `next` is `None`. [`Listing::read`](crate::backup::Listing::read) lists backups without a running node.
    ///
    /// # Errors
    /// `Io` if the directory cannot be read; `Config` if no directory is set.
    pub async fn backups(&self) -> Result<backup::Status> {
        self.node_backups()?.status().await
    }

    fn node_backups(&self) -> Result<Arc<NodeBackups>> {
        let unset = || Error::Config("KV_BACKUP_STORE is not set; name a directory for backups, or the URL of an object store".into());
        self.running.report.facts().backups.ok_or_else(unset)
    }

    /// Whether this client was promoted to a server. The node becomes a server at its next start, so the host must [shut it
    /// down](Self::shutdown) and start it again. Always false on a [supervised](Self::supervise) node.
    pub fn promoted(&self) -> watch::Receiver<bool> {
        self.relays.promoted.subscribe()
    }

    /// Promotes clients to servers, so that there are three or five: see [changing the servers](super#changing-the-servers). The clients
    /// are named by address, `host[:port]`.
    ///
    /// Returns when the change is in the servers' log. The nodes become servers when they restart, and start voting once all of them have
    /// the data.
    ///
    /// # Errors
    /// `Ineligible` if the change was refused, in which case nothing was changed; `Unavailable` if no server could be reached; otherwise
    /// the errors of a write.
    pub async fn grow(&self, nodes: &[&str]) -> Result<()> {
        self.change_servers(MembershipChange::Grow { nodes: nodes.iter().map(|node| (*node).to_owned()).collect() }).await
    }

    /// Promotes a client in the place of a dead server. The server is identified by name, address or id, and the client by address.
    ///
    /// # Errors
    /// As [`grow`](Self::grow).
    pub async fn replace(&self, server: &str, by: &str) -> Result<()> {
        self.change_servers(MembershipChange::Replace { server: server.to_owned(), by: by.to_owned(), even_alive: false }).await
    }

    /// As [`replace`](Self::replace), but even if the server is alive.
    ///
    /// # Errors
    /// As [`grow`](Self::grow).
    pub async fn replace_alive(&self, server: &str, by: &str) -> Result<()> {
        self.change_servers(MembershipChange::Replace { server: server.to_owned(), by: by.to_owned(), even_alive: true }).await
    }

    /// Removes a server or a client permanently: the node stops, and its certificate is refused. For a promoted node that does not vote
    /// yet, cancels the promotion instead.
    ///
    /// # Errors
    /// As [`grow`](Self::grow).
    pub async fn remove(&self, server: &str) -> Result<()> {
        self.change_servers(MembershipChange::Remove { server: server.to_owned() }).await
    }

    /// Moves this node's vote to the best eligible client, before maintenance or removal, and returns when the node is no longer a server.
    /// A supervised node continues as a client. An unsupervised node stops, so that [`stopped`](Self::stopped) returns [`Error::Removed`],
    /// and becomes a client at its next start. A drained node is not promoted until its host starts it again.
    ///
    /// # Errors
    /// As [`grow`](Self::grow); `OutcomeUnknown` if the node is still a server after [`EmbedConfig::promote_timeout`].
    pub async fn drain(&self) -> Result<()> {
        self.request(HostChange::Drain).await?;

        let mut roles = self.running.role.clone();
        tokio::select! {
            biased;
            Ok(_) = roles.wait_for(|role| *role == Role::Client) => Ok(()),
            stopped = self.stopped() => match stopped {
                // An unsupervised node stops like this once its server has been removed.
                Err(Error::Removed) => Ok(()),
                // Return the node's error. If the node was shut down instead, the outcome of the drain is unknown (`in_flight`).
                stopped => stopped.and(Err(Error::Stopped.in_flight())),
            },
            // The timeout. When the node begins to stop, the sleep fails, which disables this branch. The branch above then reports why
            // the node has stopped.
            Ok(()) = self.client().sleep(self.drain_timeout) => {
                Err(Error::OutcomeUnknown(format!("this node is still a server after {:?}", self.drain_timeout)))
            }
        }
    }

    async fn change_servers(&self, change: MembershipChange) -> Result<()> {
        self.request(HostChange::Servers(change)).await
    }

    async fn request(&self, request: HostChange) -> Result<()> {
        // A running node lacks a cluster id only if its store is an external etcd.
        if self.cluster_id().is_none() {
            return Err(not_embedded());
        }
        let (answer, wait) = oneshot::channel();
        self.running.requests.send((request, answer)).await.map_err(|_| Error::Stopped)?;
        wait.await.unwrap_or_else(|_| Err(Error::Stopped.in_flight()))
    }

    /// As [`Server::ping`](crate::Server::ping), for the node's own thread and its server's thread.
    pub async fn ping(&self) {
        let member = self.running.report.facts().node.upgrade().and_then(|node| node.member());
        let server_runtime = member.map(|member| member.runtime().clone());
        for runtime in server_runtime.iter().chain([&self.running.runtime]) {
            let _ = runtime.spawn(async {}).await;
        }
    }

    /// Returns when the node has stopped on its own, or was shut down. It stops on its own if an operator removes the node, or if its
    /// server stops. However, a [supervised](Self::supervise) node continues without its server if the cluster has other servers.
    ///
    /// # Errors
    /// The error that stopped the node, such as [`Error::Removed`]. The [availability](Self::availability) shows it, too. The node is no
    /// longer usable: call [`shutdown`](Self::shutdown), which releases the remaining resources.
    pub async fn stopped(&self) -> Result<()> {
        let mut failed = self.running.failed.clone();
        tokio::select! {
            biased;
            failed = failed.wait_for(Option::is_some) => match failed.map(|why| why.clone()) {
                Ok(Some(why)) => Err(why),
                // The channel was closed without an error, so the node's thread has exited. That is expected only after a stop request.
                _ if self.control.stop.is_cancelled() => Ok(()),
                _ => Err(Error::Failed("the node's thread exited unexpectedly".into())),
            },
            () = self.control.stop.cancelled() => Ok(()),
        }
    }

    /// Stops the node: transfers the leadership, if its server is the leader, and releases ports, files, locks and threads.
    ///
    /// # Errors
    /// Any error during shutdown, or the error that had already stopped the server. All resources are released regardless.
    pub async fn shutdown(self) -> Result<()> {
        self.shutdown_by(None).await
    }

    /// As [`shutdown`](Self::shutdown), with a timeout. After the timeout the node stops waiting for anything outside its control: the
    /// leadership transfer, open connections, a backup. It also skips writing out the state, which can be recovered from the log; the next
    /// start then takes longer. In-flight disk operations are always awaited, so nothing is left running.
    ///
    /// # Errors
    /// As [`shutdown`](Self::shutdown); [`CutOff`](Error::CutOff) names the steps that were cut off.
    pub async fn shutdown_within(self, limit: Duration) -> Result<()> {
        // The node's thread uses the system's clock, even if the host has paused tokio's.
        self.shutdown_by(std::time::Instant::now().checked_add(limit).map(Instant::from_std)).await
    }

    async fn shutdown_by(self, deadline: Option<Instant>) -> Result<()> {
        *lock(&self.control.deadline) = deadline;
        self.control.stop.cancel();

        let Some((thread, done)) = lock(&self.thread).take() else { return Ok(()) };
        let result = done.await.unwrap_or_else(|_| Err(Error::Failed("the node's thread exited unexpectedly".into())));
        join(thread);
        result
    }
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("the node's thread has panicked");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.control.stop.cancel();
    }
}
