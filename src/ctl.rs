//! The binary's access to a running cluster of either mode. Not part of the API.
//!
//! ```text
//! ClusterSource ──> Cluster ──> client()   the members' client ports; nodes lend a certificate if they have their own CA
//!                           ──> admin()    the nodes' peer ports
//!                           ──> status()   /status.json of each endpoint, or the same document from each node's peer port
//!                           ──> members    a connection to each member's client port, for UsageReport and TopReport
//! ```
//!
//! # Invariants
//! - Every command finds its cluster through [`Cluster::find`].
//! - This module never decides whether a member is healthy. The [health model](crate::telemetry::status) does.

mod cluster;
mod members;
mod page;
mod status;
mod top;
mod usage;

pub use cluster::Cluster;
pub use members::MissingMembers;
pub use status::ClusterStatus;
pub use top::TopReport;
pub use usage::UsageReport;

/// The labels of a table's rows for everything that is not listed, and for the sum.
const REST: &str = "(rest)";
const TOTAL: &str = "(total)";

/// Formats a size that may be only a few bytes.
fn size(bytes: u64) -> String {
    if bytes < 1024 { format!("{bytes} B") } else { crate::telemetry::status::format::bytes(bytes) }
}

/// Replaces control characters, because the text is from another machine and goes to a terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}
