//! Sends the leader's heartbeats.
//!
//! openraft's own timers are off (see `raft::config`), so that an idle member sleeps between heartbeats. openraft keeps one heartbeat in
//! flight to each member, and sends the next heartbeat only after the reply has arrived, however late.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use openraft::LinearizerOption;
use tokio::time::Instant;

use super::context::MemberContext;
use super::leadership::Role;

/// Sends heartbeats whenever this member is the leader and has peers.
pub(super) async fn run(ctx: Arc<MemberContext>) {
    let mut roles = ctx.leadership.roles();
    loop {
        let role = *roles.borrow_and_update();
        let heartbeats = async {
            match role {
                Role::Leader => send_to_voters(&ctx).await,
                Role::SoleVoter => send_to_learners(&ctx).await,
                Role::Alone | Role::Follower | Role::Leaderless => pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = roles.changed() => {}
            () = heartbeats => {}
        }
    }
}

/// Sends heartbeats, and counts those that are late. Each round asks openraft to confirm a read, which sends heartbeats as a side effect;
/// the result is not needed. The direct way, `trigger().heartbeat()`, would emit an INFO message for every round.
async fn send_to_voters(ctx: &MemberContext) {
    let every = ctx.options.heartbeat;
    loop {
        let last = Instant::now();
        let round = async {
            let _ = ctx.raft.get_read_linearizer(LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(2 * every)).await;
            // Only the tick starts the next round, however early this one ends.
            pending().await
        };
        tokio::select! {
            biased;
            () = round => {}
            () = ctx.next_tick(every) => {}
        }

        // As in etcd, a heartbeat counts as failed if it is late by more than one heartbeat interval.
        if last.elapsed() > 2 * every {
            ctx.counters().heartbeat_send_failures.add(ctx.leadership.peer_count() as u64);
        }
    }
}

/// Triggers heartbeats to learners explicitly, because a sole voter confirms a read without sending any.
async fn send_to_learners(ctx: &MemberContext) {
    while ctx.raft.trigger().heartbeat().await.is_ok() {
        ctx.next_tick(ctx.options.heartbeat).await;
    }
    pending().await
}
