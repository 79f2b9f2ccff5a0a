//! The member list of an etcd cluster, read from its database or from its legacy v2 store, and updated by the entries in its WAL.
//!
//! etcd validates a membership change when it applies the entry, so its log also contains changes that were rejected.
//! [`EtcdMembers::change`] rejects the same changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use serde_json::Value;

use super::records::Configuration;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb;
use crate::proto::internal::{Member, MemberAttributes};
use crate::raft::Membership;
use crate::raft::members::{Members, can_be_stored};

/// Maximum size of the JSON that describes a member or a configuration. Parsed JSON can take sixteen times its size.
const JSON_BYTES_MAX: usize = 1 << 20;

/// The kinds of a [`ConfChange`].
const ADD: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

/// A membership change in the WAL.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member_id: u64,
    /// The member, in JSON.
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

impl ConfChange {
    pub(super) fn parse(data: Bytes) -> Result<ConfChange, String> {
        let change = ConfChange::decode(data).map_err(|err| err.to_string())?;
        check_json_size(&change.context).map(|()| change)
    }
}

fn check_json_size(json: &[u8]) -> Result<(), String> {
    if json.len() > JSON_BYTES_MAX { Err(format!("it has {} bytes; at most {JSON_BYTES_MAX} are allowed", json.len())) } else { Ok(()) }
}

pub(super) fn parse_json(json: &[u8]) -> Result<Value, String> {
    check_json_size(json)?;
    serde_json::from_slice(json).map_err(|err| err.to_string())
}

/// The member list. `members` includes the learners, and `removed` holds the ids that may never be used again.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EtcdMembers {
    pub members: BTreeMap<u64, Member>,
    pub learners: BTreeSet<u64>,
    pub removed: BTreeSet<u64>,
}

impl EtcdMembers {
    /// Adds a member from its JSON.
    pub(super) fn insert(&mut self, id: u64, json: &Value) {
        let name = json["name"].as_str().unwrap_or_default().to_owned();
        let member = Member { name, peer_urls: urls(json, "peerURLs"), client_urls: urls(json, "clientURLs"), ..Member::default() };
        self.members.insert(id, member);
        if json["isLearner"] == true {
            self.learners.insert(id);
        }
    }

    /// Sets the name and client URLs of a member, from their JSON.
    pub(super) fn publish(&mut self, id: u64, json: &Value) {
        if let Some(member) = self.members.get_mut(&id) {
            member.name = json["name"].as_str().unwrap_or_default().to_owned();
            member.client_urls = urls(json, "clientURLs");
        }
    }

    /// Returns the ids on which this list and Raft's configuration certainly disagree. etcd stores the two separately, so they can differ.
    ///
    /// Raft's configuration is known only approximately: it was `base` at a snapshot, and etcd may have accepted or rejected each of the
    /// later `changes`. An addition counts as accepted if its id is in `configured`, the database's copy of that configuration. So:
    /// - A listed member is *surplus* if it is not in `base`, and no change adds it.
    /// - An unlisted id is *missing* if it is in `base` or its addition was accepted, and no change removes it.
    pub(super) fn disputed(&self, base: &Configuration, changes: &[ConfChange], configured: &[u64]) -> BTreeSet<u64> {
        let was_proposed = |id: u64, kinds: &[i32]| changes.iter().any(|change| change.member_id == id && kinds.contains(&change.kind));
        let base: BTreeSet<u64> = base.voters.iter().chain(&base.learners).copied().collect();
        let surplus = self.members.keys().filter(|id| !base.contains(id) && !was_proposed(**id, &[ADD, ADD_LEARNER]));
        let added = configured.iter().filter(|id| was_proposed(**id, &[ADD, ADD_LEARNER]));
        let missing = base.iter().chain(added).filter(|id| !self.members.contains_key(id) && !was_proposed(**id, &[REMOVE]));
        surplus.chain(missing).copied().collect()
    }

    pub(super) fn configuration(&self) -> Configuration {
        Configuration { voters: self.voters().into_iter().collect(), learners: self.learners.iter().copied().collect() }
    }

    /// The members, as `MemberList` returns them.
    pub fn list(&self) -> Vec<etcdserverpb::Member> {
        let members = self.members.iter().map(|(&id, member)| {
            let Member { name, peer_urls, client_urls, .. } = member.clone();
            etcdserverpb::Member { id, name, peer_urls, client_urls, is_learner: self.learners.contains(&id) }
        });
        members.collect()
    }

    /// Promotes the learners that `configuration`, Raft's configuration in JSON, lists as voters. Up to 3.5.19, etcd did not store
    /// promotions in the database's member list (etcd#19557). The rest of the configuration is ignored, because after a restore it still
    /// describes the old cluster.
    pub(super) fn promote_voters_of(&mut self, configuration: &Value) {
        self.learners.retain(|id| !configuration["voters"].as_array().is_some_and(|voters| voters.contains(&Value::from(*id))));
    }

    /// Applies a change, unless etcd would reject it. Returns whether it was applied.
    pub(super) fn change(&mut self, change: &ConfChange, max_learners: usize) -> bool {
        let id = change.member_id;
        let json = serde_json::from_slice(&change.context).unwrap_or(Value::Null);
        let peer_urls = urls(&json, "peerURLs");
        let is_known = self.members.contains_key(&id);
        let is_url_taken =
            self.members.iter().any(|(other, member)| *other != id && member.peer_urls.iter().any(|url| peer_urls.contains(url)));
        let is_over_limit = change.kind == ADD_LEARNER && self.learners.len() >= max_learners;

        match change.kind {
            _ if self.removed.contains(&id) => return false,
            // etcd encodes a promotion as an addition with this flag, and rejects it unless the member is a learner.
            ADD | ADD_LEARNER if json["isPromote"] == true => return self.learners.remove(&id),
            ADD | ADD_LEARNER if !is_known && !is_url_taken && !is_over_limit => self.insert(id, &json),
            REMOVE if is_known => {
                self.members.remove(&id);
                self.learners.remove(&id);
                self.removed.insert(id);
            }
            UPDATE if !is_url_taken => match self.members.get_mut(&id) {
                Some(member) => member.peer_urls = peer_urls,
                None => return false,
            },
            _ => return false,
        }
        true
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        self.members.keys().filter(|id| !self.learners.contains(id)).copied().collect()
    }

    /// The list as quorate's Raft membership, with a single set of voters.
    ///
    /// # Errors
    /// `Failed` if there is no voter, or the names and URLs exceed the limit.
    pub(super) fn membership(&self) -> Result<Membership> {
        if !can_be_stored(self.members.values()) {
            return Err(Error::Failed("the names and URLs of etcd's members are too long".into()));
        }
        Membership::new(vec![self.voters()], self.members.clone()).map_err(Error::failed)
    }

    /// Returns the ids of removed members, and the *attributes* (name and client URLs) of the members that have started at least once, and
    /// so have published them. quorate does not let a member that has attributes rejoin with an empty data directory.
    pub(super) fn published(&self) -> Members {
        let started = self.members.iter().filter(|(_, member)| !member.client_urls.is_empty());
        let attributes = started.map(|(&id, member)| {
            (id, MemberAttributes { id, name: member.name.clone(), client_urls: member.client_urls.clone(), ..MemberAttributes::default() })
        });
        Members::new(attributes.collect(), self.removed.clone())
    }
}

/// Parses a member id, as etcd writes it in keys and paths.
pub(super) fn parse_id(text: &[u8]) -> Result<u64, String> {
    std::str::from_utf8(text).ok().and_then(|id| u64::from_str_radix(id, 16).ok()).ok_or_else(|| "the key is not a member id".into())
}

fn urls(member: &Value, field: &str) -> Vec<String> {
    member[field].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotion_recorded_only_in_raft_config_is_applied() {
        let mut members = EtcdMembers::default();
        for id in [1, 2, u64::MAX] {
            members.insert(id, &serde_json::json!({"isLearner": id > 1}));
        }
        members.promote_voters_of(&serde_json::json!({"voters": [1, 7, u64::MAX], "learners": [2]}));
        assert_eq!(members.voters(), [1, u64::MAX].into());
    }

    #[test]
    fn members_that_raft_never_knew_or_still_knows_are_disputed() {
        let mut members = EtcdMembers::default();
        [1, 2, 3].into_iter().for_each(|id| members.insert(id, &Value::Null));
        let base = Configuration { voters: vec![1, 4], learners: vec![5] };
        assert_eq!(members.disputed(&base, &[], &[]), [2, 3, 4, 5].into());
        let changes =
            [(ADD_LEARNER, 2), (UPDATE, 3), (REMOVE, 4)].map(|(kind, member_id)| ConfChange { kind, member_id, context: "".into() });
        assert_eq!(members.disputed(&base, &changes, &[1, 2, 9]), [3, 5].into());
        members.members.remove(&2);
        assert_eq!(members.disputed(&base, &changes, &[1]), [3, 5].into());
        assert_eq!(members.disputed(&base, &changes, &[1, 2]), [2, 3, 5].into());
    }

    #[test]
    fn changes_that_etcd_rejects_have_no_effect() {
        let mut members = EtcdMembers::default();
        for (kind, member_id, context, is_applied) in [
            (ADD, 1, r#"{"peerURLs":["http://a:1"],"name":"a"}"#, true),
            (ADD, 1, r#"{"peerURLs":["http://b:1"]}"#, false),
            (ADD, 2, r#"{"peerURLs":["http://a:1"]}"#, false),
            (ADD_LEARNER, 2, r#"{"peerURLs":["http://b:1"],"isLearner":true}"#, true),
            (ADD_LEARNER, 3, r#"{"peerURLs":["http://c:1"],"isLearner":true}"#, false),
            (ADD, 1, r#"{"isPromote":true}"#, false),
            (ADD, 2, r#"{"isPromote":true}"#, true),
            (UPDATE, 2, r#"{"peerURLs":["http://a:1"]}"#, false),
            (UPDATE, 2, r#"{"peerURLs":["http://b:2"]}"#, true),
            (UPDATE, 3, r#"{"peerURLs":["http://c:1"]}"#, false),
            (REMOVE, 3, "", false),
            (REMOVE, 1, "", true),
            (ADD, 1, r#"{"peerURLs":["http://a:1"]}"#, false),
        ] {
            let before = members.clone();
            let change = ConfChange { kind, member_id, context: context.into() };
            assert_eq!((members.change(&change, 1), members != before), (is_applied, is_applied), "{change:?}");
        }
        assert_eq!((members.voters(), &members.members[&2].peer_urls[..]), ([2].into(), &["http://b:2".to_owned()][..]));
        assert!(members.published().is_removed(1));
    }
}
