//! Access to private items for the micro-benchmarks, behind the feature `internals`. Not part of the API, and not used by the server.
//!
//! Benchmarks are a separate crate and can only use public items, but they need to measure private items. Each type here wraps one private
//! item and forwards to the same functions that a member calls. `benches/micro.rs` describes the measurements and their baselines.
//!
//! # Caveats
//! - There is no background thread, so the caller runs background work through [`Member::tidy`].
//! - The storage is in memory. In a member the measured calls do not wait for the disk either.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use prost::Message;

use crate::api;
use crate::error::{Error, Result};
use crate::member::RangeAnswer;
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse};
use crate::proto::internal::{Applied, Command};
use crate::proto::{EncodedKv, KeyValue};
use crate::raft::machine::StateMachine;
use crate::raft::{Proposal, RaftEntry, log_id, log_id_to_proto};
use crate::state::lease::{Lessor, LessorOptions};
use crate::state::mvcc::index::{KeyIndex, Meta};
use crate::state::mvcc::range::{HOLD_BYTES, RangeResult, RangeScan};
use crate::state::mvcc::tree::{Bound, Tree};
use crate::state::mvcc::watch::{Session, WatchHub, encode_answer};
use crate::state::mvcc::{Committed, Event, Store, txn, write_entry};
use crate::storage::Revision;
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;

/// Bytes that one garbage collection step may rewrite: four times the background thread's limit, so that per-step overhead is negligible.
const STEP_BYTES: usize = 1 << 20;

/// The slow-apply threshold, set so that no entry is logged.
const SLOW: Duration = Duration::MAX;

/// The ID in response headers. Only its encoded length matters.
const SOME_ID: u64 = 0x1234_5678_9abc_def0;

/// The key index, without the rest of the store.
#[derive(Default)]
pub struct Index {
    tree: Tree<KeyIndex>,
}

impl Index {
    /// Adds a put of a key at a revision, which must be the newest.
    pub fn put(&mut self, key: &[u8], main: i64) {
        let revision = Revision { main, sub: 0 };
        self.tree.update(key, |entry| {
            let version = entry.as_ref().and_then(|entry| entry.current()?.meta).map_or(1, |meta| meta.version + 1);
            write_entry(entry, revision, Some(Meta { created: main - version + 1, version, lease: 0 }))
        });
    }

    /// Removes a key.
    pub fn remove(&mut self, key: &[u8]) {
        self.tree.remove(key);
    }

    /// The revision of a key's last write.
    pub fn get(&self, key: &[u8]) -> Option<i64> {
        Some(self.tree.get(key)?.current()?.revision.main)
    }

    /// Scans `count` keys from `start`, as of revision `at`. Returns the sum of their revisions.
    pub fn range(&self, start: &[u8], count: usize, at: i64) -> i64 {
        let found = self.tree.range(start, Bound::Unbounded).filter_map(|(_, entry)| entry.at(at));
        found.take(count).map(|found| found.revision.main).sum()
    }
}

/// The applied state of a member: store, leases and watch hub, without log and network.
pub struct Member {
    machine: Arc<StateMachine>,
    /// The number of log entries applied so far.
    index: u64,
}

/// A committed log entry.
pub struct Entry(RaftEntry);

impl Member {
    /// Creates an empty member.
    ///
    /// # Errors
    /// Does not fail with in-memory storage.
    pub fn new() -> Result<Member> {
        let (store, saved) = Store::open(Arc::new(Mem::new()), HistoryOptions::default(), &mut |_, _| ())?;
        let lessor = Lessor::new(LessorOptions::default());
        let machine = StateMachine::new(Arc::new(store), saved, Vec::new(), lessor, Arc::new(|| Duration::ZERO), SLOW, Arc::default())?;
        Ok(Member { machine: Arc::new(machine), index: 0 })
    }

    fn store(&self) -> Arc<Store> {
        self.machine.store()
    }

    /// The log's next entry, with these commands.
    pub fn entry(&mut self, commands: Vec<Command>) -> Entry {
        self.index += 1;
        let payload = EntryPayload::Normal(Proposal::new(commands));
        Entry(RaftEntry { log_id: log_id(1, self.index), payload })
    }

    /// Applies an entry, as openraft does when no caller waits for the responses.
    ///
    /// # Errors
    /// Fails if the store has a fault.
    pub fn apply(&mut self, entry: Entry) -> Result<()> {
        self.machine.apply_entry(&entry.0, false).map(drop)
    }

    /// Runs a Txn on the store, without updating leases and watches.
    ///
    /// # Errors
    /// Fails if the request is rejected or the store has a fault.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse> {
        let store = self.store();
        let mut writer = store.begin();
        let response = txn::txn(&mut writer, request, &|_| false)?;
        drop(writer.finish());
        Ok(response)
    }

    /// Serves a Range, as the member and the KV service do together.
    ///
    /// # Errors
    /// Fails if the request is rejected or the store has a fault.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        let store = self.store();
        if let Some((result, revision)) = RangeResult::of_one(&store, request) {
            return RangeAnswer::new(result, None, false, header(revision)).collect();
        }
        let pin = store.pin(request.revision)?;
        let header = header(store.revision());
        let result = match RangeScan::new(request, pin.at(), HOLD_BYTES).start(&store) {
            Ok(result) => result?,
            // Not a failure: the scan needs more than its first step.
            Err(scan) => scan.run(&pin)?,
        };
        RangeAnswer::new(result, Some(pin), request.keys_only, header).collect()
    }

    /// Compacts at the newest revision and flushes everything, so that each round starts from the same state.
    ///
    /// # Errors
    /// Does not fail with in-memory storage.
    pub fn tidy(&mut self) -> Result<()> {
        let store = self.store();
        let revision = store.revision();
        if store.revisions().1 < revision {
            store.compact(revision)?;
        }
        let applied = Applied { log_id: Some(log_id_to_proto(log_id(1, self.index))), revision };
        store.history().commit(applied.encode_to_vec().into());
        while store.compact_step()?.is_some() {}
        while store.history().write_out()? {}
        while store.history().collect(STEP_BYTES)? {}
        store.history().sync()?;
        Ok(())
    }
}

/// Many clients, each with one watch, all on the same range.
pub struct Watchers {
    hub: Arc<WatchHub>,
    sessions: Vec<Session>,
    event: Event,
    out: BytesMut,
}

/// The responses caused by one event.
#[derive(Debug, PartialEq, Eq)]
pub struct Delivered {
    /// The number of responses.
    pub answers: usize,
    /// The number of distinct encodings of the event; a shared encoding counts once.
    pub encodings: usize,
    /// The total size of the responses.
    pub bytes: usize,
}

impl Watchers {
    /// Opens the watches. Each event will be a put of `kv`, whose key the request should cover.
    ///
    /// # Errors
    /// Does not fail with in-memory storage.
    pub fn new(count: usize, request: &WatchCreateRequest, kv: &KeyValue) -> Result<Watchers> {
        let member = Member::new()?;
        let store = member.store();
        let hub = Arc::new(WatchHub::new(store.revision(), Arc::default()));
        let mut sessions: Vec<Session> = (0..count).map(|_| Session::new(hub.clone(), store.clone())).collect();
        for session in &mut sessions {
            session.create(request);
            // Consume the `created` response.
            let _ = session.poll_next(&mut Context::from_waker(Waker::noop()))?;
        }
        let revision = Revision { main: store.revision(), sub: 0 };
        let event = Event { key: kv.key.clone(), revision, delete: false, kv: EncodedKv::encode(kv) };
        Ok(Watchers { hub, sessions, event, out: BytesMut::new() })
    }

    /// Publishes the event at a new revision, and encodes each watcher's response frame.
    ///
    /// # Errors
    /// Does not fail with in-memory storage.
    pub fn deliver(&mut self) -> Result<Delivered> {
        self.event.revision.main += 1;
        self.hub.publish(&Committed {
            revision: self.event.revision.main,
            events: vec![self.event.clone()],
            has_dropped_events: false,
            leases: Vec::new(),
        });
        let mut delivered = Delivered { answers: 0, encodings: 0, bytes: 0 };
        let mut last = None;
        for session in &mut self.sessions {
            let Poll::Ready(answer) = session.poll_next(&mut Context::from_waker(Waker::noop())) else { continue };
            let answer = answer?;
            let bodies = answer.bodies(session.store())?;
            let head = WatchResponse { header: Some(header(answer.revision)), watch_id: answer.watch_id, ..WatchResponse::default() };
            self.out.clear();
            self.out.reserve(bodies.iter().map(Bytes::len).sum::<usize>() + 128);
            encode_answer(&head, &bodies, &mut self.out)?;
            delivered.answers += 1;
            delivered.bytes += self.out.len();
            for body in bodies {
                // A shared encoding has the same address as the previous body.
                delivered.encodings += usize::from(last.replace(body.as_ptr()) != Some(body.as_ptr()));
            }
        }
        Ok(delivered)
    }
}

/// Encodes a unary response, with the gRPC length prefix.
///
/// # Errors
/// Fails if the message is too large for gRPC.
pub fn frame(message: &impl Message) -> Result<Bytes> {
    api::frame(message).map_err(|status| Error::Failed(status.message().to_owned()))
}

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { cluster_id: SOME_ID, member_id: SOME_ID, revision, raft_term: 2 }
}
