//! The token that all nodes of a platform share, and the seal (an HMAC) that proves that a message's sender knows the token.
//!
//! ```text
//! seal = HMAC-SHA256(token, version | kind | len(to) to | len(nonce) nonce | len(body) body)      kind: request or response
//! ```

use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tonic::Status;

use crate::proto::bootstrap::Envelope;

/// A token is weak if it has fewer distinct pairs of adjacent bytes than this. Even 24 random hexadecimal digits have about 18.
const DISTINCT_PAIRS_MIN: usize = 10;

/// The secret that all nodes of a platform share. It is never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Token {
    secret: Vec<u8>,
}

impl Token {
    /// Creates a token; an empty secret means no token.
    pub fn new(secret: impl Into<Vec<u8>>) -> Token {
        Token { secret: secret.into() }
    }

    /// Whether a token is set.
    pub fn is_set(&self) -> bool {
        !self.secret.is_empty()
    }

    /// Whether the token is set, and obviously easy to guess: most of it consists of repetitions, or of runs such as `abc`.
    pub(crate) fn is_weak(&self) -> bool {
        // Equal and consecutive bytes, as in `aa` and `ab`, do not count as a pair.
        let pairs = self.secret.windows(2).filter(|pair| pair[0].abs_diff(pair[1]) > 1);
        self.is_set() && pairs.collect::<std::collections::BTreeSet<_>>().len() < DISTINCT_PAIRS_MIN
    }

    pub(crate) fn len(&self) -> usize {
        self.secret.len()
    }

    /// The HMAC over a message, not finalized yet; `None` without a token.
    fn mac(&self, kind: Kind, envelope: &Envelope) -> Option<Hmac<Sha256>> {
        if !self.is_set() {
            return None;
        }

        let mut mac = Hmac::<Sha256>::new_from_slice(&self.secret).ok()?;
        mac.update(&envelope.version.to_be_bytes());
        mac.update(&[kind as u8]);
        for part in [&envelope.to, &envelope.nonce, &envelope.body] {
            // The length keeps bytes from being moved between the parts.
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part);
        }
        Some(mac)
    }

    /// The seal of a message; empty without a token.
    pub(super) fn seal(&self, kind: Kind, envelope: &Envelope) -> Bytes {
        self.mac(kind, envelope).map_or_else(Bytes::new, |mac| Bytes::copy_from_slice(&mac.finalize().into_bytes()))
    }

    /// Checks the seal of a message, in constant time. Without a token every message is accepted.
    pub(super) fn verify(&self, kind: Kind, envelope: &Envelope) -> Result<(), Status> {
        let Some(mac) = self.mac(kind, envelope) else { return Ok(()) };
        if envelope.seal.is_empty() {
            return Err(Status::unauthenticated(
                "the message is not sealed: one of the two nodes has a shared token (KV_TOKEN), and the other has none",
            ));
        }
        mac.verify_slice(&envelope.seal)
            .map_err(|_| Status::unauthenticated("the seal does not match: the other node has another shared token (KV_TOKEN)"))
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_set() { "(hidden)" } else { "none" })
    }
}

/// The direction of a message, so that a request reflected as a response is rejected.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Request = 1,
    Response = 2,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_hides_token() {
        assert!(!format!("{:?}", Token::new("secret")).contains("secret"));
    }

    #[test]
    fn obviously_weak_tokens_are_recognized() {
        for weak in ["secret", "aaaaaaaaaaaaaaaaaaaaaaaaaaaa", "changemechangemechangeme", "abcdefghijklmnopqrstuvwxyz0123456789"] {
            assert!(Token::new(weak).is_weak(), "{weak}");
        }
        for strong in ["", "9f3c07e1b85a42d6c1e07b93", "correct horse battery staple"] {
            assert!(!Token::new(strong).is_weak(), "{strong}");
        }
    }

    /// Nodes of 0.1.8 compute these seals. The short and the long token are hashed differently.
    #[test]
    fn seals_are_stable() {
        let envelope = Envelope {
            version: 1,
            to: Bytes::from_static(&[7; 16]),
            nonce: Bytes::from_static(&[9; 16]),
            body: Bytes::from_static(b"a question"),
            seal: Bytes::new(),
        };
        let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        for (token, kind, want) in [
            (Token::new("a secret"), Kind::Request, "c4691a6356ac4c8882b9883eba8605e5fb76a55689c49b1634da058a3f5c5bcf"),
            (Token::new(vec![0xaa; 131]), Kind::Response, "f9054f621665993610f0b6832e835db7c433b7cdb6bbcd9b3299b23e92ce53ad"),
        ] {
            assert_eq!(hex(token.seal(kind, &envelope)), want);
            let sealed = Envelope { seal: token.seal(kind, &envelope), ..envelope.clone() };
            assert!(token.verify(kind, &sealed).is_ok());
        }
        assert!(Token::default().seal(Kind::Request, &envelope).is_empty());
    }
}
