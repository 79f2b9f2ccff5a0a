//! Background tasks that monitor the other members. They measure round trips and clock drift, report unresponsive members, and detect
//! whether this member was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::context::MemberContext;
use crate::error::Error;
use crate::net::peer::unary::{Purpose, members_at};
use crate::proto::peer::MembersRequest;
use crate::proto::stream::Lane;

/// The time between two pings. Each ping goes to one peer, in rotation. A peer refuses the ping of a removed member, which thus learns of
/// its removal.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The largest clock difference between two members that causes no warning, as in etcd.
const DRIFT_MAX_MS: u64 = 1000;

/// How often the warning is repeated while the difference stays the same.
const DRIFT_REMINDER: Duration = Duration::from_secs(60);

/// How often the leader polls for silent members.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The wall clock, as Unix time in milliseconds. `None` in a simulation, which must depend only on its seed.
pub(crate) fn wall_clock_ms() -> Option<i64> {
    #[cfg(feature = "simulation")]
    if crate::runtime::environment::is_simulated() {
        return None;
    }
    i64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).ok()
}

/// The smallest clock difference that explains another member's response: positive if its clock is ahead, negative if it is behind. The
/// other member read its clock (`theirs`) between the local times `asked` and `answered`. Only the distance from that span counts, so a
/// slow response is never mistaken for drift.
pub(crate) fn drift_ms(asked: i64, theirs: i64, answered: i64) -> i64 {
    // `answered` may precede `asked`, if this member's clock was set back meanwhile.
    theirs.saturating_sub(theirs.clamp(asked.min(answered), asked.max(answered)))
}

/// The last logged drift of each member, and the time at which it was logged.
#[derive(Default)]
struct DriftWarnings(BTreeMap<u64, (i64, Instant)>);

impl DriftWarnings {
    /// Whether to log this drift now: it is too large, and no similar drift of this member was logged within [`DRIFT_REMINDER`]. If so,
    /// records the drift as logged.
    fn admit(&mut self, id: u64, drift_ms: i64) -> bool {
        self.0.retain(|_, (_, at)| at.elapsed() < DRIFT_REMINDER);
        let is_known = self.0.get(&id).is_some_and(|(logged, _)| logged.abs_diff(drift_ms) <= DRIFT_MAX_MS);
        let is_due = drift_ms.unsigned_abs() > DRIFT_MAX_MS && !is_known;
        if is_due {
            self.0.insert(id, (drift_ms, Instant::now()));
        }
        is_due
    }

    /// Warns about a member's drift. The message starts with etcd's wording, which operators search for.
    fn report(&mut self, ctx: &MemberContext, id: u64, drift_ms: i64) {
        if self.admit(id, drift_ms) {
            let member = ctx.label(id);
            let seconds_ahead = drift_ms as f64 / 1000.0;
            tracing::warn!(%member, seconds_ahead, "prober found high clock drift: the members disagree on when certificates and JWTs expire");
        }
    }
}

/// Pings the other members in turn, to track their liveness, round-trip time and clock drift. A response also has the peer's applied index.
/// It is passed to `on_applied`, so that this member learns that it is behind even if no peer can call it.
pub(super) async fn ping_members(ctx: Arc<MemberContext>, on_applied: impl Fn(u64)) {
    let mut last_pinged = 0;
    let mut drift_warnings = DriftWarnings::default();
    let mut initial_peers = ctx.options.initial_peers.iter().cycle();
    loop {
        // A member that has bootstrapped its cluster sleeps while it has no peers. One that was added to an existing cluster (`joined`)
        // keeps polling, because it may have been removed before it learned of any peer.
        if !ctx.identity.joined {
            ctx.leadership.peers().await;
        }
        ctx.next_tick(PING_INTERVAL).await;

        // Use the membership even if it is uncommitted. A member that has lost its data and bootstrapped its cluster again is refused by
        // its peers, so it can never commit that membership. It must still ping them, to learn of the refusal.
        let membership = ctx.raft.metrics().borrow_watched().membership_config.membership().clone();
        let others = || membership.nodes().filter(|(id, _)| **id != ctx.id());
        // Take the member with the next higher id, and wrap around after the last.
        let Some((&id, member)) = others().find(|(id, _)| **id > last_pinged).or_else(|| others().next()) else {
            // There is no member to ping. If this member has joined but is not in its own membership, it may have been removed before it
            // received any entries, so ask its configured peers. The last remaining member of a cluster does not ask: another node may have
            // taken over the address of a removed peer.
            if ctx.identity.joined
                && membership.get_node(&ctx.id()).is_none()
                && let Some(url) = initial_peers.next()
                && is_removed_at(&ctx, url).await
            {
                return ctx.fail(Error::Removed);
            }
            continue;
        };
        last_pinged = id;

        let client = ctx.network.client(id, member);
        // Connect first, so that the round-trip time excludes connection setup.
        let _ = tokio::time::timeout(PING_INTERVAL, client.link.connect(Lane::Control)).await;
        let began = Instant::now();
        let peer = ctx.counters().peers.get(id);
        // The ping is a request for the member list. Without `newest`, the peer answers from its own state, and needs no leader.
        let request = MembersRequest { newest: false, ..MembersRequest::default() };
        let asked = wall_clock_ms();
        let answer = client.call(request, PING_INTERVAL).await;
        if let Some(applied) = answer.as_ref().ok().and_then(|answer| answer.applied) {
            on_applied(applied);
        }

        let theirs = answer.as_ref().ok().and_then(|answer| answer.unix_ms);
        if let (Some(asked), Some(theirs), Some(answered)) = (asked, theirs, wall_clock_ms()) {
            drift_warnings.report(&ctx, id, drift_ms(asked, theirs, answered));
        }
        match (&answer, peer) {
            (Ok(_), Some(peer)) => peer.answered(began.elapsed()),
            (Err(_), Some(peer)) => peer.lost(),
            _ => {}
        }
    }
}

/// Whether the member at this URL confirms this member's removal: it belongs to this cluster, has read its member list linearizably
/// (`newest`), and does not list this member. False if it does not answer.
async fn is_removed_at(ctx: &MemberContext, url: &str) -> bool {
    let answer = members_at(url, ctx.network.transport.connector(), Purpose::Evidence)
        .await
        .ok()
        .filter(|answer| answer.newest && answer.cluster_id == ctx.identity.cluster_id);
    answer.is_some_and(|answer| answer.members.iter().all(|member| member.id != ctx.id()))
}

/// As the leader, logs once when a member falls silent, and once when it responds again.
pub(super) async fn report_silent_members(ctx: Arc<MemberContext>) {
    let mut silent = BTreeSet::new();
    let mut leads_since = None;
    loop {
        ctx.next_tick(POLL_INTERVAL).await;
        if !ctx.leadership.is_leading_peers() {
            (silent, leads_since) = Default::default();
            ctx.leadership.until_leading_peers().await;
            continue;
        }
        // A new leader has not heard from any member yet.
        if leads_since.get_or_insert_with(Instant::now).elapsed() <= ctx.options.election_timeout {
            continue;
        }

        let metrics = ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        for (&id, _) in membership.nodes() {
            let is_active = ctx.leadership.contact(&now, id).recent;
            if is_active && silent.remove(&id) {
                tracing::info!(member = %ctx.label(id), "a member is active again");
            } else if !is_active && silent.insert(id) {
                tracing::warn!(member = %ctx.label(id), "a member does not respond: it is down, or cut off");
            }
        }
        silent.retain(|id| membership.get_node(id).is_some());
    }
}

#[cfg(test)]
mod tests {
    use harness::until;
    use tokio::time::sleep;

    use super::*;
    use crate::member::Member;
    use crate::member::tests::{LONG_TIMEOUT_MS, start_cluster};

    #[test]
    fn slow_response_is_not_drift() {
        assert_eq!([10_000, 15_000, 20_000, 23_000, 8000].map(|theirs| drift_ms(10_000, theirs, 20_000)), [0, 0, 0, 3000, -2000]);
        // A clock that is set back during the call, and an absurd remote time.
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

    /// Whether `member` takes the member list of `peer` as proof of its removal.
    async fn is_removed_by(member: &Member, peer: &Member) -> bool {
        let url = peer.membership.latest().get_node(&peer.ctx.id()).unwrap().peer_urls[0].clone();
        is_removed_at(&member.ctx, &url).await
    }

    #[tokio::test]
    async fn confirmed_member_list_proves_a_removal() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        assert!(!is_removed_by(&members[2], &members[0]).await);

        members[0].membership.remove(members[2].ctx.id()).await.unwrap();
        until("the removal is known", async || is_removed_by(&members[2], &members[0]).await).await;
    }

    /// Such a list may predate the member's addition.
    #[tokio::test]
    async fn member_list_without_a_quorum_proves_no_removal() {
        let (cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        members[0].membership.remove(members[2].ctx.id()).await.unwrap();
        cluster.stop_member(2).await.unwrap();
        cluster.stop_member(1).await.unwrap();
        assert!(!is_removed_by(&members[2], &members[0]).await);
    }
}
