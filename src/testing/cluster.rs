//! In-memory members and their lifecycle: start, stop, reset and checkpoints.
//!
//! Resets, checkpoints and restores work by stopping the members, copying or replacing their data, and restarting them. This reproduces
//! revisions, leases and users exactly. The client ports and their connections outlive the restart.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Instant;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::certificates::{Certificates, TestTls};
use super::controls::{Controls, block_on};
use super::partition::Partition;
use super::port::Port;
use crate::client::{Client, RemoteOptions, Secret};
use crate::config::{BCRYPT_COSTS, Config, TlsFiles, TransportSecurity, Url};
use crate::error::{Error, Result};
use crate::member::{Health, Member};
use crate::proto::etcdserverpb::{AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use crate::proto::internal::auth_change::Change;
use crate::runtime::executor::Executor;
use crate::runtime::tasks::join_few;
use crate::server::{ClientPort, MemoryData, MemoryMember, Origin, Server};
use crate::state::auth::Caller;
use crate::util::listening::Listening;

const MEMBERS_MAX: usize = 9;
const ROOT: &str = "root";

/// The maximum number of `root`'s auth tokens that are carried over from each member at a reset. The most recently used ones are kept.
const KEPT_TOKENS_MAX: usize = 1024;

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
    /// The client addresses of the first members. The others get free loopback ports. Default: none.
    pub addresses: Vec<SocketAddr>,
}

impl Default for TestOptions {
    fn default() -> Self {
        TestOptions {
            members: 1,
            tls: None,
            root_password: None,
            config: Config { bcrypt_cost: *BCRYPT_COSTS.start(), ..Config::default() },
            addresses: Vec::new(),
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
    partition: Arc<Partition>,
}

/// A member, running or not. Starting it takes two steps: [`listen`](Self::listen), and then [`TestCluster::launch`].
struct Slot {
    config: Config,
    client_port: Arc<ClientPort>,
    peer_port: Port,
    /// The peer listener for the next start. Setting it marks the member to be [launched](TestCluster::launch).
    listener: Option<Arc<Listening<TcpListener>>>,
    /// The peer listener that was handed to the server at its last start. The port normally closes when that server stops. To keep it open
    /// across a restart, `listen` is called first, and stores a strong reference in `listener`.
    lent: Weak<Listening<TcpListener>>,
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

    /// Like [`start`](Self::start), with all options.
    ///
    /// # Errors
    /// `Config` for invalid options; `Io` if ports or threads run out.
    pub async fn start_with(options: TestOptions) -> Result<TestCluster> {
        TestCluster::start_boxed(options).await
    }

    // Boxed and never inlined, because the body and callees of an `async fn` are compiled again in each crate that awaits it.
    #[inline(never)]
    fn start_boxed(options: TestOptions) -> BoxFuture<'static, Result<TestCluster>> {
        Box::pin(TestCluster::start_members(options))
    }

    async fn start_members(options: TestOptions) -> Result<TestCluster> {
        let TestOptions { members, tls, root_password, config, addresses } = options;
        if !(1..=MEMBERS_MAX).contains(&members) {
            return Err(Error::Config(format!("members is {members}; it must be from 1 to {MEMBERS_MAX}")));
        }
        let certificates = tls.map(Certificates::generate).transpose()?.unwrap_or_default();
        if addresses.len() > members {
            return Err(Error::Config(format!("there are {} addresses for {members} members", addresses.len())));
        }

        // Reserve all ports first, because each member's configuration names all peers.
        let client_ports = (0..members).map(|at| addresses.get(at).map_or_else(Port::reserve, |address| Port::reserve_at(*address)));
        let client_ports = client_ports.collect::<Result<Vec<_>>>()?;
        let peer_ports = (0..members).map(|_| Port::reserve()).collect::<Result<Vec<_>>>()?;
        let peers: Vec<_> = peer_ports.iter().enumerate().map(|(at, port)| format!("{}=http://{}", name(at), port.address)).collect();

        let controls = Arc::new(Controls::default());
        let mut slots = Vec::new();
        let mut endpoints = Vec::new();
        for (at, (client_port, peer_port)) in client_ports.into_iter().zip(peer_ports).enumerate() {
            let mut address = client_port.address;
            // Clients need an address that they can dial.
            if address.ip().is_unspecified() {
                address.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            let client: Url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" }).parse()?;
            let config = Config {
                name: name(at),
                listen_client_urls: vec![client.clone()],
                advertise_client_urls: vec![client.clone()],
                listen_client_http_urls: Vec::new(),
                listen_metrics_urls: Vec::new(),
                listen_peer_urls: vec![Url::http("127.0.0.1", peer_port.address.port())],
                initial_advertise_peer_urls: Vec::new(),
                initial_cluster: peers.join(","),
                discovery: Default::default(),
                client_transport_security: certificates.server.clone(),
                peer_transport_security: TransportSecurity::default(),
                initial_corrupt_check: false,
                ..config.clone()
            };

            endpoints.push(client);
            let client_port = Arc::new(ClientPort::new(move || client_port.listen())?);
            controls.add_member(&config.name, Some(&client_port));
            slots.push(Slot { config, client_port, peer_port, listener: None, lent: Weak::new(), data: Arc::default(), server: None });
        }

        let mut remote = RemoteOptions { tls: certificates.client.clone(), ..RemoteOptions::default() };
        if let Some(password) = &root_password {
            remote.username = ROOT.into();
            remote.password = password.clone();
        }
        // The client must depend neither on the lifetime of the caller's runtime, nor on its clock.
        let client = Client::remote_on(Executor::start()?, endpoints.clone().into(), remote)?;

        // The first reset starts the members. With authentication, later resets must keep the user `root`, so they restore a checkpoint
        // that is taken once it exists.
        let mut cluster =
            TestCluster { controls, partition: Arc::default(), slots: Mutex::new(slots), endpoints, client, initial: None, certificates };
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
    /// password, if TLS and authentication are enabled. It runs on a thread of its own, so tests with different runtimes can share it.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The files that a client needs for TLS. Other processes of the same OS user can read them too.
    pub fn tls_files(&self) -> &TlsFiles {
        &self.certificates.client
    }

    /// Restores the initial state: all members are running and connected, the store is empty at revision 1, and no fault is pending. With a
    /// `root_password`, the user `root` exists and authentication is enabled. Connections and `root`'s tokens stay valid; open streams end,
    /// and a call that overlaps the reset may fail.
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
        // Mark the running members to be started again. Stopped members stay stopped.
        slots.iter_mut().filter(|slot| slot.is_running()).try_for_each(Slot::keep_clients)?;
        let mut data = Vec::new();
        self.restart(&mut slots, |slots| data.extend(slots.iter().map(|slot| slot.data.copy()))).await?;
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
        // The number of members that keep running: 1, or 0 in a single-member cluster.
        let kept = usize::from(slots.len() > 1);
        join_few(slots.iter_mut().filter(|slot| slot.is_running()).skip(kept).map(Slot::stop)).await;
        self.until("the loss of the leader", || self.running().iter().all(|member| !member.leadership.has_leader())).await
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

    /// Cuts these members off from the others, silently. Clients still reach all members. Replaces an earlier partition. Waits until the
    /// members without a majority know that they have no leader, which takes about two election timeouts. If one side has a majority, also
    /// waits until it has a leader.
    ///
    /// # Errors
    /// `Config` if there is no such member, or if a side is empty.
    pub async fn partition(&self, members: &[usize]) -> Result<()> {
        let mut slots = self.slots.lock().await;
        let ports = members.iter().map(|at| Ok(slot(&mut slots, *at)?.peer_port.address.port())).collect::<Result<BTreeSet<_>>>()?;
        if ports.is_empty() || ports.len() == slots.len() {
            return Err(Error::Config("a partition needs members on both sides".into()));
        }

        // A side without a majority is *isolated*. In an even split, both are. `running` disregards isolated members, and so does `settle`,
        // which waits for a leader and for the members to catch up. `all_running` includes them.
        let side_size = |at: &usize| if members.contains(at) { ports.len() } else { slots.len() - ports.len() };
        let isolated: BTreeSet<String> = (0..slots.len()).filter(|at| 2 * side_size(at) <= slots.len()).map(name).collect();
        self.set_isolated(isolated.clone());
        self.partition.set(ports);

        let has_leader = |member: &Arc<Member>| isolated.contains(&member.identity.name) && member.leadership.has_leader();
        self.until("the loss of the leader", || !self.all_running().iter().any(has_leader)).await?;
        self.settle().await
    }

    /// Ends the partition, and waits until the running members have caught up.
    ///
    /// # Errors
    /// `Unavailable` if the wait times out.
    pub async fn heal(&self) -> Result<()> {
        let _slots = self.slots.lock().await;
        self.end_partition();
        self.settle().await
    }

    fn end_partition(&self) {
        self.set_isolated(BTreeSet::new());
        self.partition.set(BTreeSet::new());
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

    /// Restarts all members, including stopped ones, each with the data that `data` returns for its number.
    async fn replace_data(&self, data: impl Fn(usize) -> MemoryData) -> Result<()> {
        let mut slots = self.slots.lock().await;
        self.clear_faults();
        slots.iter_mut().try_for_each(Slot::keep_clients)?;
        self.restart(&mut slots, |slots| {
            self.end_partition();
            slots.iter().for_each(Slot::drop_waiting_peers);
            slots.iter_mut().enumerate().for_each(|(at, slot)| slot.data = Arc::new(data(at)));
        })
        .await
    }

    /// Stops all members, calls `between`, and starts the members that the caller has marked with [`Slot::listen`].
    async fn restart(&self, slots: &mut [Slot], between: impl FnOnce(&mut [Slot])) -> Result<()> {
        // Tokens are only in the members' memory. Carry `root`'s over, so that its clients need not log in again. A stored token is its
        // hash, with the log index of its login. The tokens expire by the members' clock, because the test may have paused its own clock.
        let tokens_of = |member: Arc<Member>| member.machine.tokens.of_user(ROOT, self.on_members_clock(|| member.machine.expiry_time()));
        let tokens: Vec<_> =
            self.all_running().into_iter().flat_map(|member| tokens_of(member).into_iter().take(KEPT_TOKENS_MAX)).collect();

        join_few(slots.iter_mut().map(Slot::stop)).await;
        // Fail the calls that a fault is delaying, and forget which leases were renewed.
        self.note_restart();
        between(slots);
        self.launch(slots).await?;

        for machine in self.all_running().iter().map(|member| &member.machine).filter(|machine| machine.is_auth_enabled()) {
            let now = self.on_members_clock(|| machine.expiry_time());
            tokens.iter().for_each(|(hash, index)| machine.tokens.insert(*hash, ROOT.into(), *index, now));
        }
        Ok(())
    }

    /// Starts each member on which [`Slot::listen`] was called, unless it is already running. If a majority then runs, waits until the
    /// members have a leader and have caught up.
    async fn launch(&self, slots: &mut [Slot]) -> Result<()> {
        let is_cold = self.running().is_empty();
        join_few(slots.iter_mut().map(|slot| slot.start(self))).await.into_iter().collect::<Result<()>>()?;

        // On a cold start, let the member with the most up-to-date log campaign first. As the only candidate, it wins immediately.
        // `max_by_key` returns the last of equal members, so the list is reversed to let member 0 win a tie.
        let last_entry = |member: &Arc<Member>| member.wal().log_state().last.map(|id| (id.term, id.index));
        if is_cold && let Some(member) = self.running().into_iter().rev().max_by_key(last_entry) {
            member.election.hurry();
        }
        self.settle().await
    }
}

impl Slot {
    fn is_running(&self) -> bool {
        self.server.as_ref().is_some_and(|server| matches!(*server.member().health().borrow(), Health::Running))
    }

    /// Opens the peer port if necessary, and keeps it open for the next start.
    fn listen(&mut self) -> Result<()> {
        let listener = match self.lent.upgrade() {
            Some(listener) => listener,
            None => Arc::new(self.peer_port.listen()?),
        };
        self.listener = Some(listener);
        Ok(())
    }

    /// Like [`listen`](Self::listen), and also keeps the client connections open, so that clients do not notice the restart.
    fn keep_clients(&mut self) -> Result<()> {
        self.client_port.keep();
        self.listen()
    }

    /// Closes the connections in the peer port's accept queue. They may carry requests from members that have since stopped. Once the
    /// cluster's data is replaced, such a request would bring a term and entries from a history that no longer exists.
    fn drop_waiting_peers(&self) {
        if let Some(peer_listener) = &self.listener {
            // The listener is non-blocking, so this ends when the queue is empty.
            while peer_listener.accept().is_ok() {}
        }
    }

    async fn start(&mut self, cluster: &TestCluster) -> Result<()> {
        let Some(peer_listener) = self.listener.take() else { return Ok(()) };
        if self.is_running() {
            return Ok(());
        }
        // Release a server that has stopped on its own.
        self.stop().await;

        self.lent = Arc::downgrade(&peer_listener);
        let origin = Origin::Memory(MemoryMember {
            data: self.data.clone(),
            client_port: self.client_port.clone(),
            peer_listener,
            peer_filter: cluster.partition.filter_of(self.peer_port.address.port()),
            hooks: cluster.controls.clone(),
        });
        self.server = Some(Server::start_with(self.config.clone(), None, CancellationToken::new(), origin).await?);
        Ok(())
    }

    /// Stops the server at once. Also closes the client port, unless [`keep_clients`](Self::keep_clients) was called.
    async fn stop(&mut self) {
        self.client_port.close().await;
        if let Some(server) = self.server.take() {
            // An error means that the member had already stopped on its own, for example after being removed from the cluster.
            drop(server.shutdown_by(Some(Instant::now().into())).await);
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
        block_on(async { drop(join_few(slots.iter_mut().map(Slot::stop)).await) });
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
