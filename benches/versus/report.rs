//! The results as Markdown and as JSON.

use serde_json::{Value, json};

use crate::finding::{Finding, Measured, show_median, value, values};
use crate::format::{count, section, time};
use crate::load::Round;
use crate::rows::Metric;
use crate::stats::{Spread, median};
use crate::sustained::{self, Sustained};

/// A thread is listed if it has used at least this share of its server's CPU time.
const THREAD_SHARE_MIN: f64 = 0.02;

/// All results of one run.
#[derive(Default)]
pub struct Report {
    pub names: [String; 2],
    pub facts: Vec<(&'static str, String)>,
    pub is_quick: bool,
    /// Whether the rows were measured by hosts, which record no latencies.
    pub is_library: bool,
    pub rows: Vec<Measured>,
    /// The disk's own rate, once for each round.
    pub appends_per_second: Vec<f64>,
    pub costs: Vec<Finding>,
    pub sustained: Vec<Sustained>,
    /// The file of the plot, for a link.
    pub plot: Option<String>,
}

impl Report {
    fn findings(&self) -> impl Iterator<Item = Finding> {
        let rows = self.rows.iter().flat_map(Measured::findings);
        rows.chain(self.costs.iter().cloned()).chain(self.sustained.iter().flat_map(Sustained::findings))
    }

    pub fn markdown(&self) -> String {
        let [a, b] = &self.names;
        let warning = if self.is_quick { "A quick run, to see that everything works. **The figures mean nothing.**\n\n" } else { "" };
        [
            format!("# {b} and {a}\n\n{warning}"),
            self.facts.iter().map(|(name, fact)| format!("- {name}: {fact}\n")).collect(),
            self.comparison(),
            self.disk(),
            if self.is_library { String::new() } else { self.details() },
            sustained::markdown(&self.sustained, &self.names),
            self.threads(),
            self.plot.iter().map(|plot| format!("\n![{}]({plot})\n", plot.trim_end_matches(".svg"))).collect(),
        ]
        .concat()
    }

    fn comparison(&self) -> String {
        let [a, b] = &self.names;
        let intro = "Medians over the rounds; bytes written are those of all rounds, over their operations. The ratio is that of the \
                     second server to the first within a round: median (minimum to maximum).";
        let rows = self.findings().map(|finding| format!("{} | {} | {}", finding.title, finding.metric.title(), finding.cells()));
        section("Comparison", intro, &format!("workload | measure | {a} | {b} | ratio"), rows)
    }

    fn disk(&self) -> String {
        let intro = "One thread that only appends to a file, and syncs each append. Measured after each round.";
        let row = Spread::of(&self.appends_per_second).map(|rate| [rate.median, rate.min, rate.max].map(count).join(" | "));
        section("The disk", intro, "appends/s, median | minimum | maximum", row)
    }

    fn details(&self) -> String {
        let intro = "Medians over the rounds. Generator: its own CPU for one operation. Others: CPU of the machine that neither \
                     server nor generator used.";
        let both = |row: &Measured| [0, 1].map(|side| format!("{} | {} | {}", row.row.title, self.names[side], line(&row.sides[side])));
        section("Details", intro, &format!("workload | server | {LINE_HEADER}"), self.rows.iter().flat_map(both)) + &errors(&self.rows)
    }

    /// Reports CPU time per thread. Only the second server is covered, because Go moves etcd's work between threads.
    fn threads(&self) -> String {
        let rows = self.rows.iter().filter_map(|measured| {
            let last = measured.sides[1].last().filter(|round| !round.threads.is_empty())?;
            let all_us: f64 = last.threads.iter().map(|thread| thread.cpu_us).sum();
            let busy = last.threads.iter().filter(|thread| thread.cpu_us >= all_us * THREAD_SHARE_MIN);
            let cells: Vec<_> = busy.map(|thread| format!("{} {}", thread.name, time(last.per_operation(thread.cpu_us)))).collect();
            Some(format!("{} | {}", measured.row.title, cells.join(", ")))
        });
        section(&format!("Threads of {}", self.names[1]), "CPU for one operation, in the last round.", "workload | threads", rows)
    }

    pub fn json(&self) -> Value {
        let measured = |row: &Measured| {
            json!({
                "name": row.row.name, "title": row.row.title, "clients": row.row.clients,
                "a": row.sides[0].iter().map(round_json).collect::<Vec<_>>(), "b": row.sides[1].iter().map(round_json).collect::<Vec<_>>(),
            })
        };
        json!({
            "a": self.names[0], "b": self.names[1], "is_quick": self.is_quick,
            "machine": self.facts.iter().map(|(name, fact)| ((*name).to_string(), json!(fact))).collect::<serde_json::Map<_, _>>(),
            "comparison": self.findings().map(|finding| finding.json()).collect::<Vec<_>>(),
            "rows": self.rows.iter().map(measured).collect::<Vec<_>>(),
            "disk_appends_per_s": self.appends_per_second,
        })
    }
}

/// One paragraph for each round with errors.
fn errors(rows: &[Measured]) -> String {
    let rounds = rows.iter().flat_map(|row| row.sides.iter().flatten().map(|round| (row.row.title, round)));
    rounds.filter_map(|(title, round)| Some(format!("\nError in \"{title}\": {}\n", round.errors.first.as_ref()?))).collect()
}

fn round_json(round: &Round) -> Value {
    json!({
        "seconds": round.seconds, "operations": round.operations, "operations_per_s": round.per_second(), "p50_us": round.latency.p50_us,
        "p99_us": round.latency.p99_us, "max_us": round.latency.max_us, "errors": round.errors.count, "first_error": round.errors.first,
        "server_cpu_us_per_operation": value(round, Metric::Cpu), "written_bytes_per_operation": value(round, Metric::Written),
        "resident_bytes": value(round, Metric::Memory), "generator_cpu_us_per_operation": round.per_operation(round.generator_cpu_us),
        "others_share_of_machine": round.others,
    })
}

const LINE_HEADER: &str = "operations/s | p50 | p99 | greatest | server CPU | resident | written | generator CPU | others | errors";

/// Medians of the rounds of one side, as the cells below [`LINE_HEADER`].
fn line(rounds: &[Round]) -> String {
    let of = |metric| show_median(metric, &values(rounds, metric));
    let others: Vec<f64> = rounds.iter().filter_map(|round| round.others).collect();
    let middle = |value: fn(&Round) -> f64| median(&rounds.iter().map(value).collect::<Vec<_>>());
    [
        of(Metric::Throughput),
        of(Metric::P50),
        of(Metric::P99),
        time(middle(|round| round.latency.max_us)),
        of(Metric::Cpu),
        of(Metric::Memory),
        of(Metric::Written),
        time(middle(|round| round.per_operation(round.generator_cpu_us))),
        Spread::of(&others).map_or("?".into(), |others| format!("{:.0} %", others.median * 100.0)),
        rounds.iter().map(|round| round.errors.count).sum::<u64>().to_string(),
    ]
    .join(" | ")
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;
    use crate::rows::ROWS;
    use crate::stats::Latency;

    fn round(per_second: u64, p99_us: f64) -> Round {
        let server = Some(harness::Usage { cpu_s: 1.0, resident_mb: 100.0, written_mb: 1.0 });
        let latency = Latency { p99_us, ..Latency::default() };
        Round { seconds: 1.0, operations: per_second, accounted_operations: per_second, latency, server, ..Round::default() }
    }

    fn put_64(a: &[u64], b: &[u64]) -> Measured {
        let row = *ROWS.iter().find(|row| row.name == "put-64").unwrap();
        let rounds = |all: &[u64], p99: f64| all.iter().map(|per_second| round(*per_second, p99)).collect();
        Measured { row, sides: [rounds(a, 10_000.0), rounds(b, 5000.0)] }
    }

    #[test]
    fn rounds_are_paired() {
        let findings = put_64(&[10_000, 20_000, 10_000], &[28_000, 56_000, 29_000]).findings();
        assert_eq!(findings[0].ratio(), Some(Spread { median: 2.8, min: 2.8, max: 2.9 }));
        assert_eq!(put_64(&[], &[15_000]).findings()[0].ratio(), None);
    }

    #[test]
    fn row_with_errors_has_no_ratio() {
        let mut wrong = put_64(&[10_000], &[90_000]);
        wrong.sides[1][0].errors.record("wrong response");
        assert_eq!(wrong.findings()[0].cells(), "10.0k | 90.0k | **errors**");
    }

    #[test]
    fn report_has_every_table_and_valid_json() {
        let report = Report {
            names: ["etcd".into(), "quorate".into()],
            rows: vec![put_64(&[10_000], &[28_000])],
            appends_per_second: vec![7000.0, 9000.0, 7500.0],
            ..Report::default()
        };
        let text = report.markdown();
        for part in ["## Comparison", "## Details", "| 7500 | 7000 | 9000 |", "2.80 (2.80 to 2.80) |"] {
            assert!(text.contains(part), "no {part} in\n{text}");
        }
        for table in text.split("\n\n").filter(|part| part.starts_with('|')) {
            let columns: Vec<_> = table.lines().filter(|line| line.starts_with('|')).map(|line| line.matches('|').count()).collect();
            assert!(columns.windows(2).all(|pair| pair[0] == pair[1]), "{columns:?} in\n{table}");
        }
        assert_eq!(report.json()["comparison"][0]["ratio"]["median"], 2.8);
    }
}
