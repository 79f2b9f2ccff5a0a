//! A small store with a shipped log, and views of it that change or fail while they are read.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;
use tempfile::TempDir;

use crate::backup::catalog::{StoredSegment, folder, heartbeat_name};
use crate::backup::directory::BackupDirectory;
use crate::backup::format::BackupSource;
use crate::backup::heartbeat::Heartbeat;
use crate::backup::keys::Keys;
use crate::backup::segment::{Segment, Span, TimelineKey, fingerprint};
use crate::backup::store::{self, BackupInfo, BackupKind, BackupStore, BackupWriter, LastTry};
use crate::error::Result;
use crate::proto::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::Users;
use crate::proto::internal::{AuthChange, Command, Timeline, TimelinePoint};
use crate::raft::timeline::META_TIMELINE;
use crate::raft::{Payload, Proposal, encode_payload};
use crate::state::auth::Caller;
use crate::state::snapshot::{self, Header, Item};
use crate::storage::wal::{LogEntry, LogId};

pub const TIMELINE: TimelineKey = (7, 8);

/// A base at entry 2, a heartbeat at entry 3, and one segment for each entry up to [`Fixture::END`]. All entries are blank.
#[derive(Clone)]
pub struct Fixture {
    dir: Arc<TempDir>,
    pub(in crate::backup) store: Arc<dyn BackupStore>,
}

fn entry(term: u64, index: u64) -> LogEntry {
    LogEntry { id: LogId { term, node: 0, index }, payload: Bytes::from_static(&[0]) }
}

/// An entry that adds the user `root`, and enables authentication.
pub(in crate::backup) fn enabling_auth() -> Payload {
    let changes = [
        Change::UserAdd(AuthUserAddRequest { name: "root".into(), hashed_password: "$2a$04$hash".into(), ..Default::default() }),
        Change::UserGrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }),
        Change::Enable(AuthEnableRequest {}),
    ];
    let users = changes.into_iter().map(|change| Some(Users::AuthChange(AuthChange { change: Some(change) })));
    EntryPayload::Normal(Proposal::new(users.map(|users| Command { users, caller: Some(Caller::host()), ..Command::default() }).collect()))
}

impl Fixture {
    pub const END: u64 = 6;

    pub fn new() -> Fixture {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let fixture = Fixture { store: Arc::new(BackupDirectory::existing(dir.path())), dir };
        fixture.store.create_folder(&folder(TIMELINE)).unwrap();
        fixture.add_base(2);
        fixture.beat(3, 0);
        (1..=Fixture::END).for_each(|index| fixture.ship(1, index..index + 1));
        fixture
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn base(&self, index: u64) -> String {
        store::name(SystemTime::UNIX_EPOCH + Duration::from_secs(index), 1, ".base")
    }

    pub fn segment(&self, index: u64) -> String {
        format!("{}/{}", folder(TIMELINE), Span { first: index, last: index, term: 1, revision: 1 }.name())
    }

    /// Like [`new`](Self::new), after 19 earlier timelines with 2000 backups among them.
    pub fn aged() -> Fixture {
        let fixture = Fixture::new();
        let mut predecessors = Vec::new();
        for id in 100..119 {
            let timeline = Timeline { id, predecessors: predecessors.clone(), ..Timeline::default() };
            (0..106).for_each(|n| fixture.write_backup(&fixture.base(1000 * id + n), 1000, &timeline));
            predecessors.push(TimelinePoint { cluster_id: TIMELINE.0, timeline: id, revision: 1, index: 1000, created_ms: u64::MAX });
        }
        fixture.write_backup(&fixture.base(2), 2, &Timeline { id: TIMELINE.1, predecessors, ..Timeline::default() });
        fixture
    }

    pub fn add_base(&self, index: u64) {
        self.write_backup(&self.base(index), index, &Timeline { id: TIMELINE.1, ..Timeline::default() });
    }

    fn write_backup(&self, name: &str, index: u64, timeline: &Timeline) {
        let version = env!("CARGO_PKG_VERSION").into();
        let header = Header { cluster_id: TIMELINE.0, revision: 1, applied: entry(1, index).id, version, ..Header::default() };
        let meta = Item::Meta { key: META_TIMELINE.into(), value: timeline.encode_to_vec().into() };

        let mut bytes = Vec::new();
        snapshot::write(&header, [Ok(meta)], &mut bytes, Path::new("memory")).unwrap();
        std::fs::write(self.store.path(name), bytes).unwrap();
    }

    pub fn beat(&self, index: u64, at_ms: u64) {
        let beat = Heartbeat { index, at_ms, revision: 1, ..Heartbeat::default() };
        std::fs::write(self.store.path(&heartbeat_name(TIMELINE)), beat.encode()).unwrap();
    }

    /// Stores a segment of a member whose whole log has this term.
    pub fn ship(&self, term: u64, indexes: Range<u64>) {
        let previous = Some(fingerprint(&entry(term, indexes.start - 1)));
        let entries = indexes.map(|index| entry(term, index)).collect();
        self.write_segment(&Segment { timeline: TIMELINE, revision: 1, created_unix_s: 10, previous, entries });
    }

    /// Stores a segment with these entries after [`Fixture::END`]. It claims that they lead to `revision`.
    pub(in crate::backup) fn append(&self, payloads: &[Payload], revision: i64) {
        let previous = Some(fingerprint(&entry(1, Fixture::END)));
        let numbered = payloads.iter().zip(Fixture::END + 1..);
        let entries = numbered.map(|(payload, index)| LogEntry { payload: encode_payload(payload), ..entry(1, index) }).collect();
        self.write_segment(&Segment { timeline: TIMELINE, revision, created_unix_s: 10, previous, entries });
    }

    fn write_segment(&self, segment: &Segment) {
        let stored = StoredSegment { timeline: TIMELINE, span: segment.span(), is_encrypted: false, bytes: 0 };
        std::fs::write(self.store.path(&stored.name()), segment.encode()).unwrap();
    }

    /// Goes on as a leader does, until the first base and all of the first segments have expired.
    pub fn prune(&self) {
        for index in Fixture::END + 1..=Fixture::END + 2 {
            self.ship(1, index..index + 1);
            self.add_base(index);
        }
        let expired = (1..=Fixture::END).rev().map(|index| self.segment(index));
        for name in [self.base(2)].into_iter().chain(expired) {
            std::fs::remove_file(self.store.path(&name)).unwrap();
        }
    }

    /// A view that calls `before` ahead of each request, with the name of its object or folder. An error fails the request.
    pub(in crate::backup) fn with_hook(&self, before: impl Fn(&str) -> Result<()> + Send + Sync + 'static) -> Arc<dyn BackupStore> {
        Arc::new(View { inner: self.store.clone(), before: Box::new(before), omission: None, has_omitted: AtomicBool::new(false) })
    }

    /// A view in which the store is [pruned](Self::prune) before the request with this number, and the count of requests.
    pub(in crate::backup) fn pruned_before(&self, request: usize) -> (Arc<dyn BackupStore>, Arc<AtomicUsize>) {
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = requests.clone();
        let fixture = self.clone();
        // Requests of other threads must not see the pruning half done, or the run could not be repeated.
        let turn = std::sync::Mutex::new(());
        let view = self.with_hook(move |_| {
            let _turn = turn.lock().unwrap();
            if counted.fetch_add(1, Ordering::Relaxed) == request {
                fixture.prune();
            }
            Ok(())
        });
        (view, requests)
    }

    /// One view for each way in which a first listing can be incomplete.
    pub(in crate::backup) fn with_incomplete_listings(&self) -> Vec<Arc<dyn BackupStore>> {
        let names = (3..Fixture::END).map(|index| self.segment(index)).chain([self.base(2)]);
        let view = |omission| -> Arc<dyn BackupStore> {
            let before = Box::new(|_: &str| Ok(()));
            Arc::new(View { inner: self.store.clone(), before, omission: Some(omission), has_omitted: AtomicBool::new(false) })
        };
        names.map(Omission::Object).chain([Omission::Heads]).map(view).collect()
    }
}

enum Omission {
    Object(String),
    /// The beginnings of the backups cannot be read.
    Heads,
}

struct View {
    inner: Arc<dyn BackupStore>,
    before: Box<dyn Fn(&str) -> Result<()> + Send + Sync>,
    omission: Option<Omission>,
    has_omitted: AtomicBool,
}

impl View {
    fn omits(&self, name: &str) -> bool {
        matches!(&self.omission, Some(Omission::Object(omitted)) if omitted == name) && !self.has_omitted.swap(true, Ordering::Relaxed)
    }
}

impl BackupStore for View {
    fn list(&self) -> Result<Vec<BackupInfo>> {
        (self.before)("")?;
        let mut backups = self.inner.list()?;
        backups.retain(|backup| !self.omits(&backup.name));
        if matches!(self.omission, Some(Omission::Heads)) && !self.has_omitted.swap(true, Ordering::Relaxed) {
            backups = backups.into_iter().filter_map(|backup| BackupInfo::of_name(&backup.name, backup.path, backup.bytes)).collect();
        }
        Ok(backups)
    }

    fn list_log(&self) -> Result<Vec<String>> {
        (self.before)(store::LOG_FOLDER)?;
        self.inner.list_log()
    }

    fn list_folder(&self, folder: &str, names: Range<&str>) -> Result<Vec<(String, u64)>> {
        (self.before)(folder)?;
        let mut objects = self.inner.list_folder(folder, names)?;
        objects.retain(|(name, _)| !self.omits(name));
        Ok(objects)
    }

    fn open_raw(&self, name: &str) -> Result<BackupSource> {
        (self.before)(name)?;
        self.inner.open_raw(name)
    }

    fn exists(&self, name: &str) -> Result<bool> {
        self.inner.exists(name)
    }

    fn keys(&self) -> &Keys {
        self.inner.keys()
    }

    fn responses(&self) -> u64 {
        self.inner.responses()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.inner.path(name)
    }

    fn read_last_try(&self) -> Option<LastTry> {
        self.inner.read_last_try()
    }

    fn create(&self, _: SystemTime, _: BackupKind) -> Result<Box<dyn BackupWriter>> {
        panic!("a reader has made a backup")
    }

    fn put(&self, name: &str, _: Bytes) -> Result<()> {
        panic!("a reader has written {name}")
    }

    fn remove(&self, name: &str) -> Result<()> {
        panic!("a reader has removed {name}")
    }

    fn write_last_try(&self, _: &LastTry) -> Result<()> {
        panic!("a reader has recorded an attempt")
    }
}
