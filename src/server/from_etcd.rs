//! Takes over from etcd: converts its data directory at the first start, and detects peers that still run etcd.
//!
//! quorate and etcd cannot replicate to each other, so all members of a cluster must migrate together. A member leaves etcd's directory
//! untouched, and serves no clients, until a majority of the voters runs quorate and no member responds as etcd. A peer counts towards that
//! majority only if it answers with the expected ids, and lists this member. During the wait, etcd can still be restarted on the directory,
//! and the member's [listeners](super::waiting) say why it waits.
//!
//! `--force-new-cluster` skips the wait, so that a copy of a directory can be tried while its cluster runs on.
//!
//! Raft's safety does not depend on this wait: a directory takes part either in etcd's elections or in quorate's, never in both.

use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http_body_util::Empty;
use hyper_util::client::legacy::connect::dns::GaiResolver;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};

use super::waiting::{Reason, Waiting};
use crate::api::Router;
use crate::config::{Config, Url};
use crate::error::{Error, Result};
use crate::etcd_data::EtcdDirectory;
use crate::net::channel::ChannelConnector;
use crate::net::peer::unary::{Purpose, known_members_at, members_at};
use crate::net::tls::Tls;
use crate::proto::peer::{ListedMember, MembersRequest, MembersResponse};
use crate::runtime::tasks::join_few;

/// The delay between rounds of probes, and the timeout for probing whether a peer runs etcd.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often an unchanged reason for waiting is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Which program responds at a member's peer URLs. If its URLs give different results, the variant that is declared last wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    Unreachable,
    /// quorate, but of another cluster, as another member, or without this member in its list.
    Stranger,
    Quorate,
    Etcd,
}

/// Converts the etcd data directory of `config`, once the other members are ready to migrate. `given_up` says whether startup was
/// cancelled.
///
/// # Errors
/// `Locked` while etcd uses the directory; `Stopped` if startup was cancelled; `Removed` if the cluster has removed this member, and
/// `initial-cluster-state` is `auto`; the errors of the conversion.
pub(super) async fn convert(config: &Config, tls: &mut Tls, given_up: &(dyn Fn() -> bool + Sync)) -> Result<()> {
    let path = config.effective_data_dir();
    let etcd = EtcdDirectory::open(&path, config.wal_dir.as_deref(), config.max_learners)?;
    etcd.check_data()?;
    etcd.check_member()?;
    tracing::info!(version = ?etcd.version, "found etcd's data directory");
    etcd.notes.iter().for_each(|note| tracing::warn!("{note}"));

    tls.open_generated(config)?;
    let checking = Reason { label: Some("converting"), text: "checking etcd's data directory".into() };
    let mut waiting = Waiting::start(config, tls, etcd.member_id, checking, Default::default()).await?;
    let converted = async {
        let mut etcd = etcd;
        if !config.force_new_cluster && etcd.members.members.len() > 1 {
            // Once this member answers on its peer port, the other members count it towards the majority, and convert their own
            // directories. So check first that its own conversion can succeed.
            let wal_dir = config.wal_dir.clone();
            let checked = tokio::task::spawn_blocking(move || etcd.check_feasible(wal_dir.as_deref()).map(|()| etcd));
            etcd = checked.await.map_err(Error::failed)??;
            waiting.serve_peers(config, tls, |router| add_members(router, &etcd)).await?;
            let connector = ChannelConnector::for_peers(tls.connector.clone(), config.member_address());
            wait_for_peers(config, &etcd, &waiting, &connector, given_up).await?;
        }

        const CONVERTING: &str = "converting etcd's data directory";
        tracing::info!(cluster = format!("{:x}", etcd.cluster_id), member = format!("{:x}", etcd.member_id), "{CONVERTING}");
        waiting.set_reason(&Reason { label: Some("converting"), text: CONVERTING.into() });
        let path = path.clone();
        let wal_dir = config.wal_dir.clone();
        let name = etcd.name().unwrap_or(&config.name).to_owned();
        tokio::task::spawn_blocking(move || etcd.convert(&path, wal_dir.as_deref(), &name, None)).await.map_err(Error::failed)?
    };

    // The temporary listeners are closed whether or not the conversion succeeds.
    let converted = converted.await;
    waiting.stop().await;
    let converted = converted?;
    tracing::warn!(
        keys = converted.keys,
        revision = converted.revision,
        etcd_files = %converted.aside.unwrap_or(path).display(),
        "converted etcd's data directory; etcd's files are kept, and can be removed once the cluster serves"
    );
    Ok(())
}

/// Adds the peer method `Members`, which answers with the member list in etcd's directory.
fn add_members(router: Router, etcd: &EtcdDirectory) -> Router {
    let members = etcd.members.list().into_iter().map(|member| ListedMember {
        id: member.id,
        published: !member.client_urls.is_empty(),
        name: member.name,
        peer_urls: member.peer_urls,
        votes: !member.is_learner,
    });
    let response =
        MembersResponse { cluster_id: etcd.cluster_id, member_id: etcd.member_id, members: members.collect(), ..Default::default() };
    let respond = |response, _, _: MembersRequest| async move { Ok::<MembersResponse, Error>(response) };
    router.unary("quorate.peer.Peer", "Members", &response, respond)
}

/// Waits until no member runs etcd, and a majority of the voters runs quorate.
async fn wait_for_peers(
    config: &Config,
    etcd: &EtcdDirectory,
    waiting: &Waiting,
    connector: &ChannelConnector,
    given_up: &(dyn Fn() -> bool + Sync),
) -> Result<()> {
    let voters = etcd.members.voters();
    let mut logged_at = Instant::now();
    loop {
        let probes = etcd.members.members.iter().map(async |(&id, member)| {
            if id == etcd.member_id {
                return (id, Peer::Quorate, member);
            }
            let found = join_few(member.peer_urls.iter().map(|url| probe(url, etcd, id, connector))).await;
            (id, found.into_iter().max().unwrap_or(Peer::Unreachable), member)
        });
        let peers = join_few(probes).await;

        let urls_of = |kind| {
            let urls = peers.iter().filter(|(_, peer, _)| *peer == kind).flat_map(|(.., member)| &member.peer_urls);
            urls.map(String::as_str).collect::<Vec<_>>().join(", ")
        };
        let ready = peers.iter().filter(|(id, peer, _)| *peer == Peer::Quorate && voters.contains(id)).count();
        let runs = |kind| peers.iter().any(|(_, peer, _)| *peer == kind);
        let so_far = format!("{ready} of {} voters run quorate", voters.len());
        let reason = if runs(Peer::Etcd) {
            let text = format!(
                "etcd still runs at {}, and quorate cannot replicate with etcd: stop etcd on all members. A rolling update cannot do that: \
                 in Kubernetes, delete all pods of the StatefulSet at once (kubectl delete pod -l SELECTOR)",
                urls_of(Peer::Etcd)
            );
            Reason { label: Some("etcd_running"), text }
        } else if ready * 2 > voters.len() {
            return Ok(());
        } else if runs(Peer::Stranger) && is_removed(etcd, connector).await {
            // The peers of a removed member no longer list it, and so appear as strangers. With `initial-cluster-state=auto`, a removed
            // member joins again by itself. Any other member waits for the operator.
            if config.is_auto {
                return Err(Error::Removed);
            }
            let text =
                "the cluster serves without this member, which was removed: move its directory away, and add it again (etcdctl member add)";
            Reason { label: Some("members_differ"), text: text.into() }
        } else if runs(Peer::Stranger) {
            let urls = urls_of(Peer::Stranger);
            let text =
                format!("{so_far}; the members at {urls} disagree about the ids: compare `quorate import --check` of all directories");
            Reason { label: Some("members_differ"), text }
        } else {
            Reason { label: Some("no_majority"), text: format!("{so_far}: start it at {}", urls_of(Peer::Unreachable)) }
        };

        if waiting.set_reason(&reason) || logged_at.elapsed() >= LOG_INTERVAL {
            let reason = reason.text;
            tracing::warn!(reason, "waiting to convert etcd's data directory; it is unchanged, and etcd can still be started on it");
            logged_at = Instant::now();
        }
        if given_up() {
            return Err(Error::Stopped);
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Whether this member was removed: a peer's member list, read linearizably (`newest`), has neither this member's id nor its peer URLs.
async fn is_removed(etcd: &EtcdDirectory, connector: &ChannelConnector) -> bool {
    let (own, others): (Vec<_>, Vec<_>) = etcd.members.members.iter().partition(|(id, _)| **id == etcd.member_id);
    let is_own = |listed: &ListedMember| listed.id == etcd.member_id || own.iter().any(|(_, own)| own.peer_urls == listed.peer_urls);
    let replies =
        join_few(others.iter().flat_map(|(_, member)| &member.peer_urls).map(|url| members_at(url, connector, Purpose::Evidence))).await;
    replies.iter().flatten().any(|reply| reply.cluster_id == etcd.cluster_id && reply.newest && !reply.members.iter().any(is_own))
}

/// Probes a URL of the member `id`.
async fn probe(url: &str, etcd: &EtcdDirectory, id: u64, connector: &ChannelConnector) -> Peer {
    // Probe for etcd first, because etcd logs a warning for each gRPC connection to its peer port.
    if runs_etcd(url, connector).await {
        return Peer::Etcd;
    }
    match known_members_at(url, connector).await {
        Ok(reply) if reply.cluster_id == etcd.cluster_id && confirms(&reply, id, etcd.member_id) => Peer::Quorate,
        Ok(_) => Peer::Stranger,
        Err(_) => Peer::Unreachable,
    }
}

/// Whether a reply is from the member `id`, and lists the member `own`.
fn confirms(reply: &MembersResponse, id: u64, own: u64) -> bool {
    reply.member_id == id && reply.members.iter().any(|member| member.id == own)
}

/// Checks that a member without data is not about to join, or to form a cluster with, members that run etcd.
///
/// # Errors
/// `Config` if a peer runs etcd. The message explains how to recover.
pub(super) async fn refuse_etcd_peers(urls: Vec<String>, connector: &ChannelConnector) -> Result<()> {
    let found = join_few(urls.iter().map(|url| runs_etcd(url, connector))).await;
    let Some((url, _)) = urls.iter().zip(found).find(|(_, is_etcd)| *is_etcd) else { return Ok(()) };
    Err(Error::Config(format!(
        "the member at {url} runs etcd, and quorate cannot replicate with etcd. If this member was added to that cluster, start etcd in \
         its place, or remove it (etcdctl member remove). To move the cluster, stop etcd on all members and start quorate on their \
         directories"
    )))
}

/// Whether the server at a peer URL is etcd. etcd is recognized by the cluster ID header in its response to `/members`.
async fn runs_etcd(url: &str, connector: &ChannelConnector) -> bool {
    let ask = async {
        let socket = connector.connect_http1(&url.parse::<Url>().ok()?, GaiResolver::new()).await.ok()?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.ok()?;
        let request = http::Request::get("/members").header(HOST, "localhost").body(Empty::<Bytes>::new()).ok()?;
        // The connection future completes once the sender and the response are dropped.
        let ask = async move { Some(sender.send_request(request).await.ok()?.headers().contains_key("x-etcd-cluster-id")) };
        tokio::join!(ask, connection).0
    };
    timeout(PROBE_TIMEOUT, ask).await == Ok(Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_must_have_the_expected_id_and_know_this_member() {
        for (member_id, listed, is_confirmed) in [(2, &[1, 2][..], true), (7, &[1, 2, 7], false), (2, &[2, 3], false), (2, &[], false)] {
            let members = listed.iter().map(|&id| ListedMember { id, ..ListedMember::default() }).collect();
            assert_eq!(
                confirms(&MembersResponse { member_id, members, ..Default::default() }, 2, 1),
                is_confirmed,
                "{member_id} {listed:?}"
            );
        }
    }
}
