use std::time::Duration;

use super::*;
use crate::net::tls::Subject;

const HOUR: Duration = Duration::from_secs(3600);

/// A CA, and a node that trusts it.
struct Cluster {
    authority: Vec<u8>,
    key: Vec<u8>,
    tls: NodeTls,
}

impl Cluster {
    fn new() -> Cluster {
        let (authority, key) = create_authority().unwrap();
        let own = NodeKey::generate().unwrap();
        let cluster = Cluster { authority, key, tls: NodeTls::new(own.derived_id(), own, true).unwrap() };
        cluster.trust(|_| {});
        cluster
    }

    fn trust(&self, change: impl FnOnce(&mut Trust)) {
        let mut trust = Trust { authorities: vec![self.authority.clone()], ..Trust::default() };
        change(&mut trust);
        self.tls.set_trust(trust);
    }

    fn issue(&self, node: u128, key: &NodeKey, member: Option<u64>) -> Vec<u8> {
        let subject =
            Subject { node, key: key.public().to_vec(), server: member.map(|member| (member, "10.0.0.1".into())), is_read_only: false };
        issue(&self.key, &subject, SystemTime::now(), HOUR).unwrap()
    }

    /// Whether a certificate satisfies each of four expectations: any node, a certified node, a server, and member 7.
    fn accepts(&self, der: &[u8]) -> [bool; 4] {
        let all = [Expected::AnyNode(None), Expected::Certified, Expected::Server, Expected::Member(7)];
        all.map(|expected| self.tls.check(der, UnixTime::now(), &expected).is_ok())
    }
}

#[test]
fn certificate_grants_only_its_own_rights() {
    let cluster = Cluster::new();
    let key = NodeKey::generate().unwrap();
    let id = key.derived_id();
    assert_eq!(cluster.accepts(&key.self_signed(id).unwrap()), [true, false, false, false]);
    assert_eq!(cluster.accepts(&Cluster::new().issue(id, &key, Some(7))), [true, false, false, false]);
    assert_eq!(cluster.accepts(&cluster.issue(id, &key, None)), [true, true, false, false]);
    assert_eq!(cluster.accepts(&cluster.issue(id, &key, Some(8))), [true, true, true, false]);
    assert_eq!(cluster.accepts(&cluster.issue(id, &key, Some(7))), [true; 4]);
    let later = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + 2 * HOUR);
    assert!(cluster.tls.check(&cluster.issue(id, &key, None), later, &Expected::Certified).is_err());
}

#[test]
fn even_the_ca_cannot_give_a_node_another_identity() {
    let cluster = Cluster::new();
    let key = NodeKey::generate().unwrap();
    let other = NodeKey::generate().unwrap();
    assert_eq!(cluster.accepts(&key.self_signed(other.derived_id()).unwrap()), [false; 4]);
    assert_eq!(cluster.accepts(&cluster.issue(other.derived_id(), &key, None)), [false; 4]);
    cluster.tls.set_members([(7, other.derived_id())].into());
    assert_eq!(cluster.accepts(&cluster.issue(key.derived_id(), &key, Some(7))), [true, true, false, false]);
    // A random id belongs to the key that is pinned for it.
    cluster.trust(|trust| drop(trust.pins.insert(9, other.public().to_vec())));
    assert_eq!(cluster.accepts(&cluster.issue(9, &key, None)), [false; 4]);
    assert_eq!(cluster.accepts(&cluster.issue(9, &other, None)), [true, true, false, false]);
}

#[test]
fn removal_invalidates_certificate_and_connections() {
    let cluster = Cluster::new();
    let key = NodeKey::generate().unwrap();
    let certificate = cluster.issue(key.derived_id(), &key, Some(7));
    let is_closed = cluster.tls.admit(&certificate).unwrap().1.unwrap();
    assert!(!is_closed.is_set());
    cluster.trust(|trust| trust.removed.extend([key.derived_id()]));
    cluster.tls.revoke_untrusted(|_| true);
    assert!(is_closed.is_set());
    assert_eq!(cluster.accepts(&certificate), [true, false, false, false]);
}

#[test]
fn connections_end_with_their_ca_unless_their_node_knows_the_token() {
    let cluster = Cluster::new();
    let keys = [(); 2].map(|()| NodeKey::generate().unwrap());
    let flags = keys.each_ref().map(|key| cluster.tls.admit(&cluster.issue(key.derived_id(), key, None)).unwrap().1.unwrap());
    let closed = || flags.each_ref().map(|flag| flag.is_set());
    cluster.trust(|trust| trust.authorities.push(Cluster::new().authority));
    cluster.tls.revoke_untrusted(|_| false);
    assert_eq!(closed(), [false, false]);
    cluster.trust(|trust| trust.authorities = vec![Cluster::new().authority]);
    cluster.tls.revoke_untrusted(|node| node == keys[0].derived_id());
    assert_eq!(closed(), [false, true]);
}

#[test]
fn node_presents_only_its_own_valid_certificate() {
    let cluster = Cluster::new();
    let other = NodeKey::generate().unwrap();
    let tls = &cluster.tls;
    let id = cluster.tls.key().derived_id();
    assert!(tls.set_certificate(cluster.issue(other.derived_id(), &other, None)).is_err());
    assert!(tls.set_certificate(Cluster::new().issue(id, tls.key(), None)).is_err());
    assert_eq!(tls.expiry(&cluster.authority), None);
    tls.set_certificate(cluster.issue(id, tls.key(), None)).unwrap();
    assert!(tls.expiry(&cluster.authority).is_some_and(|expiry| expiry <= SystemTime::now() + HOUR));
    assert_eq!(tls.expiry(&Cluster::new().authority), None);
}
