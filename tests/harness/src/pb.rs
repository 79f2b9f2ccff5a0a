//! The generated types and clients that the tests use, in one place.
//!
//! quorate's types hold a key-value pair in its encoded form; [`kv`] decodes it.

pub use quorate::proto::etcdserverpb::*;
pub use quorate::proto::mvccpb::Event;
pub use quorate::proto::{EncodedKv as WireKv, KeyValue};

/// Decodes a key-value pair of a response.
pub fn kv(wire: &WireKv) -> KeyValue {
    wire.decode().expect("a member sends well-formed pairs")
}
