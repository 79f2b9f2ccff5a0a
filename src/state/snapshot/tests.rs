//! The snapshot format: round trips, damage, and forged content.

use std::fs::File;
use std::io::{Read, Write};
use std::ops::Range;
use std::path::Path;

use bytes::Buf;
use proptest::prelude::*;
use sha2::{Digest, Sha256};

use super::decode::FrameReader;
use super::*;
use crate::error::Result;

fn header() -> Header {
    Header {
        cluster_id: 0x0102_0304_0506_0708,
        member_id: 0x1112_1314_1516_1718,
        revision: 9,
        compact_revision: 3,
        applied: LogPosition { term: 4, node: 1, index: 77 },
        created_unix_s: 1_700_000_000,
        version: "0.1.0".into(),
    }
}

fn meta(key: &'static str, value: &'static str) -> Item {
    Item::Meta { key: Bytes::from_static(key.as_bytes()), value: Bytes::from_static(value.as_bytes()) }
}

fn record(main: i64, sub: u32, bytes: impl Into<Bytes>) -> Item {
    Item::Record { main, sub, tombstone: sub == 1, bytes: bytes.into() }
}

fn sample() -> Vec<Item> {
    vec![
        meta("", ""),
        meta("alarm", "nospace"),
        meta("lease/7", "ten seconds"),
        record(2, 0, "the first"),
        record(2, 1, "gone"),
        record(5, 0, ""),
        record(9, 0, vec![0xab; 300]),
    ]
}

/// Encodes `items` with a frame size of `frame_max` bytes, so that a small sample can have many frames.
fn stream_with(header: &Header, items: &[Item], frame_max: usize) -> Vec<u8> {
    let mut encoder = Encoder::with_frame_max(header, Trailer::Sha256, frame_max).unwrap();
    let mut out = vec![];
    for item in items {
        encoder.push(item).unwrap();
        out.extend(std::iter::from_fn(|| encoder.next_chunk()).flatten());
    }
    let summary = encoder.finish();
    assert_eq!(encoder.finish(), summary);
    out.extend(std::iter::from_fn(|| encoder.next_chunk()).flatten());
    assert_eq!(summary.size, out.len() as u64);
    out
}

fn stream() -> Vec<u8> {
    stream_with(&header(), &sample(), 40)
}

fn read_all(bytes: &[u8]) -> Result<(Vec<Item>, Summary)> {
    let mut decoder = Decoder::new(bytes, Path::new("backup"))?;
    let mut items = vec![];
    loop {
        match decoder.next_item() {
            Ok(Some(item)) => items.push(item),
            Ok(None) => {
                assert_eq!(decoder.next_item().unwrap(), None);
                return Ok((items, decoder.summary().cloned().unwrap()));
            }
            Err(e) => {
                assert_eq!(decoder.next_item().unwrap_err().to_string(), e.to_string(), "the error is sticky");
                assert!(decoder.summary().is_none());
                return Err(e);
            }
        }
    }
}

/// Returns the error for a stream that must be rejected, after checking that the error names the file.
fn error(bytes: &[u8]) -> String {
    match read_all(bytes).unwrap_err() {
        Error::Corrupt { path, offset: Some(offset), what } => {
            assert_eq!(path, Path::new("backup"));
            assert!(offset <= bytes.len() as u64, "{what} at {offset} of {}", bytes.len());
            format!("{offset}: {what}")
        }
        Error::Format { path, what } => {
            assert_eq!(path, Path::new("backup"));
            what
        }
        other => panic!("{other:?}"),
    }
}

/// The byte ranges of the frames.
fn frames(bytes: &[u8]) -> Vec<Range<usize>> {
    let mut at = MAGIC.len();
    let mut all = vec![];
    while at < bytes.len() - SHA_LEN {
        let len = FRAME_HEAD + (&bytes[at..]).get_u32_le() as usize;
        all.push(at..at + len);
        at += len;
    }
    all
}

/// A frame's kind and payload.
type Part = (u8, Vec<u8>);

/// Builds a stream of these frames with valid checksums, sequence numbers and sha256.
fn forge(frames: &[Part]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    for (sequence, (kind, payload)) in (0..).zip(frames) {
        out.extend(frame_head(*kind, sequence, payload));
        out.extend(payload);
    }
    out.extend(<[u8; SHA_LEN]>::from(Sha256::digest(&out)));
    out
}

/// Splits a stream into its frames, so that a test can modify them and pass them to `forge`.
fn parts(bytes: &[u8]) -> Vec<Part> {
    frames(bytes).into_iter().map(|at| (bytes[at.start + 4], bytes[at.start + FRAME_HEAD..at.end].to_vec())).collect()
}

#[test]
fn snapshot_round_trips() {
    let bytes = stream();
    assert!(frames(&bytes).len() > 7, "the sample has many frames");
    assert_eq!(bytes.len() % 512, 32, "etcdctl requires this size");
    let (items, summary) = read_all(&bytes).unwrap();
    assert_eq!(items, sample());
    assert_eq!(summary.header, header());
    assert_eq!((summary.metas, summary.records), (3, 4));
    assert_eq!(summary.content_bytes, 5 + 7 + 7 + 11 + 9 + 4 + 300);
    assert_eq!(summary.sha256, bytes[bytes.len() - 32..]);
    assert_eq!(summary.sha256, <[u8; 32]>::from(Sha256::digest(&bytes[..bytes.len() - 32])));
    assert_eq!(forge(&parts(&bytes)), bytes, "forging unmodified frames reproduces the stream");
    let (items, summary) = read_all(&stream_with(&Header::default(), &[], FRAME_MAX)).unwrap();
    assert_eq!((items, summary.records, summary.header), (vec![], 0, Header::default()));
}

/// The format is frozen. The golden file holds a snapshot byte for byte, with comments.
#[test]
fn frozen_format() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts/snapshot/format_1.txt");
    let text = std::fs::read_to_string(path).unwrap();
    let mut frozen = vec![];
    for word in text.lines().flat_map(|line| line.split('#').next().unwrap_or("").split_whitespace()) {
        let (byte, times) = word.split_once('*').unwrap_or((word, "1"));
        let byte = u8::from_str_radix(byte, 16).expect(word);
        frozen.extend(std::iter::repeat_n(byte, times.parse().expect(word)));
    }
    let items = [meta("lease", "ten"), record(2, 0, "live"), record(2, 1, "dead")];
    assert_eq!(read_all(&frozen).unwrap().0, items);
    assert_eq!(stream_with(&header(), &items, FRAME_MAX), frozen);
}

#[test]
fn every_flipped_bit_is_detected() {
    let valid = stream();
    for at in 0..valid.len() {
        for flip in [0x01, 0x80, 0xff] {
            let mut bytes = valid.clone();
            bytes[at] ^= flip;
            error(&bytes);
        }
    }
}

#[test]
fn truncated_and_extended_streams_are_rejected() {
    let valid = stream();
    assert_eq!(error(&[]), "0: the file is empty");
    for len in 1..valid.len() {
        assert_eq!(error(&valid[..len]), format!("{len}: the snapshot is truncated"));
    }
    for tail in [&b"\0"[..], &valid, &[0; 512]] {
        assert_eq!(error(&[&valid, tail].concat()), format!("{}: unexpected data after the end of the snapshot", valid.len()));
    }
}

#[test]
fn missing_repeated_and_swapped_frames_are_detected() {
    let valid = stream();
    let frames = frames(&valid);
    for (place, frame) in frames.iter().enumerate() {
        let mut without = valid.clone();
        without.drain(frame.clone());
        error(&without);
        let twice = [&valid[..frame.end], &valid[frame.start..]].concat();
        error(&twice);
        if let Some(next) = frames.get(place + 1) {
            let swapped = [&valid[..frame.start], &valid[next.clone()], &valid[frame.clone()], &valid[next.end..]].concat();
            error(&swapped);
        }
    }
    let twice = [&valid[..frames[2].end], &valid[frames[2].start..]].concat();
    assert_eq!(error(&twice), format!("{}: expected frame 3, found frame 2", frames[2].end));
}

/// Streams with valid checksums but invalid content.
#[test]
fn forged_content_is_refused() {
    let valid = parts(&stream());
    let last = valid.len() - 1;
    let end = valid.len() - 2;
    let changed = |change: &dyn Fn(&mut Vec<Part>)| {
        let mut frames = valid.clone();
        change(&mut frames);
        error(&forge(&frames))
    };
    let ends_with = |text: String, suffix: &str| assert!(text.ends_with(suffix), "{text:?} does not end with {suffix:?}");

    assert_eq!(changed(&|frames| frames[0].1[0] = 2), "snapshot format 2; this release reads 1");
    ends_with(changed(&|frames| frames[0].1[68] = 4), "the version in the header has 5 bytes instead of 4");
    ends_with(changed(&|frames| frames[0].1[69] = 0xff), "the version is not UTF-8");
    ends_with(changed(&|frames| frames[0].1[27] = 0x80), "revision -9223372036854775799, compact revision 3");
    ends_with(changed(&|frames| frames[0].1[28] = 10), "revision 9, compact revision 10");
    ends_with(changed(&|frames| _ = frames.remove(0)), "the first frame is not a header");
    ends_with(changed(&|frames| frames.insert(1, valid[0].clone())), "unexpected frame of kind 1 among the items");
    ends_with(changed(&|frames| frames[1].0 = 9), "unknown frame kind 9");
    ends_with(changed(&|frames| frames[1].1.clear()), "invalid length 0 for a frame of kind 2");
    ends_with(changed(&|frames| frames[1].1[0] = 9), "an item is malformed or overruns its frame");
    ends_with(changed(&|frames| frames[1].1[1] = 200), "an item is malformed or overruns its frame");
    ends_with(changed(&|frames| frames[1].1[4] = 0xff), "an item is malformed or overruns its frame");
    ends_with(changed(&|frames| frames[1].1.push(1)), "an item is malformed or overruns its frame");
    ends_with(changed(&|frames| frames.swap(1, 2)), r#"meta "" is out of order after "lease/7""#);
    ends_with(changed(&|frames| frames.swap(2, 3)), r#"meta "lease/7" is out of order after the first record"#);
    ends_with(changed(&|frames| _ = frames.remove(2)), "expected [3, 4, 343] metas, records and bytes, found [2, 4, 325]");
    ends_with(changed(&|frames| frames[end].1[8] += 1), "expected [3, 5, 343] metas, records and bytes, found [3, 4, 343]");
    ends_with(changed(&|frames| _ = frames[end].1.pop()), "invalid length 23 for a frame of kind 3");
    changed(&|frames| _ = frames.pop()); // the sha256 is parsed as a frame, so the message is arbitrary
    ends_with(changed(&|frames| frames[last].1[3] = 1), "invalid padding after the end frame");
    ends_with(changed(&|frames| _ = frames[last].1.pop()), "invalid padding after the end frame");
    ends_with(changed(&|frames| frames[last].1.resize(512, 0)), "invalid length 512 for a frame of kind 4");

    let with = |item: fn() -> Vec<u8>| changed(&|frames| frames.insert(3, (kind::ITEMS, item())));
    fn raw(tag: u8, main: i64, len: u32) -> Vec<u8> {
        let mut out = vec![tag];
        out.put_i64_le(main);
        out.put_u32_le(0);
        out.put_u32_le(len);
        out.resize(RECORD_HEAD + len as usize, 0);
        out
    }
    ends_with(with(|| raw(2, 0, 0)), "record 0.0 is out of range for a snapshot at revision 9");
    ends_with(with(|| raw(2, 10, 0)), "record 10.0 is out of range for a snapshot at revision 9");
    ends_with(with(|| raw(2, 2, 0)), "record 2.0 is out of order after 2.0");
    ends_with(with(|| [raw(2, 1, 70_000), raw(2, 2, 0)].concat()), "several items in a frame of more than 64 KiB");
    ends_with(with(|| raw(2, 1, ITEM_MAX as u32 + 1)), "invalid length 33554450 for a frame of kind 2");
}

#[test]
fn wrong_length_does_not_allocate() {
    let mut bytes = stream()[..MAGIC.len()].to_vec();
    bytes.extend(frame_head(kind::HEADER, 0, &header().encode(FORMAT)));
    bytes.extend(header().encode(FORMAT));
    let mut head = frame_head(kind::ITEMS, 1, b"");
    head[..4].copy_from_slice(&(ITEM_MAX as u32).to_le_bytes());
    bytes.extend(head);
    let mut frames = FrameReader { source: &bytes[..], path: "backup".into(), offset: 0, sequence: 0, sha: None };
    let found = frames.read_up_to(ITEM_MAX).unwrap();
    assert_eq!(found, bytes);
    assert!(found.capacity() <= 2 * FRAME_MAX, "{}", found.capacity());
    assert_eq!(error(&bytes), format!("{}: the snapshot is truncated", bytes.len()));
}

#[test]
fn refused_item_changes_nothing() {
    let refusal = |encoder: &mut Encoder, item: &Item| encoder.push(item).unwrap_err().to_string();
    let mut encoder = Encoder::new(&header()).unwrap();
    encoder.push(&meta("b", "")).unwrap();
    assert!(refusal(&mut encoder, &meta("b", "")).ends_with(r#"meta "b" is out of order after "b""#));
    let large = Item::Meta { key: Bytes::from_static(b"c"), value: vec![0; ITEM_MAX].into() };
    assert!(refusal(&mut encoder, &large).ends_with("an item of 33554433 bytes exceeds the limit of 33554432"));
    encoder.push(&record(2, 0, "x")).unwrap();
    assert!(refusal(&mut encoder, &meta("c", "")).ends_with(r#"meta "c" is out of order after the first record"#));
    assert!(refusal(&mut encoder, &record(2, 0, "x")).ends_with("record 2.0 is out of order after 2.0"));
    assert!(refusal(&mut encoder, &record(10, 0, "x")).ends_with("record 10.0 is out of range for a snapshot at revision 9"));
    encoder.finish();
    assert!(refusal(&mut encoder, &record(3, 0, "x")).contains("after the end"));
    let bytes: Vec<u8> = std::iter::from_fn(|| encoder.next_chunk()).flatten().collect();
    assert_eq!(bytes, stream_with(&header(), &[meta("b", ""), record(2, 0, "x")], FRAME_MAX));

    assert!(Encoder::new(&Header { version: "x".repeat(65), ..header() }).is_err());
    assert!(Encoder::new(&Header { version: "x".repeat(64), ..header() }).is_ok());
    assert!(Encoder::new(&Header { revision: -1, ..header() }).is_err());
    assert!(Encoder::new(&Header { compact_revision: 10, ..header() }).is_err());
}

/// Covers the largest item and items around the frame size, and checks that chunks are bounded and must be taken.
#[test]
fn large_items_and_bounded_chunks() {
    let sizes = [0, FRAME_MAX - RECORD_HEAD - 1, FRAME_MAX - RECORD_HEAD, FRAME_MAX - RECORD_HEAD + 1, FRAME_MAX, 3 * FRAME_MAX + 5, 1];
    let sizes = sizes.into_iter().chain([ITEM_MAX, 0, 7]);
    let items: Vec<Item> = (1..).zip(sizes).map(|(main, size)| record(main, 0, vec![main as u8; size])).collect();
    let header = Header { revision: 99, ..header() };
    let mut encoder = Encoder::new(&header).unwrap();
    let mut made = vec![];
    for item in &items {
        encoder.push(item).unwrap();
        made.extend(std::iter::from_fn(|| encoder.next_chunk()));
    }
    let written = encoder.finish();
    made.extend(std::iter::from_fn(|| encoder.next_chunk()));
    let (last, full) = made.split_last().unwrap();
    assert!(full.iter().all(|chunk| chunk.len() == CHUNK) && (1..=CHUNK).contains(&last.len()));
    let (read, summary) = read_all(&made.concat()).unwrap();
    assert!(read == items);
    assert_eq!(written, summary);

    let mut encoder = Encoder::new(&header).unwrap();
    encoder.push(&record(1, 0, vec![0; 2 * CHUNK])).unwrap();
    assert!(encoder.push(&record(2, 0, "x")).unwrap_err().to_string().contains("before all chunks were taken"));
    assert_eq!(std::iter::from_fn(|| encoder.next_chunk()).count(), 2);
    encoder.push(&record(2, 0, "x")).unwrap();
}

#[test]
fn item_error_aborts_snapshot() {
    let items = [Ok(meta("a", "b")), Err(Error::Stopped), Ok(meta("c", "d"))];
    let mut out = vec![];
    assert!(matches!(write(&header(), items, &mut out, Path::new("backup")), Err(Error::Stopped)));
    assert!(read_all(&out).is_err());
}

#[test]
fn file_round_trip_and_errors() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("backup");
    let mut file = File::create(&path).unwrap();
    let written = write(&header(), sample().into_iter().map(Ok), &mut file, &path).unwrap();
    assert_eq!(verify(&path).unwrap(), written);
    assert_eq!(std::fs::metadata(&path).unwrap().len(), written.size);
    file.write_all(b"x").unwrap();
    let error = verify(&path).unwrap_err().to_string();
    assert_eq!(error, format!("{} is damaged at byte {}: unexpected data after the end of the snapshot", path.display(), written.size));
    for other in ["GIF89a, surely", "no\n"] {
        std::fs::write(&path, other).unwrap();
        assert_eq!(verify(&path).unwrap_err().to_string(), format!("{}: the file is not a snapshot", path.display()));
    }
    assert!(matches!(verify(&folder.path().join("none")), Err(Error::Io { what: "open", .. })));
    struct Full;
    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    assert!(write(&header(), [], Full, &path).unwrap_err().is_disk_full());
}

/// A reader that returns a few bytes at a time, with interruptions in between.
struct SlowReader<'a>(&'a [u8], usize);

impl Read for SlowReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        self.1 += 1;
        if self.1.is_multiple_of(3) {
            return Err(std::io::ErrorKind::Interrupted.into());
        }
        let len = out.len().min(self.1 % 5 + 1);
        self.0.read(&mut out[..len])
    }
}

fn items() -> impl Strategy<Value = Vec<Item>> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from);
    let metas = prop::collection::btree_map(bytes(), bytes(), 0..10);
    let records = prop::collection::btree_map((1i64..50, 0u32..5), (any::<bool>(), bytes()), 0..40);
    (metas, records).prop_map(|(metas, records)| {
        let metas = metas.into_iter().map(|(key, value)| Item::Meta { key, value });
        let record = |((main, sub), (tombstone, bytes))| Item::Record { main, sub, tombstone, bytes };
        metas.chain(records.into_iter().map(record)).collect()
    })
}

proptest! {
    #[test]
    fn arbitrary_items_round_trip(items in items(), frame_max in 1usize..3000) {
        let header = Header { revision: 50, ..header() };
        let bytes = stream_with(&header, &items, frame_max);
        prop_assert_eq!(bytes.len() % 512, 32);
        let mut decoder = Decoder::new(SlowReader(&bytes, 0), Path::new("backup")).unwrap();
        for item in &items {
            let read = decoder.next_item().unwrap();
            prop_assert_eq!(read.as_ref(), Some(item));
        }
        prop_assert_eq!(decoder.next_item().unwrap(), None);
    }

    #[test]
    fn arbitrary_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..600), valid_start in any::<bool>()) {
        let start = if valid_start { MAGIC.to_vec() } else { vec![] };
        error(&[start, bytes].concat());
    }

    /// Valid checksums around arbitrary payloads exercise the code after the checksum check.
    #[test]
    fn forged_frames_never_panic(
        payloads in prop::collection::vec((1u8..5, prop::collection::vec(0u8..6, 0..90)), 0..6),
        keep in 0usize..12,
    ) {
        let mut frames = parts(&stream());
        frames.truncate(keep);
        frames.extend(payloads);
        let _ = read_all(&forge(&frames));
    }

    #[test]
    fn any_damage_is_detected(at in 0usize..10_000, damage in prop::collection::vec(any::<u8>(), 1..40)) {
        let valid = stream();
        let at = at % valid.len();
        let mut bytes = valid.clone();
        for (byte, damage) in bytes[at..].iter_mut().zip(damage) {
            *byte = damage;
        }
        prop_assume!(bytes != valid);
        error(&bytes);
    }
}

#[test]
fn transfer_without_sha256_is_verified_and_is_no_backup() {
    let mut encoder = Encoder::with_frame_max(&header(), Trailer::Zeros, 40).unwrap();
    sample().iter().for_each(|item| encoder.push(item).unwrap());
    let written = encoder.finish();
    let bytes = encoder.next_chunk().unwrap().to_vec();
    let receive = |bytes: &[u8]| Decoder::for_transfer(bytes, Path::new("incoming"))?.finish();

    assert!(bytes.ends_with(&[0; SHA_LEN]));
    assert_eq!(receive(&bytes).unwrap(), written);
    assert_eq!(error(&bytes), "snapshot format 2147483649; this release reads 1");

    // A backup has the sha256, which is then verified too.
    for sound in [bytes, stream()] {
        receive(&sound).unwrap();
        for at in 0..sound.len() {
            let mut changed = sound.clone();
            changed[at] ^= 1;
            assert!(receive(&changed).is_err(), "byte {at} is changed");
            assert!(receive(&sound[..at]).is_err(), "truncated to {at} bytes");
        }
    }
}
