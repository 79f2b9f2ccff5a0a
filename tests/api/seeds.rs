//! The shared parts of the two comparisons with random requests, `differential.rs` and `auth/random.rs`.

use std::collections::BTreeMap;

use harness::generate::{Known, Op, has_open_delete, has_put};
use harness::pb::*;
use harness::render::{self, outcome};
use harness::setting;
use harness::users::User;

use crate::note;

/// The number of seeds that run concurrently. Concurrency helps because a run mostly waits for responses and events.
const JOBS: usize = 4;

/// The key that is written to advance the revision.
pub const FILLER: &str = "filler";

/// How often each kind of step and each error occurred.
pub type Tally = BTreeMap<String, usize>;

/// Calls `run` with each seed and the number of operations, as the environment selects them. Prints the sum of the tallies.
pub fn run_seeds(default_ops: u64, run: impl AsyncFn(u64, usize) -> Tally + Sync) {
    let ops = setting("QUORATE_DIFF_OPS").unwrap_or(default_ops) as usize;
    let seeds: Vec<u64> = match setting("QUORATE_DIFF_SEED").unwrap_or(0) {
        0 => (1..=setting("QUORATE_DIFF_SEEDS").unwrap_or(2)).collect(),
        one => vec![one],
    };
    let run = &|seed| tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(run(seed, ops));
    let mut tally = Tally::new();
    for some in seeds.chunks(JOBS) {
        let tallies: Vec<_> = std::thread::scope(|threads| {
            let running: Vec<_> = some.iter().map(|seed| threads.spawn(move || run(*seed))).collect();
            // The failed thread has already printed its error.
            running.into_iter().map(|thread| thread.join().expect("the members should not differ")).collect()
        });
        for (what, count) in tallies.into_iter().flatten() {
            *tally.entry(what).or_default() += count;
        }
    }
    for (what, count) in tally {
        println!("{count:>8} {what}");
    }
}

/// The progress and the findings of one seed.
#[derive(Default)]
pub struct Report {
    /// The name of the test, for the command that reproduces a difference.
    test: &'static str,
    seed: u64,
    ops: usize,
    /// The number of operations so far.
    pub count: usize,
    pub differences: u64,
    pub tally: Tally,
}

impl Report {
    pub fn new(test: &'static str, seed: u64, ops: usize) -> Report {
        Report { test, seed, ops, ..Report::default() }
    }

    /// Prints a difference, if there is one. Fails the test when `QUORATE_DIFF_STOP_AT` differences are found.
    pub fn compare(&mut self, state: impl std::fmt::Debug, request: impl std::fmt::Debug, expected: &str, found: &str) {
        if expected == found {
            return;
        }
        let first = expected.lines().zip(found.lines()).take_while(|(a, b)| a == b).count();
        let Report { test, seed, count, ops, .. } = self;
        let message = format!(
            "seed {seed}, operation {count} ({state:?}): the members differ\nREQUEST: {request:?}\nETCD: {expected}\nFOUND: {found}\n\
             first in line {first}:\n  etcd:  {:?}\n  found: {:?}\nREPRODUCE WITH: QUORATE_DIFF_SEED={seed} QUORATE_DIFF_OPS={ops} \
             cargo test --test api {test} -- --include-ignored --nocapture",
            expected.lines().nth(first),
            found.lines().nth(first),
        );
        self.differences += 1;
        assert!(self.differences < setting("QUORATE_DIFF_STOP_AT").unwrap_or(1), "{message}");
        println!("{message}\n");
    }

    /// Counts a step by its kind, the first word of `step`, and by its error.
    pub fn count_step(&mut self, step: &str, answer: &str) {
        let name = step.split(['(', ' ', ')']).next().unwrap_or_default();
        let error = answer.lines().next().filter(|line| line.starts_with("ERROR")).unwrap_or("ok");
        self.add(&format!("{name}: {error}"), 1);
    }

    pub fn add(&mut self, what: &str, count: usize) {
        *self.tally.entry(what.into()).or_default() += count;
    }
}

/// Sends a request that needs no Watch stream to the member named `member`, and returns the printed outcome.
pub async fn send(user: &User, member: &str, op: Op) -> String {
    let (mut kv, mut lease) = (user.kv(), user.lease());
    match op {
        Op::Put(r) => outcome(kv.put(r).await, render::put),
        Op::Range(r) => outcome(kv.range(r.clone()).await, |a| render::range(a, &r)),
        Op::Delete(r) => outcome(kv.delete_range(r).await, render::delete),
        Op::Txn(r) => outcome(kv.txn(r.clone()).await, |a| render::txn(a, &r)),
        Op::Compact(r) => {
            let first = outcome(kv.compact(r).await, render::compact);
            if first.starts_with("ERROR") {
                return first;
            }
            // Waits until the data is removed.
            let wait = CompactionRequest { revision: r.revision, physical: true };
            format!("{first}; then {}", outcome(kv.compact(wait).await, render::compact))
        }
        Op::Grant(r) => outcome(lease.lease_grant(r).await, |a| render::grant(a, true)),
        Op::GrantAndRevoke(r) => match lease.lease_grant(r).await {
            Ok(granted) => {
                let id = granted.get_ref().id;
                let revoked = outcome(lease.lease_revoke(LeaseRevokeRequest { id }).await, render::revoke);
                format!("{}; then {revoked}", render::grant(granted.get_ref(), r.id != 0))
            }
            Err(status) => render::error(&status),
        },
        Op::Revoke(r) => outcome(lease.lease_revoke(r).await, render::revoke),
        Op::TimeToLive(r) => outcome(lease.lease_time_to_live(r).await, render::ttl),
        Op::Leases => outcome(lease.lease_leases(LeaseLeasesRequest {}).await, render::leases),
        Op::KeepAlive(r) => match lease.lease_keep_alive(tokio_stream::iter([r])).await {
            Ok(answers) => {
                let (mut answers, mut out) = (answers.into_inner(), String::new());
                loop {
                    match answers.message().await {
                        Ok(Some(answer)) => note!(out, "{}", render::keep_alive(&answer)),
                        Ok(None) => return out + "end",
                        Err(status) => return out + &render::error(&status),
                    }
                }
            }
            Err(status) => render::error(&status),
        },
        Op::HashKv(r) => outcome(user.maintenance().hash_kv(r).await, render::hash_kv),
        Op::Members => outcome(user.cluster().member_list(MemberListRequest { linearizable: true }).await, |a| render::members(a, member)),
        Op::Alarms(r) => outcome(user.maintenance().alarm(r).await, render::alarm),
        Op::Watch(..) | Op::CancelWatch(..) | Op::Reopen(_) => unreachable!("needs a Watch stream"),
        Op::Barrier | Op::FullState => unreachable!("composed of other steps"),
    }
}

/// Records the effect of a request, given the reference's printed outcome.
pub fn track(known: &mut Known, op: Op, answer: &str) {
    match op {
        Op::Compact(r) if !answer.starts_with("ERROR") => known.compacted = r.revision,
        Op::Txn(r) if has_open_delete(&r) && has_put(&r) && answer.starts_with("TXN") => known.poisoned.push(known.revision),
        Op::Watch(stream, r) if answer.starts_with("WATCH") && !answer.contains("canceled=true") => {
            let id = answer.split("id=").nth(1).and_then(|id| id.split(' ').next()?.parse().ok()).expect("a created watch has an id");
            known.watches[stream].push((id, r.start_revision));
        }
        Op::CancelWatch(stream, id) => known.watches[stream].retain(|watch| watch.0 != id),
        Op::Reopen(stream) => known.watches[stream].clear(),
        _ => {}
    }
}
