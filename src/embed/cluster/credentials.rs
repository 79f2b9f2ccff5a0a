//! The ledger in the [cluster record](super::record): the credentials that operators were given, and the revocations that are still needed.
//!
//! # Invariants
//! - Merging is commutative and idempotent, and never undoes a revocation.
//! - An entry stays until its certificate has expired.

use std::time::{Duration, SystemTime};

use crate::error::{Error, Result};
use crate::proto::node::{Credentials, Ledger};
use crate::telemetry::status::unix_ms;

/// How long an entry stays after its expiry, because clocks differ.
const EXPIRY_MARGIN: Duration = Duration::from_secs(24 * 3600);

/// With this many unexpired entries, no more credentials are issued.
pub(in crate::embed) const ISSUED_MAX: usize = 16_384;

/// Maximum unexpired entries. The room above [`ISSUED_MAX`] is for revocations.
pub(in crate::embed) const ENTRIES_MAX: usize = 4 * ISSUED_MAX;

/// From this size on, expired entries are dropped. Until then, a wrong clock cannot cause a revocation to be forgotten.
const PRUNE_THRESHOLD: usize = 1024;

impl Ledger {
    pub(super) fn merge(&mut self, other: &Ledger) {
        other.entries.iter().for_each(|(id, entry)| self.insert(id.clone(), entry.clone()));
        self.prune(other.pruned_before_ms);
    }

    /// Adds an entry, or merges it into the one with the same id.
    pub(in crate::embed) fn insert(&mut self, id: String, new: Credentials) {
        // A pruned entry must not return from a node that still has it.
        if new.expires_ms < self.pruned_before_ms && !self.entries.contains_key(&id) {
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

    /// Drops the expired entries, on all nodes. The caller must have reason to trust `now`.
    pub(in crate::embed) fn drop_expired(&mut self, now: SystemTime) {
        if self.entries.len() >= PRUNE_THRESHOLD {
            self.prune(unix_ms(now).saturating_sub(EXPIRY_MARGIN.as_millis() as u64));
        }
    }

    /// # Errors
    /// `Failed` if there are `limit` unexpired entries.
    pub(in crate::embed) fn check_room(&self, limit: usize, now: SystemTime) -> Result<()> {
        if self.entries.values().filter(|entry| entry.expires_ms >= unix_ms(now)).count() < limit {
            return Ok(());
        }
        Err(Error::Failed(format!("the cluster has {limit} unexpired credentials and revocations, which is the limit")))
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
