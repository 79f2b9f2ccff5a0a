//! Per-peer metrics, under etcd's names and labeled with the peer's member id.
//!
//! ```text
//! follow([b, c])                       creates series for the members b and c, starting at 0
//! get(b)?.sent_bytes.add(300)          etcd_network_peer_sent_bytes_total{To="b"} 300
//! follow([b])                          c was removed, so its series are removed too
//! ```
//!
//! # Invariants
//! - Only members have series. Traffic from other callers does not create a series.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use prometheus_client::encoding::{EncodeGaugeValue, MetricEncoder};
use prometheus_client::metrics::MetricType;

use super::instruments::{Counter, Latency};
use super::text::{Page, encode_counter, encode_histogram};
use crate::util::sync::lock;

/// Bucket bounds, in seconds, of etcd's round-trip histogram.
const ROUND_TRIP_BUCKETS: [f64; 16] =
    [0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048, 0.4096, 0.8192, 1.6384, 3.2768];

/// Bucket bounds, in seconds, for sending or receiving a snapshot.
const SNAPSHOT_BUCKETS: [f64; 10] = [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2];

/// Snapshots sent to a member, or received from it.
#[derive(Debug)]
pub struct Transfers {
    in_flight: AtomicU64,
    successes: Counter,
    failures: Counter,
    took: Latency,
}

impl Default for Transfers {
    fn default() -> Self {
        let took = Latency::new(&SNAPSHOT_BUCKETS);
        Transfers { in_flight: AtomicU64::new(0), successes: Counter::default(), failures: Counter::default(), took }
    }
}

/// A guard for a snapshot transfer in flight. The transfer counts as failed unless [`done`](Self::done) is called.
#[derive(Debug)]
pub struct Transfer {
    peer: Arc<PeerMetrics>,
    /// Selects the direction: the peer's sent snapshots, or its received ones.
    of: fn(&PeerMetrics) -> &Transfers,
    began: Instant,
    done: bool,
}

impl Transfer {
    /// Marks the transfer as successful.
    pub fn done(mut self) {
        self.done = true;
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let transfers = (self.of)(&self.peer);
        transfers.in_flight.fetch_sub(1, Ordering::Relaxed);
        if self.done {
            transfers.successes.inc();
            transfers.took.observe(self.began.elapsed());
        } else {
            transfers.failures.inc();
        }
    }
}

/// The metrics of one other member.
#[derive(Debug)]
pub struct PeerMetrics {
    /// Bytes of the requests and responses sent to the member. `received_bytes` counts the other direction.
    pub sent_bytes: Counter,
    #[allow(missing_docs)]
    pub received_bytes: Counter,
    /// Messages that could not be sent, or got no valid response.
    pub sent_failures: Counter,
    round_trip: Latency,
    /// Whether the member has answered the last ping. `disconnected` counts the changes from true to false.
    is_active: AtomicBool,
    disconnected: Counter,
    sent_snapshots: Transfers,
    received_snapshots: Transfers,
    /// Counts signs of progress with a snapshot: each chunk that the member acknowledges, and each of its reports that it is still
    /// installing the snapshot. This is not exported as a metric.
    snapshot_steps: Counter,
}

impl Default for PeerMetrics {
    fn default() -> Self {
        PeerMetrics {
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            sent_failures: Counter::default(),
            round_trip: Latency::new(&ROUND_TRIP_BUCKETS),
            is_active: AtomicBool::new(false),
            disconnected: Counter::default(),
            sent_snapshots: Transfers::default(),
            received_snapshots: Transfers::default(),
            snapshot_steps: Counter::default(),
        }
    }
}

impl PeerMetrics {
    /// Records the round-trip time of a ping that the member has answered, and marks the member as active.
    pub fn answered(&self, took: Duration) {
        self.round_trip.observe(took);
        self.is_active.store(true, Ordering::Relaxed);
    }

    /// Marks the member as inactive, after a ping that has failed.
    pub fn lost(&self) {
        if self.is_active.swap(false, Ordering::Relaxed) {
            self.disconnected.inc();
        }
    }

    /// Records the start of sending a snapshot to the member.
    pub fn begin_sending(self: &Arc<Self>) -> Transfer {
        self.begin(|peer| &peer.sent_snapshots)
    }

    /// Records the start of receiving a snapshot from the member.
    pub fn begin_receiving(self: &Arc<Self>) -> Transfer {
        self.begin(|peer| &peer.received_snapshots)
    }

    /// Records that the member has acknowledged a snapshot's chunk, or is installing a snapshot.
    pub fn record_snapshot_step(&self) {
        /// Once this many transfers to the member have failed in total, steps no longer count as progress. Each new transfer starts from
        /// the first chunk, so transfers that keep failing would otherwise look like progress for ever.
        const FAILURES_MAX: u64 = 3;
        if self.sent_snapshots.failures.get() < FAILURES_MAX {
            self.snapshot_steps.inc();
        }
    }

    /// A number that grows while the member makes progress with a snapshot. The leader uses it to detect a new server that has stalled.
    pub fn snapshot_steps(&self) -> u64 {
        self.snapshot_steps.get()
    }

    /// Whether a snapshot is being sent to the member.
    pub fn is_sent_snapshot(&self) -> bool {
        self.sent_snapshots.in_flight.load(Ordering::Relaxed) > 0
    }

    fn begin(self: &Arc<Self>, of: fn(&PeerMetrics) -> &Transfers) -> Transfer {
        of(self).in_flight.fetch_add(1, Ordering::Relaxed);
        Transfer { peer: self.clone(), of, began: Instant::now(), done: false }
    }
}

/// All other members, by id.
#[derive(Debug, Default)]
pub struct Peers {
    members: Mutex<BTreeMap<u64, Arc<PeerMetrics>>>,
    /// The members that are unfit to lead, each with the cause, such as a full or stalled disk. The list may include this member.
    unfit: Mutex<Vec<(u64, &'static str)>>,
}

impl Peers {
    /// Sets the other members. Members that remain keep their metrics.
    pub fn follow(&self, ids: impl IntoIterator<Item = u64>) {
        let mut known = lock(&self.members);
        *known = ids.into_iter().map(|id| (id, known.get(&id).cloned().unwrap_or_default())).collect();
    }

    pub(crate) fn set_unfit(&self, unfit: Vec<(u64, &'static str)>) {
        *lock(&self.unfit) = unfit;
    }

    /// The metrics of a member; `None` for any other id.
    pub fn get(&self, id: u64) -> Option<Arc<PeerMetrics>> {
        lock(&self.members).get(&id).cloned()
    }
}

/// Writes the per-peer metrics, if there are other members. `local` is this member's id.
pub(super) fn encode(page: &mut Page<'_>, peers: &Peers, local: u64) -> fmt::Result {
    let all: Vec<(String, Arc<PeerMetrics>)> = lock(&peers.members).iter().map(|(id, peer)| (format!("{id:x}"), peer.clone())).collect();
    if all.is_empty() {
        return Ok(());
    }

    let mut unfit = page.family("quorate_member_unfit", "Members that are known to be unfit to lead, by cause", MetricType::Gauge)?;
    for (id, cause) in lock(&peers.unfit).iter() {
        number(&mut unfit, &vec![("member".to_owned(), format!("{id:x}")), ("cause".to_owned(), (*cause).to_owned())], 1_u64)?;
    }

    let local = format!("{local:x}");
    let to = |id: &str| vec![("To".to_owned(), id.to_owned())];
    let from = |id: &str| vec![("From".to_owned(), id.to_owned())];
    let both = |id: &str| vec![("Local".to_owned(), local.clone()), ("Remote".to_owned(), id.to_owned())];
    // Writes one metric family with a series for each other member: `labels` builds the series' labels, and `write` its value.
    let mut family = |name: &str, help: &str, kind, labels: &Labels<'_>, write: &Write| {
        let mut family = page.family(name, help, kind)?;
        all.iter().try_for_each(|(id, peer)| write(&mut family, &labels(id), peer))
    };
    let counter = MetricType::Counter;
    let gauge = MetricType::Gauge;
    let histogram = MetricType::Histogram;

    family("etcd_network_active_peers", "The current number of active peer connections", gauge, &both, &|out, labels, peer| {
        number(out, labels, u64::from(peer.is_active.load(Ordering::Relaxed)))
    })?;
    family("etcd_network_disconnected_peers", "The total number of disconnected peers", counter, &both, &|out, labels, peer| {
        encode_counter(out, labels, &peer.disconnected)
    })?;
    family("etcd_network_peer_sent_bytes", "The total number of bytes sent to peers", counter, &to, &|out, labels, peer| {
        encode_counter(out, labels, &peer.sent_bytes)
    })?;
    family("etcd_network_peer_received_bytes", "The total number of bytes received from peers", counter, &from, &|out, labels, peer| {
        encode_counter(out, labels, &peer.received_bytes)
    })?;
    family("etcd_network_peer_sent_failures", "The total number of send failures from peers", counter, &to, &|out, labels, peer| {
        encode_counter(out, labels, &peer.sent_failures)
    })?;
    let help = "Round-Trip-Time histogram between peers";
    family("etcd_network_peer_round_trip_time_seconds", help, histogram, &to, &|out, labels, peer| {
        encode_histogram(out.encode_family(labels)?, &peer.round_trip.histogram())
    })?;

    let directions: [(&str, &Labels<'_>, fn(&PeerMetrics) -> &Transfers); 2] =
        [("send", &to, |peer| &peer.sent_snapshots), ("receive", &from, |peer| &peer.received_snapshots)];
    for (direction, labels, of) in directions {
        let name = |end: &str| format!("etcd_network_snapshot_{direction}_{end}");
        let help = format!("Total number of successful snapshot {direction}s");
        family(&name("success"), &help, counter, labels, &move |out, labels, peer| encode_counter(out, labels, &of(peer).successes))?;
        let help = format!("Total number of snapshot {direction} failures");
        family(&name("failures"), &help, counter, labels, &move |out, labels, peer| encode_counter(out, labels, &of(peer).failures))?;
        let help = format!("Total number of inflight snapshot {direction}s");
        family(&name("inflights_total"), &help, gauge, labels, &move |out, labels, peer| {
            number(out, labels, of(peer).in_flight.load(Ordering::Relaxed))
        })?;
        let help = format!("Total latency distributions of v3 snapshot {direction}s");
        family(&name("total_duration_seconds"), &help, histogram, labels, &move |out, labels, peer| {
            encode_histogram(out.encode_family(labels)?, &of(peer).took.histogram())
        })?;
    }
    Ok(())
}

/// Builds the labels of a member's series.
type Labels<'a> = dyn Fn(&str) -> Vec<(String, String)> + 'a;

/// Writes a member's series.
type Write = dyn Fn(&mut MetricEncoder<'_>, &Vec<(String, String)>, &PeerMetrics) -> fmt::Result;

fn number(out: &mut MetricEncoder<'_>, labels: &Vec<(String, String)>, value: impl EncodeGaugeValue) -> fmt::Result {
    out.encode_family(labels)?.encode_gauge(&value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::metrics::{Gauges, Metrics};

    #[test]
    fn series_follow_membership() {
        let metrics = Metrics::new("3.7.4", "3.7");
        metrics.set_source(Some(Arc::new(|| Gauges { member_id: 0xa, ..Gauges::default() })));
        let peers = &metrics.counters.peers;
        assert!(peers.get(0xb).is_none() && !metrics.text().contains("etcd_network_peer"));
        peers.follow([0xb, 0xc]);
        let b = peers.get(0xb).unwrap();
        b.sent_bytes.add(300);
        b.answered(Duration::from_micros(300));
        b.begin_sending().done();
        drop(b.begin_receiving());
        let in_flight = b.begin_sending();
        let has = |lines: &[&str]| {
            let text = metrics.text();
            for line in lines {
                assert!(text.lines().any(|found| found == *line), "{line}\n{text}");
            }
        };
        has(&[
            "# TYPE etcd_network_peer_sent_bytes_total counter",
            r#"etcd_network_peer_sent_bytes_total{To="b"} 300"#,
            r#"etcd_network_peer_received_bytes_total{From="c"} 0"#,
            r#"etcd_network_active_peers{Local="a",Remote="b"} 1"#,
            r#"etcd_network_active_peers{Local="a",Remote="c"} 0"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="0.0002"} 0"#,
            r#"etcd_network_peer_round_trip_time_seconds_bucket{To="b",le="0.0004"} 1"#,
            "# TYPE etcd_network_snapshot_send_success counter",
            r#"etcd_network_snapshot_send_success{To="b"} 1"#,
            r#"etcd_network_snapshot_send_failures{To="b"} 0"#,
            r#"etcd_network_snapshot_send_inflights_total{To="b"} 1"#,
            r#"etcd_network_snapshot_receive_failures{From="b"} 1"#,
            r#"etcd_network_snapshot_send_total_duration_seconds_count{To="b"} 1"#,
        ]);
        drop(in_flight);
        b.lost();
        b.lost();
        has(&[r#"etcd_network_disconnected_peers_total{Local="a",Remote="b"} 1"#, r#"etcd_network_snapshot_send_failures{To="b"} 1"#]);
        peers.follow([0xb]);
        assert!(peers.get(0xc).is_none() && Arc::ptr_eq(&b, &peers.get(0xb).unwrap()));
    }
}
