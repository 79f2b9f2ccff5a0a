//! Carries out a plan that an operator has confirmed, for `quorate node recover` and `quorate cluster recover`.
//!
//! The plan chooses a *side*, which is one version of the data. The *order* tells the node or member with that data to carry out the
//! choice. The embedded and the standalone mode each supply a [`Transport`] that delivers the order.
//!
//! The order has to wait until the clusters that are presumed lost have written nothing to the backup store for long enough; a [`Watch`]
//! measures that. The plan may become stale meanwhile, so it is recomputed on each poll. The order is given only if the new plan gives up
//! no more data than the one that the operator has confirmed.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::plan::{Choice, Plan};
use super::stall::StallTimer;
use crate::backup::{Activity, Watch};
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};

#[cfg(test)]
mod tests;

/// Reason codes of `Error::Ineligible`.
pub(crate) const AMBIGUOUS: &str = "Ambiguous";
pub(crate) const HAS_QUORUM: &str = "HasQuorum";
pub(crate) const UNREACHABLE: &str = "Unreachable";
const CHANGED: &str = "Changed";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the chosen side may still report a divergence after the order. Its servers need a moment to apply the decision and to drop
/// their records of the divergence. A divergence that lasts longer is about writes that the plan did not cover.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the nodes of a recovered cluster may take to let their hosts write. Each node first needs a few successful probes of the
/// cluster.
const WRITES_TIMEOUT: Duration = Duration::from_secs(10);

/// Access to the embedded nodes or the standalone members.
pub(crate) trait Transport {
    /// How long a recovery may go without visible progress.
    const STALL_TIMEOUT: Duration;

    /// The survey results that [`order`](Self::order) needs.
    type Answers;

    /// Surveys all nodes or members, and recomputes the plan. `None` if another operator's recovery has begun meanwhile.
    async fn replan(&mut self) -> Result<Option<(Plan, Self::Answers)>>;

    /// Tells the node or member that has the chosen side's data to carry out the choice. Safe to retry.
    async fn order(&mut self, choice: &Choice, answers: Self::Answers) -> Result<()>;

    /// Polls the cluster that results from the recovery. An error means that the recovery has failed.
    async fn observe(&mut self) -> Result<Observation>;
}

/// The state of the cluster that results from a recovery.
#[derive(Clone, Debug)]
pub(crate) enum Observation {
    /// It is being built, which may take any time.
    Building,
    /// It does not answer, or has no quorum.
    Absent,
    /// It has diverged from another side. The string describes the divergence.
    Diverged(String),
    Serving(Progress),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub voters: usize,
    /// A description of the remaining work; `None` if the cluster has all its servers, and all other nodes have joined it.
    pub pending: Option<String>,
    /// A measure of the remaining work, used to detect a stall; 0 if nothing more can happen until further machines start.
    pub remaining: usize,
    /// The name of a node that still tells its host not to write, and its reason.
    pub write_refusal: Option<(String, String)>,
}

/// Carries out the `confirmed` plan, and [waits](follow) for the resulting cluster. `watch` must have been started when the plan was made.
///
/// # Errors
/// `Ineligible` if the plan needs a choice or no longer holds, or if the cluster still runs; any error of the transport or of [`follow`].
pub(crate) async fn recover<T: Transport>(transport: &mut T, confirmed: &Plan, mut watch: Watch) -> Result<Progress> {
    if confirmed.choice.is_none() {
        return Err(ineligible(AMBIGUOUS, "no side has all writes, so nothing was changed: choose one with --keep NAME"));
    }

    let mut stall = StallTimer::start(T::STALL_TIMEOUT);
    loop {
        match try_order(transport, confirmed, &mut watch).await {
            Ok(OrderStatus::Given) => return follow(transport).await,
            Ok(OrderStatus::Postponed(delay)) => {
                sleep(delay).await;
                // Waiting for the backup store does not count as a stall.
                stall = StallTimer::start(T::STALL_TIMEOUT);
            }
            Err(err) if is_transient(&err) && !stall.is_stalled() => sleep(POLL_INTERVAL).await,
            Err(err) => return Err(err),
        }
    }
}

enum OrderStatus {
    /// The recovery has been ordered, by this command or by another operator.
    Given,
    /// The backup store has not been quiet for long enough. Try again after this delay.
    Postponed(Duration),
}

/// Gives the order, if the plan still holds and the backup store shows no activity of the replaced clusters.
async fn try_order<T: Transport>(transport: &mut T, confirmed: &Plan, watch: &mut Watch) -> Result<OrderStatus> {
    let changed = || ineligible(CHANGED, "the sides or their data differ from the plan, so nothing was changed: run the command again");
    let Some((current, answers)) = transport.replan().await? else { return Ok(OrderStatus::Given) };
    let choice = current.choice.as_ref().ok_or_else(changed)?;

    // A *watermark* is a cluster's last sign of life in the backup store. The new plan has the current watermarks of the clusters that are
    // presumed lost, and `watch` compares them with the earlier ones.
    match watch.observe(&choice.resolution.watermarks) {
        Activity::Wait(delay, _) => Ok(OrderStatus::Postponed(delay)),
        Activity::Running(evidence) => Err(ineligible(
            HAS_QUORUM,
            format!(
                "{evidence}. Its servers are cut off, not lost, so nothing was changed: mend the network, or stop them and run the command \
                 again. If the servers here are a copy, give them a backup store of their own"
            ),
        )),
        // `Unknown` means that the store gives no evidence either way. `is_within` holds if the new plan gives up no more data.
        Activity::Stopped | Activity::Unknown if !current.is_within(confirmed) => Err(changed()),
        Activity::Stopped | Activity::Unknown => transport.order(choice, answers).await.map(|()| OrderStatus::Given),
    }
}

/// Whether the order can be retried after this error: another operator is at work, or a node has closed its port for a moment.
fn is_transient(err: &Error) -> bool {
    match err {
        Error::Ineligible { reason, .. } => [reason::BUSY, UNREACHABLE].contains(&reason.as_str()),
        err => matches!(err, Error::OutcomeUnknown(_) | Error::Unavailable(_)),
    }
}

/// Waits until the cluster serves, and has either completed its work or stopped making progress. Both count as success; `Progress::pending`
/// describes any work that is left.
///
/// # Errors
/// - `Failed` if the cluster has found writes that the plan did not cover.
/// - `OutcomeUnknown` if the cluster does not appear.
/// - Any error of the transport.
pub(crate) async fn follow<T: Transport>(transport: &mut T) -> Result<Progress> {
    let mut stall = StallTimer::start(T::STALL_TIMEOUT);
    let mut last_without_divergence = Instant::now();
    let mut completed_at = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let observation = transport.observe().await?;
        if !matches!(observation, Observation::Diverged(_)) {
            last_without_divergence = Instant::now();
        }

        match observation {
            Observation::Building => stall = StallTimer::start(T::STALL_TIMEOUT),
            Observation::Absent if stall.is_stalled() => {
                return Err(Error::OutcomeUnknown(format!(
                    "the order was given, but no new cluster has answered for {:?}. The machine with the source may have stopped: see its \
                     log, start it, and run the command again",
                    T::STALL_TIMEOUT
                )));
            }
            Observation::Diverged(verdict) if last_without_divergence.elapsed() >= VERDICT_TIMEOUT => {
                return Err(Error::Failed(format!(
                    "the plan was carried out, but further writes have turned up: {verdict}. Run the command again to see the sides"
                )));
            }
            Observation::Absent | Observation::Diverged(_) => {}
            Observation::Serving(progress) => {
                // The stall timer restarts whenever `remaining` reaches a new low. `completed_at` is the time at which `is_complete` first
                // held; the wait for the nodes to allow writes counts from then.
                stall.record(progress.remaining);
                let is_complete = progress.remaining == 0 || stall.is_stalled();
                if is_complete && !awaits_writes(&progress, *completed_at.get_or_insert_with(Instant::now)) {
                    return Ok(progress);
                }
            }
        }
    }
}

/// Whether to wait for a node that still tells its host not to write. Returns false once `WRITES_TIMEOUT` has passed since `completed_at`.
/// That timeout is only logged: the recovery has had its effect, and the cause, such as a full disk, has a remedy of its own.
fn awaits_writes(progress: &Progress, completed_at: Instant) -> bool {
    let Some((node, reason)) = &progress.write_refusal else { return false };

    let is_late = completed_at.elapsed() >= WRITES_TIMEOUT;
    if is_late {
        tracing::warn!(node, reason, "the cluster is recovered, but a node still refuses writes; see `quorate status`");
    }
    !is_late
}

/// The error for a recovery that failed on the named node or member.
pub(crate) fn failed_at(name: &str, why: &str) -> Error {
    Error::Failed(format!("the recovery has failed at {name}: {why}. No data was deleted; run the command again for a new plan"))
}
