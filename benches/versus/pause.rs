//! Pauses: the effect of a compaction, a defragmentation, a snapshot and many logins on a client's puts.
//!
//! A closed-loop load hides a stall: while the server stalls no requests are sent, and one slow response per client disappears among
//! thousands of fast responses. So the load here is open-loop: [`PACE_PER_S`] puts are due per second, whatever the server does, and the
//! latency of a put that is sent late because all clients are waiting counts from when it was due. The rate is far below what either server
//! can handle, and the same for both servers.
//!
//! ```text
//! quiet:  rest |-lead-|====== WINDOW ======|-tail-|
//! event:  rest |-lead-|== from its start to its end, or WINDOW if that is longer ==|-tail-|
//! ```
//!
//! A round writes a million revisions over the keys, then measures at rest, during `Compact` of all those revisions (physical: until they
//! are removed from the disk), during `Defragment`, while a snapshot is streamed and discarded, and with authentication, while
//! [`USERS`](crate::users::USERS) users log in again and again. The result is the p99 during the event divided by the p99 at rest, of the
//! same server in the same round.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quorate::proto::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest, PutResponse, SnapshotRequest};
use tokio::task::JoinSet;

use crate::load::{Settings, bulk};
use crate::member::Cluster;
use crate::requests::{COMPACT, Check, DEFRAGMENT, FAN_PREFIX, PUT, SNAPSHOT, Stamp};
use crate::rows::{Bound, LOGINS, PAUSE, PAUSES};
use crate::stats::{Errors, Histogram, Latency, Rng};
use crate::users;
use crate::wire::{Channel, Result, block_on, frame, within};

/// Puts due per second.
pub const PACE_PER_S: u64 = 2000;
/// The largest number of concurrent puts. Further puts wait, and the wait counts as latency.
const PACE_CLIENTS: u64 = 512;
/// Concurrent puts while revisions are written.
const FILL_CLIENTS: u64 = 512;
/// How long the load runs before and after each measured window.
const MARGIN: Duration = Duration::from_millis(1000);
/// The pause after the revisions were written, and after every event, until the server has finished its deferred work. Without it "at rest"
/// would include that work.
const REST: Duration = Duration::from_secs(10);
/// The measured time at rest, and the minimum during an event, which gives 20,000 puts for the 99th percentile.
pub const WINDOW: Duration = Duration::from_secs(10);
/// Time limit of an event.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The time span that one point of a plot covers.
pub const POINT: Duration = Duration::from_millis(100);

/// The event that runs while put latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Quiet,
    Compaction,
    Defragmentation,
    Snapshot,
    /// All users log in, for [`WINDOW`].
    Logins,
}

impl Event {
    pub const ALL: [Self; 5] = [Self::Quiet, Self::Compaction, Self::Defragmentation, Self::Snapshot, Self::Logins];

    pub fn title(self) -> &'static str {
        match self {
            Self::Quiet => "at rest",
            Self::Compaction => "compaction",
            Self::Defragmentation => "defragmentation",
            Self::Snapshot => "snapshot",
            Self::Logins => "logins",
        }
    }

    /// The row name that selects the event; `None` for the baseline at rest.
    pub fn name(self) -> Option<&'static str> {
        let at = Self::ALL.iter().position(|event| *event == self)?;
        PAUSES.get(at.checked_sub(1)?).copied()
    }

    pub fn bound(self) -> Bound {
        if self == Self::Logins { LOGINS } else { PAUSE }
    }
}

/// One put: its due time, relative to the start of the load, and its latency, measured from the due time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    due: Duration,
    latency: Duration,
}

/// The latencies in one tenth of a second.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    /// Time since the event began; negative before it.
    pub at_s: f64,
    pub latency: Latency,
}

/// One event of one round.
#[derive(Clone, Debug)]
pub struct Phase {
    pub event: Event,
    /// The duration of the event itself.
    pub took_s: f64,
    /// The size of the snapshot in bytes, or the number of logins.
    pub amount: u64,
    pub latency: Latency,
    pub errors: Errors,
    pub points: Vec<Point>,
}

/// Writes the revisions, and measures every event for at least `window`. `written` is called with the number of revisions written so far,
/// and `progress` with each completed phase.
pub fn round(
    cluster: &Cluster,
    settings: &Settings,
    events: &[Event],
    (revisions, window): (u64, Duration),
    written: fn(u64),
    progress: impl Fn(&Phase),
) -> Result<Vec<Phase>> {
    let (stamp, keys) = (Stamp::put(settings.value_bytes), settings.keys);
    // Logins do not need the revisions.
    let revisions = if events.iter().any(|event| ![Event::Quiet, Event::Logins].contains(event)) { revisions } else { 0 };
    bulk(cluster, PUT, revisions, FILL_CLIENTS, move |number, buffer| {
        if number.is_multiple_of(1 << 14) {
            written(number);
        }
        stamp.fill(buffer, number % keys, 0, number)
    })?;
    let mut phases = Vec::new();
    for event in events.iter().copied().filter(|event| *event != Event::Logins || cluster.is_own()) {
        thread::sleep(REST);
        let endpoints = if event == Event::Logins { users::enable(cluster)? } else { cluster.endpoints.clone() };
        let phase = phase(&endpoints, settings, window, event)?;
        if event == Event::Logins {
            users::disable(cluster)?;
        }
        progress(&phase);
        phases.push(phase);
    }
    Ok(phases)
}

fn phase(endpoints: &[String], settings: &Settings, window: Duration, event: Event) -> Result<Phase> {
    let endpoint = endpoints.first().ok_or("no endpoints")?.clone();
    let (origin, stop) = (Instant::now(), Arc::new(AtomicBool::new(false)));
    let load = pace(endpoints.to_vec(), settings.clone(), origin, stop.clone());
    let load = thread::Builder::new().name("paced".into()).spawn(|| block_on(load))?;
    thread::sleep(MARGIN);
    let began = origin.elapsed();
    let outcome = block_on(within(TIMEOUT, event.title(), run_event(event, endpoint, window)));
    let ended = origin.elapsed();
    // A short event is measured for as long as the baseline, to get enough samples.
    let window = (ended - began).max(window);
    thread::sleep((began + window + MARGIN).saturating_sub(origin.elapsed()));
    // The load stops first, whatever the outcome of the event.
    stop.store(true, Ordering::Relaxed);
    let trace = load.join().map_err(|_| "the generator panicked")??;
    let amount = outcome?;

    let latency = summarise(trace.samples.iter().filter(|sample| (began..began + window).contains(&sample.due)));
    let (took_s, points) = ((ended - began).as_secs_f64(), points(trace.samples, began));
    Ok(Phase { event, took_s, amount, latency, errors: trace.errors, points })
}

/// Runs the event to completion. Returns its [`amount`](Phase::amount).
async fn run_event(event: Event, endpoint: String, window: Duration) -> Result<u64> {
    let mut channel = Channel::connect(&endpoint).await?;
    match event {
        Event::Quiet => Ok(0),
        Event::Compaction => {
            // This put serves only to learn the current revision.
            let answer: PutResponse = channel.call(PUT, &PutRequest::new(FAN_PREFIX, "")).await?;
            let revision = answer.header.ok_or("an answer without a header")?.revision;
            channel.call::<()>(COMPACT, &CompactionRequest { revision, physical: true }).await?;
            Ok(0)
        }
        Event::Defragmentation => channel.call::<()>(DEFRAGMENT, &DefragmentRequest {}).await.map(|()| 0),
        Event::Snapshot => {
            let (mut request, mut answers) = channel.open(SNAPSHOT).await?;
            request.send_data(frame(&SnapshotRequest {}), true)?;
            let mut bytes = 0;
            while let Some(part) = answers.next().await? {
                bytes += part.len() as u64;
            }
            Ok(bytes)
        }
        Event::Logins => users::log_in_all(&endpoint, window).await,
    }
}

fn summarise<'a>(samples: impl Iterator<Item = &'a Sample>) -> Latency {
    let mut histogram = Histogram::default();
    samples.for_each(|sample| histogram.record(sample.latency));
    histogram.latency()
}

fn points(mut samples: Vec<Sample>, event: Duration) -> Vec<Point> {
    samples.sort_by_key(|sample| sample.due);
    let place = |sample: &Sample| sample.due.as_millis() / POINT.as_millis();
    let of = |group: &[Sample]| {
        let middle = group.first().map_or(0, place) as f64 * POINT.as_secs_f64() + POINT.as_secs_f64() / 2.0;
        Point { at_s: middle - event.as_secs_f64(), latency: summarise(group.iter()) }
    };
    samples.chunk_by(|a, b| place(a) == place(b)).map(of).collect()
}

#[derive(Default)]
struct Trace {
    samples: Vec<Sample>,
    errors: Errors,
}

/// An open-loop load of puts, which runs until `stop` is set.
async fn pace(endpoints: Vec<String>, settings: Settings, began: Instant, stop: Arc<AtomicBool>) -> Result<Trace> {
    let channels = Channel::connect_all(&endpoints, endpoints.len().max(settings.connections)).await?;
    let (stamp, next) = (Arc::new(Stamp::put(settings.value_bytes)), Arc::new(AtomicU64::new(0)));
    // Connecting took a while; the server is not charged for puts that were due meanwhile.
    let offset = began.elapsed();
    let mut tasks = JoinSet::new();
    for (client, channel) in (0..PACE_CLIENTS).zip(channels.iter().cycle()) {
        let (mut channel, stamp, next, stop) = (channel.clone(), stamp.clone(), next.clone(), stop.clone());
        let (mut rng, keys) = (Rng::new(client), settings.keys);
        tasks.spawn(async move {
            let (method, mut buffer, mut trace) = (channel.method(PUT), BytesMut::new(), Trace::default());
            while !stop.load(Ordering::Relaxed) {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let mut due = offset + Duration::from_secs(number) / u32::try_from(PACE_PER_S).unwrap_or(u32::MAX);
                if began.elapsed() < due {
                    tokio::time::sleep_until((began + due).into()).await;
                    // The timer's own delay, up to a millisecond, is not charged to the server.
                    due = began.elapsed();
                }
                let frame = stamp.fill(&mut buffer, rng.below(keys), 0, number);
                match channel.unary(&method, frame).await.and_then(|answer| Check::Put.check(&answer)) {
                    Ok(()) => trace.samples.push(Sample { due, latency: began.elapsed() - due }),
                    Err(error) => trace.errors.record(error),
                }
            }
            trace
        });
    }
    let mut whole = Trace::default();
    for trace in tasks.join_all().await {
        whole.samples.extend(trace.samples);
        whole.errors.merge(trace.errors);
    }
    Ok(whole)
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn points_are_tenths_of_a_second() {
        let sample = |due_ms, latency_ms| Sample { due: Duration::from_millis(due_ms), latency: Duration::from_millis(latency_ms) };
        let points = points(vec![sample(1010, 8), sample(50, 2), sample(99, 4)], Duration::from_secs(1));
        assert_eq!(points.len(), 2);
        assert!((points[0].at_s + 0.95).abs() < 1e-9 && (points[0].latency.max_us - 4000.0).abs() < 1.0, "{points:?}");
        assert!((points[1].at_s - 0.05).abs() < 1e-9, "{points:?}");
    }
}
