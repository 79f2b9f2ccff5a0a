//! The [`Port`] answers calls from the other members and from `quorate cluster`, with or without a running server. A request asks for this
//! process's state, and may carry an *order*, such as to admit a new member. The [lifecycle](super::lifecycle) keeps the reported state up
//! to date. The *listed* members are those in `initial-cluster`. A *shrink* (`quorate cluster shrink`) carries its own list, and removes
//! the members that are not in it.
//!
//! A request may also carry the caller's *profile*, which describes the caller and its cluster. [`Port::serve`] then lets the [`Arbiter`]
//! compare that cluster with this member's, if both belong to one deployment. The arbiter decides whether this member must join the other
//! cluster, or whether the two have diverged.
//!
//! An operator's order must carry the `initial-cluster-token`, and so must a request to join. The token keeps out commands meant for
//! another deployment. It does not stop an attacker; users do, through the port's [secrets](super::secrets), and so do peer certificates.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;

use super::directory;
use super::peers::{Answer, Caller, Failure, is_stranger, listed};
use super::secrets::{Admission, Secrets};
use crate::api::peer::StandaloneHandler;
use crate::config::{Config, StandaloneOptions};
use crate::member::Member;
use crate::member::membership::checked_urls;
use crate::net::channel::ChannelConnector;
use crate::net::peer::release::{PROTOCOL, TooOld};
use crate::proto::recovery::{LogSummary, ServerProfile};
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Empty, Join, Peer, Recover, Removed, Request, Response, Running, Starting};
use crate::raft::timeline::forks::are_related;
use crate::raft::voters::is_voter;
use crate::recovery::arbiter::{Arbiter, StoreSettings};
use crate::recovery::rebuild::Rebuilder;
use crate::recovery::sources::Sources;
use crate::runtime::environment;
use crate::server::is_blank;
use crate::storage::dir::Identity;
use crate::storage::verdict_file;
use crate::util::member_ids;
use crate::util::sync::lock;

/// How long the members that a shrink has removed are barred from joining. A supervisor may restart them before they are stopped for good,
/// and they would join again by themselves. The bar expires so that the cluster heals if the shrink is abandoned.
const BAR: Duration = Duration::from_secs(300);

/// The phase of the process, as the others see it.
#[derive(Clone, Default)]
pub(super) enum Phase {
    #[default]
    Starting,
    /// The member has data, but waits for the backup store or for an operator before it starts.
    Held,
    /// The process has no data, and waits to join or bootstrap a cluster.
    Empty {
        /// The [reserved id](super#reserved-ids); 0 until a bootstrap asks for one.
        reserved_id: u64,
    },
    Joining {
        /// The random number in the request to join, which the leader expects to find when it calls back.
        attempt: u64,
    },
    Removed,
    Running(Arc<Member>),
}

/// Whether the server `own` runs an unrelated cluster at the address of one of the other server's voters.
fn has_started_empty(own: &ServerProfile, other: &ServerProfile) -> bool {
    let is_unrelated = |(own, other): (&LogSummary, &LogSummary)| !are_related(own.family(), other.family());
    other.voter_replaced_by(own).is_some() && own.log_summary.as_ref().zip(other.log_summary.as_ref()).is_some_and(is_unrelated)
}

/// The state that the lifecycle shares with the peer port.
pub(crate) struct Port {
    /// The URLs under which this process answers.
    pub(super) peer_urls: Vec<String>,
    /// The members in `initial-cluster`.
    listed: Vec<Peer>,
    /// The `initial-cluster-token`, which commands and requests to join carry.
    token: String,
    /// A digest of the token, which members exchange. It is never 0, because 0 matches any token.
    token_digest: u64,
    /// The backup store, and whether the member may restore from it by itself.
    store: StoreSettings,
    /// A digest of the settings on which the members of a new cluster must agree.
    settings: u64,
    /// Whether `initial-cluster-state` is `auto`. Only then does the member take part in [recovery](crate::recovery).
    is_auto: bool,
    pub(super) created: Instant,
    shared: Mutex<Shared>,
    /// The lifecycle adds the password before the port opens.
    secrets: Mutex<Secrets>,
    /// Lists the data from which this member could rebuild the cluster, and carries out an order to do so.
    pub(super) rebuilder: Rebuilder,
}

#[derive(Default)]
struct Shared {
    phase: Phase,
    /// Why the process last had to wait.
    reason: Option<String>,
    /// The members that the last shrink listed, and the time at which its [`BAR`] expires.
    allowed_joiners: Option<(Vec<Peer>, Instant)>,
    /// The member in the data directory, and its *arbiter*, which compares the member's cluster with other clusters and keeps the verdicts.
    arbiter: Option<(Identity, Arc<Arbiter>)>,
    /// The profile of a removed member: only its cluster, and that cluster's predecessors.
    former: Option<ServerProfile>,
    /// The peer URL of the last member with data that has called this process while it was empty, and the time of that call.
    witness: Option<(String, Instant)>,
    /// The members with closed ports that last answered this process while it had no data, and the means to call them.
    closed_peers: Option<(Vec<Peer>, ChannelConnector)>,
}

impl Port {
    pub fn new(config: &Config, options: &StandaloneOptions) -> Arc<Port> {
        let peers = listed(config);
        let entries = peers.iter().flat_map(|peer| peer.peer_urls.iter().map(|url| format!("{}={url},", peer.name)));
        let token = config.initial_cluster_token.clone();
        let has_password = options.has_root_password();
        // `member_id` serves only as a hash function, here and for `token_digest`.
        let settings = member_ids::member_id(entries.collect(), &format!("{token} {} {has_password}", options.restores), None);

        let own = peers.iter().filter(|peer| peer.name == config.name).flat_map(|peer| peer.peer_urls.clone());
        let peer_urls = own.chain(config.initial_advertise_peer_urls.iter().map(ToString::to_string)).collect();

        let secrets = Mutex::new(Secrets::new(config));
        let config = config.clone();
        let rebuilder = Rebuilder::new(Sources::new(options.backups().cloned(), Arc::new(move || directory::former_members(&config))));
        Arc::new(Port {
            peer_urls,
            listed: peers,
            token_digest: member_ids::member_id(Vec::new(), &token, None).max(1),
            token,
            store: StoreSettings { store: options.backups().cloned(), restores: options.restores },
            settings,
            is_auto: options.is_auto,
            created: Instant::now(),
            shared: Mutex::default(),
            secrets,
            rebuilder,
        })
    }

    /// Returns a client for the ports of other processes. Its calls carry this process's token digest.
    pub(super) fn caller(&self, connector: ChannelConnector) -> Caller {
        Caller { connector, sender: Request { token_digest: self.token_digest, ..Request::default() }, secrets: self.secrets() }
    }

    pub(super) fn secrets(&self) -> Secrets {
        lock(&self.secrets).clone()
    }

    pub(super) fn set_secrets(&self, secrets: Secrets) {
        *lock(&self.secrets) = secrets;
    }

    pub fn handler(self: &Arc<Self>) -> StandaloneHandler {
        let port = self.clone();
        Arc::new(move |request| {
            let port = port.clone();
            Box::pin(async move { port.serve(request).await.map_err(Status::from) })
        })
    }

    // ---- For the lifecycle

    /// Enters a phase. That gives up any reserved id, which is a part of the phase `Empty`.
    pub(super) fn enter(&self, phase: Phase) {
        lock(&self.shared).phase = phase;
    }

    pub(super) fn is_held(&self) -> bool {
        matches!(lock(&self.shared).phase, Phase::Held)
    }

    /// Returns the arbiter of the member in the directory, opening it if necessary. From now on the port reports that member's profile.
    pub(super) fn open_arbiter(&self, config: &Config, identity: &Identity) -> crate::Result<Arc<Arbiter>> {
        if let Some((_, arbiter)) = lock(&self.shared).arbiter.as_ref().filter(|(known, _)| known == identity) {
            return Ok(arbiter.clone());
        }

        let dir = directory::server(config);
        let file = verdict_file::read(&dir.member(), identity.cluster_id)?;
        let arbiter = Arc::new(Arbiter::open(file, &config.name, dir, config.effective_data_dir(), self.store.clone()));
        // Any damage that a recovery has recorded for this directory was in the directory's previous member, so forget it.
        self.rebuilder.sources.forget_damage(&arbiter.dir.name);
        lock(&self.shared).arbiter = Some((identity.clone(), arbiter.clone()));
        Ok(arbiter)
    }

    /// Notes that the directory has no member, or a removed one.
    pub(super) fn close_arbiter(&self, config: &Config) {
        // The profile of a former member is only a hint, so ignore a failure to read it.
        let former = directory::server(config).verdicts().ok().flatten().map(|file| {
            let log_summary = LogSummary::of_state(file.cluster_id, &file.timeline.unwrap_or_default(), None, 0);
            ServerProfile { cluster_id: file.cluster_id, log_summary: Some(log_summary), ..ServerProfile::default() }
        });
        let mut shared = lock(&self.shared);
        shared.arbiter = None;
        shared.former = former;
    }

    pub(super) fn arbiter(&self) -> Option<Arc<Arbiter>> {
        lock(&self.shared).arbiter.as_ref().map(|(_, arbiter)| arbiter.clone())
    }

    pub(super) fn profile(&self) -> Option<ServerProfile> {
        self.arbiter().map(|arbiter| arbiter.profile()).or_else(|| lock(&self.shared).former.clone())
    }

    /// The state that this process reports, if it is in the phase `Empty`.
    pub(super) fn empty(&self) -> Option<Empty> {
        if let State::Empty(empty) = self.state(0) { Some(empty) } else { None }
    }

    /// Uses up a reserved id, and enters the phase `Starting`. Returns false if the process no longer holds that id.
    pub(super) fn claim(&self, claimed: u64) -> bool {
        let phase = &mut lock(&self.shared).phase;
        let is_valid = matches!(*phase, Phase::Empty { reserved_id } if reserved_id == claimed);
        if is_valid {
            *phase = Phase::Starting;
        }
        is_valid
    }

    pub(super) fn member(&self) -> Option<Arc<Member>> {
        if let Phase::Running(member) = &lock(&self.shared).phase { Some(member.clone()) } else { None }
    }

    /// Why the process last had to wait.
    pub(super) fn reason(&self) -> Option<String> {
        lock(&self.shared).reason.clone()
    }

    /// The peer URL of a member with data that has called this empty process by its name within `period`.
    pub(super) fn witness(&self, period: Duration) -> Option<String> {
        lock(&self.shared).witness.clone().filter(|(_, at)| at.elapsed() < period).map(|(url, _)| url)
    }

    /// Closes the port of a process without data like those of the members, because it could rebuild their cluster from backups.
    pub(super) fn follow(&self, answers: &[Answer], connector: &ChannelConnector) {
        // A wiped process is briefly starting and open, so that answer does not count.
        let is_member = |answer: &&Answer| match &answer.state {
            Ok(State::Starting(starting)) => starting.is_held || answer.details.is_closed,
            state => matches!(state, Ok(State::Running(_))),
        };
        let members = || answers.iter().filter(is_member);
        if members().next().is_some() {
            let closed: Vec<_> = members().filter(|answer| answer.details.is_closed).map(|answer| answer.peer.clone()).collect();
            lock(&self.shared).closed_peers = (!closed.is_empty()).then(|| (closed, connector.clone()));
        }
    }

    /// Returns whether the reason has changed.
    pub(super) fn set_reason(&self, reason: &str) -> bool {
        lock(&self.shared).reason.replace(reason.into()).as_deref() != Some(reason)
    }

    // ---- For callers

    async fn serve(&self, request: Request) -> Result<Response, Failure> {
        let member = self.member();
        self.check_recipient(&request, member.as_deref())?;
        let (admission, is_trusted) = self.check_secrets(&request, member.as_deref()).await;
        let vouches = match &request.forwarded {
            Some(forwarded) => self.secrets().admit(&request.forwarded_url, forwarded, member.as_deref()).await == Admission::Proven,
            None => false,
        };
        let Request { peer_name, member_id, order, profile, caller_urls, token_digest, .. } = request;

        if !is_trusted && order.as_ref().is_some_and(|order| !self.is_open_to_all(order, member.as_deref())) {
            return Err(Failure::NoSecret);
        }

        // A new deployment at a reused address has another name or token than the member that the caller has lost. The caller needs no
        // secret, because it only delays a new cluster, and a process without data may share none with its old one.
        let is_meant = token_digest == self.token_digest && self.listed.iter().any(|peer| peer.name == peer_name);
        if is_meant && profile.is_some() && self.empty().is_some() {
            lock(&self.shared).witness = Some((caller_urls.first().cloned().unwrap_or_default(), Instant::now()));
        }

        // A profile can stop this member, or make it set its data aside. The member also polls the others itself, and trusts their answers.
        let profile = profile.filter(|_| is_trusted);
        let arbiter = self.arbiter();
        if let (Some(arbiter), Some(theirs)) = (&arbiter, &profile) {
            // Let the arbiter compare the two clusters (`meet`) only if they belong to one deployment. A *stranger*, a member of another
            // cluster with another token, does not. But equal tokens are not enough, because a clone of the deployment has the same token,
            // and may list this member by mistake. So this member's side must know the caller too, in one of two ways:
            //
            // - `is_listed`: the caller is in this member's `initial-cluster` or membership, or its cluster has grown around this member.
            // - `is_claimed`: this member's cluster *claims* the caller's, that is, declares that it replaces that cluster.
            //
            // A claim does not count if `is_foreign_self_restore` finds that this cluster belongs to another deployment, such as a test
            // environment, and has merely restored itself from a copy of the caller's backups.
            let own = arbiter.profile();
            let members = member.as_deref().map(membership_of).unwrap_or_default();
            let is_sole = self.listed.len() == 1 && members.len() == 1;
            let is_listed = self.listed.iter().chain(&members).any(|peer| peer.is_at(&caller_urls))
                || (is_meant && is_sole && has_started_empty(&own, theirs));
            let is_claimed = own.log_summary.iter().flat_map(LogSummary::family).any(|id| id == theirs.cluster_id && id != own.cluster_id);
            if !is_stranger(Some(&own), theirs, [self.token_digest, token_digest])
                && (is_listed || (is_claimed && !self.rebuilder.sources.is_foreign_self_restore(&own, theirs).await))
            {
                arbiter.meet(theirs, is_listed).await;
            }
        }

        let mut added = 0;
        let mut inventory = None;
        match (order, &member) {
            (Some(Order::Reserve(_)), _) => {
                if let Phase::Empty { reserved_id } = &mut lock(&self.shared).phase {
                    *reserved_id = environment::random().max(1);
                }
            }
            (Some(Order::Join(join)), Some(member)) => added = self.admit(member, join).await?,
            (Some(Order::Shrink(shrink)), Some(member)) => {
                lock(&self.shared).allowed_joiners = Some((shrink.listed.clone(), Instant::now() + BAR));
                // The cluster is now meant to have only the members that stay.
                if self.is_auto {
                    member.controls().set_listed_members(self.listed.iter().filter(|peer| peer.is_among(&shrink.listed)).count());
                }
                // `remove` is set only in the order to the leader. The other members merely bar the members that leave.
                if shrink.remove {
                    remove_one_unlisted(member, &shrink.listed).await?;
                }
            }
            // A survey lists the data from which this process could rebuild the cluster.
            (Some(Order::Survey(request)), _) if self.is_auto => {
                inventory = Some(self.rebuilder.sources.survey(arbiter.as_deref(), &request).await)
            }
            (Some(Order::Recover(recover)), _) => self.order_recovery(recover)?,
            // Of several diverged clusters, an operator has chosen this one. `forks` are its claims on the others.
            (Some(Order::Keep(keep)), Some(member)) => match arbiter {
                Some(arbiter) if keep.cluster_id == member.identity.cluster_id => {
                    arbiter.keep(keep.resolution.unwrap_or_default().forks).await.map_err(|err| err.to_string())?;
                }
                _ => return Err(Failure::Other("the member has left the cluster, or its initial-cluster-state is not auto".into())),
            },
            (Some(Order::Join(_) | Order::Keep(_)), None) => return Err(Failure::Other("the member is not running".into())),
            // Ignore a shrink without a running member, and a survey without `is_auto`. The response reports the state in any case.
            (Some(Order::Shrink(_)), None) | (Some(Order::Survey(_)) | None, _) => {}
        }

        let (is_rebuilding, recovery_failure) = self.rebuilder.progress();
        let state = self.state(member_id);
        let (state, recovery_failure) = if is_trusted { (state, recovery_failure) } else { (without_reasons(state), String::new()) };
        let Port { listed, token_digest, .. } = self;
        let profile = self.profile();
        Ok(Response {
            state: Some(state),
            added,
            listed: listed.clone(),
            profile,
            inventory,
            is_rebuilding,
            recovery_failure,
            token_digest: *token_digest,
            protocol: PROTOCOL,
            is_closed: admission != Admission::Open,
            vouches,
        })
    }

    /// Refuses a call that was meant for another process or deployment, as when a cached name points to a reused address.
    fn check_recipient(&self, request: &Request, member: Option<&Member>) -> Result<(), Failure> {
        let Request { peer_url, token, .. } = request;
        // The dialed URL must be in this process's settings, or be this member's URL in the membership.
        let is_member_there = |member: &Member| {
            membership_of(member).iter().any(|peer| peer.id == member.identity.member_id && peer.peer_urls.contains(peer_url))
        };
        if !self.peer_urls.contains(peer_url) && !member.is_some_and(is_member_there) {
            let own = self.peer_urls.first().map_or("", String::as_str);
            return Err(Failure::Other(format!("{peer_url} leads to the member with the peer URL {own}")));
        }

        // Only an operator's command sends the token itself.
        if (is_from_operator(request) || token.is_some()) && token.as_ref() != Some(&self.token) {
            return Err(Failure::OtherToken);
        }
        // The profile of a member that sends no digest of its token would be misread.
        if request.profile.is_some() && request.token_digest == 0 {
            return Err(TooOld::unnamed("the caller").into());
        }
        Ok(())
    }

    /// Returns the verdict of this process's own secrets, and whether the caller is trusted. A process without data may share no secret
    /// with its cluster, so it lets the members check an operator's.
    async fn check_secrets(&self, request: &Request, member: Option<&Member>) -> (Admission, bool) {
        let credentials = request.credentials.clone().unwrap_or_default();
        let admission = self.secrets().admit(&request.peer_url, &credentials, member).await;
        let has_data = member.is_some() || self.arbiter().is_some();
        let closed_peers = lock(&self.shared).closed_peers.clone().filter(|_| !has_data);

        let is_trusted = match (admission, closed_peers) {
            (Admission::Proven, _) | (Admission::Open, None) => true,
            (_, Some((peers, connector))) if is_from_operator(request) && self.peer_urls.contains(&request.peer_url) => {
                let sender = Request { forwarded: Some(credentials), forwarded_url: request.peer_url.clone(), ..Request::default() };
                Caller { sender, ..self.caller(connector) }.survey(&peers, None).await.iter().any(|answer| answer.details.vouches)
            }
            _ => false,
        };
        (admission, is_trusted)
    }

    /// Whether an order needs no secret. Only a process without data acts on `Reserve`. A process may join at the URLs of a member, or of
    /// an entry of `initial-cluster`, because the leader calls it back there.
    fn is_open_to_all(&self, order: &Order, member: Option<&Member>) -> bool {
        let Order::Join(join) = order else { return matches!(order, Order::Reserve(_)) };
        let members = member.map(membership_of).unwrap_or_default();
        let is_known =
            |urls: Vec<String>| self.listed.iter().chain(&members).any(|peer| urls.iter().all(|url| peer.peer_urls.contains(url)));
        checked_urls(&join.peer_urls).is_ok_and(is_known)
    }

    /// The state that this process reports. `caller` is the caller's member id, or 0 if it has none.
    fn state(&self, caller: u64) -> State {
        let phase = lock(&self.shared).phase.clone();
        match phase {
            Phase::Starting => State::Starting(Starting { is_held: false }),
            Phase::Held => State::Starting(Starting { is_held: true }),
            Phase::Empty { reserved_id } => {
                State::Empty(Empty { reserved_id, settings: self.settings, reason: self.reason().unwrap_or_else(|| "starting".into()) })
            }
            Phase::Joining { attempt } => State::Joining(attempt),
            Phase::Removed => State::Removed(Removed {}),
            Phase::Running(member) => {
                let is_caller_removed = lock(&member.machine.members).is_removed(caller);
                let (_, recovery_failure) = self.rebuilder.progress();
                State::Running(Running { is_caller_removed, recovery_failure, ..describe(&member) })
            }
        }
    }

    /// Adds the caller as a new member, after removing any former member at the same URLs. Returns the new id.
    async fn admit(&self, member: &Member, Join { name, peer_urls, attempt, token }: Join) -> Result<u64, String> {
        if token != self.token {
            return Err("the leader was started with another initial-cluster-token".into());
        }
        let joiner = Peer { name, peer_urls: checked_urls(&peer_urls).map_err(|err| err.to_string())?, ..Peer::default() };
        self.check_not_barred(&joiner)?;

        // Identify the former member before calling the joiner back, so that a delayed request cannot remove a member that a later request
        // has added.
        let (former, others): (Vec<_>, Vec<_>) = membership_of(member).into_iter().partition(|peer| peer.is_at(&joiner.peer_urls));
        if let Some(Peer { id, name, peer_urls, .. }) = others.iter().find(|other| other.name == joiner.name) {
            return Err(format!("member {id:x} at {} is named {name} too: remove it, or choose another name", peer_urls.join(",")));
        }

        // Call back: the process that answers must be the one that has asked to join. If there are former members, call their URLs, which
        // overlap the joiner's. The answers then also show that those members no longer run.
        let caller = Caller { sender: Request::default(), ..self.caller(member.transport().connector().clone()) };
        for answer in caller.survey(if former.is_empty() { std::slice::from_ref(&joiner) } else { &former }, None).await {
            match answer.state {
                Ok(State::Joining(found)) if found == attempt => {}
                Ok(_) => return Err(format!("another process is running at {}", answer.peer.peer_urls.join(","))),
                Err(why) => return Err(format!("the leader cannot reach this member ({why})")),
            }
        }

        for Peer { id, .. } in former {
            member.membership.remove_dead(id).await.map_err(|err| format!("cannot remove the former member {id:x}: {err}"))?;
            tracing::warn!(member = %format_args!("{id:x}"), name = joiner.name, "removed a member that has returned without its data");
        }
        // A shrink may have begun meanwhile.
        self.check_not_barred(&joiner)?;
        // `false` adds a voter, and not a learner.
        member.membership.add(&joiner.peer_urls, false).await.map_err(|err| err.to_string())
    }

    fn check_not_barred(&self, joiner: &Peer) -> Result<(), String> {
        let is_barred =
            lock(&self.shared).allowed_joiners.as_ref().is_some_and(|(peers, until)| *until > Instant::now() && !joiner.is_among(peers));
        if is_barred {
            return Err(format!("`quorate cluster shrink` has excluded this member: run it with a list that has it, or wait {BAR:?}"));
        }
        Ok(())
    }

    fn order_recovery(&self, Recover { source, resolution }: Recover) -> Result<(), String> {
        if !self.is_auto {
            return Err("the member's initial-cluster-state is not auto: start it once with --force-new-cluster".into());
        }

        let resolution = resolution.ok_or("the order lacks the operator's decision")?;
        self.rebuilder.accept(&source, resolution, &self.profile().unwrap_or_default()).map_err(|err| err.to_string())
    }
}

fn is_from_operator(request: &Request) -> bool {
    matches!(request.order, Some(Order::Shrink(_) | Order::Survey(_) | Order::Recover(_) | Order::Keep(_)))
}

/// Removes the texts, which may name the backup store.
fn without_reasons(state: State) -> State {
    match state {
        State::Empty(empty) => State::Empty(Empty { reason: "see its log".into(), ..empty }),
        State::Running(running) => State::Running(Running { recovery_failure: String::new(), ..running }),
        other => other,
    }
}

/// As the leader, removes one member that is not in the shrink's list, `listed`. A leader that is not in that list itself transfers its
/// leadership instead.
async fn remove_one_unlisted(member: &Member, listed: &[Peer]) -> Result<(), String> {
    let contact = member.membership.voter_contact().ok_or("the leader has changed")?;
    // `recent` means that the leader has had contact with the voter within an election timeout. A learner never counts as up.
    let is_up = |peer: &&Peer| contact.voters.get(&peer.id).is_some_and(|contact| contact.recent);
    let (staying, leaving): (Vec<_>, Vec<_>) = membership_of(member).into_iter().partition(|peer| peer.is_among(listed));

    // Members that are down go first, because each such removal makes the quorum safer.
    let Some(next) = leaving.iter().min_by_key(is_up) else { return Ok(()) };
    let up: Vec<_> = staying.iter().filter(is_up).collect();
    if up.len() * 2 <= listed.len() {
        return Err(format!("only {} of the {} listed members are up and vote, which is no majority", up.len(), listed.len()));
    }

    let done = if leaving.iter().any(|peer| peer.id == member.identity.member_id) {
        // Choose the new leader at random, because the last attempt may have failed on a member that is unfit to lead.
        member.transfer.move_leader_when_ready(up[environment::random() as usize % up.len()].id).await
    } else {
        member.membership.remove(next.id).await
    };
    done.map_err(|err| err.to_string())
}

/// The latest membership in a member's log.
pub(super) fn membership_of(member: &Member) -> Vec<Peer> {
    let membership = member.membership.latest();
    let known = lock(&member.machine.members);
    let peers = membership.nodes().map(|(&id, node)| Peer {
        id,
        name: known.attributes(id).map_or(&node.name, |attributes| &attributes.name).clone(),
        peer_urls: node.peer_urls.clone(),
        votes: is_voter(&membership, id),
    });
    peers.collect()
}

/// The state of a running member.
pub(super) fn describe(member: &Member) -> Running {
    let last = member.wal().log_state().last;
    let cluster_id = member.identity.cluster_id;
    Running {
        cluster_id,
        member_id: member.identity.member_id,
        leader: if member.leadership.has_leader() { member.leadership.leader() } else { 0 },
        membership: membership_of(member),
        is_membership_committed: member.membership.voter_sets().1,
        last_term: last.map_or(0, |last| last.term),
        last_index: last.map_or(0, |last| last.index),
        is_blank: is_blank(&member.identity, member.wal(), &member.machine),
        predecessors: member.timeline().known_forks(cluster_id).iter().filter(|fork| fork.is_claim()).map(|fork| fork.cluster_id).collect(),
        ..Running::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_orders_of_an_operator_need_the_token() {
        let config = Config::default();
        let port = Port::new(&config, &StandaloneOptions::default());
        let call = |order, token| port.serve(Request { peer_url: port.peer_urls[0].clone(), order, token, ..Request::default() });
        let shrink = || Some(Order::Shrink(Default::default()));

        for token in [None, Some("other".into())] {
            assert!(matches!(call(shrink(), token).await, Err(Failure::OtherToken)));
        }
        call(shrink(), Some(config.initial_cluster_token.clone())).await.unwrap();
        call(Some(Order::Reserve(Default::default())), None).await.unwrap();
        call(None, None).await.unwrap();
    }

    #[test]
    fn only_a_member_with_data_reopens_the_port_of_an_empty_process() {
        let config = Config::default();
        let port = Port::new(&config, &StandaloneOptions::default());
        let connector = ChannelConnector::for_peers(None, config.member_address());
        let is_closed_after = |state, is_closed| {
            let response = Response { state: Some(state), is_closed, protocol: PROTOCOL, ..Response::default() };
            port.follow(&[Answer::new(&Peer::default(), Ok(response))], &connector);
            lock(&port.shared).closed_peers.is_some()
        };
        let starting = |is_held| State::Starting(Starting { is_held });

        assert!(is_closed_after(State::Running(Running::default()), true));
        assert!(is_closed_after(starting(false), false));
        assert!(is_closed_after(State::Empty(Empty::default()), false));
        assert!(!is_closed_after(starting(true), false));
        assert!(is_closed_after(starting(false), true));
        assert!(!is_closed_after(State::Running(Running::default()), false));
    }
}
