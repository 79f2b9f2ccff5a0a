//! Tests that damaged, missing and stale values are detected.

use super::*;
use crate::storage::history::salvage::{DamagedHistory, Losses, Salvaged};
use crate::storage::sled::{DamagedStore, Sled};

fn refused(values: Content, case: &str) {
    match open(&memory(values), 1 << 20) {
        Err(Error::Corrupt { path, what, .. }) => assert!(path.ends_with("(memory)") && !what.is_empty()),
        Err(error) => panic!("{case}: {error}"),
        Ok(_) => panic!("{case}: opened"),
    }
}

#[test]
fn rejects_flipped_byte_in_any_value() {
    let values = sample().dump();
    for (key, value) in &values {
        // Every byte of a small value; both ends of a large one, and samples in between.
        let places = (0..value.len()).filter(|at| *at < 1500 || at % 997 == 0 || at + 40 > value.len());
        for at in places {
            let mut bytes = value.to_vec();
            bytes[at] ^= 1 << (at % 8);
            let mut values = values.clone();
            values.insert(key.clone(), Bytes::from(bytes));
            refused(values, &format!("byte {at} of {key:02x?}"));
        }
    }
}

#[test]
fn rejects_missing_moved_extra_or_truncated_value() {
    let values = sample().dump();
    for (key, value) in &values {
        let mut without = values.clone();
        without.remove(key);
        refused(without.clone(), &format!("without {key:02x?}"));
        for end in [vec![0], vec![0xff; 4]] {
            let mut elsewhere = without.clone();
            elsewhere.insert([key.as_slice(), &end].concat(), value.clone());
            refused(elsewhere, &format!("{key:02x?} under another key"));
        }
        let mut short = values.clone();
        short.insert(key.clone(), value.slice(..value.len() / 2));
        refused(short, &format!("half of {key:02x?}"));
        for (other, _) in values.iter().filter(|(other, _)| *other != key) {
            let mut swapped = values.clone();
            swapped.insert(other.clone(), value.clone());
            refused(swapped, &format!("{key:02x?} under {other:02x?}"));
        }
    }
    for key in [Key::Chunk(rev(1), 0), Key::Chunk(rev(45), 3), Key::Chunk(rev(99), 0), Key::DeadRecords(rev(1)), Key::Meta(b"new")] {
        let mut surplus = values.clone();
        surplus.insert(key.encode(), value_of(&key));
        refused(surplus, &format!("extra {key:?}"));
    }
}

fn value_of(key: &Key<'_>) -> Bytes {
    match key {
        Key::DeadRecords(first) => block::encode_dead(*first, 1).1,
        key => block::add_checksum(&key.encode(), vec![1; 9]).0,
    }
}

/// Each value is intact, but one value is an older version.
#[test]
fn rejects_stale_value() {
    let backend = sample();
    let before = backend.dump();
    let (history, ..) = open(&backend, 0).unwrap();
    history.mark_dead(&[rev(4), rev(40), rev(58)]);
    history.put_meta(b"lease/1", Some(Bytes::from_static(b"later")));
    history.put_meta(b"lease/2", None);
    history.append(rev(100), record(rev(100), 9));
    history.commit(Bytes::from_static(b"100"));
    history.write_out().unwrap();
    let after = backend.dump();
    for key in before.keys().chain(after.keys()) {
        if before.get(key) == after.get(key) {
            continue;
        }
        let mut mixed = after.clone();
        match before.get(key) {
            Some(value) => drop(mixed.insert(key.clone(), value.clone())),
            None => drop(mixed.remove(key)),
        }
        refused(mixed, &format!("stale {key:02x?}"));
    }
}

#[test]
fn damage_after_open_is_reported_not_served() {
    let backend = sample();
    let (history, ..) = open(&backend, 0).unwrap();
    let mut found_damaged = 0;
    for (key, value) in backend.dump() {
        let mut bytes = value.to_vec();
        bytes[value.len() / 2] ^= 0x10;
        backend.tamper(&key, Some(Bytes::from(bytes)));
        for main in 2..60 {
            match history.get(rev(main)) {
                Ok(found) => assert!(found.is_none_or(|found| found == record(rev(main), found.bytes.len()))),
                Err(error) => {
                    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
                    found_damaged += 1;
                }
            }
        }
        backend.tamper(&key, Some(value));
    }
    assert!(found_damaged > 20, "{found_damaged} damaged records");
}

#[test]
fn rejects_backend_that_lost_synced_batches() {
    let backend = sample();
    let (history, ..) = open(&backend, 0).unwrap();
    for main in [100, 101] {
        history.append(rev(main), record(rev(main), 9));
        history.commit(Bytes::from(main.to_string()));
        history.sync().unwrap();
    }
    backend.tamper(&Key::Manifest.encode(), None);
    history.append(rev(102), record(rev(102), 9));
    history.commit(Bytes::from_static(b"102"));
    assert!(matches!(history.write_out(), Err(Error::Corrupt { .. })));
}

#[test]
fn rejects_inconsistent_values_with_valid_checksums() {
    let item = |main| block::BlockItem::new(rev(main), &record(rev(main), 9)).0;
    let stored = |items: &[block::BlockItem]| (Key::Block(items[0].rev).encode(), block::Block::build(items).0.bytes().clone());
    let (dead_key, second_is_dead, _) = block::encode_dead(rev(2), 0b10);
    let unknown_format = block::add_checksum(&dead_key, vec![9; 9]).0;
    for (values, expected) in [
        (vec![stored(&[item(2), item(4)]), stored(&[item(3)])], "overlaps the block before it"),
        (vec![stored(&[item(2)]), (dead_key.clone(), second_is_dead)], "its dead bitmap is 0b10"),
        (vec![stored(&[item(2)]), (dead_key, unknown_format)], "is malformed"),
        (vec![stored(&[block::BlockItem { crc: item(3).crc, ..item(2) }])], "the checksum of record"),
    ] {
        let error = open(&memory(values.into_iter().collect()), 0).err().unwrap();
        assert!(matches!(&error, Error::Corrupt { what, .. } if what.contains(expected)), "{error}");
    }
}

/// The intact records and the losses of a damaged history, such as the [`sample`], whose newest revision is 59.
fn salvaged(values: Content) -> (BTreeMap<Revision, Record>, Losses) {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    Sled::open(&state).unwrap().apply(&WriteBatch { puts: values.into_iter().collect(), deletes: Vec::new() }).unwrap();

    let store = DamagedStore::open_copy(&state, &dir.path().join("copy")).unwrap();
    let mut intact = BTreeMap::<Revision, Record>::new();
    let read = DamagedHistory::open(store).unwrap().read(59, &mut |found| {
        if let Salvaged::Intact(rev, record) = found {
            assert!(intact.keys().all(|earlier| *earlier < rev), "{rev:?} is visited twice, or out of order");
            intact.insert(rev, record);
        }
        Ok(())
    });
    (intact, read.unwrap().1)
}

#[test]
fn salvage_reports_truncated_missing_and_overlapping_blocks() {
    let values = sample().dump();
    let (.., live) = open(&memory(values.clone()), 0).unwrap();
    let first = Key::Block(rev(2)).encode();
    let Some(Key::Block(second)) = values.keys().nth(1).and_then(|key| Key::decode(key)) else { panic!("the sample has one block") };
    let later = live.clone().split_off(&second);
    let overlapping = Key::Block(next_revision(rev(2))).encode();
    let at_last_record = Key::Block(rev(second.main - 1)).encode();

    for (case, key, value, expected, revisions, is_unlocated) in [
        ("truncated", &first, Some(values[&first].slice(..10)), &later, 2..=second.main - 1, false),
        ("missing", &first, None, &later, 1..=59, true),
        ("overlapping", &overlapping, Some(values[&first].clone()), &live, 1..=59, true),
        ("overlapping by one", &at_last_record, Some(values[&first].clone()), &live, 1..=59, true),
    ] {
        let backend = memory(values.clone());
        backend.tamper(key, value);
        let (intact, losses) = salvaged(backend.dump());
        assert!(intact == *expected, "{case}: {:?}", intact.keys());
        assert_eq!(losses.records, (live.len() - expected.len()) as u64, "{case}");
        assert_eq!(losses.revisions, [revisions], "{case}");
        assert_eq!(losses.is_unlocated, is_unlocated, "{case}");
    }
}

/// A compaction leaves gaps between revisions. In an intact block, a gap after a lost record is not a loss.
#[test]
fn salvage_reports_the_exact_revision_of_a_lost_large_record() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    history.append(rev(2), record(rev(2), 2 * CHUNK_BYTES));
    history.append(rev(59), record(rev(59), 30));
    history.commit(Bytes::from_static(b"59"));
    history.sync().unwrap();
    backend.tamper(&Key::Chunk(rev(2), 0).encode(), None);

    let (intact, losses) = salvaged(backend.dump());
    assert!(intact.into_keys().eq([rev(59)]));
    assert_eq!(losses.records, 1);
    assert_eq!(losses.revisions, [2..=2]);
}
