//! Limits on the resources that clients and other members can make a server hold, and the counters that enforce them. The *peer* of a
//! connection is its other end, on any port. The *peer port* is the port for other members.
//!
//! [`ConnectionUsage`] counts the resources of one connection, and [`Limits`] those of one kind of port. All ports take their connections
//! from the member's [slots](crate::budget::connection_slots). Client ports share the member's [memory](crate::budget::memory) *pool*.
//! Every other kind of port has a pool of its own, so that no client can delay Raft or a health check.
//!
//! A pool has two kinds of memory:
//! - *Standing* memory, which clients may hold indefinitely. When it runs short, new work is refused.
//! - *Buffers*, which are freed as work completes. Work queues for them. An *upload* (a large request) needs a buffer.
//!
//! A *gateway call* is a request to the JSON gateway, which calls this server over an in-process connection, the call's *pipe*.
//!
//! Each count is held by a guard, which releases it on drop:
//!
//! | guard | counts | beyond the limit |
//! |---|---|---|
//! | [`Place`] | a connection, or the pipe of a gateway call | the connection is closed, or the call is refused |
//! | [`OpenStream`] | a request or stream | it is refused with REFUSED_STREAM |
//! | [`Charge`] | a request's message, until it is answered | a large one [waits](ConnectionUsage::admit_request); a small one is refused |
//! | [`HeldBytes`] | a response that the peer has not read | further responses wait; then see [`unread`] |
//! | [`Charge`] | large headers, until their request completes | the request is refused with 431, or the connection is closed |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::status;
use crate::budget::connection_slots::{CallerKind, ConnectionSlots, Slot};
use crate::budget::memory::{Account, CONNECTION_BYTES, Charge, ClientMemory, Queued, SMALL_BYTES, STREAM_BYTES, Standing};
use crate::budget::pressure::Refusal;
use crate::config::{Budget, CONNECTIONS_MAX};
use crate::net::tls::ClientCertificate;
use crate::telemetry::metrics::{CloseReason, ClosedConnections};
use crate::telemetry::sampler::ClientAddress;
use crate::util::sync::lock;

mod arrival;
pub(super) mod unread;

pub(super) use arrival::ArrivalTimeout;
#[cfg(test)]
pub(super) use arrival::REQUEST_TIMEOUT;
use unread::Unread;
pub(super) use unread::{HeldBytes, Payload};

/// Ports that are neither client nor peer ports are open to anyone. The pool of each such kind of port is `memory-limit` divided by this.
const OPEN_PORT_SHARE: usize = 32;

/// The peer port's pool is `memory-limit` divided by this. It has room for all connections that the slots allow.
const PEER_PORT_SHARE: usize = 2;

/// The memory of a gateway call, which runs both ends of an in-process connection.
#[cfg(any(feature = "gateway", test))]
const GATEWAY_CALL_BYTES: usize = 2 * CONNECTION_BYTES;

/// The buffers in which the gateway receives a large response and converts it to JSON.
const GATEWAY_READ_BYTES: usize = 1 << 20;

/// A connection may open this many streams even if the pool has no room for them. Otherwise the streams of other connections could fill the
/// pool, and a new connection could make no call at all.
const STREAMS_FREE: usize = 3;

/// A request up to this size is covered by the memory charged for its stream, so that small requests are neither slowed nor refused.
const UNCOUNTED_REQUEST_BYTES: usize = 1 << 10;

/// A stream's flow control window is the size of the pool divided by [`POOL_PER_WINDOW`], within these bounds.
const STREAM_WINDOW_MIN: usize = 64 << 10;
pub(super) const STREAM_WINDOW_MAX: usize = 512 << 10;
const POOL_PER_WINDOW: usize = 4096;

/// A connection may send one large request at a time, and one more for every this many bytes in the pool. One slow link thus cannot take
/// the whole pool.
const POOL_PER_UPLOAD: usize = 8 << 20;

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
    kind: CallerKind,
    pub(super) slots: Arc<ConnectionSlots>,
    pub(super) memory: Arc<ClientMemory>,
    /// Limits the pipes of gateway calls. A pipe needs no file descriptor, and so takes no connection slot. There may be as many pipes as
    /// there are slots, up to `CONNECTIONS_MAX`.
    #[cfg_attr(not(any(feature = "gateway", test)), expect(dead_code, reason = "for the gateway"))]
    gateway_calls: Arc<Semaphore>,
    /// The open connections, keyed by the ids of their memory accounts. The pipes of gateway calls are not listed.
    clients: Mutex<BTreeMap<u64, Weak<ConnectionUsage>>>,
    pub(super) closed: Arc<ClosedConnections>,
    /// Locked by the task that [ends shortages](Self::end_shortages).
    shortage_task: tokio::sync::Mutex<()>,
    /// Large requests are decompressed or decoded one at a time, because blocking threads are scarce.
    pub(super) decompression: Arc<Semaphore>,
}

impl Limits {
    /// Limits of the default size with their own slots and pool, for connections within the process.
    pub fn new(options: ServeOptions, closed: Arc<ClosedConnections>) -> Arc<Self> {
        Limits::with_counters(CallerKind::Client, ConnectionSlots::new(CONNECTIONS_MAX), Arc::default(), options, closed)
    }

    /// The limits of a member's ports of one kind.
    pub fn of_port(kind: CallerKind, budget: &Budget, options: ServeOptions, closed: Arc<ClosedConnections>) -> Arc<Self> {
        let memory = match kind {
            CallerKind::Client => budget.memory.clone(),
            CallerKind::Peer => Arc::new(ClientMemory::new(budget.memory_limit / PEER_PORT_SHARE)),
            _ => Arc::new(ClientMemory::new(budget.memory_limit / OPEN_PORT_SHARE)),
        };
        Limits::with_counters(kind, budget.slots.clone(), memory, options, closed)
    }

    fn with_counters(
        kind: CallerKind,
        slots: Arc<ConnectionSlots>,
        memory: Arc<ClientMemory>,
        options: ServeOptions,
        closed: Arc<ClosedConnections>,
    ) -> Arc<Self> {
        Arc::new(Limits {
            options,
            kind,
            gateway_calls: Arc::new(Semaphore::new(slots.total().min(CONNECTIONS_MAX))),
            slots,
            memory,
            clients: Mutex::default(),
            closed,
            shortage_task: tokio::sync::Mutex::default(),
            decompression: Arc::new(Semaphore::new(1)),
        })
    }

    /// Takes a slot and memory for a new connection; `None` if either has run out.
    pub(super) fn admit(&self) -> Option<Place> {
        let slot = self.slots.take(self.kind)?;
        Some(Place::Socket {
            slot,
            _charge: Some(self.memory.try_charge(Standing::Connections, CONNECTION_BYTES, Refusal::Connections).ok()?),
        })
    }

    /// Admits a connection to a full client port as a *probe*, which may make only one health check. Probes have a few slots of their own.
    pub(super) fn admit_probe(&self) -> Option<Place> {
        let slot = if self.kind == CallerKind::Client { self.slots.take(CallerKind::Probe)? } else { return None };
        Some(Place::Socket { slot, _charge: None })
    }

    /// The number of further connections that would be admitted now.
    pub(super) fn free_places(&self) -> usize {
        self.slots.free(self.kind).min(self.memory.room(Standing::Connections) / CONNECTION_BYTES)
    }

    /// The bytes that a client may send on a stream before the server reads them.
    pub(super) fn stream_window(&self) -> usize {
        // Members are few, and send snapshots over long links.
        if self.kind == CallerKind::Peer {
            return STREAM_WINDOW_MAX;
        }
        (self.memory.bytes() / POOL_PER_WINDOW).clamp(STREAM_WINDOW_MIN, STREAM_WINDOW_MAX)
    }

    /// Open connections, without the pipes of gateway calls.
    pub fn connections(&self) -> usize {
        lock(&self.clients).len()
    }

    fn open_connections(&self) -> Vec<Arc<ConnectionUsage>> {
        lock(&self.clients).values().filter_map(Weak::upgrade).collect()
    }

    /// Open requests and streams, over all connections.
    pub fn streams(&self) -> usize {
        self.memory.used(Standing::Streams) / STREAM_BYTES
    }
}

/// A connection's admission. It counts the connection against the limits until it is dropped.
pub(super) enum Place {
    Socket {
        slot: Slot,
        _charge: Option<Charge>,
    },
    #[cfg(any(feature = "gateway", test))]
    GatewayCall {
        _permit: OwnedSemaphorePermit,
        _charge: Charge,
    },
    /// An in-process connection of the host program, which embeds this server. These are not limited.
    Host,
}

/// The resource usage of one connection; shared by its task and its calls.
pub(super) struct ConnectionUsage {
    pub limits: Arc<Limits>,
    pub address: ClientAddress,
    /// The connection's handle to the pool. Memory that is charged through it counts as held by this connection.
    pub account: Account,
    place: Place,
    /// The client's connection, if this is the pipe of a gateway call.
    parent: Option<Arc<ConnectionUsage>>,
    /// The connection's task ends when this is cancelled.
    pub closing: CancellationToken,
    /// Whether the reason for closing the connection has been recorded.
    has_close_reason: AtomicBool,
    /// Whether the socket's send buffer is full.
    is_blocked: AtomicBool,
    /// Whether the peer has shown a sign of life since the last [`take_progress`](Self::take_progress).
    has_progress: AtomicBool,
    /// The bytes that were received since the last [`take_received`](Self::take_received).
    received: AtomicUsize,
    /// The responses that the client has not read yet.
    unread: Unread,
    streams: AtomicUsize,
    /// The bytes that the client may still send for its *parked* uploads, which are waiting for memory. The connection's flow control
    /// window grows by this much, so that they do not block other requests.
    pub parked_bytes: AtomicUsize,
    /// Whether an upload has been admitted since the connection last adapted its flow control windows.
    pub has_uploaded: AtomicBool,
    /// Limits the uploads that may arrive at the same time; see [`POOL_PER_UPLOAD`].
    arrivals: Arc<Semaphore>,
    certificate: OnceLock<Arc<ClientCertificate>>,
    pub opened: Instant,
    /// Whether the client has called the KV, Watch or Lease service.
    pub has_used_keys: AtomicBool,
    /// Whether the connection's listener is bound to a loopback address.
    pub is_on_loopback: AtomicBool,
}

impl ConnectionUsage {
    /// Counts a connection whose task ends when `closing` is cancelled.
    pub fn of_client(limits: Arc<Limits>, place: Place, address: ClientAddress, closing: CancellationToken) -> Arc<Self> {
        let usage = ConnectionUsage::new(limits, place, address, closing, None);
        lock(&usage.limits.clients).insert(usage.account.id, Arc::downgrade(&usage));
        usage
    }

    /// Counts a connection of the host program.
    pub fn of_host(limits: Arc<Limits>) -> Arc<Self> {
        ConnectionUsage::of_client(limits, Place::Host, ClientAddress::Host, CancellationToken::new())
    }

    /// Counts the pipe of a gateway call that this connection's client makes.
    ///
    /// # Errors
    /// Unavailable, if memory is short, if there are too many calls, or if the connection was admitted only for a health check.
    #[cfg(any(feature = "gateway", test))]
    pub fn for_call(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        let limits = &self.limits;
        let charge = limits.memory.try_charge(Standing::Connections, GATEWAY_CALL_BYTES, Refusal::Connections).map_err(status)?;
        // There is memory for the call, so only the number of connections or of calls can be the reason for a refusal.
        let Some(permit) = limits.gateway_calls.clone().try_acquire_owned().ok().filter(|_| !self.is_health_only()) else {
            limits.memory.pressure.count(Refusal::Connections);
            return Err(Status::unavailable("this member has too many connections (see max-connections); retry, or use another member"));
        };
        let place = Place::GatewayCall { _permit: permit, _charge: charge };
        Ok(ConnectionUsage::new(limits.clone(), place, self.address, self.closing.clone(), Some(self.clone())))
    }

    fn new(limits: Arc<Limits>, place: Place, address: ClientAddress, closing: CancellationToken, parent: Option<Arc<Self>>) -> Arc<Self> {
        // A gateway call shares the memory account of its client's connection. `read_overhead` adds the gateway's buffers to the memory
        // that each large read of the call needs.
        let mut account = parent.as_ref().map_or_else(|| limits.memory.account(), |parent| parent.account.clone());
        account.read_overhead = if parent.is_some() { GATEWAY_READ_BYTES } else { 0 };
        Arc::new(ConnectionUsage {
            account,
            arrivals: Arc::new(Semaphore::new(limits.memory.bytes() / POOL_PER_UPLOAD + 1)),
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
            parked_bytes: AtomicUsize::new(0),
            has_uploaded: AtomicBool::new(false),
            certificate: OnceLock::new(),
            opened: Instant::now(),
            has_used_keys: AtomicBool::new(false),
            is_on_loopback: AtomicBool::new(false),
        })
    }

    /// The client's own connection: the parent of a gateway call's pipe, and otherwise this one.
    fn client(&self) -> &ConnectionUsage {
        self.parent.as_deref().unwrap_or(self)
    }

    pub fn is_gateway_call(&self) -> bool {
        self.parent.is_some()
    }

    /// Whether the connection was admitted to a full port, and may therefore make only one health check.
    pub fn is_health_only(&self) -> bool {
        matches!(&self.place, Place::Socket { slot, .. } if slot.kind == CallerKind::Probe)
    }

    /// Closes the client's connection at once.
    pub fn close(&self, reason: CloseReason) {
        self.record_close(reason);
        self.closing.cancel();
    }

    /// Counts and logs the reason for which the connection ends, unless it already has one.
    pub fn record_close(&self, reason: CloseReason) {
        if !self.client().has_close_reason.swap(true, Ordering::Relaxed) {
            self.limits.closed.record(reason, self.address);
        }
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
        // Only the connection's task uses `received`, so a separate load and store are enough.
        self.received.store(self.received.load(Ordering::Relaxed).saturating_add(bytes), Ordering::Relaxed);
    }

    /// The bytes that the peer has sent since the last call.
    pub fn take_received(&self) -> usize {
        let bytes = self.received.load(Ordering::Relaxed);
        self.received.store(0, Ordering::Relaxed);
        bytes
    }

    /// Records that the socket accepted bytes. The kernel accepts bytes for a dead peer too, until the socket is full. So a write is a sign
    /// of life only if the socket was full before.
    pub fn note_written(&self) {
        if self.is_blocked() {
            self.is_blocked.store(false, Ordering::Relaxed);
            // A client that transfers less than `PROGRESS_BYTES` in time counts as stalled. This one has read, so credit it that much.
            self.note_moved(unread::PROGRESS_BYTES);
            self.has_progress.store(true, Ordering::Relaxed);
        }
    }

    /// Records that the socket is full.
    pub fn note_blocked(&self) {
        self.is_blocked.store(true, Ordering::Relaxed);
    }

    /// Counts a stream; `None` if there are too many.
    pub fn open_stream(self: &Arc<Self>) -> Option<OpenStream> {
        let memory = &self.limits.memory;
        if self.streams.load(Ordering::Relaxed) >= STREAMS_FREE && memory.room(Standing::Streams) < STREAM_BYTES {
            // This only records the refusal, for the metrics and the health report.
            memory.pressure.refuse(Refusal::Streams);
            return None;
        }
        self.streams.fetch_add(1, Ordering::Relaxed);
        memory.add(Standing::Streams, STREAM_BYTES);
        Some(OpenStream { usage: self.clone(), charges: Vec::new() })
    }

    /// Charges the memory of a request without waiting, because the request is small or has already arrived.
    ///
    /// # Errors
    /// Unavailable, if the request would use up the memory that is reserved for short calls.
    pub fn charge_request(&self, bytes: usize) -> Result<Charge, Status> {
        let memory = &self.limits.memory;
        if bytes <= UNCOUNTED_REQUEST_BYTES {
            return Ok(memory.charge(Standing::Requests, bytes));
        }
        memory.try_charge(Standing::Requests, bytes, Refusal::Requests).map_err(status)
    }

    /// Waits until a request may take `bytes` of memory. `received` is the size of the part that has arrived, and stays in memory
    /// meanwhile. `missing` is the size of the rest, most of which flow control holds back.
    ///
    /// # Errors
    /// Unavailable, if there is not even the memory to wait.
    pub async fn admit_request(&self, bytes: usize, received: usize, missing: usize) -> Result<Upload, Status> {
        if bytes <= SMALL_BYTES {
            return Ok(Upload { charge: self.charge_request(bytes)?, arriving: None });
        }
        // The gateway has already waited for this request's memory, and holds it until the request has arrived here. Do not wait again.
        if self.is_gateway_call() {
            return Ok(Upload { charge: self.account.charge(Queued::Uploads, bytes), arriving: None });
        }

        // An upload needs one of the connection's permits, and memory. Usually both are available at once.
        let arriving = self.arrivals.clone().try_acquire_owned().ok();
        let at_once =
            arriving.and_then(|permit| Some(Upload { charge: self.account.try_admit(Queued::Uploads, bytes)?, arriving: Some(permit) }));
        let upload = match at_once {
            Some(upload) => upload,
            None => {
                // Waiting takes memory too: the stream, the bytes received, and those that the client may still send.
                let window = missing.min(self.limits.stream_window());
                let buffered = STREAM_BYTES + received + window;
                let _buffered = self.limits.memory.try_charge(Standing::Waiters, buffered, Refusal::Requests).map_err(status)?;
                let _parked = Counted::new(&self.parked_bytes, window);
                let arriving = self.arrivals.clone().acquire_owned().await.ok();
                Upload { charge: self.account.admit(Queued::Uploads, bytes).await.map_err(status)?, arriving }
            }
        };
        self.has_uploaded.store(true, Ordering::Relaxed);
        Ok(upload)
    }
}

/// An admitted request. The caller keeps `charge` until the request is answered. It keeps `arriving`, one of the connection's upload
/// permits, until the request has arrived.
pub(super) struct Upload {
    pub charge: Charge,
    pub arriving: Option<OwnedSemaphorePermit>,
}

/// Adds to a counter until it is dropped.
pub(super) struct Counted<'a>(&'a AtomicUsize, usize);

impl<'a> Counted<'a> {
    fn new(counter: &'a AtomicUsize, amount: usize) -> Self {
        counter.fetch_add(amount, Ordering::Relaxed);
        Counted(counter, amount)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Drop for ConnectionUsage {
    fn drop(&mut self) {
        if self.parent.is_none() {
            lock(&self.limits.clients).remove(&self.account.id);
        }
    }
}

/// Counts an open stream until it is dropped, and its request until that is answered.
pub(super) struct OpenStream {
    pub usage: Arc<ConnectionUsage>,
    /// The charges for the request's headers and message. [`count_idle`](Self::count_idle) replaces them.
    pub charges: Vec<Charge>,
}

impl OpenStream {
    /// Counts the headers or the small message of the request.
    ///
    /// # Errors
    /// As [`ConnectionUsage::charge_request`].
    pub fn count_request(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes > UNCOUNTED_REQUEST_BYTES {
            self.charges.push(self.usage.charge_request(bytes)?);
        }
        Ok(())
    }

    /// Counts a call that may idle for days, such as a lock or a watch. `bytes` is its memory beyond that of an ordinary stream. The
    /// request's charges are moved to standing memory, because other uploads would otherwise wait for a buffer that may not be freed for
    /// days.
    ///
    /// # Errors
    /// Unavailable, if too little memory would remain for short calls, such as the Unlock that this call waits for.
    pub fn count_idle(&mut self, bytes: usize, reason: Refusal) -> Result<(), Status> {
        let request_bytes = self.charges.drain(..).map(|charge| charge.bytes()).sum();
        let charge = |part, bytes| self.usage.limits.memory.try_charge(part, bytes, reason).map_err(status);
        // `Standing::Keys` holds the requests of idle calls, as well as the keys of watches.
        self.charges = vec![charge(Standing::Idle, bytes)?, charge(Standing::Keys, request_bytes)?];
        Ok(())
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.usage.streams.fetch_sub(1, Ordering::Relaxed);
        self.usage.limits.memory.release(Standing::Streams, STREAM_BYTES);
    }
}
