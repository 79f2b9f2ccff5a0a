//! Polls the other nodes' peer ports for their identity and their cluster's servers.
//!
//! Every node runs this prober. Each poll is an [exchange](crate::embed::exchange), so it also announces the node and its cluster. The last
//! answer of each address is kept in a [`PeerTable`]. The table yields the [foreign clusters](super::foreign), and the state of the entries
//! of JOIN, the configured list of addresses through which nodes find their cluster.
//!
//! # Schedule
//! The addresses are the entries of JOIN and their DNS records, the servers, and every address that a node of the cluster has reported.
//! Each is polled every ten seconds. A server polls the entries of JOIN and the other servers every second. An empty node at one of those
//! addresses thus learns of the cluster before it can bootstrap another. A client *follows* one server: it polls that server more often,
//! for as long as the server answers. A client that reaches no server, and a server that knows no leader, poll all addresses every second:
//!
//! ```text
//! servers s1 s2 s3, JOIN s1 s2 s3 d e      asked: s1 every 2 s, the others every 10 s
//! s1 is silent                             asked: all every second, until s2 answers; then s2 every 2 s
//! ```
//!
//! A cluster is *large* if it has more than 32 nodes; `Slowdown::is_sparse` tests for that. Its clients stretch the 2 s and 10 s intervals
//! by the [*slowdown*](crate::embed::cluster::pace), a factor that they derive from the number of nodes that the servers report.
//!
//! # Invariants
//! - A client that reaches no server keeps polling all addresses: it never follows itself, another client, or a node of another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::{Code, Status};

use super::clients;
use super::foreign::{ForeignCluster, ForeignClusterLog};
use crate::embed::bootstrap::client::{NodeClient, REQUEST_TIMEOUT, Reply};
use crate::embed::bootstrap::paxos::{ClusterView, JOIN_MAX, NodeId, NodeInfo, NodeResponse, NodeStanding, Role};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::pace::Slowdown;
use crate::embed::config::EmbedConfig;
use crate::embed::exchange;
use crate::error::Error;
use crate::net::peer::release::TooOld;
use crate::util::sync::lock;

/// How often the schedule is checked.
const TICK: Duration = Duration::from_millis(500);

/// How often an address is polled.
const INTERVAL: Duration = Duration::from_secs(10);

/// The poll interval for the server that a client follows.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

/// The poll interval for all addresses, while a client reaches no server or has no certificate, or a server knows no leader. The addresses
/// in `ProbeSchedule::frequent` are polled at this interval at other times too.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The lower limit of `ProbeSchedule::interval_max`, which is otherwise a third of [`EmbedConfig::replace_after`]. If all servers restart,
/// the leader knows no clients until they poll it. It may need one to replace a server once `replace_after` has passed. With a third of
/// that time between polls, the leader hears of a client in time even if one poll is lost.
const ANNOUNCE_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// Maximum addresses polled; any more are ignored. This allows for a full JOIN list, the same number of DNS records, and servers at old and
/// new addresses.
pub(in crate::embed) const ADDRESSES_MAX: usize = 3 * JOIN_MAX + 32;

/// The outcome of a request.
pub(in crate::embed) type PeerAnswer = Result<NodeResponse, String>;

/// How often each address is polled.
#[derive(Default)]
struct ProbeSchedule {
    /// The server that this node follows, if it is a client.
    followed: Option<String>,
    /// Whether to poll all addresses at the search interval while `followed` is `None`. A server sets this if it knows no leader. A client
    /// always sets it, even if the cluster has a leader, so that a client searches whenever it follows no server.
    is_leaderless: bool,
    /// On a server: the entries of JOIN, and the other servers. On a client that has just started: the servers that it has not reached.
    frequent: BTreeSet<String>,
    /// The upper bound on a client's poll intervals, if the client may have to replace a server.
    interval_max: Option<Duration>,
    /// The time by which the search interval is extended.
    search_backoff: Duration,
    slowdown: Slowdown,
}

impl ProbeSchedule {
    /// Returns the poll interval for an address. `announced` is the slowdown that this node reported in its last poll of that address. The
    /// interval must not be stretched further than that, or the other node might conclude that this node is down.
    fn interval(&self, url: &str, announced: Slowdown) -> Duration {
        let slowdown = self.slowdown.min(announced);
        match &self.followed {
            Some(followed) if followed == url => slowdown.follow_interval(FOLLOW_INTERVAL).min(self.interval_max.unwrap_or(Duration::MAX)),
            None if self.is_leaderless => SEARCH_INTERVAL + self.search_backoff,
            _ if self.frequent.contains(url) => SEARCH_INTERVAL,
            _ => slowdown.stretch(INTERVAL).min(self.interval_max.unwrap_or(Duration::MAX)),
        }
    }
}

/// The backoff of a client that no server has *admitted* yet. A server admits a client by answering its poll and issuing any certificate
/// that it needs. All clients of a new fleet wait at once, and their polls must leave the servers time to start. `records`, the number of
/// DNS records behind `JOIN`, estimates the size of the fleet. The backoff is half of the time waited so far, but at most one search
/// interval for every 12 records.
fn search_backoff(records: usize, waited: Duration) -> Duration {
    const RECORDS_PER_INTERVAL: usize = 12;
    (waited / 2).min(SEARCH_INTERVAL * (records / RECORDS_PER_INTERVAL) as u32)
}

/// The last answer from each address, keyed by peer URL.
#[derive(Default)]
struct PeerTable(BTreeMap<String, PeerEntry>);

#[derive(Default)]
struct PeerEntry {
    /// When the address was last polled, and whether that request is still in flight.
    asked: Option<Instant>,
    is_pending: bool,
    /// The slowdown that this node reported in its last poll of the address.
    announced: Slowdown,
    /// The number of nodes that the server at this address knows; 0 if the node there has reported none. A failed poll leaves it unchanged.
    nodes: u32,
    answer: Option<PeerAnswer>,
    is_token_refused: bool,
    too_old: Option<TooOld>,
    /// The time since which the address has answered every request.
    alive_since: Option<Instant>,
    /// The peer URLs at which the node has recently heard from servers.
    servers: Vec<String>,
}

/// A node that belongs to a cluster, as described by its answer, `NodeResponse::Present`.
struct Presented<'a> {
    address: &'a str,
    who: &'a NodeInfo,
    is_server: bool,
    /// The node's view of its cluster. `known.decision.cluster` is the cluster's id.
    known: &'a ClusterView,
    /// As [`PeerEntry::alive_since`].
    since: Option<Instant>,
    /// As [`PeerEntry::servers`].
    servers: &'a [String],
}

impl PeerTable {
    /// All nodes that have answered that they belong to a cluster, except this one.
    fn presented(&self, own: NodeId) -> impl Iterator<Item = Presented<'_>> {
        self.0.iter().filter_map(move |(address, entry)| match &entry.answer {
            Some(Ok(NodeResponse::Present { who, standing, known, .. })) if who.node != own => Some(Presented {
                address,
                who,
                is_server: *standing == NodeStanding::Server,
                known,
                since: entry.alive_since,
                servers: &entry.servers,
            }),
            _ => None,
        })
    }

    /// As `presented`, restricted to one cluster.
    fn of_cluster(&self, cluster: u128, own: NodeId) -> impl Iterator<Item = Presented<'_>> {
        self.presented(own).filter(move |one| one.known.decision.cluster == cluster)
    }

    fn foreign_clusters(&self, ours: u128, own: NodeId) -> Vec<ForeignCluster> {
        let foreign = self.presented(own).map(|one| (one.address, one.known.decision.cluster)).filter(|(_, cluster)| *cluster != ours);
        foreign.map(|(address, cluster)| ForeignCluster { address: address.to_owned(), cluster }).collect()
    }

    /// Whether none of `urls`, the entries of JOIN, leads to a node of this cluster. New nodes cannot join then, so the node warns of it.
    /// False if this node seems to be cut off.
    fn is_vacant(&self, urls: &[String], cluster: u128, own: &NodeInfo) -> bool {
        // An address is vacant if its poll has failed, or the node there is not in this cluster. An address without a result, such as this
        // node's own, is not vacant.
        let is_url_vacant = |url: &String| match self.0.get(url).and_then(|entry| entry.answer.as_ref()) {
            Some(Ok(NodeResponse::Present { known, .. })) => known.decision.cluster != cluster,
            answer => answer.is_some(),
        };
        // The polls also fail if this node is cut off. So the cluster must answer at another address, unless there is no other to poll.
        let is_reachable = self.of_cluster(cluster, own.node).next().is_some() || self.0.keys().all(|url| urls.contains(url));
        is_reachable && urls.iter().all(is_url_vacant)
    }

    /// The server that a client follows: the one that has answered for the longest. In a large cluster the clients instead spread over all
    /// servers that answer.
    fn followed(&self, known: &ClusterView, own: NodeId) -> Option<String> {
        let is_server = |one: &Presented<'_>| one.is_server && known.servers.iter().any(|server| server.peer_url == one.address);
        let servers = self.of_cluster(known.decision.cluster, own).filter(is_server);
        if self.slowdown().is_sparse() {
            let servers: Vec<_> = servers.collect();
            return servers.get(own.0 as usize % servers.len().max(1)).map(|one| one.address.to_owned());
        }
        servers.min_by_key(|one| one.since).map(|one| one.address.to_owned())
    }

    /// The slowdown for the cluster's size. A server that has just restarted may know few nodes, so the highest reported count is used.
    fn slowdown(&self) -> Slowdown {
        Slowdown::of_cluster(self.0.values().map(|entry| entry.nodes).max().unwrap_or_default())
    }

    /// The addresses to poll.
    fn addresses(&self, join: &[String], known: &ClusterView, own: &NodeInfo, frequent: &BTreeSet<String>) -> BTreeSet<String> {
        // `named` has the servers that the answering nodes know of or have recently heard from. An answering node's own URL is added only
        // if it is a server: a client is already polled at its entry of JOIN.
        let named = self.of_cluster(known.decision.cluster, own.node).flat_map(|one| {
            let nodes = one.is_server.then_some(one.who).into_iter().chain(&one.known.servers);
            nodes.map(|server| &server.peer_url).chain(one.servers)
        });
        let servers = known.servers.iter().map(|server| &server.peer_url).chain(named);

        let mut addresses = BTreeSet::new();
        for url in join.iter().chain(frequent).chain(servers).filter(|url| **url != own.peer_url) {
            if addresses.len() < ADDRESSES_MAX {
                addresses.insert(url.clone());
            }
        }
        addresses
    }

    /// Returns the addresses that the caller must poll now, and marks their polls as in flight. Forgets the entries that are no longer in
    /// `addresses`.
    fn due(&mut self, addresses: BTreeSet<String>, now: Instant, schedule: &ProbeSchedule) -> Vec<String> {
        self.0.retain(|url, _| addresses.contains(url));
        let start_if_due = |url: &String| {
            let entry = self.0.entry(url.clone()).or_default();
            let is_due =
                !entry.is_pending && entry.asked.is_none_or(|asked| now.duration_since(asked) >= schedule.interval(url, entry.announced));
            if is_due {
                entry.asked = Some(now);
                entry.is_pending = true;
                entry.announced = schedule.slowdown;
            }
            is_due
        };
        addresses.into_iter().filter(start_if_due).collect()
    }

    /// The servers that refuse this node's token. Empty unless they outnumber those that accept it, because a server may be the one that
    /// has the wrong token.
    fn refusing_servers(&self, known: &ClusterView) -> Vec<String> {
        let servers = || known.servers.iter().filter_map(|server| self.0.get_key_value(&server.peer_url));
        let refusing: Vec<String> = servers().filter(|(_, entry)| entry.is_token_refused).map(|(url, _)| url.clone()).collect();
        let accepting = servers().filter(|(_, entry)| entry.alive_since.is_some()).count();
        if refusing.len() > accepting { refusing } else { Vec::new() }
    }

    /// The refusals of the servers whose release is too old, by peer URL.
    fn old_servers(&self, known: &ClusterView) -> BTreeMap<String, TooOld> {
        known.servers.iter().filter_map(|server| Some((server.peer_url.clone(), self.0.get(&server.peer_url)?.too_old.clone()?))).collect()
    }

    /// Records the outcome of a poll, unless the address was forgotten meanwhile.
    fn note(&mut self, url: &str, reply: Result<Reply, Status>, now: Instant) {
        let Some(entry) = self.0.get_mut(url) else { return };
        entry.is_token_refused = reply.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated);
        entry.too_old = reply.as_ref().err().and_then(TooOld::of).cloned();
        entry.servers =
            reply.iter().flat_map(|reply| &reply.extension.servers).take(JOIN_MAX).map(|server| server.peer_url.clone()).collect();
        entry.nodes = reply.as_ref().map_or(entry.nodes, |reply| reply.extension.nodes);

        let answer = reply.map(|reply| reply.response).map_err(|status| status.message().to_owned());
        entry.is_pending = false;
        entry.alive_since = answer.is_ok().then(|| entry.alive_since.unwrap_or(now));
        entry.answer = Some(answer);
    }
}

/// Polls the peer ports of the other nodes, and keeps their last responses.
#[derive(Default)]
pub(in crate::embed) struct NodeProber {
    table: Mutex<PeerTable>,
}

impl NodeProber {
    /// The last answer of each of these URLs that has been polled.
    pub fn answers(&self, urls: &[String]) -> Vec<(String, PeerAnswer)> {
        let table = lock(&self.table);
        urls.iter().filter_map(|url| Some((url.clone(), table.0.get(url)?.answer.clone()?))).collect()
    }

    /// Probes until the future is dropped.
    pub async fn run(&self, node: &NodeContext, config: &EmbedConfig, foreign_clusters: &watch::Sender<Vec<ForeignCluster>>) {
        let me = node.me();
        // The idle connections to other nodes, by URL. A request takes its connection out of the map, and returns it with the reply.
        let mut connections: BTreeMap<String, NodeClient> = BTreeMap::new();
        let mut requests = FuturesUnordered::new();
        let mut asked = clients::Asked::default();
        let mut copies = FuturesUnordered::new();
        let mut log = ForeignClusterLog::default();
        let began = Instant::now();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            // The cluster record holds the facts that a node stores outside the Raft log, such as the CAs. Each tick applies it even if it
            // is unchanged, because CAs, certificates and blocks on writes expire with time.
            tokio::select! {
                _ = ticks.tick() => {
                    // In a large cluster, move the next tick to an instant that all clients share, so that a server wakes once for many
                    // polls.
                    node.slowdown().align(&mut ticks);
                    node.apply_record();
                }
                Some((client, reply)) = requests.next() => {
                    let (client, reply): (NodeClient, Result<Reply, Status>) = (client, reply);
                    if let Ok(reply) = &reply {
                        exchange::absorb(node, reply).await;
                        if node.role() == Role::Server {
                            let due = asked.take_due(&node.roster.recent_servers(), reply.response.who());
                            copies.extend(due.map(|server| clients::copy(node, server)));
                        }
                    }
                    if let Some(old) = reply.as_ref().err().and_then(TooOld::of) {
                        node.log_failure("poll a node", Err(Error::failed(old)));
                    }
                    lock(&self.table).note(client.url(), reply, Instant::now());
                    connections.insert(client.url().to_owned(), client);
                }
                Some(outcome) = copies.next() => {
                    if let Err(server) = outcome {
                        asked.retry(server);
                    }
                }
            }

            let Some(known) = node.known() else { continue };
            let cluster = known.decision.cluster;
            let now = Instant::now();
            let (foreign, due) = {
                let mut table = lock(&self.table);
                node.reachability.set_slowdown(table.slowdown());
                let schedule = self.schedule(node, config, &known, &table, began.elapsed());
                let join = node.join_urls();
                node.reachability.set_join_vacant(table.is_vacant(&join, cluster, me));
                node.reachability.set_old_servers(table.old_servers(&known));
                node.reachability.set_refusing_servers(table.refusing_servers(&known));

                let addresses = table.addresses(&join, &known, me, &schedule.frequent);
                // A client of a large cluster stays connected only to the server that it follows. With `None`, all connections are kept.
                let kept = if schedule.slowdown.is_sparse() { schedule.followed.as_ref() } else { None };
                connections.retain(|url, _| addresses.contains(url) && kept.is_none_or(|kept| kept == url));
                (table.foreign_clusters(cluster, me.node), table.due(addresses, now, &schedule))
            };

            for url in due {
                let mut client = connections.remove(&url).unwrap_or_else(|| node.client(url));
                let (request, extension) = exchange::announcement(node, &known);
                requests.push(async move {
                    let reply = client.exchange(REQUEST_TIMEOUT, None, &request, extension).await;
                    (client, reply)
                });
            }

            log.warn(cluster, &foreign, now);
            foreign_clusters.send_replace(foreign);
        }
    }

    fn schedule(
        &self,
        node: &NodeContext,
        config: &EmbedConfig,
        known: &ClusterView,
        table: &PeerTable,
        uptime: Duration,
    ) -> ProbeSchedule {
        if node.role() == Role::Client {
            let slowdown = node.slowdown();
            let interval_max = config.replace_after.map(|after| (after / 3).max(ANNOUNCE_INTERVAL_MIN));
            // A client that needs a certificate follows no server, so that it asks all of them.
            let followed = if node.has_fresh_certificate() { table.followed(known, node.me().node) } else { None };
            // The roster has the nodes that this node has heard from. For the first `INTERVAL`, the servers that it lacks are polled often.
            let unreached = known.servers.iter().filter(|server| uptime < INTERVAL && node.roster.get(server.node).is_none());
            let frequent = unreached.map(|server| server.peer_url.clone()).collect();

            // A server reports its number of nodes only to a node that it has admitted.
            let is_admitted = node.has_fresh_certificate() && table.0.values().any(|entry| entry.nodes > 0);
            let search_backoff =
                if is_admitted { Duration::ZERO } else { search_backoff(node.driver.records.borrow().of_pools(&node.join).len(), uptime) };
            // For a client, `followed` alone decides whether it searches, so `is_leaderless` is always set.
            return ProbeSchedule { followed, is_leaderless: true, frequent, interval_max, search_backoff, slowdown };
        }

        let is_leaderless = node.member().is_none_or(|member| !member.leadership.has_leader());
        let heard = node.roster.recent_servers().into_iter().map(|contact| contact.who);
        let frequent = known.servers.iter().cloned().chain(heard).map(|server| server.peer_url).chain(node.join_urls()).collect();
        ProbeSchedule { followed: None, is_leaderless, frequent, ..ProbeSchedule::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::paxos::{Decision, node_info};

    fn view(cluster: u128, servers: &[u128], as_of: u64) -> ClusterView {
        let servers: Vec<NodeInfo> = servers.iter().map(|node| node_info(*node)).collect();
        ClusterView { decision: Decision { cluster, founders: servers.clone() }, servers, as_of }
    }

    fn at(node: u128) -> String {
        node_info(node).peer_url
    }

    /// This node's URL by host name.
    const OWN_NAME: &str = "http://four:5707";

    /// Node 4 of five, a client. JOIN lists it twice: by address and by name.
    struct Client {
        table: PeerTable,
        start: Instant,
        seconds: u64,
        known: ClusterView,
    }

    impl Client {
        fn new(known: ClusterView) -> Client {
            Client { table: PeerTable::default(), start: Instant::now(), seconds: 0, known }
        }

        /// Advances the time, and returns how often each address was polled.
        fn run(&mut self, seconds: u64, answer: impl Fn(&str) -> Option<(u128, ClusterView)>) -> BTreeMap<String, u64> {
            let join: Vec<String> = [1, 2, 3, 4, 5].map(at).into_iter().chain([OWN_NAME.to_owned()]).collect();
            let me = node_info(4);
            let mut asked = BTreeMap::new();
            for _ in 0..seconds {
                self.seconds += 1;
                let now = self.start + Duration::from_secs(self.seconds);
                let followed = self.table.followed(&self.known, me.node);
                let schedule = ProbeSchedule { followed, is_leaderless: true, ..ProbeSchedule::default() };
                let addresses = self.table.addresses(&join, &self.known, &me, &schedule.frequent);
                for url in self.table.due(addresses, now, &schedule) {
                    *asked.entry(url.clone()).or_default() += 1;
                    let response = answer(&url).map(|(node, known)| {
                        let is_server = known.servers.iter().any(|server| server.node.0 == node);
                        let standing = if is_server { NodeStanding::Server } else { NodeStanding::Client };
                        let response = NodeResponse::Present { who: node_info(node), standing, known, ticket: 0 };
                        Reply { response, extension: Default::default(), clock_offset_ms: 0 }
                    });
                    self.table.note(&url, response.ok_or_else(|| Status::unavailable("it is silent")), now);
                }
            }
            asked
        }

        fn followed(&self) -> Option<String> {
            self.table.followed(&self.known, NodeId(4))
        }
    }

    #[test]
    fn client_keeps_following_responsive_server() {
        let ours = view(7, &[1, 2, 3], 0);
        let mut client = Client::new(ours.clone());
        let servers = |silent: &'static [u128]| {
            let ours = ours.clone();
            move |url: &str| [1, 2, 3].into_iter().find(|node| at(*node) == url && !silent.contains(node)).map(|node| (node, ours.clone()))
        };
        client.run(1, servers(&[]));
        assert_eq!(client.followed(), Some(at(1)));
        let asked = client.run(20, servers(&[]));
        assert_eq!([&at(1), &at(2), &at(5)].map(|url| asked[url]), [10, 2, 2]);
        // The followed server falls silent. The next server answers, and the client keeps following it.
        client.run(3, servers(&[1]));
        assert_eq!(client.followed(), Some(at(2)));
        client.run(30, servers(&[]));
        assert_eq!(client.followed(), Some(at(2)));
        // The followed node is no longer a server.
        client.known = view(7, &[1, 3], 1);
        assert!(client.followed().is_some_and(|url| url != at(2)));
    }

    /// The servers are down. The only answers come from another client, a node of another cluster, and the node itself under its host name.
    /// The client follows none of these and keeps polling all addresses, so that it finds the servers when they come back.
    #[test]
    fn client_follows_only_servers() {
        let mut client = Client::new(view(7, &[1, 2, 3], 0));
        let asked = client.run(20, |url| match url {
            url if url == at(5) => Some((5, view(7, &[1, 2, 3], 9))),
            url if url == at(2) => Some((2, view(8, &[1, 2, 3], 99))),
            OWN_NAME => Some((4, view(7, &[1, 2, 3], 99))),
            _ => None,
        });
        assert_eq!((client.followed(), asked.get(&at(4))), (None, None));
        for url in [at(1), at(2), at(3), at(5), OWN_NAME.to_owned()] {
            assert_eq!(asked[&url], 20, "{url}");
        }
        let foreign = client.table.foreign_clusters(7, NodeId(4));
        assert_eq!(foreign, [ForeignCluster { address: at(2), cluster: 8 }]);
    }

    #[test]
    fn join_is_vacant_only_while_the_cluster_is_reached_elsewhere() {
        let ours = view(7, &[7, 8, 9], 0);
        let is_vacant = |answering: &[u128]| {
            let mut client = Client::new(ours.clone());
            client.run(1, |url| answering.iter().find(|node| at(**node) == url).map(|node| (*node, ours.clone())));
            client.table.is_vacant(&[at(1), at(2)], 7, &node_info(4))
        };
        assert_eq!([is_vacant(&[7]), is_vacant(&[7, 2]), is_vacant(&[])], [true, false, false]);
    }

    /// A server that is searching for the other servers also polls the addresses at which other nodes of its cluster have seen them.
    #[test]
    fn reported_addresses_are_polled() {
        let mut client = Client::new(view(7, &[1, 2, 3], 0));
        client.run(1, |url| (url == at(5)).then(|| (5, view(7, &[9], 9))));
        let asked = client.run(1, |_| None);
        assert!(asked.contains_key(&at(9)), "{asked:?}");
    }

    #[test]
    fn search_backs_off_only_in_a_large_pool() {
        let seconds = |records| [0, 4, 60].map(|waited| search_backoff(records, Duration::from_secs(waited)).as_secs());
        assert_eq!(seconds(5), [0, 0, 0]);
        assert_eq!(seconds(64), [0, 2, 5]);
    }
}
