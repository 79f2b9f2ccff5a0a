//! Waits that return a value.

use crate::trio::Trio;
use crate::until;

/// Like [`until`], but polls until `attempt` returns a value.
pub async fn until_some<T>(expectation: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let mut value = None;
    until(expectation, async || {
        value = attempt().await;
        value.is_some()
    })
    .await;
    value.expect("the last attempt succeeded")
}

impl Trio {
    /// Waits until one of `members` is the leader, and returns it.
    pub async fn leader_among(&self, members: &[usize]) -> usize {
        until_some("a leader", async || {
            for &at in members {
                if matches!(self.leader(at).await, (id, leader) if id == leader) {
                    return Some(at);
                }
            }
            None
        })
        .await
    }
}
