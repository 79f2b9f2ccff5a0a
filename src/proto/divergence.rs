//! The effect of a server's [verdicts](crate::recovery) on its clients and its health.

/// The state of a cluster that has met a rival: another cluster of the same deployment, which has writes that this one lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Divergence {
    /// The explanation for the operator.
    pub reason: String,
    /// Whether this cluster refuses writes until an operator has chosen one of the two.
    pub stops_writes: bool,
}

impl Divergence {
    /// The reason that writes are refused, if they are.
    pub fn refusal(&self) -> Option<&str> {
        self.stops_writes.then_some(&self.reason)
    }
}
