//! Writes a snapshot: from the state at one point of the log to chunks of [the format](crate::snapshot), a bounded step at a time.
//!
//! [`SnapshotStart`] is taken between two entries: it holds the revision and a copy of what is stored beside the history, both of the same entry.
//! [`SnapshotWriter`] then reads the history up to it, while the member goes on.
//!
//! ```text
//! start = machine.begin_snapshot()?                          revision 900 held, entry 17, leases, alarms, membership
//! writer = SnapshotWriter::new(cluster, member, 0, start)?
//! while !writer.is_finished() { send(writer.step()?) }
//! ```
//!
//! # Invariants
//! - A snapshot has exactly the history that the compaction which it records keeps: what that has yet to remove is left out, for a part of it may
//!   disappear meanwhile, such as the deletion of a key whose put was written before. A compaction that is requested meanwhile waits.
//! - A step makes about [`STEP_BYTES`], or one item more.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Result;
use crate::mvcc::Pin;
use crate::snapshot::{Encoder, Header, Item, LogPosition};
use crate::storage::Revision;

use super::{PIECE_BYTES, SnapshotTransfers};
use crate::raft::machine::Position;

/// Bytes of a snapshot that are made in one step, in a third of a millisecond. The next are made when these were taken.
pub(super) const STEP_BYTES: usize = 128 << 10;

/// The checksum behind a snapshot: a SHA-256.
const CHECKSUM_BYTES: usize = 32;

/// The point of the log that a snapshot is made of.
pub(crate) struct SnapshotStart {
    pub pin: Pin,
    /// Holds the history between the last compaction and the pin.
    pub floor: Pin,
    pub compacted: i64,
    pub position: Position,
    /// What is stored beside the history, by ascending name.
    pub metas: BTreeMap<Vec<u8>, Bytes>,
    pub transfers: Arc<SnapshotTransfers>,
}

/// See the [module](self).
pub(crate) struct SnapshotWriter {
    encoder: Encoder,
    metas: VecDeque<(Bytes, Bytes)>,
    pin: Pin,
    compacted: i64,
    /// Held until the end, for its drop.
    _floor: Pin,
    /// The records before it are written.
    next: Revision,
    /// The newest chunk: the last one has the checksum at its end, which goes into a part of its own.
    last: Bytes,
    finished: bool,
}

impl SnapshotWriter {
    /// Begins the snapshot of a member. `created` is in seconds since 1970.
    ///
    /// # Errors
    /// Those of the encoder.
    pub fn new(cluster_id: u64, member_id: u64, created: u64, start: SnapshotStart) -> Result<SnapshotWriter> {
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
        let encoder = Encoder::new(&header)?;
        let metas = metas.into_iter().map(|(key, value)| (key.into(), value)).collect();
        Ok(SnapshotWriter { encoder, metas, pin, compacted, _floor: floor, next: Revision::default(), last: Bytes::new(), finished: false })
    }

    /// Whether all chunks have been made.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Makes the next chunks in one piece, for a member: each piece costs a round trip. Empty only after the last.
    ///
    /// # Errors
    /// As [`step`](Self::step).
    pub fn piece(&mut self) -> Result<Bytes> {
        let mut piece = Vec::with_capacity(PIECE_BYTES + STEP_BYTES);
        while piece.len() < PIECE_BYTES && !self.finished {
            self.step()?.iter().for_each(|chunk| piece.extend_from_slice(chunk));
        }
        Ok(piece.into())
    }

    /// Makes the next chunks; none, if all that it has read is compacted. It reads from the disk.
    ///
    /// # Errors
    /// What reading the history fails with.
    pub fn step(&mut self) -> Result<VecDeque<Bytes>> {
        let mut chunks = VecDeque::new();
        let mut bytes = 0;
        while let Some((key, value)) = self.metas.pop_front() {
            self.encoder.push(&Item::Meta { key, value })?;
            bytes += take_chunks(&mut self.encoder, &mut self.last, &mut chunks);
            if bytes >= STEP_BYTES {
                return Ok(chunks);
            }
        }
        let end = Revision { main: self.pin.at() + 1, sub: 0 };
        let SnapshotWriter { encoder, pin, compacted, next, last, .. } = self;
        pin.store().history().scan(*next, end, &mut |revision, record| {
            let Revision { main, sub } = revision;
            if pin.store().is_kept(*compacted, revision, record)? {
                encoder.push(&Item::Record { main, sub, tombstone: record.tombstone, bytes: record.bytes.clone() })?;
                bytes += take_chunks(encoder, last, &mut chunks);
            } else {
                // It took as long to read.
                bytes += record.bytes.len();
            }
            *next = Revision { main, sub: sub + 1 };
            Ok(bytes < STEP_BYTES)
        })?;
        if bytes >= STEP_BYTES {
            return Ok(chunks);
        }
        self.encoder.finish();
        take_chunks(&mut self.encoder, &mut self.last, &mut chunks);
        let sum = self.last.split_off(self.last.len().saturating_sub(CHECKSUM_BYTES));
        chunks.extend([std::mem::take(&mut self.last), sum].into_iter().filter(|chunk| !chunk.is_empty()));
        self.finished = true;
        Ok(chunks)
    }
}

/// Moves the encoder's finished chunks to `chunks`, except for the newest. Returns how many bytes there were.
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
