//! The identity of a new member: an initial member of a new cluster, or one that joins an existing cluster.
//!
//! Initial members need not talk to each other: member ids are derived from the peer URLs and the token, and the cluster id from the member
//! ids. All members with the same `initial-cluster` thus get the same ids, which match etcd's ([`IdScheme`]). A joining member gets its id
//! from the existing members, which must have added it first. A *promoted* member, formerly a client node of the embedded mode, already
//! knows its id. Here member `a` starts in each of the three ways, and `Members` is the peer call that returns the member list:
//!
//! ```text
//! new       a=http://h1:2380,b=http://h2:2380 + token  ->  ids of a and b -> id of the cluster
//! existing  Members, requested from b                  ->  the member with a's URLs: its id, and the cluster's
//! promoted  knows its id; Members, requested from b    ->  confirmation that it is still a member, and has not run before
//! ```
//!
//! Functions that wait for other members poll `given_up`, which returns true once startup has been cancelled.
//!
//! # Invariants
//! - A member that has lost its data is not accepted again under the same id: it could vote twice in a term.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tonic::Status;

use crate::config::{Config, Url};
use crate::error::{Error, Missing, Result};
use crate::net::channel::ChannelConnector;
use crate::net::peer::unary::{self, Purpose};
use crate::proto::peer::{ListedMember, MembersResponse};
use crate::storage::dir::Identity;
use crate::util::member_ids;

/// The number of election timeouts for which a joining member waits for its cluster to have a leader, and the delay between attempts. After
/// that, startup fails and can be retried.
const JOIN_ELECTIONS: u32 = 20;
const JOIN_RETRY: Duration = Duration::from_millis(200);

/// How the ids of initial members and of their cluster are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdScheme {
    /// The scheme that etcd uses; see [`member_ids`].
    Sha1,
    /// The scheme of embedded clusters, and of the clusters that 0.1.0 has created. It must never change: each node derives the ids of all
    /// initial members from the bootstrap decision at every startup, and would not recognize its own data.
    Sha256,
}

/// The information that a client node of the embedded mode receives when it is promoted to a member.
#[derive(Clone, Debug)]
pub(crate) struct Promotion {
    /// The promoted node's member id, and the id of the cluster.
    pub member: u64,
    pub cluster: u64,
    /// Peer URLs at which there may be members.
    pub peer_urls: Vec<String>,
}

/// The reason for ignoring a `MembersResponse` whose `newest` is false. A member sets that field if it could read its member list
/// linearizably, which needs a leader.
const NO_LEADER: &str = "it does not know of a leader";

/// How often a promoted member logs that it is still searching for its cluster.
const JOIN_LOG_INTERVAL: Duration = Duration::from_secs(10);

impl IdScheme {
    /// The id of an initial member.
    pub fn member_id(self, urls: &[Url], token: &str) -> u64 {
        let mut urls: Vec<String> = urls.iter().map(Url::to_string).collect();
        if self == IdScheme::Sha1 {
            return member_ids::member_id(urls, token, None);
        }
        urls.sort();
        let mut member = Sha256::new();
        for part in urls.iter().map(String::as_str).chain([token]) {
            // Prefix each part with its length, so that no two lists have the same digest.
            member.update((part.len() as u64).to_be_bytes());
            member.update(part);
        }
        member_ids::first_u64(&member.finalize())
    }

    /// The id of a cluster with these initial members.
    pub fn cluster_id(self, mut members: Vec<u64>) -> u64 {
        if self == IdScheme::Sha1 {
            return member_ids::cluster_id(members);
        }
        members.sort_unstable();
        let mut cluster = Sha256::new();
        for id in members {
            cluster.update(id.to_be_bytes());
        }
        member_ids::first_u64(&cluster.finalize())
    }
}

/// Returns the id, name and peer URLs of each initial member of a new cluster, sorted by id. The ids are derived from the peer URLs and the
/// token, unless `config.member_ids` has them. Without `initial-cluster`, this member is the only one, at `peer_urls`.
pub(crate) fn initial_members(config: &Config, peer_urls: &[Url], ids: IdScheme) -> Result<Vec<(u64, String, Vec<Url>)>> {
    let mut members = config.initial_members()?;
    if members.is_empty() {
        members.push((config.name.clone(), peer_urls.to_vec()));
    }
    let with_id = |(name, urls): (String, Vec<Url>)| {
        let id = config.member_ids.get(&name).copied().unwrap_or_else(|| ids.member_id(&urls, &config.initial_cluster_token));
        (id, name, urls)
    };
    let mut members: Vec<_> = members.into_iter().map(with_id).collect();
    members.sort_by_key(|(id, ..)| *id);
    Ok(members)
}

/// Returns the initial members under `Sha1` if that scheme assigns `id` to one of them, and otherwise under `Sha256`. The scheme is not
/// fixed, because the directory may be from an interrupted first start of 0.1.0.
pub(super) fn initial_members_with(config: &Config, peer_urls: &[Url], id: u64) -> Result<Vec<(u64, String, Vec<Url>)>> {
    let members = initial_members(config, peer_urls, IdScheme::Sha1)?;
    if members.iter().any(|(other, ..)| *other == id) { Ok(members) } else { initial_members(config, peer_urls, IdScheme::Sha256) }
}

/// The peer URLs of the other members in `initial-cluster`. This member may be listed under `name`, from its data directory, or under the
/// configured name. A malformed list counts as empty, because only a bootstrap depends on it.
pub(super) fn initial_peer_urls(config: &Config, name: &str) -> Vec<String> {
    let members = config.initial_members().unwrap_or_default();
    let others = members.into_iter().filter(|(other, _)| *other != name && *other != config.name);
    others.flat_map(|(_, urls)| urls).map(|url| url.to_string()).collect()
}

/// The identity of an initial member of a new cluster.
pub(crate) fn bootstrap_identity(config: &Config, peer_urls: &[Url], ids: IdScheme) -> Result<Identity> {
    let members = initial_members(config, peer_urls, ids)?;
    let ours = members.iter().find(|(_, name, _)| *name == config.name);
    let (member_id, ..) = ours.ok_or_else(|| Error::Config(format!("initial-cluster does not name this member, {:?}", config.name)))?;
    Ok(Identity {
        cluster_id: ids.cluster_id(members.iter().map(|(id, ..)| *id).collect()),
        member_id: *member_id,
        name: config.name.clone(),
        // A member whose ids come from `member_ids` (`initial-cluster-state=auto`) counts as `joined`, so that no later start bootstraps a
        // cluster. `member_ids` is not stored, so after an interrupted first start, the next one would derive different ids, and bootstrap
        // from those.
        joined: !config.member_ids.is_empty(),
        incarnation: 0,
    })
}

/// Requests the member list from all peer URLs concurrently. The responses are yielded in the order of the URLs.
pub(super) fn members_at_each(
    urls: impl IntoIterator<Item = String>,
    connector: &ChannelConnector,
    purpose: Purpose,
) -> FuturesOrdered<impl Future<Output = (String, Result<MembersResponse, Status>)>> {
    let ask = |url: String| async move {
        let answer = unary::members_at(&url, connector, purpose).await;
        (url, answer)
    };
    urls.into_iter().map(ask).collect()
}

/// The identity of a member that joins an existing cluster. The cluster must already have added the member.
///
/// # Errors
/// `Config` if no member that knows a leader responds, or the cluster's members do not match `initial-cluster`.
/// `DataMissing` if this member has run before. `Stopped` if startup was cancelled.
pub(super) async fn join_cluster(config: &Config, connector: &ChannelConnector, given_up: &(dyn Fn() -> bool + Sync)) -> Result<Identity> {
    // A running cluster without a leader is about to elect one.
    let timeout = Duration::from_millis(config.election_timeout_ms) * JOIN_ELECTIONS;
    let began = Instant::now();
    loop {
        let mut no_leader = false;
        match try_to_join(config, connector, &mut no_leader).await {
            Err(_) if given_up() => return Err(Error::Stopped),
            Err(err) if no_leader && began.elapsed() < timeout => {
                tracing::debug!(error = %err, "the cluster to join has no leader yet");
                tokio::time::sleep(JOIN_RETRY).await;
            }
            tried => return tried,
        }
    }
}

/// The identity of a promoted member, once another member has confirmed it.
///
/// # Errors
/// `Removed` if it is no longer a member. `DataMissing` if it has run before and lost its data. `Unavailable` if startup was cancelled
/// before any member responded.
pub(super) async fn join_promoted(
    config: &Config,
    promotion: &Promotion,
    connector: &ChannelConnector,
    given_up: &(dyn Fn() -> bool + Sync),
) -> Result<Identity> {
    let Promotion { member, cluster, peer_urls } = promotion;
    let mut logged: Option<Instant> = None;
    loop {
        let mut failures = Vec::new();
        let mut answers = members_at_each(peer_urls.iter().cloned(), connector, Purpose::Cooperation);
        while let Some((url, answer)) = answers.next().await {
            match answer {
                Ok(reply) if reply.cluster_id != *cluster => failures.push(format!("{url}: it belongs to cluster {:x}", reply.cluster_id)),
                // This peer's member list may predate the promotion.
                Ok(reply) if !reply.newest => failures.push(format!("{url}: {NO_LEADER}")),
                Ok(reply) => match reply.members.iter().find(|other| other.id == *member) {
                    None => return Err(Error::Removed),
                    Some(other) => return joined(config, &reply, other),
                },
                Err(status) => failures.push(status.message().to_owned()),
            }
        }

        if given_up() {
            let why = failures.join("; ");
            return Err(Error::Unavailable(format!("this promoted node failed to reach any member of its cluster: {why}").into()));
        }
        if logged.is_none_or(|logged| logged.elapsed() >= JOIN_LOG_INTERVAL) {
            tracing::warn!(tried = failures.join("; "), "this promoted node failed to reach any member of its cluster; trying again");
            logged = Some(Instant::now());
        }
        tokio::time::sleep(JOIN_RETRY).await;
    }
}

/// Queries each other member once. After an error, `no_leader` means that a retry may help: some members have responded, but none of them
/// knows a leader.
async fn try_to_join(config: &Config, connector: &ChannelConnector, no_leader: &mut bool) -> Result<Identity> {
    let members = config.initial_members()?;
    let mut failures = Vec::new();
    let mut mismatch = None;
    let mut answers = members_at_each(initial_peer_urls(config, &config.name), connector, Purpose::Cooperation);
    while let Some((url, answer)) = answers.next().await {
        match answer {
            // This peer's member list may predate this member's addition or last start.
            Ok(reply) if !reply.newest => {
                *no_leader = true;
                failures.push(format!("{url}: {NO_LEADER}"));
            }
            // After a mismatch the other responses are still checked, and the mismatch is reported only if none of them matches.
            Ok(reply) => match find_member(config, &members, &reply) {
                Ok(identity) => return Ok(identity),
                Err(err) => mismatch = Some(err),
            },
            Err(err) => failures.push(format!("{url}: {}", err.message())),
        }
    }

    // A member with a leader has answered, so waiting for an election would not help.
    if let Some(err) = mismatch {
        *no_leader = false;
        return Err(err);
    }
    let what = "could not retrieve cluster information from the given URLs";
    Err(Error::Config(format!("cannot fetch cluster info from peer urls: {what}: {}", failures.join("; "))))
}

/// Finds the joining member in the cluster's member list. `initial-cluster` must list the same number of members, with the same URLs.
fn find_member(config: &Config, configured: &[(String, Vec<Url>)], reply: &MembersResponse) -> Result<Identity> {
    let list = |members: &mut dyn Iterator<Item = String>| members.collect::<Vec<_>>().join(", ");
    let wrong = |what: String| {
        let known = list(&mut reply.members.iter().map(|member| format!("{:x} {}={}", member.id, member.name, member.peer_urls.join(","))));
        Err(Error::Config(format!(
            "error validating peerURLs of initial-cluster {:?}: {what}; the cluster has {known}",
            config.initial_cluster
        )))
    };

    if configured.len() != reply.members.len() {
        let remedy = "a new member needs `etcdctl member add` first, and the list that it prints";
        return wrong(format!("member count is unequal: {} here, {} there ({remedy})", configured.len(), reply.members.len()));
    }

    // Pair each member with an entry of `initial-cluster`. A host name may resolve to any address, so several entries may fit a member.
    // The similarity is `None` if the URLs cannot match, and otherwise the pair (the URLs are identical, the name is the same), so
    // identical URLs outrank the name. The members with the best matches are paired first.
    let similarity = |member: &ListedMember, (name, configured): &(String, Vec<Url>)| {
        let urls: Vec<Url> = member.peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
        Url::may_be_same_set(configured, &urls).then(|| (urls.iter().all(|url| configured.contains(url)), *name == member.name))
    };
    let mut members: Vec<&ListedMember> = reply.members.iter().collect();
    members.sort_by_cached_key(|member| std::cmp::Reverse(configured.iter().filter_map(|entry| similarity(member, entry)).max()));

    let mut ours = None;
    let mut unused = Vec::from_iter(configured);
    for member in members {
        let best = unused.iter().enumerate().filter_map(|(at, entry)| Some((similarity(member, entry)?, at))).max();
        match best.map(|(_, at)| unused.swap_remove(at)) {
            Some((name, _)) if *name == config.name => ours = Some(member),
            Some(_) => {}
            None => {
                return wrong(format!("PeerURLs: no match found for existing member ({:x}, [{}])", member.id, member.peer_urls.join(" ")));
            }
        }
    }

    match ours {
        Some(member) => joined(config, reply, member),
        None => wrong(format!("no member has the URLs of {:?}", config.name)),
    }
}

/// The identity of a process that joins as `member`.
fn joined(config: &Config, reply: &MembersResponse, member: &ListedMember) -> Result<Identity> {
    // `published` is set once a member has run with its own data. `votes` is set for a voter, except one that was added as a voter and may
    // not have started yet. So either shows that the member has run before.
    if member.published || member.votes {
        return Err(bootstrapped(member.id));
    }
    Ok(Identity { cluster_id: reply.cluster_id, member_id: member.id, name: config.name.clone(), joined: true, incarnation: 0 })
}

/// The error for a member that has run before and lost its data.
fn bootstrapped(id: u64) -> Error {
    let remedy = "mount its disk, or remove the member and add it again";
    let what = format!("member {id:x} has already been bootstrapped, but its data directory is empty: {remedy}");
    Error::DataMissing { missing: Missing::Everything, what }
}

/// The error for a removed member that starts empty, with the settings of its first start.
fn removed(id: u64) -> Error {
    let remedy = "once it is added again, start it with --initial-cluster-state=existing";
    let what = format!("member {id:x} has already been bootstrapped, and was removed since: {remedy}");
    Error::DataMissing { missing: Missing::Everything, what }
}

/// The identity of an initial member with an empty directory. This member may have run before and lost its data, so it checks with the
/// other initial members. Members that are down, as on the first start of the cluster, are ignored. If the other members already run with
/// the ids of [`IdScheme::Sha256`], this member uses that scheme too.
///
/// # Errors
/// `DataMissing` if another member's response shows that this member has already run in the cluster.
pub(super) async fn initial_identity(config: &Config, ids: IdScheme, connector: &ChannelConnector) -> Result<Identity> {
    let peer_urls = config.advertised_peer_urls(&config.listen_peer_urls);
    let preferred = bootstrap_identity(config, &peer_urls, ids)?;
    let legacy = bootstrap_identity(config, &peer_urls, IdScheme::Sha256)?;
    let answers: Vec<_> = members_at_each(initial_peer_urls(config, &preferred.name), connector, Purpose::Evidence).collect().await;

    let mut identity = &preferred;
    let mut has_leader = false;
    for reply in answers.into_iter().filter_map(|(_, answer)| answer.ok()) {
        // The reply's cluster id shows which scheme that member uses. A reply from an unrelated cluster is ignored.
        let Some(ours) = [&preferred, &legacy].into_iter().find(|ours| ours.cluster_id == reply.cluster_id) else { continue };
        let found = reply.members.iter().find(|member| member.id == ours.member_id);
        match found {
            // Unlike for a joining member, `votes` proves nothing here: an initial member is a voter before it has ever run.
            Some(member) if member.published => return Err(bootstrapped(ours.member_id)),
            // An initial member is listed from the beginning, unless it was removed.
            None if !reply.members.is_empty() => return Err(removed(ours.member_id)),
            // The members may disagree on the scheme: one whose directory is from 0.1.0 may never have found a quorum. So the first
            // reply from a member with a leader (`newest`) decides. Without such a reply, the last one does.
            _ if !has_leader => {
                identity = ours;
                has_leader = reply.newest;
            }
            _ => {}
        }
    }
    Ok(identity.clone())
}

/// Whether another initial member runs the cluster that this member would bootstrap.
///
/// # Errors
/// `Config`.
pub(crate) async fn is_initial_cluster_running(config: &Config, connector: &ChannelConnector) -> Result<bool> {
    let peer_urls = config.advertised_peer_urls(&config.listen_peer_urls);
    let id_by = |ids| bootstrap_identity(config, &peer_urls, ids).map(|identity| identity.cluster_id);
    let ids = [id_by(IdScheme::Sha1)?, id_by(IdScheme::Sha256)?];
    let answers: Vec<_> = members_at_each(initial_peer_urls(config, &config.name), connector, Purpose::Evidence).collect().await;
    Ok(answers.iter().any(|(_, answer)| answer.as_ref().is_ok_and(|reply| ids.contains(&reply.cluster_id))))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use harness::{ports, until};

    use super::*;
    use crate::config::ClusterState;
    use crate::server::Server;

    fn config(name: &str, cluster: &str) -> Config {
        Config { name: name.into(), initial_cluster: cluster.into(), ..Config::default() }
    }

    /// The expected ids are those of an etcd with default settings.
    #[test]
    fn ids_match_etcd() {
        let of = |name: &str, cluster: &str| {
            let identity = bootstrap_identity(&config(name, cluster), &[], IdScheme::Sha1).unwrap();
            (identity.member_id, identity.cluster_id)
        };
        assert_eq!(of("default", "default=http://localhost:2380"), (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32));
    }

    /// Stored data has these ids.
    #[test]
    fn ids_of_the_embedded_mode_never_change() {
        let config = config("a", "a=http://10.0.0.1:5707,b=http://10.0.0.2:5707");
        let members = initial_members(&config, &[], IdScheme::Sha256).unwrap();
        let ids: Vec<_> = members.iter().map(|(id, name, _)| (*id, &**name)).collect();
        assert_eq!(ids, [(0xde44_f69a_16eb_a6aa, "b"), (0xfae2_030f_15ef_0b23, "a")]);
        assert_eq!(bootstrap_identity(&config, &[], IdScheme::Sha256).unwrap().cluster_id, 0xa229_dcf5_7108_5142);
        // An interrupted first start is completed with its original ids.
        for ids in [IdScheme::Sha1, IdScheme::Sha256] {
            let id = bootstrap_identity(&config, &[], ids).unwrap().member_id;
            assert_eq!(initial_members_with(&config, &[], id).unwrap(), initial_members(&config, &[], ids).unwrap());
        }
    }

    #[test]
    fn joining_member_is_found_among_hosts_sharing_a_port() {
        let configured = ["a", "b", "c"].map(|name| (name.to_owned(), vec![Url::http(name, 2380)]));
        for hosts in [["b", "c", "a"], ["10.0.0.2", "c", "a"], ["10.0.0.2", "10.0.0.3", "10.0.0.1"]] {
            let members = (1..).zip(["", "c", "a"]).zip(hosts).map(|((id, name), host)| ListedMember {
                id,
                name: name.into(),
                peer_urls: vec![format!("http://{host}:2380")],
                ..ListedMember::default()
            });
            let reply = MembersResponse { members: members.collect(), ..MembersResponse::default() };
            assert_eq!(find_member(&config("b", ""), &configured, &reply).unwrap().member_id, 1, "{hosts:?}");
        }
    }

    /// The configurations of three members, each of which lists the first `listed` of them.
    fn members(dir: &Path, peer_ports: [u16; 3], listed: usize) -> [Config; 3] {
        let entries: Vec<_> = peer_ports.iter().map(|port| format!("{port}={}", ports::url(*port))).collect();
        peer_ports.map(|port| {
            let name = port.to_string();
            let mut config = config(&name, &entries[..listed].join(",")).with_data_dir(dir.join(&name)).without_listeners();
            config.listen_peer_urls = vec![ports::url(port).parse().unwrap()];
            config.initial_advertise_peer_urls = config.listen_peer_urls.clone();
            config
        })
    }

    async fn until_writable(server: &Server) {
        until("a put succeeds", async || server.client().key("key").put("value").await.is_ok()).await;
    }

    #[tokio::test]
    async fn initial_member_may_start_after_its_cluster_has_formed() {
        let dir = tempfile::tempdir().unwrap();
        let as_new = |config| Config { initial_cluster_state: ClusterState::New, ..config };
        let [a, b, late] = members(dir.path(), harness::in_process::ports(), 3).map(as_new);
        let mut servers = vec![Server::start(a).await.unwrap(), Server::start(b).await.unwrap()];
        until_writable(&servers[0]).await;

        servers.push(Server::start(late).await.unwrap());
        until_writable(&servers[2]).await;
        for server in servers {
            server.shutdown().await.unwrap();
        }
    }

    #[tokio::test]
    async fn joining_member_waits_for_a_leader() {
        let dir = tempfile::tempdir().unwrap();
        let peer_ports = harness::in_process::ports();
        let [a, b, _] = members(dir.path(), peer_ports, 2);
        let first = Server::start(a).await.unwrap();
        let second = Server::start(b.clone()).await.unwrap();
        let membership = &first.member().membership;
        until("the member is added", async || {
            let _ = membership.add(&[ports::url(peer_ports[2])], true).await;
            membership.members().1.len() == 3
        })
        .await;
        second.shutdown().await.unwrap();

        // The wait is measured in the joining member's election timeouts.
        let [.., c] = members(dir.path(), peer_ports, 3);
        let c = Config { initial_cluster_state: ClusterState::Existing, election_timeout_ms: 10_000, ..c };
        let mut joining = Box::pin(Server::start(c));
        assert!(tokio::time::timeout(Duration::from_secs(2), &mut joining).await.is_err());

        let second = Server::start(b).await.unwrap();
        for server in [joining.await.unwrap(), second, first] {
            server.shutdown().await.unwrap();
        }
    }
}
