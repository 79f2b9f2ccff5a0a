//! An etcd-v3-compatible key-value store that runs inside the process that needs it.
//!
//! [`Server::start`] turns a [`Config`] into a member of a cluster, and [`Server::client`] calls it without a socket. The same server
//! speaks etcd's gRPC API on its client port, so that etcdctl, etcd's client libraries and programs built on them work unchanged.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! let mut config = quorate::Config::default();
//! config.data_dir = Some(dir.path().join("data"));
//! config.listen_client_urls.clear(); // no socket at all
//! config.listen_peer_urls.clear();
//! let server = quorate::Server::start(config).await?;
//! let client = server.client();
//! client.key("volumes/a").put("3 replicas").await?; // returns once the write is on disk
//! let volume = client.key("volumes/a").get().await?.expect("it was just put");
//! assert_eq!((&volume.value[..], volume.version), (&b"3 replicas"[..], 1));
//! server.shutdown().await?; // releases ports, files, locks and threads
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! # Where to start
//! | for | see | in the repository |
//! |---|---|---|
//! | a tour, with an example for each task | | `docs/guide.md` |
//! | a member in your program | [`Server`], [`Config`] | `docs/guide.md` |
//! | the guarantees: durability, consistency, effects on the host | | `docs/embedding.md` |
//! | calls to a member, or to an etcd | [`client`] | `docs/client.md` |
//! | keys that stay readable without a server | [`client::Mirror`], [`proxy`] | `docs/mirror.md` |
//! | one store in all nodes of a platform | [`embed`] | `docs/embedding.md` |
//! | backups | [`backup`] | `docs/backup-and-restore.md`, `docs/recovery.md`, `docs/migration.md` |
//! | flags and variables | [`config`], [`embed::config`] | `docs/configuration.md` |
//! | differences from etcd | | `docs/compatibility.md` |
//! | the design: layers, terms, the path of a request | the module docs | `docs/architecture.md`, `docs/decisions.md` |
//!
//! Build the host with `panic = "unwind"`, the default: with `panic = "abort"`, a damaged store can abort it.
// The docs of public modules link to private modules, which `cargo doc --document-private-items` shows.
#![allow(rustdoc::private_intra_doc_links)]
#![cfg_attr(
    not(any(feature = "cli", feature = "simulation")),
    allow(dead_code, unused_imports, reason = "the modules that serve `standalone` are compiled without it")
)]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod api;
pub mod backup;
mod budget;
#[cfg(feature = "cli")]
pub mod cli;
pub mod client;
pub mod config;
// For the binary. Not part of the API.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod ctl;
pub mod embed;
mod error;
mod etcd_data;
mod member;
mod net;
pub mod proto;
pub mod proxy;
mod raft;
mod recovery;
mod runtime;
mod server;
// For the binary. Not part of the API.
#[cfg(any(feature = "cli", feature = "simulation"))]
#[doc(hidden)]
pub mod standalone;
mod state;
// For the binary and the test harness. Not part of the API.
#[doc(hidden)]
pub mod system;
mod telemetry;
mod test_support;
mod util;
// For the fuzz targets, which are a separate crate. Not part of the API.
#[doc(hidden)]
pub mod storage;
#[cfg(feature = "testing")]
pub mod testing;

/// The crates whose types appear in this crate's API, in the versions that it uses.
pub mod reexports {
    pub use {bytes, futures_util, prometheus_client, prost, serde_json, tokio, tonic};
}

pub use bytes::Bytes;
pub use client::Client;
pub use config::{Config, Url};
// The name up to release 0.1.5.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use ctl as operator;
pub use error::{ApplyError, Error, ErrorKind, Result};
#[cfg(feature = "cli")]
pub use raft::log_dump;
#[cfg(feature = "cli")]
#[doc(hidden)]
#[allow(deprecated, reason = "the path of 0.1.0 keeps working")]
pub use raft::log_dump::compat::listing;
pub use server::Server;
#[cfg(fuzzing)]
#[doc(hidden)]
pub use state::mvcc::model;
#[doc(hidden)]
pub use state::snapshot;
pub use telemetry::status::Readiness;
pub use telemetry::{metrics, spans};
#[cfg(fuzzing)]
#[doc(hidden)]
pub use test_support::fuzz;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub use test_support::internals;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use test_support::sim;

/// Compiles and runs the Rust code of the README and of the pages under `docs/`.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/architecture.md")]
#[doc = include_str!("../docs/authentication.md")]
#[doc = include_str!("../docs/backup-and-restore.md")]
#[doc = include_str!("../docs/clusters.md")]
#[doc = include_str!("../docs/compatibility.md")]
#[doc = include_str!("../docs/configuration.md")]
#[doc = include_str!("../docs/embedding.md")]
#[doc = include_str!("../docs/guide.md")]
#[doc = include_str!("../docs/migration.md")]
#[doc = include_str!("../docs/mirror.md")]
#[doc = include_str!("../docs/performance.md")]
#[doc = include_str!("../docs/recovery.md")]
#[doc = include_str!("../docs/test-server.md")]
#[doc = include_str!("../docs/testing.md")]
#[doc = include_str!("../docs/tls.md")]
struct Pages;
