//! The model host: a program that embeds a node, uses only the public API, and keeps all its handles open for as long as it runs.
//!
//! Twice a second it writes a heartbeat, compares each handle with the store, and reports whether all are current. Its registration and its
//! long-held lock change only when the checker begins a new *step*, so that no later write hides the effects of a restore.
//!
//! # Invariants
//! - A fenced write of a former holder fails, and a released lock is free within one TTL.
//! - A write whose error says that nothing was done is never applied, and a transaction is applied at most once.
//! - `Stopped` comes exactly when the node has ended for good.
//! - A mirror that was readable stays so, and a new one is confirmed.
//! - Only a restore ends an epoch or a watch that keeps up. Only a restore, an expiry or a lost quorum ends a session or a tenure.

mod leases;
mod readers;
mod survivors;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use harness::lock;
use quorate::client::{Candidacy, Lock, Registration, Session};
use quorate::embed::{EmbedConfig, Node};
use quorate::{Client, Error};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use super::journal::{Entry, Report};

pub const ARGS: [&str; 4] = ["supervised::continuity::host::program", "--exact", "--ignored", "--nocapture"];
pub const DIR_VARIABLE: &str = "MODEL_HOST_DIR";
pub const TTL_VARIABLE: &str = "MODEL_HOST_TTL";
pub const VOLUMES_VARIABLE: &str = "MODEL_HOST_VOLUMES";
pub const JOURNAL_FILE: &str = "journal";
pub const STEP_FILE: &str = "step";
pub const COMPACT_ORDER: &str = "compact";
pub const DELETE_ORDER: &str = "delete";

pub const SHARED_LOCK: &str = "locks/shared";
pub const ELECTION: &str = "scheduler";
pub const MIRRORED: &str = "data/";

/// The TTL of the second session, in seconds. It outlasts the outage of a restore.
pub const LONG_TTL: i64 = 45;

const PAUSE: Duration = Duration::from_millis(500);

/// How long the handles of an ended node may take to say so, and the node to follow a handle that has said so.
const END_TIMEOUT: Duration = Duration::from_secs(5);

struct Host {
    node: Node,
    number: usize,
    /// Distinguishes this process from earlier ones on the node.
    id: String,
    ttl: i64,
    dir: PathBuf,
    journal: File,
    registration: Registration,
    /// One for each of the host's volumes, each with a session of its own.
    candidacies: Vec<Candidacy>,
    admin: Client,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The current sessions by their TTLs, each with the time after its creation.
    sessions: BTreeMap<i64, (Session, SystemTime)>,
    /// The session that lasts for the client's whole epoch, and the time before its creation.
    epoch: Option<(Session, SystemTime)>,
    /// The private lock that the short session is acquiring or releasing. All earlier ones are released.
    private_lock: u64,
    /// The time for which the inspections have seen each key without an owner, while the store was writable.
    orphans: BTreeMap<Bytes, Duration>,
    /// The long session's lock, and its step.
    step_lock: Option<(Lock, u64)>,
    /// The last heartbeat that each watch has delivered.
    heartbeats: BTreeMap<&'static str, u64>,
    refused_heartbeats: BTreeSet<u64>,
    delivered_heartbeats: BTreeSet<u64>,
    /// The mirrored keys and their revisions, as each stream of changes has reported them.
    caches: BTreeMap<&'static str, BTreeMap<Bytes, i64>>,
}

#[tokio::test]
#[ignore = "is run by the other tests"]
async fn program() {
    let Some(dir) = std::env::var_os(DIR_VARIABLE).map(PathBuf::from) else { return };
    let targets = Targets::new().with_default(Level::INFO).with_target("openraft", Level::ERROR);
    tracing_subscriber::fmt().finish().with(targets).init();
    let mut terminate = signal(SignalKind::terminate()).unwrap();

    let config = EmbedConfig::from_env().unwrap();
    let number = config.hostname[1..].parse().unwrap();
    let id = format!("{}-{}", config.hostname, std::process::id());
    let ttl = harness::setting(TTL_VARIABLE).unwrap() as i64;
    let node = Node::supervise(config.clone()).await.unwrap();
    let registration = node.client().register(format!("nodes/{id}"), "", LONG_TTL);
    let [owner, admin] = ["host", "root"].map(|user| survivors::client_of(&node, &config, user));
    let mut candidacies = Vec::new();
    for volume in 0..harness::setting(VOLUMES_VARIABLE).unwrap_or(0) {
        candidacies.push(owner.candidacy(format!("owners/{id}/{volume}"), "", ttl));
        // The pause spreads the renewals over time.
        sleep(Duration::from_millis(10)).await;
    }
    let journal = File::options().append(true).open(dir.join(JOURNAL_FILE)).unwrap();
    let host = Host { node, number, id, ttl, dir, journal, registration, candidacies, admin, state: Mutex::default() };

    let work = async {
        tokio::join!(
            host.inspect(),
            host.count(),
            Box::pin(host.keep_leases()),
            Box::pin(host.keep_readers()),
            Box::pin(host.keep_survivors())
        )
    };
    tokio::select! {
        _ = work => {}
        _ = terminate.recv() => host.close_sessions().await,
        _ = host.node.stopped() => return host.check_end().await,
    }
    host.node.shutdown().await.unwrap();
}

impl Host {
    fn client(&self) -> &Client {
        self.node.client()
    }

    fn step(&self) -> u64 {
        std::fs::metadata(self.dir.join(STEP_FILE)).unwrap().len()
    }

    fn report_at(&self, at: SystemTime, report: Report) {
        Entry { node: self.number, at, report }.append_to(&self.journal);
    }

    fn report(&self, report: Report) {
        self.report_at(SystemTime::now(), report);
    }

    fn violation(&self, text: impl Display) {
        self.report(Report::Violation(text.to_string()));
    }

    /// Checks the error of a call, and pauses after it. If the node has ended, `program` cancels this.
    async fn checked<T>(&self, call: &str, outcome: quorate::Result<T>) -> Option<T> {
        let err = match outcome {
            Ok(value) => return Some(value),
            Err(err) => err,
        };
        tracing::info!(call, error = %err, "a call of the host has failed");
        if matches!(err, Error::Stopped | Error::Removed) {
            sleep(END_TIMEOUT).await;
            self.violation(format!("{call} has failed with {err:?}, but the node goes on"));
        }
        sleep(PAUSE / 2).await;
        None
    }

    async fn check_end(&self) {
        let client = self.client();
        let calls = async {
            [
                ("put", client.key("ended").put("").await.err()),
                ("get", client.key("ended").get().await.err()),
                ("update", client.key("ended").update(|_| None).await.err()),
                ("session", client.session(self.ttl).await.err()),
                ("watch", client.prefix(MIRRORED).watch().unwrap().next().await.err()),
                ("list_then_watch", client.prefix(MIRRORED).list_then_watch().next().await.err()),
                ("candidacy", client.candidacy("ended", "", self.ttl).elected().await.err()),
            ]
        };
        for (call, err) in timeout(END_TIMEOUT, calls).await.unwrap() {
            if !matches!(err, Some(Error::Stopped)) {
                self.violation(format!("the node has ended, but the error of {call} is {err:?}"));
            }
        }
        self.report(Report::Ended);
    }

    /// Increments a counter that no other host writes.
    async fn count(&self) {
        let parse = |value: Option<&[u8]>| value.map_or(0, number_in);
        let mut acknowledged = 0;
        let mut unknown = 0;
        let mut since = SystemTime::now();
        loop {
            let began = SystemTime::now();
            let outcome = self.client().key(format!("counters/{}", self.id)).update(|old| Some((parse(old) + 1).to_string().into())).await;
            unknown += u64::from(outcome.as_ref().is_err_and(|err| !err.kind().nothing_was_done()));
            let Some(committed) = self.checked("update", outcome).await else { continue };

            let value = parse(committed.value.as_deref());
            if value > acknowledged + unknown + 1 {
                self.violation(format!("the counter went from {acknowledged} to {value}, with {unknown} unknown outcomes"));
            } else if value <= acknowledged {
                self.report(Report::RolledBack { subject: "the counter".into(), since });
            }
            acknowledged = value;
            unknown = 0;
            since = began;
            sleep(PAUSE).await;
        }
    }

    fn heartbeat_key(&self) -> String {
        format!("{MIRRORED}n{}", self.number)
    }

    /// Reports again and again whether all handles are current.
    async fn inspect(&self) {
        // The values rise across the node's processes.
        for heartbeat in SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64.. {
            let began = SystemTime::now();
            let step = self.step();
            self.registration.set_value(step.to_string());

            let put = self.client().key(self.heartbeat_key()).put(heartbeat.to_string()).await;
            if put.as_ref().is_err_and(|err| err.kind().nothing_was_done()) {
                lock(&self.state).refused_heartbeats.insert(heartbeat);
            }
            let failure = put.as_ref().err().map(|err| format!("failed to write: {err}"));
            let inspection = async {
                self.checked("put", put).await.ok_or(failure.unwrap_or_default())?;
                self.inspect_readers(heartbeat).await?;
                self.inspect_leases(step).await
            };
            let report = inspection.await.map_or_else(Report::Stale, |oldest_session| {
                let endpoint = self.client().endpoint().map(|url| url.to_string()).unwrap_or_default();
                Report::Current { step, oldest_session, endpoint }
            });
            self.report_at(began, report);
        }
    }
}

fn number_in(value: &[u8]) -> u64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}
