//! Empty; see `tests/client.rs`.

/// Runs the manual's recipe. The node's settings are in `.cargo/config.toml`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/etcd-client.md")]
struct Recipe;
