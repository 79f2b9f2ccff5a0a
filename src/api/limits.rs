//! Limits on the resources that clients and peers can make a server hold, and the counters that enforce them.
//!
//! [`ConnectionUsage`] counts the resources of one connection, and [`Limits`] those of one kind of port. All ports take their connections
//! from the member's [slots](crate::util::connection_slots). Client ports share its [memory](crate::util::memory); the others count their
//! own, so that no client can delay Raft or a health check. Each count is held by a guard, which releases it on drop:
//!
//! | guard | counts | beyond the limit |
//! |---|---|---|
//! | [`Place`] | a connection, or the pipe of a gateway call | it is closed, or the call is refused |
//! | [`OpenStream`] | a request or stream | it is refused with REFUSED_STREAM |
//! | | its complete message, until it is answered | the request fails with ResourceExhausted |
//! | [`PartialBytes`] | the received part of an incomplete message | the same |
//! | [`HeldBytes`] | a response that the peer has not read | further responses wait; then see [`unread`] |
//! | [`HeaderBytes`] | large headers, until their request completes | the request is refused with 431, or the connection is closed |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::config::{Budget, CONNECTIONS_MAX};
use crate::net::tls::ClientCertificate;
use crate::telemetry::metrics::{CloseReason, ClosedConnections};
use crate::telemetry::sampler::ClientAddress;
use crate::util::connection_slots::{ConnectionSlots, Port, Slot};
use crate::util::memory::{CONNECTION_BYTES, Charge, ClientMemory, Part, STREAM_BYTES};
use crate::util::sync::lock;

mod arrival;
pub(super) mod unread;

pub(super) use arrival::ArrivalTimeout;
#[cfg(test)]
pub(super) use arrival::REQUEST_TIMEOUT;
use unread::Unread;
pub(super) use unread::{HeldBytes, Payload};

/// With `memory-limit`, each port that is open to anyone gets the limit divided by this, besides the connections.
const OPEN_PORT_SHARE: usize = 32;

/// A gateway call runs both ends of a further connection.
#[cfg(any(feature = "gateway", test))]
const GATEWAY_CALL_BYTES: usize = 2 * CONNECTION_BYTES;

/// With `memory-limit`, a connection may always have this many streams, because their limit may shrink below those that are open.
const STREAMS_FREE: usize = 3;

/// A complete request up to this size counts as a part of its stream, so that small requests are neither slowed nor refused.
const UNCOUNTED_REQUEST_BYTES: usize = 1 << 10;

/// Maximum bytes of incomplete requests per connection. Beyond it, a request is refused with ResourceExhausted.
pub(super) const PARTIAL_BYTES_MAX: usize = 64 << 20;

/// Maximum memory for large headers, per connection and across all connections. A connection that uses at most [`HEADER_BYTES_FREE`] is
/// exempt, whatever other connections use.
pub(super) const HEADER_BYTES_MAX: usize = 256 << 20;
const SERVER_HEADER_BYTES_MAX: usize = 512 << 20;
const HEADER_BYTES_FREE: usize = 4 << 20;

/// With `memory-limit`, the exempt size of a connection's headers. All others get as much as the shared memory divided by the share.
const LIMITED_HEADER_BYTES_FREE: usize = 256 << 10;
const LIMITED_HEADER_SHARE: usize = 4;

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
    port: Port,
    pub(super) slots: Arc<ConnectionSlots>,
    pub(super) memory: Arc<ClientMemory>,
    /// The pipes of gateway calls. They take no descriptor, and so no slot, but may be as many.
    #[cfg_attr(not(any(feature = "gateway", test)), expect(dead_code, reason = "for the gateway"))]
    gateway_calls: Arc<Semaphore>,
    connections: AtomicUsize,
    /// The connections of clients by their ids, without the pipes of gateway calls.
    clients: Mutex<BTreeMap<u64, Weak<ConnectionUsage>>>,
    next_id: AtomicU64,
    pub(super) closed: Arc<ClosedConnections>,
    /// Notified when the unread responses reach their limit.
    shortage: Notify,
    /// Locked by the task that [ends shortages](Self::end_shortages).
    shortage_task: tokio::sync::Mutex<()>,
    /// The response that is too large for its part of `memory-limit`, and counts for less.
    oversized: Mutex<Weak<unread::Oversized>>,
    pub(super) headers: AtomicUsize,
    /// Large requests are decompressed one at a time, because blocking threads are scarce.
    pub(super) decompression: Arc<Semaphore>,
}

impl Limits {
    /// The default limits, for connections within the process.
    pub fn new(options: ServeOptions, closed: Arc<ClosedConnections>) -> Arc<Self> {
        Limits::with_counters(Port::Client, ConnectionSlots::new(CONNECTIONS_MAX), Arc::default(), options, closed)
    }

    /// The limits of a member's ports of one kind.
    pub fn of_port(port: Port, budget: &Budget, options: ServeOptions, closed: Arc<ClosedConnections>) -> Arc<Self> {
        let memory = match (port, budget.memory_limit) {
            (Port::Client, _) => budget.memory.clone(),
            (Port::Peer, _) | (_, None) => Arc::default(),
            (_, Some(limit)) => Arc::new(ClientMemory::shared(limit / OPEN_PORT_SHARE, 0)),
        };
        Limits::with_counters(port, budget.slots.clone(), memory, options, closed)
    }

    fn with_counters(
        port: Port,
        slots: Arc<ConnectionSlots>,
        memory: Arc<ClientMemory>,
        options: ServeOptions,
        closed: Arc<ClosedConnections>,
    ) -> Arc<Self> {
        Arc::new(Limits {
            options,
            port,
            gateway_calls: Arc::new(Semaphore::new(slots.total().min(CONNECTIONS_MAX))),
            slots,
            memory,
            connections: AtomicUsize::new(0),
            clients: Mutex::default(),
            next_id: AtomicU64::new(0),
            closed,
            shortage: Notify::new(),
            shortage_task: tokio::sync::Mutex::default(),
            oversized: Mutex::default(),
            headers: AtomicUsize::new(0),
            decompression: Arc::new(Semaphore::new(1)),
        })
    }

    /// Finds a place for a new connection; `None` if there are too many.
    pub(super) fn admit(&self) -> Option<Place> {
        let slot = self.slots.take(self.port)?;
        let bytes = if self.memory.is_limited() { CONNECTION_BYTES } else { 0 };
        Some(Place::Socket { slot, _charge: Some(self.memory.try_charge(Part::Connections, bytes)?) })
    }

    /// Finds a place for a connection to a full client port, in case it is a health check.
    pub(super) fn admit_probe(&self) -> Option<Place> {
        let slot = if self.port == Port::Client { self.slots.take(Port::Probe)? } else { return None };
        Some(Place::Socket { slot, _charge: None })
    }

    /// The number of further connections that would be admitted now.
    pub(super) fn free_places(&self) -> usize {
        let free_bytes = self.memory.limit(Part::Connections).saturating_sub(self.memory.used(Part::Connections));
        self.slots.free(self.port).min(free_bytes / CONNECTION_BYTES)
    }

    /// Open connections, without the pipes of gateway calls.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    fn open_connections(&self) -> Vec<Arc<ConnectionUsage>> {
        lock(&self.clients).values().filter_map(Weak::upgrade).collect()
    }

    /// Open requests and streams, over all connections.
    pub fn streams(&self) -> usize {
        self.memory.used(Part::Streams) / STREAM_BYTES
    }
}

/// Counts a connection against the limits until it is dropped.
pub(super) enum Place {
    Socket {
        slot: Slot,
        _charge: Option<Charge>,
    },
    #[cfg(any(feature = "gateway", test))]
    GatewayCall {
        _permit: tokio::sync::OwnedSemaphorePermit,
        _charge: Charge,
    },
    /// The host's own connections are not limited.
    Host,
}

/// The resource usage of one connection; shared by its task and its calls.
pub(super) struct ConnectionUsage {
    pub limits: Arc<Limits>,
    pub address: ClientAddress,
    id: u64,
    place: Place,
    /// The client's connection, if this is the pipe of a gateway call.
    parent: Option<Arc<ConnectionUsage>>,
    /// The connection's task ends when this is cancelled.
    pub closing: CancellationToken,
    has_close_reason: AtomicBool,
    /// Whether the socket is full.
    is_blocked: AtomicBool,
    has_progress: AtomicBool,
    /// The bytes that were received since the last [look](Self::take_received).
    received: AtomicUsize,
    unread: Unread,
    streams: AtomicUsize,
    partial: AtomicUsize,
    certificate: OnceLock<Arc<ClientCertificate>>,
}

impl ConnectionUsage {
    /// Counts a connection whose task ends when `closing` is cancelled.
    pub fn of_client(limits: Arc<Limits>, place: Place, address: ClientAddress, closing: CancellationToken) -> Arc<Self> {
        let usage = ConnectionUsage::new(limits, place, address, closing, None);
        usage.limits.connections.fetch_add(1, Ordering::Relaxed);
        lock(&usage.limits.clients).insert(usage.id, Arc::downgrade(&usage));
        usage
    }

    /// Counts a connection of the host program.
    pub fn of_host(limits: Arc<Limits>) -> Arc<Self> {
        ConnectionUsage::of_client(limits, Place::Host, ClientAddress::Host, CancellationToken::new())
    }

    /// Counts the pipe of a gateway call that this connection's client makes.
    ///
    /// # Errors
    /// ResourceExhausted, if there are too many, or if the connection was admitted only for a health check.
    #[cfg(any(feature = "gateway", test))]
    pub fn for_call(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        let limits = &self.limits;
        let permit = limits.gateway_calls.clone().try_acquire_owned().ok().filter(|_| !self.is_probe()).ok_or_else(too_many_requests)?;
        let bytes = if limits.memory.is_limited() { GATEWAY_CALL_BYTES } else { 0 };
        let charge = limits.memory.try_charge(Part::Connections, bytes).ok_or_else(too_many_requests)?;
        let place = Place::GatewayCall { _permit: permit, _charge: charge };
        Ok(ConnectionUsage::new(limits.clone(), place, self.address, self.closing.clone(), Some(self.clone())))
    }

    fn new(limits: Arc<Limits>, place: Place, address: ClientAddress, closing: CancellationToken, parent: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(ConnectionUsage {
            id: limits.next_id.fetch_add(1, Ordering::Relaxed),
            limits,
            address,
            place,
            parent,
            closing,
            has_close_reason: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            has_progress: AtomicBool::new(false),
            received: AtomicUsize::new(0),
            unread: Unread::default(),
            streams: AtomicUsize::new(0),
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

    /// Whether the port was full, so that the connection gets only one health check.
    pub fn is_probe(&self) -> bool {
        matches!(&self.place, Place::Socket { slot, .. } if slot.port == Port::Probe)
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
    pub fn note_read(&self, bytes: usize) {
        self.has_progress.store(true, Ordering::Relaxed);
        // Only the connection's task uses the count, so it needs no atomic addition.
        self.received.store(self.received.load(Ordering::Relaxed).saturating_add(bytes), Ordering::Relaxed);
    }

    /// The bytes that the peer has sent since the last call.
    pub fn take_received(&self) -> usize {
        let bytes = self.received.load(Ordering::Relaxed);
        self.received.store(0, Ordering::Relaxed);
        bytes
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
        let open = OpenStream { usage: self.clone(), request_bytes: 0 };
        let memory = &self.limits.memory;
        let here = self.streams.fetch_add(1, Ordering::Relaxed);
        let all = memory.add(Part::Streams, STREAM_BYTES);
        (all <= memory.limit(Part::Streams) || (memory.is_limited() && here < STREAMS_FREE)).then_some(open)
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
            self.limits.connections.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Counts an open stream until it is dropped, and its request until that is answered.
pub(super) struct OpenStream {
    pub usage: Arc<ConnectionUsage>,
    request_bytes: usize,
}

impl OpenStream {
    /// Counts the headers or the complete message of the request, at their decompressed size.
    ///
    /// # Errors
    /// ResourceExhausted, if the server's limit would be exceeded.
    pub fn count_request(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes > UNCOUNTED_REQUEST_BYTES {
            if !self.usage.limits.memory.try_add(Part::Requests, bytes) {
                return Err(too_many_requests());
            }
            self.request_bytes += bytes;
        }
        Ok(())
    }

    /// Checks that a stream that may idle for days leaves a quarter of `memory-limit`'s part for streams to the calls.
    ///
    /// # Errors
    /// ResourceExhausted.
    pub fn check_may_idle(&self) -> Result<(), Status> {
        let memory = &self.usage.limits.memory;
        let is_crowded = memory.is_limited() && memory.used(Part::Streams) > memory.limit(Part::Streams) / 4 * 3;
        if is_crowded { Err(too_many_requests()) } else { Ok(()) }
    }

    pub fn release_request(&mut self) {
        if self.request_bytes > 0 {
            self.usage.limits.memory.release(Part::Requests, std::mem::take(&mut self.request_bytes));
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.release_request();
        self.usage.streams.fetch_sub(1, Ordering::Relaxed);
        self.usage.limits.memory.release(Part::Streams, STREAM_BYTES);
    }
}

fn too_many_requests() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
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

        let (free, all_max) = match self.limits.memory.shared_bytes() {
            Some(shared) => (LIMITED_HEADER_BYTES_FREE, (shared / LIMITED_HEADER_SHARE).min(SERVER_HEADER_BYTES_MAX)),
            None => (HEADER_BYTES_FREE, SERVER_HEADER_BYTES_MAX),
        };
        bytes <= free || (bytes <= HEADER_BYTES_MAX && all <= all_max)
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
    /// ResourceExhausted, if the connection's limit is exceeded, or the server's by a message that is not small.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        let here = self.usage.partial.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let memory = &self.usage.limits.memory;
        let all = memory.add(Part::Requests, bytes);
        let fits = here <= PARTIAL_BYTES_MAX && (self.bytes <= UNCOUNTED_REQUEST_BYTES || all <= memory.limit(Part::Requests));
        if fits { Ok(()) } else { Err(too_many_requests()) }
    }
}

impl Drop for PartialBytes {
    fn drop(&mut self) {
        self.usage.partial.fetch_sub(self.bytes, Ordering::Relaxed);
        self.usage.limits.memory.release(Part::Requests, self.bytes);
    }
}
