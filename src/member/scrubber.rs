//! Reads all stored data from the disk at intervals, to find damage while the peers still have an intact copy.
//!
//! | damaged | response |
//! |---|---|
//! | a value | it is recorded, and the state is [replaced](super::repair) |
//! | sled's own files | the database is rewritten; if that needs the damaged bytes, as for a value |
//! | a segment of the log | it is purged as soon as the state includes its entries |
//! | `identity` | it is written again |
//!
//! A pass without findings also clears the record of earlier damage, which a compaction may have removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::context::MemberContext;
use crate::background::BackgroundWriter;
use crate::error::{Error, Result};
use crate::storage::ScrubCursor;
use crate::storage::dir::scrub_identity;
use crate::storage::wal::LogCursor;

/// The rate limit, at which a pass over 2 GiB takes about five minutes.
const BYTES_PER_SECOND: f64 = (8 << 20) as f64;

/// The time before the first pass, and before the next one while there is damage or the last one has failed, unless the interval is shorter.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// How often a damaged log is examined until the damage is purged.
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Scrubber {
    ctx: Arc<MemberContext>,
    background: Arc<BackgroundWriter>,
    /// Wakes the task that purges the log.
    durable: watch::Sender<u64>,
    completed_at: AtomicU64,
    bytes: AtomicU64,
}

impl Scrubber {
    pub(super) fn new(ctx: Arc<MemberContext>, background: Arc<BackgroundWriter>, durable: watch::Sender<u64>) -> Arc<Scrubber> {
        Arc::new(Scrubber { ctx, background, durable, completed_at: AtomicU64::new(0), bytes: AtomicU64::new(0) })
    }

    /// The end of the last complete pass, as Unix time in seconds; 0 if there has been none since startup.
    pub fn completed_at(&self) -> u64 {
        self.completed_at.load(Ordering::Relaxed)
    }

    /// The bytes that were read since startup.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Begins a pass once per `interval`.
    pub(super) async fn run(self: Arc<Self>, interval: Duration) {
        let mut last_pass: Option<Instant> = None;
        loop {
            sleep(interval.min(RECHECK_INTERVAL)).await;
            let is_due = last_pass.is_none_or(|began| began.elapsed() >= interval) || self.ctx.store().history().damage().first().is_some();
            if !is_due || self.ctx.machine.is_paused() {
                continue;
            }

            let began = Instant::now();
            match self.pass().await {
                Ok(()) => {
                    last_pass = Some(began);
                    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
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
        let identity = self.ctx.identity.clone();
        let verified = self.ctx.with_dir(move |member| scrub_identity(member, &identity)).await;
        // The state precedes the log, because the log must not be purged early in favour of a damaged state.
        self.scrub_state().await?;
        self.scrub_log().await?;
        verified.map(drop)
    }

    async fn scrub_state(&self) -> Result<()> {
        // A strong reference would keep the files of a replaced store.
        let store = Arc::downgrade(&self.ctx.store());
        let findings = self.ctx.store().history().damage().count();
        let scrubbed = store.clone();
        let step = move |cursor: &mut ScrubCursor| {
            let store = scrubbed.upgrade().ok_or(Error::Stopped)?;
            let more = store.history().backend().scrub(cursor).inspect_err(|error| store.history().damage().report(error))?;
            Ok((more, cursor.bytes))
        };

        if let Some(error) = self.paced(step).await?.suspect {
            tracing::warn!(%error, "the state's database may be damaged; rewriting it");
            let rewritten = self.background.defragment().await;
            if let (Err(Error::Corrupt { .. }), Some(store)) = (&rewritten, store.upgrade()) {
                store.history().damage().report(&error);
            }
            rewritten?;
        }
        store.upgrade().ok_or(Error::Stopped)?.history().damage().clear(findings);
        Ok(())
    }

    async fn scrub_log(&self) -> Result<()> {
        let wal = self.ctx.wal.clone();
        let scrubbed = self.paced(move |cursor: &mut LogCursor| Ok((wal.scrub(cursor)?, cursor.bytes))).await;
        if let Err(error @ Error::Corrupt { .. }) = &scrubbed {
            tracing::error!(%error, "the log is damaged; do not restart this member until the damaged segment is purged");
            while self.ctx.wal.is_damaged() {
                self.ctx.wal.leave_damaged_segment();
                self.durable.send_modify(|_| {});
                sleep(PURGE_POLL_INTERVAL).await;
            }
            tracing::info!("the damaged segment of the log was purged");
        }
        scrubbed.map(drop)
    }

    /// Runs steps on the blocking pool, within the rate limit. A step returns whether more remains, and the bytes read so far.
    async fn paced<C: Default + Send + 'static>(&self, step: impl Fn(&mut C) -> Result<(bool, u64)> + Clone + Send + 'static) -> Result<C> {
        let mut cursor = C::default();
        let mut paid = 0;
        loop {
            let step = step.clone();
            let outcome;
            (outcome, cursor) = self.ctx.blocking(move || (step(&mut cursor), cursor)).await?;
            let (more, total) = outcome?;

            let bytes = total - std::mem::replace(&mut paid, total);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
            if !more {
                return Ok(cursor);
            }
        }
    }
}
