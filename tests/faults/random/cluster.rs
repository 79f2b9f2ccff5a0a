//! Three members as processes, and the faults injected into them.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use harness::checkers::history::Request;
use harness::disk::PowerDisk;
use harness::pb::StatusRequest;
use harness::pb::maintenance_client::MaintenanceClient;
use harness::raw::http_get;
use harness::{Kind, retry};
use quorate::internals::storage::wal;
use rand::prelude::*;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::random::TIMEOUT;
use crate::random::links::{Links, MEMBERS};
use crate::random::load::Record;
use crate::random::wire::Client;

/// Timeout of one request in a retry loop.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval of status requests while waiting for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The number of reads sent to a paused leader shortly before it resumes.
const READS: usize = 8;

/// The members' election timeout, which is etcd's default.
pub const ELECTION_MS: u64 = 1_000;

/// The size of each member's own disk; the image is sparse.
const DISK_BYTES: u64 = 3 << 30;

/// The member that is killed in a soak. The others run throughout, so that leaks become visible.
pub const SOAK_VICTIM: usize = MEMBERS - 1;

pub struct Cluster {
    pub members: harness::Cluster,
    pub links: Links,
    pub record: Arc<Record>,
    /// An unexpected exit or panic of a member, which `check_running` reports.
    deferred_error: Option<String>,
}

/// The faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    KillAll,
    PauseLeader,
    PauseAny,
    Rolling,
    Isolate,
    OneWay,
    Partial,
    Slow,
    IsolateAndKill,
    PowerLoss,
    PowerLossOfAll,
    DiskStall,
    FullDisk,
    Replace,
}

impl Fault {
    fn needs_disk(self) -> bool {
        matches!(self, Fault::PowerLoss | Fault::PowerLossOfAll | Fault::DiskStall | Fault::FullDisk)
    }
}

const FAULTS: [(Fault, u32); 15] = [
    (Fault::Kill, 4),
    (Fault::KillAll, 2),
    (Fault::PauseLeader, 4),
    (Fault::PauseAny, 1),
    (Fault::Rolling, 1),
    (Fault::Isolate, 4),
    (Fault::OneWay, 3),
    (Fault::Partial, 2),
    (Fault::Slow, 2),
    (Fault::IsolateAndKill, 2),
    (Fault::PowerLoss, 3),
    (Fault::PowerLossOfAll, 2),
    (Fault::DiskStall, 3),
    (Fault::FullDisk, 2),
    (Fault::Replace, 2),
];

impl Cluster {
    /// Starts three new members, which retain this many log entries for lagging followers.
    pub async fn start(program: &Kind, record: &Arc<Record>, catchup_entries: u64) -> Cluster {
        let builder = harness::Cluster::builder(program.program()).flag("--experimental-watch-progress-notify-interval=200ms");
        let mut members = builder.flag(format!("--experimental-snapshot-catchup-entries={catchup_entries}")).build();
        if let Err(why) = members.iter_mut().try_for_each(|member| member.mount_disk(DISK_BYTES)) {
            // The test runner would capture `eprintln!`.
            let _ = writeln!(std::io::stderr(), "skipped: disk faults, because no test disks are available: {why}");
            assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "no fault may be skipped with CI=true");
        }
        if !program.is_etcd() {
            for (member, threads) in members.iter_mut().zip([1, 2, 8]) {
                member.add_flag(format!("--threads={}", crate::random::setting("QUORATE_FAULT_THREADS").unwrap_or(threads)));
            }
        }
        members.iter_mut().for_each(|member| member.exit_timeout = TIMEOUT);
        let links = Links::between(&mut members).await;
        let mut cluster = Cluster { members, links, record: record.clone(), deferred_error: None };
        (0..MEMBERS).for_each(|at| cluster.spawn(at));
        cluster
    }

    pub fn urls(&self) -> [String; MEMBERS] {
        std::array::from_fn(|at| self.members[at].url())
    }

    fn disk(&mut self, at: usize) -> &mut PowerDisk {
        self.members[at].disk.as_mut().expect("disk faults need disks")
    }

    fn spawn(&mut self, at: usize) {
        self.record.starts[at].fetch_add(1, SeqCst);
        self.members[at].spawn();
        self.links.set_pid(at, self.members[at].process().id());
        self.record.note(&format!("member {at} starts"));
    }

    fn kill(&mut self, at: usize) {
        self.record.note(&format!("member {at} is killed"));
        self.check_member(at);
        self.members[at].kill();
        self.links.set_pid(at, 0);
    }

    fn signal(&self, at: usize, signal: Signal) {
        self.record.note(&format!("member {at}: signal {signal:?}"));
        self.members[at].process().signal(signal);
    }

    /// The leader, according to any member except `without`.
    pub async fn leader(&self, without: Option<usize>) -> Option<usize> {
        let mut ids = [0; MEMBERS];
        let mut leaders = Vec::new();
        for at in (0..MEMBERS).filter(|at| Some(*at) != without) {
            if let Ok(status) = self.members[at].client().reconnect().status().await {
                ids[at] = status.header.map_or(0, |header| header.member_id);
                leaders.push(status.leader);
            }
        }
        leaders.iter().find_map(|leader| ids.iter().position(|id| id == leader && *id != 0))
    }

    async fn leader_or_any(&self, rng: &mut StdRng) -> usize {
        let any = rng.random_range(0..MEMBERS);
        self.leader(None).await.unwrap_or(any)
    }

    /// Injects one random fault, and heals it.
    pub async fn inject_fault(&mut self, rng: &mut StdRng) -> Result<(), String> {
        let weight = |(fault, weight): &(Fault, u32)| {
            if fault.needs_disk() && self.members.iter().any(|member| member.disk.is_none()) { 0 } else { *weight }
        };
        let (mut fault, _) = *FAULTS.choose_weighted(rng, weight).expect("not empty");
        if self.members[0].kind.is_etcd() && fault == Fault::FullDisk {
            // Kill the member instead, because etcd exits when its disk is full.
            fault = Fault::Kill;
        }
        self.record.healed.store(u64::MAX, SeqCst);
        let any = rng.random_range(0..MEMBERS);
        let leader = if rng.random_ratio(2, 3) { self.leader_or_any(rng).await } else { any };
        let duration_ms = rng.random_range(200..3 * ELECTION_MS);
        self.record.note(&format!("{fault:?}: random member {any}, leader (or fallback) {leader}, for {duration_ms} ms"));
        let pause = || tokio::time::sleep(Duration::from_millis(duration_ms));
        match fault {
            Fault::Kill => {
                self.kill(leader);
                pause().await;
                self.restart_with_crash(leader, rng).await;
            }
            Fault::KillAll => self.kill_all(rng).await,
            Fault::PauseLeader => {
                self.pause_leader().await?;
            }
            Fault::PauseAny => {
                self.signal(any, Signal::STOP);
                pause().await;
                self.signal(any, Signal::CONT);
            }
            Fault::Rolling => self.restart_all().await?,
            Fault::PowerLoss => {
                self.cut_power(&[leader]).await?;
                pause().await;
                self.power_on(leader)?;
                self.restart_with_crash(leader, rng).await;
            }
            Fault::PowerLossOfAll => {
                let mut order = [0, 1, 2];
                order.shuffle(rng);
                self.cut_power(&order).await?;
                order.shuffle(rng);
                for at in order {
                    self.power_on(at)?;
                    tokio::time::sleep(Duration::from_millis(rng.random_range(0..400))).await;
                    self.restart_with_crash(at, rng).await;
                }
            }
            Fault::DiskStall => {
                self.stall_disk(leader, Duration::from_millis(duration_ms)).await?;
            }
            Fault::FullDisk => {
                let ballast = self.disk(leader).mount.path.join("ballast");
                self.disk(leader).fill(&ballast)?;
                self.record.note(&format!("the disk of member {leader} is full"));
                pause().await;
                std::fs::remove_file(&ballast).map_err(|err| err.to_string())?;
            }
            Fault::Replace => self.replace(any).await?,
            Fault::Isolate => {
                self.links.isolate(leader);
                pause().await;
            }
            Fault::OneWay => {
                let outward = rng.random();
                self.record.note(if outward { "outbound links are cut" } else { "inbound links are cut" });
                self.links.change(|from, to, link| link.is_held = if outward { from == leader } else { to == leader });
                pause().await;
            }
            Fault::Partial => {
                let other = (leader + rng.random_range(1..MEMBERS)) % MEMBERS;
                self.record.note(&format!("between {leader} and {other}"));
                self.links.change(|from, to, link| link.is_held = [(leader, other), (other, leader)].contains(&(from, to)));
                pause().await;
            }
            Fault::Slow => {
                let delay = Duration::from_millis(rng.random_range(1..300));
                let all = rng.random_ratio(1, 3);
                self.record.note(&format!("by {delay:?}, all links: {all}"));
                self.links.change(|from, to, link| link.pause = if all || from == leader || to == leader { delay } else { Duration::ZERO });
                pause().await;
            }
            Fault::IsolateAndKill => {
                self.links.isolate(leader);
                let other = (leader + rng.random_range(1..MEMBERS)) % MEMBERS;
                pause().await;
                self.kill(other);
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..1_000))).await;
                if rng.random() {
                    // The disconnected member and the restarted member are the quorum now.
                    let third = MEMBERS - leader - other;
                    self.links.isolate(third);
                }
                self.restart_with_crash(other, rng).await;
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..2 * ELECTION_MS))).await;
            }
        }
        let reset = rng.random();
        self.record.note(&format!("healed, connections reset: {reset}"));
        self.links.heal(reset);
        self.record.healed.store(self.record.now(), SeqCst);
        Ok(())
    }

    /// Performs one routine operation, followed by a quiet period.
    pub async fn routine(&mut self, rng: &mut StdRng) -> Result<(), String> {
        let any = self.members[rng.random_range(0..MEMBERS)].client().reconnect();
        match rng.random_range(0..10) {
            0 => {
                self.kill(SOAK_VICTIM);
                self.spawn(SOAK_VICTIM);
            }
            1..4 => {
                let status = MaintenanceClient::new(any.channel()).status(StatusRequest {}).await.map(tonic::Response::into_inner);
                let to = status.map_err(|status| format!("failed to get the status: {status}"))?.header.unwrap_or_default().member_id;
                // The transfer may fail because an election happened first.
                let moved = self.client(self.leader_or_any(rng).await).move_leader(to).await;
                self.record.note(&format!("leadership transfer: {moved:?}"));
            }
            _ => any.snapshot().await.map_err(|status| format!("failed to download a snapshot: {status}"))?,
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        Ok(())
    }

    /// Kills all members, and restarts them in random order.
    pub async fn kill_all(&mut self, rng: &mut StdRng) {
        let mut order = [0, 1, 2];
        order.shuffle(rng);
        for at in order {
            self.kill(at);
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..20))).await;
        }
        order.shuffle(rng);
        for at in order {
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..400))).await;
            self.restart_with_crash(at, rng).await;
        }
    }

    /// Kills all members three times. Meanwhile each member continuously defragments, and compacts up to a revision that all watchers have
    /// received.
    pub async fn kill_busy(&mut self, compact_at: i64, rng: &mut StdRng) -> Result<(), String> {
        let defragmented = Arc::new(AtomicU32::new(0));
        let mut busy = Vec::new();
        for at in 0..MEMBERS {
            let mut client = self.client(at);
            let compactor = self.members[at].client().reconnect();
            let defragmented = defragmented.clone();
            busy.push(tokio::spawn(async move {
                loop {
                    defragmented.fetch_add(u32::from(attempt(client.defragment()).await.is_some()), SeqCst);
                    attempt(compactor.compact(compact_at)).await;
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }));
        }
        let mut outcome = Ok(());
        for _ in 0..3 {
            // Waits for a successful defragmentation, so that the kill can interrupt the next one.
            let before = defragmented.load(SeqCst);
            outcome = outcome.and(wait_for("a defragmentation", async || defragmented.load(SeqCst) > before).await);
            tokio::time::sleep(Duration::from_millis(rng.random_range(300..1_000))).await;
            self.kill_all(rng).await;
            for at in 0..MEMBERS {
                outcome = outcome.and(self.answers(at).await);
            }
        }
        busy.iter().for_each(tokio::task::JoinHandle::abort);
        outcome
    }

    /// Disconnects a member until the others have purged the log entries that it lacks, and waits until it has received a snapshot.
    pub async fn cut_off_past_the_log(&mut self, at: usize) -> Result<(), String> {
        self.record.note(&format!("member {at} is cut off until it needs a snapshot"));
        self.links.isolate(at);
        if self.members[at].kind.is_etcd() {
            tokio::time::sleep(Duration::from_secs(20)).await;
            self.links.heal(true);
            return Ok(());
        }
        let log = |at: usize| wal::dump(self.members[at].data_dir().join("member/wal")).map(|(log, _)| log.state);
        let end = log(at).map_err(|err| err.to_string())?.next();
        // The state is synced every few seconds, and the log is purged after a sync.
        let others: Vec<usize> = (0..MEMBERS).filter(|other| *other != at).collect();
        // Reading a log may fail while one of its files is being removed; that counts as not purged yet.
        let behind = async || others.iter().all(|other| log(*other).is_ok_and(|log| log.first > end));
        wait_for("log purge", behind).await?;
        self.links.heal(true);
        self.record.note(&format!("the logs begin after entry {end}, and member {at} is back"));
        wait_for("a snapshot", async || self.received_snapshots(at).await.is_some_and(|received| received > 0)).await
    }

    /// The number of snapshots that a member has received since its start.
    async fn received_snapshots(&self, at: usize) -> Option<u64> {
        let url = self.members[at].url();
        let text = attempt(tokio::task::spawn_blocking(move || http_get(&url, "/metrics"))).await?.ok()?;
        text.lines().find_map(|line| line.strip_prefix("quorate_snapshots_received_total "))?.trim().parse().ok()
    }

    /// Stops each member in turn, and restarts it.
    pub async fn restart_all(&mut self) -> Result<(), String> {
        for at in 0..MEMBERS {
            self.record.note(&format!("member {at} is asked to stop"));
            self.check_member(at);
            let status = self.members[at].stop().await;
            if !self.members[at].kind.is_etcd() && status.code() != Some(0) {
                return Err(format!("member {at} exited with {status} on graceful shutdown"));
            }
            self.spawn(at);
            self.answers(at).await?;
        }
        Ok(())
    }

    /// Removes a member, wipes its data, adds it as a learner, and promotes it to a voter.
    pub async fn replace(&mut self, at: usize) -> Result<(), String> {
        let client = self.members[(at + 1) % MEMBERS].client().reconnect();
        let url = self.members[at].peer_url().to_owned();
        let members = async || {
            let members = attempt(client.members()).await?;
            Some(members.into_iter().find(|member| member.peer_urls == [url.as_str()]).map(|member| (member.id, member.is_learner)))
        };
        // An attempt that returns an error may still take effect, so each retry checks the member list first.
        self.record.note(&format!("member {at} is removed"));
        wait_for("removing a member", async || match members().await {
            Some(None) => true,
            Some(Some((id, _))) => attempt(client.remove_member(id)).await.is_some(),
            None => false,
        })
        .await?;
        let status = self.members[at].wait().await;
        self.record.note(&format!("it exited with {status}"));
        if self.members[at].has_panicked() {
            return Err(format!("member {at} has panicked"));
        }
        self.links.set_pid(at, 0);
        std::fs::remove_dir_all(self.members[at].data_dir()).map_err(|err| err.to_string())?;
        wait_for("adding a learner", async || match members().await {
            Some(Some(_)) => true,
            Some(None) => attempt(client.add_member(&url, true)).await.is_some(),
            None => false,
        })
        .await?;
        self.members[at].add_flag("--initial-cluster-state=existing");
        self.spawn(at);
        wait_for("promoting the learner", async || match members().await {
            Some(Some((_, false))) => true,
            Some(Some((id, true))) => attempt(self.client((at + 1) % MEMBERS).promote_member(id)).await.is_some(),
            _ => false,
        })
        .await?;
        self.record.note(&format!("member {at} votes again"));
        self.answers(at).await
    }

    /// Cuts the power of these members at the same time. Data that they had not synced is lost.
    async fn cut_power(&mut self, which: &[usize]) -> Result<(), String> {
        // Suspend the processes first, because an fsync that the power cut interrupts may return success, which no program can prevent.
        which.iter().for_each(|at| self.signal(*at, Signal::STOP));
        tokio::time::sleep(Duration::from_millis(30)).await;
        for at in which {
            self.disk(*at).cut_power()?;
        }
        for at in which {
            self.kill(*at);
            self.disk(*at).power_off()?;
        }
        Ok(())
    }

    fn power_on(&mut self, at: usize) -> Result<(), String> {
        self.record.note(&format!("member {at} has power again"));
        self.disk(at).power_on()
    }

    /// Stalls a member's disk for `at_least`, and then until another member is the leader. Returns how long the leader change took, or
    /// `None` if the members have no disks of their own.
    pub async fn stall_disk(&self, at: usize, at_least: Duration) -> Result<Option<Duration>, String> {
        let Some(disk) = &self.members[at].disk else { return Ok(None) };
        let still = disk.stand_still()?;
        let began = Instant::now();
        self.record.note(&format!("the disk of member {at} is stalled"));
        // With etcd the leader does not change.
        let is_replaced = async || self.members[at].kind.is_etcd() || self.leader(Some(at)).await.is_some_and(|leader| leader != at);
        let led = retry(TIMEOUT, LEADER_POLL_INTERVAL, async || is_replaced().await.then_some(()).ok_or(())).await;
        let took = began.elapsed();
        tokio::time::sleep(at_least.saturating_sub(took)).await;
        drop(still);
        self.record.note("the disk resumes");
        led.map(|()| Some(took)).map_err(|()| format!("member {at} is still the leader although its disk is stalled"))
    }

    /// Waits until any member except `without` names a leader that responds. The other members may not agree yet.
    async fn known_leader(&self, without: Option<usize>) -> Result<usize, &'static str> {
        retry(TIMEOUT, LEADER_POLL_INTERVAL, async || self.leader(without).await.ok_or("there is no leader")).await
    }

    /// Stalls the leader's disk.
    pub async fn stall_leader_disk(&self) -> Result<(), String> {
        let leader = self.known_leader(None).await?;
        if let Some(took) = self.stall_disk(leader, Duration::from_millis(3 * ELECTION_MS)).await? {
            println!("the disk of the leader, member {leader}, stalled; another member became leader after {took:.1?}");
        }
        Ok(())
    }

    /// Starts a member, sometimes after killing it once more during its start.
    async fn restart_with_crash(&mut self, at: usize, rng: &mut StdRng) {
        if rng.random_ratio(1, 4) {
            self.spawn(at);
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..200))).await;
            self.kill(at);
        }
        self.spawn(at);
    }

    /// A leader that was paused must not serve stale reads.
    ///
    /// The leader is suspended until the other members have elected a new leader and acknowledged a write. Read requests are then sent to
    /// the old leader, and wait in its sockets until it resumes. Its responses must include that write. Returns the number of reads that it
    /// served.
    pub async fn pause_leader(&mut self) -> Result<usize, String> {
        let leader = self.known_leader(None).await?;
        let mut warm = self.client(leader);
        let (number, record) = (self.record.client(), self.record.clone());
        record.send(number, leader, &mut warm, Request::get("a"), ATTEMPT_TIMEOUT).await;
        self.signal(leader, Signal::STOP);
        let began = Instant::now();
        let Ok(other) = self.known_leader(Some(leader)).await else {
            self.signal(leader, Signal::CONT);
            return Err(format!("no new leader while member {leader} is paused"));
        };
        let mut client = self.client(other);
        let mut is_written = false;
        while !is_written && began.elapsed() < TIMEOUT {
            (is_written, _) = record.send(number, other, &mut client, Request::put("a", record.value()), ATTEMPT_TIMEOUT).await;
        }
        let reads: Vec<_> = (0..READS)
            .map(|at| {
                // Half of the reads use an existing connection, and half use new connections.
                let mut client = if at % 2 == 0 { warm.clone() } else { self.client(leader) };
                let record = record.clone();
                tokio::spawn(async move {
                    let number = record.client();
                    record.send(number, leader, &mut client, Request::get("a"), Duration::from_secs(9)).await.0
                })
            })
            .collect();
        tokio::time::sleep(Duration::from_millis(20)).await;
        self.signal(leader, Signal::CONT);
        let mut answered = 0;
        for read in reads {
            answered += usize::from(read.await.expect("it does not panic"));
        }
        record.note(&format!("of {READS} reads sent to the paused leader {answered} were answered"));
        if is_written { Ok(answered) } else { Err(format!("no write while member {leader} is paused")) }
    }

    /// Waits until a member accepts a write and serves a linearizable read.
    pub async fn answers(&self, at: usize) -> Result<(), String> {
        let (began, mut client) = (Instant::now(), self.client(at));
        let number = self.record.client();
        for request in [Request::put("a", self.record.value()), Request::get("a")] {
            // Each attempt is a new request, because the outcome of the previous one is unknown.
            let again = |request: &Request| match request.mark() {
                Some(_) => Request::put("a", self.record.value()),
                None => request.clone(),
            };
            while !self.record.send(number, at, &mut client, again(&request), ATTEMPT_TIMEOUT).await.0 {
                if began.elapsed() > TIMEOUT {
                    return Err(format!("member {at} did not respond to {request:?} within {TIMEOUT:?} after all faults were healed"));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    fn check_member(&mut self, at: usize) {
        let member = &mut self.members[at];
        if let Some(status) = member.exited() {
            self.deferred_error = Some(format!("member {at} exited unexpectedly: {status}"));
        }
        if member.has_panicked() {
            self.deferred_error = Some(format!("member {at} has panicked"));
        }
    }

    /// # Errors
    /// When a member has exited by itself, or has panicked.
    pub fn check_running(&mut self) -> Result<(), String> {
        (0..MEMBERS).for_each(|at| self.check_member(at));
        self.deferred_error.take().map_or(Ok(()), Err)
    }

    pub fn client(&self, at: usize) -> Client {
        Client::new(&self.members[at].url())
    }
}

/// The result of a request that succeeds within [`ATTEMPT_TIMEOUT`].
async fn attempt<T, E>(request: impl Future<Output = Result<T, E>>) -> Option<T> {
    tokio::time::timeout(ATTEMPT_TIMEOUT, request).await.ok()?.ok()
}

async fn wait_for(condition: &str, mut is_done: impl AsyncFnMut() -> bool) -> Result<(), String> {
    let waited = retry(TIMEOUT, Duration::from_millis(50), async || is_done().await.then_some(()).ok_or(())).await;
    waited.map_err(|()| format!("timed out after {TIMEOUT:?}: {condition}"))
}
