//! The secrets with which a caller of a peer port shows that it belongs to the cluster, while users are on.
//!
//! A caller sends no key, but a *pass*: an HMAC that is valid for one caller and one callee, or for one URL. So the owner of a member's
//! address learns nothing that opens another port. A dialed member needs no pass, because it owns its address.
//!
//! A member may lack the current key, because it is new, or was down when the key was made. So each call also grants the callee the pass
//! for calling back. A call with a wrong grant is refused, and the next grant replaces it.
//!
//! # Caveats
//! - On a link without TLS, an eavesdropper can reuse a pass.

use std::fmt;

use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::config::Password;
use crate::proto::stream::Hello;

#[derive(Clone)]
pub(crate) struct PeerKey(Bytes);

impl fmt::Debug for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerKey")
    }
}

impl From<&Password> for PeerKey {
    fn from(Password(derived): &Password) -> PeerKey {
        PeerKey::new(derived.clone())
    }
}

impl PeerKey {
    pub fn new(secret: impl Into<Bytes>) -> PeerKey {
        PeerKey(secret.into())
    }

    /// Never 0, which stands for no pass. 64 bits suffice, because each guess takes a call.
    fn pass(&self, subject: &[&[u8]]) -> u64 {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes a key of any length");
        subject.iter().for_each(|part| mac.update(part));
        mac.finalize().into_bytes().first_chunk().map_or(1, |bytes| u64::from_be_bytes(*bytes).max(1))
    }

    fn member_pass(&self, from: u64, to: u64) -> u64 {
        self.pass(&[b"member", &from.to_be_bytes(), &to.to_be_bytes()])
    }
}

/// The keys that a process uses, or accepts.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerKeys {
    /// The random key that the cluster replicates. Without it, the cluster admits callers without a pass.
    pub cluster: Option<PeerKey>,
    /// Derived from root's password in the process's settings. Two clusters of one deployment may have nothing else in common.
    pub password: Option<PeerKey>,
}

impl PeerKeys {
    pub fn new(cluster: Option<Vec<u8>>, password_key: Option<&Password>) -> PeerKeys {
        PeerKeys { cluster: cluster.map(PeerKey::new), password: password_key.map(PeerKey::from) }
    }

    fn all(&self) -> impl Iterator<Item = &PeerKey> {
        self.cluster.iter().chain(&self.password)
    }

    /// Adds the passes to the hello of a call.
    pub(super) fn sign(&self, hello: &mut Hello) {
        let Hello { from, to, .. } = *hello;
        hello.key_pass = self.cluster.as_ref().map_or(0, |key| key.member_pass(from, to));
        hello.return_pass = self.cluster.as_ref().map_or(0, |key| key.member_pass(to, from));
        hello.password_pass = self.password.as_ref().map_or(0, |key| key.member_pass(from, to));
    }

    pub fn admit(&self, hello: &Hello) -> bool {
        let passes = [hello.key_pass, hello.password_pass, hello.granted_pass];
        self.cluster.is_none() || self.all().any(|key| passes.contains(&key.member_pass(hello.from, hello.to)))
    }

    /// The passes for a call without member ids.
    pub fn passes_for(&self, url: &str) -> Vec<u64> {
        self.all().map(|key| key.pass(&[b"url", url.as_bytes()])).collect()
    }

    /// Whether one of the passes is valid for a URL. Only as many count as a caller has keys, so that one call is not many guesses.
    pub fn match_any(&self, url: &str, passes: &[u64]) -> bool {
        let valid = self.passes_for(url);
        passes.iter().take(2).any(|pass| valid.contains(pass))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(cluster: &'static str, password: &'static str) -> PeerKeys {
        let key = |secret: &'static str| (!secret.is_empty()).then(|| PeerKey::new(secret));
        PeerKeys { cluster: key(cluster), password: key(password) }
    }

    fn call(keys: &PeerKeys, from: u64, to: u64) -> Hello {
        let mut hello = Hello { from, to, ..Hello::default() };
        keys.sign(&mut hello);
        hello
    }

    #[test]
    fn either_key_admits_a_caller() {
        let callee = keys("key", "password");
        for (cluster, password, is_admitted) in [("key", "", true), ("old", "password", true), ("old", "old", false), ("", "", false)] {
            let caller = keys(cluster, password);
            assert_eq!(callee.admit(&call(&caller, 1, 2)), is_admitted);
            assert_eq!(callee.match_any("http://a", &caller.passes_for("http://a")), is_admitted);
        }
        assert!(keys("", "password").admit(&Hello::default()));
    }

    #[test]
    fn pass_opens_only_its_own_port() {
        let keys = keys("key", "password");
        let seen = call(&keys, 1, 2);
        assert!(!keys.admit(&Hello { to: 3, ..seen }));
        assert!(!keys.match_any("http://b", &keys.passes_for("http://a")));

        let granted = |from, to| Hello { from, to, granted_pass: seen.return_pass, ..Hello::default() };
        assert!(keys.admit(&granted(2, 1)));
        assert!(!keys.admit(&granted(3, 1)) && !keys.admit(&granted(2, 3)));
    }
}
