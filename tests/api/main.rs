//! API tests: comparisons of quorate's responses with those of real etcd, and tests of authentication.
#![forbid(unsafe_code)]

mod auth;
mod corners;
mod differential;
mod etcdctl;
mod gateway;
mod killers;
mod locks;
mod trio;
