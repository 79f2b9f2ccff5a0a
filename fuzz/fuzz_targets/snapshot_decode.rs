//! For any input, the snapshot decoder must return items or an error, without a panic or excessive memory use, and the encoder must accept
//! all decoded items.
//!
//! Checksums would make the decoder reject nearly every input early, so each input is tried twice: unchanged, and split into frames with
//! correct lengths, sequence numbers and checksums. For the second attempt, each frame is read from the input as a kind byte, a two-byte
//! length and the payload. The framing is reimplemented from the table in the module docs of `state/snapshot.rs`.

#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use quorate::internals::snapshot::{self, Decoder, Item};
use sha2::{Digest, Sha256};

/// Returns the header and the items if the whole stream is valid.
fn decode(bytes: &[u8]) -> Option<(snapshot::Header, Vec<Item>)> {
    let mut decoder = Decoder::new(bytes, Path::new("input")).ok()?;
    let mut items = Vec::new();
    while let Some(item) = decoder.next_item().ok()? {
        items.push(item);
    }
    Some((decoder.header().clone(), items))
}

fn framed(mut input: &[u8]) -> Vec<u8> {
    let mut out = b"\x89QSNAP\r\n".to_vec();
    let mut sequence = 0u64;
    while let Some(([kind, low, high], rest)) = input.split_first_chunk() {
        let (payload, rest) = rest.split_at(usize::from(u16::from_le_bytes([*low, *high])).min(rest.len()));
        let start = out.len();
        out.extend((payload.len() as u32).to_le_bytes());
        out.push(*kind);
        out.extend(sequence.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&out[start..]), payload);
        out.extend(crc.to_le_bytes());
        out.extend(payload);
        sequence += 1;
        input = rest;
    }
    let sha256 = Sha256::digest(&out);
    out.extend(sha256);
    out
}

fuzz_target!(|input: &[u8]| {
    let _ = decode(input);
    if let Some((header, items)) = decode(&framed(input)) {
        // The items may be split into frames differently, so the test compares the items and not the bytes.
        let mut again = Vec::new();
        snapshot::write(&header, items.iter().cloned().map(Ok), &mut again, Path::new("again")).expect("decoded items can be encoded");
        assert_eq!(decode(&again), Some((header, items)));
    }
});
