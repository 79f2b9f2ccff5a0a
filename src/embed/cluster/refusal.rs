//! The reasons for which a node refuses an operator's request, in addition to a member's
//! [reasons](crate::member::membership::promotion::reason). The docs of [`membership`](crate::embed::membership) explain each of them,
//! except those of a [recovery](crate::embed::admin::Admin::plan_recovery).

use crate::embed::bootstrap::paxos::Refusal;
use crate::error::Error;
use crate::member::membership::promotion::ineligible;
pub(in crate::embed) use crate::recovery::driver::{AMBIGUOUS, HAS_QUORUM, UNREACHABLE};

pub(in crate::embed) const NO_CLUSTER: &str = "NoCluster";
pub(in crate::embed) const OTHER_CLUSTER: &str = "OtherCluster";
pub(in crate::embed) const NOT_A_CLIENT: &str = "NotAClient";
pub(in crate::embed) const SAME_NODE: &str = "SameNode";
pub(in crate::embed) const NOT_ELIGIBLE: &str = "NotEligible";
pub(in crate::embed) const NO_CLIENT: &str = "NoClient";
pub(in crate::embed) const NOT_A_NODE: &str = "NotANode";
pub(in crate::embed) const NO_OWN_CA: &str = "NoOwnCa";
pub(in crate::embed) const NO_SOURCE: &str = "NoSource";
pub(in crate::embed) const NOT_SUPERVISED: &str = "NotSupervised";
const FAILED: &str = "Failed";
const NOT_EMBEDDED: &str = "NotEmbedded";

/// The error of a node whose store is an external etcd.
pub(in crate::embed) fn not_embedded() -> Error {
    ineligible(NOT_EMBEDDED, "the store is an external etcd, which manages its own members")
}

/// Converts an error into the form that is sent to another node. An empty reason tells the receiver that the outcome is unknown.
pub(in crate::embed) fn refusal(err: Error) -> Refusal {
    match err {
        Error::Ineligible { reason, what } => Refusal { reason, what },
        err if err.is_outcome_unknown() => Refusal { reason: String::new(), what: err.to_string() },
        err => Refusal { reason: FAILED.into(), what: err.to_string() },
    }
}

pub(in crate::embed) fn no_own_ca() -> Error {
    ineligible(NO_OWN_CA, "the cluster has no CA of its own: its nodes use plain text, or certificates from files")
}
