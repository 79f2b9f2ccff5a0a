//! Background tasks that watch the connections to the other members: round trips, clock drift, silent members, and whether this member was
//! removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::context::MemberContext;
use crate::error::Error;
use crate::lock::lock;
use crate::peer::unary::members_at;
use crate::proto::peer::MembersRequest;
use crate::proto::stream::Lane;

/// How often a member asks another one whether it still belongs to the cluster.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// By how much the clocks of two members may differ without a warning, as in etcd.
const DRIFT_MAX_MS: u64 = 1000;

/// How often the warning is repeated while the difference stays the same.
const DRIFT_REMINDER: Duration = Duration::from_secs(60);

/// How often the leader looks for silent members.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a member goes on that applies its own removal, so that the others hear of it and its client gets the answer. As long as etcd's.
pub(super) const REMOVED_GRACE: Duration = Duration::from_secs(1);

/// The same for one that hears of it from the others.
const TOLD_GRACE: Duration = Duration::from_millis(200);

/// The refusal of the peer port by which a removed member learns that it was removed.
pub(crate) const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Part of the peer port's refusal of a member with another data directory than it has published.
pub(crate) const OTHER_DATA: &str = "has come back with another data directory than it had";

/// Whether a refusal says that this member has lost its data. It may say that of the member that refuses.
fn is_without_data(id: u64, refusal: &str) -> bool {
    refusal.contains(OTHER_DATA) && refusal.starts_with(&format!("member {id:x} "))
}

/// The wall clock, in milliseconds since 1970. A simulated member has none: a run must depend on its seed alone.
pub(super) fn wall_clock_ms() -> Option<i64> {
    #[cfg(feature = "simulation")]
    if crate::environment::is_simulated() {
        return None;
    }
    i64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).ok()
}

/// How far another member's clock is at least ahead of this one's; negative if it is behind. It was read at some moment between `asked` and
/// `answered`, so a slow answer is never taken for drift.
fn drift_ms(asked: i64, theirs: i64, answered: i64) -> i64 {
    // This member's clock may have been set back meanwhile.
    theirs.saturating_sub(theirs.clamp(asked.min(answered), asked.max(answered)))
}

/// The drift that was last logged of each member, and when.
#[derive(Default)]
struct DriftWarnings(BTreeMap<u64, (i64, Instant)>);

impl DriftWarnings {
    /// Whether to log this drift now: it is too large, and either new or due for a reminder.
    fn admit(&mut self, id: u64, drift_ms: i64) -> bool {
        self.0.retain(|_, (_, at)| at.elapsed() < DRIFT_REMINDER);
        let is_known = self.0.get(&id).is_some_and(|(logged, _)| logged.abs_diff(drift_ms) <= DRIFT_MAX_MS);
        let is_due = drift_ms.unsigned_abs() > DRIFT_MAX_MS && !is_known;
        if is_due {
            self.0.insert(id, (drift_ms, Instant::now()));
        }
        is_due
    }

    /// Warns of a member's drift, beginning with etcd's words, which operators search for.
    fn report(&mut self, id: u64, drift_ms: i64) {
        if self.admit(id, drift_ms) {
            let (member, seconds_ahead) = (format!("{id:x}"), drift_ms as f64 / 1000.0);
            tracing::warn!(%member, seconds_ahead, "prober found high clock drift: the members disagree on when certificates and JWTs expire");
        }
    }
}

/// Stops this member, which was removed, in a moment.
pub(super) async fn stop_removed(ctx: Arc<MemberContext>, grace: Duration) {
    sleep(grace).await;
    ctx.fail(Error::Removed);
}

/// Stops this member if another one refuses it because it was removed, or has lost its data.
pub(super) fn handle_refusal(ctx: &Arc<MemberContext>, reason: &str) {
    if reason == REMOVED {
        let has_applied = lock(&ctx.machine.members).is_removed(ctx.id());
        ctx.spawn(stop_removed(ctx.clone(), if has_applied { REMOVED_GRACE } else { TOLD_GRACE }));
    } else if is_without_data(ctx.id(), reason) {
        // It may vote, and be elected, by members that know as little as it does: the sooner it stops, the better.
        ctx.fail(Error::Failed(reason.to_owned()));
    }
}

/// Pings the other members in turn: whether they are up, how long they take to answer, and what their clocks say.
pub(super) async fn ping_members(ctx: Arc<MemberContext>) {
    let mut last = 0;
    let mut drift_warnings = DriftWarnings::default();
    let mut initial_peers = ctx.options.initial_peers.iter().cycle();
    loop {
        // One that has joined may have been removed without being told.
        if !ctx.identity.joined {
            ctx.leadership.peers().await;
        }
        ctx.next_tick(PING_INTERVAL).await;
        // Also by a membership that is not committed: a member that has bootstrapped its cluster a second time is refused, and gets no further alone.
        let membership = ctx.raft.metrics().borrow_watched().membership_config.membership().clone();
        let others = || membership.nodes().filter(|(id, _)| **id != ctx.id());
        let Some((&id, member)) = others().find(|(id, _)| **id > last).or_else(|| others().next()) else {
            // One that was added, and removed before it was sent anything, knows only the members that it was configured with. Not the last of its
            // cluster, whichever node has the address of a removed one now.
            if ctx.identity.joined
                && membership.get_node(&ctx.id()).is_none()
                && let Some(url) = initial_peers.next()
                && is_removed_at(&ctx, url).await
            {
                return ctx.fail(Error::Removed);
            }
            continue;
        };
        last = id;
        let client = ctx.network.client(id, member);
        // Making a connection is no part of a round trip.
        let _ = tokio::time::timeout(PING_INTERVAL, client.link.connect(Lane::Control)).await;
        let (began, peer) = (Instant::now(), ctx.counters().peers.get(id));
        let request = MembersRequest { newest: false, ..MembersRequest::default() };
        let asked = wall_clock_ms();
        let answer = client.call(request, PING_INTERVAL).await;
        let theirs = answer.as_ref().ok().and_then(|answer| answer.unix_ms);
        if let (Some(asked), Some(theirs), Some(answered)) = (asked, theirs, wall_clock_ms()) {
            drift_warnings.report(id, drift_ms(asked, theirs, answered));
        }
        match (&answer, peer) {
            (Ok(_), Some(peer)) => peer.answered(began.elapsed()),
            (Err(_), Some(peer)) => peer.lost(),
            _ => {}
        }
    }
}

/// Whether the node at this URL belongs to this cluster, knows its members at this moment, and this one is none of them.
async fn is_removed_at(ctx: &MemberContext, url: &str) -> bool {
    let answer = members_at(url, ctx.network.transport.connector())
        .await
        .ok()
        .filter(|answer| answer.newest && answer.cluster_id == ctx.identity.cluster_id);
    answer.is_some_and(|answer| answer.members.iter().all(|member| member.id != ctx.id()))
}

/// As the leader, logs members that are not heard from any more, and those that are again: once each.
pub(super) async fn report_silent_members(ctx: Arc<MemberContext>) {
    let (mut silent, mut leads_since) = (BTreeSet::new(), None);
    loop {
        ctx.next_tick(LOOK_INTERVAL).await;
        if !ctx.leadership.is_leading_peers() {
            (silent, leads_since) = Default::default();
            ctx.leadership.leads().await;
            continue;
        }
        if leads_since.get_or_insert_with(Instant::now).elapsed() <= ctx.options.election_timeout {
            continue;
        }
        let metrics = ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        for (&id, _) in membership.nodes() {
            let member = format_args!("{id:x}");
            let is_active = ctx.leadership.contact(&now, id).recent;
            if is_active && silent.remove(&id) {
                tracing::info!(%member, "a member is active again");
            } else if !is_active && silent.insert(id) {
                tracing::warn!(%member, "a member does not respond: it is down, or cut off");
            }
        }
        silent.retain(|id| membership.get_node(id).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_without_data_stops_no_other() {
        let refusal = format!("member 1f (\"c\") {OTHER_DATA}, and so without what it has acknowledged");
        assert!(is_without_data(0x1f, &refusal) && !is_without_data(0x1, &refusal) && !is_without_data(0x2a, &refusal));
        assert!(!is_without_data(0x1f, REMOVED));
    }

    #[test]
    fn a_slow_answer_is_no_drift() {
        assert_eq!([10_000, 15_000, 20_000, 23_000, 8000].map(|theirs| drift_ms(10_000, theirs, 20_000)), [0, 0, 0, 3000, -2000]);
        // A clock that is set back during the call, and one that says nonsense.
        assert_eq!((drift_ms(20_000, 20_000, 10_000), drift_ms(10_000, i64::MIN, 20_000)), (0, i64::MIN));
    }

    #[tokio::test(start_paused = true)]
    async fn drift_is_logged_when_it_changes_and_once_a_minute() {
        let mut warnings = DriftWarnings::default();
        let seen = [(1, 1000), (1, 1001), (1, 0), (1, 1500), (2, 1500), (1, -5000)];
        assert_eq!(seen.map(|(id, drift_ms)| warnings.admit(id, drift_ms)), [false, true, false, false, true, true]);
        sleep(DRIFT_REMINDER / 2).await;
        assert!(!warnings.admit(1, -5000));
        sleep(DRIFT_REMINDER / 2).await;
        assert!(warnings.admit(1, -5000));
    }
}
