//! Flips a byte in a file of a stopped member, for each kind of file and at many offsets.
//!
//! The start either fails with an error that names the file, or the member serves exactly what was acknowledged: keys, older revisions,
//! events, leases and HashKV. A death by signal, a hang or any other content is a failure. After a refused start the directory must work
//! again once the byte is flipped back, because a refused start changes nothing.
//!
//! Two directories are damaged: one from a member that shut down cleanly, and one from a member that was killed, whose log has entries that
//! the state does not have.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::{Home, Kind, Member, log_tail, until_within};
use rand::prelude::*;
use rand::rngs::StdRng;

use crate::crash::ledger::{Ledger, read_all, replay};
use crate::crash::load::{LedgerLoad, Shape};
use crate::crash::model::{Event, Item, Op, Text};
use crate::crash::wire::{Client, Found};
use crate::crash::{random, setting};

/// All data that a member serves.
#[derive(Debug, PartialEq)]
struct Served {
    hash: (i64, i64, u32),
    items: BTreeMap<Text, Item>,
    events: BTreeMap<i64, Vec<Event>>,
    leases: Vec<i64>,
}

async fn served(member: &Member) -> Served {
    let mut client = Client::new(member);
    let hash = client.hash().await.expect("HashKV succeeds");
    let Found { header, items } = read_all(&mut client, 0).await;
    let events = replay(&mut client, hash.1 + 1, header.revision).await;
    let leases = client.leases().await.expect("LeaseLeases succeeds");
    Served { hash, items, events, leases }
}

/// The files of a data directory, by relative path.
fn files(dir: &Path) -> Vec<PathBuf> {
    harness::disk::files_below(dir)
        .iter()
        .map(|path| path.strip_prefix(dir).expect("the path is inside the directory").to_owned())
        .collect()
}

/// The kind of a file: its name without the number.
fn kind(file: &Path) -> String {
    let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    if name.ends_with(".log") { "log segment".into() } else { name.split('.').next().unwrap_or_default().to_owned() }
}

/// The length up to the last byte that is not zero; the rest is preallocated.
fn used(file: &Path) -> u64 {
    const CHUNK: usize = 1 << 16;
    let file = File::open(file).expect("the file exists");
    let mut end = file.metadata().expect("the file has metadata").len();
    let mut chunk = vec![0; CHUNK];
    while end > 0 {
        let start = (end - 1) / CHUNK as u64 * CHUNK as u64;
        let part = &mut chunk[..(end - start) as usize];
        file.read_exact_at(part, start).expect("the file can be read");
        if let Some(last) = part.iter().rposition(|byte| *byte != 0) {
            return start + last as u64 + 1;
        }
        end = start;
    }
    0
}

/// Flips bits of one byte; a second call restores it.
fn flip(file: &Path, at: u64, mask: u8) {
    let open = File::options().read(true).write(true).open(file).expect("the file exists");
    let mut byte = [0];
    open.read_exact_at(&mut byte, at).expect("the file can be read");
    open.write_all_at(&[byte[0] ^ mask], at).expect("the file can be written");
}

/// Copies a directory without preallocated space, which is faster.
fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    harness::run(std::process::Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]));
}

/// Offsets to flip: both ends, where the formats have their headers and their newest records, and random ones in between.
fn offsets(used: u64, count: u64, rng: &mut StdRng) -> Vec<u64> {
    if used <= count {
        return (0..used).collect();
    }
    let offset = |number| match number % 4 {
        0 => rng.random_range(0..used.min(64)),
        1 => used - 1 - rng.random_range(0..used.min(600)),
        _ => rng.random_range(0..used),
    };
    (0..count).map(offset).collect()
}

/// Whether the last frame of a segment is followed by a sync mark; None if there is no frame. `wal/frame.rs` describes the format.
fn is_marked(segment: &Path) -> Option<bool> {
    const HEADER: u64 = 64;
    const FRAME_HEADER: u64 = 40;
    let file = File::open(segment).expect("the file exists");
    let magic_and_length = |at| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, at).ok()?;
        let [m0, m1, m2, m3, length @ ..] = bytes;
        Some(([m0, m1, m2, m3], u64::from(u32::from_le_bytes(length))))
    };
    let mut at = HEADER;
    while let Some((magic, length)) = magic_and_length(at)
        && magic == *b"qfrm"
    {
        at = (at + FRAME_HEADER + length).next_multiple_of(8);
    }
    (at > HEADER).then(|| magic_and_length(at).is_some_and(|(magic, _)| magic == *b"qmrk"))
}

/// Waits until a sync mark follows the log's last frame, which records that the last write is on disk.
async fn await_mark(wal: &Path) {
    let is_last_marked = async || files(wal).into_iter().rev().find_map(|file| is_marked(&wal.join(file))) == Some(true);
    until_within("the log's last write is marked", Duration::from_secs(60), is_last_marked).await;
}

/// Creates a data directory with some history, and returns it with the data that its member serves.
async fn template(program: &Kind, home: &Home, name: &str, rng: &mut StdRng, killed: bool) -> (PathBuf, Served) {
    let data = home.path().join(name);
    let mut member = Member::in_dir(program, home.path(), &data, &[]);
    let mut ledger = Ledger::new();
    member.launch().await;
    // The member runs twice, with a clean stop in between. After a clean stop the state contains every log entry; without one, a
    // damaged entry would exist nowhere else.
    for pass in 0..2 {
        if pass > 0 {
            member.stop().await;
            member.launch().await;
        }
        let shape = Shape { writers: 3, heavy: false, compact: true, defragment: true };
        let load = LedgerLoad::start(&member, &ledger, shape, rng).await;
        while load.acknowledged() < 600 {
            assert!(member.exited().is_none(), "the member has exited:\n{}", log_tail(&member.log()));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let round = load.finish().await;
        ledger.settle(&member, round, rng).await;
    }
    if killed {
        // The log gets entries that the state, which is written once a second, does not have yet.
        let mut client = Client::new(&member);
        for number in 0..8 {
            let op = Op::Put { key: Text::new("late"), value: Text::new(format!("value {number}")), lease: 0 };
            client.send(&op).await.expect("a Put succeeds");
        }
    }
    let served = served(&member).await;
    if killed {
        // The log writes its sync mark 100 ms after a write. If the member is killed before that, a flipped byte is indistinguishable from
        // a torn write, and this test injects one fault at a time.
        if !program.is_etcd() {
            await_mark(&data.join("member/wal")).await;
        }
        member.kill();
    } else {
        member.stop().await;
    }
    (data, served)
}

/// Starts a member on a damaged copy. Returns whether it refused to start.
async fn start_damaged(member: &mut Member, file: &Path, expected: &Served) -> bool {
    match member.try_launch().await {
        Ok(()) => {
            assert_eq!(&served(member).await, expected, "the served data");
            member.kill();
            false
        }
        Err(refusal) => {
            assert_eq!(refusal.status.signal(), None, "the member died of a signal:\n{}", log_tail(&refusal.log));
            assert_eq!(refusal.status.code(), Some(1), "{}", log_tail(&refusal.log));
            let path = member.data_dir().join(file);
            // If the damaged file is one of several state files that are read together, the error names their directory.
            let named =
                [Some(path.as_path()), path.parent()].into_iter().flatten().any(|path| refusal.log.contains(&*path.to_string_lossy()));
            assert!(named, "the error does not name {}:\n{}", path.display(), log_tail(&refusal.log));
            true
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn flipped_byte_is_detected_or_harmless() {
    flips(false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn flipped_byte_is_detected_or_harmless_after_kill() {
    flips(true).await;
}

async fn flips(killed: bool) {
    let mut rng = random();
    let (home, program) = (Home::new("flip"), Kind::subject());
    let count = setting("QUORATE_FLIPS", 3, 12);
    let how = if killed { "killed" } else { "closed" };
    let (data, expected) = template(&program, &home, how, &mut rng, killed).await;
    let damaged = home.path().join("damaged");
    let mut member = Member::in_dir(&program, home.path(), &damaged, &[]);
    let mut tally: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for file in files(&data) {
        let used = used(&data.join(&file));
        for at in offsets(used, count, &mut rng) {
            let mask = 1 << rng.random_range(0..8);
            let what = format!("{how}: {} at {at} of {used}, bits {mask:#04x}", file.display());
            copy(&data, &damaged);
            flip(&damaged.join(&file), at, mask);
            // Printed when the test fails.
            println!("flipping {what}");
            let refused = start_damaged(&mut member, &file, &expected).await;
            if refused {
                flip(&damaged.join(&file), at, mask);
                member.launch().await;
                assert_eq!(served(&member).await, expected, "the served data after the byte is flipped back");
                member.kill();
            }
            let (all, refusals) = tally.entry(kind(&file)).or_default();
            *all += 1;
            *refusals += u64::from(refused);
        }
    }
    for (kind, (all, refused)) in tally {
        println!("flip, {how}, {kind}: {all} flips, {refused} refused, {} harmless, 0 wrong", all - refused);
    }
}
