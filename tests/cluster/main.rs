//! Operation of a cluster: membership, snapshots, TLS, backups, and recovery from damage.
#![forbid(unsafe_code)]

mod auto;
mod backup;
mod basics;
mod common;
mod copies;
mod corruption;
mod empty_starts;
mod members;
mod objects;
mod recovery;
mod snapshots;
mod timelines;
mod tls;
