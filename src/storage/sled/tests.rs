//! Tests of the sled backend: files, generations, rewrites, and a model.

use super::values::LARGE_VALUE_BYTES;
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
mod values;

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

/// Each open clears the segments that hold no live page. One of them may be the segment at which sled would begin to look for the end of
/// the log, if it had no summary.
#[test]
fn state_survives_restarts_after_its_older_segments_were_cleared() {
    let dir = tempdir();
    let open = || Sled::open(dir.path()).inspect(|backend| backend.accept().unwrap()).unwrap();
    let batches: Vec<_> = (0..1000).map(|version| puts(0..4, version, 1000)).collect();
    let backend = open();
    batches.iter().for_each(|batch| backend.apply(batch).unwrap());
    backend.sync().unwrap();
    drop(backend);

    for restart in 0..3 {
        assert_eq!(dump(&open()).unwrap(), replay(batches.last()), "restart {restart}");
    }

    // This log does need its summary. Without it the state looks empty, so a member does not accept it, and the log must remain.
    let generation = dir.path().join("gen-0000001");
    let summary = summary::small_files(&generation).find(|file| !file.ends_with("conf")).unwrap();
    let intact = fs::read(&summary).unwrap();
    fs::write(&summary, &intact[1..]).unwrap();
    assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), Map::new());
    fs::remove_file(&summary).unwrap();
    assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), Map::new());
    fs::write(&summary, intact).unwrap();
    assert_eq!(dump(&open()).unwrap(), replay(batches.last()));
}

#[test]
fn copies_open_after_they_were_copied_back_over_their_directory() {
    // The later writes end before those of the second copy, just after them, or in another segment.
    for later_keys in [10, 30, 100, 20_000] {
        let dir = tempdir();
        let [state, first, second] = ["state", "first", "second"].map(|name| dir.path().join(name));
        let open = || Sled::open(&state).inspect(|backend| backend.accept().unwrap()).unwrap();
        let write = |batch: &WriteBatch| {
            let backend = open();
            backend.apply(batch).unwrap();
            backend.sync().unwrap();
        };
        let copy_back = |copy: &Path| {
            drop(open());
            assert!(std::process::Command::new("cp").arg("-r").arg(copy.join(".")).arg(&state).status().unwrap().success());
            dump(&open()).unwrap()
        };

        let batches = [puts(0..200, 1, 300), puts(100..160, 2, 300)];
        for (batch, copy) in batches.iter().zip([&first, &second]) {
            write(batch);
            crate::storage::files::copy_dir(&state, copy).unwrap();
        }
        assert_eq!(copy_back(&first), replay(&batches[..1]));
        write(&puts(50..50 + later_keys, 3, 300));
        assert_eq!(copy_back(&second), replay(&batches));
    }
}

/// Two histories that write values of one size to different pages often end at the same position.
#[test]
fn summary_of_another_history_is_recognized_by_its_pages() {
    let dir = tempdir();
    let [own, other] = ["own", "other"].map(|name| dir.path().join(name));
    let write = |state: &Path, batch: &WriteBatch| {
        let backend = Sled::open(state).unwrap();
        backend.accept().unwrap();
        backend.apply(batch).unwrap();
        backend.sync().unwrap();
    };

    // The deletes leave free pages, which a summary encodes differently.
    let batches = [puts(0..600, 1, 300), deletes(200..400), puts([50], 2, 300)];
    batches[..2].iter().for_each(|batch| write(&own, batch));
    crate::storage::files::copy_dir(&own, &other).unwrap();
    write(&own, &batches[2]);
    write(&other, &puts([150], 2, 300));

    let unusable = |path: &Path| summary::unusable(path.parent().unwrap(), &Default::default(), generation::SEGMENT_BYTES).unwrap();
    let [summary, foreign] = [&own, &other].map(|state| {
        drop(Sled::open(state).unwrap());
        summary::small_files(&state.join("gen-0000001")).find(|file| !file.ends_with("conf")).unwrap()
    });
    assert!(unusable(&summary).is_empty() && unusable(&foreign).is_empty());

    // The file keeps its name, which is the end of this log. Twelve zeros match their checksum, but sled rejects them.
    for content in [vec![0; 12], fs::read(foreign).unwrap()] {
        fs::write(&summary, content).unwrap();
        assert_eq!(unusable(&summary), std::slice::from_ref(&summary));
    }
    assert_eq!(dump(&Sled::open(&own).unwrap()).unwrap(), replay(&batches));
}

#[test]
fn layout_and_permissions_match_docs() {
    let dir = tempdir();
    let state = dir.path().join("a/state");
    let backend = Sled::open(&state).unwrap();
    assert_eq!(names(&state), ["CURRENT", "gen-0000001"]);
    assert_eq!(fs::read_to_string(state.join("CURRENT")).unwrap(), "quorate-state v2 gen-0000001 values-0000001 crc32c=ae630d26\n");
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

    backend.apply(&puts(0..1, 1, LARGE_VALUE_BYTES)).unwrap();
    assert_eq!(names(&state), ["CURRENT", "gen-0000002", "values-0000001"]);
    assert_eq!([mode(&state.join("values-0000001")), mode(&state.join("values-0000001/0000000001"))], [0o700, 0o600]);
}

#[test]
fn replaced_files_are_removed_in_steps_between_batches() {
    // Use a real disk, because an in-memory file system may count as nearly full.
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("gen-0000001");
    let switched = || {
        let backend = Sled::open(dir.path()).unwrap();
        let before = backend.path();
        backend.apply(&puts(0..3200, 1, 1000)).unwrap();
        backend.start_rewrite().unwrap();
        while backend.path() == before {
            assert!(backend.rewrite_step(64 * 1024).unwrap());
        }
        backend
    };
    let backend = switched();
    let mut batches = vec![puts(0..3200, 1, 1000)];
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
fn open_removes_only_leftover_directories() {
    let dir = tempdir();
    drop(Sled::open(dir.path()).unwrap());
    for name in ["gen-0000002", "gen-0000007", "values-0000007", "gen-8", "lost+found"] {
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
    old.apply(&puts(0..100, 1, 2000)).unwrap();
    let before = replay([&puts(0..100, 1, 2000)]);
    let after = replay([&puts(50..300, 2, 2000)]);
    let holds = |expected: &Map| {
        let left = crashed(dir.path());
        let opened = Sled::open(left.path()).unwrap();
        assert_eq!(dump(&opened).unwrap(), *expected);
        assert_eq!(names(left.path()).len(), 3, "{:?}", names(left.path()));
    };
    let new = old.create_replacement().unwrap();
    holds(&before);
    new.apply(&puts(50..200, 2, 2000)).unwrap();
    holds(&before);
    // The old store keeps working, and may even be rewritten.
    rewrite(&old);
    holds(&before);
    new.apply(&puts(200..300, 2, 2000)).unwrap();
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
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000002", "values-0000002"]);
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
        new.apply(&puts(0..10, 2, 2000)).unwrap();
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
    write_current(dir.path(), Current { generation: 0, values: None }).unwrap();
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
    let head = "quorate-state v3 gen-0000001";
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

/// The test's lock stands for the copy of sled's descriptor that a child keeps if it was forked without an exec.
#[test]
fn store_opens_although_a_forked_child_keeps_its_lock() {
    let dir = tempdir();
    let store = Sled::open(dir.path()).unwrap();
    let mut batch = WriteBatch::default();
    batch.put(b"key".to_vec(), "value".into());
    store.apply(&batch).unwrap();
    store.sync().unwrap();
    drop(store);

    let inherited = fs::File::open(dir.path().join("gen-0000001/db")).unwrap();
    inherited.lock().unwrap();
    assert_eq!(Sled::open(dir.path()).unwrap().get(b"key").unwrap().unwrap(), "value");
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
            // As when no value file can be created.
            let batch = puts((start..start + 40).map(|n| n * 7919 % 200), round, VALUE_BYTES_MAX);
            backend.write().live().unwrap().change(generation::sled_batch(&batch.puts, []), 0).unwrap();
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

/// In a state of version 1, deleted values have left their placeholders behind. A chunk or a rewrite step may end within a run of them, and
/// the next one continues from there.
#[test]
fn long_run_of_placeholders_is_crossed_in_steps() {
    const STEP: usize = 32 * 1024;
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let placeholders: Vec<_> = (1..1599).map(|n| (key(n), Bytes::new())).collect();
    backend.write().live().unwrap().change(generation::sled_batch(&placeholders, []), 0).unwrap();
    let mut batches = vec![puts([0, 1599], 1, 1000)];
    backend.apply(&batches[0]).unwrap();

    let mut start = Some(Vec::new());
    let mut chunks = Vec::new();
    while let Some(from) = start {
        let chunk = backend.read().live().unwrap().chunk(&from, &[], CHUNK_ENTRIES, STEP).unwrap();
        assert!(chunk.bytes < STEP + 1008, "{} bytes", chunk.bytes);
        chunks.push(chunk.entries.into_iter().map(|(key, _)| key.to_vec()).collect::<Vec<_>>());
        start = chunk.next;
    }
    assert!(chunks.len() > 5, "{} chunks", chunks.len());
    assert_eq!(chunks.concat(), [key(0), key(1599)]);

    backend.start_rewrite().unwrap();
    (0..2).for_each(|_| assert!(backend.rewrite_step(STEP).unwrap()));
    // Change keys on both sides of the cursor, and in a range where there are only placeholders.
    batches.extend([puts([1, 2, 3, 1000, 1597, 2000], 2, 1000), deletes([0, 2])]);
    batches.iter().skip(1).for_each(|batch| backend.apply(batch).unwrap());
    let steps = std::iter::repeat_with(|| backend.rewrite_step(STEP).unwrap()).take_while(|more| *more).count();
    assert!(steps > 2, "{steps}");
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000002"]);
    assert_eq!(dump(&backend).unwrap(), replay(&batches));
}

#[test]
fn scan_sees_stable_keys_during_concurrent_writes() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    let steady: Vec<u64> = (0..300).map(|n| n * 2).collect();
    backend.apply(&puts(steady.iter().copied(), 0, 1500)).unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = || {
            while !done.load(Ordering::Relaxed) {
                let found = dump(&backend).unwrap();
                let there: Vec<u64> = steady.iter().copied().filter(|n| found.get(&key(*n)) == Some(&value(*n, 1500))).collect();
                assert_eq!(there, steady);
                for n in steady.iter().step_by(17) {
                    assert_eq!(backend.get(&key(*n)).unwrap(), Some(value(*n, 1500)));
                }
            }
        };
        let readers = [scope.spawn(reader), scope.spawn(reader)];
        for round in 0..3 {
            backend.start_rewrite().unwrap();
            for n in 0..20 {
                backend.apply(&puts((0..30).map(|i| (i * 20 + n) * 2 + 1), round, 300 + 50 * n as usize)).unwrap();
                backend.apply(&deletes((0..30).map(|i| (i * 20 + n) * 2 + 1))).unwrap();
                backend.rewrite_step(20_000).unwrap();
            }
            while backend.rewrite_step(20_000).unwrap() {}
        }
        done.store(true, Ordering::Relaxed);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    });
    assert_eq!(names(dir.path()), ["CURRENT", "gen-0000004", "values-0000001"]);
}

#[derive(Clone, Debug)]
enum Step {
    Apply(Vec<(u8, Option<u16>)>),
    Sync,
    Restart,
    Begin,
    Copy(usize),
    Reclaim(usize),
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
        2 => (0usize..60_000).prop_map(Step::Reclaim),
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
                    backend.accept().unwrap();
                }
                Step::Begin => backend.start_rewrite().unwrap(),
                Step::Copy(bytes) => drop(backend.rewrite_step(bytes).unwrap()),
                Step::Reclaim(bytes) => drop(backend.reclaim(bytes).unwrap()),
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

#[test]
fn rewrite_starts_no_thread() {
    let dir = tempfile::tempdir().unwrap();
    let store = Sled::open(dir.path()).unwrap();
    let thread = store.read().live().unwrap().thread.clone();
    store.start_rewrite().unwrap();
    while store.rewrite_step(1 << 20).unwrap() {}

    assert_eq!(store.read().live().unwrap().number, 2);
    assert!(std::sync::Arc::ptr_eq(&thread, &store.read().live().unwrap().thread));
}
