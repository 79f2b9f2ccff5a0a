//! A backend that interrupts its reader at a chosen step.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::error::Result;
use crate::storage::sled::Sled;
use crate::storage::{Backend, ScanVisitor, ScrubCursor, WriteBatch};
use crate::util::sync::lock;

type Interruption = Box<dyn FnOnce() + Send>;

/// Passes all calls on to sled, and counts each read as a step.
pub struct Interrupted {
    sled: Sled,
    /// The number of steps that precede the interruption.
    pending: Mutex<Option<(usize, Interruption)>>,
}

impl Interrupted {
    pub fn new(sled: Sled) -> Arc<Interrupted> {
        Arc::new(Interrupted { sled, pending: Mutex::default() })
    }

    pub fn interrupt_after(&self, steps: usize, interruption: impl FnOnce() + Send + 'static) {
        *lock(&self.pending) = Some((steps, Box::new(interruption)));
    }

    /// Drops the interruption. Returns whether it was still pending.
    pub fn cancel(&self) -> bool {
        lock(&self.pending).take().is_some()
    }

    /// Counts a step, or runs the interruption if it is due.
    pub fn step(&self) {
        let pending = lock(&self.pending).take();
        match pending {
            Some((0, interruption)) => interruption(),
            Some((steps, interruption)) => *lock(&self.pending) = Some((steps - 1, interruption)),
            None => {}
        }
    }
}

impl Backend for Interrupted {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.step();
        self.sled.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut ScanVisitor<'_>) -> Result<()> {
        self.step();
        self.sled.scan(start, end, visit)
    }

    fn scrub(&self, cursor: &mut ScrubCursor) -> Result<bool> {
        self.step();
        self.sled.scrub(cursor)
    }

    fn apply(&self, batch: &WriteBatch) -> Result<()> {
        self.sled.apply(batch)
    }

    fn sync(&self) -> Result<()> {
        self.sled.sync()
    }

    fn path(&self) -> PathBuf {
        self.sled.path()
    }

    fn disk_bytes(&self) -> u64 {
        self.sled.disk_bytes()
    }

    fn reclaim(&self, max_bytes: usize) -> Result<bool> {
        self.sled.reclaim(max_bytes)
    }

    fn reopen(&self) -> Result<()> {
        self.sled.reopen()
    }

    fn close(&self) {
        self.sled.close();
    }

    fn create_replacement(&self) -> Result<Arc<dyn Backend>> {
        self.sled.create_replacement()
    }

    fn start_rewrite(&self) -> Result<()> {
        self.sled.start_rewrite()
    }

    fn rewrite_step(&self, max_bytes: usize) -> Result<bool> {
        self.sled.rewrite_step(max_bytes)
    }
}
