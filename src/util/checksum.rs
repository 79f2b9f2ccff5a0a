//! CRC-32C, the checksum of every stored format and of etcd's HashKV.

use crc_fast::CrcAlgorithm::Crc32Iscsi;
use crc_fast::Digest;

/// Returns the checksum of `bytes`.
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the checksum of a message that consists of a prefix with the checksum `crc`, followed by `bytes`.
pub(crate) fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // A finished checksum is the inverted state.
    let mut digest = Digest::new_with_init_state(Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

/// Returns the checksum of two concatenated messages, from their checksums and the length of the second.
pub(crate) fn crc32c_combine(first: u32, second: u32, second_len: usize) -> u32 {
    crc_fast::checksum_combine(Crc32Iscsi, first.into(), second.into(), second_len as u64) as u32
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn checksums_agree_with_another_implementation(first in vec(any::<u8>(), 0..600), second in vec(any::<u8>(), 0..3000)) {
            let whole = crc32c::crc32c(&[&first[..], &second[..]].concat());
            let head = super::crc32c(&first);

            prop_assert_eq!(head, crc32c::crc32c(&first));
            prop_assert_eq!(super::crc32c_append(head, &second), whole);
            prop_assert_eq!(super::crc32c_combine(head, super::crc32c(&second), second.len()), whole);
        }
    }
}
