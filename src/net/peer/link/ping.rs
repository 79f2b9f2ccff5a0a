//! Pings the *peer*, the member at the other end of a link, while the link uses unary calls instead of streams.
//!
//! Each ping is a `Members` call. Its response has the peer's [`Condition`]: the peer's own view of its fitness to lead. The pings on
//! streams carry a condition too, so decisions about leadership work alike on both kinds of link.
//!
//! # Caveats
//! - A change of the condition arrives with the next ping, whereas a stream carries it at once.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep};

use super::Link;
use crate::net::peer::Method;
use crate::proto::peer::MembersRequest;
use crate::proto::stream::Condition;
use crate::util::sync::lock;

/// The timeout of a ping, in ping intervals.
const TIMEOUT_INTERVALS: u32 = 4;

/// If no call has come from the peer for this many ping intervals, the peer is assumed to be unable to reach this member. The limit allows
/// for one ping that has timed out.
const ONE_WAY_INTERVALS: u32 = 2 * TIMEOUT_INTERVALS;

/// A call of at least this size may delay the pings on a link that is otherwise good.
pub(super) const LARGE_CALL_BYTES: usize = 32 << 10;

impl Link {
    /// Pings the peer whenever the link has no streams.
    pub(super) async fn keep_pinging(self: &Arc<Self>) {
        // Wait until the transport has started, which cancels this token.
        self.local.started.cancelled().await;
        let mut changed = self.changed.subscribe();
        loop {
            let is_unary = lock(&self.state).is_unary();
            if is_unary {
                self.ping(TIMEOUT_INTERVALS * self.local.ping_interval).await;
                sleep(self.local.ping_interval).await;
            } else {
                // The sender is in `self`, so this does not fail.
                let _ = changed.changed().await;
            }
        }
    }

    async fn ping(self: &Arc<Self>, limit: Duration) {
        let began = Instant::now();
        let response = self.call(Method::Members, MembersRequest::default(), limit).await;

        let mut state = lock(&self.state);
        // The link has changed during the call, so the result no longer applies.
        if !state.is_unary() {
            return;
        }

        // The link is busy if a large call has succeeded during the ping, or at most `limit` before it. A failed or slow ping then does not
        // count against the link. Otherwise the leader would hand over its leadership in the middle of each snapshot.
        let is_busy = state.large_call.is_some_and(|finished| finished + limit >= began);
        state.has_missed_ping = response.is_err() && !is_busy;
        if let Ok(response) = response {
            state.condition = response.condition.and_then(|bytes| Condition::decode(bytes).ok()).map(Condition::into_received);
            // Record a prompt answer even around a large call. Otherwise a link that has recovered would count as slow for as long as the
            // load lasts.
            if !is_busy || began.elapsed() < self.local.ping_interval {
                state.pings.record(began.elapsed());
            }
        }
    }

    /// Whether a link without streams fails in either direction. Unlike a stream, a unary channel carries calls in one direction only.
    pub fn is_interrupted(&self) -> bool {
        let state = lock(&self.state);
        let limit = ONE_WAY_INTERVALS * self.local.ping_interval;
        let is_one_way = state.called.is_some_and(|called| called.elapsed() >= limit);
        state.is_unary() && (state.has_missed_ping || is_one_way)
    }

    /// Records a unary call from the peer.
    pub fn record_call(&self) {
        lock(&self.state).called = Some(Instant::now());
    }
}
