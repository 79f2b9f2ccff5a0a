//! A sound cluster with continuous backups, whose store vanishes, returns, loses objects, and differs between the servers.
//!
//! A checker compares the revision that health reports as saved with the one that the operator's store and key restore. After each fault,
//! the cluster must become healthy by itself, and save a new write. `cargo sim store_seeds` runs it, in both modes.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use quorate::backup::{self, BackupConfig, Listing};
use quorate::internals::sim::Fault;
use tokio::task::LocalSet;
use tokio::time::sleep;

use super::site::{CORE, Mode, Needs, SHIPPING_INTERVAL, Site};
use crate::scenario::Report;
use crate::{Suite, check_seeds, simulate};

const HEARTBEAT: Duration = SHIPPING_INTERVAL.saturating_mul(20);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(30 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a cluster may take to report a fault that a restart has brought, or to heal after a fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

const STORES: Suite = Suite {
    test: "store_seeds",
    run,
    failed_before: &[
        (898_938_475, "a remount interrupted a member's base, and the warning stayed"),
        (898_938_494, "a remount interrupted a node's base, and the warning stayed"),
    ],
    required_events: &["Vanishes", "Emptied", "LosesBases", "LosesTail", "odd leaders", "gaps found by maintenance", "stores restored"],
    built_in_bugs: &[],
};

#[derive(Clone, Copy, Debug)]
enum Mishap {
    /// The share is unmounted, and the store lies below its mount point.
    Vanishes,
    /// The share is unmounted, and the store is its mount point.
    LooksEmpty,
    Emptied,
    LosesBases,
    LosesTail,
    LosesOneSegment,
    OtherDirectory,
    OtherKey,
    NoSettings,
}

fn run(seed: u64, fault: Option<Fault>, record_events: bool) -> Report {
    simulate(seed, fault, async |cluster| {
        if record_events {
            cluster.record_events();
        }

        let mut site = Site::new(cluster.clone(), if seed.is_multiple_of(2) { Mode::Nodes } else { Mode::Auto }, seed, Needs::default());
        let mut store = BackupConfig::new(cluster.store_dir());
        store.continuous = Some(SHIPPING_INTERVAL);
        store.key_file = site.one_in(2).then(|| key_file(&site, "key"));

        let settings = Rc::get_mut(&mut site).unwrap();
        settings.backup = Some(store.clone());
        settings.restores_itself = false;
        settings.size.set(CORE);

        let run = Run { site: &site, store, has_hidden_gap: Cell::new(false) };
        let play = async {
            site.open();
            tokio::select! {
                biased;
                violation = run.saved_means_restorable() => Err(violation),
                outcome = run.play() => outcome,
            }
        };
        site.check(LocalSet::new().run_until(play).await);
        super::report(&site)
    })
}

fn key_file(site: &Site, name: &str) -> PathBuf {
    let path = site.cluster.dir().join(name);
    if !path.exists() {
        backup::create_key_file(&path).unwrap();
    }
    path
}

/// The files below a directory whose names contain `part`, in order.
fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = paths.flat_map(|path| if path.is_dir() { files(&path, part) } else { vec![path] }).collect();
    found.retain(|path| path.file_name().unwrap().to_str().unwrap().contains(part));
    found.sort();
    found
}

struct Run<'a> {
    site: &'a Site,
    store: BackupConfig,
    /// Whether a single segment is lost, which only a listing shows.
    has_hidden_gap: Cell<bool>,
}

impl Run<'_> {
    /// The host that reports the highest revision as saved, and that revision.
    fn reported(&self) -> (usize, i64) {
        let reports = self.site.hosts().filter_map(|host| Some((host, self.site.cluster.position(host)?.saved_revision)));
        reports.max_by_key(|(_, revision)| *revision).unwrap_or_default()
    }

    fn restorable(&self) -> Result<i64, String> {
        Listing::read(&self.store).map_err(|error| error.to_string())?.restorable
    }

    /// Returns once a revision that cannot be restored has been reported as saved for more than two heartbeats.
    async fn saved_means_restorable(&self) -> String {
        let mut true_at = self.site.cluster.now();
        loop {
            sleep(POLL_INTERVAL).await;
            let (host, reported) = self.reported();
            if self.has_hidden_gap.get() || reported <= self.restorable().unwrap_or(0) {
                true_at = self.site.cluster.now();
            } else if self.site.cluster.now() - true_at > 2 * HEARTBEAT {
                return format!("saved means restorable: host {host} reports {reported} since {true_at:?}, but {:?}", self.restorable());
            }
        }
    }

    async fn play(&self) -> Result<(), String> {
        use Mishap::*;

        let mut revision = self.until_whole().await?;
        for _ in 0..self.site.pick(&[1, 2, 3]) {
            let all = [Vanishes, LooksEmpty, Emptied, LosesBases, LosesTail, LosesOneSegment, OtherDirectory, OtherKey, NoSettings];
            self.site.is_idle.set(self.site.one_in(3));
            self.site.pause(0..5000).await;
            self.inject(self.site.pick(&all)).await?;
            revision = self.until_whole().await?;
        }

        let restored = backup::rehearse(&self.store, self.site.cluster.dir()).map_err(|error| error.to_string())?;
        self.site.count("stores restored");
        if restored.revision >= revision { Ok(()) } else { Err(format!("revision {revision} was saved, but the result is {restored:?}")) }
    }

    async fn inject(&self, mishap: Mishap) -> Result<(), String> {
        let site = self.site;
        let dir = &self.store.dir;
        let remove = |paths: &[PathBuf]| paths.iter().for_each(|path| fs::remove_file(path).unwrap());
        let mut odd = self.store.clone();

        site.count(&format!("{mishap:?}"));
        match mishap {
            Mishap::Vanishes => {
                site.unmount_store();
                fs::remove_dir(dir).unwrap();
                self.until("the store is missed", HEARTBEAT + POLL_INTERVAL, async || self.problems().await.contains("vanished")).await?;
                site.pause(0..20_000).await;
                if dir.exists() {
                    return Err("the store was created again".into());
                }
            }
            Mishap::LooksEmpty => site.unmount_store(),
            Mishap::Emptied => remove(&files(dir, "")),
            Mishap::LosesBases => remove(&files(dir, ".base")),
            Mishap::LosesTail => remove(files(dir, ".log").rchunks(site.pick(&[1, 3, 100])).next().unwrap_or_default()),
            Mishap::LosesOneSegment => return self.lose_one_segment().await,
            Mishap::OtherDirectory => {
                odd.dir = site.cluster.dir().join("local disk");
                return self.run_odd_server(Some(odd)).await;
            }
            Mishap::OtherKey => {
                odd.key_file = Some(key_file(site, "other key"));
                return self.run_odd_server(Some(odd)).await;
            }
            Mishap::NoSettings => return self.run_odd_server(None).await,
        }

        if site.one_in(4) {
            self.restart(self.reported().0).await;
        }
        site.pause(site.pick(&[0..2000, 0..15_000])).await;
        site.heal_store();
        Ok(())
    }

    async fn lose_one_segment(&self) -> Result<(), String> {
        self.until_whole().await?;
        let segment = files(&self.store.dir, ".log").pop().ok_or("there is no segment")?;
        for _ in 0..3 {
            self.until_whole().await?;
        }
        self.has_hidden_gap.set(true);
        fs::remove_file(segment).unwrap();

        // Half an hour is slow to simulate, and a new leader lists the store too.
        if self.site.one_in(8) {
            self.site.is_idle.set(true);
            sleep(MAINTENANCE_INTERVAL).await;
            self.site.count("gaps found by maintenance");
        } else {
            self.restart(self.reported().0).await;
        }
        self.has_hidden_gap.set(false);
        Ok(())
    }

    /// Restarts a follower with other settings, lets it lead if the elections choose it, and corrects it.
    async fn run_odd_server(&self, settings: Option<BackupConfig>) -> Result<(), String> {
        let site = self.site;
        let odd = (self.reported().0 + 1) % CORE;
        let has_other_key = settings.as_ref().is_some_and(|settings| settings.key_file != self.store.key_file);
        site.odd.replace(Some((odd, settings)));
        self.restart(odd).await;

        let is_reported = async || self.problems().await.contains("do not back up alike");
        self.until("the odd follower is reported", SETTLE_TIMEOUT, is_reported).await?;
        for _ in 0..4 {
            match self.leader().await {
                Some(leader) if leader == odd => {
                    site.count("odd leaders");
                    sleep(3 * HEARTBEAT).await;
                    self.until("the odd leader is reported", HEARTBEAT, is_reported).await?;
                    break;
                }
                Some(leader) => self.restart(leader).await,
                None => {}
            }
            site.pause(3000..5000).await;
        }

        site.odd.take();
        site.stop(odd);
        // A cluster without a key reports encrypted backups, until the operator moves them away.
        if has_other_key && self.store.key_file.is_none() {
            files(&self.store.dir, ".age").iter().for_each(|path| fs::remove_file(path).unwrap());
        }
        site.start(odd);
        Ok(())
    }

    async fn restart(&self, host: usize) {
        self.site.stop(host);
        self.site.pause(2000..4000).await;
        self.site.start(host);
    }

    async fn leader(&self) -> Option<usize> {
        self.site.cluster.status(0).await?["servers"].as_array()?.iter().position(|server| server["role"] == "leader")
    }

    /// The problems with backups that any host reports.
    async fn problems(&self) -> String {
        let mut found = String::new();
        for host in self.site.hosts() {
            let status = self.site.cluster.status(host).await.unwrap_or_default();
            let problems = status["problems"].as_array().into_iter().flatten();
            found.extend(problems.filter(|problem| problem["id"].to_string().contains("backup")).map(ToString::to_string));
        }
        found
    }

    async fn until(&self, event: &str, limit: Duration, has_happened: impl AsyncFn() -> bool) -> Result<(), String> {
        let deadline = self.site.cluster.now() + limit;
        while !has_happened().await {
            if self.site.cluster.now() > deadline {
                return Err(format!(
                    "not within {limit:?}: {event}; {:?}, {:?}, {}",
                    self.reported(),
                    self.restorable(),
                    self.problems().await
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until a new write at each host is saved and restorable, and no problem is left. Returns the last one's revision.
    async fn until_whole(&self) -> Result<i64, String> {
        for host in self.site.hosts() {
            self.until("a write succeeds", SETTLE_TIMEOUT, async || self.site.write(host).await).await?;
        }
        let revision = self.site.ledger.borrow().writes.last().unwrap().revision;
        let is_whole = async || self.reported().1.min(self.restorable().unwrap_or(0)) >= revision && self.problems().await.is_empty();
        self.until("the chain is whole", SETTLE_TIMEOUT, is_whole).await.map(|()| revision)
    }
}

#[test]
fn store_seeds_violate_no_invariant() {
    check_seeds(&STORES);
}
