//! A state machine that applies log entries without a running member: etcd's entries during an import, or a member's own entries during an
//! inspection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::Result;
use crate::raft::machine::{Clock, StateMachine};
use crate::raft::seed::{BATCH_BYTES, UNCACHED};
use crate::server::load_state_machine;
use crate::storage::Backend;
use crate::storage::sled::Sled;

/// A state machine opened outside a running member. Dropping it closes its files.
pub(super) struct OfflineState {
    pub machine: Arc<StateMachine>,
}

impl OfflineState {
    /// Opens and verifies a state as startup does, or creates an empty one.
    ///
    /// # Errors
    /// `Corrupt` if the state is damaged, `Format` if its format is not supported, and `Io` if it cannot be accessed.
    pub fn open(path: &Path) -> Result<OfflineState> {
        let backend: Arc<dyn Backend> = Arc::new(Sled::open(path)?);
        let clock: Clock = Arc::new(|| Duration::ZERO);
        let machine = load_state_machine(&Config::default(), backend.clone(), &UNCACHED, &clock, &Arc::default())?;
        backend.accept()?;
        Ok(OfflineState { machine })
    }

    /// Flushes applied records to storage once they fill a batch.
    ///
    /// # Errors
    /// `Io` if the write fails.
    pub fn write_if_due(&self) -> Result<()> {
        let store = self.machine.store();
        if store.history().stats().tail_bytes > BATCH_BYTES as u64 { store.history().write_out().map(drop) } else { Ok(()) }
    }
}

impl Drop for OfflineState {
    fn drop(&mut self) {
        self.machine.close();
    }
}
