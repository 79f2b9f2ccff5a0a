//! The second server with different numbers of threads (`--server-threads`): how the work is distributed, and the throughput that enough
//! cores could reach.
//!
//! All thread counts, and the first server, take turns within each round.

use crate::finding::Measured;
use crate::format::{count, section, three_digits, time};
use crate::load::Round;
use crate::rows::Metric;
use crate::stats::median;

/// The Raft thread of a single member that the harness has started.
const RAFT_THREAD: &str = "quorate-m0";

/// The upper bounds for a server with several threads. `SHARE_MAX` bounds the busiest thread's share of a read, times the number of
/// threads. `RAFT_US_MAX` bounds the Raft thread's microseconds per write. `CPU_MAX` bounds the total CPU time, relative to the first
/// thread count measured.
const SHARE_MAX: f64 = 1.25;
const RAFT_US_MAX: f64 = 8.0;
const CPU_MAX: f64 = 1.15;

/// One row, for each number of threads.
pub struct Scaling(pub Vec<(usize, Measured)>);

/// The CPU time of an operation, in microseconds: medians over the rounds.
pub struct ThreadCosts {
    pub all: f64,
    pub busiest: f64,
    pub raft: f64,
}

impl ThreadCosts {
    pub fn of(rounds: &[Round]) -> Self {
        let cost = |used: fn(&Round) -> f64| median(&rounds.iter().map(|round| round.per_operation(used(round))).collect::<Vec<_>>());
        Self {
            all: cost(|round| round.threads.iter().map(|thread| thread.cpu_us).sum()),
            busiest: cost(|round| round.threads.first().map_or(0.0, |thread| thread.cpu_us)),
            raft: cost(|round| round.threads.iter().filter(|thread| thread.name == RAFT_THREAD).map(|thread| thread.cpu_us).sum()),
        }
    }

    /// Operations per second with a core for each thread.
    pub fn ceiling(&self) -> f64 {
        1e6 / self.busiest
    }
}

/// The section of the report.
pub fn markdown(rows: &[Scaling], [a, b]: &[String; 2]) -> String {
    let intro = "CPU for one operation, medians over the rounds. With an even spread, the busiest thread's share is 1 / N. The ceiling is \
                 what a core for each thread could reach.";
    let columns = "CPU of all | to the first line | the busiest | its share | Raft's thread | ceiling | errors | missed";
    let mut lines = Vec::new();
    for Scaling(row) in rows {
        let first = row.first().map_or(f64::NAN, |(_, measured)| ThreadCosts::of(&measured.sides[1]).all);
        for (threads, measured) in row {
            let costs = ThreadCosts::of(&measured.sides[1]);
            let [other, rate] = [0, 1].map(|side| measured.median(side, Metric::Throughput).unwrap_or(f64::NAN));
            let share = costs.busiest / costs.all * *threads as f64;
            let bounds = [
                ("share", measured.row.is_read_only() && share > SHARE_MAX),
                ("Raft's thread", *threads > 1 && costs.raft > RAFT_US_MAX),
                ("CPU", costs.all / first > CPU_MAX),
            ];
            let cells = [
                count(rate),
                three_digits(rate / other),
                time(costs.all),
                three_digits(costs.all / first),
                time(costs.busiest),
                format!("{} / N", three_digits(share)),
                time(costs.raft),
                count(costs.ceiling()),
                measured.errors().to_string(),
                bounds.iter().filter(|(_, is_missed)| *is_missed).map(|(name, _)| *name).collect::<Vec<_>>().join(", "),
            ];
            lines.push(format!("{} | {threads} | {}", measured.row.title, cells.join(" | ")));
        }
    }
    section(&format!("{b} by its threads"), intro, &format!("workload | threads | operations/s | to {a} | {columns}"), lines)
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;
    use crate::rows::ROWS;
    use crate::threads::ThreadTime;

    #[test]
    fn shares_are_of_all_threads() {
        let measured = |used: &[(&str, f64)]| {
            let threads = used.iter().map(|(name, cpu_us)| ThreadTime { name: (*name).into(), cpu_us: *cpu_us }).collect();
            let round = Round { seconds: 1.0, operations: 100, accounted_operations: 100, ..Round::default() };
            Measured { row: ROWS[0], sides: [vec![Round { operations: 50, ..round.clone() }], vec![Round { threads, ..round }]] }
        };
        let two = measured(&[("quorate-1-m0", 500.0), ("quorate-2-m0", 400.0), (RAFT_THREAD, 100.0)]);
        let text = markdown(&[Scaling(vec![(1, measured(&[(RAFT_THREAD, 800.0)])), (2, two)])], &["a".into(), "b".into()]);
        assert!(text.ends_with("| 2.00 | 10.0 us | 1.25 | 5.00 us | 1.00 / N | 1.00 us | 200k | 0 | CPU |\n"), "{text}");
    }
}
