//! Lock calls that wait at a server while it stops.

use quorate::proto::v3lockpb::LockRequest;
use quorate::proto::v3lockpb::lock_client::LockClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::pb::RangeRequest;
use crate::pb::kv_client::KvClient;
use crate::{TIMEOUT, eventually, until};

const WAITERS: i64 = 10;

/// Queues calls at `server` behind a holder, and awaits `stop`. Returns the number of their keys that `observer` finds afterwards.
pub async fn left_after(server: Channel, observer: Channel, stop: impl Future<Output = ()>) -> i64 {
    let request = LockRequest { name: format!("waiters/{}", rand::random::<u64>()).into(), lease: 0 };
    let count = async || {
        let read = async || KvClient::new(observer.clone()).range(RangeRequest::prefix(&request.name)).await;
        eventually("the queue is read", TIMEOUT, read).await.into_inner().count - 1
    };
    LockClient::new(observer.clone()).lock(request.clone()).await.unwrap();

    let mut calls = JoinSet::new();
    for _ in 0..WAITERS {
        let mut locks = LockClient::new(server.clone());
        let request = request.clone();
        calls.spawn(async move { locks.lock(request).await });
    }
    until("all calls wait", async || count().await == WAITERS).await;

    stop.await;
    assert!(calls.join_all().await.iter().all(Result::is_err));
    count().await
}
