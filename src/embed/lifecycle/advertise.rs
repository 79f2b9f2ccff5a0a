//! Detects a node's address if none is configured.
//!
//! The node's address is the source address that the system would use to reach another node. Detecting it sends no packets, but host names
//! must be resolved first. Detection runs at startup, without blocking the node's thread, and again if the machine loses the address.
//!
//! The first row that yields an address applies. "The route to X" stands for the source address that the system would use to reach X:
//!
//! ```text
//! address                                           condition
//! ADVERTISE_IP, or the route to an IP in JOIN       none; no name is resolved
//! the route to a name in JOIN                       the route is not over loopback; the first such name is used
//! the node's previous address                       the data on disk lists this node as a server or founder
//! loopback, for nodes on one machine                all names resolve, and lead only to loopback
//! the route to the internet                         the data on disk says that the node belongs to a cluster
//! ```
//!
//! If no row applies, the names are resolved again, until the start timeout.
//!
//! # Invariants
//! - A node that already belongs to a cluster does not wait for DNS: it tries each name only once, provided that one of the last three rows
//!   then yields an address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::config::{INTERNET, Url, source_ip};
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{NodeId, NodeState};
use crate::embed::bootstrap::records::is_local;
use crate::embed::cluster::context::NodeContext;
use crate::embed::config::EmbedConfig;
use crate::error::{Error, Result};

/// Timeout for resolving one name. The system resolver may keep running after that.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait before the names are resolved again.
const RETRY: Duration = Duration::from_secs(1);

/// How often a detected address is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Detects the node's address, if none is set, and stores it in `advertise_ip`. `state` is the node's state on disk, and `node` its id.
/// Gives up when `late` is cancelled, which means that the start has to stop waiting for other nodes.
///
/// # Errors
/// `NoCluster` if the address was not detected in time; `Config` if the address conflicts with `JOIN` or the certificates.
pub(in crate::embed) async fn detect(config: &mut EmbedConfig, state: &NodeState, node: NodeId, late: &CancellationToken) -> Result<()> {
    if config.advertise_name.is_some() {
        return Ok(());
    }
    let ip = match config.advertised_ip() {
        Ok(ip) => ip,
        Err(_) => {
            // Neither `ADVERTISE_IP` nor an IP in `JOIN` gives an address, so resolve the names. `before` is the node's previous address,
            // which `resolve` uses as a fallback. It is known only if the state on disk lists this node as a server or founder.
            let before = state.own(node).and_then(|own| own.peer_url.parse::<Url>().ok()?.listen_ip());
            tokio::select! {
                biased;
                ip = resolve(&config.join, before, state.known().is_some()) => ip,
                () = late.cancelled() => {
                    return Err(Error::NoCluster("ADVERTISE_IP is not set, and no name in JOIN can be resolved yet".into()));
                }
            }
        }
    };

    config.check_ip(ip)?;
    config.advertise_ip = Some(ip);
    Ok(())
}

/// The address on which the node would listen if it had no data. Waits until the names in `JOIN` resolve, if it needs them.
///
/// # Errors
/// `Config` if the address conflicts with `JOIN` or the certificates.
pub(super) async fn listening_ip_without_data(config: &EmbedConfig) -> Result<IpAddr> {
    if let Ok(ip) = config.listening_ip() {
        return Ok(ip);
    }
    let ip = resolve(&config.join, None, false).await;
    config.check_ip(ip).map(|()| ip)
}

/// The address on which a client of an external etcd listens: that of an embedded node with its settings, or else the route to etcd. The
/// start does not wait for etcd, so each name is tried only once.
pub(super) async fn listening_ip_with_etcd(config: &EmbedConfig) -> IpAddr {
    if let Ok(ip) = config.listening_ip() {
        return ip;
    }
    let names = config.etcd_addresses();
    match routes_to(&names).await {
        Routes::Outward(ip) | Routes::Loopback(ip) => ip,
        Routes::Unknown => source_ip(INTERNET).unwrap_or(Ipv4Addr::LOCALHOST.into()),
    }
}

/// The URL at which this machine reaches the health port of a client of an external etcd; `None` if no such port is set.
#[cfg(feature = "cli")]
pub(crate) async fn health_url(config: &EmbedConfig) -> Option<Url> {
    let port = config.health_port?;
    let ip = listening_ip_with_etcd(config).await;
    let ip = if ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip };
    format!("http://{}", SocketAddr::new(ip, port)).parse().ok()
}

/// Checks that this machine has the address that the node is to listen on.
///
/// # Errors
/// `Io`, naming the setting.
pub(in crate::embed) fn check_local(config: &EmbedConfig) -> Result<()> {
    let ip = config.listening_ip()?;
    let Some(err) = UdpSocket::bind((ip, 0)).err().filter(|err| err.kind() == io::ErrorKind::AddrNotAvailable) else { return Ok(()) };
    let hint = match config.listen_ip {
        Some(_) => "KV_LISTEN_IP must be an address of this machine",
        None => "ADVERTISE_IP must be an address of this machine, unless KV_LISTEN_IP names the one to listen on",
    };
    Err(Error::io("listen on", ip.to_string(), io::Error::new(err.kind(), format!("{err}; {hint}"))))
}

/// Waits until the node has to give up its `detected` address, and returns the new one. Never returns if `detected` is `None`.
///
/// Normally that happens when the machine has lost the address and has another one. While a link is merely down there is no other address,
/// so the node stays as it is.
///
/// `has_moved` says that the node has changed its address before, perhaps to a fallback interface. Such a node does not wait for the loss
/// of `detected`: it moves as soon as all routes to other nodes use a different source address.
pub(super) async fn until_changed(detected: Option<IpAddr>, has_moved: bool, node: &NodeContext) -> IpAddr {
    let Some(detected) = detected else { return std::future::pending().await };
    until_confirmed(|| replacement(detected, has_moved, node)).await
}

/// Waits until two checks in a row find the same address. A network manager may take an address away for a moment, to renew it.
async fn until_confirmed(mut check: impl FnMut() -> Option<IpAddr>) -> IpAddr {
    let mut previous = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        match check() {
            Some(ip) if previous == Some(ip) => return ip,
            found => previous = found,
        }
    }
}

/// The address that the node should use in place of the `detected` one, if any.
fn replacement(detected: IpAddr, has_moved: bool, node: &NodeContext) -> Option<IpAddr> {
    let is_lost = !is_local((detected, INTERNET.port()).into());
    if !is_lost && !has_moved {
        return None;
    }

    // Collect the source addresses of the routes to the other nodes. The node stays as it is if any route still uses `detected`.
    let servers = node.known().into_iter().flat_map(|known| known.servers).map(|server| host_port(&server.peer_url).to_owned());
    // `expand` replaces the names in `JOIN` by the DNS records that are already known. Only IP addresses are used, so nothing is resolved
    // here. If the address is lost, the route to the internet is the last resort.
    let others: Vec<String> = servers.chain(node.driver.records.borrow().expand(&node.join)).collect();
    let others = others.iter().filter_map(|address| address.parse::<SocketAddr>().ok()).filter(|address| address.ip() != detected);
    let sources: Vec<IpAddr> = others.chain(is_lost.then_some(INTERNET)).filter_map(source_ip).collect();

    if sources.contains(&detected) { None } else { sources.into_iter().find(|ip| !ip.is_loopback()) }
}

/// Returns the source address for reaching the first of `names` whose route is not over loopback, or else a fallback. Retries until it has
/// an address. `before` is the node's previous address, and `has_data` says that the node already belongs to a cluster.
async fn resolve(names: &[String], before: Option<IpAddr>, has_data: bool) -> IpAddr {
    let mut is_logged = false;
    loop {
        let local = match routes_to(names).await {
            Routes::Outward(own) => return own,
            Routes::Loopback(own) => Some(own),
            Routes::Unknown => None,
        };

        // No name leads to another machine, so use the fallbacks from the module docs.
        let internet = || if has_data { source_ip(INTERNET) } else { None };
        if let Some(own) = before.or(local).or_else(internet) {
            return own;
        }

        if !is_logged {
            tracing::warn!(join = ?names, "ADVERTISE_IP is not set, and no name in JOIN can be resolved: retrying");
            is_logged = true;
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The source address for reaching a list of names.
enum Routes {
    /// That of the first name that leads to another machine.
    Outward(IpAddr),
    /// All names have resolved, and only to loopback. An unresolved name could belong to a machine that starts later.
    Loopback(IpAddr),
    Unknown,
}

async fn routes_to(names: &[String]) -> Routes {
    let mut loopback = None;
    let mut are_all_resolved = true;
    for name in names {
        let addresses = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name.as_str())).await;
        let addresses: Vec<SocketAddr> = addresses.ok().and_then(|found| found.ok()).into_iter().flatten().collect();
        are_all_resolved &= !addresses.is_empty();
        for own in addresses.into_iter().filter_map(source_ip) {
            // Many machines resolve their own name to loopback: prefer another node's name.
            if !own.is_loopback() {
                return Routes::Outward(own);
            }
            loopback = Some(own);
        }
    }
    loopback.filter(|_| are_all_resolved).map_or(Routes::Unknown, Routes::Loopback)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::paxos::{ClusterView, Decision, Role, Unbound, node_info};

    fn unbound() -> NodeState {
        NodeState::Unbound(Unbound::default())
    }

    /// Not a valid name, so that no DNS query is sent.
    const INVALID_NAME: &str = "a..b:1";

    #[tokio::test]
    async fn resolves_address_from_join_names() {
        let all = ["localhost:1".to_owned()];
        let some = [INVALID_NAME.to_owned(), "localhost:1".to_owned()];
        assert!(resolve(&all, None, false).await.is_loopback());
        assert_eq!(resolve(&some, Some(INTERNET.ip()), true).await, INTERNET.ip());
        assert_eq!(resolve(&all, Some(INTERNET.ip()), true).await, INTERNET.ip());
        // While other names are unresolved, a new node does not assume that it is the only machine.
        let waited = tokio::time::timeout(Duration::from_millis(100), resolve(&some, None, false)).await;
        assert!(waited.is_err(), "{waited:?}");
    }

    #[tokio::test]
    async fn only_new_node_waits_for_names() {
        let mut config = EmbedConfig { join: vec![INVALID_NAME.into()], ..EmbedConfig::default() };
        let late = CancellationToken::new();
        let cancel = late.clone();
        let timer = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            cancel.cancel();
        });
        let waited = detect(&mut config, &unbound(), NodeId(1), &late).await;
        assert!(matches!(waited, Err(Error::NoCluster(_))), "{waited:?}");
        timer.await.unwrap();
        let own = node_info(1);
        let decision = Decision { cluster: 1, founders: vec![own.clone()] };
        let state = NodeState::Bound { role: Role::Server, known: ClusterView { decision, servers: vec![own], as_of: 0 } };
        // With the detected address the node would use plain text over a network.
        let plaintext_refused = detect(&mut config, &state, NodeId(1), &CancellationToken::new()).await;
        assert!(matches!(&plaintext_refused, Err(Error::Config(why)) if why.contains("KV_PLAINTEXT=true")), "{plaintext_refused:?}");
        config.plaintext = true;
        detect(&mut config, &state, NodeId(1), &CancellationToken::new()).await.unwrap();
        assert_eq!(config.advertise_ip, Some([10, 0, 0, 1].into()));
    }

    #[tokio::test(start_paused = true)]
    async fn address_that_returns_at_once_is_kept() {
        let fallback = IpAddr::from([10, 1, 0, 1]);
        let renumbered = IpAddr::from([10, 0, 0, 2]);
        let mut checks = [Some(fallback), None, Some(fallback), Some(renumbered), Some(renumbered)].into_iter();
        assert_eq!(until_confirmed(|| checks.next().unwrap()).await, renumbered);
    }
}
