//! A backup store on an object store, with one object per backup. Requires the cargo feature `object-store`.
//!
//! ```text
//! s3://bucket/prefix/
//!   quorate-20261123T044012.345Z-r900.backup      visible only once the upload is complete
//!   last-try                                      when a backup was last attempted, and the result
//!
//! bytes -> a part of 8 MiB in memory -> uploaded -> ... -> the upload is completed -> the object is read back and verified
//! ```
//!
//! The `object_store` crate defines the URLs and the credential variables: `AWS_*` for `s3://`, `GOOGLE_*` for `gs://`, `AZURE_*` for
//! `az://`.
//!
//! A failed request is retried up to ten times. A throttled request is retried for as long as other requests succeed. Uploads get a SHA-256
//! checksum once the bucket asks for one, as buckets with Object Lock do.
//!
//! # Invariants
//! - An object becomes visible only when its upload completes. A failed backup aborts its upload and removes its object.
//! - A backup succeeds only after the restore code has read it back and verified it. The stores' own checksums are not enough: they vary by
//!   store, are sometimes absent, and do not show that the bytes sent were a valid backup.
//! - An upload buffers at most one part, plus the bytes of one `write` call.
//! - All requests run on a dedicated thread, each for at most [`REQUEST_TIMEOUT`] including retries, plus the time for its bytes at
//!   [`BYTES_PER_SECOND_MIN`]. The calling thread blocks until the request completes or shutdown begins.
//! - Only the code and message of an XML error response are logged, because the rest of the response may echo the request and its tokens.
//!   Any other response is logged as one short line, or not at all if it contains a word such as "token".
//! - Pending uploads are aborted before shutdown completes, if the store responds within [`ABORT_TIMEOUT_STOPPING`].
//!
//! # Caveats
//! - The store is not locked. If two processes back up at the same time, both backups are created and both processes apply retention; the
//!   later backup is kept. One backup overwrites the other only if both start in the same millisecond at the same revision, and both check
//!   the name before either has written.
//! - Between upload and verification, listings show an unverified backup. A crash at that point leaves that backup in place;
//!   `quorate backup list` verifies it.
//! - If the store refuses deletions, a damaged upload remains as a [`DISCARDED`] object. The upload remains listed if the store also
//!   refuses overwrites, or fails during the verification. Retention then counts it; the [shipper](super::shipper) verifies such a base.
//! - A crash during the upload leaves uploaded parts behind, and so does a shutdown while the store is unresponsive. Listings do not show
//!   those parts. Configure the bucket to remove incomplete uploads after a day.

use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use object_store::path::Path as Key;
use object_store::{GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::runtime::{Handle, Runtime};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::format::{self, BackupSource};
use super::heads::Heads;
use super::keys::{Keys, as_damage};
use super::store::{
    AFTER_DIGITS, ARCHIVED, BackupInfo, BackupKind, BackupStore, BackupWriter, LAST_TRY, LOG_FOLDER, LOG_OBJECTS_MAX, LastTry, PREFIX,
    check_revision, encrypting, free_name, is_missing, is_withheld,
};
use crate::config::BackupConfig;
use crate::error::{Error, Result};
use crate::util::progress::Progress;

mod settings;
#[cfg(test)]
mod tests;

use settings::{Stores, connect};

/// Bytes uploaded or read back per request; further writes block until the part is sent. Stores accept 10,000 parts per object, which
/// allows for backups of 80 GB.
const PART_BYTES: usize = 8 << 20;

/// Size of the first read of a backup; large enough for the header and the first frame, even if they are encrypted.
const HEADER_BYTES: u64 = 132 << 10;

/// Overwrites a backup that has failed its verification. Listings omit objects of this size, which is too small for a backup.
const DISCARDED: &str = "damaged upload; delete it\n";

/// Maximum number of objects under the prefix. Beyond this limit, listing fails, because the prefix must also be in use for other data.
const OBJECTS_MAX: usize = 100_000;

/// Maximum requests in flight for one reader. Each request blocks a calling thread, and has its own connection. At 100 ms per request,
/// reading the 4096 log segments that may follow a backup then takes 3 s.
const REQUESTS_MAX: usize = 128;

/// Maximum requests in flight when a listing reads the *head* of each backup: its header and the metadata after it, which name its cluster
/// and [timeline](crate::raft::timeline). The limit is lower, because a running node reads heads too, and shares its process with the host.
/// Reading 2000 heads takes 3 s.
const HEAD_REQUESTS_MAX: usize = 64;

/// The number of objects that a listing fetches per batch. For most stores this is one page.
const LIST_BATCH: usize = 1000;

/// Timeout for a request including retries, or for one batch of a listing. On expiry the backup fails. It exceeds the
/// three minutes for which `object_store` retries, so that the error names the cause.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(240);

/// The slowest link over which a backup still succeeds. A transfer that stalls fails much sooner, in the [HTTP client](super::http).
const BYTES_PER_SECOND_MIN: u64 = 4 << 10;

/// Extra time to wait for the request thread. After that, the thread is assumed to be blocked, for example on an unresponsive disk.
const THREAD_GRACE: Duration = Duration::from_secs(10);

/// Timeouts for aborting an upload, normally and during shutdown. On expiry the parts remain until the store removes them.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
const ABORT_TIMEOUT_STOPPING: Duration = Duration::from_secs(1);

/// Extra time that shutdown waits for an abort, to allow for a busy machine.
const ABORT_GRACE: Duration = Duration::from_millis(500);

/// Whether the caller blocks until a failed upload is cleaned up. Only `Wait` logs a failure of the cleanup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AbortMode {
    Wait,
    Background,
}

/// A [`BackupStore`] under a prefix in an object store.
pub(super) struct Bucket {
    client: Arc<BucketClient>,
    keys: Keys,
    /// The cached head of each backup, so that a listing need not read it again.
    heads: Arc<Heads>,
}

/// The object store, and the thread for its requests.
struct BucketClient {
    /// The URL as configured, without a trailing slash.
    url: String,
    prefix: Key,
    stores: Stores,
    /// Whether the store has refused an upload without a checksum.
    needs_checksums: AtomicBool,
    /// The runtime of the request thread, and the guard that stops it.
    runtime: Handle,
    _running: DropGuard,
    /// Uploads that are neither completed nor aborted.
    uploads: TaskTracker,
    progress: Progress,
    stop: CancellationToken,
}

impl Bucket {
    /// Creates the client without contacting the store.
    ///
    /// # Errors
    /// `Config` for an invalid URL or option, or a missing credential that the platform does not provide; `Io` if no thread can be started.
    pub fn open(url: &str, config: &BackupConfig, keys: Keys, stop: &CancellationToken) -> Result<Bucket> {
        let (stores, prefix) =
            connect(url, &config.store_options).map_err(|err| Error::Config(format!("the location of backups is {url:?}: {err}")))?;
        let dropped = CancellationToken::new();
        let until_dropped = dropped.clone().cancelled_owned();
        let serve = move |runtime: Runtime| {
            runtime.block_on(until_dropped);
            // Do not wait for hung requests.
            runtime.shutdown_background();
        };
        let started = crate::runtime::threads::spawn_runtime("quorate-backup", 1, serve);
        let (runtime, _) = started.map_err(|err| Error::io("start the thread for", url, err))?;
        let uploads = TaskTracker::new();
        let needs_checksums = AtomicBool::new(false);
        let client = BucketClient {
            url: url.to_owned(),
            prefix,
            stores,
            needs_checksums,
            runtime,
            _running: dropped.drop_guard(),
            uploads,
            progress: config.progress.clone().unwrap_or_default(),
            stop: stop.clone(),
        };

        // The cache of heads is shared with earlier clients of this URL. A restore would begin at the newest backup of a timeline, so evict
        // the heads of those backups. The next listing then reads them again, and shows whether they are still readable.
        let heads = config.cache.get::<Heads>(url, &keys.ids);
        heads.evict_newest();
        Ok(Bucket { client: Arc::new(client), keys, heads })
    }
}

impl BucketClient {
    fn key(&self, name: &str) -> Key {
        name.split_terminator('/').fold(self.prefix.clone(), |key, part| key.join(part))
    }

    fn name_of(&self, key: &Key) -> Option<String> {
        Some(key.prefix_match(&self.prefix)?.collect::<Key>().to_string())
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("{}/{name}", self.url))
    }

    /// The client for the next request: the one that sends checksums, once the store has asked for them.
    fn store(&self) -> Arc<dyn ObjectStore> {
        match &self.stores.with_checksums {
            Some(store) if self.needs_checksums.load(Ordering::Relaxed) => store.clone(),
            _ => self.stores.plain.clone(),
        }
    }

    /// Switches to uploads with checksums, if `error` asks for them by naming the header `Content-MD5`. Returns true if checksums were
    /// asked for and can be sent, even if another upload has already made the switch. The caller then repeats its upload once.
    fn enable_checksums(&self, error: &Error) -> bool {
        let is_demanded = self.stores.with_checksums.is_some() && error.to_string().to_ascii_lowercase().contains("content-md5");
        self.needs_checksums.fetch_or(is_demanded, Ordering::Relaxed);
        is_demanded
    }

    /// Runs a request on the request thread, and waits for the result.
    ///
    /// # Errors
    /// `Io`, which names the operation and the object, if the request fails; `Stopped` during shutdown.
    fn request<T, F>(&self, operation: &'static str, name: &str, request: impl FnOnce(Arc<dyn ObjectStore>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        self.transfer(operation, name, 0, request)
    }

    /// As [`request`](Self::request), for a request that sends or receives up to `bytes`. The timeout grows with the size.
    fn transfer<T, F>(&self, operation: &'static str, name: &str, bytes: u64, request: impl FnOnce(Arc<dyn ObjectStore>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let limit = REQUEST_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let (sender, receiver) = mpsc::sync_channel(1);
        let request = request(self.store());
        let stop = self.stop.clone();
        self.runtime.spawn(async move {
            let outcome = stop.run_until_cancelled(tokio::time::timeout(limit, request)).await;
            let _ = sender.send(outcome);
        });

        let timeout = || io::Error::new(io::ErrorKind::TimedOut, format!("the store did not answer within {limit:?}"));
        // The task sends `None` on shutdown. Otherwise its outer `Result` is that of the timeout, and the inner one that of the request.
        let outcome = match receiver.recv_timeout(limit + THREAD_GRACE) {
            Ok(Some(outcome)) => outcome.map_err(|_| timeout()).and_then(|outcome| outcome.map_err(io_error)),
            Err(RecvTimeoutError::Timeout) => Err(timeout()),
            Ok(None) => return Err(Error::Stopped),
            // The runtime lives as long as this client, so the task has panicked, as `object_store` does for an invalid URL or header.
            Err(RecvTimeoutError::Disconnected) => Err(io::Error::other("the request is invalid; check the store's URL and settings")),
        };
        self.progress.add_response();
        outcome.map_err(|err| Error::io(operation, self.path(name), err))
    }

    /// Checks whether an object exists. Fails like [`request`](Self::request).
    fn exists(&self, name: &str) -> Result<bool> {
        let key = self.key(name);
        match self.request("check for", name, move |store| async move { store.head(&key).await }) {
            Err(error) if is_missing(&error) => Ok(false),
            // The response to a HEAD request has no body, so only a GET learns why the store refuses.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => self.get(name, 0, 1).map(|_| true),
            found => found.map(|_| true),
        }
    }

    /// Lists the names and sizes of the objects below `folder` whose names sort within `names`. Fails beyond `limit` objects.
    fn list(&self, folder: &str, names: Range<&str>, limit: usize) -> Result<Vec<(String, u64)>> {
        let progress = self.progress.clone();
        let listing = self.store().list_with_offset(Some(&self.key(folder)), &self.key(names.start));
        let mut listing = listing.inspect(move |_| progress.add_response()).boxed();

        let mut objects = Vec::new();
        loop {
            let batch: Vec<ObjectMeta>;
            (batch, listing) = self.request("list", folder, move |_| async move {
                let batch = listing.by_ref().take(LIST_BATCH).try_collect().await?;
                Ok((batch, listing))
            })?;

            let is_last = batch.len() < LIST_BATCH;
            let batch: Vec<_> = batch.iter().filter_map(|object| Some((self.name_of(&object.location)?, object.size))).collect();
            // Stop early only if the batch is sorted. Some stores list in arbitrary order, and have to be read to the end.
            let is_beyond = batch.is_sorted() && batch.last().is_some_and(|(name, _)| name.as_str() >= names.end);
            objects.extend(batch.into_iter().filter(|(name, _)| names.contains(&name.as_str())));

            if objects.len() > limit {
                let why = format!("there are more than {limit} objects; use a separate prefix for backups, and let old ones be removed");
                return Err(Error::io("list", self.path(folder), io::Error::other(why)));
            }
            if is_last || is_beyond {
                if objects.len() > limit / 5 * 4 {
                    let folder = self.path(folder);
                    tracing::warn!(folder = %folder.display(), limit, "the bucket will soon have too many objects to list; keep fewer backups");
                }
                return Ok(objects);
            }
        }
    }

    /// Writes an object in one request.
    fn put(&self, name: &str, bytes: &Bytes) -> Result<()> {
        let send = || {
            let key = self.key(name);
            let payload = bytes.clone().into();
            self.transfer("write", name, bytes.len() as u64, move |store| async move { store.put(&key, payload).await.map(drop) })
        };
        send().or_else(|error| if self.enable_checksums(&error) { send() } else { Err(error) })
    }

    /// Spawns the cleanup of a failed upload. `cleanup` returns whether it succeeded. The request thread outlives the cleanup even if the
    /// caller drops this client.
    fn abort(self: &Arc<Self>, name: &str, cleanup: impl Future<Output = bool> + Send + 'static, mode: AbortMode) {
        let (sender, receiver) = mpsc::sync_channel(1);
        let stop = self.stop.clone();
        // The token makes a shutdown wait for this cleanup, and the clone keeps the request thread running.
        let guard = (self.uploads.token(), self.clone());
        self.runtime.spawn(async move {
            let mut cleanup = std::pin::pin!(tokio::time::timeout(ABORT_TIMEOUT, cleanup));
            let is_done = match stop.run_until_cancelled(&mut cleanup).await {
                Some(is_done) => is_done,
                None => tokio::time::timeout(ABORT_TIMEOUT_STOPPING, cleanup).await.and_then(|is_done| is_done),
            };
            let _ = sender.send(is_done.unwrap_or(false));
            drop(guard);
        });
        if mode == AbortMode::Wait && receiver.recv_timeout(ABORT_TIMEOUT + THREAD_GRACE) != Ok(true) {
            tracing::warn!(
                store = self.url,
                name,
                "cannot remove a failed backup: its object or unlisted parts may remain; check that the store allows deletions"
            );
        }
    }

    /// Reads up to `bytes` bytes of an object, from the offset `from`. Returns them, and the size of the whole object.
    fn get(&self, name: &str, from: u64, bytes: u64) -> Result<(Bytes, u64)> {
        let key = self.key(name);
        self.transfer("read", name, bytes, move |store| async move {
            let options = GetOptions::new().with_range(Some(from..from.saturating_add(bytes)));
            let object = match store.get_opts(&key, options).await {
                // An empty object has no valid range.
                Err(err) if from == 0 && err.to_string().contains("InvalidRange") => return Ok((Bytes::new(), 0)),
                object => object?,
            };
            let size = object.meta.size;
            Ok((object.bytes().await?, size))
        })
    }

    fn reader(self: &Arc<Self>, name: &str) -> ObjectReader {
        ObjectReader { client: self.clone(), name: name.to_owned(), position: 0, size: None, buffer: Bytes::new() }
    }
}

fn io_error(err: object_store::Error) -> io::Error {
    use object_store::Error as StoreError;
    let message = redacted(&err.to_string());
    let kind = match &err {
        _ if ARCHIVE_CODES.iter().any(|code| message.contains(code)) => ARCHIVED,
        StoreError::NotFound { .. } => io::ErrorKind::NotFound,
        StoreError::PermissionDenied { .. } | StoreError::Unauthenticated { .. } => io::ErrorKind::PermissionDenied,
        StoreError::AlreadyExists { .. } => io::ErrorKind::AlreadyExists,
        _ => io::ErrorKind::Other,
    };
    match REMEDIES.iter().find(|(signs, _)| signs.iter().any(|sign| message.contains(sign))) {
        Some((_, remedy)) => io::Error::new(kind, format!("{message}; {remedy}")),
        None => io::Error::new(kind, message),
    }
}

/// The error codes of S3 and Azure for an object in an archive tier.
const ARCHIVE_CODES: &[&str] = &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];

/// The remedies for common errors, each with the texts by which the error is recognised.
const REMEDIES: [(&[&str], &str); 4] = [
    (ARCHIVE_CODES, "the object is in an archive tier, and has to be retrieved from there first"),
    (&["RequestTimeTooSkewed", "Request date header too old"], "this machine's clock differs too much from the store's: correct it"),
    (&["AccessDenied", "AuthorizationPermissionMismatch"], "the credentials need permission to list, read, write and delete objects"),
    (&["UnknownIssuer"], "set SSL_CERT_FILE to a file with the store's certificate, or with that of its CA"),
];

/// Maximum length of an error message, and of a non-XML response quoted in that message.
const MESSAGE_BYTES: usize = 1000;
const RESPONSE_BYTES: usize = 200;

/// Markers that precede the store's response in an error message. The first marker is followed by the HTTP status.
const STATUS: &str = "Server returned non-2xx status code: ";
const RESPONSE: &str = "Server returned error response: ";

/// A response that contains one of these words may contain a secret.
const SECRETS: [&str; 9] = ["token", "secret", "password", "signature", "credential", "authorization", "assertion", "bearer", "key\""];

/// Strips secrets from an error message: keeps the code and message of an XML response, and one short line of any other response.
fn redacted(text: &str) -> String {
    let (before, xml) = text.split_at(text.find('<').unwrap_or(text.len()));
    let element = |name: &str| Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let elements: Vec<&str> = ["Code", "Message"].into_iter().filter_map(element).collect();

    // Split the text before any XML into the description of the error and a non-XML response. That response begins after `STATUS`, the HTTP
    // status and a colon, or else after `RESPONSE`. Without either marker it is empty.
    let status = before.find(STATUS).map(|at| at + STATUS.len());
    let status = status.and_then(|at| Some(at + before[at..].find(": ")? + 2));
    let response = status.or_else(|| before.find(RESPONSE).map(|at| at + RESPONSE.len())).unwrap_or(before.len());
    let (before, response) = before.split_at(response);

    let mut message = format!("{before}{}{}", redacted_response(response), elements.join(": ")).replace(char::is_control, " ");
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES));
    message
}

/// Collapses a non-XML response to one line, or hides it if it may contain a secret.
fn redacted_response(response: &str) -> String {
    let lower = response.to_ascii_lowercase();
    if SECRETS.iter().any(|secret| lower.contains(secret)) {
        return "(response hidden because it may contain a secret)".into();
    }
    let mut line = response.split_whitespace().collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(RESPONSE_BYTES));
    line
}

impl BackupStore for Bucket {
    fn responses(&self) -> u64 {
        self.client.progress.responses()
    }

    fn concurrency(&self) -> usize {
        REQUESTS_MAX
    }

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn path(&self, name: &str) -> PathBuf {
        self.client.path(name)
    }

    fn list(&self) -> Result<Vec<BackupInfo>> {
        // In a backup's name, `PREFIX` is followed by a digit, so list only that range of names. `AFTER_DIGITS` sorts just after `9`.
        let objects = self.client.list("", PREFIX..&format!("{PREFIX}{AFTER_DIGITS}"), OBJECTS_MAX)?;
        let objects = objects.into_iter().filter(|(_, bytes)| *bytes != DISCARDED.len() as u64);
        let backups = objects.filter_map(|(name, bytes)| BackupInfo::of_name(&name, self.client.path(&name), bytes));
        // `complete` adds each backup's head: from the cache, or else from the closure, which returns `None` for an unreadable backup.
        self.heads.complete(backups.collect(), HEAD_REQUESTS_MAX, |backup| {
            if backup.bytes == 0 {
                return Ok(None);
            }
            match self.open(&backup.name).and_then(|source| format::head(source, &backup.path)).map_err(as_damage) {
                Ok(head) => Ok(Some(head)),
                // The object was removed concurrently, or the store withholds it: it is in an archive tier, or access is denied.
                Err(error) if is_missing(&error) || is_withheld(&error) => Ok(None),
                // The store is unavailable, or shutdown has begun. Fail the listing, without reading the remaining heads.
                Err(err @ (Error::Io { .. } | Error::Stopped)) => Err(err),
                // The backup is damaged, or cannot be decrypted. With `None` it is still listed, but without its cluster and timeline.
                Err(_) => Ok(None),
            }
        })
    }

    fn create(&self, begun: SystemTime, kind: BackupKind) -> Result<Box<dyn BackupWriter>> {
        // If the store is unavailable, fail before requesting a snapshot from the member.
        self.client.exists(LAST_TRY)?;
        let client = self.client.clone();
        let buffer = BytesMut::new();
        let _guard = client.uploads.token();
        let keys = self.keys.clone();
        let writer = ObjectWriter { client, _guard, begun, kind, keys, buffer, sent: 0, header: None, upload: None, may_exist: false };
        encrypting(Box::new(writer), &self.keys)
    }

    fn open_raw(&self, name: &str) -> Result<BackupSource> {
        Ok(Box::new(self.client.reader(name)))
    }

    fn exists(&self, name: &str) -> Result<bool> {
        self.client.exists(name)
    }

    fn list_log(&self) -> Result<Vec<String>> {
        let prefix = self.client.key(LOG_FOLDER);
        let found = self.client.request("list", LOG_FOLDER, move |store| async move { store.list_with_delimiter(Some(&prefix)).await })?;
        let keys = found.common_prefixes.iter().chain(found.objects.iter().map(|object| &object.location));
        Ok(keys.filter_map(|key| self.client.name_of(key)).collect())
    }

    fn list_folder(&self, folder: &str, names: Range<&str>) -> Result<Vec<(String, u64)>> {
        let [start, end] = [names.start, names.end].map(|name| format!("{folder}/{name}"));
        self.client.list(folder, start.as_str()..end.as_str(), LOG_OBJECTS_MAX)
    }

    fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.client.put(name, &bytes)
    }

    fn remove(&self, name: &str) -> Result<()> {
        let key = self.client.key(name);
        match self.client.request("remove", name, move |store| async move { store.delete(&key).await }) {
            Err(error) if is_missing(&error) => Ok(()),
            outcome => outcome,
        }
    }

    fn write_last_try(&self, last: &LastTry) -> Result<()> {
        let written = self.client.put(LAST_TRY, &last.to_text().into());
        // After a failed backup the store is probably unavailable. That has already been logged, so drop this second error.
        if last.outcome.is_err() { Ok(()) } else { written }
    }

    fn cleaned_up(&self) -> BoxFuture<'_, ()> {
        let uploads = &self.client.uploads;
        uploads.close();
        Box::pin(async move {
            let _ = tokio::time::timeout(ABORT_TIMEOUT_STOPPING + ABORT_GRACE, uploads.wait()).await;
        })
    }
}

/// Reads an object in ranges. Each range is a separate request with its own timeout.
struct ObjectReader {
    client: Arc<BucketClient>,
    name: String,
    position: u64,
    /// The size of the object; `None` until the first response.
    size: Option<u64>,
    buffer: Bytes,
}

impl Read for ObjectReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() && self.size.is_none_or(|size| self.position < size) && !out.is_empty() {
            let wanted = if self.position == 0 { HEADER_BYTES } else { PART_BYTES as u64 };
            let (bytes, size) = self.client.get(&self.name, self.position, wanted).map_err(|err| match err {
                Error::Io { source, .. } => io::Error::new(source.kind(), source.to_string()),
                other => io::Error::other(other.to_string()),
            })?;
            if bytes.is_empty() && self.position < size {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the store returned an empty range before the end of the object"));
            }
            self.position += bytes.len() as u64;
            (self.buffer, self.size) = (bytes, Some(size));
        }
        let count = out.len().min(self.buffer.len());
        self.buffer.copy_to_slice(&mut out[..count]);
        Ok(count)
    }
}

/// A multipart upload. It is shared with requests on the request thread, which may be cancelled at any time.
type Upload = Arc<tokio::sync::Mutex<Box<dyn MultipartUpload>>>;

/// The name, cluster ID and revision of the object being uploaded.
#[derive(Clone)]
struct ObjectHeader {
    name: String,
    cluster_id: u64,
    revision: i64,
}

/// An object being uploaded.
struct ObjectWriter {
    client: Arc<BucketClient>,
    /// Keeps this upload counted as pending until it is completed or aborted.
    _guard: TaskTrackerToken,
    begun: SystemTime,
    kind: BackupKind,
    keys: Keys,
    /// Bytes not yet sent.
    buffer: BytesMut,
    sent: u64,
    /// The header, parsed from the first bytes written.
    header: Option<ObjectHeader>,
    /// The multipart upload. It is used only if the object has more than one part.
    upload: Option<Upload>,
    /// Whether an unverified object may exist under the name.
    may_exist: bool,
}

impl BackupWriter for ObjectWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.buffer.extend_from_slice(bytes);
        while self.buffer.len() > PART_BYTES {
            self.send_part(PART_BYTES).inspect_err(|_| self.abort(AbortMode::Wait))?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, min_revision: i64, stop: &CancellationToken) -> Result<BackupInfo> {
        self.complete(min_revision, stop).inspect_err(|error| {
            // The store may refuse deletions, so overwrite a damaged object first. A listing reads only its head, and would take it for a
            // good backup: the log would be shipped on top of it, and retention would remove others in its favour.
            if let (Error::Corrupt { .. } | Error::Format { .. }, Some(header)) = (error, &self.header) {
                let _ = self.client.put(&header.name, &DISCARDED.into());
            }
            self.abort(AbortMode::Wait);
        })
    }
}

impl ObjectWriter {
    /// Reads the header from the first bytes, and chooses a free name.
    fn header(&mut self) -> Result<ObjectHeader> {
        if let Some(header) = &self.header {
            return Ok(header.clone());
        }
        let path = self.client.path("(new backup)");
        let start = self.buffer[..self.buffer.len().min(HEADER_BYTES as usize)].to_vec();
        let (cluster_id, revision) = format::header(self.keys.decrypt(Box::new(io::Cursor::new(start)), &path)?, &path)?;
        let name = free_name(self.begun, revision, &self.kind.suffix(&self.keys), |name| self.client.exists(name))?;
        Ok(self.header.insert(ObjectHeader { name, cluster_id, revision }).clone())
    }

    /// Sends the first `bytes` bytes of the buffer as one part.
    fn send_part(&mut self, bytes: usize) -> Result<()> {
        let name = self.header()?.name;
        let part = self.buffer.split_to(bytes).freeze();
        match self.upload_part(&name, part.clone()) {
            // A multipart upload declares its checksum algorithm when it starts, so start a new upload.
            Err(error) if self.sent == 0 && self.client.enable_checksums(&error) => {
                self.abort(AbortMode::Wait);
                self.upload_part(&name, part)?;
            }
            outcome => outcome?,
        }
        self.sent += bytes as u64;
        Ok(())
    }

    fn upload_part(&mut self, name: &str, part: Bytes) -> Result<()> {
        let upload = match &self.upload {
            Some(upload) => upload.clone(),
            None => {
                let key = self.client.key(name);
                let begun =
                    self.client.request("start the upload of", name, move |store| async move { store.put_multipart(&key).await })?;
                self.upload.insert(Arc::new(tokio::sync::Mutex::new(begun))).clone()
            }
        };
        self.client.transfer("send", name, part.len() as u64, move |_| async move {
            let sent = upload.lock().await.put_part(part.into());
            sent.await
        })
    }

    /// Sends the remaining bytes, makes the object visible, and verifies it. An object of at most one part is written in a single request.
    fn complete(&mut self, min_revision: i64, stop: &CancellationToken) -> Result<BackupInfo> {
        let ObjectHeader { name, cluster_id, revision } = self.header()?;
        check_revision(revision, min_revision)?;
        if self.upload.is_some() && !self.buffer.is_empty() {
            self.send_part(self.buffer.len())?;
        }
        if stop.is_cancelled() {
            return Err(Error::Stopped);
        }

        // Set before the request, because the store may create the object even if the request fails here.
        self.may_exist = true;
        match self.upload.clone() {
            Some(upload) => {
                self.client.request("complete", &name, move |_| async move { upload.lock().await.complete().await.map(drop) })?;
                self.upload = None;
            }
            None => {
                let bytes = std::mem::take(&mut self.buffer).freeze();
                self.sent = bytes.len() as u64;
                self.client.put(&name, &bytes)?;
            }
        }

        let path = self.client.path(&name);
        let (head, stored) = format::verify(self.keys.decrypt(Box::new(self.client.reader(&name)), &path)?, &path).map_err(as_damage)?;
        // `stored.size` is the size of the plain text, so it equals the bytes sent only without encryption.
        let has_other_size = !self.keys.encrypts() && stored.size != self.sent;
        if (stored.header.cluster_id, stored.header.revision) != (cluster_id, revision) || has_other_size {
            return Err(Error::Corrupt {
                path,
                offset: None,
                what: "the backup read back from the store differs from the one uploaded".into(),
            });
        }
        self.may_exist = false;
        let info = BackupInfo::of_name(&name, path, self.sent).map(|info| info.with_head(head));
        info.ok_or_else(|| Error::Failed(format!("{name} is not the name of a backup")))
    }

    /// Aborts the upload and removes the object, if any.
    fn abort(&mut self, mode: AbortMode) {
        let upload = self.upload.take();
        let name = self.header.as_ref().map_or(String::new(), |header| header.name.clone());
        let object = self.may_exist.then(|| self.client.key(&name));
        self.may_exist = false;
        if upload.is_none() && object.is_none() {
            return;
        }
        let store = self.client.store();
        let cleanup = async move {
            let is_removed = |outcome| matches!(outcome, Ok(()) | Err(object_store::Error::NotFound { .. }));
            let mut all_removed = true;
            if let Some(upload) = upload {
                // This does not wait for a hung upload, because any request that held the lock has been cancelled.
                all_removed &= is_removed(upload.lock().await.abort().await);
            }
            if let Some(key) = object {
                all_removed &= is_removed(store.delete(&key).await);
            }
            all_removed
        };
        self.client.abort(&name, cleanup, mode);
    }
}

impl Drop for ObjectWriter {
    fn drop(&mut self) {
        // Drop must not block.
        self.abort(AbortMode::Background);
    }
}
