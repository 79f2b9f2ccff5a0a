//! A member's [`Budget`]: the sizes that follow from `memory-limit` and `max-connections`, and the counters that enforce them.
//!
//! Caches and queues get fixed shares of the memory. The state (the index of keys, and the leases) and the clients
//! [share](crate::budget::memory) the rest. Sizes are in MiB:
//!
//! | use | share | of 256 MiB | without a limit |
//! |---|---|---|---|
//! | sled (the database), threads, and buffers for peers and for background work | fixed | 32 | |
//! | the cache of values: by default up to half of this share, and the rest for fragmentation | an eighth | 32 | [`Config::value_cache`] |
//! | the cache of the log | a 64th | 4 | 16 |
//! | applied changes that are not on disk yet; a follower may hold twice as much as a leader | twice a 32nd | 16 | 64 |
//! | proposals that wait for the log | a 32nd | 8 | 32 |
//! | the state and the clients | the rest | 164 | |

use std::sync::Arc;

use super::Config;
use super::validate::invalid;
use crate::budget::connection_slots::{ConnectionSlots, SLOTS_MIN};
use crate::budget::memory::{CONNECTION_BYTES, Ceiling, ClientMemory};
use crate::error::Result;

/// Minimum of `memory_limit`: 128 MiB. [`Config::validate`] rejects a lower limit, which would leave next to nothing for keys and clients.
pub(crate) const MEMORY_LIMIT_MIN: usize = 128 << 20;

/// `memory_limit` must be at least this multiple of `max_request_bytes`, because a request is copied into the log, the state and events.
const REQUESTS_PER_LIMIT: usize = 32;

/// The memory that a member takes whatever its settings.
const BASE_BYTES: usize = 32 << 20;

/// The sizes that apply without `memory-limit`. They are also the maximums, however high the limit is.
const LOG_CACHE_BYTES_MAX: usize = 16 << 20;
const UNWRITTEN_BYTES_MAX: usize = 32 << 20;
const PROPOSAL_BYTES_MAX: usize = 32 << 20;

/// Minimum of [`Budget::unwritten_bytes`]. With less, clients' writes would be slowed before the background writer has even begun to write.
const UNWRITTEN_BYTES_MIN: usize = 8 << 20;

/// Allowance for a request's envelope and credentials.
const REQUEST_OVERHEAD: usize = 1 << 20;

/// The most connections by default.
pub(crate) const CONNECTIONS_MAX: usize = 60_000;

/// The descriptors for a member's files, listeners and outgoing connections.
const OWN_FILES: usize = 64;
/// The descriptors for the event loop of each thread.
const FILES_PER_THREAD: usize = 4;

/// By default, a quarter of the descriptors is left to the host program, but no more than this.
const HOST_FILES_MAX: usize = 4096;

/// The sizes of a member's caches and queues, and the counters of its clients' memory and connections.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// `usize::MAX` if none is set.
    pub memory_limit: usize,
    /// The size of the log's cache. A follower's appends also wait while this many bytes of earlier ones are unanswered.
    pub log_cache_bytes: usize,
    /// Writes wait while more than this many bytes of applied changes are not yet written to the state on disk.
    pub unwritten_bytes: usize,
    /// Writes wait while the queued proposals, or the entries that wait for the log's disk, exceed this.
    pub proposal_bytes: usize,
    pub memory: Arc<ClientMemory>,
    pub slots: Arc<ConnectionSlots>,
}

/// Budgets are equal if they have the same counters.
impl PartialEq for Budget {
    fn eq(&self, other: &Budget) -> bool {
        Arc::ptr_eq(&self.memory, &other.memory)
    }
}

impl Config {
    /// The most connections on all ports together: [`max_connections`](Config::max_connections), or else as many as the process's limit of
    /// open files allows, up to 60,000. That default reserves descriptors for the member's own files, and leaves a quarter of the limit (at
    /// most 4096) to the host program. With [`memory_limit`](Config::memory_limit), the default is at most one connection for each 64 KiB
    /// of that memory.
    pub fn max_connections(&self) -> usize {
        self.max_connections.unwrap_or_else(|| {
            let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
            let files = files.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX);
            // A connection takes an estimated `CONNECTION_BYTES`, so this keeps all connections within half of `memory_limit`.
            let by_memory = self.memory_limit.map_or(usize::MAX, |limit| limit / (2 * CONNECTION_BYTES));
            default_connections(files, self.threads()).min(by_memory)
        })
    }

    /// The memory at which the process would be killed: [`memory_ceiling`](Config::memory_ceiling), or else the limit of its cgroup.
    /// `None` without [`memory_limit`](Config::memory_limit).
    pub(crate) fn memory_ceiling(&self) -> Option<usize> {
        self.memory_limit?;
        self.memory_ceiling.or_else(|| usize::try_from(crate::system::memory_ceiling()?).ok())
    }

    /// The [shared](Self::share_budget) budget, or else one with new counters.
    pub(crate) fn budget(&self) -> Budget {
        if let Some(shared) = &self.shared_budget {
            return shared.clone();
        }

        let limit = self.memory_limit.unwrap_or(usize::MAX);
        // Two requests of the maximum size. The proposals get at least this much, up to `PROPOSAL_BYTES_MAX`.
        let request_bytes = self.max_request_bytes.saturating_add(REQUEST_OVERHEAD).saturating_mul(2);
        let log_cache_bytes = (limit / 64).min(LOG_CACHE_BYTES_MAX);
        let unwritten_bytes = (limit / 32).clamp(UNWRITTEN_BYTES_MIN, UNWRITTEN_BYTES_MAX);
        let proposal_bytes = (limit / 32).max(request_bytes).min(PROPOSAL_BYTES_MAX);

        // The value cache's share is an eighth of the limit, or the cache's configured size if that is larger, up to a quarter. The default
        // cache fills half of the eighth, and the other half is for freed memory that the allocator keeps.
        let cache_share = self.value_cache_bytes.unwrap_or(0).clamp(limit / 8, limit / 4);
        let fixed = BASE_BYTES + cache_share + log_cache_bytes + 2 * unwritten_bytes + proposal_bytes;
        // A client node or a proxy needs only `BASE_BYTES` as fixed memory. A process that runs a member needs all of `fixed`.
        let ceiling = self.memory_ceiling().map(|bytes| Ceiling::new(bytes, BASE_BYTES, fixed));
        Budget {
            memory_limit: limit,
            log_cache_bytes,
            unwritten_bytes,
            proposal_bytes,
            memory: Arc::new(ClientMemory::new(limit.saturating_sub(fixed)).with_ceiling(ceiling)),
            slots: ConnectionSlots::new(self.max_connections()),
        }
    }

    /// Makes this configuration and its clones use the same counters, as all ports of an embedded node must.
    pub(crate) fn share_budget(&mut self) {
        self.shared_budget = Some(self.budget());
    }

    /// Rejects a `memory-ceiling` that is set without a `memory-limit`, or is below that limit.
    pub(super) fn validate_ceiling(&self) -> Result<()> {
        match self.memory_ceiling.filter(|ceiling| self.memory_limit.is_none_or(|limit| *ceiling < limit)) {
            Some(ceiling) => {
                let expected = "it needs a memory-limit that does not exceed it, usually four fifths of it";
                Err(invalid("memory-ceiling", format!("{ceiling} bytes"), expected))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn validate_budget(&self) -> Result<()> {
        if let Some(connections) = self.max_connections.filter(|connections| *connections < SLOTS_MIN) {
            let expected = format!("it must be at least {SLOTS_MIN}, because peers and health checks keep a share");
            return Err(invalid("max-connections", connections, expected));
        }

        self.validate_ceiling()?;
        let Some(limit) = self.memory_limit else { return Ok(()) };
        if limit < MEMORY_LIMIT_MIN {
            return Err(invalid("memory-limit", format!("{limit} bytes"), format!("it must be at least {MEMORY_LIMIT_MIN} (128 MiB)")));
        }
        if self.max_request_bytes > limit / REQUESTS_PER_LIMIT {
            let least = self.max_request_bytes.saturating_mul(REQUESTS_PER_LIMIT);
            let expected = format!("it must be at least {REQUESTS_PER_LIMIT} times max-request-bytes, which is {least}");
            return Err(invalid("memory-limit", format!("{limit} bytes"), expected));
        }
        match self.value_cache_bytes.filter(|bytes| *bytes > limit / 4) {
            Some(bytes) => Err(invalid("value-cache-bytes", bytes, format!("it must be at most a quarter of memory-limit, {}", limit / 4))),
            None => Ok(()),
        }
    }
}

fn default_connections(files: usize, threads: usize) -> usize {
    let reserved = (files / 4).min(HOST_FILES_MAX) + OWN_FILES + FILES_PER_THREAD * threads;
    files.saturating_sub(reserved).clamp(SLOTS_MIN, CONNECTIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn default_connections_leave_descriptors_for_the_host_and_the_threads() {
        assert_eq!(default_connections(1024, 1), 700);
        assert_eq!(default_connections(1024, 64), 448);
        assert_eq!(default_connections(1024, 256), SLOTS_MIN);
        assert_eq!(default_connections(usize::MAX, 1), CONNECTIONS_MAX);
    }

    #[test]
    fn sizes_follow_the_memory_limit() {
        let config = Config::default().with_memory_limit(256 * MIB);
        let budget = config.budget();
        let sizes = [config.value_cache(), budget.log_cache_bytes, budget.unwritten_bytes, budget.proposal_bytes];
        assert_eq!(sizes.map(|bytes| bytes / MIB), [16, 4, 8, 8]);
        assert_eq!(budget.memory.bytes(), 164 * MIB);
    }

    #[test]
    fn tightest_valid_settings_leave_memory_for_clients() {
        let mut config = Config::default().with_memory_limit(MEMORY_LIMIT_MIN).with_max_connections(SLOTS_MIN);
        config.max_request_bytes = MEMORY_LIMIT_MIN / REQUESTS_PER_LIMIT;
        config.value_cache_bytes = Some(MEMORY_LIMIT_MIN / 4);
        config.validate().unwrap();
        assert!(config.budget().memory.bytes() >= MEMORY_LIMIT_MIN / 4);
    }

    #[test]
    fn only_a_shared_budget_is_the_same_for_clones() {
        let mut config = Config::default();
        assert_ne!(config.clone().budget(), config.budget());
        config.share_budget();
        assert_eq!(config.clone().budget(), config.budget());
    }
}
