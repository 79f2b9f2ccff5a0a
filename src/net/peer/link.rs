//! The link to one member: its addresses, its reachability, the routing of calls, and the streams that the [`dial`] task keeps open.
//!
//! Calls are divided among three *lanes*: control, log and bulk. A lane has at most two streams, one dialed by each side, and calls use the
//! newer stream. If the member accepts connections but not streams, the link falls back to [unary] calls, also for its [pings](ping), and
//! periodically retries opening streams. A lane's *route* is the stream or the unary channel that currently carries its calls.
//!
//! A member is *lost* when its control lane has closed and the next dial has failed. When a process dies, the loss is detected within two
//! round trips.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::address::Addresses;
use super::handshake::Opened;
use super::round_trips::RoundTrips;
use super::{CallError, DUPLICATE, Local, Method, Request, decode_response, stopping, unary};
use crate::config::Url;
use crate::net::channel::peer::PeerChannel;
use crate::net::resolver::Resolver;
use crate::proto::RawMessage;
use crate::proto::peer::MembersRequest;
use crate::proto::stream::{Condition, Hello, Lane};
use crate::runtime::environment::{Fault, has_planted_bug};
use crate::telemetry::metrics::CloseReason;
use crate::telemetry::metrics::peers::PeerMetrics;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

mod dial;
mod ping;
mod release;
mod stream;

use stream::{PendingCall, Stream};

const LANES: [Lane; 3] = [Lane::Control, Lane::Log, Lane::Bulk];

/// The number of consecutive pings that must be slow before a link without streams counts as slow.
const PING_SAMPLES: usize = 3;

/// The streams to one member, redialed in the background when they are missing.
pub(crate) struct Link {
    /// The remote member's id.
    id: u64,
    /// The local member's side of the transport, which all links share.
    pub(super) local: Arc<Local>,
    resolver: Resolver,
    state: Mutex<State>,
    /// Notified when the routes change, and after each dial.
    changed: watch::Sender<()>,
    /// Wakes the dialing task, so that it dials without waiting for the next scheduled attempt.
    demand: Notify,
    /// Cancelled to stop the dialing task: if the link is no longer used, or if the transport shuts down.
    unused: CancellationToken,
    /// Limits the log lines about refused processes of the member.
    refusals: LogLimiter,
}

#[derive(Default)]
struct State {
    addresses: Addresses,
    /// The streams that accept new calls, oldest first.
    streams: Vec<Arc<Stream>>,
    /// One channel per lane. Set only while the member is reached through unary calls.
    unary: Option<[PeerChannel; 3]>,
    /// The number of dials that have failed, and the last error.
    failures: u64,
    error: Option<Status>,
    /// The time at which the last dial failed; `None` if the member has been connected since.
    failed: Option<Instant>,
    /// The time at which the remote member last dialed this member. The remote member is then about to dial the other lanes too, so the
    /// dialing task holds off briefly.
    accepted: Option<Instant>,
    /// The time at which the remote member last made a unary call to this member, or at which the link fell back to unary calls, whichever
    /// is later. A long time without a call shows that the remote member cannot dial this one.
    called: Option<Instant>,
    /// Whether the control lane has closed since the last dial. If the next dial fails, the member is lost.
    is_suspect: bool,
    /// The time at which the member was lost; `None` if it has been connected since.
    lost: Option<Instant>,
    /// The member's last report of its fitness to lead and to serve clients.
    condition: Option<Condition>,
    /// The round trips of the latest unary pings.
    pings: RoundTrips<PING_SAMPLES>,
    /// Whether the latest unary ping has failed, although no large call was delaying it.
    has_missed_ping: bool,
    /// The time at which a large unary call to the member last succeeded.
    large_call: Option<Instant>,
    release: Option<release::Checked>,
    /// The [pass](super::key) that the member has last granted for calling it.
    granted_pass: u64,
}

impl State {
    fn stream(&self, lane: Lane) -> Option<&Arc<Stream>> {
        self.streams.iter().rev().find(|stream| stream.lane() == lane)
    }

    fn round_trip(&self) -> Option<Duration> {
        self.stream(Lane::Control).map(|stream| stream.round_trip())
    }

    fn is_connected(&self) -> bool {
        self.stream(Lane::Control).is_some() || self.unary.is_some()
    }

    fn is_unary(&self) -> bool {
        self.stream(Lane::Control).is_none() && self.unary.is_some()
    }

    fn missing_lanes(&self) -> Vec<Lane> {
        LANES.into_iter().filter(|lane| self.stream(*lane).is_none()).collect()
    }
}

/// An established stream or unary channel to a member, for the methods of one lane.
pub(crate) struct Route {
    link: Arc<Link>,
    carrier: Carrier,
}

enum Carrier {
    Stream(Arc<Stream>),
    Unary(Box<PeerChannel>),
}

impl Link {
    pub(super) fn start(id: u64, local: Arc<Local>) -> Arc<Link> {
        // If the local member dials no streams, the link uses unary calls from the start.
        let unary = local.caller_only.is_some().then(|| LANES.map(|_| PeerChannel::new(local.connector.to_member(id))));
        let link = Arc::new(Link {
            id,
            resolver: local.resolver(),
            state: Mutex::new(State { unary, ..State::default() }),
            changed: watch::Sender::default(),
            demand: Notify::new(),
            unused: local.draining.child_token(),
            refusals: LogLimiter::default(),
            local,
        });
        let dialer = link.clone();
        link.local.spawn(async move {
            dialer.unused.run_until_cancelled(join(dialer.keep_connected(), dialer.keep_pinging())).await;
        });
        link
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn metrics(&self) -> Option<Arc<PeerMetrics>> {
        self.local.counters.peers.get(self.id)
    }

    // ---- Addresses

    /// Whether the newest membership lists the member.
    pub(super) fn is_listed(&self) -> bool {
        lock(&self.state).addresses.is_listed()
    }

    /// Sets the member's URLs from the membership; `None` if the membership does not list the member.
    pub(super) fn set_listed(&self, urls: Option<&Vec<String>>) {
        self.change_addresses(|addresses| addresses.set_listed(urls));
        self.changed.send_replace(());
    }

    /// Sets the member's URLs, unless the membership lists the member.
    pub(super) fn suggest_urls(&self, urls: &[String]) {
        lock(&self.state).addresses.suggest(urls);
    }

    /// Adds a URL at which the member may be reachable; see [`Addresses`]. Returns whether the URL is new.
    pub fn hint(&self, url: &str) -> bool {
        self.change_addresses(|addresses| addresses.hint(url))
    }

    /// Applies a change to the addresses, and starts resolving their host names. Names are resolved immediately, even if the remote member
    /// has dialed in, because the name server may be down when the addresses are needed.
    fn change_addresses<T>(&self, change: impl FnOnce(&mut Addresses) -> T) -> T {
        let mut state = lock(&self.state);
        let changed = change(&mut state.addresses);
        let urls: Vec<Url> = state.addresses.all().filter_map(|url| url.parse().ok()).collect();
        self.resolver.follow(&urls.iter().filter(|url| url.socket_path().is_none()).map(Url::server_name).collect::<Vec<_>>());
        changed
    }

    /// Closes the link if the membership does not list the member, and only the transport and the dialing task still have a reference to
    /// the link. Returns whether the link was closed.
    pub(super) fn close_if_unused(self: &Arc<Self>) -> bool {
        let is_unused = Arc::strong_count(self) <= 2 && !self.is_listed();
        if is_unused {
            self.unused.cancel();
        }
        is_unused
    }

    // ---- The member's state

    /// Whether the member is reachable: the link has a control stream, or has fallen back to unary calls. A dead member ends both states,
    /// because a silent control stream is closed, and a failed dial ends the fallback.
    pub fn is_connected(&self) -> bool {
        lock(&self.state).is_connected()
    }

    /// The time at which the last dial failed; `None` if the member has been connected since.
    pub fn unreachable(&self) -> Option<Instant> {
        let state = lock(&self.state);
        if state.is_connected() { None } else { state.failed }
    }

    /// Whether all recent pings took at least `limit`. With a control stream, the result is false if a large transfer explains the delay.
    pub fn is_slower_than(&self, limit: Duration) -> bool {
        let state = lock(&self.state);
        // Without a control stream, go by the unary pings.
        let Some(round_trip) = state.round_trip() else {
            return state.pings.shortest() >= limit;
        };
        // A transfer explains the delay if it has made progress within the last two round trips.
        let is_recent = |transferred: Instant| transferred.elapsed() < 2 * round_trip;
        round_trip >= limit && !state.streams.iter().filter_map(|stream| stream.transferred()).any(is_recent)
    }

    /// The shortest recent round trip of pings; `None` without a control stream.
    pub fn round_trip(&self) -> Option<Duration> {
        lock(&self.state).round_trip()
    }

    /// The time at which the member was lost; `None` if it has been connected since.
    pub fn lost(&self) -> Option<Instant> {
        lock(&self.state).lost
    }

    /// The condition that the member last reported; `None` if it is not connected, or has reported none yet.
    pub fn condition(&self) -> Option<Condition> {
        lock(&self.state).condition.clone()
    }

    fn set_condition(&self, condition: Condition) {
        let mut state = lock(&self.state);
        // Without a control stream, this is a late report from one that is already out of use, so store no condition.
        state.condition = state.stream(Lane::Control).is_some().then_some(condition);
    }

    /// The time at which a large append to or from the member last made progress. On a slow link, such a transfer may delay heartbeats.
    pub fn entries_transferred(&self) -> Option<Instant> {
        // Check all log streams, because each side may use a different stream if both sides have dialed.
        lock(&self.state).streams.iter().filter(|stream| stream.lane() == Lane::Log).filter_map(|stream| stream.transferred()).max()
    }

    /// Whether a large frame to or from the member has made progress within `limit`, on any lane.
    pub fn has_transferred_within(&self, limit: Duration) -> bool {
        lock(&self.state).streams.iter().filter_map(|stream| stream.transferred()).any(|at| at.elapsed() < limit)
    }

    /// Records progress of a snapshot as a large transfer. A stream notices a transfer by itself only when a frame arrives in several
    /// reads, and a snapshot's calls may be too small or too fast for that.
    pub fn record_transfer(&self) {
        lock(&self.state).stream(Lane::Bulk).inspect(|stream| stream.record_transfer());
    }

    /// Tells the local member if `status` is a refusal of its identity, for example because it was removed. Other errors are ignored.
    fn report_refusal(&self, status: &Status) {
        if let (Code::FailedPrecondition, Ok(handler)) = (status.code(), self.local.handler()) {
            handler.refused(self.id, status.message());
        }
    }

    // ---- Calls

    /// The hello with which this member calls. The answer to a hello has no passes, because the caller may not own the member's address.
    fn hello(&self, lane: Lane) -> Hello {
        let mut hello = self.local.hello(self.id, lane);
        hello.granted_pass = lock(&self.state).granted_pass;
        let keys = self.local.handler().map_or_else(|_| self.local.caller_only.clone().unwrap_or_default(), |handler| handler.keys());
        keys.sign(&mut hello);
        hello
    }

    pub(super) fn note_grant(&self, hello: &Hello) {
        if hello.return_pass != 0 {
            lock(&self.state).granted_pass = hello.return_pass;
        }
    }

    /// Returns a route for a lane. If the lane has no route, dials the member immediately.
    ///
    /// # Errors
    /// The dial's error, if dialing fails.
    pub async fn connect(self: &Arc<Self>, lane: Lane) -> Result<Route, Status> {
        // Set when the lane is first found without a stream: a subscription to changes, and the number of failed dials at that time. Only a
        // dial that fails later fails this call.
        let mut waiting: Option<(watch::Receiver<()>, u64)> = None;
        loop {
            let channel = {
                let state = lock(&self.state);
                if let Some(stream) = state.stream(lane) {
                    return Ok(Route { link: self.clone(), carrier: Carrier::Stream(stream.clone()) });
                }
                let (_, failures) = waiting.get_or_insert_with(|| (self.changed.subscribe(), state.failures));
                if state.failures != *failures
                    && let Some(error) = &state.error
                {
                    return Err(error.clone());
                }
                state.unary.as_ref().map(|channels| channels[lane as usize].clone())
            };

            if let Some(channel) = channel {
                return Box::pin(self.connect_unary(lane, channel)).await;
            }

            // Ask the dialing task to dial now, and wait for its outcome.
            self.demand.notify_one();
            if let Some((changed, _)) = &mut waiting {
                self.unused.run_until_cancelled(changed.changed()).await.ok_or_else(stopping)?.map_err(|_| stopping())?;
            }
        }
    }

    async fn connect_unary(self: &Arc<Self>, lane: Lane, mut channel: PeerChannel) -> Result<Route, Status> {
        let connected = channel.connect(|| self.url()).await;
        self.keep_channel(lane, &channel);
        connected.map(|()| Route { link: self.clone(), carrier: Carrier::Unary(Box::new(channel)) })
    }

    /// Stores a unary channel for the next call. If the channel has failed, triggers a new dial at the next URL.
    fn keep_channel(&self, lane: Lane, channel: &PeerChannel) {
        let mut state = lock(&self.state);
        if let Some(channels) = &mut state.unary {
            channels[lane as usize] = channel.clone();
            if !channel.is_open() {
                state.addresses.advance();
                self.demand.notify_one();
            }
        }
    }

    /// Waits until the member is connected on a lane, for at most a ping interval. Does not trigger a dial.
    pub async fn wait_until_connected(&self, lane: Lane) {
        let mut changed = self.changed.subscribe();
        let is_connected = || {
            let state = lock(&self.state);
            state.stream(lane).is_some() || state.unary.is_some()
        };
        let connected = async { while !is_connected() && changed.changed().await.is_ok() {} };
        let _ = timeout(self.local.ping_interval, connected).await;
    }

    /// Waits until the lane's current stream is replaced or closed. If the lane has no stream, waits for that to happen to its next stream.
    pub async fn until_rerouted(&self, lane: Lane) {
        let mut changed = self.route_changes();
        let mut first = None;
        loop {
            let current = lock(&self.state).stream(lane).cloned();
            match (&first, current) {
                (None, current) => first = current,
                (Some(first), Some(current)) if Arc::ptr_eq(first, &current) => {}
                _ => return,
            }
            // The sender is in `self`, so this does not fail.
            let _ = changed.changed().await;
        }
    }

    fn route_changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Connects to the member and calls it. `limit` applies separately to connecting and to the call.
    pub async fn call<R: Request>(self: &Arc<Self>, method: Method, request: R, limit: Duration) -> Result<R::Response, CallError> {
        let connected = timeout(limit, self.connect(method.lane())).await;
        match connected.unwrap_or_else(|_| Err(Status::unavailable(format!("no connection within {limit:?}")))) {
            Ok(route) => route.call(method, request, limit).await,
            Err(status) => {
                self.metrics().inspect(|metrics| metrics.sent_failures.inc());
                Err(CallError::Unserved(status))
            }
        }
    }

    // ---- Streams

    /// Checks that the sender of a *hello*, the first message on a new stream, is the member's only process.
    ///
    /// Each process picks a random session id. If an existing control stream has a different session id than the hello, that stream leads
    /// to another process of the member, and this function calls that process:
    /// - If it responds, two processes run on copies of one data directory.
    /// - If its stream ends, the member has simply restarted.
    /// - Silence proves neither.
    ///
    /// # Errors
    /// `FailedPrecondition` if the sender runs on a copied directory; `Unavailable` while neither that nor a restart is proven.
    pub(super) async fn check_session(self: &Arc<Self>, hello: &Hello) -> Result<(), Status> {
        let other = || lock(&self.state).stream(Lane::Control).filter(|stream| stream.hello.session != hello.session).cloned();
        // A simulation can inject this fault to turn the check off.
        while !has_planted_bug(Fault::CopiesAccepted)
            && let Some(stream) = other()
        {
            let limit = self.local.ping_interval;
            let route = Route { link: self.clone(), carrier: Carrier::Stream(stream.clone()) };
            if let Ok(Ok(_)) = timeout(limit, route.call(Method::Members, MembersRequest::default(), limit)).await {
                if let Some(unreported) = self.refusals.admit() {
                    let peer = format_args!("{:x}", self.id);
                    tracing::warn!(%peer, unreported, "refused a second process of a member: its data directory was copied");
                }
                return Err(Status::failed_precondition(format!(
                    "member {:x} {DUPLICATE}, so this data directory is a copy, or the original of one: keep only one of the two running. \
                     To move the member, stop the other process first. A further member needs `etcdctl member add` and an empty directory",
                    self.id
                )));
            }
            // The call has failed. If its stream is still in use, the other process is silent, which proves nothing. Otherwise look for a
            // further control stream with another session id.
            if other().is_some_and(|current| Arc::ptr_eq(&current, &stream)) {
                return Err(Status::unavailable(format!("the previous process of member {:x} may still be running", self.id)));
            }
        }
        Ok(())
    }

    /// Makes a new stream available for calls. The returned future runs the stream.
    pub(super) fn attach(self: &Arc<Self>, opened: Opened, is_outbound: bool) -> impl Future<Output = ()> + use<> {
        let stream = Stream::new(opened.hello, is_outbound);
        let mut state = lock(&self.state);
        if state.streams.is_empty() {
            // Use etcd's wording, because startup scripts wait for this line.
            tracing::info!("remote-peer-id" = %format_args!("{:x}", self.id), "established TCP streaming connection with remote peer");
        }

        // Close the streams to the member's previous process, and this lane's earlier stream in the same direction.
        state.streams.retain(|old| {
            let has_restarted = old.hello.session != stream.hello.session;
            let is_replaced = (old.lane(), old.is_outbound) == (stream.lane(), is_outbound);
            if has_restarted || is_replaced {
                old.close();
            }
            !has_restarted && !is_replaced
        });
        state.streams.push(stream.clone());
        // The member is reachable over a stream, so end any fallback to unary calls, and clear the signs of its loss.
        (state.unary, state.is_suspect, state.lost, state.failed) = (None, false, None, None);
        if !is_outbound {
            state.accepted = Some(Instant::now());
        }
        drop(state);
        self.changed.send_replace(());
        self.local.changes.send_replace(());

        let attached = Attached { link: self.clone(), stream };
        async move {
            let Attached { link, stream } = &attached;
            if let Err(err) = stream::run(link, stream, opened).await {
                tracing::debug!(peer = %format_args!("{:x}", link.id), lane = ?stream.lane(), error = %err, "a peer stream failed");
                match err.kind() {
                    std::io::ErrorKind::TimedOut => link.record_close(CloseReason::PeerSilent),
                    std::io::ErrorKind::InvalidData => link.record_close(CloseReason::ProtocolError),
                    _ => {}
                }
                // A silent control lane suggests that the network path has failed for the other lanes too.
                if err.kind() == std::io::ErrorKind::TimedOut && stream.lane() == Lane::Control {
                    link.replace_quiet_streams(LANES);
                }
            }
        }
    }

    fn record_close(&self, reason: CloseReason) {
        let url = self.url().unwrap_or_default();
        self.local.closed.record(reason, format_args!("{url} (member {:x})", self.id));
    }

    pub(super) fn missing_lanes(&self) -> Vec<Lane> {
        lock(&self.state).missing_lanes()
    }

    /// Replaces those streams of these lanes that are *quiet*: they have received nothing recently. Called when the control lane has timed
    /// out, or when the member reports that it lacks these lanes. In both cases the streams have probably failed, and an idle stream would
    /// take longer to notice that by itself. A new stream is spared, because the report may predate it.
    fn replace_quiet_streams(&self, lanes: impl IntoIterator<Item = Lane>) {
        let of_lane = |lane| lock(&self.state).streams.iter().filter(|stream| stream.lane() == lane).cloned().collect::<Vec<_>>();
        lanes.into_iter().flat_map(of_lane).filter(|stream| stream.is_quiet() && !stream.is_new()).for_each(|stream| self.replace(&stream));
    }

    /// Handles a one-way firewall, which blocks the streams that one side has dialed. The *suspects* are the streams that this member has
    /// dialed if `is_outbound` is set, and otherwise the streams that it has accepted. They are replaced if all of this holds:
    /// - `overdue`, the time by which a ping is late, exceeds two round trips. A retransmission may take that long.
    /// - All suspects are quiet.
    /// - A stream that was dialed in the other direction is not quiet.
    fn replace_origin_if_blocked(&self, is_outbound: bool, overdue: Duration) {
        let streams = lock(&self.state).streams.clone();
        let (suspects, others): (Vec<_>, Vec<_>) = streams.iter().partition(|stream| stream.is_outbound == is_outbound);
        let round_trip = streams.iter().map(|stream| stream.round_trip()).max().unwrap_or_default();
        if overdue > 2 * round_trip && suspects.iter().all(|stream| stream.is_quiet()) && others.iter().any(|stream| !stream.is_quiet()) {
            for stream in suspects {
                self.record_close(CloseReason::PeerSilent);
                self.replace(stream);
            }
        }
    }

    /// Abandons a stream that seems to have failed, so that its lane is dialed again.
    fn replace(&self, stream: &Stream) {
        self.retire(stream, Status::unavailable("the stream is closing"));
        // Appends can be retried on a new stream. A bulk stream stays open, because forwarded writes are waiting for their outcome.
        if stream.lane() != Lane::Bulk {
            stream.close();
        }
    }

    /// Takes a stream out of use, and begins to close it gracefully.
    fn retire(&self, stream: &Stream, reason: Status) {
        stream.say_goodbye(reason);
        self.detach(stream);
    }

    /// Stops routing calls to a stream. If it was the last control stream, triggers the dial that shows whether the member is lost.
    fn detach(&self, stream: &Stream) {
        let mut state = lock(&self.state);
        let Some(at) = state.streams.iter().position(|other| std::ptr::eq(&**other, stream)) else { return };
        state.streams.remove(at);
        if stream.lane() == Lane::Control && state.stream(Lane::Control).is_none() {
            (state.is_suspect, state.condition, state.accepted) = (true, None, None);
            self.demand.notify_one();
        }
        self.changed.send_replace(());
    }
}

/// Closes a stream when its task ends or is dropped.
struct Attached {
    link: Arc<Link>,
    stream: Arc<Stream>,
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.link.detach(&self.stream);
        self.stream.close();
    }
}

/// The response to a call in flight. It is still encoded, so that the code that waits for it is compiled once for all methods.
type EncodedReply = BoxFuture<'static, Result<Bytes, CallError>>;

fn stream_reply(pending: Result<PendingCall, CallError>) -> EncodedReply {
    Box::pin(async move { pending?.reply().await })
}

impl Route {
    /// Whether several calls may be in flight and still arrive in order.
    pub fn keeps_order(&self) -> bool {
        matches!(self.carrier, Carrier::Stream(_))
    }

    /// Calls the member. On a stream the request is queued now, not when the future is first polled.
    pub fn call<R: Request>(&self, method: Method, request: R, limit: Duration) -> BoxFuture<'static, Result<R::Response, CallError>> {
        let metrics = self.link.metrics();
        metrics.as_ref().inspect(|metrics| metrics.sent_bytes.add(request.encoded_len() as u64));
        let reply = match &self.carrier {
            Carrier::Stream(stream) => stream_reply(stream.call(method, &request, limit)),
            Carrier::Unary(channel) => self.call_unary(PeerChannel::clone(channel), method, RawMessage::of(&request), limit),
        };

        Box::pin(async move {
            let reply = reply.await;
            let received = reply.as_ref().map_or(0, Bytes::len);
            let response = reply.and_then(decode_response);
            match &metrics {
                Some(metrics) if response.is_ok() => metrics.received_bytes.add(received as u64),
                Some(metrics) => metrics.sent_failures.inc(),
                None => {}
            }
            response
        })
    }

    fn call_unary(&self, mut channel: PeerChannel, method: Method, request: RawMessage, limit: Duration) -> EncodedReply {
        let link = self.link.clone();
        Box::pin(async move {
            let sent = request.0.len();
            let hello = link.hello(method.lane());
            let response = unary::call_encoded(&mut channel, Some(&hello), method, request, limit).await.map(|response| response.0);

            if response.as_ref().is_ok_and(|response| sent + response.len() >= ping::LARGE_CALL_BYTES) {
                lock(&link.state).large_call = Some(Instant::now());
            }
            link.keep_channel(method.lane(), &channel);
            if let Err(CallError::Unserved(status)) = &response {
                link.report_refusal(status);
            }
            response
        })
    }
}
