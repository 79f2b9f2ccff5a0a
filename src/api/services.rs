//! Builds the [`router`] of the client port, which maps each gRPC method to its handler.
//!
//! Most methods are listed here; the modules `auth`, `health` and `diagnostics` add their own. This file also sets up the checks that
//! precede each call, and gRPC's server reflection.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::error::{ApplyError, Error, Result};
use crate::net::peer::unary::CLUSTER;
use crate::proto::etcdserverpb::{
    DefragmentRequest, DefragmentResponse, HashRequest, LeaseLeasesRequest, MoveLeaderResponse, SnapshotRequest, StatusRequest, TxnRequest,
};
use crate::proto::{FILE_DESCRIPTOR_SET, RawMessage};
use crate::state::auth::Caller;
use crate::telemetry::metrics::Metrics;

use super::cluster::check_learner;
use super::grpc::{MESSAGE_OVERHEAD, Router, STREAM_STALL, undecodable};
use super::watch::{WatchStream, admit_with_first_leader, requires_leader};
use super::{Api, auth, diagnostics, fields, health, kv, permissions, status};

/// Prefix of the error for a call addressed to another cluster. The call was not executed.
pub(crate) const OTHER_CLUSTER: &str = "this member belongs to another cluster";

/// Refuses a call addressed to another cluster. Embedded nodes name the cluster in a header; etcd's clients do not.
fn check_cluster(ours: u64, headers: &HeaderMap) -> Result<(), Status> {
    match headers.get(CLUSTER).and_then(|value| value.to_str().ok()) {
        Some(meant) if u64::from_str_radix(meant, 16) != Ok(ours) => {
            Err(Status::failed_precondition(format!("{OTHER_CLUSTER}: {ours:x}, and not {meant}")))
        }
        _ => Ok(()),
    }
}

/// Decodes a Txn. A large Txn with more than `max_ops` operations is refused here, without holding them all in memory. A small one is
/// decoded, and left for the member to refuse.
fn decode_txn(message: Bytes, max_ops: usize) -> Result<TxnRequest, Status> {
    fields::decode_txn(message, max_ops).map_err(undecodable)?.ok_or_else(|| status(ApplyError::TooManyOps.into()))
}

/// The reflection services. They never change, and take milliseconds to build, so all servers in the process share them.
static REFLECTION: LazyLock<Result<Routes>> = LazyLock::new(|| {
    let builder = || tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET);
    let unusable = |err: tonic_reflection::server::Error| Error::Failed(format!("failed to build the reflection service: {err}"));
    Ok(Routes::new(builder().build_v1().map_err(unusable)?).add_service(builder().build_v1alpha().map_err(unusable)?))
});

/// Adds server reflection. Each request becomes a call of its own to tonic's service.
pub(crate) fn add_reflection(mut router: Router) -> Result<Router> {
    const METHOD: &str = "ServerReflectionInfo";
    for service in ["grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"] {
        let path = PathAndQuery::try_from(format!("/{service}/{METHOD}")).map_err(Error::failed)?;
        router = router.bidi_stream(service, METHOD, &(REFLECTION.clone()?, path), |(routes, path), _, request| async move {
            let codec = ProstCodec::<RawMessage, RawMessage>::default();
            // Run the call in a task, because tonic-reflection before 0.14.6 panics if the call is dropped early.
            let call = tokio::spawn(async move { Grpc::new(routes).unary(Request::new(request), path, codec).await });
            call.await.map_err(|err| status(Error::of_task(err)))?.map(Response::into_inner)
        });
    }
    Ok(router)
}

/// The router of a client port. Unary requests that take longer than `slow` are logged.
///
/// # Errors
/// If the reflection service cannot be built.
pub(crate) fn router(api: &Api, slow: Duration, metrics: &Arc<Metrics>) -> Result<Router> {
    const KV: &str = "etcdserverpb.KV";
    const LEASE: &str = "etcdserverpb.Lease";
    const CLUSTER: &str = "etcdserverpb.Cluster";
    const MAINTENANCE: &str = "etcdserverpb.Maintenance";
    let max_txn_ops = api.member.options.max_txn_ops;
    let ending = api.clone();
    let api = &Arc::new(api.clone());
    let limit = api.member.options.max_request_bytes + MESSAGE_OVERHEAD;
    let member = api.member.clone();
    let router = Router::new(limit, slow, metrics.clone())
        // The guard runs before each call.
        .guard(move |path, headers, certificate| {
            check_cluster(member.identity.cluster_id, headers)?;
            check_learner(member.leadership.is_learner(), path)?;
            // A call that requires a leader fails with `NoLeader` if there is none. But if the member has just started, the call first
            // waits briefly for a leader, and is then admitted like any other.
            if requires_leader(headers) && !member.leadership.has_leader() {
                return admit_with_first_leader(&member, path, headers, certificate);
            }
            permissions::admit(&member, path, headers, certificate)
        })
        // Ends a long-lived stream when, for example, the server stops, or lacks the leader that the client requires.
        .stream_end(move |path, headers| ending.stream_end(path, headers));
    // The sampler counts calls for `quorate top`, and applies only to methods added after it. Add the diagnostics first, so that
    // `quorate top` does not count its own calls.
    let router = diagnostics::add_methods(router, api)
        .sampler(api.member.sampler.clone())
        .unary(KV, "Range", api, |api, call, request| kv::range(api.member.clone(), call, request))
        .unary(KV, "Put", api, |api, call, request| async move { api.member.put(call.caller, request).await })
        .unary(KV, "DeleteRange", api, |api, call, request| kv::delete_range(api.member.clone(), call, request))
        .unary_decoded_by(
            KV,
            "Txn",
            api,
            move |message| decode_txn(message, max_txn_ops),
            |api, call, request| kv::txn(api.member.clone(), call, request),
        )
        .unary(KV, "Compact", api, |api, call, request| async move { api.compact(&call.caller, request).await })
        // The responses of RangeStream and Snapshot delay compactions, so they are abandoned if the client reads nothing for
        // `STREAM_STALL`.
        .server_stream(KV, "RangeStream", Some(STREAM_STALL), api, |api, call, request| kv::range_stream(api.member.clone(), call, request))
        .duplex("etcdserverpb.Watch", "Watch", api, |api, opened| WatchStream::open(api, opened))
        .unary(LEASE, "LeaseGrant", api, |api, call, request| async move { api.lease_grant(&call.caller, request).await })
        .unary(LEASE, "LeaseRevoke", api, |api, call, request| async move { api.lease_revoke(call.caller, request).await })
        // Only the leader knows the remaining times of leases. If there is no leader, `leaderless` turns a timeout into `NoLeader`.
        .unary(LEASE, "LeaseTimeToLive", api, |api, call, request| async move {
            api.time_to_live(&call.caller, request, Some(call.account())).await.map_err(|err| super::without_retry(api.leaderless(err)))
        })
        .unary(
            LEASE,
            "LeaseLeases",
            api,
            |api, call, _: LeaseLeasesRequest| async move { api.leases(&call.caller, Some(call.account())).await },
        )
        .bidi_stream(LEASE, "LeaseKeepAlive", api, |api, credentials, request| async move {
            // Without authentication, skip identifying the caller of each renewal. `Caller::host()` has all permissions.
            let caller = if api.member.machine.is_auth_enabled() { credentials.caller(&api.member)? } else { Caller::host() };
            api.keep_alive(&caller, request).await.map_err(|err| api.leaderless(err))
        })
        .unary(CLUSTER, "MemberAdd", api, |api, call, request| async move { api.member_add(&call.caller, request).await })
        .unary(CLUSTER, "MemberRemove", api, |api, call, request| async move { api.member_remove(&call.caller, request).await })
        .unary(CLUSTER, "MemberUpdate", api, |api, call, request| async move { api.member_update(&call.caller, request).await })
        .unary(CLUSTER, "MemberList", api, |api, call, request| async move { api.member_list(&call.caller, request).await })
        .unary(CLUSTER, "MemberPromote", api, |api, call, request| async move { api.member_promote(&call.caller, request).await })
        .unary(MAINTENANCE, "Alarm", api, |api, call, request| async move { api.alarm(&call.caller, request).await })
        .unary(MAINTENANCE, "Status", api, |api, call, _: StatusRequest| async move { api.status(&call.caller) })
        // As in etcd, the responses of Defragment and MoveLeader have no header.
        .unary(MAINTENANCE, "Defragment", api, |api, call, _: DefragmentRequest| async move {
            api.defragment(&call.caller).await.map(|()| DefragmentResponse::default())
        })
        .unary(MAINTENANCE, "MoveLeader", api, |api, call, request| async move {
            api.move_leader(&call.caller, request).await.map(|()| MoveLeaderResponse::default())
        })
        .unary(MAINTENANCE, "Hash", api, |api, call, _: HashRequest| async move { api.hash(&call.caller).await })
        .unary(MAINTENANCE, "HashKV", api, |api, call, request| async move { api.hash_kv(&call.caller, request).await })
        .unary(MAINTENANCE, "Downgrade", api, |api, call, request| async move { api.downgrade(&call.caller, request).await })
        .server_stream(MAINTENANCE, "Snapshot", Some(STREAM_STALL), api, |api, call, _: SnapshotRequest| async move {
            api.snapshot(&call.caller, &call.headers).await
        });
    let member = api.member.clone();
    let router = health::add_methods(router, &api.stop, Arc::new(move || health::of_member(member.clone())));
    add_reflection(auth::add_methods(router, api))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reflection_answers_each_request_of_a_stream() {
        use tonic_reflection::pb::v1::ServerReflectionRequest;
        use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
        use tonic_reflection::pb::v1::server_reflection_request::MessageRequest::{FileContainingSymbol, ListServices};

        let dir = tempfile::tempdir().unwrap();
        let mut config = crate::Config::default().with_data_dir(dir.path()).without_listeners();
        config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
        let server = crate::Server::start(config).await.unwrap();
        let channel = tonic::transport::Endpoint::try_from(format!("http://{}", server.client_addrs()[0])).unwrap().connect_lazy();

        let requests = [ListServices(String::new()), FileContainingSymbol("etcdserverpb.KV".into())];
        let requests = requests.map(|request| ServerReflectionRequest { host: String::new(), message_request: Some(request) });
        let responses = ServerReflectionClient::new(channel).server_reflection_info(tokio_stream::iter(requests)).await;
        let mut responses = responses.unwrap().into_inner();
        for expected in ["etcdserverpb.Lease", "FileDescriptorResponse"] {
            assert!(format!("{:?}", responses.message().await).contains(expected));
        }
        assert_eq!(responses.message().await.unwrap(), None);
    }

    #[test]
    fn call_for_another_cluster_is_refused() {
        let checked = |meant: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            if let Some(meant) = meant {
                headers.insert(CLUSTER, meant.parse().unwrap());
            }
            check_cluster(0xc, &headers).map_err(|status| status.message().to_owned())
        };
        assert_eq!((checked(None), checked(Some("000000000000000c"))), (Ok(()), Ok(())));
        assert_eq!(checked(Some("d")).unwrap_err(), format!("{OTHER_CLUSTER}: c, and not d"));
        assert!(checked(Some("x")).is_err());
    }
}
