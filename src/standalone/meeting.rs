//! Compares a member's cluster with the clusters of the members in `initial-cluster`. This happens before each start, and is repeated for
//! as long as any of those members is not a connected peer.
//!
//! The clusters may differ, because a restore or a recovery creates a new cluster while members of the old one may still run or return.
//! Without the comparison, both clusters could take writes unnoticed. Depending on the outcome, a member carries on, stops taking writes,
//! gives up its restored cluster, or moves its data aside and joins the cluster that replaces its own.
//!
//! A *profile* is a member's description of its cluster and its log. Each call carries the caller's profile, and each response carries the
//! receiver's, so both apply the [rule](crate::recovery::rule), and each reaches a *verdict* on the other cluster. A member with another
//! `initial-cluster-token` counts as silent. Two members with the same token belong to the same deployment in each of these cases:
//! - Each member lists the other.
//! - The cluster of one member claims to replace the cluster of the other.
//! - Both clusters claim to replace the same third cluster.
//!
//! A claim that rests only on an automatic restore from the other's backups needs more evidence; see `Sources::is_foreign_self_restore`.
//!
//! [`is_copy`] is a separate check before a start: it detects a data directory that was copied from another deployment.

use std::collections::BTreeMap;

use super::directory;
use super::peers::{Answer, listed};
use super::port::Port;
use crate::backup;
use crate::config::Config;
use crate::error::Result;
use crate::net::channel::ChannelConnector;
use crate::net::peer::release::TooOld;
use crate::proto::standalone::{Peer, Request};
use crate::recovery::arbiter::Arbiter;
use crate::runtime::environment;
use crate::util::shortage::if_usable;

/// Exchanges profiles with other members, on behalf of a member that has data.
pub(super) struct Visitor<'a> {
    pub arbiter: &'a Arbiter,
    pub connector: &'a ChannelConnector,
    pub member_id: u64,
    pub port: &'a Port,
}

impl Visitor<'_> {
    /// Asks the `peers`, and applies the rule to each.
    pub async fn meet(&self, peers: &[Peer]) -> Vec<Answer> {
        // Whether a majority of this member's cluster runs; `None` while the member has not read its log summary.
        let known_majority = || self.arbiter.profile().log_summary.map(|log_summary| log_summary.has_majority);
        let sent = known_majority();
        let answers = self.visit(peers).await;

        // The first round may make the member read its log summary, or reveal a majority. Another cluster needs both facts for its verdict,
        // so send the profile again if they have changed.
        if sent == known_majority() { answers } else { self.visit(peers).await }
    }

    async fn visit(&self, peers: &[Peer]) -> Vec<Answer> {
        let own = self.arbiter.profile();
        let cluster_id = own.cluster_id;
        let mut caller = self.port.caller(self.connector.clone());
        caller.sender =
            Request { member_id: self.member_id, profile: Some(own), caller_urls: self.port.peer_urls.clone(), ..caller.sender };
        let answers = caller.survey(peers, None).await;

        // A member that is too old to be a peer does not count towards this cluster's quorum. In another cluster it counts like any
        // other, if it has a profile of its own; see `OldSuccessors` for the rest.
        let is_foreign = |answer: &Answer| answer.details.profile.as_ref().is_some_and(|profile| profile.cluster_id != cluster_id);
        let refused: Vec<_> = answers.iter().filter_map(|answer| caller.read_refused(answer)).filter(is_foreign).collect();

        // Handle the members of this cluster first, because they count towards the quorum, and their verdicts have evidence that this
        // member may lack.
        let mut met: Vec<_> =
            answers.iter().chain(&refused).filter_map(|answer| Some((answer.profile()?, answer.lists(&self.port.peer_urls)))).collect();
        met.sort_by_key(|(profile, _)| profile.cluster_id != cluster_id);
        for (profile, lists_this_member) in met {
            // Skip a cluster that does not list this member, and is related only because one of the two restored itself from the other's
            // backups. It may belong to another deployment, such as a staging cluster.
            if lists_this_member || !self.port.rebuilder.sources.is_foreign_self_restore(&self.arbiter.profile(), &profile).await {
                self.arbiter.meet(&profile, lists_this_member).await;
            }
        }
        answers
    }
}

/// The refusals of the members, by name, whose last answer showed that their cluster has replaced this member's, but had no usable profile.
/// That is too little to give up data, so the member waits for their upgrade. Their silence does not end the wait.
#[derive(Default)]
pub(super) struct OldSuccessors(BTreeMap<String, TooOld>);

impl OldSuccessors {
    /// Takes in a round of answers, and returns a refusal that still holds this member back.
    pub async fn update(&mut self, visitor: &Visitor<'_>, answers: &[Answer]) -> Option<TooOld> {
        let caller = visitor.port.caller(visitor.connector.clone());
        for answer in answers {
            let refused = caller.read_refused(answer);
            if refused.as_ref().unwrap_or(answer).running().is_some() {
                self.0.remove(&answer.peer.name);
            }
            if let Some(old) = refused.filter(|old| old.details.profile.is_none() && old.lists(&visitor.port.peer_urls))
                && let Some((stand_in, refusal)) = old.profile().zip(answer.too_old())
                && visitor.arbiter.would_stop_for(&stand_in).await == Some(true)
            {
                self.0.insert(old.peer.name, refusal.clone());
            }
        }
        self.0.values().next().cloned()
    }
}

/// Whether the directory was copied from a member of another deployment: neither its stored peers, at `peer_urls`, nor its own stored URLs
/// have an address in common with the settings. Such a member would dial the original's peers. Always false with `--force-new-cluster`,
/// without `initial-cluster`, or without stored peers.
pub(super) async fn is_copy(config: &Config, member_id: u64, peer_urls: &[String]) -> Result<bool> {
    let advertised = config.initial_advertise_peer_urls.iter().map(ToString::to_string);
    let configured: Vec<String> = listed(config).into_iter().flat_map(|peer| peer.peer_urls).chain(advertised).collect();

    // Ignore the scheme, because it changes during a move to TLS.
    let address = |url: &String| url.rsplit("://").next().map(str::to_ascii_lowercase);
    let is_foreign = |urls: &[String]| !urls.is_empty() && urls.iter().all(|url| configured.iter().all(|own| address(own) != address(url)));
    if config.force_new_cluster || config.initial_cluster.is_empty() || !is_foreign(peer_urls) {
        return Ok(false);
    }

    // Unknown peers alone do not prove a copy, because the cluster may have gained them after `initial-cluster` was written. So the
    // member's own stored URLs decide: the directory is a copy if they are foreign too, or were never stored. Look for them in the verdict
    // file first, because the state is costly to open.
    let dir = directory::server(config);
    let own_urls = environment::try_blocking(move || {
        if let Some(file) = dir.verdicts()?.filter(|file| !file.peer_urls.is_empty()) {
            return Ok(Some(file.peer_urls));
        }
        let in_state = if_usable(backup::cluster_in(&dir.path))?;
        Ok(in_state.and_then(|(_, membership)| Some(membership.get_node(&member_id)?.peer_urls.clone())))
    });
    Ok(own_urls.await?.is_none_or(|urls| is_foreign(&urls)))
}

#[cfg(test)]
mod tests {
    use super::super::peers::Failure;
    use super::*;
    use crate::config::StandaloneOptions;
    use crate::proto::standalone::response::State;
    use crate::proto::standalone::{Response, Running};
    use crate::storage::dir::Identity;

    #[tokio::test]
    async fn successor_without_a_profile_is_awaited_until_its_answer_changes() {
        let dir = tempfile::tempdir().unwrap();
        let initial_cluster = "a=http://a:2380,b=http://b:2380".into();
        let config = Config { name: "a".into(), initial_cluster, ..Config::default() }.with_data_dir(dir.path());
        let identity = Identity { cluster_id: 1, member_id: 1, name: "a".into(), joined: true, incarnation: 1 };
        directory::create(&config, identity.clone()).unwrap();
        let port = Port::new(&config, &StandaloneOptions::default());
        let (arbiter, connector) = (port.open_arbiter(&config, &identity).unwrap(), ChannelConnector::for_peers(None, None));
        let visitor = Visitor { arbiter: &arbiter, connector: &connector, member_id: 1, port: &port };

        let peers = listed(&config);
        let old = |predecessor, listed: &[Peer]| {
            let state = Some(State::Running(Running { cluster_id: 2, predecessors: vec![predecessor], leader: 2, ..Running::default() }));
            Failure::TooOld(TooOld::unnamed("b"), Some(Box::new(Response { state, listed: listed.into(), ..Response::default() })))
        };
        let silent = || Failure::Other("no response".into());
        let mut successors = OldSuccessors::default();
        for (case, failure, waits) in [
            ("silent at first", silent(), false),
            ("a copy with its own list", old(1, &peers[1..]), false),
            ("the successor", old(1, &peers), true),
            ("the successor restarts", silent(), true),
            ("another cluster's successor", old(3, &peers), false),
        ] {
            assert_eq!(successors.update(&visitor, &[Answer::new(&peers[1], Err(failure))]).await.is_some(), waits, "{case}");
        }
        assert!(!arbiter.must_leave());
    }

    #[tokio::test]
    async fn changed_scheme_or_partly_changed_list_is_no_copy() {
        let dir = tempfile::tempdir().unwrap();
        let peer_urls = ["http://b:2380".to_owned(), "http://c:2380".to_owned()];
        for (list, expected) in [
            ("a=https://a:2380,b=https://b:2380,c=https://c:2380", false),
            ("a=http://a:2380,b=http://b:2380,d=http://d:2380", false),
            ("a=http://x:2380,b=http://y:2380,c=http://z:2380", true),
        ] {
            let config = Config { name: "a".into(), initial_cluster: list.into(), ..Config::default() }.with_data_dir(dir.path());
            assert_eq!(is_copy(&config, 1, &peer_urls).await.unwrap(), expected, "{list}");
        }
    }
}
