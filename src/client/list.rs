//! Consistent listings of keys: read page by page, read in full, or kept up to date by a watch.

use bytes::Bytes;
use prost::Message;

use super::events::{WatchEvent, WatchMessage, decode};
use super::in_flight::{ErrorPause, InFlight};
use super::resume::SeenHistory;
use super::streamed::{ItemSource, Streamed, impl_stream};
use super::watch::Watcher;
use super::{Client, Result, first_key, key_after, revision_of};
use crate::error::{ApplyError, Error, ErrorKind};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};

/// Maximum keys and bytes per page, unless the caller has set the request's `limit`. A page with more bytes is abandoned, and requested
/// again with fewer keys; only a page with a single key may exceed the size.
const PAGE_KEYS_MAX: i64 = 1000;
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Keys in the first page. They are few because the size of the values is not known yet, and the server builds even an abandoned page.
const FIRST_PAGE_KEYS: i64 = 32;

/// The number of keys to request next, after a page with `keys` and `bytes`: enough to fill half of `PAGE_BYTES_MAX`.
fn next_page_keys(keys: usize, bytes: usize) -> i64 {
    ((PAGE_BYTES_MAX / 2).saturating_mul(keys) / bytes.max(1)).clamp(1, PAGE_KEYS_MAX as usize) as i64
}

/// Maximum attempts at a listing whose revision is compacted while it is being read. After that the call fails.
const LIST_TRIES: u32 = 5;

/// The keys in a range at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The revision of the listing. A watch that starts at the next revision misses no event.
    pub revision: i64,
    /// The keys and values, sorted by key.
    pub kvs: Vec<KeyValue>,
}

/// The pages of a range, all at the same revision. Created by [`Client::pages`].
pub struct Pages {
    client: Client,
    /// The request for the next page; `None` at the end.
    request: Option<RangeRequest>,
    /// Whether the number of keys per page adapts to the size of the keys and values. It does if the caller has set no limit.
    is_sized: bool,
    revision: i64,
    read: InFlight<Result<RangeResponse>>,
    pause: ErrorPause,
}

impl std::fmt::Debug for Pages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pages").field("request", &self.request).field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl Pages {
    /// Returns the revision of all pages. It is 0 until the first page is read, unless the request specifies a revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The next page; `None` after the last one.
    ///
    /// Cancel-safe: the next call continues the read that is in flight.
    ///
    /// # Errors
    /// As [`Client::range`]; `Compacted` if the revision was compacted meanwhile. After an error the next call pauses for up to a
    /// second, and reads the same page.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>> {
        self.pause.wait(self.client.backend.timers()).await;
        self.read_page().await.inspect_err(|_| self.pause.record_error())
    }

    async fn read_page(&mut self) -> Result<Option<Vec<KeyValue>>> {
        let response = loop {
            let Some(request) = &mut self.request else { return Ok(None) };
            // A page of one key has no size limit, because it cannot be made smaller.
            let is_limited = self.is_sized && request.limit > 1;
            let read = || {
                let client = self.client.clone();
                let request = request.clone();
                async move { client.range_within(request, if is_limited { PAGE_BYTES_MAX } else { usize::MAX }).await }
            };
            // `finish` continues the read that a cancelled call has left in flight, or else starts one with `read`.
            match self.read.finish(read).await {
                Err(Error::Apply(ApplyError::ResponseTooLarge)) if is_limited => request.limit = (request.limit / 8).max(1),
                // A proxy receives a whole page before it sends any of it, so a page of unexpectedly large values can time out.
                Err(Error::Timeout) if is_limited && request.limit > FIRST_PAGE_KEYS => request.limit = FIRST_PAGE_KEYS,
                response => break response?,
            }
        };

        if self.revision == 0 {
            self.revision = revision_of(&response.header);
        }
        let kvs = response.kvs.iter().map(decode).collect::<Result<Vec<_>>>()?;
        self.request = match (kvs.last(), self.request.take()) {
            (Some(last), Some(request)) if response.more => {
                let limit = if self.is_sized { next_page_keys(kvs.len(), response.encoded_len()) } else { request.limit };
                Some(RangeRequest { key: key_after(&last.key), limit, revision: self.revision, ..request })
            }
            _ => None,
        };
        Ok((!kvs.is_empty()).then_some(kvs))
    }
}

/// # Lists
impl Client {
    /// Reads a range page by page, sorted by key, all at the revision of the first page. The request's limit is the number of keys per
    /// page. Without a limit, a page has at most 1000 keys and, if it comes from a remote member, 4 MiB.
    ///
    /// # Errors
    /// `Config` if the request has another sort order.
    pub fn pages(&self, request: RangeRequest) -> Result<Pages> {
        let by_key = request.sort_target == SortTarget::Key as i32;
        if !by_key || request.sort_order == SortOrder::Descend as i32 {
            return Err(Error::Config("pages are sorted by key in ascending order; remove the request's sort order".into()));
        }
        let is_sized = request.limit <= 0;
        let limit = if is_sized { FIRST_PAGE_KEYS } else { request.limit };
        let revision = request.revision.max(0);
        let request = Some(RangeRequest { limit, ..request });
        Ok(Pages { client: self.clone(), request, is_sized, revision, read: InFlight::default(), pause: ErrorPause::default() })
    }

    pub(super) async fn list_range(&self, request: RangeRequest) -> Result<Listing> {
        let mut tries = 1;
        loop {
            match self.list_once(request.clone()).await {
                Err(err) if err.kind() == ErrorKind::Compacted && tries < LIST_TRIES => tries += 1,
                outcome => return outcome,
            }
        }
    }

    pub(super) async fn list_once(&self, request: RangeRequest) -> Result<Listing> {
        let mut pages = self.pages(request)?;
        let mut kvs = Vec::new();
        while let Some(page) = pages.next().await? {
            kvs.extend(page);
        }
        Ok(Listing { revision: pages.revision(), kvs })
    }

    /// As [`Prefix::list_then_watch`](super::Prefix::list_then_watch), with all options of a watch: range, filters, `prev_kv`, progress
    /// notifications. The request's `start_revision` is ignored.
    pub fn list_then_watch_with(&self, request: WatchCreateRequest) -> ListWatch {
        ListWatch(Streamed::new(self.backend.timers().clone(), ListWatchState::new(self, request)))
    }

    /// The updates of [`Prefix::list_then_watch`](super::Prefix::list_then_watch), for a stream that has its own pause after errors.
    #[cfg(feature = "serde")]
    pub(super) fn updates(&self, prefix: Bytes) -> futures_util::stream::BoxStream<'static, Result<ListUpdate>> {
        let state = ListWatchState::new(self, WatchCreateRequest::prefix(prefix).with_progress_notify(true));
        Box::pin(futures_util::stream::unfold(state, |mut state| async move { Some((state.next().await, state)) }))
    }
}

/// An update of a [`ListWatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListUpdate {
    /// All keys at a revision. Replaces all earlier state: keys missing from the snapshot no longer exist.
    Snapshot(Listing),
    /// The changes since the last update.
    Events(Vec<WatchEvent>),
    /// All changes up to this revision were delivered.
    Progress {
        /// The revision.
        revision: i64,
    },
}

/// Keys and their changes: first a [snapshot](ListUpdate::Snapshot), then all later events. If the watch needs history that was compacted,
/// or the store was restored from a backup, there is another snapshot, and the watch continues from there. Created by
/// [`Prefix::list_then_watch`](super::Prefix::list_then_watch). It is also a [`Stream`](futures_util::Stream), which ends only after
/// [`Error::Stopped`].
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
/// use quorate::client::{EventKind, ListUpdate};
/// use std::collections::BTreeMap;
///
/// client.key("volumes/a").put("1").await?;
/// let mut updates = client.prefix("volumes/").list_then_watch();
/// let mut volumes = BTreeMap::new();
/// client.key("volumes/b").put("2").await?;
/// client.key("volumes/a").delete().await?;
/// while volumes.len() != 1 || volumes.contains_key("volumes/a".as_bytes()) {
///     match updates.next().await? {
///         ListUpdate::Snapshot(listing) => volumes = listing.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect(),
///         ListUpdate::Events(events) => {
///             for event in events {
///                 match event.kind {
///                     EventKind::Put => volumes.insert(event.kv.key, event.kv.value),
///                     EventKind::Delete => volumes.remove(&event.kv.key),
///                 };
///             }
///         }
///         _ => {} // progress notifications
///     }
/// }
/// # server.shutdown().await?;
/// # Ok(())
/// # })
/// # }
/// ```
pub struct ListWatch(Streamed<ListWatchState>);

impl_stream!(ListWatch => ListUpdate);

struct ListWatchState {
    client: Client,
    request: WatchCreateRequest,
    listing: InFlight<Result<Listing>>,
    /// `None` if the keys have to be listed first.
    watcher: Option<Watcher>,
}

impl ListWatch {
    /// Waits for the next update.
    ///
    /// Cancel-safe: nothing is lost if the future is dropped, and the next call continues a listing that is in flight.
    ///
    /// # Errors
    /// As [`Client::range`] and [`Watcher::next`]. After an error the next call pauses for up to a second, and lists the keys again.
    pub async fn next(&mut self) -> Result<ListUpdate> {
        self.0.next().await?.ok_or(Error::Stopped)
    }
}

impl ItemSource for ListWatchState {
    type Item = ListUpdate;

    async fn next_item(&mut self) -> Result<Option<ListUpdate>> {
        self.next().await.map(Some)
    }
}

impl ListWatchState {
    fn new(client: &Client, request: WatchCreateRequest) -> ListWatchState {
        ListWatchState { client: client.clone(), request, listing: InFlight::default(), watcher: None }
    }

    async fn next(&mut self) -> Result<ListUpdate> {
        loop {
            let Some(watcher) = &mut self.watcher else {
                let list = || {
                    let client = self.client.clone();
                    // An empty key in a watch request stands for the smallest possible key.
                    let key = first_key(&self.request.key);
                    let range_end = self.request.range_end.clone();
                    async move { client.list_range(RangeRequest { key, range_end, ..RangeRequest::default() }).await }
                };
                let listing = self.listing.finish(list).await?;

                // Tell the watch which listed key was written last, with the namespace added back. If the watch later finds that the store
                // lacks that write, the store was restored from a backup.
                let newest = listing.kvs.iter().max_by_key(|kv| kv.mod_revision).map(|kv| match &self.client.namespace {
                    Some(namespace) => KeyValue { key: namespace.prefixed(&kv.key), ..kv.clone() },
                    None => kv.clone(),
                });
                let seen = SeenHistory::of_listing(listing.revision, newest.as_ref());
                self.watcher = Some(self.client.watch_after(self.request.clone().with_start_revision(listing.revision + 1), seen));
                return Ok(ListUpdate::Snapshot(listing));
            };
            match watcher.next().await? {
                Some(WatchMessage::Events(events)) => return Ok(ListUpdate::Events(events)),
                Some(WatchMessage::Progress { revision }) => return Ok(ListUpdate::Progress { revision }),
                // List the keys again. `None` means that the watch has ended with an error, which the previous call has returned.
                Some(WatchMessage::Compacted { .. }) | None => self.watcher = None,
            }
        }
    }
}
