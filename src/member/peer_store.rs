//! Peer addresses, stored outside the state database, so that a member with a damaged database can fetch a snapshot from its peers.
//!
//! ```text
//! membership: a, b, c (this is c)  ->  peers: a http://..., b http://...
//! ```
//!
//! The file follows the latest membership in this member's log asynchronously, so its addresses may be stale and are only a starting point.
//! Nothing waits for the write, and a failed write is not fatal. Nothing is written if another directory has been mounted at the member's
//! path since startup.

use std::sync::{Arc, Mutex};

use super::context::MemberContext;
use crate::error::Result;
use crate::raft::Membership;
use crate::storage::dir;
use crate::storage::files::HeldDir;
use crate::util::shortage::outlast;
use crate::util::sync::lock;

type Peers = Vec<(u64, Vec<String>)>;

/// Persists the other members' addresses in the background.
pub(super) struct PeerStore {
    dir: Arc<HeldDir>,
    newest: Mutex<Peers>,
    /// The file's contents; `None` if unknown. Locked during a write.
    stored: Mutex<Option<Peers>>,
}

impl PeerStore {
    pub fn new(dir: Arc<HeldDir>) -> Arc<PeerStore> {
        Arc::new(PeerStore { dir, newest: Mutex::default(), stored: Mutex::default() })
    }

    /// Stores the other members' addresses, if this member is in `membership`.
    pub fn save(self: &Arc<Self>, ctx: &Arc<MemberContext>, membership: &Membership) {
        let own = ctx.id();
        if membership.get_node(&own).is_none() {
            return;
        }

        let others = membership.nodes().filter(|(id, _)| **id != own);
        *lock(&self.newest) = others.map(|(&id, member)| (id, member.peer_urls.clone())).collect();

        let store = self.clone();
        let write = move || store.write();
        let writing = ctx.clone();
        ctx.spawn(async move {
            // `outlast` retries while the process is short of file descriptors or threads.
            if let Err(err) = outlast(|| async { writing.blocking(write.clone()).await? }).await {
                tracing::warn!(error = %err, "failed to store the addresses of the other members");
            }
        });
    }

    /// Verifies the file on the disk, and writes it again if it is damaged. Blocks on the disk.
    pub fn scrub(&self) -> Result<()> {
        lock(&self.stored).as_ref().map_or(Ok(()), |peers| dir::scrub_peers(self.dir.checked_path()?, peers))
    }

    /// Always writes the latest peers, because concurrent calls may run out of order.
    fn write(&self) -> Result<()> {
        let mut stored = lock(&self.stored);
        let newest = lock(&self.newest).clone();
        if stored.as_ref() == Some(&newest) {
            return Ok(());
        }

        dir::set_peers(self.dir.checked_path()?, &newest)?;
        *stored = Some(newest);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn other_directory_at_the_path_is_not_written() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("member");
        fs::create_dir(&path).unwrap();
        let store = PeerStore::new(Arc::new(HeldDir::open(path.clone())));
        let files_after_saving = |peer: u64| {
            *lock(&store.newest) = vec![(peer, vec!["http://127.0.0.1:2380".into()])];
            let _ = store.write();
            fs::read_dir(&path).unwrap().count()
        };
        assert_eq!(files_after_saving(1), 1);

        fs::rename(&path, root.path().join("hidden")).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(files_after_saving(2), 0);
    }
}
