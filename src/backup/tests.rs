//! The verdicts of every reader of a store: on one that changes while it is read, and on one that is damaged.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use self::fixture::{Fixture, TIMELINE};
use super::catalog::{Catalog, folder, heartbeat_name};
use super::replay::RestorePlan;
use super::restore::restore_planned;
use super::store::{BackupStore, LOG_OBJECTS_MAX};
use super::{
    BackupConfig, Destination, Finding, Listing, Owner, RestoreOptions, Soundness, StoreContent, Takeover, choice, rehearse, survey,
};
use crate::error::Error;
use crate::util::checksum::crc32c;

pub(super) mod fixture;
mod restores;

/// Reads a store, and returns its complaint.
type Reader = fn(&Arc<dyn BackupStore>) -> Result<(), String>;

const READERS: [(&str, Reader); 6] = [
    ("restore", restore),
    ("list", |store| list(&**store, false)),
    ("verified list", |store| list(&**store, true)),
    ("health", |store| health(&**store)),
    ("self-restore", |store| self_restore(&**store)),
    ("recovery", |store| recovery(&**store)),
];

fn restore(store: &Arc<dyn BackupStore>) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    let options = RestoreOptions { latest: true, ..RestoreOptions::new(dir.path()) };
    let destination = Destination { data_dir: dir.path(), is_embedded: false };
    let takeover = Takeover::copy();
    let source = store.path("");

    let restored = RestorePlan::run_in(store, &source, &options, |plan| {
        // The restore opens its base without the store, so this request lets a view act after the plan.
        store.list_log()?;
        let end = plan.chain.end.index;
        restore_planned(&source, Some(plan), &options, destination, &takeover, &Owner::of(dir.path())).map(|_| end)
    });
    assert!(restored.map_err(|error| error.to_string())? >= Fixture::END);
    Ok(())
}

fn list(store: &dyn BackupStore, verifies: bool) -> Result<(), String> {
    let Listing { backups, logs, restorable, .. } = Listing::of_store(store, verifies).map_err(|error| error.to_string())?;
    restorable?;
    let expected = if verifies { Soundness::Verified } else { Soundness::WhenWritten };
    let mut verdicts = backups.into_iter().map(|backup| backup.soundness).chain(logs.into_iter().map(|log| log.soundness));
    verdicts.find(|verdict| *verdict != expected).map_or(Ok(()), |verdict| Err(format!("{verdict:?}")))
}

fn health(store: &dyn BackupStore) -> Result<(), String> {
    let (_, warning) = Catalog::read_ends(store).and_then(|ends| choice::review(ends, store, &[])).map_err(|error| error.to_string())?;
    warning.map_or(Ok(()), Err)
}

fn self_restore(store: &dyn BackupStore) -> Result<(), String> {
    match survey::examine(store, &[], None).map_err(|error| error.to_string())?.1 {
        Finding::Restore(point) if point.index >= Fixture::END => Ok(()),
        finding => Err(format!("{finding:?}")),
    }
}

fn recovery(store: &dyn BackupStore) -> Result<(), String> {
    let content = StoreContent::read(store, &[]).map_err(|error| error.to_string())?;
    match (content.warning, &content.ends[..]) {
        (Some(warning), _) => Err(warning),
        (None, [(source, point)]) if source.gap.is_empty() && point.index >= Fixture::END => Ok(()),
        (None, ends) => Err(format!("{ends:?}")),
    }
}

fn assert_all_complain(fixture: &Fixture, expected: &str) {
    for (name, read) in READERS {
        let complaint = read(&fixture.store).expect_err(name);
        assert!(complaint.contains(expected), "{name}: {complaint}");
    }
}

#[test]
fn no_reader_believes_an_incomplete_listing() {
    let fixture = Fixture::new();
    for (name, read) in READERS {
        for (number, store) in fixture.with_incomplete_listings().iter().enumerate() {
            assert_eq!(read(store), Ok(()), "{name}, omission {number}");
        }
    }
}

#[test]
fn age_changes_no_verdict_and_costs_one_read_of_each_backup() {
    let fixture = Fixture::aged();
    let backups = fixture.store.list().unwrap().len() as u64;
    for (name, read) in READERS {
        let before = fixture.store.responses();
        assert_eq!(read(&fixture.store), Ok(()), "{name}");
        let verified = if name == "verified list" { backups } else { 0 };
        assert!(fixture.store.responses() - before < verified + 100, "{name}");
    }

    fixture.store.remove(&fixture.segment(5)).unwrap();
    assert_all_complain(&fixture, "has a gap at entry 5");
}

#[test]
fn no_reader_takes_pruning_for_damage() {
    for (name, read) in READERS {
        for request in 0.. {
            let (store, requests) = Fixture::new().pruned_before(request);
            assert_eq!(read(&store), Ok(()), "{name}, pruned before request {request}");
            if requests.load(Ordering::Relaxed) <= request {
                break;
            }
        }
    }
}

#[test]
fn error_in_a_store_that_keeps_changing_is_no_verdict() {
    let fixture = Fixture::new();
    let mut index = Fixture::END;
    let read = |_| {
        index += 1;
        fixture.add_base(index);
        Err::<(), _>(Error::Config("it has no backups".into()))
    };

    let error = Catalog::read_ends(&*fixture.store).unwrap().conclude(&*fixture.store, read, |()| false).unwrap_err();
    assert!(error.to_string().contains("kept changing"), "{error}");
}

#[test]
fn error_that_no_change_explains_keeps_its_kind_in_the_last_attempt() {
    let fixture = Fixture::new();
    let mut index = Fixture::END;
    let read = |_| {
        index += 1;
        fixture.add_base(index);
        if index < Fixture::END + 3 { Ok(()) } else { Err(Error::Stopped) }
    };

    let outcome = Catalog::read_ends(&*fixture.store).unwrap().conclude(&*fixture.store, read, |()| true);
    assert!(matches!(outcome, Err(Error::Stopped)), "{outcome:?}");
}

#[test]
fn every_reader_reports_a_lost_segment() {
    let fixture = Fixture::new();
    fixture.store.remove(&fixture.segment(5)).unwrap();
    assert_all_complain(&fixture, "has a gap at entry 5");

    // Only the heartbeat shows the loss of the last segments.
    fixture.store.remove(&fixture.segment(6)).unwrap();
    fixture.beat(6, 0);
    assert_all_complain(&fixture, "has a gap at entry 5");
}

#[test]
fn every_reader_reports_a_lost_or_unreadable_base() {
    let fixture = Fixture::new();
    fixture.store.put(&fixture.base(2), "damaged".into()).unwrap();
    assert_all_complain(&fixture, "make it readable");

    fixture.store.remove(&fixture.base(2)).unwrap();
    assert_all_complain(&fixture, "its backups are missing");
}

#[test]
fn segment_that_vanishes_before_it_expires_is_damage() {
    let fixture = Fixture::new();
    let inner = fixture.store.clone();
    let victim = fixture.segment(5);
    let store = fixture.with_hook(move |name| if name == victim { inner.remove(name) } else { Ok(()) });

    let listing = Listing::of_store(&*store, true).unwrap();
    assert!(matches!(listing.logs[0].soundness, Soundness::Damaged(_)), "{listing:?}");
    assert!(listing.restorable.is_err());
}

#[test]
fn failed_read_is_not_reported_as_damage() {
    let fixture = Fixture::new();
    let failing = [fixture.base(2), fixture.segment(5)];
    let store = fixture.with_hook(move |name| match failing.iter().any(|failing| failing == name) {
        true => Err(Error::io("read", name, ErrorKind::TimedOut.into())),
        false => Ok(()),
    });

    let listing = Listing::of_store(&*store, true).unwrap();
    assert!(matches!(listing.backups[0].soundness, Soundness::Unreadable(_)), "{listing:?}");
    assert!(matches!(listing.logs[0].soundness, Soundness::Unreadable(_)), "{listing:?}");
}

#[test]
fn denied_heartbeat_of_a_cluster_without_a_successor_fails_every_reader() {
    let fixture = Fixture::new();
    let store = fixture.with_hook(|name| match name == heartbeat_name(TIMELINE) {
        true => Err(Error::io("read", name, ErrorKind::PermissionDenied.into())),
        false => Ok(()),
    });
    for (name, read) in READERS {
        assert!(read(&store).is_err_and(|why| why.contains(&heartbeat_name(TIMELINE))), "{name}");
    }
}

#[test]
fn fault_that_cannot_be_confirmed_is_no_verdict() {
    let fixture = Fixture::new();
    let failing = fixture.with_hook(|name| Err(Error::io("list", name, ErrorKind::TimedOut.into())));
    let outcome = Catalog::read_ends(&*fixture.store).unwrap().conclude(&*failing, |_| Ok(()), |()| true);
    assert!(matches!(outcome, Err(Error::Io { .. })), "{outcome:?}");
}

#[test]
fn backup_with_another_revision_than_its_name_is_damaged() {
    let fixture = Fixture::new();
    std::fs::rename(fixture.store.path(&fixture.base(2)), fixture.store.path(&fixture.base(2).replace("-r1.", "-r5."))).unwrap();
    let listing = Listing::of_store(&*fixture.store, true).unwrap();
    assert!(matches!(&listing.backups[0].soundness, Soundness::Damaged(why) if why.contains("contains revision 1")), "{listing:?}");
}

#[test]
fn segment_of_a_newer_release_is_unreadable_but_not_damaged() {
    let fixture = Fixture::new();
    let path = fixture.store.path(&fixture.segment(5));
    let mut bytes = std::fs::read(&path).unwrap();
    // Raise the format, which follows the magic bytes, and renew the checksum.
    bytes[8] = 2;
    bytes.truncate(bytes.len() - 4);
    bytes.extend(crc32c(&bytes).to_le_bytes());
    std::fs::write(path, bytes).unwrap();

    let listing = Listing::of_store(&*fixture.store, true).unwrap();
    assert!(matches!(&listing.logs[0].soundness, Soundness::Unreadable(why) if why.contains("format 2")), "{listing:?}");
    assert!(restore(&fixture.store).is_err_and(|why| why.contains("format 2")));
}

#[test]
fn segment_that_a_new_leader_repeats_is_accepted() {
    let fixture = Fixture::new();
    fixture.ship(1, 5..9);
    for (name, read) in READERS {
        assert_eq!(read(&fixture.store), Ok(()), "{name}");
    }
}

#[test]
fn segment_of_another_history_is_refused() {
    let fixture = Fixture::new();
    fixture.ship(2, 5..9);
    for outcome in [restore(&fixture.store), list(&*fixture.store, true)] {
        assert!(outcome.as_ref().is_err_and(|why| why.contains("does not continue the entries before it")), "{outcome:?}");
    }
}

#[test]
fn heartbeat_keeps_an_idle_store_current() {
    let fixture = Fixture::new();
    fixture.beat(Fixture::END, 5_000_000);
    let scratch = tempfile::tempdir().unwrap();
    let rehearsal = rehearse(&BackupConfig::new(fixture.path()), scratch.path()).unwrap();
    assert_eq!(rehearsal.saved, SystemTime::UNIX_EPOCH + Duration::from_secs(10));
    assert_eq!(rehearsal.current_at, SystemTime::UNIX_EPOCH + Duration::from_secs(5000));
}

/// A store whose expired log has more objects than a listing takes.
fn with_long_expired_log() -> Fixture {
    let fixture = Fixture::new();
    for term in 0..=LOG_OBJECTS_MAX {
        std::fs::write(fixture.store.path(&folder(TIMELINE)).join(format!("{0:016}-{0:016}-t{term}-r0.log", 1)), "x").unwrap();
    }
    fixture
}

#[test]
fn listing_of_too_many_objects_fails() {
    let complaint = list(&*with_long_expired_log().store, false).unwrap_err();
    assert!(complaint.contains("more than"), "{complaint}");
}

#[test]
fn long_expired_log_does_not_prevent_a_restore() {
    assert_eq!(restore(&with_long_expired_log().store), Ok(()));
}
