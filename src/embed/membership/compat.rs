//! The function with which releases up to 0.1.2 changed the servers. It is deprecated since 0.1.3.

use super::MembershipChange;
use crate::embed::admin::Admin;
use crate::embed::config::EmbedConfig;
use crate::error::Result;

/// Changes the servers without running a node.
///
/// # Errors
/// As [`Node::grow`](crate::embed::Node::grow).
#[deprecated(note = "use Admin::new(config)?.change(change)")]
#[doc(hidden)]
pub async fn change_servers(config: &EmbedConfig, change: &MembershipChange) -> Result<()> {
    Admin::new(config)?.change(change).await
}
