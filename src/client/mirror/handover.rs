//! Keeps a mirror readable while its node's member is stopped.
//!
//! If a member runs in this process, a mirror can read that member's store instead of keeping a copy. That member can stop while the node
//! keeps running, and there may be no other server to fetch the keys from, as during a recovery. So the mirror copies the keys from the
//! stopped member, switches to the copy, and waits for the reads in progress. Only then does the member close its files. The copy is not
//! updated: the mirror's follower task replaces it as soon as there is another source of the keys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{LocalCopy, MirrorSource, Shared, Switch, scan};
use crate::client::key_after;
use crate::client::local::{LocalBackend, StoreReader};
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::RangeRequest;
use crate::state::mvcc::replica::{Replica, ReplicaLoader};
use crate::util::sync::{lock, read};

/// Keys per read. They are few because each value may be large.
const PAGE_KEYS: i64 = 32;

/// How long the member waits for open *views*: the host's calls of `Mirror::read` that are in progress. After that, their reads may fail.
const VIEWS_TIMEOUT: Duration = Duration::from_secs(2);
const VIEWS_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl StoreReader for Shared {
    fn release(&self, member: &LocalBackend) {
        let is_member = |source: &MirrorSource| matches!(source, MirrorSource::Member(own) if own.is_same_member(member));
        // If the client has stopped too, the mirror is no longer readable anyway.
        if self.client.backend.timers().check().is_err() {
            return;
        }

        if is_member(&read(&self.source)) {
            // `is_member` is checked again at the switch, because the mirror may get another source during the copying. The 0 is the
            // revision up to which a proxy may show the copy to any caller: no access check has been made yet.
            match self.copy_from(member) {
                Ok(replica) => drop(self.install_if(MirrorSource::Copy(LocalCopy::new(replica, 0)), Switch::IfCaughtUp, is_member)),
                Err(Error::MirrorTooLarge { .. }) => drop(self.install_if(MirrorSource::TooLarge, Switch::Forced, is_member)),
                Err(err) => tracing::warn!(error = %err, "failed to copy the mirror from the stopped server: it has to be fetched first"),
            }
        }

        // Each open view holds a clone of this `Arc`. Later views get a new one, so only those that may read the member are waited for.
        let views = std::mem::take(&mut *lock(&self.views));
        let began = Instant::now();
        while Arc::strong_count(&views) > 1 && began.elapsed() < VIEWS_TIMEOUT {
            std::thread::sleep(VIEWS_POLL_INTERVAL);
        }
    }
}

impl Shared {
    /// Copies the mirrored prefixes at the member's newest revision.
    fn copy_from(&self, member: &LocalBackend) -> Result<Replica> {
        let pin = self.readable_store(member)?.pin(0)?;
        let mut loader = ReplicaLoader::new(self.bytes_max)?;
        for prefix in &self.prefixes {
            let mut request = RangeRequest::prefix(prefix).with_limit(PAGE_KEYS);
            loop {
                let page = scan(&pin, &request)?.key_values()?;
                let Some(last) = page.last() else { break };
                request.key = key_after(&last.key);
                loader.add(page)?;
            }
        }

        loader.sort();
        while loader.step()? {}
        loader.finish(pin.at())
    }
}
