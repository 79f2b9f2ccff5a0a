//! The backup format: a [snapshot](crate::state::snapshot), as returned by `Client::backup` and the Snapshot RPC.
//!
//! Backups do not use etcd's format, for three reasons. This format is read sequentially, so a backup in an object store is verified and
//! restored without a copy on disk. Each frame has a checksum, so an error locates the damage. And it is about a tenth smaller.

use std::io::{BufReader, Read};
use std::path::Path;

use super::ancestry::Lineage;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::{AlarmRequest, ResponseHeader};
use crate::proto::internal::{Timeline, TimelinePoint};
use crate::raft::members::{META_ATTRIBUTES, Members};
use crate::state::snapshot::{Decoder, Header, Item, Summary};

/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;

/// The bytes of a backup.
pub(super) type BackupSource = Box<dyn Read + Send>;

/// Returns a header with the cluster's id and committed revision. A backup that starts afterwards has at least this revision, unless it is
/// taken from a lagging member, such as a learner.
///
/// # Errors
/// Fails without a quorum, and at a learner.
pub(super) async fn committed(client: &Client) -> Result<ResponseHeader> {
    // The request lists the alarms. Unlike a read of keys, that is answered by a suspended cluster too.
    Ok(client.alarm(AlarmRequest::default()).await?.header.unwrap_or_default())
}

/// The origin of a backup, as recorded at its beginning.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub cluster_id: u64,
    /// The backup's place among the [timelines](crate::raft::timeline); `None` if the backup is damaged right after its header.
    pub lineage: Option<Lineage>,
}

/// The cluster ID and revision from the header of a backup. Errors name `path`.
///
/// # Errors
/// The same errors as [`verify`].
pub(crate) fn header(source: impl Read, path: &Path) -> Result<(u64, i64)> {
    let decoder = Decoder::new(BufReader::new(source), path)?;
    Ok((decoder.header().cluster_id, decoder.header().revision))
}

/// Reads the beginning of a backup: one frame, or most of its metadata if its [timeline](crate::raft::timeline) has not been given an id
/// yet. Damage in the part that is read after the header is not an error: it leaves `lineage` as `None`. Errors name `path`.
///
/// # Errors
/// The same errors as [`verify`].
pub(super) fn head(source: impl Read, path: &Path) -> Result<Head> {
    let mut decoder = Decoder::new(BufReader::new(source), path)?;
    let lineage = match read_lineage(&mut decoder, path) {
        Err(Error::Corrupt { .. }) => None,
        lineage => Some(lineage?),
    };
    Ok(Head { cluster_id: decoder.header().cluster_id, lineage })
}

/// Reads and verifies a whole backup. Errors name `path`.
///
/// # Errors
/// `Format` if the format is not supported, `Corrupt` if the backup is damaged, and `Io` if it cannot be read.
pub(super) fn verify(source: impl Read, path: &Path) -> Result<(Head, Summary)> {
    let mut decoder = reader(source, path)?;
    let lineage = Some(read_lineage(&mut decoder, path)?);
    Ok((Head { cluster_id: decoder.header().cluster_id, lineage }, decoder.finish()?))
}

fn read_lineage(decoder: &mut Decoder<impl Read>, path: &Path) -> Result<Lineage> {
    let members = read_members(decoder, path)?;
    Ok(lineage(decoder.header(), &members))
}

/// The header and the timeline of a backup.
///
/// # Errors
/// The same errors as [`verify`].
pub(super) fn timeline(source: impl Read, path: &Path) -> Result<(Header, Timeline)> {
    let mut decoder = Decoder::new(BufReader::new(source), path)?;
    let timeline = read_members(&mut decoder, path)?.timeline().clone();
    Ok((decoder.header().clone(), timeline))
}

/// Reads the timeline, which `Members` holds along with the members' attributes. If the timeline has no id, also reads those attributes.
/// Their *incarnations*, random ids of the members' data directories, then identify the cluster.
fn read_members(decoder: &mut Decoder<impl Read>, path: &Path) -> Result<Members> {
    let mut members = Members::default();
    // Metadata is sorted by name, and the timeline comes before the attributes. So stop as soon as the timeline has an id, or else at the
    // first item after the attributes.
    while members.timeline().id == 0
        && let Some(Item::Meta { key, value }) = decoder.next_item()?
        && (key[..] < *META_ATTRIBUTES || key.starts_with(META_ATTRIBUTES))
    {
        members.load(&key, &value).map_err(|what| Error::Corrupt { path: path.to_owned(), offset: None, what })?;
    }
    Ok(members)
}

/// The lineage of a backup with this header and these members. The header has whole seconds, so the time is rounded up to the end of that
/// second.
pub(super) fn lineage(header: &Header, members: &Members) -> Lineage {
    let timeline = members.timeline();
    let point = TimelinePoint {
        cluster_id: header.cluster_id,
        timeline: timeline.id,
        revision: header.revision,
        index: header.applied.index,
        created_ms: header.created_unix_s.saturating_mul(1000).saturating_add(999),
    };
    let incarnations = if timeline.id == 0 { members.incarnations() } else { timeline.incarnations.clone() };
    let forks = timeline.known_forks(header.cluster_id);
    let Timeline { predecessors, peer_urls, former_urls, .. } = timeline.clone();
    Lineage { point, predecessors, forks, incarnations, peer_urls, former_urls }
}

/// Returns a decoder for the items of a backup: metadata first, then the history. Items are unverified until all have been read.
///
/// # Errors
/// The same errors as [`verify`].
pub(super) fn reader<R: Read>(source: R, path: &Path) -> Result<Decoder<BufReader<R>>> {
    Decoder::new(BufReader::with_capacity(READ_BYTES, source), path)
}
