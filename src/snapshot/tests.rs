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

/// The stream of `items` with frames of `frame_max`, so that a small sample has many frames.
fn stream_with(header: &Header, items: &[Item], frame_max: usize) -> Vec<u8> {
    let mut encoder = Encoder::with_frame_max(header, frame_max).unwrap();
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
                assert_eq!(decoder.next_item().unwrap_err().to_string(), e.to_string(), "an error stays");
                assert!(decoder.summary().is_none());
                return Err(e);
            }
        }
    }
}

/// The error of a stream that must not be taken: always one that names the file.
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

/// Where the frames are.
fn frames(bytes: &[u8]) -> Vec<Range<usize>> {
    let (mut at, mut all) = (MAGIC.len(), vec![]);
    while at < bytes.len() - SHA_LEN {
        let len = FRAME_HEAD + (&bytes[at..]).get_u32_le() as usize;
        all.push(at..at + len);
        at += len;
    }
    all
}

/// A frame's kind and payload.
type Part = (u8, Vec<u8>);

/// A stream of these frames with everything made right that can be: checksums, sequence, sha256.
fn forge(frames: &[Part]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    for (sequence, (kind, payload)) in (0..).zip(frames) {
        out.extend(frame_head(*kind, sequence, payload));
        out.extend(payload);
    }
    out.extend(<[u8; SHA_LEN]>::from(Sha256::digest(&out)));
    out
}

/// The frames of a stream, to be changed and forged again.
fn parts(bytes: &[u8]) -> Vec<Part> {
    frames(bytes).into_iter().map(|at| (bytes[at.start + 4], bytes[at.start + FRAME_HEAD..at.end].to_vec())).collect()
}

#[test]
fn a_snapshot_round_trips() {
    let bytes = stream();
    assert!(frames(&bytes).len() > 7, "the sample has many frames");
    assert_eq!(bytes.len() % 512, 32, "as etcdctl wants it");
    let (items, summary) = read_all(&bytes).unwrap();
    assert_eq!(items, sample());
    assert_eq!(summary.header, header());
    assert_eq!((summary.metas, summary.records), (3, 4));
    assert_eq!(summary.content_bytes, 5 + 7 + 7 + 11 + 9 + 4 + 300);
    assert_eq!(summary.sha256, bytes[bytes.len() - 32..]);
    assert_eq!(summary.sha256, <[u8; 32]>::from(Sha256::digest(&bytes[..bytes.len() - 32])));
    assert_eq!(forge(&parts(&bytes)), bytes, "the tests below change only what they say");
    let (items, summary) = read_all(&stream_with(&Header::default(), &[], FRAME_MAX)).unwrap();
    assert_eq!((items, summary.records, summary.header), (vec![], 0, Header::default()));
}

/// The format is frozen: the file holds a snapshot byte for byte, with comments.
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
    let sound = stream();
    for at in 0..sound.len() {
        for flip in [0x01, 0x80, 0xff] {
            let mut bytes = sound.clone();
            bytes[at] ^= flip;
            error(&bytes);
        }
    }
}

#[test]
fn truncated_and_extended_streams_are_rejected() {
    let sound = stream();
    for len in 0..sound.len() {
        assert_eq!(error(&sound[..len]), format!("{len}: the snapshot is cut off"));
    }
    for tail in [&b"\0"[..], &sound, &[0; 512]] {
        assert_eq!(error(&[&sound, tail].concat()), format!("{}: something follows the end", sound.len()));
    }
}

#[test]
fn missing_repeated_and_swapped_frames_are_detected() {
    let sound = stream();
    let frames = frames(&sound);
    for (place, frame) in frames.iter().enumerate() {
        let mut without = sound.clone();
        without.drain(frame.clone());
        error(&without);
        let twice = [&sound[..frame.end], &sound[frame.start..]].concat();
        error(&twice);
        if let Some(next) = frames.get(place + 1) {
            let swapped = [&sound[..frame.start], &sound[next.clone()], &sound[frame.clone()], &sound[next.end..]].concat();
            error(&swapped);
        }
    }
    let twice = [&sound[..frames[2].end], &sound[frames[2].start..]].concat();
    assert_eq!(error(&twice), format!("{}: frame 2 where frame 3 belongs", frames[2].end));
}

/// Streams whose checksums are right and whose content is not.
#[test]
fn forged_content_is_refused() {
    let sound = parts(&stream());
    let (last, end) = (sound.len() - 1, sound.len() - 2);
    let changed = |change: &dyn Fn(&mut Vec<Part>)| {
        let mut frames = sound.clone();
        change(&mut frames);
        error(&forge(&frames))
    };
    let ends_with = |text: String, what: &str| assert!(text.ends_with(what), "{text:?} instead of {what:?}");

    assert_eq!(changed(&|frames| frames[0].1[0] = 2), "snapshot format 2; this release reads 1");
    ends_with(changed(&|frames| frames[0].1[68] = 4), "the header has 5 bytes of version instead of 4");
    ends_with(changed(&|frames| frames[0].1[69] = 0xff), "the version is not UTF-8");
    ends_with(changed(&|frames| frames[0].1[27] = 0x80), "revision -9223372036854775799 compacted to 3");
    ends_with(changed(&|frames| frames[0].1[28] = 10), "revision 9 compacted to 10");
    ends_with(changed(&|frames| _ = frames.remove(0)), "the first frame is not a header");
    ends_with(changed(&|frames| frames.insert(1, sound[0].clone())), "a frame of kind 1 among the items");
    ends_with(changed(&|frames| frames[1].0 = 9), "a frame of unknown kind 9");
    ends_with(changed(&|frames| frames[1].1.clear()), "a frame of kind 2 with 0 bytes");
    ends_with(changed(&|frames| frames[1].1[0] = 9), "an item that does not fit its frame");
    ends_with(changed(&|frames| frames[1].1[1] = 200), "an item that does not fit its frame");
    ends_with(changed(&|frames| frames[1].1[4] = 0xff), "an item that does not fit its frame");
    ends_with(changed(&|frames| frames[1].1.push(1)), "an item that does not fit its frame");
    ends_with(changed(&|frames| frames.swap(1, 2)), r#"meta "" after "lease/7""#);
    ends_with(changed(&|frames| frames.swap(2, 3)), r#"meta "lease/7" after the first record"#);
    ends_with(changed(&|frames| _ = frames.remove(2)), "metas, records and bytes as [3, 4, 343], there were [2, 4, 325]");
    ends_with(changed(&|frames| frames[end].1[8] += 1), "metas, records and bytes as [3, 5, 343], there were [3, 4, 343]");
    ends_with(changed(&|frames| _ = frames[end].1.pop()), "a frame of kind 3 with 23 bytes");
    changed(&|frames| _ = frames.pop()); // the sha256 stands where a frame belongs; what it says there is chance
    ends_with(changed(&|frames| frames[last].1[3] = 1), "the end is not followed by the right padding");
    ends_with(changed(&|frames| _ = frames[last].1.pop()), "the end is not followed by the right padding");
    ends_with(changed(&|frames| frames[last].1.resize(512, 0)), "a frame of kind 4 with 512 bytes");

    let with = |item: fn() -> Vec<u8>| changed(&|frames| frames.insert(3, (kind::ITEMS, item())));
    fn raw(tag: u8, main: i64, len: u32) -> Vec<u8> {
        let mut out = vec![tag];
        out.put_i64_le(main);
        out.put_u32_le(0);
        out.put_u32_le(len);
        out.resize(RECORD_HEAD + len as usize, 0);
        out
    }
    ends_with(with(|| raw(2, 0, 0)), "record 0.0 in a snapshot of revision 9");
    ends_with(with(|| raw(2, 10, 0)), "record 10.0 in a snapshot of revision 9");
    ends_with(with(|| raw(2, 2, 0)), "record 2.0 after 2.0");
    ends_with(with(|| [raw(2, 1, 70_000), raw(2, 2, 0)].concat()), "several items in a frame of more than 64 KiB");
    ends_with(with(|| raw(2, 1, ITEM_MAX as u32 + 1)), "a frame of kind 2 with 33554450 bytes");
}

#[test]
fn a_wrong_length_does_not_allocate_memory() {
    let mut bytes = stream()[..MAGIC.len()].to_vec();
    bytes.extend(frame_head(kind::HEADER, 0, &header().encode()));
    bytes.extend(header().encode());
    let mut head = frame_head(kind::ITEMS, 1, b"");
    head[..4].copy_from_slice(&(ITEM_MAX as u32).to_le_bytes());
    bytes.extend(head);
    let mut frames = FrameReader { source: &bytes[..], path: "backup".into(), offset: 0, sequence: 0, sha: Sha256::new() };
    let found = frames.read_up_to(ITEM_MAX).unwrap();
    assert_eq!(found, bytes);
    assert!(found.capacity() <= 2 * FRAME_MAX, "{}", found.capacity());
    assert_eq!(error(&bytes), format!("{}: the snapshot is cut off", bytes.len()));
}

#[test]
fn a_refused_item_changes_nothing() {
    let refusal = |encoder: &mut Encoder, item: &Item| encoder.push(item).unwrap_err().to_string();
    let mut encoder = Encoder::new(&header()).unwrap();
    encoder.push(&meta("b", "")).unwrap();
    assert!(refusal(&mut encoder, &meta("b", "")).ends_with(r#"meta "b" after "b""#));
    let large = Item::Meta { key: Bytes::from_static(b"c"), value: vec![0; ITEM_MAX].into() };
    assert!(refusal(&mut encoder, &large).ends_with("an item of 33554433 bytes; at most 33554432 are allowed"));
    encoder.push(&record(2, 0, "x")).unwrap();
    assert!(refusal(&mut encoder, &meta("c", "")).ends_with(r#"meta "c" after the first record"#));
    assert!(refusal(&mut encoder, &record(2, 0, "x")).ends_with("record 2.0 after 2.0"));
    assert!(refusal(&mut encoder, &record(10, 0, "x")).ends_with("record 10.0 in a snapshot of revision 9"));
    encoder.finish();
    assert!(refusal(&mut encoder, &record(3, 0, "x")).contains("after the end"));
    let bytes: Vec<u8> = std::iter::from_fn(|| encoder.next_chunk()).flatten().collect();
    assert_eq!(bytes, stream_with(&header(), &[meta("b", ""), record(2, 0, "x")], FRAME_MAX));

    assert!(Encoder::new(&Header { version: "x".repeat(65), ..header() }).is_err());
    assert!(Encoder::new(&Header { version: "x".repeat(64), ..header() }).is_ok());
    assert!(Encoder::new(&Header { revision: -1, ..header() }).is_err());
    assert!(Encoder::new(&Header { compact_revision: 10, ..header() }).is_err());
}

/// The largest item, those around the size of a frame, and that chunks are bounded and must be taken.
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
fn an_item_that_fails_ends_the_snapshot() {
    let items = [Ok(meta("a", "b")), Err(Error::Stopped), Ok(meta("c", "d"))];
    let mut out = vec![];
    assert!(matches!(write(&header(), items, &mut out, Path::new("backup")), Err(Error::Stopped)));
    assert!(read_all(&out).is_err());
}

#[test]
fn files() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("backup");
    let mut file = File::create(&path).unwrap();
    let written = write(&header(), sample().into_iter().map(Ok), &mut file, &path).unwrap();
    assert_eq!(verify(&path).unwrap(), written);
    assert_eq!(std::fs::metadata(&path).unwrap().len(), written.size);
    file.write_all(b"x").unwrap();
    let error = verify(&path).unwrap_err().to_string();
    assert_eq!(error, format!("{} is damaged at byte {}: something follows the end", path.display(), written.size));
    std::fs::write(&path, b"GIF89a, surely").unwrap();
    assert_eq!(verify(&path).unwrap_err().to_string(), format!("{}: the file is not a snapshot", path.display()));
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

/// A source that gives a few bytes at a time and is interrupted in between.
struct Dribble<'a>(&'a [u8], usize);

impl Read for Dribble<'_> {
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
    fn any_items_survive(items in items(), frame_max in 1usize..3000) {
        let header = Header { revision: 50, ..header() };
        let bytes = stream_with(&header, &items, frame_max);
        prop_assert_eq!(bytes.len() % 512, 32);
        let mut decoder = Decoder::new(Dribble(&bytes, 0), Path::new("backup")).unwrap();
        for item in &items {
            let read = decoder.next_item().unwrap();
            prop_assert_eq!(read.as_ref(), Some(item));
        }
        prop_assert_eq!(decoder.next_item().unwrap(), None);
    }

    #[test]
    fn foreign_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..600), valid_start in any::<bool>()) {
        let start = if valid_start { MAGIC.to_vec() } else { vec![] };
        error(&[start, bytes].concat());
    }

    /// Right checksums around anything: reaches what lies behind them.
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
        let sound = stream();
        let at = at % sound.len();
        let mut bytes = sound.clone();
        for (byte, damage) in bytes[at..].iter_mut().zip(damage) {
            *byte = damage;
        }
        prop_assume!(bytes != sound);
        error(&bytes);
    }
}
