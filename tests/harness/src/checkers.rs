//! Checkers for a cluster's responses: pure functions that take a recorded history and return the errors in it.
//!
//! | file | purpose |
//! |---|---|
//! | `history.rs` | the format of a recorded history |
//! | `linear.rs` | is there an order of the operations that explains all responses and respects real time? (any model) |
//! | `kv.rs` | the model of a store with revisions for `linear.rs`, key by key |
//! | `log.rs` | the same question, answered from etcd's revisions and the store's own log: fast, stricter, and for all keys at once |
//! | `watch.rs` | did a watcher receive every event, once, in order, with each revision complete? |
//! | `requests.rs` | generating requests, and converting them to etcd's messages |
//!
//! `kv.rs` and `log.rs` check each other: both must accept the same histories, and they share only the history format.
//!
//! # What a history is
//! Clients never write the same value twice, so a value identifies the request that wrote it. A request without a response may be applied
//! at any time after it was sent, or never; the log shows which. Each response carries the member's revision:
//!
//! ```text
//! a: put x=1 ........ revision 7        real time: the put ended before the get began, so the get's revision is 7 or more;
//! b:          get x ........ 7: x=1     the log: at revision 7 the store held x=1
//! ```
pub mod history;
pub mod kv;
pub mod linear;
pub mod log;
pub mod requests;
pub mod watch;
