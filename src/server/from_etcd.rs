//! Takes over from etcd: converts its data directory at the first start, and detects peers that still run etcd.
//!
//! quorate and etcd cannot replicate to each other, so all members of a cluster must migrate together. A member leaves etcd's directory
//! untouched, and serves no clients, until a majority of the voters runs quorate and no member responds as etcd. Until then, etcd can still
//! be restarted on the directory. While waiting and converting, the member answers `Members` on its peer port, so that the other members
//! can count it.
//!
//! Safety does not depend on this wait: a directory takes part either in etcd's elections or in quorate's, never in both.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::header::HOST;
use http_body_util::Empty;
use hyper_util::client::legacy::connect::dns::GaiResolver;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};

use super::DRAIN;
use super::bind::bind_all;
use crate::api::{App, Limits, Listener, Router, ServeOptions, Serving};
use crate::channel::ChannelConnector;
use crate::config::{Config, ETCD_VERSION, Url};
use crate::error::{Error, Result};
use crate::etcd_data::EtcdDirectory;
use crate::metrics::Metrics;
use crate::peer::unary::known_members_at;
use crate::proto::peer::{MembersRequest, MembersResponse};
use crate::tls::Tls;

/// The delay between rounds of probes, and the timeout for probing whether a peer runs etcd.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often an unchanged reason for waiting is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum size of a request to a waiting member.
const REQUEST_BYTES_MAX: usize = 4 << 10;

/// Which program responds at a member's peer URLs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    Unreachable,
    Quorate,
    Etcd,
}

/// Converts the etcd data directory of `config`, once the other members are ready to migrate.
///
/// # Errors
/// `Locked` while etcd uses the directory; `Stopped` if startup was cancelled; the errors of the conversion.
pub(super) async fn convert(config: &Config, tls: &mut Tls, given_up: &(dyn Fn() -> bool + Sync)) -> Result<()> {
    let (path, wal_dir) = (config.effective_data_dir(), config.wal_dir.clone());
    let etcd = EtcdDirectory::open(&path, wal_dir.as_deref(), config.max_learners)?;
    etcd.check_member()?;
    tls.open_generated(config)?;
    let listeners = bind_all(&config.listen_peer_urls, &tls.peer, config.socket_reuse_port, false).await;
    let serving = serve_members(listeners.map_err(|err| err.of_setting("listen-peer-urls"))?, etcd.cluster_id);
    let converted = async {
        let connector = ChannelConnector::for_peers(tls.connector.clone(), config.member_address());
        wait_for_peers(&etcd, config.force_new_cluster, &connector, given_up).await?;
        let (cluster, member) = (format!("{:x}", etcd.cluster_id), format!("{:x}", etcd.member_id));
        tracing::info!(cluster, member, "converting etcd's data directory");
        let (path, name) = (path.clone(), config.name.clone());
        let name = etcd.members.members.get(&etcd.member_id).map(|own| own.name.clone()).filter(|name| !name.is_empty()).unwrap_or(name);
        tokio::task::spawn_blocking(move || etcd.convert(&path, wal_dir.as_deref(), &name, None)).await.map_err(Error::failed)?
    };
    let converted = converted.await;
    join_all(serving.iter().map(|serving| serving.stop(DRAIN))).await;
    let converted = converted?;
    tracing::warn!(
        keys = converted.keys,
        revision = converted.revision,
        etcd_files = %converted.aside.unwrap_or(path).display(),
        "converted etcd's data directory; etcd's files are kept, and can be removed once the cluster serves"
    );
    Ok(())
}

fn serve_members(listeners: Vec<Listener>, cluster_id: u64) -> Vec<Serving> {
    let members = |cluster_id, _, _: MembersRequest| async move { Ok::<_, Error>(MembersResponse { cluster_id, ..Default::default() }) };
    let router = Router::new(REQUEST_BYTES_MAX, Duration::MAX, Metrics::new(ETCD_VERSION, ""));
    let app = App { grpc: Some(Arc::new(router.unary("quorate.peer.Peer", "Members", &cluster_id, members))), ..App::default() };
    let limits = Limits::for_monitoring(ServeOptions { max_concurrent_streams: u32::MAX, keepalive: None });
    let addresses: Vec<SocketAddr> = listeners.iter().filter_map(Listener::local_addr).collect();
    tracing::info!(peers = ?addresses, "found etcd's data directory");
    listeners.into_iter().map(|listener| Serving::start(listener, limits.clone(), app.clone())).collect()
}

/// Waits until no member runs etcd and, unless `is_forced`, a majority of the voters runs quorate.
async fn wait_for_peers(
    etcd: &EtcdDirectory,
    is_forced: bool,
    connector: &ChannelConnector,
    given_up: &(dyn Fn() -> bool + Sync),
) -> Result<()> {
    let voters = etcd.members.voters();
    let mut logged: Option<(String, Instant)> = None;
    loop {
        let probes = etcd.members.members.iter().map(async |(&id, member)| {
            if id == etcd.member_id {
                return (id, Peer::Quorate, member);
            }
            let found = join_all(member.peer_urls.iter().map(|url| probe(url, etcd.cluster_id, connector))).await;
            (id, found.into_iter().max().unwrap_or(Peer::Unreachable), member)
        });
        let peers = join_all(probes).await;
        let urls_of = |kind| {
            let urls = peers.iter().filter(|(_, peer, _)| *peer == kind).flat_map(|(.., member)| &member.peer_urls);
            urls.map(String::as_str).collect::<Vec<_>>().join(", ")
        };
        let ready = peers.iter().filter(|(id, peer, _)| *peer == Peer::Quorate && voters.contains(id)).count();
        let reason = if peers.iter().any(|(_, peer, _)| *peer == Peer::Etcd) {
            format!("etcd still runs at {}, and quorate cannot replicate with etcd: stop etcd on all members", urls_of(Peer::Etcd))
        } else if ready * 2 <= voters.len() && !is_forced {
            format!("{ready} of {} voters run quorate: start it at {}", voters.len(), urls_of(Peer::Unreachable))
        } else {
            return Ok(());
        };
        if logged.as_ref().is_none_or(|(before, at)| *before != reason || at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!(reason, "waiting to convert etcd's data directory; it is unchanged, and etcd can still be started on it");
            logged = Some((reason, Instant::now()));
        }
        if given_up() {
            return Err(Error::Stopped);
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn probe(url: &str, cluster_id: u64, connector: &ChannelConnector) -> Peer {
    // Probe for etcd first, because etcd logs a warning for each gRPC connection to its peer port.
    if runs_etcd(url, connector).await {
        return Peer::Etcd;
    }
    match known_members_at(url, connector).await {
        Ok(reply) if reply.cluster_id == cluster_id => Peer::Quorate,
        _ => Peer::Unreachable,
    }
}

/// Checks that a member without data is not about to join, or to form a cluster with, members that run etcd.
///
/// # Errors
/// `Config` if a peer runs etcd. The message explains how to recover.
pub(super) async fn refuse_etcd_peers(urls: Vec<String>, connector: &ChannelConnector) -> Result<()> {
    let found = join_all(urls.iter().map(|url| runs_etcd(url, connector))).await;
    let Some((url, _)) = urls.iter().zip(found).find(|(_, is_etcd)| *is_etcd) else { return Ok(()) };
    Err(Error::Config(format!(
        "the member at {url} runs etcd, and quorate cannot replicate with etcd. If this member was added to that cluster, start etcd in its \
         place, or remove it (etcdctl member remove). To move the cluster, stop etcd on all members and start quorate on their directories"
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
