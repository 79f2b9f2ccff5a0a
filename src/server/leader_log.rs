//! Logs each election or loss of a leader, with the members' names and the reason.
//!
//! ```text
//! INFO elected leader   leader="b (91bc…)" term=3 previous="a (8211…)" reason="the connection to it is lost"
//! WARN lost leader      leader="b (91bc…)" term=3 reason="the connection to it is lost" unreachable="a (8211…), b (91bc…)"
//! ```
//!
//! A leader that is replaced within half an election timeout is not logged as lost. A handover thus logs one line, and no warning.

use tokio::time::Instant;

use crate::member::Member;
use crate::telemetry::status::{Leader, LocalHealth};

/// Remembers the leader between two calls of [`observe`](Self::observe).
#[derive(Default)]
pub(super) struct LeaderLog {
    /// The live leader's id and term at the last call; `None` if there was no such leader.
    current: Option<(u64, u64)>,
    /// The last leader, while there is none.
    departed: Option<Departed>,
}

struct Departed {
    id: u64,
    term: u64,
    label: String,
    reason: &'static str,
    at: Instant,
    /// Whether "lost leader" has been logged.
    is_logged: bool,
}

impl LeaderLog {
    /// Logs the change of leader since the last call, if any.
    pub fn observe(&mut self, member: &Member, health: &LocalHealth) {
        let current = health.live_leader();
        let before = std::mem::replace(&mut self.current, current);

        // Find the reason now, because the connections may have changed by the time that it is logged.
        if before != current
            && let Some((id, term)) = before
        {
            let reason = member.leadership.departure_reason(id, term);
            self.departed = Some(Departed { id, term, label: member.label(id), reason, at: Instant::now(), is_logged: false });
        }

        match &health.leader {
            Leader::Live { id, term } if before != current => self.log_leader(member, *id, *term),
            Leader::Missing { unreachable } => self.log_loss(member, unreachable),
            Leader::Live { .. } | Leader::Untracked => {}
        }
    }

    fn log_leader(&mut self, member: &Member, id: u64, term: u64) {
        let leader = member.label(id);
        match self.departed.take() {
            None => tracing::info!(%leader, term, reason = "this member has started", "elected leader"),
            Some(departed) if (departed.id, departed.term) != (id, term) => {
                tracing::info!(%leader, term, previous = %departed.label, reason = departed.reason, "elected leader");
            }
            Some(departed) if departed.is_logged => tracing::info!(%leader, term, "regained leader"),
            // The same leader is back in the same term, before its loss was logged.
            Some(_) => {}
        }
    }

    fn log_loss(&mut self, member: &Member, unreachable: &[String]) {
        let Some(departed) = &mut self.departed else { return };
        if departed.is_logged || departed.at.elapsed() < member.options.election_timeout / 2 {
            return;
        }

        departed.is_logged = true;
        let unreachable = unreachable.join(", ");
        tracing::warn!(leader = %departed.label, term = departed.term, reason = departed.reason, %unreachable, "lost leader");
    }
}
