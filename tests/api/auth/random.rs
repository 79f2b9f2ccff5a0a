//! Sends random requests from random users to etcd and to the member under test, as `differential.rs` does. The same environment
//! variables apply.
//!
//! The member differs from etcd on purpose in two ways. It ends a stream that has lost its access, which both sides then open again. And a
//! signed token is invalid once its user's password has changed, so it is compared with an invalid token at etcd.

use harness::Kind;
use harness::build::{everything, put};
use harness::generate::{KEYS, Known, LEASES, Op, STREAMS};
use harness::pb::*;

use crate::auth::CHEAP;
use crate::auth::requests::{Accounts, HASHED, QUEUES, ROOT, Requests, SESSIONS, Step, Who, changes_accounts, root};
use crate::auth::side::Side;
use crate::is_old;
use crate::seeds::{FILLER, Report, Tally, run_seeds, track};

/// Both members, and the state that the test tracks for them.
struct Pair {
    reference: Side,
    subject: Side,
    known: Known,
    accounts: Accounts,
    report: Report,
}

impl Pair {
    async fn start(reference: Kind, subject: Kind, flags: &[&str], seed: u64, ops: usize) -> Pair {
        let accounts = Accounts { is_old: is_old(&reference), ..Default::default() };
        let (reference, subject) = tokio::join!(Side::start(reference, flags), Side::start(subject, flags));
        let known = Known { revision: 1, compacted: -1, ..Default::default() };
        Pair { reference, subject, known, accounts, report: Report::new("auth::random::random_users", seed, ops) }
    }

    /// Sends one request to both members, and returns the outcome.
    async fn send(&mut self, who: Who, step: &Step) -> String {
        // The root role has all permissions, but etcd 3.5 does not list them.
        if self.accounts.is_old && matches!(step, Step::RoleGet(request) if request.role == "root") {
            return "not compared".into();
        }
        let (expected, found) = tokio::join!(self.reference.run(who, step), self.subject.run(who, step));
        self.report.compare((&self.known, &self.accounts), (who, step), &expected, &found);
        self.report.count_step(&format!("{step:?}").replace("Data(", ""), &expected);
        for revision in expected.split("rev=").skip(1) {
            let digits: String = revision.chars().take_while(char::is_ascii_digit).collect();
            self.known.revision = self.known.revision.max(digits.parse().unwrap_or(0));
        }
        if !expected.starts_with("ERROR") {
            self.accounts.note(step);
            if let Some(user) = self.locked_out_by(step) {
                self.reference.spoil_tokens(|login| login.name == user);
                // The same hash may be set again, and a token of that password then stays valid.
                self.subject.spoil_tokens(|login| login.name == user && login.password == HASHED.0);
            }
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
        self.report.count += 1;
        match &step {
            Step::Data(Op::Barrier) => return self.barrier().await,
            Step::Data(Op::FullState) => return self.full_state().await,
            // Collect pending events first. Otherwise timing would decide which events arrive before the cancellation or compaction.
            Step::Data(Op::Compact(_) | Op::CancelWatch(..) | Op::Reopen(_)) => self.barrier().await,
            _ => {}
        }
        let who = if self.accounts.is_old && is_new(&step) { ROOT } else { who };
        let answer = self.send(who, &step).await;
        if changes_accounts(&step) && !answer.starts_with("ERROR") {
            self.reopen_streams_after(&step).await;
            if self.accounts.has_revisions {
                self.renew().await;
            }
        }
        match step {
            Step::Data(op) => track(&mut self.known, op, &answer),
            // A key left by a user who may not delete it would block the next lock or campaign forever.
            Step::Lock(name, _) | Step::Elect(name, _) => {
                self.data(ROOT, Op::Delete(DeleteRangeRequest::prefix(format!("{name}/")).with_prev_kv(true))).await;
            }
            _ => {}
        }
    }

    /// Logs most sessions in again, because a signed token is valid only until the next change.
    async fn renew(&mut self) {
        let count = self.report.count;
        for session in (1..SESSIONS).filter(|session| !(count + session).is_multiple_of(4)) {
            if let Some(login) = self.accounts.sessions[session].clone() {
                self.send(Who::Nobody, &Step::LogIn(session, login)).await;
            }
        }
    }

    /// The user whose signed tokens a successful step ends.
    fn locked_out_by<'a>(&self, step: &'a Step) -> Option<&'a str> {
        match step {
            Step::UserDelete(request) if self.accounts.has_revisions => Some(&request.name),
            Step::ChangePassword(request) if self.accounts.has_revisions => Some(&request.name),
            _ => None,
        }
    }

    /// Compares all events so far, except on the streams that a successful change has ended, and opens those again.
    async fn reopen_streams_after(&mut self, step: &Step) {
        if matches!(step, Step::Disable | Step::UserAdd(_) | Step::RoleAdd(_) | Step::GrantRole(_)) {
            return;
        }
        self.compare_events(Side::has_lost_access).await;
        for stream in 0..STREAMS {
            if self.subject.has_lost_access(stream) || self.locked_out_by(step).is_some_and(|user| self.subject.is_stream_of(stream, user))
            {
                let answer = self.data(ROOT, Op::Reopen(stream)).await;
                track(&mut self.known, Op::Reopen(stream), &answer);
            }
        }
    }

    /// Compares all events so far.
    async fn barrier(&mut self) {
        self.compare_events(|_, _| false).await;
    }

    async fn compare_events(&mut self, is_exempt: fn(&Side, usize) -> bool) {
        // Write a new revision, so that a progress notification at that revision is newer than every watch.
        self.data(ROOT, Op::Put(put(FILLER, ""))).await;
        let revision = self.known.revision;
        let (expected, found) = tokio::join!(self.reference.events(revision), self.subject.events(revision));
        let [expected, found] = [expected, found].map(|streams| {
            (0..).zip(streams).filter(|(at, _)| !is_exempt(&self.subject, *at)).map(|(_, events)| events).collect::<String>()
        });
        self.report.compare((&self.known, &self.accounts), format!("all events up to revision {revision}"), &expected, &found);
        self.report.add("events", expected.matches("prev: ").count());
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
        self.data(ROOT, Op::Range(everything())).await;
        self.data(ROOT, Op::HashKv(HashKvRequest { revision: 0 })).await;
        for id in LEASES {
            self.data(ROOT, Op::TimeToLive(LeaseTimeToLiveRequest { id, keys: true })).await;
        }
        for session in 1..SESSIONS {
            self.data(Who::Session(session), Op::Range(everything())).await;
            for key in KEYS.into_iter().chain(QUEUES.map(str::as_bytes)) {
                self.data(Who::Session(session), Op::Range(RangeRequest::key(key))).await;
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
        self.reopen_streams_after(&Step::Enable).await;
    }
}

/// Whether 3.5 and 3.7 return different errors for this request to non-root users.
fn is_new(step: &Step) -> bool {
    use Step::*;
    matches!(step, Status | MemberStatus | Hash | Defragment | MoveLeader | Downgrade | Snapshot | Data(Op::HashKv(_)))
}

/// Runs one seed on two empty members, then restarts them and compares their state. Returns how often each kind of step occurred.
async fn run_seed(reference: Kind, subject: Kind, seed: u64, ops: usize) -> Tally {
    // Use fast password hashes, and tokens that outlast the test.
    let mut flags = vec![CHEAP, "--auth-token-ttl=3600"];
    let keys = tempfile::tempdir().unwrap();
    let jwt = crate::auth::signing_keys(keys.path());
    let has_revisions = seed.is_multiple_of(2);
    if has_revisions {
        flags.push(&jwt);
    }
    let mut pair = Pair::start(reference, subject, &flags, seed, ops).await;
    pair.accounts.has_revisions = has_revisions;
    let mut requests = Requests::new(seed);
    while pair.report.count < ops {
        let (who, step) = requests.next(&pair.known, &pair.accounts);
        pair.step(who, step).await;
        if pair.report.count % 400 == 0 {
            pair.full_state().await;
        }
    }
    pair.ensure_enabled().await;
    pair.full_state().await;
    pair.restart().await;
    assert_eq!(pair.report.differences, 0, "differences were printed above");
    assert!(pair.known.watches.len() == STREAMS && pair.accounts.is_enabled);
    println!("seed {seed}: {} operations, no differences; revision {}", pair.report.count, pair.known.revision);
    pair.report.tally
}

#[test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
fn random_users() {
    let etcd = Kind::Etcd(harness::reference().etcd);
    run_seeds(1000, async |seed, ops| run_seed(etcd.clone(), Kind::subject(), seed, ops).await);
}
