//! Refuses to start on a data directory that evidently belongs to another member or another cluster.
//!
//! The directory determines a member's identity, and the flags for the first start are ignored afterwards. So a member may be renamed or
//! moved, and its `initial-cluster` may be outdated. Three cases are refused all the same, because the member could never work, or would
//! serve data that is not the cluster's.
//!
//! 1. The directory is another member's: the flags have the name and the peer URL of member b, but the directory is that of member a.
//! 2. The directory is another cluster's, and cannot reach a quorum: most of the voters that it lists respond as members of other clusters.
//! 3. The directory is another cluster's, and the peers expect a different member: a peer's cluster has a member at the configured peer
//!    URL, while the directory lists this member at a different URL.
//!
//! With `initial-cluster-state=auto` only the first case is refused. In the other two the member starts, and [recovery](crate::recovery)
//! then compares the two clusters by their writes.
//!
//! A member of a restored or recovered cluster also starts if a peer runs the cluster that its own descends from. That peer has probably
//! lost its disk, and learns so only from this member's calls.
//!
//! A fourth case gets only a warning: a member has been alone since its bootstrap, but `initial-cluster` now lists other members. It is not
//! refused, because its directory may hold the authoritative data.
//!
//! # Invariants
//! - A directory is never taken for another cluster's if a member of its own cluster responds.
//! - A new id from `force-new-cluster` alone causes no refusal: a forced start skips this check, and drops the former peers from the list.
//! - Members that are down prove nothing. If they later come up as another cluster, both sides reject and log each other's calls.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::bootstrap::{IdScheme, initial_members, initial_peer_urls};
use crate::config::{Config, Url};
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::net::peer::unary::known_members_at;
use crate::raft::Membership;
use crate::storage::dir::Identity;

/// How long startup waits for members that neither respond nor refuse the connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the data directory belongs to the configured member and cluster. `membership` is the latest membership in the directory.
///
/// `first_cluster` is set if the directory's cluster descends from another, and has run with several members. Peers of that first cluster
/// have probably lost their disks, so this member starts, and shows them its [older data](crate::member::older_cluster).
///
/// # Errors
/// `Config`, with the ids of both sides.
pub(super) async fn check(
    config: &Config,
    identity: &Identity,
    first_cluster: Option<u64>,
    membership: &Membership,
    connector: &ChannelConnector,
) -> Result<()> {
    let Identity { cluster_id, member_id, name, .. } = identity;
    // A membership that lacks this member has no URLs to compare the flags with.
    let Some(stored) = membership.get_node(member_id) else { return Ok(()) };
    let own_urls: Vec<String> = config.advertised_peer_urls(&config.listen_peer_urls).iter().map(Url::to_string).collect();
    let is_here = |urls: &[String]| urls.iter().any(|url| own_urls.contains(url));
    // The member has *moved* if the directory lists it at none of the URLs that it now advertises or listens on.
    let has_moved = !is_here(&stored.peer_urls) && !config.listen_peer_urls.iter().any(|url| stored.peer_urls.contains(&url.to_string()));

    let refused = |but: String| {
        let dir = config.effective_data_dir();
        let whose = format!("member {member_id:x} ({name:?}) of cluster {cluster_id:x}");
        Err(Error::Config(format!("the data directory {} belongs to {whose}, but {but}", dir.display())))
    };

    // Case 1: the configured name and URL both differ from the stored ones, and the URL is that of another member.
    let others = || membership.nodes().filter(|(id, _)| *id != member_id);
    if has_moved
        && *name != config.name
        && let Some((id, _)) = others().find(|(_, other)| is_here(&other.peer_urls))
    {
        return refused(format!("the flags are those of member {id:x} ({:?}): correct --data-dir", config.name));
    }

    // A member with `initial-cluster-state=auto` has an *arbiter*, which compares its cluster with others. Such a member starts even if its
    // peers belong to another cluster. Its directory may have writes that the other cluster lacks, and a recovery can only find them while
    // this member runs.
    if config.has_arbiter {
        return Ok(());
    }

    // A cluster's id is derived from the ids of its initial members, by one of two schemes. So the id distinguishes a cluster that began
    // with only this member from a cluster that has shrunk to this member, and from one created by `force-new-cluster`, whose id is random.
    let began_alone = [IdScheme::Sha1, IdScheme::Sha256].iter().any(|ids| ids.cluster_id(vec![*member_id]) == *cluster_id);
    let listed = initial_members(config, &[], IdScheme::Sha1).unwrap_or_default();
    // Case 4, which gets a warning: the member has always been alone, but `initial-cluster` (`listed`) has several members.
    let stays_alone = began_alone && others().next().is_none() && listed.len() > 1;

    // Ask the stored members which cluster they belong to, and also those in `initial-cluster` if the flags contradict the directory.
    let mut urls: BTreeSet<String> = others().flat_map(|(_, other)| other.peer_urls.clone()).collect();
    if has_moved || stays_alone {
        urls.extend(initial_peer_urls(config, name));
    }
    let asked = urls.len();
    let ask = async |url: String| Some((tokio::time::timeout(ANSWER_TIMEOUT, known_members_at(&url, connector)).await.ok()?.ok()?, url));
    let mut answers = urls.into_iter().map(ask).collect::<FuturesUnordered<_>>();
    let mut foreign = Vec::new();
    while let Some(answer) = answers.next().await {
        match answer {
            // The common case: a member of the directory's cluster has responded, so there is no need to wait for the others.
            Some((reply, _)) if reply.cluster_id == *cluster_id || Some(reply.cluster_id) == first_cluster => return Ok(()),
            answer => foreign.extend(answer),
        }
    }

    // All replies are from other clusters. Refuse if they come from most voters (case 2), or if this member has moved and one of those
    // clusters has a member at its new URL (case 3).
    let voters: Vec<_> = membership.voter_ids().filter_map(|id| membership.get_node(&id)).collect();
    let foreign_voters = voters.iter().filter(|voter| foreign.iter().any(|(_, url)| voter.peer_urls.contains(url))).count();
    let of_majority = if foreign_voters * 2 > voters.len() { foreign.first() } else { None };
    let expecting_us = foreign.iter().find(|(reply, _)| has_moved && reply.members.iter().any(|member| is_here(&member.peer_urls)));
    if let Some((reply, url)) = expecting_us.or(of_majority) {
        // Start scripts search the log for etcd's error text.
        tracing::warn!(error = "cluster ID mismatch", peer = url, "a peer belongs to another cluster");
        return refused(format!(
            "its peer at {url} belongs to cluster {:x}: correct --data-dir, or move the directory away and join that cluster (etcdctl member add)",
            reply.cluster_id
        ));
    }

    if foreign.len() < asked {
        tracing::info!(asked, answered = foreign.len(), "starting without verifying the data directory: peers do not answer");
    }
    if stays_alone {
        // For the warning, take the other cluster's id from a reply. Without one, derive the id that `initial-cluster` would produce.
        let derived = || IdScheme::Sha1.cluster_id(listed.iter().map(|(id, ..)| *id).collect());
        let theirs = foreign.first().map_or_else(derived, |(reply, _)| reply.cluster_id);
        tracing::warn!(
            cluster = %format_args!("{cluster_id:x}"),
            initial_cluster = %format_args!("{theirs:x}"),
            "initial-cluster is ignored: this member serves the single-member cluster stored in its data directory. \
             Add the other members to that cluster (etcdctl member add), or move the directory away to join them"
        );
    }
    Ok(())
}
