//! Calls to the other members: a [`MemberClient`] for each, for Raft and for what members do for each other's clients.
//!
//! A client has one [`PeerChannel`] at a time. It follows a member that moves: connections are made to the peer URLs that the newest membership
//! has, to the next of them after each failure. A member that has moved while there was no leader, so that the membership could not be changed,
//! is also tried at a [hint](Network::hint). openraft asks for a client for each of its tasks, so that heartbeats never queue behind entries.
//!
//! Each call says who makes it, and for whom it is meant:
//!
//! ```text
//! Append {vote, previous, entries} + headers quorate-cluster, quorate-from, quorate-to  ->  success | conflict | higher vote
//! ```

use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};
use tonic::{Request, Response, Status};

use crate::channel::ChannelConnector;
use crate::channel::peer::{PeerChannel, SILENCE};
use crate::channel::transport::PeerTransport;
use crate::lock::lock;
use crate::log_limiter::LogLimiter;
use crate::metrics::Counters;
use crate::metrics::peers::PeerMetrics;
use crate::proto::internal;
use crate::proto::peer::peer_client::PeerClient;
use crate::proto::peer::{MembersRequest, MembersResponse};
use crate::storage::dir::Identity;
use crate::tls::Connector;

use super::Membership;
use super::machine::StateMachine;

/// Headers of every call: the cluster, the member that calls, and the one that is called; each as 16 hexadecimal digits.
pub(crate) const CLUSTER: &str = "quorate-cluster";
pub(crate) const FROM: &str = "quorate-from";
pub(crate) const TO: &str = "quorate-to";

/// Headers of calls between members that have incarnations: the caller's, and the one that the called member is known by.
pub(crate) const FROM_INCARNATION: &str = "quorate-from-incarnation";
pub(crate) const TO_INCARNATION: &str = "quorate-to-incarnation";

/// How long making a TCP connection may take. With TLS and the member's first byte it may take [`SILENCE`].
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

/// The largest message between members: entries as they go into the log's frames, and what surrounds them.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// How long a process that is not a member yet waits for a member to list the others.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes clients of members. Clones share where the members are.
#[derive(Clone)]
pub(crate) struct Network {
    pub identity: Identity,
    pub counters: Arc<Counters>,
    connector: ChannelConnector,
    /// The applied state, for what it knows of members; none while a member only fetches a state.
    pub(super) machine: Option<Arc<StateMachine>>,
    /// The peer URLs of each member in the newest membership.
    addresses: Arc<Mutex<BTreeMap<u64, Vec<String>>>>,
    /// Other URLs at which members may be found, one for each member at most.
    hints: Arc<Mutex<BTreeMap<u64, AddressHint>>>,
    /// Limits log lines about members that refuse this one: each heartbeat is refused.
    pub(super) refusals: Arc<LogLimiter>,
}

/// Where a member may be, and whether the next connection is made there.
struct AddressHint {
    url: String,
    is_next: bool,
}

/// Calls one member.
#[derive(Clone)]
pub(crate) struct MemberClient {
    pub(super) network: Network,
    id: u64,
    /// Its peer URLs when this client was made, for a member that is not in the newest membership yet.
    urls: Vec<String>,
    /// Counts failures, and so chooses the URL of the next connection.
    turn: usize,
    pub(super) channel: PeerChannel,
}

/// Counts a call as failed when it is dropped, unless the call was answered.
struct FailureCount(Option<Arc<PeerMetrics>>);

impl Drop for FailureCount {
    fn drop(&mut self) {
        if let Some(peer) = &self.0 {
            peer.sent_failures.inc();
        }
    }
}

/// Makes channels to peer ports of members, from an address if one is given. `tls` is for `https` URLs.
pub(crate) fn connector(tls: Option<Connector>, local_address: Option<IpAddr>) -> ChannelConnector {
    ChannelConnector {
        tls,
        local_address,
        tcp_timeout: TCP_TIMEOUT,
        connect_timeout: SILENCE,
        keep_alive: None,
        ca_setting: "peer-trusted-ca-file",
        tls_hint: "its URL has to be https://",
    }
}

/// Asks the member at a peer URL for its cluster and the members, as a process that does not belong to it yet.
///
/// # Errors
/// That there is no member, or that it does not answer. The text names the URL.
pub(crate) async fn members_at(url: &str, connector: &ChannelConnector) -> Result<MembersResponse, Status> {
    ask_for_members(url, connector, true).await
}

/// As [`members_at`], as far as that member knows without its leader.
pub(crate) async fn known_members_at(url: &str, connector: &ChannelConnector) -> Result<MembersResponse, Status> {
    ask_for_members(url, connector, false).await
}

async fn ask_for_members(url: &str, connector: &ChannelConnector, newest: bool) -> Result<MembersResponse, Status> {
    let mut channel = PeerChannel::new(connector.clone());
    let members = async {
        channel.connect(|| Ok(url.to_owned())).await?;
        let request = MembersRequest { newest, ..MembersRequest::default() };
        channel.call(MEMBERS_TIMEOUT, |transport| async move { PeerClient::new(transport).members(request).await }).await
    };
    timeout(MEMBERS_TIMEOUT, members).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("{url}: no response"))))
}

impl Network {
    pub fn new(identity: Identity, counters: Arc<Counters>, machine: Option<Arc<StateMachine>>, connector: ChannelConnector) -> Network {
        let (addresses, hints, refusals) = (Arc::default(), Arc::default(), Arc::default());
        Network { identity, counters, connector, machine, addresses, hints, refusals }
    }

    /// The headers of a call to a member.
    fn headers(&self, to: u64) -> Vec<(&'static str, u64)> {
        let Identity { cluster_id, member_id, incarnation, .. } = self.identity;
        let known = self.machine.as_ref().and_then(|machine| lock(&machine.members).incarnation(to));
        let ours = Some(incarnation).filter(|incarnation| *incarnation != 0);
        let mut headers = vec![(CLUSTER, cluster_id), (FROM, member_id), (TO, to)];
        headers.extend(ours.map(|incarnation| (FROM_INCARNATION, incarnation)));
        headers.extend(known.map(|incarnation| (TO_INCARNATION, incarnation)));
        headers
    }

    /// Makes new connections to where a new membership has the members. Connections that work are kept.
    pub fn follow(&self, membership: &Membership) {
        self.counters.peers.follow(membership.nodes().map(|(&id, _)| id).filter(|id| *id != self.identity.member_id));
        let now: BTreeMap<u64, Vec<String>> = membership.nodes().map(|(&id, member)| (id, member.peer_urls.clone())).collect();
        let before = std::mem::replace(&mut *lock(&self.addresses), now.clone());
        // A new address in the membership is newer than any hint.
        lock(&self.hints).retain(|id, _| now.contains_key(id) && now.get(id) == before.get(id));
    }

    /// Adds a URL at which a member may be found. It is tried in turn with those of the membership, until the membership gets a new URL of this
    /// member, or has this one. A wrong hint costs a connection now and then: whoever answers there has to be the member, as everywhere.
    /// Returns whether the hint is new.
    pub fn hint(&self, id: u64, url: &str) -> bool {
        let is_known = lock(&self.addresses).get(&id).is_none_or(|urls| urls.iter().any(|known| known == url));
        let mut hints = lock(&self.hints);
        if is_known {
            hints.remove(&id);
            return false;
        }
        let is_new = hints.get(&id).is_none_or(|hint| hint.url != url);
        if is_new {
            hints.insert(id, AddressHint { url: url.to_owned(), is_next: true });
        }
        is_new
    }

    /// A client of a member.
    pub fn client(&self, id: u64, member: &internal::Member) -> MemberClient {
        let channel = PeerChannel::new(self.connector.clone());
        MemberClient { network: self.clone(), id, urls: member.peer_urls.clone(), turn: 0, channel }
    }

    /// As [`members_at`].
    pub async fn members_at(&self, url: &str) -> Result<MembersResponse, Status> {
        members_at(url, &self.connector).await
    }
}

impl MemberClient {
    /// The id of the member that it calls.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Connects to the member, unless it is connected.
    ///
    /// # Errors
    /// `Unavailable`: the member cannot be reached; nothing was sent then.
    pub async fn connect(&mut self) -> Result<(), Status> {
        let MemberClient { network, id, urls, turn, channel } = self;
        let url = || {
            let hinted = lock(&network.hints).get(id).filter(|hint| hint.is_next).map(|hint| hint.url.clone());
            let addresses = lock(&network.addresses);
            let urls = addresses.get(id).unwrap_or(urls);
            let url = hinted.or_else(|| urls.get(*turn % urls.len().max(1)).cloned());
            url.ok_or_else(|| Status::unavailable("it has no peer URL"))
        };
        let connected = channel.connect(url).await;
        connected.inspect_err(|_| self.choose_next_address())
    }

    /// Calls the member.
    ///
    /// # Errors
    /// Its refusal; `Unavailable` when it cannot be reached; `DeadlineExceeded` when it has not answered in time. What becomes of the connection
    /// then, [`PeerChannel::call`] says.
    pub async fn call<Req, Resp, F, Fut>(&mut self, message: Req, limit: Duration, method: F) -> Result<Resp, Status>
    where
        F: FnOnce(PeerClient<PeerTransport>, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Resp>, Status>>,
        Req: prost::Message,
        Resp: prost::Message,
    {
        let metrics = self.network.counters.peers.get(self.id);
        let mut failure = FailureCount(metrics.clone());
        if let Ok(connected) = timeout(limit, self.connect()).await {
            connected?;
        } else {
            self.choose_next_address();
            return Err(Status::unavailable(format!("no connection within {limit:?}")));
        }
        if let Some(metrics) = &metrics {
            metrics.sent_bytes.add(message.encoded_len() as u64);
        }
        let mut request = Request::new(message);
        request.set_timeout(limit);
        for (name, id) in self.network.headers(self.id) {
            let value = AsciiMetadataValue::try_from(format!("{id:016x}")).map_err(|err| Status::internal(err.to_string()))?;
            request.metadata_mut().insert(AsciiMetadataKey::from_static(name), value);
        }
        let call = |transport| {
            let client = PeerClient::new(transport).max_decoding_message_size(MESSAGE_BYTES_MAX);
            method(client.max_encoding_message_size(MESSAGE_BYTES_MAX), request)
        };
        let response = self.channel.call(limit, call).await;
        match &response {
            Ok(response) => {
                failure.0 = None;
                if let Some(metrics) = &metrics {
                    metrics.received_bytes.add(response.encoded_len() as u64);
                }
            }
            Err(_) if !self.channel.is_open() => self.choose_next_address(),
            Err(_) => {}
        }
        response
    }

    /// Asks the member for the members of its cluster.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn members(&mut self, request: MembersRequest, limit: Duration) -> Result<MembersResponse, Status> {
        self.call(request, limit, |mut client, request| async move { client.members(request).await }).await
    }

    /// Has the next connection made to another address, if there is one. Whether it is the hint's turn is kept with the hint: for each round of
    /// votes there are new clients, which would all begin with the same address.
    fn choose_next_address(&mut self) {
        if let Some(hint) = lock(&self.network.hints).get_mut(&self.id) {
            hint.is_next = !hint.is_next;
            if !hint.is_next {
                return;
            }
        }
        self.turn = self.turn.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_is_used_until_the_membership_changes() {
        let at = |url: &str| internal::Member { peer_urls: vec![url.to_owned()], ..internal::Member::default() };
        let of = |members: &[(u64, &str)]| {
            let members: BTreeMap<u64, internal::Member> = members.iter().map(|(id, url)| (*id, at(url))).collect();
            Membership::new(vec![members.keys().copied().collect()], members).unwrap()
        };
        let identity = Identity { cluster_id: 1, member_id: 1, name: "a".into(), joined: false, incarnation: 0 };
        let network = Network::new(identity, Arc::default(), None, connector(None, None));
        network.follow(&of(&[(1, "http://a"), (2, "http://b"), (3, "http://c")]));
        let hints = || lock(&network.hints).keys().copied().collect::<Vec<_>>();
        // It is new once, and only members have any. A member that is where the membership has it has no hint any more.
        assert_eq!([("http://x", 2), ("http://x", 2), ("http://x", 9)].map(|(url, id)| network.hint(id, url)), [true, false, false]);
        assert!(hints() == [2] && !network.hint(2, "http://b") && hints().is_empty());
        assert!(network.hint(2, "http://x") && network.hint(3, "http://z"));
        // Each failure is followed by the other address, whichever client has failed: those for votes are made for one call each.
        let is_hint_next = || {
            let is_next = lock(&network.hints)[&2].is_next;
            network.client(2, &at("http://b")).choose_next_address();
            is_next
        };
        assert_eq!([is_hint_next(), is_hint_next(), is_hint_next()], [true, false, true]);
        network.follow(&of(&[(1, "http://d"), (2, "http://b"), (3, "http://c")]));
        assert_eq!(hints(), [2, 3]);
        network.follow(&of(&[(1, "http://d"), (2, "http://y")]));
        assert!(hints().is_empty());
    }
}
