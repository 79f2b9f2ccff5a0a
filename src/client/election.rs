//! Elections: the first session in a [queue](super::queue) is the leader, and the value of its key is the value that it proclaims.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Mutex;

use super::events::{EventKind, WatchEvent, WatchMessage};
use super::in_flight::InFlight;
use super::queue::{QueueEntry, SessionQueue, head_of, queue_prefix};
use super::requests::copied;
use super::session::Session;
use super::streamed::{ItemSource, Streamed, impl_stream};
use super::watch::Watcher;
use super::{Client, Result};
use crate::error::Error;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, WatchCreateRequest};

/// An election in which a session can campaign. Created by [`Session::election`].
#[derive(Clone, Debug)]
pub struct Election {
    session: Session,
    name: Bytes,
}

impl Session {
    /// Returns the election with the given name.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election { session: self.clone(), name: copied(name) }
    }
}

impl Election {
    /// Campaigns with the given value, and waits until elected. If the future is dropped, the session leaves the queue in the background,
    /// on a best-effort basis. A session and its clones count as one candidate: a second call waits until the leadership of the first is
    /// resigned.
    ///
    /// # Errors
    /// As [`Session::lock`].
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut config = quorate::Config::default();
    /// # config.data_dir = Some(dir.path().into());
    /// # config.listen_client_urls.clear();
    /// # config.listen_peer_urls.clear();
    /// # let server = quorate::Server::start(config).await?;
    /// # let client = server.client();
    /// let session = client.session(10).await?;
    /// let lead = session.election("scheduler").campaign("node-1").await?;
    /// assert_eq!(client.leader_of("scheduler").await?.expect("a leader was elected").value, "node-1");
    /// lead.proclaim("node-1, ready").await?;
    /// lead.resign().await?;
    /// assert_eq!(client.leader_of("scheduler").await?, None);
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<Leadership> {
        SessionQueue::new(&self.session, &self.name)
            .lead(Some(copied(value)))
            .await
            .map(|entry| Leadership { entry, proclaiming: Arc::default() })
    }
}

/// Leadership of an election. Dropping it resigns in the background, on a best-effort basis; [`resign`](Self::resign) resigns immediately.
#[derive(Debug)]
#[must_use = "dropping a leadership resigns"]
pub struct Leadership {
    entry: QueueEntry,
    /// Concurrent proclamations take turns, because each would make the others retry.
    proclaiming: Arc<Mutex<()>>,
}

impl Leadership {
    /// The leader's key.
    pub fn key(&self) -> &Bytes {
        &self.entry.own.key
    }

    /// The fencing token, as [`Lock::revision`](super::Lock::revision): every later leader has a higher revision.
    pub fn revision(&self) -> i64 {
        self.entry.own.revision
    }

    /// The store revision at which this candidate was observed to be the leader.
    pub(super) fn elected_at(&self) -> i64 {
        self.entry.first_at
    }

    /// A transaction condition that holds only while this candidate is the leader.
    pub fn held_condition(&self) -> Compare {
        self.entry.own.held_condition()
    }

    /// The leader's session. Leadership is lost when the session is [lost](Session::lost). To learn also that the leader's key was deleted,
    /// use a [candidacy](Client::candidacy).
    pub fn session(&self) -> &Session {
        &self.entry.own.session
    }

    /// Announces a new value without a new election.
    ///
    /// # Errors
    /// `SessionLost` if this is no longer the leader; else as [`Client::txn`].
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<()> {
        let own = self.entry.own.clone();
        let proclaiming = self.proclaiming.clone();
        let value = copied(value);
        let proclaim = async move {
            let _turn = proclaiming.lock().await;
            own.put(value).await.map(drop)
        };
        // Run in a task, so that a caller which stops polling does not keep the mutex. If the client stops meanwhile, the outcome is
        // unknown.
        self.session().in_task(proclaim).await.map_err(Error::in_flight)
    }

    /// Gives up the leadership.
    ///
    /// # Errors
    /// As [`Lock::unlock`](super::Lock::unlock).
    pub async fn resign(self) -> Result<()> {
        self.entry.leave().await
    }
}

/// # Election results
impl Client {
    /// Returns the key and value of an election's leader, or `None` if there is no leader.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn leader_of(&self, election: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        Ok(head_of(self, election.as_ref()).await?.0)
    }

    /// Observes the leaders of an election and the values that they proclaim.
    pub fn observe(&self, election: impl AsRef<[u8]>) -> Observer {
        let client = self.clone();
        let name = copied(election);
        let events = VecDeque::new();
        let state = ObserverState { client, name, read: InFlight::default(), watcher: None, has_leader: false, events, last: None };
        Observer(Streamed::new(self.backend.timers().clone(), state))
    }
}

/// Observes an election. Created by [`Client::observe`]. It is also a [`Stream`](futures_util::Stream).
pub struct Observer(Streamed<ObserverState>);

impl_stream!(Observer => KeyValue);

struct ObserverState {
    client: Client,
    name: Bytes,
    /// The read of the queue's first key, and of the store's revision.
    read: InFlight<Result<(Option<KeyValue>, i64)>>,
    /// Watches the leader's key or, while there is no leader, the whole queue. `None` if the queue must be read first.
    watcher: Option<Watcher>,
    /// Whether `watcher` watches the leader's key, rather than the whole queue.
    has_leader: bool,
    /// Events of the watcher's last message that were not handled yet.
    events: VecDeque<WatchEvent>,
    /// The create and mod revision of the last leader that was returned.
    last: Option<(i64, i64)>,
}

impl Observer {
    /// Waits for a new leader, or for the leader to proclaim a new value; the first call returns the current leader. Short-lived leaders
    /// may be skipped, and the absence of a leader is not reported.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get) and [`Watcher::next`]. After an error, the next call pauses for up to a second and continues;
    /// values that were replaced meanwhile may be skipped.
    pub async fn next(&mut self) -> Result<KeyValue> {
        self.0.next().await?.ok_or(Error::Stopped)
    }

    /// As [`next`](Self::next), but also returns the revision of the store, and does not pause after an error.
    pub(crate) async fn next_at(&mut self) -> Result<(KeyValue, i64)> {
        self.0.source().next_at().await
    }
}

impl ItemSource for ObserverState {
    type Item = KeyValue;

    async fn next_item(&mut self) -> Result<Option<KeyValue>> {
        Ok(Some(self.next_at().await?.0))
    }
}

impl ObserverState {
    /// The next leader's key or its next value, with the revision at which that was seen.
    async fn next_at(&mut self) -> Result<(KeyValue, i64)> {
        loop {
            while let Some(event) = self.events.pop_front() {
                // The leader has gone. Drop the watch, so that the queue is read again below.
                if event.kind == EventKind::Delete {
                    self.watcher = None;
                    self.events.clear();
                } else {
                    let revision = event.kv.mod_revision;
                    if !self.has_leader {
                        // The first key in an empty queue is the leader's. Replace the watch of the queue with a watch of that key. The
                        // remaining events can be dropped, because the new watch redelivers those of that key.
                        self.events.clear();
                        self.watch_leader(&event.kv, revision);
                    }
                    if self.is_new(&event.kv) {
                        return Ok((event.kv, revision));
                    }
                }
            }

            let Some(watcher) = &mut self.watcher else {
                // Without a watch, read the queue. Then watch the leader's key or, if there is none, the whole queue.
                let read = || {
                    let client = self.client.clone();
                    let name = self.name.clone();
                    async move { head_of(&client, &name).await }
                };
                let (leader, revision) = self.read.finish(read).await?;
                let Some(leader) = leader else {
                    let queue = WatchCreateRequest::prefix(queue_prefix(&self.name));
                    self.watcher = Some(self.client.watch_after_read(queue, revision, None));
                    self.has_leader = false;
                    continue;
                };
                self.watch_leader(&leader, revision);
                if self.is_new(&leader) {
                    return Ok((leader, revision));
                }
                continue;
            };

            match watcher.next().await? {
                Some(WatchMessage::Events(events)) => self.events = events.into(),
                Some(WatchMessage::Progress { .. }) => {}
                Some(WatchMessage::Compacted { .. }) | None => self.watcher = None,
            }
        }
    }

    /// Watches the leader's key after a revision.
    fn watch_leader(&mut self, leader: &KeyValue, revision: i64) {
        self.has_leader = true;
        self.watcher = Some(self.client.watch_after_read(WatchCreateRequest::key(&leader.key), revision, Some(leader)));
    }

    /// Whether `leader` is another leader than the one that was returned last, or has proclaimed since. Also records it in `last`, so the
    /// caller must return it if the result is true.
    fn is_new(&mut self, leader: &KeyValue) -> bool {
        let now = Some((leader.create_revision, leader.mod_revision));
        std::mem::replace(&mut self.last, now) != now
    }
}
