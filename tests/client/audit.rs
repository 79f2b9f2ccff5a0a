//! Checks that every state that a mirror exposes equals the store's state at the revision that the mirror reports.
//!
//! A writer changes keys under the mirrored prefixes `a/` and `c/`, usually both in one transaction, and under the unmirrored prefix `b/`.
//! A thread samples all mirrors continuously. The expected states come from reading the store at each revision, so they must be
//! [recorded](Audit::record) before the history is compacted or lost.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::{eventually, setting};
use quorate::Client;
use quorate::client::Mirror;
use quorate::proto::KeyValue;
use quorate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio_util::task::AbortOnDropHandle;

use crate::{TIMEOUT, within};

pub const PREFIXES: [&str; 2] = ["a/", "c/"];

/// Returns the number of faults to inject, and the random number generator for them.
pub fn series() -> (u64, StdRng) {
    (setting("QUORATE_MIRROR_ROUNDS").unwrap_or(6), StdRng::seed_from_u64(setting("QUORATE_MIRROR_SEED").unwrap_or(1)))
}

fn digest<'a>(kvs: impl Iterator<Item = &'a KeyValue>) -> u64 {
    let mut hasher = DefaultHasher::new();
    kvs.for_each(|kv| kv.hash(&mut hasher));
    hasher.finish()
}

/// A mirror, and the revision and digest of each state that it has shown.
struct Observed {
    mirror: Mirror,
    states: Vec<(i64, u64)>,
}

pub struct Audit {
    client: Client,
    observed: Arc<Mutex<Vec<Observed>>>,
    /// The digest of the store's state at each revision. Each restore starts a new history.
    histories: Vec<BTreeMap<i64, u64>>,
    /// The writer waits while this is locked.
    pub writing: Arc<tokio::sync::Mutex<()>>,
    is_over: Arc<AtomicBool>,
    _writer: AbortOnDropHandle<()>,
}

async fn write(client: Client, writing: Arc<tokio::sync::Mutex<()>>) {
    let mut rng = StdRng::seed_from_u64(0);
    loop {
        let (key, value) = (rng.random_range(0..8), rng.random::<u64>().to_string());
        let put = |prefix: &str| PutRequest::new(format!("{prefix}{key}"), &value);
        let txn = match rng.random_range(0..10) {
            0 => TxnRequest::new().then(DeleteRangeRequest::range(format!("a/{key}"), format!("c/{key}"))),
            1..3 => TxnRequest::new().then(put("b/")),
            3 => TxnRequest::new().then(put("c/")),
            _ => TxnRequest::new().then(put("a/")).then(put("c/")),
        };
        let turn = writing.lock().await;
        let _ = client.txn(txn).await;
        drop(turn);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn sample(observed: &Mutex<Vec<Observed>>) {
    for Observed { mirror, states } in observed.lock().unwrap().iter_mut() {
        let Ok(read) = mirror.read(|view| Ok([view.list(PREFIXES[0])?, view.list(PREFIXES[1])?])) else { continue };
        let state = (read.revision, digest(read.value.iter().flatten()));
        if states.last() != Some(&state) {
            states.push(state);
        }
    }
}

impl Audit {
    pub fn start(client: Client) -> Audit {
        let (observed, writing, is_over): (Arc<Mutex<_>>, Arc<tokio::sync::Mutex<()>>, Arc<AtomicBool>) = Default::default();
        let (sampled, has_ended) = (observed.clone(), is_over.clone());
        std::thread::spawn(move || {
            while !has_ended.load(Ordering::Relaxed) {
                sample(&sampled);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let writer = AbortOnDropHandle::new(tokio::spawn(write(client.clone(), writing.clone())));
        Audit { client, observed, histories: vec![BTreeMap::new()], writing, is_over, _writer: writer }
    }

    pub fn observe(&self, mirror: &Mirror) {
        self.observed.lock().unwrap().push(Observed { mirror: mirror.clone(), states: Vec::new() });
    }

    /// Reads the revisions that are not recorded yet, and returns the newest revision.
    pub async fn record(&mut self) -> i64 {
        let read = async |revision| {
            let request = RangeRequest::range("a/", "d").with_revision(revision);
            eventually("the store can be read", TIMEOUT, async || self.client.range(request.clone()).await).await
        };
        let newest = read(0).await.header.unwrap().revision;
        let history = self.histories.last_mut().unwrap();
        for revision in history.last_key_value().map_or(1, |(revision, _)| revision + 1)..=newest {
            history.insert(revision, digest(read(revision).await.key_values().unwrap().iter().filter(|kv| !kv.key.starts_with(b"b/"))));
        }
        newest
    }

    /// Notes that the store was restored to a recorded revision.
    pub fn restored(&mut self, revision: i64) {
        let mut history = self.histories.last().unwrap().clone();
        history.split_off(&(revision + 1));
        self.histories.push(history);
    }

    /// Waits for a new write, then pauses the writer and waits until each of `mirrors` has caught up with the store.
    pub async fn converge(&mut self, mirrors: &[&Mirror]) {
        let before = self.record().await;
        eventually("a write", TIMEOUT, async || (self.record().await > before).then_some(()).ok_or("there was none")).await;
        let _paused = self.writing.clone().lock_owned().await;
        for mirror in mirrors {
            let equals_store = async || {
                let newest = self.record().await;
                within(mirror.wait_for(newest)).await.map_err(|error| error.to_string())?;
                let read = mirror.read(|view| Ok([view.list(PREFIXES[0])?, view.list(PREFIXES[1])?])).map_err(|error| error.to_string())?;
                let is_equal = self.histories.last().unwrap().get(&read.revision) == Some(&digest(read.value.iter().flatten()));
                if is_equal { Ok(()) } else { Err(format!("the mirror is at {}, and the store at {newest}", read.revision)) }
            };
            eventually("the mirror equals the store", TIMEOUT, equals_store).await;
        }
    }

    /// Checks all sampled states. A mirror's revision may decrease only when the mirror switches to a later history, after a restore.
    pub async fn finish(mut self) {
        let _paused = self.writing.clone().lock_owned().await;
        let observed = std::mem::take(&mut *self.observed.lock().unwrap());
        self.record().await;
        for (number, Observed { states, .. }) in observed.iter().enumerate() {
            let mut last = (0, 0);
            for &(revision, digest) in states {
                let is_possible = |history: &usize| (*history, revision) > last && self.histories[*history].get(&revision) == Some(&digest);
                let history = (last.0..self.histories.len()).find(is_possible);
                last = (history.unwrap_or_else(|| panic!("mirror {number} differs at revision {revision}, after {last:?}")), revision);
            }
        }
        let states: usize = observed.iter().map(|observed| observed.states.len()).sum();
        assert!(states > observed.len());
        println!("{states} states of {} mirrors equal the store; {} restores", observed.len(), self.histories.len() - 1);
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}
