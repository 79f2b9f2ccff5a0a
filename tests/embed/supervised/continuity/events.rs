//! The events. Each begins with three working servers. A node that it does not [excuse](Site::excuse) must keep its leases.

use std::path::PathBuf;
use std::time::Duration;

use harness::{binary, eventually, run, until_some};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::sleep;

use super::etcd;
use super::journal::Report;
use super::site::{SPARE, Site};
use crate::supervised::fleet::{command, until_health, until_role, until_writable, wait_until_redundant};
use crate::supervised::loopback::TIMEOUT;
use crate::supervised::recovery::until_read_only;
use crate::supervised::self_restore::until_saved;

/// The delay of a late request. By then its client has given up, and has succeeded at another server.
const LATE_DELAY: Duration = Duration::from_secs(12);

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
    /// The requests of a client arrive long after it has given up.
    LateRequests,
    /// A node is paused or isolated until its leases have expired.
    LongOutage,
    LoseQuorum,

    Restart,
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

pub const FAULTS: &[Event] = &[Crash, PowerLoss, Pause, Isolate, CutLink, CutPeers, SlowLinks];
pub const NODE_FAULTS: &[Event] = &[Restart];
pub const NODE_DISASTERS: &[Event] = &[
    LateRequests,
    LongOutage,
    LoseQuorum,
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
pub const ETCD_DISASTERS: &[Event] = &[LateRequests, LongOutage, LoseQuorum, RestoreEtcd, RestoreEtcdWithBump];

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
            LateRequests => self.delay_requests(client).await,
            LongOutage if self.rng.random() => self.pause(any, LATE_DELAY),
            LongOutage => {
                self.isolate(any);
                sleep(LATE_DELAY).await;
            }
            LoseQuorum => {
                self.excuse(&self.hosts.clone());
                self.crash(&servers[1..], 2 * outage).await;
            }

            Restart => self.fleet.restart(any).await,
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
    async fn delay_requests(&mut self, client: usize) {
        let server = until_some("the host reports its server", async || {
            self.until_current(&[client]).await;
            let Report::Current { endpoint, .. } = &self.journal.states[&client].report else { return None };
            self.fleet.all().into_iter().find(|node| endpoint.contains(&format!("/{}:", self.fleet.address(*node))))
        })
        .await;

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
        let released = std::env::var_os("QUORATE_RELEASED_B1DCCC7F_BIN").map_or_else(binary, PathBuf::from);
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
        until_role(&self.fleet, &[second, third, client], "client").await;
        let [a, b] = [second, third].map(|node| self.fleet.address(node).to_string());
        command(&self.fleet, &["grow", &a, &b]).await;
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
