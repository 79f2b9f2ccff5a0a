//! The check of a caller's ids, from a stream's hello or the headers of a unary call.
//!
//! A member of another cluster, one that takes this member for another, and one that was removed are refused with FAILED_PRECONDITION and a
//! text that names both sides. A node that is about to join does not know these ids yet, and calls Members without them. Bootstrap messages
//! have none either; they are signed.
//!
//! # A member without its data
//! A member that comes back with another data directory than it had has lost what it voted for and acknowledged: with its vote a
//! leader could be elected that lacks acknowledged writes. So a member sends which [incarnation](crate::storage::dir) its directory has,
//! and the others refuse one that differs from the published one; and each sends which one it believes the called member to have, so that
//! such a member refuses calls itself. A copy of the same directory from an earlier time is left to `node::lost_entries`. Not detected is a directory
//! that was lost before all others had applied the entry with its incarnation, which is among the first of a cluster.

use http::HeaderMap;
use tonic::Status;

use crate::node::{OTHER_DATA, REMOVED};
use crate::peer::unary;
use crate::proto::stream::Hello;
use crate::raft::members::Members;
use crate::storage::dir::Identity;

const SAY: &str = "/quorate.founding.Founding/Say";
const MEMBERS: &str = "/quorate.peer.Peer/Members";

/// Checks a unary call.
pub(super) fn check_headers(ours: &Identity, path: &str, headers: &HeaderMap, members: &Members) -> Result<(), Status> {
    if path == SAY {
        return Ok(());
    }
    match unary::from_headers(headers)? {
        Some(hello) => check(ours, &hello, members),
        None if path == MEMBERS => Ok(()),
        None => Err(unary::missing_header(unary::CLUSTER)),
    }
}

/// Checks that a caller is a member of this cluster, and means this member.
pub(super) fn check(ours: &Identity, hello: &Hello, members: &Members) -> Result<(), Status> {
    let Hello { cluster, from, to, from_incarnation, to_incarnation, .. } = *hello;
    let differs = |one: u64, other: u64| one != 0 && other != 0 && one != other;
    let refusal = if cluster != ours.cluster_id {
        format!("member {:x} belongs to cluster {:x}, not to {cluster:x}", ours.member_id, ours.cluster_id)
    } else if to != ours.member_id {
        format!("this is member {:x}, not {to:x}", ours.member_id)
    } else if members.is_removed(from) {
        REMOVED.to_owned()
    } else if differs(from_incarnation, members.incarnation(from).unwrap_or(0)) {
        without_its_data(from, members.attributes(from).map_or("", |attributes| &attributes.name))
    } else if differs(to_incarnation, ours.incarnation) {
        without_its_data(ours.member_id, &ours.name)
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(refusal))
}

/// The refusal of a member that has lost its data directory, whichever side it is on.
fn without_its_data(id: u64, name: &str) -> String {
    format!(
        "member {id:x} ({name:?}) {OTHER_DATA}, and so without what it has acknowledged: \
         remove it (etcdctl member remove {id:x}), delete its data directory, and add it anew (etcdctl member add)"
    )
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::internal::MemberAttributes;

    #[test]
    fn calls_of_other_members_are_refused() {
        let ours = Identity { cluster_id: 0xc, member_id: 0xa, name: "ours".into(), joined: false, incarnation: 0x77 };
        let mut removed = Members::default();
        removed.load(b"member/removed/\0\0\0\0\0\0\0\x0d", &bytes::Bytes::new()).unwrap();
        let published = MemberAttributes { id: 0xb, name: "other".into(), incarnation: 0x99, ..MemberAttributes::default() };
        removed.load(b"member/attributes/\0\0\0\0\0\0\0\x0b", &published.encode_to_vec().into()).unwrap();
        let checked = |cluster: &str, from: &str, to: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(unary::CLUSTER, cluster.parse().unwrap());
            headers.insert(unary::FROM, from.parse().unwrap());
            headers.insert(unary::TO, to.parse().unwrap());
            check_headers(&ours, MEMBERS, &headers, &removed).map_err(|status| status.message().to_owned())
        };
        assert_eq!(checked("000000000000000c", "000000000000000b", "000000000000000a"), Ok(()));
        assert_eq!(checked("d", "b", "a").unwrap_err(), "member a belongs to cluster c, not to d");
        assert_eq!(checked("c", "b", "b").unwrap_err(), "this is member a, not b");
        assert!(checked("c", "b", "x").unwrap_err().contains("quorate-to"));
        assert_eq!(checked("c", "d", "a").unwrap_err(), REMOVED);
        // The incarnation of each data directory, where both are known.
        let incarnations = |from: Option<&str>, to: Option<&str>| {
            let mut headers = HeaderMap::new();
            let all = [(unary::CLUSTER, Some("c")), (unary::FROM, Some("b")), (unary::TO, Some("a"))];
            let all = all.into_iter().chain([(unary::FROM_INCARNATION, from), (unary::TO_INCARNATION, to)]);
            for (name, value) in all.filter_map(|(name, value)| Some((name, value?))) {
                headers.insert(name, value.parse().unwrap());
            }
            check_headers(&ours, "/quorate.peer.Peer/Vote", &headers, &removed).map_err(|status| status.message().to_owned())
        };
        assert_eq!(incarnations(Some("99"), Some("77")), Ok(()));
        assert_eq!(incarnations(None, None), Ok(()));
        let refusal = incarnations(Some("98"), Some("77")).unwrap_err();
        assert!(refusal.contains("member b (\"other\") has come back") && refusal.contains("etcdctl member remove b"), "{refusal}");
        let refusal = incarnations(Some("99"), Some("76")).unwrap_err();
        assert!(refusal.contains("member a (\"ours\") has come back"), "{refusal}");
        assert!(incarnations(Some("x"), None).is_err());
        // A node that is about to join.
        assert!(check_headers(&ours, MEMBERS, &HeaderMap::new(), &removed).is_ok());
        assert!(
            check_headers(&ours, "/quorate.peer.Peer/Append", &HeaderMap::new(), &removed)
                .unwrap_err()
                .message()
                .contains("quorate-cluster")
        );
    }
}
