//! Brings the servers to their desired state: their number, their spread over zones, and their leader.
//!
//! ```text
//! observe ──> Desired, Observed ──> reconciler ──> assessment ──> this node's health, and its reports to other nodes
//!    ^                                   └───────> step, on the leader ──┐
//!    └───────────────────────────────────────────────────────────────────┘
//! ```
//!
//! | module | |
//! |---|---|
//! | [`state`] | the desired and the observed state |
//! | [`reconciler`], [`failures`] | the decisions |
//! | [`server`], [`status`] | observing and acting through a server; the figures of replacements |
//!
//! The *assessment* describes the work that remains, and whether the cluster is at risk. Only the leader takes steps, but every server
//! makes an assessment. So a broken link between two followers is reported even if the leader reaches both.
//!
//! # Invariants
//! - One step is in flight at a time, and the observations continue meanwhile.
//! - A promotion is subject to the same checks as an operator's: see [`membership`](super::membership).

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use tokio::time::{Instant, sleep};

use self::reconciler::Reconciler;
pub(super) use self::server::ServerCluster;
pub(super) use self::status::ReplacementStatus;

mod failures;
mod reconciler;
mod server;
mod state;
mod status;
#[cfg(test)]
mod tests;

/// How often the cluster is observed.
const INTERVAL: Duration = Duration::from_millis(500);

impl ServerCluster<'_> {
    /// Reconciles until the future is dropped.
    pub async fn reconcile(&self) -> Infallible {
        let mut reconciler = Reconciler::default();
        let mut in_flight = pin!(Fuse::terminated());
        loop {
            let (desired, observed) = self.observe().await;
            let plan = reconciler.plan(Instant::now(), &desired, &observed);
            self.publish(&observed, &plan);

            if in_flight.is_terminated()
                && let Some(step) = plan.step
            {
                in_flight.set(async move { (self.execute(&step).await, step) }.fuse());
            }
            tokio::select! {
                biased;
                (outcome, step) = &mut in_flight => reconciler.finish(Instant::now(), &desired, &step, outcome),
                () = sleep(INTERVAL) => {}
            }
        }
    }
}
