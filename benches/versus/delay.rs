//! The rows with [delayed links](crate::member::DelayedLinks) between the members.

use crate::finding::Measured;
use crate::format::{count, section, three_digits, time};
use crate::rows::Metric;

/// The round trips at which the rows are measured, in milliseconds.
pub const ROUND_TRIPS_MS: [u64; 5] = [0, 2, 10, 50, 300];

/// One row at one round trip.
pub struct Delayed {
    pub round_trip_ms: u64,
    pub measured: Measured,
}

pub fn markdown(rows: &[Delayed], [a, b]: &[String; 2]) -> String {
    let intro = "All bytes between the members pass a proxy, also at a round trip of 0. Medians over the rounds.";
    let header = format!("workload | round trip | p50, {a} | p50, {b} | operations/s, {a} | operations/s, {b} | ratio | errors");
    let rows = rows.iter().map(|Delayed { round_trip_ms, measured }| {
        let both = |metric, show: fn(f64) -> String| [0, 1].map(|side| measured.median(side, metric).map_or("?".into(), show)).join(" | ");
        let ratio = measured.findings().first().and_then(|finding| finding.ratio()).map_or("?".into(), |ratio| three_digits(ratio.median));
        let (title, latency, rate) = (measured.row.title, both(Metric::P50, time), both(Metric::Throughput, count));
        format!("{title} | {round_trip_ms} ms | {latency} | {rate} | {ratio} | {}", measured.errors())
    });
    section("Delayed links", intro, &header, rows)
}
