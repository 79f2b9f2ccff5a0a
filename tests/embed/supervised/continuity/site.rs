//! A fleet of model hosts, and the checks after each event.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use harness::{Fleet, Home, binary, eventually, retry};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::etcd::{self, Etcd, Route};
use super::events::{Event, FAULTS};
use super::journal::{Journal, Report};
use super::{balancer, host};
use crate::supervised::fleet::{healths, until_health};
use crate::supervised::loopback::{TIMEOUT, TOKEN};
use crate::supervised::self_restore::restore_from;

/// How long after a node is read-write its handles may be stale. The long session notices some restores only at its next renewal.
const CURRENT_TIMEOUT: Duration = Duration::from_secs(host::LONG_TTL as u64 / 3 + 15);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of events between two checks of the queues. Each may take a TTL.
const QUEUE_CHECK_EVENTS: usize = 15;

/// The logins of all clients during one event, including those of etcdctl. They must not grow with the number of sessions.
const LOGINS_MAX: u64 = 50;

/// The machine of an embedded fleet that only runs clones.
pub const SPARE: usize = 4;

pub struct Site {
    pub fleet: Fleet,
    pub etcd: Option<Etcd>,
    /// The nodes that run the model host.
    pub hosts: Vec<usize>,
    pub journal: Journal,
    pub rng: StdRng,
    ttl: Duration,
    step: u64,
    /// The nodes that the current event harms.
    victims: Vec<usize>,
    /// Set if the current event has replaced the store: the time at which the old one was gone.
    replaced_at: Option<SystemTime>,
    dir: Home,
}

impl Site {
    /// Three servers and a client, with TLS and continuous backups.
    pub async fn embedded(ttl: i64, volumes: usize) -> Site {
        let mut site = Site::new(3, (0..SPARE).collect(), ttl);
        let store = site.path("backups");
        std::fs::create_dir(&store).unwrap();
        restore_from(&mut site.fleet, &store);
        site.fleet.set_all("KV_TOKEN", TOKEN);
        site.start(volumes).await
    }

    /// Two hosts, and three members of the reference etcd.
    pub async fn with_etcd(ttl: i64, volumes: usize) -> Site {
        let mut site = Site::new(0, vec![3, 4], ttl);
        site.etcd = Some(Etcd::start(&mut site.fleet, &site.hosts).await);
        site.start(volumes).await
    }

    /// Five machines, of which the first `listed` are in `JOIN`.
    fn new(listed: usize, hosts: Vec<usize>, ttl: i64) -> Site {
        // A disk that other tests keep busy would stall all servers at once.
        let dir = Home::in_memory("hosts");
        let mut fleet = Fleet::new(binary(), dir.path(), SPARE + 1, listed);
        File::create(dir.path().join(host::STEP_FILE)).unwrap();
        fleet.set_all(host::DIR_VARIABLE, dir.path().to_str().unwrap());
        fleet.set_all(host::TTL_VARIABLE, &ttl.to_string());
        fleet.set_all("KV_MIRROR", host::MIRRORED);
        if let Some(mib) = harness::setting("QUORATE_HOST_MEMORY_MIB") {
            fleet.set_all("KV_MEMORY_LIMIT", &(mib << 20).to_string());
        }

        let seed = harness::setting("QUORATE_HOST_SEED").unwrap_or(1);
        println!("QUORATE_HOST_SEED={seed}");
        let ttl = Duration::from_secs(ttl as u64);
        let journal = Journal::create(&dir.path().join(host::JOURNAL_FILE), ttl);
        let rng = StdRng::seed_from_u64(seed);
        Site { fleet, etcd: None, hosts, journal, rng, ttl, step: 0, victims: Vec::new(), replaced_at: None, dir }
    }

    /// The last host leads an election for each volume.
    async fn start(mut self, volumes: usize) -> Site {
        self.fleet.set(*self.hosts.last().unwrap(), host::VOLUMES_VARIABLE, &volumes.to_string());
        for node in self.hosts.clone() {
            self.install_host(node);
        }
        self.fleet.start(&self.hosts);
        self.settle().await;
        self
    }

    pub fn install_host(&mut self, node: usize) {
        self.fleet.set_program(node, std::env::current_exe().unwrap(), &host::ARGS);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub async fn run(mut self, events: &[Event]) {
        let began = Instant::now();
        let mut counts = BTreeMap::<Event, usize>::new();
        for (number, event) in (1..).zip(events) {
            print!("{number} at {:.0?}: {event:?}", began.elapsed());
            let injected = SystemTime::now();
            self.inject(*event).await;
            if FAULTS.contains(event) || *event == Event::LongOutage {
                self.excuse_long_election(injected).await;
            }
            self.settle().await;
            self.check_logins().await;
            self.begin_step();
            *counts.entry(*event).or_default() += 1;
            if number % QUEUE_CHECK_EVENTS == 0 || number == events.len() {
                self.until_queues_move().await;
            }
        }

        assert!(self.journal.findings.is_empty(), "{:#?}", self.journal.findings);
        let [locks, leaders] =
            [host::SHARED_LOCK, host::ELECTION].map(|name| self.journal.holders_since(name, SystemTime::UNIX_EPOCH).len());
        println!("all invariants held through {} events, {locks} lock holders and {leaders} leaders: {counts:?}", events.len());
    }

    /// etcd may lack a leader for longer than a session can wait: a leader steps down just as its link returns, and its delayed
    /// heartbeats restart the election timers. A session must then end, because nobody can renew its lease.
    ///
    /// The same holds for any election behind etcd's proxy. That sends all renewals on one stream, and its member blocks the stream for its
    /// whole request timeout if it forwards one to a leader that is gone.
    pub async fn excuse_long_election(&mut self, injected: SystemTime) {
        let Some(etcd) = &self.etcd else { return };
        etcd.until_healthy(&self.fleet).await;

        // A session renews after a third of its TTL, and gives up a quarter before the end.
        let renewal_time = self.ttl - self.ttl / 3 - self.ttl / 4;
        let tolerated = match etcd.route {
            Route::EtcdProxy => Duration::ZERO,
            Route::Balancer => renewal_time - balancer::RECOVERY_DELAY_MAX,
            _ => renewal_time,
        };
        if let Some(outage) = etcd::time_to_election(&self.fleet, injected).filter(|outage| *outage > tolerated) {
            println!("  etcd had no leader for {outage:.1?}, so sessions may end");
            self.add_victims(&self.hosts.clone());
        }
    }

    async fn check_logins(&mut self) {
        let Some(etcd) = &mut self.etcd else { return };
        let logins = etcd.take_logins(&self.fleet).await;
        println!("  {logins} logins");
        if logins > LOGINS_MAX {
            self.journal.add_finding(format!("one event has caused {logins} logins"));
        }
    }

    /// The keys of lost sessions must expire, or they would block the queues.
    async fn until_queues_move(&mut self) {
        let ended = SystemTime::now();
        eventually("each host gets the lock, and one leads", TIMEOUT, async || {
            self.journal.check();
            let [holders, leaders] = [host::SHARED_LOCK, host::ELECTION].map(|name| self.journal.holders_since(name, ended));
            let is_done = self.hosts.iter().all(|node| holders.contains(node)) && !leaders.is_empty();
            is_done.then_some(()).ok_or(format!("holders {holders:?}, leaders {leaders:?}"))
        })
        .await;
    }

    /// Makes the hosts change their registrations and their long-held locks.
    pub fn begin_step(&mut self) {
        self.step += 1;
        File::options().write(true).open(self.path(host::STEP_FILE)).unwrap().set_len(self.step).unwrap();
    }

    /// Allows these nodes to lose their leases during the current event.
    pub fn excuse(&mut self, nodes: &[usize]) {
        self.journal.check();
        self.add_victims(nodes);
    }

    fn add_victims(&mut self, nodes: &[usize]) {
        self.victims.extend(nodes);
        self.journal.excused_until.extend(nodes.iter().map(|node| (*node, SystemTime::now() + 10 * TIMEOUT)));
    }

    /// Notes that the store is gone, and will be replaced. Every session must then be lost.
    pub fn note_replacement(&mut self) {
        self.excuse(&self.hosts.clone());
        self.replaced_at = Some(SystemTime::now());
        self.journal.restored_at = self.replaced_at;
    }

    /// The servers, and the hosts that are no servers.
    pub async fn roles(&self) -> (Vec<usize>, Vec<usize>) {
        if self.etcd.is_some() {
            return (etcd::MEMBERS.to_vec(), self.hosts.clone());
        }
        let healths = healths(&self.fleet, &self.hosts).await;
        self.hosts.iter().partition(|node| healths[**node]["role"] == "server")
    }

    /// Waits until the store has three working servers, and all nodes are read-write.
    pub async fn until_redundant(&self) {
        if let Some(etcd) = &self.etcd {
            etcd.until_healthy(&self.fleet).await;
        }
        let servers = if self.etcd.is_some() { 0 } else { 3 };
        until_health(&self.fleet, &self.hosts, "read-write, with three servers", |all| {
            let count = |key: &str, value: &str| all.iter().filter(|health| health[key] == value).count();
            let is_united = all.iter().all(|health| health["cluster"] == all[0]["cluster"]);
            is_united && count("access", "read-write") == all.len() && [count("role", "server"), count("route", "local")] == [servers; 2]
        })
        .await;
    }

    /// Waits until these read-write nodes have reported that all their handles are current.
    pub async fn until_current(&mut self, nodes: &[usize]) {
        let began = SystemTime::now();
        for node in nodes {
            let outcome = retry(CURRENT_TIMEOUT.saturating_sub(began.elapsed().unwrap()), POLL_INTERVAL, async || {
                self.journal.check();
                match self.journal.states.get(node).filter(|entry| entry.at > began).map(|entry| &entry.report) {
                    Some(Report::Current { oldest_session, .. }) if Some(*oldest_session) < self.replaced_at => {
                        Err("a session has outlived its store".to_owned())
                    }
                    Some(Report::Current { step, .. }) if *step == self.step => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
            if let Err(reason) = outcome.await {
                self.journal.add_finding(format!("n{node} is read-write, but its handles are stale: {reason}"));
            }
        }
    }

    /// Waits for the end of an event's effects.
    pub async fn settle(&mut self) {
        self.until_redundant().await;
        self.until_current(&self.hosts.clone()).await;

        // The lease over the channel shows its loss only at its next renewal.
        let until = SystemTime::now() + self.ttl / 2;
        self.journal.excused_until.extend(self.victims.drain(..).map(|node| (node, until)));
        self.replaced_at = None;
    }
}
