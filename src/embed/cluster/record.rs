//! The *cluster record*: the facts about a cluster that each node stores outside the Raft log. It holds:
//! - the cluster's *origin*: when it was created, and whether by a restore;
//! - its CA, and the nodes that were removed;
//! - the *ledger* of [credentials](super::credentials) and revocations;
//! - the older clusters that this cluster has discovered. An older cluster with the same `JOIN` list stops this cluster's writes, until an
//!   operator *dismisses* the older one with `quorate node resume`.
//!
//! The record is not in the Raft log because nodes need these facts before they can reach the store, and because the CA's key must stay out
//! of backups. Every node stores a copy in `cluster-record`, and [merges](Record::merge) a server's copy into its own when their digests
//! differ.
//!
//! A CA is an *authority* in the code. A *rotation* replaces it with a CA whose *generation* number is one higher.
//!
//! A node's id is usually derived from its key. A node that was created without TLS has a random id instead. The record stores the first
//! key that such a node presents, as its *pin*. From then on, no other key is accepted for the node's id.
//!
//! # Invariants
//! - Among servers, merging is commutative and idempotent, so their copies converge whatever the order of messages.
//! - A node reports the digest of the copy on its disk. A change counts as stored once a majority of the servers reports it.
//! - Only servers have the CA's private key.
//! - A rotation is timed by the server's clock that is furthest ahead, so that all nodes take each step together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::config::credentials::LIFETIME;
use crate::embed::bootstrap::paxos::{NodeId, Role};
use crate::embed::bootstrap::saver::Saver;
use crate::embed::bootstrap::wire::from_id;
use crate::error::Result;
use crate::net::tls::Trust;
use crate::proto::node::{Authority, Credentials, Pin, Record, RecordFile, Report, ServerTarget};
use crate::telemetry::status::unix_ms;
use crate::util::sync::lock;

#[cfg(test)]
mod tests;

/// The placeholder creation time of a cluster that was bootstrapped before records existed. It makes the cluster older than any cluster
/// with a real time. A server that has lost its record uses it too, so within one cluster a merge prefers any real time.
pub(in crate::embed) const CREATED_BEFORE_RECORDS: u64 = 1;

/// The delay before a new CA starts signing, which gives all running nodes time to learn of it.
pub(in crate::embed) const ACTIVATION_DELAY: Duration = Duration::from_secs(15);

/// How long the previous CA is trusted after the new CA has become active. All running nodes renew their certificates in that time.
const RETIREMENT_DELAY: Duration = Duration::from_secs(30);

/// Differences from a server's clock below this are ignored.
const CLOCK_TOLERANCE_MS: i64 = 2000;

/// Maximum removed nodes. Beyond it, the oldest removal is kept only as a revocation in the ledger, until the node's certificates have
/// expired.
const REMOVED_MAX: usize = 1024;

/// Maximum pinned keys. Beyond it, further nodes that were created without TLS get no certificate, and need an empty directory.
const PINS_MAX: usize = 1024;

/// Maximum length of the lists of older and of dismissed clusters. Beyond it, the highest ids are dropped.
pub(super) const CLUSTERS_MAX: usize = 64;

impl Record {
    /// Merges a server's record into this record. `role` is the role of this node.
    pub(in crate::embed) fn merge(&mut self, other: &Record, role: Role) {
        // The earlier origin wins, except that any real creation time beats the placeholder `CREATED_BEFORE_RECORDS`.
        let origins = [self.origin.take(), other.origin.clone()].into_iter().flatten();
        self.origin = origins.min_by_key(|origin| (origin.created_ms == CREATED_BEFORE_RECORDS, origin.created_ms));

        // A server merges the CAs. A client copies the server's CAs without their keys, unless the client's own are newer.
        match role {
            Role::Server => self.merge_authorities(&other.authorities),
            Role::Client if other.generation() >= self.generation() => self.authorities = other.public().authorities,
            Role::Client => {}
        }

        // The earlier removal and the earlier pin win, so that the order of merging does not matter.
        for (node, at_ms) in &other.removed_nodes {
            self.removed_nodes.entry(node.clone()).and_modify(|own| *own = (*own).min(*at_ms)).or_insert(*at_ms);
        }
        for (node, pin) in &other.pins {
            let own = self.pins.entry(node.clone()).or_insert_with(|| pin.clone());
            if (pin.at_ms, &pin.key) < (own.at_ms, &own.key) {
                own.clone_from(pin);
            }
        }
        if let Some(ledger) = &other.ledger {
            self.ledger.get_or_insert_default().merge(ledger);
        }

        self.add_older_clusters(&other.older_clusters);
        unite(&mut self.dismissed_clusters, &other.dismissed_clusters);
        self.trim();
    }

    /// Keeps the two newest generations. If servers concurrently created two CAs of the same generation, the earlier CA wins. A CA without
    /// its key is dropped, because a server cannot use it.
    pub(in crate::embed) fn merge_authorities(&mut self, others: &[Authority]) {
        let all = &mut self.authorities;
        all.extend_from_slice(others);
        all.retain(|authority| !authority.key.is_empty());
        all.sort_by(|a, b| (a.generation, a.active_ms, &a.certificate).cmp(&(b.generation, b.active_ms, &b.certificate)));
        all.dedup_by_key(|authority| authority.generation);
        all.drain(..all.len().saturating_sub(2));
    }

    /// Enforces [`REMOVED_MAX`] and [`PINS_MAX`], and drops the pins of removed nodes.
    fn trim(&mut self) {
        while self.removed_nodes.len() > REMOVED_MAX {
            let oldest = self.removed_nodes.iter().min_by_key(|(_, at_ms)| **at_ms).map(|(node, _)| node.clone());
            if let Some((node, at_ms)) = self.removed_nodes.remove_entry(&oldest.unwrap_or_default()) {
                self.ledger.get_or_insert_default().insert(node, Credentials::revocation(at_ms, LIFETIME));
            }
        }

        self.pins.retain(|node, _| !self.removed_nodes.contains_key(node));
        while self.pins.len() > PINS_MAX {
            let newest = self.pins.iter().max_by_key(|(_, pin)| pin.at_ms).map(|(node, _)| node.clone());
            self.pins.remove(&newest.unwrap_or_default());
        }
    }

    /// The record without private keys.
    pub(in crate::embed) fn public(&self) -> Record {
        let mut public = self.clone();
        public.authorities.iter_mut().for_each(|authority| authority.key.clear());
        public
    }

    fn digest(&self) -> RecordDigest {
        let hash = |bytes: Vec<u8>| Bytes::copy_from_slice(&Sha256::digest(bytes));
        let mut public = self.public();
        // The ledger has its own hash, as in the reports of 0.1.8.
        let ledger = public.ledger.take().unwrap_or_default();
        RecordDigest { record: hash(public.encode_to_vec()), ledger: hash(ledger.encode_to_vec()) }
    }

    // ---- The CA

    /// The generation of the newest CA; 0 if there is none.
    pub(in crate::embed) fn generation(&self) -> u64 {
        self.authorities.last().map_or(0, |authority| authority.generation)
    }

    /// The CA that signs certificates at this time: the newest active one, or the oldest if none is active yet.
    pub(in crate::embed) fn signing_authority(&self, now: SystemTime) -> Option<&Authority> {
        self.authorities.iter().rev().find(|authority| authority.active_ms <= unix_ms(now)).or(self.authorities.first())
    }

    /// The CAs that are trusted at this time: two during a rotation.
    pub(in crate::embed) fn trusted_authorities(&self, now: SystemTime) -> &[Authority] {
        let is_rotation_over = |newest: &Authority| unix_ms(now).saturating_sub(newest.active_ms) >= RETIREMENT_DELAY.as_millis() as u64;
        match &self.authorities[..] {
            [.., newest] if is_rotation_over(newest) => std::slice::from_ref(newest),
            all => all,
        }
    }

    /// The TLS layer's trust settings at this time: the trusted CAs, the ids that are removed or revoked, and the pins.
    pub(in crate::embed) fn trust(&self, now: SystemTime) -> Trust {
        let id = |node: &str| u128::from_str_radix(node, 16).ok();
        let revoked = self.ledger.iter().flat_map(|ledger| &ledger.entries).filter(|(_, entry)| entry.is_revoked).map(|(id, _)| id);
        Trust {
            authorities: self.trusted_authorities(now).iter().map(|authority| authority.certificate.to_vec()).collect(),
            removed: self.removed_nodes.keys().chain(revoked).filter_map(|node| id(node)).collect(),
            pins: self.pins.iter().filter_map(|(node, pin)| Some((id(node)?, pin.key.to_vec()))).collect::<BTreeMap<_, _>>(),
        }
    }

    // ---- Nodes and clusters

    pub(in crate::embed) fn is_removed(&self, node: NodeId) -> bool {
        self.removed_nodes.contains_key(&node.to_string()) || self.ledger_entry(node).is_some_and(|entry| entry.is_revoked)
    }

    pub(in crate::embed) fn ledger_entry(&self, id: NodeId) -> Option<&Credentials> {
        self.ledger.as_ref()?.entries.get(&id.to_string())
    }

    /// Removes a node, or revokes credentials. `lifetime` is the lifetime of the nodes' certificates.
    pub(in crate::embed) fn remove_node(&mut self, node: NodeId, now: SystemTime, lifetime: Duration) {
        self.removed_nodes.entry(node.to_string()).or_insert(unix_ms(now));
        // The revocation must outlast all certificates with this id. If the id is in the ledger, a lifetime of zero is enough: its entry
        // already has their expiry, and `insert` keeps the later of two expiries. Otherwise cover both possibilities: a node's certificate
        // lasts for `lifetime`, and credentials that an earlier release has issued without recording them last for `LIFETIME`.
        let lifetime = if self.ledger_entry(node).is_some() { Duration::ZERO } else { lifetime.max(LIFETIME) };
        self.ledger.get_or_insert_default().insert(node.to_string(), Credentials::revocation(unix_ms(now), lifetime));
        self.trim();
    }

    /// Pins a key to a node, unless the node already has a pinned key.
    pub(in crate::embed) fn pin(&mut self, node: NodeId, key: &[u8], now: SystemTime) {
        self.pins.entry(node.to_string()).or_insert_with(|| Pin { key: Bytes::copy_from_slice(key), at_ms: unix_ms(now) });
        self.trim();
    }

    pub(in crate::embed) fn is_pinned(&self, node: NodeId, key: &[u8]) -> bool {
        self.pins.get(&node.to_string()).is_some_and(|pin| pin.key == key)
    }

    pub(in crate::embed) fn add_older_clusters(&mut self, clusters: &[Bytes]) {
        unite(&mut self.older_clusters, clusters);
    }

    pub(in crate::embed) fn dismiss_older_clusters(&mut self) {
        unite(&mut self.dismissed_clusters, &self.older_clusters);
    }

    pub(in crate::embed) fn undismissed_clusters(&self) -> impl Iterator<Item = &Bytes> {
        self.older_clusters.iter().filter(|older| !self.dismissed_clusters.contains(older))
    }

    /// The reason that this cluster refuses writes, if it has discovered an older cluster that no operator has dismissed.
    pub(in crate::embed) fn read_only_reason(&self) -> Option<String> {
        let older = self.undismissed_clusters().find_map(|older| from_id(older))?;
        Some(format!(
            "the older cluster {older:032x} has the same JOIN list, and had a quorum. To keep this cluster, stop the older one and run \
             `quorate node resume`. To join the older one, check that it serves, and restart this cluster's nodes with their directories \
             moved away"
        ))
    }
}

/// Adds cluster ids to a sorted list. Drops duplicates and malformed ids, and keeps only the lowest [`CLUSTERS_MAX`] ids.
pub(in crate::embed) fn unite(own: &mut Vec<Bytes>, other: &[Bytes]) {
    let all: BTreeSet<Bytes> = own.iter().chain(other).filter(|id| from_id(id).is_some()).cloned().collect();
    *own = all.into_iter().take(CLUSTERS_MAX).collect();
}

/// The hashes by which nodes compare their records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::embed) struct RecordDigest {
    pub record: Bytes,
    pub ledger: Bytes,
}

impl RecordDigest {
    /// Whether a node has stored the same record, ignoring the ledger if the node's release has none.
    pub fn is_reported(&self, report: &Report) -> bool {
        report.record_digest == self.record && (report.ledger_digest.is_empty() || report.ledger_digest == self.ledger)
    }
}

/// A running node's copy of the record.
pub(in crate::embed) struct RecordStore {
    /// The record in effect, which may be ahead of the disk. A `RecordFile` holds the record, and fields that concern only this node.
    current: Mutex<RecordFile>,
    /// The content of the file. The lock is held during a write.
    stored: tokio::sync::Mutex<RecordFile>,
    stored_digest: Mutex<RecordDigest>,
    saver: Saver,
}

impl RecordStore {
    pub fn new(mut file: RecordFile, saver: Saver) -> RecordStore {
        let stored_digest = Mutex::new(file.record.get_or_insert_default().digest());
        RecordStore { current: Mutex::new(file.clone()), stored: tokio::sync::Mutex::new(file), stored_digest, saver }
    }

    pub fn get<T>(&self, read: impl FnOnce(&Record) -> T) -> T {
        read(lock(&self.current).record.get_or_insert_default())
    }

    /// A copy of the whole file: the record, and the fields that concern only this node.
    pub fn file(&self) -> RecordFile {
        lock(&self.current).clone()
    }

    /// The certificate that this node last received as a client; empty if there is none.
    pub fn certificate(&self) -> Bytes {
        lock(&self.current).certificate.clone()
    }

    /// The older clusters without a quorum that have ever [blocked this cluster's writes](super::claims), and were not dismissed.
    pub fn claimants(&self) -> Vec<Bytes> {
        let mut claimants = lock(&self.current).claimants.clone();
        self.get(|record| claimants.retain(|cluster| !record.dismissed_clusters.contains(cluster)));
        claimants
    }

    /// The member that has last run in this node's directory; 0 if none is known.
    pub fn started_member(&self) -> u64 {
        lock(&self.current).started_member
    }

    /// The number of servers that the cluster was grown or shrunk to, if this node knows of such a change.
    pub fn server_target(&self) -> Option<ServerTarget> {
        lock(&self.current).server_target
    }

    /// The current time for activating and retiring CAs: the local clock plus the offset adopted from the servers.
    pub fn authority_time(&self) -> SystemTime {
        let now_ms = unix_ms(SystemTime::now()).saturating_add_signed(lock(&self.current).clock_offset_ms);
        SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms)
    }

    /// Adopts a server's [`authority_time`](Self::authority_time). `role` is the role of this node: a server only moves its time forward,
    /// while a client follows in both directions.
    ///
    /// # Errors
    /// As [`update`](Self::update).
    pub async fn follow_clock(&self, theirs_ms: u64, role: Role) -> Result<()> {
        let ahead_ms = i64::try_from(i128::from(theirs_ms) - i128::from(unix_ms(self.authority_time()))).unwrap_or(0);
        let moves_forward = ahead_ms >= CLOCK_TOLERANCE_MS;
        let moves_back = role != Role::Server && ahead_ms <= -CLOCK_TOLERANCE_MS;
        if !moves_forward && !moves_back {
            return Ok(());
        }
        self.update_file(|file| file.clock_offset_ms = file.clock_offset_ms.saturating_add(ahead_ms)).await
    }

    /// The digest of the record on disk.
    pub fn digest(&self) -> RecordDigest {
        lock(&self.stored_digest).clone()
    }

    /// Changes the record, and returns when it is on disk.
    ///
    /// # Errors
    /// `Io`. The change is in effect regardless, and the next update writes it.
    pub async fn update(&self, change: impl FnOnce(&mut Record)) -> Result<()> {
        self.update_file(|file| change(file.record.get_or_insert_default())).await
    }

    /// As [`update`](Self::update), for the fields that concern only this node.
    ///
    /// # Errors
    /// As [`update`](Self::update).
    pub async fn update_file(&self, change: impl FnOnce(&mut RecordFile)) -> Result<()> {
        change(&mut lock(&self.current));

        // Copy the record only once the lock on `stored` is held, so that an older copy never overwrites a newer one.
        let mut stored = self.stored.lock().await;
        let current = lock(&self.current).clone();
        if current != *stored {
            let file = current.clone();
            self.saver.run(move |dir| dir.save_record(&file)).await?;
            *lock(&self.stored_digest) = current.record.as_ref().map(Record::digest).unwrap_or_default();
            *stored = current;
        }
        Ok(())
    }
}
