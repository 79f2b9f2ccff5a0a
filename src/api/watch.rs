//! The Watch service: one bidirectional stream that carries any number of watches.
//!
//! The stream is a state machine without a task of its own. It is polled when the connection can accept a message. Each poll handles the
//! client's requests, then returns the next response of the stream's [`Session`]. The session holds the watches and their queued events.
//! The stream of a client that does not read is not polled, and only its own session falls behind.
//!
//! Responses are encoded by hand: a per-watch head, followed by the encoded events, which all watchers share.
//!
//! Other services use two parts of this file too: [`admit_with_first_leader`] handles a call that requires a leader while there is none,
//! and [`Api::stream_end`] decides when a long-lived stream is closed.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{BoxFuture, Fuse};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use http::HeaderMap;
use prost::Message;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;

use crate::budget::memory::Account;
use crate::error::{ApplyError, Error, Outage};
use crate::member::{Member, WatchAccess};
use crate::net::tls::ClientCertificate;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchRequest, WatchResponse};
use crate::state::auth::Login;
use crate::state::mvcc::watch::{Session, WatchAnswer, encode_answer};

use super::grpc::{Admission, Credentials, OpenedStream, Replies, Requests, begin_message};
use super::{Api, permissions, status};

mod large;

use large::{Output, Sending};

/// Maximum responses queued in a session before the client's next request is read. Beyond it, the client has to read responses first: its
/// requests wait in the connection, and eventually in the client.
const BACKLOG_MAX: usize = 128;

/// Maximum requests that one poll handles. Some requests have no response, so [`BACKLOG_MAX`] alone would not keep a client from occupying
/// this thread, which Raft shares.
const REQUESTS_PER_POLL: usize = 2 * BACKLOG_MAX;

/// Responses up to this size are copied into the stream's output. The events of a larger one are sent from the buffer that their watchers
/// share, because a copy for each stream would multiply their memory.
const COPIED_MAX: usize = 32 << 10;

/// Maximum jitter added to the progress interval, in percent, so that many streams do not all send their progress responses at once.
const PROGRESS_JITTER_PERCENT: u32 = 10;

/// A client that requires a leader gets an error after this many consecutive checks find no leader, as in etcd. The checks are an election
/// timeout apart.
const LEADERLESS_CHECKS: u32 = 3;

/// Whether the client wants an error when this member knows no leader.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// How often a waiting call polls for a leader while a newly started member does not know one yet.
const LEADER_POLL: Duration = Duration::from_millis(10);

/// Handles a call that requires a leader while there is none. The call is normally refused at once. But etcd accepts no connections until
/// it has found its first leader, so its clients do not expect a refusal from a member that has just started. Until the member has run for
/// [`LEADERLESS_CHECKS`] election timeouts, the call therefore waits for a leader. The wait and the usual permission check run in the
/// returned `Admission::Pending`.
pub(super) fn admit_with_first_leader(
    member: &Arc<Member>,
    path: &str,
    headers: &HeaderMap,
    certificate: Option<&Arc<ClientCertificate>>,
) -> Result<Admission, Status> {
    // The transport's epoch is the time at which this member started.
    let deadline = member.transport().epoch() + LEADERLESS_CHECKS * member.options.election_timeout;
    let check_deadline = move || if Instant::now() < deadline { Ok(()) } else { Err(status(ApplyError::NoLeader.into())) };
    check_deadline()?;
    let member = member.clone();
    let path = path.to_owned();
    let headers = headers.clone();
    let certificate = certificate.cloned();
    Ok(Admission::Pending(Box::pin(async move {
        while !member.leadership.has_leader() {
            check_deadline()?;
            member.pause(LEADER_POLL).await.map_err(|_| status(ApplyError::NoLeader.into()))?;
        }
        match permissions::admit(&member, &path, &headers, certificate.as_ref())? {
            Admission::Admitted(caller) => Ok(caller),
            Admission::Pending(caller) => caller.await,
        }
    })))
}

impl Api {
    /// Resolves to an error when a long-lived stream must be closed. That happens if:
    /// - the server is stopping;
    /// - the stream watches keys at a new member, which would report old writes as new ones while it catches up;
    /// - the client requires a leader, and there has been none for [`LEADERLESS_CHECKS`] election timeouts;
    /// - the stream renews leases, and the member *sheds* its clients: it has fallen behind, and sends them to other members;
    /// - a test server injects an error.
    pub(super) fn stream_end(&self, path: &str, headers: &HeaderMap) -> BoxFuture<'static, Error> {
        if path == super::methods::WATCH.path
            && self.member.identity.joined
            && let Err(error) = self.member.check_has_data()
        {
            return std::future::ready(error).boxed();
        }
        let member = self.member.clone();
        let stop = self.stop.clone();
        let requires_leader = requires_leader(headers);
        let injected = self.interceptor.as_ref().map_or_else(|| std::future::pending().boxed(), |it| it.stream_end(path));
        // Only a stream of renewals needs to learn of the shedding here. Watches, and the locks and elections that wait on watches, get the
        // same error from their session.
        let mut shedding = (path == super::methods::LEASE_KEEP_ALIVE.path).then(|| member.shedding());
        // For any other stream this yields `None`, which disables its branch of the `select!`.
        let shed = async move { shedding.as_mut()?.wait_for(|is_shedding| *is_shedding).await.ok().map(drop) };
        let leaderless = async move {
            if !requires_leader {
                return std::future::pending().await;
            }
            until_leaderless(member.options.election_timeout, || member.leadership.has_leader()).await;
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => Error::Stopped,
                () = leaderless => ApplyError::NoLeader.into(),
                Some(()) = shed => Error::Unavailable(Outage::Behind),
                error = injected => error,
            }
        })
    }
}

/// Completes when [`LEADERLESS_CHECKS`] consecutive checks have found no leader.
async fn until_leaderless(election_timeout: Duration, has_leader: impl Fn() -> bool) {
    let mut checks = ticks(election_timeout);
    let mut without = 0;
    while without < LEADERLESS_CHECKS {
        checks.tick().await;
        without = if has_leader() { 0 } else { without + 1 };
    }
}

/// The header with which a client asks to be told of *rewinds*. A test server's `compact` must cancel every watch, so it rewinds them all
/// to before the compaction. But this crate's clients silently resume a compacted watch that has missed no event. So they send this header,
/// the server adds a `cancel_reason` when it cancels a rewound watch, and the client then ends the watch instead of resuming it.
pub(crate) const REPORT_REWINDS: &str = "quorate-rewinds";

/// A response that is ready to be written.
struct Frame {
    /// The response without its events.
    head: WatchResponse,
    /// The encoded events.
    bodies: Vec<Bytes>,
    /// The size of the events that belong to this response, but follow later as [continuations](Output::Continuation).
    later_bytes: usize,
}

/// An interval whose first tick is one period from now.
fn ticks(period: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// The watches of one stream.
pub(crate) struct WatchStream {
    session: Session,
    member: Arc<Member>,
    account: Account,
    /// The revision that is being sent chunk by chunk, because it is too large to encode at once. All other responses wait for it.
    large: Option<BoxStream<'static, Result<Output, Error>>>,
    /// The client's credentials, which are checked each time a watch is created.
    credentials: Credentials,
    /// The user that has created the watches; `None` if they were created without a login.
    login: Option<Login>,
    access: WatchAccess,
    /// The request stream; `None` once the client has closed its side.
    requests: Option<Requests<WatchRequest>>,
    progress_interval: Duration,
    /// Times the progress notifications; `None` until a watch asks for them.
    progress: Option<Interval>,
    /// Whether the client has sent [`REPORT_REWINDS`].
    reports_rewinds: bool,
    /// See [`Api::stream_end`].
    end: Fuse<BoxFuture<'static, Error>>,
}

impl WatchStream {
    pub(super) fn open(api: &Api, opened: OpenedStream<WatchRequest>) -> WatchStream {
        WatchStream {
            end: api.stream_end(super::methods::WATCH.path, &opened.headers).fuse(),
            reports_rewinds: opened.headers.contains_key(REPORT_REWINDS),
            session: api.member.network_watch(opened.account.clone()),
            account: opened.account,
            large: None,
            member: api.member.clone(),
            credentials: opened.credentials,
            login: None,
            access: WatchAccess::new(&api.member),
            requests: Some(opened.requests),
            progress_interval: api.info.watch_progress_interval,
            progress: None,
        }
    }

    fn handle_request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let caller = self.credentials.caller(&self.member);
                if let Ok(caller) = &caller {
                    // Let `quorate top` report the session's watches and events under this client.
                    self.session.attribute_to(self.credentials.client(caller), &self.member.sampler);
                    self.login = Login::of(caller, &self.member.auth()).or(self.login.take());
                }
                self.member.create_watch(&mut self.session, caller, &create);
                if self.progress.is_none() && create.progress_notify {
                    let jitter = self.progress_interval * rand::random_range(0..=PROGRESS_JITTER_PERCENT) / 100;
                    self.progress = Some(ticks(self.progress_interval + jitter));
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.session.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.session.progress(),
            // Ignore an empty or unknown request, as etcd does.
            None => {}
        }
    }

    /// Turns the session's answer into a response. If the answer is one revision that is too large to encode at once, starts `self.large`
    /// instead, and returns `None`.
    fn encode(&mut self, mut answer: WatchAnswer) -> Result<Option<Frame>, Error> {
        // A compacted watch has a reason only if a test server has rewound it. etcd gives no reason, so send it only to a client that has
        // asked for it with `REPORT_REWINDS`.
        if answer.compact_revision > 0 && !self.reports_rewinds {
            answer.cancel_reason.clear();
        }
        let Some(revision) = answer.large_revision(self.session.store()) else {
            let bodies = answer.bodies(self.session.store())?;
            return Ok(Some(Frame::new(&self.member, answer, bodies)));
        };

        let allows_fragments = answer.allows_fragments;
        let head = Frame::new(&self.member, answer, Vec::new()).head;
        let sending = Sending {
            member: self.member.clone(),
            account: self.account.clone(),
            head,
            allows_fragments,
            holds_read_memory: self.session.holds_read_memory(),
        };
        self.large = Some(sending.outputs(revision));
        Ok(None)
    }
}

impl Frame {
    fn new(member: &Member, answer: WatchAnswer, bodies: Vec<Bytes>) -> Frame {
        let head = WatchResponse {
            header: Some(member.header(answer.revision)),
            watch_id: answer.watch_id,
            created: answer.created,
            canceled: answer.canceled,
            compact_revision: answer.compact_revision,
            cancel_reason: answer.cancel_reason,
            fragment: answer.fragment,
            events: Vec::new(),
        };
        Frame { head, bodies, later_bytes: 0 }
    }

    /// Appends the response to `out` as a gRPC message. If its events are too large to copy, appends only the head, and returns the events.
    fn encode(self, out: &mut BytesMut) -> Result<Vec<Bytes>, Status> {
        let Frame { head, bodies, later_bytes } = self;
        let head_len = head.encoded_len();
        let len = head_len + bodies.iter().map(Bytes::len).sum::<usize>();
        // `appended` is the number of bytes that go into `out`. The events are either all `copied` there, or all returned as `rest`.
        let (appended, copied, rest) =
            if len + later_bytes > COPIED_MAX { (head_len, Vec::new(), bodies) } else { (len, bodies, Vec::new()) };

        begin_message(len + later_bytes, appended, out)?;
        encode_answer(&head, &copied, out);
        Ok(rest)
    }
}

impl Replies for WatchStream {
    /// Appends the next response to `out`, and returns the parts of it that are too large to copy.
    fn poll_encode(&mut self, cx: &mut Context<'_>, out: &mut BytesMut) -> Poll<Result<Vec<Bytes>, Status>> {
        loop {
            let Some(large) = &mut self.large else {
                match ready!(self.poll_frame(cx))? {
                    Some(frame) => return Poll::Ready(frame.encode(out)),
                    // `poll_frame` has started `self.large`.
                    None => continue,
                }
            };
            match large.poll_next_unpin(cx).map_err(status)? {
                Poll::Ready(Some(Output::Message(frame))) => return Poll::Ready(frame.encode(out)),
                Poll::Ready(Some(Output::Continuation(bytes))) => return Poll::Ready(Ok(vec![bytes])),
                Poll::Ready(None) => self.large = None,
                Poll::Pending => return self.end.poll_unpin(cx).map(|err| Err(status(err))),
            }
        }
    }
}

impl WatchStream {
    /// Handles the client's requests, and returns the next response. `Ok(None)` does not end the stream: it means that `self.large` has
    /// been started, and must be polled instead.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame>, Status>> {
        // A quarantined member knows that its state is corrupt.
        if self.member.is_quarantined() {
            return Poll::Ready(Err(status(ApplyError::Corrupt.into())));
        }
        for handled in 0.. {
            let Some(requests) = self.requests.as_mut().filter(|_| self.session.backlog() < BACKLOG_MAX) else { break };
            if handled == REQUESTS_PER_POLL {
                cx.waker().wake_by_ref();
                break;
            }
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => self.handle_request(request?),
                // The client has closed its side but may still be reading, so its watches continue, as in etcd.
                Poll::Ready(None) => self.requests = None,
                Poll::Pending => break,
            }
        }

        // Skip the progress tick while responses are pending, or progress notifications would pile up for a slow reader.
        if self.session.backlog() == 0
            && let Some(progress) = &mut self.progress
            && progress.poll_tick(cx).is_ready()
        {
            self.session.notify_progress();
        }

        let answer = self.session.poll_next(cx);
        let caller = || self.login.as_ref().and_then(|login| login.caller(&self.member.auth())).unwrap_or_default();
        self.access.check(&self.member, &self.session, caller).map_err(|_| status(WatchAccess::ended()))?;
        if let Poll::Ready(answer) = answer {
            return Poll::Ready(answer.and_then(|answer| self.encode(answer)).map_err(status));
        }
        // Check again for a corrupt state, now that the session has registered the waker. A quarantine that began since the first check
        // would otherwise be missed.
        if self.member.is_quarantined() {
            return Poll::Ready(Err(status(ApplyError::Corrupt.into())));
        }
        self.end.poll_unpin(cx).map(|err| Err(status(err)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::mvccpb::Event;
    use crate::proto::{EncodedKv, KeyValue};

    const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_large_response_is_sent_without_a_copy() {
        for (value_bytes, is_shared) in [(COPIED_MAX / 2, false), (COPIED_MAX, true)] {
            let kv = EncodedKv::encode(&KeyValue { value: vec![7; value_bytes].into(), ..KeyValue::default() });
            let events = vec![Event { kv: Some(kv), ..Event::default() }];
            let body = Bytes::from(WatchResponse { events: events.clone(), ..WatchResponse::default() }.encode_to_vec());
            let head = WatchResponse { watch_id: 3, ..WatchResponse::default() };

            let mut out = BytesMut::new();
            let rest = Frame { head: head.clone(), bodies: vec![body.clone()], later_bytes: 0 }.encode(&mut out).unwrap();
            assert_eq!(rest.first().map(|part| part.as_ptr()), is_shared.then_some(body.as_ptr()));

            out.extend_from_slice(&rest.concat());
            let (prefix, message) = out.split_at(5);
            assert_eq!(prefix[1..], (message.len() as u32).to_be_bytes());
            assert!(WatchResponse::decode(message).unwrap() == WatchResponse { events, ..head });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_lack_of_a_leader_ends_a_stream() {
        let began = Instant::now();
        until_leaderless(ELECTION_TIMEOUT, || false).await;
        assert_eq!(began.elapsed(), LEADERLESS_CHECKS * ELECTION_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn elections_end_no_stream() {
        let began = Instant::now();
        let has_leader = || began.elapsed().as_secs() % 5 >= 2;
        assert!(tokio::time::timeout(100 * ELECTION_TIMEOUT, until_leaderless(ELECTION_TIMEOUT, has_leader)).await.is_err());
    }
}
