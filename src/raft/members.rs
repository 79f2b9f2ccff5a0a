//! Cluster state outside the Raft membership: the attributes that each member has published, the ids of removed members, and the
//! [timeline](super::timeline).
//!
//! ```text
//! membership entry: a, b, c        ->  c removed: its id is recorded permanently, and its attributes are deleted
//! member_attributes {b, urls}      ->  stored under b's id, and listed by each member from then on
//! ```
//!
//! # Invariants
//! - A removed member's id is never reused. Any process that uses it is refused, so a removed member cannot disturb the others.
//! - An *incarnation* is a random number that identifies a data directory. A member keeps the first incarnation that it publishes until it
//!   is removed. A process with a different incarnation lacks the member's data.
//! - Removed ids and incarnations derive only from the log, and are the same on all members at the same applied index.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use crate::proto::internal::{Member, MemberAttributes, Timeline};
use crate::storage::history::META_BYTES_MAX;

use super::timeline::META_TIMELINE;
use super::{Membership, StoredChange};

/// Metadata key prefixes. They are stored on disk and must not change.
pub(crate) const META_ATTRIBUTES: &[u8] = b"member/attributes/";
const META_REMOVED: &[u8] = b"member/removed/";

/// The size limit, in bytes, for the names and URLs of all members combined, and also for one member's attributes. Each of the two must fit
/// in a single metadata value, with some room left for the enclosing message.
const MEMBERS_BYTES_MAX: usize = META_BYTES_MAX - 1024;

/// Bytes that a member takes in a stored membership in addition to its fields: its id, as the key of its entry and in up to two sets of
/// voters.
const MEMBER_OVERHEAD: usize = 40;

/// Whether a membership of these members can be stored. If not, it must never enter the log, where it would stop all members permanently.
pub(crate) fn can_be_stored<'a>(members: impl IntoIterator<Item = &'a Member>) -> bool {
    members.into_iter().map(|member| member.encoded_len() + MEMBER_OVERHEAD).sum::<usize>() <= MEMBERS_BYTES_MAX
}

/// Published attributes, removed ids and the timeline. Holds one id for each member that the cluster has ever had.
#[derive(Debug, Default)]
pub(crate) struct Members {
    attributes: BTreeMap<u64, MemberAttributes>,
    removed: BTreeSet<u64>,
    pub(super) timeline: Timeline,
}

impl Members {
    pub fn new(attributes: BTreeMap<u64, MemberAttributes>, removed: BTreeSet<u64>) -> Members {
        Members { attributes, removed, timeline: Timeline::default() }
    }

    /// Loads a metadata entry. Returns false, and ignores the entry, if it is not about attributes, a removal or the timeline.
    ///
    /// # Errors
    /// Returns a message if the entry is malformed.
    pub fn load(&mut self, name: &[u8], value: &Bytes) -> Result<bool, String> {
        if let Some(member) = name.strip_prefix(META_ATTRIBUTES) {
            let attributes = MemberAttributes::decode(value.clone()).map_err(|err| err.to_string())?;
            self.attributes.insert(parse_member(member)?, attributes);
        } else if let Some(member) = name.strip_prefix(META_REMOVED) {
            self.removed.insert(parse_member(member)?);
        } else if name == META_TIMELINE {
            self.timeline = Timeline::decode(value.clone()).map_err(|err| err.to_string())?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// All of this state as metadata entries.
    pub fn metas(&self) -> impl Iterator<Item = (Vec<u8>, Bytes)> {
        let attributes =
            self.attributes.iter().map(|(&id, attributes)| (member_name(META_ATTRIBUTES, id), attributes.encode_to_vec().into()));
        let removed = self.removed.iter().map(|&id| (member_name(META_REMOVED, id), Bytes::new()));
        let timeline = (self.timeline != Timeline::default()).then(|| (META_TIMELINE.to_vec(), self.timeline.encode_to_vec().into()));
        timeline.into_iter().chain(attributes).chain(removed)
    }

    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// A member's published attributes.
    pub fn attributes(&self, id: u64) -> Option<&MemberAttributes> {
        self.attributes.get(&id)
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    pub fn removed(&self) -> &BTreeSet<u64> {
        &self.removed
    }

    /// The number of members that were ever removed.
    pub fn removals(&self) -> usize {
        self.removed.len()
    }

    /// The incarnation of a member's data directory, once it is known.
    pub fn incarnation(&self, id: u64) -> Option<u64> {
        self.attributes.get(&id).map(|attributes| attributes.incarnation).filter(|incarnation| *incarnation != 0)
    }

    /// The known incarnations of all members.
    pub fn incarnations(&self) -> Vec<u64> {
        self.attributes.keys().filter_map(|id| self.incarnation(*id)).collect()
    }

    /// Records a member's attributes, if the member belongs to the cluster and they are small enough to be stored. An incarnation that is
    /// already known is kept. Returns the metadata entry to store, or `None` if nothing was recorded.
    pub(super) fn publish(&mut self, attributes: &MemberAttributes, membership: &Membership) -> Option<StoredChange> {
        if membership.get_node(&attributes.id).is_none() || attributes.encoded_len() > MEMBERS_BYTES_MAX {
            return None;
        }

        let mut attributes = attributes.clone();
        if let Some(known) = self.incarnation(attributes.id) {
            attributes.incarnation = known;
        }
        let stored = (member_name(META_ATTRIBUTES, attributes.id), Some(attributes.encode_to_vec().into()));
        self.attributes.insert(attributes.id, attributes);
        Some(stored)
    }

    /// Records the removals in a membership change, and the timeline's new voters. Returns the metadata entries to store, or to delete if
    /// their value is `None`.
    pub(super) fn follow(&mut self, before: &Membership, after: &Membership) -> Vec<StoredChange> {
        let mut stored = Vec::from_iter(self.timeline.follow(before, after));
        for (&id, _) in before.nodes().filter(|(id, _)| after.get_node(id).is_none()) {
            self.removed.insert(id);
            stored.push((member_name(META_REMOVED, id), Some(Bytes::new())));
            if self.attributes.remove(&id).is_some() {
                stored.push((member_name(META_ATTRIBUTES, id), None));
            }
        }
        stored
    }
}

/// The metadata key for a member.
pub(super) fn member_name(prefix: &[u8], id: u64) -> Vec<u8> {
    [prefix, &id.to_be_bytes()].concat()
}

/// Parses the member id that follows the prefix of a key built by [`member_name`].
pub(super) fn parse_member(bytes: &[u8]) -> Result<u64, String> {
    <[u8; 8]>::try_from(bytes).map(u64::from_be_bytes).map_err(|_| "the member id is not 8 bytes long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::internal::Member;

    fn of(ids: &[u64]) -> Membership {
        Membership::new(vec![ids.iter().copied().collect()], ids.iter().map(|&id| (id, Member::default())).collect::<BTreeMap<_, _>>())
            .unwrap()
    }

    #[test]
    fn removal_is_recorded_and_deletes_attributes() {
        let mut members = Members::default();
        let attributes = |id| MemberAttributes {
            id,
            name: format!("m{id}"),
            client_urls: vec!["http://127.0.0.1:1".into()],
            ..MemberAttributes::default()
        };
        assert!(members.publish(&attributes(2), &of(&[1, 2])).is_some());
        assert!(members.publish(&attributes(3), &of(&[1, 2])).is_none());
        let stored = members.follow(&of(&[1, 2]), &of(&[1, 3]));
        assert_eq!(stored.len(), 2);
        assert!(members.is_removed(2) && !members.is_removed(1) && members.attributes(2).is_none());
        assert!(members.publish(&attributes(3), &of(&[1, 3])).is_some());
        // The stored form round-trips.
        let mut again = Members::default();
        for (name, value) in members.metas() {
            assert_eq!(again.load(&name, &value), Ok(true));
        }
        assert_eq!(again.load(b"lease/12345678", &Bytes::new()), Ok(false));
        assert!(again.load(b"member/removed/1", &Bytes::new()).is_err());
        assert!(again.is_removed(2) && again.attributes(3) == Some(&attributes(3)));
    }

    #[test]
    fn first_incarnation_is_kept() {
        let mut members = Members::default();
        let attributes = |incarnation| MemberAttributes { id: 1, incarnation, ..MemberAttributes::default() };
        // The cases, in order: no incarnation, the first one, a different one, and none again.
        for (published, known) in [(0, None), (7, Some(7)), (8, Some(7)), (0, Some(7))] {
            members.publish(&attributes(published), &of(&[1, 2]));
            assert_eq!(members.incarnation(1), known);
        }
        members.follow(&of(&[1, 2]), &of(&[2]));
        assert_eq!(members.incarnation(1), None);
    }
}
