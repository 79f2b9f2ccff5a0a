//! Checks leases under faults. Each holder has one lease at a time, with two keys, renews it for a while, and then lets it expire, or
//! revokes it.
//!
//! - *Never early*: the keys exist until the TTL has passed since the last acknowledged renewal was *sent*. No read may find them deleted
//!   earlier.
//! - *Late by at most the TTL plus the election timeout*: the delay counts from the end of the last fault, because before that there may
//!   have been no leader to revoke the lease, and each new leader may restart the TTL. There is a generous allowance for a busy
//!   machine.
//!
//! The history checkers verify that a lease deletes both keys at one revision: the history represents the expiry as a request that deletes
//! both keys and never gets a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use harness::checkers::history::{Change, Op, Outcome, Request};
use rand::prelude::*;
use rand::rngs::StdRng;

use crate::random::cluster::ELECTION_MS;
use crate::random::links::MEMBERS;
use crate::random::load::Record;
use crate::random::wire::Client;

/// Timeout of a holder's request. It is longer than a member's own request timeout.
const LIMIT: Duration = Duration::from_secs(9);

/// Interval of reads once the lease is not renewed any more.
const POLL_INTERVAL: Duration = Duration::from_millis(60);

/// Allowance for a busy machine, in addition to the promised time.
const GRACE: Duration = Duration::from_secs(60);

/// The longest time that a lease may exist without renewals, whatever the faults.
const LIFETIME_MAX: Duration = Duration::from_secs(180);

/// A lease and its keys. Times are nanoseconds on the history's clock.
#[derive(Clone, Debug)]
pub struct Held {
    id: i64,
    keys: [String; 2],
    ttl: Duration,
    /// When the last acknowledged renewal was sent: from then on the lease lasts at least its TTL.
    renewed: u64,
    /// When the last renewal that may have succeeded ended: from then on the lease lasts at most its TTL.
    touched: u64,
    /// The number of renewals left.
    renewals: u32,
    /// The lease was revoked, or may have been.
    revoked: bool,
}

impl Held {
    fn expiry(&self) -> u64 {
        self.renewed + self.ttl.as_nanos() as u64
    }

    /// Called when the keys were found deleted, or the lease was found missing, at time `at`.
    fn check_gone(&self, record: &Record, at: u64) {
        if !self.revoked && at < self.expiry() {
            let early = Duration::from_nanos(self.expiry() - at);
            record.violation(format!("a lease expired at least {early:?} early, observed at {:.3} ms: {self:?}", at as f64 / 1e6));
        }
    }

    /// Called when a read sent at this time found the keys.
    fn check_present(&self, record: &Record, sent: u64) {
        let nanos = |time: Duration| time.as_nanos() as u64;
        let due = self.touched + nanos(self.ttl);
        // `healed` is u64::MAX during a fault, hence the saturating addition.
        let promised = due.max(record.healed.load(SeqCst)).saturating_add(nanos(self.ttl + Duration::from_millis(ELECTION_MS) + GRACE));
        if sent > promised || sent > due + nanos(LIFETIME_MAX) {
            record.violation(format!("a lease that should have expired long ago still exists at {:.3} ms: {self:?}", sent as f64 / 1e6));
        }
    }
}

/// Holds one lease after another until the load is stopped. Returns the lease that is held at that point.
pub async fn hold(
    record: Arc<Record>,
    stop: Arc<AtomicBool>,
    mut clients: [Client; MEMBERS],
    mut held: Option<Held>,
    mut rng: StdRng,
) -> Option<Held> {
    let number = record.client();
    while !stop.load(SeqCst) {
        let at = rng.random_range(0..MEMBERS);
        let client = &mut clients[at];
        let Some(lease) = &mut held else {
            held = begin(&record, number, at, client, &mut rng).await;
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        if lease.renewals > 0 {
            lease.renewals -= 1;
            tokio::time::sleep(lease.ttl.mul_f64(rng.random_range(0.05..0.6))).await;
            if stop.load(SeqCst) {
                break;
            }
            let sent = record.now();
            let renewed = tokio::time::timeout(LIMIT, client.renew(lease.id)).await;
            lease.touched = record.now();
            match renewed {
                Ok(Ok(0)) => {
                    lease.check_gone(&record, lease.touched);
                    lease.renewals = 0;
                }
                Ok(Ok(_)) => lease.renewed = sent,
                _ => {}
            }
            continue;
        }
        if !lease.revoked && rng.random_ratio(1, 40) {
            lease.revoked = true;
            let _ = tokio::time::timeout(LIMIT, client.revoke(lease.id)).await;
        }
        let sent = record.now();
        let request = Request { reads: lease.keys.to_vec(), ..Request::default() };
        let (answered, op) = record.send(number, at, client, request, LIMIT).await;
        if answered && let Some((at, answer)) = op.answer() {
            if answer.found.iter().all(Option::is_none) {
                lease.check_gone(&record, at);
                record.lease_ended(at.saturating_sub(lease.touched + lease.ttl.as_nanos() as u64), lease.revoked);
                held = None;
            } else {
                lease.check_present(&record, sent);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    held
}

/// Grants a lease and puts its keys. None if the outcome is unknown.
async fn begin(record: &Record, number: usize, at: usize, client: &mut Client, rng: &mut StdRng) -> Option<Held> {
    let (id, sent) = (rng.random_range(1..i64::MAX), record.now());
    let granted = tokio::time::timeout(LIMIT, client.grant(id, rng.random_range(1..5))).await;
    let ttl = Duration::from_secs(granted.ok()?.ok()?.unsigned_abs());
    let name = record.value();
    let keys = ["1", "2"].map(|half| format!("lease/{name}/{half}"));
    let changes = |value: Option<u64>| keys.clone().map(|key| Change { key, value }).to_vec();
    // Represents the lease's expiry or revocation, whenever it happens.
    let end = Request { writes: changes(None), ..Request::default() };
    let start = record.starts[at].load(SeqCst);
    record.push(Op { client: number, member: at, start, call: record.now(), request: end, outcome: Outcome::Unknown });
    let put = Request { writes: changes(Some(record.value())), lease: id, ..Request::default() };
    let (answered, _) = record.send(number, at, client, put, LIMIT).await;
    answered.then(|| Held { id, keys, ttl, renewed: sent, touched: record.now(), renewals: rng.random_range(0..6), revoked: false })
}
