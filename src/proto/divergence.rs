//! The effect of a server's [verdicts](crate::recovery) on its clients and its health.

/// The state of a cluster that has met another with writes of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Divergence {
    pub reason: String,
    pub stops_writes: bool,
}

impl Divergence {
    /// The reason that writes are refused, if they are.
    pub fn refusal(&self) -> Option<&str> {
        self.stops_writes.then_some(&self.reason)
    }
}
