//! openraft's storage test suite, run against the log and the state machine on disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::Stream;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, StorageError};
use tempfile::TempDir;

use super::apply::{Applier, SnapshotHandle};
use super::log::LogStore;
use super::transfer::build::tests::{built, open, tempdir, write};
use super::{LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::storage::wal::{Wal, WalOptions};

/// The [`Applier`], with the two steps that other components perform in a member: the background writer syncs the state, and the snapshot
/// receiver builds a state from a transferred file.
struct Machine {
    applier: Applier,
    snapshot_file: PathBuf,
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Applier;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.applier.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        self.applier.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Applier {
        let machine = &self.applier.machine;
        if let Some(applied) = machine.store().history().sync().unwrap() {
            machine.set_durable(applied);
        }
        self.applier.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, handle: SnapshotHandle) -> io::Result<()> {
        let SnapshotHandle::Outgoing(start) = handle else { panic!("the snapshot is not from get_current_snapshot") };
        let last = write(*start, &self.snapshot_file);
        let prepared = built(&self.applier.machine, &self.snapshot_file, last).unwrap();
        self.applier.install_snapshot(meta, SnapshotHandle::Incoming(Box::new(prepared))).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotHandle>>> {
        self.applier.get_current_snapshot().await
    }
}

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = tempdir();
        let (wal, _) = Wal::open(dir.path().join("wal"), WalOptions::default()).unwrap();
        let machine = Machine { applier: Applier { machine: open(&dir.path().join("state")) }, snapshot_file: dir.path().join("snapshot") };
        Ok((dir, LogStore::new(Arc::new(wal)), machine))
    }
}

#[tokio::test]
async fn log_and_state_machine_pass_the_suite() {
    Suite::test_all(OnDisk).await.unwrap();
}
