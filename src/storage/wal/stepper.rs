//! The log without threads, for simulations: a [`Stepper`] does the threads' work step by step on a [simulated disk](super::sim).
//!
//! It runs the same code as the threads, but waits differently. It takes the requests for one *frame* (one durable write) from the queue,
//! and lets the simulated time of a disk write pass. Only then does it write and sync the frame. If the power fails in between, the frame
//! may be lost, partly written or complete; see [`Stepper::lose_power`].

use super::sim::SimDisk;
use super::state::WalShared;
use super::writer::{LogWriter, MARK_DELAY, WriterTask};
use super::{Recovered, Wal, WalOptions, space};
use crate::error::Result;
use crate::util::sync::lock;
use std::sync::{Arc, Mutex};

/// Does the work of a log's threads.
pub(crate) struct Stepper {
    shared: Arc<WalShared>,
    writer: Mutex<LogWriter>,
}

/// Opens the log on a simulated disk.
///
/// # Errors
/// As [`Wal::open`].
pub(crate) fn open(disk: Arc<SimDisk>, options: WalOptions) -> Result<(Wal, Recovered, Arc<Stepper>)> {
    let (mut shared, repair, recovered) = Wal::recover(disk, options, true)?;
    let position = shared.repair(repair)?;
    shared.lock().accepted = true;
    shared.stepper = Some(tokio::sync::Notify::new());
    let shared = Arc::new(shared);
    let writer = Mutex::new(LogWriter::new(shared.clone(), position));
    Ok((
        Wal { shared: shared.clone(), repair: Mutex::default(), threads: Mutex::default() },
        recovered,
        Arc::new(Stepper { shared, writer }),
    ))
}

impl Stepper {
    /// Writes the queued requests, each frame after a `delay`. In between, it runs the tasks of the `space` thread. Returns when the log
    /// has failed or was closed.
    pub async fn drive<F: Future<Output = ()>>(self: Arc<Self>, mut delay: impl FnMut() -> F) {
        let Some(wakeup) = &self.shared.stepper else { return };
        // Whether the writer has been idle for `MARK_DELAY`. Only then does it write the *mark*, which confirms the last frame as durable.
        let mut napped = false;
        loop {
            while space::step(&self.shared) {}
            let due = lock(&self.writer).take_task(napped);
            match due {
                Ok(Some(WriterTask::Flush)) => {
                    delay().await;
                    if lock(&self.writer).step(WriterTask::Flush).is_err() {
                        return;
                    }
                    napped = false;
                }
                Ok(Some(WriterTask::Mark)) => {
                    if lock(&self.writer).step(WriterTask::Mark).is_err() {
                        return;
                    }
                }
                Ok(Some(WriterTask::Close)) | Err(_) => return,
                // Preparing the next segment has failed. Sleep instead of waiting for a notification: each failed attempt notifies this
                // task, which would then spin.
                Ok(None) if self.shared.lock().prepare_error.is_some() => {
                    tokio::time::sleep(MARK_DELAY).await;
                    napped = true;
                }
                Ok(None) if napped => {
                    wakeup.notified().await;
                    napped = false;
                }
                Ok(None) => napped = tokio::time::timeout(MARK_DELAY, wakeup.notified()).await.is_err(),
            }
        }
    }

    /// Writes and syncs all queued requests now, unless the disk is full.
    ///
    /// # Errors
    /// The log's fatal error.
    pub fn drain(&self) -> Result<()> {
        let mut writer = lock(&self.writer);
        // On a full disk, a step may complete no request, and only move a queued purge to the front, because that may free space. The next
        // step then writes the purge. So give up only after two steps in a row have completed nothing.
        let mut idle_steps = 0;
        while idle_steps < 2
            && let Some(WriterTask::Flush) = writer.take_task(false)?
        {
            // `published` grows whenever a step completes requests.
            let published = self.shared.lock().published;
            writer.step(WriterTask::Flush)?;
            idle_steps = if self.shared.lock().published == published { idle_steps + 1 } else { 0 };
            while space::step(&self.shared) {}
        }
        Ok(())
    }

    /// Writes the next frame and cuts the power after `at` more changes to the disk. If the frame needs fewer changes, cuts the power right
    /// after the frame.
    pub fn lose_power(&self, disk: &SimDisk, at: u64) {
        disk.cut_in(at);
        let mut writer = lock(&self.writer);
        if let Ok(Some(WriterTask::Flush)) = writer.take_task(false) {
            // The result does not matter any more.
            let _ = writer.step(WriterTask::Flush);
        }
        if !disk.is_off() {
            disk.cut_now();
        }
    }
}
