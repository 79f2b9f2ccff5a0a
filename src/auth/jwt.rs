//! Tokens that members can check by themselves: JWT, signed with a key from a file.
//!
//! ```text
//! auth-token = "jwt,pub-key=app.rsa.pub,priv-key=app.rsa,sign-method=RS256,ttl=10m"
//! {"alg":"RS256","typ":"JWT"} . {"exp":1700000600,"revision":7,"username":"alice"} . signature      each part in base64
//! ```
//!
//! Options, key files and claims are etcd's: a token from an etcd with the same keys is valid here, and the other way round. The signatures
//! are those of *ring* and, for ES512, of `p521` ([`key`]). So tokens come with the feature `tls`.
//!
//! # Invariants
//! - Only the configured method is accepted: neither `none`, nor an HMAC whose secret would be the public key.
//! - Nothing but the method's name is read from a token before its signature has been verified.
//! - A token is never in an error or a log line.
//!
//! # Caveats
//! - A token without `exp`, which another program may make, is valid for ever, as in etcd.
//! - A verified token is remembered until it ends, because a request comes with each: a lookup takes microseconds, a signature
//!   up to milliseconds.

use std::fmt::{Debug, Formatter};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use tonic::Code;

use super::password::{Digest, Recent};
use crate::config::JwtOptions;
use crate::error::{Error, Result};

#[cfg(feature = "tls")]
mod key;
#[cfg(not(feature = "tls"))]
#[path = "jwt/off.rs"]
mod key;

use key::Key;

/// The longest token: to look one up takes up to a millisecond for this much.
const TOKEN_BYTES_MAX: usize = 1 << 20;

/// How long a token without an end is remembered. Then it is verified again.
const ENDLESS_FOR: Duration = Duration::from_secs(3600);

/// Verified tokens that are remembered, and refused ones. Beyond it, some are verified again.
const REMEMBERED_MAX: usize = 4096;

/// How long a refused token is remembered. One that begins later is refused for as long.
const REFUSED_FOR: Duration = Duration::from_secs(10);

/// The keys and options of `--auth-token jwt,…`.
pub(crate) struct JwtTokens {
    key: Key,
    ttl: Duration,
    verified: Recent<Claims, SystemTime>,
    refused: Recent<(), SystemTime>,
}

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub user: String,
    /// The revision of users and roles when the token was made.
    pub revision: u64,
    pub expires: SystemTime,
}

/// The digest of a token whose signature is still to be verified.
pub(crate) struct Unverified(Digest);

impl JwtTokens {
    /// Reads the key files.
    ///
    /// # Errors
    /// `Config`: a file does not fit the method. The text names the option, the file, and what is valid.
    pub fn open(options: &JwtOptions<'_>) -> Result<JwtTokens> {
        let JwtOptions { sign_method, public_key, private_key, ttl, ref unknown } = *options;
        for option in unknown {
            tracing::warn!(option, "auth-token has an option that is unknown, and has no effect");
        }
        let key = Key::open(sign_method, public_key, private_key)?;
        Ok(JwtTokens { key, ttl, verified: Recent::new(REMEMBERED_MAX), refused: Recent::new(REMEMBERED_MAX) })
    }

    /// A token for a user.
    ///
    /// # Errors
    /// `Refused`, with etcd's text, if there is only a public key: it verifies tokens that others make.
    pub fn sign(&self, user: &str, revision: u64, now: SystemTime) -> Result<String> {
        let expires = now.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_add(self.ttl).as_secs();
        let header = json!({ "alg": self.key.method(), "typ": "JWT" });
        let claims = json!({ "exp": expires, "revision": revision, "username": user });
        let mut token = format!("{}.{}", encoded(header.to_string()), encoded(claims.to_string()));
        let Some(signature) = self.key.sign(token.as_bytes())? else {
            let message = "auth: token signing attempted with verify-only key".into();
            return Err(Error::Refused { code: Code::Unknown as i32, message });
        };
        token.push('.');
        URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Ok(token)
    }

    /// The claims of a valid token that has not expired. To verify its signature takes up to milliseconds.
    pub fn verify(&self, token: &str, now: SystemTime) -> Option<Claims> {
        let digest = match self.remembered(token, now) {
            Ok(claims) => return claims,
            Err(Unverified(digest)) => digest,
        };
        let claims = self.read(token, now);
        match &claims {
            Some(claims) => self.verified.insert(digest, claims.clone(), claims.expires, now),
            None => self.refused.insert(digest, (), now + REFUSED_FOR, now),
        }
        claims
    }

    /// What [`verify`](Self::verify) returns, if that takes no time.
    ///
    /// # Errors
    /// That it does.
    pub fn remembered(&self, token: &str, now: SystemTime) -> Result<Option<Claims>, Unverified> {
        if token.len() > TOKEN_BYTES_MAX {
            return Ok(None);
        }
        let digest = self.verified.digest(&[token.as_bytes()]);
        match self.verified.get(&digest, now) {
            Some(claims) => Ok(Some(claims)),
            None if self.refused.get(&digest, now).is_some() => Ok(None),
            None => Err(Unverified(digest)),
        }
    }

    fn read(&self, token: &str, now: SystemTime) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header = decoded(header)?;
        // `crit` lists extensions without which a token must not be accepted.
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
        let time = |value: &Value| UNIX_EPOCH.checked_add(Duration::from_secs(truncate_to_u64(value)?));
        let expires = claims.get("exp").map_or(Some(now + ENDLESS_FOR), time)?;
        let is_begun = match claims.get("nbf") {
            Some(begin) => time(begin)? <= now,
            None => true,
        };
        let claims =
            Claims { user: claims.get("username")?.as_str()?.to_owned(), revision: truncate_to_u64(claims.get("revision")?)?, expires };
        (is_begun && now < expires).then_some(claims)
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

/// A number without its fraction, which some programs write even where there is none.
fn truncate_to_u64(value: &Value) -> Option<u64> {
    /// Up to here, each whole number has a floating-point number of its own.
    const EXACT_MAX: f64 = (1_u64 << 53) as f64;
    value.as_u64().or_else(|| value.as_f64().filter(|number| (0.0..=EXACT_MAX).contains(number)).map(|number| number as u64))
}

#[cfg(all(test, feature = "tls"))]
mod tests;
