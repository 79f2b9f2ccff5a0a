//! Disposable servers for tests, with time and faults under the test's control. They run the same code as any other member.
//!
//! | type | runs |
//! |---|---|
//! | [`TestServer`], [`TestCluster`] | one or several members, in memory |
//! | [`TestNodes`] | a set of [embedded nodes](crate::embed), in a temporary directory |
//!
//! All of these listen on free loopback ports, offer the same [`Controls`], and stop when they are dropped. [`ControlApi`] serves a
//! cluster's controls over HTTP, for `quorate test-server`.
//!
//! ```
//! use std::time::Duration;
//! use quorate::testing::TestServer;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> quorate::Result<()> {
//! let server = TestServer::start().await?;
//! let lease = server.client().lease_grant(0, 3600).await?.id;
//! server.advance(Duration::from_secs(3600)).await?;
//! assert!(server.client().lease_time_to_live(lease).await?.is_none());
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//! - A control method returns only once its effect is visible to clients.
//! - Advancing the clock affects only leases and tokens. Raft's timers follow the real clock, so advancing never causes an election.

mod certificates;
mod cluster;
mod control_api;
mod controls;
mod faults;
mod nodes;
mod partition;
mod port;
mod streams;

pub use certificates::TestTls;
pub use cluster::{Checkpoint, TestCluster, TestOptions, TestServer};
pub use control_api::ControlApi;
pub use controls::Controls;
pub use faults::Fault;
pub use nodes::TestNodes;
