//! The fuzz target of the gateway's parsers.

use std::sync::LazyLock;

use bytes::Bytes;

use super::routes::{Route, routes};
use super::values::Values;

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| routes().expect("the routes are built in").values().cloned().collect());

/// A body has the same values however it is cut, valid JSON is one of them, and any of them is converted or refused.
pub fn json_gateway(input: &[u8]) {
    let [route, piece, body @ ..] = input else { return };
    let whole = split(body, usize::MAX);
    assert_eq!(whole, split(body, usize::from(*piece) + 1));
    if serde_json::from_slice::<serde_json::Value>(body).is_ok() {
        assert_eq!(whole.as_ref().map(Vec::len), Ok(1));
    }
    for value in whole.unwrap_or_default() {
        let _ = ROUTES[usize::from(*route) % ROUTES.len()].request(&value);
    }
}

fn split(body: &[u8], piece: usize) -> Result<Vec<Bytes>, String> {
    let (mut values, mut found) = (Values::default(), Vec::new());
    for piece in body.chunks(piece) {
        values.push(piece);
        while let Some(value) = values.next()? {
            found.push(value);
        }
    }
    found.extend(values.last()?);
    Ok(found)
}
