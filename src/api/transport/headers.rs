//! Accounts for the memory of request headers and frames before the server sees them.
//!
//! h2 buffers a request's headers until the server *accepts* the request, that is, takes it from h2. The headers can be as large as a token
//! that lists all of a user's groups. [`HeaderMeter`] inspects the incoming bytes to measure each *block*, which is the encoded headers of
//! one request:
//!
//! ```text
//! HEADERS 16 KiB | CONTINUATION 16 KiB | CONTINUATION ..     one block: counted from its first byte
//! HEADERS 90 B | DATA .. | HEADERS 70 B | ..                 small blocks, the common case: not counted
//! ```
//!
//! Headers are compressed: a single byte can refer to a previously seen field, which takes memory of its own when decoded. Each byte of a
//! block therefore counts as [`EXPANSION`] bytes, capped at the memory of the largest possible block.
//!
//! h2 reads all available data from the socket before it yields a request, and closes the connection if too many frames pile up. The meter
//! therefore also [pauses](HeaderMeter::is_full) reading until the connection's task has handled the frames read so far.
//!
//! The meter also holds the [`DrainFilter`], which hides some frames from h2 during a graceful shutdown. That filter starts in the middle
//! of the byte stream, and only the meter knows where the next frame begins.
//!
//! # Invariants
//! - The estimate is released once all received requests have been accepted. Each is then a *call*, which counts its headers exactly.
//! - A connection whose headers exceed [their limits](Charge::resize_headers) is closed.
//!
//! # Caveats
//! - The estimate assumes the worst case. A client that sends about 700 requests with 5 KiB of headers each, without reading its responses,
//!   is disconnected.

use std::io;

use super::drain::DrainFilter;
use crate::budget::memory::Charge;
use crate::net::http2::{FRAME_HEAD, FramePart, FrameScanner, HEADER_LIST_MAX, HEADERS, stream_id};

/// Header blocks up to this size are not counted. Each stream may use this much memory in addition to its other state.
const BLOCK_FREE: usize = 1 << 10;

/// Worst-case decoded size of one byte of a block: one entry in a field list.
const EXPANSION: usize = 72;

/// Maximum memory of a block: its bytes in a buffer that has doubled, plus the decoded fields.
const BLOCK_MAX: usize = 4 * HEADER_LIST_MAX as usize;

/// A *batch* is the frames read since the last pause. Reading pauses once a batch reaches this number of frames, or this estimated memory
/// of complete header blocks.
const BATCH_FRAMES: usize = 1024;
const BATCH_BYTES: usize = 4 << 20;

const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// Measures the header blocks in the bytes that h2 reads.
pub(super) struct HeaderMeter {
    frames: FrameScanner,
    /// Whether the current frame belongs to a header block.
    is_block: bool,
    /// The bytes of the latest header block that have been read so far.
    block: usize,
    /// Whether more frames of the latest block will follow.
    is_open: bool,
    /// Estimated memory of the *waiting* blocks: those that precede the latest block, and whose requests have not been accepted yet.
    waiting: usize,
    /// The current batch: `.0` is its number of frames, and `.1` the estimated memory of its complete header blocks.
    batch: (usize, usize),
    /// Charges the memory pool with the estimate for the waiting blocks and the latest one.
    held: Charge,
    /// Whether the header of any frame has arrived.
    pub has_frames: bool,
    /// The highest stream id that the client has opened.
    last_stream: u32,
    /// Set once a graceful shutdown of the connection has [begun](Self::begin_drain).
    pub drain: Option<DrainFilter>,
}

impl HeaderMeter {
    pub fn new(held: Charge) -> Self {
        HeaderMeter {
            frames: FrameScanner::of_client(),
            is_block: false,
            block: 0,
            is_open: false,
            waiting: 0,
            batch: (0, 0),
            held,
            has_frames: false,
            last_stream: 0,
            drain: None,
        }
    }

    /// Measures the next bytes that h2 is about to read.
    ///
    /// # Errors
    /// If the connection's headers exceed the limit.
    pub fn read(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some(part) = self.frames.next_part(&mut bytes) {
            match part {
                FramePart::Head(head) => self.begin_frame(head),
                FramePart::Payload(len) if self.is_block => {
                    self.block += len;
                    self.count()?;
                }
                FramePart::Payload(_) => {}
            }
        }
        Ok(())
    }

    fn begin_frame(&mut self, head: [u8; FRAME_HEAD]) {
        let [_, _, _, kind, flags, ..] = head;
        self.has_frames = true;
        self.is_block = matches!(kind, HEADERS | CONTINUATION);
        self.batch.0 += 1;
        // A HEADERS frame begins a new block, so the previous block is complete.
        if kind == HEADERS {
            self.batch.1 += estimate(self.block);
            self.waiting += estimate(self.block);
            self.block = 0;
            self.last_stream = self.last_stream.max(stream_id(&head));
        }
        if self.is_block {
            self.is_open = flags & END_HEADERS == 0;
        }
    }

    /// Updates the charge to the current estimate. Fails if that exceeds the limit.
    fn count(&mut self) -> io::Result<()> {
        let estimate = self.waiting + estimate(self.block);
        if estimate == self.held.bytes() || self.held.resize_headers(estimate) {
            Ok(())
        } else {
            Err(io::Error::other("request headers exceed the memory limit"))
        }
    }

    /// Whether reading has to pause until [`resume`](Self::resume).
    pub fn is_full(&self) -> bool {
        self.batch.0 >= BATCH_FRAMES || self.batch.1 >= BATCH_BYTES
    }

    pub fn resume(&mut self) {
        self.batch = (0, 0);
    }

    /// Starts to [filter](DrainFilter) the frames. Returns false if h2 has read part of a frame header; try again after the next read.
    pub fn begin_drain(&mut self) -> bool {
        self.drain = self.frames.payload_left().map(|left| DrainFilter::new(left, self.last_stream));
        self.drain.is_some()
    }

    /// Whether any block is counted.
    pub fn is_counting(&self) -> bool {
        self.held.bytes() > 0
    }

    /// Releases the estimate for complete blocks. Call it once their requests have been accepted and are counted by their calls.
    pub fn accepted(&mut self) {
        self.waiting = 0;
        // Release the latest block too if it is complete: no more of its frames will follow, and none of them is partly read.
        // `payload_left` is `None` within the next frame's header, which also means that the previous frame is complete.
        if !self.is_open && (!self.is_block || self.frames.payload_left().is_none_or(|left| left == 0)) {
            self.block = 0;
        }
        // The count only decreases here, so the result can be ignored.
        self.held.resize_headers(estimate(self.block));
    }
}

/// The worst-case memory of a block of this size.
fn estimate(block: usize) -> usize {
    if block <= BLOCK_FREE { 0 } else { (block * EXPANSION).min(BLOCK_MAX) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::super::testing::raw::{DATA, frame, hello};
    use super::*;
    use crate::budget::memory::{ClientMemory, HEADER_BYTES_MAX, Part};

    fn meter() -> (HeaderMeter, Arc<ClientMemory>) {
        let memory = Arc::new(ClientMemory::default());
        (HeaderMeter::new(memory.charge(Part::Headers, 0)), memory)
    }

    #[test]
    fn blocks_are_measured_at_any_chunk_size() {
        let bytes = [
            hello(&[(4, 5)]),
            frame(HEADERS, END_HEADERS, 1, &[1; BLOCK_FREE]),
            frame(DATA, 0, 1, &[1; 5000]),
            frame(HEADERS, END_HEADERS, 3, &[9; 2000]),
            frame(HEADERS, 0, 5, &[9; 1000]),
            frame(CONTINUATION, 0, 5, &[9; 500]),
        ];
        let bytes = bytes.concat();
        for size in [1, 2, 7, 9, 1000, bytes.len()] {
            let (mut meter, memory) = meter();
            assert!(!meter.is_counting());
            bytes.chunks(size).for_each(|chunk| meter.read(chunk).unwrap());
            assert_eq!(memory.used(Part::Headers), 3500 * EXPANSION, "in chunks of {size}");
            // The last block is incomplete.
            meter.accepted();
            assert_eq!(memory.used(Part::Headers), 1500 * EXPANSION);
            meter.read(&frame(CONTINUATION, END_HEADERS, 5, &[9; 500])).unwrap();
            meter.accepted();
            assert!(!meter.is_counting());
        }
    }

    #[test]
    fn excess_headers_close_the_connection() {
        let (mut meter, memory) = meter();
        meter.read(&hello(&[])).unwrap();
        let block = frame(HEADERS, END_HEADERS, 1, &[1; 16 << 10]);
        let read = (0..).take_while(|_| meter.read(&block).is_ok()).count();
        assert_eq!(read, HEADER_BYTES_MAX / ((16 << 10) * EXPANSION));
        drop(meter);
        assert_eq!(memory.used(Part::Headers), 0);
    }
}
