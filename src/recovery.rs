//! Decides which data a deployment keeps when it has two clusters, as when the old servers return after a restore. Each cluster has a
//! [*timeline*](crate::raft::timeline), one unbroken sequence of revisions, and a restore begins a new one. This module serves embedded
//! nodes and standalone members with `initial-cluster-state=auto`. Each of these two modes supplies its own transport, file layout and
//! bootstrap.
//!
//! A *successor* is a new cluster that *claims* an earlier one: it is meant to replace that cluster, and to take over its servers. A
//! successor is made by a *recovery* (an operator's `recover` command), by a *self-restore* (servers without data restore their cluster
//! from the backup store by themselves), by a restore with `--rejoin`, or by a *rollback* (a restore over the cluster's own data
//! directories). Any other restore makes a *copy*, which claims nothing. The successor's timeline records where it
//! [forked](crate::raft::timeline::forks), and which later writes an operator has agreed to lose.
//!
//! The old servers may return at any time, or may never have stopped. There are two ways to a decision:
//!
//! 1. **The servers decide.** When servers of two clusters meet, each applies a fixed *rule* and stores the result, its *verdict*. A server
//!    that must join the successor *sets its data aside*: it moves the files to a subdirectory, and deletes nothing. If joining would lose
//!    writes without an operator's consent, the clusters have *diverged* instead, and both keep their data.
//! 2. **An operator decides**, with `recover`. That command begins with a *survey*, which asks every node or member what data it has. Its
//!    *plan* lists each version of the data as a *side*, and one side is chosen. If that side has a quorum, it commits the choice to its
//!    log. Otherwise one node *stages* a new cluster beside its existing data, *confirms* in the backup store that the replaced clusters
//!    have stopped, and *installs* the new cluster in place of that data.
//!
//! ```text
//! two clusters meet   each server applies the rule: it joins the other, or both have diverged. The verdict is stored
//! `recover`           survey -> plan -> the chosen side has a quorum: it commits the choice to its log
//!                                    -> it has none: stage a new cluster -> confirm -> install
//!                     either way, the rule then tells the other sides to join
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`rule`] | the verdict when two clusters meet; pure |
//! | [`verdicts`] | one server's record of its verdicts; pure |
//! | [`lifecycle`] | whether a directory starts, waits, is set aside or is installed; pure |
//! | [`arbiter`] | connects the three modules above to a server, its disk and the backup store |
//! | [`sources`] | a node's answer to a survey |
//! | [`plan`] | the sides, and the choice among them; pure |
//! | [`driver`], [`stall`] | the operator's command: checks the plan again, sends the order to the chosen node, and tracks its progress |
//! | [`rebuild`] | the chosen node's work |
//! | [`confirm`] | checks in the backup store that the replaced clusters have stopped |
//! | [`report`] | the plan, as the operator sees it |
//! | [`server_dir`] | reads and saves the data of a server that does not run |
//! | [`covered`] | saves and reports the writes that a mount has covered |
//!
//! # Invariants
//! The simulation checks each invariant under the name given here. The test module `exploration` checks all but the last for every ordering
//! of a few events.
//! - *No silent loss:* suppose that a running node or the backup store has an acknowledged write, and the serving cluster lacks it. Then
//!   either an operator has accepted the loss, or health reports the loss.
//! - *No unasked rollback:* a cluster that has kept serving gives up a write only if an operator chooses the other side.
//! - *No flip:* after two sides have met, at most one takes writes, and no restart or election lets the other side take over.
//! - *A way out:* once the faults end, the cluster serves, or its status names a command that makes it serve.
//! - *Saved means restorable:* a revision that health reports as saved can be restored from the backup store.
//! - *No bystander effect:* another deployment's cluster or a restored copy of this one causes at most a warning, whether it is running or
//!   only has backups in the store.
//! - *No needless stop:* a cluster with a quorum refuses writes only after it has met another quorum of its deployment, or a successor
//!   that has writes. Only a cluster that has started empty may stop sooner, so that it does not serve in place of the real data: see
//!   [`rule`], and the state `older-cluster`.
//! - *A stopped side is silent:* a server that has stopped its writes for another cluster writes nothing to the backup store.
//! - *No wrong answer:* once a peer or the backup store shows a server the other or older data of its deployment, that server answers no
//!   linearizable read and renews no lease from its own.
//!
//! # Caveats
//! - A partition that also hides the backup store looks like a loss. Both sides then take writes, until they meet.
//! - The *lost suffix* is the last writes before a disaster, whose loss an operator has accepted. Suppose that old servers take further
//!   writes after a recovery, and then restart. Writes carry no timestamps, and a server knows only whether it has received one since its
//!   process started. So after the restart, those further writes may be mistaken for the lost suffix. They are then set aside and reported.

pub(crate) mod arbiter;
mod assumed;
pub(crate) mod confirm;
pub(crate) mod covered;
pub(crate) mod driver;
#[cfg(test)]
mod exploration;
pub(crate) mod lifecycle;
#[cfg(test)]
mod model;
pub(crate) mod plan;
pub(crate) mod rebuild;
pub(crate) mod report;
pub(crate) mod rule;
pub(crate) mod server_dir;
pub(crate) mod sources;
pub(crate) mod stall;
mod verdicts;
