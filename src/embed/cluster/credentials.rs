//! Maintains the *ledger*, the part of the [cluster record](super::record) that tracks issued and revoked certificates.
//!
//! *Credentials* are a client certificate that the cluster's CA has issued to an operator. The ledger has an entry for each such
//! certificate, which says whether it is revoked. Further entries revoke the certificates of removed nodes. Each node stores a copy of the
//! ledger, and the nodes merge their copies.
//!
//! Each CA has a *generation* number, which grows with each rotation. An entry of credentials records the generation of the CA that issued
//! them.
//!
//! # Invariants
//! - Merging is commutative and idempotent, and never undoes a revocation.
//! - An entry stays until its certificate has expired.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::error::{Error, Result};
use crate::proto::node::{Credentials, Ledger, Record};
use crate::telemetry::expiry::Expiry;
use crate::telemetry::status::format::time;
use crate::telemetry::status::unix_ms;

/// How long an entry stays after its expiry, because clocks differ.
const EXPIRY_MARGIN: Duration = Duration::from_secs(24 * 3600);

/// With this many unexpired entries, no more credentials are issued.
pub(in crate::embed) const ISSUED_MAX: usize = 16_384;

/// Maximum unexpired entries. The room above [`ISSUED_MAX`] is for revocations.
pub(in crate::embed) const ENTRIES_MAX: usize = 4 * ISSUED_MAX;

/// Expired entries are dropped only from a ledger with at least this many entries. In a smaller ledger, a wrong clock therefore cannot
/// cause a revocation to be forgotten.
const PRUNE_THRESHOLD: usize = 1024;

/// Credentials with a lifetime up to this are meant to expire, so their expiry causes no warning.
const TEMPORARY_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

impl Record {
    /// The credentials that are not revoked and whose CA is still trusted, with their ids. Some of them may have expired.
    /// `authority_time` is the current time on the clock by which the nodes activate and retire CAs.
    pub(in crate::embed) fn unrevoked_credentials(&self, authority_time: SystemTime) -> impl Iterator<Item = (&String, &Credentials)> {
        // The trusted CAs are ordered oldest first. Credentials of an earlier generation come from a CA that has been retired.
        let oldest = self.trusted_authorities(authority_time).first().map_or(0, |authority| authority.generation);
        // Check the removed nodes too, because a stored record may have a revocation only there.
        let issued = self.ledger.iter().flat_map(Ledger::issued);
        issued.filter(move |(id, entry)| !entry.is_revoked && !self.removed_nodes.contains_key(*id) && entry.generation >= oldest)
    }

    /// A warning about credentials that expire soon or have recently expired, unless they are temporary or were renewed. Of several, it
    /// names those that expire first. `now` must come from the clock by which the nodes activate and retire CAs.
    pub(super) fn credentials_warning(&self, now: SystemTime) -> Option<String> {
        let mut issued: Vec<_> = self.unrevoked_credentials(now).collect();
        issued.retain(|(_, entry)| Duration::from_millis(entry.expires_ms.saturating_sub(entry.created_ms)) > TEMPORARY_LIFETIME);
        issued.sort_by_key(|(_, entry)| entry.expires_ms);
        // For each name, the credentials that expire last: `issued` is sorted by expiry, and a later item overwrites an earlier one.
        let last_by_name: BTreeMap<_, _> = issued.iter().map(|(id, entry)| (&entry.name, (*id, entry.created_ms))).collect();

        issued.iter().find_map(|(id, entry)| {
            let (last_id, last_created_ms) = *last_by_name.get(&entry.name)?;
            let [valid_from, valid_until, last_created] =
                [entry.created_ms, entry.expires_ms, last_created_ms].map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
            let expiry = Expiry { name: entry.name.clone(), valid_from, valid_until };
            // Renewed credentials need no warning. `entry` counts as renewed if other credentials of the same name outlast it. An empty
            // name is weak evidence, because unrelated users share it. In that case the others must also have been issued after `entry`
            // became due for renewal.
            if last_id != *id && (!entry.name.is_empty() || expiry.needs_renewal(last_created)) {
                return None;
            }

            let name = if entry.name.is_empty() { String::new() } else { format!(" {:?}", entry.name) };
            let verb = if now > valid_until { "expired" } else { "expire" };
            // The warning begins `notice()` before the expiry, and ends as long after it.
            let is_near = expiry.needs_renewal(now) && now < valid_until + expiry.notice();
            is_near.then(|| format!("the credentials{name} with the id {id} {verb} at {}", time(valid_until)))
        })
    }
}

impl Ledger {
    pub(super) fn merge(&mut self, other: &Ledger) {
        other.entries.iter().for_each(|(id, entry)| self.insert(id.clone(), entry.clone()));
        self.prune(other.pruned_before_ms);
    }

    /// Adds an entry, or merges it into the one with the same id.
    pub(in crate::embed) fn insert(&mut self, id: String, new: Credentials) {
        // Entries that expired before `pruned_before_ms` were dropped. They must not return from a node that still has them.
        if new.expires_ms < self.pruned_before_ms && !self.entries.contains_key(&id) {
            return;
        }

        // A revocation and the later expiry always survive. The other fields come from the entry with the higher rank, which is an
        // arbitrary order that gives all nodes the same result.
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

    /// Drops the entries that expired more than [`EXPIRY_MARGIN`] ago, once the ledger has [`PRUNE_THRESHOLD`] entries. The other nodes
    /// drop the same entries when they merge this copy.
    ///
    /// Call this only if the clock behind `now` is trusted. A time in the future would drop revocations that are still needed.
    pub(in crate::embed) fn drop_expired(&mut self, now: SystemTime) {
        if self.entries.len() >= PRUNE_THRESHOLD {
            self.prune(unix_ms(now).saturating_sub(EXPIRY_MARGIN.as_millis() as u64));
        }
    }

    /// # Errors
    /// `Failed` if the ledger has no room for another entry: if it has at least `limit` unexpired entries.
    pub(in crate::embed) fn check_room(&self, limit: usize, now: SystemTime) -> Result<()> {
        if self.entries.values().filter(|entry| entry.expires_ms >= unix_ms(now)).count() < limit {
            return Ok(());
        }
        Err(Error::Failed(format!("the cluster has {limit} unexpired credentials and revocations, which is the limit")))
    }

    /// The entries of credentials. The revocations of nodes, which have no creation time, are left out.
    pub(in crate::embed) fn issued(&self) -> impl Iterator<Item = (&String, &Credentials)> {
        self.entries.iter().filter(|(_, entry)| entry.created_ms != 0)
    }
}

impl Credentials {
    /// An entry that revokes the certificates of an id, which were issued no later than `at_ms` and are valid for at most `lifetime`. The
    /// entry expires when the last of them can expire.
    pub(super) fn revocation(at_ms: u64, lifetime: Duration) -> Credentials {
        let expires_ms = at_ms.saturating_add(lifetime.as_millis().try_into().unwrap_or(u64::MAX));
        Credentials { expires_ms, is_revoked: true, ..Credentials::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_reported_unless_renewed_revoked_or_temporary() {
        const DAY_MS: u64 = 86_400_000;
        let issued =
            |from: u64, until: u64| Credentials { created_ms: from * DAY_MS, expires_ms: until * DAY_MS, ..Credentials::default() };
        let is_reported = |entries: &[Credentials], day: u64| {
            let entries = entries.iter().enumerate().map(|(id, entry)| (id.to_string(), entry.clone())).collect();
            let record = Record { ledger: Some(Ledger { entries, ..Ledger::default() }), ..Record::default() };
            record.credentials_warning(SystemTime::UNIX_EPOCH + Duration::from_millis(day * DAY_MS)).is_some()
        };

        assert_eq!([330, 345, 370, 400].map(|day| is_reported(&[issued(1, 366)], day)), [false, true, true, false]);
        assert!(!is_reported(&[issued(1, 366), issued(344, 700)], 345));
        let far_apart = [issued(1, 366), issued(100, 700)];
        assert!(is_reported(&far_apart, 345));
        assert!(!is_reported(&far_apart.map(|entry| Credentials { name: "admin".into(), ..entry }), 345));
        assert!(!is_reported(&[Credentials { is_revoked: true, ..issued(1, 366) }], 345));
        assert!(!is_reported(&[issued(344, 345)], 345));
    }

    #[test]
    fn only_unexpired_entries_count_towards_the_limit() {
        let mut ledger = Ledger::default();
        ledger.insert("a".into(), Credentials::revocation(0, Duration::from_secs(10)));
        ledger.insert("b".into(), Credentials::revocation(0, Duration::from_secs(20)));
        let check_at = |seconds| ledger.check_room(2, SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));

        let error = check_at(10).unwrap_err().to_string();
        assert!(error.contains("2 unexpired credentials and revocations"), "{error}");
        check_at(11).unwrap();
    }
}
