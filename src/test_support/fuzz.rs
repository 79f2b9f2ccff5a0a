//! Fuzz targets for private parsers. Not part of the API.

use bytes::Bytes;

pub use crate::api::gateway::fuzz::json_gateway;
pub use crate::api::transport::fuzz::grpc_frames;
#[cfg(feature = "tls")]
pub use crate::net::tls::fuzz::certificate_chain;
pub use crate::state::auth::fuzz::token_parse;
pub use crate::storage::history::fuzz::block_decode;

use crate::embed::EmbedConfig;
use crate::embed::bootstrap::state_file;
use crate::proto::{EncodedKv, leading_key};
use crate::raft::{decode_payload, encode_payload};
use crate::state::lease::Lease;
use crate::storage::dir;
use crate::storage::keys::Key;
use crate::storage::sled::log_check;
use crate::util::checksum::crc32c;

/// Fuzzes the parsers that are too small for their own target. The first byte selects the parser.
pub fn small_parsers(input: &[u8]) {
    const PARSERS: [fn(&[u8]); 8] =
        [dir::fuzz, state_file::fuzz, EmbedConfig::fuzz, log_check::fuzz, payload, key_value, lease, storage_key];
    if let Some((choice, input)) = input.split_first() {
        PARSERS[usize::from(*choice) % PARSERS.len()](input);
    }
}

/// A log entry is either rejected or round-trips.
fn payload(input: &[u8]) {
    if let Ok(payload) = decode_payload(Bytes::copy_from_slice(input)) {
        let encoded = encode_payload(&payload);
        assert_eq!(decode_payload(encoded.clone()).map(|again| encode_payload(&again)), Ok(encoded));
    }
}

/// The crate's key-value parser agrees with prost's.
fn key_value(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    let _ = leading_key(&bytes);
    let encoded = EncodedKv::from_encoded(bytes);
    let ours = encoded.view().ok().map(|kv| (kv.key, kv.value, [kv.create_revision, kv.mod_revision, kv.version, kv.lease]));
    let theirs = encoded.decode().ok();
    assert_eq!(ours, theirs.as_ref().map(|kv| (&kv.key[..], &kv.value[..], [kv.create_revision, kv.mod_revision, kv.version, kv.lease])));
}

/// A lease with a valid checksum has exactly one encoding.
fn lease(input: &[u8]) {
    let bytes = [input, &crc32c(input).to_le_bytes()].concat();
    assert!(Lease::decode(&bytes).ok().is_none_or(|lease| lease.encode()[..] == bytes));
}

/// A storage key has exactly one encoding.
fn storage_key(input: &[u8]) {
    assert!(Key::decode(input).is_none_or(|key| key.encode() == input));
}
