//! Sends random requests from random users to etcd and to the member under test, as `differential.rs` does. The same environment
//! variables apply.

use std::collections::BTreeMap;

use harness::generate::{KEYS, Known, LEASES, Op, STREAMS, has_open_delete, has_put};
use harness::pb::*;
use harness::{self, Kind, setting};

use crate::auth::requests::{Accounts, QUEUES, ROOT, Requests, SESSIONS, Step, Who, changes_accounts, root};
use crate::auth::side::Side;
use crate::auth::{keys, release};

/// The key that is written to advance the revision.
const FILLER: &[u8] = b"filler";

/// Both members, and the state that the test tracks for them.
struct Pair {
    reference: Side,
    subject: Side,
    known: Known,
    accounts: Accounts,
    seed: u64,
    count: usize,
    ops: usize,
    /// The number of differences found, and the number at which the test stops.
    differences: u64,
    max_differences: u64,
    tally: BTreeMap<String, usize>,
}

impl Pair {
    async fn start(reference: Kind, subject: Kind, flags: &[&str], seed: u64, ops: usize) -> Pair {
        let is_old = release(&reference) < [3, 7];
        let (reference, subject) = tokio::join!(Side::start(reference, flags), Side::start(subject, flags));
        let known = Known { revision: 1, compacted: -1, ..Default::default() };
        let accounts = Accounts { is_old, ..Default::default() };
        let max_differences = setting("QUORATE_DIFF_STOP_AT").unwrap_or(1);
        Pair { reference, subject, known, accounts, seed, count: 0, ops, differences: 0, max_differences, tally: BTreeMap::new() }
    }

    /// Prints a difference, and fails the test when the limit is reached.
    fn differ(&mut self, what: &dyn std::fmt::Debug, expected: &str, found: &str) {
        let Pair { seed, count, ops, known, accounts, .. } = self;
        let message = format!(
            "seed {seed}, operation {count} ({known:?}, {accounts:?}): the members differ\nREQUEST: {what:?}\nETCD: {expected}\n\
             FOUND: {found}\nREPRODUCE WITH: QUORATE_DIFF_SEED={seed} QUORATE_DIFF_OPS={ops} \
             cargo test --test api auth::random::random_users -- --include-ignored --nocapture",
        );
        self.differences += 1;
        assert!(self.differences < self.max_differences, "{message}");
        println!("{message}\n");
    }

    /// Sends one request to both members, and returns the outcome.
    async fn send(&mut self, who: Who, step: &Step) -> String {
        // The root role has all permissions, but etcd 3.5 does not list them.
        if self.accounts.is_old && matches!(step, Step::RoleGet(request) if request.role == "root") {
            return "not compared".into();
        }
        let (expected, found) = tokio::join!(self.reference.run(who, step), self.subject.run(who, step));
        if expected != found {
            self.differ(&(who, step), &expected, &found);
        }
        let name = format!("{step:?}").replace("Data(", "");
        let name = name.split(['(', ' ', ')']).next().unwrap_or_default();
        let error = expected.lines().next().filter(|l| l.starts_with("ERROR")).unwrap_or("ok");
        *self.tally.entry(format!("{name}: {error}")).or_default() += 1;
        for revision in expected.split("rev=").skip(1) {
            let digits: String = revision.chars().take_while(char::is_ascii_digit).collect();
            self.known.revision = self.known.revision.max(digits.parse().unwrap_or(0));
        }
        if !expected.starts_with("ERROR") {
            self.accounts.note(step);
            // The change may have invalidated root's token.
            if changes_accounts(step) && self.accounts.is_enabled {
                tokio::join!(self.reference.log_in_root(), self.subject.log_in_root());
            }
        }
        expected
    }

    async fn data(&mut self, who: Who, op: Op) -> String {
        self.send(who, &Step::Data(op)).await
    }

    async fn step(&mut self, who: Who, step: Step) {
        self.count += 1;
        match &step {
            Step::Data(Op::Barrier) => return self.barrier().await,
            Step::Data(Op::FullState) => return self.full_state().await,
            // Collect pending events first. Otherwise timing would decide which events arrive before the cancellation or compaction.
            Step::Data(Op::Compact(_) | Op::CancelWatch(..) | Op::Reopen(_)) => self.barrier().await,
            _ => {}
        }
        let who = if self.accounts.is_old && is_new(&step) { ROOT } else { who };
        let answer = self.send(who, &step).await;
        if self.accounts.has_revisions && changes_accounts(&step) && !answer.starts_with("ERROR") {
            self.renew().await;
        }
        match step {
            Step::Data(Op::Compact(r)) if !answer.starts_with("ERROR") => self.known.compacted = r.revision,
            Step::Data(Op::Txn(r)) if has_open_delete(&r) && has_put(&r) && answer.starts_with("TXN") => {
                self.known.poisoned.push(self.known.revision);
            }
            Step::Data(Op::Watch(stream, r)) if answer.starts_with("WATCH") && !answer.contains("canceled=true") => {
                let id = answer.split("id=").nth(1).and_then(|id| id.split(' ').next()?.parse().ok()).expect("a created watch has an id");
                self.known.watches[stream].push((id, r.start_revision));
            }
            Step::Data(Op::CancelWatch(stream, id)) => self.known.watches[stream].retain(|watch| watch.0 != id),
            Step::Data(Op::Reopen(stream)) => self.known.watches[stream].clear(),
            // A key left by a user who may not delete it would block the next lock or campaign forever.
            Step::Lock(name, _) | Step::Elect(name, _) => {
                let (key, range_end) = keys(name);
                self.data(ROOT, Op::Delete(DeleteRangeRequest { key, range_end, prev_kv: true })).await;
            }
            _ => {}
        }
    }

    /// Logs most sessions in again, because a signed token is valid only until the next change.
    async fn renew(&mut self) {
        let count = self.count;
        for session in (1..SESSIONS).filter(|session| !(count + session).is_multiple_of(4)) {
            if let Some(login) = self.accounts.sessions[session].clone() {
                self.send(Who::Nobody, &Step::LogIn(session, login)).await;
            }
        }
    }

    /// Compares all events so far.
    async fn barrier(&mut self) {
        // Write a new revision, so that a progress notification at that revision is newer than every watch.
        self.data(ROOT, Op::Put(PutRequest { key: FILLER.into(), ..Default::default() })).await;
        let revision = self.known.revision;
        let (expected, found) = tokio::join!(self.reference.events(revision), self.subject.events(revision));
        if expected != found {
            self.differ(&format!("all events up to revision {revision}"), &expected, &found);
        }
        *self.tally.entry("events".into()).or_default() += expected.matches("prev: ").count();
    }

    /// Compares all users, roles and data, as root and as every session.
    async fn full_state(&mut self) {
        self.barrier().await;
        for step in [Step::Status, Step::UserList, Step::RoleList] {
            self.send(ROOT, &step).await;
        }
        let users: Vec<String> = self.accounts.passwords.keys().cloned().collect();
        for name in users {
            self.send(ROOT, &Step::UserGet(AuthUserGetRequest { name })).await;
        }
        for role in ["root", "reader", "writer", "all", "some"] {
            self.send(ROOT, &Step::RoleGet(AuthRoleGetRequest { role: role.into() })).await;
        }
        let all = RangeRequest { key: b"\0".as_slice().into(), range_end: b"\0".as_slice().into(), ..Default::default() };
        self.data(ROOT, Op::Range(all.clone())).await;
        self.data(ROOT, Op::HashKv(HashKvRequest { revision: 0 })).await;
        for id in LEASES {
            self.data(ROOT, Op::TimeToLive(LeaseTimeToLiveRequest { id, keys: true })).await;
        }
        for session in 1..SESSIONS {
            self.data(Who::Session(session), Op::Range(all.clone())).await;
            for key in KEYS.into_iter().chain(QUEUES.map(str::as_bytes)) {
                self.data(Who::Session(session), Op::Range(RangeRequest { key: key.into(), ..Default::default() })).await;
            }
        }
    }

    /// Stops both members, restarts them on their data, and compares the state.
    async fn restart(&mut self) {
        self.send(ROOT, &Step::Disable).await;
        for side in [&mut self.reference, &mut self.subject] {
            side.restart().await;
        }
        self.known.watches = Default::default();
        self.full_state().await;
        self.ensure_enabled().await;
        self.full_state().await;
    }

    /// Enables authentication, in case the random requests have not.
    async fn ensure_enabled(&mut self) {
        self.send(ROOT, &Step::UserAdd(root())).await;
        self.send(ROOT, &Step::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })).await;
        let enabled = self.send(ROOT, &Step::Enable).await;
        assert!(enabled.starts_with("DONE"), "{enabled}");
    }
}

/// Whether 3.5 and 3.7 return different errors for this request to non-root users.
fn is_new(step: &Step) -> bool {
    use Step::*;
    matches!(step, Status | MemberStatus | Hash | Defragment | MoveLeader | Downgrade | Snapshot | Data(Op::HashKv(_)))
}

/// Runs one seed on two empty members, then restarts them and compares their state. Returns how often each kind of step occurred.
async fn run_seed(reference: Kind, subject: Kind, seed: u64, ops: usize) -> BTreeMap<String, usize> {
    // Use fast password hashes, and tokens that outlast the test.
    let mut flags = vec!["--bcrypt-cost=4", "--auth-token-ttl=3600"];
    let keys = tempfile::tempdir().unwrap();
    let jwt = crate::auth::signing_keys(keys.path());
    let has_revisions = seed.is_multiple_of(2);
    if has_revisions {
        flags.push(&jwt);
    }
    let mut pair = Pair::start(reference, subject, &flags, seed, ops).await;
    pair.accounts.has_revisions = has_revisions;
    let mut requests = Requests::new(seed);
    while pair.count < ops {
        let (who, step) = requests.next(&pair.known, &pair.accounts);
        pair.step(who, step).await;
        if pair.count % 400 == 0 {
            pair.full_state().await;
        }
    }
    pair.ensure_enabled().await;
    pair.full_state().await;
    pair.restart().await;
    assert_eq!(pair.differences, 0, "differences were printed above");
    assert!(pair.known.watches.len() == STREAMS && pair.accounts.is_enabled);
    println!("seed {seed}: {} operations, no differences; revision {}", pair.count, pair.known.revision);
    pair.tally
}

/// The number of seeds that run concurrently. Concurrency helps because a run mostly waits for responses.
const JOBS: usize = 4;

#[test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
fn random_users() {
    let reference = harness::reference();
    let subject = Kind::subject();
    let ops = setting("QUORATE_DIFF_OPS").unwrap_or(1000) as usize;
    let seeds: Vec<u64> = match setting("QUORATE_DIFF_SEED").unwrap_or(0) {
        0 => (1..=setting("QUORATE_DIFF_SEEDS").unwrap_or(2)).collect(),
        one => vec![one],
    };
    let mut tally: BTreeMap<String, usize> = BTreeMap::new();
    for some in seeds.chunks(JOBS) {
        let run = &|seed| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(run_seed(Kind::Etcd(reference.etcd.clone()), subject.clone(), seed, ops))
        };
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
