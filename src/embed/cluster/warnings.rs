//! Derives a node's warnings about its cluster: missing redundancy, duplicates, clocks, tokens, plain text, and a `JOIN` that leads
//! nowhere. Also provides the redundancy check of `/readyz?redundant`, and the summary of the clients for the status page.
//!
//! Most warnings are derived from the *roster*, which holds one *contact* for each other node, with that node's last report. A `member` id
//! of 0 in a report marks a client. A contact is *recent* if its node has reported within the last few poll intervals; otherwise the node
//! is *silent*.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use super::context::NodeContext;
use super::roster::Contact;
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{NodeInfo, Role};
use crate::embed::bootstrap::wire::from_id;
use crate::proto::node::{Assessment, Report};
use crate::proto::recovery::ServerProfile;
use crate::runtime::environment::{Fault, has_planted_bug};
use crate::telemetry::status::{Clients, NodeWarning, TroubledClient, unix_ms};

/// A larger offset between the clocks of two nodes is a warning.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(2);

/// The start of 2025. An earlier time means that the clock was never set.
const CLOCK_MIN_MS: u64 = 1_735_689_600_000;

/// Maximum clients that a status names. Further ones are only counted.
const TROUBLED_CLIENTS_MAX: usize = 32;

pub(in crate::embed) const UNASSESSED: &str = "no server has reported the state of the cluster";

/// The assessment of how far the servers are from their desired state. Its `pending` describes the remaining work, and is empty if there is
/// none. A server makes its own assessment, and a client uses the latest that a server has reported. `None` if it is not known, as while
/// the node starts.
pub(in crate::embed) fn assessment(node: &NodeContext) -> Option<Assessment> {
    let at_risk = |pending: &str| Some(Assessment { pending: pending.into(), is_at_risk: true, ..Assessment::default() });
    if node.role() == Role::Server {
        return node.server.assessment();
    }

    // This node is a client, but its machine may have run a server before, and the servers may not have noticed yet that it is gone. Look
    // for that server among the `known` ones: it has either this node's id, or this node's address and name.
    let me = node.me();
    let is_this_machine = |server: &NodeInfo| server.node == me.node || (server.peer_url == me.peer_url && server.name == me.name);
    if node.known()?.servers.iter().any(is_this_machine) {
        return at_risk("this node's machine is still listed as a server, but the node is a client");
    }

    let servers = node.roster.select(|contact| contact.report.member != 0 && contact.report.assessment.is_some() && contact.is_recent());
    servers.into_iter().max_by_key(|server| server.last)?.report.assessment
}

/// Checks that the cluster has all its servers, and that no change is due. The error says why not.
pub(in crate::embed) fn check_redundancy(node: &NodeContext) -> Result<(), String> {
    match assessment(node) {
        // `BlindHealth` is a fault that only a simulation injects.
        Some(assessment) if assessment.pending.is_empty() || has_planted_bug(Fault::BlindHealth) => Ok(()),
        Some(assessment) => Err(assessment.pending),
        None => Err(UNASSESSED.into()),
    }
}

/// The servers whose clocks differ from this node's by more than `limit`, each with the seconds by which it is ahead.
pub(in crate::embed) fn clock_offsets(node: &NodeContext, limit: Duration) -> Vec<(String, f64)> {
    let servers = node.roster.recent_servers().into_iter();
    let offsets = servers.map(|server| (server.who.name, server.clock_offset_ms as f64 / 1000.0));
    offsets.filter(|(_, seconds)| seconds.abs() > limit.as_secs_f64()).collect()
}

/// Describes a wrong clock, this node's or a server's.
fn clock_warning(node: &NodeContext) -> Option<String> {
    if unix_ms(SystemTime::now()) < CLOCK_MIN_MS {
        return Some("this node's clock is not set: it shows a time before 2025, at which no certificate is valid".into());
    }

    let describe = |(name, seconds): (String, f64)| {
        format!("the clock of {name} is {:.0}s {} this node's", seconds.abs(), if seconds > 0.0 { "ahead of" } else { "behind" })
    };
    let offsets: Vec<String> = clock_offsets(node, CLOCK_OFFSET_MAX).into_iter().map(describe).collect();
    (!offsets.is_empty()).then(|| offsets.join("; "))
}

/// On a server, warns of credentials from the cluster's own CA that expire soon or have just expired.
fn credentials_warning(node: &NodeContext) -> Option<String> {
    // The local clock, corrected by the offset that this node has adopted from the servers.
    let now = node.record.authority_time();
    if node.role() == Role::Server { node.record.get(|record| record.credentials_warning(now)) } else { None }
}

/// Names the nodes that still accept plain text during the move to TLS. If this node knows of none, a server's report is used.
fn tls_warning(node: &NodeContext) -> Option<String> {
    let reported = || node.roster.recent_servers().into_iter().rfind(|server| !server.report.tls_pending.is_empty());
    let names = node.plain_text_nodes().or_else(|| Some(reported()?.report.tls_pending))?;
    Some(format!("the move to TLS is not finished, so plain text is still accepted by {names}"))
}

/// Describes a *claimant*: an older cluster whose [claim](super::claims) once blocked this cluster's writes, and has expired because its
/// node is no longer heard from. `None` while this cluster is read-only, for whatever reason.
fn claimant_warning(node: &NodeContext) -> Option<String> {
    if node.read_only_reason().is_some() {
        return None;
    }
    let older = from_id(node.record.claimants().first()?)?;
    Some(format!("a node of the older cluster {older:032x} had the same JOIN list, and stops the writes again if it returns"))
}

/// The clients that a server has heard of. A silent client whose address another node has taken is left out.
pub(in crate::embed) fn clients(node: &NodeContext) -> Clients {
    let others = node.roster.select(|contact| contact.is_recent()).into_iter().map(|contact| contact.who.peer_url);
    let in_use: BTreeSet<String> = others.chain([node.me().peer_url.clone()]).collect();
    let mut known = node.non_members();
    known.retain(|client| client.is_recent() || !in_use.contains(&client.who.peer_url));
    summarize(known)
}

/// Counts the clients that were heard from in the last day; the others have *departed*. Names the troubled ones: first those that answer
/// but have a full disk, then the silent ones.
pub(super) fn summarize(mut known: Vec<Contact>) -> Clients {
    known.retain(|client| !client.has_departed());
    known.sort_by_cached_key(|client| !client.is_recent());

    let troubled = known.iter().filter(|client| !client.is_recent() || client.report.is_disk_full).take(TROUBLED_CLIENTS_MAX);
    let troubled = troubled.map(|client| TroubledClient {
        name: client.who.name.clone(),
        address: host_port(&client.who.peer_url).into(),
        // A client that answers is in this list only because its disk is full. A silent client's last report is out of date.
        is_disk_full: client.is_recent(),
    });
    Clients { known: known.len(), answering: known.iter().filter(|client| client.is_recent()).count(), troubled: troubled.collect() }
}

/// Warns of writes that the cluster lacks, and that this node or a client still has from its former server. Servers show a client's warning
/// too, because `quorate status` does not ask every client.
fn missing_writes(node: &NodeContext, profile: &ServerProfile) -> Option<NodeWarning> {
    let of_client = |field: fn(&Report) -> &String| {
        let mut holders = node.roster.select(|it| it.is_recent() && it.report.member == 0 && !field(&it.report).is_empty());
        holders.pop().map(|contact| field(&contact.report).clone())
    };
    let set_aside = node.writes_set_aside(profile).or_else(|| of_client(|report| &report.writes_set_aside));
    let covered = || node.writes_covered().or_else(|| of_client(|report| &report.writes_covered));
    set_aside.map(NodeWarning::WritesSetAside).or_else(|| covered().map(NodeWarning::WritesCovered))
}

/// All current warnings of this module. The variants of [`NodeWarning`] describe the conditions.
pub(in crate::embed) fn all(node: &NodeContext) -> Vec<NodeWarning> {
    let pending = assessment(node).filter(|assessment| !assessment.pending.is_empty());
    let profile = node.profile();
    let warnings = [
        profile.divergence().map(|divergence| NodeWarning::Diverged(divergence.reason)),
        node.recovery.abandoned().map(NodeWarning::RestoreAbandoned),
        missing_writes(node, &profile),
        claimant_warning(node).map(NodeWarning::OlderClusterSeen),
        node.is_disk_full.load(Ordering::Relaxed).then(|| NodeWarning::DiskFull("it can neither become a server nor save a mirror".into())),
        node.identity.warning().map(NodeWarning::DuplicateNode),
        clock_warning(node).map(NodeWarning::ClockOffset),
        node.reachability.join_warning(&node.join).map(NodeWarning::JoinUnreachable),
        node.reachability.token_warning().map(NodeWarning::TokenRefused),
        node.reachability.release_warning().map(NodeWarning::ReleaseTooOld),
        credentials_warning(node).map(NodeWarning::CredentialsExpiring),
        tls_warning(node).map(NodeWarning::TlsIncomplete),
        pending.map(
            |Assessment { pending, is_at_risk, .. }| {
                if is_at_risk { NodeWarning::NotRedundant(pending) } else { NodeWarning::ServersChanging(pending) }
            },
        ),
    ];
    warnings.into_iter().flatten().collect()
}
