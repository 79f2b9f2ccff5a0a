//! The results as Markdown and as JSON.

use serde_json::{Value, json};

use crate::delay::{self, Delayed};
use crate::finding::{Finding, Measured, Verdict, show_median, value, values};
use crate::format::{count, section, size, three_digits, time, whole};
use crate::limits::Syncs;
use crate::load::Round;
use crate::pause::{Event, PACE_PER_S, Phase, Point};
use crate::proxy;
use crate::rows::{Metric, Row};
use crate::scaling::{self, Scaling, ThreadCosts};
use crate::stats::{Spread, median};
use crate::sustained::{self, Sustained};
use crate::threads::{CORES, ceiling};

/// The rows at one size of the data.
pub struct Size {
    pub keys: u64,
    pub versions: u64,
    pub rows: Vec<Measured>,
}

/// All results of one run.
#[derive(Default)]
pub struct Report {
    pub names: [String; 2],
    pub facts: Vec<(&'static str, String)>,
    pub is_quick: bool,
    pub rows: Vec<Measured>,
    /// The same server over gRPC and in the process.
    pub embedded: Vec<Measured>,
    /// The second server without and with authentication.
    pub users: Vec<Measured>,
    /// An earlier build of the second server, and that server.
    pub baseline: Vec<Measured>,
    /// The first server through the library's client, and the nodes of an embedded cluster.
    pub nodes: Vec<Measured>,
    /// The floor of three members, and the second server.
    pub floor: Vec<Measured>,
    pub delayed: Vec<Delayed>,
    /// Findings for memory, start time and costs, which are not measured in load rounds.
    pub findings: Vec<Finding>,
    /// The selected events, and the baseline at rest.
    pub pause_events: Vec<Event>,
    /// The phases of the pause measurements, for each round and side.
    pub pauses: Vec<[Vec<Phase>; 2]>,
    pub syncs: Option<Syncs>,
    pub transport: Vec<(Row, Round)>,
    pub sizes: Vec<Size>,
    pub scaling: Vec<Scaling>,
    pub sustained: Vec<Sustained>,
    pub proxy: Vec<proxy::Figure>,
    /// The files of the plots, for links.
    pub plots: Vec<&'static str>,
}

impl Report {
    pub fn findings(&self) -> Vec<Finding> {
        let pauses = self.pause_events.iter().filter(|event| **event != Event::Quiet).map(|event| self.pause_finding(*event));
        findings(&self.rows)
            .chain(self.findings.iter().cloned())
            .chain(pauses)
            .chain(self.sustained.iter().flat_map(Sustained::findings))
            .collect()
    }

    /// One side's phases of an event, one for each round.
    pub fn phases(&self, side: usize, event: Event) -> impl Iterator<Item = &Phase> {
        self.pauses.iter().flat_map(move |round| &round[side]).filter(move |phase| phase.event == event)
    }

    fn pause_finding(&self, event: Event) -> Finding {
        let factor = |(during, at_rest): (&Phase, &Phase)| during.latency.p99_us / at_rest.latency.p99_us;
        let phases = self.pauses.iter().flatten().flatten().filter(|phase| [event, Event::Quiet].contains(&phase.event));
        Finding {
            title: format!("put during {}", event.title()),
            metric: Metric::Pause,
            sides: [0, 1].map(|side| self.phases(side, event).zip(self.phases(side, Event::Quiet)).map(factor).collect()),
            overall: None,
            bound: Some(event.bound()),
            errors: phases.map(|phase| phase.errors.count).sum(),
        }
    }

    pub fn markdown(&self) -> String {
        let [a, b] = &self.names;
        let warning = if self.is_quick { "A quick run, to see that everything works. **The figures mean nothing.**\n\n" } else { "" };
        let embedded = "The library called directly, without a socket, against the same server over gRPC.";
        let nodes = format!("Operations/s of one task with `Node::client`, with TLS, against the same client at {a} without TLS.");
        let users = "The second server with authentication, each request with a user's token, against the same server without.";
        [
            format!("# {b} and {a}\n\n{warning}"),
            self.facts.iter().map(|(name, fact)| format!("- {name}: {fact}\n")).collect(),
            self.comparison(),
            self.details(),
            sustained::markdown(&self.sustained, &self.names),
            section(
                "Behind grpc-proxy",
                proxy::INTRO,
                &format!("workload | {a} | {b} | limit | within it"),
                self.proxy.iter().map(proxy::Figure::cells),
            ),
            self.threads(),
            self.floor(),
            delay::markdown(&self.delayed, &self.names),
            variants("Nodes", &nodes, &format!("{a} | node"), &self.nodes),
            variants("In the process", embedded, "over gRPC | in the process", &self.embedded),
            variants("Users", users, "without users | with users", &self.users),
            variants("Baseline", "Operations/s of the second server against an earlier build of it.", "earlier | now", &self.baseline),
            self.pause_table(),
            self.limits(),
            self.growth(),
            scaling::markdown(&self.scaling, &self.names),
            self.plots.iter().map(|plot| format!("\n![{}]({plot})\n", plot.trim_end_matches(".svg"))).collect(),
        ]
        .concat()
    }

    fn comparison(&self) -> String {
        let ([a, b], listed) = (&self.names, self.findings());
        if listed.is_empty() {
            return String::new();
        }
        let intro = "Medians over the rounds; bytes written are those of all rounds, over their operations. The ratio is that of the \
                     second server to the first within a round, median (least to greatest); where a server is compared with itself it is \
                     the second server's own.";
        let rows = listed.iter().map(|finding| format!("{} | {} | {}", finding.title, finding.metric.title(), finding.cells()));
        let table = section("Comparison", intro, &format!("workload | measure | {a} | {b} | ratio"), rows);
        let variants = [&self.embedded, &self.users, &self.baseline].into_iter().flat_map(|rows| findings(rows));
        let all: Vec<_> = listed.into_iter().chain(variants).collect();
        let count = |verdicts: &[Verdict]| all.iter().filter(|finding| verdicts.contains(&finding.verdict())).count();
        let held = count(&[Verdict::Pass, Verdict::Aim]);
        let missed = all.iter().filter(|finding| finding.verdict() == Verdict::Miss);
        let missed: String = missed.map(|finding| format!(" Missed: {} ({}).", finding.title, finding.metric.title())).collect();
        format!("{table}\n{held} of {} bounds hold, those of the sections below among them.{missed}\n", all.len() - count(&[Verdict::None]))
    }

    fn details(&self) -> String {
        let intro = "Medians over the rounds. Generator: its own CPU for one operation. Others: CPU of the machine that neither \
                     server nor generator used.";
        let both = |row: &Measured| [0, 1].map(|side| format!("{} | {} | {}", row.row.title, self.names[side], line(&row.sides[side])));
        section("Details", intro, &format!("workload | server | {LINE_HEADER}"), self.rows.iter().flat_map(both)) + &errors(&self.rows)
    }

    /// Reports CPU time per thread. Only the second server is covered, because Go moves etcd's work between threads.
    fn threads(&self) -> String {
        let intro = "CPU for one operation, medians over the rounds; and the operations a second that the busiest thread allows with so \
                     many cores, which share caches and memory besides.";
        let cores = CORES.map(|cores| format!("{cores} cores")).join(" | ");
        let rows = self.rows.iter().filter(|row| row.sides[1].iter().any(|round| !round.threads.is_empty())).filter_map(|measured| {
            let (ThreadCosts { all, busiest, .. }, last) = (ThreadCosts::of(&measured.sides[1]), measured.sides[1].last()?);
            let threads = last.threads.iter().map(|thread| (last.per_operation(thread.cpu_us), &thread.name));
            let threads: Vec<_> =
                threads.filter(|(used, _)| *used >= all / 50.0).map(|(used, name)| format!("{name} {}", time(used))).collect();
            let ceilings = CORES.map(|cores| count(ceiling(cores, all, busiest))).join(" | ");
            Some(format!("{} | {} | {} | {} | {ceilings}", measured.row.title, time(all), time(busiest), threads.join(", ")))
        });
        let header = format!("workload | all threads | the busiest | all, in the last round | {cores}");
        section(&format!("Threads of {}", self.names[1]), intro, &header, rows)
    }

    fn floor(&self) -> String {
        let (b, intro) = (&self.names[1], "Three processes that only relay, sync and acknowledge. Medians over the rounds.");
        let rows = self.floor.iter().map(|row| {
            let [[floor, server], cpu] =
                [Metric::P50, Metric::Cpu].map(|metric| [0, 1].map(|side| row.median(side, metric).unwrap_or(f64::NAN)));
            [row.row.title.into(), time(floor), time(server), three_digits(server / floor), time(cpu[0]), time(cpu[1])].join(" | ")
        });
        let header = format!("workload | p50, floor | p50, {b} | multiple | CPU, floor | CPU, {b}");
        section("The floor", intro, &header, rows) + &errors(&self.floor)
    }

    fn pause_table(&self) -> String {
        let row = |event: Event, side: usize| {
            self.phases(side, event).next()?;
            let of = |value: fn(&Phase) -> f64| median(&self.phases(side, event).map(value).collect::<Vec<_>>());
            let took = time(of(|phase| phase.took_s) * 1e6);
            let took = match of(|phase| phase.amount as f64) {
                _ if event == Event::Quiet => String::new(),
                0.0 => took,
                logins if event == Event::Logins => format!("{took} for {logins:.0} logins"),
                bytes => format!("{took} for {}", size(bytes)),
            };
            let latency = [of(|phase| phase.latency.p50_us), of(|phase| phase.latency.p99_us), of(|phase| phase.latency.max_us)];
            let errors: u64 = self.phases(side, event).map(|phase| phase.errors.count).sum();
            Some(format!("{} | {} | {took} | {} | {errors}", event.title(), self.names[side], latency.map(time).join(" | ")))
        };
        let rows = self.pause_events.iter().flat_map(|event| [row(*event, 0), row(*event, 1)]).flatten();
        let error = |phase: &Phase| Some(format!("\nError during {}: {}\n", phase.event.title(), phase.errors.first.as_ref()?));
        let errors: String = self.pauses.iter().flatten().flatten().filter_map(error).collect();
        let intro = format!("{PACE_PER_S} puts a second are due, whatever the server does. Medians over the rounds.");
        section("Pauses", &intro, "event | server | took | p50 | p99 | greatest | errors", rows) + &errors
    }

    fn limits(&self) -> String {
        let intro = "What no server can exceed here: a server that does nothing but answer, on the same transport with the same generator; \
                     and one thread that appends and calls fdatasync.";
        let transport = self.transport.iter().map(|(row, round)| format!("{} | {}", row.title, line(std::slice::from_ref(round))));
        let disk = self.syncs.map(|Syncs { per_second, latency }| {
            format!("fdatasync | {} | {} | {} | | | | | | |", count(per_second), time(latency.p50_us), time(latency.p99_us))
        });
        section("Limits", intro, &format!("load | {LINE_HEADER}"), transport.chain(disk))
    }

    fn growth(&self) -> String {
        let [a, b] = &self.names;
        let intro = format!(
            "Operations/s of {b}, and the ratio to {a}. A row fails when it falls faster than the logarithm of the number of revisions \
             stored, counted from the smallest size."
        );
        let name = |size: &Size| match size.versions {
            1 => format!("{} keys", whole(size.keys)),
            versions => format!("{} keys x {versions}", whole(size.keys)),
        };
        let cell = |row: &Measured| {
            let (a, b) = (row.median(0, Metric::Throughput)?, row.median(1, Metric::Throughput)?);
            Some(format!("{} ({} x)", count(b), three_digits(b / a)))
        };
        let rows = self.sizes.iter().take(1).flat_map(|size| &size.rows).enumerate().map(|(index, first)| {
            let cells: Vec<_> = self.sizes.iter().map(|size| size.rows.get(index).and_then(cell).unwrap_or("?".into())).collect();
            format!("{} | {} | {}", first.row.title, cells.join(" | "), if self.falls_slowly(index) { "pass" } else { "**miss**" })
        });
        section("Growth", &intro, &format!("workload | {} |", self.sizes.iter().map(name).collect::<Vec<_>>().join(" | ")), rows)
    }

    /// Whether the row has no errors, and B's time per operation grows no faster than the logarithm of the number of revisions, relative to
    /// the smallest size.
    fn falls_slowly(&self, row: usize) -> bool {
        let points = self.sizes.iter().map(|size| {
            let row = size.rows.get(row).filter(|row| row.errors() == 0)?;
            Some((((size.keys * size.versions) as f64).ln(), row.median(1, Metric::Throughput)?))
        });
        let Some(mut points) = points.collect::<Option<Vec<_>>>() else { return false };
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let Some(first) = points.first().copied() else { return true };
        points.iter().all(|point| point.1 >= first.1 * first.0 / point.0)
    }

    pub fn json(&self) -> Value {
        let measured = |row: &Measured| {
            json!({
                "name": row.row.name, "title": row.row.title, "clients": row.row.clients,
                "a": row.sides[0].iter().map(round_json).collect::<Vec<_>>(), "b": row.sides[1].iter().map(round_json).collect::<Vec<_>>(),
            })
        };
        let rows = |rows: &[Measured]| rows.iter().map(measured).collect::<Vec<_>>();
        let variant =
            |all: &[Measured]| json!({ "comparison": findings(all).map(|finding| finding.json()).collect::<Vec<_>>(), "rows": rows(all) });
        json!({
            "a": self.names[0], "b": self.names[1], "is_quick": self.is_quick,
            "machine": self.facts.iter().map(|(name, fact)| ((*name).to_string(), json!(fact))).collect::<serde_json::Map<_, _>>(),
            "proxy": self.proxy.iter().map(proxy::Figure::json).collect::<Vec<_>>(),
            "floor": rows(&self.floor), "nodes": rows(&self.nodes),
            "delayed": self.delayed.iter().map(|row| json!({ "round_trip_ms": row.round_trip_ms, "row": measured(&row.measured) })).collect::<Vec<_>>(),
            "comparison": self.findings().iter().map(Finding::json).collect::<Vec<_>>(),
            "rows": rows(&self.rows), "in_process": variant(&self.embedded), "users": variant(&self.users),
            "baseline": variant(&self.baseline),
            "pauses": self.pauses.iter().map(|[a, b]| {
                json!({ "a": a.iter().map(phase_json).collect::<Vec<_>>(), "b": b.iter().map(phase_json).collect::<Vec<_>>() })
            }).collect::<Vec<_>>(),
            "limits": {
                "transport": self.transport.iter().map(|(row, round)| json!({ "name": row.name, "title": row.title, "round": round_json(round) })).collect::<Vec<_>>(),
                "fdatasync": self.syncs.map(|syncs| json!({ "per_s": syncs.per_second, "p50_us": syncs.latency.p50_us, "p99_us": syncs.latency.p99_us })),
            },
            "threads": self.scaling.iter().flat_map(|row| &row.0).map(|(threads, row)| json!({ "threads": threads, "row": measured(row) })).collect::<Vec<_>>(),
            "growth": self.sizes.iter().map(|size| json!({ "keys": size.keys, "versions": size.versions, "rows": rows(&size.rows) })).collect::<Vec<_>>(),
        })
    }
}

fn findings(rows: &[Measured]) -> impl Iterator<Item = Finding> {
    rows.iter().flat_map(Measured::findings)
}

/// A section that compares the second server with itself, in the two ways that `columns` names.
fn variants(title: &str, intro: &str, columns: &str, rows: &[Measured]) -> String {
    let (intro, header) = (format!("{intro} Medians over the rounds."), format!("workload | {columns} | ratio"));
    section(title, &intro, &header, findings(rows).map(|finding| format!("{} | {}", finding.title, finding.cells()))) + &errors(rows)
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

fn phase_json(phase: &Phase) -> Value {
    let point = |point: &Point| json!([point.at_s, point.latency.p50_us, point.latency.p99_us, point.latency.max_us]);
    json!({
        "event": phase.event.title(), "took_s": phase.took_s, "amount": phase.amount, "p50_us": phase.latency.p50_us, "p99_us": phase.latency.p99_us,
        "max_us": phase.latency.max_us, "errors": phase.errors.count, "first_error": phase.errors.first,
        "points_s_p50_p99_max_us": phase.points.iter().map(point).collect::<Vec<_>>(),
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
        let server = Some(harness::Usage { cpu_s: 1.0, resident_mb: 100.0, peak_mb: 100.0, written_mb: 1.0 });
        let latency = Latency { p99_us, ..Latency::default() };
        Round { seconds: 1.0, operations: per_second, accounted_operations: per_second, latency, server, ..Round::default() }
    }

    fn put_64(a: &[u64], b: &[u64]) -> Measured {
        let row = *ROWS.iter().find(|row| row.name == "put-64").unwrap();
        let rounds = |all: &[u64], p99: f64| all.iter().map(|per_second| round(*per_second, p99)).collect();
        Measured { row, sides: [rounds(a, 10_000.0), rounds(b, 5000.0)] }
    }

    #[test]
    fn rounds_are_paired_and_checked_against_bounds() {
        let measured = put_64(&[10_000, 20_000, 10_000], &[28_000, 56_000, 29_000]);
        let findings = measured.findings();
        assert_eq!(findings[0].ratio(), Some(Spread { median: 2.8, min: 2.8, max: 2.9 }));
        let verdicts: Vec<_> = findings.iter().map(Finding::verdict).collect();
        // The ratios, with (must, aim): throughput 2.8 (2.6, 3.5); CPU 0.36 (0.45, 0.25); p99 0.5 (0.6, 0.3); bytes 0.36 (1, 0.5).
        assert_eq!(verdicts, [Verdict::Pass, Verdict::Pass, Verdict::Pass, Verdict::Aim]);
        assert_eq!(put_64(&[10_000], &[15_000]).findings()[0].verdict(), Verdict::Miss);
        assert_eq!(put_64(&[], &[15_000]).findings()[0].verdict(), Verdict::Unknown);
        let mut wrong = put_64(&[10_000], &[90_000]);
        wrong.sides[1][0].errors.record("wrong response");
        assert_eq!(wrong.findings()[0].verdict(), Verdict::Errors);
    }

    #[test]
    fn growth_is_compared_with_the_logarithm() {
        let size = |keys, per_second| Size { keys, versions: 1, rows: vec![put_64(&[1000], &[per_second])] };
        let grown = |last| Report { sizes: vec![size(10_000, 30_000), size(1_000_000, last)], ..Report::default() };
        assert!(grown(20_001).falls_slowly(0));
        assert!(!grown(19_999).falls_slowly(0));
    }

    #[test]
    fn only_selected_pauses_are_reported() {
        let events = [Event::Quiet, Event::Snapshot];
        let latency = Latency { p99_us: 900.0, ..Latency::default() };
        let phases = events.map(|event| Phase { event, took_s: 1.0, amount: 0, latency, errors: Default::default(), points: Vec::new() });
        let text = Report { pause_events: events.into(), pauses: vec![[phases.to_vec(), phases.to_vec()]], ..Report::default() }.markdown();
        assert!(text.contains("| snapshot |") && text.contains("1 of 1 bounds hold") && !text.contains("compaction"), "{text}");
    }

    #[test]
    fn report_has_every_table_and_valid_json() {
        let report = Report {
            names: ["etcd".into(), "quorate".into()],
            rows: vec![put_64(&[10_000], &[28_000])],
            embedded: vec![put_64(&[10_000], &[15_000])],
            sizes: vec![Size { keys: 10_000, versions: 1, rows: vec![put_64(&[1], &[2])] }],
            syncs: Some(Syncs { per_second: 1.0, latency: Latency::default() }),
            ..Report::default()
        };
        let text = report.markdown();
        for part in [
            "## Comparison",
            "## Details",
            "## In the process",
            "## Limits",
            "## Growth",
            "6 of 8 bounds hold",
            "Missed: put, 64 clients (operations/s)",
            "2.80 (2.80 to 2.80) |",
        ] {
            assert!(text.contains(part), "no {part} in\n{text}");
        }
        for table in text.split("\n\n").filter(|part| part.starts_with('|')) {
            let columns: Vec<_> = table.lines().filter(|line| line.starts_with('|')).map(|line| line.matches('|').count()).collect();
            assert!(columns.windows(2).all(|pair| pair[0] == pair[1]), "{columns:?} in\n{table}");
        }
        assert_eq!(report.json()["comparison"][0]["verdict"], "pass");
    }
}
