//! The messages in etcd's WAL and `.snap` files. etcd encodes their scalar fields even if they are zero. Marking a field as `required`
//! makes prost do the same.

use bytes::Bytes;
use prost::Message;

/// The values of [`Record::kind`].
pub(super) const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
pub(super) const HARD_STATE: i64 = 3;
pub(super) const CHECKSUM: i64 = 4;
pub(super) const SNAPSHOT: i64 = 5;

/// The values of [`Entry::kind`] that etcd writes.
pub(super) const COMMAND: i32 = 0;
pub(super) const CONF_CHANGE: i32 = 1;

/// A record of the WAL. `kind` says which message `data` holds, such as an [`Entry`] or a [`HardState`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(int64, required, tag = "1")]
    pub kind: i64,
    #[prost(uint32, required, tag = "2")]
    pub crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Entry {
    #[prost(int32, required, tag = "1")]
    pub kind: i32,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    #[prost(uint64, required, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// The WAL's record of a `.snap` file. Such a file holds Raft's configuration and the *v2 store*, the legacy tree in which etcd 3.5 keeps
/// its member list. The keys and values of the v3 API are not in it.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Snapshot {
    #[prost(uint64, required, tag = "1")]
    pub index: u64,
    #[prost(uint64, required, tag = "2")]
    pub term: u64,
    /// Missing before etcd 3.5.
    #[prost(message, optional, tag = "3")]
    pub configuration: Option<Configuration>,
}

impl Snapshot {
    pub fn file_name(&self) -> String {
        format!("{:016x}-{:016x}.snap", self.term, self.index)
    }
}

/// The members as Raft knows them.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Configuration {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Metadata {
    #[prost(uint64, required, tag = "1")]
    pub member_id: u64,
    #[prost(uint64, required, tag = "2")]
    pub cluster_id: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct HardState {
    #[prost(uint64, required, tag = "1")]
    pub term: u64,
    #[prost(uint64, required, tag = "2")]
    pub vote: u64,
    #[prost(uint64, required, tag = "3")]
    pub committed: u64,
}

/// A `.snap` file. `data` is an encoded [`SnapContent`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct SnapFile {
    #[prost(uint32, required, tag = "1")]
    pub crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub data: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct SnapContent {
    /// The v2 store, in JSON.
    #[prost(bytes = "bytes", tag = "1")]
    pub store: Bytes,
    #[prost(message, required, tag = "2")]
    pub metadata: SnapMetadata,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct SnapMetadata {
    #[prost(message, required, tag = "1")]
    pub configuration: Configuration,
    #[prost(uint64, required, tag = "2")]
    pub index: u64,
    #[prost(uint64, required, tag = "3")]
    pub term: u64,
}

/// A request to the v2 store. etcd 3.5 also publishes member attributes and the cluster version in this form.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    pub method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
    #[prost(bool, tag = "5")]
    pub is_directory: bool,
    /// The conditions of a compare-and-swap or a compare-and-delete.
    #[prost(bytes = "bytes", tag = "6")]
    pub previous_value: Bytes,
    #[prost(uint64, tag = "7")]
    pub previous_index: u64,
    /// In nanoseconds since the Unix epoch; 0 for a permanent key.
    #[prost(int64, tag = "9")]
    pub expiry: i64,
    #[prost(bool, tag = "12")]
    pub is_recursive: bool,
}

impl V2Request {
    /// Decodes an entry's data, if it targets the v2 store. v3 requests never set field 2, so a non-empty `method` identifies a v2 request.
    pub(super) fn parse(data: &Bytes) -> Option<V2Request> {
        V2Request::decode(data.clone()).ok().filter(|request| !request.method.is_empty())
    }
}
