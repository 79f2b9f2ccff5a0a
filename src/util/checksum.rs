//! Checksums of bulk data: CRC-32C, for every stored format and for etcd's HashKV, and SHA-256, for the end of a snapshot.

use crc_fast::CrcAlgorithm::Crc32Iscsi;
use crc_fast::Digest;

/// The polynomial of CRC-32C without its leading term. Polynomials and checksums are bit-reversed: the highest bit is the coefficient of
/// x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Entry `n` is x^(8 * 2^n) modulo the polynomial: the factor that moves a checksum past 2^n bytes.
const SHIFTS: [u32; usize::BITS as usize] = {
    let mut shifts = [1 << (31 - 8); usize::BITS as usize];
    let mut n = 1;
    while n < shifts.len() {
        shifts[n] = multiply(shifts[n - 1], shifts[n - 1]);
        n += 1;
    }
    shifts
};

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
    // `crc_fast::checksum_combine` builds its matrices at each call, which takes longer than reading the message.
    //
    // Move `first` past `second_len` bytes, with one factor from `SHIFTS` for each set bit of that length.
    let mut shifted = first;
    let mut bits = second_len;
    while bits != 0 {
        shifted = multiply(shifted, SHIFTS[bits.trailing_zeros() as usize]);
        bits &= bits - 1;
    }
    shifted ^ second
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= (left >> 31) * right;
        left <<= 1;
        right = (right >> 1) ^ ((right & 1) * POLYNOMIAL);
    }
    product
}

/// An incremental SHA-256. It uses *ring* if the build has it, whose vector code is faster on processors without SHA instructions.
pub(crate) struct Sha256(#[cfg(feature = "tls")] ring::digest::Context, #[cfg(not(feature = "tls"))] sha2::Sha256);

impl Sha256 {
    /// The length of a hash.
    pub const BYTES: usize = 32;
}

#[cfg(feature = "tls")]
impl Sha256 {
    pub fn new() -> Sha256 {
        Sha256(ring::digest::Context::new(&ring::digest::SHA256))
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The hash of the bytes so far.
    pub fn hash(&self) -> [u8; Sha256::BYTES] {
        let mut hash = [0; Sha256::BYTES];
        hash.copy_from_slice(self.0.clone().finish().as_ref());
        hash
    }
}

#[cfg(not(feature = "tls"))]
impl Sha256 {
    pub fn new() -> Sha256 {
        Sha256(sha2::Sha256::default())
    }

    pub fn update(&mut self, bytes: &[u8]) {
        sha2::Digest::update(&mut self.0, bytes);
    }

    /// The hash of the bytes so far.
    pub fn hash(&self) -> [u8; Sha256::BYTES] {
        sha2::Digest::finalize(self.0.clone()).into()
    }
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

        #[test]
        fn checksums_are_combined_across_any_length(first: u32, second: u32, len in 1..1_usize << 30) {
            prop_assert_eq!(super::crc32c_combine(first, second, len), crc32c::crc32c_combine(first, second, len));
        }

        #[test]
        fn sha256_agrees_with_another_implementation(parts in vec(vec(any::<u8>(), 0..200), 0..4)) {
            let mut sha = super::Sha256::new();
            parts.iter().for_each(|part| sha.update(part));
            prop_assert_eq!(sha.hash(), <[u8; 32]>::from(<sha2::Sha256 as sha2::Digest>::digest(parts.concat())));
        }
    }
}
