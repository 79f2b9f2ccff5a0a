//! Applies the [check of the release](release) to a link: to each new stream, and to the fallback to unary calls.
//!
//! The answer to `/version` counts only on a connection on which the member has just proved its ids, because a stranger may have taken over
//! the member's address.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Link;
use crate::net::channel::peer::PeerChannel;
use crate::net::peer::release::{self, TooOld};
use crate::proto::stream::Hello;
use crate::util::sync::lock;

/// How long a refusal shows that the old member still runs. A running member is dialed far more often.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(10);

/// The outcome of the last check of a member's release.
pub(super) struct Checked {
    /// The [session](Hello::session) of the process that was checked; `None` if it has opened no stream.
    session: Option<u64>,
    outcome: Result<(), TooOld>,
    /// When the outcome was last applied to a new connection.
    applied: Instant,
}

impl Link {
    /// Checks the sender of a hello. One that sends no protocol version is dialed, once for each of its starts.
    pub(in crate::net::peer) async fn check_release(&self, hello: &Hello) -> Result<(), TooOld> {
        let session = Some(hello.session);
        if hello.protocol != 0 {
            return self.record_release(session, Ok(()));
        }
        if let Some(known) = lock(&self.state).release.as_mut().filter(|known| known.session == session) {
            known.applied = Instant::now();
            return known.outcome.clone();
        }

        let ask = async {
            let (mut channel, protocol) = self.probe(self.url().ok()?).await.ok()?;
            Some(self.ask_release(protocol, &mut channel).await)
        };
        // The other side is waiting for the handshake, and a firewall may drop the dial.
        match timeout(self.local.ping_interval, ask).await {
            Ok(Some(outcome)) => self.record_release(session, outcome),
            Ok(None) | Err(_) => self.record_release(None, Ok(())),
        }
    }

    /// Checks a member that accepts no streams, and has sent its `protocol` over `channel`.
    pub(super) async fn check_unary_release(&self, protocol: u32, channel: &PeerChannel) -> Result<(), TooOld> {
        // A failed request closes the handle that has made it, so use a clone.
        let outcome = self.ask_release(protocol, &mut channel.clone()).await;
        self.record_release(None, outcome)
    }

    /// The outcome of the last check, which also applies to the member's unary calls.
    pub fn checked_release(&self) -> Result<(), TooOld> {
        lock(&self.state).release.as_ref().map_or(Ok(()), |known| known.outcome.clone())
    }

    /// The refusal of a member that is too old and still runs.
    pub fn recent_refusal(&self) -> Option<TooOld> {
        lock(&self.state).release.as_ref().filter(|known| known.applied.elapsed() < REFUSAL_AGE_MAX)?.outcome.clone().err()
    }

    async fn ask_release(&self, protocol: u32, channel: &mut PeerChannel) -> Result<(), TooOld> {
        release::check_port(format!("member {:x}", self.id), protocol, channel).await
    }

    fn record_release(&self, session: Option<u64>, outcome: Result<(), TooOld>) -> Result<(), TooOld> {
        lock(&self.state).release = Some(Checked { session, outcome: outcome.clone(), applied: Instant::now() });
        if let Err(error) = &outcome
            && let Some(unreported) = self.refusals.admit()
        {
            tracing::error!(%error, unreported, "refused a member");
        }
        outcome
    }
}
