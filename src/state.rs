//! The applied state: the result of applying the Raft log, which is the same on every member.
//!
//! | module | job |
//! |---|---|
//! | [`mvcc`] | keys with their history: revisions, ranges, transactions and watches |
//! | [`lease`] | leases and their deadlines, without a clock |
//! | [`auth`] | users, roles and tokens |
//! | [`snapshot`] | the format in which the whole state is sent to a peer, or saved as a backup |

pub(crate) mod auth;
pub(crate) mod lease;
pub(crate) mod mvcc;
// Public for the fuzz targets, but not part of the API.
#[allow(missing_docs, reason = "public only through `internals`")]
pub(crate) mod snapshot;
