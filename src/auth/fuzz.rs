//! The fuzz target of tokens. Signatures are left to the library that checks them.

use std::time::{Duration, UNIX_EPOCH};

use super::jwt::{Claims, decoded};
use super::tokens::ParsedToken;

/// Any text is read as a token or refused, and claims that are accepted have not expired.
pub fn token_parse(input: &[u8]) {
    let (text, now) = (String::from_utf8_lossy(input), UNIX_EPOCH + Duration::from_secs(1000));
    let _ = (ParsedToken::parse(&text), decoded(&text));
    let fields = ["revision", "exp", "nbf", "username"].into_iter().zip(text.lines());
    let mut claims = serde_json::json!({ "username": "a" });
    for (name, value) in fields {
        claims[name] = serde_json::from_str(value).unwrap_or_default();
    }
    assert!(Claims::read(&claims, now).is_none_or(|claims| claims.expires > now));
}
