//! Encodes the state at one log position as chunks of [the snapshot format](crate::state::snapshot), in bounded steps.
//!
//! [`SnapshotStart`] is taken between two entries: it pins the revision against compaction and copies the metadata, both as of the same
//! entry. [`SnapshotWriter`] then reads the history up to that revision while the member keeps running.
//!
//! ```text
//! start = machine.begin_snapshot()?                          revision 900 pinned, entry 17, leases, alarms, membership
//! writer = SnapshotWriter::new(cluster, member, now, start)?
//! while !writer.is_finished() { send(writer.step()?) }
//! ```
//!
//! # Invariants
//! - A snapshot has exactly the records that survive the compaction named in its header. Compacted records that still await removal are
//!   left out, because some of them may disappear during the scan: the snapshot could then contain a key's put but not its deletion. A
//!   compaction that is requested during the scan waits for the scan, unless space runs out and the snapshot is aborted.
//! - A step produces about [`STEP_BYTES`], exceeded by at most one item.

use std::collections::{VecDeque, btree_map};

use bytes::{Bytes, BytesMut};

use crate::error::Result;
use crate::state::mvcc::Pin;
use crate::state::snapshot::{Encoder, Header, Item, LogPosition, Trailer};
use crate::storage::Revision;

use crate::raft::machine::snapshots::SnapshotStart;

/// Bytes produced per step, which takes about a third of a millisecond. The next step runs once these have been consumed.
pub(super) const STEP_BYTES: usize = 128 << 10;

/// The size of a snapshot's trailing SHA-256.
const CHECKSUM_BYTES: usize = 32;

/// Encodes a snapshot in bounded steps.
pub(crate) struct SnapshotWriter {
    encoder: Encoder,
    metas: btree_map::IntoIter<Vec<u8>, Bytes>,
    /// Pins the snapshot's revision.
    pin: Pin,
    /// The revision of the last compaction when the snapshot began.
    compacted: i64,
    /// Pins the history from `compacted` on. If space runs out, the store revokes `floor` before `pin`, so a step checks only `floor`.
    floor: Pin,
    /// The next revision to write.
    next: Revision,
    /// The encoder's latest chunk. It is held back in case it is the final one, which ends with the checksum. As in etcd, the checksum is
    /// sent in a chunk of its own.
    last: Bytes,
    finished: bool,
    /// The [pieces](Self::piece) that may still be in flight, oldest first. They are kept so that their buffers can be reused.
    pieces: VecDeque<Bytes>,
}

impl SnapshotWriter {
    /// Starts a member's snapshot. `created` is Unix time in seconds.
    ///
    /// # Errors
    /// Returns the encoder's errors.
    pub fn new(cluster_id: u64, member_id: u64, created: u64, start: SnapshotStart) -> Result<SnapshotWriter> {
        SnapshotWriter::with_trailer(cluster_id, member_id, created, start, Trailer::Sha256)
    }

    /// As [`new`](Self::new), for a transfer to another member. `trailer` selects the last 32 bytes: the SHA-256, or zeros in its place.
    pub fn with_trailer(cluster_id: u64, member_id: u64, created: u64, start: SnapshotStart, trailer: Trailer) -> Result<SnapshotWriter> {
        let SnapshotStart { pin, floor, compacted, position, metas, .. } = start;
        let applied = position.log_id;
        let header = Header {
            cluster_id,
            member_id,
            revision: pin.at(),
            compact_revision: compacted,
            applied: LogPosition { term: applied.map_or(0, |id| *id.leader_id), node: 0, index: applied.map_or(0, |id| id.index) },
            created_unix_s: created,
            version: env!("CARGO_PKG_VERSION").into(),
        };
        let encoder = Encoder::with_trailer(&header, trailer)?;
        let metas = metas.into_iter();
        Ok(SnapshotWriter {
            encoder,
            metas,
            pin,
            compacted,
            floor,
            next: Revision::default(),
            last: Bytes::new(),
            finished: false,
            pieces: VecDeque::new(),
        })
    }

    /// Whether all chunks have been produced.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Joins the small chunks of several steps into one *piece* of about `bytes`, which a transfer sends as one message. The result is
    /// empty only if the snapshot is already finished.
    ///
    /// # Errors
    /// As [`step`](Self::step).
    pub fn piece(&mut self, bytes: usize) -> Result<Bytes> {
        // Reuse the oldest piece's buffer once it has been sent, which leaves `pieces` with the only reference. The allocator would return
        // a freed buffer of this size to the kernel, and fresh pages cost more than the encoding.
        let unused = self.pieces.pop_front_if(|oldest| oldest.is_unique()).and_then(|oldest| oldest.try_into_mut().ok());
        let mut piece = unused.unwrap_or_else(|| BytesMut::with_capacity(bytes + STEP_BYTES));
        piece.clear();

        while piece.len() < bytes && !self.finished {
            self.step()?.iter().for_each(|chunk| piece.extend_from_slice(chunk));
        }

        let piece = piece.freeze();
        self.pieces.push_back(piece.clone());
        Ok(piece)
    }

    /// Produces the next chunks, reading from disk. Returns no chunks if all records that the step has read were compacted.
    ///
    /// # Errors
    /// Errors from reading the history; `Compacted` if the store has revoked the pin on the history.
    pub fn step(&mut self) -> Result<VecDeque<Bytes>> {
        let chunks = self.encode_step();
        self.floor.validate(chunks)
    }

    fn encode_step(&mut self) -> Result<VecDeque<Bytes>> {
        let mut chunks = VecDeque::new();
        let mut bytes = 0;
        // The metadata comes first.
        for (key, value) in self.metas.by_ref() {
            self.encoder.push(&Item::Meta { key: key.into(), value })?;
            bytes += take_chunks(&mut self.encoder, &mut self.last, &mut chunks);
            if bytes >= STEP_BYTES {
                return Ok(chunks);
            }
        }

        // Then the records, from where the previous step has stopped.
        let end = Revision { main: self.pin.at() + 1, sub: 0 };
        let SnapshotWriter { encoder, pin, compacted, next, last, .. } = self;
        pin.store().history().scan(*next, end, &mut |revision, record| {
            let Revision { main, sub } = revision;
            if pin.store().is_kept(*compacted, revision, record)? {
                encoder.push(&Item::Record { main, sub, tombstone: record.tombstone, bytes: record.bytes.clone() })?;
                bytes += take_chunks(encoder, last, &mut chunks);
            } else {
                // Skipped records count too: they took as long to read.
                bytes += record.bytes.len();
            }
            *next = Revision { main, sub: sub + 1 };
            Ok(bytes < STEP_BYTES)
        })?;
        if bytes >= STEP_BYTES {
            return Ok(chunks);
        }

        // All records are encoded. Finish, with the checksum in a chunk of its own.
        self.encoder.finish();
        take_chunks(&mut self.encoder, &mut self.last, &mut chunks);
        let sum = self.last.split_off(self.last.len().saturating_sub(CHECKSUM_BYTES));
        chunks.extend([std::mem::take(&mut self.last), sum].into_iter().filter(|chunk| !chunk.is_empty()));
        self.finished = true;
        Ok(chunks)
    }
}

/// Moves the encoder's finished chunks to `chunks`, except for the newest, which is held back in `last`. Returns the number of bytes taken
/// from the encoder.
fn take_chunks(encoder: &mut Encoder, last: &mut Bytes, chunks: &mut VecDeque<Bytes>) -> usize {
    let mut bytes = 0;
    while let Some(chunk) = encoder.next_chunk() {
        bytes += chunk.len();
        let before = std::mem::replace(last, chunk);
        if !before.is_empty() {
            chunks.push_back(before);
        }
    }
    bytes
}
