//! An etcd-v3-compatible key-value store that runs inside the process that needs it.
//!
//! quorate has etcd's keys, revisions, transactions, watches, leases and locks. It replicates them with Raft, and acknowledges a write once
//! a majority has it on disk. Your program calls the store without a socket, while etcdctl and etcd's client libraries reach the same data
//! over gRPC. The [guide] leads from a first member to a cluster with backups.
//!
//! # Three ways to start
//!
//! | you need | use |
//! |---|---|
//! | a durable store in one program, or one member of a cluster that you configure like etcd | [`Server`] |
//! | one replicated store across all machines of your platform, with the servers chosen automatically | [`embed::Node`] |
//! | a quorate or etcd cluster that runs elsewhere | [`Client::remote`] |
//!
//! All three give you the same [`Client`], so the rest of your program does not depend on the choice.
//!
//! ## One member
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! use quorate::{Config, Server};
//!
//! let server = Server::start(Config::default().with_data_dir(dir.path()).without_listeners()).await?;
//! let client = server.client();
//!
//! client.key("volumes/a").put("3 replicas").await?; // returns once the write is on disk
//! let volume = client.key("volumes/a").get().await?.expect("the key exists");
//! assert_eq!(volume.value, "3 replicas");
//!
//! server.shutdown().await?; // releases ports, files, locks and threads
//! # Ok(())
//! # }
//! ```
//!
//! ## A node on each machine
//!
//! Every machine runs this code, with the same addresses in the variable `JOIN` and the same secret in `KV_TOKEN`. Three nodes become
//! servers, and the others are their clients.
//!
//! ```no_run
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate::embed::{Access, EmbedConfig, Node};
//!
//! let node = Node::supervise(EmbedConfig::from_env()?).await?; // creates the cluster, or joins it
//! node.availability().wait_for(|now| now.access == Access::ReadWrite).await?;
//!
//! node.client().key("volumes/a").put("3 replicas").await?; // returns once two servers have the write on disk
//! node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! ## A client of another cluster
//!
//! ```no_run
//! # #[tokio::main]
//! # async fn main() -> quorate::Result<()> {
//! use quorate::{Client, client::RemoteOptions};
//!
//! let client = Client::remote("10.0.0.1:2379,10.0.0.2:2379", RemoteOptions::default())?; // fails over between the two
//!
//! let session = client.session(10).await?; // a lease of 10 s, renewed in the background
//! let lock = session.lock("maintenance").await?;
//! client.key("volumes/a").put("resized").await?;
//! lock.unlock().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! A library user usually sets `default-features = false`, and picks from these:
//!
//! - `tls` (default): TLS for clients and peers. Nodes on different machines need it.
//! - `serde` (default): typed records, stored as JSON.
//! - `gateway` (default): etcd's JSON API at `/v3/`.
//! - `cli` (default): the `quorate` binary. It enables `dns`, `gateway`, `serde` and `testing`.
//! - `dns`: discovery by SRV records. `tls` enables it.
//! - `testing`: disposable servers for your tests, with control over time and faults.
//! - `object-store`: backups to S3, Google Cloud Storage and Azure.
//! - `encryption`: backups that are encrypted with age.
//! - `opentelemetry`: requests join their callers' traces.
//!
//! # Requirements
//!
//! A member runs on threads of its own. It never exits the process, and installs neither a logger nor a signal handler. Build your program
//! with `panic = "unwind"`, the default: with `panic = "abort"`, a damaged store can abort the process.
//!
//! # Further reading
//!
//! - [The guarantees](guide#what-you-can-rely-on) for durability and consistency.
//! - [`client`]: watches, transactions, sessions, locks, elections and [mirrors](client::Mirror).
//! - [`Config`] and [`embed::EmbedConfig`]: the settings of a member and of a node.
//! - [`backup`]: scheduled and continuous backups, and restores.
//! - The reference manual, with every flag, limit and difference from etcd, is in the package's `docs` directory.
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
mod cli;
pub mod client;
pub mod config;
#[cfg(feature = "cli")]
mod ctl;
pub mod embed;
mod error;
mod etcd_data;
/// A tour of quorate, with an example for each task.
///
// The other pages of the manual are not part of rustdoc's output, so a link to one is shown as the name of its file.
/// <style>
/// .docblock a:is([href*=".md"], [href$=".rs"]) { color: inherit; pointer-events: none; }
/// .docblock a[href*=".md"]:not([href^="../"])::after { content: " (docs/" attr(href) ")"; }
/// </style>
///
#[doc = include_str!("../docs/guide.md")]
#[cfg(all(doc, not(doctest)))]
pub mod guide {}
#[doc(hidden)]
pub mod internals;
mod member;
mod net;
pub mod proto;
pub mod proxy;
mod raft;
mod recovery;
mod runtime;
mod server;
#[cfg(any(feature = "cli", feature = "simulation"))]
mod standalone;
mod state;
#[allow(missing_docs, reason = "public only through `internals`")]
mod storage;
mod system;
mod telemetry;
mod test_support;
#[cfg(feature = "testing")]
pub mod testing;
mod util;

/// The crates whose types appear in this crate's API, in the versions that it uses.
pub mod reexports {
    pub use {bytes, futures_util, prometheus_client, prost, serde_json, tokio, tonic};
}

pub use bytes::Bytes;
pub use client::Client;
pub use config::{Config, Url};
pub use error::{ApplyError, Error, ErrorKind, Missing, Outage, Result};
pub use server::Server;
pub use telemetry::status::Readiness;
pub use telemetry::{metrics, spans};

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
