//! The fuzz target of the token parsers. Signature verification is left to its library.

use std::time::{Duration, UNIX_EPOCH};

use super::jwt::{Claims, decoded};
use super::tokens::ParsedToken;

/// Checks that any text is either parsed or rejected, and that accepted claims have not expired.
pub fn token_parse(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let now = UNIX_EPOCH + Duration::from_secs(1000);
    let _ = (ParsedToken::parse(&text), decoded(&text));
    let fields = ["revision", "exp", "nbf", "username"].into_iter().zip(text.lines());
    let mut claims = serde_json::json!({ "username": "a" });
    for (name, value) in fields {
        claims[name] = serde_json::from_str(value).unwrap_or_default();
    }
    assert!(Claims::read(&claims, now).is_none_or(|claims| claims.expires > now));
}
