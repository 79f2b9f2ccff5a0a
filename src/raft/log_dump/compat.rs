//! The name that this module's parent had in 0.1.0. The crate root exports it as `quorate::listing`.

/// The former name of [`log_dump`](crate::raft::log_dump).
#[deprecated(note = "use quorate::log_dump")]
#[doc(hidden)]
pub mod listing {
    pub use crate::raft::log_dump::*;
}
