//! Reading an arbitrary etcd database or WAL must return items or an error, without a panic or excessive memory use.
//!
//! Nearly every raw input would be rejected early for a wrong checksum or page number, so the target also wraps the input in valid framing.
//! The formats are reimplemented from the tables in the module docs of `storage/bolt.rs` and `etcd_data/log.rs`.

#![no_main]

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use quorate::internals::{read_etcd_database, read_etcd_log};

const PAGE_BYTES: usize = 1024;

/// A per-process directory in shared memory.
static DIR: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir = Path::new("/dev/shm").join(format!("quorate-fuzz-{}", std::process::id()));
    std::fs::create_dir_all(dir.join("wal")).expect("failed to create the directory");
    dir
});

/// Builds a database: two meta pages, then the input as pages, the first of which is the root.
fn database(input: &[u8]) -> Vec<u8> {
    let pages = 2 + input.len().div_ceil(PAGE_BYTES).max(1);
    let mut file = Vec::with_capacity(pages * PAGE_BYTES);
    for transaction in 0..2_u64 {
        let mut meta = Vec::new();
        meta.extend([0xed0c_daed_u32, 2, PAGE_BYTES as u32, 0].iter().flat_map(|field| field.to_le_bytes()));
        meta.extend([2, 0, u64::MAX, pages as u64, transaction].iter().flat_map(|field| field.to_le_bytes()));
        let sum = meta.iter().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
        file.extend(transaction.to_le_bytes());
        file.extend([4, 0, 0, 0, 0, 0, 0, 0]);
        file.extend(meta);
        file.extend(sum.to_le_bytes());
        file.resize((transaction as usize + 1) * PAGE_BYTES, 0);
    }
    file.extend(input);
    file.resize(pages * PAGE_BYTES, 0);
    for page in 2..pages {
        file[page * PAGE_BYTES..][..8].copy_from_slice(&(page as u64).to_le_bytes());
    }
    file
}

/// Builds a WAL from the input, which is read as entries with a two-byte length prefix.
fn log(mut input: &[u8]) -> Vec<u8> {
    let (mut file, mut crc) = (Vec::new(), 0);
    while let Some(([low, high], rest)) = input.split_first_chunk() {
        let (data, rest) = rest.split_at(usize::from(u16::from_le_bytes([*low, *high])).min(rest.len()));
        crc = crc32c::crc32c_append(crc, data);
        let mut record = vec![8, 2, 16];
        varint(crc, &mut record);
        record.push(26);
        varint(data.len() as u32, &mut record);
        record.extend(data);
        let padding = record.len().wrapping_neg() % 8;
        let mark = if padding > 0 { 0x80 | padding as u64 } else { 0 };
        file.extend((record.len() as u64 | mark << 56).to_le_bytes());
        file.extend(record);
        file.resize(file.len() + padding, 0);
        input = rest;
    }
    file
}

fn varint(mut number: u32, out: &mut Vec<u8>) {
    while number > 127 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

fuzz_target!(|input: &[u8]| {
    let Some((kind, input)) = input.split_first() else { return };
    let (path, bytes) = match kind % 4 {
        0 => (DIR.join("db"), input.to_vec()),
        1 => (DIR.join("db"), database(input)),
        2 => (DIR.join("wal/0.wal"), input.to_vec()),
        _ => (DIR.join("wal/0.wal"), log(input)),
    };
    std::fs::write(&path, bytes).expect("failed to write the input file");
    let _ = if kind % 4 < 2 { read_etcd_database(&path) } else { read_etcd_log(&DIR.join("wal")) };
});
