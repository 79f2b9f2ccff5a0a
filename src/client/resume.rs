//! Lets a watch continue where it left off when its *source* fails or changes. A source serves the watch: it is a remote member, the member
//! in this process, or a mirror's copy. Only watches at a remote member go through the `Engine`, which resumes them on a new stream.
//! Nothing here does I/O or reads a clock.
//!
//! ```text
//! Watcher ──> a member in this process, or a mirror's copy      sources that do not resume
//!         ──> Engine ──> one gRPC stream for all watches
//! ```
//!
//! | module | job |
//! |---|---|
//! | `cursor` | the position of one watch |
//! | `history` | the detection of a restore |
//! | `engine` | the watches of one client on one stream, and their move to the next stream |
//!
//! # Invariants
//! - A watch has exactly one [`Cursor`]. It moves with the watch from source to source, and is all that a source needs to continue.

mod cursor;
mod engine;
mod history;

pub(super) use cursor::Cursor;
pub(super) use engine::{Engine, Inbox, Opening, Reaction, WatchId};
pub(super) use history::{HistoryCheck, Origin, SeenHistory};
