//! Shared test helpers: a server on a loopback port with a few methods, and a bare HTTP/2 client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::grpc::{CallInfo, Credentials, MaybeStreamed, OpenedStream, Responses, Router, STREAM_STALL, Streamed};
use super::http::{Checks, Http, Versions};
use super::watch::requires_leader;
use super::{App, Limits, Listener, ServeOptions, Serving};
pub(super) use crate::budget::connection_slots::ConnectionSlots;
pub(super) use crate::budget::memory::{Buffer, ClientMemory, Part, Queued, Standing};
use crate::error::{ApplyError, Error};
use crate::proto::etcdserverpb::{
    AlarmMember, DeleteRangeRequest, DeleteRangeResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, SnapshotRequest, SnapshotResponse, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use crate::proto::{EncodedKv, KeyValue};
use crate::telemetry::metrics::{CloseReason, Metrics};
use crate::telemetry::status::{Leader, LocalHealth};

pub const MIB: usize = 1 << 20;

/// The largest message that the test server accepts.
pub const LIMIT: usize = 2 << 20;

/// Requests slower than this are logged.
pub const SLOW: Duration = Duration::from_millis(300);

/// The state of the test server's handlers.
#[derive(Default)]
pub struct State {
    /// Handlers that were dropped before they completed.
    pub dropped: AtomicUsize,
    /// Chunks produced for streamed responses.
    pub chunks: AtomicUsize,
    pub alarms: std::sync::Mutex<Vec<i32>>,
    pub leaderless: AtomicBool,
    pub learner: AtomicBool,
    pub unreadable: AtomicBool,
    pub stop: CancellationToken,
}

impl Checks for State {
    fn local_health(&self) -> LocalHealth {
        let is_leaderless = self.leaderless.load(Ordering::Relaxed);
        LocalHealth {
            alarms: self.alarms.lock().unwrap().iter().map(|&alarm| AlarmMember { member_id: 1, alarm }).collect(),
            leader: if is_leaderless { Leader::Missing { unreachable: Vec::new() } } else { Leader::Live { id: 1, term: 1 } },
            is_learner: self.learner.load(Ordering::Relaxed),
            ..LocalHealth::default()
        }
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.unreadable.load(Ordering::Relaxed) || (!serializable && self.leaderless.load(Ordering::Relaxed)) {
                return Err(Error::Timeout);
            }
            Ok(())
        })
    }
}

/// Increments [`State::dropped`] on drop.
struct Dropped(Arc<State>);

impl Drop for Dropped {
    fn drop(&mut self) {
        self.0.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// Echoes the key and value, except for these keys:
/// - The empty key and `error` fail, and `hang` never responds.
/// - `token` responds with the `authorization` header, and with whether the call requires a leader.
/// - `later` and `mib later` respond after 1 ms.
/// - A key that starts with `mib` gets a value of 1 MiB.
async fn put(state: Arc<State>, call: CallInfo, request: PutRequest) -> Result<PutResponse, Status> {
    let headers = call.headers;
    match &request.key[..] {
        b"" => return Err(Status::invalid_argument(ApplyError::EmptyKey.to_string())),
        b"error" => return Err(Status::out_of_range("100 %\nfür alle")),
        b"hang" => {
            let _dropped = Dropped(state.clone());
            std::future::pending().await
        }
        b"later" | b"mib later" => tokio::time::sleep(Duration::from_millis(1)).await,
        b"token" => {
            let value = format!("{:?} {}", headers.get("authorization"), requires_leader(&headers)).into();
            return Ok(PutResponse { header: None, prev_kv: Some(EncodedKv::encode(&KeyValue { value, ..Default::default() })) });
        }
        _ => {}
    }
    let value = if request.key.starts_with(b"mib") { vec![b'v'; 1 << 20].into() } else { request.value };
    let kv = KeyValue { key: request.key, value, ..Default::default() };
    Ok(PutResponse { header: None, prev_kv: Some(EncodedKv::encode(&kv)) })
}

/// Streams `limit` pairs of 1 KiB, or of 1 MiB for the key `mib`. The key `lie` announces too large a length, and the key `fail` fails
/// at the fourth pair. The empty key gets a response that is not streamed.
async fn range(state: Arc<State>, _: CallInfo, request: RangeRequest) -> Result<MaybeStreamed<RangeResponse>, Status> {
    use prost::Message;
    if request.key.is_empty() {
        return Ok(MaybeStreamed::Message(RangeResponse { count: 7, ..Default::default() }));
    }
    let size = if &request.key[..] == b"mib" { 1 << 20 } else { 1024 };
    let kv = KeyValue { key: request.key.clone(), value: vec![b'v'; size].into(), ..Default::default() };
    let one = Bytes::from(RangeResponse { kvs: vec![EncodedKv::encode(&kv)], ..Default::default() }.encode_to_vec());
    let count = request.limit as usize;
    let len = one.len() * count + usize::from(&request.key[..] == b"lie");
    let fail = &request.key[..] == b"fail";
    let chunks = futures_util::stream::iter(0..count).map(move |at| {
        state.chunks.fetch_add(1, Ordering::Relaxed);
        if fail && at == 3 { Err(Status::data_loss("simulated data loss")) } else { Ok(one.clone()) }
    });
    Ok(MaybeStreamed::Streamed(Streamed { len, count: 0, chunks: chunks.boxed() }))
}

async fn txn(_: Arc<State>, _: CallInfo, _: TxnRequest) -> Result<TxnResponse, Status> {
    Ok(TxnResponse::default())
}

/// Responds with the id as the TTL. Fails for id 0, and hangs for id -1.
async fn keep_alive(state: Arc<State>, _: Arc<Credentials>, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Status> {
    match request.id {
        0 => Err(Status::not_found("no lease")),
        -1 => {
            let _dropped = Dropped(state);
            std::future::pending().await
        }
        id => Ok(LeaseKeepAliveResponse { header: None, id, ttl: id }),
    }
}

async fn delete(_: Arc<State>, _: CallInfo, _: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
    panic!("simulated handler bug")
}

/// Responds to each watch request with its position in the stream; `created` is set unless the request is empty.
fn echo(_: &Arc<State>, opened: OpenedStream<WatchRequest>) -> BoxStream<'static, Result<WatchResponse, Status>> {
    let answers = opened.requests.enumerate().map(|(at, request)| {
        request.map(|request| WatchResponse { watch_id: at as i64, created: request.request_union.is_some(), ..Default::default() })
    });
    answers.boxed()
}

/// Responds with an endless stream of 1 KiB messages.
async fn endless(state: Arc<State>, _: CallInfo, _: PutRequest) -> Result<Responses<PutResponse>, Error> {
    let dropped = Dropped(state);
    let responses = futures_util::stream::repeat_with(move || {
        dropped.0.chunks.fetch_add(1, Ordering::Relaxed);
        let kv = KeyValue { key: "k".into(), value: vec![b'v'; 1024].into(), ..Default::default() };
        Ok(PutResponse { header: None, prev_kv: Some(EncodedKv::encode(&kv)) })
    });
    Ok(responses.boxed())
}

/// Waits for ever, like a lock that another client holds.
async fn lock(state: Arc<State>, _: CallInfo, (): ()) -> Result<(), Status> {
    let _dropped = Dropped(state);
    std::future::pending().await
}

/// Responds once, and then stays idle.
async fn observe(state: Arc<State>, call: CallInfo, (): ()) -> Result<Responses<()>, Error> {
    let idle = futures_util::stream::once(lock(state, call, ())).map(|_| Ok(()));
    Ok(futures_util::stream::iter([Ok(())]).chain(idle).boxed())
}

/// Responds with a snapshot that never ends.
async fn snapshot(state: Arc<State>, _: CallInfo, _: SnapshotRequest) -> Result<Responses<SnapshotResponse>, Error> {
    let dropped = Dropped(state);
    let responses = futures_util::stream::repeat_with(move || {
        dropped.0.chunks.fetch_add(1, Ordering::Relaxed);
        Ok(SnapshotResponse { blob: vec![0; 32 << 10].into(), ..Default::default() })
    });
    Ok(responses.boxed())
}

pub const VERSIONS: Versions = Versions { server: "3.7.4", cluster: "3.7.0", storage: "3.7.0" };

/// A server with the methods above.
pub struct TestServer {
    pub addr: SocketAddr,
    pub state: Arc<State>,
    pub metrics: Arc<Metrics>,
    pub limits: Arc<Limits>,
    pub serving: Serving,
}

/// Routes the gRPC methods to the handlers above, and serves the HTTP endpoints from `state`.
pub fn app(state: &Arc<State>, metrics: &Arc<Metrics>) -> App {
    let stop = state.stop.clone();
    let router = Router::new(LIMIT, SLOW, metrics.clone())
        .stream_end(move |_, _| Box::pin(stop.clone().cancelled_owned().map(|()| Error::Stopped)))
        .unary("etcdserverpb.KV", "Put", state, put)
        .unary("etcdserverpb.KV", "Range", state, range)
        .unary("etcdserverpb.KV", "Txn", state, txn)
        .unary("etcdserverpb.KV", "DeleteRange", state, delete)
        .bidi_stream("etcdserverpb.Lease", "LeaseKeepAlive", state, keep_alive)
        .unary("v3lockpb.Lock", "Lock", state, lock)
        .server_stream("v3electionpb.Election", "Observe", None, state, observe)
        .duplex("etcdserverpb.Watch", "Watch", state, echo)
        .server_stream("etcdserverpb.Maintenance", "Snapshot", Some(STREAM_STALL), state, snapshot)
        .server_stream("endless", "Steady", Some(STREAM_STALL), state, endless)
        .server_stream("endless", "Any", None, state, endless);
    let http = Http::new(state.clone(), metrics.clone(), VERSIONS);
    App { grpc: Some(Arc::new(router)), http: Some(Arc::new(http)), ..App::default() }
}

pub fn limits() -> Arc<Limits> {
    Limits::new(ServeOptions { max_concurrent_streams: 1000, keepalive: None }, Arc::default())
}

/// Pauses the clock, and lets it advance in small steps. Without these steps, a paused clock jumps to the next timeout whenever all tasks
/// wait for a socket.
pub fn pause_clock() {
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

/// A further listener of a [`TestServer`]. Unlike TCP, a Unix socket has small buffers and no timers, so it suits a paused clock.
pub struct UnixPort {
    pub serving: Serving,
    dir: tempfile::TempDir,
}

impl UnixPort {
    pub async fn connect(&self) -> UnixStream {
        UnixStream::connect(self.dir.path().join("socket")).await.unwrap()
    }
}

impl TestServer {
    pub async fn start() -> Self {
        Self::serve(limits(), app).await
    }

    pub async fn start_with(options: ServeOptions) -> Self {
        Self::serve(Limits::new(options, Arc::default()), app).await
    }

    pub async fn start_adjusted(adjust: impl FnOnce(&mut Limits)) -> Self {
        let mut limits = limits();
        adjust(Arc::get_mut(&mut limits).unwrap());
        Self::serve(limits, app).await
    }

    pub async fn serve(limits: Arc<Limits>, app: impl FnOnce(&Arc<State>, &Arc<Metrics>) -> App) -> Self {
        let listener = Listener::tcp(([127, 0, 0, 1], 0).into(), false).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let state = Arc::new(State::default());
        let metrics = Metrics::new("3.7.4", "3.7");
        let serving = Serving::start(listener, limits.clone(), app(&state, &metrics));
        TestServer { addr, state, metrics, limits, serving }
    }

    pub async fn unix_port(&self, app: App) -> UnixPort {
        let dir = tempfile::tempdir().unwrap();
        let listener = Listener::unix(&dir.path().join("socket")).await.unwrap();
        UnixPort { serving: Serving::start(listener, self.limits.clone(), app), dir }
    }

    /// The connections that the server has closed, by reason.
    pub fn closed(&self) -> Vec<(CloseReason, u64)> {
        self.limits.closed.counts()
    }

    pub async fn connect(&self) -> SendRequest<Bytes> {
        let stream = TcpStream::connect(self.addr).await.unwrap();
        let (send, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(async move {
            let _ = connection.await;
        });
        send.ready().await.unwrap()
    }

    /// Waits until a condition holds. If it never does, the test hangs.
    pub async fn until(&self, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Like [`until`](Self::until), with a paused clock that advances whenever the runtime is idle.
    pub async fn until_later(&self, condition: impl Fn(&Self) -> bool) {
        tokio::time::pause();
        while !condition(self) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        tokio::time::resume();
    }
}

pub fn request(path: &str) -> http::request::Builder {
    Request::post(format!("http://x{path}")).header("content-type", "application/grpc").header("te", "trailers")
}

/// Encodes a message with gRPC's prefix: a flag for no compression, and the length.
pub fn message(message: &impl prost::Message) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(message.encoded_len() as u32);
    message.encode(&mut bytes).unwrap();
    bytes.freeze()
}

/// A raw response.
#[derive(Debug)]
pub struct Answer {
    pub code: u16,
    /// Headers and trailers.
    pub headers: HeaderMap,
    /// Whether the gRPC status came with the headers, as in a response without messages.
    pub trailers_only: bool,
    pub body: Bytes,
}

impl Answer {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// The gRPC status code and message. The code is -1 if there is none.
    pub fn status(&self) -> (i32, &str) {
        (self.header("grpc-status").parse().unwrap_or(-1), self.header("grpc-message"))
    }
}

/// Sends a request with a body in the given frames, and reads the whole response. The last frame ends the request, so without any frame it
/// stays open.
pub async fn post(send: &SendRequest<Bytes>, request: http::request::Builder, frames: Vec<Bytes>) -> Result<Answer, h2::Error> {
    let mut send = send.clone().ready().await?;
    let (response, mut stream) = send.send_request(request.body(()).unwrap(), false)?;
    let last = frames.len().saturating_sub(1);
    let sending = async {
        for (at, mut frame) in frames.into_iter().enumerate() {
            loop {
                stream.reserve_capacity(frame.len());
                while stream.capacity() == 0 && !frame.is_empty() {
                    if !matches!(std::future::poll_fn(|cx| stream.poll_capacity(cx)).await, Some(Ok(_))) {
                        return;
                    }
                }
                let chunk = frame.split_to(stream.capacity().min(frame.len()));
                let _ = stream.send_data(chunk, at == last && frame.is_empty());
                if frame.is_empty() {
                    break;
                }
            }
        }
    };
    let receiving = async {
        let (head, mut body) = response.await?.into_parts();
        let trailers_only = head.headers.contains_key("grpc-status");
        let mut answer = Answer { code: head.status.as_u16(), headers: head.headers, trailers_only, body: Bytes::new() };
        let mut bytes = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data?;
            let _ = body.flow_control().release_capacity(data.len());
            bytes.extend_from_slice(&data);
        }
        answer.body = bytes.freeze();
        if let Some(trailers) = body.trailers().await? {
            answer.headers.extend(trailers);
        }
        Ok(answer)
    };
    let ((), answer) = tokio::join!(sending, receiving);
    answer
}

/// The HTTP/2 frame types, flags and encodings for tests that write frames by hand.
pub mod raw {
    pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PING: u8 = 6;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
    pub const END_STREAM: u8 = 1;
    pub const END_HEADERS: u8 = 4;

    pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let len = (payload.len() as u32).to_be_bytes();
        [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    /// The preface and a SETTINGS frame with the given ids and values.
    pub fn hello(settings: &[(u16, u32)]) -> Vec<u8> {
        let payload: Vec<u8> = settings.iter().flat_map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()].concat()).collect();
        [PREFACE, &frame(SETTINGS, 0, 0, &payload)].concat()
    }

    /// The HPACK header block of a gRPC request: `:method: POST` (0x83), `:scheme: http` (0x86), and literal values for `:path` (0x04) and
    /// `content-type` (0x0f 0x10).
    pub fn headers(path: &str) -> Vec<u8> {
        let kind = "application/grpc";
        [&[0x83, 0x86, 0x04, path.len() as u8][..], path.as_bytes(), &[0x0f, 0x10, kind.len() as u8], kind.as_bytes()].concat()
    }

    /// Splits received bytes into frames. Returns the kind and payload of each complete frame.
    pub fn frames(mut bytes: &[u8]) -> Vec<(u8, Vec<u8>)> {
        let mut frames = Vec::new();
        while let [a, b, c, kind, _, _, _, _, _, rest @ ..] = bytes {
            let len = u32::from_be_bytes([0, *a, *b, *c]) as usize;
            let Some(payload) = rest.get(..len) else { break };
            frames.push((*kind, payload.to_vec()));
            bytes = &rest[len..];
        }
        frames
    }
}
