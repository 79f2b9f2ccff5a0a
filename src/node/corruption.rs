//! Members compare their states, so that one that differs is found before anybody relies on it.
//!
//! All members apply the same log and come to the same state, unless a bug or a broken machine intervenes. That goes unnoticed by itself:
//! etcd 3.5.0 lost entries at a crash on single members, and they served what they had until somebody looked. So hashes over the history are
//! compared, in three places:
//!
//! | when | by | of | by default |
//! |---|---|---|---|
//! | before it serves clients | a member that starts | its history, computed by all | yes: a start is when damage comes to light |
//! | every `corrupt-check-time` | the leader | its newest history, computed by all | no: it reads everything, everywhere |
//! | every `compact-hash-check-time` | the leader | what compactions have found, and kept | yes: it costs a message |
//!
//! ```text
//! leader a: compaction at 900 found 5d1b3f0a     b: 5d1b3f0a    c: 77ac0e12    -> CORRUPT alarm for c
//!                                                b: 5d1b3f0a    c: none there  -> skipped, counted, tried again
//!           two voters, a and b                  b: 77ac0e12                   -> CORRUPT alarm for no member in particular (0)
//! ```
//!
//! # What an alarm does
//! As soon as a majority of the voters has one hash, members with another one are wrong, and alarms name them. A named member is **quarantined**:
//! reads, writes, renewals, backups and watches fail with etcd's `corrupt cluster`, it does not lead, and serves no snapshots. Its log is as sound
//! as before, so it continues to vote and to keep entries, and the quorum has not lost it. **The others go on**, other than in etcd, where any
//! CORRUPT alarm ends all writes everywhere: one member that differs does not make a sound majority doubtful. Where there is no such majority (an
//! alarm for id 0, or for half of the voters or more), it is unknown which state is right, and writes end everywhere, as in etcd.
//!
//! A member that differs when it starts does not start. Either way the operator stops it, moves its `state` directory away, and starts it:
//! it fetches the state anew (see `server/recovery.rs`). An alarm is then disarmed with `etcdctl alarm disarm`.
//!
//! # Invariants
//! - Only hashes of one kind, of one revision and above one compaction are compared. Each is a function of these and of the history alone: how
//!   far a member's compaction has come does not matter.
//! - A mismatch is checked twice before an alarm is raised.
//! - While voters could not be compared that would decide which hash is right, no alarm is raised, for [`UNDECIDED_LIMIT`] at most.
//! - A member that could not be compared is counted and logged: a check that finds nothing says what it has compared.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::context::MemberContext;
use super::{hex_list, proposer::Proposer};
use crate::error::{Error, Result};
use crate::mvcc::hash::KvHash;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType};
use crate::proto::internal::command::Op;
use crate::proto::peer::{HashRequest, HashResponse};

/// How long the comparison before serving may take. Members that have not answered by then are skipped: one with much history serves all the same.
const INITIAL_LIMIT: Duration = Duration::from_secs(5);

/// How long the leader's comparisons wait for a member's hash.
const COMPARE_LIMIT: Duration = Duration::from_secs(120);

/// How long a difference may stay undecided because voters cannot be compared. Then it counts as one that nobody can decide, which ends all writes.
const UNDECIDED_LIMIT: Duration = Duration::from_secs(120);

/// How long a member waits for a requested revision that it has not applied yet, and how often it looks.
const REVISION_WAIT: Duration = Duration::from_secs(2);
const REVISION_LOOK: Duration = Duration::from_millis(10);

/// Bytes hashed in one step. After each, other long work on the same threads gets its turn.
const HASH_STEP_BYTES: usize = 16 << 20;

/// What the operator does.
const REMEDY: &str = "To repair a member: stop it, move its member/state directory away, start it, and it fetches the state from the others; \
                      then etcdctl alarm disarm";

/// What a comparison comes to.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// All hashes are the same.
    Equal,
    /// A majority of the voters has the same; these members have not.
    Wrong(Vec<u64>),
    /// They differ, and the voters that are missing may decide which hash is right.
    Undecided,
    /// They differ, and no hash can have a majority of the voters.
    Open,
}

/// Judges the hashes of members, of which some vote.
fn judge(voters: &BTreeSet<u64>, hashes: &BTreeMap<u64, u32>) -> Verdict {
    let mut holders: BTreeMap<u32, usize> = BTreeMap::new();
    for (id, hash) in hashes {
        *holders.entry(*hash).or_default() += usize::from(voters.contains(id));
    }
    if holders.len() <= 1 {
        return Verdict::Equal;
    }
    let missing = voters.iter().filter(|id| !hashes.contains_key(id)).count();
    match holders.into_iter().max_by_key(|(_, count)| *count) {
        Some((right, count)) if count * 2 > voters.len() => {
            Verdict::Wrong(hashes.iter().filter(|(_, hash)| **hash != right).map(|(id, _)| *id).collect())
        }
        Some((_, count)) if (count + missing) * 2 > voters.len() => Verdict::Undecided,
        _ => Verdict::Open,
    }
}

/// What a check of one hash has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// All members have the same.
    Equal,
    /// Members were not compared that have to be, or alarms could not be raised.
    Unfinished,
    /// They differ. After the second check, alarms were raised.
    Different,
}

/// The outcome of comparing one hash with those of the others.
struct Comparison {
    verdict: Verdict,
    /// By member, this one included.
    hashes: BTreeMap<u64, u32>,
    /// No member was skipped, but for those that are known to be wrong.
    is_complete: bool,
}

/// See the module's head.
pub(crate) struct CorruptionChecker {
    ctx: Arc<MemberContext>,
    proposer: Arc<Proposer>,
    /// One hash over the history is computed at a time. Other requests for one wait, as long as their callers do.
    hashing: Mutex<()>,
}

impl CorruptionChecker {
    pub(super) fn new(ctx: Arc<MemberContext>, proposer: Arc<Proposer>) -> Arc<CorruptionChecker> {
        Arc::new(CorruptionChecker { ctx, proposer, hashing: Mutex::new(()) })
    }

    /// Quarantines this member while an alarm names it.
    pub(super) fn follow_alarms(&self) {
        let machine = &self.ctx.machine;
        // Where the others are no majority, it is unknown which state is right: then all can be read, and nothing written, as in etcd.
        let is_named = machine.is_corrupt(self.ctx.id()) && !machine.is_all_corrupt();
        if is_named == self.ctx.quarantined.swap(is_named, Ordering::Relaxed) {
            return;
        }
        if is_named {
            let state = self.ctx.store().history().backend().path();
            tracing::error!(state = %state.display(), "the state of this member differs from the majority's: it serves no client. {REMEDY}");
            // Idle watches have to end, too.
            machine.hub.wake_all();
        } else {
            tracing::info!("the CORRUPT alarm of this member was disarmed: it serves clients again");
        }
    }

    /// Hashes the history up to a revision: one request after the other, and in steps, so that other long work gets its turn in between, and
    /// nothing goes on for callers that have given up.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision`; or a record that cannot be read.
    pub async fn hash(&self, revision: i64) -> Result<KvHash> {
        let _one = self.hashing.lock().await;
        let store = self.ctx.store();
        let mut hashing = self.ctx.blocking(move || store.begin_hash(revision)).await??;
        loop {
            let more;
            (hashing, more) = self
                .ctx
                .blocking(move || {
                    let more = hashing.step(HASH_STEP_BYTES);
                    (hashing, more)
                })
                .await?;
            if !more? {
                return Ok(hashing.finish());
            }
        }
    }

    // ---- Comparing

    /// Compares the state with the other members' before this one serves.
    ///
    /// # Errors
    /// `Corrupt` when the members differ, and this one is not with the majority.
    pub async fn check_initially(self: &Arc<Self>) -> Result<()> {
        if !self.ctx.leadership.has_peers() {
            return Ok(());
        }
        let (store, began) = (self.ctx.store(), Instant::now());
        let own = match self.ctx.within(INITIAL_LIMIT, self.hash(store.revision())).await {
            Err(Error::Timeout) => {
                self.ctx.counters().corruption_skipped.inc();
                tracing::warn!(limit = ?INITIAL_LIMIT, "hashing takes too long: the state was not compared with the other members' before serving");
                return Ok(());
            }
            own => own??,
        };
        let Comparison { verdict, hashes, .. } = self.compare(own, false, INITIAL_LIMIT.saturating_sub(began.elapsed())).await;
        let revision = own.hashed;
        match verdict {
            Verdict::Equal => {
                let (compared, took) = (hashes.len() - 1, began.elapsed());
                tracing::info!(revision, hash = own.hash, compared, ?took, "compared the state with the other members'");
                return Ok(());
            }
            Verdict::Wrong(wrong) if !wrong.contains(&self.ctx.id()) => {
                self.ctx.counters().corruption_mismatches.inc();
                tracing::error!(revision, members = hex_list(&wrong), "members have another state than this one and the majority");
                let checker = self.clone();
                self.ctx.spawn(async move { _ = checker.raise_alarms(&wrong).await });
                return Ok(());
            }
            Verdict::Wrong(_) | Verdict::Undecided | Verdict::Open => {}
        }
        self.ctx.counters().corruption_mismatches.inc();
        let others: Vec<u64> = hashes.iter().filter(|(_, other)| **other != own.hash).map(|(id, _)| *id).collect();
        let what = format!(
            "found data inconsistency with peers: at revision {revision}, above compaction {}, members {} have another state. {REMEDY}",
            own.compacted,
            hex_list(&others)
        );
        Err(Error::Corrupt { path: store.history().backend().path(), offset: None, what })
    }

    /// Returns when the next comparison is due, if this member leads then.
    async fn next_turn(&self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            if self.ctx.leadership.is_leader() && self.ctx.leadership.has_peers() {
                return;
            }
        }
    }

    /// As the leader, compares all members' histories.
    pub(super) async fn check_history(self: Arc<Self>) {
        let (mut term, mut undecided) = (0, None);
        loop {
            self.next_turn(self.ctx.options.corrupt_check_time).await;
            if term != self.ctx.leadership.term() {
                (term, undecided) = (self.ctx.leadership.term(), None);
            }
            // A mismatch is checked once more, with all hashes computed anew.
            for is_second in [false, true] {
                match self.hash(self.ctx.store().revision()).await {
                    Ok(own) => match self.check(own, false, is_second, &mut undecided).await {
                        Outcome::Different => {}
                        Outcome::Unfinished => break,
                        Outcome::Equal => {
                            undecided = None;
                            break;
                        }
                    },
                    Err(err) => {
                        tracing::warn!(error = %err, "hashing the history");
                        break;
                    }
                }
            }
        }
    }

    /// As the leader, compares the hashes that all members' compactions have found.
    pub(super) async fn check_compactions(self: Arc<Self>) {
        // The revision up to which all members were compared, in this term.
        let (mut done, mut term, mut undecided) = (0, 0, None);
        loop {
            self.next_turn(self.ctx.options.compact_hash_check_time).await;
            if term != self.ctx.leadership.term() {
                (done, term, undecided) = (0, self.ctx.leadership.term(), None);
            }
            // From the newest to the oldest, until one is found at all members: a difference stays.
            let found = self.ctx.store().compaction_hashes();
            for own in found.into_iter().rev().filter(|own| own.hashed > done) {
                let mut outcome = self.check(own, true, false, &mut undecided).await;
                if outcome == Outcome::Different {
                    outcome = self.check(own, true, true, &mut undecided).await;
                }
                if outcome != Outcome::Unfinished {
                    done = own.hashed;
                    tracing::info!(revision = own.hashed, hash = own.hash, ?outcome, "finished compaction hash check");
                    break;
                }
            }
        }
    }

    /// Compares a hash with the others', and logs a mismatch; after the second one, alarms are raised. `undecided` is since when a difference has
    /// been undecided.
    async fn check(&self, own: KvHash, of_compaction: bool, is_second: bool, undecided: &mut Option<Instant>) -> Outcome {
        let Comparison { verdict, hashes, is_complete } = self.compare(own, of_compaction, COMPARE_LIMIT).await;
        if verdict == Verdict::Equal {
            return if is_complete { Outcome::Equal } else { Outcome::Unfinished };
        }
        let all: Vec<String> = hashes.iter().map(|(id, hash)| format!("{id:x}: {hash:08x}")).collect();
        tracing::error!(revision = own.hashed, compacted = own.compacted, hashes = all.join(", "), "found hash mismatch");
        if verdict != Verdict::Undecided {
            *undecided = None;
        } else if undecided.get_or_insert_with(Instant::now).elapsed() < UNDECIDED_LIMIT {
            return Outcome::Unfinished;
        }
        if is_second {
            self.ctx.counters().corruption_mismatches.inc();
            let is_raised = match verdict {
                Verdict::Wrong(wrong) => self.raise_alarms(&wrong).await,
                // For no member in particular, which is for all.
                _ => self.raise_alarms(&[0]).await,
            };
            if !is_raised {
                return Outcome::Unfinished;
            }
            *undecided = None;
        }
        Outcome::Different
    }

    /// Raises the alarm for members that have none yet. Returns whether all have one.
    async fn raise_alarms(&self, members: &[u64]) -> bool {
        let mut are_raised = true;
        for &member_id in members.iter().filter(|id| !self.ctx.machine.is_corrupt(**id)) {
            let request = AlarmRequest { action: AlarmAction::Activate as i32, member_id, alarm: AlarmType::Corrupt as i32 };
            match self.proposer.propose(Op::Alarm(request)).await {
                Ok(_) => tracing::error!(member = %format_args!("{member_id:x}"), "raised the CORRUPT alarm. {REMEDY}"),
                Err(err) => {
                    are_raised = false;
                    tracing::error!(member = %format_args!("{member_id:x}"), error = %err, "raising the CORRUPT alarm");
                }
            }
        }
        are_raised
    }

    /// Asks all other members for the hash that corresponds to this member's, but for those that are known to be wrong.
    async fn compare(&self, own: KvHash, of_compaction: bool, limit: Duration) -> Comparison {
        let membership = self.ctx.machine.applied().membership;
        let others = membership.nodes().filter(|(id, _)| **id != self.ctx.id() && !self.ctx.machine.is_corrupt(**id));
        let asked = others.map(|(&id, member)| async move {
            let client = self.ctx.network.client(id, member);
            let request = HashRequest { revision: own.hashed, of_compaction };
            let answer = client.call(request, limit).await;
            let hash = match answer {
                Err(status) => Err(status.message().to_owned()),
                Ok(answer) if !answer.skipped.is_empty() => Err(answer.skipped),
                Ok(answer) if answer.compacted != own.compacted => {
                    Err(format!("its compaction is {}, and {} here", answer.compacted, own.compacted))
                }
                Ok(answer) => Ok(answer.hash),
            };
            (id, hash)
        });
        let (mut hashes, mut is_complete) = (BTreeMap::from([(self.ctx.id(), own.hash)]), true);
        for (id, hash) in futures_util::future::join_all(asked).await {
            match hash {
                Ok(hash) => {
                    self.ctx.counters().corruption_compared.inc();
                    hashes.insert(id, hash);
                }
                Err(reason) => {
                    is_complete = false;
                    self.ctx.counters().corruption_skipped.inc();
                    let member = format_args!("{id:x}");
                    tracing::warn!(%member, revision = own.hashed, reason, "the state of a member could not be compared");
                }
            }
        }
        Comparison { verdict: judge(&membership.voter_ids().collect(), &hashes), hashes, is_complete }
    }

    /// Computes a hash for another member, which compares it with its own.
    pub async fn serve(&self, request: HashRequest) -> Result<HashResponse> {
        self.ctx.check_running()?;
        let skipped = |reason: String| Ok(HashResponse { skipped: reason, ..HashResponse::default() });
        let revision = request.revision;
        let began = Instant::now();
        while self.ctx.store().revision() < revision {
            if began.elapsed() > REVISION_WAIT {
                return skipped(format!("it has applied only revision {}", self.ctx.store().revision()));
            }
            self.ctx.pause(REVISION_LOOK).await?;
        }
        let hash = if request.of_compaction {
            match self.ctx.store().compaction_hashes().into_iter().find(|hash| hash.hashed == revision) {
                Some(hash) => hash,
                None => return skipped(format!("it has no hash of a compaction at revision {revision}")),
            }
        } else {
            match self.hash(revision).await {
                Ok(hash) => hash,
                Err(Error::Apply(err)) => return skipped(err.to_string()),
                Err(err) => return Err(err),
            }
        };
        Ok(HashResponse { hash: hash.hash, compacted: hash.compacted, skipped: String::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_of_the_voters_is_right() {
        let voters = |n: u64| (1..=n).collect::<BTreeSet<u64>>();
        let judged = |n, hashes: &[(u64, u32)]| judge(&voters(n), &hashes.iter().copied().collect());
        assert_eq!(judged(3, &[(1, 7), (2, 7), (3, 7)]), Verdict::Equal);
        assert_eq!(judged(3, &[(1, 7)]), Verdict::Equal);
        assert_eq!(judged(3, &[(1, 7), (2, 8), (3, 7)]), Verdict::Wrong(vec![2]));
        // The member that compares may be the wrong one.
        assert_eq!(judged(3, &[(1, 7), (2, 8), (3, 8)]), Verdict::Wrong(vec![1]));
        assert_eq!(judged(3, &[(1, 7), (2, 8)]), Verdict::Undecided);
        assert_eq!(judged(4, &[(1, 7), (2, 7), (3, 8)]), Verdict::Undecided);
        assert_eq!(judged(4, &[(1, 7), (2, 8), (3, 9)]), Verdict::Open);
        assert_eq!(judged(3, &[(1, 7), (2, 8), (3, 9)]), Verdict::Open);
        assert_eq!(judged(2, &[(1, 7), (2, 8)]), Verdict::Open);
        assert_eq!(judged(5, &[(1, 7), (2, 8), (3, 7), (4, 9), (5, 7)]), Verdict::Wrong(vec![2, 4]));
        // Learners do not decide, and may be wrong.
        assert_eq!(judged(3, &[(1, 7), (2, 7), (9, 8)]), Verdict::Wrong(vec![9]));
        assert_eq!(judged(3, &[(1, 7), (8, 7), (9, 8)]), Verdict::Undecided);
    }
}
