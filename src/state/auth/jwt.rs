//! JWT tokens. They are signed with a key from a file, so each member can verify them on its own.
//!
//! ```text
//! auth-token = "jwt,pub-key=app.rsa.pub,priv-key=app.rsa,sign-method=RS256,ttl=10m"
//! {"alg":"RS256","typ":"JWT"} . {"exp":1700000600,"revision":7,"username":"alice"} . signature      each part in base64
//! ```
//!
//! Options, key files and claims match etcd's: a token from an etcd with the same keys is valid here, and vice versa. One further claim,
//! which etcd ignores, has the [`PasswordTag`] of the login. Signatures ([`key`]) use the crate `ring`, or `p521` for ES512. Both come with
//! the feature `tls`, so JWT requires that feature.
//!
//! A verified token is cached until it expires, because every request carries a token. A cache lookup takes microseconds, whereas a
//! signature check can take milliseconds.
//!
//! # Invariants
//! - Only the configured signing method is accepted. This excludes `none`, and an HMAC that uses the public key as its secret.
//! - Only the method name is read from a token before its signature has been verified.
//! - Tokens never appear in errors or logs.
//!
//! # Caveats
//! - A token without `exp`, which another program may issue, never expires, as in etcd. One without the tag outlasts a change of its
//!   user's password, but then gives access to no key.

use std::fmt::{Debug, Formatter};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use tonic::Code;

use super::PasswordTag;
use super::password::{Digest, Recent};
use super::store::AuthStore;
use crate::config::JwtOptions;
use crate::error::{Error, Result};
use crate::util::unix_time;

#[cfg(feature = "tls")]
mod key;
#[cfg(not(feature = "tls"))]
#[path = "jwt/off.rs"]
mod key;

use key::Key;

const PASSWORD_CLAIM: &str = "quorate_password_tag";

/// Maximum token size. A cache lookup takes up to a millisecond at this size.
const TOKEN_BYTES_MAX: usize = 1 << 20;

/// How long a token without an expiry is cached before it is verified again.
const NO_EXPIRY_CACHE_TTL: Duration = Duration::from_secs(3600);

/// Capacity of each of the two caches (verified tokens and rejected tokens). An evicted token is verified again on its next use.
const CACHE_MAX: usize = 4096;

/// How long a rejected token is cached. A token that becomes valid in the meantime (`nbf`) is still rejected until the entry expires.
const REFUSED_CACHE_TTL: Duration = Duration::from_secs(10);

/// The keys and options of `--auth-token jwt,…`.
pub(crate) struct JwtTokens {
    key: Key,
    ttl: Duration,
    verified: Recent<Claims, SystemTime>,
    refused: Recent<(), SystemTime>,
}

/// The claims of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub user: String,
    /// The auth revision when the token was issued.
    pub revision: u64,
    pub password: Option<PasswordTag>,
    /// When the token expires. For a token without `exp`, this is only the time at which it must be verified again.
    pub expires: SystemTime,
}

/// The digest of a token whose signature is still to be verified.
pub(crate) struct Unverified(Digest);

impl JwtTokens {
    /// Reads the key files.
    ///
    /// # Errors
    /// `Config`, if a file does not match the method. The message names the option, the file and the expected content.
    pub fn open(options: &JwtOptions<'_>) -> Result<JwtTokens> {
        let JwtOptions { sign_method, public_key, private_key, ttl, ref unknown } = *options;
        for option in unknown {
            tracing::warn!(option, "ignoring an unknown auth-token option");
        }
        let key = Key::open(sign_method, public_key, private_key)?;
        Ok(JwtTokens { key, ttl, verified: Recent::new(CACHE_MAX), refused: Recent::new(CACHE_MAX) })
    }

    /// Issues a token for a user.
    ///
    /// # Errors
    /// `Refused`, with etcd's message, if only a public key is configured. A public key can verify tokens but cannot sign them.
    pub fn sign(&self, user: &str, revision: u64, password: Option<PasswordTag>, now: SystemTime) -> Result<String> {
        let expires = unix_time::since_epoch(now).saturating_add(self.ttl).as_secs();
        let header = json!({ "alg": self.key.method(), "typ": "JWT" });
        let mut claims = json!({ "exp": expires, "revision": revision, "username": user });
        if let Some(PasswordTag(tag)) = password {
            claims[PASSWORD_CLAIM] = format!("{tag:x}").into();
        }
        let mut token = format!("{}.{}", encoded(header.to_string()), encoded(claims.to_string()));
        let Some(signature) = self.key.sign(token.as_bytes())? else {
            let message = "auth: token signing attempted with verify-only key".into();
            return Err(Error::Refused { code: Code::Unknown as i32, message });
        };
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Ok(token)
    }

    /// The claims of a valid, unexpired token. Verifying the signature can take milliseconds.
    pub fn verify(&self, token: &str, now: SystemTime) -> Option<Claims> {
        // `Err` is a cache miss: check the token, and cache the result.
        let digest = match self.remembered(token, now) {
            Ok(claims) => return claims,
            Err(Unverified(digest)) => digest,
        };
        let claims = self.read(token, now);
        match &claims {
            Some(claims) => self.verified.insert(digest, claims.clone(), claims.expires, now),
            None => self.refused.insert(digest, (), now + REFUSED_CACHE_TTL, now),
        }
        claims
    }

    /// Returns the result of [`verify`](Self::verify) if it is known without checking the signature. `Ok(None)` is a rejected token.
    ///
    /// # Errors
    /// [`Unverified`], if the signature has to be checked.
    pub fn remembered(&self, token: &str, now: SystemTime) -> Result<Option<Claims>, Unverified> {
        if token.len() > TOKEN_BYTES_MAX {
            return Ok(None);
        }
        // This digest is the key in both caches.
        let digest = self.verified.digest(&[token.as_bytes()]);
        match self.verified.get(&digest, now) {
            Some(claims) => Ok(Some(claims)),
            None if self.refused.get(&digest, now).is_some() => Ok(None),
            None => Err(Unverified(digest)),
        }
    }

    /// As [`verify`](Self::verify), without the caches.
    fn read(&self, token: &str, now: SystemTime) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header = decoded(header)?;
        // `crit` lists extensions that a verifier must support to accept the token.
        if header.get("alg")?.as_str()? != self.key.method() || header.get("crit").is_some() {
            return None;
        }
        if !self.key.verify(signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?) {
            return None;
        }
        Claims::read(&decoded(claims)?, now)
    }
}

impl Claims {
    /// The claims in a token's JSON, if they are valid now.
    pub(super) fn read(claims: &Value, now: SystemTime) -> Option<Claims> {
        let time = |value: &Value| unix_time::from_secs(truncate_to_u64(value)?);
        let expires = claims.get("exp").map_or(Some(now + NO_EXPIRY_CACHE_TTL), time)?;
        let is_active = match claims.get("nbf") {
            Some(begin) => time(begin)? <= now,
            None => true,
        };
        let password = match claims.get(PASSWORD_CLAIM) {
            Some(tag) => Some(PasswordTag(u64::from_str_radix(tag.as_str()?, 16).ok()?)),
            None => None,
        };
        let user = claims.get("username")?.as_str()?.to_owned();
        let revision = truncate_to_u64(claims.get("revision")?)?;
        (is_active && now < expires).then_some(Claims { user, revision, password, expires })
    }

    /// Whether the user exists, with the password of the login.
    pub fn fit(&self, auth: &AuthStore) -> bool {
        auth.password_tag(&self.user).is_some_and(|current| self.password.is_none_or(|tag| tag == current))
    }
}

impl Debug for JwtTokens {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JwtTokens").field("method", &self.key.method()).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

fn encoded(text: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(text)
}

pub(super) fn decoded(part: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Reads a number and drops its fraction, because some programs write integers as floats.
fn truncate_to_u64(value: &Value) -> Option<u64> {
    /// Every integer up to this value is exactly representable as an `f64`.
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    value.as_u64().or_else(|| value.as_f64().filter(|number| (0.0..=EXACT_MAX).contains(number)).map(|number| number as u64))
}

#[cfg(all(test, feature = "tls"))]
mod tests;
