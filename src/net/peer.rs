//! The transport between members: long-lived streams that carry calls in both directions.
//!
//! The *link* to a member consists of one stream for each of three kinds of traffic, called [`Lane`]s, so votes and heartbeats never queue
//! behind entries or snapshots. Either side dials a missing stream and both sides use it, so a member that can only dial out still works. A
//! stream opens with a *hello* in each direction, which has the sender's ids.
//!
//! ```text
//! a ── control ── b    votes, heartbeats, read confirmations, renewals, pings
//! a ── log ────── b    pipelined appends
//! a ── bulk ───── b    forwarded writes, snapshots
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`method`] | the methods, and their lanes |
//! | [`frame`], `link/stream` | the wire format of a stream; a stream's calls, pings and shutdown |
//! | [`link`], `link/dial`, `link/ping` | the streams to one member; the task that dials them; the pings of a link without streams |
//! | [`handshake`], [`address`] | opening a stream; a member's URLs |
//! | [`key`] | the passes that callers need while users are on |
//! | `beacon` | showing that a member keeps dialing a port on loopback |
//! | `round_trips` | a connection's latest round-trip times |
//! | [`unary`] | one gRPC call per message, where a proxy passes no streams |
//! | [`release`], `link/release` | the refusal of a peer whose release is too old |
//!
//! # Invariants
//! - A call times out when the other side is silent or its handler is late, never because the message is large or the link is slow.
//! - [`CallError::Unserved`] means that the call had no effect. A graceful close leaves no call with an unknown outcome.
//! - All streams of a link lead to one process. A second process with the member's id is refused for as long as the first one responds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status};

use crate::net::channel::{ByteStream, ChannelConnector};
use crate::net::resolver::Resolver;
use crate::net::tls::ClientCertificate;
use crate::proto::stream::{Condition, Hello, Lane};
use crate::runtime::environment;
use crate::storage::dir::Identity;
use crate::telemetry::metrics::{CloseReason, ClosedConnections, Counters};
use crate::util::sync::lock;

pub(crate) use beacon::may_be_dialed;
pub(crate) use handshake::{UPGRADE_PATH, UPGRADE_PROTOCOL};
pub(crate) use key::{PeerKey, PeerKeys};
pub(crate) use link::{Link, Route};
pub(crate) use method::{Method, Request};

mod address;
mod beacon;
pub(crate) mod frame;
mod handshake;
mod key;
mod link;
mod method;
pub(crate) mod release;
mod round_trips;
#[cfg(test)]
mod tests;
pub(crate) mod unary;

/// Size limit of a message between members. It covers entries as encoded in the log's frames, plus their envelope.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Lower bound of the ping interval. The interval is half an election timeout or this value, whichever is longer.
const PING_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Maximum number of links to callers that this member's membership does not list. A newly added member is such a caller until this member
/// learns of it. Further callers are refused.
const UNLISTED_LINKS_MAX: usize = 64;

/// Part of the message with which a second process of a member is refused.
pub(crate) const DUPLICATE: &str = "is already running in another process";

/// The failure of a call.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The call was not sent, or was refused before it had any effect.
    Unserved(Status),
    /// The call may have had an effect.
    Failed(Status),
}

impl From<CallError> for Status {
    fn from(err: CallError) -> Status {
        let (CallError::Unserved(status) | CallError::Failed(status)) = err;
        status
    }
}

/// The local member's interface to the transport, which admits and serves incoming calls.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Checks that the sender may call this member. Called for each call, since membership can change while a stream is open.
    fn admit(&self, hello: &Hello) -> Result<(), Status>;

    /// Checks the passes of a member that has dialed this one. Called for each call, like [`admit`](Self::admit).
    fn check_passes(&self, hello: &Hello) -> Result<(), Status>;

    /// The keys with which this member calls.
    fn keys(&self) -> PeerKeys;

    /// Checks that the certificate of a new stream is valid for its sender.
    fn check_certificate(&self, hello: &Hello, certificate: &ClientCertificate) -> Result<(), Status>;

    /// Adds the facts to this member's hello that change while it runs, such as the incarnation that it expects of the receiver.
    fn complete(&self, hello: &mut Hello);

    /// Serves a call. The futures for one stream are first polled in the order in which the calls arrived.
    fn serve(&self, method: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, Status>>;

    /// Reports that member `by` has refused a call from this member.
    fn refused(&self, by: u64, reason: &str);
}

/// The local state that all of this member's links share.
struct Local {
    identity: Identity,
    /// Random for each start, so that peers can tell a restarted or second process of this member from the process that they know.
    session: u64,
    counters: Arc<Counters>,
    closed: Arc<ClosedConnections>,
    connector: ChannelConnector,
    /// Pings are due at multiples of `ping_interval` since `epoch`, so that the pings of all streams share a wake-up.
    ping_interval: Duration,
    /// When the transport was created. Unrelated to the client's epochs.
    epoch: Instant,
    /// Set for a process that cannot serve calls yet, and so has no handler. All its calls are unary.
    caller_only: Option<PeerKeys>,
    handler: OnceLock<Box<dyn Handler>>,
    /// Used as a signal: it is cancelled when the transport starts. The links wait for that before they dial.
    started: CancellationToken,
    /// This member's *condition*: its view of its own fitness to lead and to serve clients, which it reports in its pings. Each change also
    /// makes every stream recheck that its peer is admitted.
    condition: watch::Sender<Condition>,
    /// Notified when a member becomes connected, or is *lost*: its control stream has closed, and the next dial has failed.
    changes: watch::Sender<()>,
    /// Cancelling `draining` closes the streams gracefully. Cancelling `stop` drops them.
    draining: CancellationToken,
    stop: CancellationToken,
    runtime: Handle,
    tasks: TaskTracker,
}

impl Local {
    fn hello(&self, to: u64, lane: Lane) -> Hello {
        let Identity { cluster_id: cluster, member_id: from, incarnation: from_incarnation, .. } = self.identity;
        let mut hello = Hello {
            cluster,
            from,
            to,
            from_incarnation,
            session: self.session,
            lane: lane.into(),
            pings_when_idle: true,
            protocol: release::PROTOCOL,
            ..Hello::default()
        };
        if let Some(handler) = self.handler.get() {
            handler.complete(&mut hello);
        }
        hello
    }

    fn handler(&self) -> Result<&dyn Handler, Status> {
        self.handler.get().map(AsRef::as_ref).ok_or_else(|| Status::unavailable("the member is starting"))
    }

    /// A resolver for one member's names. Its cached addresses never expire, so they outlast an outage of the name server.
    fn resolver(self: &Arc<Self>) -> Resolver {
        let local = self.clone();
        Resolver::new(Duration::MAX, move |lookup| local.spawn(local.draining.clone().run_until_cancelled_owned(lookup).map(drop)))
    }

    /// Runs a task until the transport stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task.boxed());
        self.tasks.spawn_on(environment::owned(task), &self.runtime);
    }
}

/// Holds this member's links to all other members.
pub(crate) struct Transport {
    local: Arc<Local>,
    links: Mutex<BTreeMap<u64, Arc<Link>>>,
}

impl Transport {
    /// Creates a transport, which dials only after it is [started](Self::start). Call this on the member's runtime.
    pub fn new(
        identity: Identity,
        counters: Arc<Counters>,
        closed: Arc<ClosedConnections>,
        connector: ChannelConnector,
        election_timeout: Duration,
    ) -> Arc<Transport> {
        Transport::build(identity, counters, closed, connector, PING_INTERVAL_MIN.max(election_timeout / 2), None)
    }

    /// A transport for a process that calls members but cannot serve them yet.
    pub fn without_streams(identity: Identity, counters: Arc<Counters>, connector: ChannelConnector, keys: PeerKeys) -> Arc<Transport> {
        Transport::build(identity, counters, Arc::default(), connector, PING_INTERVAL_MIN, Some(keys))
    }

    fn build(
        identity: Identity,
        counters: Arc<Counters>,
        closed: Arc<ClosedConnections>,
        mut connector: ChannelConnector,
        ping_interval: Duration,
        caller_only: Option<PeerKeys>,
    ) -> Arc<Transport> {
        // A long election timeout suggests that the members are far apart, so allow more time for connecting too.
        connector.tcp_timeout = connector.tcp_timeout.max(2 * ping_interval);
        connector.connect_timeout = connector.connect_timeout.max(4 * ping_interval);
        let local = Local {
            identity,
            session: environment::random(),
            counters,
            closed,
            connector,
            ping_interval,
            epoch: Instant::now(),
            caller_only,
            handler: OnceLock::new(),
            started: CancellationToken::new(),
            condition: watch::Sender::default(),
            changes: watch::Sender::default(),
            draining: CancellationToken::new(),
            stop: CancellationToken::new(),
            runtime: Handle::current(),
            tasks: TaskTracker::new(),
        };
        Arc::new(Transport { local: Arc::new(local), links: Mutex::default() })
    }

    /// Starts dialing other members and serving their calls.
    pub fn start(&self, handler: impl Handler) {
        if self.local.handler.set(Box::new(handler)).is_ok() {
            self.local.started.cancel();
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.local.identity
    }

    pub fn counters(&self) -> &Arc<Counters> {
        &self.local.counters
    }

    pub fn connector(&self) -> &ChannelConnector {
        &self.local.connector
    }

    /// The instant from which pings are timed. Other timers that start from this instant share their wake-ups with the pings.
    pub fn epoch(&self) -> Instant {
        self.local.epoch
    }

    /// The time in which a peer with the same settings dials a port that has just opened. Its previous dial may have to time out first.
    pub fn redial_time(&self) -> Duration {
        self.local.connector.tcp_timeout + 2 * self.local.ping_interval
    }

    /// The link to a member, if there is one.
    pub fn get(&self, id: u64) -> Option<Arc<Link>> {
        lock(&self.links).get(&id).cloned()
    }

    /// The members to which there is a link, including callers that this member's membership does not list.
    pub fn linked_ids(&self) -> Vec<u64> {
        lock(&self.links).keys().copied().collect()
    }

    /// Returns the link to a member, creating it if needed. `urls` are used only while the [membership](Self::follow) does not list the
    /// member.
    pub fn link(&self, id: u64, urls: &[String]) -> Arc<Link> {
        let link = lock(&self.links).entry(id).or_insert_with(|| Link::start(id, self.local.clone())).clone();
        link.suggest_urls(urls);
        link
    }

    /// Updates the links to match these members and their URLs. Working streams stay open.
    pub fn follow(&self, members: &BTreeMap<u64, Vec<String>>) {
        let others = || members.iter().filter(|(id, _)| **id != self.local.identity.member_id);
        self.local.counters.peers.follow(others().map(|(id, _)| *id));
        for (id, _) in others() {
            self.link(*id, &[]);
        }
        let mut links = lock(&self.links);
        // Give each link its listed URLs, or mark it as unlisted. An unlisted link is closed once nothing uses it.
        links.iter().for_each(|(id, link)| link.set_listed(members.get(id)));
        links.retain(|_, link| !link.close_if_unused());
    }

    /// Serves a connection that another member has dialed and upgraded, until the connection closes. If the hello is refused, is invalid or
    /// does not arrive, returns the reason, to be recorded with the peer's address. Otherwise returns `None`.
    pub async fn accept(&self, socket: Box<dyn ByteStream>, certificate: Option<&ClientCertificate>) -> Option<CloseReason> {
        let serve = async {
            let admit = |hello: Hello| async move {
                if self.local.draining.is_cancelled() {
                    return Err(stopping());
                }
                let handler = self.local.handler()?;
                certificate.map_or(Ok(()), |certificate| handler.check_certificate(&hello, certificate))?;
                self.note_grant(&hello);
                handler.admit(&hello)?;
                handler.check_passes(&hello)?;
                let link = self.caller_link(hello.from)?;
                link.note_grant(&hello);
                link.check_release(&hello).await?;
                // Refuse the caller if another process with its member id is still running.
                link.check_session(&hello).await.map(|()| link)
            };
            let is_outbound = false;
            let status = match handshake::accept(socket, &self.local, admit).await {
                // Run the stream until it closes. The hello was accepted, so the result is `None`.
                Ok((link, opened)) => return link.attach(opened, is_outbound).map(|()| None).await,
                Err(status) => status,
            };

            tracing::debug!(error = status.message(), "failed to accept a peer stream");
            match status.code() {
                Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated | Code::ResourceExhausted => {
                    Some(CloseReason::PeerRefused)
                }
                Code::DataLoss | Code::Unimplemented => Some(CloseReason::ProtocolError),
                Code::DeadlineExceeded => Some(CloseReason::NoRequest),
                // The caller has disconnected, or one of the two members is starting or stopping.
                _ => None,
            }
        };
        self.local.tasks.track_future(self.local.stop.run_until_cancelled(serve)).await.flatten()
    }

    /// Keeps the pass that a caller grants. Call this even if the caller is refused, because its key may be the newer one.
    pub fn note_grant(&self, hello: &Hello) {
        self.get(hello.from).inspect(|link| link.note_grant(hello));
    }

    /// Returns the link to a member that has dialed this one, creating it unless that would exceed [`UNLISTED_LINKS_MAX`].
    fn caller_link(&self, id: u64) -> Result<Arc<Link>, Status> {
        let mut links = lock(&self.links);
        links.retain(|_, link| !link.close_if_unused());
        if !links.contains_key(&id) && links.values().filter(|link| !link.is_listed()).count() >= UNLISTED_LINKS_MAX {
            return Err(Status::resource_exhausted("too many connections from callers that are not members"));
        }
        drop(links);
        Ok(self.link(id, &[]))
    }

    /// Sets the condition that this member reports to the other members.
    pub fn announce(&self, condition: Condition) {
        self.local.condition.send_if_modified(|before| {
            // A notification makes the streams ping at once. A new commit index or size alone can wait for the next regular ping, so copy
            // these two fields first, which leaves them out of the comparison.
            before.committed = condition.committed;
            before.state_bytes = condition.state_bytes;
            // Store the new condition, and notify only if it differs from the old one.
            std::mem::replace(before, condition) != *before
        });
    }

    /// The announced condition. A member without streams pings with a unary call, and gets this in the response.
    pub fn condition(&self) -> Condition {
        self.local.condition.borrow().clone()
    }

    /// Makes every stream check immediately whether its peer is still admitted.
    pub fn check_admissions(&self) {
        // Any notification about the condition triggers that check.
        self.local.condition.send_modify(|_| ());
    }

    /// Returns a receiver that is notified whenever a member becomes connected or is lost.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.local.changes.subscribe()
    }

    /// Closes the streams gracefully: no new call is accepted, and calls in flight in either direction finish first.
    pub async fn drain(&self) {
        self.local.draining.cancel();
        self.local.tasks.close();
        self.local.tasks.wait().await;
    }

    /// Drops all streams, and waits for their tasks.
    pub async fn stop(&self) {
        self.local.stop.cancel();
        self.drain().await;
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.local.stop.cancel();
    }
}

fn decode_response<M: prost::Message + Default>(response: bytes::Bytes) -> Result<M, CallError> {
    M::decode(response).map_err(|err| CallError::Failed(Status::internal(format!("failed to decode the response: {err}"))))
}

fn stopping() -> Status {
    Status::unavailable("the member is stopping")
}
