//! The leader's part in [placement](super::placement): it moves servers to spread them over zones, and transfers leadership to a server
//! with a higher priority.
//!
//! # Invariants
//! - One server moves at a time, and only while all servers are up. The old server is removed only once its successor votes.
//! - Only supervised nodes are moved, because an unsupervised node cannot change its role unless its host restarts it.
//! - Leadership moves only to a server that is as fit to lead as the current leader. If leadership keeps returning, the transfers back off
//!   exponentially.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::bootstrap::client::host_port;
use super::context::NodeContext;
use super::member::promoted_node;
use super::membership::requests::{find_client, promotion};
use super::placement::{Placement, next_move};
use super::replacement::decide::{FailedPromotions, LeadershipTimer};
use super::roster::Contact;
use crate::member::Member;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long all servers and the chosen client must have been up before a server is moved, unless `KV_REPLACE_AFTER` is shorter.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// How long a server with a higher priority must have been fit before it gets the leadership. The time doubles with each transfer, up to
/// the maximum, and is reset after twice the maximum without a transfer.
const HOLD_MIN: Duration = Duration::from_secs(2);
const HOLD_MAX: Duration = Duration::from_secs(120);

/// Moves servers while this server leads, until the future is dropped.
pub(super) async fn move_servers(member: &Member, node: &NodeContext, replace_after: Option<Duration>) {
    let settle = replace_after.map_or(SETTLE_TIME, |after| after.min(SETTLE_TIME));
    let (mut timer, mut failures) = (LeadershipTimer::default(), FailedPromotions::default());
    loop {
        sleep(CHECK_INTERVAL).await;
        let (now, listed) = (Instant::now(), member.membership.members().1);
        failures.update(now, settle, &listed.values().filter_map(|listed| Some((promoted_node(listed)?, listed.votes))).collect());
        let contact = member.membership.voter_contact();
        let contact = contact.filter(|contact| !contact.is_changing && contact.voters.values().all(|voter| voter.recent));
        let (Some(stable_for), Some(contact)) = (timer.check(now, contact.as_ref()), contact) else { continue };
        let reports = node.server_reports();
        // Sort the leader last, so that a follower is moved instead if possible.
        let mut ids: Vec<u64> = contact.voters.into_keys().collect();
        ids.sort_by_key(|id| *id == member.identity.member_id);
        let servers: Vec<Placement> = ids.iter().map(|id| reports.get(id).map(Placement::from).unwrap_or_default()).collect();
        let is_ready = |client: &Contact| {
            client.report.is_supervised && client.since.elapsed() >= settle && failures.record(now, client.who.node).left.is_zero()
        };
        let clients: Vec<Contact> = node.clients().into_iter().filter(is_ready).collect();
        let placements: Vec<Placement> = clients.iter().map(|client| Placement::from(&client.report)).collect();
        let may_move = |server: usize| stable_for >= settle && reports.get(&ids[server]).is_some_and(|report| report.is_supervised);
        let Some((from, to)) = next_move(&servers, &placements, may_move) else { continue };
        let (server, chosen) = (format!("{:x}", ids[from]), &clients[to].who);
        let moved = async {
            let who = find_client(node, 0, host_port(&chosen.peer_url)).await?;
            // Another node may have taken over the address.
            let servers = promotion(vec![who.clone()], vec![ids[from]], true);
            Ok::<_, crate::Error>(who.node == chosen.node && member.membership.add_servers_in_term(servers, contact.term).await?)
        };
        match moved.await {
            Ok(true) => tracing::info!(server, from = servers[from].zone, to = placements[to].zone, node = chosen.name, "moving a server"),
            Ok(false) => {}
            Err(err) => {
                tracing::warn!(server, node = chosen.name, error = %err, "failed to move a server");
                failures.note(now, settle, chosen.node);
            }
        }
    }
}

/// Transfers the leadership to the fit server with the highest priority, until the future is dropped.
pub(super) async fn follow_priorities(member: &Member, node: &NodeContext, own_priority: u32) {
    let (mut hold, mut last_transfer) = (HOLD_MIN, Instant::now());
    let mut fit_since: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let mut better = if member.leadership.is_leader() { node.server_reports() } else { BTreeMap::new() };
        better.retain(|id, report| report.leader_priority > own_priority && member.fitness.is_equally_fit(*id));
        fit_since = better.keys().map(|id| (*id, fit_since.get(id).copied().unwrap_or_else(Instant::now))).collect();
        if last_transfer.elapsed() > 2 * HOLD_MAX {
            hold = HOLD_MIN;
        }
        let best = better.iter().max_by_key(|(_, report)| report.leader_priority);
        let Some((&to, _)) = best.filter(|(id, _)| fit_since[id].elapsed() >= hold) else { continue };
        (hold, last_transfer) = ((2 * hold).min(HOLD_MAX), Instant::now());
        fit_since.clear();
        if let Err(err) = member.transfer.move_leader(to).await {
            tracing::warn!(to = %format_args!("{to:x}"), error = %err, "failed to transfer the leadership to a server with a higher priority");
        }
    }
}
