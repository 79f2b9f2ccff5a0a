//! The stream that carries all watches of a client, and the task that connects it to their [`Engine`].
//!
//! The engine holds the state of all watches, and does no I/O. The task, `Driver`, sends the engine's requests and passes on the responses.
//! It also runs the engine's *history checks*: reads that show whether the store was restored since a watch last heard from it.
//!
//! A client has one stream for its own watches. A proxy also has one for each token of its callers. A stream's task runs while the stream
//! has any watch, and opens the stream again in these cases:
//!
//! | when | the new stream goes to |
//! |---|---|
//! | it breaks, or the server sends nothing while a watch is being created | the next member |
//! | it is refused, up to [`REFUSALS_MAX`] times in a row; after that its watches fail | the next member |
//! | its token is rejected | the same member, with a new token |
//! | its member is *silent*: it has missed a health probe or a lease renewal that another member has answered | that other member |
//! | its member has fallen behind (see below) | the member that has served the read |
//! | the store was replaced | the current member |
//!
//! # Members that fall behind
//! A member that has stopped applying keeps its streams open, and sends nothing. It also cannot serve a linearizable read. So the task
//! *probes* the member with such a read on the stream's connection, unless another call has just done so. If the read fails there and
//! succeeds elsewhere, the stream moves. If it fails everywhere, the stream stays.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use http::HeaderValue;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use super::activity::Activity;
use super::auth::{TOKEN_RETRIES_MAX, TokenVersion};
use super::connections::MemberConnection;
use super::failure::{CallFailure, classify};
use super::{RemoteBackend, kv, with_leader};
use crate::api::methods;
use crate::api::watch::REPORT_REWINDS;
use crate::client::RETRY_BACKOFF;
use crate::client::events::WatchMessage;
use crate::client::resume::{Cursor, Engine, HistoryCheck, Inbox, Opening, Reaction, WatchId};
use crate::client::runtime::Task;
use crate::error::{Error, ErrorKind, Result};
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::{RangeRequest, WatchRequest, WatchResponse};
use crate::util::sync::lock;

/// How long a member may send nothing while it has yet to confirm the creation of a watch.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between probes of the stream's member, and the timeout of one.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A probe is skipped if the connection has served a linearizable read within this time. A mirror makes such a read a little more often
/// than that, so its client needs no probes.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(6);

/// Retries of a refused stream. A balancer that is being reconfigured may give any error for a moment.
const REFUSALS_MAX: u32 = 4;

/// A stream that has lasted this long resets the backoff, and the count of refusals.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Watches that have been without a stream for this long are reported as cut off from the store. A failover with an election takes less.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// Maximum requests waiting for the connection, and maximum history checks in flight. Further ones wait in the engine.
const REQUESTS_MAX: usize = 256;
const CHECKS_MAX: usize = 16;

/// The streams of a client. The key is `None` for the client's own watches. For a proxy's callers it is `Some(token)`, where the token is
/// `None` if they have not logged in.
#[derive(Default)]
pub(super) struct WatchStreams(Mutex<BTreeMap<Option<Option<HeaderValue>>, Weak<WatchStream>>>);

/// An engine and its task. They outlive the gRPC streams that the task opens one after another.
struct WatchStream {
    shared: Arc<SharedEngine>,
    _task: Task,
}

#[derive(Default)]
struct SharedEngine {
    engine: Mutex<Engine>,
    has_work: Notify,
    /// The time of the first failure since the last response.
    failed_at: Mutex<Option<Instant>>,
}

impl SharedEngine {
    /// Calls the engine for the owner of a watch, and wakes the task if necessary.
    fn update<T>(&self, call: impl FnOnce(&mut Engine) -> T) -> T {
        let mut engine = lock(&self.engine);
        let deadline = engine.deadline();
        let output = call(&mut engine);
        if engine.has_work() || engine.deadline() != deadline {
            self.has_work.notify_one();
        }
        output
    }
}

/// One watch on a client's stream. Dropping it cancels the watch.
pub(in crate::client) struct RemoteWatch {
    stream: Arc<WatchStream>,
    id: WatchId,
}

impl RemoteBackend {
    /// Whether a stream has been failing for `CUT_OFF_AFTER`: either that of this proxy caller, or that of the client's own watches.
    pub(in crate::client) fn are_watches_cut_off(&self) -> bool {
        let caller = self.forwarded.as_ref().map(|forwarded| forwarded.token.clone());
        let failed_at = |key| *lock(&lock(&self.shared.watch_streams.0).get(key)?.upgrade()?.shared.failed_at);
        [&caller, &None].into_iter().filter_map(failed_at).any(|since| since.elapsed() >= CUT_OFF_AFTER)
    }

    /// Starts or continues a watch. If `is_notified` is set, the watch gets a progress notification every few seconds while the store
    /// changes.
    pub(in crate::client) fn watch(&self, cursor: Cursor, is_notified: bool) -> RemoteWatch {
        let caller = self.forwarded.as_ref().map(|forwarded| forwarded.token.clone());
        let mut streams = lock(&self.shared.watch_streams.0);
        let stream = streams.get(&caller).and_then(Weak::upgrade).unwrap_or_else(|| {
            let shared = Arc::<SharedEngine>::default();
            // Only the unread events of a proxy's callers are charged to the memory pool.
            if let Some(memory) = self.shared.options.memory.as_ref().filter(|_| caller.is_some()) {
                lock(&shared.engine).count_in(memory);
            }
            let driver = Driver { remote: self.clone(), shared: shared.clone() };
            let stream = Arc::new(WatchStream { shared, _task: Task::spawn(self.timers.runtime(), driver.run()) });
            streams.retain(|_, stream| stream.strong_count() > 0);
            streams.insert(caller, Arc::downgrade(&stream));
            stream
        });

        RemoteWatch { id: stream.shared.update(|engine| engine.add(cursor, is_notified)), stream }
    }
}

impl RemoteWatch {
    /// Waits until the watch is created, and returns its first revision; `None` if it has ended before that.
    pub async fn started(&self) -> Option<i64> {
        poll_fn(|cx| lock(&self.stream.shared.engine).poll_start(self.id, cx.waker())).await
    }

    /// As [`Engine::poll_next`].
    pub async fn next(&self) -> Result<WatchMessage> {
        // A caller that always finds a message must not starve other tasks.
        tokio::task::consume_budget().await;
        poll_fn(|cx| self.stream.shared.update(|engine| engine.poll_next(self.id, cx.waker()))).await
    }

    pub fn request_progress(&self) {
        self.stream.shared.update(|engine| engine.request_progress(self.id));
    }

    /// If the watch's server ignores progress requests, returns a value that identifies the watch at that server; otherwise `None`. The
    /// value changes whenever the watch is resumed.
    pub fn opening_without_progress(&self) -> Option<Opening> {
        lock(&self.stream.shared.engine).opening_without_progress(self.id)
    }

    /// Advances the watch to `revision`, up to which the caller knows the keys to be unchanged: see [`Engine::assume_progress`].
    pub fn assume_progress(&self, opening: Opening, revision: i64) -> bool {
        lock(&self.stream.shared.engine).assume_progress(self.id, opening, revision)
    }

    /// Removes the watch. Returns its unread messages and, unless it has ended, the position after them.
    pub fn remove(&self) -> (Inbox, Option<Cursor>) {
        self.stream.shared.update(|engine| engine.remove(self.id))
    }
}

impl Drop for RemoteWatch {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Why a stream ended.
enum StreamEnd {
    /// No watch is left, the client has moved to another member, or the store was replaced.
    Closed,
    /// The connection or the member has failed; another member may work.
    Broken(Error),
    /// The server has rejected the token for one watch, so the next stream logs in again.
    NeedsToken,
    /// The server has rejected the user for the whole stream.
    Unauthorized(Error),
    /// The server has refused the stream, or the login for it.
    Failed(Error),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        match classify(&status) {
            CallFailure::Final(err) => StreamEnd::Failed(err),
            CallFailure::Unauthorized(err) => StreamEnd::Unauthorized(err),
            CallFailure::NotExecuted(err) | CallFailure::Unknown(err) => StreamEnd::Broken(err),
        }
    }
}

struct Driver {
    remote: RemoteBackend,
    shared: Arc<SharedEngine>,
}

/// Fails the remaining watches with `Stopped`. This is done on drop, because the task may also end by the shutdown of its runtime.
impl Drop for Driver {
    fn drop(&mut self) {
        lock(&self.shared.engine).stop();
    }
}

impl Driver {
    /// Opens one stream after another while there are watches, until the client stops.
    async fn run(self) {
        let timers = &self.remote.timers;
        let mut backoff = RETRY_BACKOFF;
        let mut token_retries = 0;
        let mut refusals = 0;
        loop {
            while !lock(&self.shared.engine).is_active() {
                *lock(&self.shared.failed_at) = None;
                // There is no time limit: the wait fails only if the client stops.
                if timers.timeout(None, self.shared.has_work.notified()).await.is_err() {
                    return;
                }
            }

            let began = Instant::now();
            let needs_pause = match self.remote.connection().await {
                Ok(connection) => self.connect(&connection, &mut token_retries, &mut refusals).await,
                Err(err) => {
                    tracing::debug!(error = %err, "failed to connect for watches");
                    true
                }
            };

            // `needs_pause` is set only after a failure, so it also marks the start of an outage.
            if needs_pause {
                lock(&self.shared.failed_at).get_or_insert_with(Instant::now);
            }
            lock(&self.shared.engine).restart();
            if began.elapsed() > STABLE_AFTER {
                backoff.reset();
                refusals = 0;
            }
            if timers.check().is_err() || (needs_pause && timers.sleep(backoff.next_jittered()).await.is_err()) {
                return;
            }
        }
    }

    /// Serves the watches with one stream. Returns whether to pause before the next. The two counters carry over from stream to stream, and
    /// limit the retries after a rejected token and after a refused stream.
    async fn connect(&self, connection: &MemberConnection, token_retries: &mut u32, refusals: &mut u32) -> bool {
        // `authenticate` has an inner error if another member may work, and an outer error if the user is rejected or the client stops.
        let (token, end) = match self.remote.authenticate(connection, CREATE_TIMEOUT).await {
            Ok(Ok(token)) => (Some(token), self.follow(connection, token, token_retries).await),
            Ok(Err(err)) | Err(err @ Error::Stopped) => (None, StreamEnd::Broken(err)),
            Err(err) => (None, StreamEnd::Failed(err)),
        };

        // The server may be a *stranger*: another service at a member's address. If the client has another endpoint, a stranger's refusals
        // are retried without limit. If it has only one, all addresses of that endpoint's name may lead to the same server, so the refusals
        // count against `REFUSALS_MAX`.
        let has_other_endpoints = self.remote.shared.connections.endpoints().len() > 1;
        // Marks the token as rejected, and returns whether a new one may help.
        let may_succeed_after_login = |err: &Error| token.is_some_and(|token| connection.channel.invalidate_token(token, err));
        // Discarding the connection makes the next stream go to the next member. The arms for `Failed` are tried in order: a transient
        // error or a stranger, one watch at fault, a limited retry, and finally the failure of all watches.
        match end {
            StreamEnd::Closed => return false,
            StreamEnd::NeedsToken => {}
            StreamEnd::Broken(err) => {
                tracing::debug!(endpoint = %connection.destination, error = %err, "the watch stream broke");
                self.remote.shared.connections.discard(connection);
            }
            StreamEnd::Failed(err) if err.is_transient() || (has_other_endpoints && self.remote.may_be_stranger(connection, &err)) => {
                self.remote.shared.connections.discard(connection);
            }
            // `end_culprit` ends the watch that has caused the error with an oversized request, if any. The others continue on the next
            // stream.
            StreamEnd::Failed(err) if lock(&self.shared.engine).end_culprit(&err) => {}
            // With a token, the login has succeeded, and it is the stream that was refused.
            StreamEnd::Failed(_) if token.is_some() && *refusals < REFUSALS_MAX => {
                *refusals += 1;
                self.remote.shared.connections.discard(connection);
            }
            StreamEnd::Unauthorized(err) if *token_retries < TOKEN_RETRIES_MAX && may_succeed_after_login(&err) => *token_retries += 1,
            StreamEnd::Unauthorized(err) | StreamEnd::Failed(err) => {
                *token_retries = 0;
                *refusals = 0;
                lock(&self.shared.engine).fail(&err);
            }
        }
        true
    }

    /// Connects the engine to a new stream, until that stream ends.
    async fn follow(&self, connection: &MemberConnection, token: TokenVersion, token_retries: &mut u32) -> StreamEnd {
        let activity = Activity::default();
        let (requests, mut queue) = mpsc::channel(REQUESTS_MAX);
        let mut client = WatchClient::new(connection.channel.clone().observed(&activity)).max_decoding_message_size(usize::MAX);
        let mut request = with_leader(stream::poll_fn(move |cx| queue.poll_recv(cx)));
        // Ask a test server to mark the watches that it cancels on purpose, so that the engine ends them instead of resuming them. A proxy
        // also uses this header to recognise this crate's client.
        request.metadata_mut().insert(REPORT_REWINDS, AsciiMetadataValue::from_static("true"));
        // etcd sends the headers only with its first response, so requests must flow while the call is pending.
        let mut responses = pin!(stream::once(async move { client.watch(request).await.map(tonic::Response::into_inner) }).try_flatten());

        // An *epoch* ends when the store is replaced, as by a restore; `replaced` is cancelled then. The *baseline* is the cluster ID and
        // the highest revision that are known now. Responses are compared with it, to tell whether they belong to the current epoch.
        let (_, replaced) = self.remote.epochs().subscribe();
        let baseline = self.remote.epochs().baseline();
        lock(&self.shared.engine).set_baseline(baseline);

        // Completes when the stream has to move, even though it has not failed: its member has fallen behind, another call has found the
        // member silent, or the store was replaced.
        let mut probing = pin!(async {
            tokio::select! {
                end = self.until_behind(connection) => end,
                () = connection.silent.cancelled() => StreamEnd::Closed,
                () = replaced.cancelled() => StreamEnd::Closed,
            }
        });
        let mut checks = FuturesUnordered::new();
        loop {
            // Take as many requests and checks from the engine as there is room for.
            let now = Instant::now();
            let (is_creating, retry_at) = {
                let mut engine = lock(&self.shared.engine);
                if !engine.is_active() {
                    return StreamEnd::Closed;
                }
                // An idle stream normally receives nothing. So keep restarting `CREATE_TIMEOUT`, unless the member has yet to confirm a
                // watch.
                if !engine.is_creating() {
                    activity.record();
                }
                while let Ok(permit) = requests.try_reserve()
                    && let Some(request) = engine.next_request(now)
                {
                    permit.send(WatchRequest { request_union: Some(request) });
                }
                while checks.len() < CHECKS_MAX
                    && let Some((ids, check)) = engine.next_check()
                {
                    checks.push(self.check(ids, check));
                }
                (engine.is_creating(), engine.deadline())
            };

            // Wake up to repeat a progress request (`retry_at`), or when the member's confirmation of a watch is overdue (`overdue_at`).
            let is_blocked = requests.capacity() == 0;
            let overdue_at = if is_creating { activity.last().map(|last| last + CREATE_TIMEOUT) } else { None };
            // A progress request cannot be repeated while the queue is full, or once it is closed because the call is ending.
            let retry_at = if is_blocked || requests.is_closed() { None } else { retry_at };
            let wake_at = retry_at.into_iter().chain(overdue_at).min();

            let end = tokio::select! {
                biased;
                end = &mut probing => Some(end),
                Some((ids, divergence)) = checks.next() => self.finish_check(ids, divergence),
                response = responses.next() => match response {
                    Some(Ok(response)) => {
                        *token_retries = 0;
                        *lock(&self.shared.failed_at) = None;
                        if !response.events.is_empty() {
                            self.remote.epochs().note_events(baseline, &response.header.unwrap_or_default());
                        }
                        // The connection may have many responses buffered; let their callers read them.
                        tokio::task::consume_budget().await;
                        self.receive(response, connection, token)
                    }
                    Some(Err(status)) => Some(status.into()),
                    None => Some(StreamEnd::Broken(Error::Unavailable("the watch stream was closed".into()))),
                },
                () = self.shared.has_work.notified() => None,
                Ok(_) = requests.reserve(), if is_blocked => None,
                slept = self.remote.timers.sleep(wake_at.map_or(Duration::ZERO, |at| at - now)), if wake_at.is_some() => {
                    let is_overdue = is_creating && !activity.is_within(CREATE_TIMEOUT);
                    match slept {
                        Err(err) => Some(StreamEnd::Broken(err)),
                        Ok(()) if is_overdue => Some(StreamEnd::Broken(Error::Timeout)),
                        Ok(()) => None,
                    }
                }
            };
            if let Some(end) = end {
                return end;
            }
        }
    }

    fn receive(&self, response: WatchResponse, connection: &MemberConnection, token: TokenVersion) -> Option<StreamEnd> {
        self.remote.note_revision(&response.header);
        let mut engine = lock(&self.shared.engine);
        match engine.receive(response) {
            Reaction::Continue => {}
            Reaction::Diverged(revision) => self.note_divergence(revision),
            Reaction::Retry(err) => return Some(StreamEnd::Broken(err)),
            // The user was rejected for one watch. Log in again if retries are left and a new token may help; otherwise end that watch.
            Reaction::Unauthorized { error, rejections, .. }
                if rejections <= TOKEN_RETRIES_MAX && connection.channel.invalidate_token(token, &error) =>
            {
                return Some(StreamEnd::NeedsToken);
            }
            Reaction::Unauthorized { watch, error, .. } => engine.end(watch, Err(error)),
        }
        None
    }

    /// Runs the history check for some watches. The result is `Some`, with the store's revision, if the store's history differs from
    /// theirs.
    async fn check(&self, ids: Vec<WatchId>, check: HistoryCheck) -> (Vec<WatchId>, Result<Option<i64>>) {
        let divergence = check.find_divergence(self.remote.epochs(), |request| self.remote.range(request, usize::MAX)).await;
        if let Ok(Some(revision)) = divergence {
            self.note_divergence(revision);
        }
        (ids, divergence)
    }

    /// Passes the result of a history check to the engine. If the check has failed, and this member or connection may be the cause, ends
    /// the stream instead, so that the check is repeated on the next one.
    fn finish_check(&self, ids: Vec<WatchId>, divergence: Result<Option<i64>>) -> Option<StreamEnd> {
        match divergence {
            Err(err) if err.is_transient() || err.kind() == ErrorKind::FutureRevision => return Some(StreamEnd::Broken(err)),
            Err(err @ Error::Refused { .. }) => return Some(StreamEnd::Failed(err)),
            divergence => lock(&self.shared.engine).finish_check(ids, divergence),
        }
        None
    }

    fn note_divergence(&self, revision: i64) {
        tracing::warn!(revision, "watches have ended because the store has another history, as after a restore");
        // Overwrite the client's revision. Responses only ever raise it, but a restored store may be at a lower one.
        lock(&self.remote.shared.header).revision = revision;
    }

    /// Probes the stream's member, and keeps idle watches current. Ends when the client stops, or when the probe's read fails at this
    /// member but another member answers it.
    async fn until_behind(&self, connection: &MemberConnection) -> StreamEnd {
        let remote = &self.remote;
        loop {
            if let Err(err) = remote.timers.sleep(PROBE_INTERVAL).await {
                return StreamEnd::Broken(err);
            }

            // Probe with a watched key, because the user has permission to read it. There is none while no watch is open. `confirmed` is
            // the time of the last successful linearizable read on this connection.
            let key = lock(&self.shared.engine).watched_key();
            if let Some(key) = key
                && !connection.confirmed.is_within(CONFIRMATION_AGE_MAX)
            {
                let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
                let send = |to, request| async move { kv(to).range(request).await };
                match remote.attempt(methods::RANGE.kind, connection, &request, Instant::now() + PROBE_TIMEOUT, send).await {
                    Ok(Ok(response)) => remote.note_revision(&response.header),
                    // An inner error means that another member may succeed. The failed attempt has discarded this connection, so `range`
                    // repeats the read at another member. Unless that read fails with a transient error, the stream's member is at fault.
                    Ok(Err(err)) if !remote.range(request, usize::MAX).await.is_err_and(|err| err.is_transient()) => {
                        tracing::warn!(endpoint = %connection.destination, error = %err, "a member has fallen behind the store; moving its watches");
                        if let Some(answering) = remote.destination().filter(|answering| *answering != connection.destination) {
                            remote.move_to(&answering, std::slice::from_ref(&connection.destination));
                        }
                        return StreamEnd::Closed;
                    }
                    // The read fails everywhere, or its error is final. Moving the stream would not help.
                    Ok(Err(_)) | Err(_) => {}
                }
            }

            // Request progress for all watches, so that idle ones do not fall behind compaction.
            self.shared.update(|engine| engine.refresh(remote.revision()));
        }
    }
}
