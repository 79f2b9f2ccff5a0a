//! Reloads a halted state from its own files, as a restart would. A state *halts* when a read fails in the middle of applying an entry.
//! Reloading helps if no peer can supply a state, and the read error was temporary.
//!
//! The half-applied entry is only in memory. The files end at an earlier entry, so they are brought up to date first, through a temporary,
//! *private* state. The replacement is then loaded from them:
//!
//! ```text
//! verify the files -> load a private state -> apply the log through the failed entry -> sync -> load the replacement -> switch
//! ```
//!
//! # Invariants
//! - Nothing is written unless all stored data is intact and every entry was applied.
//! - Clients never see the private state, so the member's state does not move backwards.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::gate::on_blocking_thread;
use super::{PreparedState, StateMachine};
use crate::error::{Error, Result};
use crate::raft::RaftEntry;
use crate::state::mvcc::Store;
use crate::storage::ScrubCursor;
use crate::storage::history::HistoryOptions;
use crate::util::sync::lock;

impl StateMachine {
    /// Replaces a halted state with the content of its files. Returns true if the state was replaced; the caller then
    /// [resumes](Self::resume). Does nothing if the state is not halted, or if its files were discarded.
    ///
    /// The background writer must have noticed the halt, so that it no longer writes. `read_log` returns the entries in a range of indexes,
    /// or a prefix of them.
    ///
    /// # Errors
    /// `Corrupt` if the damage is still there; `Io`. The state stays halted, and the call may be repeated.
    pub async fn reload(
        self: &Arc<Self>,
        options: HistoryOptions,
        read_log: impl Fn(Range<u64>) -> Result<Vec<RaftEntry>> + Send + 'static,
    ) -> Result<bool> {
        let _switching = self.gate.switching.lock().await;
        if !self.is_halted() || self.is_discarded() {
            return Ok(false);
        }

        let machine = self.clone();
        let prepared = on_blocking_thread(move || machine.load_again(options, read_log)).await?;
        let is_from_raft = false;
        self.switch_to(prepared, is_from_raft).await
    }

    fn load_again(&self, options: HistoryOptions, read_log: impl Fn(Range<u64>) -> Result<Vec<RaftEntry>>) -> Result<PreparedState> {
        let backend = self.store().history().backend().clone();
        backend.reopen()?;
        // Verify the files on the disk itself, because loading reads through the page cache, and would miss damage on the disk.
        let mut cursor = ScrubCursor::default();
        while backend.scrub(&mut cursor)? {}
        // Sync first: opening a history assumes that everything it reads is durable.
        backend.sync()?;

        let open = || {
            let mut attached = Vec::new();
            let (store, saved) = Store::open(backend.clone(), options.clone(), &mut |lease, key| attached.push((lease, key)))?;
            Ok::<_, Error>((Arc::new(store), saved, attached))
        };

        // Bring the files up to date, through a state that clients cannot see.
        let (store, saved, attached) = open()?;
        let lessor = lock(&self.lessor).fresh();
        let private = StateMachine::new(store, saved, attached, lessor, self.clock.clone(), Duration::MAX, Arc::default())?;
        private.apply_through(self.required_index(), read_log)?;
        private.store().history().sync()?;
        drop(private);

        let (store, saved, attached) = open()?;
        // `suspect` is a defect that the verification has found in sled's own files, which may have loaded only thanks to the page cache.
        // Record it, so that the member counts as damaged until the periodic scrub has rewritten those files.
        if let Some(error) = &cursor.suspect {
            store.history().damage().report(error);
        }
        self.prepare(store, saved, attached)
    }

    fn apply_through(&self, last: u64, read_log: impl Fn(Range<u64>) -> Result<Vec<RaftEntry>>) -> Result<()> {
        loop {
            let next = self.applied_log_id().map_or(0, |id| id.index + 1);
            if next > last {
                return Ok(());
            }

            let entries = read_log(next..last + 1)?;
            if entries.first().is_none_or(|first| first.log_id.index != next) {
                return Err(Error::Failed(format!("the stored state needs entry {next}, which is not in the log")));
            }
            // `false`: no caller waits for the outcomes of these commands.
            entries.iter().try_for_each(|entry| self.apply_entry(entry, false).map(drop))?;
        }
    }
}
