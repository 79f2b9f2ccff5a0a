//! The member list of an etcd cluster, read from its database and updated by the entries in its WAL.
//!
//! etcd validates a membership change when it applies the entry, so its log also contains changes that were rejected.
//! [`EtcdMembers::change`] rejects the same changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::proto::internal::{Member, MemberAttributes};
use crate::raft::Membership;
use crate::raft::members::{Members, can_be_stored};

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

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EtcdMembers {
    pub members: BTreeMap<u64, Member>,
    pub learners: BTreeSet<u64>,
    pub(super) removed: BTreeSet<u64>,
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

    /// Promotes the learners that `configuration`, Raft's configuration in JSON, lists as voters. Up to 3.5.19, etcd did not store
    /// promotions in the database's member list (etcd#19557). The rest of the configuration is ignored, because after a restore it still
    /// describes the old cluster.
    pub(super) fn promote_voters_of(&mut self, configuration: &Value) {
        self.learners.retain(|id| !configuration["voters"].as_array().is_some_and(|voters| voters.contains(&Value::from(*id))));
    }

    /// Applies a change. Returns `false` if etcd rejects it.
    pub(super) fn change(&mut self, change: &ConfChange, max_learners: usize) -> bool {
        let (id, json) = (change.member_id, serde_json::from_slice(&change.context).unwrap_or(Value::Null));
        let peer_urls = urls(&json, "peerURLs");
        let is_known = self.members.contains_key(&id);
        let is_taken =
            self.members.iter().any(|(other, member)| *other != id && member.peer_urls.iter().any(|url| peer_urls.contains(url)));
        let is_over_limit = change.kind == ADD_LEARNER && self.learners.len() >= max_learners;
        match change.kind {
            _ if self.removed.contains(&id) => return false,
            ADD | ADD_LEARNER if json["isPromote"] == true => return self.learners.remove(&id),
            ADD | ADD_LEARNER if !is_known && !is_taken && !is_over_limit => self.insert(id, &json),
            REMOVE if is_known => {
                self.members.remove(&id);
                self.learners.remove(&id);
                self.removed.insert(id);
            }
            UPDATE if !is_taken => match self.members.get_mut(&id) {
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

    /// # Errors
    /// `Failed` if there is no voter, or the names and URLs exceed the limit.
    pub(super) fn membership(&self) -> Result<Membership> {
        if !can_be_stored(self.members.values()) {
            return Err(Error::Failed("the names and URLs of etcd's members are too long".into()));
        }
        Membership::new(vec![self.voters()], self.members.clone()).map_err(Error::failed)
    }

    /// Returns the ids of removed members, and the attributes of the members that have started at least once. A member that has attributes
    /// cannot rejoin with an empty data directory.
    pub(super) fn published(&self) -> Members {
        let started = self.members.iter().filter(|(_, member)| !member.client_urls.is_empty());
        let attributes = started.map(|(&id, member)| {
            (id, MemberAttributes { id, name: member.name.clone(), client_urls: member.client_urls.clone(), ..MemberAttributes::default() })
        });
        Members::new(attributes.collect(), self.removed.clone())
    }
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
            let (before, change) = (members.clone(), ConfChange { kind, member_id, context: context.into() });
            assert_eq!((members.change(&change, 1), members != before), (is_applied, is_applied), "{change:?}");
        }
        assert_eq!((members.voters(), &members.members[&2].peer_urls[..]), ([2].into(), &["http://b:2".to_owned()][..]));
        assert!(members.published().is_removed(1));
    }
}
