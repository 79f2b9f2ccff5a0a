//! The ledger in the [cluster record](super::record): the credentials that operators were given, and the revocations that are still needed.
//!
//! # Invariants
//! - Merging is commutative and idempotent, and never undoes a revocation.
//! - An entry stays until its certificate has expired.

use std::time::{Duration, SystemTime};

use crate::embed::bootstrap::paxos::NodeId;
use crate::error::{Error, Result};
use crate::proto::node::{Credentials, Ledger};
use crate::status::unix_ms;

/// How long an entry stays after its expiry, because clocks differ.
const EXPIRY_MARGIN: Duration = Duration::from_secs(24 * 3600);

/// Maximum unexpired entries. Beyond it, no credentials are issued and no nodes are removed.
const ENTRIES_MAX: usize = 16_384;

/// From this size on, expired entries are dropped. Until then, a wrong clock cannot cause a revocation to be forgotten.
const PRUNE_THRESHOLD: usize = 1024;

impl Ledger {
    pub(super) fn merge(&mut self, other: &Ledger) {
        other.entries.iter().for_each(|(id, entry)| self.insert(id.clone(), entry.clone()));
        self.prune(other.pruned_before_ms);
    }

    pub(super) fn insert(&mut self, id: String, new: Credentials) {
        if new.expires_ms < self.pruned_before_ms {
            return;
        }
        let own = self.entries.entry(id).or_default();
        let is_revoked = own.is_revoked || new.is_revoked;
        let expires_ms = own.expires_ms.max(new.expires_ms);
        let rank = |entry: &Credentials| (entry.created_ms, entry.generation, entry.is_read_only, entry.name.clone());
        if rank(&new) > rank(own) {
            *own = new;
        }
        own.is_revoked = is_revoked;
        own.expires_ms = expires_ms;
    }

    fn prune(&mut self, before_ms: u64) {
        self.pruned_before_ms = self.pruned_before_ms.max(before_ms);
        self.entries.retain(|_, entry| entry.expires_ms >= self.pruned_before_ms);
    }

    /// Adds an entry, or merges it into the one with the same id.
    pub(in crate::embed) fn add(&mut self, id: NodeId, entry: Credentials, now: SystemTime) {
        if self.entries.len() >= PRUNE_THRESHOLD {
            self.prune(unix_ms(now).saturating_sub(EXPIRY_MARGIN.as_millis() as u64));
        }
        self.insert(id.to_string(), entry);
    }

    /// # Errors
    /// `Failed` if no entry may be added.
    pub(in crate::embed) fn check_room(&self, now: SystemTime) -> Result<()> {
        if self.entries.values().filter(|entry| entry.expires_ms >= unix_ms(now)).count() < ENTRIES_MAX {
            return Ok(());
        }
        Err(Error::Failed(format!("the cluster has {ENTRIES_MAX} unexpired credentials and revocations, which is the limit")))
    }

    /// The entries of credentials, without the revocations of nodes.
    pub(in crate::embed) fn issued(&self) -> impl Iterator<Item = (&String, &Credentials)> {
        self.entries.iter().filter(|(_, entry)| entry.created_ms != 0)
    }
}

impl Credentials {
    /// The entry for an id whose certificates were issued until `at_ms`, each with at most this lifetime.
    pub(super) fn revocation(at_ms: u64, lifetime: Duration) -> Credentials {
        let expires_ms = at_ms.saturating_add(lifetime.as_millis().try_into().unwrap_or(u64::MAX));
        Credentials { expires_ms, is_revoked: true, ..Credentials::default() }
    }
}
