//! Lists the irreversible steps that nodes and standalone members take, and the evidence that each step needs. This module has no code.
//!
//! An empty, old or unreadable directory proves nothing, because its disk may be mounted late, copied, or *rolled back*: replaced by an
//! older image of itself. So a step needs confirmation from a quorum, from the listed nodes, or from an operator. Without it a node only
//! waits or refuses, and says why. A new step gets a row here.
//!
//! The tables use these terms:
//!
//! - *Set data aside*: move it out of use without deleting it.
//! - *The list*: `JOIN`, or a standalone cluster's initial members.
//! - *Records of a name*: the DNS records of a listed name.
//! - *The store*: the backup store, where a running cluster renews a heartbeat.
//! - *Restorable* backups: they have not diverged, and their cluster was never seen writing to the store while the node waited without
//!   data.
//! - *Predecessor*: the cluster that a successor replaces.
//! - *Side*: one of several diverged histories.
//! - *The decision*: the cluster's id and first servers, as agreed in the nodes' bootstrap.
//! - *Promotion*: making a client node a server.
//! - *Cause for removal*: an operator has asked; or the server was silent for `KV_REPLACE_AFTER` under one leader, has a replacement on its
//!   machine, has stalled, is drained, or is being moved.
//! - *Run*: one start of a node's process.
//! - *Reserved id*: a random member id that a standalone process without data keeps in memory, so a restart loses it.
//! - *A copy*: in the first table, a node that runs from a copied directory; in the last, a restored cluster that replaces no other.
//! - *Old copy*: data that a node has set aside.
//!
//! Evidence that begins with "also" is needed in addition to that of the previous row. For nodes, and for members in general:
//!
//! | step | evidence | module |
//! |---|---|---|
//! | write a node's identity, key or record | it goes to the directory that was locked and read | `bootstrap::locked_dir` |
//! | write a member's identity, or mark it as removed | the path still leads to its lock | `storage::dir` |
//! | bootstrap a cluster of nodes | a quorum of the list, or all records of a name; none knows of or has left a cluster | `bootstrap` |
//! | bootstrap an empty cluster with `KV_RESTORE=auto` | also, the store of each listed node that answers is readable and empty | `bootstrap::restoration` |
//! | restore a cluster without an operator | as for a bootstrap; the backups in the stores are restorable | `recovery::self_restore` |
//! | delete a cluster that was prepared for a restore without an operator | the node has never proposed it, or belongs to another cluster; the store still has the data | `backups::restore` |
//! | start a node's server empty | the decision or a promotion names it; its node and peers know of no earlier start | `cluster::member` |
//! | start a standalone member empty | no peer knows of an earlier start; all listed members are up, or an operator has said `new` | `server::bootstrap`, `member::election` |
//! | stop a member that has started empty for good | a peer knows it with other data; that peer has a leader, or has never run in this cluster, which lists it or has no write | `member::older_cluster` |
//! | accept writes as the only server | no node has shown a newer membership | `exchange::start_check`, `member::membership::outdated` |
//! | remove a voter | a quorum commits it; there is a cause for removal | `reconcile` |
//! | stop as removed | a peer of the same history has applied the removal | `member::refusals` |
//! | set data aside as replaced | a peer of the same history has applied the removal | `exchange` |
//! | set data aside as outdated | the member cannot run from it, and another server has a leader | `exchange` |
//! | set data aside as a copy, and take a new id | another run of the node has just answered, to this node or to a server with a leader | `cluster::identity` |
//! | set a damaged state aside | the log or a peer can replace it | `server::damaged_state` |
//! | delete a node's old copy | a quorum of the same cluster has replaced the node's server three times since | `bootstrap::aside` |
//! | turn read-only until `quorate node resume` | an older cluster has a quorum | `exchange::foreign` |
//! | restore, force a new cluster, ban a node | an operator | `backup`, `server::force_new_cluster`, `membership` |
//!
//! With `initial-cluster-state=auto`, in [`standalone`](crate::standalone):
//!
//! | step | evidence | module |
//! |---|---|---|
//! | bootstrap a cluster | all listed members were empty at one moment, as their reserved ids prove | `lifecycle` |
//! | bootstrap or restore with `restore=auto` | also, the store is empty (bootstrap), or its backups are restorable | `lifecycle` |
//! | remove a former member for one that has no data | a quorum commits it; the member is silent, and the new process answers at its URL | `port` |
//! | remove an unlisted member | an operator; a majority of the listed members is up, and the cluster has not diverged | `port`, `admin` |
//! | set data aside as removed | a peer with a leader has applied the removal; the data moves once a cluster has accepted the member | `lifecycle` |
//! | delete a member's files | its log has no entry that could hold a write, checked again after its server has stopped | `directory` |
//! | dial the peers in a directory | its cluster has an address in common with the settings | `meeting` |
//!
//! In both modes, in [`recovery`](crate::recovery):
//!
//! | step | evidence | module |
//! |---|---|---|
//! | serve a successor for the first time | its predecessor shows no quorum, and is quiet in the store; or an operator has chosen against it | `arbiter`, `confirm` |
//! | abandon a successor | it has never served, and its predecessor has a quorum or still writes to the store; the data is kept | `rule`, `confirm` |
//! | set data aside for a successor | the successor replaces this cluster (it is not a mere copy), has served, and has every write in the stopped server's log, except those that an operator has given up | `rule`, `arbiter` |
//! | stop the writes until an operator has chosen | a successor with a quorum or writes lacks some of this cluster's writes; or another quorum of the deployment runs | `rule` |
//! | replace a cluster without a quorum | an operator; the source has all writes that were found; the former data is kept | `plan`, `rebuild` |
//! | give up a side | an operator names another, or restores an earlier state over one of its directories; its servers save backups | `plan`, `backup::takeover` |
//!
//! # Advice
//! A message never tells the operator to delete data. It says to move a directory away or to use another one, and names the condition
//! under which that is safe. A majority does not make it safe: two members that have lost their disks also form a majority.
//!
//! # Caveats
//! - Silence counts as consent where a first start or a restart must work without the others: at a bootstrap, at the first start of a
//!   standalone member with `new` or without peers, at the restart of a sole server, and at the first start of a recovered cluster.
//! - If the old cluster reaches no listed node and sends no heartbeat to the store, a self-restore assumes that it is lost. If the old
//!   cluster returns with further writes, the two clusters have diverged.
//! - If the disks of a majority of the servers are rolled back together, these servers still form a quorum. Their confirmation counts,
//!   although their data is out of date.
//! - Clocks decide which of two clusters is the older. A wrong result only stops the writes of the wrong cluster, and deletes nothing.
