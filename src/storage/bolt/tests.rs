//! Round-trip and validation tests of the bbolt writer and reader.

use bytes::Buf;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::read::{BRANCH_BYTES_MAX, LEAF_BYTES_MAX};
use super::write::{LEAF_BYTES, PAGE_BYTES};
use super::{BRANCH, BoltFile, BoltWriter, BucketSize, Cursor, ELEMENT_BYTES, HEADER_BYTES, META_BYTES, checksum};

type Entries = Vec<(Vec<u8>, Vec<u8>)>;

fn size(entries: &Entries) -> BucketSize {
    BucketSize::of(entries.iter().map(|(key, value)| (&key[..], &value[..])))
}

fn written(buckets: &[(&'static str, Entries)]) -> Vec<u8> {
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
    bytes
}

fn read(mut cursor: Cursor) -> Entries {
    std::iter::from_fn(|| cursor.next().unwrap()).map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

#[test]
fn written_file_round_trips() {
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
        // The keys of the last bucket are so long that each branch has few children.
        let buckets =
            [("one", entries(3000, 30, 500)), ("none", Vec::new()), ("large", entries(5, 8, 300_000)), ("few", entries(900, 960, 900))];
        std::fs::write(&path, written(&buckets)).unwrap();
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
fn bucket_larger_than_bound_fails() {
    let mut writer = BoltWriter::new([BucketSize { entries: 1, bytes: 10, longest_key: 1 }]);
    writer.put(b"a", &[0; 9000]);
    writer.finish_bucket("key");
    assert!(writer.finish_step(usize::MAX).unwrap_err().to_string().contains("larger than computed"));
}

/// Reads a little-endian integer of `bytes` bytes at offset `at`.
fn number(file: &[u8], at: usize, bytes: usize) -> usize {
    (&file[at..]).get_uint_le(bytes) as usize
}

/// The root page of a file's first bucket.
fn first_root(file: &[u8]) -> usize {
    let element = file.len() - PAGE_BYTES + HEADER_BYTES;
    number(file, element + number(file, element + 4, 4) + number(file, element + 8, 4), 8)
}

/// The depth and the first key of each leaf below a page. Checks bbolt's invariants for each branch.
fn leaves(file: &[u8], page: usize, depth: usize) -> Vec<(usize, &[u8])> {
    let at = page * PAGE_BYTES;
    // The key's offset and length are the first fields of a branch's element, and follow the flags in a leaf's element.
    let key = move |element: usize, field: usize| {
        let from = element + number(file, element + field, 4);
        &file[from..from + number(file, element + field + 4, 4)]
    };
    if number(file, at + 8, 2) != usize::from(BRANCH) {
        return vec![(depth, key(at + HEADER_BYTES, 4))];
    }
    let children = number(file, at + 10, 2);
    let mut found = Vec::new();
    assert!(children >= 2, "page {page} has {children} children");
    for element in (0..children).map(|index| at + HEADER_BYTES + index * ELEMENT_BYTES) {
        let below = leaves(file, number(file, element + 8, 8), depth + 1);
        assert!(below[0].1 == key(element, 0), "page {page} has a key that differs from its child's first key");
        found.extend(below);
    }
    found
}

/// bbolt panics when it rebalances a page that is its parent's only child, which can happen during a compaction.
#[test]
fn every_branch_has_two_children() {
    // A page has room for 123 keys of 17 bytes (revisions), four of 960 bytes (the longest names), or one of 3000 bytes.
    let sizes: [(usize, Vec<usize>); 3] =
        [(17, (122..=125).chain(245..=248).collect()), (960, (1..=66).collect()), (3000, (1..=18).collect())];
    for (key_bytes, counts) in sizes {
        for count in counts {
            // Each entry fills a leaf.
            let value = vec![0; LEAF_BYTES - HEADER_BYTES - ELEMENT_BYTES - key_bytes];
            let entries: Entries = (0..count).map(|index| (vec![index as u8; key_bytes], value.clone())).collect();
            let buckets = [("key", entries)];
            let file = written(&buckets);
            let found = leaves(&file, first_root(&file), 0);
            let expected: Vec<(usize, &[u8])> = buckets[0].1.iter().map(|(key, _)| (found[0].0, &key[..])).collect();
            assert!(found == expected, "{count} leaves with keys of {key_bytes} bytes");
        }
    }
}

/// The test file is sparse and long enough to contain the oversized page, so only the page size limit can reject it.
#[test]
fn rejects_oversized_page() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    for (count, most) in [(1, LEAF_BYTES_MAX), (2, BRANCH_BYTES_MAX)] {
        let mut bytes = written(&[("key", (0..count).map(|key: u8| (vec![key], vec![0; LEAF_BYTES])).collect())]);
        let root = first_root(&bytes);
        let overflow = most / PAGE_BYTES as u64;
        bytes[root * PAGE_BYTES + 12..][..4].copy_from_slice(&(overflow as u32).to_le_bytes());
        let pages = (bytes.len() / PAGE_BYTES) as u64 + overflow;
        // Modify the newer meta page.
        let meta = &mut bytes[PAGE_BYTES + HEADER_BYTES..];
        meta[40..48].copy_from_slice(&pages.to_le_bytes());
        let sum = checksum(&meta[..META_BYTES]);
        meta[META_BYTES..][..8].copy_from_slice(&sum.to_le_bytes());
        std::fs::write(&path, bytes).unwrap();
        std::fs::File::options().write(true).open(&path).unwrap().set_len(pages * PAGE_BYTES as u64).unwrap();
        let refusal = BoltFile::open(&path).unwrap().bucket(b"key").err().unwrap().to_string();
        assert!(refusal.contains(&format!("page {root}: the page has {} bytes; at most {most}", most + PAGE_BYTES as u64)), "{refusal}");
    }
}

#[test]
fn big_endian_file_gets_specific_error() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [&[0; super::HEADER_BYTES][..], &super::MAGIC.to_be_bytes(), &[0; 8192]].concat()).unwrap();
    assert!(super::is_bolt(file.path()));
    assert!(super::BoltFile::open(file.path()).err().unwrap().to_string().contains("big-endian"));
}

#[test]
fn rejects_damaged_tree_and_truncated_file() {
    // The file has more pages than a tree may have levels, so a cycle reaches the depth limit first.
    let intact = written(&[("key", (0..20).map(|key: u8| (vec![key], vec![0; LEAF_BYTES])).collect())]);
    let root = first_root(&intact);
    let with = |at: usize, bytes: &[u8]| {
        let mut changed = intact.clone();
        changed[root * PAGE_BYTES + at..][..bytes.len()].copy_from_slice(bytes);
        changed
    };

    let file = tempfile::NamedTempFile::new().unwrap();
    for (bytes, expected) in [
        (with(8, &super::META.to_le_bytes()), "neither a branch nor a leaf"),
        (with(10, &u16::MAX.to_le_bytes()), "the elements exceed the page size"),
        (with(HEADER_BYTES + 8, &(root as u64).to_le_bytes()), "the tree is too deep"),
        (intact[..intact.len() - 1].to_vec(), "the file is truncated"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let error = BoltFile::open(file.path()).and_then(|bolt| bolt.bucket(b"key")?.unwrap().next()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn nested_bucket_is_not_a_key() {
    let entries: Entries = (0..2).map(|key: u8| (vec![key], vec![0; LEAF_BYTES])).collect();
    let mut bytes = written(&[("key", entries.clone())]);
    let first_leaf = number(&bytes, first_root(&bytes) * PAGE_BYTES + HEADER_BYTES + 8, 8);
    bytes[first_leaf * PAGE_BYTES + HEADER_BYTES..][..4].copy_from_slice(&super::BUCKET.to_le_bytes());

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    assert!(read(BoltFile::open(file.path()).unwrap().bucket(b"key").unwrap().unwrap()) == entries[1..]);
}
