//! The fuzz target of the gateway's parsers.

use std::sync::LazyLock;

use bytes::Bytes;

use super::routes::{Route, routes};
use super::values::Values;

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| routes().expect("the routes are built in").values().cloned().collect());

/// Checks that a body yields the same values however it is chunked, that valid JSON yields exactly one value, and that each value is either
/// converted or rejected. The input's first byte selects the route, and its second byte the chunk size.
pub fn json_gateway(input: &[u8]) {
    let [route, chunk, body @ ..] = input else { return };
    let whole = split(body, usize::MAX);
    assert_eq!(whole, split(body, usize::from(*chunk) + 1));
    if serde_json::from_slice::<serde_json::Value>(body).is_ok() {
        assert_eq!(whole.as_ref().map(Vec::len), Ok(1));
    }
    for value in whole.unwrap_or_default() {
        let _ = ROUTES[usize::from(*route) % ROUTES.len()].request(&value);
    }
}

fn split(body: &[u8], chunk: usize) -> Result<Vec<Bytes>, String> {
    let mut values = Values::default();
    let mut found = Vec::new();
    for chunk in body.chunks(chunk) {
        values.push(chunk);
        while let Some(value) = values.next()? {
            found.push(value);
        }
    }
    found.extend(values.last()?);
    Ok(found)
}
