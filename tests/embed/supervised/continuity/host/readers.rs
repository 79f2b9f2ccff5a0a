//! The model host's watches, caches and mirrors.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use harness::lock;
use quorate::ErrorKind;
use quorate::client::{Change, EventKind, ListUpdate, Mirror, WatchMessage};
use quorate::proto::KeyValue;
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use tokio::time::sleep;

use super::{END_TIMEOUT, Host, MIRRORED, PAUSE, Report, number_in};

const WATCH: &str = "the watch";
const CHANNEL_WATCH: &str = "the watch over the channel";
const CACHE: &str = "the watch cache";
const NODE_MIRROR: &str = "the node's mirror";
const OWN_MIRROR: &str = "the host's own mirror";

const READ_INTERVAL: Duration = Duration::from_millis(20);
const MIRROR_AGE_MAX: Duration = Duration::from_secs(15);

impl Host {
    pub(super) async fn keep_readers(&self) {
        let node_mirror = async {
            let mirror = self.node.mirror().unwrap();
            while self.checked("wait_for", mirror.wait_for(0).await).await.is_none() {}
            tokio::join!(self.read_mirror(NODE_MIRROR, mirror), self.follow_mirror(NODE_MIRROR, mirror));
        };
        let own_mirror = async {
            let mirror = self.create_mirror().await;
            tokio::join!(self.read_mirror(OWN_MIRROR, &mirror), self.follow_mirror(OWN_MIRROR, &mirror));
        };
        tokio::join!(self.watch(), self.watch_over_channel(), self.keep_cache(), node_mirror, own_mirror);
    }

    /// Creates a mirror right after a linearizable read. Without a quorum, a server's new mirror is readable but cannot be confirmed.
    async fn create_mirror(&self) -> Mirror {
        loop {
            let create = async { self.client().key(MIRRORED).get().await.and(self.client().mirror(MIRRORED).await) };
            let Some(mirror) = self.checked("mirror", create.await).await else { continue };
            if let Err(err) = mirror.get(MIRRORED).and_then(|read| read.no_older_than(MIRROR_AGE_MAX)) {
                self.violation(format!("a new mirror: {err}"));
            }
            return mirror;
        }
    }

    fn note_heartbeat(&self, watch: &'static str, kv: &KeyValue) {
        let mut state = lock(&self.state);
        state.heartbeats.insert(watch, number_in(&kv.value));
        state.delivered_heartbeats.insert(number_in(&kv.value));
    }

    /// Keeps a plain watch, and replaces it only after it has reported its end.
    async fn watch(&self) {
        loop {
            let since = self.epoch_start();
            let mut watcher = self.client().watch(WatchCreateRequest::key(self.heartbeat_key())).unwrap();
            let mut last_version = None;
            let mut last_revision = 0;
            while let Some(Some(message)) = self.checked("watch", watcher.next().await).await {
                let WatchMessage::Events(events) = message else { continue };
                for kv in events.into_iter().map(|event| event.kv) {
                    if let Some(last) = last_version.replace(kv.version).filter(|last| kv.version != last + 1) {
                        self.violation(format!("the watch went from version {last} to {kv:?}"));
                    }
                    self.note_heartbeat(WATCH, &kv);
                    last_revision = kv.mod_revision;
                }
            }

            let next = self.client().range(RangeRequest::key(self.heartbeat_key()).with_revision(last_revision + 1)).await;
            if !next.is_err_and(|err| err.kind() == ErrorKind::Compacted) {
                self.report_end(WATCH, since).await;
            }
        }
    }

    async fn watch_over_channel(&self) {
        let mut watches = WatchClient::new(self.node.channel());
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::key(self.heartbeat_key()))) };
        loop {
            if let Ok(mut responses) = watches.watch(stream::iter([create.clone()]).chain(stream::pending())).await {
                while let Ok(Some(response)) = responses.get_mut().message().await
                    && !response.canceled
                {
                    for event in response.events {
                        self.note_heartbeat(CHANNEL_WATCH, &event.kv.unwrap().decode().unwrap());
                    }
                }
            }
            sleep(PAUSE).await;
        }
    }

    async fn keep_cache(&self) {
        let mut updates = self.client().prefix(MIRRORED).list_then_watch();
        loop {
            let update = self.checked("list_then_watch", updates.next().await).await;
            let mut state = lock(&self.state);
            let cache = state.caches.entry(CACHE).or_default();
            match update {
                Some(ListUpdate::Snapshot(listing)) => *cache = listing.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect(),
                Some(ListUpdate::Events(events)) => {
                    for event in events {
                        match event.kind {
                            EventKind::Put => cache.insert(event.kv.key, event.kv.mod_revision),
                            EventKind::Delete => cache.remove(&event.kv.key),
                        };
                    }
                }
                _ => {}
            }
        }
    }

    async fn follow_mirror(&self, name: &'static str, mirror: &Mirror) {
        let mut changes = mirror.watch(MIRRORED);
        loop {
            let batch = self.checked(name, changes.next().await).await;
            let mut state = lock(&self.state);
            let cache = state.caches.entry(name).or_default();
            for change in batch.unwrap_or_default() {
                match change {
                    Change::Added(kv) | Change::Updated { new: kv, .. } => cache.insert(kv.key, kv.mod_revision),
                    Change::Removed(kv) => cache.remove(&kv.key),
                    other => panic!("{other:?}"),
                };
            }
        }
    }

    async fn read_mirror(&self, name: &str, mirror: &Mirror) {
        let mut revision = 0;
        let mut since = SystemTime::UNIX_EPOCH;
        loop {
            match mirror.get(self.heartbeat_key()) {
                Ok(read) => {
                    if read.revision < revision {
                        self.report(Report::RolledBack { subject: name.into(), since });
                    }
                    revision = read.revision;
                    since = read.confirmed.unwrap_or(since);
                }
                Err(err) => {
                    // If the node has ended, this is cancelled.
                    sleep(END_TIMEOUT).await;
                    self.violation(format!("failed to read {name}: {err:?}"));
                }
            }
            sleep(READ_INTERVAL).await;
        }
    }

    /// Checks that all readers show a heartbeat, and the other keys of that time, after a pause.
    pub(super) async fn inspect_readers(&self, heartbeat: u64) -> Result<(), String> {
        let list = async || {
            let listing = self.checked("list", self.client().prefix(MIRRORED).list().await).await.ok_or("failed to list")?;
            Ok::<BTreeMap<_, _>, String>(listing.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect())
        };
        let before = list().await?;
        sleep(PAUSE).await;
        let caches = lock(&self.state).caches.clone();
        let after = list().await?;

        for name in [CACHE, NODE_MIRROR, OWN_MIRROR] {
            let cache = caches.get(name).ok_or(format!("{name} is empty"))?;
            let is_between = |key| (before.get(key)..=after.get(key)).contains(&cache.get(key));
            if !before.keys().chain(cache.keys()).all(is_between) {
                return Err(format!("{name} has {cache:?}, and the store {before:?}"));
            }
        }
        let read = self.node.mirror().unwrap().get(self.heartbeat_key());
        read.and_then(|read| read.no_older_than(MIRROR_AGE_MAX)).map_err(|err| err.to_string())?;

        let state = lock(&self.state);
        if let Some(applied) = state.refused_heartbeats.intersection(&state.delivered_heartbeats).next() {
            self.violation(format!("the put of {applied} was applied, although its error said that nothing was done"));
        }
        match [WATCH, CHANNEL_WATCH].into_iter().find(|name| state.heartbeats.get(name) != Some(&heartbeat)) {
            Some(name) => Err(format!("{name} has delivered neither the last write nor its end")),
            None => Ok(()),
        }
    }
}
