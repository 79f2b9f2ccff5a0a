//! The state that a restore chooses for its source and options, and its refusals.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use openraft::EntryPayload;

use super::fixture::{Fixture, enabling_auth};
use crate::backup::offline::OfflineState;
use crate::backup::replay::RestorePlan;
use crate::backup::restore::restore_planned;
use crate::backup::{Destination, Owner, Progress, RestoreOptions, Restored, Takeover, restore, restore_as};
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use crate::proto::internal::Command;
use crate::proto::internal::command::Op;
use crate::raft::Proposal;

fn alone() -> RestoreOptions {
    RestoreOptions::new("unset")
}

fn latest() -> RestoreOptions {
    RestoreOptions { latest: true, ..alone() }
}

fn to_revision(revision: i64) -> RestoreOptions {
    RestoreOptions { to_revision: Some(revision), ..alone() }
}

fn to_time(unix_s: u64) -> RestoreOptions {
    RestoreOptions { to_time: Some(SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s)), ..alone() }
}

fn base_of(fixture: &Fixture) -> PathBuf {
    fixture.store.path(&fixture.base(2))
}

/// Restores into a new directory, and checks that a failure leaves no state there.
fn attempt(source: &Path, options: RestoreOptions) -> Result<Restored, String> {
    let dir = tempfile::tempdir().unwrap();
    let restored = restore(source, &RestoreOptions { data_dir: dir.path().into(), ..options });
    assert_eq!(dir.path().join("member/state").exists(), restored.is_ok());
    restored.map_err(|error| error.to_string())
}

#[track_caller]
fn assert_refused(source: &Path, options: RestoreOptions, expected: &str) {
    let why = attempt(source, options).unwrap_err();
    assert!(why.contains(expected), "{why}");
}

#[test]
fn source_that_does_not_fit_the_options_is_refused() {
    let fixture = Fixture::new();
    let elsewhere = tempfile::tempdir().unwrap();
    let renamed = elsewhere.path().join("renamed");
    fs::copy(base_of(&fixture), &renamed).unwrap();
    fs::create_dir(elsewhere.path().join("member")).unwrap();

    assert_refused(&renamed, latest(), "need a store, or a backup in one");
    assert_refused(&fixture.store.path(&fixture.base(3)), latest(), &fixture.base(3));
    assert_refused(fixture.path(), alone(), "name a backup in it, or add --latest");
    assert_refused(elsewhere.path(), alone(), "bump-revision has to be 0");
}

#[test]
fn time_or_revision_outside_the_store_is_refused() {
    let fixture = Fixture::new();
    assert_refused(fixture.path(), to_time(1 << 36), "in the future");
    assert_refused(fixture.path(), to_time(1), "has no backup from before");
    assert_refused(&base_of(&fixture), to_time(1), "is later than --to-time");

    let later = fixture.store.path(&fixture.base(2).replace("-r1.", "-r5."));
    fs::rename(base_of(&fixture), &later).unwrap();
    assert_refused(fixture.path(), to_revision(3), "has no backup from revision 3 or earlier");
    assert_refused(&later, to_revision(3), "is later than revision 3");
}

#[test]
fn damage_before_a_revision_is_named() {
    let fixture = Fixture::new();
    fixture.append(&[EntryPayload::Blank], 2);
    assert_refused(fixture.path(), latest(), "does not continue the entries before it");

    fixture.store.remove(&fixture.segment(5)).unwrap();
    assert_refused(&base_of(&fixture), to_revision(2), "revision 2 cannot be restored: the log has a gap at entry 5");

    fs::write(base_of(&fixture), "damaged").unwrap();
    assert_refused(fixture.path(), to_revision(2), "make it readable");
}

#[cfg(feature = "encryption")]
#[test]
fn plain_backup_is_not_chosen_if_there_is_a_key() {
    let fixture = Fixture::new();
    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("key");
    crate::backup::create_key_file(&key_file).unwrap();
    for options in [to_revision(1), to_time(100)] {
        assert_refused(fixture.path(), RestoreOptions { key_file: Some(key_file.clone()), ..options }, "is not encrypted");
    }
}

#[test]
fn named_backup_is_replayed_only_as_far_as_requested() {
    // The segments were uploaded in second 10.
    for (options, entries) in [(alone(), 0), (to_time(5), 0), (to_time(100), 5)] {
        let fixture = Fixture::new();
        let put = Command { op: Some(Op::Put(PutRequest::new("a", ""))), ..Command::default() };
        fixture.append(&[EntryPayload::Normal(Proposal::new(vec![put]))], 2);

        let restored = attempt(&base_of(&fixture), options).unwrap();
        assert_eq!((restored.replayed_entries, restored.keys), (entries, u64::from(entries > 0)));
    }
}

#[test]
fn missing_or_unusable_own_store_does_not_prevent_a_restore() {
    let fixture = Fixture::new();
    for own_store in [fixture.path().join("missing"), base_of(&fixture)] {
        let restored = attempt(&base_of(&fixture), RestoreOptions { own_store: Some(own_store), ..alone() }).unwrap();
        assert_eq!(restored.backup_revision, 1);
    }
}

#[test]
fn authentication_is_disabled_only_for_an_embedded_node() {
    for is_embedded in [false, true] {
        let fixture = Fixture::new();
        fixture.append(&[enabling_auth()], 1);
        let dir = tempfile::tempdir().unwrap();
        let options = RestoreOptions { data_dir: dir.path().into(), drop_users: true, ..latest() };
        restore_as(fixture.path(), &options, Destination { data_dir: dir.path(), is_embedded }, &Takeover::copy()).unwrap();

        let state = OfflineState::open(&dir.path().join("member/state")).unwrap();
        assert_eq!(state.machine.is_auth_enabled(), !is_embedded);
    }
}

#[test]
fn only_a_large_delete_is_compacted_during_the_restore() {
    for (deleted, is_compacted) in [(100, false), (10_000, true)] {
        let fixture = Fixture::new();
        let keys = (0..deleted).map(|number| format!("old/{number}")).chain(["kept".to_owned()]);
        let ops = [keys.map(|key| Op::Put(PutRequest::new(key, ""))).collect(), vec![Op::DeleteRange(DeleteRangeRequest::prefix("old/"))]];
        let command = |op| Command { op: Some(op), ..Command::default() };
        fixture.append(&ops.map(|ops: Vec<Op>| EntryPayload::Normal(Proposal::new(ops.into_iter().map(command).collect()))), 1);

        // The fixture's store does not report to `progress`, so only the steps of a compaction count as responses.
        let progress = Progress::default();
        let dir = tempfile::tempdir().unwrap();
        let options = RestoreOptions { data_dir: dir.path().into(), progress: Some(progress.clone()), ..latest() };
        let destination = Destination { data_dir: dir.path(), is_embedded: false };
        let restored = RestorePlan::run_in(&fixture.store, fixture.path(), &options, |plan| {
            restore_planned(fixture.path(), Some(plan), &options, destination, &Takeover::copy(), &Owner::of(dir.path()))
        });
        assert_eq!(restored.unwrap().keys, 1);
        assert_eq!(progress.responses() > 0, is_compacted);
    }
}
