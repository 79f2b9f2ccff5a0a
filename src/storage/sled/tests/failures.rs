//! Tests with full disks, damaged files and killed processes.

use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};

use super::super::generation::sled_batch;
use super::super::watched::wait_in_rounds;
use super::values::{fill, reclaim};
use super::*;

/// A private tmpfs.
struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    fn mount(megabytes: u32) -> Tmpfs {
        let dir = tempdir();
        let options = format!("size={megabytes}m,mode=700");
        let output = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(dir.path()).output().unwrap();
        assert!(output.status.success(), "failed to mount a tmpfs: {}", String::from_utf8_lossy(&output.stderr));
        Tmpfs(dir)
    }

    fn resize(&self, megabytes: u32) {
        let options = format!("remount,size={megabytes}m");
        assert!(Command::new("mount").args(["-o", &options]).arg(self.0.path()).status().unwrap().success());
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[test]
#[ignore = "needs root to mount a tmpfs"]
fn full_disk_is_detected_before_any_change() {
    let mount = Tmpfs::mount(48);
    let dir = mount.0.path().join("state");
    let backend = Sled::open(&dir).unwrap();
    let mut applied = Vec::new();
    let refused = loop {
        let n = applied.len() as u64;
        let batch = puts(n * 20..(n + 1) * 20, 1, 8192);
        match backend.apply(&batch) {
            Ok(()) => applied.push(batch),
            Err(error) => break error,
        }
        backend.sync().unwrap();
    };
    assert!(refused.is_disk_full(), "{refused}");
    assert!(applied.len() > 20, "{} batches", applied.len());
    assert_eq!(dump(&backend).unwrap(), replay(&applied), "reads must still work");
    backend.reopen().unwrap();

    // A rewrite has no space, fails, and leaves nothing.
    let aborted = backend.start_rewrite().and_then(|()| {
        while backend.rewrite_step(1 << 20)? {}
        Ok(())
    });
    assert!(aborted.unwrap_err().is_disk_full());
    assert_eq!(names(&dir), ["CURRENT", "gen-0000001", "values-0000001"]);

    // Many deletes still succeed, and make room for puts again.
    for n in (0..applied.len() as u64 * 20).step_by(10) {
        let batch = deletes(n..n + 10);
        backend.apply(&batch).unwrap_or_else(|error| panic!("delete from {n}: {error}"));
        applied.push(batch);
    }
    assert_eq!(dump(&backend).unwrap(), replay(&applied));

    mount.resize(96);
    let batch = puts(0..40, 2, 8192);
    backend.reopen().unwrap();
    backend.apply(&batch).unwrap();
    applied.push(batch);
    rewrite(&backend);
    assert_eq!(dump(&backend).unwrap(), replay(&applied));
    drop(backend);
    assert_eq!(dump(&Sled::open(&dir).unwrap()).unwrap(), replay(&applied));
}

/// No file is entirely dead, so live values have to be moved before anything can be freed.
#[test]
#[ignore = "needs root to mount a tmpfs"]
fn scattered_waste_is_freed_on_a_disk_without_any_free_space() {
    for restarts in [false, true] {
        let mount = Tmpfs::mount(128);
        let dir = mount.0.path().join("state");
        let mut backend = Sled::open(&dir).unwrap();
        let mut batches = fill(&backend, 40);
        reclaim(&backend);
        batches.push(deletes((0..40 * 64).filter(|n| n % 4 != 0)));
        backend.apply(batches.last().unwrap()).unwrap();
        std::io::copy(&mut std::io::repeat(0), &mut fs::File::create(mount.0.path().join("ballast")).unwrap()).unwrap_err();
        if restarts {
            drop(backend);
            backend = Sled::open(&dir).unwrap();
            backend.accept().unwrap();
        }
        reclaim(&backend);
        let space = backend.space();
        assert!(space.free_bytes > 16 << 20, "{space:?}");
        assert!(!space.is_low);
        assert_eq!(dump(&backend).unwrap(), replay(&batches));
    }
}

#[test]
#[ignore = "needs root to mount a tmpfs"]
fn space_is_low_while_batches_are_written_into_the_reserve() {
    let mount = Tmpfs::mount(128);
    let backend = Sled::open(&mount.0.path().join("state")).unwrap();
    fill(&backend, 40);
    reclaim(&backend);
    let ballast = mount.0.path().join("ballast");
    std::io::copy(&mut std::io::repeat(0), &mut fs::File::create(&ballast).unwrap()).unwrap_err();
    assert!(!backend.space().is_low);
    backend.apply(&puts(10_000..10_064, 1, VALUE_BYTES_MAX)).unwrap();
    reclaim(&backend);
    assert!(backend.space().is_low);
    fs::remove_file(ballast).unwrap();
    reclaim(&backend);
    assert!(!backend.space().is_low);
}

/// The store also recovers when the reserve is not enough and sled itself runs out of space in the middle of a batch.
#[test]
#[ignore = "needs root to mount a tmpfs"]
fn reopen_recovers_after_sled_runs_out_of_space() {
    for batch_values in [1, 7, 60] {
        let mount = Tmpfs::mount(40);
        let dir = mount.0.path().join("state");
        let backend = Sled::open(&dir).unwrap();
        let mut batches = Vec::new();
        backend.start_rewrite().unwrap();
        let error = loop {
            let n = batches.len() as u64;
            let batch = puts((0..batch_values).map(|i| (n * batch_values + i) * 7919 % 1_000_003), 1, 8192);
            let state = backend.write();
            let live = state.live().unwrap();
            let result = live.change(sled_batch(&batch.puts, &batch.deletes), 0).and_then(|()| live.flush());
            drop(state);
            batches.push(batch);
            if let Err(error) = result {
                break error;
            }
            if n.is_multiple_of(3) {
                backend.sync().unwrap();
            }
        };
        assert!(error.is_disk_full(), "{error}");
        for result in [
            backend.rewrite_step(1).map(drop),
            backend.start_rewrite(),
            backend.sync(),
            backend.apply(&puts(0..1, 1, 1)),
            backend.get(b"x").map(drop),
            dump(&backend).map(drop),
        ] {
            assert!(result.unwrap_err().is_disk_full());
        }
        mount.resize(200);
        backend.reopen().unwrap();
        let found = dump(&backend).unwrap();
        let without_last = replay(&batches[..batches.len() - 1]);
        let whole = found == replay(&batches);
        assert!(whole || found == without_last, "{} found, {} expected", found.len(), without_last.len());
        backend.apply(&puts(0..50, 2, 100)).unwrap();
        backend.sync().unwrap();
        let expected = dump(&backend).unwrap();
        drop(backend);
        assert_eq!(dump(&Sled::open(&dir).unwrap()).unwrap(), expected);
    }
}

/// A closed database of about 0.5 MB, without value files.
fn closed_database(dir: &Path) -> Map {
    let backend = Sled::open(dir).unwrap();
    for round in 0..6 {
        backend.apply(&puts((0..60).map(|n| n * 31 % 90), round, 1000)).unwrap();
        backend.apply(&deletes((0..90).filter(|n| n % 5 == round % 5))).unwrap();
    }
    let map = dump(&backend).unwrap();
    drop(backend);
    map
}

/// Flips bytes in every file. The backend never returns a value that was not written under that key.
#[test]
fn flipped_byte_never_yields_wrong_value() {
    let mut refused = 0;
    let mut intact = 0;
    let mut missing = 0;
    let mut stale = 0;
    for reopened in [false, true] {
        let dir = tempdir();
        let expected = closed_database(dir.path());
        if reopened {
            drop(Sled::open(dir.path()).unwrap());
        }
        let generation = dir.path().join("gen-0000001");
        let written: Vec<Bytes> = (0..6).flat_map(|round| (0..90).map(move |n| value(n ^ round << 32, 1000))).collect();
        for name in names(&generation).iter().filter(|name| *name != "blobs") {
            let good = fs::read(generation.join(name)).unwrap();
            let end = good.iter().rposition(|byte| *byte != 0).unwrap() + 1;
            let places = if name == "db" { 40 } else { 12 };
            for place in 0..places {
                let at = end * place / places;
                let copy = tempdir();
                let to = copy.path().join("gen-0000001");
                fs::create_dir_all(to.join("blobs")).unwrap();
                fs::copy(dir.path().join(CURRENT), copy.path().join(CURRENT)).unwrap();
                names(&generation).iter().filter(|name| *name != "blobs").for_each(|name| {
                    fs::copy(generation.join(name), to.join(name)).unwrap();
                });
                let mut bad = good.clone();
                bad[at] ^= 0x10;
                fs::write(to.join(name), bad).unwrap();
                match Sled::open(copy.path()).and_then(|backend| dump(&backend)) {
                    Err(Error::Corrupt { .. }) => refused += 1,
                    Err(other) => panic!("{name} at {at}: {other}"),
                    Ok(found) if found == expected => intact += 1,
                    Ok(found) => {
                        assert!(found.values().all(|value| written.contains(value)), "{name} at {at}: a value that was never written");
                        if found.iter().all(|(key, value)| expected.get(key) == Some(value)) { missing += 1 } else { stale += 1 }
                    }
                }
            }
        }
    }
    eprintln!("flipped bytes: {refused} refused, {intact} intact, {missing} with missing keys, {stale} with older content");
    assert!(refused > 0 && intact > 0);
}

#[test]
fn rejected_state_is_left_unchanged() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    (0..20).for_each(|n| backend.apply(&puts(n * 240..(n + 1) * 240, 0, 1000)).unwrap());
    let expected = dump(&backend).unwrap();
    drop(backend);
    let db = dir.path().join("gen-0000001/db");
    let good = fs::read(&db).unwrap();
    let end = good.iter().rposition(|byte| *byte != 0).unwrap();
    let mut wrong = 0;
    // The share of the file that is unused depends on sled's timing, so try further places until enough flips have hit data.
    let places = (0..4).flat_map(|pass| (1 + pass * end / 64..end).step_by(end / 16));
    for (tried, at) in places.enumerate() {
        if tried > 16 && wrong > 8 {
            break;
        }
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&db, &bad).unwrap();
        // Do not accept the content, because a member would find its digest wrong.
        let found = Sled::open(dir.path()).and_then(|backend| dump(&backend));
        wrong += usize::from(!found.is_ok_and(|found| found == expected));
        assert!(fs::read(&db).unwrap() == bad, "{at}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "CURRENT and the generation");
    }
    assert!(wrong > 8, "{wrong}");
    fs::write(&db, &good).unwrap();
    let backend = Sled::open(dir.path()).unwrap();
    backend.accept().unwrap();
    assert_eq!(dump(&backend).unwrap(), expected);
}

#[test]
fn partially_applied_batch_is_never_accepted() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    (0..20).for_each(|n| backend.apply(&puts(n * 240..(n + 1) * 240, 0, 1000)).unwrap());
    let expected = dump(&backend).unwrap();
    drop(backend);
    drop(Sled::open(dir.path()).unwrap());
    let db = dir.path().join("gen-0000001/db");
    let good = fs::read(&db).unwrap();
    let end = good.iter().rposition(|byte| *byte != 0).unwrap();
    // Opening does not read all pages: find a place whose damage only shows when its page is read.
    let backend = (end / 8..end / 2)
        .step_by(100_000)
        .find_map(|at| {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&db, bad).unwrap();
            Sled::open(dir.path()).ok().filter(|backend| dump(backend).is_err())
        })
        .unwrap();
    // Otherwise closing the backend would restore the old files.
    backend.accept().unwrap();
    let change = WriteBatch { puts: expected.keys().map(|key| (key.clone(), Bytes::from_static(b"new"))).collect(), deletes: Vec::new() };
    assert_corrupt(&backend.apply(&change).unwrap_err(), "gen-0000001");
    assert!(backend.get(&key(1)).is_err() && backend.sync().is_err());
    assert_corrupt(&backend.reopen().unwrap_err(), "gen-0000001/DAMAGED");
    assert!(backend.get(&key(1)).is_err());
    drop(backend);
    assert_corrupt(&open_error(dir.path()), "gen-0000001/DAMAGED");
}

/// The usual cause is a wrong owner. Root ignores permissions, so a link to itself takes their place here.
#[test]
fn inaccessible_files_are_not_damage() {
    let dir = tempdir();
    let batch = puts(0..3, 1, 2000);
    Sled::open(dir.path()).unwrap().apply(&batch).unwrap();

    let aside = dir.path().join("aside");
    for name in ["gen-0000001", "values-0000001"] {
        let path = dir.path().join(name);
        fs::rename(&path, &aside).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        let error = Generation::open(dir.path(), 1, true).map(drop).and_then(|()| Sled::open(dir.path()).map(drop)).unwrap_err();
        assert!(matches!(error, Error::Io { .. }), "{name}: {error}");

        fs::remove_file(&path).unwrap();
        fs::rename(&aside, &path).unwrap();
    }
    assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), replay([&batch]));
}

/// Runs a change that fails to write `CURRENT`. Its outcome is in doubt if the file cannot be read back either.
fn fail_to_write_current(dir: &Path, is_in_doubt: bool, change: impl FnOnce() -> Result<()>) {
    let current = dir.join(CURRENT);
    let content = fs::read(&current).unwrap();
    let obstacle = dir.join("CURRENT.new");
    fs::create_dir(&obstacle).unwrap();
    if is_in_doubt {
        fs::write(&current, "damaged").unwrap();
    }

    let error = change().unwrap_err();
    assert!(matches!(error, Error::Io { .. }), "{error}");
    fs::remove_dir(obstacle).unwrap();
    fs::write(current, content).unwrap();
}

#[test]
fn rewrite_with_an_unknown_outcome_keeps_both_generations_and_stops_writes() {
    for is_in_doubt in [false, true] {
        let dir = tempdir();
        let backend = Sled::open(dir.path()).unwrap();
        let batch = puts(0..50, 1, 100);
        backend.apply(&batch).unwrap();
        backend.start_rewrite().unwrap();
        fail_to_write_current(dir.path(), is_in_doubt, || backend.rewrite_step(1 << 20).map(drop));

        assert_eq!(backend.apply(&batch).is_err(), is_in_doubt);
        assert_eq!(matches!(backend.reopen(), Err(Error::Stopped)), is_in_doubt);
        drop(backend);
        assert_eq!(dir.path().join("gen-0000002").exists(), is_in_doubt);
        assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), replay([&batch]));
    }
}

#[test]
fn activation_with_an_unknown_outcome_keeps_both_stores() {
    for is_in_doubt in [false, true] {
        let dir = tempdir();
        let backend = Sled::open(dir.path()).unwrap();
        let batch = puts(0..50, 1, 100);
        backend.apply(&batch).unwrap();
        let replacement = backend.create_replacement().unwrap();
        fail_to_write_current(dir.path(), is_in_doubt, || replacement.activate());

        drop(replacement);
        drop(backend);
        assert_eq!(dir.path().join("gen-0000002").exists(), is_in_doubt);
        assert_eq!(dump(&Sled::open(dir.path()).unwrap()).unwrap(), replay([&batch]));
    }
}

#[test]
fn flush_that_never_ends_times_out() {
    let (_flush, done) = mpsc::channel::<()>();
    assert_eq!(wait_in_rounds(Duration::from_millis(30), |round| done.recv_timeout(round)), Err(RecvTimeoutError::Timeout));
}

#[test]
fn flush_outlasts_a_pause_of_the_process() {
    const TIMEOUT: Duration = Duration::from_millis(30);
    let (flush, done) = mpsc::channel();
    // The first wait takes longer than the whole timeout, and the flush ends only after it.
    let wait = |round| {
        done.recv_timeout(round).inspect_err(|_| {
            thread::sleep(2 * TIMEOUT);
            flush.send(()).unwrap();
        })
    };
    assert_eq!(wait_in_rounds(TIMEOUT, wait), Ok(()));
}

#[test]
fn files_that_the_store_replaces_itself_are_not_missed() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    fill(&backend, 2);
    backend.apply(&deletes(0..2 * 64)).unwrap();
    while backend.reclaim(256 * 1024).unwrap() {
        backend.check_files().unwrap();
    }

    backend.start_rewrite().unwrap();
    while backend.rewrite_step(64 * 1024).unwrap() {
        backend.check_files().unwrap();
    }
    assert!(backend.path().ends_with("gen-0000002/db"));
    backend.check_files().unwrap();
}

#[test]
fn scrub_beside_a_writer_finds_no_damage() {
    let dir = tempdir();
    let backend = Sled::open(dir.path()).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..60 {
                // sled holds the small values, and value files hold the large ones.
                backend.apply(&puts(0..50, round, 1000)).unwrap();
                backend.apply(&puts(50..55, round, VALUE_BYTES_MAX)).unwrap();
                reclaim(&backend);
            }
        });

        loop {
            let mut cursor = ScrubCursor::default();
            while backend.scrub(&mut cursor).unwrap() {}
            assert!(cursor.suspect.is_none(), "{:?}", cursor.suspect);
            if writer.is_finished() {
                break;
            }
        }
    });
}

/// The number of batches between two syncs when the `victim` process runs without fsync. With fsync, each batch is synced.
const UNSYNCED_BATCHES: u64 = 7;

/// The child process that the next tests kill. It is not a test by itself.
#[test]
#[ignore = "run by another test"]
fn victim() {
    let Some(dir) = std::env::var_os("QUORATE_VICTIM") else { return };
    let fsync = std::env::var("QUORATE_VICTIM_FSYNC").unwrap().parse().unwrap();
    let backend = Sled::open_with(Path::new(&dir), fsync).unwrap();
    // Otherwise the next open would restore a retained copy, if this open has created one.
    backend.accept().unwrap();
    let from = dump(&backend).unwrap().get(&b"n"[..]).map_or(0, |value| u64::from_be_bytes(value[..].try_into().unwrap()));
    for n in from + 1.. {
        backend.apply(&victim_batch(n)).unwrap();
        if fsync {
            println!("synced {n}");
        } else if n % UNSYNCED_BATCHES == 0 {
            backend.sync().unwrap();
            println!("synced {n}");
        }
        if n % 40 == 0 {
            backend.start_rewrite().unwrap();
        }
        backend.rewrite_step(20_000).unwrap();
    }
}

/// Batch n writes the number n and some values, and deletes two values of batch n - 50. Every third batch is small enough for sled to
/// hold its values.
fn victim_batch(n: u64) -> WriteBatch {
    let (values, len) = if n.is_multiple_of(3) { (20, 1000) } else { (5, 3000) };
    let mut batch = puts((0..values).map(|i| n * 20 + i), 0, len);
    batch.put(b"n".to_vec(), Bytes::copy_from_slice(&n.to_be_bytes()));
    if n > 50 {
        batch.deletes = (0..2).map(|i| key((n - 50) * 20 + i)).collect();
    }
    batch
}

#[test]
fn kill_preserves_applied_batches_atomically() {
    kill_repeatedly(true);
}

#[test]
fn kill_without_fsync_preserves_synced_batches_atomically() {
    kill_repeatedly(false);
}

fn kill_repeatedly(fsync: bool) {
    use std::io::{BufRead, BufReader};
    let dir = tempdir();
    let step = if fsync { 1 } else { UNSYNCED_BATCHES };
    for round in 1..=6 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "storage::sled::tests::failures::victim", "--ignored", "--nocapture"])
            .env("QUORATE_VICTIM", dir.path())
            .env("QUORATE_VICTIM_FSYNC", fsync.to_string())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(|line| line.ok());
        let number = |line: String| line.rsplit_once("synced ").and_then(|(_, n)| n.parse::<u64>().ok());
        let seen = lines.by_ref().filter_map(number).nth(((20 + round * 13) / step) as usize).unwrap();
        child.kill().unwrap();
        let seen = lines.filter_map(number).last().unwrap_or(seen);
        child.wait().unwrap();

        let found = dump(&Sled::open(dir.path()).unwrap()).unwrap();
        let n = u64::from_be_bytes(found[&b"n"[..]][..].try_into().unwrap());
        assert!((seen..=seen + step).contains(&n), "{seen} synced, {n} found");
        assert_eq!(found, replay((1..=n).map(victim_batch).collect::<Vec<_>>().iter()), "round {round}");
    }
}
