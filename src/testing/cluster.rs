//! In-memory members and their lifecycle: start, stop, reset and checkpoints.
//!
//! Resets, checkpoints and restores work by stopping the members, copying or replacing their data, and restarting them. This reproduces
//! revisions, leases and users exactly. The listening sockets stay open throughout, so clients lose their connections but can reconnect
//! immediately.

use std::net::TcpListener;
use std::ops::Deref;
use std::sync::{Arc, Weak};

use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::certificates::{Certificates, TestTls};
use super::controls::{Controls, block_on, until};
use super::port::Port;
use crate::auth::Caller;
use crate::client::{Client, RemoteOptions, Secret};
use crate::config::{BCRYPT_COSTS, Config, TlsFiles, TransportSecurity, Url};
use crate::error::{Error, Result};
use crate::member::Health;
use crate::proto::etcdserverpb::{AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use crate::proto::internal::auth_change::Change;
use crate::server::{MemoryData, MemoryMember, Origin, Server};
use crate::util::listening::Listening;

const MEMBERS_MAX: usize = 9;
const ROOT: &str = "root";

/// The options of a [`TestCluster`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestOptions {
    /// The number of members, from 1 to 9. Default: 1.
    pub members: usize,
    /// The TLS mode for client connections. Default: no TLS.
    pub tls: Option<TestTls>,
    /// Enables authentication, with this password for the user `root`. Default: none.
    pub root_password: Option<Secret>,
    /// Limits and timeouts of the members. Names, addresses, directories and certificates are ignored. The default uses the lowest bcrypt
    /// cost.
    pub config: Config,
}

impl Default for TestOptions {
    fn default() -> Self {
        TestOptions {
            members: 1,
            tls: None,
            root_password: None,
            config: Config { bcrypt_cost: *BCRYPT_COSTS.start(), ..Config::default() },
        }
    }
}

/// An in-memory cluster on free loopback ports. Members are numbered from 0, as in [`endpoints`](Self::endpoints).
///
/// It dereferences to its [`Controls`]. Dropping it stops the members, and blocks until they have stopped.
pub struct TestCluster {
    controls: Arc<Controls>,
    /// Locked while members start or stop.
    slots: Mutex<Vec<Slot>>,
    endpoints: Vec<Url>,
    client: Client,
    /// The state that a reset restores. If this is `None`, a reset starts from empty data.
    initial: Option<Checkpoint>,
    certificates: Certificates,
}

/// A member, running or not.
struct Slot {
    config: Config,
    /// The client port and the peer port.
    ports: [Port; 2],
    /// The listeners for the next start. `lent` refers to the listeners of the last start, which close when their server stops.
    listeners: Option<[Arc<Listening<TcpListener>>; 2]>,
    lent: [Weak<Listening<TcpListener>>; 2],
    data: Arc<MemoryData>,
    server: Option<Server>,
}

/// The saved state of a [`TestCluster`].
pub struct Checkpoint {
    endpoints: Vec<Url>,
    data: Vec<MemoryData>,
}

impl TestCluster {
    /// Starts the given number of members, and returns once they are serving. Member 0 is the leader.
    ///
    /// # Errors
    /// As [`start_with`](Self::start_with).
    pub async fn start(members: usize) -> Result<TestCluster> {
        TestCluster::start_with(TestOptions { members, ..TestOptions::default() }).await
    }

    /// # Errors
    /// `Config` for invalid options; `Io` if ports or threads run out.
    pub async fn start_with(options: TestOptions) -> Result<TestCluster> {
        let TestOptions { members, tls, root_password, config } = options;
        if !(1..=MEMBERS_MAX).contains(&members) {
            return Err(Error::Config(format!("members is {members}; it must be from 1 to {MEMBERS_MAX}")));
        }
        let certificates = tls.map(Certificates::generate).transpose()?.unwrap_or_default();
        let ports = (0..members).map(|_| Ok([Port::reserve()?, Port::reserve()?])).collect::<Result<Vec<_>>>()?;
        let peers: Vec<_> = ports.iter().enumerate().map(|(at, [_, peer])| format!("{}=http://{}", name(at), peer.address)).collect();
        let (mut slots, mut endpoints) = (Vec::new(), Vec::new());
        for (at, ports) in ports.into_iter().enumerate() {
            let client: Url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, ports[0].address).parse()?;
            let config = Config {
                name: name(at),
                listen_client_urls: vec![client.clone()],
                advertise_client_urls: vec![client.clone()],
                listen_client_http_urls: Vec::new(),
                listen_metrics_urls: Vec::new(),
                listen_peer_urls: vec![Url::http("127.0.0.1", ports[1].address.port())],
                initial_advertise_peer_urls: Vec::new(),
                initial_cluster: peers.join(","),
                discovery: Default::default(),
                client_transport_security: certificates.server.clone(),
                peer_transport_security: TransportSecurity::default(),
                initial_corrupt_check: false,
                ..config.clone()
            };
            endpoints.push(client);
            slots.push(Slot { config, ports, listeners: None, lent: Default::default(), data: Arc::default(), server: None });
        }
        let mut remote = RemoteOptions { tls: certificates.client.clone(), ..RemoteOptions::default() };
        if let Some(password) = &root_password {
            (remote.username, remote.password) = (ROOT.into(), password.clone());
        }
        let client = Client::remote(endpoints.clone(), remote)?;
        let mut cluster =
            TestCluster { controls: Arc::default(), slots: Mutex::new(slots), endpoints, client, initial: None, certificates };
        cluster.reset().await?;
        if let Some(password) = root_password {
            cluster.enable_authentication(&password).await?;
            cluster.initial = Some(cluster.checkpoint().await?);
        }
        Ok(cluster)
    }

    /// The members' client URLs. They never change.
    pub fn endpoints(&self) -> &[Url] {
        &self.endpoints
    }

    /// A client that calls the members over their sockets, so that faults apply to it. It uses the generated certificates and `root`'s
    /// password, if TLS and authentication are enabled.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The files that a client needs for TLS. Other processes of the same OS user can read them too.
    pub fn tls_files(&self) -> &TlsFiles {
        &self.certificates.client
    }

    /// Restores the initial state: all members are running, the store is empty at revision 1, and no fault is pending.
    ///
    /// # Errors
    /// `Io` if threads run out.
    pub async fn reset(&self) -> Result<()> {
        match &self.initial {
            Some(initial) => self.restore(initial).await,
            None => self.replace_data(|_| MemoryData::default()).await,
        }
    }

    async fn enable_authentication(&self, password: &Secret) -> Result<()> {
        let leader = self.controls.leader().await?;
        for change in [
            Change::UserAdd(AuthUserAddRequest { name: ROOT.into(), password: password.reveal().into(), ..Default::default() }),
            Change::RoleAdd(AuthRoleAddRequest { name: ROOT.into() }),
            Change::UserGrantRole(AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() }),
            Change::Enable(AuthEnableRequest {}),
        ] {
            leader.users.change(Caller::host(), change).await?;
        }
        self.catch_up().await
    }

    /// Saves the state: keys with their history, leases, users and alarms. The running members restart, so leases restart with their full
    /// TTL, and the leader may change.
    ///
    /// # Errors
    /// `Io` if threads run out.
    pub async fn checkpoint(&self) -> Result<Checkpoint> {
        let mut slots = self.slots.lock().await;
        slots.iter_mut().filter(|slot| slot.is_running()).try_for_each(Slot::listen)?;
        join_all(slots.iter_mut().map(Slot::stop)).await;
        let data = slots.iter().map(|slot| slot.data.copy()).collect();
        self.launch(&mut slots).await?;
        Ok(Checkpoint { endpoints: self.endpoints.clone(), data })
    }

    /// Like [`reset`](Self::reset), but restores a checkpoint. The same checkpoint can be restored repeatedly.
    ///
    /// # Errors
    /// `Config` if the checkpoint belongs to another cluster; `Io` if threads run out.
    pub async fn restore(&self, checkpoint: &Checkpoint) -> Result<()> {
        if checkpoint.endpoints != self.endpoints {
            return Err(Error::Config("the checkpoint belongs to another cluster".into()));
        }
        self.replace_data(|at| checkpoint.data[at].copy()).await
    }

    /// Stops a member as a crash would, but keeps its data. If the remaining members are a majority, waits until they have a leader.
    ///
    /// # Errors
    /// `Config` if there is no such member.
    pub async fn stop_member(&self, member: usize) -> Result<()> {
        let mut slots = self.slots.lock().await;
        slot(&mut slots, member)?.stop().await;
        self.settle().await
    }

    /// Starts a stopped member. If a majority is running, waits until the member has caught up.
    ///
    /// # Errors
    /// `Config` if there is no such member; `Removed` if the member was removed from the cluster.
    pub async fn start_member(&self, member: usize) -> Result<()> {
        let mut slots = self.slots.lock().await;
        slot(&mut slots, member)?.listen()?;
        self.launch(&mut slots).await
    }

    /// Stops all members except the first running one, and waits until that member knows that it has no leader, which takes two election
    /// timeouts. In a single-member cluster, the only member is stopped.
    ///
    /// # Errors
    /// `Unavailable` if the wait times out.
    pub async fn lose_quorum(&self) -> Result<()> {
        let mut slots = self.slots.lock().await;
        let kept = usize::from(slots.len() > 1);
        join_all(slots.iter_mut().filter(|slot| slot.is_running()).skip(kept).map(Slot::stop)).await;
        until("the loss of the leader", || self.running().iter().all(|member| !member.leadership.has_leader())).await
    }

    /// Starts all stopped members, and returns once they are serving.
    ///
    /// # Errors
    /// As [`start_member`](Self::start_member).
    pub async fn restore_quorum(&self) -> Result<()> {
        let mut slots = self.slots.lock().await;
        slots.iter_mut().try_for_each(Slot::listen)?;
        self.launch(&mut slots).await
    }

    /// Returns the number of the current leader.
    ///
    /// # Errors
    /// `NoLeader` if a majority is stopped.
    pub async fn leader(&self) -> Result<usize> {
        let leader = self.controls.leader().await?;
        Ok((0..self.endpoints.len()).find(|at| name(*at) == leader.identity.name).unwrap_or_default())
    }

    /// Transfers leadership to the member `to`, or to any other member if `to` is `None`. Returns the new leader.
    ///
    /// # Errors
    /// `Config` if no such member is running; `NoLeader`.
    pub async fn move_leader(&self, to: Option<usize>) -> Result<usize> {
        self.move_leader_to(to.map(name).as_deref()).await?;
        self.leader().await
    }

    async fn replace_data(&self, data: impl Fn(usize) -> MemoryData) -> Result<()> {
        let mut slots = self.slots.lock().await;
        self.clear_faults();
        slots.iter_mut().try_for_each(Slot::listen)?;
        join_all(slots.iter_mut().map(Slot::stop)).await;
        slots.iter().for_each(Slot::drop_waiting_peers);
        slots.iter_mut().enumerate().for_each(|(at, slot)| slot.data = Arc::new(data(at)));
        self.launch(&mut slots).await
    }

    /// Starts each member whose ports are [listening](Slot::listen), unless it is already running.
    async fn launch(&self, slots: &mut [Slot]) -> Result<()> {
        let is_cold = self.running().is_empty();
        join_all(slots.iter_mut().map(|slot| slot.start(&self.controls))).await.into_iter().collect::<Result<()>>()?;
        // On a cold start, let the member with the most up-to-date log campaign first. As the only candidate, it wins immediately.
        let longest = self.running().into_iter().rev().max_by_key(|member| member.wal().log_state().last.map(|id| (id.term, id.index)));
        longest.iter().filter(|_| is_cold).for_each(|member| member.election.hurry());
        self.settle().await
    }
}

impl Slot {
    fn is_running(&self) -> bool {
        self.server.as_ref().is_some_and(|server| matches!(*server.member().health().borrow(), Health::Running))
    }

    /// Opens the ports if necessary, and keeps them open for the next start. Until then, new connections wait in the accept queue.
    fn listen(&mut self) -> Result<()> {
        let listener = |at: usize| self.lent[at].upgrade().map_or_else(|| self.ports[at].listen().map(Arc::new), Ok);
        self.listeners = Some([listener(0)?, listener(1)?]);
        Ok(())
    }

    /// Closes the connections in the peer port's accept queue. They may carry requests from members that have since stopped. Once the
    /// cluster's data is replaced, such a request would bring a term and entries from a history that no longer exists.
    fn drop_waiting_peers(&self) {
        if let Some([_, peer_listener]) = &self.listeners {
            // The listener is non-blocking, so this ends when the queue is empty.
            while peer_listener.accept().is_ok() {}
        }
    }

    async fn start(&mut self, controls: &Arc<Controls>) -> Result<()> {
        let Some(listeners) = self.listeners.take().filter(|_| !self.is_running()) else { return Ok(()) };
        self.stop().await;
        self.lent = listeners.each_ref().map(Arc::downgrade);
        let ([client_listener, peer_listener], data) = (listeners, self.data.clone());
        let origin = Origin::Memory(MemoryMember { data, client_listener, peer_listener, interceptor: controls.clone() });
        self.server = Some(Server::start_with(self.config.clone(), None, CancellationToken::new(), origin).await?);
        Ok(())
    }

    /// Stops the server at once.
    async fn stop(&mut self) {
        if let Some(server) = self.server.take() {
            // An error means that the member had already stopped on its own, for example after being removed from the cluster.
            drop(server.shutdown_by(Some(Instant::now())).await);
        }
    }
}

fn name(member: usize) -> String {
    format!("member-{member}")
}

fn slot(slots: &mut [Slot], member: usize) -> Result<&mut Slot> {
    let last = slots.len() - 1;
    slots.get_mut(member).ok_or_else(|| Error::Config(format!("member is {member}; it must be from 0 to {last}")))
}

impl Deref for TestCluster {
    type Target = Controls;

    fn deref(&self) -> &Controls {
        &self.controls
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        let slots = self.slots.get_mut();
        block_on(async { drop(join_all(slots.iter_mut().map(Slot::stop)).await) });
    }
}

impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestCluster").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checkpoint").finish_non_exhaustive()
    }
}

/// A wrapper around a single-member [`TestCluster`]. It dereferences to the cluster.
#[derive(Debug)]
pub struct TestServer(TestCluster);

impl TestServer {
    /// Starts the member, and returns once it is serving.
    ///
    /// # Errors
    /// `Io` if ports or threads run out.
    pub async fn start() -> Result<TestServer> {
        TestCluster::start(1).await.map(TestServer)
    }

    /// The member's client URL.
    pub fn endpoint(&self) -> &Url {
        &self.0.endpoints[0]
    }
}

impl Deref for TestServer {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.0
    }
}
