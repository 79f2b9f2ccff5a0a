//! Performance measurements; nothing is asserted.

use super::*;

/// Prints appends per second at several batch sizes, and a baseline: the rate of one thread that writes the same bytes to a zero-filled
/// file and calls fdatasync. The two measurements alternate, so that background load affects both. Run with
/// `WAL_BENCH_DIR=dir cargo test --release --lib -- --ignored --nocapture prints_figures`
#[test]
#[ignore = "slow measurement; meaningful only in release builds"]
fn prints_figures() {
    use std::os::unix::fs::FileExt;
    use std::time::Instant;
    let dir = std::env::var("WAL_BENCH_DIR").map_or_else(|_| tempfile::tempdir(), tempfile::tempdir_in).unwrap();
    let payload = Bytes::from(vec![0xab; 300]);
    let settle = |wal: &Wal| {
        // Get past the small first segment and have the next segment ready, as in a server that has been up for a while.
        let (sender, receiver) = channel();
        for index in 0..5 {
            let sender = sender.clone();
            let megabyte = entry(1, index, vec![0; 1 << 20]);
            wal.append(vec![megabyte], Box::new(move |result| sender.send(result).unwrap())).unwrap();
            receiver.recv().unwrap().unwrap();
        }
        while wal.shared.lock().segments.len() < 2 || wal.shared.lock().next.is_none() {
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    let zeros = vec![0; 64 << 20];
    let file = std::fs::File::create(dir.path().join("plain")).unwrap();
    for (batch, rounds) in [(1u64, 2000u64), (16, 2000), (64, 1500), (256, 1500)] {
        file.write_all_at(&zeros, 0).unwrap();
        file.sync_all().unwrap();
        let (wal, _) = Wal::open(dir.path().join(batch.to_string()), WalOptions::default()).unwrap();
        settle(&wal);
        let (sender, receiver) = channel();
        let mut ours = Duration::ZERO;
        let mut plain = Duration::ZERO;
        let mut index = 5;
        let mut at = 0;
        let bytes = vec![0xab; batch as usize * 333 + 48];
        for _ in 0..10 {
            let start = Instant::now();
            for _ in 0..rounds / 10 {
                let entries = (index..index + batch).map(|index| entry(1, index, payload.clone())).collect();
                index += batch;
                let sender = sender.clone();
                wal.append(entries, Box::new(move |result| sender.send(result).unwrap())).unwrap();
                receiver.recv().unwrap().unwrap();
            }
            ours += start.elapsed();
            wal.purge(id(1, index - 1), Box::new(|_| ())).unwrap();
            let start = Instant::now();
            for _ in 0..rounds / 10 {
                file.write_all_at(&bytes, at).unwrap();
                file.sync_data().unwrap();
                at = (at + bytes.len() as u64) % (60 << 20);
            }
            plain += start.elapsed();
        }
        let rate = |took: Duration| (rounds * batch) as f64 / took.as_secs_f64();
        let round = |took: Duration| took.as_secs_f64() * 1e6 / rounds as f64;
        println!(
            "batch {batch:3}: {:8.0} appends/s, {:5.0} us a round; plain file: {:8.0} appends/s, {:5.0} us",
            rate(ours),
            round(ours),
            rate(plain),
            round(plain)
        );
    }
    for in_flight in [64u64, 256, 1024] {
        let (wal, _) = Wal::open(dir.path().join(format!("flight{in_flight}")), WalOptions::default()).unwrap();
        settle(&wal);
        let (sender, receiver) = channel();
        let syncs = wal.metrics().fsyncs;
        let start = Instant::now();
        let total = 200_000;
        // One thread that keeps this many single appends in flight, as a server's runtime does.
        let mut done = 5;
        let mut index = 5;
        while done < total {
            while index < total && index - done < in_flight {
                let sender = sender.clone();
                wal.append(vec![entry(1, index, payload.clone())], Box::new(move |result| sender.send(result).unwrap())).unwrap();
                index += 1;
            }
            receiver.recv().unwrap().unwrap();
            done += 1 + receiver.try_iter().map(|result| result.unwrap()).count() as u64;
        }
        let rate = total as f64 / start.elapsed().as_secs_f64();
        println!("{in_flight} single appends in flight: {rate:.0} appends/s, {} syncs", wal.metrics().fsyncs - syncs);
    }
}
