//! Connects the reconciler to a running server: observes the cluster through it, and takes the steps.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use super::ReplacementStatus;
use super::state::{Desired, Lag, Observed, ObservedClient, ObservedServer, Outcome, Plan, Promotion, Purpose, Stage, Step};
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::NodeResponse;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::target;
use crate::embed::config::EmbedConfig;
use crate::embed::membership::promote::inform;
use crate::embed::membership::requests::{eligible, find_client, promotion};
use crate::embed::placement::Placement;
use crate::embed::probe::nodes::NodeProber;
use crate::error::Error;
use crate::member::membership::promotion::reason;
use crate::member::{Contact, MemberInfo};
use crate::proto::peer::change_request::Change;
use crate::server::Server;

/// The reconciler's access to the cluster, through this node's server.
pub(in crate::embed) struct ServerCluster<'a> {
    pub server: &'a Server,
    pub node: &'a NodeContext,
    pub config: &'a EmbedConfig,
    pub prober: &'a NodeProber,
    pub status: &'a ReplacementStatus,
    /// Whether the node's client uses this server, which it does once the server has caught up.
    pub is_used: &'a (dyn Fn() -> bool + Sync),
}

fn stage(listed: &MemberInfo) -> Stage {
    // A non-voter is either being promoted from a client, or is a learner that was added by hand. `published` means that a member has
    // started, and has announced its name through the log.
    match listed {
        MemberInfo { votes: true, .. } => Stage::Voter,
        _ if !listed.is_being_promoted() => Stage::Learner,
        MemberInfo { published: true, .. } => Stage::CatchingUp,
        _ => Stage::Promoted,
    }
}

/// Whether a member votes beside the one that it replaces, as it does while the membership is joint.
fn is_replacing(listed: &MemberInfo, members: &BTreeMap<u64, MemberInfo>) -> bool {
    listed.votes && listed.member.replaces.iter().any(|replaced| members.contains_key(replaced))
}

/// A refusal as `reason: description`.
fn describe(err: Error) -> String {
    match err {
        Error::Ineligible { reason, what } => format!("{reason}: {what}"),
        err => err.to_string(),
    }
}

impl ServerCluster<'_> {
    /// Returns the desired and the observed state of the cluster. On the leader, this also keeps the stored *target* up to date: the number
    /// of servers that the cluster has grown or shrunk to. The target overrides `KV_SERVERS=auto`, and an explicit number that is lower.
    pub(super) async fn observe(&self) -> (Desired, Observed) {
        let member = self.server.member();
        // `as_of` is the log index of this membership.
        let (as_of, members) = member.membership.members();
        // `None` unless this server leads.
        let leading = member.membership.voter_contact();
        let nodes = self.node.member_nodes();
        let reports = self.node.server_reports();
        let names = self.server.client().last_members();
        let own = self.server.member_id();

        // A promoted member may vote before it has the data. It announces its name only after it has applied the
        // membership that lists it, so a voter that is not `published` is still fetching the data.
        let is_lagging = |listed: &MemberInfo| listed.votes && listed.member.promotion_group != 0 && !listed.published;
        let lagging: Vec<u64> = members.iter().filter(|(_, listed)| is_lagging(listed)).map(|(id, _)| *id).collect();
        let stalled = member.membership.stalled_voters(&lagging);

        // A server whose address has changed counts as having a problem until the membership has the new address. That matters because, if
        // the server lost its data before then, the new node on its machine would not be recognised as its replacement. A node's current
        // address is in the `roster` of known nodes, and counts only if that node reports that it runs this member.
        let has_moved = |id: u64, listed: &MemberInfo| {
            let contact = nodes.get(&id).and_then(|node| self.node.roster.get(*node)).filter(|contact| contact.report.member == id);
            let url = if id == own { Some(self.node.me().peer_url.clone()) } else { contact.map(|contact| contact.who.peer_url) };
            url.is_some_and(|url| listed.member.peer_urls.iter().all(|stored| host_port(stored) != host_port(&url)))
        };

        let own_problem = (!(self.is_used)()).then_some("it does not serve its own node");
        let observe_server = |(&id, listed): (&u64, &MemberInfo)| {
            let is_linked = || id == own || member.transport().get(id).is_some_and(|link| link.is_connected());
            let contact = leading.as_ref().and_then(|leading| leading.voters.get(&id).copied());
            let placement = reports.get(&id).map(Placement::from).unwrap_or_default();
            let lag = is_lagging(listed).then(|| if stalled.contains(&id) { Lag::Stalled } else { Lag::Fetching });
            // Only the first problem that applies is reported.
            let problem = match member.fitness.problem_of(id) {
                Some(problem) => Some(problem.description()),
                None if id == own && own_problem.is_some() => own_problem,
                None if has_moved(id, listed) => Some("it has moved, and its new address is not in the membership yet"),
                None => lag.map(|_| "it is still fetching the data"),
            };
            ObservedServer {
                member: id,
                node: nodes.get(&id).copied(),
                name: names.iter().find(|named| named.id == id).map(|named| named.name.clone()).unwrap_or_default(),
                peer_url: listed.member.peer_urls.first().cloned().unwrap_or_default(),
                stage: stage(listed),
                contact: contact.unwrap_or_else(|| Contact { recent: is_linked(), ago: None }),
                lag,
                problem,
                is_fit_to_lead: leading.is_some() && placement.priority > self.config.leader_priority && member.fitness.is_equally_fit(id),
                is_supervised: reports.get(&id).is_some_and(|report| report.is_supervised),
                placement,
            }
        };

        let (clients, vacant_entries) = self.observe_clients();
        let replacing = members.values().filter(|listed| is_replacing(listed, &members)).count();
        let observed = Observed {
            own,
            term: leading.as_ref().map(|leading| leading.term),
            has_leader: member.leadership.has_leader(),
            is_changing: leading.as_ref().is_some_and(|leading| leading.is_changing) || replacing > 0,
            servers: members.iter().map(observe_server).collect(),
            clients,
            vacant_entries,
        };

        // During a replacement the old and the new member both vote. They count as one server.
        let voters = observed.voters().count() - replacing;

        // The desired number of servers follows from `KV_SERVERS` and the `stored` target; see `cluster::target`. `auto` is the number for
        // `KV_SERVERS=auto`, and is at least the number of founders, the cluster's first servers.
        let setting = self.node.server_setting;
        let founders = self.node.known().map_or(1, |known| known.decision.founders.len());
        let auto = self.auto_servers().max(founders);
        let stored = self.node.record.server_target();
        // A completed change of the voters may replace the stored target. All servers compute that, but only the leader stores it.
        let changed = setting.after_change(stored, auto, founders, voters, as_of);
        if leading.is_some() {
            self.node.merge_server_target(changed).await;
        }

        let target = target::newer(stored, changed);
        let servers = setting.desired(target, auto);
        // Shrinking to one server passes through two, of which neither may fail. Only an operator may do that, so keep at least three.
        let servers = if voters > 1 { servers.max(3) } else { servers };
        self.node.server.set_desired_servers(servers);
        let is_recovering = target.is_some_and(|target| target.is_recovering);
        (Desired { servers, replace_after: self.config.replace_after, is_recovering }, observed)
    }

    pub(super) async fn execute(&self, step: &Step) -> Outcome {
        match step {
            Step::Inform(members) => Outcome::Informed(inform(self.server, self.node, |member| members.contains(&member)).await),
            Step::Promote(promotion) => self.promote(promotion).await,
            Step::Remove { member, term } => self.remove(*member, *term).await,
            Step::TransferLeadership(to) => {
                if let Err(err) = self.server.member().transfer.move_leader(*to).await {
                    let to = format_args!("{to:x}");
                    tracing::warn!(%to, error = %err, "failed to transfer the leadership to a server with a higher priority");
                }
                Outcome::Done
            }
        }
    }

    /// Passes a plan's assessment on to the node's health, to its reports to other nodes, and to the metrics.
    pub(super) fn publish(&self, observed: &Observed, plan: &Plan) {
        self.node.server.set_assessment(plan.assessment.clone(), observed.has_quorum());
        if let Some(figures) = self.status.update(&observed.servers, plan.wanted.clone()) {
            self.server.metrics().counters.node.set_replacements(figures);
        }
    }

    /// The number of servers for `KV_SERVERS=auto`. A name in `JOIN` may stand for several machines, and a machine may have several DNS
    /// records. So this counts the distinct nodes that answer, but no fewer than `JOIN` has entries.
    fn auto_servers(&self) -> usize {
        let node = self.node;
        let urls = node.join_urls();
        let answers = self.prober.answers(&urls).into_iter().filter_map(|(_, answer)| Some(answer.ok()?.who()));
        let listed: BTreeSet<_> = answers.chain(urls.contains(&node.me().peer_url).then_some(node.me().node)).collect();
        self.config.servers_for(listed.len().max(node.join.len()))
    }

    /// Returns the clients that are up, and the reason for each *vacant* entry of `JOIN`: one without a usable node of this cluster.
    fn observe_clients(&self) -> (Vec<ObservedClient>, Vec<String>) {
        let node = self.node;
        let mut listed = BTreeSet::new();
        let mut vacant_entries = Vec::new();
        for (url, answer) in self.prober.answers(&node.join_urls()) {
            match answer {
                // This node, or a node of this cluster that it knows.
                Ok(NodeResponse::Present { who, .. }) if node.roster.get(who.node).is_some() || who.node == node.me().node => {
                    listed.insert(who.node);
                }
                // `eligible` fails with the reason why the entry's node cannot be promoted. If it can be, the entry is not vacant.
                answer => vacant_entries.extend(eligible(node, host_port(&url), answer).err().map(describe)),
            }
        }

        let mut contacts = node.roster.select(|contact| contact.report.member == 0 && contact.is_recent());
        contacts.retain(|contact| !node.is_removed(contact.who.node) && node.dialer.can_dial(&contact.who.peer_url));
        let clients = contacts.into_iter().map(|contact| ObservedClient {
            placement: Placement::from(&contact.report),
            is_supervised: contact.report.is_supervised,
            accepts_promotion: contact.report.accepts_promotion,
            is_listed: listed.contains(&contact.who.node) && (self.config.promotes_listed || contact.report.accepts_promotion),
            last_heard: contact.last,
            up_since: contact.since,
            who: contact.who,
        });
        (clients.collect(), vacant_entries)
    }

    async fn remove(&self, member: u64, term: u64) -> Outcome {
        match self.server.member().membership.change_in_term(Change::Remove(member), term).await {
            Ok(true) => {
                tracing::warn!(server = %format_args!("{member:x}"), "removed a dead or drained server, because the cluster has enough others");
                Outcome::Done
            }
            // This server no longer leads in `term`, and has changed nothing.
            Ok(false) => Outcome::Postponed("another server leads".into()),
            Err(err) => Outcome::Postponed(describe(err)),
        }
    }

    async fn promote(&self, Promotion { clients, purpose, term }: &Promotion) -> Outcome {
        // The observation may be old, so ask each client again before the membership is changed. The argument 0 is the default port, which
        // is never needed, because a peer URL has a port.
        let found = join_all(clients.iter().map(|client| find_client(self.node, 0, host_port(&client.peer_url)))).await;
        for (client, found) in clients.iter().zip(found) {
            match found {
                Ok(who) if who.node == client.node => {}
                Ok(_) => return Outcome::ClientGone(client.node, format!("another node has taken over {}", client.peer_url)),
                Err(err) => return Outcome::ClientGone(client.node, describe(err)),
            }
        }

        // The arguments are the clients, the members that they replace, and whether those members may still be alive. See `Purpose`.
        let change = match *purpose {
            Purpose::Grow => promotion(clients.clone(), Vec::new(), false),
            Purpose::Replace(member) | Purpose::Succeed(member) => promotion(clients.clone(), vec![member], false),
            Purpose::Move(member) | Purpose::Relieve(member) => promotion(clients.clone(), vec![member], true),
        };

        let nodes: Vec<&str> = clients.iter().map(|client| client.name.as_str()).collect();
        // `Ok(false)` means that this server no longer leads in `term`, and has changed nothing.
        match (self.server.member().membership.change_in_term(Change::AddServers(change), *term).await, purpose) {
            (Ok(false), _) => return Outcome::Postponed("another server leads".into()),
            (Err(Error::Ineligible { reason, what }), _) => {
                tracing::debug!(?nodes, reason, what, "failed to promote clients automatically");
                let is_lasting = [reason::ALREADY_MEMBER, reason::ADDRESS_TAKEN].contains(&&*reason);
                let refusal = format!("{reason}: {what}");
                return if is_lasting { Outcome::Conflict(refusal) } else { Outcome::Postponed(refusal) };
            }
            (Err(err), _) => tracing::warn!(?nodes, error = %err, "the outcome of an automatic promotion is unknown"),
            (Ok(true), Purpose::Grow) => tracing::warn!(?nodes, "the cluster had too few servers: clients were promoted"),
            (Ok(true), Purpose::Replace(member)) => {
                tracing::warn!(server = %format_args!("{member:x}"), ?nodes, "a server is dead: a client was promoted in its place");
            }
            (Ok(true), Purpose::Succeed(member)) => {
                self.server.metrics().counters.node.count_succession();
                tracing::warn!(
                    server = %format_args!("{member:x}"), ?nodes,
                    "a server's machine is back without its data, and its new node takes the server's place. Unless the machine was \
                     reinstalled or rolled back, check that its data disk is mounted"
                );
            }
            (Ok(true), Purpose::Relieve(member)) => {
                tracing::warn!(server = %format_args!("{member:x}"), ?nodes, "a new server does not catch up: a client was promoted in its place");
            }
            (Ok(true), Purpose::Move(member)) => tracing::info!(server = %format_args!("{member:x}"), ?nodes, "moving a server"),
        }

        // Record the attempt for the statistics of replacements, even if its outcome is unknown. A `Move` does not count as one.
        if let (Purpose::Replace(_) | Purpose::Succeed(_) | Purpose::Relieve(_), [client]) = (purpose, &clients[..]) {
            self.status.attempted(client.node);
        }
        Outcome::Done
    }
}
