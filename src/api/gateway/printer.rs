//! Prints a large message as JSON while it is received, so that neither the message nor its JSON is ever entirely in memory.
//!
//! A *run* is a sequence of buffered fields with the same field number. The printer converts each run as if it were a whole message, and
//! joins the resulting JSON fragments. If a nested message is itself large, the printer descends into it instead of buffering it. In this
//! example, `|` separates the runs, and the third `kvs` has arrived later than the first two:
//!
//! ```text
//! header | kvs kvs | kvs | count      ->      {"header":{..}  ,"kvs":[a,b  ,c  ],"count":"3"}
//! ```
//!
//! # Invariants
//! - The result equals the JSON of the whole message, if its fields are encoded in the order of their numbers.
//! - The buffer holds at most the latest input plus one incomplete field. That field may be a large value, but never a large nested
//!   message.

use bytes::{Buf, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::routes::{to_json, unusable};

/// The printer descends into nested messages larger than this. The caller also supplies its input in chunks of about this size.
pub(super) const PIECE_BYTES: usize = 256 << 10;

pub(super) struct Printer {
    /// The stack of partially printed messages, outermost first.
    open: Vec<Open>,
    buffer: BytesMut,
    json: Vec<u8>,
}

struct Open {
    message: MessageDescriptor,
    /// The encoded bytes of this message that remain to be printed, excluding the nested message that is currently open.
    left: usize,
    /// The last field that was printed.
    last: Option<FieldDescriptor>,
}

/// A field's number, the size of its prefix (its tag and length), and the size of its value. A varint counts entirely as prefix.
type Head = (u32, usize, usize);

impl Printer {
    /// A printer for a message of `len` bytes.
    pub fn new(message: MessageDescriptor, len: usize) -> Printer {
        Printer { open: vec![Open { message, left: len, last: None }], buffer: BytesMut::new(), json: b"{".to_vec() }
    }

    /// The number of bytes that are buffered because their field is incomplete.
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Takes the next bytes of the message, and returns the next part of its JSON.
    ///
    /// # Errors
    /// Internal, if the bytes are not a message of this type. A malformed field head, however, counts as incomplete, and stays buffered.
    pub fn print(&mut self, bytes: &[u8]) -> Result<Vec<u8>, Status> {
        self.buffer.extend_from_slice(bytes);
        while let Some(open) = self.open.last_mut() {
            if open.left == 0 {
                self.json.extend(if open.last.as_ref().is_some_and(FieldDescriptor::is_list) { &b"]}"[..] } else { b"}" });
                self.open.pop();
                continue;
            }

            let received = &self.buffer[..open.left.min(self.buffer.len())];
            let Some((number, prefix, len)) = head(received) else { break };
            let field = open.message.get_field(number).ok_or_else(|| unusable(&format_args!("unknown field {number}")))?;

            // Descend into a large nested message, so that it need not be buffered whole.
            if let (Kind::Message(message), true) = (field.kind(), len > PIECE_BYTES) {
                open.left = open.left.checked_sub(prefix + len).ok_or_else(|| unusable(&"a field is longer than its message"))?;
                open.begin(field, &mut self.json);
                self.json.push(b'{');
                self.buffer.advance(prefix);
                self.open.push(Open { message, left: len, last: None });
                continue;
            }

            // Print the complete values of this field together. `run` counts their bytes. A large value after the first ends the run, so
            // that the next iteration of the outer loop can descend into it. A large first value is not a message, and is printed whole.
            let mut run = 0;
            while let Some((next, prefix, len)) = head(&received[run..])
                && next == number
                && run + prefix + len <= received.len()
                && (run == 0 || len <= PIECE_BYTES)
            {
                run += prefix + len;
            }
            if run == 0 {
                break;
            }

            open.left -= run;
            let printed = to_json(open.message.clone(), self.buffer.split_to(run).freeze())?;
            // Strip `{"name":` (the name and 4 bytes) and `}`, and the brackets of a list. A field with its default value is printed as
            // just `{}`. The range is then invalid, and nothing is added.
            let brackets = usize::from(field.is_list());
            if let Some(value) = printed.get(field.name().len() + 4 + brackets..printed.len() - 1 - brackets) {
                open.begin(field, &mut self.json);
                self.json.extend(value);
            }
        }
        Ok(std::mem::take(&mut self.json))
    }
}

impl Open {
    /// Prints the punctuation and field name that go between the previous value and the next value of `field`.
    fn begin(&mut self, field: FieldDescriptor, json: &mut Vec<u8>) {
        match self.last.replace(field.clone()) {
            Some(last) if last == field && field.is_list() => return json.push(b','),
            Some(last) => json.extend(if last.is_list() { &b"],"[..] } else { b"," }),
            None => {}
        }
        json.extend(format!("\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" }).bytes());
    }
}

/// The head of the first field; `None` if the head is incomplete or malformed, or begins or ends a group.
fn head(bytes: &[u8]) -> Option<Head> {
    let mut rest = bytes;
    let (number, kind) = decode_key(&mut rest).ok()?;
    let len = match kind {
        WireType::LengthDelimited => u32::try_from(decode_varint(&mut rest).ok()?).ok()? as usize,
        WireType::Varint => decode_varint(&mut rest).ok().map(|_| 0)?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, bytes.len() - rest.len(), len))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::super::routes::routes;
    use super::*;
    use crate::proto::etcdserverpb::response_op::Response;
    use crate::proto::etcdserverpb::{PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
    use crate::proto::{EncodedKv, KeyValue};

    #[test]
    fn chunked_output_equals_the_json_of_the_whole_message() {
        let pair = |len| EncodedKv::encode(&KeyValue { key: "k".into(), version: 3, value: vec![7; len].into(), ..KeyValue::default() });
        let header = Some(ResponseHeader { revision: 5, ..ResponseHeader::default() });
        let kvs = [0, 10, 2 * PIECE_BYTES, 10, 10, PIECE_BYTES - 20].map(pair).to_vec();
        let range = Response::ResponseRange(RangeResponse { header, kvs, more: true, count: 6 });
        let responses = [range.clone(), Response::ResponsePut(PutResponse::default()), range].map(|it| ResponseOp { response: Some(it) });
        let bytes = TxnResponse { header, succeeded: true, responses: responses.into() }.encode_to_vec();
        let message = routes().unwrap()["/v3/kv/txn"].output();
        let whole = to_json(message.clone(), bytes.clone().into()).unwrap();
        for chunk in [7, 4096, PIECE_BYTES, bytes.len()] {
            let mut printer = Printer::new(message.clone(), bytes.len());
            let json: Vec<u8> = bytes.chunks(chunk).flat_map(|chunk| printer.print(chunk).unwrap()).collect();
            assert!(json == whole && printer.buffered() == 0, "in chunks of {chunk}");
        }
    }
}
