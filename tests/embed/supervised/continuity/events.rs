//! The events. Each begins with three working servers. A node that it does not [excuse](Site::excuse) must keep its leases.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use harness::{TlsClient, binary, eventually, run, until, until_some};
use quorate::embed::CLIENT_PORT;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::sleep;

use super::etcd::{self, Route};
use super::host;
use super::journal::Report;
use super::site::{SPARE, Site};
use crate::supervised::fleet::{command, until_health, until_role, until_writable, wait_until_redundant};
use crate::supervised::loopback::TIMEOUT;
use crate::supervised::recovery::until_read_only;
use crate::supervised::self_restore::until_saved;

/// The delay of a late request. By then its client has given up, and has succeeded at another server.
const LATE_DELAY: Duration = Duration::from_secs(12);

const LAG: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Crash,
    /// A server falls silent, and starts again later.
    PowerLoss,
    Pause,
    Isolate,
    /// The link between a host and a server fails, in one direction or in both.
    CutLink,
    /// A server loses its peers, but not its clients.
    CutPeers,
    SlowLinks,
    /// A server gets its peers' messages late, so it lags.
    Lag,
    /// The store is compacted while a new watch of a host replays old events.
    CompactAfterListing,
    /// The key of a held lock is deleted.
    DeleteLock,
    /// The hosts start again, and reach the store in another way. Embedded nodes have only addresses and names.
    Reroute(Route),
    /// The requests of a client arrive long after it has given up.
    LateRequests,
    /// A node is paused or isolated until its leases have expired.
    LongOutage,
    LoseQuorum,
    /// The server with the most watches crashes. With etcd it is the leader, and the others have forgotten its clients' tokens.
    LoseBusiest,

    Restart,
    /// A server restarts while Lock calls wait at its port.
    RestartWithWaiters,
    Drain,
    Reinstall,
    /// A server's disk is reverted to an earlier image.
    RollBack,
    Renumber,
    /// A copy of a running server starts on another machine.
    CloneServer,
    Remove,
    /// The servers go to the last release one by one, and back.
    Upgrade,
    /// `node recover` from the last server.
    Recover,
    /// `node recover` after the loss of all servers' disks.
    RecoverFromBackup,
    /// A rollback by `restore --rejoin`, while a server and the client keep running.
    Restore,
    /// The nodes in `JOIN` lose their disks while the client is cut off.
    SelfRestore,

    RestoreEtcd,
    RestoreEtcdWithBump,
}

use Event::*;

pub const FAULTS: &[Event] = &[Crash, PowerLoss, Pause, Isolate, CutLink, CutPeers, SlowLinks, Lag];
pub const NODE_FAULTS: &[Event] = &[Restart, RestartWithWaiters];
pub const NODE_DISASTERS: &[Event] = &[
    CompactAfterListing,
    DeleteLock,
    LateRequests,
    LongOutage,
    LoseQuorum,
    LoseBusiest,
    Drain,
    Reinstall,
    RollBack,
    Renumber,
    CloneServer,
    Remove,
    Upgrade,
    Recover,
    RecoverFromBackup,
    Restore,
    SelfRestore,
];
pub const ETCD_DISASTERS: &[Event] =
    &[CompactAfterListing, DeleteLock, LateRequests, LongOutage, LoseQuorum, LoseBusiest, RestoreEtcd, RestoreEtcdWithBump];

impl Site {
    pub async fn inject(&mut self, event: Event) {
        let (mut servers, clients) = self.roles().await;
        servers.shuffle(&mut self.rng);
        let server = servers[0];
        let client = *clients.choose(&mut self.rng).unwrap();
        let any = *[&servers[..], &clients].concat().choose(&mut self.rng).unwrap();
        let outage = Duration::from_millis(self.rng.random_range(500..3500));
        println!(" (servers {servers:?}, client {client}, any {any}, outage {outage:?})");

        match event {
            Crash => self.crash(&[any], outage).await,
            PowerLoss => {
                self.isolate(server);
                self.crash(&[server], 2 * outage).await;
            }
            Pause => self.pause(any, outage),
            Isolate => {
                self.isolate(any);
                sleep(outage).await;
            }
            CutLink => {
                let other = if any == server { client } else { any };
                self.fleet.network().change(server, other, |link| link.cut = true);
                self.fleet.network().change(other, server, |link| link.cut = self.rng.random());
                sleep(outage).await;
            }
            CutPeers => {
                self.fleet.cut_peer_traffic(server);
                sleep(outage).await;
            }
            SlowLinks => {
                self.fleet.network().set_round_trip(Duration::from_millis(40));
                self.fleet.network().change_all(|link| link.loss = 0.01);
                sleep(outage).await;
            }
            Lag => {
                servers[1..].iter().for_each(|peer| self.fleet.network().change(*peer, server, |link| link.delay = LAG));
                sleep(outage).await;
            }
            CompactAfterListing => self.order(client, host::COMPACT_ORDER).await,
            DeleteLock => self.order(if self.hosts.contains(&any) { any } else { client }, host::DELETE_ORDER).await,
            Reroute(route) => self.reroute(route).await,
            LateRequests => self.delay_requests(client, &servers).await,
            LongOutage if self.rng.random() => self.pause(any, LATE_DELAY),
            LongOutage => {
                self.isolate(any);
                sleep(LATE_DELAY).await;
            }
            LoseBusiest => {
                sleep(etcd::TOKEN_TTL + outage).await;
                let busiest = self.busiest(&servers).await;
                if let Some(etcd) = &self.etcd {
                    etcd.move_leader(&self.fleet, busiest).await;
                }
                let killed = SystemTime::now();
                self.crash(&[busiest], etcd::TOKEN_TTL).await;
                self.excuse_long_election(killed).await;
            }
            LoseQuorum => {
                self.excuse(&self.hosts.clone());
                self.crash(&servers[1..], 2 * outage).await;
            }

            Restart => self.fleet.restart(any).await,
            RestartWithWaiters => self.restart_with_waiters(server, servers[1]).await,
            Drain => self.drain(server).await,
            Reinstall => self.reinstall(&[server]),
            RollBack => {
                let image = self.fleet.take_image(server);
                sleep(outage).await;
                self.excuse(&[server]);
                self.fleet.install(server, &image);
                self.fleet.start(&[server]);
            }
            Renumber => {
                // The second change restores the address in `JOIN`.
                for _ in 0..2 {
                    self.excuse(&[any]);
                    self.fleet.renumber(any);
                    self.settle().await;
                }
            }
            CloneServer => {
                let image = self.fleet.take_image(server);
                self.fleet.install(SPARE, &image);
                self.fleet.start(&[SPARE]);
                until_role(&self.fleet, &[SPARE], "client").await;
                self.fleet.wipe(&[SPARE]);
            }
            Remove => self.remove(client).await,
            Upgrade => self.upgrade(&servers[1..]).await,
            Recover => self.recover(server, client, &servers[1..]).await,
            RecoverFromBackup => {
                self.reinstall(&servers);
                self.note_replacement();
                until_health(&self.fleet, &servers, "started", |all| all.iter().all(|health| !health.is_null())).await;
                command(&self.fleet, &["recover", "--yes"]).await;
            }
            Restore => self.restore(&servers, client).await,
            SelfRestore => self.restore_automatically(&servers).await,

            RestoreEtcd => self.restore_etcd(&[]).await,
            RestoreEtcdWithBump => self.restore_etcd(&["--bump-revision=1000000", "--mark-compacted"]).await,
        }

        self.fleet.heal();
        if matches!(event, Drain | Reinstall | RollBack | Renumber | Recover | RecoverFromBackup | Restore | SelfRestore) {
            self.until_redundant().await;
            wait_until_redundant(&self.fleet);
        }
    }

    async fn busiest(&self, servers: &[usize]) -> usize {
        let mut loads = Vec::new();
        for &server in servers {
            let page = self.fleet.get(server, "/metrics").await.unwrap_or_default().body;
            loads
                .push((page.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total ")?.parse::<u64>().ok()), server));
        }
        loads.into_iter().max().unwrap().1
    }

    async fn order(&self, node: usize, order: &str) {
        let file = self.path(&format!("{order}-{node}"));
        std::fs::write(&file, "").unwrap();
        until(&format!("n{node} has carried out the order"), async || !file.exists()).await;
    }

    async fn reroute(&mut self, route: Route) {
        if let Some(etcd) = &mut self.etcd {
            self.fleet.kill(&self.hosts);
            etcd.set_route(&mut self.fleet, &self.hosts, route);
            return self.fleet.start(&self.hosts);
        }

        let join = [0, 1, 2].map(|node| if route == Route::Names { self.fleet.name(node) } else { self.fleet.address(node).to_string() });
        self.fleet.set_all("JOIN", &join.join(","));
        for node in self.hosts.clone() {
            self.fleet.restart(node).await;
            self.until_redundant().await;
        }
    }

    async fn restart_with_waiters(&mut self, server: usize, other: usize) {
        let credentials = tempfile::tempdir().unwrap();
        command(&self.fleet, &["credentials", credentials.path().to_str().unwrap()]).await;
        let [server_port, other_port] =
            [server, other].map(|node| TlsClient::with_credentials((self.fleet.address(node), CLIENT_PORT).into(), credentials.path()));

        // The runtime's threads inherit the operator's network.
        let runtime = self.fleet.as_operator(|| tokio::runtime::Runtime::new().unwrap());
        let [waiting_at, observer] = runtime.spawn(async move { [server_port.channel(), other_port.channel()] }).await.unwrap();
        let left = harness::waiters::left_after(waiting_at, observer, self.fleet.restart(server)).await;
        runtime.shutdown_background();
        if left > 0 {
            self.journal.add_finding(format!("n{server} has stopped, and left the keys of {left} waiters"));
        }
    }

    async fn crash(&mut self, nodes: &[usize], outage: Duration) {
        self.fleet.kill(nodes);
        sleep(outage).await;
        self.fleet.heal();
        self.fleet.start(nodes);
    }

    fn pause(&mut self, node: usize, outage: Duration) {
        self.excuse(&[node]);
        self.fleet.process(node).unwrap().while_paused(|| std::thread::sleep(outage));
    }

    fn isolate(&mut self, node: usize) {
        self.excuse(&[node]);
        self.fleet.cut(&[node], &self.fleet.all());
    }

    async fn drain(&mut self, server: usize) {
        command(&self.fleet, &["drain", &self.fleet.address(server).to_string()]).await;
        until_role(&self.fleet, &[server], "client").await;
        self.settle().await;
        // Only a restart makes the node eligible again.
        self.fleet.restart(server).await;
    }

    fn reinstall(&mut self, nodes: &[usize]) {
        self.fleet.wipe(nodes);
        self.fleet.start(nodes);
    }

    /// Delays a second's worth of packets to the client's server, and drops the later ones, which would cancel those requests.
    async fn delay_requests(&mut self, client: usize, servers: &[usize]) {
        let endpoint = until_some("the host reports its server", async || {
            self.until_current(&[client]).await;
            let Report::Current { endpoint, .. } = &self.journal.states[&client].report else { return None };
            (!endpoint.is_empty()).then(|| endpoint.clone())
        })
        .await;

        let is_named =
            |node: &usize| [format!("/{}:", self.fleet.address(*node)), format!("/m{node}.")].iter().any(|it| endpoint.contains(it));
        let server = match self.fleet.all().into_iter().find(is_named) {
            Some(server) => server,
            // Neither a shared name nor a proxy beside the host shows the member.
            None => self.busiest(servers).await,
        };

        self.fleet.network().change(client, server, |link| link.delay = LATE_DELAY);
        sleep(Duration::from_secs(1)).await;
        self.fleet.network().change(client, server, |link| link.cut = true);
        sleep(LATE_DELAY).await;
    }

    async fn remove(&mut self, node: usize) {
        self.excuse(&[node]);
        let health = self.fleet.health(node).await;
        command(&self.fleet, &["remove", health["node"].as_str().unwrap()]).await;
        eventually("the host reports its end", TIMEOUT, async || {
            self.journal.check();
            matches!(self.journal.states[&node].report, Report::Ended).then_some(()).ok_or("it has not")
        })
        .await;
        self.reinstall(&[node]);
    }

    /// The third server and the client keep their hosts, beside a majority of the other release.
    async fn upgrade(&mut self, servers: &[usize]) {
        let released = std::env::var_os("QUORATE_RELEASED_BIN").map_or_else(binary, PathBuf::from);
        for &server in servers {
            self.fleet.set_program(server, &released, &["embed"]);
            self.fleet.restart(server).await;
            self.until_redundant().await;
        }
        for &server in servers {
            self.install_host(server);
            self.fleet.restart(server).await;
            self.until_redundant().await;
        }
    }

    async fn recover(&mut self, survivor: usize, client: usize, lost: &[usize]) {
        self.fleet.kill(lost);
        self.note_replacement();
        let recover = async || self.fleet.command_beside(survivor, &["recover", "--yes"]);
        eventually("the recovery succeeds", TIMEOUT, recover).await;

        // Further servers must not be needed to end the survivor's handles.
        until_writable(&self.fleet, &[survivor, client]).await;
        self.until_current(&[survivor, client]).await;
        self.fleet.start(lost);
    }

    /// Makes the hosts change their locks and registrations after a backup.
    async fn outdate_backup(&mut self) {
        self.begin_step();
        self.until_current(&self.hosts.clone()).await;
    }

    async fn restore(&mut self, servers: &[usize], client: usize) {
        let &[first, second, third] = servers else { unreachable!("there are three servers") };
        let revision = self.fleet.health(first).await["mirror"]["revision"].as_i64().unwrap();
        until_saved(&self.fleet, revision).await;
        self.outdate_backup().await;

        self.fleet.kill(&[first, second]);
        self.note_replacement();
        until_read_only(&self.fleet, &[third]).await;
        let mut restore = self.fleet.node_command(first);
        restore.args(["restore", "--to-revision", &revision.to_string(), "--node", "--rejoin"]).arg(self.path("backups"));
        self.fleet.beside(first, move || run(&mut restore));
        self.fleet.start(&[first]);
        until_role(&self.fleet, &[first], "server").await;

        self.fleet.start(&[second]);
        until_writable(&self.fleet, &[first, second, third, client]).await;
    }

    /// Only the nodes in `JOIN` restore themselves, and only while no node of the old cluster answers.
    async fn restore_automatically(&mut self, servers: &[usize]) {
        let listed = [0, 1, 2];
        let unlisted = 3;
        // A surviving server may have writes that the backups lack, and would then wait for an operator's choice.
        if servers.contains(&unlisted) {
            self.drain(unlisted).await;
            self.settle().await;
        }

        self.isolate(unlisted);
        self.reinstall(&listed);
        self.note_replacement();
        until_writable(&self.fleet, &listed).await;
    }

    async fn restore_etcd(&mut self, options: &[&str]) {
        let snapshot = self.path("snapshot.db");
        self.etcd.as_ref().unwrap().etcdctl(&self.fleet, 0, &["snapshot", "save", snapshot.to_str().unwrap()]).unwrap();
        self.outdate_backup().await;

        self.fleet.wipe(&etcd::MEMBERS);
        self.note_replacement();
        etcd::restore(&mut self.fleet, &snapshot, options);
    }
}
