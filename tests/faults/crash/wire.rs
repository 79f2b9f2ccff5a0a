//! One connection to a member, with responses converted to the model's types.

use std::collections::BTreeMap;
use std::time::Duration;

use harness::checkers::requests::revision;
use harness::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use harness::pb::*;
use harness::watch::Watch;
use harness::{Clients, Member, build};
use quorate::proto::mvccpb::event::EventType;
use tonic::Status;

use crate::crash::model::{Answer, Event, Item, Op, Text};

/// Timeout for a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client with its own connection.
#[derive(Clone)]
pub struct Client(Clients);

/// The header of a response, and all keys of a range with their values and metadata.
pub struct Found {
    pub header: ResponseHeader,
    pub items: BTreeMap<Text, Item>,
}

impl Client {
    /// The connection is opened by the first request.
    pub fn new(member: &Member) -> Client {
        Client(Clients::lazy(&member.url(), CONNECT_TIMEOUT))
    }

    /// Sends a request that changes something.
    pub async fn send(&mut self, op: &Op) -> Result<Answer, Status> {
        let (mut deleted, mut succeeded) = (0, true);
        let header = match op {
            Op::Put { key, value, lease } => self.0.kv.put(put(key, value, *lease)).await?.into_inner().header,
            Op::Delete { key, end } => {
                let answer = self.0.kv.delete_range(delete(key, end)).await?.into_inner();
                deleted = answer.deleted;
                answer.header
            }
            Op::Txn { key, version, then, otherwise } => {
                let compare = Compare {
                    result: CompareResult::Equal as i32,
                    target: CompareTarget::Version as i32,
                    key: key.0.clone(),
                    target_union: Some(TargetUnion::Version(*version)),
                    ..Default::default()
                };
                let branch = |ops: &[Op]| ops.iter().map(txn_op).collect();
                let request = TxnRequest { compare: vec![compare], success: branch(then), failure: branch(otherwise) };
                let answer = self.0.kv.txn(request).await?.into_inner();
                succeeded = answer.succeeded;
                answer.header
            }
            Op::Grant { id, ttl } => self.0.lease.lease_grant(LeaseGrantRequest { id: *id, ttl: *ttl }).await?.into_inner().header,
            Op::Revoke { id } => self.0.lease.lease_revoke(LeaseRevokeRequest { id: *id }).await?.into_inner().header,
            Op::Compact { revision } => {
                self.0.kv.compact(CompactionRequest { revision: *revision, physical: false }).await?.into_inner().header
            }
        };
        Ok(Answer { revision: revision(header), deleted, succeeded })
    }

    /// The keys with this prefix, or all keys if it is empty, at a revision (0: now).
    pub async fn read(&mut self, prefix: &str, revision: i64) -> Result<Found, Status> {
        let answer = self.0.kv.range(RangeRequest { revision, ..RangeRequest::prefix(prefix) }).await?.into_inner();
        assert_eq!(answer.count, answer.kvs.len() as i64, "the count of {prefix:?} at revision {revision}");
        Ok(Found { header: answer.header.unwrap_or_default(), items: answer.kvs.iter().map(item).collect() })
    }

    /// All events from this revision on.
    pub async fn watch(&mut self, start_revision: i64) -> Result<Watching, Status> {
        Watch::open(self.0.channel.clone(), build::watch("\0", "\0", start_revision), false).await.map(Watching)
    }

    /// Revision, compacted revision (0: none) and hash of the history.
    pub async fn hash(&mut self) -> Result<(i64, i64, u32), Status> {
        let answer = self.0.maintenance.hash_kv(HashKvRequest { revision: 0 }).await?.into_inner();
        Ok((revision(answer.header), answer.compact_revision.max(0), answer.hash))
    }

    /// The ids of all leases, in order.
    pub async fn leases(&mut self) -> Result<Vec<i64>, Status> {
        let answer = self.0.lease.lease_leases(LeaseLeasesRequest {}).await?.into_inner();
        let mut ids: Vec<i64> = answer.leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// A lease's remaining time, its granted TTL, and its keys in order.
    pub async fn lease(&mut self, id: i64) -> Result<(i64, i64, Vec<Text>), Status> {
        let answer = self.0.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await?.into_inner();
        let mut keys: Vec<Text> = answer.keys.into_iter().map(Text).collect();
        keys.sort();
        Ok((answer.ttl, answer.granted_ttl, keys))
    }

    /// Whether the NOSPACE alarm is active.
    pub async fn has_alarm(&mut self) -> Result<bool, Status> {
        let answer = self.0.maintenance.alarm(AlarmRequest::default()).await?.into_inner();
        Ok(answer.alarms.iter().any(|alarm| alarm.alarm == AlarmType::Nospace as i32))
    }

    pub async fn defragment(&mut self) -> Result<(), Status> {
        self.0.maintenance.defragment(DefragmentRequest {}).await.map(|_| ())
    }
}

/// An open watch.
pub struct Watching(Watch);

impl Watching {
    /// The next events by revision; `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Vec<(i64, Vec<Event>)>>, Status> {
        let Some(answer) = self.0.answers.message().await? else { return Ok(None) };
        assert!(!answer.canceled, "the watch was cancelled: {}, compacted at {}", answer.cancel_reason, answer.compact_revision);
        let mut revisions: Vec<(i64, Vec<Event>)> = Vec::new();
        for event in &answer.events {
            let (key, item) = item(event.kv.as_ref().expect("an event has a key"));
            let revision = item.modified;
            let event = if event.r#type == EventType::Delete as i32 { Event::Delete(key) } else { Event::Put(key, item) };
            match revisions.last_mut() {
                Some((last, events)) if *last == revision => events.push(event),
                _ => revisions.push((revision, vec![event])),
            }
        }
        Ok(Some(revisions))
    }
}

fn item(pair: &WireKv) -> (Text, Item) {
    let kv = kv(pair);
    let item =
        Item { created: kv.create_revision, modified: kv.mod_revision, version: kv.version, lease: kv.lease, value: Text::new(kv.value) };
    (Text::new(kv.key), item)
}

fn put(key: &Text, value: &Text, lease: i64) -> PutRequest {
    PutRequest { key: key.0.clone(), value: value.0.clone(), lease, ..Default::default() }
}

fn delete(key: &Text, end: &Text) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.0.clone(), range_end: end.0.clone(), ..Default::default() }
}

fn txn_op(op: &Op) -> RequestOp {
    match op {
        Op::Put { key, value, lease } => put(key, value, *lease).into(),
        Op::Delete { key, end } => delete(key, end).into(),
        other => panic!("{other:?} in a Txn"),
    }
}
