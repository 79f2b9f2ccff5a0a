//! One connection to one member, with responses converted to the types of the histories.

use std::time::Duration;

use harness::Clients;
use harness::checkers::history::{Answer, Change, Item, Request};
use harness::checkers::log::Hash;
use harness::checkers::requests::{answer_of, answer_of_read, decode, delete, put, read, revision, step_of, txn, watch};
use harness::checkers::watch::{Scope, Told};
use harness::watch::Watch;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::*;
use tonic::Status;

/// Time limit of a connection attempt.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Client(Clients);

impl Client {
    /// Connects with the first request, and again after a connection has broken.
    pub fn new(url: &str) -> Client {
        Client(Clients::lazy(url, CONNECT_LIMIT))
    }

    /// Sends a request, using the simplest etcd RPC that can express it.
    pub async fn send(&mut self, request: &Request) -> Result<Answer, Status> {
        if let Some(range) = read(request) {
            let answer = self.0.kv.range(range).await?.into_inner();
            return Ok(answer_of_read(request, &answer, decode));
        }
        match (&request.guard, &request.writes[..], &request.reads[..]) {
            (None, [Change { key, value: Some(value) }], []) => {
                let answer = self.0.kv.put(put(key, *value, request.lease)).await?.into_inner();
                Ok(Answer { revision: revision(answer.header), applied: true, ..Answer::default() })
            }
            (None, [Change { key, value: None }], []) => {
                let answer = self.0.kv.delete_range(delete(key)).await?.into_inner();
                Ok(Answer { revision: revision(answer.header), applied: true, deleted: answer.deleted, ..Answer::default() })
            }
            _ => Ok(answer_of(self.0.kv.txn(txn(request)).await?.into_inner(), found)),
        }
    }

    /// Watches from this revision on, with progress notifications. Each message to the watch's channel requests another progress
    /// notification.
    pub async fn watch(&mut self, scope: Scope, start_revision: i64) -> Result<Watching, Status> {
        Watch::open(self.0.channel.clone(), watch(scope, start_revision), false).await.map(Watching)
    }

    pub async fn move_leader(&mut self, target_id: u64) -> Result<(), Status> {
        self.0.maintenance.move_leader(MoveLeaderRequest { target_id }).await.map(drop)
    }

    pub async fn defragment(&mut self) -> Result<(), Status> {
        self.0.maintenance.defragment(DefragmentRequest {}).await.map(drop)
    }

    /// The hash of the history up to a revision.
    pub async fn hash(&mut self, at: i64) -> Result<Hash, Status> {
        let answer = self.0.maintenance.hash_kv(HashKvRequest { revision: at }).await?.into_inner();
        Ok(Hash { revision: at, compacted: answer.compact_revision, hash: answer.hash })
    }

    /// The active alarms.
    pub async fn alarms(&mut self) -> Result<Vec<AlarmMember>, Status> {
        let request = AlarmRequest { action: alarm_request::AlarmAction::Get as i32, ..Default::default() };
        Ok(self.0.maintenance.alarm(request).await?.into_inner().alarms)
    }

    /// Grants a lease, and returns its TTL in seconds.
    pub async fn grant(&mut self, id: i64, ttl: i64) -> Result<i64, Status> {
        Ok(self.0.lease.lease_grant(LeaseGrantRequest { id, ttl }).await?.into_inner().ttl)
    }

    pub async fn revoke(&mut self, id: i64) -> Result<(), Status> {
        self.0.lease.lease_revoke(LeaseRevokeRequest { id }).await.map(drop)
    }

    /// Renews a lease once, and returns its TTL in seconds, or 0 if there is no such lease.
    pub async fn renew(&mut self, id: i64) -> Result<i64, Status> {
        let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut answers = self.0.lease.lease_keep_alive(requests).await?.into_inner();
        answers.message().await?.map(|answer| answer.ttl).ok_or_else(|| Status::aborted("the stream ended"))
    }

    pub async fn promote_member(&mut self, id: u64) -> Result<(), Status> {
        self.0.cluster.member_promote(MemberPromoteRequest { id }).await.map(drop)
    }
}

/// An open watch.
pub struct Watching(Watch);

impl Watching {
    /// The next step of the watcher's history; None at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Told>, Status> {
        loop {
            let Some(answer) = self.0.answers.message().await? else { return Ok(None) };
            if answer.canceled {
                return Err(Status::aborted(format!("cancelled: {} (compacted at {})", answer.cancel_reason, answer.compact_revision)));
            }
            if !answer.created {
                return Ok(Some(step_of(&answer)));
            }
        }
    }

    /// Requests a progress notification, unless the previous request is still queued.
    pub fn ask_for_progress(&self) {
        let _ = self.0.requests.try_send(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) });
    }
}

fn found(answer: &RangeResponse) -> Option<Item> {
    answer.kvs.first().map(|kv| decode(kv).1)
}
