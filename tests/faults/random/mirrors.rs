//! Checks mirrors under faults: a mirror's content always equals the store at the revision that the mirror reports, and that revision never
//! decreases.
//!
//! One mirror per member follows only that member, so it sees all of that member's faults. One more mirror may fail over between members.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::checkers::history::{Item, Key};
use harness::checkers::log::{self, Log};
use harness::checkers::requests::item_of;
use quorate::Client;
use quorate::client::{Mirror, RemoteOptions};
use tokio_util::task::AbortOnDropHandle;

use crate::random::TIMEOUT;

/// The mirrors alternate between these prefix sets. A mirror of several prefixes has to merge several watches.
const PREFIXES: [&[&str]; 2] = [&[""], &["a", "c", "lease/"]];

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The revision and content of each state that a mirror has shown.
type States = Vec<(i64, BTreeMap<Key, Item>)>;

pub struct Sampled {
    mirror: Mirror,
    prefixes: &'static [&'static str],
    states: Arc<Mutex<States>>,
    _sampler: AbortOnDropHandle<()>,
}

pub async fn start(urls: &[String]) -> Result<Vec<Sampled>, String> {
    let mut mirrors = Vec::new();
    for (urls, prefixes) in urls.chunks(1).chain([urls]).zip(PREFIXES.into_iter().cycle()) {
        let mut options = RemoteOptions::default();
        options.follow_members = false;
        let urls: Vec<_> = urls.iter().map(|url| url.parse().expect("a member's URL is valid")).collect();
        let client = Client::remote(urls, options).map_err(|err| err.to_string())?;
        let mirror = harness::eventually("a mirror is fetched", TIMEOUT, async || client.mirror_with(prefixes, usize::MAX).await).await;
        let states = Arc::<Mutex<States>>::default();
        let sampler = AbortOnDropHandle::new(tokio::spawn(sample(mirror.clone(), prefixes, states.clone())));
        mirrors.push(Sampled { mirror, prefixes, states, _sampler: sampler });
    }
    Ok(mirrors)
}

async fn sample(mirror: Mirror, prefixes: &[&str], states: Arc<Mutex<States>>) {
    let mut last = None;
    loop {
        {
            // Locked before the read, so that a check misses no state of its round.
            let mut states = states.lock().unwrap();
            let read = mirror.read(|view| prefixes.iter().map(|prefix| view.list(prefix)).collect::<Result<Vec<_>, _>>());
            let state =
                read.map(|read| (read.revision, read.value.iter().flatten().map(item_of).collect())).expect("a mirror stays readable");
            if last.as_ref() != Some(&state) {
                states.push(last.insert(state).clone());
            }
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

impl Sampled {
    /// Waits until the mirror reaches the round's last revision, and checks the states sampled up to that revision. Returns their number.
    pub async fn check(&self, log: &Log) -> Result<usize, String> {
        let reached = tokio::time::timeout(TIMEOUT, self.mirror.wait_for(log.end)).await;
        if !matches!(reached, Ok(Ok(()))) {
            return Err(format!("{:?} did not reach revision {}: {reached:?}", self.mirror, log.end));
        }
        let mut states = self.states.lock().unwrap();
        if !states.is_sorted_by_key(|(revision, _)| *revision) || states.first().is_some_and(|(revision, _)| *revision < log.base) {
            return Err(format!("it went backwards after {}: {:?}", log.base, states.iter().map(|state| state.0).collect::<Vec<_>>()));
        }
        let count = states.partition_point(|(revision, _)| *revision <= log.end);
        let (mut items, mut revisions) = (log.start.clone(), log.revisions.iter().peekable());
        for (revision, shown) in states.drain(..count) {
            while let Some((at, changes)) = revisions.next_if(|(at, _)| **at <= revision) {
                log::apply(&mut items, *at, changes);
            }
            if !items.iter().filter(|(key, _)| self.prefixes.iter().any(|prefix| key.starts_with(prefix))).eq(&shown) {
                return Err(format!("at revision {revision} it showed {shown:?} of {:?}, but the store had {items:?}", self.prefixes));
            }
        }
        Ok(count)
    }
}
