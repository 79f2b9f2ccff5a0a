//! The gRPC methods of a proxy, and how each is served or forwarded to the store.
//!
//! A proxy may have a *mirror*, a local copy of some prefixes, and a *namespace*, a prefix that it adds to all keys. Both need the keys, so
//! requests that contain keys are decoded. In an embedded cluster, Lock, Campaign and Observe wait here, so that they survive the failure
//! of a server. All other requests are forwarded unchanged.
//!
//! Serializable reads may be served by the mirror, or by a lagging server. The proxy tracks two revisions to keep these reads from going
//! back in time:
//! - `written` is the revision of the last write through this proxy.
//! - `shown` is the highest revision that a read of mirrored keys has returned.
//!
//! If the mirror's answer is too old, the read goes to a server. If the server's answer is too old, the read is repeated as a linearizable
//! one. With the setting `orders_reads`, every forwarded read is linearizable from the start.
//!
//! Reads are not checked against these revisions while the store is *lost*, that is, while the embedded node's probes find it unreachable.
//! A `grpc-proxy` has no such probes, so it never counts the store as lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::watch::LEADER_CHECK_INTERVAL;
use super::{MemberList, Proxy};
use crate::api::maintenance::BACKUP;
use crate::api::methods::{self, CallKind, Method};
use crate::api::services::OTHER_CLUSTER;
use crate::api::watch::requires_leader;
use crate::api::{Admission, CallInfo, MESSAGE_OVERHEAD, Responses, Router, STREAM_STALL, health, kv, status};
use crate::budget::memory::Ticket;
use crate::client::{Client, read_within, write_within};
use crate::config::Config;
use crate::error::{ApplyError, Error, Result};
use crate::net::channel::STREAM_WINDOW;
use crate::net::peer::unary::CLUSTER as CLUSTER_HEADER;
use crate::proto::RawMessage;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListRequest, MemberListResponse, RangeRequest, RangeResponse,
    RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::proto::health::health_check_response::ServingStatus;
use crate::server::concurrency::{Endpoint, add_waiting_methods};
use crate::state::mvcc::txn;

const KV: &str = "etcdserverpb.KV";
const LEASE: &str = "etcdserverpb.Lease";
const CLUSTER: &str = "etcdserverpb.Cluster";
const MAINTENANCE: &str = "etcdserverpb.Maintenance";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";

/// How long a read waits for the mirror to catch up with an earlier write through the same proxy. After that it is forwarded.
const OWN_WRITE_TIMEOUT: Duration = Duration::from_millis(100);

/// The memory that a forwarded *transfer* (a Snapshot or a RangeStream) takes: its flow control window, and a response of the usual maximum
/// size in the decoder's buffer.
const TRANSFER_BYTES: usize = STREAM_WINDOW as usize + (2 << 20);

/// The field that all of etcd's unary responses begin with.
#[derive(Clone, PartialEq, Message)]
struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

/// Builds the proxy's methods. [`read_within`] and [`write_within`] make a large response wait for memory in the caller's account.
/// `read_within` may repeat its call, and returns the response with a ticket for that memory. `write_within` makes its call once, and is
/// also used for some calls that only read.
pub(super) fn router(proxy: &Arc<Proxy>, config: &Config) -> Router {
    let limit = config.max_request_bytes + MESSAGE_OVERHEAD;
    let ending = proxy.clone();
    // Do not log slow requests: Lock and Campaign calls may wait indefinitely, and the store logs slow requests itself.
    let mut router = Router::new(limit, Duration::MAX, proxy.metrics.clone())
        .guard(|_, headers, _| match headers.contains_key(CLUSTER_HEADER) {
            // The header marks the call of a node that mistakes this node for a server. Refuse the call, or two former servers could
            // forward it to each other forever.
            true => Err(Status::failed_precondition(format!("{OTHER_CLUSTER}: this node is not a server"))),
            false => Ok(Admission::Admitted(Default::default())),
        })
        .stream_end(move |_, headers| Box::pin(ending.clone().stream_end(requires_leader(headers))))
        .unary(KV, "Range", proxy, |proxy, call, request| async move { Ok::<_, Error>(proxy.range_within(&call, &request).await?.0) })
        .unary(KV, "Put", proxy, |proxy, call, request| async move {
            write_within(call.account(), proxy.caller(&call).put_with(request)).await.inspect(|response| proxy.note_write(&response.header))
        })
        .unary(KV, "DeleteRange", proxy, |proxy, call, request| async move {
            write_within(call.account(), proxy.caller(&call).delete_with(request))
                .await
                .inspect(|response| proxy.note_write(&response.header))
        })
        .unary(KV, "Txn", proxy, |proxy, call, request| async move {
            if txn::is_read_only(&request) {
                return Ok(read_within(call.account(), || proxy.txn(proxy.caller(&call), request.clone())).await?.0);
            }
            write_within(call.account(), proxy.txn(proxy.caller(&call), request)).await
        })
        .unary(KV, "Compact", proxy, |proxy, call, request| async move { proxy.caller(&call).compact_with(request).await })
        .server_stream(KV, "RangeStream", Some(STREAM_STALL), proxy, |proxy, call, request| async move {
            proxy.range_stream(call, request).await
        })
        .duplex("etcdserverpb.Watch", "Watch", proxy, super::watch::open)
        .unary(LEASE, "LeaseTimeToLive", proxy, |proxy, call, request| async move {
            write_within(call.account(), proxy.time_to_live(proxy.caller(&call), request)).await
        })
        .duplex(LEASE, "LeaseKeepAlive", proxy, super::renewals::open)
        .unary(CLUSTER, "MemberList", proxy, |proxy, call, request| async move { proxy.member_list(call, request).await })
        .unary(MAINTENANCE, "Alarm", proxy, |proxy, call, request| async move {
            proxy.caller(&call).forward(methods::ALARM.with_kind(CallKind::of_alarm(&request)), RawMessage::of(&request)).await
        })
        .server_stream(MAINTENANCE, "Snapshot", Some(STREAM_STALL), proxy, |proxy, call, request| async move {
            // Pass on only the header that asks for quorate's own backup format.
            let mut metadata = MetadataMap::new();
            metadata
                .as_mut()
                .extend(call.headers.iter().filter(|(name, _)| *name == BACKUP).map(|(name, value)| (name.clone(), value.clone())));
            forward_transfer(&proxy.caller(&call), &call, methods::SNAPSHOT, request, &metadata).await
        });
    // The Health service reports `Serving` even without the store: like a member without a leader, the proxy still serves some reads.
    router = health::add_methods(router, &proxy.stop, Arc::new(|| health::constant(ServingStatus::Serving)));

    router = if proxy.client.is_of_embedded_node() {
        // A forwarded Lock, Campaign or Observe call would fail together with the server at which it waits. A call that waits here moves to
        // another server, as the locks of the embedding program do.
        add_waiting_methods(router, proxy.clone(), &proxy.queue_calls)
    } else {
        router.server_stream(ELECTION, "Observe", None, proxy, |proxy, call, request| async move {
            proxy.caller(&call).forward_stream(methods::OBSERVE, request, &MetadataMap::new()).await
        })
    };

    // All other methods are unary, and are forwarded unchanged.
    for &method in methods::ALL {
        if !router.has_method(method.path) {
            let forward = move |proxy: Arc<Proxy>, call: CallInfo, request| async move {
                let response = write_within(call.account(), proxy.caller(&call).forward(method, request)).await;
                let response = response.map_err(|err| as_answered(method.service, err))?;
                if !method.kind.is_read {
                    proxy.note_write(&AnyResponse::decode(response.0.clone()).unwrap_or_default().header);
                }
                Ok::<_, Error>(response)
            };
            router = router.unary(method.service, method.name, proxy, forward);
        }
    }
    router
}

/// Forwards a finite stream of large responses, once there is memory for those in flight.
async fn forward_transfer(
    client: &Client,
    call: &CallInfo,
    method: Method,
    request: RawMessage,
    metadata: &MetadataMap,
) -> Result<Responses<RawMessage>> {
    let charge = call.account().admit_read(TRANSFER_BYTES).await?;
    let responses = client.forward_stream(method, request, metadata).await?;
    // The closure owns `charge`, so the memory stays reserved until the stream is dropped.
    let keep_charge = move |response| {
        let _held = &charge;
        response
    };
    Ok(responses.map(keep_charge).boxed())
}

/// The Lock and Election services return the store's errors with the code `Unknown`. The proxy's client has recognised such an error by its
/// text, and would give it the code that the KV service uses. This function puts `Unknown` back.
fn as_answered(service: &str, err: Error) -> Error {
    match err {
        Error::Apply(refusal) if [LOCK, ELECTION].contains(&service) && refusal != ApplyError::NoLeader => {
            Error::Refused { code: Code::Unknown as i32, message: status(refusal.into()).message().into() }
        }
        err => err,
    }
}

fn revision(response: &RangeResponse) -> i64 {
    response.header.map_or(0, |header| header.revision)
}

impl Endpoint for Proxy {
    fn client(&self, call: CallInfo) -> Client {
        self.caller(&call)
    }

    fn note_acquired(&self, header: &Option<ResponseHeader>) {
        self.note_write(header);
    }
}

impl Proxy {
    fn caller(&self, call: &CallInfo) -> Client {
        self.client_for(&call.credentials())
    }

    /// Waits until a stream of Observe or of the Health service must end, and returns the error to end it with. The stream ends when the
    /// proxy stops. If the caller requires a leader, the stream also ends when the proxy is cut off from all members that have a leader.
    /// LeaseKeepAlive streams do not use this, because their renewals may still succeed.
    async fn stream_end(self: Arc<Self>, requires_leader: bool) -> Error {
        let leaderless = async {
            while !self.client.are_watches_cut_off() {
                tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.stop.cancelled() => Error::Stopped,
            () = leaderless, if requires_leader => ApplyError::NoLeader.into(),
        }
    }

    fn note_write(&self, header: &Option<ResponseHeader>) {
        self.written.fetch_max(header.map_or(0, |header| header.revision), Ordering::Relaxed);
    }

    /// Waits, with a short timeout, for the mirror to catch up with the last write through this proxy.
    pub(super) async fn await_own_writes(&self, client: &Client) {
        let written = self.written.load(Ordering::Relaxed);
        if let Some(mirror) = &self.mirror
            && written > 0
            && !client.is_store_lost()
        {
            // The result does not matter: a read compares the revision of the mirror's answer afterwards.
            let _ = tokio::time::timeout(OWN_WRITE_TIMEOUT, mirror.wait_for(written)).await;
        }
    }

    /// Forwards a Txn. A read-only, serializable one has to see the last write through this proxy, and is repeated as a linearizable one if
    /// it does not. With `orders_reads`, it is linearizable from the start.
    async fn txn(&self, client: Client, mut request: TxnRequest) -> Result<TxnResponse> {
        let written = self.written.load(Ordering::Relaxed);
        let must_be_recent = self.orders_reads || (written > 0 && !client.is_store_lost());
        if must_be_recent && txn::is_read_only(&request) && txn::is_serializable(&request) {
            if !self.orders_reads {
                let response = client.txn(request.clone()).await?;
                if response.header.is_some_and(|header| header.revision >= written) {
                    return Ok(response);
                }
            }

            // The server lags, or all reads are ordered: send the reads as linearizable ones.
            for op in request.success.iter_mut().chain(&mut request.failure) {
                if let Some(Request::RequestRange(range)) = &mut op.request {
                    range.serializable = false;
                }
            }
        }
        // The response counts as a write even if the Txn only reads. That is safe: it only requires later reads to be at least as new.
        client.txn(request).await.inspect(|response| self.note_write(&response.header))
    }

    /// Serves a Range once there is memory for its response. The ticket holds that memory.
    async fn range_within(&self, call: &CallInfo, request: &RangeRequest) -> Result<(RangeResponse, Ticket)> {
        read_within(call.account(), || self.range(self.caller(call), request.clone())).await
    }

    /// Serves a Range: from the mirror if it is serializable and the mirror is recent enough, and otherwise from the store.
    async fn range(&self, client: Client, request: RangeRequest) -> Result<RangeResponse> {
        if !request.serializable {
            return self.forward_range(&client, request).await;
        }
        let written = self.written.load(Ordering::Relaxed);
        let Some(mirror) = self.mirror.as_ref().filter(|mirror| client.is_mirrored(mirror, &request)) else {
            return self.forward_range_from(&client, request, written).await;
        };

        // While the store is reachable, the mirror's answer must be as new as every earlier write and read through this proxy.
        self.await_own_writes(&client).await;
        let shown = self.shown.load(Ordering::Relaxed);
        let local = client.range_from(mirror, &request).await.filter(|response| revision(response) >= shown || client.is_store_lost());

        // `local` is `None` if the mirror has no answer, or one older than `shown`. Use `local` if it has also reached `written`. Otherwise
        // forward the read, and keep `local` as a fallback.
        let response = match local {
            Some(local) if revision(&local) >= written || client.is_store_lost() => local,
            local => match (self.forward_range_from(&client, request, written.max(shown)).await, local) {
                // The store has not answered, so the mirror will not get the last write soon. Forget the write, so that later reads do not
                // wait for it. If there was a newer write meanwhile, `written` stays as it is.
                (Err(err), Some(local)) if err.is_transient() => {
                    let _ = self.written.compare_exchange(written, 0, Ordering::Relaxed, Ordering::Relaxed);
                    local
                }
                (forwarded, _) => forwarded?,
            },
        };

        self.shown.fetch_max(revision(&response), Ordering::Relaxed);
        Ok(response)
    }

    /// Forwards a serializable read that has to see at least the revision `floor`.
    async fn forward_range_from(&self, client: &Client, request: RangeRequest, floor: i64) -> Result<RangeResponse> {
        let response = self.forward_range(client, request.clone()).await?;
        if revision(&response) >= floor || client.is_store_lost() {
            return Ok(response);
        }

        // The server lags, so repeat the read as a linearizable one. If even that is below `floor`, the store was restored, and the
        // revisions that this proxy remembers have to be lowered.
        let response = self.forward_range(client, RangeRequest { serializable: false, ..request }).await?;
        if revision(&response) < floor {
            self.written.fetch_min(revision(&response), Ordering::Relaxed);
            self.shown.fetch_min(revision(&response), Ordering::Relaxed);
        }
        Ok(response)
    }

    /// Forwards a read. With `orders_reads`, every read is made linearizable, so that none goes back in time.
    async fn forward_range(&self, client: &Client, request: RangeRequest) -> Result<RangeResponse> {
        let serializable = request.serializable && !self.orders_reads;
        client.range(RangeRequest { serializable, ..request }).await.map_err(crate::api::without_retry)
    }

    async fn range_stream(&self, call: CallInfo, request: RangeRequest) -> Result<Responses<RawMessage>> {
        let client = self.caller(&call);
        let is_mirrored = request.serializable && self.mirror.as_ref().is_some_and(|mirror| client.is_mirrored(mirror, &request));
        let may_lag = request.serializable && self.written.load(Ordering::Relaxed) > 0;
        // If the proxy has no reason to inspect or change the read, it passes the store's stream through.
        if !(is_mirrored || may_lag || client.has_namespace() || self.orders_reads || client.is_store_lost()) {
            let method = methods::RANGE_STREAM.with_kind(CallKind::of_range(&request));
            return forward_transfer(&client, &call, method, RawMessage::of(&request), &MetadataMap::new()).await;
        }

        // Otherwise it serves a Range, and sends that as a stream of one response.
        kv::check_range_stream(&request)?;
        let (response, ticket) = self.range_within(&call, &request).await?;
        let response = RawMessage::of(&RangeStreamResponse { range_response: Some(response) });
        // The ticket holds the memory that was reserved for the response. Keep it until the connection takes the response; from then on,
        // the connection is charged for that memory.
        let take = async move {
            drop(ticket);
            Ok(response)
        };
        Ok(stream::once(take).boxed())
    }

    async fn member_list(&self, call: CallInfo, request: MemberListRequest) -> Result<RawMessage> {
        let client = self.caller(&call);
        let method = methods::MEMBER_LIST.with_kind(methods::MEMBER_LIST.kind.linearizable(request.linearizable));
        let forwarded = client.forward(method, RawMessage::of(&request));
        // The answer is the store's list, the list of the registered proxies, or the store's list with this proxy's `url` in it.
        let url = match &self.member_list {
            MemberList::Members => return forwarded.await,
            MemberList::Proxies(proxies) => return Ok(RawMessage::of(&proxies.list().await)),
            MemberList::MembersWith(url) => url,
        };

        let mut list = MemberListResponse::decode(forwarded.await?.0).map_err(Error::failed)?;
        let answering = list.header.unwrap_or_default().member_id;
        let serving = list.members.iter_mut().filter(|member| !member.is_learner && !member.client_urls.is_empty());
        if call.is_from_go_program() {
            // etcd's Go client fetches its next list from any URL in this one. A server's list lacks this proxy, so the client would forget
            // the proxy for good. List only the proxy's URL.
            serving.for_each(|member| member.client_urls = vec![url.clone()]);
        } else if let Some(member) = serving.min_by_key(|member| member.id != answering)
            && !member.client_urls.contains(url)
        {
            // Tools such as `etcdctl defrag --cluster` need the servers' URLs, so add the proxy's URL to just one member. `min_by_key`
            // prefers the member that has answered, because a Status call through the proxy reaches that member.
            member.client_urls.push(url.clone());
        }
        Ok(RawMessage::of(&list))
    }

    async fn time_to_live(&self, client: Client, request: LeaseTimeToLiveRequest) -> Result<RawMessage> {
        // The response has to be decoded only if it lists keys from which the namespace must be removed.
        if !client.has_namespace() || !request.keys {
            return client.forward(methods::LEASE_TIME_TO_LIVE, RawMessage::of(&request)).await;
        }
        let lease = client.lease_time_to_live(request.id).await?;
        // As in etcd, a TTL of -1 means that the lease does not exist.
        let (ttl, granted_ttl, keys) = lease.map_or((-1, 0, Vec::new()), |lease| (lease.remaining, lease.granted, lease.keys));
        Ok(RawMessage::of(&LeaseTimeToLiveResponse { header: client.header(client.revision()), id: request.id, ttl, granted_ttl, keys }))
    }
}
