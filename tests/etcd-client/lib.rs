//! Empty; see `tests/client.rs`.

/// Runs the examples of the client's page. The node's settings are in `.cargo/config.toml`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/client.md")]
struct Recipe;
