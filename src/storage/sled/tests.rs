//! Tests of the sled backend: files, generations, rewrites, placeholders, and a model.

use super::generation::{FILLERS, PLACEHOLDER_VALUE_BYTES, PLACEHOLDERS_MAX, PLACEHOLDERS_MIN};
use super::*;
use crate::storage::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

mod failures;
mod measure;

type Map = BTreeMap<Vec<u8>, Bytes>;

/// Creates the directory in memory if possible, because these tests do not depend on a real disk.
fn tempdir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

fn dump(backend: &Sled) -> Result<Map> {
    let mut map = Map::new();
    backend.scan(&[], &[], &mut |key, value| {
        map.insert(key.to_vec(), Bytes::copy_from_slice(value));
        Ok(true)
    })?;
    Ok(map)
}

fn value(seed: u64, len: usize) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = |_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..len).map(next).collect::<Vec<u8>>().into()
}

fn key(n: u64) -> Vec<u8> {
    n.to_be_bytes().to_vec()
}

fn puts(keys: impl IntoIterator<Item = u64>, seed: u64, len: usize) -> WriteBatch {
    WriteBatch { puts: keys.into_iter().map(|n| (key(n), value(n ^ seed << 32, len))).collect(), deletes: Vec::new() }
}

fn deletes(keys: impl IntoIterator<Item = u64>) -> WriteBatch {
    WriteBatch { puts: Vec::new(), deletes: keys.into_iter().map(key).collect() }
}

fn replay<'a>(batches: impl IntoIterator<Item = &'a WriteBatch>) -> Map {
    let mut map = Map::new();
    for batch in batches {
        batch.deletes.iter().for_each(|key| drop(map.remove(key)));
        map.extend(batch.puts.iter().cloned());
    }
    map
}

fn rewrite(backend: &Sled) {
    backend.start_rewrite().unwrap();
    while backend.rewrite_step(64 * 1024).unwrap() {}
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn open_error(dir: &Path) -> Error {
    Sled::open(dir).err().expect("the store must not open")
}

#[track_caller]
fn assert_corrupt(error: &Error, file: &str) {
    assert!(matches!(error, Error::Corrupt { path, .. } if path.ends_with(file)), "{error}");
}

#[test]
fn layout_and_permissions_match_docs() {
    let dir = tempdir();
    let state = dir.path().join("a/state");
    let backend = Sled::open(&state).unwrap();
    assert_eq!(names(&state), ["CURRENT", "gen-0000001"]);
    assert_eq!(fs::read_to_string(state.join("CURRENT")).unwrap(), "quorate-state v1 gen-0000001 crc32c=4f83ad48\n");
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!((mode(&state), mode(&state.join("gen-0000001"))), (0o700, 0o700));
    assert_eq!((mode(&state.join("CURRENT")), mode(&state.join("gen-0000001/db"))), (0o600, 0o600));

    backend.apply(&puts(0..100, 1, 1000)).unwrap();
    backend.start_rewrite().unwrap();
    assert!(backend.rewrite_step(1).unwrap());
    assert_eq!(names(&state), ["CURRENT", "gen-0000001", "gen-0000002"]);
    while backend.rewrite_step(1000).unwrap() {}
    assert_eq!(names(&state), ["CURRENT", "gen-0000002"]);
    assert_eq!(dump(&backend).unwrap(), replay([&puts(0..100, 1, 1000)]));
}

#[test]
fn replaced_files_are_removed_in_steps_between_batches() {
    // Use a real disk, because an in-memory file system may count as nearly full.
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("gen-0000001");
    let switched = || {
        let backend = Sled::open(dir.path()).unwrap();
        let before = backend.path();
        backend.apply(&puts(0..400, 1, 8000)).unwrap();
        backend.start_rewrite().unwrap();
        while backend.path() == before {
            assert!(backend.rewrite_step(64 * 1024).unwrap());
        }
        backend
    };
    let (backend, mut batches) = (switched(), vec![puts(0..400, 1, 8000)]);
    let mut lens = Vec::new();
    while let Ok(meta) = fs::metadata(old.join("db")) {
        lens.push(meta.len());
        assert!(backend.disk_bytes() > meta.len());
        batches.push(puts([lens.len() as u64], 2, 10));
        backend.apply(batches.last().unwrap()).unwrap();
        assert_eq!(backend.rewrite_step(64 * 1024).unwrap(), old.exists());
    }
    assert!(lens.len() > 5 && lens.windows(2).all(|pair| pair[0] - pair[1] == 512 * 1024), "{lens:?}");
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000002"]);
    assert_eq!(dump(&backend).unwrap(), replay(&batches));
    drop(backend);
    // The remainder is removed at once when the next rewrite begins, and when the store is closed.
    let backend = switched();
    backend.start_rewrite().unwrap();
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000003", "gen-0000004"]);
    drop(backend);
    drop(switched());
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000004"]);
}

#[test]
fn open_removes_only_leftover_generations() {
    let dir = tempdir();
    drop(Sled::open(dir.path()).unwrap());
    for name in ["gen-0000002", "gen-0000007", "gen-8", "lost+found"] {
        fs::create_dir(dir.path().join(name)).unwrap();
    }
    drop(Sled::open(dir.path()).unwrap());
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000001", "gen-8", "lost+found"]);
}

/// A copy of the files as a crash at this moment would leave them.
fn crashed(dir: &Path) -> tempfile::TempDir {
    let to = tempdir();
    let mut waiting = vec![(dir.to_owned(), to.path().to_owned())];
    while let Some((from, to)) = waiting.pop() {
        fs::create_dir_all(&to).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let to = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                waiting.push((entry.path(), to));
            } else {
                fs::copy(entry.path(), to).unwrap();
            }
        }
    }
    to
}

/// A crash before the activation of a replacement leaves the old state, a crash after it leaves the new state.
#[test]
fn replacement_is_current_after_activation() {
    let dir = tempdir();
    let old = Sled::open(dir.path()).unwrap();
    old.apply(&puts(0..100, 1, 1000)).unwrap();
    let (before, after) = (replay([&puts(0..100, 1, 1000)]), replay([&puts(50..300, 2, 1000)]));
    let holds = |expected: &Map| {
        let left = crashed(dir.path());
        let opened = Sled::open(left.path()).unwrap();
        assert_eq!(dump(&opened).unwrap(), *expected);
        assert_eq!(names(left.path()).len(), 2, "{:?}", names(left.path()));
    };
    let new = old.create_replacement().unwrap();
    holds(&before);
    new.apply(&puts(50..200, 2, 1000)).unwrap();
    holds(&before);
    // The old store keeps working, and may even be rewritten.
    rewrite(&old);
    holds(&before);
    new.apply(&puts(200..300, 2, 1000)).unwrap();
    new.sync().unwrap();
    holds(&before);
    new.activate().unwrap();
    holds(&after);
    // Readers of the old store can finish, but rewriting that store fails.
    assert_eq!(dump(&old).unwrap(), before);
    old.start_rewrite().unwrap();
    let failed = std::iter::from_fn(|| Some(old.rewrite_step(1 << 20))).find(|step| !matches!(step, Ok(true))).unwrap();
    assert!(matches!(failed, Err(Error::Stopped)), "{failed:?}");
    holds(&after);
    drop(old);
    holds(&after);
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000002"]);
    new.close();
    assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), after);
}

#[test]
fn dropped_replacement_leaves_no_files() {
    let dir = tempdir();
    let old = Sled::open(dir.path()).unwrap();
    old.apply(&puts(0..10, 1, 100)).unwrap();
    for _ in 0..2 {
        let new = old.create_replacement().unwrap();
        new.apply(&puts(0..10, 2, 100)).unwrap();
        drop(new);
        assert_eq!(names(dir.path()), ["CURRENT", "gen-0000001"]);
    }
    rewrite(&old);
    drop(old);
    assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), replay([&puts(0..10, 1, 100)]));
}

/// A process that dies while it creates the very first generation leaves a `CURRENT` that names no generation.
#[test]
fn interrupted_creation_is_retried() {
    let dir = tempdir();
    write_current(dir.path(), 0).unwrap();
    fs::create_dir(dir.path().join("gen-0000001")).unwrap();
    fs::write(dir.path().join("gen-0000001/db"), b"half").unwrap();
    let backend = Sled::open(dir.path()).unwrap();
    backend.apply(&puts(0..1, 1, 1)).unwrap();
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000001"]);
}

#[test]
fn damaged_current_file_is_named_in_error() {
    let dir = tempdir();
    drop(Sled::open(dir.path()).unwrap());
    let current = dir.path().join(CURRENT);
    let good = fs::read(&current).unwrap();
    for at in 0..good.len() - 1 {
        let mut bad = good.clone();
        bad[at] ^= 0x01;
        fs::write(&current, bad).unwrap();
        assert_corrupt(&open_error(dir.path()), CURRENT);
    }
    for cut in 0..good.len() - 1 {
        fs::write(&current, &good[..cut]).unwrap();
        assert_corrupt(&open_error(dir.path()), CURRENT);
    }
    let head = "quorate-state v2 gen-0000001";
    fs::write(&current, format!("{head} crc32c={:08x}\n", crc32c::crc32c(head.as_bytes()))).unwrap();
    assert!(matches!(open_error(dir.path()), Error::Format { .. }));
    fs::remove_file(&current).unwrap();
    assert_corrupt(&open_error(dir.path()), CURRENT);
    fs::write(&current, good).unwrap();
    Sled::open(dir.path()).unwrap();
}

#[test]
fn missing_database_is_not_recreated() {
    let dir = tempdir();
    drop(Sled::open(dir.path()).unwrap());
    fs::remove_file(dir.path().join("gen-0000001/db")).unwrap();
    assert_corrupt(&open_error(dir.path()), "gen-0000001/db");
    fs::remove_dir_all(dir.path().join("gen-0000001")).unwrap();
    assert_corrupt(&open_error(dir.path()), "gen-0000001/db");
}

#[test]
fn store_is_locked_until_dropped() {
    let dir = tempdir();
    let first = Sled::open(dir.path()).unwrap();
    assert!(matches!(open_error(dir.path()), Error::Locked { .. }));
    drop(first);
    for _ in 0..20 {
        drop(Sled::open(dir.path()).unwrap());
    }
}

/// Values beyond the limit would go to sled's blob files.
#[test]
fn largest_pages_create_no_blob_files() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    for round in 0..3 {
        for start in (0..200).step_by(40) {
            backend.apply(&puts((start..start + 40).map(|n| n * 7919 % 200), round, VALUE_BYTES_MAX)).unwrap();
        }
        backend.apply(&deletes((0..200).filter(|n| n % 3 != round % 3))).unwrap();
    }
    assert_eq!(names(&dir.path().join("gen-0000001/blobs")), [""; 0]);
    let mut large = WriteBatch::default();
    large.put(vec![0; KEY_BYTES_MAX], value(1, VALUE_BYTES_MAX));
    backend.apply(&large).unwrap();
    large.put(vec![1], value(1, VALUE_BYTES_MAX + 1));
    assert!(matches!(backend.apply(&large), Err(Error::Failed(_))));
    backend.apply(&puts(0..1, 1, 1)).unwrap();
}

/// Placeholders stay invisible even after a crash before their values were written, and a rewrite does not copy them.
#[test]
fn placeholders_are_invisible() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let (first, second) = (puts((0..20).map(|n| 2 * n), 1, 4096), puts((0..60).map(|n| 20 + n), 2, 4096));
    let empty = |backend: &Sled| {
        let state = backend.read();
        let tree = &state.live().unwrap().handle().unwrap().tree;
        tree.iter().values().filter(|value| value.as_ref().unwrap().is_empty()).count()
    };
    let hold = |backend: &Sled, batch: &WriteBatch| {
        backend.read().live().unwrap().insert_placeholders(batch.puts.iter().map(|(key, value)| (key.as_slice(), value.as_ref()))).unwrap();
        empty(backend)
    };
    backend.apply(&first).unwrap();
    let fillers = usize::from(FILLERS);
    assert_eq!(empty(&backend), 20 * fillers);
    // Placeholders are inserted only after the last key: existing values stay, and nothing is put between them.
    let held = 20 * fillers + 41 * (1 + fillers);
    assert_eq!(hold(&backend, &second), held);
    assert_eq!(dump(&backend).unwrap(), replay([&first]));
    assert!(backend.get(&key(39)).unwrap().is_none() && backend.get(&key(38)).unwrap().is_some());
    let mut seen = Vec::new();
    let mut see = |key: &[u8], _: &[u8]| {
        seen.push(key.to_vec());
        Ok(true)
    };
    backend.scan(&key(37), &key(60), &mut see).unwrap();
    assert_eq!(seen, [key(38)]);

    let copy = crashed(dir.path());
    drop(backend);
    for (dir, rewritten) in [(dir.path(), false), (copy.path(), true)] {
        let backend = Sled::open(dir).unwrap();
        assert_eq!((empty(&backend), dump(&backend).unwrap()), (held, replay([&first])));
        if rewritten {
            rewrite(&backend);
            assert_eq!((empty(&backend), dump(&backend).unwrap()), (20 * fillers, replay([&first])));
        }
        backend.apply(&second).unwrap();
        assert_eq!(dump(&backend).unwrap(), replay([&first, &second]));
        // A batch with few or small values gets no placeholders.
        let before = empty(&backend);
        assert_eq!(hold(&backend, &puts(100..100 + PLACEHOLDERS_MIN as u64 - 1, 1, 4096)), before);
        assert_eq!(hold(&backend, &puts(100..200, 1, PLACEHOLDER_VALUE_BYTES - 1)), before);
        assert_eq!(hold(&backend, &puts(100..2000, 1, PLACEHOLDER_VALUE_BYTES)), before + PLACEHOLDERS_MAX * (1 + fillers));
    }
    // An empty value is rejected, because it would be a placeholder.
    let backend = Sled::open(dir.path()).unwrap();
    assert!(matches!(backend.apply(&puts(0..1, 1, 0)), Err(Error::Failed(_))));
}

/// Values stored in key order are written little more than once, and so are the values that a rewrite copies.
#[test]
fn values_in_order_are_written_about_once() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let size = |number| fs::metadata(dir.path().join(format!("gen-000000{number}/db"))).unwrap().len();
    let before = size(1);
    for n in 0..16 {
        backend.apply(&puts(n * 128..(n + 1) * 128, 1, VALUE_BYTES_MAX)).unwrap();
    }
    let bytes = 16 * 128 * VALUE_BYTES_MAX as u64;
    let written = size(1) - before;
    backend.start_rewrite().unwrap();
    while backend.rewrite_step(256 * 1024).unwrap() {}
    let copied = size(2) - before;
    assert!(written < bytes * 12 / 10 && copied < bytes * 12 / 10, "{written} and {copied} bytes for {bytes}");
    // Deleting values does not rewrite the remaining values either.
    for n in 0..16 {
        backend.apply(&deletes((n * 128..(n + 1) * 128).filter(|n| n % 4 > 0))).unwrap();
    }
    let deleted = size(2) - before - copied;
    assert!(deleted < bytes / 10, "{deleted} bytes to delete of {bytes}");
}

/// Deleted values leave their fillers behind. A chunk or a rewrite step may end within a run of fillers, and the next one continues from
/// there.
#[test]
fn long_run_of_deletions_is_crossed_in_steps() {
    const STEP: usize = 32 * 1024;
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let mut batches: Vec<WriteBatch> = (0..4).map(|n| puts(n * 200..(n + 1) * 200, 1, PLACEHOLDER_VALUE_BYTES)).collect();
    batches.push(deletes(1..799));
    batches.iter().for_each(|batch| backend.apply(batch).unwrap());

    let (mut start, mut found, mut chunks) = (Vec::new(), Vec::new(), 0);
    loop {
        let chunk = backend.read().live().unwrap().chunk(&start, &[], CHUNK_ENTRIES, STEP).unwrap();
        assert!(chunk.bytes < STEP + PLACEHOLDER_VALUE_BYTES + 8, "{} bytes", chunk.bytes);
        found.extend(chunk.entries.into_iter().map(|(key, _)| key.to_vec()));
        chunks += 1;
        let Some(next) = chunk.next else { break };
        assert!(next > start);
        start = next;
    }
    assert!(found == [key(0), key(799)] && chunks > 5, "{found:?} in {chunks}");

    backend.start_rewrite().unwrap();
    assert!(backend.rewrite_step(STEP).unwrap() && backend.rewrite_step(STEP).unwrap());
    // Change keys on both sides of the cursor, and in a range where both stores have only fillers.
    batches.push(puts([1, 2, 3, 500, 797, 1000], 2, PLACEHOLDER_VALUE_BYTES));
    batches.push(deletes([0, 2]));
    batches.iter().skip(5).for_each(|batch| backend.apply(batch).unwrap());
    let mut steps = 0;
    while backend.rewrite_step(STEP).unwrap() {
        steps += 1;
    }
    assert!(steps > 2, "{steps}");
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000002"]);
    assert_eq!(dump(&backend).unwrap(), replay(&batches));
}

#[test]
fn scan_sees_stable_keys_during_concurrent_writes() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let steady: Vec<u64> = (0..300).map(|n| n * 2).collect();
    backend.apply(&puts(steady.iter().copied(), 0, 500)).unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = || {
            while !done.load(Ordering::Relaxed) {
                let found = dump(&backend).unwrap();
                let there: Vec<u64> = steady.iter().copied().filter(|n| found.get(&key(*n)) == Some(&value(*n, 500))).collect();
                assert_eq!(there, steady);
                for n in steady.iter().step_by(17) {
                    assert_eq!(backend.get(&key(*n)).unwrap(), Some(value(*n, 500)));
                }
            }
        };
        let readers = [scope.spawn(reader), scope.spawn(reader)];
        for round in 0..3 {
            backend.start_rewrite().unwrap();
            for n in 0..20 {
                backend.apply(&puts((0..30).map(|i| (i * 20 + n) * 2 + 1), round, 300)).unwrap();
                backend.apply(&deletes((0..30).map(|i| (i * 20 + n) * 2 + 1))).unwrap();
                backend.rewrite_step(20_000).unwrap();
            }
            while backend.rewrite_step(20_000).unwrap() {}
        }
        done.store(true, Ordering::Relaxed);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    });
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000004"]);
}

#[derive(Clone, Debug)]
enum Step {
    Apply(Vec<(u8, Option<u16>)>),
    Sync,
    Restart,
    Begin,
    Copy(usize),
    Scan(u8, u8),
}

fn step() -> impl Strategy<Value = Step> {
    let change = (0u8..120, proptest::option::weighted(0.8, 1u16..6000));
    prop_oneof![
        8 => proptest::collection::vec(change, 0..40).prop_map(Step::Apply),
        1 => Just(Step::Sync),
        1 => Just(Step::Restart),
        2 => Just(Step::Begin),
        5 => (0usize..60_000).prop_map(Step::Copy),
        2 => (0u8..128, 0u8..128).prop_map(|(from, to)| Step::Scan(from, to)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn matches_map_model(steps in proptest::collection::vec(step(), 1..40)) {
        let dir = tempdir();
        let mut backend = Sled::open(dir.path()).unwrap();
        let mut model = Map::new();
        for (at, step) in steps.into_iter().enumerate() {
            match step {
                Step::Apply(changes) => {
                    let mut batch = WriteBatch::default();
                    for (n, len) in changes.into_iter().collect::<BTreeMap<_, _>>() {
                        match len {
                            Some(len) => batch.put(vec![n], value(at as u64, len.into())),
                            None => batch.delete(vec![n]),
                        }
                    }
                    backend.apply(&batch).unwrap();
                    batch.deletes.iter().for_each(|key| drop(model.remove(key)));
                    model.extend(batch.puts);
                }
                Step::Sync => backend.sync().unwrap(),
                Step::Restart => {
                    drop(backend);
                    backend = Sled::open(dir.path()).unwrap();
                }
                Step::Begin => backend.start_rewrite().unwrap(),
                Step::Copy(bytes) => drop(backend.rewrite_step(bytes).unwrap()),
                Step::Scan(from, to) => {
                    let mut found = Vec::new();
                    backend.scan(&[from], &[to], &mut |key, _| { found.push(key.to_vec()); Ok(true) }).unwrap();
                    let expected: Vec<_> = model.keys().filter(|key| key[0] >= from && key[0] < to).cloned().collect();
                    prop_assert_eq!(found, expected);
                }
            }
        }
        prop_assert_eq!(dump(&backend).unwrap(), model.clone());
        rewrite(&backend);
        prop_assert_eq!(dump(&backend).unwrap(), model);
    }
}
