//! Compatibility with the released versions: their data opens, programs written against them still compile and run, and their clusters can
//! be upgraded one member at a time. See `README.md`.

#[rustfmt::skip]
mod api;
#[rustfmt::skip]
mod api_proto;
mod auth;
mod b69908e {
    #[rustfmt::skip]
    mod api;
}
#[rustfmt::skip]
#[path = "38afa7a/api.rs"]
mod api_38afa7a;
mod d30f3fc {
    #[rustfmt::skip]
    mod api;
}
#[rustfmt::skip]
#[path = "25196a08/api.rs"]
mod api_25196a08;
#[rustfmt::skip]
#[path = "956dc452/api.rs"]
mod api_956dc452;
#[rustfmt::skip]
#[path = "79720290/api.rs"]
mod api_79720290;
#[rustfmt::skip]
#[path = "b1dccc7f/api.rs"]
mod api_b1dccc7f;
mod host;
mod member;
mod samples;
mod surface;
mod upgrade;

// The released tests are frozen, and use the harness under these names.
use harness::{self as common, users};
