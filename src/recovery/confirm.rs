//! Checks in the backup store that the clusters which a successor replaces have stopped.
//!
//! A recovery or a self-restore [polls](Watch) the store for activity before it changes anything. `quorate restore` does not wait, so its
//! new server does that polling at its first start. In all cases the store is [checked](StoreCheck) before that first start, which may be
//! much later. A recovery also checks it before the new server is installed.
//!
//! For example, an operator restores cluster A's backup as cluster B, with `--rejoin`. The restore records A's [`Watermark`]: its last
//! entry and heartbeat in the store. B starts if the watermark stays unchanged for the *quiet period*, which is two heartbeat periods and a
//! margin. If A was only cut off from the operator, it renews its heartbeat, and B is abandoned before it has served a client.

use std::time::Duration;

use tokio::time::Instant;

pub(crate) use crate::backup::Activity;
use crate::backup::{StoreReader, Watch};
use crate::config::BackupConfig;
use crate::proto::recovery::confirmation::Cause;
use crate::proto::recovery::{Confirmation, Watermark};

/// The retry delay after a failed read of the store.
const RETRY: Duration = Duration::from_secs(5);

/// Compares the store with the watermarks that a restore has recorded.
#[derive(Default)]
pub(crate) struct StoreCheck {
    reader: StoreReader<Vec<Watermark>>,
    /// When the first successful read finished. The quiet period starts then.
    since: Option<Instant>,
}

impl StoreCheck {
    /// Reads the store on behalf of the successor `cluster_id`. `confirmation` has the watermarks that its restore has recorded. `restores`
    /// says whether *self-restore* (a restore without an operator) is still enabled.
    ///
    /// After `Activity::Wait`, call again when its delay has passed. `Stopped` lets the server go on, and so does `Unknown`, which means
    /// that there is no evidence either way. `Running` means that a former cluster still runs.
    pub async fn poll(&mut self, cluster_id: u64, confirmation: &Confirmation, store: Option<&BackupConfig>, restores: bool) -> Activity {
        let Some(store) = store else { return Activity::Unknown };
        if confirmation.watermarks.is_empty() {
            return Activity::Unknown;
        }

        // In a manual restore or a recovery, an operator has confirmed that the old cluster is lost. In a self-restore the store is the
        // only evidence, so it must be readable.
        let needs_store = restores && confirmation.cause() == Cause::SelfRestore;
        let wait = |problem: String| {
            let remedy = "To serve the restored data anyway, restart without self-restore (KV_RESTORE=never, or --restore=never)";
            Activity::Wait(RETRY, format!("this server has restored its cluster, but {problem}. {remedy}"))
        };

        match self.reader.watermarks(store).await {
            Ok(Some(watermarks)) => self.judge(cluster_id, confirmation, watermarks).unwrap_or_else(|| {
                if needs_store { wait("the backup store no longer has the former cluster".into()) } else { Activity::Unknown }
            }),
            // The read has not finished yet.
            Ok(None) => Activity::Wait(Duration::ZERO, "reading the backup store".into()),
            Err(error) if needs_store => wait(format!("the backup store is not usable: {error}")),
            Err(error) => {
                tracing::warn!(%error, "cannot check in the backup store that the former cluster has stopped");
                Activity::Unknown
            }
        }
    }

    /// Interprets the store's `watermarks`. Returns `None` if the store has neither the successor nor any of the former clusters.
    fn judge(&mut self, cluster_id: u64, confirmation: &Confirmation, mut watermarks: Vec<Watermark>) -> Option<Activity> {
        // If the successor itself has written to the store, its other members have already passed this check.
        if watermarks.iter().any(|watermark| watermark.cluster_id == cluster_id) {
            return Some(Activity::Stopped);
        }

        watermarks.retain(|watermark| watermark.is_among(&confirmation.watermarks));
        let mut watch = Watch::of_final(&confirmation.watermarks, *self.since.get_or_insert_with(Instant::now));
        (!watermarks.is_empty()).then(|| match watch.observe(&watermarks) {
            // Only a manual restore waits out the quiet period here. A recovery or a self-restore has already waited for that long before
            // it began.
            Activity::Wait(..) if confirmation.cause() != Cause::ManualRestore => Activity::Stopped,
            activity => activity,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMER: u64 = 1;
    const SUCCESSOR: u64 = 2;
    const QUIET: Duration = Duration::from_secs(9);

    fn beat(cluster_id: u64, beat_ms: u64) -> Watermark {
        Watermark { cluster_id, timeline: 2, index: 3, beat_ms, quiet_ms: QUIET.as_millis() as u64 }
    }

    fn confirmation(cause: Cause) -> Confirmation {
        Confirmation { cause: cause.into(), watermarks: vec![beat(FORMER, 1)] }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_manual_restore_waits_for_the_quiet_time() {
        let mut check = StoreCheck::default();
        let mut judge = |cause| check.judge(SUCCESSOR, &confirmation(cause), vec![beat(FORMER, 1), beat(9, 5)]);
        assert_eq!(judge(Cause::SelfRestore), Some(Activity::Stopped));
        assert!(matches!(judge(Cause::ManualRestore), Some(Activity::Wait(..))));

        tokio::time::sleep(QUIET).await;
        assert_eq!(judge(Cause::ManualRestore), Some(Activity::Stopped));
    }

    #[tokio::test(start_paused = true)]
    async fn former_cluster_that_has_moved_runs_unless_the_successor_has_served() {
        let judge = |watermarks| StoreCheck::default().judge(SUCCESSOR, &confirmation(Cause::SelfRestore), watermarks);
        assert!(matches!(judge(vec![beat(FORMER, 2)]), Some(Activity::Running(_))));
        assert_eq!(judge(vec![beat(FORMER, 2), beat(SUCCESSOR, 1)]), Some(Activity::Stopped));
    }

    #[tokio::test]
    async fn only_a_self_restore_waits_for_a_store_that_lacks_the_former_cluster() {
        let dir = tempfile::tempdir().unwrap();
        for store in [BackupConfig::new(dir.path()), BackupConfig::new(dir.path().join("unmounted"))] {
            for (cause, restores, waits) in
                [(Cause::SelfRestore, true, true), (Cause::SelfRestore, false, false), (Cause::ManualRestore, true, false)]
            {
                let activity = StoreCheck::default().poll(SUCCESSOR, &confirmation(cause), Some(&store), restores).await;
                assert_eq!(activity != Activity::Unknown, waits, "{activity:?}");
            }
        }
    }
}
