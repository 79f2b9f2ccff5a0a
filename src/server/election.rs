//! The Election service: exposes the client library's elections to clients that have no such library.
//!
//! ```text
//! Campaign {name "e", lease 7, value "a"}   puts e/7, waits until no older key is under e/   ->  leader {key "e/7", rev 20, lease 7}
//! Proclaim {leader, value "b"}              puts e/7 again, if its create revision is still 20
//! Observe {name "e"}                        ->  "a", "b", then the values of later leaders
//! Resign {leader}                           deletes e/7, if its create revision is still 20
//! ```
//!
//! The keys are those of [`Session::election`](crate::client::Session::election) and `etcdctl elect`. Leases work as they do for
//! [locks](super::lock), with the same caveat: if a candidate's member crashes, the candidate's key stays in the queue.
//!
//! # Invariants
//! - Cancelling a waiting candidate removes its key from the queue. Leadership lasts until it is resigned or its lease expires.
//! - A candidate whose lease expires while it waits gets an error at once. etcd instead reports that candidate as the leader.

use futures_util::StreamExt;
use futures_util::stream::try_unfold;
use tonic::Code;

use crate::api::Responses;
use crate::client::{Client, QueueCalls};
use crate::error::{Error, ErrorKind, Result};
use crate::member::WatchAccess;
use crate::proto::EncodedKv;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse, ResignRequest,
    ResignResponse,
};

use super::lock::{lease_or_new, without_code};

// These error texts are the same as etcd's. `without_code` converts errors to etcd's form, and uses the given text if the key is gone.
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

fn refused(text: &str) -> Error {
    Error::Refused { code: Code::Unknown as i32, message: text.into() }
}

pub(super) async fn campaign(client: Client, calls: QueueCalls, request: CampaignRequest) -> Result<CampaignResponse> {
    let CampaignRequest { name, lease, value } = request;
    let elected = client.while_serving(async {
        let lease = lease_or_new(&client, lease).await?;
        Ok((lease, client.lead_queue(&calls, &name, lease, Some(value)).await?))
    });
    let (lease, first) = elected.await.map_err(|err| without_code(err, NOT_LEADER))?;
    let leader = LeaderKey { name, key: first.own.key, rev: first.own.revision, lease };
    // As in etcd, the header has the revision at which the caller became a candidate.
    Ok(CampaignResponse { header: client.header(first.entered_at), leader: Some(leader) })
}

pub(super) async fn proclaim(client: Client, request: ProclaimRequest) -> Result<ProclaimResponse> {
    let LeaderKey { key, rev, lease, .. } = request.leader.ok_or_else(|| refused(MISSING_LEADER))?;
    let written = async {
        let lease = lease_or_new(&client, lease).await?;
        client.queue_key(lease, key, rev).put(request.value).await
    };
    let revision = written.await.map_err(|err| without_code(err, NOT_LEADER))?;
    Ok(ProclaimResponse { header: client.header(revision) })
}

pub(super) async fn leader(client: Client, request: LeaderRequest) -> Result<LeaderResponse> {
    let (leader, revision) = client.first_in_queue(&request.name).await.map_err(|err| without_code(err, NO_LEADER))?;
    let leader = leader.ok_or_else(|| refused(NO_LEADER))?;
    Ok(LeaderResponse { header: client.header(revision), kv: Some(EncodedKv::encode(&leader)) })
}

/// Streams the current leader's value, each value that it proclaims later, and the values of all later leaders.
pub(super) async fn observe(client: Client, request: LeaderRequest) -> Result<Responses<LeaderResponse>> {
    let observer = client.observe(request.name);
    let responses = try_unfold((client, observer, false), |(client, mut observer, has_sent)| async move {
        let ended = |error: Error| if has_sent && error.kind() == ErrorKind::PermissionDenied { WatchAccess::ended() } else { error };
        let (leader, revision) = client.while_serving(observer.next_at()).await.map_err(ended)?;
        let response = LeaderResponse { header: client.header(revision), kv: Some(EncodedKv::encode(&leader)) };
        Ok(Some((response, (client, observer, true))))
    });
    Ok(responses.boxed())
}

/// Deletes the leader's key. As in etcd, it is not an error if the key is already gone.
pub(super) async fn resign(client: Client, request: ResignRequest) -> Result<ResignResponse> {
    let LeaderKey { key, rev, lease, .. } = request.leader.ok_or_else(|| refused(MISSING_LEADER))?;
    let (revision, _) = client.queue_key(lease, key, rev).delete().await.map_err(|err| without_code(err, NOT_LEADER))?;
    Ok(ResignResponse { header: client.header(revision) })
}
