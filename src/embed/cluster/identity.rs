//! The rules that keep a node's id with one process, even if its directory is copied. Pure logic, which
//! [`exchange`](crate::embed::exchange) applies. Here a *copy* is always a process that runs on a copied directory.
//!
//! Each run of a node has a random session. Two runs of one node at the same time are *twins*, and the twin that keeps the id is the
//! *holder*. A node that appears with another session has restarted, moved or been copied. Its URL does not tell these cases apart, because
//! a copy may advertise the same DNS name as its original. Only a call to its last known URL does. In the example, n2' is a new run of the
//! node n2, and .2 and .9 are addresses:
//!
//! 1. n2' tells n1: "I am n2, at .9".
//! 2. n1 calls .2, where it last knew n2.
//! 3. If another run of n2 answers, n1 ignores n2', and tells it who the holder is. If nothing or another node answers, n2 has moved.
//!
//! n2' also checks whether it is a copy itself, if its address has changed or another run of n2 answers at the URL that n2' advertises. It
//! asks the servers and the nodes in `JOIN`, and starts its server only once it has found that it is not a copy.
//!
//! A copy notes on disk that it is one, moves its data out of use, and joins as a new node. Members guard their links against copies too;
//! see [`crate::net::peer`].
//!
//! # Invariants
//! - Nothing that a copy sends is stored. A copy gets neither the cluster record (the CA and other shared facts) nor a certificate.
//! - A server that has a leader never counts as a copy. So two running clusters, one cloned from the other, leave each other alone.
//!
//! # Caveats
//! - A copy that starts while its original cannot be reached looks like a move, and takes the id.
//! - Two copies of the only server that have both served cannot be merged. Both keep running, with a warning.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo, Role};
use crate::proto::node::Report;
use crate::runtime::environment::{Fault, has_planted_bug};
use crate::util::sync::lock;

/// How long a *duplicate* (a pair of twins, of this node or of another) must persist before it causes a warning. Most copies find out
/// sooner, and need no operator.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// How long a duplicate is remembered after the last message that showed it: longer than the interval of any poll by a server.
const SIGHTING_LIFETIME: Duration = Duration::from_secs(15);

/// Whether the view lists this node as a server at another address.
fn has_moved(view: &ClusterView, who: &NodeInfo) -> bool {
    previous_url(None, view, who).is_some()
}

/// The URL at which the node `who` was last known, if that is not its address now. The URL comes from `contact`, the node's last message,
/// or else from the servers in `view`.
pub(in crate::embed) fn previous_url<'a>(contact: Option<&'a NodeInfo>, view: &'a ClusterView, who: &NodeInfo) -> Option<&'a str> {
    let known = contact.or_else(|| view.servers.iter().find(|server| server.node == who.node))?;
    let is_elsewhere = host_port(&known.peer_url) != host_port(&who.peer_url);
    if is_elsewhere && !has_planted_bug(Fault::CopiesAccepted) { Some(known.peer_url.as_str()) } else { None }
}

/// One run of a node.
#[derive(Clone, Copy)]
pub(in crate::embed) struct Run<'a> {
    pub who: &'a NodeInfo,
    pub session: u64,
}

impl<'a> Run<'a> {
    pub fn new(who: &'a NodeInfo, report: &Report) -> Run<'a> {
        Run { who, session: report.session }
    }

    /// Whether these are different runs of one node.
    pub fn is_twin_of(self, other: Run<'_>) -> bool {
        self.who.node == other.who.node && self.session != other.session && !has_planted_bug(Fault::CopiesAccepted)
    }
}

/// Whether a process gives up its id to a twin. Only a process that is still checking whether it is a copy gives up its id, because it has
/// not served yet. If both are checking, the twin with the lower session number keeps the id.
pub(in crate::embed) fn yields_to(own: &Report, twin: &Report) -> bool {
    own.is_checking && (!twin.is_checking || twin.session < own.session)
}

/// A node that has been told that another process holds its id.
pub(in crate::embed) struct Accused<'a> {
    pub who: &'a NodeInfo,
    pub role: Role,
    pub has_leader: bool,
    pub view: &'a ClusterView,
}

impl Accused<'_> {
    /// Whether the node believes the accusation. The accuser is `server`, which must have a leader, and `their_view` is the accuser's view
    /// of the cluster.
    ///
    /// - A client always believes it, because a client has nothing to lose.
    /// - A server that has a leader never does.
    /// - A server without a leader believes an accuser that its own `view` lists as a server at the same URL. Any other accuser may belong
    ///   to a clone of the whole cluster, and is believed only if `their_view` shows that the accused was replaced, which makes the
    ///   accused's data obsolete anyway.
    pub fn believes(&self, server: &NodeInfo, their_view: &ClusterView) -> bool {
        let is_known = self.view.servers.iter().any(|known| known.node == server.node && known.peer_url == server.peer_url);
        // The view with the higher `as_of` is newer. So the accused was replaced if a newer view no longer lists it as a server.
        let was_replaced = their_view.as_of > self.view.as_of && their_view.servers.iter().all(|server| server.node != self.who.node);
        self.role == Role::Client || (!self.has_leader && (is_known || was_replaced))
    }
}

/// Tracks whether this node may be a copy, and any duplicates that it has seen.
#[derive(Default)]
pub(in crate::embed) struct IdentityCheck {
    /// Whether the node has checked that it is not a copy, or needs no check.
    is_checked: AtomicBool,
    /// Whether another run of this node has answered at this node's own URL.
    is_url_taken: AtomicBool,
    duplicate: Mutex<Option<Sighting>>,
}

impl IdentityCheck {
    /// Whether this server has yet to find out whether it is a copy. The check is needed if this server has moved, or if a twin answers at
    /// this server's URL.
    pub fn is_checking(&self, view: &ClusterView, me: &NodeInfo) -> bool {
        !self.is_checked.load(Ordering::Relaxed) && (has_moved(view, me) || self.is_url_taken.load(Ordering::Relaxed))
    }

    pub fn set_url_taken(&self) {
        self.is_url_taken.store(true, Ordering::Relaxed);
    }

    pub fn set_checked(&self) {
        self.is_checked.store(true, Ordering::Relaxed);
    }

    pub fn note_duplicate(&self, description: String) {
        let now = Instant::now();
        let mut duplicate = lock(&self.duplicate);
        let first = duplicate.take().filter(Sighting::is_current).map_or(now, |sighting| sighting.first);
        *duplicate = Some(Sighting { first, last: now, description });
    }

    /// Describes a duplicate that persists.
    pub fn warning(&self) -> Option<String> {
        let persists = |sighting: &&Sighting| sighting.is_current() && sighting.last - sighting.first >= WARNING_DELAY;
        lock(&self.duplicate).as_ref().filter(persists).map(|sighting| sighting.description.clone())
    }
}

/// The latest series of messages from duplicates.
struct Sighting {
    first: Instant,
    last: Instant,
    description: String,
}

impl Sighting {
    fn is_current(&self) -> bool {
        self.last.elapsed() < SIGHTING_LIFETIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::paxos::{Decision, NodeId, node_info};

    fn view(servers: [NodeInfo; 3], as_of: u64) -> ClusterView {
        ClusterView { decision: Decision { cluster: 7, founders: Vec::new() }, servers: servers.into(), as_of }
    }

    fn moved(node: u128) -> NodeInfo {
        NodeInfo { node: NodeId(node), ..node_info(node + 10) }
    }

    #[test]
    fn last_contact_takes_precedence_over_the_view() {
        let view = view([1, 2, 3].map(node_info), 0);
        assert_eq!(previous_url(None, &view, &moved(2)), Some("http://10.0.0.2:5707"));
        assert_eq!(previous_url(Some(&moved(2)), &view, &moved(2)), None);
        assert_eq!(previous_url(Some(&moved(2)), &view, &node_info(2)), Some("http://10.0.0.12:5707"));
        assert_eq!(previous_url(None, &view, &moved(4)), None);
        let with_tls = NodeInfo { peer_url: "https://10.0.0.2:5707".into(), ..node_info(2) };
        assert!(!has_moved(&view, &with_tls));
    }

    #[test]
    fn at_most_one_twin_yields_and_never_one_that_has_served() {
        let process = |session, is_checking| Report { session, is_checking, ..Report::default() };
        for (first, second, expected) in
            [(true, true, [false, true]), (true, false, [true, false]), (false, true, [false, true]), (false, false, [false, false])]
        {
            let twins = [process(1, first), process(2, second)];
            assert_eq!([yields_to(&twins[0], &twins[1]), yields_to(&twins[1], &twins[0])], expected);
        }
    }

    #[test]
    fn server_is_not_ousted_by_a_cloned_cluster() {
        let own_view = view([1, 2, 3].map(node_info), 5);
        let server = Accused { who: &node_info(1), role: Role::Server, has_leader: false, view: &own_view };
        let clones = view([1, 2, 3].map(moved), 9);
        assert!(server.believes(&node_info(2), &own_view));
        assert!(!server.believes(&moved(2), &clones));
        assert!(server.believes(&node_info(5), &view([4, 5, 6].map(node_info), 9)));
        assert!(!Accused { has_leader: true, ..server }.believes(&node_info(2), &own_view));
        assert!(Accused { role: Role::Client, ..server }.believes(&moved(2), &clones));
    }

    #[tokio::test(start_paused = true)]
    async fn only_lasting_duplicate_is_a_warning() {
        let check = IdentityCheck::default();
        check.note_duplicate("twice".into());
        tokio::time::sleep(WARNING_DELAY).await;
        assert_eq!(check.warning(), None);
        check.note_duplicate("twice".into());
        assert_eq!(check.warning().as_deref(), Some("twice"));
        tokio::time::sleep(SIGHTING_LIFETIME).await;
        assert_eq!(check.warning(), None);
    }

    #[test]
    fn twins_may_share_a_url() {
        let run = Run { who: &node_info(1), session: 5 };
        assert!(!run.is_twin_of(run));
        assert!(run.is_twin_of(Run { session: 6, ..run }));
        assert!(!run.is_twin_of(Run { who: &node_info(2), session: 6 }));
    }
}
