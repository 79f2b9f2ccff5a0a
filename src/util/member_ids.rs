//! Ids of members and clusters, and the [label](member_label) by which logs and commands name a member.
//!
//! The ids are derived as in etcd, so that tools that compute them get the same values.
//!
//! ```text
//! member   the first 8 bytes of SHA-1(its peer URLs, sorted | the cluster's token | if it was added later, the seconds since 1970)
//! cluster  the first 8 bytes of SHA-1(the ids of its initial members, sorted, 8 bytes each)
//! ```
//!
//! A member that is added later has an empty token. Its id depends on the time at which it was added instead.

use sha1::{Digest, Sha1};

/// The id of a member. `added` is the Unix time at which it was added, or `None` for an initial member.
pub(crate) fn member_id(mut peer_urls: Vec<String>, token: &str, added: Option<u64>) -> u64 {
    peer_urls.sort();
    let added = added.map(|seconds| seconds.to_string()).unwrap_or_default();
    first_u64(&Sha1::digest([&peer_urls.concat(), token, &added].concat()))
}

/// The id of a cluster with these initial members.
pub(crate) fn cluster_id(mut members: Vec<u64>) -> u64 {
    members.sort_unstable();
    let members: Vec<u8> = members.into_iter().flat_map(u64::to_be_bytes).collect();
    first_u64(&Sha1::digest(members))
}

/// Derives an id from a digest.
pub(crate) fn first_u64(digest: &[u8]) -> u64 {
    let first = digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte));
    // Avoid 0, which means "no member".
    first.max(1)
}

/// Names a member for an operator: `name (id)`. A member has no name before its first start, so its URL or address stands in for it. An id
/// of 0 is unknown, and is left out.
pub(crate) fn member_label(id: u64, name: &str, url: &str) -> String {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    // The name comes from another machine, and may be printed on a terminal.
    let name = if name.is_empty() { address } else { name }.replace(char::is_control, "?");

    match (name.is_empty(), id) {
        (true, _) => format!("{id:x}"),
        (false, 0) => name,
        (false, _) => format!("{name} ({id:x})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_has_the_known_parts() {
        assert_eq!(member_label(0x1f, "a", "http://host:1"), "a (1f)");
        assert_eq!(member_label(0x1f, "", "http://host:1"), "host:1 (1f)");
        assert_eq!(member_label(0, "", "host:1"), "host:1");
        assert_eq!(member_label(0x1f, "", ""), "1f");
        assert_eq!(member_label(0x1f, "a\n", ""), "a? (1f)");
    }

    #[test]
    fn ids_match_etcd() {
        let urls = |urls: &[&str]| urls.iter().map(ToString::to_string).collect::<Vec<_>>();
        let one = member_id(urls(&["http://localhost:2380"]), "etcd-cluster", None);
        assert_eq!((one, cluster_id(vec![one])), (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32));
        let two = member_id(urls(&["http://b:1", "http://a:1"]), "t", None);
        assert_eq!(two, member_id(urls(&["http://a:1", "http://b:1"]), "t", None));
        assert_eq!(cluster_id(vec![one, two]), cluster_id(vec![two, one]));
        assert_eq!(two, member_id(urls(&["http://a:1", "http://b:1t"]), "", None), "etcd does not separate the parts");
        assert_eq!(member_id(urls(&["http://a:1"]), "", Some(17)), member_id(urls(&["http://a:1"]), "17", None));
    }
}
