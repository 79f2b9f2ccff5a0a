//! A bcrypt implementation that can yield the processor between rounds. With existing crates, each hash occupies a processor for a tenth of
//! a second without a break.
//!
//! ```text
//! $2a$10$N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy
//! ```
//!
//! This hash has the version `2a` and the cost 10. Then follow 22 characters of salt and 31 of digest, in bcrypt's base64 alphabet.

use base64::Engine as _;
use base64::alphabet::BCRYPT;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use blowfish::Blowfish;

use crate::config::BCRYPT_COSTS;
use crate::runtime::throttle::yield_if_throttled;

/// The plaintext that is encrypted with the state derived from the password and salt.
const PLAIN: &[u8; 24] = b"OrpheanBeholderScryDoubt";

const SALT_BYTES: usize = 16;

/// Length of the digest. bcrypt drops the last of the 24 encrypted bytes.
const DIGEST_BYTES: usize = 23;

/// bcrypt's base64 encoding. The last character has unused trailing bits.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &BCRYPT,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

type Salt = [u8; SALT_BYTES];
type Digest = [u8; DIGEST_BYTES];

/// The hash of a password, as text.
pub(super) fn hash(password: &[u8], cost: u32, salt: Salt) -> String {
    format!("$2a${cost:02}${}{}", BASE64.encode(salt), BASE64.encode(digest(password, cost, salt)))
}

/// Whether a password matches a hash; `false` if the hash is malformed.
pub(super) fn verify(password: &[u8], hash: &[u8]) -> bool {
    let Some((cost, salt, expected)) = parse(hash) else { return false };
    // Constant-time comparison.
    digest(password, cost, salt).iter().zip(expected).fold(0, |differences, (found, expected)| differences | (found ^ expected)) == 0
}

/// Splits a hash into its cost, salt and digest; `None` if it is malformed, or if the cost is outside `BCRYPT_COSTS`.
fn parse(hash: &[u8]) -> Option<(u32, Salt, Digest)> {
    let [b'$', b'2', b'a' | b'b' | b'x' | b'y', b'$', tens @ b'0'..=b'3', ones @ b'0'..=b'9', b'$', rest @ ..] = hash else { return None };
    let cost = u32::from(tens - b'0') * 10 + u32::from(ones - b'0');
    let (salt, digest) = rest.split_at_checked(22)?;
    let salt = BASE64.decode(salt).ok()?;
    let digest = BASE64.decode(digest).ok()?;
    BCRYPT_COSTS.contains(&cost).then_some((cost, salt.try_into().ok()?, digest.try_into().ok()?))
}

fn digest(password: &[u8], cost: u32, salt: Salt) -> Digest {
    // The slow part: derive a Blowfish state from the salt and the zero-terminated password, in 2^cost rounds.
    let key = [password, &[0]].concat();
    let mut state = Blowfish::bc_init_state();
    state.salted_expand_key(&salt, &key);
    for _ in 0..1_u64 << cost {
        state.bc_expand_key(&key);
        state.bc_expand_key(&salt);
        yield_if_throttled();
    }

    // Encrypt each 8-byte block of `PLAIN` 64 times with that state. A block is passed as two 32-bit halves.
    let mut digest = [0; DIGEST_BYTES];
    let blocks = PLAIN.as_chunks::<8>().0.iter().flat_map(|block| {
        let left = u64::from_be_bytes(*block) >> 32;
        let right = u64::from_be_bytes(*block) as u32;
        let [left, right] = (0..64).fold([left as u32, right], |block, _| state.bc_encrypt(block));
        (u64::from(left) << 32 | u64::from(right)).to_be_bytes()
    });
    digest.iter_mut().zip(blocks).for_each(|(byte, encrypted)| *byte = encrypted);
    digest
}
