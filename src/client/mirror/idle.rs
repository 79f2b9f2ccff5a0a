//! Uses a read to check that a mirrored prefix is unchanged. This is needed behind a server that ignores progress requests, such as etcd's
//! proxy.
//!
//! A mirror advances to a revision only when the watches of all its prefixes have reached it. Without progress notifications, the watch of
//! an idle prefix would therefore hold back the whole mirror. A prefix is unchanged since a revision if no key of it has been written
//! since, and it still has as many keys.
//!
//! # Caveats
//! - A read cannot see a key that was created and deleted again. The events of such a key need time to arrive, so a result is used only
//!   after [`QUIET_PERIOD`]. The watch must also have been open at the same server for that long. If the events come even later, the mirror
//!   has already advanced through revisions that should have had that key. The watches that quorate's proxy serves from the mirror then
//!   end, as after a restore.
//! - etcd's proxy may drop events. After [`MISMATCHES_MAX`] checks have found a change that no event reports, the keys are fetched again.
//! - etcd loads all keys of the prefix for such a read, so the checks are [paced](PAUSE_FACTOR).

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::client::resume::Opening;
use crate::client::{Client, revision_of};
use crate::proto::etcdserverpb::RangeRequest;

/// How long a watch has to be without events before a check, and again after it.
pub(super) const QUIET_PERIOD: Duration = Duration::from_millis(250);

/// The number of checks that may find a change without an event, before the keys are fetched again.
pub(super) const MISMATCHES_MAX: u32 = 20;

/// The pause after a round of checks, as a multiple of the time that its reads have taken.
const PAUSE_FACTOR: u32 = 10;

/// The longest such pause, because the reads may also have waited for an election.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A prefix to check. At the revision `since`, it had `keys` keys.
pub(super) struct IdleCheck {
    pub prefix: Bytes,
    pub since: i64,
    pub keys: i64,
    /// Identifies the watch at its server. The result does not count if the watch has been resumed since.
    pub opening: Opening,
}

pub(super) enum Finding {
    /// The prefix is unchanged from `since` up to this revision.
    UnchangedAt(i64),
    Changed,
}

/// Runs one round of checks, and then waits for [`QUIET_PERIOD`]. Returns the findings of the checks whose read has succeeded, and the
/// pause before the next round.
pub(super) async fn run(client: &Client, checks: Vec<IdleCheck>) -> (Vec<(IdleCheck, Finding)>, Duration) {
    let began = Instant::now();
    let mut findings = Vec::new();
    for check in checks {
        // One read answers both questions: `kvs` is empty unless a key was written since, and `count` covers all keys, regardless of
        // `min_mod_revision`. A failed read is skipped, because the mirror's periodic linearizable read reports the store's errors.
        let written = RangeRequest { min_mod_revision: check.since + 1, limit: 1, keys_only: true, ..RangeRequest::prefix(&check.prefix) };
        let Ok(response) = client.range(written).await else { continue };
        let is_unchanged = response.kvs.is_empty() && response.count == check.keys;
        findings.push((check, if is_unchanged { Finding::UnchangedAt(revision_of(&response.header)) } else { Finding::Changed }));
    }
    let pause = (began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);

    // Give late events time to arrive before the findings are used. The sleep fails only if the client has stopped.
    if client.sleep(QUIET_PERIOD).await.is_err() {
        findings.clear();
    }
    (findings, pause)
}
