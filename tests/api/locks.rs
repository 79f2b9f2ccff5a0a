//! Compares the Lock and Election gRPC services with those of real etcd, request by request: their responses, and the keys that they
//! leave behind.
//!
//! Each script runs on both members, so their revisions match. Intentional differences from etcd have their own tests.

use std::time::Duration;

use harness::build::*;
use harness::pb::*;
use harness::{Clients, Member, render};
use quorate::proto::v3electionpb::election_client::ElectionClient;
use quorate::proto::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest};
use quorate::proto::v3lockpb::lock_client::LockClient;
use quorate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::{compare, note, quorate};

/// Timeout of every wait; a test that exceeds it fails.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct Services {
    etcd: Clients,
    locks: LockClient<Channel>,
    elections: ElectionClient<Channel>,
}

/// A lock request in flight.
type Locking = JoinHandle<Result<Response<LockResponse>, Status>>;

impl Services {
    fn of(etcd: Clients) -> Services {
        let (locks, elections) = (LockClient::new(etcd.channel.clone()), ElectionClient::new(etcd.channel.clone()));
        Services { etcd, locks, elections }
    }

    async fn grant(&mut self, ids: &[i64]) {
        for &id in ids {
            self.etcd.lease.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        }
    }

    async fn revoke(&mut self, id: i64) {
        self.etcd.lease.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    }

    async fn lock(&mut self, name: &str, lease: i64) -> String {
        let locked = self.locks.lock(LockRequest { name: name.to_owned().into(), lease }).await;
        render::outcome(locked, |locked| format!("{} {}", render::bytes(&locked.key), render::header(&locked.header)))
    }

    /// Sends a lock request, and returns once the queue has `keys` keys.
    async fn wait_for_lock(&mut self, name: &str, lease: i64, keys: usize) -> Locking {
        let (mut locks, request) = (self.locks.clone(), LockRequest { name: name.to_owned().into(), lease });
        let waiting = tokio::spawn(async move { locks.lock(request).await });
        self.until_queued(name, keys).await;
        waiting
    }

    async fn unlock(&mut self, key: &str) -> String {
        let unlocked = self.locks.unlock(UnlockRequest { key: key.to_owned().into() }).await;
        render::outcome(unlocked, |unlocked| render::header(&unlocked.header))
    }

    async fn campaign(&mut self, name: &str, lease: i64, value: &str) -> String {
        let request = CampaignRequest { name: name.to_owned().into(), lease, value: value.to_owned().into() };
        let elected = self.elections.campaign(request).await;
        render::outcome(elected, |elected| format!("{:?} {}", elected.leader, render::header(&elected.header)))
    }

    async fn proclaim(&mut self, leader: Option<LeaderKey>, value: &str) -> String {
        let proclaimed = self.elections.proclaim(ProclaimRequest { leader, value: value.to_owned().into() }).await;
        render::outcome(proclaimed, |proclaimed| render::header(&proclaimed.header))
    }

    async fn resign(&mut self, leader: Option<LeaderKey>) -> String {
        render::outcome(self.elections.resign(ResignRequest { leader }).await, |resigned| render::header(&resigned.header))
    }

    async fn leader(&mut self, name: &str) -> String {
        render::outcome(self.elections.leader(LeaderRequest { name: name.to_owned().into() }).await, render_leader)
    }

    /// The keys of a queue.
    async fn queue(&mut self, name: &str) -> Vec<KeyValue> {
        let found = self.etcd.kv.range(range(&format!("{name}/"), &format!("{name}0"))).await.unwrap().into_inner();
        found.kvs.iter().map(kv).collect()
    }

    async fn until_queued(&mut self, name: &str, keys: usize) {
        harness::until_within(&format!("the queue {name} has {keys} keys"), TIMEOUT, async || self.queue(name).await.len() == keys).await;
    }
}

fn render_leader(leader: &LeaderResponse) -> String {
    format!("{} {}", leader.kv.as_ref().map(|leader| render::kv(&kv(leader))).unwrap_or_default(), render::header(&leader.header))
}

fn key_of(name: &str, lease: i64, rev: i64) -> Option<LeaderKey> {
    Some(LeaderKey { name: name.to_owned().into(), key: format!("{name}/{lease:x}").into(), rev, lease })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn locks_match_etcd() {
    compare(async |store, out| {
        let mut s = Services::of(store.clients().await);
        s.grant(&[7, -7, 0xab]).await;
        note!(out, "without a lease that exists: {}", s.lock("l", 99).await);
        note!(out, "free: {}", s.lock("l", 7).await);
        s.etcd.kv.put(put("other", "")).await.unwrap();
        note!(out, "already held: {}", s.lock("l", 7).await);
        note!(out, "with a negative lease: {}", s.lock("negative", -7).await);
        note!(out, "without a name: {}", s.lock("", 7).await);
        note!(out, "unlocking nothing: {}", s.unlock("nothing").await);
        note!(out, "unlocking no key: {}", s.unlock("").await);

        let waiting = s.wait_for_lock("l", 0xab, 2).await;
        note!(out, "unlocking: {}", s.unlock("l/7").await);
        let locked = waiting.await.unwrap();
        note!(out, "the next: {}", render::outcome(locked, |locked| render::bytes(&locked.key) + &render::header(&locked.header)));
        note!(out, "{:?}", s.queue("l").await);

        // A lease is revoked while its owner waits.
        let waiting = s.wait_for_lock("l", 7, 2).await;
        s.revoke(7).await;
        note!(out, "unlocking: {}", s.unlock("l/ab").await);
        note!(out, "expired: {}", render::outcome(waiting.await.unwrap(), |locked| render::bytes(&locked.key)));
        note!(out, "{:?}", s.queue("l").await);

        // A client cancels while it waits.
        s.grant(&[7]).await;
        note!(out, "free: {}", s.lock("l", 7).await);
        s.wait_for_lock("l", 0xab, 2).await.abort();
        s.until_queued("l", 1).await;
        note!(out, "{:?}", s.queue("l").await);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn lock_without_a_lease_gets_one() {
    compare(async |store, out| {
        let mut s = Services::of(store.clients().await);
        let locked = s.locks.lock(LockRequest { name: "l".into(), lease: 0 }).await.unwrap().into_inner();
        let held = s.queue("l").await;
        assert!(held.len() == 1 && held[0].key == locked.key && held[0].key == format!("l/{:x}", held[0].lease), "{held:?}");
        let lease = s.etcd.lease.lease_time_to_live(LeaseTimeToLiveRequest { id: held[0].lease, keys: true }).await.unwrap().into_inner();
        note!(out, "{} s, {} key, {}", lease.granted_ttl, lease.keys.len(), render::header(&locked.header));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn elections_match_etcd() {
    compare(async |store, out| {
        let mut s = Services::of(store.clients().await);
        s.grant(&[7, 0xab]).await;
        note!(out, "no leader: {}", s.leader("e").await);
        note!(out, "without a lease that exists: {}", s.campaign("e", 99, "v").await);
        note!(out, "{} {}", s.proclaim(None, "v").await, s.resign(None).await);
        // An observer need not wait for a leader.
        let mut observer = s.elections.clone();
        let (observed, elected) = tokio::join!(observer.observe(LeaderRequest { name: "e".into() }), s.campaign("e", 7, "a"));
        note!(out, "elected: {elected}");
        let mut observed = observed.unwrap().into_inner();
        note!(out, "observed: {}", render_leader(&observed.message().await.unwrap().unwrap()));
        s.etcd.kv.put(put("other", "")).await.unwrap();
        note!(out, "again: {}", s.campaign("e", 7, "a").await);
        note!(out, "again with another value: {}", s.campaign("e", 7, "b").await);
        note!(out, "leader: {}", s.leader("e").await);
        let rev = s.queue("e").await[0].create_revision;
        // Every value is observed.
        for value in ["c", "d", "e"] {
            note!(out, "proclaimed: {}", s.proclaim(key_of("e", 7, rev), value).await);
        }
        for _ in ["b", "c", "d", "e"] {
            let mut leader = observed.message().await.unwrap().unwrap();
            // The header's revision depends on how the watch has batched these events, so only its lower bound is checked.
            let (header, modified) = (leader.header.as_mut().unwrap(), kv(leader.kv.as_ref().unwrap()).mod_revision);
            assert!(header.revision >= modified, "the header's revision {} is before the value's, {modified}", header.revision);
            header.revision = modified;
            note!(out, "observed: {}", render_leader(&leader));
        }
        note!(out, "proclaimed by an earlier leader: {}", s.proclaim(key_of("e", 7, 1), "x").await);
        let lost = LeaderKey { lease: 99, ..key_of("e", 7, rev).unwrap() };
        note!(out, "proclaimed with a lost lease: {}", s.proclaim(Some(lost), "x").await);
        let no_key = LeaderKey { key: "".into(), ..key_of("e", 7, rev).unwrap() };
        note!(out, "proclaimed without a key: {}", s.proclaim(Some(no_key), "x").await);

        let mut next = s.clone();
        let campaign = tokio::spawn(async move { next.campaign("e", 0xab, "next").await });
        s.until_queued("e", 2).await;
        note!(out, "resigned by an earlier leader: {}", s.resign(key_of("e", 7, 1)).await);
        note!(out, "resigned: {}", s.resign(key_of("e", 7, rev)).await);
        note!(out, "elected: {}", campaign.await.unwrap());
        let leader = observed.message().await.unwrap().unwrap();
        note!(out, "observed: {:?}", leader.kv.as_ref().map(kv));
        note!(out, "resigned again: {}", s.resign(key_of("e", 7, rev)).await);

        // A candidate cancels while it waits.
        let mut canceled = s.clone();
        let campaign = tokio::spawn(async move { canceled.campaign("e", 7, "x").await });
        s.until_queued("e", 2).await;
        campaign.abort();
        s.until_queued("e", 1).await;
        note!(out, "{:?}", s.queue("e").await);
    })
    .await;
}

/// This differs from etcd, which reports a candidate whose lease was revoked as elected as soon as the previous leader resigns.
#[tokio::test(flavor = "multi_thread")]
async fn candidate_with_revoked_lease_is_not_elected() {
    let Some(kind) = quorate() else { return };
    let process = Member::start(kind, &[]).await;
    let mut s = Services::of(process.clients().await);
    s.grant(&[7, 9]).await;
    s.campaign("e", 7, "a").await;
    let rev = s.queue("e").await[0].create_revision;
    let mut late = s.clone();
    let campaign = tokio::spawn(async move { late.campaign("e", 9, "b").await });
    s.until_queued("e", 2).await;
    s.revoke(9).await;
    s.resign(key_of("e", 7, rev)).await;
    let refused = campaign.await.unwrap();
    assert!(refused.contains("election: not leader"), "{refused}");
    assert!(s.queue("e").await.is_empty());
}

/// No matter when a call is canceled, the key that it created is deleted, and no other key is.
#[tokio::test(flavor = "multi_thread")]
async fn canceled_calls_leave_no_key() {
    let Some(kind) = quorate() else { return };
    let process = Member::start(kind, &[]).await;
    let mut s = Services::of(process.clients().await);
    s.grant(&[7, 9, 11]).await;
    s.lock("l", 7).await;
    let held = s.queue("l").await;
    for round in 0..100_u64 {
        // A call that has to wait, and a call with the lease that holds the lock.
        for lease in [9, 7] {
            let mut locks = s.locks.clone();
            let locking = locks.lock(LockRequest { name: "l".into(), lease });
            let _ = tokio::time::timeout(Duration::from_micros(50 * round), locking).await;
        }
    }
    let waiting = s.wait_for_lock("l", 11, 2).await;
    assert_eq!(s.queue("l").await[0], held[0]);
    s.unlock("l/7").await;
    assert_eq!(waiting.await.unwrap().unwrap().into_inner().key, "l/b");
    s.until_queued("l", 1).await;
}

/// Waiting calls do not delay the member's shutdown, and fail with an error.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_calls_fail_on_shutdown() {
    let Some(kind) = quorate() else { return };
    let mut process = Member::start(kind, &[]).await;
    let mut s = Services::of(process.clients().await);
    s.grant(&[7, 9]).await;
    s.lock("l", 7).await;
    let waiting = s.wait_for_lock("l", 9, 2).await;
    let mut observed = s.elections.observe(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    assert!(process.stop().await.success());
    let stopped = |status: Status| assert_eq!(render::error(&status), render::error(&Status::unavailable("etcdserver: server stopped")));
    stopped(waiting.await.unwrap().unwrap_err());
    stopped(observed.message().await.unwrap_err());
}
