//! The public names of release 0.1.0. Release 0.1.1 renamed and deprecated them.

use tokio::sync::watch;

use super::node::Node;

#[deprecated(note = "use quorate::embed::bootstrap")]
#[doc(hidden)]
pub mod founding;

/// The former name of [`membership`](crate::embed::membership).
#[deprecated(note = "use quorate::embed::membership")]
#[doc(hidden)]
#[allow(deprecated)]
pub mod members {
    pub use crate::embed::membership::{MembershipChange as Order, change_servers as give};
}

impl Node {
    /// The former name of [`promoted`](Self::promoted).
    #[deprecated(note = "use promoted")]
    #[doc(hidden)]
    pub fn enlisted(&self) -> watch::Receiver<bool> {
        self.promoted()
    }
}
