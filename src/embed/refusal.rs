//! The reasons for which a node refuses an operator's request, in addition to a member's
//! [reasons](crate::member::membership::promotion::reason). The docs of [`membership`](super::membership) explain each of them.

use super::bootstrap::paxos::Refusal;
use crate::error::{Error, ErrorKind};
use crate::member::membership::promotion::ineligible;

pub(super) const UNREACHABLE: &str = "Unreachable";
pub(super) const NO_CLUSTER: &str = "NoCluster";
pub(super) const OTHER_CLUSTER: &str = "OtherCluster";
pub(super) const NOT_A_CLIENT: &str = "NotAClient";
pub(super) const SAME_NODE: &str = "SameNode";
pub(super) const AMBIGUOUS: &str = "Ambiguous";
pub(super) const NOT_ELIGIBLE: &str = "NotEligible";
pub(super) const NO_CLIENT: &str = "NoClient";
pub(super) const NOT_A_NODE: &str = "NotANode";
pub(super) const NO_OWN_CA: &str = "NoOwnCa";
const FAILED: &str = "Failed";
const NOT_EMBEDDED: &str = "NotEmbedded";

/// The error of a node whose store is an external etcd.
pub(super) fn not_embedded() -> Error {
    ineligible(NOT_EMBEDDED, "the store is an external etcd, which manages its own members")
}

/// Converts an error into the form that is sent to another node.
pub(super) fn refusal(err: Error) -> Refusal {
    match err {
        Error::Ineligible { reason, what } => Refusal { reason, what },
        err if err.kind() == ErrorKind::OutcomeUnknown => Refusal { reason: String::new(), what: err.to_string() },
        err => Refusal { reason: FAILED.into(), what: err.to_string() },
    }
}
