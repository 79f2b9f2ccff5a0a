//! The machines of a run, with their disks, their backup store, and a client at each. Everything that they do is entered in the ledger.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::vec;

use quorate::backup::{self, BUMP_REVISION, BackupConfig};
use quorate::embed::EmbedConfig;
use quorate::internals::sim::{Cluster, End, Image, StoreFault};
use quorate::proto::etcdserverpb::RangeRequest;
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::ledger::{ClusterId, DiskId, Holdings, Ledger, Write};
use super::stops::{self, Stops};
use super::{answers, invariants};

/// The number of hosts in `JOIN`, and in the list after a shrink.
pub const CORE: usize = 3;

/// The prefix of the keys that are written to a bystander.
pub const BYSTANDER_KEYS: &str = "key/bystander/";

pub const SHIPPING_INTERVAL: Duration = Duration::from_millis(200);
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(200);
const READ_INTERVAL: Duration = Duration::from_millis(1700);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Nodes,
    Auto,
}

/// The settings that a scene needs. The others are left to chance.
#[derive(Clone, Copy, Default)]
pub struct Needs {
    pub backups: Backups,
    pub can_shrink: bool,
    pub lacks_self_restore: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Backups {
    #[default]
    Optional,
    Absent,
    Required,
    Continuous,
}

/// A machine that is no part of the deployment, whatever its address, and lists only itself.
#[derive(Clone, Copy)]
pub struct Bystander {
    pub host: usize,
    /// Whether it has the deployment's backup settings.
    pub shares_store: bool,
}

#[derive(Default)]
struct Machine {
    disk: DiskId,
    /// Its own disk, while an empty one is in its place.
    late_disk: Option<(DiskId, Image)>,
    store_fault: StoreFault,
    is_cut_off: bool,
}

pub struct Site {
    pub cluster: Arc<Cluster>,
    pub mode: Mode,
    pub backup: Option<BackupConfig>,
    /// A host that starts with other backup settings.
    pub odd: RefCell<Option<(usize, Option<BackupConfig>)>>,
    /// Whether the deployment's machines start with only a nightly schedule, which is never due within a run.
    pub is_nightly: Cell<bool>,
    pub restores_itself: bool,
    /// The number of hosts in the deployment.
    pub size: Cell<usize>,
    /// A host outside the deployment, for rehearsals. It has no backup store.
    pub spare: usize,
    pub bystander: Cell<Option<Bystander>>,
    /// Each `recover` command holds a clone while it runs.
    pub recovery: Rc<()>,
    /// Whether the clients have stopped writing.
    pub is_idle: Cell<bool>,
    pub ledger: RefCell<Ledger>,
    pub stops: RefCell<Stops>,
    pub counts: RefCell<BTreeMap<String, u64>>,
    pub violations: RefCell<Vec<String>>,
    replace_after: Option<Duration>,
    machines: RefCell<Vec<Machine>>,
    is_store_unmounted: Cell<bool>,
    /// The last number that was given to a disk or a key.
    serial: Cell<usize>,
    rng: RefCell<StdRng>,
}

impl Site {
    pub fn new(cluster: Arc<Cluster>, mode: Mode, seed: u64, needs: Needs) -> Rc<Site> {
        let mut rng = StdRng::seed_from_u64(seed);
        let extra = if mode == Mode::Nodes { 1 } else { 2 };
        let size = if rng.random_ratio(1, 4) || needs.can_shrink { CORE + extra } else { CORE };
        let machines = (0..=size).map(|_| Machine { disk: cluster.add_host(), ..Machine::default() }).collect();
        cluster.write_member_files();

        fs::create_dir(cluster.store_dir()).unwrap();
        let mut backup = BackupConfig::new(cluster.store_dir());
        backup.keep = 0;
        backup.jitter = Duration::ZERO;
        backup.continuous = (rng.random_ratio(7, 8) || needs.backups == Backups::Continuous).then_some(SHIPPING_INTERVAL);
        backup.schedule = backup.continuous.is_none().then(|| "*/5 * * * * *".into());
        // Some deployments name only the store. The choice draws no random number, so it does not change the other seeds' runs.
        if seed % 7 == 3 && needs.backups != Backups::Continuous {
            (backup.continuous, backup.schedule) = (None, None);
        }
        let backup = match needs.backups {
            Backups::Optional => rng.random_ratio(7, 8).then_some(backup),
            Backups::Absent => None,
            Backups::Required | Backups::Continuous => Some(backup),
        };

        Rc::new(Site {
            cluster,
            mode,
            restores_itself: backup.is_some() && rng.random_ratio(3, 4) && !needs.lacks_self_restore,
            backup,
            odd: RefCell::default(),
            is_nightly: false.into(),
            size: size.into(),
            spare: size,
            bystander: Cell::default(),
            recovery: Rc::default(),
            is_idle: false.into(),
            ledger: RefCell::default(),
            stops: RefCell::default(),
            counts: RefCell::default(),
            violations: RefCell::default(),
            replace_after: rng.random_ratio(1, 2).then_some(Duration::from_secs(10)),
            machines: RefCell::new(machines),
            is_store_unmounted: false.into(),
            serial: size.into(),
            rng: rng.into(),
        })
    }

    /// Starts the machines, the clients and the observer.
    pub fn open(self: &Rc<Self>) {
        let continuous = self.backup.as_ref().map(|backup| backup.continuous.is_some() || backup.schedule.is_none());
        self.note(&format!("{} hosts; continuous backups: {continuous:?}; self-restore: {}", self.size.get(), self.restores_itself));
        self.hosts().for_each(|host| self.start(host));

        for host in 0..=self.spare {
            let site = self.clone();
            spawn_local(async move {
                loop {
                    site.pause(1000..4000).await;
                    if !site.is_idle.get() {
                        site.write(host).await;
                    }
                }
            });
        }

        for host in 0..=self.spare {
            let site = self.clone();
            spawn_local(async move {
                loop {
                    sleep(READ_INTERVAL).await;
                    answers::ask(&site, host).await;
                }
            });
        }

        let site = self.clone();
        spawn_local(async move {
            let mut handled = 0;
            loop {
                sleep(OBSERVATION_INTERVAL).await;
                (0..=site.spare).for_each(|host| site.observe(host));
                stops::observe(&site);
                site.check(invariants::no_bystander_joined(&site));

                let failures = site.cluster.failures();
                for host in failures[handled..].iter().filter_map(|failure| site.host_to_restart(failure)) {
                    site.count("restarts after a mount");
                    site.stop(host);
                    site.start(host);
                }
                handled = failures.len();
            }
        });
    }

    /// A member exits if its disk is mounted while it joins, so as not to overwrite that. Its supervisor starts it again.
    pub fn host_to_restart(&self, failure: &str) -> Option<usize> {
        let host = (0..self.spare).find(|host| failure.starts_with(&format!("member {host} has given up")));
        host.filter(|_| failure.contains("has appeared during the start"))
    }

    // ---- Chance and reports

    pub fn one_in(&self, times: u32) -> bool {
        self.rng.borrow_mut().random_ratio(1, times)
    }

    pub fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices.choose(&mut *self.rng.borrow_mut()).expect("a choice").clone()
    }

    pub async fn pause(&self, milliseconds: Range<u64>) {
        let milliseconds = self.rng.borrow_mut().random_range(milliseconds);
        sleep(Duration::from_millis(milliseconds)).await;
    }

    pub fn note(&self, event: &str) {
        self.cluster.note_message(&format!("== {event}"));
    }

    pub fn count(&self, event: &str) {
        self.note(event);
        *self.counts.borrow_mut().entry(event.into()).or_default() += 1;
    }

    /// Records a violation, unless its invariant has one already.
    pub fn check<T>(&self, outcome: Result<T, String>) {
        let Err(violation) = outcome else { return };
        let mut violations = self.violations.borrow_mut();
        if violations.iter().all(|known| known.split(':').next() != violation.split(':').next()) {
            self.note(&format!("violation of {violation}"));
            violations.push(violation);
        }
    }

    pub fn is_sound(&self) -> bool {
        self.violations.borrow().is_empty()
    }

    /// Waits for an event that needs no operator.
    pub async fn until(&self, event: &str, has_happened: impl AsyncFn() -> bool) -> Result<(), String> {
        let deadline = self.cluster.now() + EVENT_TIMEOUT;
        while !has_happened().await {
            if self.cluster.now() > deadline {
                return Err(format!("a way out: not within {EVENT_TIMEOUT:?}: {event}"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn next_serial(&self) -> usize {
        self.serial.set(self.serial.get() + 1);
        self.serial.get()
    }

    pub fn begin_meeting(&self) {
        self.end_meeting();
        self.note("all sides have met");
        self.ledger.borrow_mut().meetings.push(self.cluster.now()..Duration::MAX);
    }

    pub fn have_sides_met(&self) -> bool {
        self.ledger.borrow().meetings.last().is_some_and(|meeting| meeting.contains(&self.cluster.now()))
    }

    pub fn end_meeting(&self) {
        if let Some(meeting) = self.ledger.borrow_mut().meetings.last_mut() {
            meeting.end = meeting.end.min(self.cluster.now());
        }
    }

    // ---- Machines

    /// The hosts of the deployment, without one whose address a bystander has.
    pub fn hosts(&self) -> vec::IntoIter<usize> {
        Vec::from_iter((0..self.size.get()).filter(|host| !self.is_bystander(*host))).into_iter()
    }

    /// The hosts on which a server runs, in any order.
    pub fn shuffled_servers(&self) -> Vec<usize> {
        self.shuffled_hosts().into_iter().filter(|host| self.cluster.accepts_clients(*host)).collect()
    }

    pub fn is_bystander(&self, host: usize) -> bool {
        self.bystander.get().is_some_and(|bystander| bystander.host == host)
    }

    /// Deletes the bystander's machine, if there is one. Its backups stay.
    pub fn dismiss_bystander(&self) {
        if let Some(Bystander { host, .. }) = self.bystander.get() {
            self.take_disk(host, false);
            self.bystander.set(None);
        }
    }

    /// The cluster of a host's node, or else of its member. The two modes have different kinds of ids.
    pub fn cluster_of(&self, host: usize) -> Option<u128> {
        match self.mode {
            Mode::Nodes => self.cluster.node(host)?.cluster(),
            Mode::Auto => Some(self.cluster.position(host)?.cluster.into()),
        }
    }

    pub fn shuffled_hosts(&self) -> Vec<usize> {
        let mut hosts = Vec::from_iter(self.hosts());
        hosts.shuffle(&mut *self.rng.borrow_mut());
        hosts
    }

    fn backup_of(&self, host: usize) -> Option<BackupConfig> {
        if let Some(bystander) = self.bystander.get().filter(|bystander| bystander.host == host) {
            return self.backup.clone().filter(|_| bystander.shares_store);
        }
        match &*self.odd.borrow() {
            Some((odd, backup)) if *odd == host => backup.clone(),
            _ if host == self.spare => None,
            _ if self.is_nightly.get() => self.backup.clone().map(|mut backup| {
                backup.continuous = None;
                backup.schedule = Some("0 3 * * *".into());
                backup
            }),
            _ => self.backup.clone(),
        }
    }

    pub fn node_config(&self, host: usize) -> EmbedConfig {
        let join = if self.is_bystander(host) { host..host + 1 } else { 0..CORE };
        let join = join.map(|listed| Cluster::ip(listed).to_string());
        let mut config = EmbedConfig::default().with_join(join).with_hostname(Cluster::name(host));
        config.backup = self.backup_of(host);
        config.auto_restore = self.restores_itself && config.backup.is_some();
        config.replace_after = self.replace_after;
        self.cluster.node_config(host, config)
    }

    /// Starts a machine, unless it is running.
    pub fn start(&self, host: usize) {
        match self.mode {
            Mode::Nodes => self.cluster.start_node(host, self.node_config(host)),
            Mode::Auto => {
                let listed: Vec<usize> = if self.is_bystander(host) {
                    vec![host]
                } else {
                    (0..self.size.get()).chain((host == self.spare).then_some(host)).collect()
                };
                let backup = self.backup_of(host);
                let restores = self.restores_itself && backup.is_some();
                self.cluster.start_auto_with(host, &listed, backup, restores);
            }
        }
        stops::observe(self);
    }

    pub fn stop(&self, host: usize) {
        self.observe(host);
        stops::observe(self);
        if !self.have_sides_met()
            && let Some(server) = self.cluster.position(host)
        {
            self.ledger.borrow_mut().killed_at.insert(server.cluster, self.cluster.now());
        }
        self.cluster.end_node(host, self.pick(&[End::Killed, End::PowerLoss]));
    }

    /// Cuts the links between a host and all others.
    pub fn cut_off(&self, host: usize) {
        self.note(&format!("host {host} is cut off"));
        self.machines.borrow_mut()[host].is_cut_off = true;
        for other in self.hosts().filter(|other| *other != host) {
            self.cluster.net().cut(host, other);
            self.cluster.net().cut(other, host);
        }
    }

    pub fn are_connected(&self, first: usize, second: usize) -> bool {
        let machines = self.machines.borrow();
        first == second || !(machines[first].is_cut_off || machines[second].is_cut_off)
    }

    pub fn heal_links(&self) {
        self.note("the links are healed");
        self.machines.borrow_mut().iter_mut().for_each(|machine| machine.is_cut_off = false);
        self.cluster.net().heal();
    }

    // ---- Disks

    pub fn disk(&self, host: usize) -> DiskId {
        self.machines.borrow()[host].disk
    }

    /// Stops a machine, and gives it an empty disk. Its own disk is lost for good unless it `returns`.
    pub fn take_disk(&self, host: usize, returns: bool) {
        self.stop(host);
        self.note(&format!("host {host} loses its disk {}", if returns { "for a while" } else { "for good" }));
        let machine = &mut self.machines.borrow_mut()[host];
        machine.late_disk = returns.then(|| (machine.disk, self.cluster.image(host)));
        machine.disk = self.next_serial();
        self.cluster.install(host, &Image::default());
    }

    /// Has a machine run with its own disk, if that still exists. Anything on the disk that was in its place is lost.
    pub fn bring_back(&self, host: usize) {
        let late_disk = self.machines.borrow_mut()[host].late_disk.take();
        if let Some((disk, image)) = late_disk {
            self.note(&format!("the disk of host {host} returns"));
            // A standalone server exits when its files vanish, and its supervisor starts it again.
            let survives_mount = self.cluster.is_up(host) && (self.mode == Mode::Nodes || !self.cluster.is_running(host));
            if survives_mount && !self.one_in(3) {
                self.count("late mounts");
                self.cluster.mount(host, &image);
            } else {
                self.stop(host);
                self.cluster.install(host, &image);
            }
            self.machines.borrow_mut()[host].disk = disk;
        }
        self.start(host);
    }

    /// The disks of the running machines that a host can reach.
    pub fn disks_seen_from(&self, from: usize) -> Vec<DiskId> {
        self.hosts().filter(|host| self.cluster.is_up(*host) && self.are_connected(from, *host)).map(|host| self.disk(host)).collect()
    }

    // ---- The backup store

    pub fn set_store_fault(&self, host: usize, fault: StoreFault) {
        self.machines.borrow_mut()[host].store_fault = fault;
        self.cluster.set_store_fault(host, fault);
    }

    /// Puts an empty directory in the place of the store.
    pub fn unmount_store(&self) {
        self.count("empty stores");
        self.is_store_unmounted.set(true);
        fs::rename(self.cluster.store_dir(), self.cluster.dir().join("unmounted")).unwrap();
        fs::create_dir(self.cluster.store_dir()).unwrap();
    }

    pub fn heal_store(&self) {
        self.hosts().for_each(|host| self.observe(host));
        self.hosts().for_each(|host| self.set_store_fault(host, StoreFault::None));
        if self.is_store_unmounted.take() {
            self.note("the store is mounted again");
            if self.cluster.store_dir().exists() {
                fs::remove_dir_all(self.cluster.store_dir()).unwrap();
            }
            fs::rename(self.cluster.dir().join("unmounted"), self.cluster.store_dir()).unwrap();
        }
    }

    /// Whether the store answers all hosts, however slowly.
    pub fn does_store_work(&self) -> bool {
        let works = |host: usize| matches!(self.machines.borrow()[host].store_fault, StoreFault::None | StoreFault::Slow(_));
        !self.is_store_unmounted.get() && self.hosts().all(works)
    }

    /// Whether the store answers all hosts at once.
    pub fn is_store_prompt(&self) -> bool {
        !self.is_store_unmounted.get() && self.machines.borrow().iter().all(|machine| machine.store_fault == StoreFault::None)
    }

    /// The revisions to which the store has a backup and an unbroken log.
    pub fn stored(&self) -> Holdings {
        let listing = backup::Listing::read(&backup::BackupConfig::new(self.cluster.store_dir())).unwrap();
        let mut stored = Holdings::default();
        for backup in &listing.backups {
            stored.add(backup.cluster_id.unwrap_or(0), backup.revision);
        }
        for log in listing.logs.iter().filter(|log| log.first_revision.is_some()) {
            stored.add(log.cluster_id, log.last_revision);
        }
        stored
    }

    // ---- Clients

    /// Writes a new key at a host's server. Returns whether that was acknowledged.
    pub async fn write(&self, host: usize) -> bool {
        let Some(server) = self.cluster.position(host).filter(|_| self.cluster.accepts_clients(host)) else { return false };
        let is_bystander = self.is_bystander(host);
        if !is_bystander {
            self.ledger.borrow_mut().written.insert(server.cluster);
        }

        let key = format!("{}{}", if is_bystander { BYSTANDER_KEYS } else { "key/" }, self.next_serial());
        let sent = self.cluster.now();
        let written = key.clone();
        let put = self.cluster.at(host, async move |client| client.key(written).put("").await);
        let response = match timeout(REQUEST_TIMEOUT, put).await {
            Ok(Some(outcome)) if is_bystander => return outcome.is_ok(),
            Ok(Some(Ok(response))) => response,
            Ok(Some(Err(error))) if stops::is_refusal(&error) => {
                self.observe(host);
                stops::check_refusal(self, host, &error).await;
                self.check(answers::after_refusal(self, host, server.cluster).await);
                return false;
            }
            _ => return false,
        };

        let header = response.header.expect("a header");
        let write = Write { key, host, cluster: header.cluster_id, revision: header.revision, sent, is_given_up: false };
        self.cluster.note(&format!("acknowledged: {write}"));
        self.stops.borrow_mut().resume(write.cluster);
        self.ledger.borrow_mut().births.entry(write.cluster).or_insert(sent);
        self.ledger.borrow_mut().writes.push(write);
        self.observe(host);
        true
    }

    /// Writes until a server of the deployment acknowledges that. Returns the write's cluster and revision.
    pub async fn write_anywhere(&self) -> Result<(ClusterId, i64), String> {
        let is_written = async || match self.shuffled_servers().first() {
            Some(host) => self.write(*host).await,
            None => false,
        };
        self.until("a server takes a write", is_written).await?;
        let ledger = self.ledger.borrow();
        Ok(ledger.writes.last().map(|write| (write.cluster, write.revision)).expect("a write"))
    }

    /// As [`write_anywhere`](Self::write_anywhere), and waits until the backup store has the write.
    pub async fn write_and_save(&self) -> Result<(ClusterId, i64), String> {
        let (cluster, revision) = self.write_anywhere().await?;
        self.until("a write is saved", async || self.stored().has(cluster, revision)).await?;
        Ok((cluster, revision))
    }

    /// The keys that a host's server has applied.
    pub async fn keys(&self, host: usize) -> Option<BTreeSet<String>> {
        let request = RangeRequest { key: "key/".into(), range_end: "key0".into(), serializable: true, ..RangeRequest::default() };
        let read = self.cluster.at(host, async move |client| client.range(request).await);
        let response = timeout(REQUEST_TIMEOUT, read).await.ok()??.ok()?;
        Some(response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.decode().unwrap().key).into_owned()).collect())
    }

    fn observe(&self, host: usize) {
        let now = self.cluster.now();
        let mut ledger = self.ledger.borrow_mut();
        if !self.does_store_work() {
            ledger.store_faulty_at = now;
        }

        let Some(server) = self.cluster.position(host).filter(|_| !self.is_bystander(host)) else { return };
        let born = *ledger.births.entry(server.cluster).or_insert(now);
        // A server at revision 1 may still be waiting for the data of a restore.
        if server.revision > 1 && ledger.classified.insert(server.cluster) && server.revision.unsigned_abs() < BUMP_REVISION {
            let has_store_worked = ledger.store_faulty_at.is_zero() || ledger.store_faulty_at + answers::STORE_READING_AGE < born;
            let stored = self.stored();
            let is_earlier_backup = |(cluster, saved): (&ClusterId, &BTreeMap<i64, Duration>)| {
                saved.iter().any(|(revision, at)| *at < born && stored.has(*cluster, *revision))
            };
            if has_store_worked && ledger.saved.iter().any(is_earlier_backup) {
                ledger.beside_backups.insert(server.cluster);
            }
        }
        if server.revision.unsigned_abs() > BUMP_REVISION && !ledger.bystanders.contains(&server.cluster) {
            ledger.claims.entry(server.cluster).or_insert(born);
        }
        if server.is_mounted && server.is_durable {
            ledger.disks.entry(self.machines.borrow()[host].disk).or_default().add(server.cluster, server.revision);
        }
        if self.is_store_unmounted.get() {
            ledger.misled.insert(server.cluster);
        }
        if server.saved_revision > 0 {
            ledger.saved.entry(server.cluster).or_default().entry(server.saved_revision).or_insert(now);
        }
    }
}
