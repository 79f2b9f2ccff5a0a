//! Tests of the value files: freeing, damage, and states from before value files.

use super::super::current::Current;
use super::super::generation::{SMALL_BATCH_BYTES, sled_batch};
use super::*;

const MIB: u64 = 1 << 20;

pub(super) fn reclaim(backend: &Sled) {
    while backend.reclaim(256 * 1024).unwrap() {}
}

/// Stores values of 16 KiB, a mebibyte at a time, and returns the batches.
pub(super) fn fill(backend: &Sled, mebibytes: u64) -> Vec<WriteBatch> {
    let template = puts(0..64, 1, VALUE_BYTES_MAX);
    let batch = |n: u64| WriteBatch {
        puts: (n * 64..).map(key).zip(template.puts.iter().map(|(_, value)| value.clone())).collect(),
        deletes: vec![],
    };
    let batches: Vec<WriteBatch> = (0..mebibytes).map(batch).collect();
    batches.iter().for_each(|batch| backend.apply(batch).unwrap());
    batches
}

fn value_files(dir: &Path) -> Vec<String> {
    names(&dir.join("values-0000001"))
}

#[test]
fn values_that_die_in_order_are_freed_without_copying() {
    let dir = tempfile::tempdir().unwrap();
    let backend = Sled::open(dir.path()).unwrap();
    let mut batches = fill(&backend, 40);
    assert_eq!(value_files(dir.path()), ["0000000001", "0000000002", "0000000003"]);
    batches.push(deletes(0..33 * 64));
    backend.apply(batches.last().unwrap()).unwrap();
    assert_eq!(backend.space().reclaimable_bytes, 32 * MIB);
    reclaim(&backend);
    assert_eq!(value_files(dir.path()), ["0000000003"]);
    assert_eq!(backend.disk_bytes() - backend.space().database_bytes, 8 * MIB);
    assert_eq!(dump(&backend).unwrap(), replay(&batches));
}

#[test]
fn scattered_waste_is_freed_and_every_step_survives_a_crash() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let mut batches = fill(&backend, 48);
    batches.push(deletes((0..48 * 64).filter(|n| n % 16 != 0)));
    backend.apply(batches.last().unwrap()).unwrap();
    let expected = replay(&batches);
    let mut steps = 0;
    while backend.reclaim(256 * 1024).unwrap() {
        assert_eq!(dump(&Sled::open(crashed(dir.path()).path()).unwrap()).unwrap(), expected, "after step {steps}");
        steps += 1;
    }
    assert!(steps > 0);
    assert!(backend.disk_bytes() - backend.space().database_bytes <= 37 * MIB);
    rewrite(&backend);
    assert_eq!(backend.disk_bytes() - backend.space().database_bytes, 3 * MIB);
    assert_eq!(dump(&backend).unwrap(), expected);
}

#[test]
fn restarts_add_no_files_and_forget_no_waste() {
    let dir = tempdir();
    for round in 0..5 {
        let backend = Sled::open(dir.path()).unwrap();
        backend.accept().unwrap();
        backend.apply(&puts(0..10, round, 2000)).unwrap();
    }
    assert_eq!(value_files(dir.path()), ["0000000001"]);
    let backend = Sled::open(dir.path()).unwrap();
    backend.accept().unwrap();
    rewrite(&backend);
    assert_eq!(backend.disk_bytes() - backend.space().database_bytes, 20_000);
    assert_eq!(dump(&backend).unwrap(), replay([&puts(0..10, 4, 2000)]));
}

#[test]
fn damaged_value_file_is_named_in_error() {
    let dir = tempdir();
    Sled::open(dir.path()).unwrap().apply(&puts(0..3, 1, 2000)).unwrap();
    let name = "values-0000001/0000000001";
    let path = dir.path().join(name);
    let mut bytes = fs::read(&path).unwrap();
    bytes[2500] ^= 1;
    fs::write(&path, &bytes).unwrap();
    let backend = Sled::open(dir.path()).unwrap();
    assert_eq!(backend.get(&key(0)).unwrap(), Some(value(1 << 32, 2000)));
    assert!(matches!(backend.get(&key(1)), Err(Error::Corrupt { path, offset: Some(2000), .. }) if path.ends_with(name)));
    drop(backend);
    fs::write(&path, &bytes[..5999]).unwrap();
    assert_corrupt(&open_error(dir.path()), name);
    fs::remove_dir_all(path.parent().unwrap()).unwrap();
    assert_corrupt(&Sled::open(dir.path()).and_then(|backend| dump(&backend)).unwrap_err(), name);
}

#[test]
fn value_file_that_is_truncated_or_lost_while_in_use_is_damage() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    backend.apply(&puts(0..3, 1, 2000)).unwrap();
    let path = dir.path().join("values-0000001/0000000001");
    let assert_damaged = |error: Error, expected: &str| {
        assert_corrupt(&error, "values-0000001/0000000001");
        assert!(error.to_string().contains(expected), "{error}");
    };
    let scrub = || -> Result<()> {
        let mut cursor = ScrubCursor::default();
        while backend.scrub(&mut cursor)? {}
        Ok(())
    };

    fs::File::options().write(true).open(&path).unwrap().set_len(5999).unwrap();
    assert_damaged(backend.get(&key(2)).unwrap_err(), "the file is too short");
    assert_damaged(scrub().unwrap_err(), "the file is too short");

    fs::rename(&path, path.with_file_name("0000000002")).unwrap();
    assert_damaged(scrub().unwrap_err(), "the file is missing");
    drop(backend);
    assert_damaged(open_error(dir.path()), "the file is missing");
}

#[test]
fn value_that_looks_like_a_pointer_is_stored_intact() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let value = Pointer { file: 1, offset: 0, len: 3, crc: 0 }.encode(&key(1));
    backend.apply(&WriteBatch { puts: vec![(key(1), value.clone())], deletes: Vec::new() }).unwrap();
    assert_eq!(backend.get(&key(1)).unwrap(), Some(value));
}

/// Creates a state of version 1: sled holds all values, and each is followed by two placeholders.
fn state_of_version_1(dir: &Path, batch: &WriteBatch) {
    let backend = Sled::open(dir).unwrap();
    let placeholders = batch.puts.iter().flat_map(|(key, _)| [0, 1].map(|n| ([key.as_slice(), &[n]].concat(), Bytes::new())));
    let entries: Vec<_> = placeholders.chain(batch.puts.iter().cloned()).collect();
    backend.read().live().unwrap().change(sled_batch(&entries, []), 0).unwrap();
    drop(backend);
    write_current(dir, Current { generation: 1, values: None }).unwrap();
}

#[test]
fn version_1_is_migrated_while_it_is_written_and_every_step_survives_a_crash() {
    let dir = tempdir();
    let mut batches = vec![puts(0..200, 1, 8000)];
    state_of_version_1(dir.path(), &batches[0]);
    let backend = Sled::open(dir.path()).unwrap();
    backend.accept().unwrap();
    assert_eq!(backend.get(&[key(0), vec![1]].concat()).unwrap(), None);
    assert_eq!(read_current(dir.path()).unwrap(), Some(Current { generation: 1, values: None }));
    backend.start_rewrite().unwrap();
    let mut step = 0;
    while backend.rewrite_step(128 * 1024).unwrap() {
        // Keys on both sides of the cursor.
        batches.push(WriteBatch { deletes: vec![key(2 * step + 1), key(198 - step)], ..puts([2 * step, 199], step + 2, 3000) });
        backend.apply(batches.last().unwrap()).unwrap();
        assert_eq!(dump(&Sled::open(crashed(dir.path()).path()).unwrap()).unwrap(), replay(&batches), "after step {step}");
        step += 1;
    }
    assert!(step > 10, "{step}");
    assert_eq!(read_current(dir.path()).unwrap(), Some(Current { generation: 2, values: Some(1) }));
    let expected = replay(&batches);
    assert_eq!(backend.values.ledger().live_bytes(), expected.values().map(|value| value.len() as u64).sum::<u64>());
    assert_eq!(dump(&backend).unwrap(), expected);
}

#[test]
fn aborted_migration_leaves_no_waste() {
    let dir = tempdir();
    let batch = puts(0..200, 1, 8000);
    state_of_version_1(dir.path(), &batch);
    let backend = Sled::open(dir.path()).unwrap();
    backend.accept().unwrap();
    backend.start_rewrite().unwrap();
    assert!(backend.rewrite_step(512 * 1024).unwrap());
    assert!(backend.values.ledger().live_bytes() > 0);
    backend.reopen().unwrap();
    assert_eq!(backend.values.ledger().live_bytes(), 0);
    assert_eq!(dump(&backend).unwrap(), replay([&batch]));
}

#[test]
fn deleted_or_replaced_files_are_noticed() {
    for name in ["gen-0000001/db", "values-0000001/0000000001"] {
        let dir = tempdir();
        let backend = Sled::open(dir.path()).unwrap();
        backend.apply(&puts(0..1, 1, 2000)).unwrap();
        backend.check_files().unwrap();
        let copy = crashed(dir.path());
        fs::remove_file(dir.path().join(name)).unwrap();
        assert!(backend.check_files().unwrap_err().to_string().contains(name));
        fs::rename(copy.path().join(name), dir.path().join(name)).unwrap();
        backend.check_files().unwrap_err();
    }
}

#[test]
fn discarded_store_is_empty_until_a_replacement_is_activated() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    backend.apply(&puts(0..3, 1, 2000)).unwrap();
    backend.reserve_for_deletion(SMALL_BATCH_BYTES as u64 + MIB);
    backend.shared.reserve.adjust(0);
    let reserve_bytes = || fs::metadata(dir.path().join("reserve")).unwrap().len();
    assert_eq!(reserve_bytes(), MIB);

    backend.discard().unwrap();
    assert_eq!(names(dir.path()), ["CURRENT", "reserve"]);
    assert_eq!(reserve_bytes(), 0, "a full disk needs this space for `CURRENT` and for the replacement");

    let batch = puts(5..7, 2, 2000);
    let replacement = backend.create_replacement().unwrap();
    replacement.apply(&batch).unwrap();
    assert!(dump(&Sled::open(crashed(dir.path()).path()).unwrap()).unwrap().is_empty());
    replacement.activate().unwrap();
    drop(backend);
    assert_eq!(dump(&Sled::open(crashed(dir.path()).path()).unwrap()).unwrap(), replay([&batch]));
}
