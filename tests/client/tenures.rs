//! Tests `Client::register` and `Client::candidacy`, which reacquire a key or the leadership after losing it, and the locks that
//! share their queue.

use std::time::Duration;

use futures_util::FutureExt;
use harness::eventually;
use quorate::proto::etcdserverpb::TxnRequest;
use quorate::testing::{Fault, TestCluster, TestServer};
use quorate::{ApplyError, Error, ErrorKind};

use crate::admin::cluster_with_alice;
use crate::{TIMEOUT, within};

const TTL: i64 = 600;

#[tokio::test]
async fn registration_recovers_from_expiry_deletion_overwrite_and_restore() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let registration = client.register("nodes/a", "up", TTL);
    let mut tenure = within(registration.registered()).await.unwrap();
    for fault in 0..4 {
        match fault {
            0 => server.advance(Duration::from_secs(TTL as u64)).await.unwrap(),
            1 => assert!(client.key("nodes/a").delete().await.unwrap()),
            2 => drop(client.key("nodes/a").put("without a lease").await.unwrap()),
            _ => server.reset().await.unwrap(),
        }
        within(tenure.lost()).await;
        tenure = within(registration.registered()).await.unwrap();
        let found = client.key("nodes/a").get().await.unwrap().unwrap();
        assert_eq!((&found.value[..], found.lease), (&b"up"[..], tenure.session().lease()));
    }
    registration.close().await.unwrap();
    assert!(tenure.is_lost() && client.key("nodes/a").get().await.unwrap().is_none());
}

#[tokio::test]
async fn earlier_registration_yields_to_a_later_one() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let earlier = client.register("nodes/a", "earlier", TTL);
    let first = within(earlier.registered()).await.unwrap();
    let later = client.register("nodes/a", "later", TTL);
    let second = within(later.registered()).await.unwrap();
    within(first.lost()).await;
    client.lease_revoke(first.session().lease()).await.unwrap();
    later.close().await.unwrap();
    // Only the deletion lies between the two revisions, so the registrations did not keep overwriting each other.
    assert_eq!(within(earlier.registered()).await.unwrap().revision(), second.revision() + 2);
}

#[tokio::test]
async fn deposed_leader_is_notified_and_campaigns_again() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let first = client.candidacy("scheduler", "first", TTL);
    let old = within(first.elected()).await.unwrap();
    let second = client.candidacy("scheduler", "second", TTL);
    let is_queued = async || (client.prefix("scheduler/").count().await.unwrap() == 2).then_some(()).ok_or("it is not");
    eventually("the second candidate is queued", TIMEOUT, is_queued).await;
    assert!(second.current().is_none());
    client.lease_revoke(old.session().lease()).await.unwrap();
    within(old.lost()).await;
    let new = within(second.elected()).await.unwrap();
    assert!(new.began_at() > new.revision());
    assert!(new.revision() > old.revision() && first.current().is_none());
    assert!(!client.txn(TxnRequest::new().when(old.held_condition())).await.unwrap().succeeded);
    drop(second);
    assert!(within(first.elected()).await.unwrap().revision() > new.revision() && new.is_lost());
}

#[tokio::test]
#[ignore = "slow"]
async fn leader_is_notified_of_loss_during_an_outage() {
    let cluster = TestCluster::start(3).await.unwrap();
    let candidacy = cluster.client().candidacy("scheduler", "only", 4);
    let tenure = within(candidacy.elected()).await.unwrap();
    cluster.lose_quorum().await.unwrap();
    within(tenure.lost()).await;
    assert!(candidacy.current().is_none());
    cluster.restore_quorum().await.unwrap();
    assert!(within(candidacy.elected()).await.unwrap().revision() > tenure.revision());
}

#[tokio::test]
async fn missing_permission_is_reported() {
    let (_cluster, alice) = cluster_with_alice([]).await;
    assert_eq!(within(alice.register("nodes/a", "", TTL).registered()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn condition_of_an_ended_registration_stays_false() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let registration = client.register("nodes/a", "up", TTL);
    let ended = within(registration.registered()).await.unwrap();
    client.key("nodes/a").put("taken").await.unwrap();
    within(ended.lost()).await;
    let current = within(registration.registered()).await.unwrap();
    for (tenure, is_held) in [(ended, false), (current, true)] {
        assert_eq!(client.txn(TxnRequest::new().when(tenure.held_condition())).await.unwrap().succeeded, is_held);
    }
}

#[tokio::test]
async fn new_value_keeps_the_tenure_and_outlasts_it() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let registration = client.register("nodes/a", "up", TTL);
    let tenure = within(registration.registered()).await.unwrap();
    let value = async || client.key("nodes/a").get().await.unwrap().unwrap().value;
    server.inject(Fault::fail(ApplyError::Timeout).method("Txn")).unwrap();
    server.inject(Fault::fail(ApplyError::NoSpace).method("Txn")).unwrap();
    registration.set_value("draining");
    harness::until("the value is written", async || value().await == "draining").await;
    assert!(!tenure.is_lost());
    assert!(client.txn(TxnRequest::new().when(tenure.held_condition())).await.unwrap().succeeded);
    client.key("nodes/a").delete().await.unwrap();
    within(tenure.lost()).await;
    within(registration.registered()).await.unwrap();
    assert_eq!(value().await, "draining");
}

#[tokio::test]
async fn lock_that_exceeds_the_quota_leaves_no_key() {
    let server = TestServer::start().await.unwrap();
    let session = server.client().session(TTL).await.unwrap();
    // Like etcd, apply the write that exceeds the quota, but respond with `NoSpace`.
    server.inject(Fault::lose_response_with(ApplyError::NoSpace).method("Txn")).unwrap();
    assert_eq!(within(session.lock("lock")).await.unwrap_err().kind(), ErrorKind::NoSpace);
    assert_eq!(server.client().prefix("lock/").count().await.unwrap(), 0);
}

#[tokio::test]
async fn lock_survives_refused_reads_and_a_lost_response_to_its_release() {
    let server = TestServer::start().await.unwrap();
    let session = server.client().session(TTL).await.unwrap();
    let of_balancer = Error::Refused { code: tonic::Code::Unimplemented as i32, message: "no route".into() };
    // The last fault has no effect; it shows that the key is read again after both refusals.
    for fault in [Fault::fail(ApplyError::PermissionDenied), Fault::fail(of_balancer), Fault::delay(Duration::ZERO)] {
        server.inject(fault.method("Range").prefix("lock/")).unwrap();
    }
    let lock = within(session.lock("lock")).await.unwrap();
    assert_eq!(lock.session().lease(), session.lease());
    harness::until("the key is read", async || server.pending_faults() == 0).await;
    assert!(lock.lost().now_or_never().is_none());

    server.inject(Fault::lose_response().method("Txn")).unwrap();
    within(lock.unlock()).await.unwrap();
    assert_eq!(server.client().prefix("lock/").count().await.unwrap(), 0);
}
