//! Simple tokens: opaque tokens that are issued at login, and expire after a period without use.
//!
//! ```text
//! token: qRzXfGhLbTkWmNcP.17     16 random letters, and the log index of the login
//! log:   login {alice, SHA-256 of the letters}
//! ```
//!
//! Each member fills its own table from the log, and expires a token that was not used on that member. After a restart, a member knows
//! only the logins that it replays from the log, and treats their tokens as newly issued. A member restored from a snapshot knows no
//! tokens. A client whose token is unknown gets `invalid auth token` and logs in again, which etcd's clients do automatically.
//!
//! # Invariants
//! - A token cannot be recovered from the log, a snapshot or a member's table.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::util::sync::lock;

/// The number of letters in a token, which gives 91 random bits.
const LETTERS: usize = 16;

/// Maximum length of a token: letters, a dot and a number. Longer tokens are rejected without being hashed, because hashing them would
/// delay other requests.
const TOKEN_BYTES_MAX: usize = 64;

/// Maximum number of tokens per member. When the table is full, the least recently used half is evicted.
const TOKENS_MAX: usize = 1 << 18;

/// A login may *sweep* the table, which removes all expired tokens. It does not while the table is smaller than this.
const SWEEP_THRESHOLD_MIN: usize = 1024;

/// The hash under which a token is stored.
pub(crate) type TokenHash = [u8; 32];

struct KnownToken {
    user: String,
    /// The log index of the login.
    index: u64,
    /// When the token was last used. Like each `now` in this module, this is the time since the server started.
    used: Duration,
}

/// A member's table of valid simple tokens.
#[derive(Default)]
pub(crate) struct SimpleTokens {
    tokens: Mutex<KnownTokens>,
    /// The random keys of the two 64-bit hashes that make up a [fingerprint](KnownTokens::fingerprints).
    keys: [RandomState; 2],
    /// How long a token stays valid after its last use, for the sweep. No tokens are swept until this is set. A lookup with
    /// `SimpleTokens::user` gets the lifetime as an argument instead.
    ttl: OnceLock<Duration>,
}

#[derive(Default)]
struct KnownTokens {
    by_hash: BTreeMap<TokenHash, KnownToken>,
    /// The SHA-256 hashes of the tokens that clients have presented, keyed by a fingerprint that is much cheaper to compute for each
    /// request. May include tokens that are no longer valid.
    fingerprints: BTreeMap<[u64; 2], TokenHash>,
    /// The table size that triggers the next sweep: twice the size after the previous sweep.
    sweep_at: usize,
}

/// A token as presented by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ParsedToken<'a> {
    letters: &'a str,
    /// The log index of the login. A member that has not applied this index does not know the token yet.
    pub index: u64,
}

impl<'a> ParsedToken<'a> {
    pub fn parse(token: &'a str) -> Option<Self> {
        let (letters, index) = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX)?.split_once('.')?;
        Some(ParsedToken { letters, index: index.parse().ok()? })
    }

    fn hash(&self) -> TokenHash {
        hash(self.letters)
    }
}

/// The hash of a new token's letters, for the log.
pub(crate) fn hash(letters: &str) -> TokenHash {
    Sha256::digest(letters.as_bytes()).into()
}

/// The letters of a new token.
pub(crate) fn random_letters(mut random: impl FnMut() -> u64) -> String {
    const ALPHABET: &[u8; 52] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let letter = |_| char::from(*ALPHABET.get((random() % 52) as usize).unwrap_or(&b'A'));
    (0..LETTERS).map(letter).collect()
}

impl SimpleTokens {
    /// Enables sweeping of tokens that were not used for `ttl`. Otherwise, programs that log in for each request would accumulate 2^18
    /// tokens.
    pub fn set_ttl(&self, ttl: Duration) {
        let _ = self.ttl.set(ttl);
    }

    /// Records the login at log index `index`.
    pub fn insert(&self, hash: TokenHash, user: String, index: u64, now: Duration) {
        let KnownTokens { by_hash: tokens, sweep_at, .. } = &mut *lock(&self.tokens);
        if let Some(ttl) = self.ttl.get()
            && tokens.len() >= SWEEP_THRESHOLD_MIN.max(*sweep_at)
        {
            tokens.retain(|_, token| now.saturating_sub(token.used) <= *ttl);
            *sweep_at = 2 * tokens.len();
        }
        if tokens.len() >= TOKENS_MAX {
            let mut times: Vec<Duration> = tokens.values().map(|token| token.used).collect();
            let (_, &mut median, _) = times.select_nth_unstable(TOKENS_MAX / 2);
            tokens.retain(|_, token| token.used > median);
        }
        tokens.insert(hash, KnownToken { user, index, used: now });
    }

    /// Returns the user of a token, and renews the token. `None` if the token is unknown, or was not used within `ttl`; an expired token is
    /// also removed.
    pub fn user(&self, token: &ParsedToken<'_>, now: Duration, ttl: Duration) -> Option<String> {
        let fingerprint = self.keys.each_ref().map(|key| key.hash_one(token.letters));
        let KnownTokens { by_hash: tokens, fingerprints, .. } = &mut *lock(&self.tokens);

        // Compute the SHA-256 only on a token's first use, and cache it only if the token is known.
        let hash = fingerprints.get(&fingerprint).copied().unwrap_or_else(|| {
            let hash = token.hash();
            if fingerprints.len() >= TOKENS_MAX {
                fingerprints.clear();
            }
            if tokens.contains_key(&hash) {
                fingerprints.insert(fingerprint, hash);
            }
            hash
        });

        let known = tokens.get_mut(&hash).filter(|known| known.index == token.index)?;
        if now.saturating_sub(known.used) > ttl {
            tokens.remove(&hash);
            return None;
        }
        known.used = now;
        Some(known.user.clone())
    }

    /// The log index of a token's login. `None` if the login is not applied yet, or the token has been removed.
    pub fn index(&self, hash: &TokenHash) -> Option<u64> {
        lock(&self.tokens).by_hash.get(hash).map(|token| token.index)
    }

    /// The hashes and the log indexes of a user's unexpired tokens, the most recently used first.
    #[cfg(feature = "testing")]
    pub fn of_user(&self, user: &str, now: Duration) -> Vec<(TokenHash, u64)> {
        let tokens = lock(&self.tokens);
        let is_valid = |token: &KnownToken| token.user == user && self.ttl.get().is_some_and(|ttl| now.saturating_sub(token.used) <= *ttl);
        let mut valid: Vec<_> = tokens.by_hash.iter().filter(|(_, token)| is_valid(token)).collect();
        valid.sort_by_key(|(_, token)| std::cmp::Reverse(token.used));
        valid.into_iter().map(|(hash, token)| (*hash, token.index)).collect()
    }

    /// Revokes the tokens of a user, or all tokens for `None`.
    pub fn revoke(&self, user: Option<&str>) {
        lock(&self.tokens).by_hash.retain(|_, token| user.is_some_and(|user| token.user != user));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn unused_token_expires() {
        let tokens = SimpleTokens::default();
        tokens.insert(hash("abc"), "alice".into(), 17, seconds(0));
        assert_eq!(tokens.index(&hash("abc")), Some(17));
        let token = ParsedToken::parse("abc.17").unwrap();
        assert_eq!(token.index, 17);
        for now in [200, 500, 800] {
            assert_eq!(tokens.user(&token, seconds(now), TTL).as_deref(), Some("alice"));
        }
        assert_eq!(tokens.user(&token, seconds(1101), TTL), None);
        assert_eq!(tokens.user(&token, seconds(801), TTL), None, "an expired token must stay removed");
        assert_eq!(ParsedToken::parse(&format!("{}.17", "a".repeat(TOKEN_BYTES_MAX))), None);
        for odd in ["", "abc", "abc.", "abc.x", "abc.-1", "abd.17", "abc.170"] {
            assert!(ParsedToken::parse(odd).is_none_or(|token| tokens.user(&token, seconds(1), TTL).is_none()), "{odd}");
        }
    }

    #[test]
    fn tokens_are_revoked_by_user() {
        let tokens = SimpleTokens::default();
        let user = |letters: &str| tokens.user(&ParsedToken { letters, index: 1 }, seconds(1), TTL);
        for (letters, name) in [("a", "alice"), ("b", "bob"), ("c", "alice")] {
            tokens.insert(hash(letters), name.into(), 1, seconds(0));
        }
        tokens.revoke(Some("alice"));
        assert_eq!((user("a"), user("b").as_deref(), user("c")), (None, Some("bob"), None));
        tokens.revoke(None);
        assert_eq!(user("b"), None);
    }

    #[test]
    fn table_is_bounded() {
        let tokens = SimpleTokens::default();
        for number in 0..=TOKENS_MAX as u64 {
            let mut hash = [0; 32];
            hash[..8].copy_from_slice(&number.to_be_bytes());
            tokens.insert(hash, String::new(), 1, Duration::from_nanos(number));
        }
        assert_eq!(lock(&tokens.tokens).by_hash.len(), TOKENS_MAX / 2);
    }

    #[test]
    fn expired_tokens_are_swept() {
        let tokens = SimpleTokens::default();
        tokens.set_ttl(TTL);
        for number in 0..100_000_u64 {
            let mut hash = [0; 32];
            hash[..8].copy_from_slice(&number.to_be_bytes());
            tokens.insert(hash, String::new(), 1, seconds(number));
            assert!(lock(&tokens.tokens).by_hash.len() <= SWEEP_THRESHOLD_MIN);
        }
    }

    #[test]
    fn letters_are_random() {
        let mut number = 0;
        let letters = random_letters(|| {
            number += 7;
            number
        });
        assert_eq!((letters.len(), letters.chars().all(|letter| letter.is_ascii_alphabetic())), (16, true));
        assert_ne!(letters, random_letters(|| 3));
    }
}
