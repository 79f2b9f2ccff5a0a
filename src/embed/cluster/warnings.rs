//! Derives a node's warnings about its cluster: missing redundancy, duplicates, clocks, tokens, plain text, and a `JOIN` that leads
//! nowhere.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use super::context::NodeContext;
use crate::embed::bootstrap::client::is_tls;
use crate::embed::bootstrap::paxos::Role;
use crate::proto::node::Assessment;
use crate::status::{NodeWarning, unix_ms};
use crate::util::environment::{Fault, has_fault};

/// A larger offset between the clocks of two nodes is a warning.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(2);

/// The start of 2025. An earlier time means that the clock was never set.
const CLOCK_MIN_MS: u64 = 1_735_689_600_000;

/// Maximum nodes that a warning names.
const NAMES_MAX: usize = 5;

pub(in crate::embed) const UNASSESSED: &str = "no server has reported the state of the cluster";

impl NodeContext {
    /// The reconciler's assessment: a server's own, or for a client the latest that a server has reported. `None` if it is not known, as
    /// while the node starts, or with servers of an earlier release.
    pub fn assessment(&self) -> Option<Assessment> {
        let at_risk = |pending: &str| Some(Assessment { pending: pending.into(), is_at_risk: true });
        if self.role() == Role::Server {
            return self.report().assessment;
        }
        let me = self.me();
        // The servers may not have noticed yet that this machine's server is gone.
        if self.known()?.servers.iter().any(|server| server.node == me.node || server.peer_url == me.peer_url && server.name == me.name) {
            return at_risk("this node's machine is still listed as a server, but the node is a client");
        }
        let servers =
            self.roster.select(|contact| contact.report.member != 0 && contact.report.assessment.is_some() && contact.is_recent());
        servers.into_iter().max_by_key(|server| server.last)?.report.assessment
    }

    /// Checks that the cluster has all its servers, and that no change is due. The error says why not.
    pub fn check_redundancy(&self) -> Result<(), String> {
        match self.assessment() {
            Some(assessment) if assessment.pending.is_empty() || has_fault(Fault::BlindHealth) => Ok(()),
            Some(assessment) => Err(assessment.pending),
            None => Err(UNASSESSED.into()),
        }
    }

    /// The servers whose clocks differ from this node's by more than `limit`, each with the seconds by which it is ahead.
    pub fn clock_offsets(&self, limit: Duration) -> Vec<(String, f64)> {
        let servers = self.roster.select(|contact| contact.report.member != 0 && contact.is_recent()).into_iter();
        let offsets = servers.map(|server| (server.who.name, server.clock_offset_ms as f64 / 1000.0));
        offsets.filter(|(_, seconds)| seconds.abs() > limit.as_secs_f64()).collect()
    }

    /// Describes a wrong clock, this node's or a server's.
    pub fn clock_warning(&self) -> Option<String> {
        if unix_ms(SystemTime::now()) < CLOCK_MIN_MS {
            return Some("this node's clock is not set: it shows a time before 2025, at which no certificate is valid".into());
        }
        let describe = |(name, seconds): (String, f64)| {
            format!("the clock of {name} is {:.0}s {} this node's", seconds.abs(), if seconds > 0.0 { "ahead of" } else { "behind" })
        };
        let offsets: Vec<String> = self.clock_offsets(CLOCK_OFFSET_MAX).into_iter().map(describe).collect();
        (!offsets.is_empty()).then(|| offsets.join("; "))
    }

    /// Names the nodes that still accept plain text, as far as this node knows them. `None` unless it has begun the move to TLS.
    pub(super) fn plain_text_nodes(&self) -> Option<String> {
        let tls = &self.certificates.as_ref()?.tls;
        let mut names = BTreeSet::from_iter((!tls.is_required()).then(|| self.me().name.clone()));
        if self.role() == Role::Server {
            let others = self.roster.select(|contact| !is_tls(&contact.who.peer_url) && contact.is_recent());
            names.extend(others.into_iter().map(|contact| contact.who.name));
        }
        let more = if names.len() > NAMES_MAX { " and others" } else { "" };
        (!names.is_empty()).then(|| names.into_iter().take(NAMES_MAX).collect::<Vec<_>>().join(", ") + more)
    }

    fn tls_warning(&self) -> Option<String> {
        let reported = || self.roster.select(|it| it.report.member != 0 && !it.report.tls_pending.is_empty() && it.is_recent()).pop();
        let names = self.plain_text_nodes().or_else(|| Some(reported()?.report.tls_pending))?;
        Some(format!("the move to TLS is not finished, so plain text is still accepted by {names}"))
    }

    pub fn warnings(&self) -> Vec<NodeWarning> {
        let pending = self.assessment().filter(|assessment| !assessment.pending.is_empty());
        let warnings = [
            self.duplicate_warning().map(NodeWarning::DuplicateNode),
            self.clock_warning().map(NodeWarning::ClockOffset),
            self.join_warning().map(NodeWarning::JoinUnreachable),
            self.token_warning().map(NodeWarning::TokenRefused),
            self.tls_warning().map(NodeWarning::TlsIncomplete),
            pending.map(
                |Assessment { pending, is_at_risk }| {
                    if is_at_risk { NodeWarning::NotRedundant(pending) } else { NodeWarning::ServersChanging(pending) }
                },
            ),
        ];
        warnings.into_iter().flatten().collect()
    }
}
