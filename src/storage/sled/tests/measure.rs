//! Performance measurements; nothing is asserted about speed.

use super::*;

/// Prints the measurements: `cargo test --release -- --ignored --nocapture measure`.
#[test]
#[ignore = "takes a minute and prints figures"]
fn measure() {
    use std::time::Instant;
    let rss = || -> u64 {
        let statm = fs::read_to_string("/proc/self/statm").unwrap();
        statm.split(' ').nth(1).unwrap().parse::<u64>().unwrap() / 256
    };
    let dir = tempfile::tempdir_in(".").unwrap();
    let backend = Sled::open(dir.path()).unwrap();
    let disk = |backend: &Sled| backend.disk_bytes() >> 20;
    println!("empty: {} MB on disk", disk(&backend));
    let total = 32768u64;
    let mut apply = Duration::ZERO;
    let mut sync = Duration::ZERO;
    let batches: Vec<WriteBatch> = (0..64).map(|n| puts(n * 64..(n + 1) * 64, n, 8192)).collect();
    let begin = Instant::now();
    for n in 0..total / 64 {
        let mut batch = batches[n as usize % 64].clone();
        batch.puts.iter_mut().enumerate().for_each(|(i, put)| put.0 = key(n * 64 + i as u64));
        let start = Instant::now();
        backend.apply(&batch).unwrap();
        apply += start.elapsed();
        let start = Instant::now();
        backend.sync().unwrap();
        sync += start.elapsed();
    }
    let n = (total / 64) as u32;
    println!(
        "{:.0} values/s; apply {:?}, sync {:?}; {} MB on disk for {} MB; rss {} MB",
        total as f64 / begin.elapsed().as_secs_f64(),
        apply / n,
        sync / n,
        disk(&backend),
        total / 128,
        rss()
    );
    drop(backend);
    let start = Instant::now();
    let backend = Sled::open(dir.path()).unwrap();
    println!("open {:?}, rss {} MB", start.elapsed(), rss());
    for _ in 0..2 {
        let start = Instant::now();
        let mut bytes = 0;
        backend
            .scan(&[], &[], &mut |_, value| {
                bytes += value.len();
                Ok(true)
            })
            .unwrap();
        println!("scan of {} MB: {:?}, rss {} MB", bytes >> 20, start.elapsed(), rss());
    }
    let start = Instant::now();
    for n in 0..20_000u64 {
        assert!(backend.get(&key(n.wrapping_mul(0x9e37_79b9_7f4a_7c15) % total)).unwrap().is_some());
    }
    println!("random get {:?}, rss {} MB", start.elapsed() / 20_000, rss());
    let start = Instant::now();
    for _ in 0..20_000 {
        backend.get(&key(7)).unwrap();
    }
    println!("same get {:?}, rss {} MB", start.elapsed() / 20_000, rss());
    let start = Instant::now();
    for n in 0..total / 64 {
        let mut batch = batches[n as usize % 64].clone();
        batch.puts.iter_mut().enumerate().for_each(|(i, put)| put.0 = key(total + n * 64 + i as u64));
        batch.deletes = (n * 64..(n + 1) * 64).map(key).collect();
        backend.apply(&batch).unwrap();
        values::reclaim(&backend);
    }
    println!("all replaced: {:?}, {} MB on disk, rss {} MB", start.elapsed(), disk(&backend), rss());
    for n in (total..total * 2).step_by(256) {
        backend.apply(&deletes((n..n + 256).filter(|n| n % 4 != 0))).unwrap();
    }
    println!("three quarters deleted: {} MB on disk for {} MB", disk(&backend), total / 128 / 4);
    let start = Instant::now();
    rewrite(&backend);
    println!("rewritten in {:?}: {} MB on disk, rss {} MB", start.elapsed(), disk(&backend), rss());
    let start = Instant::now();
    drop(backend);
    println!("closed in {:?}", start.elapsed());
}
