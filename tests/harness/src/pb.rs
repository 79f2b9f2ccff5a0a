//! The generated types and clients that the tests use, in one place.
//!
//! All other files in `tests/` import them from here, and decode key-value pairs only with [`kv`], because the crate's own types hold a pair in
//! its encoded form.

pub use quorate::proto::etcdserverpb::*;
pub use quorate::proto::mvccpb::Event;
pub use quorate::proto::{EncodedKv as WireKv, KeyValue};

/// Decodes a key-value pair of a response.
pub fn kv(wire: &WireKv) -> KeyValue {
    wire.decode().expect("a member sends well-formed pairs")
}
