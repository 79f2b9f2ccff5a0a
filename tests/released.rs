//! Promises of the released versions: their data opens, programs written against them still compile and run, and their clusters can be
//! upgraded one member at a time. `released/README.md` says more.
#![cfg(all(feature = "cli", feature = "tls"))]

#[path = "released/api.rs"]
#[rustfmt::skip]
mod api;
#[path = "released/b69908e/api.rs"]
#[rustfmt::skip]
mod api_b69908e;
#[path = "released/api_proto.rs"]
#[rustfmt::skip]
mod api_proto;
mod common;
#[path = "released/host.rs"]
mod host;
#[path = "released/member.rs"]
mod member;
#[path = "released/samples.rs"]
mod samples;
#[path = "released/surface.rs"]
mod surface;
#[path = "released/upgrade.rs"]
mod upgrade;
#[allow(dead_code, reason = "the auth tests use the rest")]
#[path = "common/users.rs"]
mod users;
