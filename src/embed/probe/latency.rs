//! The latency of each server: the samples of the [prober](super::store), for the health page, the metrics, and the log.
//!
//! Each server is asked for a serializable read, which measures the network and the server itself, with or without a quorum.
//!
//! ```text
//! http://10.0.0.1:5706   alive          0.4 ms, and 99 of 100 within 1.1 ms
//! http://10.0.0.2:5706   unavailable    no answer within 1s             since 12:04
//! ```
//!
//! # Invariants
//! - Latency is only informational: a slow server is logged, but [availability](crate::embed::availability) does not depend on latency.
//! - The first response of a server that is new or was down is not sampled, because it uses a new connection and is not representative.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use crate::embed::availability::SLOW;
use crate::telemetry::status::unix_ms;

/// The number of recent samples that are kept for the percentile. No percentile is computed from fewer than [`SAMPLES_MIN`].
const SAMPLES_MAX: usize = 100;
const SAMPLES_MIN: usize = 20;

/// Minimum time between two warnings about the same slow server.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The liveness and latency of a server, as seen by a node. See [`Node::peers`](crate::embed::Node::peers).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    /// The server's client URL.
    pub endpoint: String,
    /// Whether the server answered the last probe.
    pub is_alive: bool,
    /// The error of the last probe; empty if it succeeded.
    pub message: String,
    /// When `is_alive` last changed.
    pub since: SystemTime,
    /// How long the server's last answer took, even if later probes have failed; `None` if it has never answered.
    pub latency: Option<Duration>,
    /// The 99th percentile of recent latencies; `None` until there are twenty samples.
    pub p99: Option<Duration>,
}

impl Peer {
    /// Derives the next state, except `p99`, from the last state and a new answer. Also returns the latency, if it counts as a sample.
    fn next(before: Option<&Peer>, endpoint: String, answer: Result<Duration, String>, now: SystemTime) -> (Peer, Option<Duration>) {
        let was_alive = before.is_some_and(|before| before.is_alive);
        let latency = before.and_then(|before| before.latency);
        let since = before.filter(|before| before.is_alive == answer.is_ok()).map_or(now, |before| before.since);

        match answer {
            Ok(took) => {
                let sample = was_alive.then_some(took);
                (Peer { endpoint, is_alive: true, message: String::new(), since, latency: Some(took), p99: None }, sample)
            }
            Err(message) => (Peer { endpoint, is_alive: false, message, since, latency, p99: None }, None),
        }
    }

    /// Returns the server's state as JSON. Latencies are in milliseconds, and times in milliseconds since 1970.
    pub(in crate::embed) fn to_json(&self) -> serde_json::Value {
        let ms = |took: Duration| took.as_secs_f64() * 1000.0;
        serde_json::json!({
            "endpoint": self.endpoint,
            "status": if self.is_alive { "alive" } else { "unavailable" },
            "message": self.message,
            "changedAt": unix_ms(self.since),
            "latencyMs": self.latency.map(ms),
            "latencyP99Ms": self.p99.map(ms),
        })
    }
}

/// All servers that are measured, by endpoint.
#[derive(Default)]
pub(super) struct ServerTable(BTreeMap<String, (Peer, Samples)>);

impl ServerTable {
    /// Records the responses of one round, forgets servers that are no longer probed, and returns the state of the others. `elapsed` is the
    /// current time on the caller's clock, which serves only to space out the warnings.
    pub fn update(&mut self, elapsed: Duration, answers: Vec<(String, Result<Duration, String>)>) -> Vec<Peer> {
        let mut known = std::mem::take(&mut self.0);
        for (endpoint, answer) in answers {
            let (before, samples) = known.remove(&endpoint).unzip();
            let mut samples = samples.unwrap_or_default();
            let (mut peer, sample) = Peer::next(before.as_ref(), endpoint.clone(), answer, SystemTime::now());
            if let Some(p99) = sample.and_then(|took| samples.note(elapsed, took, SLOW)) {
                tracing::warn!(server = %endpoint, ?p99, "a server, or the network to it, is slow");
            }
            peer.p99 = samples.p99();
            self.0.insert(endpoint, (peer, samples));
        }
        self.0.values().map(|(peer, _)| peer.clone()).collect()
    }
}

/// The recent latencies of one server, and the time when it was last logged as slow.
#[derive(Debug, Default)]
pub(super) struct Samples {
    latencies: VecDeque<Duration>,
    logged: Option<Duration>,
}

impl Samples {
    /// Records a sample. Returns the 99th percentile if it exceeds `limit`, and was not logged recently.
    pub fn note(&mut self, now: Duration, took: Duration, limit: Duration) -> Option<Duration> {
        self.latencies.push_back(took);
        if self.latencies.len() > SAMPLES_MAX {
            self.latencies.pop_front();
        }

        let was_logged = self.logged.is_some_and(|logged| now.saturating_sub(logged) < WARN_INTERVAL);
        let p99 = self.p99().filter(|p99| *p99 > limit && !was_logged)?;
        self.logged = Some(now);
        Some(p99)
    }

    fn p99(&self) -> Option<Duration> {
        if self.latencies.len() < SAMPLES_MIN {
            return None;
        }
        let mut sorted: Vec<Duration> = self.latencies.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get((sorted.len() * 99).div_ceil(100).saturating_sub(1)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_tracks_last_liveness_change() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let ms = Duration::from_millis;
        let url = || "http://a:1".to_owned();
        let (first, sample) = Peer::next(None, url(), Ok(ms(50)), at(1));
        assert_eq!((first.is_alive, first.since, first.latency, sample), (true, at(1), Some(ms(50)), None));
        let (second, sample) = Peer::next(Some(&first), url(), Ok(ms(1)), at(2));
        assert_eq!((second.since, second.latency, sample), (at(1), Some(ms(1)), Some(ms(1))));
        let (gone, sample) = Peer::next(Some(&second), url(), Err("it is down".into()), at(3));
        assert_eq!((gone.is_alive, gone.since, gone.latency, sample), (false, at(3), Some(ms(1)), None));
        let json = gone.to_json();
        assert_eq!((json["status"].as_str(), json["message"].as_str()), (Some("unavailable"), Some("it is down")));
        assert_eq!((json["changedAt"].as_u64(), json["latencyMs"].as_f64(), json["latencyP99Ms"].is_null()), (Some(3000), Some(1.0), true));
        // The first answer after a server recovers uses a new connection, so it is not sampled.
        let (back, sample) = Peer::next(Some(&gone), url(), Ok(ms(9)), at(4));
        assert_eq!((back.is_alive, back.since, sample), (true, at(4), None));
    }

    #[test]
    fn slow_server_warning_is_rate_limited() {
        let slow = Duration::from_millis(11);
        let logged = |took: &dyn Fn(u64) -> Duration| {
            let mut samples = Samples::default();
            (0..200).filter(|at| samples.note(Duration::from_secs(*at), took(*at), SLOW) == Some(slow)).collect::<Vec<_>>()
        };
        assert_eq!(logged(&|_| slow), [19, 79, 139, 199]);
        assert!(logged(&|_| SLOW).is_empty());
        // One slow answer in a hundred is normal.
        assert!(logged(&|at| if at == 150 { slow } else { SLOW }).is_empty());
    }

    #[test]
    fn samples_are_kept_while_their_server_is_probed() {
        let mut table = ServerTable::default();
        let mut p99 = |server: &str, answer| table.update(Duration::ZERO, vec![(server.into(), answer)])[0].p99;
        let measured: Vec<_> = (0..=SAMPLES_MIN).map(|_| p99("a", Ok(SLOW))).collect();
        assert_eq!(measured[SAMPLES_MIN - 1..], [None, Some(SLOW)]);
        assert_eq!(p99("a", Err("it is down".into())), Some(SLOW));
        assert_eq!([p99("b", Ok(SLOW)), p99("a", Ok(SLOW))], [None, None]);
    }
}
