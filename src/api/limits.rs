//! Limits on the resources that clients and peers can make a server hold, and the counters that enforce them.
//!
//! [`ConnectionUsage`] counts the resources of one connection, and [`Limits`] those of all connections of a server. Each count is held by a
//! guard, which releases it on drop:
//!
//! | guard | counts | beyond the limit |
//! |---|---|---|
//! | [`OpenStream`] | a request or stream | it is refused with REFUSED_STREAM |
//! | [`PartialBytes`] | the received part of an incomplete message | the request fails with ResourceExhausted |
//! | [`HeldBytes`] | a response that the peer has not read | further responses wait; then see [`unread`] |
//! | [`HeaderBytes`] | large headers, until their request completes | the request is refused with 431, or the connection is closed |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::net::tls::ClientCertificate;
use crate::telemetry::metrics::{CloseReason, ClosedConnections};
use crate::telemetry::sampler::ClientAddress;
use crate::util::sync::lock;

mod arrival;
pub(super) mod unread;

pub(super) use arrival::ArrivalTimeout;
#[cfg(test)]
pub(super) use arrival::REQUEST_TIMEOUT;
pub(super) use unread::{HeldBytes, Payload};
use unread::{SERVER_HELD_BYTES_MAX, Unread};

/// Maximum concurrent connections per [`Limits`], unless the open file limit allows fewer. Further connections are closed immediately, so
/// that their clients try another member.
const CONNECTIONS_MAX: usize = 50_000;

/// File descriptors reserved for uses other than connections.
const FILES_RESERVED: usize = 256;

/// Metrics and health ports get the connection limit divided by this number. These ports are open to anyone, so they must not use up the
/// file descriptors that peers and clients need.
const MONITORING_SHARE: usize = 8;

/// Maximum streams across all connections. Further requests are refused with REFUSED_STREAM, which is safe to retry.
const SERVER_STREAMS_MAX: usize = 262_144;

/// Maximum bytes of incomplete requests per connection. Beyond it, a request is refused with ResourceExhausted.
pub(super) const PARTIAL_BYTES_MAX: usize = 64 << 20;

/// Maximum bytes of incomplete requests across all connections.
const SERVER_PARTIAL_BYTES_MAX: usize = 512 << 20;

/// Maximum memory for large headers, per connection and across all connections. A connection that uses at most [`HEADER_BYTES_FREE`] is
/// exempt, whatever other connections use.
pub(super) const HEADER_BYTES_MAX: usize = 256 << 20;
const SERVER_HEADER_BYTES_MAX: usize = 512 << 20;
const HEADER_BYTES_FREE: usize = 4 << 20;

/// The connection settings.
#[derive(Clone, Debug)]
pub(crate) struct ServeOptions {
    /// Streams per connection, at most [`STREAMS_MAX`](super::transport).
    pub max_concurrent_streams: u32,
    /// The ping interval and timeout; `None` sends no pings.
    pub keepalive: Option<(Duration, Option<Duration>)>,
}

/// Options and counters shared by a group of listeners. A server has separate `Limits` for clients, peers and metrics.
pub(crate) struct Limits {
    pub(super) options: ServeOptions,
    pub(super) connections_max: usize,
    connections: AtomicUsize,
    /// The connections of clients by their ids, without the pipes of gateway calls.
    clients: Mutex<BTreeMap<u64, Weak<ConnectionUsage>>>,
    next_id: AtomicU64,
    pub(super) closed: Arc<ClosedConnections>,
    streams: AtomicUsize,
    pub(super) partial: AtomicUsize,
    pub(super) held_max: usize,
    pub(super) held: AtomicUsize,
    /// Notified when `held` reaches its limit.
    shortage: Notify,
    /// Locked by the task that [ends shortages](Self::end_shortages).
    shortage_task: tokio::sync::Mutex<()>,
    pub(super) headers: AtomicUsize,
    /// Large requests are decompressed one at a time, because blocking threads are scarce.
    pub(super) decompression: Arc<Semaphore>,
}

impl Limits {
    pub fn new(options: ServeOptions, closed: Arc<ClosedConnections>) -> Arc<Self> {
        Limits::with_share(options, closed, 1)
    }

    pub fn for_monitoring(options: ServeOptions, closed: Arc<ClosedConnections>) -> Arc<Self> {
        Limits::with_share(options, closed, MONITORING_SHARE)
    }

    fn with_share(options: ServeOptions, closed: Arc<ClosedConnections>, share: usize) -> Arc<Self> {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let files = files.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX);
        Arc::new(Limits {
            options,
            connections_max: (CONNECTIONS_MAX.min(files.saturating_sub(FILES_RESERVED)) / share).max(16),
            connections: AtomicUsize::new(0),
            clients: Mutex::default(),
            next_id: AtomicU64::new(0),
            closed,
            streams: AtomicUsize::new(0),
            partial: AtomicUsize::new(0),
            held_max: SERVER_HELD_BYTES_MAX,
            held: AtomicUsize::new(0),
            shortage: Notify::new(),
            shortage_task: tokio::sync::Mutex::default(),
            headers: AtomicUsize::new(0),
            decompression: Arc::new(Semaphore::new(1)),
        })
    }

    /// Open connections.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    fn open_connections(&self) -> Vec<Arc<ConnectionUsage>> {
        lock(&self.clients).values().filter_map(Weak::upgrade).collect()
    }

    /// Open requests and streams, over all connections.
    pub fn streams(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }
}

/// The resource usage of one connection; shared by its task and its calls.
pub(super) struct ConnectionUsage {
    pub limits: Arc<Limits>,
    pub address: ClientAddress,
    id: u64,
    /// The client's connection, if this is the pipe of a gateway call.
    parent: Option<Arc<ConnectionUsage>>,
    /// The connection's task ends when this is cancelled.
    pub closing: CancellationToken,
    has_close_reason: AtomicBool,
    /// Whether the socket is full.
    is_blocked: AtomicBool,
    has_progress: AtomicBool,
    unread: Unread,
    partial: AtomicUsize,
    certificate: OnceLock<Arc<ClientCertificate>>,
}

impl ConnectionUsage {
    /// Counts a connection whose task ends when `closing` is cancelled.
    pub fn of_client(limits: Arc<Limits>, address: ClientAddress, closing: CancellationToken) -> Arc<Self> {
        let usage = ConnectionUsage::new(limits, address, closing, None);
        lock(&usage.limits.clients).insert(usage.id, Arc::downgrade(&usage));
        usage
    }

    /// Counts a connection of the host program.
    pub fn of_host(limits: Arc<Limits>) -> Arc<Self> {
        ConnectionUsage::of_client(limits, ClientAddress::Host, CancellationToken::new())
    }

    /// Counts the pipe of a gateway call that this connection's client makes.
    #[cfg(any(feature = "gateway", test))]
    pub fn for_call(self: &Arc<Self>) -> Arc<Self> {
        ConnectionUsage::new(self.limits.clone(), self.address, self.closing.clone(), Some(self.clone()))
    }

    fn new(limits: Arc<Limits>, address: ClientAddress, closing: CancellationToken, parent: Option<Arc<Self>>) -> Arc<Self> {
        limits.connections.fetch_add(1, Ordering::Relaxed);
        Arc::new(ConnectionUsage {
            id: limits.next_id.fetch_add(1, Ordering::Relaxed),
            limits,
            address,
            parent,
            closing,
            has_close_reason: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            has_progress: AtomicBool::new(false),
            unread: Unread::default(),
            partial: AtomicUsize::new(0),
            certificate: OnceLock::new(),
        })
    }

    /// The connection that leads to the client.
    fn client(&self) -> &ConnectionUsage {
        self.parent.as_deref().unwrap_or(self)
    }

    pub fn is_gateway_call(&self) -> bool {
        self.parent.is_some()
    }

    /// Closes the client's connection. Only the first reason is counted and logged.
    pub fn close(&self, reason: CloseReason) {
        if !self.client().has_close_reason.swap(true, Ordering::Relaxed) {
            self.limits.closed.record(reason, self.address);
        }
        self.closing.cancel();
    }

    /// Records the certificate that the client has presented.
    pub fn set_certificate(&self, certificate: Arc<ClientCertificate>) {
        let _ = self.certificate.set(certificate);
    }

    /// The client's certificate, if it has one.
    pub fn certificate(&self) -> Option<&Arc<ClientCertificate>> {
        self.certificate.get()
    }

    /// Whether further requests are accepted. Returns `false` while the peer is not reading its responses.
    pub fn may_accept(&self) -> bool {
        !self.is_blocked() && self.has_room(Payload::Response)
    }

    /// Whether the socket is full.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Whether the peer has shown a sign of life since the last call: it has sent bytes, or made room in a full socket.
    pub fn take_progress(&self) -> bool {
        self.has_progress.swap(false, Ordering::Relaxed)
    }

    /// Records that the peer has sent bytes.
    pub fn note_read(&self) {
        self.has_progress.store(true, Ordering::Relaxed);
    }

    /// Records that the socket accepted bytes. Unless it was full, it would have done so for a dead peer too.
    pub fn note_written(&self) {
        if self.is_blocked() {
            self.is_blocked.store(false, Ordering::Relaxed);
            self.has_progress.store(true, Ordering::Relaxed);
        }
    }

    /// Records that the socket is full.
    pub fn note_blocked(&self) {
        self.is_blocked.store(true, Ordering::Relaxed);
    }

    /// Counts a stream; `None` if there are too many.
    pub fn open_stream(self: &Arc<Self>) -> Option<OpenStream> {
        let open = OpenStream { usage: self.clone() };
        (self.limits.streams.fetch_add(1, Ordering::Relaxed) < SERVER_STREAMS_MAX).then_some(open)
    }

    /// Returns an empty counter for large headers.
    pub fn headers(self: &Arc<Self>) -> HeaderBytes {
        HeaderBytes { limits: self.limits.clone(), bytes: 0 }
    }

    /// Returns an empty counter for an incomplete message.
    pub fn partial(self: &Arc<Self>) -> PartialBytes {
        PartialBytes { usage: self.clone(), bytes: 0 }
    }
}

impl Drop for ConnectionUsage {
    fn drop(&mut self) {
        if self.parent.is_none() {
            lock(&self.limits.clients).remove(&self.id);
        }
        self.limits.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts an open stream until it is dropped.
pub(super) struct OpenStream {
    pub usage: Arc<ConnectionUsage>,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.usage.limits.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts the memory of large headers until it is dropped.
pub(super) struct HeaderBytes {
    limits: Arc<Limits>,
    bytes: usize,
}

impl HeaderBytes {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the count to `bytes`. Returns whether that is within the limits.
    pub fn set(&mut self, bytes: usize) -> bool {
        let all = self.limits.headers.fetch_add(bytes, Ordering::Relaxed) + bytes - self.bytes;
        self.limits.headers.fetch_sub(self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
        bytes <= HEADER_BYTES_FREE || (bytes <= HEADER_BYTES_MAX && all <= SERVER_HEADER_BYTES_MAX)
    }
}

impl Drop for HeaderBytes {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Counts the bytes of an incomplete message until it is dropped.
pub(super) struct PartialBytes {
    usage: Arc<ConnectionUsage>,
    bytes: usize,
}

impl PartialBytes {
    /// Adds `bytes` to the count.
    ///
    /// # Errors
    /// ResourceExhausted, if the connection's or the server's limit is exceeded.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        let here = self.usage.partial.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let all = self.usage.limits.partial.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let fits = here <= PARTIAL_BYTES_MAX && all <= SERVER_PARTIAL_BYTES_MAX;
        if fits { Ok(()) } else { Err(Status::resource_exhausted("etcdserver: too many requests")) }
    }
}

impl Drop for PartialBytes {
    fn drop(&mut self) {
        self.usage.partial.fetch_sub(self.bytes, Ordering::Relaxed);
        self.usage.limits.partial.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
