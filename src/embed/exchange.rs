//! The exchange between two nodes: each tells the other its address, its report and its view of the cluster.
//!
//! ```text
//! request    Present, report, view                 the receiver records the sender, or joins its cluster if unbound
//! response   Presented, report, view; a server's   the requester records the responder, and merges the record
//!            record and a certificate, if needed
//! ```
//!
//! The [prober](crate::embed::probe::nodes) sends the requests, and [`handler`] serves them, along with bootstrap and operator requests.
//!
//! # Invariants
//! - Nothing is acted on before the seal is verified. With the cluster's own CA, the sealed message must also carry the key and the id
//!   that the TLS handshake has proved, so it cannot be relayed or sent in another node's name.
//! - A record is accepted only from a server. The CA's key is sent only to a server, over TLS.
//! - A node at a new address is recorded only once its previous address has been asked; see [`identity`].
//! - A removed node is told of its removal, and otherwise learns no more than it could learn without presenting its id.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::cluster::identity::{self, Accused};
use crate::api::peer::BootstrapHandler;
use crate::embed::bootstrap::client::{REQUEST_TIMEOUT, Reply};
use crate::embed::bootstrap::paxos::{ClusterView, NodeId, NodeInfo, NodeRequest, NodeResponse, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::certificates;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::cluster::refusal::refusal;
use crate::embed::membership::commands;
use crate::embed::placement::DEFAULT_PRIORITY;
use crate::proto::founding::Envelope;
use crate::proto::node::{Extension, Report};
use crate::status::unix_ms;
use crate::tls::{self, NodeIdentity, Subject};
use crate::util::sync::lock;

/// How long a node's previous address has to answer. The sender of the poll that is being checked waits only a little longer.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a server that has moved waits for the other nodes before it starts, and how often it asks them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The relation of a message's sender to this node.
#[derive(PartialEq, Eq)]
enum Sender {
    /// Another node of this cluster.
    Peer,
    /// A copy of the node that runs at this peer URL.
    Duplicate(String),
    /// This node itself or a copy of it, a removed node, or a node of another cluster.
    Other,
}

/// The handler for the requests at a node's peer port.
pub(in crate::embed) fn handler(node: &Arc<NodeContext>) -> BootstrapHandler {
    let node = node.clone();
    Arc::new(move |envelope, identity| {
        let node = node.clone();
        async move { node.serve(&envelope, identity).await }.boxed()
    })
}

/// Checks that a request was created by the node that authenticated the connection, and that it does not claim another node's id.
fn check_sender(identity: &NodeIdentity, request: &NodeRequest, extension: &Extension) -> Result<(), Status> {
    let claimed = match request {
        NodeRequest::Present { from: Some((_, who)) } => Some(who.node),
        NodeRequest::Prepare { ballot, .. } | NodeRequest::Accept { ballot, .. } => Some(ballot.by),
        _ => None,
    };
    let sender = NodeId(identity.node);
    match claimed {
        _ if extension.key != identity.key => Err(Status::permission_denied(format!("node {sender} has relayed another node's message"))),
        Some(claimed) if claimed != sender => Err(Status::permission_denied(format!("node {sender} presents the id of node {claimed}"))),
        _ => Ok(()),
    }
}

impl NodeContext {
    // ---- As the requester

    /// The request with which this node polls another.
    pub fn announcement(&self, known: &ClusterView) -> (NodeRequest, Extension) {
        let wants_certificate = !self.has_fresh_certificate() && self.role() == Role::Client;
        let extension =
            Extension { report: Some(self.report()), view: Some(wire::known_to(known)), wants_certificate, ..Extension::default() };
        (NodeRequest::Present { from: Some((known.decision.cluster, self.me().clone())) }, extension)
    }

    /// Processes the response to an [`announcement`](Self::announcement).
    pub async fn absorb(&self, Reply { response, extension, clock_offset_ms }: &Reply) {
        let NodeResponse::Present { who, known, .. } = response else { return };
        if who.node == self.me().node {
            return self.meet_twin(who, extension.report.as_ref());
        }
        if !extension.holder.is_empty() {
            return self.consider_accusation(who, known, extension).await;
        }
        if self.observe(who, known.decision.cluster, Some(known), extension.report.as_ref()).await != Sender::Peer {
            return;
        }
        self.roster.set_clock_offset(who.node, *clock_offset_ms);
        if !self.is_server(who.node) {
            return;
        }
        if extension.is_node_removed {
            return self.depart(Departure::Evicted);
        }
        if self.certificates.is_some() && extension.authority_time_ms != 0 {
            self.log_failure("store the cluster record", self.record.follow_clock(extension.authority_time_ms, self.role()).await);
        }
        if let Some(record) = &extension.record {
            let merged = self.record.update(|own| {
                // This client may have learned of a newer CA that never reached the other servers. The CAs of a server that has a leader
                // take precedence.
                if extension.has_leader && self.role() == Role::Client && record.generation() > 0 {
                    own.authorities.clear();
                }
                own.merge(record, self.role());
            });
            self.log_failure("store the cluster record", merged.await);
            self.apply_record();
        }
        if extension.is_member_removed && self.role() == Role::Server {
            self.depart(Departure::Replaced);
        }
        if let Some(certificates) = self.certificates.as_ref().filter(|_| !extension.certificate.is_empty() && self.role() == Role::Client)
        {
            let stored = async {
                certificates.install(extension.certificate.to_vec())?;
                self.record.update_file(|file| file.certificate = extension.certificate.clone()).await
            };
            self.log_failure("renew this node's certificate", stored.await);
        }
    }

    /// Asks this node's previous address, the servers and `JOIN` whether this node is a copy, if it is a server that has moved. If it is a
    /// copy, a departure is recorded.
    pub async fn check_identity(&self) {
        if let Some(known) = self.known().filter(|_| self.is_checking()) {
            let mut urls: Vec<String> = known.servers.iter().map(|server| server.peer_url.clone()).collect();
            let mut records = self.driver.records.clone();
            let _ = timeout(HOLDER_TIMEOUT, records.wait_for(|records| records.has_looked_up(&self.join))).await;
            urls.extend(self.join_urls());
            // A refused connection proves nothing: another copy closes its port while its server starts.
            let poll = async |url: String| loop {
                let (request, extension) = self.announcement(&known);
                if let Ok(reply) = self.client(url.clone()).exchange(REQUEST_TIMEOUT, None, &request, extension).await {
                    self.absorb(&reply).await;
                    if reply.response.who() != self.me().node {
                        return;
                    }
                }
                sleep(CHECK_INTERVAL).await;
            };
            let mut departure = self.departure.subscribe();
            tokio::select! {
                _ = timeout(CHECK_TIMEOUT, join_all(urls.into_iter().map(poll))) => {}
                _ = departure.wait_for(Option::is_some) => {}
            }
        }
        // A copy keeps reporting that it is checking, so that no other copy yields to it.
        if self.departure.borrow().is_none() {
            self.set_checked();
        }
    }

    /// Handles a response which says that another process has this node's id.
    async fn consider_accusation(&self, from: &NodeInfo, their_view: &ClusterView, extension: &Extension) {
        let Some(view) = self.known().filter(|view| view.decision.cluster == their_view.decision.cluster) else { return };
        self.note_duplicate(&self.me().name, [&extension.holder, &self.me().peer_url]);
        let has_leader = self.member().is_some_and(|member| member.leadership.has_leader());
        let accused = Accused { who: self.me(), role: self.role(), has_leader, view: &view };
        if extension.has_leader && accused.believes(from, their_view) && self.other_process_of(from, &view).await.is_none() {
            self.depart(Departure::Copied);
        }
    }

    // ---- On both sides

    /// Asks the node at a URL who it is, without announcing this node.
    async fn identify(&self, url: &str) -> Option<(NodeInfo, Option<Report>)> {
        let mut client = self.client(url.to_owned());
        let reply = timeout(HOLDER_TIMEOUT, client.request(None, &NodeRequest::Present { from: None })).await.ok()?.ok()?;
        let NodeResponse::Present { who, .. } = reply.response else { return None };
        Some((who, reply.extension.report))
    }

    /// The URL of another process with the sender's id, if one still runs where that node was last known.
    async fn other_process_of(&self, sender: &NodeInfo, view: &ClusterView) -> Option<String> {
        let contact = self.roster.get(sender.node);
        let previous = identity::previous_url(contact.as_ref().map(|contact| &contact.who), view, sender)?;
        let (holder, _) = self.identify(previous).await.filter(|(holder, _)| identity::is_other_process(holder, sender))?;
        self.note_duplicate(&holder.name, [&holder.peer_url, &sender.peer_url]);
        Some(holder.peer_url)
    }

    /// Handles a response with this node's own id.
    fn meet_twin(&self, who: &NodeInfo, report: Option<&Report>) {
        let own = self.report();
        let twin = report.cloned().unwrap_or_default();
        if twin.session == own.session {
            return;
        }
        self.note_duplicate(&self.me().name, [&who.peer_url, &self.me().peer_url]);
        if identity::yields_to(&own, &twin) {
            self.depart(Departure::Copied);
        }
    }

    /// Records contact with another node, which belongs to `cluster`.
    async fn observe(&self, who: &NodeInfo, cluster: u128, view: Option<&ClusterView>, report: Option<&Report>) -> Sender {
        let Some(ours) = self.known() else {
            // Do not join a cluster that is read-only because it has discovered an older cluster.
            if let Some(view) = view.filter(|_| report.is_none_or(|report| report.older_clusters.is_empty())) {
                self.driver.announced(view.clone()).await;
            }
            return Sender::Other;
        };
        if cluster != ours.decision.cluster {
            if let Some(report) = report {
                self.meet_foreign(&ours, cluster, report).await;
            }
            return Sender::Other;
        }
        if who.node == self.me().node || self.is_removed(who.node) {
            return Sender::Other;
        }
        if let Some(holder) = self.other_process_of(who, &ours).await {
            return Sender::Duplicate(holder);
        }
        // Older releases send no report. Their nodes announce themselves only if they accept a promotion or are servers.
        let unreported = || Report { leader_priority: DEFAULT_PRIORITY, accepts_promotion: view.is_none(), ..Report::default() };
        let report = report
            .cloned()
            .or_else(|| Some(self.roster.get(who.node)?.report).filter(|before| before.version.is_empty() && view.is_some()));
        let report = report.unwrap_or_else(unreported);
        if self.role() == Role::Server
            && self.record.get(|own| report.older_clusters.iter().any(|older| !own.older_clusters.contains(older)))
        {
            self.log_failure("store the cluster record", self.record.update(|own| own.add_older_clusters(&report.older_clusters)).await);
            self.apply_record();
        }
        let server_target = report.server_target.filter(|_| self.role() == Role::Server);
        self.roster.note(who.clone(), report);
        self.merge_server_target(server_target).await;
        let member = self.member();
        if let Some(member) = &member {
            crate::embed::cluster::rediscovery::hint(member, self, who);
        }
        // A server with a leader takes its view from the Raft membership.
        if let Some(view) = view.filter(|view| view.as_of > ours.as_of && member.is_none_or(|member| !member.leadership.has_leader())) {
            self.driver.learn(view.clone()).await;
        }
        Sender::Peer
    }

    /// Handles a node of another cluster. If that cluster was restored to replace this node's cluster, this node joins it. If it is an
    /// older cluster with the same JOIN list, this node's cluster becomes read-only.
    async fn meet_foreign(&self, ours: &ClusterView, cluster: u128, theirs: &Report) {
        let (own, Some(origin)) = (self.report(), &theirs.origin) else { return };
        if raft_cluster_id(&ours.decision).is_some_and(|id| origin.adopts.contains(&id)) {
            return self.depart(Departure::Superseded(cluster));
        }
        let is_older = own.origin.is_some_and(|own| !own.is_restored && origin.created_ms < own.created_ms);
        // Only a server proves that the older cluster still has its data.
        if is_older
            && theirs.member != 0
            && theirs.join_digest == own.join_digest
            && !self.record.get(|own| own.older_clusters.contains(&wire::id(cluster)))
        {
            tracing::error!(older = %format_args!("{cluster:032x}"), "an older cluster has the same JOIN list: this cluster is read-only now");
            self.log_failure("store the cluster record", self.record.update(|own| own.add_older_clusters(&[wire::id(cluster)])).await);
            self.apply_record();
        }
    }

    // ---- As the receiver

    async fn serve(&self, envelope: &Envelope, identity: Option<NodeIdentity>) -> Result<Envelope, Status> {
        let token = self.dialer.token_of(envelope);
        let admitted = wire::open_request(token, self.me().node, envelope).and_then(|(request, extension)| {
            identity.iter().try_for_each(|identity| check_sender(identity, &request, &extension))?;
            let is_poll = matches!(request, NodeRequest::Present { from: Some(_) }) && extension.command.is_none();
            match identity.as_ref().map(|identity| NodeId(identity.node)).filter(|sender| !is_poll && self.is_removed(*sender)) {
                Some(sender) => Err(Status::permission_denied(format!("node {sender} was removed from the cluster"))),
                None => Ok((request, extension)),
            }
        });
        let (request, theirs) = admitted.inspect_err(|status| {
            // A request for another node is routine after a change of addresses.
            if status.code() != tonic::Code::FailedPrecondition {
                self.log_refusal(identity.as_ref().map(|identity| NodeId(identity.node)), status.message());
            }
        })?;
        let mut extension = Extension { key: self.dialer.key(), ..Extension::default() };
        if let NodeRequest::Present { from: Some((cluster, who)) } = &request {
            self.serve_poll(who, *cluster, &theirs, identity.as_ref(), &mut extension).await;
        }
        if let Some(command) = &theirs.command {
            extension.outcome = Some(commands::execute(self, command, identity.as_ref()).await);
        }
        let mut response = match request {
            NodeRequest::Order { ticket, order } => {
                let outcome = async { self.admin.redeem(ticket).map(|()| self.admin.submit(order))?.await };
                NodeResponse::Ordered { who: self.me().node, outcome: outcome.await.map_err(refusal) }
            }
            request => self.driver.request(request).await?,
        };
        if let NodeResponse::Present { ticket, .. } = &mut response {
            *ticket = self.admin.ticket();
        }
        extension.report = Some(self.report());
        extension.records = self.known().is_none().then(|| self.driver.seen.borrow().clone());
        Ok(wire::response(token, envelope, &response, &extension))
    }

    fn log_refusal(&self, node: Option<NodeId>, error: &str) {
        if let Some(unreported) = self.refusals.admit() {
            tracing::warn!(node = node.map(|node| node.to_string()), error, unreported, "refused a node");
        }
    }

    async fn serve_poll(
        &self,
        who: &NodeInfo,
        cluster: u128,
        theirs: &Extension,
        identity: Option<&NodeIdentity>,
        response: &mut Extension,
    ) {
        if self.is_removed(who.node) {
            response.is_node_removed = true;
            return self.log_refusal(Some(who.node), &format!("node {} ({}) was removed from the cluster", who.node, who.name));
        }
        let view = theirs.view.clone().and_then(wire::known_from).filter(|view| view.decision.cluster == cluster);
        let is_twin = who.node == self.me().node && theirs.report.as_ref().is_none_or(|report| report.session != self.driver.session);
        // A request may be old. Only a response proves that its sender is running now.
        if is_twin
            && self.is_checking()
            && let Some((twin, report)) = self.identify(&who.peer_url).await.filter(|(twin, _)| twin.node == who.node)
        {
            self.meet_twin(&twin, report.as_ref());
        }
        let sender = self.observe(who, cluster, view.as_ref(), theirs.report.as_ref()).await;
        response.has_leader = self.member().is_some_and(|member| member.leadership.has_leader());
        match sender {
            Sender::Peer => {}
            Sender::Duplicate(holder) => return response.holder = holder,
            Sender::Other => return,
        }
        let servers = self.roster.select(|contact| contact.report.member != 0 && contact.is_recent());
        response.servers = servers.iter().take(wire::SERVERS_MAX).map(|server| wire::node_to(&server.who)).collect();
        let Some(report) = theirs.report.as_ref().filter(|_| self.role() == Role::Server) else { return };
        response.nodes = self.roster.count_recent() as u32;
        response.authority_time_ms = unix_ms(self.record.authority_time());
        response.is_member_removed = self.member().is_some_and(|member| lock(&member.machine.members).is_removed(report.member));
        let identity = match identity {
            Some(identity) if self.owns_id(identity).await => Some(identity),
            Some(_) => return self.log_refusal(Some(who.node), "another key is pinned to the node's id, or no more keys can be pinned"),
            None => None,
        };
        if !self.record.digest().is_reported(report) {
            let gets_keys = identity.is_some() && report.member != 0 && !response.is_member_removed && self.is_server(who.node);
            response.record = Some(self.record.get(|record| if gets_keys { record.clone() } else { record.public() }));
        }
        if let (Some(identity), Some(certificates)) = (identity.filter(|_| theirs.wants_certificate), &self.certificates) {
            let subject = Subject { node: identity.node, key: identity.key.clone(), server: None, is_read_only: false };
            // Issuing fails if this server has just started and lacks the CA's key. The node then asks again in its next poll.
            response.certificate = certificates::issue(&self.record, &subject, certificates.lifetime).unwrap_or_default().into();
        }
    }

    /// Whether a key belongs to its node. For a node that was created without TLS, the first key that it presents in a sealed message is
    /// pinned to its id.
    pub async fn owns_id(&self, identity: &NodeIdentity) -> bool {
        let is_pinned = || self.record.get(|record| record.is_pinned(NodeId(identity.node), &identity.key));
        if tls::is_derived(identity.node) || is_pinned() {
            return true;
        }
        let pinned = self.record.update(|record| record.pin(NodeId(identity.node), &identity.key, SystemTime::now())).await;
        self.log_failure("store the cluster record", pinned);
        self.apply_record();
        is_pinned()
    }
}
