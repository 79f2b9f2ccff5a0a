//! The embedded mode's side of a [recovery](crate::recovery): `quorate node recover`, and the self-restore.
//!
//! A *source* is data from which a node could rebuild the cluster, and a *side* is one history of that data. Data that is *set aside* has
//! been moved out of use, but not deleted. The command takes these steps:
//!
//! 1. It *surveys* every known node. Each reports its server, the data that it has set aside, and its backups.
//! 2. It makes a *plan*: it either refuses, or chooses one side. If that side has a quorum, one of its servers commits the choice, and the
//!    remaining steps are not needed.
//! 3. It asks the nodes with data for a *promise* to support no other node's recovery for a while.
//! 4. It sends the *order* to the chosen node. That node stops its server, restores the source as a new cluster, and restarts as the new
//!    cluster's server.
//! 5. It sends an *invitation* to the same node, which announces the new cluster. The other nodes set their data aside, and join. The
//!    chosen node's reconciler then promotes clients until there are as many servers as before.
//!
//! | module | job |
//! |---|---|
//! | [`survey`] | a node's answer to a survey |
//! | [`answers`] | the plan's input and the progress, from all answers; pure |
//! | [`rebuild`] | the chosen node's work |
//! | `admin/recover` | the operator's side: the plan, and the transport of the [driver](crate::recovery::driver) |
//! | [`self_restore`] | the same work without an operator, when no node of the cluster is left |
//!
//! # Invariants
//! - Only an operator replaces a cluster that has lost its quorum, because a partition looks like a loss. The self-restore runs only where
//!   the nodes would otherwise bootstrap an empty cluster.
//! - No data is deleted. The chosen node keeps its former content in `old-<time>/`, and the others in `removed-<time>/`.
//! - Two operators get one cluster if a node with data answers both: either both choose the same node, or the answering node's promise
//!   blocks one of the two recoveries.

pub(super) mod answers;
pub(super) mod rebuild;
pub(super) mod self_restore;
pub(super) mod survey;
