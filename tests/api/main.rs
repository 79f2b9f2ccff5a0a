//! Responses compared with those of real etcd, and authentication.
#![forbid(unsafe_code)]

mod auth;
mod corners;
mod differential;
mod etcdctl;
mod gateway;
mod killers;
mod locks;
mod trio;
