//! Whole clusters in simulated time, from seeds: the members run the real code, and the seed decides the delay of each message and each
//! disk write, which members crash and lose unsynced data, which are paused or disconnected, and which join and leave.
//!
//! A healthy majority then has to serve while the faults of the other members last (see `liveness.rs`), and those must not mislead
//! their clients (see `outsiders.rs`). After that all faults are healed and the result is checked (see `verify.rs`). The same seed gives
//! the same run if tokio is built with `tokio_unstable`; the alias `cargo sim` makes such a build, optimised and in its own target
//! directory.
//!
//! ```text
//! cargo sim                                                     # new seeds for 20 seconds, and all seeds that ever failed
//! QUORATE_SIM_SECONDS=120 cargo sim                             # ... for 2 minutes
//! QUORATE_SIM_FROM=1 QUORATE_SIM_SEEDS=10000 cargo sim          # this range of seeds
//! QUORATE_SIM_FROM=17 QUORATE_SIM_SEEDS=1 QUORATE_SIM_TRACE=/tmp/trace cargo sim   # one seed, with its trace in a file
//! QUORATE_SIM_FAULT=EarlyAcknowledgement QUORATE_SIM_FROM=1 cargo sim random_seeds # with a built-in bug, which must be found
//! ```
//! `nodes.rs` runs embedded nodes in the same way, and `auto.rs` members with `initial-cluster-state=auto`. `disasters.rs` adds backups,
//! restores and recoveries to both. `calm.rs` has no faults, and checks that no guard fires.
//!
//! The checkers are tested too: `checkers_find_built_in_bugs` runs with each of the bugs that can be built into the members. Coverage is
//! checked as well: a run of [`COVERAGE_SEEDS`] seeds or more must have seen all of [`REQUIRED_EVENTS`].
mod auto;
mod calm;
mod disasters;
mod distance;
mod faults;
mod joint;
mod liveness;
mod load;
mod logs;
mod nodes;
mod one_way;
mod operations;
mod outsiders;
mod requests;
mod scenario;
mod service;
mod space;
mod verify;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::{lock, setting};
use quorate::internals::sim::{Cluster, Fault};

use scenario::Report;

/// Seeds that have found a bug, each with a short description. They run every time.
const FAILED_BEFORE: &[(u64, &str)] = &[
    (136, "a leader counted on a follower with a stalled disk, which answered heartbeats and took no entries"),
    (1762, "a member that was removed before it received anything kept running forever"),
    (3014, "a leader without streams kept its role with a full disk"),
    (3140, "a leader without streams kept its role while too few followers accepted entries"),
    (100_373, "a leader without streams kept its role behind slow links"),
    (3_904_326, "a follower accepted more entries than it had reserved space for, and then had no room for its vote"),
    (4_001_991, "the checker gave a grant and its renewal one timeout together, at a distant follower"),
    (4_002_213, "a unary snapshot chunk held the simulated link, so that no heartbeat passed"),
    (4_201_172, "a leader kept its role although a member without streams could not call it"),
    (4_300_702, "a member that no other could call was elected again and again"),
    (5_000_247, "a successor did not count followers that had lost entries towards its quorum"),
    (6_000_300, "a new leader whose appends never arrived found no follower with a long enough log"),
    (6_001_149, "a leader that could not send its entries was elected again and again"),
    (6_001_702, "a member without streams that nobody could call did not learn that it was behind"),
    (6_002_820, "a leader kept its role while its snapshot never reached the only follower, which was joining"),
    (6_003_724, "leaders kept handing over to a member that reached more voters, but could not be sent the log"),
    (6_003_785, "a follower that could not call its leader never finished a round of pre-votes between two heartbeats"),
    (8_002_233, "a joining member forgot its lag at each change of the leader, the only peer whose commits it counted"),
    (825_844_720, "a leader without streams kept its role although its quorum depended on a follower with a full disk"),
    (2_000_016_774, "a snapshot was installed over a longer log that had its last entry"),
    (3_000_002_557, "the checker read at a member whose removal took effect late"),
];

/// Events that must occur at least once in a run of [`COVERAGE_SEEDS`] seeds; otherwise the simulation no longer covers them.
const REQUIRED_EVENTS: &[&str] = &[
    "bookmarks",
    "calls of Heartbeat",
    "calls of InstallSnapshot",
    "calls of Propose",
    "calls of PutSnapshot",
    "calls of ReadIndex",
    "calls of Renew",
    "calls of TransferLeader",
    "calls of Vote",
    "compactions",
    "earlier revisions read",
    "faulty members that failed their health check",
    "faulty members that served",
    "guards that held",
    "leases",
    "leases whose end was timed",
    "liveness rounds",
    "members joined",
    "members removed",
    "moves of the lead",
    "promotions",
    "replacements before lasting faults",
    "rollbacks before lasting faults",
    "spans read",
    "turns of a lock",
    "waiters that lost their lease",
    "writes without an answer that took effect",
];
const COVERAGE_SEEDS: u64 = 200;

/// The bugs that can be built in, each with a word from the error of the checker that finds it.
const BUILT_IN_BUGS: [(Fault, &str); 10] = [
    (Fault::EarlyReads, "stale: "),
    (Fault::EarlyAcknowledgement, ""),
    (Fault::UnconfirmedReads, "stale: "),
    (Fault::UnsureRenewals, "lease"),
    (Fault::NoCheckQuorum, "liveness: "),
    (Fault::NoHandoverOnFullDisk, "liveness: "),
    (Fault::LateRepliesDropped, "liveness: "),
    (Fault::HiddenVoters, "liveness: "),
    (Fault::NoShedding, "shedding: "),
    (Fault::OutcomesIgnored, ""),
];

/// The number of seeds within which a bug must be found. It is several times the number that is normally needed.
const DETECTION_SEEDS_MAX: u64 = 20;

/// The same for a bug at which no faults are aimed.
const UNAIMED_SEEDS_MAX: u64 = 300;

/// How long new seeds run by default.
const SECONDS: u64 = 20;

thread_local! {
    /// Panics of tasks, which tokio catches.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

fn listen_for_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            // With a built-in bug panics are expected, and printing a backtrace takes longer than a run.
            if !IS_EXPECTED.get() {
                before(info);
            }
        }));
    });
}

/// Runs one seed, and checks the result.
fn run(seed: u64, fault: Option<Fault>, record_events: bool) -> Report {
    play(seed, fault, aim_at(fault), record_events)
}

fn aim_at(fault: Option<Fault>) -> Option<Fault> {
    fault.filter(|fault| !faults::needs_no_aim(*fault))
}

/// Like `run`, with faults that reveal the bug `aim`, whether or not it is built in.
fn play(seed: u64, fault: Option<Fault>, aim: Option<Fault>, record_events: bool) -> Report {
    simulate(seed, fault, |cluster| scenario::play(cluster, seed, aim, record_events))
}

/// Runs a scenario, and adds the panics of its tasks to its report.
fn simulate<F: Future<Output = Report>>(seed: u64, fault: Option<Fault>, scenario: impl FnOnce(Arc<Cluster>) -> F) -> Report {
    listen_for_panics();
    PANICS.take();
    IS_EXPECTED.set(fault.is_some());
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a temporary directory");
    let mut report = quorate::internals::sim::run(seed, fault, dir.path(), async |cluster: Arc<Cluster>| {
        let scenario = scenario(cluster.clone());
        if std::env::var_os("QUORATE_SIM_TRACE").is_some() { logs::with_logs(cluster, scenario).await } else { scenario.await }
    });
    IS_EXPECTED.set(false);
    report.violations.extend(PANICS.take().into_iter().map(|panic| format!("a task has panicked: {panic}")));
    report
}

/// A kind of simulation, which a test runs for many seeds.
struct Suite {
    /// The name of that test.
    test: &'static str,
    run: fn(u64, Option<Fault>, bool) -> Report,
    failed_before: &'static [(u64, &'static str)],
    required_events: &'static [&'static str],
    built_in_bugs: &'static [(Fault, &'static str)],
}

const MEMBERS: Suite =
    Suite { test: "random_seeds", run, failed_before: FAILED_BEFORE, required_events: REQUIRED_EVENTS, built_in_bugs: &BUILT_IN_BUGS };

impl Suite {
    fn fault(&self) -> Option<Fault> {
        let name = std::env::var("QUORATE_SIM_FAULT").ok()?;
        let all: Vec<Fault> = self.built_in_bugs.iter().map(|(fault, _)| *fault).collect();
        let found = all.iter().copied().find(|fault| format!("{fault:?}") == name);
        Some(found.unwrap_or_else(|| panic!("QUORATE_SIM_FAULT={name}: there are {all:?}")))
    }

    fn describe(&self, seed: u64, fault: Option<Fault>, report: &Report) -> String {
        let shown: String = report.violations.iter().take(5).map(|violation| format!("  {violation}\n")).collect();
        let fault = fault.map_or_else(String::new, |fault| format!("QUORATE_SIM_FAULT={fault:?} "));
        let command = format!("{fault}QUORATE_SIM_FROM={seed} QUORATE_SIM_SEEDS=1 QUORATE_SIM_TRACE=trace.txt cargo sim {}", self.test);
        format!("seed {seed}: {} violations, starting with\n{shown}to reproduce: {command}", report.violations.len())
    }
}

/// Runs seeds on all processors. Returns the reports of the seeds that failed, and the total counts of the events seen.
fn run_all(suite: &Suite, seeds: impl Iterator<Item = u64> + Send, fault: Option<Fault>) -> (Vec<String>, BTreeMap<String, u64>) {
    let jobs = setting("QUORATE_SIM_JOBS").unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |n| n.get() as u64));
    let (seeds, failed, sums) = (Mutex::new(seeds), Mutex::new(Vec::new()), Mutex::new(BTreeMap::new()));
    let (many, done) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while !many.load(SeqCst) {
                    let Some(seed) = lock(&seeds).next() else { return };
                    let report = (suite.run)(seed, fault, false);
                    let count = done.fetch_add(1, SeqCst) + 1;
                    if count % 500 == 0 {
                        println!("{count} seeds, {} failed", lock(&failed).len());
                    }
                    if !report.violations.is_empty() {
                        let text = suite.describe(seed, fault, &report);
                        println!("{text}");
                        lock(&failed).push(text);
                        many.store(lock(&failed).len() >= 20 || fault.is_some(), SeqCst);
                    }
                    let mut sums = lock(&sums);
                    *sums.entry("seeds".into()).or_insert(0) += 1;
                    for (event, times) in report.counts {
                        *sums.entry(event).or_insert(0) += times;
                    }
                }
            });
        }
    });
    (failed.into_inner().unwrap_or_default(), sums.into_inner().unwrap_or_default())
}

/// Runs the seeds that the environment selects.
fn check_seeds(suite: &Suite) {
    let fault = suite.fault();
    if let Ok(path) = std::env::var("QUORATE_SIM_TRACE") {
        let seed = setting("QUORATE_SIM_FROM").expect("QUORATE_SIM_TRACE is for one seed, QUORATE_SIM_FROM");
        let report = (suite.run)(seed, fault, true);
        std::fs::write(&path, report.lines.join("\n")).expect("failed to write the trace");
        assert!(report.violations.is_empty(), "{}", suite.describe(seed, fault, &report));
        return;
    }
    let began = Instant::now();
    let limit = Duration::from_secs(setting("QUORATE_SIM_SECONDS").unwrap_or(SECONDS));
    let from = setting("QUORATE_SIM_FROM").unwrap_or_else(|| rand::random_range(1..1_000_000_000));
    let seeds: Box<dyn Iterator<Item = u64> + Send> = match setting("QUORATE_SIM_SEEDS") {
        Some(count) => Box::new(from..from + count),
        None => Box::new((from..).take_while(move |_| began.elapsed() < limit)),
    };
    let failed_before = if fault.is_none() { suite.failed_before } else { &[] };
    let before = failed_before.iter().map(|(seed, _)| *seed);
    println!("new seeds from {from}");
    let (failed, sums) = run_all(suite, before.chain(seeds), fault);
    let unseen: Vec<&str> =
        suite.required_events.iter().copied().filter(|event| sums.get(*event).is_none_or(|times| *times == 0)).collect();
    let seeds = sums.get("seeds").copied().unwrap_or(0);
    let sums: String = sums.iter().map(|(event, times)| format!("\n  {times} {event}")).collect();
    println!("in {:?}:{sums}", began.elapsed());
    assert!(failed.is_empty(), "{} seeds failed; the first: {}", failed.len(), failed.first().map_or("", String::as_str));
    assert!(fault.is_some() || seeds < COVERAGE_SEEDS || unseen.is_empty(), "{seeds} seeds have never seen {unseen:?}");
}

/// Checks that each of a suite's built-in bugs violates its invariant, and that the same seed passes without the bug.
fn check_built_in_bugs(suite: &Suite) {
    for &(fault, word) in suite.built_in_bugs {
        let find = |seed| (suite.run)(seed, Some(fault), false).violations.into_iter().find(|violation| violation.starts_with(word));
        let found = (1..=3 * DETECTION_SEEDS_MAX).find_map(|seed| Some((seed, find(seed)?)));
        let (seed, violation) = found.unwrap_or_else(|| panic!("{fault:?} was not found"));
        assert_eq!((suite.run)(seed, None, false).violations, Vec::<String>::new(), "seed {seed} without {fault:?}");
        println!("{fault:?}: found by seed {seed}: {}", violation.lines().next().unwrap_or_default());
    }
}

#[test]
fn random_seeds_violate_no_invariant() {
    check_seeds(&MEMBERS);
}

/// A broken checker would pass every run, so the checkers must find each built-in bug. The same run without the bug must pass.
#[test]
fn checkers_find_built_in_bugs() {
    for (fault, word) in BUILT_IN_BUGS {
        let began = Instant::now();
        let find = |seed: u64| run(seed, Some(fault), false).violations.into_iter().find(|violation| violation.contains(word));
        let seeds = if faults::needs_no_aim(fault) { UNAIMED_SEEDS_MAX } else { DETECTION_SEEDS_MAX };
        let found = (1..=seeds).find_map(|seed| Some((seed, find(seed)?)));
        let Some((seed, violation)) = found else { panic!("{fault:?}: not found in {seeds} seeds") };
        let sound = play(seed, None, aim_at(Some(fault)), false);
        assert!(sound.violations.is_empty(), "seed {seed} has violations although {fault:?} is not built in: {:#?}", sound.violations);
        println!("{fault:?}: found by seed {seed} after {:.1?}: {}", began.elapsed(), violation.lines().next().unwrap_or_default());
    }
}

/// Two runs of a seed must be identical down to the last message, or a failing seed could not be reproduced.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs a tokio with a seedable RNG: cargo sim")]
fn same_seed_gives_same_run() {
    let mut lines = 0;
    let others = [&nodes::NODES, &auto::AUTO, &disasters::NODES, &disasters::AUTO, &calm::CALM];
    for (suite, seed) in (1..=6).map(|seed| (&MEMBERS, seed)).chain((1..=2).flat_map(|seed| others.map(|suite| (suite, seed)))) {
        let [once, again] = [(); 2].map(|()| (suite.run)(seed, None, true));
        if once.trace != again.trace {
            let differ = once.lines.iter().zip(&again.lines).position(|(a, b)| a != b).unwrap_or(0);
            let around = |lines: &[String]| lines.iter().skip(differ.saturating_sub(5)).take(8).cloned().collect::<Vec<_>>().join("\n");
            panic!("{}, seed {seed}, line {differ}:\n{}\n---\n{}", suite.test, around(&once.lines), around(&again.lines));
        }
        lines += once.trace.1;
    }
    assert!(lines > 6000, "{lines} lines in total: too few for a comparison");
}
