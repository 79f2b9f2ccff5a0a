//! The binary's access to a running cluster of either mode. Not part of the API.
//!
//! ```text
//! ClusterSource ──> Cluster ──> client()   the members' client ports; nodes lend a certificate if they have their own CA
//!                           ──> admin()    the nodes' peer ports
//!                           ──> status()   /status.json of each endpoint, or the same document from each node's peer port
//! ```
//!
//! # Invariants
//! - Every command finds its cluster through [`Cluster::find`].
//! - Nothing here judges a member. [`ClusterStatus`] selects among the reports that members and nodes [publish](crate::telemetry::status),
//!   and adds only the two problems that none of them can see: an endpoint that does not answer, and endpoints of different clusters.

mod cluster;
mod page;
mod status;

pub use cluster::Cluster;
pub use status::ClusterStatus;
