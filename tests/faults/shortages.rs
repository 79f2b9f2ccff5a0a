//! The sweep: EMFILE, EAGAIN and EINTR from each call that can return them, once and for some seconds.
//!
//! A survey finds the [points](harness::shortages) of a [workload](workloads). Each run of the workload then fails a few points of
//! each phase, and [checks](trial) the outcome. The members must serve within [`RECOVERY_MAX`] after each fault.
//!
//! `QUORATE_SHORTAGE_POINTS` keeps only the points whose description contains its text, and `QUORATE_SHORTAGE_JOBS` sets how many runs
//! share the machine. The tests need Linux 5.19, and no root.

mod limits;
mod trial;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use harness::shortages::{self, Fault, Injector, Outcome, Point, Site};
use harness::{lock, setting};

use trial::Trial;

const RECOVERY_MAX: Duration = Duration::from_secs(5);

/// The most points of one phase in a run, for each round. A fault may hide a later point, which is then tried again in the next round.
const ROUNDS: [usize; 3] = [4, 3, 2];

const SERVER: &str = "shortages::sweep_of_a_server";
const NODES: &str = "shortages::sweep_of_three_nodes";

#[test]
#[ignore = "slow"]
fn sweep_of_a_server() {
    match Injector::connect() {
        Some(injector) => Trial::run(injector, workloads::server),
        None => sweep(SERVER, select(survey(SERVER), &[]), 8),
    }
}

#[test]
#[ignore = "slow"]
fn sweep_of_three_nodes() {
    match Injector::connect() {
        Some(injector) => Trial::run(injector, workloads::nodes),
        None => sweep(NODES, select(survey(NODES), &survey(SERVER)), 2),
    }
}

/// Points at which a member used to stop, panic or hang. The time of the recovery is not checked, because other tests load the machine.
#[test]
#[ignore = "needs seccomp notifications"]
fn sample_of_the_sweep() {
    let point = |phase: &str, fault, is_lasting, thread: &str, call, file: &str| Point {
        phase: phase.into(),
        fault,
        site: Site { thread: thread.into(), call, file: file.into(), stack: 0 },
        is_lasting,
    };
    let runs = vec![
        // sled's pool, and the first thread of a blocking pool.
        vec![point("start", Fault::Threads, true, "quorate-flush", "clone", "")],
        vec![
            point("start", Fault::Threads, false, "quorate-#", "clone", ""),
            point("segment", Fault::Interrupt, false, "quorate-log-spa", "fallocate", "wal/new.tmp"),
        ],
        vec![
            point("segment", Fault::Descriptors, true, "quorate-log-spa", "openat", "wal/new.tmp"),
            point("backup", Fault::Threads, true, "host", "clone", ""),
        ],
        vec![point("promotion", Fault::Descriptors, true, "quorate-read-#", "openat", "state/CURRENT.new")],
    ];

    let jobs = runs.len();
    for (points, outcome) in run_all(SERVER, runs, jobs) {
        assert!(outcome.failure.is_none(), "{}", describe(&outcome));
        assert_eq!(outcome.injected, points);
    }
}

/// Surveys a workload, and checks that it has done what its phases are named after.
fn survey(test: &str) -> Vec<Point> {
    let points = shortages::survey(test);
    for (phase, file) in [("segment", "wal/new.tmp"), ("compaction", "CURRENT.new"), ("backup", "unfinished"), ("promotion", "incoming")] {
        assert!(points.iter().any(|point| point.phase == phase && point.site.file.contains(file)), "{phase} has not touched {file}");
    }
    points
}

/// Chooses the injection points among the calls of a survey, so that no run repeats another. `swept` has the calls of another sweep.
///
/// | fault | once | lasting |
/// |---|---|---|
/// | no descriptor or thread | each site | each file that a thread opens at a new site in a phase, and each of its kinds of call there |
/// | interrupt | each kind of call on each file | each kind of call |
fn select(found: Vec<Point>, swept: &[Point]) -> Vec<Point> {
    let mut seen = BTreeSet::new();
    let mut choose = |point: &Point| {
        let mut is_new = |is_lasting: bool, phase: &str, site: Site| seen.insert((point.fault, is_lasting, phase.to_owned(), site));
        let on_file = Site { stack: 0, ..point.site.clone() };
        let of_kind = Site { file: String::new(), ..on_file.clone() };
        let of_any_thread = |site: Site| Site { thread: String::new(), ..site };

        let (once, lasting) = if point.fault == Fault::Interrupt {
            (is_new(false, "", of_any_thread(on_file.clone())), is_new(true, "", of_any_thread(of_kind)))
        } else {
            let is_new_site = is_new(false, "", of_any_thread(point.site.clone()));
            let is_new_file = is_new_site && (point.fault == Fault::Threads || is_new(true, &point.phase, on_file.clone()));
            (is_new_site, is_new(true, &point.phase, of_kind) || is_new_file)
        };
        let site = if point.fault == Fault::Interrupt { on_file } else { point.site.clone() };
        let chosen = [(once, false), (lasting, true)].into_iter().filter(|(is_chosen, _)| *is_chosen);
        chosen.map(|(_, is_lasting)| Point { is_lasting, site: site.clone(), ..point.clone() }).collect::<Vec<_>>()
    };

    swept.iter().for_each(|point| drop(choose(point)));
    found.iter().flat_map(choose).collect()
}

fn sweep(test: &str, mut points: Vec<Point>, jobs: u64) {
    let wanted = std::env::var("QUORATE_SHORTAGE_POINTS").unwrap_or_default();
    points.retain(|point| point.to_string().contains(&wanted));
    let total = points.len();
    let counts: Vec<_> = by_phase(&points).iter().map(|(phase, points)| format!("{phase} {}", points.len())).collect();
    println!("{test}: {total} injection points: {}", counts.join(", "));

    let mut outcomes = Vec::new();
    for most in ROUNDS {
        let runs = distribute(&points, most);
        println!("{} points in {} runs", points.len(), runs.len());
        outcomes.extend(run_all(test, runs, setting("QUORATE_SHORTAGE_JOBS").unwrap_or(jobs) as usize));
        points.retain(|point| !outcomes.iter().any(|(_, outcome)| outcome.injected.contains(point)));
    }

    // The other runs may have slowed a recovery down, so it counts as too slow only if it is so with the machine to itself.
    for (_, outcome) in &mut outcomes {
        if let Some(point) = outcome.slowest.clone().filter(|_| outcome.failure.is_none() && outcome.recovery > RECOVERY_MAX) {
            let before = outcome.recovery;
            *outcome = shortages::run(test, std::slice::from_ref(&point));
            println!("{point}: the recovery took {before:?}, and {:?} alone", outcome.recovery);
        }
    }

    points.iter().for_each(|point| println!("not reached: {point}"));
    let slowest = outcomes.iter().map(|(_, outcome)| outcome.recovery).max().unwrap_or_default();
    println!("{test}: {} of {total} points were reached; the slowest recovery took {slowest:?}", total - points.len());

    let failed = outcomes.iter().map(|(_, outcome)| outcome).filter(|outcome| outcome.failure.is_some() || outcome.recovery > RECOVERY_MAX);
    let failed: Vec<_> = failed.map(describe).collect();
    assert!(failed.is_empty(), "{} runs have failed:\n\n{}", failed.len(), failed.join("\n\n"));
    // Some calls depend on timing, but most must occur in each run, or the sweep proves little.
    assert!(points.len() * 4 < total, "too few points were reached");
}

fn by_phase(points: &[Point]) -> BTreeMap<&str, Vec<Point>> {
    let mut phases: BTreeMap<&str, Vec<Point>> = BTreeMap::new();
    for point in points {
        phases.entry(&point.phase).or_default().push(point.clone());
    }
    phases
}

/// Distributes points over as few runs as possible, each with at most `most` points of a phase. Neighbours go to different runs.
fn distribute(points: &[Point], most: usize) -> Vec<Vec<Point>> {
    let mut runs = Vec::new();
    for points in by_phase(points).into_values() {
        // The late phases use as few runs as they can, so that the other runs end early.
        let count = points.len().div_ceil(most);
        runs.resize(runs.len().max(count), Vec::new());
        for (at, point) in points.into_iter().enumerate() {
            runs[at % count].push(point);
        }
    }
    runs
}

fn run_all(test: &str, runs: Vec<Vec<Point>>, jobs: usize) -> Vec<(Vec<Point>, Outcome)> {
    let runs = Mutex::new(runs.into_iter());
    let work = || {
        let outcomes = std::iter::from_fn(|| lock(&runs).next()).map(|points| {
            let outcome = shortages::run(test, &points);
            if outcome.failure.is_some() {
                println!("failed: {}", describe(&outcome));
            }
            (points, outcome)
        });
        outcomes.collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    })
}

fn describe(outcome: &Outcome) -> String {
    let points: Vec<_> = outcome.injected.iter().map(Point::to_string).collect();
    format!("[{}], recovery {:?}\n{}", points.join("; "), outcome.recovery, outcome.failure.as_deref().unwrap_or_default())
}
