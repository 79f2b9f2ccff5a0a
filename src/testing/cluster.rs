//! Members in memory, with their life cycle: start, stop, reset and checkpoints.
//!
//! A reset, a checkpoint and a restore restart the members on other data, so that revisions, leases and users are exactly as they were.
//! The listening sockets stay open meanwhile: clients lose their connections, and reconnect at once.

use std::net::TcpListener;
use std::ops::Deref;
use std::sync::{Arc, Weak};

use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::certificates::Certificates;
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

const MEMBERS_MAX: usize = 9;
const ROOT: &str = "root";

/// The use of TLS for clients, with a generated CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestTls {
    /// The members present certificates.
    Server,
    /// Clients need a certificate too. The generated one names the user `root`.
    Mutual,
}

/// The options of a [`TestCluster`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestOptions {
    /// The number of members, from 1 to 9. Default: 1.
    pub members: usize,
    /// Default: plain text.
    pub tls: Option<TestTls>,
    /// Enables authentication, with this password for the user `root`. Default: none.
    pub root_password: Option<Secret>,
    /// Limits and timeouts of the members. Names, addresses, directories and certificates are ignored. The default has the cheapest
    /// password hashing.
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

/// A cluster in memory, on free loopback ports. Members are numbered from 0, as in [`endpoints`](Self::endpoints).
///
/// It dereferences to its [`Controls`]. Dropping it stops the members, and waits for that.
pub struct TestCluster {
    controls: Arc<Controls>,
    /// Locked while members start or stop.
    slots: Mutex<Vec<Slot>>,
    endpoints: Vec<Url>,
    client: Client,
    /// The state to which a reset returns, if that is not the absence of data.
    initial: Option<Checkpoint>,
    certificates: Certificates,
}

/// A member, running or not.
struct Slot {
    config: Config,
    /// For clients, and for peers.
    ports: [Port; 2],
    /// The listeners for the next start, and those of the last one, which close with their server.
    listeners: Option<[Arc<TcpListener>; 2]>,
    lent: [Weak<TcpListener>; 2],
    data: Arc<MemoryData>,
    server: Option<Server>,
}

/// The saved state of a [`TestCluster`].
pub struct Checkpoint {
    endpoints: Vec<Url>,
    data: Vec<MemoryData>,
}

impl TestCluster {
    /// Starts this many members, and returns when they serve. Member 0 leads.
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

    /// A client that calls the members over their sockets, so that faults apply to it. It has the certificates and the login of `root`.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The files that a client needs for TLS. Other processes of this user can read them too.
    pub fn tls_files(&self) -> &TlsFiles {
        &self.certificates.client
    }

    /// Returns to the state after the start: all members run, the store is empty at revision 1, and no fault is pending.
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

    /// Saves the state: keys with their history, leases, users and alarms. The running members restart, so leases get their TTLs anew, and
    /// the leader may change.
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

    /// Like [`reset`](Self::reset), but returns to a checkpoint, which can be used again.
    ///
    /// # Errors
    /// `Config` for the checkpoint of another cluster; `Io` if threads run out.
    pub async fn restore(&self, checkpoint: &Checkpoint) -> Result<()> {
        if checkpoint.endpoints != self.endpoints {
            return Err(Error::Config("the checkpoint belongs to another cluster".into()));
        }
        self.replace_data(|at| checkpoint.data[at].copy()).await
    }

    /// Stops a member as a crash would, but keeps its data. Returns when the others have a leader, if they are a majority.
    ///
    /// # Errors
    /// `Config` if there is no such member.
    pub async fn stop_member(&self, member: usize) -> Result<()> {
        let mut slots = self.slots.lock().await;
        slot(&mut slots, member)?.stop().await;
        self.settle().await
    }

    /// Starts a stopped member. Returns when it has caught up, if there is a majority.
    ///
    /// # Errors
    /// `Config` if there is no such member; `Removed`.
    pub async fn start_member(&self, member: usize) -> Result<()> {
        let mut slots = self.slots.lock().await;
        slot(&mut slots, member)?.listen()?;
        self.launch(&mut slots).await
    }

    /// Stops all members but the first running one, and returns when that knows that it has no leader, which takes two election timeouts. An only
    /// member is stopped itself.
    ///
    /// # Errors
    /// `Unavailable` if the wait times out.
    pub async fn lose_quorum(&self) -> Result<()> {
        let mut slots = self.slots.lock().await;
        let kept = usize::from(slots.len() > 1);
        join_all(slots.iter_mut().filter(|slot| slot.is_running()).skip(kept).map(Slot::stop)).await;
        until("the loss of the leader", || self.running().iter().all(|member| !member.leadership.has_leader())).await
    }

    /// Starts all stopped members, and returns when they serve.
    ///
    /// # Errors
    /// As [`start_member`](Self::start_member).
    pub async fn restore_quorum(&self) -> Result<()> {
        let mut slots = self.slots.lock().await;
        slots.iter_mut().try_for_each(Slot::listen)?;
        self.launch(&mut slots).await
    }

    /// The member that leads.
    ///
    /// # Errors
    /// `NoLeader` if a majority is stopped.
    pub async fn leader(&self) -> Result<usize> {
        let leader = self.controls.leader().await?;
        Ok((0..self.endpoints.len()).find(|at| name(*at) == leader.identity.name).unwrap_or_default())
    }

    /// Transfers the leadership to this member, or to any other. Returns the new leader.
    ///
    /// # Errors
    /// `Config` if no such member runs; `NoLeader`.
    pub async fn move_leader(&self, to: Option<usize>) -> Result<usize> {
        self.move_leader_to(to.map(name).as_deref()).await?;
        self.leader().await
    }

    async fn replace_data(&self, data: impl Fn(usize) -> MemoryData) -> Result<()> {
        let mut slots = self.slots.lock().await;
        self.clear_faults();
        slots.iter_mut().try_for_each(Slot::listen)?;
        join_all(slots.iter_mut().map(Slot::stop)).await;
        slots.iter_mut().enumerate().for_each(|(at, slot)| slot.data = Arc::new(data(at)));
        self.launch(&mut slots).await
    }

    /// Starts the members that [listen](Slot::listen), unless they are running.
    async fn launch(&self, slots: &mut [Slot]) -> Result<()> {
        let is_cold = self.running().is_empty();
        join_all(slots.iter_mut().map(|slot| slot.start(&self.controls))).await.into_iter().collect::<Result<()>>()?;
        // A single candidate with the longest log wins at once.
        let longest = self.running().into_iter().rev().max_by_key(|member| member.wal().log_state().last.map(|id| (id.term, id.index)));
        longest.iter().filter(|_| is_cold).for_each(|member| member.election.hurry());
        self.settle().await
    }
}

impl Slot {
    fn is_running(&self) -> bool {
        self.server.as_ref().is_some_and(|server| matches!(*server.member().health().borrow(), Health::Running))
    }

    /// Keeps the ports open, or opens them, until the next start. Connections wait meanwhile.
    fn listen(&mut self) -> Result<()> {
        let listener = |at: usize| self.lent[at].upgrade().map_or_else(|| self.ports[at].listen().map(Arc::new), Ok);
        self.listeners = Some([listener(0)?, listener(1)?]);
        Ok(())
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
            // An error means that the member had stopped by itself, such as after its removal.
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

/// A [`TestCluster`] of one member, to which it dereferences.
#[derive(Debug)]
pub struct TestServer(TestCluster);

impl TestServer {
    /// Starts the member, and returns when it serves.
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
