//! The two invariants about servers that refuse writes, and the observations that they need.
//!
//! A client notices a stop by the code of its error. The checkers then go by the machines that have run, and not by the product's verdicts.
//! A quorum that has to justify a stop is counted generously, and one that must not stop is counted strictly:
//!
//! | quorum | a majority of the voters |
//! |---|---|
//! | of the other side | is on machines that are up, even if their servers have yet to start, or was so a moment ago |
//! | of the side that stops | has running servers, which the refusing one reaches |
//!
//! The summary of a suite counts the `stops of a quorum` by their reason, once for each cluster and round.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::rc::Rc;
use std::time::Duration;

use quorate::embed::Role;
use quorate::{Error, backup};
use tonic::Code;

use super::ledger::{ClusterId, DiskId};
use super::site::{Mode, Site};

/// How long a server may take a voter for running after its end. A voter counts for 6 s. Its answer, and the profile that reports the
/// count, may each wait for 3 s until a silent host has timed out.
pub const CONTACT_TIME: Duration = Duration::from_secs(12);

/// The time that a server gets to finish its uploads after it has stopped its writes.
const UPLOAD_TIME: Duration = Duration::from_secs(3);

/// A server's place in its cluster.
#[derive(Clone)]
struct ServerView {
    cluster: ClusterId,
    member: u64,
    /// The voters in its log: two sets in a joint membership.
    voters: Vec<BTreeSet<u64>>,
}

/// A period in which all running servers of a cluster have refused writes.
struct Silence {
    began: Duration,
    /// The cluster's objects in the store, once its uploads have had their time.
    objects: Option<BTreeSet<String>>,
    /// An object that has appeared since, and the time at which it was seen.
    breach: Option<(String, Duration)>,
}

#[derive(Default)]
pub struct Stops {
    /// The server that has last run from each disk.
    views: BTreeMap<DiskId, ServerView>,
    quorum_at: BTreeMap<ClusterId, Duration>,
    /// Each cluster, with another whose quorum it has met.
    met_quorums: BTreeSet<(ClusterId, ClusterId)>,
    /// The standalone clusters that were still empty when they met a server of a cluster with data.
    hide_data: BTreeSet<ClusterId>,
    /// The clusters of which a server has ever refused a write.
    stopped: BTreeSet<ClusterId>,
    /// The last refusal of each member, since its cluster's last acknowledged write.
    refusals: BTreeMap<(ClusterId, u64), Duration>,
    silences: BTreeMap<ClusterId, Silence>,
    counted: BTreeSet<ClusterId>,
}

impl Stops {
    pub fn begin_round(&mut self) {
        self.counted.clear();
    }

    /// Notes that a restore has replaced the server on a disk.
    pub fn vacate(&mut self, disk: DiskId) {
        self.views.remove(&disk);
    }

    /// Notes that a cluster has acknowledged a write.
    pub fn resume(&mut self, cluster: ClusterId) {
        self.refusals.retain(|(refusing, _), _| *refusing != cluster);
        self.silences.remove(&cluster);

        // A meeting that has stopped no server, with a cluster of which none is left, is no reason for a later stop.
        if !self.stopped.contains(&cluster) {
            self.met_quorums.retain(|(own, other)| *own != cluster || self.views.values().any(|view| view.cluster == *other));
        }
    }
}

/// Whether an error says that the server has stopped its writes, as opposed to a timeout or a missing leader.
pub fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Refused { code, .. } if *code == Code::FailedPrecondition as i32)
}

fn running_view(site: &Site, host: usize) -> Option<ServerView> {
    let cluster = site.cluster.position(host).filter(|_| !site.is_bystander(host))?.cluster;
    Some(ServerView { cluster, member: site.cluster.id(host)?, voters: site.cluster.voter_sets(host)?.0 })
}

/// The host and the member id of each running server of a cluster.
fn running_servers(site: &Site, cluster: ClusterId) -> Vec<(usize, u64)> {
    let views = (0..=site.spare).filter_map(|host| Some((host, running_view(site, host)?)));
    views.filter(|(_, view)| view.cluster == cluster).map(|(host, view)| (host, view.member)).collect()
}

fn is_majority(voters: &BTreeSet<u64>, present: &BTreeSet<u64>) -> bool {
    voters.intersection(present).count() * 2 > voters.len()
}

/// Records which clusters have a quorum, and which meet one.
pub fn observe(site: &Site) {
    let now = site.cluster.now();
    let stops = &mut *site.stops.borrow_mut();

    let mut present: Vec<(usize, ServerView)> = Vec::new();
    for host in (0..=site.spare).filter(|host| site.cluster.is_up(*host) && !site.is_bystander(*host)) {
        let running = running_view(site, host);
        if let Some(view) = &running
            && site.cluster.position(host).is_some_and(|server| server.is_mounted)
        {
            stops.views.insert(site.disk(host), view.clone());
        }
        let is_client = site.cluster.node(host).is_some_and(|node| node.cluster().is_some() && node.role() == Role::Client);
        let starting = || stops.views.get(&site.disk(host)).filter(|_| !is_client).cloned();
        present.extend(running.or_else(starting).map(|view| (host, view)));
    }

    for (_, view) in &present {
        let peers = present.iter().filter(|(_, peer)| peer.cluster == view.cluster).map(|(_, peer)| peer.member).collect();
        if view.voters.iter().any(|voters| is_majority(voters, &peers)) {
            stops.quorum_at.insert(view.cluster, now);
        }
    }
    for (host, own) in &present {
        for (_, other) in present.iter().filter(|(at, other)| other.cluster != own.cluster && site.are_connected(*host, *at)) {
            if stops.quorum_at.get(&other.cluster).is_some_and(|at| now <= *at + CONTACT_TIME) {
                stops.met_quorums.insert((own.cluster, other.cluster));
            }
            let ledger = site.ledger.borrow();
            if site.mode == Mode::Auto && ledger.is_empty(own.cluster) && ledger.has_data(other.cluster) {
                stops.hide_data.insert(own.cluster);
            }
        }
    }

    // The store does not show which server has written, or when a delayed request was made. A recovery may end a stop at any moment.
    if !site.is_store_prompt() || Rc::strong_count(&site.recovery) > 1 {
        stops.refusals.clear();
        stops.silences.clear();
    }
    for (_, view) in present.iter().filter(|(host, _)| site.cluster.is_running(*host)) {
        if !stops.refusals.contains_key(&(view.cluster, view.member)) {
            stops.silences.remove(&view.cluster);
        }
    }
}

/// Checks a write that a host's server has just refused.
pub async fn check_refusal(site: &Site, host: usize, error: &Error) {
    let Some(has_older_cluster) = has_older_cluster(site, host).await else { return };
    let Some(view) = running_view(site, host) else { return };
    site.note(&format!("host {host} of cluster {:x} refuses a write: {error}", view.cluster));

    observe(site);
    site.stops.borrow_mut().stopped.insert(view.cluster);
    site.check(no_needless_stop(site, host, &view, has_older_cluster));
    if !has_older_cluster {
        site.check(a_stopped_side_is_silent(site, &view));
    }
}

/// Whether a host is in the state `older-cluster`, or has just left it. `None` if it has no status any more.
async fn has_older_cluster(site: &Site, host: usize) -> Option<bool> {
    if site.mode == Mode::Auto {
        return Some(false);
    }
    let status = site.cluster.status(host).await?;
    let has = |id: &str| status["problems"].as_array().into_iter().flatten().any(|problem| problem["id"] == id);
    Some(has("older-cluster") || (has("older-cluster-seen") && !has("diverged")))
}

/// A cluster with a quorum refuses writes only after it has met another quorum of its deployment, or a successor that claims it and has
/// writes. The one exception is a cluster that has started empty in the place of one with data: nodes in the state `older-cluster`, and
/// members without any write.
fn no_needless_stop(
    site: &Site,
    host: usize,
    ServerView { cluster, voters, .. }: &ServerView,
    has_older_cluster: bool,
) -> Result<(), String> {
    let servers = running_servers(site, *cluster);
    let reached = servers.iter().filter(|(at, _)| site.are_connected(host, *at)).map(|(_, member)| *member).collect();
    if voters.is_empty() || !voters.iter().all(|voters| is_majority(voters, &reached)) {
        return Ok(());
    }

    let met = site.stops.borrow().met_quorums.iter().find(|(own, _)| own == cluster).map(|(_, other)| *other);
    let successor = site.ledger.borrow().successor_with_writes(*cluster);
    let hides_data = site.stops.borrow().hide_data.contains(cluster);
    let reason = match (met, successor) {
        _ if has_older_cluster => Some("older-cluster"),
        (Some(_), _) => Some("it has met another quorum"),
        (None, Some(_)) => Some("a successor has writes"),
        (None, None) => hides_data.then_some("it has started empty, and has met a server with writes"),
    };
    if site.stops.borrow_mut().counted.insert(*cluster) {
        site.note(&format!("cluster {cluster:x} has met the quorum of {met:x?}, and has the successor {successor:x?}"));
        site.count("stops of a quorum");
        site.count(&format!("stops of a quorum: {}", reason.unwrap_or("needless")));
    }

    reason.map(drop).ok_or_else(|| {
        format!(
            "no needless stop: cluster {cluster:x} has a quorum, and refuses a write on host {host} at {:.1?}, but has met no other quorum, \
             and no successor has writes",
            site.cluster.now()
        )
    })
}

/// A server that has stopped its writes for another cluster writes nothing to the backup store.
///
/// An object names only its cluster. So it counts if all running servers have refused a write before it appeared, and again afterwards.
fn a_stopped_side_is_silent(site: &Site, ServerView { cluster, member, .. }: &ServerView) -> Result<(), String> {
    let now = site.cluster.now();
    let stops = &mut *site.stops.borrow_mut();
    stops.refusals.insert((*cluster, *member), now);

    let refusals = running_servers(site, *cluster).into_iter().map(|(_, member)| stops.refusals.get(&(*cluster, member)).copied());
    let Some(all_refused_since) = refusals.min().flatten().filter(|_| site.backup.is_some()) else { return Ok(()) };
    let silence = stops.silences.entry(*cluster).or_insert(Silence { began: now, objects: None, breach: None });

    match (&silence.objects, &silence.breach) {
        (_, Some((object, seen_at))) if all_refused_since > *seen_at => {
            let began = silence.began;
            return Err(format!(
                "a stopped side is silent: cluster {cluster:x} has refused writes since {began:.1?}, and has written {object} by {seen_at:.1?}"
            ));
        }
        (Some(before), None) => silence.breach = objects_of(site, *cluster).difference(before).next().map(|new| (new.clone(), now)),
        (None, _) if now >= silence.began + UPLOAD_TIME => silence.objects = Some(objects_of(site, *cluster)),
        _ => {}
    }
    Ok(())
}

/// Describes the backups, the logs and the heartbeats of a cluster.
fn objects_of(site: &Site, cluster: ClusterId) -> BTreeSet<String> {
    let listing = backup::Listing::read(&backup::BackupConfig::new(site.cluster.store_dir())).unwrap();
    let backups = listing.backups.into_iter().filter(|backup| backup.cluster_id == Some(cluster)).map(|backup| backup.name);
    let logs = listing.logs.into_iter().filter(|log| log.cluster_id == cluster).flat_map(|log| {
        let heartbeat = fs::read_to_string(log.path.join("heartbeat")).unwrap_or_default();
        [format!("segment {} of timeline {:x}", log.segments, log.timeline), format!("the heartbeat {}", heartbeat.trim())]
    });
    backups.chain(logs).collect()
}
