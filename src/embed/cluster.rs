//! A running node's view of its cluster. The [exchanges](super::exchange) with other nodes keep it current.
//!
//! | module | |
//! |---|---|
//! | [`context`] | the state that a node's tasks share |
//! | [`local_server`], [`reachability`] | the state of the node's own server; the prober's findings |
//! | [`roster`], [`pace`] | the last report of each node, and how often reports are due |
//! | [`identity`], [`rediscovery`] | the detection of copied directories, and of servers that have moved |
//! | [`record`], [`certificates`] | the facts that nodes need before they reach the store; certificates from the cluster's CA |
//! | [`claims`] | the servers of older clusters that stop this cluster's writes for a while |
//! | [`credentials`] | the ledger of issued and revoked certificates |
//! | [`member`], [`target`] | the ids and the configuration of a node's server; the desired number of servers |
//! | [`succession`] | the readiness of a node that takes the place of its machine's server |
//! | [`recovery`] | the node's part in the recovery from a lost quorum |
//! | [`warnings`], [`refusal`] | the conditions that need an operator, and the reasons for refusing an operator's request |

pub(super) mod certificates;
mod claims;
pub(super) mod context;
pub(super) mod credentials;
pub(super) mod identity;
pub(super) mod local_server;
pub(super) mod member;
pub(super) mod pace;
mod reachability;
pub(super) mod record;
pub(super) mod recovery;
pub(super) mod rediscovery;
pub(super) mod refusal;
pub(super) mod roster;
pub(super) mod succession;
pub(super) mod target;
pub(super) mod warnings;
