//! Corruption checks: members compare their states to detect divergence before clients rely on it.
//!
//! All members apply the same log and reach the same state, barring bugs and hardware faults. Divergence is silent: etcd 3.5.0 lost entries
//! on individual members after a crash, and they kept serving their data. Hashes of the history are therefore compared in three places:
//!
//! | when | by | hash of | enabled by default |
//! |---|---|---|---|
//! | before serving clients | a starting member | its history, recomputed by every member | yes: damage tends to surface at startup |
//! | every `corrupt-check-time` | the leader | its latest history, recomputed by every member | no: it reads all data |
//! | every `compact-hash-check-time` | the leader | the history, as recorded by compactions | yes: it costs one message |
//!
//! ```text
//! leader a: compaction at 900 hashed 5d1b3f0a    b: 5d1b3f0a    c: 77ac0e12    -> if repeated, CORRUPT alarm for c
//!                                                b: 5d1b3f0a    c: no hash     -> skipped, counted, retried
//!           two voters, a and b                  b: 77ac0e12                   -> if repeated, CORRUPT alarm for no specific member (id 0)
//! ```
//!
//! # Effect of an alarm
//! Once a majority of the voters agrees on a hash, an alarm is raised for each member with a different hash. Such a member is
//! **quarantined**: it fails reads, writes, renewals, backups and watches with etcd's `corrupt cluster`. It also gives up any leadership,
//! and serves no snapshots. Its log is unaffected, so it still votes, stores entries and counts towards the quorum. **The other members
//! keep serving**, because one divergent member casts no doubt on a consistent majority; in etcd, any CORRUPT alarm stops all writes.
//! Without such a majority (an alarm for id 0, or for at least half of the voters), the correct state is unknown, and all members reject
//! writes, as in etcd.
//!
//! A member whose state differs at startup refuses to start. To repair such a member, or a quarantined one, the operator stops it, moves
//! its `state` directory away, and restarts it. The member then fetches the state again (see `server/damaged_state.rs`).
//! `etcdctl alarm disarm` clears the alarm.
//!
//! # Invariants
//! - Hashes are compared only if they have the same kind, revision and compaction revision. A hash depends only on these three values and
//!   on the history, not on the progress of a member's compaction.
//! - A member that lacks the compared revision may just be lagging. It counts as different only if it has applied the log entries that
//!   should have produced that revision.
//! - No member is accused on a single comparison: a mismatch only makes it a *suspect*, until [separately computed hashes](evidence)
//!   confirm or clear the suspicion.
//! - If the majority depends on voters whose hashes are unavailable, the alarm is delayed for at most [`UNDECIDED_TIMEOUT`].
//! - A member that could not be compared is counted and logged, so that the operator can see which members a successful check covered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::context::MemberContext;
use super::{hex_list, proposer::Proposer};
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType};
use crate::proto::internal::Command;
use crate::proto::internal::command::Op;
use crate::proto::peer::{HashRequest, HashResponse};
use crate::runtime::environment::{self, scaled};
use crate::runtime::tasks::join_few;
use crate::state::mvcc::hash::KvHash;

mod evidence;

use evidence::{Comparison, HashOutcome, HashSource, Suspects};

/// Timeout of the startup check. Members that have not responded by then are skipped, so a large history does not prevent serving.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long each hash may take when the startup check is repeated after a mismatch.
const INITIAL_REPEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of times that a comparison is repeated after a mismatch, and the delay before each repetition. A repetition may
/// decide nothing, as when a compaction begins between two members' hashes.
const REPEATS_MAX: usize = 3;
const REPEAT_DELAY: Duration = Duration::from_millis(200);

/// How long the leader's comparisons wait for a member's hash.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a mismatch may stay undecided because voters cannot be compared. After that, the alarm is raised for id 0, which stops all
/// writes.
const UNDECIDED_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a member waits to apply a requested revision, and how often it polls.
const REVISION_WAIT: Duration = Duration::from_secs(2);
const REVISION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes hashed per step. Other work on the blocking pool can run between steps.
const HASH_STEP_BYTES: u64 = 16 << 20;

/// Repair instructions for the operator.
const REMEDY: &str = "To repair a member: stop it, move its member/state directory away, start it, and it fetches the state from the others; \
                      then etcdctl alarm disarm";

/// The result of repeating a comparison that found a mismatch.
enum Finding {
    /// The suspected members agree with the others now.
    Cleared,
    /// A suspected member could not be compared again.
    Unconfirmed,
    /// The mismatch has occurred again.
    Confirmed(HashOutcome),
}

/// The mismatches that a leader has found in its term, and that have neither been cleared nor led to an alarm.
#[derive(Default)]
struct OpenMismatches {
    suspects: Suspects,
    /// The time at which a mismatch was first confirmed as *undecided*: no hash has a majority, but the missing voters could give it one.
    undecided_since: Option<Instant>,
}

/// Compares this member's state with the other members' states, and raises CORRUPT alarms.
pub(crate) struct CorruptionChecker {
    ctx: Arc<MemberContext>,
    proposer: Arc<Proposer>,
    /// Held while the history is hashed, so that requests run one at a time. The wait for it has no timeout other than the caller's.
    hashing: Mutex<()>,
}

impl CorruptionChecker {
    pub(super) fn new(ctx: Arc<MemberContext>, proposer: Arc<Proposer>) -> Arc<CorruptionChecker> {
        Arc::new(CorruptionChecker { ctx, proposer, hashing: Mutex::new(()) })
    }

    /// Quarantines this member while a CORRUPT alarm is raised for it.
    pub(super) fn follow_alarms(&self) {
        let machine = &self.ctx.machine;
        // An alarm for this member quarantines it, unless the alarms leave the correct state unknown (`is_all_corrupt`): one is for id 0,
        // or the voters without an alarm are not a majority. In that case all members serve reads and reject writes, as in etcd.
        let must_quarantine = machine.is_corrupt(self.ctx.id()) && !machine.is_all_corrupt();
        if must_quarantine == self.ctx.quarantined.swap(must_quarantine, Ordering::Relaxed) {
            return;
        }
        if must_quarantine {
            let state = self.ctx.store().history().backend().path();
            tracing::error!(state = %state.display(), "this member's state differs from the majority's: refusing clients. {REMEDY}");
            // Wake the idle watches, so that they notice the quarantine and are cancelled too.
            machine.hub.wake_all();
        } else {
            tracing::info!("the CORRUPT alarm of this member was disarmed: it serves clients again");
        }
    }

    /// Hashes the history up to a revision. Requests run one at a time and in steps, so that other blocking work can run in between and a
    /// cancelled request stops early.
    ///
    /// # Errors
    /// `FutureRevision`; `Compacted`, also if the hash is aborted for lack of space; or a record that cannot be read.
    pub async fn hash(&self, revision: i64) -> Result<KvHash> {
        let _one = self.hashing.lock().await;
        let store = self.ctx.store();
        let mut hashing = self.ctx.blocking(move || store.begin_hash(revision)).await??;
        loop {
            let step = self.ctx.blocking(move || (hashing.step(scaled(HASH_STEP_BYTES) as usize), hashing));
            let more;
            (more, hashing) = step.await?;
            if !more? {
                return Ok(hashing.finish());
            }
        }
    }

    // ---- Comparing

    /// Compares this member's state with the other members' states before it serves clients.
    ///
    /// # Errors
    /// `Corrupt` if the members differ and this one is not in the majority.
    pub async fn check_initially(self: &Arc<Self>) -> Result<()> {
        if !self.ctx.leadership.has_peers() {
            return Ok(());
        }

        let began = Instant::now();
        let own = match self.hash_newest(INITIAL_TIMEOUT).await {
            Ok(own) => own,
            // A failed hash proves nothing. If the cause is damage, the running member repairs it.
            Err(error) => {
                self.ctx.check_running()?;
                self.ctx.counters().corruption_skipped.inc();
                tracing::warn!(%error, limit = ?INITIAL_TIMEOUT, "hashing failed: the state was not compared with the other members'");
                return Ok(());
            }
        };

        let comparison = self.compare(own, HashSource::Recomputed, INITIAL_TIMEOUT.saturating_sub(began.elapsed())).await;
        let revision = own.hashed;
        if comparison.verdict() == HashOutcome::Equal {
            let compared = comparison.hashes.len() - 1;
            let took = began.elapsed();
            tracing::info!(revision, hash = own.hash, compared, ?took, "compared the state with the other members'");
            return Ok(());
        }

        let differing: Vec<u64> = comparison.hashes.iter().filter(|(_, other)| **other != own.hash).map(|(id, _)| *id).collect();
        // A mismatch that is cleared, or cannot be checked again, does not prevent the start.
        let Finding::Confirmed(verdict) = self.confirm(comparison, &mut Suspects::default(), INITIAL_REPEAT_TIMEOUT).await else {
            return Ok(());
        };
        self.ctx.counters().corruption_mismatches.inc();
        // If the majority agrees with this member, it raises alarms for the others and starts. In all other cases it refuses to start, and
        // `doubt` warns the operator if this member's state may still be the correct one.
        let doubt = match verdict {
            HashOutcome::Wrong(wrong) if !wrong.contains(&self.ctx.id()) => {
                tracing::error!(revision, members = hex_list(&wrong), "some members' state differs from the majority's");
                let checker = self.clone();
                self.ctx.spawn(async move { _ = checker.raise_alarms(&wrong).await });
                return Ok(());
            }
            HashOutcome::Undecided => {
                "Too few voters were compared to tell which state is correct: start the missing ones, and then this member again, before \
                 you repair any. "
            }
            HashOutcome::NoMajority => "No state has a majority, so this member's may be the correct one: keep it. ",
            HashOutcome::Wrong(_) | HashOutcome::Equal => "",
        };

        let what = format!(
            "found data inconsistency with peers: at revision {revision}, above compaction {}, members {} have a different state. \
             {doubt}{REMEDY}",
            own.compacted,
            hex_list(&differing)
        );
        Err(Error::Corrupt { path: self.ctx.store().history().backend().path(), offset: None, what })
    }

    /// Waits until a check is due while this member is the leader.
    async fn wait_until_due(&self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            if self.ctx.leadership.is_leader() && self.ctx.leadership.has_peers() {
                return;
            }
        }
    }

    /// As the leader, compares all members' histories.
    pub(super) async fn check_history(self: Arc<Self>) {
        let mut term = 0;
        let mut open = OpenMismatches::default();
        loop {
            self.wait_until_due(self.ctx.options.corrupt_check_time).await;
            if term != self.ctx.leadership.term() {
                term = self.ctx.leadership.term();
                open = OpenMismatches::default();
            }

            if let Some(comparison) = self.compare_newest(COMPARE_TIMEOUT).await {
                self.act_on(comparison, &mut open).await;
            }
        }
    }

    /// As the leader, compares all members' compaction hashes.
    pub(super) async fn check_compactions(self: Arc<Self>) {
        // The revision up to which all members were compared, in this term.
        let mut done = 0;
        let mut term = 0;
        let mut open = OpenMismatches::default();
        loop {
            self.wait_until_due(self.ctx.options.compact_hash_check_time).await;
            if term != self.ctx.leadership.term() {
                term = self.ctx.leadership.term();
                done = 0;
                open = OpenMismatches::default();
            }

            // A divergence persists in later hashes, so the newest hash that all members have covers the older ones too. Go from the newest
            // to the oldest, and stop at that hash.
            let found = self.ctx.store().compaction_hashes();
            for own in found.into_iter().rev().filter(|own| own.hashed > done) {
                let comparison = self.compare(own, HashSource::Compaction(own.hashed), COMPARE_TIMEOUT).await;
                let is_equal = comparison.verdict() == HashOutcome::Equal;
                if self.act_on(comparison, &mut open).await {
                    done = own.hashed;
                    tracing::info!(revision = own.hashed, hash = own.hash, is_equal, "finished compaction hash check");
                    break;
                }
                // After a mismatch, do not go on to older hashes. They may predate the divergence, and would wrongly clear the suspects.
                if !is_equal {
                    break;
                }
            }
        }
    }

    /// Acts on the leader's comparison: raises alarms if a mismatch is confirmed. Returns true if the check is finished: all members were
    /// compared and agree, or the alarms were raised. Returns false if it should be repeated later.
    async fn act_on(&self, comparison: Comparison, open: &mut OpenMismatches) -> bool {
        let is_complete = comparison.skipped.is_empty();
        let finding = if comparison.verdict() == HashOutcome::Equal {
            // Equal hashes clear the suspects that took part. A suspect that was skipped remains one.
            open.suspects.record(&comparison);
            if open.suspects.is_empty() { Finding::Cleared } else { Finding::Unconfirmed }
        } else {
            self.confirm(comparison, &mut open.suspects, COMPARE_TIMEOUT).await
        };

        let accused = match finding {
            Finding::Unconfirmed => return false,
            Finding::Cleared => {
                open.undecided_since = None;
                return is_complete;
            }
            Finding::Confirmed(HashOutcome::Wrong(wrong)) => wrong,
            // The missing voters may yet decide which hash is correct, so wait for them before an alarm stops all writes.
            Finding::Confirmed(HashOutcome::Undecided)
                if open.undecided_since.get_or_insert_with(Instant::now).elapsed() < UNDECIDED_TIMEOUT =>
            {
                return false;
            }
            // No hash can get a majority, or the wait for the missing voters has timed out. Raise the alarm for no specific member (id 0),
            // which stops all writes.
            Finding::Confirmed(_) => vec![0],
        };

        self.ctx.counters().corruption_mismatches.inc();
        let is_raised = self.raise_alarms(&accused).await;
        if is_raised {
            *open = OpenMismatches::default();
        }
        is_raised
    }

    /// Repeats a comparison that found a mismatch, with recomputed hashes, until the mismatch is cleared or confirmed, but at most
    /// [`REPEATS_MAX`] times. `limit` is the timeout of each hash.
    async fn confirm(&self, first: Comparison, suspects: &mut Suspects, limit: Duration) -> Finding {
        let mut first = Some(first);
        let mut finding = Finding::Unconfirmed;
        for _ in 0..=REPEATS_MAX {
            let comparison = match first.take() {
                Some(first) => first,
                None => {
                    tokio::time::sleep(REPEAT_DELAY).await;
                    let Some(repeated) = self.compare_newest(limit).await else { continue };
                    repeated
                }
            };

            // `record` updates the suspects. It returns a verdict only if this comparison confirms an earlier mismatch.
            match suspects.record(&comparison) {
                // The mismatch is confirmed, but no hash has a majority yet. Keep repeating, because the missing voters may answer the next
                // time.
                Some(HashOutcome::Undecided) => finding = Finding::Confirmed(HashOutcome::Undecided),
                Some(verdict) => return Finding::Confirmed(verdict),
                None if suspects.is_empty() => {
                    tracing::info!("the hash mismatch did not recur: the members agree");
                    return Finding::Cleared;
                }
                // An undecided comparison makes all compared members suspects, including this one. If this member is no longer a suspect, a
                // later comparison has cleared it, so an earlier `Undecided` finding is out of date.
                None if !suspects.contains(self.ctx.id()) => finding = Finding::Unconfirmed,
                None => {}
            }
        }

        if matches!(finding, Finding::Unconfirmed) {
            tracing::warn!("the hash mismatch could not be checked again: no member is accused");
        }
        finding
    }

    /// Raises the CORRUPT alarm for each of `members` that has no such alarm yet. Returns whether all of them now have the alarm.
    async fn raise_alarms(&self, members: &[u64]) -> bool {
        let mut are_raised = true;
        for &member_id in members.iter().filter(|id| !self.ctx.machine.is_corrupt(**id)) {
            let request = AlarmRequest { action: AlarmAction::Activate as i32, member_id, alarm: AlarmType::Corrupt as i32 };
            match self.proposer.propose(Command::of(Op::Alarm(request))).await {
                Ok(_) => tracing::error!(member = %format_args!("{member_id:x}"), "raised the CORRUPT alarm. {REMEDY}"),
                Err(err) => {
                    are_raised = false;
                    tracing::error!(member = %format_args!("{member_id:x}"), error = %err, "failed to raise the CORRUPT alarm");
                }
            }
        }
        are_raised
    }

    /// Hashes the history up to the newest revision, which `hash` selects for revision 0.
    async fn hash_newest(&self, limit: Duration) -> Result<KvHash> {
        self.ctx.within(limit, self.hash(0)).await?
    }

    /// Compares the newest state, which all members hash anew. Returns `None` if this member's own hash fails.
    async fn compare_newest(&self, limit: Duration) -> Option<Comparison> {
        let own = self.hash_newest(limit).await.inspect_err(|error| tracing::warn!(%error, "failed to hash the history")).ok()?;
        Some(self.compare(own, HashSource::Recomputed, limit).await)
    }

    /// Requests the corresponding hash from all other members, except those known to be corrupt, and logs a mismatch.
    async fn compare(&self, own: KvHash, source: HashSource, limit: Duration) -> Comparison {
        let membership = self.ctx.machine.applied().membership;
        let others = membership.nodes().filter(|(id, _)| **id != self.ctx.id() && !self.ctx.machine.is_corrupt(**id));
        // The `exposed` entry is no older than any entry that this member has begun to apply, and so no older than the one that created the
        // hashed revision. Any member that has applied it must have reached that revision.
        let index = self.ctx.machine.exposed().map_or(0, |id| id.index);
        let asked = others.map(|(&id, member)| async move {
            let client = self.ctx.network.client(id, member);
            let request = HashRequest { revision: own.hashed, of_compaction: source != HashSource::Recomputed, index };
            let answer = client.call(request, limit).await;
            let hash = match answer {
                Err(status) => Err(status.message().to_owned()),
                // The other member has applied the entries without reaching the revision, so it has diverged. The complement of this
                // member's hash serves as its hash: that value differs from this member's, and is the same for all such members.
                Ok(answer) if answer.lacks_revision => Ok(!own.hash),
                Ok(answer) if !answer.skipped.is_empty() => Err(answer.skipped),
                Ok(answer) if answer.compacted != own.compacted => {
                    Err(format!("its compaction revision is {}, but this member's is {}", answer.compacted, own.compacted))
                }
                Ok(answer) => Ok(answer.hash),
            };
            (id, hash)
        });

        let mut hashes = BTreeMap::from([(self.ctx.id(), own.hash)]);
        let mut skipped = BTreeSet::new();
        for (id, hash) in join_few(asked).await {
            match hash {
                Ok(hash) => {
                    self.ctx.counters().corruption_compared.inc();
                    environment::count("hashes compared");
                    hashes.insert(id, hash);
                }
                Err(reason) => {
                    skipped.insert(id);
                    self.ctx.counters().corruption_skipped.inc();
                    let member = format_args!("{id:x}");
                    tracing::warn!(%member, revision = own.hashed, reason, "the state of a member could not be compared");
                }
            }
        }

        if hashes.values().any(|hash| *hash != own.hash) {
            environment::count("hash mismatches");
            let all: Vec<String> = hashes.iter().map(|(id, hash)| format!("{id:x}: {hash:08x}")).collect();
            tracing::warn!(revision = own.hashed, compacted = own.compacted, hashes = all.join(", "), "found hash mismatch");
        }
        Comparison { source, voters: membership.voter_ids().collect(), hashes, skipped }
    }

    /// Computes a hash for another member, which compares it with its own.
    pub async fn serve(&self, request: HashRequest) -> Result<HashResponse> {
        self.ctx.check_running()?;
        let skipped = |reason: String| Ok(HashResponse { skipped: reason, ..HashResponse::default() });

        let revision = request.revision;
        let began = Instant::now();
        let machine = &self.ctx.machine;

        // Wait for the requested revision. `has_entry` says whether this member has applied the log entry at `request.index`. A *halted*
        // member's state is unusable and waits to be replaced, so it proves nothing.
        let mut has_entry = false;
        while self.ctx.store().revision() < revision {
            if began.elapsed() > REVISION_WAIT {
                let skipped = format!("it has applied only revision {}", self.ctx.store().revision());
                return Ok(HashResponse { skipped, lacks_revision: has_entry && !machine.is_halted(), ..HashResponse::default() });
            }
            // The same entries must lead to the same revision. So if this member lacks the revision although it has applied the requester's
            // entries, it has diverged. If it has not applied them, it only lags. The loop reads the revision again after this check, so a
            // member that applies the entries in between is not taken for diverged.
            has_entry = machine.applied_log_id().is_some_and(|id| id.index >= request.index) && !machine.is_halted();
            self.ctx.pause(REVISION_POLL_INTERVAL).await?;
        }
        if self.ctx.machine.is_halted() {
            return skipped("it is replacing its state".into());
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
        Ok(HashResponse { hash: hash.hash, compacted: hash.compacted, ..HashResponse::default() })
    }
}

#[cfg(test)]
mod tests {
    use harness::until;

    use super::*;
    use crate::error::ApplyError;
    use crate::member::Member;
    use crate::member::tests::{LONG_TIMEOUT_MS, put, start_cluster};
    use crate::proto::peer::GetSnapshotRequest;

    /// Writes one value to each member's store, at the same revision but without the log.
    async fn diverge(members: &[Arc<Member>], values: [&'static str; 3]) {
        for (member, value) in members.iter().zip(values) {
            let store = member.store();
            let mut writer = store.begin();
            writer.put(&"diverged".into(), &value.into(), 0);
            assert!(writer.finish().is_some());
        }

        put(&members[0]).await.unwrap();
        for member in members {
            member.reads.barrier().await.unwrap();
        }
    }

    /// Halts a member's state, so that it supplies no hashes.
    async fn halt(member: &Member) {
        // A store in memory cannot be removed, but the state is halted first.
        member.machine.discard().await.unwrap_err();
        assert!(member.machine.is_halted());
    }

    /// A comparison by `leader` in which the hash of the member `id` is wrong, although its state is not.
    async fn false_mismatch(leader: &Member, id: u64) -> Comparison {
        let mut comparison = leader.corruption.compare_newest(COMPARE_TIMEOUT).await.unwrap();
        *comparison.hashes.get_mut(&id).unwrap() ^= 1;
        comparison
    }

    #[tokio::test]
    async fn starting_member_of_the_majority_quarantines_the_minority() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        diverge(&members, ["a", "a", "b"]).await;

        members[0].corruption.check_initially().await.unwrap();
        until("the member is quarantined", async || members[2].is_quarantined()).await;
        let response = members[2].snapshot_server.get(GetSnapshotRequest::default()).await.unwrap();
        assert_eq!(response.refused, "its own state is known to be corrupt");
        put(&members[1]).await.unwrap();
    }

    #[tokio::test]
    async fn mismatch_without_a_majority_prevents_starts_and_writes() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        diverge(&members, ["a", "b", "c"]).await;
        let leader = &members[0];

        let refusal = leader.corruption.check_initially().await.unwrap_err().to_string();
        assert!(refusal.contains("No state has a majority"), "{refusal}");

        let comparison = leader.corruption.compare_newest(COMPARE_TIMEOUT).await.unwrap();
        assert!(leader.corruption.act_on(comparison, &mut OpenMismatches::default()).await);
        assert!(leader.machine.is_corrupt(0));
        assert!(matches!(put(leader).await, Err(Error::Apply(ApplyError::Corrupt))));
        assert!(!leader.repair.has_source());
    }

    #[tokio::test]
    async fn undecided_mismatch_prevents_the_start() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        diverge(&members, ["a", "b", "a"]).await;
        halt(&members[2]).await;

        let refusal = members[0].corruption.check_initially().await.unwrap_err().to_string();
        assert!(refusal.contains("Too few voters were compared"), "{refusal}");
    }

    #[tokio::test]
    async fn mismatch_that_does_not_recur_is_cleared() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let comparison = false_mismatch(&members[0], members[2].ctx.id()).await;

        let mut open = OpenMismatches::default();
        assert!(members[0].corruption.act_on(comparison, &mut open).await);
        assert!(open.suspects.is_empty());
        assert!(!members[0].machine.has_alarm(AlarmType::Corrupt));
    }

    #[tokio::test]
    async fn suspect_that_cannot_be_compared_again_is_not_accused() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let suspect = members[2].ctx.id();
        let comparison = false_mismatch(&members[0], suspect).await;
        halt(&members[2]).await;

        let mut open = OpenMismatches::default();
        assert!(!members[0].corruption.act_on(comparison, &mut open).await);
        assert!(open.suspects.contains(suspect));
        assert!(!members[0].machine.has_alarm(AlarmType::Corrupt));
    }

    #[tokio::test]
    async fn alarm_that_is_not_committed_does_not_count_as_raised() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        members[1].ctx.fail(Error::Failed("an injected fault".into()));
        assert!(!members[1].corruption.raise_alarms(&[members[2].ctx.id()]).await);
    }

    #[tokio::test]
    async fn compacted_revision_is_skipped() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        put(&members[0]).await.unwrap();
        members[0].compact(crate::proto::etcdserverpb::CompactionRequest { revision: 2, physical: true }).await.unwrap();

        let response = members[0].corruption.serve(HashRequest { revision: 1, ..HashRequest::default() }).await.unwrap();
        assert_eq!(response.skipped, ApplyError::Compacted.to_string());
    }
}
