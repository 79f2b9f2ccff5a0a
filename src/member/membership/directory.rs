//! The member list as applied from the log, the `Members` call between peers, and the publication of this member's name and client URLs.
//!
//! The `Members` call doubles as a general query. Its response also has the responder's applied index, clock, health and backup settings.
//! Its request can announce that the responder is about to be removed.
//!
//! [`members`](ClusterMembership::members) returns the list with the index of its log entry. In the embedded mode, the message that
//! promotes a client node to a server carries that index, so that the node can tell a newer promotion from an older one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use prost::Message;
use tokio::time::Instant;

use super::ClusterMembership;
use crate::error::Result;
use crate::member::peer_monitor::wall_clock_ms;
use crate::net::peer::release::PROTOCOL;
use crate::proto::internal::command::Op;
use crate::proto::internal::{Command, Member, MemberAttributes};
use crate::proto::peer::{ListedMember, MembersRequest, MembersResponse};
use crate::proto::stream::{BackupSetup, Condition, Lane};
use crate::raft::voters::is_voter;
use crate::storage::dir;
use crate::telemetry::status::ServerAnswer;
use crate::util::member_ids::member_label;
use crate::util::sync::lock;

/// How long a request for the latest member list waits for a leader before falling back to the local list.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// The delay between a member's attempts to publish itself.
const PUBLISH_RETRY: Duration = Duration::from_millis(200);

/// A member, according to the applied state.
#[derive(Clone, Debug)]
pub(crate) struct MemberInfo {
    pub member: Member,
    pub votes: bool,
    /// Whether the member has started at least once and published itself.
    pub published: bool,
}

impl MemberInfo {
    /// Whether the member was added as a server of the embedded mode, and does not vote yet.
    pub fn is_being_promoted(&self) -> bool {
        self.member.promotion_group != 0 && !self.votes
    }
}

impl ClusterMembership {
    /// The log index of the applied membership, and its members by id.
    pub fn members(&self) -> (u64, BTreeMap<u64, MemberInfo>) {
        let applied = self.ctx.machine.applied().membership;
        let voters: BTreeSet<u64> = applied.voter_ids().collect();
        let known = lock(&self.ctx.machine.members);
        let members = applied.nodes().map(|(&id, member)| {
            let info = MemberInfo { member: member.clone(), votes: voters.contains(&id), published: known.attributes(id).is_some() };
            (id, info)
        });
        (applied.log_id().map_or(0, |at| at.index), members.collect())
    }

    /// Lists the members for another member, or for a node that is about to join.
    pub async fn serve_members(&self, request: MembersRequest) -> Result<MembersResponse> {
        // The leader is about to remove this member, and waits for this response. Delay it until this member's calls in flight have
        // finished.
        if request.removal_follows {
            self.finish_calls().await?;
        }

        // `newest` asks for a linearizable read of the list. If that fails, the local list is returned, with `newest` unset.
        let newest = request.newest && matches!(self.ctx.within(LEADER_WAIT, self.reads.barrier()).await, Ok(Ok(())));
        let members = self.members().1;
        let applied = Some(self.ctx.machine.applied_log_id().map_or(0, |id| id.index));

        let backups = self.ctx.counters().backups.setup().clone();
        let condition = Some(Condition { backups, ..self.ctx.network.transport.condition() }.encode_to_vec().into());

        let known = lock(&self.ctx.machine.members);
        let members = members.into_iter().map(|(id, MemberInfo { member, votes, published })| {
            // A joining process takes `votes` as proof that the member has run before, and then refuses to start without data. But a member
            // that was added as a voter (`voter_to_be`) may vote in Raft before its first start. So list it as voting only once it has
            // published itself.
            let votes = votes && (published || !member.voter_to_be);
            let name = known.attributes(id).map_or(member.name, |attributes| attributes.name.clone());
            ListedMember { id, name, peer_urls: member.peer_urls, published, votes }
        });

        let dir::Identity { cluster_id, member_id, incarnation, .. } = self.ctx.identity;
        let unix_ms = wall_clock_ms();
        Ok(MembersResponse {
            cluster_id,
            member_id,
            incarnation,
            members: members.collect(),
            newest,
            knows_users: true,
            rewrites_queue_keys: true,
            applied,
            unix_ms,
            protocol: PROTOCOL,
            condition,
            timeline: Some(known.timeline().clone()),
        })
    }

    /// Asks another member how much of the log it has applied.
    ///
    /// # Errors
    /// Returns the reason if the member does not respond within `limit`.
    pub async fn ask_applied(&self, id: u64, limit: Duration) -> Result<ServerAnswer, String> {
        let known = self.members().1.remove(&id).ok_or("it was just removed")?;
        let client = self.ctx.network.client(id, &known.member);
        let ask = async {
            client.link.connect(Lane::Control).await?;
            let began = Instant::now();
            let answer = client.call(MembersRequest::default(), limit).await;
            answer.map(|answer| ServerAnswer { round_trip: Some(began.elapsed()), applied: answer.applied, problem: None })
        };

        let answer = tokio::time::timeout(limit, ask).await.map_err(|_| format!("no answer within {limit:?}"))?;
        answer.map_err(|status| status.message().to_owned())
    }

    /// Asks another member for its backup settings. Returns the member's name for operators, and its settings. `None` if it does not
    /// respond in time, or reports no settings.
    pub async fn ask_backup_setup(&self, id: u64, limit: Duration) -> Option<(String, BackupSetup)> {
        let client = self.ctx.network.client(id, &self.members().1.remove(&id)?.member);
        let answer = tokio::time::timeout(limit, client.call(MembersRequest::default(), limit)).await.ok()?.ok()?;

        let name = answer.members.iter().find(|member| member.id == id).map_or("", |member| &member.name);
        Some((member_label(id, name, ""), Condition::decode(&answer.condition?[..]).ok()?.backups?))
    }

    /// Publishes this member's name and client URLs through the log. A sole member does so only once it has a peer. A member that was added
    /// as a voter, but is still catching up as a Raft learner, does so only after its promotion, because clients take a published member
    /// for a running voter.
    pub async fn publish(self: Arc<Self>, client_urls: Vec<String>) {
        let id = self.ctx.id();
        let machine = &self.ctx.machine;

        let name = self.ctx.identity.name.clone();
        let incarnation = self.ctx.identity.incarnation;
        let own = MemberAttributes { id, name, client_urls, incarnation, knows_users: true, knows_peer_key: true };

        let mut metrics = self.ctx.raft.metrics();
        loop {
            let membership = machine.applied().membership;
            let votes = is_voter(membership.membership(), id);
            let has_final_role = membership.membership().get_node(&id).is_some_and(|member| votes || !member.voter_to_be);
            // Wait until this member is listed and awaits no promotion, and until there are peers.
            if !has_final_role || membership.nodes().count() == 1 {
                // Raft's metrics change with every entry, so a sole member first waits for a peer, instead of waking up for each entry.
                self.ctx.leadership.peers().await;
                if metrics.changed().await.is_err() {
                    return;
                }
                continue;
            }

            if lock(&machine.members).attributes(id) == Some(&own) {
                tracing::info!(name = own.name, client_urls = ?own.client_urls, "published local member to cluster");
                return;
            }

            let command = Command::of(Op::MemberAttributes(own.clone()));
            if let Err(err) = self.proposer.propose_own(command).await {
                tracing::debug!(error = %err, "failed to publish this member");
                tokio::time::sleep(PUBLISH_RETRY).await;
            }
        }
    }
}
