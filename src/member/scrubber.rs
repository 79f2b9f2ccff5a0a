//! Reads all stored data from the disk at intervals, to find damage while the peers still have an intact copy.
//!
//! One *pass* verifies the *small files* (`identity`, the peers' URLs and the like), then the state, and then the log. It reads the state
//! and the log at a limited rate.
//!
//! | damaged | response |
//! |---|---|
//! | a value | the damage is recorded, and the state is [replaced](super::repair) |
//! | sled's own files | the database is rewritten; if that fails because of the damage, the state is replaced |
//! | a segment of the log | it is purged as soon as the state includes its entries |
//! | `identity`, or another small file | it is written again |
//!
//! Damage that is found in the state is recorded. While damage is on record, a pass also reads each value through the page cache, whose
//! copy may be damaged although the disk's is intact. A pass that finds nothing clears the record, since a compaction may have removed the
//! damaged data. Only an inconsistency in the history's structure stays on record, because a pass verifies just checksums.
//!
//! While the state is known to be damaged, the next pass begins after at most ten minutes, whatever the interval. A pass that finds the
//! state damaged ends there, without verifying the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

use super::context::MemberContext;
use super::fitness::Fitness;
use super::peer_store::PeerStore;
use crate::error::{Error, Result};
use crate::member::background::BackgroundWriter;
use crate::storage::files::HeldDir;
use crate::storage::wal::LogCursor;
use crate::storage::{ScrubCursor, dir, log_dir};
use crate::util::unix_time;

/// The rate limit, at which a pass over 2 GiB takes about five minutes.
const BYTES_PER_SECOND: f64 = (8 << 20) as f64;

/// The delay before the first pass. It is also the delay before the next pass while there is damage, or after a failed pass. A shorter
/// configured interval takes precedence.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

pub(crate) struct Scrubber {
    ctx: Arc<MemberContext>,
    background: Arc<BackgroundWriter>,
    fitness: Arc<Fitness>,
    peer_store: Option<Arc<PeerStore>>,
    /// The log's directory, which may be on a disk of its own.
    wal_dir: Arc<HeldDir>,
    completed_at: AtomicU64,
    bytes: AtomicU64,
}

impl Scrubber {
    pub(super) fn new(
        ctx: Arc<MemberContext>,
        background: Arc<BackgroundWriter>,
        fitness: Arc<Fitness>,
        peer_store: Option<Arc<PeerStore>>,
    ) -> Arc<Scrubber> {
        let wal_dir = Arc::new(HeldDir::open(ctx.wal.dir()));
        Arc::new(Scrubber { ctx, background, fitness, peer_store, wal_dir, completed_at: AtomicU64::new(0), bytes: AtomicU64::new(0) })
    }

    /// The end of the last complete pass, as Unix time in seconds; 0 if there has been none since startup.
    pub fn completed_at(&self) -> u64 {
        self.completed_at.load(Ordering::Relaxed)
    }

    /// The bytes that were read since startup.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Begins a pass once per `interval`, or sooner in the cases that `RECHECK_INTERVAL` lists.
    pub(super) async fn run(self: Arc<Self>, interval: Duration) {
        let mut last_pass: Option<Instant> = None;
        loop {
            sleep(interval.min(RECHECK_INTERVAL)).await;
            let is_due = last_pass.is_none_or(|began| began.elapsed() >= interval);
            let is_wanted = is_due || self.ctx.store().history().damage().first().is_some();
            // The state is *paused* while the member applies no entries, as during the replacement of the state.
            if !is_wanted || self.ctx.machine.is_paused() {
                continue;
            }

            let began = Instant::now();
            match self.pass().await {
                Ok(()) => {
                    last_pass = Some(began);
                    let now = unix_time::since_epoch(SystemTime::now());
                    self.completed_at.store(now.as_secs(), Ordering::Relaxed);
                    tracing::info!(took = ?began.elapsed(), "verified all stored data");
                }
                // The state was replaced during the pass.
                Err(Error::Stopped) => {}
                Err(error) => tracing::warn!(%error, "failed to verify the stored data"),
            }
        }
    }

    async fn pass(&self) -> Result<()> {
        // This result is returned last, so that a failure here does not keep the data from being verified.
        let verified = self.scrub_small_files().await;
        // Verify the state first. A damaged log segment is purged in reliance on the state, so the state must be known to be intact.
        self.scrub_state().await?;
        self.scrub_log().await?;
        verified
    }

    async fn scrub_small_files(&self) -> Result<()> {
        let identity = self.ctx.identity.clone();
        let wal_dir = self.wal_dir.clone();
        let peer_store = self.peer_store.clone();

        let scrubbed = self.ctx.with_dir(move |member| {
            // Fail if another disk has been mounted at the path since startup. Its files differ from this member's without being damaged.
            let wal = wal_dir.checked_path()?;

            dir::scrub_identity(member, &identity)?;
            log_dir::scrub(member, wal, identity.as_log_owner())?;
            peer_store.map_or(Ok(()), |peers| peers.scrub())
        });
        scrubbed.await?;

        // One more small file: the marker for a log that has lost entries which this member had acknowledged.
        self.fitness.lost_entries.scrub().await
    }

    async fn scrub_state(&self) -> Result<()> {
        // A strong reference would keep the files of a replaced store.
        let store = Arc::downgrade(&self.ctx.store());
        // New damage may be reported during the pass, and must not be forgotten. So the record of damage is cleared at the end only if this
        // count is unchanged.
        let findings_before = self.ctx.store().history().damage().count();
        let mut cursor = ScrubCursor::default();
        cursor.reads_cache = self.ctx.store().history().damage().first().is_some();

        let scrubbed = store.clone();
        let step = move |cursor: &mut ScrubCursor| {
            let store = scrubbed.upgrade().ok_or(Error::Stopped)?;
            let more = store.history().backend().scrub(cursor).inspect_err(|error| store.history().damage().report(error))?;
            Ok((more, cursor.bytes))
        };

        // The cursor's `suspect` is a defect in sled's own files, possibly in unused space. A rewrite either removes it, or fails if data
        // is affected.
        if let Some(error) = self.paced(cursor, step).await?.suspect {
            tracing::warn!(%error, "the state's database may be damaged; rewriting it");
            let rewritten = self.background.defragment().await;
            if let (Err(Error::Corrupt { .. }), Some(store)) = (&rewritten, store.upgrade()) {
                store.history().damage().report(&error);
            }
            rewritten?;
        }

        store.upgrade().ok_or(Error::Stopped)?.history().damage().clear(findings_before);
        Ok(())
    }

    async fn scrub_log(&self) -> Result<()> {
        let wal = self.ctx.wal.clone();
        self.paced(LogCursor::default(), move |cursor: &mut LogCursor| Ok((wal.scrub(cursor)?, cursor.bytes))).await.map(drop)
    }

    /// Runs steps on the blocking pool, within the rate limit. A step returns whether more remains, and the bytes read so far.
    async fn paced<C: Send + 'static>(
        &self,
        mut cursor: C,
        step: impl Fn(&mut C) -> Result<(bool, u64)> + Clone + Send + 'static,
    ) -> Result<C> {
        let mut counted = 0;
        loop {
            let step = step.clone();
            let outcome;
            (outcome, cursor) = self.ctx.blocking(move || (step(&mut cursor), cursor)).await?;
            let (more, total) = outcome?;

            let bytes = total - counted;
            counted = total;
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
            if !more {
                return Ok(cursor);
            }
        }
    }
}
