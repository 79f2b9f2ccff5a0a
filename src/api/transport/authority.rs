//! Lets h2 accept any `:authority`.
//!
//! gRPC libraries put their dial target in this header, such as `#initially=[10.0.0.1:2379]` or the path of a socket. Go's gRPC server
//! accepts such requests, but h2 resets their streams. If a connection's first request has an authority that h2 would reject,
//! [`AuthorityFilter`] replaces every such authority on that connection before h2 reads it. Other connections bypass the filter after their
//! first request.
//!
//! The replacement is a string of `0` characters with the same decoded length. HPACK, HTTP/2's header compression, keeps a table of recent
//! fields on each side. An entry's size depends on that length, so the two tables keep the same size. A later reference to the entry yields
//! the replacement, so the filter needs no table of its own.
//!
//! # Invariants
//! - At most one incomplete frame is held back. Anything malformed is passed on unchanged, for h2 to reject.
//!
//! # Caveats
//! - An empty authority becomes a single `0`. Its entry is then one byte larger in h2's table than in the client's, so h2 may evict its
//!   oldest entry early.

use bytes::{BufMut, BytesMut};
use http::uri::Authority;

use crate::net::http2::{FRAME_HEAD, FRAME_MAX, HEADERS, PREFACE, payload_len};

/// HEADERS frame flags that insert bytes before the fields: one byte for PADDED, five for PRIORITY.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The field's name, and its index in HPACK's static table.
const NAME: &[u8] = b":authority";
const NAME_INDEX: usize = 1;

/// The high bit of a string's first byte, set if the string is Huffman-coded.
const HUFFMAN: u8 = 0x80;

/// Rewrites the bytes that a client sends.
pub(super) struct AuthorityFilter {
    /// Bytes that were received but not yet passed on.
    input: BytesMut,
    /// The number of bytes to pass on unchanged before the next frame begins.
    skip: usize,
    /// Whether the first request had an invalid authority; `None` before that request.
    is_needed: Option<bool>,
}

impl AuthorityFilter {
    pub fn new() -> Self {
        AuthorityFilter { input: BytesMut::new(), skip: PREFACE.len(), is_needed: None }
    }

    /// Whether all further bytes may bypass the filter.
    pub fn is_done(&self) -> bool {
        self.is_needed == Some(false)
    }

    /// Filters the next bytes, and appends the result to `out`.
    pub fn push(&mut self, bytes: &[u8], out: &mut BytesMut) {
        self.input.extend_from_slice(bytes);
        loop {
            // Pass on the bytes that need no inspection: the preface, a frame that `skip` covers, or everything once the filter is done.
            let skipped = if self.is_done() { self.input.len() } else { self.skip.min(self.input.len()) };
            out.unsplit(self.input.split_to(skipped));
            self.skip = self.skip.saturating_sub(skipped);

            // A frame's head has three bytes of length, the kind, the flags and the stream id. Only HEADERS frames need inspection. An
            // oversized one is passed on too, for h2 to reject.
            let Some(head @ &[_, _, _, kind, ..]) = self.input.first_chunk::<FRAME_HEAD>() else { return };
            let len = payload_len(head);
            if kind != HEADERS || len > FRAME_MAX as usize {
                self.skip = FRAME_HEAD + len;
                continue;
            }

            // Hold a HEADERS frame back until it is complete. The first one decides whether the filter is needed at all.
            let Some(frame) = self.input.get(..FRAME_HEAD + len) else { return };
            let replaced = replace(frame);
            self.is_needed.get_or_insert(replaced.is_some());
            let frame = self.input.split_to(frame.len());
            out.extend_from_slice(replaced.as_deref().unwrap_or(&frame));
        }
    }
}

/// Returns a HEADERS frame with its authority replaced; `None` if the frame does not contain an invalid literal authority. Pseudo-headers
/// come first in a block, so CONTINUATION frames need no inspection.
fn replace(frame: &[u8]) -> Option<Vec<u8>> {
    // The fields lie between `begin` and `end`. In a padded frame, the first byte after the head is the length of the padding at the end.
    let flags = *frame.get(4)?;
    let padding = if flags & PADDED == 0 { 0 } else { usize::from(*frame.get(FRAME_HEAD)?) };
    let begin = FRAME_HEAD + usize::from(flags & PADDED != 0) + if flags & PRIORITY == 0 { 0 } else { 5 };
    let end = frame.len().checked_sub(padding)?;
    let mut fields = frame.get(begin..end)?;

    // Skip fields up to the authority. `at` is the position in the frame of the authority's value, which begins with its length. `value` is
    // the result of `string`: the Huffman flag, and the bytes.
    let (at, value) = loop {
        // The number of leading zero bits gives the kind of entry (RFC 7541, section 6). In the order of the arms: a reference to the
        // table, a literal that is added to the table, a table size update, and a literal that is not added. Only literals yield a
        // `name_index`, which is 0 if the name follows as a string.
        let name_index = match fields.first()?.leading_zeros() {
            0 => integer(&mut fields, 7).map(|_| None)?,
            1 => Some(integer(&mut fields, 6)?),
            2 => integer(&mut fields, 5).map(|_| None)?,
            _ => Some(integer(&mut fields, 4)?),
        };
        let is_authority = match name_index {
            None => continue,
            Some(0) => decoded(string(&mut fields)?)? == NAME,
            Some(index) => index == NAME_INDEX,
        };
        let at = end - fields.len();
        let value = string(&mut fields)?;
        if is_authority {
            break (at, value);
        }
    };

    let text = decoded(value)?;
    let is_huffman = value.0;
    if Authority::try_from(&text[..]).is_ok() {
        return None;
    }

    // The Huffman code of `0` is five zero bits. No code is shorter, so the new value is no longer than the old, unless that was empty.
    let len = text.len().max(1);
    let mut zeros = if is_huffman { vec![0; (5 * len).div_ceil(8)] } else { vec![b'0'; len] };
    if is_huffman {
        // A Huffman string is padded with one bits.
        let unused_bits = 8 * zeros.len() - 5 * len;
        *zeros.last_mut()? |= (1 << unused_bits) - 1;
    }

    // Splice the new value in. Its encoded length may differ from the old one, so correct the length in the frame's head.
    let mut replaced = frame.get(..at)?.to_vec();
    put_length(&mut replaced, if is_huffman { HUFFMAN } else { 0 }, zeros.len());
    replaced.extend(zeros);
    replaced.extend(frame.get(end - fields.len()..)?);
    let [_, len @ ..] = ((replaced.len() - FRAME_HEAD) as u32).to_be_bytes();
    *replaced.first_chunk_mut()? = len;
    Some(replaced)
}

/// Reads an HPACK integer that begins in the low `bits` bits of the first byte. If those bits are all ones, further bytes add seven bits
/// each, and the last of those bytes has its high bit clear.
fn integer(bytes: &mut &[u8], bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut value = usize::from(*bytes.split_off_first()?) & most;
    if value < most {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *bytes.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Appends the length of an HPACK string. `flag` is `HUFFMAN` or 0.
fn put_length(out: &mut Vec<u8>, flag: u8, len: usize) {
    out.put_u8(flag | len.min(0x7f) as u8);
    if let Some(rest) = len.checked_sub(0x7f) {
        // The remainder is encoded like a protobuf varint.
        prost::encoding::encode_varint(rest as u64, out);
    }
}

/// Reads a string: whether it is Huffman-coded, and its bytes.
fn string<'a>(bytes: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = bytes.first()? & HUFFMAN != 0;
    let len = integer(bytes, 7)?;
    Some((is_huffman, bytes.split_off(..len)?))
}

fn decoded((is_huffman, bytes): (bool, &[u8])) -> Option<Vec<u8>> {
    if !is_huffman {
        return Some(bytes.to_vec());
    }
    let mut text = Vec::new();
    httlib_huffman::decode(bytes, &mut text, httlib_huffman::DecoderSpeed::FourBits).ok().map(|()| text)
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::super::super::testing::raw::{DATA, END_HEADERS, frame, hello};
    use super::*;

    /// A literal `:authority` that the decoder adds to its table.
    pub fn field(value: &str, is_huffman: bool) -> Vec<u8> {
        let mut field = vec![0x41];
        let mut bytes = Vec::new();
        if is_huffman {
            httlib_huffman::encode(value.as_bytes(), &mut bytes).unwrap();
        } else {
            bytes.extend(value.as_bytes());
        }
        put_length(&mut field, if is_huffman { HUFFMAN } else { 0 }, bytes.len());
        [field, bytes].concat()
    }

    fn filtered(input: &[u8], chunk: usize) -> (Vec<u8>, bool) {
        let mut filter = AuthorityFilter::new();
        let mut out = BytesMut::new();
        input.chunks(chunk).for_each(|chunk| filter.push(chunk, &mut out));
        (out.to_vec(), filter.is_done())
    }

    #[test]
    fn invalid_authority_becomes_zeros_of_the_same_length() {
        for (value, is_huffman) in [("#initially=[a:1]", true), ("tmp%2Fa socket", false), (&*"/é".repeat(100), true), ("", false)] {
            let connection = |value: &str| {
                let by_name = [&[0x10, 10][..], NAME, &field(value, is_huffman)[1..]].concat();
                let padded = [&[2, 0, 0, 0, 0, 9, 0x3f, 0xe1, 0x1f, 0x83][..], &by_name, &[0, 0]].concat();
                let first =
                    frame(HEADERS, END_HEADERS, 1, &[&[0x83, 0x04, 2, b'/', b'a'][..], &field(value, is_huffman), &[0x86]].concat());
                [hello(&[]), first, frame(DATA, 0, 1, &field("# #", false)), frame(HEADERS, END_HEADERS | PADDED | PRIORITY, 3, &padded)]
                    .concat()
            };
            for chunk in [1, 7, 10_000] {
                assert_eq!(filtered(&connection(value), chunk), (connection(&"0".repeat(value.len().max(1))), false), "{value}");
            }
        }
    }

    #[test]
    fn connection_with_valid_authority_is_left_alone() {
        let request = |value| frame(HEADERS, END_HEADERS, 1, &field(value, true));
        let input = [hello(&[]), request("a:1"), request("#"), vec![0; 3]].concat();
        assert_eq!(filtered(&input, 5), (input, true));
    }

    proptest! {
        #[test]
        fn any_block_grows_by_at_most_one_byte(flags: u8, block in prop::collection::vec(prop_oneof![Just(0x41), 0u8..4, 0x80u8..0x88, any::<u8>()], 0..40)) {
            let frame = frame(HEADERS, flags, 1, &block);
            prop_assert!(replace(&frame).is_none_or(|replaced| replaced.len() <= frame.len() + 1));
        }
    }
}
