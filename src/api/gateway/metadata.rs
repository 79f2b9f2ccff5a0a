//! Converts HTTP request headers to gRPC metadata.
//!
//! | header | metadata |
//! |---|---|
//! | `Authorization` | `authorization`: the token of a user |
//! | `Grpc-Metadata-NAME` | `NAME`, such as `hasleader`, `token` |
//! | `Grpc-Timeout` | the call's deadline |
//!
//! etcd forwards more headers, but its services do not read them.

use http::header::{AUTHORIZATION, CONNECTION, HOST, TRANSFER_ENCODING, UPGRADE, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::Status;

const PREFIX: &str = "grpc-metadata-";
const TIMEOUT: &str = "grpc-timeout";

/// # Errors
/// InvalidArgument for a malformed timeout.
pub(super) fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let named = name.as_str().strip_prefix(PREFIX).filter(|name| !is_reserved(name));
        if let Some(name) = named.and_then(|name| HeaderName::from_bytes(name.as_bytes()).ok()) {
            metadata.append(name, value.clone());
        }
    }
    if let Some(token) = headers.get(AUTHORIZATION) {
        metadata.append(AUTHORIZATION, token.clone());
    }
    if let Some(value) = headers.get(TIMEOUT).filter(|value| !value.is_empty()) {
        let invalid = || Status::invalid_argument(format!("invalid grpc-timeout: {}", String::from_utf8_lossy(value.as_bytes())));
        if let Some(timeout) = timeout(value).ok_or_else(invalid)? {
            metadata.insert(TIMEOUT, timeout);
        }
    }
    Ok(metadata)
}

/// Whether a name is reserved for the connection or for gRPC itself. As in Go's client, these cannot be set through a header.
fn is_reserved(name: &str) -> bool {
    let of_connection = [CONNECTION, HOST, TRANSFER_ENCODING, UPGRADE, USER_AGENT];
    name.starts_with("grpc-")
        || ["te", "keep-alive", "proxy-connection", "content-type", "content-length"].contains(&name)
        || of_connection.iter().any(|reserved| reserved == name)
}

/// Normalizes a timeout to the eight digits that gRPC allows. Returns `None` if it is malformed, and `Some(None)` for zero, which means no
/// timeout here.
fn timeout(value: &HeaderValue) -> Option<Option<HeaderValue>> {
    // Each unit, and how many of it make up the next one.
    const UNITS: [(char, u64); 6] = [('n', 1000), ('u', 1000), ('m', 1000), ('S', 60), ('M', 60), ('H', u64::MAX)];
    let text = value.to_str().ok()?;
    let unit = text.chars().last()?;
    let amount: i64 = text.strip_suffix(unit)?.parse().ok()?;
    let mut at = UNITS.iter().position(|(name, _)| *name == unit)?;
    if amount == 0 {
        return Some(None);
    }
    // A negative timeout has already expired: clamp it to zero.
    let mut amount = u64::try_from(amount).unwrap_or(0);
    while amount > 99_999_999 {
        let (_, next) = UNITS.get(at)?;
        amount /= next;
        at += 1;
    }
    let (unit, _) = UNITS.get(at)?;
    HeaderValue::try_from(format!("{amount}{unit}")).ok().map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(headers: &[(&'static str, &str)]) -> Result<Vec<String>, String> {
        let headers = headers.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect();
        let metadata = metadata(&headers).map_err(|status| status.message().to_owned())?;
        let mut lines: Vec<_> = metadata.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        lines.sort();
        Ok(lines)
    }

    #[test]
    fn forwards_only_allowed_headers() {
        let headers = [
            ("authorization", "secret"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-connection", "close"),
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-metadata-te", "x"),
            ("grpc-metadata-", "x"),
            ("grpc-timeout", "5S"),
            ("accept", "*/*"),
            ("connection", "close"),
        ];
        assert_eq!(of(&headers).unwrap(), ["authorization: secret", "grpc-timeout: 5S", "hasleader: true"]);
    }

    #[test]
    fn timeouts_are_normalized_to_eight_digits() {
        let of = |value: &str| of(&[("grpc-timeout", value)]);
        for (value, expected) in [("1m", "1m"), ("123456789n", "123456u"), ("-3S", "0S"), ("9223372036854775807n", "2562047H")] {
            assert_eq!(of(value).unwrap(), [format!("grpc-timeout: {expected}")]);
        }
        assert_eq!(of("0S").unwrap(), [""; 0]);
        for wrong in ["5", "S", "5s", "1.5S"] {
            assert_eq!(of(wrong).unwrap_err(), format!("invalid grpc-timeout: {wrong}"));
        }
        assert!(of("9223372036854775807H").is_err());
    }
}
