//! What the writer writes, the reader reads.

use std::path::Path;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{BoltFile, BoltWriter, BucketSize, Cursor};

type Entries = Vec<(Vec<u8>, Vec<u8>)>;

fn size(entries: &Entries) -> BucketSize {
    BucketSize::of(entries.iter().map(|(key, value)| (&key[..], &value[..])))
}

fn write(path: &Path, buckets: &[(&'static str, Entries)]) {
    let mut writer = BoltWriter::new(buckets.iter().map(|(_, entries)| size(entries)));
    let mut bytes = Vec::new();
    for (name, entries) in buckets {
        for (key, value) in entries {
            writer.put(key, value);
            bytes.extend_from_slice(&writer.take(usize::MAX));
        }
        writer.finish_bucket(name);
    }
    while !writer.finish_step(10_000).unwrap() {
        bytes.extend_from_slice(&writer.take(usize::MAX));
    }
    bytes.extend_from_slice(&writer.take(usize::MAX));
    assert_eq!(bytes.len() as u64, writer.size());
    std::fs::write(path, bytes).unwrap();
}

fn read(mut cursor: Cursor) -> Entries {
    std::iter::from_fn(|| cursor.next().unwrap()).map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

#[test]
fn what_is_written_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut entries = |most: usize, key: usize, value: usize| -> Entries {
            let mut entries: Entries = (0..rng.random_range(0..=most))
                .map(|_| (vec![0; rng.random_range(1..=key)], vec![1; rng.random_range(0..=value)]))
                .collect();
            entries.iter_mut().for_each(|(key, _)| rng.fill(&mut key[..]));
            entries.sort();
            entries.dedup_by(|a, b| a.0 == b.0);
            entries
        };
        // The last has so long keys that its branches have few pages each.
        let buckets =
            [("one", entries(3000, 30, 500)), ("none", Vec::new()), ("large", entries(5, 8, 300_000)), ("few", entries(900, 960, 900))];
        write(&path, &buckets);
        let file = BoltFile::open(&path).unwrap();
        for (name, entries) in buckets {
            let last = file.bucket(name.as_bytes()).unwrap().unwrap().last().unwrap();
            assert_eq!(last.as_deref(), entries.last().map(|(key, _)| &key[..]), "seed {seed}, {name}");
            assert!(read(file.bucket(name.as_bytes()).unwrap().unwrap()) == entries, "seed {seed}, {name}");
        }
        assert!(file.bucket(b"another").unwrap().is_none());
    }
}

#[test]
fn a_bucket_beyond_its_bound_is_an_error() {
    let mut writer = BoltWriter::new([BucketSize { entries: 1, bytes: 10, longest_key: 1 }]);
    writer.put(b"a", &[0; 9000]);
    writer.finish_bucket("key");
    assert!(writer.finish_step(usize::MAX).unwrap_err().to_string().contains("larger than computed"));
}
