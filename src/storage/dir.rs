//! The data directory: its layout, its lock, the identity of the member that it belongs to, and the small files beside that identity.
//!
//! ```text
//! <data-dir>/                 mode 0700
//!   member/
//!     LOCK                    locked exclusively while a server runs
//!     identity                format version, cluster id, member id, name and incarnation
//!     removed                 the member was removed from its cluster
//!     forced                  the progress of --force-new-cluster; see `Forcing`
//!     restored-at             the revision at which a restore created this member
//!     verdict                 whether this cluster joins another after a recovery, or has diverged from it; see `verdict_file`
//!     backup-store            the backup directory in which the member has seen its continuous backup
//!     peers                   the last known addresses of the other members
//!     peer-key                a copy of the cluster's peer key, for use while the state is closed or damaged
//!     lost-entries            the term and index of an entry that the member acknowledged and then lost; restricts its votes
//!     older-cluster           a peer knows this member with earlier data; see `member::older_cluster`
//!     retained-since          a revision and its time, for periodic compaction
//!     wal/                    the Raft log (elsewhere with --wal-dir)
//!       not-for-etcd.wal      an empty file that makes etcd exit instead of deleting the log
//!     wal-dir                 the location of the log, with --wal-dir; see `log_dir`
//!     state/                  the applied state
//!     rebuilding              state/ is incomplete: the member is fetching a snapshot to replace a damaged state
//!     state.damaged-<n>       a damaged state that was set aside for inspection; the server never reads it
//!     incoming-<id>           a snapshot that is being received from the leader; removed by the next start
//!   given-up-*.backup         a backup of data that a recovery discarded in favour of another cluster
//!   covered-*.backup          a backup of data that a mount has covered
//!   old-<time>/               the data that a restore, a conversion or an export has replaced
//! ```
//!
//! A parameter named `member` is the path `<data-dir>/member`.
//!
//! `identity` is a text file that ends in a checksum line, so that operators can read it and the server can distinguish corruption from a
//! directory written by another program:
//!
//! ```text
//! quorate 2
//! cluster cdf818194e3a8c32
//! member 8e9e05c52164694d
//! name default
//! joined yes                  (only for a member that joined an existing cluster)
//! incarnation 6a1f00c2d3b4e597
//! crc32c 5d1b3f0a
//! ```
//!
//! # The incarnation
//! A random number, generated when the directory is created. Members exchange their incarnations and store those of their peers. A member
//! that returns with the same id but a new directory has lost its votes and acknowledged entries; its peers detect this by the changed
//! incarnation. A directory without an incarnation is assigned one when its server next starts.
//!
//! # The peers file
//! `peers` has a line for each other member, with its id and peer URLs, and a checksum line as above. A member with a damaged state reads
//! it to fetch a snapshot from its peers. A damaged `peers` file is treated like a missing one.
//!
//! # Invariants
//! - A server takes the lock before it reads or writes any of the member's files. Only one server holds it at a time, in this process or
//!   another.
//! - `identity` is upgraded from format 1 when the directory is opened. While the member runs, only the scrubber writes it.
//! - A directory written by another program or by a newer release is refused and not changed. An etcd data directory is converted by the
//!   server before it is opened.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{DirLock, list_with_prefix, lock_file_in, make_dir, read_existing, remove_tree, scrub_whole, sync_dir, write_whole};
use super::log_dir::{self, LogOwner};
use crate::error::{Error, Result};
use crate::util::checksum::crc32c;

/// Version of the directory format. A release reads its own version and older ones. Version 2 may contain users and roles, which the first
/// release (version 1) would ignore, thereby giving every client full access.
const FORMAT_VERSION: u32 = 2;

const IDENTITY: &str = "identity";
const REMOVED: &str = "removed";
const FORCED: &str = "forced";
const PEERS: &str = "peers";
const PEER_KEY: &str = "peer-key";
const LOST_ENTRIES: &str = "lost-entries";
const REBUILDING: &str = "rebuilding";

/// Prefix of the names of damaged states that were set aside; a number follows.
const DAMAGED: &str = "state.damaged-";

/// Maximum number of damaged states to keep. Beyond this limit the oldest is removed, because further copies add little information, and
/// each takes as much disk space as the state.
const DAMAGED_MAX: usize = 3;

/// Prefix of the names of partially received snapshots.
const INCOMING: &str = "incoming-";

/// The identity of a member, chosen when its directory is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
    /// A single line; the configuration validates this.
    pub name: String,
    /// Whether the member joined an existing cluster. If so, it must never bootstrap a cluster.
    pub joined: bool,
    /// The incarnation of the data directory; see the module docs. 0 until one is assigned.
    pub incarnation: u64,
}

impl Identity {
    /// The identity that marks a log as belonging to this member.
    pub fn as_log_owner(&self) -> LogOwner {
        (self.member_id, self.incarnation)
    }
}

/// The progress of `--force-new-cluster`, as stored in the file `forced`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forcing {
    /// The member has begun to leave its cluster. The file holds that cluster's id, in hexadecimal.
    Begun { old_cluster: u64 },
    /// The flag was applied, and every start since has also had the flag. The file is empty.
    Done,
}

/// A data directory, locked by this server until it is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    member: PathBuf,
    wal: PathBuf,
    identity: Option<Identity>,
    /// The lock on `wal`; `None` if the log is inside the member's directory, where `lock` covers it.
    _log_lock: Option<DirLock>,
    lock: DirLock,
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it.
    ///
    /// # Errors
    /// - `Locked` when another server uses the directory.
    /// - `Format` when the directory was written by another program or a newer release.
    /// - `Corrupt` when `identity` is damaged.
    /// - `Removed` when the member was removed from its cluster.
    /// - `Config` when the member's log is not in `wal_dir`, and `DataMissing` when it is nowhere.
    /// - `Io`.
    pub fn open(dir: &Path, wal_dir: Option<&Path>) -> Result<DataDir> {
        // Refuse an embedded node's data directory, which has another layout. The string is the remedy that the error names.
        super::kind::refuse_node(dir, "start it with `quorate embed`, with KV_DATA_DIR and the node's other variables")?;
        // The host may change its working directory later.
        let absolute = |path: &Path| std::path::absolute(path).map_err(|err| Error::io("resolve", path, err));
        let member = absolute(&dir.join("member"))?;
        make_dir(&member)?;
        let lock = lock_file_in(&member, dir)?;
        if is_removed(&member) {
            return Err(Error::Removed);
        }

        // Data without an identity file was written by another program, such as etcd.
        let identity = identity_in(&member)?;
        if identity.is_none()
            && let Some(foreign) = first_with_data(&member, ["snap/db", "snap", "wal", "state"])?
        {
            let hint = if foreign == "snap/db" { ". It belongs to etcd; convert it with `quorate import`" } else { "" };
            let what = format!("member/{foreign} exists, but member/{IDENTITY} does not: this is not a quorate data directory{hint}");
            return Err(Error::Format { path: dir.to_owned(), what });
        }

        let wal = absolute(&log_dir::resolve(&member, wal_dir, identity.as_ref().map(Identity::as_log_owner))?)?;
        let log_lock = log_dir::lock(&member, &wal)?;

        if let Some(identity) = &identity {
            upgrade(&member, identity)?;
        }

        // Interrupted snapshot transfers restart from the beginning.
        for (_, path) in list_with_prefix(&member, INCOMING)? {
            fs::remove_file(&path).map_err(|err| Error::io("remove the partially received snapshot", &path, err))?;
        }
        Ok(DataDir { member, wal, identity, _log_lock: log_lock, lock })
    }

    /// The member's identity, or `None` in a new directory.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Writes the member's identity, durably. If the directory already has one, only the incarnation may differ.
    ///
    /// # Errors
    /// `Io`; the directory is then unchanged.
    pub fn set_identity(&mut self, identity: Identity) -> Result<()> {
        let same = |known: &Identity| Identity { incarnation: identity.incarnation, ..known.clone() } == identity;
        debug_assert!(self.identity.as_ref().is_none_or(same), "the identity {:?} is replaced by {identity:?}", self.identity);
        self.write_identity(identity)
    }

    fn write_identity(&mut self, identity: Identity) -> Result<()> {
        // A disk may have been mounted here while the member was waiting for its cluster. Do not overwrite the identity on that disk.
        self.lock.check_held(&self.member)?;
        write_whole(&self.member, IDENTITY, encode_identity(&identity).as_bytes())?;
        self.identity = Some(identity);
        Ok(())
    }

    /// The progress of `--force-new-cluster`; `None` if the file `forced` does not exist.
    ///
    /// # Errors
    /// `Io`.
    pub fn forcing(&self) -> Result<Option<Forcing>> {
        let path = self.member.join(FORCED);
        let Some(content) = read_existing(&path).map_err(|err| Error::io("read", &path, err))? else { return Ok(None) };
        let old_cluster = u64::from_str_radix(&String::from_utf8_lossy(&content), 16);
        Ok(Some(old_cluster.map_or(Forcing::Done, |old_cluster| Forcing::Begun { old_cluster })))
    }

    /// Durably sets or clears the value that [`forcing`](Self::forcing) returns.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_forcing(&self, forcing: Option<Forcing>) -> Result<()> {
        let path = self.member.join(FORCED);
        match forcing {
            Some(Forcing::Begun { old_cluster }) => write_whole(&self.member, FORCED, format!("{old_cluster:x}").as_bytes()),
            Some(Forcing::Done) => write_whole(&self.member, FORCED, b""),
            None if path.exists() => {
                fs::remove_file(&path).map_err(|err| Error::io("remove", &path, err))?;
                sync_dir(&self.member)
            }
            None => Ok(()),
        }
    }

    /// Durably changes the member's cluster id. Does nothing if the directory has no identity yet.
    ///
    /// # Errors
    /// `Io`; the directory is then unchanged.
    pub fn set_cluster(&mut self, cluster_id: u64) -> Result<()> {
        self.identity.clone().map_or(Ok(()), |identity| self.write_identity(Identity { cluster_id, ..identity }))
    }

    /// Durably changes the member's name. Does nothing if the directory has no identity yet.
    ///
    /// # Errors
    /// `Io`; the directory is then unchanged.
    pub fn set_name(&mut self, name: &str) -> Result<()> {
        self.identity.clone().map_or(Ok(()), |identity| self.write_identity(Identity { name: name.into(), ..identity }))
    }

    /// Records that the log, which must already exist, belongs to this member; see [`log_dir`].
    ///
    /// # Errors
    /// `Io`.
    pub fn claim_log(&self) -> Result<()> {
        self.identity.as_ref().map_or(Ok(()), |identity| log_dir::claim(&self.member, &self.wal, identity.as_log_owner()))
    }

    /// See [`peer_key`].
    pub fn peer_key(&self) -> Result<Option<Vec<u8>>> {
        peer_key(&self.member)
    }

    /// The last known ids and peer URLs of the other members, or `None` if they are unknown.
    pub fn peers(&self) -> Option<Vec<(u64, Vec<String>)>> {
        let path = self.member.join(PEERS);
        let read = read_existing(&path).inspect_err(|error| {
            tracing::warn!(path = %path.display(), %error, "failed to read the addresses of the other members");
        });
        let bytes = read.ok()??;
        let peers = decode_peers(&path, &bytes);
        if peers.is_none() {
            tracing::warn!(path = %path.display(), "the peers file is damaged; it will be rewritten after startup");
        }
        peers
    }

    /// Moves a damaged state aside for inspection, so that a new state can be built. The state must be closed. Returns the damaged state's
    /// new path, or `None` if the state was an incomplete rebuild, which is removed instead.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_state_aside(&self) -> Result<Option<PathBuf>> {
        let state = self.state();
        if is_rebuilding(&self.member) {
            // An earlier start has already set the damaged state aside, so `state` is only the incomplete replacement.
            return remove_tree(&state).map(|()| None);
        }

        let mut kept = damaged_states(&self.member)?;
        let number = kept.last().map_or(1, |(number, _)| number + 1);
        let aside = self.member.join(format!("{DAMAGED}{number}"));
        fs::rename(&state, &aside).map_err(|err| Error::io("set aside", &state, err))?;
        write_whole(&self.member, REBUILDING, b"")?;

        kept.push((number, aside.clone()));
        let surplus = kept.len().saturating_sub(DAMAGED_MAX);
        for (_, old) in kept.drain(..surplus) {
            match remove_tree(&old) {
                Ok(()) => tracing::warn!(path = %old.display(), kept = DAMAGED_MAX, "removed the oldest of the states that were set aside"),
                Err(error) => tracing::warn!(%error, "failed to remove a state that was set aside"),
            }
        }
        Ok(Some(aside))
    }

    /// Records that the state is complete again, after [`set_state_aside`](Self::set_state_aside). Does nothing if no rebuild is in
    /// progress.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_rebuilt(&self) -> Result<()> {
        if !is_rebuilding(&self.member) {
            return Ok(());
        }
        let path = self.member.join(REBUILDING);
        fs::remove_file(&path).map_err(|err| Error::io("remove", &path, err))?;
        sync_dir(&self.member)
    }

    /// Records that the member was removed from its cluster: the directory cannot be opened any more.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_removed(&self) -> Result<()> {
        self.lock.check_held(&self.member)?;
        write_whole(&self.member, REMOVED, b"")
    }

    /// The directory of the Raft log.
    pub fn wal(&self) -> &Path {
        &self.wal
    }

    /// The directory of the applied state.
    pub fn state(&self) -> PathBuf {
        self.member.join("state")
    }

    /// The directory `<data-dir>/member`, which the functions of this module take as `member`.
    pub fn member(&self) -> &Path {
        &self.member
    }
}

/// Whether the member in a `member` directory was removed from its cluster.
pub(crate) fn is_removed(member: &Path) -> bool {
    member.join(REMOVED).exists()
}

/// Whether the state in a `member` directory is incomplete, because it is being fetched from another member.
pub(crate) fn is_rebuilding(member: &Path) -> bool {
    member.join(REBUILDING).exists()
}

/// The first of `names` that is a file, or a directory with content other than `lost+found`. Empty directories do not count, because
/// deployment tools create and mount them in advance.
fn first_with_data<'a>(dir: &Path, names: impl IntoIterator<Item = &'a str>) -> Result<Option<&'a str>> {
    for name in names {
        let path = dir.join(name);
        if path.is_file() || (path.is_dir() && list_with_prefix(&path, "")?.iter().any(|(name, _)| name != "lost+found")) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Reads the identity in a `member` directory, without locking it. Returns `None` if there is no such file.
///
/// # Errors
/// `Corrupt`, `Format`, `Io`.
pub(crate) fn identity_in(member: &Path) -> Result<Option<Identity>> {
    let path = member.join(IDENTITY);
    let bytes = read_existing(&path).map_err(|err| Error::io("read", &path, err))?;
    bytes.map(|bytes| decode_identity(&path, &bytes)).transpose()
}

/// Verifies the identity in a `member` directory, bypassing the page cache, and writes it again if it is damaged.
///
/// # Errors
/// `Io`.
pub(crate) fn scrub_identity(member: &Path, identity: &Identity) -> Result<()> {
    scrub_whole(member, IDENTITY, encode_identity(identity).as_bytes(), |found| decode_identity(Path::new(IDENTITY), found).is_ok())
}

/// Verifies that the disk holds the result of [`set_peers`], and writes it again otherwise.
///
/// # Errors
/// `Io`.
pub(crate) fn scrub_peers(member: &Path, peers: &[(u64, Vec<String>)]) -> Result<()> {
    let content = encode_peers(peers).into_bytes();
    scrub_whole(member, PEERS, &content, |found| found == content)
}

/// Verifies that the disk holds the result of [`set_lost_entries`] for the term and index `id`, and writes it again otherwise.
///
/// # Errors
/// `Io`.
pub(crate) fn scrub_lost_entries(member: &Path, id: (u64, u64)) -> Result<()> {
    let content = encode_lost_entries(id).into_bytes();
    scrub_whole(member, LOST_ENTRIES, &content, |found| found == content)
}

/// Rewrites an `identity` of format 1, whose reader would serve the data without checking any user.
fn upgrade(member: &Path, identity: &Identity) -> Result<()> {
    let path = member.join(IDENTITY);
    if !fs::read(&path).map_err(|err| Error::io("read", &path, err))?.starts_with(b"quorate 1\n") {
        return Ok(());
    }
    match write_whole(member, IDENTITY, encode_identity(identity).as_bytes()) {
        // A member must start on a full disk, so that its keys can be deleted. The next start tries again.
        Err(err) if err.is_disk_full() => Ok(()),
        written => written,
    }
}

/// The file for a snapshot that is being received.
pub(crate) fn incoming(member: &Path, id: u64) -> PathBuf {
    member.join(format!("{INCOMING}{id:016x}"))
}

/// Stores the addresses of the other members in a `member` directory.
///
/// # Errors
/// `Io`; the file is then unchanged.
pub(crate) fn set_peers(member: &Path, peers: &[(u64, Vec<String>)]) -> Result<()> {
    write_whole(member, PEERS, encode_peers(peers).as_bytes())
}

/// The peer key in a `member` directory.
///
/// # Errors
/// `Io`.
pub(crate) fn peer_key(member: &Path) -> Result<Option<Vec<u8>>> {
    let path = member.join(PEER_KEY);
    read_existing(&path).map_err(|err| Error::io("read", &path, err))
}

/// Stores or removes the peer key in a `member` directory.
///
/// # Errors
/// `Io`.
pub(crate) fn set_peer_key(member: &Path, key: Option<&[u8]>) -> Result<()> {
    let path = member.join(PEER_KEY);
    match key {
        _ if peer_key(member).is_ok_and(|stored| stored.as_deref() == key) => Ok(()),
        Some(key) => write_whole(member, PEER_KEY, key),
        None => fs::remove_file(&path).map_err(|err| Error::io("remove", &path, err)),
    }
}

/// The damaged states that were set aside, with their numbers, oldest first.
fn damaged_states(member: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let found = list_with_prefix(member, DAMAGED)?.into_iter();
    let mut found: Vec<_> = found.filter_map(|(number, path)| Some((number.parse().ok()?, path))).collect();
    found.sort();
    Ok(found)
}

fn encode_identity(identity: &Identity) -> String {
    let Identity { cluster_id, member_id, name, joined, incarnation } = identity;
    let joined = if *joined { "joined yes\n" } else { "" };
    let incarnation = if *incarnation == 0 { String::new() } else { format!("incarnation {incarnation:016x}\n") };
    let ids = format!("cluster {cluster_id:016x}\nmember {member_id:016x}");
    with_checksum(format!("quorate {FORMAT_VERSION}\n{ids}\nname {name}\n{joined}{incarnation}"))
}

/// The term and index that [`set_lost_entries`] has stored.
///
/// # Errors
/// `Io`; `Corrupt`.
pub(crate) fn lost_entries(member: &Path) -> Result<Option<(u64, u64)>> {
    let path = member.join(LOST_ENTRIES);
    let Some(bytes) = read_existing(&path).map_err(|err| Error::io("read", &path, err))? else { return Ok(None) };
    let id = verify_checksum(&path, &bytes)?.trim_end().split_once(' ');
    let id = id.and_then(|(term, index)| Some((term.parse().ok()?, index.parse().ok()?)));
    id.map(Some).ok_or_else(|| damaged(&path, 0, "expected a term and an index"))
}

/// Stores the term and index of an entry that this member has acknowledged, but that its log no longer holds. Removes the file if `id` is
/// `None`.
///
/// # Errors
/// `Io`.
pub(crate) fn set_lost_entries(member: &Path, id: Option<(u64, u64)>) -> Result<()> {
    let path = member.join(LOST_ENTRIES);
    match id {
        Some(id) => write_whole(member, LOST_ENTRIES, encode_lost_entries(id).as_bytes()),
        None => super::files::if_existing(fs::remove_file(&path)).map_err(|err| Error::io("remove", &path, err)),
    }
}

fn encode_lost_entries((term, index): (u64, u64)) -> String {
    with_checksum(format!("{term} {index}\n"))
}

fn encode_peers(peers: &[(u64, Vec<String>)]) -> String {
    // URLs contain no spaces.
    with_checksum(peers.iter().map(|(id, urls)| format!("{id:016x} {}\n", urls.join(" "))).collect())
}

/// Adds the checksum line to a text.
fn with_checksum(text: String) -> String {
    let crc = crc32c(text.as_bytes());
    format!("{text}crc32c {crc:08x}\n")
}

/// Verifies a file's checksum line, and returns the text before it. `path` is only for the error.
fn verify_checksum<'a>(path: &Path, bytes: &'a [u8]) -> Result<&'a str> {
    let text = std::str::from_utf8(bytes).map_err(|err| damaged(path, err.valid_up_to(), "invalid UTF-8"))?;
    let at = text.rfind("crc32c ").ok_or_else(|| damaged(path, text.len(), "the checksum is missing"))?;
    let body = text.get(..at).unwrap_or_default();
    if with_checksum(body.to_owned()) != text {
        return Err(damaged(path, at, "the checksum does not match the text before it"));
    }
    Ok(body)
}

fn damaged(path: &Path, offset: usize, what: &str) -> Error {
    Error::Corrupt { path: path.to_owned(), offset: Some(offset as u64), what: what.to_owned() }
}

fn decode_peers(path: &Path, bytes: &[u8]) -> Option<Vec<(u64, Vec<String>)>> {
    let peer = |line: &str| {
        let mut words = line.split_whitespace();
        let id = u64::from_str_radix(words.next()?, 16).ok()?;
        Some((id, words.map(str::to_owned).collect()))
    };
    verify_checksum(path, bytes).ok()?.lines().map(peer).collect()
}

fn decode_identity(path: &Path, bytes: &[u8]) -> Result<Identity> {
    let body = verify_checksum(path, bytes)?;
    let field = |name: &str| body.lines().filter_map(|line| line.split_once(' ')).find(|(found, _)| *found == name).map(|(_, value)| value);
    // Check the version first, because a newer format may have other fields.
    let version: u32 =
        field("quorate").and_then(|text| text.parse().ok()).ok_or_else(|| damaged(path, 0, "the format version is missing"))?;
    if version > FORMAT_VERSION {
        let what = format!("format version {version} is newer than this release's, {FORMAT_VERSION}");
        return Err(Error::Format { path: path.to_owned(), what });
    }
    let number = |name: &str, what| field(name).and_then(|text| u64::from_str_radix(text, 16).ok()).ok_or_else(|| damaged(path, 0, what));
    Ok(Identity {
        cluster_id: number("cluster", "the cluster id is missing")?,
        member_id: number("member", "the member id is missing")?,
        name: field("name").ok_or_else(|| damaged(path, 0, "the name is missing"))?.to_owned(),
        joined: field("joined") == Some("yes"),
        incarnation: if field("incarnation").is_some() { number("incarnation", "the incarnation is not a number")? } else { 0 },
    })
}

/// Checks that any text with a valid checksum is either rejected or round-trips.
#[cfg(fuzzing)]
pub(crate) fn fuzz(input: &[u8]) {
    let path = Path::new(IDENTITY);
    let text = with_checksum(String::from_utf8_lossy(input).into_owned());
    let _ = verify_checksum(path, input);
    if let Some(peers) = decode_peers(path, text.as_bytes()) {
        assert_eq!(decode_peers(path, encode_peers(&peers).as_bytes()), Some(peers));
    }
    // `lines()` drops a trailing carriage return.
    if let Some(identity) = decode_identity(path, text.as_bytes()).ok().filter(|identity| !identity.name.ends_with('\r')) {
        assert_eq!(decode_identity(path, encode_identity(&identity).as_bytes()).ok(), Some(identity));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Identity {
        Identity { cluster_id: 7, member_id: u64::MAX, name: "a member".into(), joined: true, incarnation: 0x1f }
    }

    #[test]
    fn missing_incarnation_is_assigned() {
        let old = Identity { incarnation: 0, joined: false, ..sample() };
        assert!(matches!(decode_identity(Path::new(IDENTITY), encode_identity(&old).as_bytes()), Ok(identity) if identity == old));
        let dir = tempfile::tempdir().unwrap();
        let mut open = DataDir::open(dir.path(), None).unwrap();
        open.set_identity(old.clone()).unwrap();
        drop(open);
        let mut again = DataDir::open(dir.path(), None).unwrap();
        assert_eq!(again.identity(), Some(&old));
        let new = Identity { incarnation: 7, ..old };
        again.set_identity(new.clone()).unwrap();
        drop(again);
        assert_eq!(DataDir::open(dir.path(), None).unwrap().identity(), Some(&new));
    }

    #[test]
    fn identity_is_upgraded_once_when_the_directory_is_opened() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path(), None).unwrap().set_identity(sample()).unwrap();
        let path = dir.path().join("member").join(IDENTITY);
        let current = fs::read_to_string(&path).unwrap();
        fs::write(&path, with_checksum(current.replace("quorate 2", "quorate 1").split_once("crc32c").unwrap().0.to_owned())).unwrap();

        assert_eq!(DataDir::open(dir.path(), None).unwrap().identity(), Some(&sample()));
        assert_eq!(fs::read_to_string(&path).unwrap(), current);

        let upgraded = fs::File::open(&path).unwrap();
        DataDir::open(dir.path(), None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().ino(), upgraded.metadata().unwrap().ino());
    }

    #[test]
    fn damaged_identity_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(IDENTITY), "damaged").unwrap();
        scrub_identity(dir.path(), &sample()).unwrap();
        assert_eq!(identity_in(dir.path()).unwrap(), Some(sample()));
    }

    #[test]
    fn damaged_record_of_lost_entries_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(LOST_ENTRIES), "damaged").unwrap();
        scrub_lost_entries(dir.path(), (3, 70)).unwrap();
        assert_eq!(lost_entries(dir.path()).unwrap(), Some((3, 70)));
    }

    #[test]
    fn peers_round_trip_and_damaged_file_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let open = DataDir::open(dir.path(), None).unwrap();
        assert_eq!(open.peers(), None);
        let peers = vec![(7, vec!["http://a:1".to_owned(), "http://b:2".to_owned()]), (u64::MAX, Vec::new())];
        set_peers(open.member(), &peers).unwrap();
        assert_eq!(open.peers(), Some(peers.clone()));
        let good = encode_peers(&peers).into_bytes();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(decode_peers(Path::new(PEERS), &bad), None, "byte {at}");
        }
        set_peers(open.member(), &[]).unwrap();
        assert_eq!(open.peers(), Some(Vec::new()));
    }

    #[test]
    fn keeps_newest_damaged_states() {
        let dir = tempfile::tempdir().unwrap();
        let open = DataDir::open(dir.path(), None).unwrap();
        for round in 1..=DAMAGED_MAX + 2 {
            fs::create_dir(open.state()).unwrap();
            fs::write(open.state().join("db"), round.to_string()).unwrap();
            let aside = open.set_state_aside().unwrap().unwrap();
            assert_eq!(fs::read_to_string(aside.join("db")).unwrap(), round.to_string());
            assert!(!open.state().exists());
            // An incomplete replacement is removed, not kept.
            fs::create_dir(open.state()).unwrap();
            assert_eq!(open.set_state_aside().unwrap(), None);
            assert!(!open.state().exists());
            open.set_rebuilt().unwrap();
        }
        let kept: Vec<u64> = damaged_states(open.member()).unwrap().into_iter().map(|(number, _)| number).collect();
        assert_eq!(kept, [3, 4, 5]);
    }

    #[test]
    fn stores_identity_and_locks_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = DataDir::open(dir.path(), None).unwrap();
        assert_eq!(first.identity(), None);
        first.set_identity(sample()).unwrap();
        assert!(matches!(DataDir::open(dir.path(), None), Err(Error::Locked { .. })));
        drop(first);
        let again = DataDir::open(dir.path(), None).unwrap();
        assert_eq!(again.identity(), Some(&sample()));
        again.set_removed().unwrap();
        drop(again);
        assert!(matches!(DataDir::open(dir.path(), None), Err(Error::Removed)));
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(fs::metadata(dir.path().join("member")).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn rejects_other_wal_dir_when_log_exists() {
        let dir = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        let open = |wal: &Path| DataDir::open(dir.path(), Some(wal));
        open(elsewhere.path()).unwrap().set_identity(sample()).unwrap();
        let here = dir.path().join("member/wal");
        fs::create_dir(&here).unwrap();
        open(elsewhere.path()).unwrap();
        fs::write(here.join("0000000000000001.log"), b"x").unwrap();
        assert!(matches!(open(elsewhere.path()), Err(Error::Config(what)) if what.contains("without --wal-dir")));
        open(&here).unwrap();
        DataDir::open(dir.path(), None).unwrap();
    }

    #[test]
    fn detects_every_bit_flip() {
        let good = encode_identity(&sample()).into_bytes();
        assert!(matches!(decode_identity(Path::new(IDENTITY), &good), Ok(identity) if identity == sample()));
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(matches!(decode_identity(Path::new(IDENTITY), &bad), Err(Error::Corrupt { .. })), "byte {at}, bit {bit}");
            }
        }
    }

    #[test]
    fn leftovers_of_tools_and_crashes_do_not_prevent_a_start() {
        let dir = tempfile::tempdir().unwrap();
        let member = dir.path().join("member");
        for made_in_advance in ["snap", "wal/lost+found", "state"] {
            fs::create_dir_all(member.join(made_in_advance)).unwrap();
        }
        DataDir::open(dir.path(), None).unwrap().set_identity(sample()).unwrap();

        fs::write(member.join(format!("{IDENTITY}.new")), "quorate 2\nclus").unwrap();
        assert_eq!(DataDir::open(dir.path(), None).unwrap().identity(), Some(&sample()));
    }

    #[test]
    fn rejects_foreign_and_newer_directories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        fs::write(dir.path().join("member/snap/db"), b"bolt").unwrap();
        assert!(matches!(DataDir::open(dir.path(), None), Err(Error::Format { .. })));
        let newer = "quorate 3\nsomething new\n";
        let newer = format!("{newer}crc32c {:08x}\n", crc32c::crc32c(newer.as_bytes()));
        assert!(
            matches!(decode_identity(Path::new(IDENTITY), newer.as_bytes()), Err(Error::Format { what, .. }) if what.contains("version 3"))
        );
    }
}
