//! The entry that sled holds in place of a value that is stored in a value file.
//!
//! ```text
//! 0xff | file u32 | offset u64 | length u32 | CRC-32C of the value u32 | seal u32         big-endian
//! ```
//!
//! The seal tells a pointer from an ordinary value. It is the *complement* of the CRC-32C of the key and the preceding bytes. Every value
//! written by a release without value files ends in the plain CRC, never in its complement, so none of them is mistaken for a pointer. A
//! new value that happens to look like a pointer is stored in a value file, however small it is.

use bytes::{Buf, BufMut, Bytes};

use crate::util::checksum::{crc32c, crc32c_append};

/// The size of an encoded pointer.
pub(in crate::storage::sled) const POINTER_BYTES: usize = 25;

const TAG: u8 = 0xff;

/// The location and checksum of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage::sled) struct Pointer {
    pub file: u32,
    pub offset: u64,
    pub len: u32,
    pub crc: u32,
}

impl Pointer {
    /// The offset after the value.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.len.into())
    }

    pub fn encode(&self, key: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(POINTER_BYTES);
        bytes.put_u8(TAG);
        bytes.put_u32(self.file);
        bytes.put_u64(self.offset);
        bytes.put_u32(self.len);
        bytes.put_u32(self.crc);
        bytes.put_u32(seal(key, &bytes));
        bytes.into()
    }

    /// Decodes the entry of `key`. Returns `None` if the entry is the value itself.
    pub fn decode(key: &[u8], entry: &[u8]) -> Option<Pointer> {
        if entry.len() != POINTER_BYTES {
            return None;
        }
        let (mut body, found) = entry.split_last_chunk()?;
        if u32::from_be_bytes(*found) != seal(key, body) || body.get_u8() != TAG {
            return None;
        }
        Some(Pointer { file: body.get_u32(), offset: body.get_u64(), len: body.get_u32(), crc: body.get_u32() })
    }
}

fn seal(key: &[u8], body: &[u8]) -> u32 {
    !crc32c_append(crc32c(key), body)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POINTER: Pointer = Pointer { file: 1, offset: 2, len: 3, crc: 4 };

    /// This encoding is stored in existing databases.
    #[test]
    fn encoding_is_frozen() {
        let entry = POINTER.encode(b"key");
        let hex: String = entry.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "ff000000010000000000000002000000030000000408266001");
        assert_eq!(Pointer::decode(b"key", &entry), Some(POINTER));
        assert_eq!(Pointer::decode(b"other", &entry), None);
    }

    /// A client can choose all bytes of a stored value except its checksum.
    #[test]
    fn value_with_a_checksum_is_not_a_pointer() {
        let mut value = POINTER.encode(b"key")[..POINTER_BYTES - 4].to_vec();
        value.put_u32(crc32c::crc32c_append(crc32c::crc32c(b"key"), &value));
        assert_eq!(Pointer::decode(b"key", &value), None);
    }
}
