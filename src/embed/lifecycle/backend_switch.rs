//! Detects a change of `KV_BACKEND`. The two backends are separate stores, so after a switch the node serves different data.
//!
//! The embedded store leaves `kv-state.json` in the data directory, and a client of an external etcd leaves the file [`ETCD_MARKER`].

use std::path::Path;

use crate::embed::bootstrap::node_dir::ETCD_MARKER;
use crate::embed::bootstrap::state_file;
use crate::embed::config::{Backend, EmbedConfig};
use crate::storage::files::{make_dir, write_whole};

/// Records the backend. If the data directory was used with the other backend, logs a warning and returns its text.
pub(in crate::embed) fn check(config: &EmbedConfig) -> Option<String> {
    let dir = &config.data_dir;
    let warning = match config.backend {
        Backend::Etcd => {
            mark(dir);
            dir.join(state_file::FILE).exists().then(|| {
                format!(
                    "KV_BACKEND is etcd, but this node has used the embedded store, whose keys are not in etcd. To migrate them, restore \
                     etcd from `etcdctl snapshot save FILE` at an embedded server (docs/migration.md). Then move `{}` away",
                    dir.display()
                )
            })
        }
        Backend::Embedded => dir.join(ETCD_MARKER).exists().then(|| {
            format!(
                "KV_BACKEND is embedded, but this node has used an external etcd, whose keys are not in the embedded store. To migrate \
                 them, run `quorate restore SNAPSHOT --node` with a snapshot of etcd (docs/migration.md). Then remove `{}`",
                dir.join(ETCD_MARKER).display()
            )
        }),
    };
    warning.inspect(|warning| tracing::warn!("the backend was switched: {warning}"))
}

/// Writes the marker if possible. A client of etcd needs no directory, so the default data directory is not created just for the marker.
fn mark(dir: &Path) {
    let is_wanted = dir.exists() || *dir != EmbedConfig::default().data_dir;
    if is_wanted
        && !dir.join(ETCD_MARKER).exists()
        && let Err(err) = make_dir(dir).and_then(|()| write_whole(dir, ETCD_MARKER, b"This node has run with KV_BACKEND=etcd.\n"))
    {
        tracing::debug!(error = %err, "failed to record the backend in the data directory");
    }
}
