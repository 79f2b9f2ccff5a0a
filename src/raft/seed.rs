//! Writes the state and the log of a member that is not running, for a restore or for a conversion from etcd.
//!
//! The state records a given entry as its last applied entry, and the log begins after that entry, as if the member had been [sent a
//! snapshot](super::transfer).

use std::path::Path;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use prost::Message;

use super::log::{encode_vote, to_wal};
use super::machine::META_MEMBERSHIP;
use super::{LogId, Membership, RaftEntry, StoredMembership, Vote, encode_payload, log_id_to_proto, stored_membership_to_proto};
use crate::error::{Error, Result};
use crate::proto::internal;
use crate::state::snapshot::Item;
use crate::storage::history::{History, HistoryOptions, META_BYTES_MAX, META_NAME_BYTES_MAX, TAIL_BYTES_HIGH};
use crate::storage::sled::Sled;
use crate::storage::wal::{LogEntry, Wal, WalOptions, WriteCallback};
use crate::storage::{Backend, Record, Revision, files};
use crate::util::progress::Progress;

/// The target size of a batch of records or entries, in bytes. The last item in a batch may exceed it.
pub(crate) const BATCH_BYTES: usize = 2 << 20;

/// The memory that a record takes in a batch beyond its own bytes, as measured. For small records this is most of a batch's memory.
const RECORD_MEMORY_BYTES: usize = 200;

/// History options with a minimal cache, for a single pass, in which a larger cache would only waste memory.
pub(crate) const UNCACHED: HistoryOptions = HistoryOptions { cache_bytes: 1 << 20, unwritten_bytes: TAIL_BYTES_HIGH, log_barrier: None };

/// A metadata key and its value.
pub(crate) type Meta = (&'static [u8], Bytes);

/// The Raft state with which a member first starts.
pub(crate) struct Seed {
    /// The last log entry that the state has applied.
    last: LogId,
    membership: StoredMembership,
    vote: Vote,
}

impl Seed {
    /// Creates the seed of a member that has voted for `voted_for` in `term`. The vote does not record that candidate as elected, so the
    /// first leader is elected in a later term.
    pub fn new(last: LogId, membership: Membership, term: u64, voted_for: u64) -> Seed {
        Seed { last, membership: StoredMembership::new(Some(last), membership), vote: Vote::new(term, voted_for) }
    }

    /// The encoded position of the seed's state, at the given store revision.
    pub fn applied(&self, revision: i64) -> Bytes {
        applied(self.last, revision)
    }

    pub fn membership_meta(&self) -> Meta {
        (META_MEMBERSHIP, stored_membership_to_proto(&self.membership).encode_to_vec().into())
    }
}

/// Encodes the *position* of a state: its last applied entry, and the store revision after that entry.
pub(crate) fn applied(last: LogId, revision: i64) -> Bytes {
    internal::Applied { log_id: Some(log_id_to_proto(last)), revision }.encode_to_vec().into()
}

/// Writes a state into an empty directory and syncs it. The state consists of the items that `next` yields, followed by the metadata that
/// `finish` returns. `applied` is the state's encoded position. `next` must validate its items. `source` names the origin of the items in
/// errors.
///
/// # Errors
/// `Corrupt` if a metadata item is too large; `Io`; any error from `next` or `finish`.
pub(crate) fn write_state(
    path: &Path,
    source: &Path,
    applied: Bytes,
    progress: Option<&Progress>,
    next: &mut dyn FnMut() -> Result<Option<Item>>,
    finish: &mut dyn FnMut() -> Result<Vec<Meta>>,
) -> Result<()> {
    // The state is unused until it is complete, so it is opened without fsync, and all its files are synced once at the end.
    let backend: Arc<dyn Backend> = Arc::new(Sled::open_with(path, false)?);
    let (history, _) = History::open(backend.clone(), UNCACHED, &mut |_, _| Ok(()))?;
    let next = &mut || {
        let item = next()?;
        if let (Some(progress), Some(item)) = (progress, &item) {
            progress.add(item.content_bytes());
        }
        Ok(item)
    };

    // A second thread writes one batch while the next is read. The channel has no buffer, so the reader cannot run further ahead. The
    // writer exits when `copy_items` drops `filled`.
    std::thread::scope(|threads| {
        let (filled, batches) = mpsc::sync_channel(0);
        let history = &history;
        let write = move || batches.iter().try_for_each(|()| history.write_out().map(drop));
        let writer = crate::runtime::threads::spawn_scoped(threads, "quorate-restore", write);
        let writer = writer.map_err(|err| Error::io("start a thread to restore", source, err))?;
        let read = copy_items(history, source, &applied, next, filled);
        // The writer's error takes precedence, because a failed writer makes the reader fail too, with only `Stopped`.
        writer.join().unwrap_or_else(|_| Err(Error::Failed("the thread writing the restored state panicked".into()))).and(read)
    })?;

    for (name, value) in finish()? {
        history.put_meta(name, Some(value));
    }
    history.commit(applied);
    history.sync()?;
    drop(history);
    backend.close();
    files::sync_tree(path)
}

/// Adds the items to the history in memory, and signals `filled` after each batch, so that the other thread writes it. The caller commits
/// and writes the last, partial batch.
fn copy_items(
    history: &History,
    source: &Path,
    applied: &Bytes,
    next: &mut dyn FnMut() -> Result<Option<Item>>,
    filled: mpsc::SyncSender<()>,
) -> Result<()> {
    let mut bytes = 0;
    while let Some(item) = next()? {
        match item {
            Item::Meta { key, value } => {
                if key.len() > META_NAME_BYTES_MAX || key.len() + value.len() > META_BYTES_MAX {
                    let what = format!("{:?} is larger than this release supports", key.escape_ascii().to_string());
                    return Err(Error::Corrupt { path: source.to_owned(), offset: None, what });
                }
                bytes += key.len() + value.len();
                history.put_meta(&key, Some(value));
            }
            Item::Record { main, sub, tombstone, bytes: record } => {
                bytes += record.len() + RECORD_MEMORY_BYTES;
                history.append(Revision { main, sub }, Record { bytes: record, tombstone });
            }
        }
        if bytes >= BATCH_BYTES {
            history.commit(applied.clone());
            filled.send(()).map_err(|_| Error::Stopped)?;
            bytes = 0;
        }
    }
    Ok(())
}

/// Writes a log with the seed's vote, and with the entries that follow its state.
///
/// # Errors
/// `Io`, and the errors that `entries` yields.
pub(crate) fn write_log(path: &Path, seed: &Seed, entries: &mut dyn Iterator<Item = Result<RaftEntry>>) -> Result<()> {
    let (wal, _) = Wal::open(path, WalOptions::default())?;
    let mut write = || {
        durable(|done| wal.save_vote(encode_vote(&seed.vote), done))?;
        // Purging the empty log makes it begin after the state's last entry.
        durable(|done| wal.purge(to_wal(seed.last), done))?;
        let mut batch = Vec::new();
        let mut bytes = 0;
        for entry in &mut *entries {
            let RaftEntry { log_id, payload } = entry?;
            let payload = encode_payload(&payload);
            bytes += payload.len() + size_of::<LogEntry>();
            batch.push(LogEntry { id: to_wal(log_id), payload });
            if bytes >= BATCH_BYTES {
                durable(|done| wal.append(std::mem::take(&mut batch), done))?;
                bytes = 0;
            }
        }
        durable(|done| wal.append(batch, done))
    };
    write().and(wal.close())
}

/// Changes the log, and waits until the change is on disk.
fn durable(change: impl FnOnce(WriteCallback) -> Result<()>) -> Result<()> {
    let (sender, receiver) = mpsc::sync_channel(1);
    change(Box::new(move |result| drop(sender.send(result))))?;
    receiver.recv().unwrap_or(Err(Error::Stopped))
}
