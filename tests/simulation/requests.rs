//! The requests of a client that stays at one member, and repeats each request until it succeeds.

use std::time::Duration;

use harness::checkers::history::Request;
use harness::checkers::requests::watch;
use harness::checkers::watch::Scope;
use quorate::Client;
use quorate::client::WatchMessage;
use quorate::proto::etcdserverpb::WatchCreateRequest;
use tokio::time::sleep;

use crate::load::{self, REST_AFTER_ERROR, Record};

/// The padding of a put that does not fit into one packet.
pub const LARGE_BYTES: usize = 4000;

/// The name of the election through which all members' clients take turns.
const TURN: &str = "turn";

pub struct Requests<'a> {
    record: &'a Record,
    member: usize,
    client: usize,
    key: String,
    /// Timeout of one attempt.
    limit: Duration,
}

impl Requests<'_> {
    pub fn new(record: &Record, member: usize, limit: Duration) -> Requests<'_> {
        Requests { record, member, client: record.client(), key: format!("live-{member}"), limit }
    }

    /// A write, a linearizable read, the write's event, and the renewal of a new lease.
    pub async fn one_of_each(&self) {
        self.put(LARGE_BYTES).await;
        let revision = self.read().await;
        self.watch(&self.key, revision).await;
        self.renew(self.grant().await).await;
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    pub async fn put(&self, padding: usize) {
        while !load::put_padded(self.record, self.client, self.member, &self.key, padding, self.limit).await {
            sleep(REST_AFTER_ERROR).await;
        }
    }

    /// Returns the revision of the last put.
    pub async fn read(&self) -> i64 {
        loop {
            let op = self.record.send(self.client, self.member, Request::get(&self.key), self.limit).await;
            match op.answer().and_then(|(_, answer)| answer.found.first().copied().flatten()) {
                Some(item) => return item.modified,
                None => sleep(REST_AFTER_ERROR).await,
            }
        }
    }

    /// Waits for an event of a key, from a revision on. A silent watch is kept, and one that ends is created again.
    pub async fn watch(&self, key: &str, revision: i64) {
        loop {
            let request = WatchCreateRequest { key: key.to_owned().into(), progress_notify: false, ..watch(Scope::Key(""), revision) };
            let event = self.record.cluster.at(self.member, move |client| async move { client.watch(request)?.next().await });
            if matches!(event.await, Some(Ok(Some(WatchMessage::Events(_))))) {
                return;
            }
            sleep(REST_AFTER_ERROR).await;
        }
    }

    /// Grants a lease that outlives the run, so that the lease checks ignore it.
    pub async fn grant(&self) -> i64 {
        loop {
            match self.record.ask(self.member, self.limit, |client| async move { client.lease_grant(0, 3600).await }).await {
                Some(Ok(lease)) => return lease.id,
                _ => sleep(REST_AFTER_ERROR).await,
            }
        }
    }

    pub async fn renew(&self, id: i64) {
        let renew = move |client: Client| async move { client.lease_keep_alive(id).await };
        while !matches!(self.record.ask(self.member, self.limit, renew).await, Some(Ok(ttl)) if ttl > 0) {
            sleep(REST_AFTER_ERROR).await;
        }
    }

    /// Waits for its turn behind the clients at other members, and passes it on. An election is a lock whose key has a value, by which the
    /// checkers recognise the write.
    pub async fn take_turn(&self) {
        loop {
            let lease = self.grant().await;
            let key = format!("{TURN}/{lease:x}");
            let value = self.record.value();
            self.record.add_unknown(Request::put(&key, value), self.record.cluster.now());
            self.record.add_unknown(Request::delete(&key), self.record.cluster.now());
            let turn = move |client: Client| async move {
                let session = client.session_of(lease).await?;
                session.election(TURN).campaign(value.to_string()).await?.resign().await
            };
            if matches!(self.record.cluster.at(self.member, turn).await, Some(Ok(()))) {
                return self.record.count("turns of a lock", 1);
            }
            sleep(REST_AFTER_ERROR).await;
        }
    }
}
