//! Keeps the stored *chain* short and free of gaps. A chain is a full backup, called its *base*, and the log segments that follow it.
//! Maintenance runs concurrently with the uploads, so that a slow base delays no segment.
//!
//! The work is done in *rounds*. Each round takes these steps:
//!
//! 1. It lists the current chain. If the store has entries of another history, the round ends, and the shipper begins a new timeline. If an
//!    object is missing, for example because a bucket's lifecycle rule has removed it, the round ends, and the shipper makes a new base.
//! 2. It reads an [unverified](super::resume) base back. If that fails, or if the chain is *full*, that is, too long or too old, it begins
//!    a new chain by making a base.
//! 3. It removes the segments that none of the newest bases needs.
//! 4. It checks that a restore from the backup store would need no operator, and otherwise reports a warning.

use std::time::Duration;

use tokio::time::timeout;

use super::{Cursor, Shipper};
use crate::backup::catalog::{Chain, StoredSegment};
use crate::backup::store::{BackupKind, is_archived};
use crate::backup::{choice, format};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::telemetry::metrics::backups::StoreProblem;
use crate::util::backoff::Backoff;

/// A chain is full once its log is as large as both its base and [`CHAIN_BYTES_MIN`], or has [`CHAIN_SEGMENTS_MAX`] segments. That bounds
/// the time of a restore.
const CHAIN_BYTES_MIN: u64 = 256 << 20;
const CHAIN_SEGMENTS_MAX: u64 = 4096;

/// A chain is also full at this age, so that even an idle cluster has a backup from the last day.
const CHAIN_AGE_MAX: Duration = Duration::from_secs(23 * 3600);

/// A round is due whenever the log has grown by this fraction (1 / `ROUNDS_PER_CHAIN`) of a chain's limit in bytes or in segments, and
/// after [`ROUND_INTERVAL`] in any case.
const ROUNDS_PER_CHAIN: u64 = 4;
const ROUND_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// The delays between rounds as long as there is a problem.
const PROBLEM_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5 * 60));

/// The amount of log that was shipped since this counter last triggered a round.
#[derive(Default)]
pub(super) struct Growth {
    segments: u64,
    bytes: u64,
}

impl Growth {
    /// Counts a segment, and returns whether a round is due.
    pub fn add(&mut self, bytes: u64) -> bool {
        self.segments += 1;
        self.bytes += bytes;
        let is_due = self.segments >= CHAIN_SEGMENTS_MAX / ROUNDS_PER_CHAIN || self.bytes >= CHAIN_BYTES_MIN / ROUNDS_PER_CHAIN;
        if is_due {
            *self = Growth::default();
        }
        is_due
    }
}

impl Shipper {
    /// Runs a round whenever one is due, and reports its problem, if any, in the member's health. Never returns.
    pub(super) async fn maintain(&self) {
        let mut backoff = PROBLEM_BACKOFF;
        let mut has_problem = false;
        loop {
            if has_problem {
                let _ = timeout(backoff.next_delay(), self.verification_due.notified()).await;
            } else {
                backoff.reset();
                let _ = timeout(ROUND_INTERVAL, self.maintenance_due.notified()).await;
            }

            // The cursor is the last log entry that the store has; its index is 0 until there is a base. Only the member that is on duty,
            // normally the leader, maintains the store. A member that skips the round clears its problem.
            let problem = match self.cursor() {
                Some(cursor) if cursor.index > 0 && self.maker.is_on_duty() => {
                    self.run_round(cursor).await.unwrap_or_else(|error| Some(error.to_string()))
                }
                _ => None,
            };
            has_problem = problem.is_some();
            self.member.counters().backups.set_problem(StoreProblem::Other, problem);
        }
    }

    /// Checks the stored chain, begins a new one if it is full, and removes expired segments. Returns a problem of the store that needs an
    /// operator, if there is one.
    async fn run_round(&self, cursor: Cursor) -> Result<Option<String>> {
        // Before it ships, a shipper *resumes*: it lists the store to find where the log ends. If it has done so since the last round,
        // reuse that listing, with the cursor of that time.
        let resumed_from = self.state().resumed_from.take();
        let (Cursor { timeline, index, .. }, stored) = match resumed_from {
            Some(listing) => listing,
            None => (cursor, self.read_stored(cursor.timeline).await?),
        };

        // A member that runs on a copy of this member's data directory may have written to the store, and its backups must not be pruned as
        // if they were ours. After the read barrier this member has all entries that its own cluster has shipped, so any other stored entry
        // `contradicts` its history. `start_over` then makes the shipper resume again, which begins a new timeline.
        self.member.reads.barrier().await?;
        if self.contradicts(&stored, timeline).await? {
            self.start_over();
        }
        // End the round while the shipper has to resume. A failure to write the heartbeat object is still reported.
        if !self.is_resumed() {
            return Ok(self.state().heartbeat_failure.clone());
        }

        // Find a usable chain. Its base must be encrypted if and only if this member encrypts. It must reach `index`, the last entry that
        // had been shipped when the store was listed. `is_chain_unusable` means that the base or the last segment is unreadable, or that
        // the base is from another release or key. Without a usable chain, `lose_chain` reports the loss and makes the shipper resume.
        let has_key = self.maker.store.keys().encrypts();
        let mut catalog = stored.catalog;
        let chain = catalog.current_base(timeline, has_key).map(|base| catalog.chain(base));
        let Some(chain) = chain.filter(|chain| chain.end.index >= index && !stored.is_chain_unusable) else {
            self.lose_chain(&format!("a part of the log in {}", self.maker.config.dir.display()));
            return Ok(None);
        };

        // If the shipper has no base although it has resumed, an earlier verification has failed or is still outstanding.
        let needs_verification = stored.is_base_unverified || self.base().is_none();
        let is_base_usable = !needs_verification || self.verify_base(&chain).await;
        // A verification may take minutes, in which this member may have lost its duty.
        if !self.is_resumed() {
            return Ok(self.state().heartbeat_failure.clone());
        }

        if !is_base_usable || is_full(&chain) {
            let base = self.maker.back_up(BackupKind::Base).await?;
            if self.is_resumed() {
                // Record the new chain's base and last segment, whose presence `watch_chain` checks regularly. Segments may have been
                // uploaded while the base was made; the last one belongs to the new chain only if it ends after the base.
                let is_ahead = self.cursor().is_some_and(|cursor| cursor.index > base.point().index);
                let last = self.state().chain.as_ref().and_then(|ends| ends.last.clone()).filter(|_| is_ahead);
                self.set_chain(base.name, last);
                self.state().resumed_from = None;
                self.report_saved();
            }
            catalog = self.read_stored(timeline).await?.catalog;
        } else if self.report(|shipping| shipping.failure.is_none()) == Some(true) {
            // A base may have failed because a share was mounted again, with this chain on it. No attempt will follow and end the warning.
            // As long as the shipping fails, though, a base may still be needed to replace purged entries.
            self.member.counters().backups.withdraw_failed_base();
        }

        let store = self.maker.store.clone();
        let stop = self.maker.stop.clone();
        let member = self.member.clone();
        let finish = move || {
            // Remove the expired segments, which none of the newest bases needs, newest first.
            //
            // A base whose encryption key is missing is unreadable (it has no `lineage`), but is retained, and its log must be too. So if
            // there is an unreadable backup, try to decrypt each segment before removing it. If no key fits (a `Format` error), or the
            // segment is in the object store's archive tier and cannot be tried, keep it and all older ones. A damaged segment is removed.
            let has_unreadable = catalog.backups.iter().any(|backup| backup.lineage.is_none());
            for segment in catalog.list_expired(&*store, timeline)?.iter().rev() {
                if stop.is_cancelled() {
                    return Err(Error::Stopped);
                }
                if has_unreadable && segment.is_encrypted {
                    match segment.read(&*store) {
                        Ok(_) | Err(Error::Corrupt { .. }) => {}
                        Err(Error::Format { .. }) => break,
                        Err(error) if is_archived(&error) => break,
                        Err(error) => return Err(error),
                    }
                }
                store.remove(&segment.name())?;
            }

            // Warn if a restore would need an operator, or if another cluster's backups may have writes that this cluster lacks.
            let (catalog, warning) = choice::review(catalog, &*store, &Vec::from_iter(member.voter_urls().into_keys()))?;
            Ok(warning.or_else(|| choice::rival_warning(&member, &catalog)))
        };
        let warning = self.maker.run_tracked(finish).await?;
        Ok(warning.or_else(|| self.state().heartbeat_failure.clone()).or_else(|| self.maker.activity().pruning_failure.clone()))
    }

    /// Reads the chain's base back, and returns whether that has succeeded. After a failure, the chain is reported as lost.
    async fn verify_base(&self, chain: &Chain) -> bool {
        tracing::info!(name = %chain.base.name, "verifying the newest base");
        let previous = self.base();
        let store = self.maker.store.clone();
        let base = chain.base.clone();
        let outcome = self.maker.run_tracked(move || format::verify(store.open(&base.name)?, &base.path)).await;

        // The shipper may have abandoned the chain meanwhile, or have begun another.
        if self.cursor().is_some_and(|cursor| cursor.index > 0) && self.base() == previous {
            match &outcome {
                Ok(_) => self.set_chain(chain.base.name.clone(), chain.segments.last().map(StoredSegment::name)),
                Err(error) => {
                    self.state().chain = None;
                    let problem = format!("the newest base cannot be verified, so a restore may fail: {error}");
                    self.member.counters().backups.set_problem(StoreProblem::ChainLost, Some(problem));
                }
            }
            self.report_saved();
        }
        outcome.is_ok()
    }
}

fn is_full(Chain { base, segments, .. }: &Chain) -> bool {
    let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
    let is_old = environment::now().duration_since(base.created).is_ok_and(|age| age >= CHAIN_AGE_MAX);
    is_old || segments.len() as u64 >= CHAIN_SEGMENTS_MAX || bytes >= base.bytes.max(CHAIN_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_is_due_after_each_quarter_of_a_chain() {
        for (bytes, segments) in [(1, 1024), (32 << 20, 2)] {
            let mut growth = Growth::default();
            let due: Vec<u64> = (1..=2 * segments).filter(|_| growth.add(bytes)).collect();
            assert_eq!(due, [segments, 2 * segments]);
        }
    }
}
