//! Decides whether to admit a call from another member, by its certificate and by the ids that it sends: those of the cluster, the caller
//! and the callee. The ids are in the first message of a peer stream (its *hello*), or in the headers of a unary call.
//!
//! A caller is refused if it belongs to another cluster, addresses a different member, or was removed. The status is FAILED_PRECONDITION,
//! with a message that names both sides; an unsuitable certificate gets PERMISSION_DENIED. A joining node does not know the ids yet, so two
//! calls are allowed without them: Members, and the service with which standalone members find their cluster. The bootstrap messages of
//! embedded nodes (`Say`) carry no ids either; they are signed instead. While users are on, a caller with ids also needs a
//! [pass](crate::net::peer::PeerKeys), which is checked afterwards, so that a removed member learns of its removal in any case.
//!
//! # Lost data directories
//! A member that restarts with a different data directory has lost its votes and acknowledged entries, so its vote could elect a leader
//! that lacks acknowledged writes. Each data directory therefore has a random id, its [incarnation](crate::storage::dir), which its member
//! publishes in a log entry. A caller sends its incarnation, and is refused if that differs from the published one. The caller also sends
//! the incarnation that it expects of the callee, so that a member that lost its data refuses calls itself. An older copy of the same
//! directory is handled by `member::lost_entries`, and `member::refusals` decides whether a refused member stops. A member
//! that has bootstrapped its cluster again is stopped by `member::older_cluster`.
//!
//! A loss goes unnoticed by this check until the other members have applied the entry that publishes the incarnation. That window is short,
//! because a member proposes the entry as soon as it has caught up. But the member may already vote in it: a new voter skips the learner
//! stage if adding it leaves the quorum's size unchanged. The procedure for joining limits this risk. A member without data waits until a
//! peer reports a leader, which the others must elect without its vote. That leader's messages then show whether the member has lost
//! entries that it had acknowledged.

use http::HeaderMap;
use tonic::Status;

use super::{BOOTSTRAP_CALL, STANDALONE_CALL};
use crate::member::{OTHER_DATA, REMOVED};
use crate::net::peer::unary;
use crate::net::tls::ClientCertificate;
use crate::proto::stream::Hello;
use crate::raft::members::Members;
use crate::storage::dir::Identity;

const MEMBERS: &str = "/quorate.peer.Peer/Members";

/// Checks that the caller's certificate permits a unary call. Bootstrap messages are allowed with any certificate, because they are signed
/// with an HMAC.
pub(super) fn check_certificate(path: &str, headers: &HeaderMap, certificate: Option<&ClientCertificate>) -> Result<(), Status> {
    if path == BOOTSTRAP_CALL {
        return Ok(());
    }
    // A port that asks for no certificates has nothing to check.
    let Some(certificate) = certificate else { return Ok(()) };
    match unary::from_headers(headers)? {
        Some(hello) => certificate.check_member(hello.from).map_err(Status::permission_denied),
        None if certificate.is_certified() => Ok(()),
        None => Err(Status::permission_denied("a certificate from the cluster's CA is required")),
    }
}

/// Checks the ids in the headers of a unary call, if the call needs them.
pub(super) fn check_headers(ours: &Identity, path: &str, headers: &HeaderMap, members: &Members) -> Result<(), Status> {
    if path == BOOTSTRAP_CALL {
        return Ok(());
    }
    match unary::from_headers(headers)? {
        Some(hello) => check(ours, &hello, members),
        None if path == MEMBERS || path == STANDALONE_CALL => Ok(()),
        None => Err(unary::missing_header(unary::CLUSTER)),
    }
}

/// Checks that the caller has this cluster's id, addresses this member, and was not removed, and that both incarnations are as expected.
pub(super) fn check(ours: &Identity, hello: &Hello, members: &Members) -> Result<(), Status> {
    let Hello { cluster, from, to, from_incarnation, to_incarnation, .. } = *hello;
    // An incarnation of 0 is unknown, and matches any other.
    let differs = |one: u64, other: u64| one != 0 && other != 0 && one != other;
    let refusal = if cluster != ours.cluster_id {
        format!("member {:x} belongs to cluster {:x}, not to {cluster:x}", ours.member_id, ours.cluster_id)
    } else if to != ours.member_id {
        format!("this is member {:x}, not {to:x}", ours.member_id)
    } else if differs(to_incarnation, ours.incarnation) {
        // The caller expects this member to have another data directory. Check that first: the two members then have different histories,
        // so this member's records about the caller prove nothing.
        other_data_message(ours.member_id, &ours.name)
    } else if members.is_removed(from) {
        REMOVED.to_owned()
    } else if differs(from_incarnation, members.incarnation(from).unwrap_or(0)) {
        other_data_message(from, members.attributes(from).map_or("", |attributes| &attributes.name))
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(refusal))
}

/// The error message for a member whose data directory is not the expected one, whether caller or callee. Either side may hold the only
/// good copy of the data, so the message does not say which directory to replace.
fn other_data_message(id: u64, name: &str) -> String {
    format!(
        "member {id:x} ({name:?}) {OTHER_DATA}: one of the two members has lost its data, or was restored without the other. \
         Keep both directories: either may hold the only copy, even against a majority. Compare them with `quorate inspect` first"
    )
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::internal::MemberAttributes;

    /// A member that was just added calls before this one has applied the change, or has published its own directory.
    #[test]
    fn caller_that_is_not_known_yet_is_admitted() {
        let ours = Identity { cluster_id: 0xc, member_id: 0xa, name: "ours".into(), joined: false, incarnation: 0x77 };
        let newcomer = Hello { cluster: 0xc, from: 0xb, to: 0xa, from_incarnation: 0x99, to_incarnation: 0, ..Hello::default() };
        check(&ours, &newcomer, &Members::default()).unwrap();
    }

    #[test]
    fn calls_with_wrong_ids_are_refused() {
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
        // Incarnations are compared only when both are known.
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
        assert!(refusal.contains("member b (\"other\") has come back"), "{refusal}");
        assert!(!refusal.contains("delete"), "{refusal}");
        assert!(!refusal.contains("remove"), "{refusal}");
        let refusal = incarnations(Some("99"), Some("76")).unwrap_err();
        assert!(refusal.contains("member a (\"ours\") has come back"), "{refusal}");
        assert!(incarnations(Some("x"), None).is_err());
        // A caller from another history is not told that it was removed in this one.
        let stranger = Hello { cluster: 0xc, from: 0xd, to: 0xa, to_incarnation: 0x76, ..Hello::default() };
        assert!(check(&ours, &stranger, &removed).unwrap_err().message().contains(OTHER_DATA));
        // A node that is about to join sends no ids.
        assert!(check_headers(&ours, MEMBERS, &HeaderMap::new(), &removed).is_ok());
        assert!(
            check_headers(&ours, "/quorate.peer.Peer/Append", &HeaderMap::new(), &removed)
                .unwrap_err()
                .message()
                .contains("quorate-cluster")
        );
    }
}
