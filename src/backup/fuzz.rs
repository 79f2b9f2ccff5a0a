//! Entry points for the fuzz targets of backups and imports.

use std::path::Path;

use super::{catalog, heartbeat, segment};
use crate::error::Result;

/// Reads the input as each kind of object of the shipped log, and as their names.
pub fn read_shipped_log(input: &[u8]) {
    segment::fuzz(input);
    assert!(heartbeat::Heartbeat::parse(input).is_none_or(|beat| heartbeat::Heartbeat::parse(beat.encode().as_bytes()) == Some(beat)));

    let objects: Vec<_> = String::from_utf8_lossy(input).lines().map(|name| (format!("{}/{name}", catalog::folder((1, 2))), 1)).collect();
    for segment in catalog::Catalog::of_objects(&objects).segments((1, 2)) {
        assert!(objects.contains(&(segment.name(), 1)));
    }
}

/// Reads an etcd database as a restore does.
///
/// # Errors
/// The same errors as a restore.
pub fn read_etcd_database(path: &Path) -> Result<()> {
    crate::etcd_data::EtcdSnapshot::open(path, false)?.finish().map(drop)
}

/// Reads an etcd WAL as an import does.
///
/// # Errors
/// The same errors as an import.
pub fn read_etcd_log(dir: &Path) -> Result<()> {
    crate::etcd_data::EtcdLog::open(dir, 0, None, Vec::new())?.entries(None).try_for_each(|entry| entry.map(drop))
}
