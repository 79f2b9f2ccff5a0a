//! `quorate node recover`: replaces a cluster that has lost its quorum by a new one, with the newest data that is left.
//!
//! ```text
//! operator                          nodes
//! survey, of every known node  -->  each reports its server, the data that it has set aside, and its newest backup
//! plan: refuse, or choose one source
//! pledge, to nodes with data   -->  each promises to support no other node's recovery for a while
//! order, to the chosen node    -->  it stops its server, restores the source as a new cluster, and restarts in that
//! invitation, to that node     -->  it announces the new cluster; the others set their data aside, and join
//!                                   its reconciler promotes clients until there are as many servers as before
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`survey`] | a node's answer to a survey |
//! | [`plan`] | the decision, from all answers; pure |
//! | [`rebuild`] | the chosen node's work |
//! | `admin/recover` | the operator's side |
//! | [`self_restore`] | the same work without an operator, when no node of the cluster is left |
//!
//! # Invariants
//! - Only an operator starts a recovery, because a partition looks like a loss. It is refused while a majority of the servers answers.
//! - No data is deleted. The chosen node keeps its former content in `old-<time>/`, and the others in `removed-<time>/`.
//! - An order is never stored. A node that is killed while it works returns to its old cluster, which may have recovered by then.
//!   One that is killed after its work, and before its server has run, joins the old cluster if a server with a quorum answers at `JOIN`
//!   within a second of its next start.
//! - Two operators get one cluster if a node with data answers both: they choose alike, or that node's pledge stops one of them.
//!
//! # Caveats
//! - A majority of the old servers that reaches no node of the new cluster keeps serving as the old cluster. When it does reach one, its
//!   servers set their data aside, with the writes of that time.

pub(super) mod plan;
pub(super) mod rebuild;
pub(super) mod self_restore;
pub(super) mod survey;
